//! Takes the guests down before the host, and leaves the site in order. The event loop keeps
//! renewing the lease meanwhile.

use std::sync::Arc;
use std::time::Duration;

use novacron_agent_core::HostReconciler;
use novacron_daemon::{clock, systemd};
use novacron_protocol::VmId;
use novacron_protocol::host::HypervisorHealth;
use novacron_protocol::storage::replica::ReplicaStatus;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_transport::Links;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use super::input::{LoopInput, with_reconciler};
use crate::blocking;
use crate::replication::{ReplicationJob, ReplicationJobs, SenderStatuses};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time for the site to lengthen this host's lease, and to replace it as a voter.
const SITE_TIMEOUT: Duration = Duration::from_secs(3);
const SITE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time for all guests. systemd forces the machine off after 30 minutes.
const GUESTS_TIMEOUT: Duration = Duration::from_secs(26 * 60);
/// Time for the last update of the replicas.
const REPLICAS_TIMEOUT: Duration = Duration::from_secs(120);
/// Time after which an unreachable hypervisor is given up, or systemd kills a hung agent.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The handles with which a stopping agent takes its guests down.
pub(super) struct ShutdownDriver {
    pub(super) replica_store: crate::replication::ReplicaStore,
    pub(super) inputs_tx: mpsc::Sender<LoopInput>,
    pub(super) links: Arc<Links>,
    pub(super) jobs_rx: watch::Receiver<ReplicationJobs>,
    pub(super) statuses_rx: watch::Receiver<SenderStatuses>,
}

impl ShutdownDriver {
    /// Completes when the agent may exit. If the whole host is shutting down and it `has_guests`, they
    /// stop first.
    pub(super) async fn run(self, has_guests: bool) {
        systemd::delay_stop(STALL_TIMEOUT, "stopping");
        let stays_up =
            !has_guests || !blocking::run_long(systemd::is_machine_stopping).await.unwrap_or(false);
        if !stays_up {
            let begin = |core: &mut HostReconciler| core.begin_shutdown(clock::since_boot());
            with_reconciler(&self.inputs_tx, begin).await;
        }
        self.finish(stays_up).await;
    }

    /// Like [`Self::run`]. Unless the host `stays_up`, the reconciler has begun its shutdown already.
    pub(super) async fn finish(self, stays_up: bool) {
        if !stays_up {
            self.take_guests_down().await;
        }
        with_reconciler(&self.inputs_tx, move |core| core.begin_stop(stays_up)).await;
        let is_ready = |core: &mut HostReconciler| core.is_ready_to_stop(clock::since_boot());
        let left = async {
            while with_reconciler(&self.inputs_tx, is_ready).await == Some(false) {
                sleep(SITE_POLL_INTERVAL).await;
            }
        };
        if timeout(SITE_TIMEOUT, left).await.is_err() {
            tracing::warn!("the other hosts of the site have not confirmed that this agent stops");
        }
    }

    async fn take_guests_down(&self) {
        tracing::info!("the host is shutting down; stopping guests");
        tokio::spawn(evacuate(Arc::clone(&self.links), self.inputs_tx.clone()));
        if timeout(GUESTS_TIMEOUT, self.stop_guests()).await != Ok(true) {
            tracing::error!("cannot stop all guests before the host shuts down");
        }
        if timeout(REPLICAS_TIMEOUT, self.await_replicas()).await.is_err() {
            tracing::warn!("cannot update all replicas before the host shuts down");
        }
        let store = self.replica_store.clone();
        let _ = timeout(SITE_TIMEOUT, crate::blocking::run_long(move || store.leave())).await;
    }

    /// Returns whether all guests have stopped or left.
    async fn stop_guests(&self) -> bool {
        let advance = |core: &mut HostReconciler| {
            (core.advance_shutdown(clock::since_boot()), core.hypervisor())
        };
        let mut reached_at = Instant::now();
        while reached_at.elapsed() < STALL_TIMEOUT
            && let Some((remaining, health)) = with_reconciler(&self.inputs_tx, advance).await
        {
            systemd::delay_stop(STALL_TIMEOUT, &format!("waiting for {remaining} guest(s)"));
            // The pause also lets the event loop report the last change and request the replicas.
            sleep(POLL_INTERVAL).await;
            if remaining == 0 {
                return true;
            }
            if health == HypervisorHealth::Ready {
                reached_at = Instant::now();
            }
        }
        false
    }

    /// Waits until each replica has the last writes of its guest. The VM may fail over to
    /// that replica while this host is down.
    async fn await_replicas(&self) {
        let is_pending = |job: &ReplicationJob| {
            job.request == ReplicationJob::AT_SHUTDOWN
                && self.statuses_rx.borrow().get(&job.vm.id)
                    != Some(&ReplicaStatus::Synced(job.request))
        };
        while self.jobs_rx.borrow().values().any(is_pending) {
            systemd::delay_stop(STALL_TIMEOUT, "updating replicas");
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Requests the migrations one after another, so that each choice of a host knows the earlier ones.
async fn evacuate(links: Arc<Links>, inputs_tx: mpsc::Sender<LoopInput>) {
    let poll = |core: &mut HostReconciler| core.poll_evacuation(clock::since_boot());
    while let Some(next) = with_reconciler(&inputs_tx, poll).await {
        let Some(vm) = next else {
            sleep(POLL_INTERVAL).await;
            continue;
        };
        if let Err(reason) = request_migration(vm, &links).await {
            tracing::warn!(%vm, reason, "cannot migrate the VM; shutting it down instead");
            with_reconciler(&inputs_tx, move |core| core.handle_evacuation_refused(vm)).await;
        }
    }
}

async fn request_migration(vm: VmId, links: &Links) -> Result<(), String> {
    for (_, session) in links.sessions() {
        match session.call(TrafficClass::Command, &CallRequest::Evacuate { vm }).await {
            Ok((CallResponse::Done, _)) => return Ok(()),
            Ok((CallResponse::Rejected(CallRejection::Rejected(reason)), _)) => return Err(reason),
            _ => {}
        }
    }
    Err("the control plane is unavailable".to_owned())
}
