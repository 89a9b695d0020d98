//! The stale-copy rule of synchronous replicas.
//!
//! A host offers a VM to its standby host only while the replica has every write, and the kernel holds
//! the guest's writes if the connection is lost. Those writes continue once the voters have decided on a
//! record without the offer, so no vote can promote a replica that lacks one.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::migration::MigrationRole::{Destination, HandedOver};
#[cfg(feature = "planted")]
use novacron_protocol::planted::{InjectedBug, is_injected};
use novacron_protocol::site::FailoverTimers;
use novacron_protocol::site::lease::{self, voter_timeout};
use novacron_protocol::storage::replica::{ReplicatedDisks, ReplicationSide};
use novacron_protocol::vm::{DiskOrigin, DiskRetention, HaPolicy, TargetState};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{HostId, Millis, VmId};

use super::HostReconciler;

/// What a host should do about the synchronous replica of one of its VMs.
#[derive(Debug, Clone)]
pub struct SyncJob {
    pub vm: Arc<DesiredVm>,
    /// The replica host, with the address of its agent.
    pub peer: Option<(HostId, SocketAddr)>,
    /// Whether this host may open the disks for writing.
    pub owns_disks: bool,
    /// Whether the standby host could promote the replica.
    pub is_offered: bool,
    /// Names the present disks and peer for [`HostReconciler::handle_replica_current`]. `None` while the
    /// disks are changing.
    pub ticket: Option<u64>,
    /// The time without an answer after which the connection counts as lost.
    pub timeout: Duration,
}

/// The replicas of this host's VMs whose disks are not changing.
#[derive(Debug, Default)]
pub(super) struct SentReplicas {
    all: BTreeMap<VmId, SentReplica>,
    last_ticket: u64,
    /// Since when each VM's guest has been waiting to write without its replica.
    lost_at: BTreeMap<VmId, Duration>,
}

#[derive(Debug)]
struct SentReplica {
    /// The replica host, the VM's epoch and disks, and its policy, which decides whether writes are held.
    subject: (HostId, u64, ReplicatedDisks, HaPolicy),
    ticket: u64,
    is_current: bool,
}

impl SentReplicas {
    /// Whether `host` has every write of `vm`, or the VM's replica is not synchronous.
    pub(super) fn allow_failover(&self, vm: &DesiredVm, host: HostId) -> bool {
        let is_current = |it: &SentReplica| it.is_current && it.subject.0 == host;
        !vm.spec.is_synchronous() || self.all.get(&vm.id).is_some_and(is_current)
    }
}

impl HostReconciler {
    /// Returns `None` if `vm` is not assigned to this host.
    pub fn sync_job(&mut self, vm: VmId) -> Option<SyncJob> {
        self.step_site();
        let (desired, _) = self.vm(vm)?;
        // The replica that a failover promotes is not the VM's disks yet.
        let owns_disks = !matches!(desired.migration_role, Destination { .. } | HandedOver(_))
            && desired.target != TargetState::Absent
            && desired.origin != DiskOrigin::Replica
            && desired.retention != DiskRetention::All
            && !self.may_have_failed_over(vm);
        Some(SyncJob {
            vm: Arc::clone(desired),
            peer: self.replica_host(desired),
            owns_disks,
            is_offered: self.site.is_offered(vm, desired.epoch),
            ticket: self.sent_replicas.all.get(&vm).map(|it| it.ticket),
            timeout: voter_timeout(self.lease_duration()),
        })
    }

    /// Notes that the replica has every write, and that writes are held if it is cut off. Ignores an
    /// outdated `ticket`.
    pub fn handle_replica_current(&mut self, vm: VmId, ticket: u64) {
        self.review_sync_replicas();
        self.sent_replicas.lost_at.remove(&vm);
        let sent = self.sent_replicas.all.get_mut(&vm).filter(|it| it.ticket == ticket);
        if sent.is_some_and(|it| !std::mem::replace(&mut it.is_current, true)) {
            self.changed();
        }
    }

    /// Withdraws the offer of `vm`, because its replica lacks something.
    pub fn handle_replica_outdated(&mut self, vm: VmId) {
        let sent = self.sent_replicas.all.get_mut(&vm);
        if sent.is_some_and(|it| std::mem::take(&mut it.is_current)) {
            self.changed();
        }
    }

    /// Withdraws the offer of `vm`, whose replica is disconnected and stays so. Returns whether its writes
    /// may complete without the replica. Call it again until they may.
    ///
    /// If the replica `is_ahead`, because a local disk has failed, the offer stays. The writes then fail
    /// instead of completing, which is allowed only if the guest is to stop.
    pub fn handle_replica_lost(&mut self, now: Duration, vm: VmId, is_ahead: bool) -> bool {
        self.handle_now(now);
        let lost_at = (!is_ahead).then(|| {
            self.handle_replica_outdated(vm);
            *self.sent_replicas.lost_at.entry(vm).or_insert(now)
        });
        self.step_site();
        let Some((desired, _)) = self.vm(vm) else { return true };
        #[cfg(feature = "planted")]
        if is_injected(InjectedBug::WriteBeforeRetraction) {
            return true;
        }
        if !self.site.is_offered(vm, desired.epoch) {
            return !is_ahead || desired.target != TargetState::Running;
        }
        // The fencer has killed the guest, whose process cannot end while a write is held.
        let is_fenced = now >= self.site.lease().expires_at;
        let has_waited =
            lost_at.is_some_and(|at| now >= at + lease::bmc_hold(self.lease_duration()));
        is_fenced || (has_waited && !self.site.is_on_record(vm, desired.epoch))
    }

    /// Sets the synchronous replicas on this host that have had every write which reached them since
    /// they were last in sync, each with whether it is connected. Call it before every
    /// [`Self::poll_action`].
    ///
    /// A replica loses that status with a reboot, because its disk may have failed just before.
    pub fn handle_intact_replicas(&mut self, now: Duration, intact: &BTreeMap<VmId, bool>) {
        self.site.handle_intact_replicas(now, intact);
    }

    /// Forgets that a replica is current if its VM's disks or replica host are changing.
    pub(super) fn review_sync_replicas(&mut self) {
        let subject_of = |vm: &DesiredVm| {
            let is_steady = vm.origin == DiskOrigin::Image
                && vm.rebuild.is_none()
                && vm.migration_role.is_resident()
                && vm.target != TargetState::Absent
                && !self.is_restoring_locally(vm.id)
                && !self.awaits_disk_change(vm.id);
            let (peer, _) = self.replica_host(vm).filter(|_| is_steady)?;
            Some((vm.id, (peer, vm.epoch, vm.replicated_disks(), vm.spec.ha)))
        };
        let subjects = Vec::from_iter(self.vms().filter_map(|(vm, _)| subject_of(vm)));
        let SentReplicas { all, last_ticket, lost_at } = &mut self.sent_replicas;
        lost_at.retain(|vm, _| self.vms.contains_key(vm));
        let mut before = std::mem::take(all);
        for (vm, subject) in subjects {
            let same = before.remove(&vm).filter(|it| it.subject == subject);
            *last_ticket += u64::from(same.is_none());
            let new = SentReplica { subject, ticket: *last_ticket, is_current: false };
            all.insert(vm, same.unwrap_or(new));
        }
    }

    fn replica_host(&self, vm: &DesiredVm) -> Option<(HostId, SocketAddr)> {
        let all = vm.spec.is_synchronous().then_some(&self.desired.replicas)?;
        match all.iter().find(|it| it.vm == vm.id)?.side {
            ReplicationSide::Sender { to, address } => Some((to, address)),
            _ => None,
        }
    }

    fn lease_duration(&self) -> Millis {
        self.desired.site.as_ref().map_or(FailoverTimers::default().lease, |it| it.timers.lease)
    }
}
