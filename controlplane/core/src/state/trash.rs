//! Queries of the trash, and the specs of the VMs that its entries can become.

use novacron_protocol::backup::catalog::BackupDisk;
use novacron_protocol::limits::TRASH_PURGES_MAX;
use novacron_protocol::storage::trash::{TrashKind, TrashUse, TrashedDisk, derived_id};
use novacron_protocol::vm::{DataDisk, DiskOrigin, Firmware, TargetState, VmSpec, VmState};
use novacron_protocol::{ByteCount, ImageId, Name, ObjectId, VcpuCount, VmId, VolumeId};
use uuid::Uuid;

use super::State;
use crate::rejection::Rejection;
use crate::resources::backup::restore::{SavedVm, adapted_spec};
use crate::resources::host::Host;
use crate::resources::trash::{Trash, TrashEntry, TrashPlace};
use crate::resources::vm::{Vm, VmKey};
use crate::store::DEFAULT_PROJECT;

impl State {
    pub fn trash(&self) -> &Trash {
        &self.trash
    }

    /// The VMs whose deletion has not ended, as the entries that they will become.
    pub fn pending_trash(&self) -> impl Iterator<Item = TrashEntry> {
        self.resources.vms.with_key(&VmKey::State(Some(VmState::Absent))).filter_map(|vm| {
            let id = vm.status.trash.filter(|id| self.trash.entry(*id).is_none())?;
            Some(self.new_trash_entry(
                id,
                TrashKind::Vm,
                (&vm.meta.project, &vm.meta.name),
                Some(vm.meta.id),
            ))
        })
    }

    pub(crate) fn new_trash_entry(
        &self,
        id: ObjectId,
        kind: TrashKind,
        (project, name): (&Name, &Name),
        vm: Option<VmId>,
    ) -> TrashEntry {
        let (project, name, since, age) =
            (project.clone(), name.clone(), self.clock, self.trash.next_age());
        let (is_purging, parts, backup) = Default::default();
        TrashEntry { id, kind, name, project, vm, since, age, is_purging, parts, backup }
    }

    /// Whether a manifest of `repository` belongs to a backup in the trash.
    pub fn is_backup_trashed(&self, repository: ObjectId, manifest: ObjectId) -> bool {
        let ids =
            [manifest, ObjectId::from_uuid(derived_id(manifest.as_uuid(), repository.as_bytes()))];
        let mut backups = ids.into_iter().filter_map(|id| self.trash.entry(id)?.backup.as_ref());
        backups.any(|backup| backup.spec.repository == repository)
    }

    /// The host that lists and purges the trash in `place`.
    pub fn trash_host(&self, place: &TrashPlace) -> Option<&Host> {
        match place {
            TrashPlace::Local(host, _) => self.host(*host),
            TrashPlace::Shared(pool) => self.pool_manager(self.pool(pool)?),
        }
    }

    /// Returns the place of `pool` if `host` has that pool and answers for its trash.
    pub(crate) fn trash_place(&self, host: &Host, pool: Option<&Name>) -> Option<TrashPlace> {
        match pool {
            Some(name) if host.status.pools.get(name)?.is_shared => {
                (self.pool(name)?.status.manager == Some(host.meta.id))
                    .then(|| TrashPlace::Shared(name.clone()))
            }
            _ => Some(TrashPlace::Local(host.meta.id, pool.cloned())),
        }
    }

    pub(super) fn desired_purges(&self, host: &Host) -> Vec<ObjectId> {
        let pools = host.status.pools.keys().map(Some).chain([None]);
        let places = pools.filter_map(|pool| self.trash_place(host, pool));
        let purging = places.flat_map(|it| self.trash.entries_in(&it)).filter(|it| it.is_purging);
        purging.map(|entry| entry.id).take(TRASH_PURGES_MAX).collect()
    }

    /// Whether `vm` has yet to get its disks from the trash. That is not so if its deletion was taken
    /// back before its host had reported an entry.
    pub(crate) fn awaits_trashed_disks(&self, vm: &Vm) -> bool {
        match vm.status.origin {
            DiskOrigin::Trash(id, TrashUse::Undelete) => {
                self.trash.entry(id).is_some() || vm.status.seen.is_none()
            }
            origin => matches!(origin, DiskOrigin::Trash(..)),
        }
    }

    /// The VM that is being made from a trash entry to which `volume` belongs.
    pub(super) fn restorer_of(&self, volume: VolumeId) -> Option<&Vm> {
        let [first, last] =
            [Uuid::nil(), Uuid::max()].map(|id| VmKey::Trash(ObjectId::from_uuid(id)));
        self.resources.vms.with_keys(first..=last).find(|vm| {
            let entry = vm.trash_source().and_then(|id| self.trash.entry(id));
            vm.status.target != TargetState::Absent
                && entry.is_some_and(|it| it.disks().any(|(_, disk)| disk.volume == Some(volume)))
        })
    }

    /// The current or last record of the VM that `entry` came from.
    pub(crate) fn trashed_vm(&self, entry: &TrashEntry) -> Option<&Vm> {
        let deleted = || {
            let deleted = self.trash.deleted_vms.get(&entry.vm?)?;
            deleted.records().find(|vm| vm.status.trash == Some(entry.id)).or(Some(&deleted.vm))
        };
        self.vm(entry.vm?).or_else(deleted).filter(|vm| vm.meta.project == entry.project)
    }

    /// The last record of a deleted VM that has an entry.
    pub(crate) fn deleted_vm(&self, id: VmId) -> Option<&Vm> {
        Some(&self.trash.deleted_vms.get(&id)?.vm)
    }

    /// Returns the id and spec with which the deleted VM of `entry` comes back, and warnings.
    ///
    /// # Errors
    /// If the entry can only be copied to a new VM.
    pub fn undeleted_spec(
        &self,
        entry: &TrashEntry,
    ) -> Result<(VmId, VmSpec, Vec<String>), Rejection> {
        let refuse =
            |cause: &str| conflict!("cannot restore {entry}: {cause}; make a copy with --copy");
        let vm =
            self.trashed_vm(entry).ok_or_else(|| refuse("the cluster has no record of its VM"))?;
        if self.vm(vm.meta.id).is_some() {
            return Err(conflict!(
                "cannot restore {entry}: {vm} exists; use --in-place, or --copy --as NAME"
            ));
        }
        // A VM that no user deleted may run in another cluster.
        if (entry.kind != TrashKind::Vm && vm.status.trash.is_none())
            || self.recovery_plan_of(vm.meta.id).is_some()
        {
            return Err(refuse("its VM may be in another cluster"));
        }
        if entry.kind != TrashKind::Vm && !vm.disk_places().all(|disk| entry.has_disk(disk)) {
            return Err(refuse("it has only some disks of its VM"));
        }
        let mut own = entry.disks().filter(|(_, disk)| disk.volume.is_none());
        if own.any(|(pool, disk)| vm.disk_places().all(|known| known != (pool, disk.name.as_ref())))
        {
            return Err(refuse("it has a disk that the cluster's record of its VM lacks"));
        }
        if let Some(image) = vm.spec.image.filter(|id| !self.has_image(&entry.project, *id)) {
            return Err(refuse(&format!(
                "its image {image} was deleted, unless you import it again"
            )));
        }
        let (mut spec, mut warnings) = (vm.spec.clone(), Vec::new());
        spec.disks.iter_mut().for_each(|disk| disk.volume = None);
        for (pool, disk) in entry.disks() {
            let Some(id) = disk.volume else { continue };
            let volume =
                self.volume_in(&entry.project, id).filter(|_| self.volume_user(id).is_none());
            let at = spec.disks.iter().position(|it| Some(&it.name) == disk.name.as_ref());
            match (at, volume) {
                (Some(at), Some((_, it))) => {
                    let disk = &mut spec.disks[at];
                    (disk.volume, disk.size, disk.pool) =
                        (Some(id), it.size.max(disk.size), it.pool.clone());
                }
                (Some(at), None) => warnings.push(left_out(&spec.disks.remove(at).name)),
                (None, None) if disk.name.is_none() => {
                    return Err(refuse("the volume with its root disk is gone or in use"));
                }
                (None, Some((host, it))) if disk.name.is_none() => {
                    let is_reachable =
                        self.is_shared_pool(pool) || entry.host() == Some(host.meta.id);
                    if it.pool.as_ref() != pool || !is_reachable || self.volume_move(id).is_some() {
                        return Err(conflict!(
                            "cannot restore {entry}: volume {} with its root disk was moved; move it back",
                            it.name
                        ));
                    }
                    spec.disk = Some(it.size).filter(|size| *size > disk.size).or(spec.disk);
                }
                (None, _) => {}
            }
        }
        for drive in &mut spec.cdroms {
            let missing = drive.image.take_if(|id| !self.has_image(&entry.project, *id));
            warnings
                .extend(missing.map(|it| format!("image {it} is missing, so a CD drive is empty")));
        }
        warnings.extend(self.drop_missing_networks(&mut spec));
        Ok((vm.meta.id, spec, warnings))
    }

    /// Returns the spec of a VM with copies of the disks of `entry`, and warnings. The caller must
    /// remove the original's identity from it.
    ///
    /// # Errors
    /// If the entry has no disk, or its VM needs a kernel image that is missing.
    pub fn copied_spec(&self, entry: &TrashEntry) -> Result<(VmSpec, Vec<String>), Rejection> {
        let (vm, mut warnings) = (self.trashed_vm(entry), Vec::new());
        let mut spec = vm.map_or_else(|| guessed_spec(entry), |vm| vm.spec.clone());
        if vm.is_none() {
            warnings.push(
                "the original's hardware is unknown; check it with `novacron vm show`".to_owned(),
            );
        }
        let (known, mut disks) = (std::mem::take(&mut spec.disks), Vec::new());
        for (pool, TrashedDisk { name, size, volume }) in entry.disks() {
            // A disk that became a volume may have grown since.
            let grown =
                volume.and_then(|id| self.volume_in(&entry.project, id)).map(|(_, it)| it.size);
            let saved = BackupDisk::new(name.clone(), grown.unwrap_or_default().max(*size));
            if volume.is_some_and(|id| self.volume_in(&entry.project, id).is_none()) {
                warnings.push(left_out(&saved.name));
                continue;
            }
            if name.is_none() && spec.image.is_some() {
                spec.root.pool = pool.cloned();
            } else {
                let new = DataDisk::new(saved.name.clone(), *size);
                let disk = known.iter().find(|it| it.name == saved.name).cloned().unwrap_or(new);
                spec.disks.push(DataDisk { pool: pool.cloned(), ..disk });
            }
            disks.push(saved);
        }
        if disks.is_empty() {
            return Err(conflict!("cannot copy {entry}: it has no disk"));
        }
        // A VM without an image boots from its first disk.
        let root = BackupDisk::new(None, ByteCount::ZERO).name;
        spec.disks.sort_by_key(|disk| {
            (
                disk.name != root,
                known.iter().position(|it| it.name == disk.name).unwrap_or(usize::MAX),
            )
        });
        let saved =
            SavedVm { spec: &spec, boot: vm.and_then(|vm| vm.status.boot.as_ref()), disks: &disks };
        let (mut spec, adaptations) =
            adapted_spec(saved, |id| self.has_image(&entry.project, id), |_| true)
                .map_err(|error| conflict!("cannot copy {entry}: {error}"))?;
        warnings.extend(adaptations.into_iter().chain(self.drop_missing_networks(&mut spec)));
        Ok((spec, warnings))
    }

    fn has_image(&self, project: &Name, id: ImageId) -> bool {
        self.image(id).is_some_and(|image| image.meta.project == *project)
    }

    /// Removes the NICs whose networks were deleted. Returns a warning for each.
    fn drop_missing_networks(&self, spec: &mut VmSpec) -> Vec<String> {
        let is_missing =
            |name: &Name| self.resources.networks.by_name(DEFAULT_PROJECT, name).is_none();
        let dropped =
            spec.networks.extract_if(.., |nic| nic.network.as_ref().is_some_and(is_missing));
        let names = dropped.filter_map(|nic| nic.network);
        names
            .map(|name| format!("network {name} was deleted, so the VM has one NIC less"))
            .collect()
    }
}

fn left_out(disk: &Name) -> String {
    format!("disk {disk} is left out, because the volume that it became is gone or in use")
}

/// Returns enough hardware to boot from the disks of `entry`, or to detach them.
fn guessed_spec(entry: &TrashEntry) -> VmSpec {
    let mut spec = VmSpec::new(VcpuCount(1), ByteCount::gib(1), None);
    for part in entry.parts.values() {
        spec.tpm = spec.tpm.or(part.firmware.tpm.then_some(true));
        if part.firmware.nvram {
            spec.firmware = Firmware::Uefi;
        }
    }
    spec
}
