//! Failover of VMs from a lost host. A host is lost if its HA lease has expired or an operator has
//! confirmed that it is off.
//!
//! The lost host still has an old copy of each VM, called a leftover. The host's desired state
//! lists the leftover until the agent confirms its removal. This entry stops the agent from
//! starting the old copy or reusing its disks. If the VM fails over to a disk replica, the old
//! disks are kept until the VM has recovered.

use novacron_protocol::migration::MigrationRole;
use novacron_protocol::vm::{
    DesiredVm, DiskOrigin, DiskRetention, ObservedVm, OnDrift, OneShotKind, StopMode, TargetState,
    VmSpec,
};
use novacron_protocol::{ByteCount, Generation, HostId, VmId};

use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::operation::{OperationStatus, OperationSubject};
use crate::scheduler;

impl Transaction<'_> {
    /// Fails VMs over from the lost host `from`.
    ///
    /// `generation` is the version of the host's desired state that the leader used to plan
    /// `moves`. The command is rejected if that version is outdated. An accepted command always
    /// increments the version, so a duplicate is rejected.
    pub(crate) fn fail_over(
        &mut self,
        from: HostId,
        generation: Generation,
        moves: &[(VmId, Option<HostId>)],
    ) -> ApplyResult {
        let host = self.require_host(from)?;
        if host.status.generation != generation {
            return Err(conflict!("the desired set of {host} has changed"));
        }
        self.touch_host(from);
        if !self.is_connected(from) {
            for (vm, to) in moves {
                self.fail_over_vm(*vm, from, *to);
            }
        }
        Ok(Outcome::Done)
    }

    /// Reassigns one VM from a lost host to `to`, unless that is no longer safe or feasible. A VM
    /// that is being deleted is purged instead.
    fn fail_over_vm(&mut self, id: VmId, from: HostId, to: Option<HostId>) {
        let Some(vm) = self.vm(id).filter(|vm| self.is_sole_owner(from, vm)) else { return };
        let to = to.filter(|to| *to != from).and_then(|to| self.host(to));
        // Check again whether the lost host has the only copy of the VM's disks, because the
        // replica may have been lost since the leader proposed the failover.
        let is_only_there = self.host(from).is_some_and(|host| vm.is_only_on(host));
        match (vm.status.target, to) {
            (TargetState::Absent, _) => {
                self.evict(id, from);
                self.purge_vm(id);
            }
            (_, Some(to))
                if !is_only_there && scheduler::reasons_against(self, vm, to).is_empty() =>
            {
                let (name, to) = (vm.meta.name.clone(), to.meta.id);
                self.evict(id, from);
                let disks = match self.assign_host(id, to) {
                    Some(at) => format!("from its replica of {at}"),
                    None => "with fresh disks".to_owned(),
                };
                let (from, to) = (self.host_name(Some(from)), self.host_name(Some(to)));
                let message =
                    format!("VM {name} failed over to host {to} {disks}: host {from} is lost");
                self.emit(EventKind::VmFailedOver, ResourceId::Vm(id), message);
            }
            _ => {}
        }
    }

    /// Unassigns a VM from an unreachable host, and records that the host must stop or remove its
    /// old copy when it reconnects.
    pub(crate) fn evict(&mut self, id: VmId, from: HostId) {
        self.evict_from_peer(id);
        let Some(mut vm) = self.vm(id).cloned() else { return };
        let usage = vm.usage();
        let mut leftover = vm.desired();
        let action = vm.status.action.take();
        vm.status.host = None;
        vm.status.seen = None;
        vm.status.detached.clear();
        vm.status.held_memory = ByteCount::ZERO;
        if vm.status.replicas.complete().is_some() {
            // Require the VM to start from its disk replica. If the replica is lost too, the VM
            // then waits instead of starting without its data.
            vm.status.origin = DiskOrigin::Replica;
        } else if vm.status.origin == DiskOrigin::Replica {
            // The lost host was still recovering this VM from an earlier failover. No complete
            // replica remains, so recreate the disks from the VM's image.
            vm.status.origin = DiskOrigin::Image;
        }
        let target = match vm.status.origin {
            DiskOrigin::Replica => TargetState::Stopped,
            _ => TargetState::Absent,
        };
        self.put(vm);
        self.leave_host(from, usage);
        // Failover restarts the VM with its current spec, which fulfils a pending `LiveUpdate` or
        // `Resume`. Any other pending action, such as a snapshot, has an unknown result, so fail
        // its operation.
        if !matches!(action, None | Some(OneShotKind::LiveUpdate { .. } | OneShotKind::Resume)) {
            let reason = "the host was lost together with the VM's disks".to_owned();
            let failed = OperationStatus::Failed { reason };
            self.end_operation_on(OperationSubject::Vm(id), failed);
        }
        if leftover.retention == DiskRetention::DetachedOnly {
            // The VM's volumes and detached disks exist only on the lost host. That host must keep
            // them when it removes its old copy of the VM.
            leftover.retention = DiskRetention::Volumes;
        }
        self.add_leftover(from, leftover, target);
        self.touch_replica_hosts(id);
    }

    /// Ends a VM's migration, and tells the migration peer (the host not assigned to the VM) to
    /// remove its copy. If the peer was receiving the VM, it keeps the disks as volumes, because
    /// they may be the only surviving copy.
    fn evict_from_peer(&mut self, id: VmId) {
        let Some(vm) = self.vm(id) else { return };
        let Some(other) = vm.status.migration.as_ref().map(|migration| migration.peer) else {
            return;
        };
        let mut leftover = DesiredVm {
            migration_role: MigrationRole::Resident,
            action: None,
            ..vm.desired_on(other)
        };
        if vm.receiver().is_some()
            && (vm.status.target != TargetState::Absent || vm.status.keeps_disks)
        {
            leftover.retention = DiskRetention::All;
        }
        self.finish_migration(id);
        self.add_leftover(other, leftover, TargetState::Absent);
    }

    /// Instructs a host to remove (`Absent`) or to stop and keep (`Stopped`) its old copy of a VM.
    fn add_leftover(&mut self, host: HostId, mut leftover: DesiredVm, target: TargetState) {
        (leftover.target, leftover.stop_mode) = (target, StopMode::Force);
        (leftover.origin, leftover.action) = (DiskOrigin::Image, None);
        // If an operator starts the VM's old copy by hand, the agent must stop it again, or the VM
        // would run on two hosts.
        leftover.spec.on_drift = OnDrift::Reconcile;
        if target == TargetState::Absent {
            strip_for_removal(&mut leftover);
        }
        self.update_host(host, |status| {
            status.fence = status.generation;
            status.leftovers.push(DesiredVm { revision: status.generation, ..leftover });
        });
    }

    /// Tells lost hosts to remove their old copies of a VM. The copies were kept as a fallback
    /// during failover. Called once the VM has recovered or been deleted.
    pub(crate) fn release_leftovers(&mut self, id: VmId) {
        let is_kept =
            |leftover: &DesiredVm| leftover.id == id && leftover.target != TargetState::Absent;
        for host in self.resources.hosts.ids_where(|host| host.status.leftovers.iter().any(is_kept))
        {
            let revision = self.touch_host(host);
            self.update_host(host, |status| {
                for leftover in status.leftovers.iter_mut().filter(|leftover| is_kept(leftover)) {
                    (leftover.target, leftover.revision) = (TargetState::Absent, revision);
                    strip_for_removal(leftover);
                }
            });
        }
    }

    /// Returns whether `report` concerns the old copy of a VM that failed over from this host.
    /// Stops tracking the copy if the agent has removed it.
    pub(crate) fn observe_leftover(&mut self, id: HostId, report: &ObservedVm) -> bool {
        let Some(host) = self.host(id).filter(|host| host.has_leftover(report.id)) else {
            return false;
        };
        if host.confirms_leftover_removed(report) {
            self.update_host(id, |status| status.leftovers.retain(|it| it.id != report.id));
            self.touch_host(id);
        }
        true
    }
}

/// Shrinks the record of a VM's old copy to the fields needed for deleting it. This saves space in
/// the host's desired state, which must fit in one protocol frame.
fn strip_for_removal(leftover: &mut DesiredVm) {
    let disks = std::mem::take(&mut leftover.spec.disks);
    leftover.spec = VmSpec {
        disks,
        root: leftover.spec.root.clone(),
        on_disconnect: leftover.spec.on_disconnect,
        ha: leftover.spec.ha,
        ..VmSpec::new(leftover.spec.cpus, leftover.spec.memory, leftover.spec.image)
    };
    leftover.iso = None;
    if let Some(boot) = &mut leftover.boot {
        (boot.files, boot.cmdline) = (Vec::new(), String::new());
    }
}
