//! Connects disk replication to the event loop. Determines which VMs this host must replicate, and
//! collects the status of replicas for the leader.

use novacron_agent_core::HostReconciler;
use novacron_protocol::VmId;
use novacron_protocol::storage::replica::{DesiredReplica, ObservedReplica, ReplicationSide};
use novacron_protocol::wire::desired::DesiredVersion;
use tokio::sync::watch;

use crate::replication::{
    ReplicaStore, ReplicaTimes, ReplicationJob, ReplicationJobs, SenderStatuses, observed,
};
use crate::watched;

/// The event loop's interface to disk replication, both to and from other hosts.
pub(super) struct ReplicationTracker {
    replica_store: ReplicaStore,
    jobs_tx: watch::Sender<ReplicationJobs>,
    replicas_rx: watch::Receiver<ReplicaTimes>,
    statuses_rx: watch::Receiver<SenderStatuses>,
    /// The VMs with a synchronous replica, and the statuses of those.
    sync_vms_tx: watch::Sender<Vec<VmId>>,
    sync_statuses_rx: watch::Receiver<SenderStatuses>,
    /// Value of [`HostReconciler::report_version`] when the list of VMs to replicate was last
    /// built. A different value means that VM states may have changed, so the list must be rebuilt.
    version: Option<u64>,
    synced: Option<DesiredVersion>,
    observed: Vec<ObservedReplica>,
}

impl ReplicationTracker {
    pub(super) fn new(
        replica_store: ReplicaStore,
        jobs_tx: watch::Sender<ReplicationJobs>,
        statuses_rx: watch::Receiver<SenderStatuses>,
        (sync_vms_tx, sync_statuses_rx): (
            watch::Sender<Vec<VmId>>,
            watch::Receiver<SenderStatuses>,
        ),
    ) -> Self {
        let replicas_rx = replica_store.watch();
        let (version, synced) = (None, None);
        Self {
            replica_store,
            jobs_tx,
            replicas_rx,
            statuses_rx,
            sync_vms_tx,
            sync_statuses_rx,
            version,
            synced,
            observed: Vec::new(),
        }
    }

    /// Updates outgoing and incoming disk replication to match this host's desired state. Returns
    /// the replica status to report to the leader.
    pub(super) fn sync(&mut self, core: &HostReconciler) -> &[ObservedReplica] {
        let desired = core.desired();
        let is_new = self.synced != Some(desired.version());
        if is_new {
            self.synced = Some(desired.version());
            self.replica_store.handle_desired(desired);
            let synchronous = desired.vms.iter().filter(|vm| vm.spec.is_synchronous());
            watched::publish(&self.sync_vms_tx, synchronous.map(|vm| vm.id).collect());
        }
        if self.version != Some(core.report_version()) {
            self.version = Some(core.report_version());
            let jobs = desired.replicas.iter().filter_map(|replica| job(core, replica));
            let jobs: ReplicationJobs = jobs.map(|job| (job.vm.id, job)).collect();
            watched::publish(&self.jobs_tx, jobs);
        }
        let has_changed = |changed: Result<bool, _>| changed.unwrap_or(false);
        if is_new
            || has_changed(self.replicas_rx.has_changed())
            || has_changed(self.statuses_rx.has_changed())
            || has_changed(self.sync_statuses_rx.has_changed())
        {
            let (stored, mut sent) = (
                self.replicas_rx.borrow_and_update(),
                self.statuses_rx.borrow_and_update().clone(),
            );
            sent.extend(self.sync_statuses_rx.borrow_and_update().clone());
            self.observed = observed(&desired.replicas, &stored, &sent);
        }
        &self.observed
    }

    /// See [`ReplicaStore::intact`].
    pub(super) fn intact(&self) -> std::collections::BTreeMap<VmId, bool> {
        self.replica_store.intact()
    }

    /// Completes when the replica status changes.
    pub(super) async fn changed(&self) {
        let (mut replicas_rx, mut statuses_rx) =
            (self.replicas_rx.clone(), self.statuses_rx.clone());
        let mut sync_statuses_rx = self.sync_statuses_rx.clone();
        tokio::select! {
            Ok(()) = sync_statuses_rx.changed() => {}
            Ok(()) = replicas_rx.changed() => {}
            Ok(()) = statuses_rx.changed() => {}
            else => std::future::pending().await,
        }
    }
}

/// Builds the disk replication job for `replica`. Returns `None` unless this host is the sender,
/// has the VM and has finished creating or changing its disks.
fn job(core: &HostReconciler, replica: &DesiredReplica) -> Option<ReplicationJob> {
    let (vm, state) = core.vm(replica.vm).filter(|(vm, _)| !vm.spec.is_synchronous())?;
    let (to, address, cluster, request) = match replica.side {
        ReplicationSide::Sender { to, address } if core.is_shutting_down() && state.is_halted() => {
            (to, address, None, ReplicationJob::AT_SHUTDOWN)
        }
        ReplicationSide::Sender { to, address } => (to, address, None, 0),
        ReplicationSide::PeerSender { cluster, to, address, request } => {
            (to, address, Some(cluster), request)
        }
        _ => return None,
    };
    (core.may_replicate(vm.id) && !core.awaits_disk_change(vm.id)).then(|| ReplicationJob {
        vm: vm.clone(),
        local_restore: core.local_restore(vm.id).map(|restore| restore.id),
        to,
        address,
        cluster,
        request,
    })
}
