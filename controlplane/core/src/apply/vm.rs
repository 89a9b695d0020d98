//! VM commands: creation, power actions, placement and deletion.

mod adopt;
mod clone;
mod disk_move;
mod migration;
mod missing_disks;
mod network;
mod pin;
mod rebuild;
mod rename;
mod replica;
mod report;
mod spec;
mod volume;

use novacron_protocol::import::batch::ImportState;
#[cfg(feature = "planted")]
use novacron_protocol::planted;
use novacron_protocol::storage::image::ImageBoot;
use novacron_protocol::vm::{
    ConsoleKind, DiskOrigin, LocalOverride, StopMode, TargetState, VmSpec,
};
use novacron_protocol::{ByteCount, Generation, HostId, LogIndex, ObjectId, OperationId, VmId};

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::command::NewVm;
use crate::constraints::{self, FilterReason};
use crate::outcome::{ApplyResult, Outcome, Rejection, RejectionCode};
use crate::resources::event::EventKind;
use crate::resources::host::{Host, ResourceUsage};
use crate::resources::operation::{OperationKind, OperationStatus, OperationSubject};
use crate::resources::request::QueuedWork;
use crate::resources::vm::action::{self, ActionIntent, VmAction};
use crate::resources::vm::admission::{self, Admission, VmActivity, VmRequest};
use crate::resources::vm::replica::ReplicaSet;
use crate::resources::vm::{StoredVmStatus, Vm, vm_manifest};
use crate::resources::{ResourceId, ResourceKind};
use crate::state::quota::snapshot_usage;

/// A VM's boot image and CD images.
type BootMedia = (Option<ImageBoot>, Vec<ImageBoot>);

impl Lifecycle for VmSpec {
    const UNSUPPORTED: Option<&str> = Some("a VM can only be changed through an operation");
}

impl Vm {
    /// Fails if the VM has delete protection.
    pub(crate) fn check_deletable(&self) -> Result<(), Rejection> {
        if self.spec.delete_protection {
            return Err(conflict!(
                "cannot delete {self}: it has delete protection; run `novacron vm unprotect {}` first",
                self.meta.name
            ));
        }
        Ok(())
    }
}

impl Transaction<'_> {
    /// Checks `request` against the power state and the activities of `vm`. The caller must act on
    /// [`Admission::Queue`].
    pub(crate) fn admit(&self, vm: &Vm, request: VmRequest) -> Result<Admission, Rejection> {
        let status = vm.display_status(&self.observed(vm));
        if let Some(reason) = action::rejection(request, vm.status.target, status) {
            return Err(conflict!("{vm} {reason}"));
        }
        self.admission(vm, |activity| self.answer(activity, request))
            .map_err(|reason| conflict!("{vm} {reason}"))
    }

    /// Looks `request` up in the admission table that applies to this command.
    pub(crate) fn answer(&self, activity: VmActivity, request: VmRequest) -> Admission {
        match activity {
            // The rest of the queue came later.
            VmActivity::HasQueue if self.is_dequeuing => Admission::Allow,
            #[cfg(feature = "planted")]
            VmActivity::BeingBackedUp
                if request == VmRequest::Restore
                    && planted::is_injected(planted::InjectedBug::OvertakeBackup) =>
            {
                Admission::Allow
            }
            _ if self.is_from_0_2 => admission::admit_0_2(activity, request),
            _ => admission::admit(activity, request),
        }
    }

    /// Returns a number above those of all actions that a control-plane restore has forgotten.
    pub(crate) fn first_unused_action(&self) -> u32 {
        self.last_restore.filter(|_| !self.is_from_0_2).map_or(0, |restore| restore.attempts())
    }

    pub(crate) fn create_vm(&mut self, new: &NewVm) -> ApplyResult {
        let vm = self.check_new_vm(new)?;
        self.begin_operation(new.operation, OperationKind::CreateVm, OperationSubject::Vm(new.id))?;
        self.insert_vm(vm);
        Ok(Outcome::Vm { vm: new.id, operation: new.operation })
    }

    /// Checks that a VM can be created from its image, and builds its record.
    pub(crate) fn check_new_vm(&self, new: &NewVm) -> Result<Vm, Rejection> {
        let project = self.target_project();
        let boot_media = self.check_spec(&project, &new.spec)?;
        if new.spec.image.is_none() {
            return Err(Rejection::invalid("image", "a new VM requires an image"));
        }
        let vm = self.new_vm(new, boot_media)?;
        self.check_volumes(&vm, &new.spec, &[], None)?;
        self.check_mac_addresses(&vm, &new.spec, &[])?;
        Ok(vm)
    }

    /// Builds the record of a new VM, which has no host yet. Fails if its id or name is already in
    /// use, or if it exceeds the project's quota.
    pub(crate) fn new_vm(&self, new: &NewVm, (boot, media): BootMedia) -> Result<Vm, Rejection> {
        let spec = normalize(&new.spec, None, boot.as_ref(), None)?;
        let manifest = vm_manifest(new.id, self.target_project(), &new.name, &spec);
        self.require_project(&manifest.project)?;
        self.resources.vms.check_new(&manifest)?;
        if let Some(pool) = self.pool_removing(new.id) {
            return Err(conflict!(
                "cannot create VM {}: a deleted VM with its id is still being removed from {pool}; \
                 try again later",
                new.name
            ));
        }
        let target = new.start.target();
        let domain_name = self.substitute_domain_name(new.id, &new.name);
        let status =
            StoredVmStatus { domain_name, boot, media, target, ..StoredVmStatus::default() };
        let mut vm = Vm { status, ..self.new_object(manifest) };
        vm.status.ports = self.plan_ports(&vm, None)?;
        let vm = vm.measured();
        self.check_rules(&vm)?;
        self.check_pools(&vm)?;
        self.check_vm_quota(&vm, ByteCount::ZERO)?;
        Ok(vm)
    }

    /// Adds a new VM to the cluster state, without assigning it to a host.
    pub(crate) fn insert_vm(&mut self, vm: Vm) {
        let (id, message) = (vm.meta.id, format!("{vm} accepted"));
        self.put(vm);
        // The same command may create further VMs.
        self.charge_pools(id);
        self.emit(EventKind::Created(ResourceKind::Vm), ResourceId::Vm(id), message);
    }

    pub(crate) fn set_target(
        &mut self,
        id: VmId,
        action: &VmAction,
        operation: OperationId,
        expected: Option<LogIndex>,
    ) -> ApplyResult {
        let is_import = |vm: &Vm| vm.status.import.is_some();
        if matches!(action, VmAction::Delete { .. }) && self.vm(id).is_some_and(is_import) {
            self.admit(self.resources.vms.require_unchanged(id, expected)?, VmRequest::Delete)?;
            return self.delete_import(id, operation);
        }
        if matches!(action, VmAction::Delete { keep_disks: true, .. })
            && let Some(vm) = self.vm(id).filter(|vm| !vm.status.keeps_disks)
        {
            self.check_volume_count(vm, vm.spec.disks.len() + 1)?;
        }
        let vm = self.resources.vms.require_unchanged(id, expected)?;
        self.check_cloud_action(vm, action)?;
        let (name, intent) = (vm.meta.name.clone(), ActionIntent::of(action, vm));
        if action.keeps_power_state(vm.status.target, vm.display_status(&self.observed(vm)))
            && self.admit(vm, VmRequest::KeepPowerState)? == Admission::NoOp
        {
            self.record_no_op(operation, intent.kind, OperationSubject::Vm(id))?;
            self.update_preemption(id, action);
            return Ok(Outcome::Vm { vm: id, operation });
        }
        let admission = self.admit(vm, action.request())?;
        if matches!(action, VmAction::Delete { .. }) {
            vm.check_deletable()?;
            self.check_plan_allows(vm, None)?;
        }
        if matches!(action, VmAction::TakeSnapshot(_)) && !vm.has_disks() {
            return Err(conflict!("cannot snapshot {vm}: it has no disk"));
        }
        if matches!(action, VmAction::TakeSnapshot(_)) {
            let mut added = snapshot_usage(vm, 1);
            added.disk = added.disk.saturating_sub(self.unused_snapshot_space(vm, 1));
            self.check_room_for(&vm.meta.project, added, &format_args!("a snapshot of {vm}"))?;
        }
        if *action == VmAction::Start && vm.is_released() {
            self.check_room_to_restart(vm)?;
        }
        if matches!(action, VmAction::Start | VmAction::Restart(_)) {
            self.complete_assignment(id)?;
        }
        if admission == Admission::Queue {
            return self.enqueue(id, operation, intent.kind, QueuedWork::Action(action.clone()));
        }
        self.begin_operation(operation, intent.kind, OperationSubject::Vm(id))?;
        if action.request() == VmRequest::ForceStop {
            self.cancel_queue(id, &format!("superseded by the forced stop {operation}"));
            self.cancel_rebuild(id);
        }
        self.update_preemption(id, action);
        let unused = self.first_unused_action();
        self.update_vm(id, |status| {
            status.restarts += u32::from(matches!(action, VmAction::Restart(_)));
            status.rollbacks += u32::from(matches!(action, VmAction::Revert(_)));
            if intent.one_shot.is_some() {
                status.actions = status.actions.max(unused) + 1;
            }
            status.action = intent.one_shot;
        });
        self.choose_retention(id, action, operation);
        let message = format!("VM {name}: {} accepted", intent.kind);
        self.emit(EventKind::VmChanged, ResourceId::Vm(id), message);
        self.retarget(id, intent.target, intent.stop_mode);
        let runs_nowhere = |vm: &Vm| vm.status.host.is_none() && !self.may_run_already(vm);
        if intent.target == TargetState::Stopped && self.vm(id).is_some_and(runs_nowhere) {
            self.end_operation(operation, OperationStatus::Done);
        }
        Ok(Outcome::Vm { vm: id, operation })
    }

    /// Assigns the host devices that a VM lacks. A standby host that takes a VM over while it is cut off
    /// may not know that a device is no longer free or offered.
    fn complete_assignment(&mut self, id: VmId) -> Result<(), Rejection> {
        let vm = self.resources.vms.require(id)?;
        let is_lacking = |host: &&Host| {
            !vm.spec.dedicated.host_devices.is_empty() && vm.assignment_on(host.meta.id).is_none()
        };
        let Some(host) = self.host_of(vm).filter(is_lacking) else { return Ok(()) };
        let shortage = constraints::dedicated::shortage(self, vm, host);
        check_feasible(vm, host, shortage.map(constraints::FilterReason::Dedicated).as_slice())?;
        let host = host.meta.id;
        self.assign_dedicated(id, host);
        Ok(())
    }

    /// Records what `action` leaves of a VM. A trash entry gets the id of the deletion's `operation`.
    fn choose_retention(&mut self, id: VmId, action: &VmAction, operation: OperationId) {
        let Some(vm) = self.vm(id) else { return };
        let (keep_disks, purge) = match *action {
            VmAction::Delete { keep_disks, purge } => (keep_disks, purge),
            _ => (false, true),
        };
        // A repeated delete, such as one by label, must not revoke a request to keep the disks.
        if vm.status.keeps_disks && vm.status.target == TargetState::Absent {
            return;
        }
        let has_entry = (self.uses_trash(purge) || (keep_disks && !self.is_from_0_2))
            && !self.is_on_cloud_host(vm);
        let entry = vm.status.trash.unwrap_or(ObjectId::from_uuid(operation.as_uuid()));
        self.update_vm(id, |status| {
            (status.keeps_disks, status.trash) = (keep_disks, has_entry.then_some(entry));
        });
    }

    /// Sets a VM's desired power state, to be sent to its agent. `TargetState::Absent` deletes the
    /// VM. A VM without a host is deleted immediately.
    pub(crate) fn retarget(&mut self, id: VmId, target: TargetState, stop_mode: StopMode) {
        // Changing a VM's desired power state cancels any migration in progress.
        self.cancel_migration(id);
        self.cancel_move(id, "the power state of the VM was changed");
        self.cancel_disk_move(id);
        let keeps_replica = |vm: &&Vm| {
            target == TargetState::Absent
                && vm.status.keeps_disks
                && vm.status.origin == DiskOrigin::Replica
        };
        if let Some(host) = self.vm(id).filter(keeps_replica).and_then(|vm| vm.status.host) {
            // The host may not have turned the replica into the VM's disks yet.
            self.retain_replica(host, id);
        }
        self.update_vm(id, |status| (status.target, status.stop_mode) = (target, stop_mode));
        self.touch(id);
        if target == TargetState::Absent && self.vm(id).is_some_and(|vm| vm.status.host.is_none()) {
            self.purge_vm(id);
        }
    }

    pub(crate) fn place(&mut self, id: VmId, host_id: HostId) -> ApplyResult {
        let vm = self.resources.vms.require(id)?;
        if vm.status.host.is_some() {
            return Err(conflict!("{vm} is placed already"));
        }
        let host = self.require_host(host_id)?;
        let reasons = constraints::reasons_against(self, vm, host);
        #[cfg(feature = "planted")]
        let reasons = match planted::is_injected(planted::InjectedBug::SkipValidation) {
            true => Vec::new(),
            false => reasons,
        };
        check_feasible(vm, host, &reasons)?;
        let mut message = format!("{vm} placed on {host}");
        if let Some(replica_time) = self.assign_host(id, host_id) {
            message = format!("{message} from its replica of {replica_time}");
        }
        self.emit(EventKind::VmPlaced, ResourceId::Vm(id), message);
        Ok(Outcome::Done)
    }

    /// Assigns a host to a VM that has none. The caller must have checked that the host can run the
    /// VM.
    ///
    /// If the host has a complete replica of the VM's disks, the VM will start from that replica.
    /// In that case, returns the time of the replica's last sync.
    pub(crate) fn assign_host(&mut self, id: VmId, host_id: HostId) -> Option<String> {
        let copied_at = self.promote_replica(id, host_id);
        self.pin_for_start(id, host_id);
        self.raise_epoch(id);
        self.update_vm(id, |status| {
            (status.host, status.former_site) = (Some(host_id), None);
            (status.lease_generation, status.hardware_revision) = (Generation(0), Generation(0));
            status.arrival_revision = Generation(0);
        });
        self.release_cloud_ports(id);
        let usage = self.vm(id)?.usage();
        self.reserve(host_id, &usage);
        self.assign_dedicated(id, host_id);
        self.touch(id);
        self.touch_replica_hosts(id);
        copied_at
    }

    /// Makes the record of a VM outrank all of its earlier copies.
    pub(crate) fn raise_epoch(&mut self, id: VmId) {
        // Unlike a counter, the clock does not go back when a control-plane backup is restored.
        // A VM that is restored with its id must also outrank itself from before a correction.
        let now_ms = self.clock.0.max(self.clock_peak.map_or(0, |peak| peak.0 + 1));
        self.update_vm(id, |status| status.epoch = now_ms.max(status.epoch + 1));
    }

    /// Records that an operator started or stopped a VM directly on its host, with `novacron
    /// --local`.
    ///
    /// The operator's choice becomes the VM's desired power state, unless the control plane has a
    /// newer change to the VM. An event reports whether the choice was accepted or overruled.
    pub(crate) fn adopt_override(
        &mut self,
        host_id: HostId,
        id: VmId,
        request: &LocalOverride,
    ) -> ApplyResult {
        let vm = self.vm(id).filter(|vm| vm.status.host == Some(host_id));
        let vm = vm.ok_or_else(|| Rejection::not_found(format!("VM {id} on host {host_id}")))?;
        let message = format!("{vm} was set to {} by a local override", request.target);
        let obstacle =
            vm.status.preemption.as_ref().map(|_| "it stays stopped because it was preempted");
        let obstacle =
            obstacle.or(vm.status.import.as_ref().map(|_| "its import decides when it runs"));
        if let Some(obstacle) = obstacle.filter(|_| vm.accepts_override(request)) {
            let message = format!("{message}; {obstacle}");
            self.emit(EventKind::VmOverridden, ResourceId::Vm(id), message);
            // A new revision ends the override.
            self.touch(id);
        } else if vm.accepts_override(request) {
            self.emit(EventKind::VmOverridden, ResourceId::Vm(id), message);
            self.retarget(id, request.target, request.stop_mode);
        } else if request.target != vm.status.target {
            let message = format!("{message}; superseded by the newer target {}", vm.status.target);
            self.emit(EventKind::VmOverridden, ResourceId::Vm(id), message);
        }
        Ok(Outcome::Done)
    }

    pub(crate) fn record_console(&mut self, id: VmId, port: ConsoleKind) -> ApplyResult {
        let vm = self.resources.vms.require(id)?;
        let message = format!("the {port} of {vm} was opened");
        self.emit(EventKind::VmConsoleOpened, ResourceId::Vm(id), message);
        Ok(Outcome::Done)
    }

    pub(crate) fn record_guest_access(&mut self, id: VmId, action: &str) -> ApplyResult {
        let message = format!("{}: {action}", self.resources.vms.require(id)?);
        self.emit(EventKind::VmGuestAccessed, ResourceId::Vm(id), message);
        Ok(Outcome::Done)
    }

    /// Marks a VM's desired state as changed, so that it is sent to the VM's host and, during a
    /// migration, to the other host involved.
    pub(crate) fn touch(&mut self, id: VmId) {
        let Some(mut hosts) = self.vm(id).map(Vm::hosts) else { return };
        let Some(revision) = hosts.next().map(|host| self.touch_host(host)) else { return };
        let peer_revision = hosts.next().map(|peer| self.touch_host(peer));
        self.update_vm(id, |status| {
            status.revision = revision;
            status.record_created_disks();
            if let Some((migration, revision)) = status.migration.as_mut().zip(peer_revision) {
                migration.revision = revision;
            }
        });
    }

    /// Releases a VM's reserved resources on a host and marks the host's desired state as changed.
    pub(crate) fn leave_host(&mut self, host_id: HostId, usage: ResourceUsage) {
        self.release(host_id, &usage);
        self.vacated.push(host_id);
        self.touch_host(host_id);
    }

    /// Removes a VM's record from the cluster state and releases its host resources and disk
    /// replicas.
    pub(crate) fn purge_vm(&mut self, id: VmId) {
        self.end_import(id, ImportState::Cancelled);
        for deletion in self.queued_deletions(id) {
            self.end_operation(deletion, OperationStatus::Done);
        }
        self.cancel_queue(id, "the VM was deleted");
        self.remember_deleted(id);
        if self.vm(id).is_some_and(|vm| vm.status.keeps_disks) {
            self.retain_last_replica(id);
        }
        self.change_replicas(id, ReplicaSet::remove_all);
        self.release_leftovers(id);
        let Some(vm) = self.resources.vms.remove(id) else { return };
        self.changed.push(ResourceId::Vm(id));
        self.remove_shared_disks(&vm);
        if let Some(host_id) = vm.status.host {
            self.leave_host(host_id, vm.usage());
        }
        // In a shared pool, a restored volume exists only after the pool's manager has made it.
        if !self.is_becoming_volume(&vm) || self.pool_removing(id).is_none() {
            self.end_operation_on(OperationSubject::Vm(id), OperationStatus::Done);
        }
        let message = format!("{vm} deleted");
        let project = Some(vm.meta.project.clone());
        self.emit_in(project, EventKind::Deleted(ResourceKind::Vm), ResourceId::Vm(id), message);
    }
}

/// Rounds the sizes in `spec` and assigns its device addresses; see [`VmSpec::normalized`].
fn normalize(
    spec: &VmSpec,
    previous: Option<&VmSpec>,
    boot: Option<&ImageBoot>,
    seed_slot: Option<u8>,
) -> Result<VmSpec, Rejection> {
    spec.normalized_around(seed_slot, previous, boot.and_then(ImageBoot::disk).is_some()).map_err(
        |error| Rejection::invalid(&error.field, format!("{} {}", error.field, error.message)),
    )
}

/// Rejects placing a VM on `host` if the scheduler found any `reasons` why the host is unsuitable.
pub(super) fn check_feasible(
    vm: &Vm,
    host: &Host,
    reasons: &[FilterReason],
) -> Result<(), Rejection> {
    if reasons.is_empty() {
        return Ok(());
    }
    let message = format!("{host} cannot take the VM: {}", constraints::describe(vm, reasons));
    Err(Rejection::new(RejectionCode::Infeasible, message))
}
