//! Makes VMs from trash entries, gives entries back to their VMs, and takes deletions back.

use novacron_protocol::storage::trash::{TrashKind, TrashUse, derived_id};
use novacron_protocol::vm::{DiskOrigin, StopMode, TargetState, VmState};
use novacron_protocol::{HostId, ObjectId, OperationId, VmId};

use crate::apply::transaction::Transaction;
use crate::apply::vm::check_feasible;
use crate::command::{NewVm, StartPolicy};
use crate::constraints;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::host::Host;
use crate::resources::operation::{OperationKind, OperationSubject};
use crate::resources::trash::TrashEntry;
use crate::resources::vm::admission::{Admission, VmRequest};
use crate::resources::vm::{Vm, VmKey};
use crate::state::State;

impl State {
    /// Checks that the unfinished deletion of `vm` can be taken back.
    pub(crate) fn check_undoable(&self, vm: &Vm) -> Result<(), Rejection> {
        let status = &vm.status;
        let cause = if status.trash.is_none() {
            "it does not use the trash"
        } else if status.origin != DiskOrigin::Image
            || status.migration.is_some()
            || status.disk_move.is_some()
        {
            "its disks were being copied; restore it from the trash afterwards"
        } else if status.preemption.is_some() || status.group.is_some() {
            "another VM may have taken its place; restore it from the trash afterwards"
        } else if vm.volumes().any(|volume| self.volume_user(volume).is_some()) {
            "another VM has claimed one of its volumes"
        } else {
            return vm.volumes().try_for_each(|volume| self.check_not_backing_up(volume));
        };
        Err(conflict!("the deletion of {vm} cannot be cancelled: {cause}"))
    }
}

impl Transaction<'_> {
    /// Takes back a deletion, whether or not the host has carried it out. A guest that has not been
    /// reported as stopped keeps running, or stays paused unless `start` asks for it to run.
    pub(crate) fn undo_deletion(&mut self, id: VmId, start: StartPolicy) {
        let Some((vm, entry)) = self.vm(id).and_then(|vm| Some((vm, vm.status.trash?))) else {
            return;
        };
        let reported = match vm.status.seen.as_ref().map(|seen| seen.state) {
            Some(VmState::Running) => Some(TargetState::Running),
            Some(VmState::Paused) => Some(TargetState::Paused),
            _ => None,
        };
        let deletion = self.operation(OperationId::from_uuid(entry.as_uuid()));
        let before = deletion.and_then(|deletion| deletion.spec.previous_target);
        let before = before.filter(|before| *before != TargetState::Absent);
        let target = match (start, reported) {
            (StartPolicy::LeaveStopped, Some(reported)) => before.unwrap_or(reported),
            _ => start.target(),
        };
        let message = format!("the deletion of {vm} was taken back");
        self.update_vm(id, |status| {
            (status.trash, status.keeps_disks) = (None, false);
            status.origin = DiskOrigin::Trash(entry, TrashUse::Undelete);
        });
        self.emit(EventKind::TrashRestored, ResourceId::Vm(id), message);
        self.retarget(id, target, StopMode::Graceful);
    }

    pub(super) fn restore_trashed_vm(&mut self, entry: ObjectId, new: &NewVm) -> ApplyResult {
        let entry = self.idle_entry(entry)?;
        entry
            .disks()
            .filter_map(|(_, it)| it.volume)
            .try_for_each(|it| self.check_not_backing_up(it))?;
        self.target_project = Some(entry.project.clone());
        let mut vm = self.new_vm(new, self.check_spec(&entry.project, &new.spec)?)?;
        self.check_volumes(&vm, &new.spec, &[], entry.host())?;
        self.check_mac_addresses(&vm, &new.spec, &[])?;
        let original = self.trashed_vm(&entry);
        vm.status.pin = original.and_then(|it| it.status.pin.clone());
        vm.status.has_secure_boot_keys = original.and_then(|it| it.status.has_secure_boot_keys);
        let (mode, kind) = match original.filter(|original| original.meta.id == new.id) {
            Some(original) => {
                self.inherit(&mut vm, original);
                (TrashUse::Undelete, OperationKind::RecoverVm)
            }
            None => (TrashUse::Copy, OperationKind::CloneVm),
        };
        vm.status.origin = DiskOrigin::Trash(entry.id, mode);
        let vm = vm.measured();
        let host =
            match entry.host().map(|host| self.check_host(&vm, host).map(|()| host)).transpose() {
                // A deleted VM's shared pool also has its firmware state, so any host will do.
                Err(_) if entry.kind == TrashKind::Vm && self.are_disks_shared(&vm) => None,
                checked => checked?,
            };
        let text = format!("is restored from the trash as {vm}");
        let outcome = self.insert_restored(vm, kind, new.operation, host)?;
        self.emit_for_entry(EventKind::TrashRestored, &entry, &text);
        Ok(outcome)
    }

    /// Gives `vm` the addresses and counters of the deleted VM with its id.
    fn inherit(&self, vm: &mut Vm, deleted: &Vm) {
        let old = &deleted.status;
        self.reuse_addresses(
            vm,
            &old.ports.iter().map(|it| (it.slot, it.addresses.clone())).collect(),
        );
        let new = &mut vm.status;
        // An agent that has not forgotten the VM would answer new requests with old results.
        // The record may be from before a restore of the control plane.
        let unused = self.last_restore.map_or(0, |restore| restore.attempts());
        (new.actions, new.attempts) = (old.actions.max(unused), old.attempts.max(unused));
        new.restarts = old.restarts;
        (new.epoch, new.rollbacks) = (old.epoch, old.rollbacks);
        // A disk that the entry lacks is missing, and must not be created empty.
        new.disks_created = old.disks_created || old.origin != DiskOrigin::Image;
        new.disk_ids.clone_from(&old.disk_ids);
    }

    fn check_host(&self, vm: &Vm, host: HostId) -> Result<(), Rejection> {
        let host = self.require_host(host)?;
        check_feasible(vm, host, &constraints::reasons_against(self, vm, host)).map_err(
            |mut error| {
                error.message.push_str("; the trash entry is on that host");
                error
            },
        )
    }

    pub(super) fn restore_trash_in_place(
        &mut self,
        entry: ObjectId,
        start: StartPolicy,
        operation: OperationId,
    ) -> ApplyResult {
        let deleting = self
            .resources
            .vms
            .with_key(&VmKey::Trash(entry))
            .find(|vm| vm.status.trash == Some(entry));
        if let Some(id) =
            deleting.map(|vm| self.check_undoable(vm).map(|()| vm.meta.id)).transpose()?
        {
            self.begin_operation(operation, OperationKind::RecoverVm, OperationSubject::Vm(id))?;
            self.undo_deletion(id, start);
            return Ok(Outcome::Vm { vm: id, operation });
        }
        let entry = self.idle_entry(entry)?;
        let vm = self.check_in_place(&entry)?;
        let (id, hosts) =
            (vm.meta.id, vm.status.host.zip(entry.host()).filter(|(from, to)| from != to));
        if let Some((_, to)) = hosts {
            self.check_relocation(vm, &entry, to)?;
        }
        self.begin_operation(operation, OperationKind::RecoverVm, OperationSubject::Vm(id))?;
        // A host that the VM leaves may never confirm that it has kept the replaced disks.
        if hosts.is_some() || self.vm(id).is_some_and(|vm| vm.status.replicas.source_failed) {
            self.set_replica_aside(id);
        }
        self.update_vm(id, |status| (status.action, status.restore) = (None, None));
        if let Some((from, to)) = hosts {
            self.evict(id, from);
            self.assign_host(id, to);
        }
        self.update_vm(id, |status| {
            (status.origin, status.restore) =
                (DiskOrigin::Trash(entry.id, TrashUse::Replace), None);
            (status.rollbacks, status.disks_created) = (status.rollbacks + 1, true);
        });
        self.retarget(id, start.target(), StopMode::Graceful);
        self.emit_for_entry(
            EventKind::TrashRestored,
            &entry,
            "is restored from the trash in place",
        );
        Ok(Outcome::Vm { vm: id, operation })
    }

    /// Takes back the failover that a VM is still restoring for, if the lost host has returned with
    /// the disks and can run it.
    pub(crate) fn return_to_old_copy(&mut self, id: VmId) -> Option<()> {
        let status = &self.vm(id)?.status;
        let (former, epoch) = status.restore.as_ref()?.lost_disks?;
        // Old copies never expire, so there may also be outdated ones. The copy that a takeover
        // leaves behind has the epoch of that takeover.
        let copies = Vec::from_iter(self.trash.entries().filter(|it| {
            let is_of = |epoch| it.parts.values().any(|part| part.epoch == Some(epoch));
            (it.kind, it.vm) == (TrashKind::OldCopy, Some(id))
                && (is_of(status.epoch) || (it.host() == Some(former) && is_of(epoch)))
        }));
        let [entry] = copies[..] else { return None };
        self.host(entry.host()?).filter(|host| !host.has_leftover(id))?;
        let start = match status.target {
            TargetState::Running => StartPolicy::Start,
            _ => StartPolicy::LeaveStopped,
        };
        let operation = derived_id(entry.id.as_uuid(), &self.applied.0.to_le_bytes());
        self.restore_trash_in_place(entry.id, start, OperationId::from_uuid(operation))
            .ok()
            .map(drop)
    }

    /// Returns the VM of `entry`, if the entry can take the place of its current files now.
    fn check_in_place(&self, entry: &TrashEntry) -> Result<&Vm, Rejection> {
        let refuse = |cause: &str| conflict!("cannot restore {entry} in place: {cause}");
        let vm = self.trashed_vm(entry).and_then(|vm| self.vm(vm.meta.id));
        let vm = vm
            .filter(|vm| vm.status.target != TargetState::Absent)
            .ok_or_else(|| refuse("its VM is gone"))?;
        if self.admit(vm, VmRequest::Restore)? == Admission::Queue {
            return Err(refuse("earlier requests for the VM have not ended"));
        }
        // A VM that lacks disks cannot be running.
        if vm.missing_disks().is_empty() || !self.host_of(vm).is_some_and(Host::is_connected) {
            self.check_replaceable(vm, vm.disk_places().all(|disk| entry.has_disk(disk)))?;
        }
        if entry.disks().next().is_none() {
            return Err(refuse("it has no disk"));
        }
        for (pool, disk) in entry.disks() {
            let data = vm.spec.disks.iter().find(|it| Some(&it.name) == disk.name.as_ref());
            let is_same_disk = |name| {
                entry.parts.values().any(|it| vm.status.disk_ids.is_same_disk(&it.disk_ids, name))
            };
            if !disk.name.as_ref().is_none_or(is_same_disk) {
                return Err(refuse(
                    "another disk has taken the name of one of its disks; make a copy with --copy",
                ));
            }
            let fits = data.is_none_or(|data| data.size >= disk.size) && disk.volume.is_none();
            if !fits || vm.disk_places().all(|own| own != (pool, disk.name.as_ref())) {
                return Err(refuse(
                    "the VM's disks or their pools have changed; make a copy with --copy",
                ));
            }
        }
        Ok(vm)
    }

    /// Checks that `vm` can leave all its disks behind for those of `entry` on the host `to`.
    fn check_relocation(&self, vm: &Vm, entry: &TrashEntry, to: HostId) -> Result<(), Rejection> {
        if self.has_shared_disks(vm) || !vm.disk_places().all(|disk| entry.has_disk(disk)) {
            let host = self.host_name(Some(to));
            return Err(conflict!(
                "cannot restore {entry} in place: migrate {vm} to host {host} first"
            ));
        }
        let mut moved = vm.clone();
        moved.spec.disks.iter_mut().for_each(|disk| disk.volume = None);
        moved.status.replicas.remove_all();
        (moved.status.host, moved.status.origin) = (None, DiskOrigin::Image);
        self.check_host(&moved, to)
    }
}
