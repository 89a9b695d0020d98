//! VM commands: creation, edits, power actions, placement and agent reports.

use novacron_protocol::api::vm::VmStatus;
use novacron_protocol::limits::VMS_MAX;
#[cfg(feature = "planted")]
use novacron_protocol::planted;
use novacron_protocol::storage::image::{FileRole, ImageBoot};
use novacron_protocol::vm::{
    ChangeEffect, DataDisk, DiskOrigin, LocalOverride, ObservedVm, OneShotKind, StopMode,
    TargetState, VmSpec, VmState,
};
use novacron_protocol::{
    ByteCount, Generation, HostId, ImageId, LogIndex, Name, OperationId, VmId,
};

use super::{ApplyContext, check_limit};
use crate::command::{NewVm, StartPolicy, VmAction};
use crate::outcome::{ApplyResult, Outcome, Rejection, RejectionCode};
use crate::resources::event::{EventKind, EventObject};
use crate::resources::host::{Host, ResourceUsage};
use crate::resources::operation::{OperationKind, OperationStatus, OperationSubject};
use crate::resources::vm::action::{self, ActionIntent};
use crate::resources::vm::migration::Phase;
use crate::resources::vm::replica::ReplicaSet;
use crate::resources::vm::{Vm, VmReport};
use crate::scheduler::{self, FilterReason};
use crate::state::snapshot::Beside;
use crate::state::{State, leave};

/// A VM's boot image and optional CD-ROM image.
type BootMedia = (ImageBoot, Option<ImageBoot>);

impl State {
    pub(super) fn create_vm(&mut self, context: &mut ApplyContext, new: &NewVm) -> ApplyResult {
        check_limit(self.vms.len(), VMS_MAX, "VMs")?;
        let boot_media = self.check_spec(&new.spec)?;
        if new.spec.image == ImageId::NONE {
            return Err(Rejection::not_found(format!("image {}", ImageId::NONE)).on("image"));
        }
        self.check_unused(new.id, &new.name)?;
        self.check_volumes(new.id, &new.spec, &[], None)?;
        self.check_mac_addresses(new.id, &new.spec, &[])?;
        self.begin_operation(
            context,
            new.operation,
            OperationKind::CreateVm,
            OperationSubject::Vm(new.id),
        )?;
        self.insert_vm(context, self.new_vm(new, boot_media));
        Ok(Outcome::Vm { vm: new.id, operation: new.operation })
    }

    /// Whether a new VM may have this id and name.
    pub(super) fn check_unused(&self, id: VmId, name: &Name) -> Result<(), Rejection> {
        if self.index.vms_by_name.contains_key(name) {
            let message = format!("there is a VM {name} already");
            return Err(Rejection::new(RejectionCode::NameTaken, message).on("name"));
        }
        match self.vms.contains_key(&id) {
            true => Err(Rejection::conflict("this VM id is in use")),
            false => Ok(()),
        }
    }

    /// Builds an unplaced VM.
    pub(super) fn new_vm(&self, new: &NewVm, (boot, iso): BootMedia) -> Vm {
        Vm {
            id: new.id,
            name: new.name.clone(),
            spec: (*new.spec).clone(),
            boot,
            iso,
            target: match new.start {
                StartPolicy::Start => TargetState::Running,
                StartPolicy::LeaveStopped => TargetState::Stopped,
            },
            stop_mode: StopMode::Graceful,
            restarts: 0,
            actions: 0,
            action: None,
            host: None,
            revision: Generation(0),
            lease_generation: Generation(0),
            seen: None,
            hardware_revision: Generation(0),
            held_memory: Beside::default(),
            created_at: self.clock,
            changed: self.applied,
            attempts: 0,
            migration: None,
            origin: DiskOrigin::Image,
            keeps_disks: false,
            detached: Vec::new(),
            replicas: Beside::default(),
        }
    }

    /// Stores a new, unplaced VM.
    pub(super) fn insert_vm(&mut self, context: &mut ApplyContext, vm: Vm) {
        let (id, message) = (vm.id, format!("VM {} accepted", vm.name));
        self.index.insert_vm(&vm);
        self.index.unplaced.insert(id);
        self.vms.insert(id, vm);
        self.emit(context, EventKind::VmCreated, EventObject::Vm(id), message);
    }

    /// Validates a spec against the state and resolves its images.
    pub(super) fn check_spec(&self, spec: &VmSpec) -> Result<BootMedia, Rejection> {
        if let Some(error) = spec.errors().first() {
            return Err(invalid(&error.field, format!("{} {}", error.field, error.message)));
        }
        let image = |id: ImageId, field| {
            let missing = || Rejection::not_found(format!("image {id}")).on(field);
            self.images.get(&id).ok_or_else(missing)
        };
        let none = ImageBoot { image: ImageId::NONE, files: Vec::new(), cmdline: String::new() };
        let boot = match spec.image {
            ImageId::NONE => &none,
            id => &image(id, "image")?.boot,
        };
        let image_disk = boot.disk().map_or(ByteCount::ZERO, |disk| disk.virtual_size);
        if let Some(disk) = spec.disk.filter(|disk| *disk < image_disk) {
            let message = format!("a disk of {disk} cannot hold the image's {image_disk}");
            return Err(invalid("disk", message));
        }
        if spec.disk.is_some() && boot.disk().is_none() && spec.image != ImageId::NONE {
            let message =
                "the image has no disk to enlarge; use `disks` to add data disks".to_owned();
            return Err(invalid("disk", message));
        }
        if spec.replicate.is_some() && boot.disk().is_none() && spec.disks.is_empty() {
            let message = "replicate requires a VM with at least one disk".to_owned();
            return Err(invalid("replicate", message));
        }
        let iso = spec.iso.map(|id| image(id, "iso")).transpose()?;
        if let Some(iso) = iso.filter(|iso| iso.boot.file(FileRole::RawDisk).is_none()) {
            let message =
                format!("image {} cannot be used as a CD-ROM: it has no raw disk", iso.name);
            return Err(invalid("iso", message));
        }
        let pools = spec
            .disks
            .iter()
            .enumerate()
            .map(|(at, disk)| (format!("disks/{at}/pool"), disk.pool.as_ref()));
        for (field, pool) in pools.chain([("root/pool".to_owned(), spec.root.pool.as_ref())]) {
            let Some(pool) = pool else { continue };
            if !self.hosts.values().any(|host| host.disk_capacity(Some(pool)).is_some()) {
                return Err(invalid(&field, format!("no host has a pool {pool}")));
            }
        }
        Ok((boot.clone(), iso.map(|iso| iso.boot.clone())))
    }

    pub(super) fn set_spec(
        &mut self,
        context: &mut ApplyContext,
        id: VmId,
        spec: &VmSpec,
        operation: OperationId,
        expected: Option<LogIndex>,
    ) -> ApplyResult {
        let vm = self.vm_to_change(id, expected)?;
        if let Some(reason) = action::edit_rejection(vm.target) {
            return Err(Rejection::conflict(format!("VM {} {reason}", vm.name)));
        }
        self.check_not_migrating(vm)?;
        let (boot, iso) = self.check_spec(spec)?;
        if spec.image != vm.spec.image {
            let message = "the image of a VM cannot be changed; create a new VM instead";
            return Err(invalid("image", message.to_owned()));
        }
        self.check_volumes(id, spec, &vm.spec.disks, vm.host)?;
        self.check_mac_addresses(id, spec, &vm.spec.networks)?;
        let detached = disk_names_not_in(&vm.spec.disks, &spec.disks);
        self.check_disk_changes(vm, &disk_names_not_in(&spec.disks, &vm.spec.disks), &detached)?;
        let effect = spec.effect_since(&vm.spec);
        // Each edit retries the release of detached disks.
        let is_releasing = !vm.detached.is_empty();
        let is_adjusted = match vm.status(&self.observed(vm)) {
            VmStatus::Running | VmStatus::Paused => {
                effect >= Some(ChangeEffect::Live) || is_releasing
            }
            // Disks of a stopped VM are attached and detached without starting it.
            VmStatus::Stopped => spec.disks != vm.spec.disks || is_releasing,
            _ => false,
        };
        let adjust = OneShotKind::LiveUpdate {
            complete: effect == Some(ChangeEffect::Live) && !vm.needs_restart(),
        };
        let action = Some(adjust).filter(|_| is_adjusted);
        let mut changed = Vm {
            spec: spec.clone(),
            boot,
            iso,
            held_memory: Beside::default(),
            actions: vm.actions + u32::from(action.is_some()),
            action,
            changed: self.applied,
            ..vm.clone()
        };
        check_no_data_loss(vm, &changed)?;
        let before = vm.usage();
        let starts_needing_lease = changed.spec.needs_lease() && !vm.spec.needs_lease();
        if let Some(host) = vm.host.and_then(|host| self.hosts.get(&host)) {
            let reasons = scheduler::reasons_against_resize(&changed, host, &before);
            if !reasons.is_empty() {
                return Err(infeasible(host, &reasons));
            }
            if changed.spec.memory_limit() < before.memory {
                changed.held_memory = Beside(before.memory);
            }
        }
        let after = changed.usage();
        self.begin_operation(context, operation, OperationKind::EditVm, OperationSubject::Vm(id))?;
        let message = format!("VM {}: {} accepted", changed.name, OperationKind::EditVm);
        self.emit(context, EventKind::VmChanged, EventObject::Vm(id), message);
        let host_id = changed.host;
        if let Some(before) = self.vms.remove(&id) {
            self.index.remove_vm(&before);
        }
        self.index.insert_vm(&changed);
        self.vms.insert(id, changed);
        if let Some(host_id) = host_id {
            if let Some(host) = self.hosts.get_mut(&host_id) {
                host.allocated = host.allocated.minus(&before).plus(&after);
            }
            self.touch(id, host_id);
            if starts_needing_lease && let Some(vm) = self.vms.get_mut(&id) {
                vm.lease_generation = vm.revision;
            }
        }
        if let Some(vm) = self.vms.get_mut(&id).filter(|_| effect >= Some(ChangeEffect::Live)) {
            vm.hardware_revision = vm.revision;
        }
        if let Some(vm) = self.vms.get_mut(&id).filter(|vm| vm.host.is_some()) {
            let revision = vm.revision;
            vm.detached.extend(detached.into_iter().map(|name| (name, revision)));
        }
        if spec.replicate.is_none() {
            self.change_replicas(id, ReplicaSet::remove_all);
            let waits = |vm: &&mut Vm| vm.host.is_none() && vm.origin == DiskOrigin::Replica;
            if let Some(vm) = self.vms.get_mut(&id).filter(waits) {
                vm.origin = DiskOrigin::Image;
                self.release_leftovers(id);
            }
        }
        Ok(Outcome::Vm { vm: id, operation })
    }

    /// Checks that attached disks do not reuse the name of an unreleased disk, and that no copy in
    /// progress needs the detached ones.
    fn check_disk_changes(
        &self,
        vm: &Vm,
        attached: &[Name],
        detached: &[Name],
    ) -> Result<(), Rejection> {
        if !detached.is_empty() {
            self.check_not_cloned(vm)?;
        }
        // A disk missing from the replica may be the reason why the VM failed, so allow detaching
        // it.
        let may_detach = vm.origin == DiskOrigin::Replica && vm.has_failed();
        let changes = !attached.is_empty() || !(detached.is_empty() || may_detach);
        if vm.origin != DiskOrigin::Image && changes {
            let message = format!("the disks of VM {} are still being copied", vm.name);
            return Err(Rejection::conflict(message).on("disks"));
        }
        let is_held = |name: &&Name| vm.detached.iter().any(|(held, _)| held == *name);
        if let Some(name) = attached.iter().find(is_held) {
            let message = format!(
                "VM {} has not released its previous disk {name} yet; use another name or \
                 restart the VM",
                vm.name
            );
            return Err(Rejection::conflict(message).on("disks"));
        }
        Ok(())
    }

    /// Returns a VM if its generation matches `expected`.
    pub(super) fn vm_to_change(
        &self,
        id: VmId,
        expected: Option<LogIndex>,
    ) -> Result<&Vm, Rejection> {
        let vm = self.vms.get(&id).ok_or_else(|| Rejection::not_found(format!("VM {id}")))?;
        if expected.is_some_and(|expected| expected != vm.changed) {
            let message = format!("VM {} has changed since you read it", vm.name);
            return Err(Rejection::new(RejectionCode::PreconditionFailed, message));
        }
        Ok(vm)
    }

    pub(super) fn set_target(
        &mut self,
        context: &mut ApplyContext,
        id: VmId,
        action: &VmAction,
        operation: OperationId,
        expected: Option<LogIndex>,
    ) -> ApplyResult {
        let vm = self.vm_to_change(id, expected)?;
        if let Some(reason) = action::rejection(action, vm.target, vm.status(&self.observed(vm))) {
            return Err(Rejection::conflict(format!("VM {} {reason}", vm.name)));
        }
        if matches!(action, VmAction::Delete | VmAction::DeleteAndKeepDisks) {
            self.check_not_cloned(vm)?;
        }
        if matches!(action, VmAction::TakeSnapshot(_)) && !vm.has_disks() {
            let message = format!("cannot snapshot VM {}: it has no disk", vm.name);
            return Err(Rejection::conflict(message));
        }
        let (name, intent) = (vm.name.clone(), ActionIntent::of(action, vm));
        self.begin_operation(context, operation, intent.kind, OperationSubject::Vm(id))?;
        if let Some(vm) = self.vms.get_mut(&id) {
            vm.restarts += u32::from(matches!(action, VmAction::Restart(_)));
            vm.actions += u32::from(intent.one_shot.is_some());
            vm.action = intent.one_shot;
            vm.keeps_disks = *action == VmAction::DeleteAndKeepDisks;
        }
        let message = format!("VM {name}: {} accepted", intent.kind);
        self.emit(context, EventKind::VmChanged, EventObject::Vm(id), message);
        self.retarget(context, id, intent.target, intent.stop_mode);
        let runs_nowhere = |vm: &Vm| vm.host.is_none() && !self.may_run_already(vm);
        if intent.target == TargetState::Stopped && self.vms.get(&id).is_some_and(runs_nowhere) {
            self.end_operation(context, operation, OperationStatus::Done);
        }
        Ok(Outcome::Vm { vm: id, operation })
    }

    /// Sets a VM's target and gives it a new revision. Deleting an unplaced VM purges it
    /// immediately.
    pub(super) fn retarget(
        &mut self,
        context: &mut ApplyContext,
        id: VmId,
        target: TargetState,
        stop_mode: StopMode,
    ) {
        let applied = self.applied;
        // A new target supersedes a migration in progress.
        self.cancel_migration(id);
        let Some(vm) = self.vms.get_mut(&id) else { return };
        let stood = vm.indexed_state();
        vm.target = target;
        vm.stop_mode = stop_mode;
        vm.changed = applied;
        self.index.restand(vm, stood);
        match vm.host {
            Some(host) => self.touch(id, host),
            None if target == TargetState::Absent => self.purge_vm(context, id),
            None => {}
        }
    }

    pub(super) fn place(
        &mut self,
        context: &mut ApplyContext,
        id: VmId,
        host_id: HostId,
    ) -> ApplyResult {
        let vm = self.vms.get(&id).ok_or_else(|| Rejection::not_found(format!("VM {id}")))?;
        if vm.host.is_some() {
            return Err(Rejection::conflict(format!("VM {} is placed already", vm.name)));
        }
        let host = self
            .hosts
            .get(&host_id)
            .ok_or_else(|| Rejection::not_found(format!("host {host_id}")))?;
        let reasons = scheduler::reasons_against(self, vm, host);
        #[cfg(feature = "planted")]
        let reasons = match planted::is_injected(planted::InjectedBug::SkipValidation) {
            true => Vec::new(),
            false => reasons,
        };
        if !reasons.is_empty() {
            return Err(infeasible(host, &reasons));
        }
        let mut message = format!("VM {} placed on host {}", vm.name, host.name);
        if let Some(replica_time) = self.assign_host(id, host_id) {
            message = format!("{message} from its replica of {replica_time}");
        }
        self.emit(context, EventKind::VmPlaced, EventObject::Vm(id), message);
        Ok(Outcome::Done)
    }

    /// Assigns an unplaced VM to a validated host. Returns the timestamp of the replica that it
    /// starts from, if any.
    pub(super) fn assign_host(&mut self, id: VmId, host_id: HostId) -> Option<String> {
        let copied_at = self.promote_replica(id, host_id);
        let vm = self.vms.get_mut(&id)?;
        vm.host = Some(host_id);
        vm.lease_generation = Generation(0);
        vm.hardware_revision = Generation(0);
        vm.changed = self.applied;
        let usage = vm.usage();
        if let Some(host) = self.hosts.get_mut(&host_id) {
            host.allocated = host.allocated.plus(&usage);
        }
        self.index.unplaced.remove(&id);
        self.index.vms_by_host.entry(host_id).or_default().insert(id);
        self.touch(id, host_id);
        self.touch_replica_hosts(id);
        copied_at
    }

    /// Adopts a local override made on a host, unless the VM has a newer revision. Both cases emit
    /// an event.
    pub(super) fn adopt_override(
        &mut self,
        context: &mut ApplyContext,
        host_id: HostId,
        id: VmId,
        order: &LocalOverride,
    ) -> ApplyResult {
        let vm = self.vms.get(&id).filter(|vm| vm.host == Some(host_id));
        let vm = vm.ok_or_else(|| Rejection::not_found(format!("VM {id} on host {host_id}")))?;
        let message = format!("VM {} was set to {} by a local override", vm.name, order.target);
        if order.revision == vm.revision && vm.target != TargetState::Absent {
            self.emit(context, EventKind::VmOverridden, EventObject::Vm(id), message);
            self.retarget(context, id, order.target, order.stop_mode);
        } else if order.target != vm.target {
            let message = format!("{message}; superseded by the newer target {}", vm.target);
            self.emit(context, EventKind::VmOverridden, EventObject::Vm(id), message);
        }
        Ok(Outcome::Done)
    }

    /// Records an agent's report. Stale entries and VMs placed on other hosts are ignored.
    pub(super) fn observe(
        &mut self,
        context: &mut ApplyContext,
        host_id: HostId,
        generation: Generation,
        reports: &[ObservedVm],
    ) -> ApplyResult {
        let host = self.host_mut(host_id)?;
        host.accepted = host.accepted.max(generation.min(host.generation));
        for report in reports {
            if !self.observe_leftover(host_id, report) {
                self.observe_vm(context, host_id, report);
            }
        }
        Ok(Outcome::Done)
    }

    fn observe_vm(&mut self, context: &mut ApplyContext, host: HostId, report: &ObservedVm) {
        let event = self.vms.get(&report.id).and_then(|vm| vm.migration_event(host, report));
        if let Some(event) = event {
            self.handle_migration_event(context, report.id, event);
        }
        let (applied, clock) = (self.applied, self.clock);
        let Some(vm) = self.vms.get_mut(&report.id).filter(|vm| vm.host == Some(host)) else {
            return;
        };
        let stale = vm.seen.as_ref().is_some_and(|seen| report.revision < seen.revision);
        if stale || report.revision > vm.revision || vm.is_about_to_resume(report) {
            return;
        }
        let changed = vm
            .seen
            .as_ref()
            .is_none_or(|seen| seen.state != report.state || seen.reason != report.reason);
        let stood = vm.indexed_state();
        vm.seen = Some(VmReport {
            state: report.state,
            revision: report.revision,
            restarts: report.restarts,
            reason: report.reason.clone(),
            at: clock,
            actions: report.actions,
            action_failure: report.action_failure.clone(),
            defined: report.defined,
            has_snapshots: report.has_snapshots,
        });
        vm.changed = applied;
        self.index.restand(vm, stood);
        let current = report.revision == vm.revision;
        let (target, restarts, moves) = (vm.target, vm.restarts, vm.is_transferring());
        let is_switching_over =
            vm.migration.as_ref().is_some_and(|it| it.phase == Phase::Switchover);
        let is_migrating = vm.migration.is_some();
        let action = vm.action.as_ref().map(|_| report.actions >= vm.actions);
        let adjusts = matches!(vm.action, Some(OneShotKind::LiveUpdate { .. }));
        let is_released = adjusts && action == Some(true) && report.action_failure.is_empty();
        vm.detached.retain(|(_, at)| !is_released && report.defined < *at);
        // A change that cannot be hot-plugged takes effect at the next start and is not a failure.
        let may_fail = adjusts && matches!(report.state, VmState::Running | VmState::Paused);
        let mut message = format!("VM {} is {}", vm.name, report.state);
        if !report.reason.is_empty() {
            message = format!("{message}: {}", report.reason);
        }
        if changed {
            self.emit(context, EventKind::VmObserved, EventObject::Vm(report.id), message);
        }
        self.release_memory(report.id);
        if !current {
            return;
        }
        if is_switching_over && (report.state == VmState::Running || target.is_met_by(report.state))
        {
            self.start_cleanup(report.id);
        }
        if moves {
            return;
        }
        let is_converged = target.is_met_by(report.state) && report.restarts == restarts;
        if action == Some(true) && !report.action_failure.is_empty() && !may_fail {
            let failed = OperationStatus::Failed { reason: report.action_failure.clone() };
            self.end_operations_of(context, OperationSubject::Vm(report.id), &failed);
        } else if action == Some(true) || (action.is_none() && is_converged) {
            self.end_operations_of(
                context,
                OperationSubject::Vm(report.id),
                &OperationStatus::Done,
            );
        } else if report.state == VmState::Failed {
            let failed = OperationStatus::Failed { reason: report.reason.clone() };
            self.end_operations_of(context, OperationSubject::Vm(report.id), &failed);
        }
        self.observe_disk_origin(context, report.id, report.state);
        if target == TargetState::Absent && report.state == VmState::Absent && !is_migrating {
            self.purge_vm(context, report.id);
        }
    }

    /// Releases memory reserved beyond a VM's spec, once the guest no longer uses it.
    fn release_memory(&mut self, id: VmId) {
        let can_release =
            |vm: &&mut Vm| vm.held_memory != Beside::default() && vm.has_released_memory();
        let Some(vm) = self.vms.get_mut(&id).filter(can_release) else { return };
        let before = vm.usage();
        vm.held_memory = Beside::default();
        let (after, hosts) = (vm.usage(), vm.hosts());
        for host in hosts {
            if let Some(host) = self.hosts.get_mut(&host) {
                host.allocated = host.allocated.minus(&before).plus(&after);
            }
        }
    }

    /// Gives a VM a new revision in the desired sets of its host and of its migration peer.
    pub(super) fn touch(&mut self, id: VmId, host_id: HostId) {
        let generation = self.touch_host(host_id);
        let Some(vm) = self.vms.get_mut(&id) else { return };
        vm.revision = generation;
        let Some(other) = vm.migration.as_ref().map(|migration| migration.peer) else { return };
        let generation = self.touch_host(other);
        if let Some(migration) = self.vms.get_mut(&id).and_then(|vm| vm.migration.as_mut()) {
            migration.revision = generation;
        }
    }

    /// Increments and returns the generation of a host's desired set.
    pub(super) fn touch_host(&mut self, id: HostId) -> Generation {
        let applied = self.applied;
        let Some(host) = self.hosts.get_mut(&id) else { return Generation::default() };
        host.generation = host.generation.next();
        host.changed = applied;
        host.generation
    }

    /// Releases a VM's resources on a host and increments the generation of its desired set.
    pub(super) fn leave_host(&mut self, id: VmId, host_id: HostId, usage: ResourceUsage) {
        leave(&mut self.index.vms_by_host, &host_id, id);
        if let Some(host) = self.hosts.get_mut(&host_id) {
            host.allocated = host.allocated.minus(&usage);
        }
        self.touch_host(host_id);
    }

    /// Deletes a VM from the state and from its host's desired set.
    pub(super) fn purge_vm(&mut self, context: &mut ApplyContext, id: VmId) {
        self.change_replicas(id, ReplicaSet::remove_all);
        self.release_leftovers(id);
        let Some(vm) = self.vms.remove(&id) else { return };
        self.index.remove_vm(&vm);
        self.index.unplaced.remove(&id);
        if let Some(host_id) = vm.host {
            self.leave_host(id, host_id, vm.usage());
        }
        self.end_operations_of(context, OperationSubject::Vm(id), &OperationStatus::Done);
        let message = format!("VM {} deleted", vm.name);
        self.emit(context, EventKind::VmDeleted, EventObject::Vm(id), message);
    }
}

/// Names of the `disks` that are not in `others`.
fn disk_names_not_in(disks: &[DataDisk], others: &[DataDisk]) -> Vec<Name> {
    let is_missing = |disk: &&DataDisk| !others.iter().any(|other| other.name == disk.name);
    disks.iter().filter(is_missing).map(|disk| disk.name.clone()).collect()
}

/// Rejects edits that would lose data: shrinking a disk, or changing its pool or volume.
fn check_no_data_loss(before: &Vm, after: &Vm) -> Result<(), Rejection> {
    let (was, is) = (&before.spec, &after.spec);
    let root = ("disk".to_owned(), before.root_disk(), after.root_disk());
    let mut sizes = vec![root];
    let mut pools = vec![("root/pool".to_owned(), &was.root.pool, &is.root.pool)];
    for (at, disk) in is.disks.iter().enumerate() {
        if let Some(known) = was.disks.iter().find(|known| known.name == disk.name) {
            sizes.push((format!("disks/{at}/size"), known.size, disk.size));
            pools.push((format!("disks/{at}/pool"), &known.pool, &disk.pool));
            if known.volume != disk.volume {
                let message = format!("disk {} is already attached; detach it first", disk.name);
                return Err(invalid(&format!("disks/{at}/volume"), message));
            }
        }
    }
    if let Some((field, was, _)) = sizes.iter().find(|(_, was, is)| is < was) {
        return Err(invalid(field, format!("a disk cannot shrink; its size is {was}")));
    }
    match pools.iter().find(|(_, was, is)| is != was) {
        Some((field, ..)) => Err(invalid(field, "a disk cannot move to another pool".to_owned())),
        None => Ok(()),
    }
}

pub(super) fn invalid(field: &str, message: String) -> Rejection {
    Rejection::new(RejectionCode::Invalid, message).on(field)
}

pub(super) fn infeasible(host: &Host, reasons: &[FilterReason]) -> Rejection {
    let reasons: Vec<String> = reasons.iter().map(ToString::to_string).collect();
    let message = format!("host {} cannot take the VM: {}", host.name, reasons.join("; "));
    Rejection::new(RejectionCode::Infeasible, message)
}
