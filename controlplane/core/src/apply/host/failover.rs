//! Restarts the VMs of a lost host on other hosts. A host is lost if its site has revoked
//! its lease and released its VMs, or if an operator has confirmed that it is powered off.
//!
//! The lost host still has an old copy of each VM, called a leftover. The control plane keeps each
//! leftover in that host's desired state until the host confirms its removal. If the host comes
//! back, it thus learns not to start the old copy or reuse its disks.
//!
//! The disks of a leftover hold writes that exist nowhere else, so the host keeps them in the
//! trash. If the VM restarts from a disk replica, that happens only after the restart has
//! succeeded.

use std::collections::BTreeSet;

use novacron_protocol::host::Connectivity;
use novacron_protocol::migration::MigrationRole;
#[cfg(feature = "planted")]
use novacron_protocol::planted;
use novacron_protocol::vm::rebuild::RebuildPhase;
use novacron_protocol::vm::{
    DiskOrigin, DiskRetention, OnDrift, OneShotKind, StopMode, TargetState, VmSpec,
};
use novacron_protocol::wire::desired::{DesiredVm, ObservedVm};
use novacron_protocol::{ByteCount, Generation, HostId, VmId};

use crate::apply::transaction::Transaction;
use crate::constraints::colocation;
use crate::outcome::{ApplyResult, Outcome};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::host::HostKey;
use crate::resources::operation::{OperationStatus, OperationSubject};
use crate::resources::vm::Vm;

impl Transaction<'_> {
    /// Reassigns VMs from the failed host `from` to other hosts. `moves` pairs each VM with its new
    /// host.
    ///
    /// The Raft leader planned `moves` from version `generation` of the failed host's desired
    /// state. The command is rejected if that version has changed since. Applying the command
    /// increments the version, so the same plan cannot be applied twice.
    pub(crate) fn fail_over(
        &mut self,
        from: HostId,
        generation: Generation,
        moves: &[(VmId, Option<HostId>)],
    ) -> ApplyResult {
        let host = self.require_host(from)?;
        if host.status.generation != generation {
            return Err(conflict!("the failover plan for {host} is outdated"));
        }
        let is_down = host.status.connectivity == Connectivity::Down;
        self.touch_host(from);
        if !self.is_connected(from) {
            let mut checked = BTreeSet::new();
            for (vm, to) in moves {
                self.fail_over_vm(*vm, from, *to, moves, &mut checked);
            }
            // No lease record shows this failover, so the host's peers must hold it off.
            if is_down && !self.is_from_0_2 {
                self.update_host(from, |status| status.fence = status.generation);
            }
        }
        Ok(Outcome::Done)
    }

    /// Reassigns a VM, and the VMs that must share its host, from the failed host `from` to the
    /// host `to`. Skips them unless all are in `moves`, `to` can run all, and none needs disks that
    /// exist only on `from`. If the VM was being deleted, removes its record instead.
    fn fail_over_vm(
        &mut self,
        id: VmId,
        from: HostId,
        to: Option<HostId>,
        moves: &[(VmId, Option<HostId>)],
        checked: &mut BTreeSet<VmId>,
    ) {
        let Some(vm) = self.vm(id).filter(|vm| self.may_fail_over(from, vm)) else { return };
        if vm.status.target == TargetState::Absent {
            self.evict(id, from);
            return self.purge_vm(id);
        }
        // The result is the same for all VMs that must share a host.
        if checked.contains(&id) {
            return;
        }
        // The Raft leader checked this before proposing the failover, but a VM's disk replica may
        // have been lost since then.
        let may_leave = |vm: &Vm| {
            moves.contains(&(vm.meta.id, to))
                && vm.status.target != TargetState::Absent
                && self.may_fail_over(from, vm)
                && !self.host(from).is_some_and(|host| self.has_only_copy(host, vm))
        };
        let vms = colocation::colocated(self, vm);
        checked.extend(vms.iter().map(|it| it.meta.id).filter(|other| *other != id));
        let candidate = to.filter(|to| *to != from && vms.iter().all(may_leave));
        let Some(to) = colocation::first_fit(self, &vms, candidate) else { return };
        for vm in vms {
            self.evict(vm.meta.id, from);
            let disks = match self.assign_host(vm.meta.id, to) {
                Some(_) if vm.spec.is_synchronous() => {
                    self.replicate_to_former_host(vm.meta.id, from);
                    "from its synchronous replica, which lacks any writes since the two hosts lost contact".to_owned()
                }
                Some(at) => format!("from its replica of {at}"),
                None if self.are_disks_shared(&vm) && vm.status.restore.is_none() => {
                    "with its shared disks".to_owned()
                }
                None => {
                    match self.vm(vm.meta.id).and_then(|vm| self.restore_progress(vm)?.backup) {
                        Some(backup) => format!("from backup {backup}"),
                        None => "with fresh disks".to_owned(),
                    }
                }
            };
            let (from, to) = (self.host_name(Some(from)), self.host_name(Some(to)));
            let message = format!("{vm} failed over to host {to} {disks}: host {from} is lost");
            self.emit(EventKind::VmFailedOver, ResourceId::Vm(vm.meta.id), message);
        }
    }

    /// Takes a VM away from the unreachable host `from`, leaving the VM without a host. When `from`
    /// reconnects, it is told to stop or delete its copy of the VM.
    pub(crate) fn evict(&mut self, id: VmId, from: HostId) {
        self.cancel_move(id, "the host of the VM is lost");
        self.cancel_queue(id, "the host of the VM is lost");
        self.fail_backups_of(id, "the host of the VM is lost");
        let is_given_up = self.abandon_import(id, "the host of the VM is lost");
        // On shared storage, a root disk that has passed its check follows the VM.
        let has_passed = self.vm(id).is_some_and(|vm| {
            vm.rebuild_phase() == Some(&RebuildPhase::Committing) && self.are_disks_shared(vm)
        });
        let lost = RebuildPhase::Withdrawn("the host of the VM is lost".to_owned());
        self.end_rebuild(id, &if has_passed { RebuildPhase::Done } else { lost });
        self.evict_from_peer(id);
        let Some(mut vm) = self.vm(id).cloned() else { return };
        let usage = vm.usage();
        let leftover = DesiredVm { retention: leftover_retention(&vm), ..vm.desired() };
        let action = vm.status.action.take();
        let restore = self.restore_for_failover(&vm);
        if let Some(lost) = vm.status.restore.take() {
            vm.status.origin = DiskOrigin::Image;
            if restore.as_ref().is_none_or(|restore| restore.id != lost.id) {
                let reason = "the host was lost during the restore".to_owned();
                self.end_operation(lost.id, OperationStatus::Failed { reason });
            }
        }
        vm.status.former_site = self.site_of(&vm).filter(|_| !self.is_from_0_2).map(Box::from);
        vm.status.host = None;
        vm.status.add_former_host(from);
        // Shared disks follow the VM. The lost host may not have created one that was just attached.
        let is_current =
            |defined| defined > Generation(0) && defined >= vm.status.hardware_revision;
        vm.status.disks_created =
            vm.status.seen.take().is_some_and(|seen| is_current(seen.defined))
                && self.are_disks_shared(&vm);
        vm.status.detached.clear();
        vm.status.recovers_disks = false;
        vm.status.withdraw_recreation();
        if self.vm(id).is_some_and(|stored| self.awaits_trashed_disks(stored)) {
            let reason = "the host was lost during the restore".to_owned();
            self.end_operation_on(OperationSubject::Vm(id), OperationStatus::Failed { reason });
            if vm.status.target != TargetState::Absent {
                vm.status.target = TargetState::Stopped;
            }
        }
        if vm.trash_source().is_some() {
            // The entry stays on the lost host, or in a shared pool for another attempt.
            (vm.status.origin, vm.status.disks_created) =
                (DiskOrigin::Image, self.has_shared_disks(&vm));
        }
        vm.status.held_memory = ByteCount::ZERO;
        if vm.status.replicas.complete().is_some() {
            // Require the VM to start from its disk replica. If that replica later becomes
            // unavailable, the VM waits. It must not boot from a fresh copy of its image, which
            // lacks its data.
            vm.status.origin = DiskOrigin::Replica;
        } else if vm.status.origin == DiskOrigin::Replica {
            // This is a second failover: the host that held the VM's only disk replica failed
            // before it could start the VM. Recreate the disks from the VM's boot image.
            vm.status.origin = DiskOrigin::Image;
            self.release_leftovers(id);
        }
        if restore.is_some() {
            (vm.status.origin, vm.status.restore) = (DiskOrigin::Backup, restore);
        }
        if vm.status.origin == DiskOrigin::Image && !self.are_disks_shared(&vm) {
            vm.status.has_secure_boot_keys = None;
        }
        let target = match vm.status.origin {
            DiskOrigin::Replica => TargetState::Stopped,
            _ => TargetState::Absent,
        };
        self.put(vm);
        self.leave_host(from, usage);
        if self.vm(id).is_some_and(|vm| vm.preemptor().is_some()) {
            self.release_victim(id);
        }
        // The failed host may not have finished an action on this VM, such as a snapshot. The
        // result is unknown, so report the action as failed. `LiveUpdate` (apply a spec change) and
        // `Resume` are exceptions, because restarting the VM on another host has the same effect.
        if !matches!(action, None | Some(OneShotKind::LiveUpdate { .. } | OneShotKind::Resume)) {
            let reason = "the host was lost together with the VM's disks".to_owned();
            let failed = OperationStatus::Failed { reason };
            self.end_operation_on(OperationSubject::Vm(id), failed);
        }
        self.add_leftover(from, leftover, target);
        self.touch_replica_hosts(id);
        if is_given_up {
            self.purge_vm(id);
        }
    }

    /// Ends any migration of a VM whose own host may not have its disks. Tells the other host in the
    /// migration to delete its copy of the VM.
    ///
    /// That host keeps the disks in the trash, because they may be the only surviving
    /// copy of the VM's data.
    pub(crate) fn evict_from_peer(&mut self, id: VmId) {
        let Some(vm) = self.vm(id) else { return };
        let Some(other) = vm.status.migration.as_ref().map(|migration| migration.peer) else {
            return;
        };
        let leftover = DesiredVm {
            // Only one host can fill the entry of a deletion.
            retention: vm.status.trash.map_or(leftover_retention(vm), |_| DiskRetention::All),
            migration_role: MigrationRole::Resident,
            action: None,
            ..vm.desired_on(other)
        };
        self.finish_migration(id);
        self.add_leftover(other, leftover, TargetState::Absent);
    }

    /// Tells `host` how to handle its copy of a VM that is no longer assigned to it. If `target` is
    /// `Absent`, the host deletes the copy. If `target` is `Stopped`, the host stops the copy but
    /// keeps its disks.
    pub(crate) fn add_leftover(
        &mut self,
        host: HostId,
        mut leftover: DesiredVm,
        target: TargetState,
    ) {
        (leftover.target, leftover.stop_mode) = (target, StopMode::Force);
        (leftover.origin, leftover.action, leftover.restore) = (DiskOrigin::Image, None, None);
        // The VM may now be running on another host. If an operator starts this host's outdated
        // copy by hand, the agent must stop that copy, so that the VM does not run twice.
        leftover.spec.on_drift = OnDrift::Reconcile;
        leftover.disk_move = None;
        (leftover.next_image, leftover.rebuild, leftover.import) = (None, None, None);
        leftover.disks_created = false;
        if target == TargetState::Absent {
            strip_for_removal(&mut leftover);
        }
        leftover.failover = None;
        let is_from_0_2 = self.is_from_0_2;
        self.update_host(host, |status| {
            if is_from_0_2 {
                status.fence = status.generation;
            }
            status.leftovers.push(DesiredVm { revision: status.generation, ..leftover });
        });
    }

    /// Tells a VM's former hosts to move their copies of the VM to the trash.
    ///
    /// After a failover, the former host keeps its copy in case the VM cannot start from its disk
    /// replica. Call this when that fallback is no longer needed, for example once the VM has
    /// started or been deleted.
    pub(crate) fn release_leftovers(&mut self, id: VmId) {
        let is_kept =
            |leftover: &DesiredVm| leftover.id == id && leftover.target != TargetState::Absent;
        let hosts = self.hosts_with(&HostKey::Leftover(id));
        let keeping = hosts.filter(|host| host.status.leftovers.iter().any(is_kept));
        for host in keeping.map(|host| host.meta.id).collect::<Vec<_>>() {
            let revision = self.touch_host(host);
            self.update_host(host, |status| {
                for leftover in status.leftovers.iter_mut().filter(|leftover| is_kept(leftover)) {
                    (leftover.target, leftover.revision) = (TargetState::Absent, revision);
                    strip_for_removal(leftover);
                }
            });
        }
    }

    /// Handles a host's report about its outdated copy of a VM that has failed over to another
    /// host. Stops tracking the copy once the host has deleted it. Returns false if `report` is not
    /// about such a copy.
    pub(crate) fn observe_leftover(&mut self, id: HostId, report: &ObservedVm) -> bool {
        let Some(host) = self.host(id).filter(|host| host.has_leftover(report.id)) else {
            return false;
        };
        if host.confirms_leftover_removed(report) {
            let kept = host.leftover(report.id).filter(|it| it.retention == DiskRetention::All);
            if let Some(DesiredVm { name, .. }) = kept {
                let message = format!(
                    "{host} removed its old copy of VM {name} and kept any disks; see `novacron trash list`"
                );
                self.emit(EventKind::VmDisksKept, ResourceId::Vm(report.id), message);
            }
            self.update_host(id, |status| status.leftovers.retain(|it| it.id != report.id));
            self.vacated.push(id);
            self.touch_host(id);
            self.avoid_damaged_backup(report.id);
        }
        true
    }
}

/// Selects the disks that a host keeps when `vm` is taken away from it: all of them, unless a user
/// is deleting the VM.
fn leftover_retention(vm: &Vm) -> DiskRetention {
    #[cfg(feature = "planted")]
    if planted::is_injected(planted::InjectedBug::DeleteLastCopy) {
        return DiskRetention::Volumes;
    }
    match vm.status.target {
        TargetState::Absent => vm.desired().retention,
        _ => DiskRetention::All,
    }
}

/// Clears the fields of a VM record that a host does not need in order to delete the VM. This saves
/// space, because all VM records for a host must fit in one network message.
fn strip_for_removal(leftover: &mut DesiredVm) {
    let disks = std::mem::take(&mut leftover.spec.disks);
    leftover.spec = VmSpec {
        disks,
        root: leftover.spec.root.clone(),
        on_disconnect: leftover.spec.on_disconnect,
        ha: leftover.spec.ha,
        // A host reports this record after a restore, so it must remain a valid spec.
        replicate: leftover.spec.replicate,
        ..VmSpec::new(leftover.spec.cpus, leftover.spec.memory, leftover.spec.image)
    };
    leftover.media = Vec::new();
    leftover.dedicated = None;
    if let Some(boot) = &mut leftover.boot {
        (boot.files, boot.cmdline) = (Vec::new(), String::new());
    }
}
