//! VMs: made, told what to be, placed, seen, and gone.

use novacron_protocol::api::vm::VmStatus;
use novacron_protocol::image::{FileRole, ImageBoot};
use novacron_protocol::limits::VMS_MAX;
#[cfg(feature = "planted")]
use novacron_protocol::planted;
use novacron_protocol::vm::{
    DataDisk, DiskOrigin, Effect, ErrandTask, LocalOrder, ObservedVm, StopMode, Target, VmSpec,
    VmState,
};
use novacron_protocol::{
    ByteCount, Generation, HostId, ImageId, LogIndex, Name, OperationId, VmId,
};

use super::{Context, check_room};
use crate::command::{NewVm, StartPolicy, VmAction};
use crate::event::{EventKind, Object};
use crate::host::{Host, Usage};
use crate::migration::Phase;
use crate::operation::{OperationKind, OperationStatus, Subject};
use crate::outcome::{Applied, Outcome, Refusal, RefusalCode};
use crate::placement::{self, Against};
use crate::replica::Replicas;
use crate::snapshot::Beside;
use crate::state::{State, leave};
use crate::verb::{self, Wish};
use crate::vm::{Seen, Vm};

/// What a VM boots from, and its CD.
type MadeOf = (ImageBoot, Option<ImageBoot>);

impl State {
    pub(super) fn create_vm(&mut self, context: &mut Context, new: &NewVm) -> Applied {
        check_room(self.vms.len(), VMS_MAX, "VMs")?;
        let made_of = self.check_spec(&new.spec)?;
        if new.spec.image == ImageId::NONE {
            return Err(Refusal::not_found(format!("image {}", ImageId::NONE)).on("image"));
        }
        self.check_unused(new.id, &new.name)?;
        self.check_volumes(new.id, &new.spec, &[], None)?;
        self.check_addresses(new.id, &new.spec, &[])?;
        self.begin_operation(context, new.operation, OperationKind::CreateVm, Subject::Vm(new.id))?;
        self.enter_vm(context, self.new_vm(new, made_of));
        Ok(Outcome::Vm { vm: new.id, operation: new.operation })
    }

    /// Whether a new VM may have this id and name.
    pub(super) fn check_unused(&self, id: VmId, name: &Name) -> Result<(), Refusal> {
        if self.index.vms_by_name.contains_key(name) {
            let message = format!("there is a VM {name} already");
            return Err(Refusal::new(RefusalCode::NameTaken, message).on("name"));
        }
        match self.vms.contains_key(&id) {
            true => Err(Refusal::conflict("this VM id is in use")),
            false => Ok(()),
        }
    }

    /// A VM as it begins, without a host.
    pub(super) fn new_vm(&self, new: &NewVm, (boot, iso): MadeOf) -> Vm {
        Vm {
            id: new.id,
            name: new.name.clone(),
            spec: (*new.spec).clone(),
            boot,
            iso,
            target: match new.start {
                StartPolicy::Start => Target::Running,
                StartPolicy::LeaveStopped => Target::Stopped,
            },
            stop_mode: StopMode::Graceful,
            restarts: 0,
            errands: 0,
            errand: None,
            host: None,
            revision: Generation(0),
            guarded_from: Generation(0),
            seen: None,
            hardware: Generation(0),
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

    /// Takes in a new VM, which waits for a host.
    pub(super) fn enter_vm(&mut self, context: &mut Context, vm: Vm) {
        let (id, message) = (vm.id, format!("VM {} accepted", vm.name));
        self.index.insert_vm(&vm);
        self.index.unplaced.insert(id);
        self.vms.insert(id, vm);
        self.emit(context, EventKind::VmCreated, Object::Vm(id), message);
    }

    /// Checks what of a spec depends on the state; gives what the VM boots from, and its CD.
    pub(super) fn check_spec(&self, spec: &VmSpec) -> Result<MadeOf, Refusal> {
        if let Some(error) = spec.errors().first() {
            return Err(invalid(&error.field, format!("{} {}", error.field, error.message)));
        }
        let image = |id: ImageId, field| {
            let missing = || Refusal::not_found(format!("image {id}")).on(field);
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
            let message = "the image has no disk to enlarge; `disks` adds others".to_owned();
            return Err(invalid("disk", message));
        }
        if spec.replicate.is_some() && boot.disk().is_none() && spec.disks.is_empty() {
            let message = "replicate is for a VM with disks; this one has none".to_owned();
            return Err(invalid("replicate", message));
        }
        let iso = spec.iso.map(|id| image(id, "iso")).transpose()?;
        if let Some(iso) = iso.filter(|iso| iso.boot.file(FileRole::RawDisk).is_none()) {
            let message = format!("image {} has no raw disk, which a CD is", iso.name);
            return Err(invalid("iso", message));
        }
        let pools = spec
            .disks
            .iter()
            .enumerate()
            .map(|(at, disk)| (format!("disks/{at}/pool"), disk.pool.as_ref()));
        for (field, pool) in pools.chain([("root/pool".to_owned(), spec.root.pool.as_ref())]) {
            let Some(pool) = pool else { continue };
            if !self.hosts.values().any(|host| host.room(Some(pool)).is_some()) {
                return Err(invalid(&field, format!("no host has a pool {pool}")));
            }
        }
        Ok((boot.clone(), iso.map(|iso| iso.boot.clone())))
    }

    pub(super) fn set_spec(
        &mut self,
        context: &mut Context,
        id: VmId,
        spec: &VmSpec,
        operation: OperationId,
        expected: Option<LogIndex>,
    ) -> Applied {
        let vm = self.vm_to_change(id, expected)?;
        if let Some(why) = verb::refusal_to_edit(vm.target) {
            return Err(Refusal::conflict(format!("VM {} {why}", vm.name)));
        }
        self.check_arrived(vm)?;
        let (boot, iso) = self.check_spec(spec)?;
        if spec.image != vm.spec.image {
            let message = "a VM keeps its image; create another one from the new image";
            return Err(invalid("image", message.to_owned()));
        }
        self.check_volumes(id, spec, &vm.spec.disks, vm.host)?;
        self.check_addresses(id, spec, &vm.spec.networks)?;
        let detached = names_beside(&vm.spec.disks, &spec.disks);
        self.check_names(vm, &names_beside(&spec.disks, &vm.spec.disks), &detached)?;
        let effect = spec.effect_since(&vm.spec);
        // What is still to be released is tried again with each edit.
        let is_releasing = !vm.detached.is_empty();
        let is_adjusted = match vm.status(&self.observed(vm)) {
            VmStatus::Running | VmStatus::Paused => effect >= Some(Effect::Live) || is_releasing,
            // It has what is attached, and has lost what is detached, without being started for it.
            VmStatus::Stopped => spec.disks != vm.spec.disks || is_releasing,
            _ => false,
        };
        let adjust =
            ErrandTask::Adjust { whole: effect == Some(Effect::Live) && !vm.needs_restart() };
        let errand = Some(adjust).filter(|_| is_adjusted);
        let mut changed = Vm {
            spec: spec.clone(),
            boot,
            iso,
            held_memory: Beside::default(),
            errands: vm.errands + u32::from(errand.is_some()),
            errand,
            changed: self.applied,
            ..vm.clone()
        };
        refuse_losses(vm, &changed)?;
        let before = vm.usage();
        let is_guarded_anew = changed.spec.needs_lease() && !vm.spec.needs_lease();
        if let Some(host) = vm.host.and_then(|host| self.hosts.get(&host)) {
            let reasons = placement::reasons_to_leave(&changed, host, &before);
            if !reasons.is_empty() {
                return Err(infeasible(host, &reasons));
            }
            if changed.spec.memory_limit() < before.memory {
                changed.held_memory = Beside(before.memory);
            }
        }
        let after = changed.usage();
        self.begin_operation(context, operation, OperationKind::EditVm, Subject::Vm(id))?;
        let message = format!("VM {}: {} accepted", changed.name, OperationKind::EditVm);
        self.emit(context, EventKind::VmChanged, Object::Vm(id), message);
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
            if is_guarded_anew && let Some(vm) = self.vms.get_mut(&id) {
                vm.guarded_from = vm.revision;
            }
        }
        if let Some(vm) = self.vms.get_mut(&id).filter(|_| effect >= Some(Effect::Live)) {
            vm.hardware = vm.revision;
        }
        if let Some(vm) = self.vms.get_mut(&id).filter(|vm| vm.host.is_some()) {
            let revision = vm.revision;
            vm.detached.extend(detached.into_iter().map(|name| (name, revision)));
        }
        if spec.replicate.is_none() {
            self.change_replicas(id, Replicas::remove_all);
            let waits = |vm: &&mut Vm| vm.host.is_none() && vm.origin == DiskOrigin::Replica;
            if let Some(vm) = self.vms.get_mut(&id).filter(waits) {
                vm.origin = DiskOrigin::Image;
                self.release_leftovers(id);
            }
        }
        Ok(Outcome::Vm { vm: id, operation })
    }

    /// Checks that what is attached to `vm` is not mistaken for another disk, and that nobody still needs what is
    /// detached.
    fn check_names(&self, vm: &Vm, attached: &[Name], detached: &[Name]) -> Result<(), Refusal> {
        if !detached.is_empty() {
            self.check_not_cloned(vm)?;
        }
        // A disk that its replica lacks may be all that keeps it from beginning.
        let may_let_go = vm.origin == DiskOrigin::Replica && vm.has_failed();
        let changes = !attached.is_empty() || !(detached.is_empty() || may_let_go);
        if vm.origin != DiskOrigin::Image && changes {
            let message = format!("the disks of VM {} are still being copied", vm.name);
            return Err(Refusal::conflict(message).on("disks"));
        }
        let is_held = |name: &&Name| vm.detached.iter().any(|(held, _)| held == *name);
        if let Some(name) = attached.iter().find(is_held) {
            let message = format!(
                "VM {} has not let go of its last disk {name} yet: take another name, or restart it",
                vm.name
            );
            return Err(Refusal::conflict(message).on("disks"));
        }
        Ok(())
    }

    /// A VM, as long as it is as the caller has read it.
    pub(super) fn vm_to_change(
        &self,
        id: VmId,
        expected: Option<LogIndex>,
    ) -> Result<&Vm, Refusal> {
        let vm = self.vms.get(&id).ok_or_else(|| Refusal::not_found(format!("VM {id}")))?;
        if expected.is_some_and(|expected| expected != vm.changed) {
            let message = format!("VM {} has changed since you read it", vm.name);
            return Err(Refusal::new(RefusalCode::PreconditionFailed, message));
        }
        Ok(vm)
    }

    pub(super) fn set_target(
        &mut self,
        context: &mut Context,
        id: VmId,
        action: &VmAction,
        operation: OperationId,
        expected: Option<LogIndex>,
    ) -> Applied {
        let vm = self.vm_to_change(id, expected)?;
        if let Some(why) = verb::refusal(action, vm.target, vm.status(&self.observed(vm))) {
            return Err(Refusal::conflict(format!("VM {} {why}", vm.name)));
        }
        if matches!(action, VmAction::Delete | VmAction::DeleteAndKeepDisks) {
            self.check_not_cloned(vm)?;
        }
        if matches!(action, VmAction::TakeSnapshot(_)) && !vm.has_disks() {
            let message = format!("VM {} has no disk, which is what a snapshot keeps", vm.name);
            return Err(Refusal::conflict(message));
        }
        let (name, wish) = (vm.name.clone(), Wish::of(action, vm));
        self.begin_operation(context, operation, wish.kind, Subject::Vm(id))?;
        if let Some(vm) = self.vms.get_mut(&id) {
            vm.restarts += u32::from(matches!(action, VmAction::Restart(_)));
            vm.errands += u32::from(wish.errand.is_some());
            vm.errand = wish.errand;
            vm.keeps_disks = *action == VmAction::DeleteAndKeepDisks;
        }
        let message = format!("VM {name}: {} accepted", wish.kind);
        self.emit(context, EventKind::VmChanged, Object::Vm(id), message);
        self.retarget(context, id, wish.target, wish.stop_mode);
        let runs_nowhere = |vm: &Vm| vm.host.is_none() && !self.may_run_already(vm);
        if wish.target == Target::Stopped && self.vms.get(&id).is_some_and(runs_nowhere) {
            self.end_operation(context, operation, OperationStatus::Done);
        }
        Ok(Outcome::Vm { vm: id, operation })
    }

    /// Gives a VM a new target and tells its host by a new revision. One that no host has yet
    /// is dropped at once when it should be absent.
    pub(super) fn retarget(
        &mut self,
        context: &mut Context,
        id: VmId,
        target: Target,
        stop_mode: StopMode,
    ) {
        let applied = self.applied;
        // Whatever is asked of a VM is asked of it where it is.
        self.recall(id);
        let Some(vm) = self.vms.get_mut(&id) else { return };
        let stood = vm.standing();
        vm.target = target;
        vm.stop_mode = stop_mode;
        vm.changed = applied;
        self.index.restand(vm, stood);
        match vm.host {
            Some(host) => self.touch(id, host),
            None if target == Target::Absent => self.forget_vm(context, id),
            None => {}
        }
    }

    pub(super) fn place(&mut self, context: &mut Context, id: VmId, host_id: HostId) -> Applied {
        let vm = self.vms.get(&id).ok_or_else(|| Refusal::not_found(format!("VM {id}")))?;
        if vm.host.is_some() {
            return Err(Refusal::conflict(format!("VM {} is placed already", vm.name)));
        }
        let host = self
            .hosts
            .get(&host_id)
            .ok_or_else(|| Refusal::not_found(format!("host {host_id}")))?;
        let reasons = placement::reasons_against(self, vm, host);
        #[cfg(feature = "planted")]
        let reasons = match planted::is(planted::Bug::SkipValidation) {
            true => Vec::new(),
            false => reasons,
        };
        if !reasons.is_empty() {
            return Err(infeasible(host, &reasons));
        }
        let mut message = format!("VM {} goes to host {}", vm.name, host.name);
        if let Some(moment) = self.settle_on(id, host_id) {
            message = format!("{message}, from its copy of {moment}");
        }
        self.emit(context, EventKind::VmPlaced, Object::Vm(id), message);
        Ok(Outcome::Done)
    }

    /// Gives a VM that waits for a host the one that was found to suit it. Where it begins from a copy of its disks,
    /// says of when that is.
    pub(super) fn settle_on(&mut self, id: VmId, host_id: HostId) -> Option<String> {
        let copied_at = self.begin_from_replica(id, host_id);
        let vm = self.vms.get_mut(&id)?;
        vm.host = Some(host_id);
        vm.guarded_from = Generation(0);
        vm.hardware = Generation(0);
        vm.changed = self.applied;
        let usage = vm.usage();
        if let Some(host) = self.hosts.get_mut(&host_id) {
            host.allocated = host.allocated.plus(&usage);
        }
        self.index.unplaced.remove(&id);
        self.index.vms_by_host.entry(host_id).or_default().insert(id);
        self.touch(id, host_id);
        self.tell_keepers(id);
        copied_at
    }

    /// Takes over what somebody on the host asked for, unless something else was wanted here since; says
    /// so in both cases.
    pub(super) fn adopt_order(
        &mut self,
        context: &mut Context,
        host_id: HostId,
        id: VmId,
        order: &LocalOrder,
    ) -> Applied {
        let vm = self.vms.get(&id).filter(|vm| vm.host == Some(host_id));
        let vm = vm.ok_or_else(|| Refusal::not_found(format!("VM {id} on host {host_id}")))?;
        let what = format!("VM {} was ordered to be {} on its host", vm.name, order.target);
        if order.revision == vm.revision && vm.target != Target::Absent {
            self.emit(context, EventKind::VmOrdered, Object::Vm(id), what);
            self.retarget(context, id, order.target, order.stop_mode);
        } else if order.target != vm.target {
            let what = format!("{what}; a newer order stands: {}", vm.target);
            self.emit(context, EventKind::VmOrdered, Object::Vm(id), what);
        }
        Ok(Outcome::Done)
    }

    /// Takes in what an agent reported. Words about VMs placed elsewhere, or older than what is
    /// known, are passed over.
    pub(super) fn observe(
        &mut self,
        context: &mut Context,
        host_id: HostId,
        generation: Generation,
        reports: &[ObservedVm],
    ) -> Applied {
        let host = self.host_mut(host_id)?;
        host.accepted = host.accepted.max(generation.min(host.generation));
        for report in reports {
            if !self.observe_leftover(host_id, report) {
                self.observe_vm(context, host_id, report);
            }
        }
        Ok(Outcome::Done)
    }

    fn observe_vm(&mut self, context: &mut Context, host: HostId, report: &ObservedVm) {
        let news = self.vms.get(&report.id).and_then(|vm| vm.news_of_migration(host, report));
        if let Some(news) = news {
            self.handle_news_of_migration(context, report.id, news);
        }
        let (applied, clock) = (self.applied, self.clock);
        let Some(vm) = self.vms.get_mut(&report.id).filter(|vm| vm.host == Some(host)) else {
            return;
        };
        let stale = vm.seen.as_ref().is_some_and(|seen| report.revision < seen.revision);
        if stale || report.revision > vm.revision || vm.is_about_to_run_on(report) {
            return;
        }
        let changed = vm
            .seen
            .as_ref()
            .is_none_or(|seen| seen.state != report.state || seen.reason != report.reason);
        let stood = vm.standing();
        vm.seen = Some(Seen {
            state: report.state,
            revision: report.revision,
            restarts: report.restarts,
            reason: report.reason.clone(),
            at: clock,
            errands: report.errands,
            errand_failure: report.errand_failure.clone(),
            defined: report.defined,
            has_snapshots: report.has_snapshots,
        });
        vm.changed = applied;
        self.index.restand(vm, stood);
        let current = report.revision == vm.revision;
        let (target, restarts, moves) = (vm.target, vm.restarts, vm.is_moving());
        let landing = vm.migration.as_ref().is_some_and(|it| it.phase == Phase::Landing);
        let lives_on = vm.migration.is_some();
        let errand = vm.errand.as_ref().map(|_| report.errands >= vm.errands);
        let adjusts = matches!(vm.errand, Some(ErrandTask::Adjust { .. }));
        let is_released = adjusts && errand == Some(true) && report.errand_failure.is_empty();
        vm.detached.retain(|(_, at)| !is_released && report.defined < *at);
        // What a guest cannot take while it runs waits for its next start, and is no failure.
        let may_fail = adjusts && matches!(report.state, VmState::Running | VmState::Paused);
        let mut message = format!("VM {} is {}", vm.name, report.state);
        if !report.reason.is_empty() {
            message = format!("{message}: {}", report.reason);
        }
        if changed {
            self.emit(context, EventKind::VmObserved, Object::Vm(report.id), message);
        }
        self.release_memory(report.id);
        if !current {
            return;
        }
        if landing && (report.state == VmState::Running || target.is_met_by(report.state)) {
            self.clear_other_host(report.id);
        }
        if moves {
            return;
        }
        let is_there = target.is_met_by(report.state) && report.restarts == restarts;
        if errand == Some(true) && !report.errand_failure.is_empty() && !may_fail {
            let failed = OperationStatus::Failed { reason: report.errand_failure.clone() };
            self.end_operations_of(context, Subject::Vm(report.id), &failed);
        } else if errand == Some(true) || (errand.is_none() && is_there) {
            self.end_operations_of(context, Subject::Vm(report.id), &OperationStatus::Done);
        } else if report.state == VmState::Failed {
            let failed = OperationStatus::Failed { reason: report.reason.clone() };
            self.end_operations_of(context, Subject::Vm(report.id), &failed);
        }
        self.handle_news_of_origin(context, report.id, report.state);
        if target == Target::Absent && report.state == VmState::Absent && !lives_on {
            self.forget_vm(context, report.id);
        }
    }

    /// What the guest of a VM had beyond its spec may go to others, once it has given that back.
    fn release_memory(&mut self, id: VmId) {
        let has_news =
            |vm: &&mut Vm| vm.held_memory != Beside::default() && vm.has_given_memory_back();
        let Some(vm) = self.vms.get_mut(&id).filter(has_news) else { return };
        let before = vm.usage();
        vm.held_memory = Beside::default();
        let (after, hosts) = (vm.usage(), vm.hosts());
        for host in hosts {
            if let Some(host) = self.hosts.get_mut(&host) {
                host.allocated = host.allocated.minus(&before).plus(&after);
            }
        }
    }

    /// Marks a VM's entry in its host's desired set as changed, and that of the other host that has
    /// something of it.
    pub(super) fn touch(&mut self, id: VmId, host_id: HostId) {
        let generation = self.touch_host(host_id);
        let Some(vm) = self.vms.get_mut(&id) else { return };
        vm.revision = generation;
        let Some(other) = vm.migration.as_ref().map(|migration| migration.other) else { return };
        let generation = self.touch_host(other);
        if let Some(migration) = self.vms.get_mut(&id).and_then(|vm| vm.migration.as_mut()) {
            migration.revision = generation;
        }
    }

    pub(super) fn touch_host(&mut self, id: HostId) -> Generation {
        let applied = self.applied;
        let Some(host) = self.hosts.get_mut(&id) else { return Generation::default() };
        host.generation = host.generation.next();
        host.changed = applied;
        host.generation
    }

    /// Takes a VM out of a host's set.
    pub(super) fn leave_host(&mut self, id: VmId, host_id: HostId, usage: Usage) {
        leave(&mut self.index.vms_by_host, &host_id, id);
        if let Some(host) = self.hosts.get_mut(&host_id) {
            host.allocated = host.allocated.minus(&usage);
        }
        self.touch_host(host_id);
    }

    /// Removes the last trace of a VM, and its entry from the host's set.
    pub(super) fn forget_vm(&mut self, context: &mut Context, id: VmId) {
        self.change_replicas(id, Replicas::remove_all);
        self.release_leftovers(id);
        let Some(vm) = self.vms.remove(&id) else { return };
        self.index.remove_vm(&vm);
        self.index.unplaced.remove(&id);
        if let Some(host_id) = vm.host {
            self.leave_host(id, host_id, vm.usage());
        }
        self.end_operations_of(context, Subject::Vm(id), &OperationStatus::Done);
        let message = format!("VM {} is gone", vm.name);
        self.emit(context, EventKind::VmDeleted, Object::Vm(id), message);
    }
}

/// Names of those of `disks` that are not among `others`.
fn names_beside(disks: &[DataDisk], others: &[DataDisk]) -> Vec<Name> {
    let is_beside = |disk: &&DataDisk| !others.iter().any(|other| other.name == disk.name);
    disks.iter().filter(is_beside).map(|disk| disk.name.clone()).collect()
}

/// No edit costs data: guests do not survive a disk that ends earlier than it did, and one in
/// another pool would be a new one.
fn refuse_losses(before: &Vm, after: &Vm) -> Result<(), Refusal> {
    let (was, is) = (&before.spec, &after.spec);
    let root = ("disk".to_owned(), before.root_disk(), after.root_disk());
    let mut sizes = vec![root];
    let mut pools = vec![("root/pool".to_owned(), &was.root.pool, &is.root.pool)];
    for (at, disk) in is.disks.iter().enumerate() {
        if let Some(known) = was.disks.iter().find(|known| known.name == disk.name) {
            sizes.push((format!("disks/{at}/size"), known.size, disk.size));
            pools.push((format!("disks/{at}/pool"), &known.pool, &disk.pool));
            if known.volume != disk.volume {
                let message = format!("disk {} is there already; detach it first", disk.name);
                return Err(invalid(&format!("disks/{at}/volume"), message));
            }
        }
    }
    if let Some((field, was, _)) = sizes.iter().find(|(_, was, is)| is < was) {
        return Err(invalid(field, format!("a disk only grows; it has {was}")));
    }
    match pools.iter().find(|(_, was, is)| is != was) {
        Some((field, ..)) => Err(invalid(field, "a disk stays in its pool".to_owned())),
        None => Ok(()),
    }
}

pub(super) fn invalid(field: &str, message: String) -> Refusal {
    Refusal::new(RefusalCode::Invalid, message).on(field)
}

pub(super) fn infeasible(host: &Host, reasons: &[Against]) -> Refusal {
    let reasons: Vec<String> = reasons.iter().map(ToString::to_string).collect();
    let message = format!("host {} cannot take it: {}", host.name, reasons.join("; "));
    Refusal::new(RefusalCode::Infeasible, message)
}
