//! Validation of volume attachments, moves between pools, and auditing of volume changes.
//!
//! Hosts own their volumes and list them in their inventory. A VM attaches a volume by naming it in
//! its spec.

use novacron_protocol::identity::project::QuotaUsage;
use novacron_protocol::limits::{DISKS_MAX, OPERATIONS_OPEN_MAX, VOLUMES_PER_HOST_MAX};
use novacron_protocol::scheduling::cloud::Capability;
use novacron_protocol::vm::{DataDisk, VmSpec};
use novacron_protocol::{ByteCount, HostId, Name, OperationId, VolumeId};

use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::rejection::check_limit;
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::operation::{
    OperationKind, OperationSpec, OperationStatus, OperationSubject, VolumeMove,
};
use crate::resources::vm::Vm;

impl Transaction<'_> {
    /// Checks that each volume that `spec` newly attaches exists, is shared or on the VM's `host`,
    /// and is not claimed by another VM.
    pub(crate) fn check_volumes(
        &self,
        vm: &Vm,
        spec: &VmSpec,
        before: &[DataDisk],
        host: Option<HostId>,
    ) -> Result<(), Rejection> {
        for (at, disk) in spec.disks.iter().enumerate() {
            let is_new = !before.iter().any(|known| known.name == disk.name);
            let Some(wanted) = disk.volume.filter(|_| is_new) else { continue };
            let reject =
                |field, message| Err(Rejection::invalid(&format!("disks/{at}/{field}"), message));
            let Some((volume_host, volume)) = self.volume_in(&vm.meta.project, wanted) else {
                return reject("volume", format!("there is no volume {wanted}"));
            };
            let name = &volume.name;
            self.check_not_backing_up(wanted)?;
            if volume_host.status.deleted.contains(&wanted) {
                return reject("volume", format!("volume {name} is being deleted"));
            }
            if self.volume_move(wanted).is_some() {
                return reject("volume", format!("volume {name} is moving to another pool"));
            }
            if let Some(user) = self.volume_user(wanted).filter(|user| user.meta.id != vm.meta.id) {
                return reject("volume", format!("{user} has claimed volume {name}"));
            }
            let is_local = !self.is_shared_pool(volume.pool.as_ref());
            if is_local && host.is_some_and(|host| host != volume_host.meta.id) {
                let (there, here) = (&volume_host.meta.name, self.host_name(host));
                let message =
                    format!("volume {name} is on host {there}, but the VM is on host {here}");
                return reject("volume", message);
            }
            if disk.pool != volume.pool {
                let pool =
                    volume.pool.as_ref().map_or("no pool".to_owned(), |it| format!("pool {it}"));
                return reject("pool", format!("volume {name} is in {pool}"));
            }
            // The host may be growing the volume. Once attached, only the disk's size is charged.
            let project = self.require_project(&vm.meta.project)?;
            let size = self.volume_sizes(project).get(&wanted).copied().unwrap_or(volume.size);
            if disk.size < size {
                return reject(
                    "size",
                    format!("a disk cannot shrink; the size of volume {name} is {size}"),
                );
            }
        }
        Ok(())
    }

    /// Returns the total size of the disks `names` that `vm` may have on its host, and how much of
    /// that the host still lists as volumes.
    pub(crate) fn detached_sizes(&self, vm: &Vm, names: &[Name]) -> (ByteCount, ByteCount) {
        let Some(host) = self.host_of(vm) else { return (ByteCount::ZERO, ByteCount::ZERO) };
        let disks = || vm.spec.disks.iter().filter(|disk| names.contains(&disk.name));
        let listed =
            disks().filter_map(|disk| self.volume_from(host, disk.volume?)).map(|it| it.size).sum();
        (disks().map(|disk| disk.size).sum(), listed)
    }

    /// Checks that the host of `vm` can list `added` more volumes, if the VM's project has a disk
    /// quota. Volumes that do not fit in the inventory would not count towards it.
    pub(crate) fn check_volume_count(&self, vm: &Vm, added: usize) -> Result<(), Rejection> {
        let project = self.project(vm.meta.project.as_str());
        let project = project.filter(|it| added > 0 && it.spec.quota.limits_volumes());
        let Some((project, host)) = project.zip(self.host_of(vm)) else { return Ok(()) };
        if !self.is_from_0_2 && vm.status.seen.as_ref().is_some_and(|seen| seen.snapshots > 0) {
            return Err(conflict!(
                "cannot keep the disks of {vm} as volumes: its snapshots would stay in them, outside the quota; delete them first"
            ));
        }
        // The volumes of a shared pool must fit in the inventory of its manager.
        let pools = vm.disk_pools().filter_map(|(pool, _)| self.pool(pool?));
        let shared = pools.filter_map(|pool| {
            let removals = pool.status.removals.values().filter(|it| it.kept > ByteCount::ZERO);
            let unlisted = pool.status.announced.len() + removals.count() * (DISKS_MAX + 1);
            Some((self.pool_manager(pool)?, unlisted))
        });
        let counts = shared.chain([(host, 0)]).map(|(host, unlisted)| {
            host.status.inventory.as_ref().map_or(0, |it| it.volumes.len()) + unlisted
        });
        let listed = counts.max().unwrap_or(0);
        let pending = self.vms_on(host.meta.id).map(|other| {
            let kept = if other.status.keeps_disks { other.spec.disks.len() + 1 } else { 0 };
            kept + other.status.detached.len()
        });
        if listed + pending.sum::<usize>() + added > VOLUMES_PER_HOST_MAX {
            return Err(conflict!(
                "cannot keep the disks of {vm} as volumes: {host} has too many; delete some first"
            ));
        }
        self.check_volume_share(project, host, added)?;
        let added = QuotaUsage { objects: added as u32, ..QuotaUsage::default() };
        self.check_room_for(&vm.meta.project, added, &"the volume")
    }

    /// Starts the operation in which `host` moves a detached volume. The leader calls the host.
    pub(crate) fn move_volume(
        &mut self,
        id: VolumeId,
        host: HostId,
        to: Option<&Name>,
    ) -> ApplyResult {
        let (project, subject) = (self.target_project(), OperationSubject::Volume(id));
        let (owner, volume) =
            self.volume_in(&project, id).ok_or_else(|| conflict!("there is no volume {id}"))?;
        let (name, from, copier) = (&volume.name, volume.pool.clone(), self.require_host(host)?);
        copier.require_capability(Capability::Volumes)?;
        let refuse = |cause: String| Err(conflict!("cannot move volume {name}: {cause}"));
        match self.volume_move(id) {
            Some(moving)
                if moving.to.as_ref() == to
                    && moving.cancelled_by.is_none()
                    && (moving.host == host || self.is_shared_pool(to)) =>
            {
                return Ok(Outcome::Done);
            }
            Some(_) => return refuse("another move of it has not ended".to_owned()),
            None => {}
        }
        if host != owner.meta.id && !self.is_shared_pool(from.as_ref()) {
            return refuse(format!("it is on {owner}; move it to a shared pool first"));
        }
        if self.must_encrypt(project.as_str(), copier) && !copier.can_encrypt(to) {
            return refuse("it must stay encrypted, which that pool cannot do".to_owned());
        }
        self.check_not_backing_up(id)?;
        if let Some(vm) = self.volume_user(id) {
            return refuse(format!("{vm} has claimed it"));
        }
        if owner.status.deleted.contains(&id) {
            return refuse("it is being deleted".to_owned());
        }
        self.check_volume_host(copier, to, &project)?;
        to.map_or(Ok(()), |pool| self.check_pool_space(&project, pool, volume.size))?;
        if let Some(pool) = from.iter().chain(to).find(|pool| !copier.can_use_pool(pool)) {
            return refuse(format!("{copier} cannot use pool {pool}"));
        }
        if !copier.is_connected() {
            return refuse(format!("{copier} is {}", copier.status.connectivity));
        }
        check_limit(self.open_operations().count(), OPERATIONS_OPEN_MAX, "open operations")?;
        let place = to.map_or_else(|| copier.to_string(), |pool| format!("pool {pool}"));
        let message = format!("move of volume {name} to {place} requested");
        self.emit_in(Some(project), EventKind::VolumeChanged, ResourceId::Host(host), message);
        // An earlier move that is still open has arrived.
        self.end_operation_on(subject, OperationStatus::Done);
        let moving = VolumeMove { host, from, to: to.cloned(), cancelled_by: None };
        if let Some(operation) = self.begin_procedure(OperationKind::MoveVolume, subject) {
            self.modify::<OperationSpec, _>(operation, |_, status| {
                status.volume_move = Some(Box::new(moving));
            });
        }
        Ok(Outcome::Done)
    }

    pub(crate) fn cancel_volume_move(&mut self, operation: OperationId) {
        let actor = self.actor.clone();
        self.modify::<OperationSpec, _>(operation, |_, status| {
            status.volume_move.as_mut().map(|moving| moving.cancelled_by = Some(actor))
        });
    }

    /// A copy that finished before the host learned of a cancellation counts as done.
    pub(crate) fn end_volume_move(&mut self, id: OperationId, failure: Option<&String>) -> Outcome {
        if let Some(moving) = self.operation(id).and_then(|open| open.status.volume_move.as_ref()) {
            let status = match (failure, &moving.cancelled_by) {
                (Some(_), Some(actor)) => {
                    OperationStatus::Cancelled { reason: format!("cancelled by {actor}") }
                }
                _ => OperationStatus::of(failure.cloned()),
            };
            if status == OperationStatus::Done && moving.cancelled_by.is_some() {
                let warning = Some(
                    "the volume had moved before its host learned of the cancellation".to_owned(),
                );
                self.modify::<OperationSpec, _>(id, |_, progress| progress.warning = warning);
            }
            self.end_operation(id, status);
        }
        Outcome::Done
    }

    pub(crate) fn record_volume(
        &mut self,
        id: HostId,
        description: &str,
        deleted: Option<VolumeId>,
        reserved: Option<(VolumeId, ByteCount)>,
    ) -> ApplyResult {
        let project = self.target_project();
        self.require_host(id)?.require_capability(Capability::Volumes)?;
        let changed = deleted.or(reserved.map(|(volume, _)| volume));
        changed.map_or(Ok(()), |volume| self.check_not_backing_up(volume))?;
        if changed.is_some_and(|volume| self.volume_move(volume).is_some()) {
            return Err(conflict!(
                "the volume is moving to another pool; wait, or cancel that operation"
            ));
        }
        if let Some((volume, size)) = reserved {
            self.reserve_volume(&project, id, volume, size)?;
        }
        if let Some(volume) = deleted {
            if let Some(user) = self.volume_user(volume) {
                let name = self.volume(volume).map_or("", |(_, volume)| volume.name.as_str());
                let message = format!("{user} has claimed volume {name}");
                return Err(conflict!("{message}; detach it first"));
            }
            let host = self.require_host(id)?;
            if self.volume_from(host, volume).is_some() && !host.status.deleted.contains(&volume) {
                self.update_host(id, |status| status.deleted.push(volume));
            }
            self.forget_announced(volume);
        }
        self.emit_in(Some(project), EventKind::VolumeChanged, ResourceId::Host(id), description);
        Ok(Outcome::Done)
    }
}
