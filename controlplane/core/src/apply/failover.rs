//! Failover of VMs from a host whose lease has expired or that an operator confirmed down.
//!
//! The old copy of a VM stays in the lost host's desired set as a leftover, until the agent
//! confirms its removal. This prevents the old copy from starting, and its disks from being reused.
//! If the VM restarts from a replica, its old disks are kept until that succeeds.

use novacron_protocol::host::Connectivity;
use novacron_protocol::migration::MigrationRole;
use novacron_protocol::vm::{
    DesiredVm, DiskOrigin, DiskRetention, ObservedVm, OnDrift, OneShotKind, StopMode, TargetState,
    VmSpec,
};
use novacron_protocol::{Generation, HostId, VmId};

use super::ApplyContext;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::event::{EventKind, EventObject};
use crate::resources::operation::{OperationStatus, OperationSubject};
use crate::resources::vm::Vm;
use crate::resources::vm::migration::{Migration, Phase};
use crate::scheduler;
use crate::state::State;
use crate::state::snapshot::Beside;

impl State {
    /// Applies failover decisions that the leader made at the host's `generation`, and rejects
    /// stale ones. The generation is incremented even without moves, so a decision applies only
    /// once.
    pub(super) fn fail_over(
        &mut self,
        context: &mut ApplyContext,
        from: HostId,
        generation: Generation,
        moves: &[(VmId, Option<HostId>)],
    ) -> ApplyResult {
        let host = self.host_mut(from)?;
        if host.generation != generation {
            return Err(Rejection::conflict(format!(
                "the desired set of host {} has changed",
                host.name
            )));
        }
        host.generation = host.generation.next();
        if host.connectivity != Connectivity::Connected {
            let from_name = host.name.clone();
            for (vm, to) in moves {
                self.fail_over_vm(context, *vm, (from, from_name.as_str()), *to);
            }
        }
        Ok(Outcome::Done)
    }

    /// Whether `host` is the only host that can run `vm` or report on it soon.
    ///
    /// During a migration the peer may have the running copy. In the cleanup phase, a connected
    /// peer reports within seconds.
    pub(crate) fn is_sole_owner(&self, host: HostId, vm: &Vm) -> bool {
        let is_over = |it: &Migration| it.phase == Phase::Cleanup && !self.is_connected(it.peer);
        vm.host == Some(host) && vm.migration.as_ref().is_none_or(is_over)
    }

    pub(super) fn is_connected(&self, host: HostId) -> bool {
        self.hosts.get(&host).is_some_and(|host| host.connectivity == Connectivity::Connected)
    }

    /// Fails one VM over, unless its target has changed or the destination no longer has capacity.
    fn fail_over_vm(
        &mut self,
        context: &mut ApplyContext,
        id: VmId,
        (from, from_name): (HostId, &str),
        to: Option<HostId>,
    ) {
        let Some(vm) = self.vms.get(&id).filter(|vm| self.is_sole_owner(from, vm)) else { return };
        let to = to.filter(|to| *to != from).and_then(|to| self.hosts.get(&to));
        // The replica status may have changed since the leader decided.
        let is_only_there = self.hosts.get(&from).is_some_and(|host| vm.is_only_on(host));
        match (vm.target, to) {
            (TargetState::Absent, _) => {
                self.evict(context, id, from);
                self.purge_vm(context, id);
            }
            (_, Some(to))
                if !is_only_there && scheduler::reasons_against(self, vm, to).is_empty() =>
            {
                let (name, to) = (vm.name.clone(), (to.id, to.name.clone()));
                self.evict(context, id, from);
                let copied_at = self.assign_host(id, to.0);
                let how = copied_at.map_or("with fresh disks".to_owned(), |at| {
                    format!("from its replica of {at}")
                });
                let message = format!(
                    "VM {name} failed over to host {} {how}: host {from_name} is lost",
                    to.1
                );
                self.emit(context, EventKind::VmFailedOver, EventObject::Vm(id), message);
            }
            _ => {}
        }
    }

    /// Unassigns a VM from an unreachable host, and records the old copy there as a leftover.
    pub(super) fn evict(&mut self, context: &mut ApplyContext, id: VmId, from: HostId) {
        self.evict_from_peer(id);
        let Some(vm) = self.vms.get_mut(&id) else { return };
        let usage = vm.usage();
        let mut leftover = vm.desired();
        let (action, stood) = (vm.action.take(), vm.indexed_state());
        vm.host = None;
        vm.seen = None;
        vm.detached.clear();
        vm.held_memory = Beside::default();
        if vm.replicas.0.complete().is_some() {
            // If the replica is lost before placement, the VM must not start with empty disks.
            vm.origin = DiskOrigin::Replica;
        } else if vm.origin == DiskOrigin::Replica {
            // The replica was lost together with this host.
            vm.origin = DiskOrigin::Image;
        }
        vm.changed = self.applied;
        self.index.restand(vm, stood);
        self.index.unplaced.insert(id);
        self.leave_host(id, from, usage);
        // A recreated VM runs with its current spec, which satisfies `LiveUpdate` and `Resume`. The
        // result of any other one-shot action is unknown.
        if !matches!(action, None | Some(OneShotKind::LiveUpdate { .. } | OneShotKind::Resume)) {
            let reason = "the host was lost together with the VM's disks".to_owned();
            let failed = OperationStatus::Failed { reason };
            self.end_operations_of(context, OperationSubject::Vm(id), &failed);
        }
        if leftover.retention == DiskRetention::DetachedOnly {
            // Attached volumes and detached disks exist only on this host.
            leftover.retention = DiskRetention::Volumes;
        }
        let is_spare = self.vms.get(&id).is_some_and(|vm| vm.origin == DiskOrigin::Replica);
        self.add_leftover(
            from,
            leftover,
            if is_spare { TargetState::Stopped } else { TargetState::Absent },
        );
        self.touch_replica_hosts(id);
    }

    /// Ends a migration and records the peer's copy as a leftover. Disks in transfer are kept as
    /// volumes, because they may be the only surviving copy.
    fn evict_from_peer(&mut self, id: VmId) {
        let Some(vm) = self.vms.get(&id) else { return };
        let Some(other) = vm.migration.as_ref().map(|migration| migration.peer) else { return };
        let mut leftover = DesiredVm {
            migration_role: MigrationRole::Resident,
            action: None,
            ..vm.desired_on(other)
        };
        if vm.receiver().is_some() && (vm.target != TargetState::Absent || vm.keeps_disks) {
            leftover.retention = DiskRetention::All;
        }
        self.finish_migration(id);
        self.add_leftover(other, leftover, TargetState::Absent);
    }

    /// Instructs a host to remove (`Absent`) or to stop and keep (`Stopped`) its old copy of a VM.
    fn add_leftover(&mut self, host: HostId, mut leftover: DesiredVm, target: TargetState) {
        let Some(host) = self.hosts.get_mut(&host) else { return };
        host.fence = host.generation;
        (leftover.target, leftover.stop_mode) = (target, StopMode::Force);
        (leftover.origin, leftover.action, leftover.revision) =
            (DiskOrigin::Image, None, host.generation);
        // A manual start on that host must be reverted, or two copies would run.
        leftover.spec.on_drift = OnDrift::Reconcile;
        host.leftovers.push(if target == TargetState::Absent {
            strip_for_removal(leftover)
        } else {
            leftover
        });
    }

    /// Marks all retained old copies of a VM for removal, once it has recovered or been deleted.
    pub(super) fn release_leftovers(&mut self, id: VmId) {
        let is_kept =
            |leftover: &DesiredVm| leftover.id == id && leftover.target != TargetState::Absent;
        let replica_hosts = self.hosts.values().filter(|host| host.leftovers.iter().any(is_kept));
        let replica_hosts: Vec<HostId> = replica_hosts.map(|host| host.id).collect();
        for host_id in replica_hosts {
            let revision = self.touch_host(host_id);
            let Some(host) = self.hosts.get_mut(&host_id) else { continue };
            for leftover in host.leftovers.iter_mut().filter(|leftover| is_kept(leftover)) {
                *leftover = DesiredVm {
                    target: TargetState::Absent,
                    revision,
                    ..strip_for_removal(leftover.clone())
                };
            }
        }
    }

    /// Returns whether `report` concerns a leftover, and drops the leftover if it has been removed.
    pub(super) fn observe_leftover(&mut self, host: HostId, report: &ObservedVm) -> bool {
        let Some(host) = self.hosts.get_mut(&host) else { return false };
        let Some(at) = host.leftovers.iter().position(|leftover| leftover.id == report.id) else {
            return false;
        };
        if host.confirms_leftover_removed(report) {
            host.leftovers.remove(at);
            host.generation = host.generation.next();
            host.changed = self.applied;
        }
        true
    }
}

/// Drops the fields that removal does not need, because a desired set must fit in one frame.
fn strip_for_removal(mut leftover: DesiredVm) -> DesiredVm {
    let disks = std::mem::take(&mut leftover.spec.disks);
    leftover.spec = VmSpec {
        disks,
        root: leftover.spec.root,
        on_disconnect: leftover.spec.on_disconnect,
        ha: leftover.spec.ha,
        ..VmSpec::new(leftover.spec.cpus, leftover.spec.memory, leftover.spec.image)
    };
    (leftover.iso, leftover.boot.files, leftover.boot.cmdline) = (None, Vec::new(), String::new());
    leftover
}

/// Merges placed VMs and leftovers, sorted by id.
pub(crate) fn merged(
    placed: impl Iterator<Item = DesiredVm>,
    leftovers: &[DesiredVm],
) -> Vec<DesiredVm> {
    let mut all: Vec<DesiredVm> = placed.chain(leftovers.iter().cloned()).collect();
    all.sort_unstable_by_key(|vm| vm.id);
    all
}
