//! Validation and editing of VM specs.

use novacron_protocol::storage::image::{FileRole, ImageBoot};
use novacron_protocol::storage::pool::PoolFeature;
use novacron_protocol::vm::{
    ChangeEffect, DataDisk, DiskOrigin, HaPolicy, OneShotKind, VmSpec, VmStatus,
};
use novacron_protocol::{ByteCount, HostId, ImageId, LogIndex, Name, OperationId, VmId};

use super::{BootMedia, check_feasible, normalize};
use crate::apply::transaction::Transaction;
use crate::constraints;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::operation::{OperationKind, OperationSubject};
use crate::resources::vm::Vm;
use crate::resources::vm::admission::VmRequest;
use crate::resources::vm::replica::ReplicaSet;

impl Transaction<'_> {
    /// Validates a VM spec against the images of `project` and the storage pools. Returns the VM's
    /// boot and CD-ROM images.
    pub(crate) fn check_spec(&self, project: &Name, spec: &VmSpec) -> Result<BootMedia, Rejection> {
        if let Some(error) = spec.errors().first() {
            return Err(Rejection::invalid(
                &error.field,
                format!("{} {}", error.field, error.message),
            ));
        }
        self.check_user_data(spec)?;
        let image = |id: ImageId, field: &str| {
            let missing = || Rejection::not_found(format!("image {id}")).on(field);
            self.image(id).filter(|image| image.meta.project == *project).ok_or_else(missing)
        };
        let boot = spec.image.map(|id| image(id, "image")).transpose()?.map(|it| &it.spec.boot);
        let boot_disk = boot.and_then(ImageBoot::disk);
        let image_disk = boot_disk.map_or(ByteCount::ZERO, |disk| disk.virtual_size);
        if let Some(disk) = spec.disk.filter(|disk| *disk < image_disk) {
            let message = format!("disk size {disk} is less than the image size {image_disk}");
            return Err(Rejection::invalid("disk", message));
        }
        for (at, disk) in spec.disks.iter().enumerate() {
            let content = boot.and_then(|boot| boot.data_disk(&disk.name));
            if let Some(size) = content.map(|it| it.virtual_size).filter(|size| disk.size < *size) {
                let message = format!("a disk of {} cannot hold the image's {size}", disk.size);
                return Err(Rejection::invalid(&format!("disks/{at}/size"), message));
            }
        }
        if spec.disk.is_some() && boot.is_some() && boot_disk.is_none() {
            let message = "the image has no disk to enlarge; use `disks` to add data disks";
            return Err(Rejection::invalid("disk", message));
        }
        if spec.replicate.is_some() && boot_disk.is_none() && spec.disks.is_empty() {
            let message = "replicate requires a VM with at least one disk".to_owned();
            return Err(Rejection::invalid("replicate", message));
        }
        self.check_ha_storage(spec, boot_disk.is_some())?;
        let mut media = Vec::new();
        for (at, drive) in spec.cdroms.iter().enumerate() {
            let Some(id) = drive.image else { continue };
            let field = format!("cdroms/{at}/image");
            let cd = image(id, &field)?;
            if cd.spec.boot.file(FileRole::RawDisk).is_none() {
                let message = format!("{cd} cannot be used as a CD-ROM: it is not an ISO image");
                return Err(Rejection::invalid(&field, message));
            }
            media.push(cd.spec.boot.clone());
        }
        let pools = spec
            .disks
            .iter()
            .enumerate()
            .map(|(at, disk)| (format!("disks/{at}/pool"), disk.pool.as_ref()));
        for (field, pool) in pools.chain([("root/pool".to_owned(), spec.root.pool.as_ref())]) {
            let Some(pool) = pool else { continue };
            if self.pool(pool).is_none() {
                return Err(Rejection::invalid(&field, format!("there is no pool {pool}")));
            }
        }
        Ok((boot.cloned(), media))
    }

    /// Checks that a failover under the `ha` policy neither loses nor overwrites a disk by surprise.
    fn check_ha_storage(&self, spec: &VmSpec, has_root: bool) -> Result<(), Rejection> {
        let pools = spec.disks.iter().map(|it| &it.pool).chain(has_root.then_some(&spec.root.pool));
        let shared: Vec<bool> =
            pools.clone().map(|pool| self.is_shared_pool(pool.as_ref())).collect();
        if spec.replicate.is_some() && shared.contains(&true) {
            let message = "disks in a shared pool cannot be replicated; remove `replicate`";
            return Err(Rejection::invalid("replicate", message));
        }
        let lacking = |feature| self.pool_without(feature, pools.clone().map(Option::as_ref));
        if spec.is_synchronous() {
            if pools.clone().any(Option::is_none) || lacking(PoolFeature::SyncReplicas).is_some() {
                let message =
                    "`sync` needs all disks in LVM or ZFS pools; move them, or set an interval";
                return Err(Rejection::invalid("replicate", message));
            }
        } else if let Some(pool) =
            lacking(PoolFeature::Replicas).filter(|_| spec.replicate.is_some())
        {
            let kind = pool.spec.settings.backend.kind();
            let message = format!(
                "disks in {pool} cannot be replicated at an interval: its type is {kind}; use `sync`"
            );
            return Err(Rejection::invalid("replicate", message));
        }
        let are_all_shared = !shared.is_empty() && !shared.contains(&false);
        let message = match spec.ha {
            HaPolicy::Restart if spec.replicate.is_none() && !are_all_shared => {
                "requires a disk replica or all disks in shared pools; set `replicate`, move the \
                 disks, or use `recreate` to start again from the image without the VM's data"
            }
            HaPolicy::Recreate | HaPolicy::Restore if shared.contains(&true) => {
                "would replace disks that survive in a shared pool; use `restart`"
            }
            _ => return Ok(()),
        };
        Err(Rejection::invalid("ha", format!("ha `{}` {message}", spec.ha)))
    }

    pub(crate) fn set_spec(
        &mut self,
        id: VmId,
        spec: &VmSpec,
        operation: OperationId,
        expected: Option<LogIndex>,
    ) -> ApplyResult {
        let vm = self.resources.vms.require_unchanged(id, expected)?;
        self.admit(vm, VmRequest::Edit)?;
        let (boot, media) = self.check_spec(&vm.meta.project, spec)?;
        if spec.image != vm.spec.image {
            let message = "an edit cannot change the image, because that replaces the root disk; \
                           use `novacron vm rebuild`";
            return Err(Rejection::invalid("image", message.to_owned()));
        }
        let seed_slot = self.reserved_seed_slot(vm);
        let spec = &normalize(spec, Some(&vm.spec), boot.as_ref(), seed_slot)?;
        self.check_cloud_edit(vm, spec)?;
        self.check_plan_allows(vm, Some(spec))?;
        self.check_volumes(vm, spec, &vm.spec.disks, vm.status.host)?;
        self.check_mac_addresses(vm, spec, &vm.spec.networks)?;
        let detached = disk_names_not_in(&vm.spec.disks, &spec.disks);
        let attached = disk_names_not_in(&spec.disks, &vm.spec.disks);
        self.check_disk_changes(vm, &attached, &detached)?;
        let effect = spec.effect_since(&vm.spec);
        if effect >= Some(ChangeEffect::Live) && vm.status.host.is_some() {
            self.admit(vm, VmRequest::ChangeHardware)?;
        }
        let mut changed = Vm { spec: spec.clone(), ..vm.clone() };
        changed.meta.labels = spec.labels.clone();
        (changed.status.boot, changed.status.media) = (boot, media);
        changed.status.ports = self.plan_ports(&changed, Some(vm))?;
        self.check_released_addresses(vm, &changed)?;
        self.hold_addresses(vm, &mut changed)?;
        if !self.is_from_0_2 {
            keep_snapshot_needs(vm, &mut changed);
            changed.status.disk_ids.0.retain(|name, _| !detached.contains(name));
            changed.status.disk_ids.0.extend(attached.into_iter().map(|name| (name, operation)));
        }
        changed = changed.measured();
        changed.status.held_memory = ByteCount::ZERO;
        changed.status.has_secure_boot_keys = check_secure_boot(vm, spec)?;
        changed.status.action = self.live_update(vm, spec, effect);
        changed.status.actions += u32::from(changed.status.action.is_some());
        check_no_data_loss(vm, &changed)?;
        self.check_pools(&changed)?;
        self.check_rule_changes(vm, &changed)?;
        self.pin_for_edit(vm, &mut changed)?;
        super::pin::pin_seed(vm, &mut changed, seed_slot);
        let reassign_on = self.check_dedicated_edit(vm, &changed)?;
        let before = vm.usage();
        // A guest that runs without a lease is fenced only through the disks that it has open.
        let loses_fencing = self.are_disks_fenced(vm) && !detached.is_empty();
        let starts_needing_lease =
            changed.spec.needs_lease() && (!vm.spec.needs_lease() || loses_fencing);
        if let Some(host) = self.host_of(vm) {
            let reasons =
                constraints::filter::reasons_against_growth(self, &changed, host, &before);
            check_feasible(vm, host, &reasons)?;
            if changed.spec.memory_limit() < before.memory {
                changed.status.held_memory = before.memory;
            }
        }
        if changed.usage().cpus.0 < before.cpus.0 {
            changed.status.held_vcpus = before.cpus.0.max(vm.status.held_vcpus);
        }
        self.check_volume_count(vm, detached.len())?;
        let (detaching, listed) = self.detached_sizes(vm, &detached);
        self.check_vm_quota(&changed, detaching.saturating_sub(listed))?;
        // Listed volumes are charged here too, because the host may have just attached them.
        changed.status.detached_size = vm.detaching_size() + detaching;
        self.begin_operation(operation, OperationKind::EditVm, OperationSubject::Vm(id))?;
        let message = format!("{changed}: {} accepted", OperationKind::EditVm);
        self.emit(EventKind::VmChanged, ResourceId::Vm(id), message);
        if let Some(host) = changed.status.host {
            self.release(host, &before);
            self.reserve(host, &changed.usage());
        }
        self.put(changed);
        if let Some(host) = reassign_on {
            self.assign_dedicated(id, host);
        }
        self.touch(id);
        self.update_vm(id, |status| {
            if effect >= Some(ChangeEffect::Live) {
                status.hardware_revision = status.revision;
            }
            if status.host.is_some() {
                status.detached.extend(detached.into_iter().map(|name| (name, status.revision)));
                if starts_needing_lease {
                    status.lease_generation = status.revision;
                }
            }
        });
        if spec.replicate.is_none() {
            self.stop_replicating(id);
        }
        Ok(Outcome::Vm { vm: id, operation })
    }

    /// Checks an edit of dedicated resources. Returns the host on which to choose them again.
    fn check_dedicated_edit(&self, vm: &Vm, edited: &Vm) -> Result<Option<HostId>, Rejection> {
        let host = self.host_of(vm).filter(|_| edited.spec.needs_reassignment(&vm.spec));
        let Some(host) = host else { return Ok(None) };
        // A running guest would keep using resources that could be given to another VM.
        if !vm.is_confirmed_off() {
            let rejection =
                conflict!("cannot change the dedicated resources of {vm}: stop it first");
            return Err(rejection.on("dedicated"));
        }
        let shortage = constraints::dedicated::shortage(self, edited, host);
        check_feasible(vm, host, shortage.map(constraints::FilterReason::Dedicated).as_slice())?;
        Ok(Some(host.meta.id))
    }

    /// Decides whether the agent must update the VM's libvirt domain now to match `spec`, for
    /// example by hot-plugging a disk. If so, returns the `LiveUpdate` action for the agent.
    fn live_update(
        &self,
        vm: &Vm,
        spec: &VmSpec,
        effect: Option<ChangeEffect>,
    ) -> Option<OneShotKind> {
        if self.host_of(vm).is_some_and(|host| host.cloud().is_some()) {
            return None;
        }
        // An earlier hot-unplug may be incomplete because the guest did not release the disk. Every
        // spec edit retries that unplug.
        let is_releasing = !vm.status.detached.is_empty();
        let is_needed = match vm.display_status(&self.observed(vm)) {
            VmStatus::Running | VmStatus::Paused => {
                effect >= Some(ChangeEffect::Live) || is_releasing
            }
            // Disks of a stopped VM are attached and detached without starting it.
            VmStatus::Stopped => spec.disks != vm.spec.disks || is_releasing,
            _ => false,
        };
        let complete = effect == Some(ChangeEffect::Live) && !vm.needs_restart();
        is_needed.then_some(OneShotKind::LiveUpdate { complete })
    }

    /// Stops replicating a VM's disks and discards the replicas. If the VM was waiting to restart
    /// from a disk replica, it will start from a fresh copy of its boot image instead.
    fn stop_replicating(&mut self, id: VmId) {
        self.retain_last_replica(id);
        self.change_replicas(id, ReplicaSet::remove_all);
        let waits = |vm: &Vm| vm.status.host.is_none() && vm.status.origin == DiskOrigin::Replica;
        if self.vm(id).is_some_and(waits) {
            self.update_vm(id, |status| status.origin = DiskOrigin::Image);
            self.release_leftovers(id);
        }
    }

    /// Checks that disks may be attached to or detached from `vm` now.
    ///
    /// Rejects changes that would interfere with cloning, or with restarting the VM from a disk
    /// replica. Also rejects reusing the name of a detached disk while the guest still holds that
    /// disk.
    fn check_disk_changes(
        &self,
        vm: &Vm,
        attached: &[Name],
        detached: &[Name],
    ) -> Result<(), Rejection> {
        if !detached.is_empty() {
            self.admit(vm, VmRequest::DetachDisk)?;
        }
        // Disk changes are normally rejected while a VM restarts from its disk replica. That
        // restart fails if one of the VM's disks was never replicated. After a failure, allow
        // detaching, so that the user can remove the missing disk.
        let may_detach = vm.status.origin == DiskOrigin::Replica && vm.has_failed();
        let changes = !attached.is_empty() || !(detached.is_empty() || may_detach);
        if vm.status.origin != DiskOrigin::Image && changes {
            return Err(conflict!("the disks of {vm} are still being copied").on("disks"));
        }
        let is_held = |name: &&Name| vm.status.detached.iter().any(|(held, _)| held == *name);
        if let Some(name) = attached.iter().find(is_held) {
            return Err(conflict!(
                "{vm} has not released its previous disk {name} yet; use another name or \
                 restart the VM"
            )
            .on("disks"));
        }
        Ok(())
    }
}

/// The host may have taken a snapshot of `vm` that it has not reported yet.
fn keep_snapshot_needs(vm: &Vm, changed: &mut Vm) {
    if vm.status.host.is_some() {
        let networks = vm.status.ports.iter().map(|port| ResourceId::Network(port.network));
        let images = vm.spec.cdroms.iter().filter_map(|drive| drive.image).map(ResourceId::Image);
        changed.status.snapshot_needs.extend(networks.chain(images));
    }
}

/// Rejects enabling Secure Boot if the VM's UEFI variable store may lack the keys, because the
/// firmware would then boot unsigned code. Returns the VM's new `has_secure_boot_keys`.
fn check_secure_boot(vm: &Vm, spec: &VmSpec) -> Result<Option<bool>, Rejection> {
    let before = vm.spec.platform();
    // The host may have created the store without having reported the start.
    let assumed = (before.uefi && !before.secure_boot).then_some(false);
    let has_keys = vm.status.has_secure_boot_keys.or(assumed);
    if has_keys == Some(false) && !before.secure_boot && spec.platform().secure_boot {
        let message = format!(
            "cannot enable Secure Boot on {vm}: its UEFI variables were created without keys; \
             set secure_boot to false or create a new VM"
        );
        return Err(Rejection::invalid("secure_boot", message));
    }
    Ok(has_keys)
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
                return Err(Rejection::invalid(&format!("disks/{at}/volume"), message));
            }
        }
    }
    if let Some((field, was, _)) = sizes.iter().find(|(_, was, is)| is < was) {
        return Err(Rejection::invalid(
            field,
            format!("a disk cannot shrink; its current size is {was}"),
        ));
    }
    match pools.iter().find(|(_, was, is)| is != was) {
        Some((field, ..)) => {
            Err(Rejection::invalid(field, "an edit cannot move a disk; use `vm migrate --pool`"))
        }
        None => Ok(()),
    }
}
