//! Moves a VM's files to the trash.

use std::collections::BTreeSet;
use std::path::Path;

use novacron_protocol::storage::replica::ReplicaFile;
use novacron_protocol::storage::trash::{TrashKind, TrashPart, TrashedDisk, derived_id};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Name, ObjectId, VmId, VolumeId};

use super::metadata::read_bases;
use super::replicas::{REPLICAS, file_name};
use super::{DISK, NVRAM, TPM, VmFiles, data_disk_name};
use crate::backend::{PoolDisk, PoolKey};
use crate::disk::{StorageError, StorageResult, qemu_img};
use crate::files;
use crate::storage::trash::TrashRecord;

/// A trash entry that is being put together.
pub(super) struct NewEntry {
    /// What all its parts have in common.
    pub(super) part: TrashPart,
    /// Each file with the name that it has in a VM's folder.
    pub(super) files: Vec<(PoolDisk, String)>,
    /// The disks that become volumes, and that a restore attaches again.
    pub(super) volumes: Vec<PoolDisk>,
}

impl NewEntry {
    pub(super) fn new(part: TrashPart) -> Self {
        Self { part, files: Vec::new(), volumes: Vec::new() }
    }

    pub(super) fn of(vm: &DesiredVm, id: ObjectId, kind: TrashKind) -> Self {
        let (name, project) = (Some(vm.name.clone()), vm.project.clone());
        let disk_ids = vm.disk_ids.clone();
        Self::new(TrashPart {
            vm: Some(vm.id),
            name,
            project,
            disk_ids,
            ..TrashPart::new(id, kind)
        })
    }

    /// Adds a file under its current name.
    pub(super) fn add(&mut self, file: PoolDisk) {
        let name = file.key.file.clone();
        self.files.push((file, name));
    }

    fn pools(&self) -> BTreeSet<Option<&Name>> {
        let files = self.files.iter().map(|(file, _)| file).chain(&self.volumes);
        files.map(|file| file.pool.as_ref()).chain([None]).collect()
    }

    fn volume_id(&self, disk: &PoolDisk) -> VolumeId {
        VolumeId::from_uuid(derived_id(self.part.id.as_uuid(), disk.key.file.as_bytes()))
    }
}

impl VmFiles {
    /// Stores all parts of `entry`. There is always one in the default directory, because that
    /// protects the images. Idempotent.
    pub(super) fn store_entry(&self, entry: &NewEntry) -> StorageResult<()> {
        entry.pools().into_iter().try_for_each(|pool| self.store_part(entry, pool).map(drop))
    }

    /// Stores the part of `entry` that is in `pool`. Returns its record, unless the pool was full.
    pub(super) fn store_part(
        &self,
        entry: &NewEntry,
        pool: Option<&Name>,
    ) -> StorageResult<Option<TrashRecord>> {
        let mut record = TrashRecord::new(entry.part.clone());
        record.parts = entry.pools().len();
        let describe = |disk: &PoolDisk, file: &str, volume| TrashedDisk {
            name: data_disk_name(file),
            size: self.volumes.size_of(disk),
            volume,
        };
        let mut files = entry.files.clone();
        files.retain(|(file, _)| file.pool.as_ref() == pool);
        for (file, name) in &files {
            record.part.disks.extend(is_disk(name).then(|| describe(file, name, None)));
            record.part.firmware.nvram |= name == NVRAM;
            record.part.firmware.tpm |= name == TPM;
        }
        let volumes = || entry.volumes.iter().filter(|disk| disk.pool.as_ref() == pool);
        for disk in volumes() {
            record.part.disks.push(describe(disk, &disk.key.file, Some(entry.volume_id(disk))));
            if let Some(root) = disk.location().file().filter(|_| disk.name.is_none()) {
                record.snapshots_need_base = qemu_img::snapshot_base(root)?.is_some();
            }
        }
        if let Some(vm) = entry.part.vm.filter(|_| pool.is_none()) {
            record.bases = read_bases(&self.of(vm)).map_err(keep_error)?;
        }
        let stored = self.trash().put(pool, record, &files)?;
        volumes().try_for_each(|disk| self.make_volume(entry, disk))?;
        Ok(stored)
    }

    /// Turns `disk` into a volume that needs no image.
    pub(super) fn make_volume(&self, entry: &NewEntry, disk: &PoolDisk) -> StorageResult<()> {
        if disk.name.is_none() {
            disk.backend.flatten(&disk.key)?;
        }
        let (TrashPart { name: owner, project, .. }, name) = (&entry.part, disk.name_or_root());
        let names = (owner.as_ref().unwrap_or(&name), name.as_str());
        self.volumes.detach_as(entry.volume_id(disk), disk, project.as_ref(), names)
    }

    /// Adds the files with `names` to `entry`, as far as the VM's folder in `pool` has them.
    pub(super) fn add_existing(
        &self,
        entry: &mut NewEntry,
        (vm, pool): (VmId, Option<&Name>),
        names: &[&str],
    ) -> StorageResult<()> {
        if names.contains(&TPM) {
            self.move_tpm_out(vm, &self.of(vm).join(TPM)).map_err(keep_error)?;
        }
        for file in self.dirs.require(pool)?.list(&vm.to_string())? {
            if names.contains(&file.as_str()) {
                entry.add(self.dirs.disk(pool, PoolKey::new(vm, file))?);
            }
        }
        Ok(())
    }

    /// Moves the `stored` files of a replica to the trash, as far as they exist. Each comes with its
    /// file name.
    pub(crate) fn trash_replica(
        &self,
        vm: VmId,
        part: TrashPart,
        stored: impl Iterator<Item = (ReplicaFile, String)>,
    ) -> StorageResult<()> {
        let mut entry = NewEntry::new(TrashPart { vm: Some(vm), ..part });
        for (file, name) in stored {
            let disk = self
                .dirs
                .disk(file.pool.as_ref(), PoolKey::new(format!("{REPLICAS}/{vm}"), name))?;
            if disk.exists()? {
                disk.location().file().into_iter().for_each(files::restrict_access);
                entry.files.push((disk, file_name(&file.role)));
            }
        }
        if entry.files.is_empty() { Ok(()) } else { self.store_entry(&entry) }
    }
}

pub(super) fn is_disk(file: &str) -> bool {
    file == DISK || data_disk_name(file).is_some()
}

/// Whether a live restore had not finished copying the backup into `disk`.
pub(super) fn is_incomplete(disk: &PoolDisk) -> bool {
    let is_on_export = |file: &Path| !file.is_symlink() && qemu_img::is_backed_by_nbd(file);
    disk.location().file().is_some_and(is_on_export)
}

pub(super) fn keep_error(error: impl std::error::Error) -> StorageError {
    StorageError::Refused(format!("cannot move the VM's files: {error}"))
}
