//! Drives recovery plans on the leader, and exchanges their reports with peer clusters.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_controlplane_core::resources::federation::peer::PeerCluster;
use novacron_controlplane_core::resources::federation::recovery::{
    RecoveryCommand, RecoveryPlan, one_line,
};
use novacron_controlplane_core::{Actor, Outcome};
use novacron_protocol::federation::recovery::{PlanReport, RecoveryPlanSpec};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::limits::CLOUD_INIT_BYTES_MAX;
use novacron_protocol::wire::call::CallRejection;
use novacron_protocol::wire::federation::{FederationRequest, FederationResponse};
use novacron_protocol::{ClusterId, ObjectId};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

use super::image::ensure_images;
use super::{Federation, PeerLinkError};
use crate::cluster::ClusterHandle;
use crate::secrets::{KeyringError, SealPurpose};
use crate::tasks::{LeaderTask, TaskRuns};
use crate::threads::run_blocking;

/// Interval at which plans are checked for their next step and for a new report.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before a report that did not arrive is sent again.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Interval at which an unchanged report is repeated, in case the peer has lost it to a restore.
/// Also the longest delay before definitions that the peer could not accept are offered again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// Why a report was not committed by the peer.
#[derive(Debug, thiserror::Error)]
enum ReportError {
    #[error(transparent)]
    Keyring(#[from] KeyringError),
    #[error(transparent)]
    Link(#[from] PeerLinkError),
}

/// Takes the steps of recovery plans, and sends their reports and images.
pub(super) struct RecoveryPlans(pub(super) Federation);

impl LeaderTask for RecoveryPlans {
    const NAME: &str = "recovery-plans";

    fn cluster(&self) -> &ClusterHandle {
        &self.0.cluster
    }

    async fn lead(&self, runs: &TaskRuns) {
        let mut tasks = JoinSet::new();
        let mut running: BTreeMap<ObjectId, AbortHandle> = BTreeMap::new();
        loop {
            sleep(POLL_INTERVAL).await;
            runs.record_success();
            let state = self.0.cluster.state();
            let plans = state.store::<RecoveryPlanSpec>();
            running.retain(|id, task| {
                let is_needed = plans.get(*id).is_some();
                if !is_needed {
                    task.abort();
                }
                is_needed
            });
            while tasks.try_join_next().is_some() {}
            if plans.is_empty() {
                continue;
            }
            for id in plans.iter().map(|plan| plan.meta.id) {
                running.entry(id).or_insert_with(|| {
                    let this = self.0.clone();
                    tasks.spawn(async move {
                        tokio::join!(
                            Box::pin(this.send_reports(id)),
                            Box::pin(this.send_images(id))
                        );
                    })
                });
            }
            let (began, now) = (Instant::now(), self.0.clock.timestamp());
            let steps = run_blocking(move || state.due_recovery_steps(now)).await;
            // Many large plans take at most a tenth of a CPU.
            let pause = began.elapsed() * 9;
            for step in steps {
                self.0.commit_step(step).await;
            }
            sleep(pause).await;
        }
    }
}

impl Federation {
    /// Sends the plan's report whenever it changes, and repeats it until the peer has accepted it.
    async fn send_reports(&self, id: ObjectId) {
        let (mut last, mut delay) = (None, RETRY_DELAY);
        loop {
            let state = self.cluster.state();
            let plan = state.store::<RecoveryPlanSpec>().get(id);
            if let Some(plan) = plan.filter(|plan| state.is_plan_granted(plan)) {
                let report = state.plan_report(plan);
                let content = (report.epoch, report.claims.clone(), report.side.clone());
                let is_due = match &last {
                    Some((sent, at, has_arrived)) if *sent == content => {
                        let waited = Instant::now().duration_since(*at);
                        match (has_arrived, is_unaccepted(plan)) {
                            (false, _) => waited >= RETRY_DELAY,
                            (true, true) => waited >= delay,
                            (true, false) => waited >= REPEAT_INTERVAL,
                        }
                    }
                    _ => {
                        delay = RETRY_DELAY / 2;
                        true
                    }
                };
                if is_due {
                    let has_arrived = self.send_report(plan, report).await;
                    if has_arrived {
                        delay = (delay * 3 / 2).min(REPEAT_INTERVAL);
                    }
                    last = Some((content, Instant::now(), has_arrived));
                }
            }
            drop(state);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether the peer has processed the report.
    async fn send_report(&self, plan: &RecoveryPlan, report: PlanReport) -> bool {
        let id = plan.meta.id;
        match self.call_with_report(plan.status.cluster, report).await {
            Ok(true) => {}
            Ok(false) => self.commit_step(RecoveryCommand::RecordAbsence { plan: id }).await,
            Err(ReportError::Link(PeerLinkError::Rejected { rejection, .. }))
                if !matches!(rejection, CallRejection::Unavailable(_)) =>
            {
                let reason = one_line(&rejection.to_string());
                if plan.status.progress.peer_problem.as_ref() != Some(&reason) {
                    self.commit_step(RecoveryCommand::RecordRefusal { plan: id, reason }).await;
                }
            }
            Err(error) => {
                tracing::debug!(plan = %plan.meta.name, %error, "cannot send a recovery plan");
                return false;
            }
        }
        true
    }

    /// Returns whether the peer has the plan.
    async fn call_with_report(
        &self,
        peer: ClusterId,
        mut report: PlanReport,
    ) -> Result<bool, ReportError> {
        let project = report.project.clone();
        for vm in report.vms_mut() {
            if let Some(sealed) = vm.spec.cloud_init.sealed_user_data.take() {
                let text = self.keyring.open_text(SealPurpose::Project(&project), &sealed).await?;
                vm.spec.cloud_init.user_data = Some(text);
            }
        }
        match self.links.call(peer, FederationRequest::Recovery(Box::new(report))).await? {
            FederationResponse::Recovery { has_plan } => Ok(has_plan),
            _ => Err(self.links.unexpected(peer).into()),
        }
    }

    /// Copies the images of the plan's VMs to the peer while that has not accepted the VMs. Reports
    /// do not wait for this, because it can take hours.
    async fn send_images(&self, id: ObjectId) {
        let mut delay = RETRY_DELAY;
        loop {
            let state = self.cluster.state();
            let plan = state.store::<RecoveryPlanSpec>().get(id);
            let plan = plan.filter(|plan| state.is_plan_granted(plan) && is_unaccepted(plan));
            let plan = plan.filter(|plan| self.links.status(plan.status.cluster).reachable);
            delay = if plan.is_some() { (delay * 2).min(REPEAT_INTERVAL) } else { POLL_INTERVAL };
            if let Some(RecoveryPlan { meta, status, .. }) = plan {
                for spec in status.members.iter().map(|member| &member.vm.spec) {
                    let copied =
                        ensure_images(&self.links, &self.blobs, &state, status.cluster, spec);
                    if let Err(error) = copied.await {
                        tracing::warn!(plan = %meta.name, %error, "cannot copy an image to the peer");
                    }
                }
            }
            drop(state);
            sleep(delay).await;
        }
    }

    async fn commit_step(&self, step: RecoveryCommand) {
        if let Err(error) = self.propose(Actor::System, None, step).await {
            tracing::debug!(%error, "cannot advance a recovery plan");
        }
    }

    /// Encrypts the user-data in a peer's report, and commits the report.
    pub(super) async fn serve_recovery(
        &self,
        peer: &PeerCluster,
        mut report: Box<PlanReport>,
    ) -> Result<FederationResponse, CallRejection> {
        let project = report.project.clone();
        self.require(peer, Verb::Write, AccessKind::Vms, &project)?;
        let mut texts = report.vms().iter().flat_map(|vm| &vm.spec.cloud_init.user_data);
        if !report.is_bounded() || texts.any(|text| text.len() > CLOUD_INIT_BYTES_MAX) {
            return Err(CallRejection::Rejected("the recovery plan is too large".to_owned()));
        }
        for vm in report.vms_mut() {
            let cloud_init = &mut vm.spec.cloud_init;
            // A ciphertext from the peer could be a copy of one of this project's secrets.
            cloud_init.sealed_user_data = None;
            if let Some(text) = cloud_init.user_data.take() {
                let sealed =
                    self.keyring.seal(SealPurpose::Project(&project), text.as_bytes()).await;
                let sealed =
                    sealed.map_err(|error| CallRejection::Unavailable(error.to_string()))?;
                cloud_init.sealed_user_data = Some(sealed);
            }
        }
        let command = RecoveryCommand::Receive { from: peer.meta.id, report };
        let outcome = self.propose(peer.actor(), Some(project), command).await?;
        Ok(FederationResponse::Recovery { has_plan: outcome != Outcome::Done })
    }
}

/// Whether this cluster owns the plan, and the peer lacks some of its definitions.
fn is_unaccepted(plan: &RecoveryPlan) -> bool {
    let progress = &plan.status.progress;
    plan.status.is_owner() && progress.accepted != Some(progress.revision)
}
