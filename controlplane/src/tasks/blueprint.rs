//! Runs the blueprint controller and its jobs on the leader.

use std::time::Duration;

use axum::Router;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use novacron_api::blueprint::{DiffAction, ResourceDiff};
use novacron_controlplane_core::command::{DeploymentPlan, DeploymentStep};
use novacron_controlplane_core::controllers::blueprint::{
    BlueprintController, DeploymentJob, JobError, JobKind,
};
use novacron_controlplane_core::{Command, Envelope};
use novacron_daemon::Clock;
use tokio::time::{MissedTickBehavior, interval};

use super::{LeaderTask, TaskRuns};
use crate::blueprints::render::{SiteValues, Templates};
use crate::blueprints::{self, AppliedResource, ApplyMode, SiteApplier};
use crate::cluster::{ClusterError, ClusterHandle, Consistency};
use crate::manifests::LocalApi;
use crate::secrets::Keyring;

const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);
const PROPOSALS_MAX: usize = 64;

/// The background task for blueprints.
#[derive(Debug, Clone)]
pub struct BlueprintService {
    pub cluster: ClusterHandle,
    pub keyring: Keyring,
    /// The member's API.
    pub router: Router,
    pub clock: Clock,
}

impl LeaderTask for BlueprintService {
    const NAME: &str = "blueprints";

    fn cluster(&self) -> &ClusterHandle {
        &self.cluster
    }

    async fn lead(&self, runs: &TaskRuns) {
        let mut controller = BlueprintController::default();
        let (mut jobs, mut commands) = (FuturesUnordered::new(), Vec::new());
        let mut ticks = interval(RECONCILE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                Some((job, result)) = jobs.next() => {
                    commands.extend(controller.handle_job(self.clock.now(), &self.cluster.state(), job, result));
                    // Without a backlog of jobs, the results wait for the next tick.
                    if !jobs.is_empty() {
                        continue;
                    }
                }
                _ = ticks.tick() => {}
            }
            let recorded = self.propose_all(std::mem::take(&mut commands)).await;
            let decided = controller.reconcile(
                self.clock.now(),
                self.clock.timestamp(),
                &self.cluster.state(),
            );
            runs.record(recorded.and(self.propose_all(decided).await));
            jobs.extend(
                controller
                    .take_jobs()
                    .into_iter()
                    .map(|job| async move { (job, Box::pin(self.run(job)).await) }),
            );
        }
    }
}

impl BlueprintService {
    /// After a failure or rejection, the controller returns a command again if it is still needed.
    async fn propose_all(&self, commands: Vec<Command>) -> Result<(), ClusterError> {
        let proposals = futures_util::stream::iter(commands).map(|command| async {
            let written =
                self.cluster.propose(Envelope::system(self.clock.timestamp(), command)).await?;
            self.cluster.state_after(written.index).await.map(drop)
        });
        proposals.buffer_unordered(PROPOSALS_MAX).collect::<Vec<_>>().await.into_iter().collect()
    }

    async fn run(&self, job: DeploymentJob) -> Result<DeploymentStep, JobError> {
        let busy = |cause: &dyn std::fmt::Display| JobError::Busy(cause.to_string());
        let state =
            self.cluster.read(Consistency::Linearizable).await.map_err(|error| busy(&error))?.state;
        let outdated = || busy(&"the deployment has changed");
        let found =
            state.deployment(job.deployment).filter(|it| it.1.meta.generation == job.generation);
        let (blueprint, deployment) = found.ok_or_else(outdated)?;
        let (project, attempt) =
            (blueprint.spec.settings.project.clone(), deployment.status.attempt.as_ref());
        let api = LocalApi { router: self.router.clone(), user: blueprint.spec.user, project };
        let mode = match job.kind {
            JobKind::Restart => {
                blueprints::restart(&api, &state, &attempt.ok_or_else(outdated)?.vms).await?;
                return Ok(DeploymentStep::Restarted);
            }
            JobKind::Plan => ApplyMode::Plan,
            JobKind::Update => ApplyMode::Write,
            JobKind::Compare => ApplyMode::Compare,
        };
        let running = deployment.status.running.as_ref();
        let release = attempt.map(|attempt| &attempt.release).or(running).ok_or_else(outdated)?;
        let revision = blueprint.status.revisions.get(&release.revision).ok_or_else(outdated)?;
        let files = blueprints::open_files(&self.keyring, &revision.templates)
            .await
            .map_err(|error| busy(&error))?;
        let site = SiteValues {
            name: deployment.spec.site.clone(),
            labels: release.site_labels.clone(),
            variables: release.site_variables.clone(),
        };
        let templates = Templates::compile(&blueprint.meta.name, &files, &revision.variables);
        let manifests = templates.and_then(|it| it.render(&site)).map_err(JobError::Refused)?;

        let applier = SiteApplier { api: &api, state: &state, keyring: &self.keyring, mode };
        Ok(step_of(mode, applier.run(manifests).await?))
    }
}

fn step_of(mode: ApplyMode, results: Vec<AppliedResource>) -> DeploymentStep {
    let resources = results.iter().map(|it| it.resource.clone()).collect();
    let action = |result: &AppliedResource| result.change.as_ref().map(|change| change.0);
    match mode {
        ApplyMode::Write => DeploymentStep::Updated {
            resources,
            vms: results.iter().filter_map(|it| it.vm).collect(),
        },
        ApplyMode::Plan => {
            let rebuilt = results.iter().filter(|it| action(it) == Some(DiffAction::Rebuild));
            DeploymentStep::Planned(DeploymentPlan {
                resources,
                has_changes: results.iter().any(|it| it.change.is_some()),
                is_disruptive: results.iter().filter_map(action).any(|it| it != DiffAction::Create),
                rebuilds: rebuilt
                    .filter_map(|it| it.vm.and_then(|(vm, image)| Some((vm, image?))))
                    .collect(),
            })
        }
        ApplyMode::Compare => DeploymentStep::SetDrift(
            results
                .into_iter()
                .filter_map(AppliedResource::into_diff)
                .map(describe_drift)
                .collect(),
        ),
    }
}

fn describe_drift(ResourceDiff { resource, action, fields }: ResourceDiff) -> String {
    match action {
        DiffAction::Create => format!("{resource} is missing"),
        _ => {
            let fields = Vec::from_iter(fields.into_iter().map(|change| change.field));
            format!("{resource} differs in {}", fields.join(", "))
        }
    }
}
