//! Gives a VM the disks, firmware state and snapshots of a trash entry.

use std::{fs, iter};

use novacron_protocol::backup::catalog::ROOT_DISK;
use novacron_protocol::storage::trash::{TrashKind, TrashUse, TrashedDisk, derived_id};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Name, ObjectId, VmId};

use super::trashed::{NewEntry, is_disk, is_incomplete, keep_error};
use super::{
    DISK, FirmwareState, NVRAM, SAVED_SNAPSHOTS, SNAPSHOTS, STATE, TPM, VmFiles, data_disk_file,
    pools_in,
};
use crate::backend::{CachedImage, PoolDisk, PoolKey};
use crate::disk::progress::CopyObserver;
use crate::disk::{StorageError, StorageResult, qemu_img, require_space};
use crate::files::{self, Fsync};
use crate::hypervisor::{Hypervisor, HypervisorResult};
use crate::storage::images::ImageStore;
use crate::storage::trash::{PINNED, TrashRecord};

/// File with the id of the last entry for which the VM's folders were cleared, or that was copied.
const MARKER: &str = "from-trash";

/// The record of an entry in a pool.
type StoredPart = (Option<Name>, TrashRecord);

impl VmFiles {
    /// Takes the files of `vm` from the trash entry `id`. The VM must be off, and its images cached.
    /// Idempotent.
    ///
    /// # Errors
    /// A refusal leaves the disks of an existing VM as they were. Any other error must be retried.
    pub(crate) fn restore_from_trash(
        &self,
        vm: &DesiredVm,
        (id, mode): (ObjectId, TrashUse),
        images: &ImageStore,
        hypervisor: &dyn Hypervisor,
        observer: &dyn CopyObserver,
    ) -> HypervisorResult<()> {
        let mut parts = Vec::new();
        for pool in iter::once(None).chain(pools_in(vm).into_iter().map(Some)) {
            parts.extend(self.trash().find(pool, id)?.map(|record| (pool.cloned(), record)));
        }
        let marker = self.of(vm.id).join(MARKER);
        let is_marked = fs::read_to_string(&marker).is_ok_and(|marked| marked == id.to_string());
        let mark =
            || files::replace(&marker, id.to_string().as_bytes(), Fsync::Yes).map_err(keep_error);
        if !is_marked {
            self.set_pinned(&parts, true)?;
            let prepare = || {
                self.check_entry(vm, &parts, mode)?;
                match mode {
                    TrashUse::Copy => Ok(self.copy_entry(vm, &parts, images, observer)?),
                    TrashUse::Replace => self.release_snapshots(vm.id, hypervisor),
                    TrashUse::Undelete => Ok(()),
                }
            };
            let prepared = prepare();
            // An exchange keeps the pin through its retries, and removes it with the entry.
            if prepared.is_err() || mode == TrashUse::Copy {
                let unpinned = self.set_pinned(&parts, false);
                prepared.and(unpinned.map_err(Into::into))?;
            }
        }
        if mode == TrashUse::Copy {
            return Ok(mark()?);
        }
        let exchange = || {
            if !is_marked {
                self.make_way(vm, &parts, id, mode)?;
                self.load_trashed_state(vm.id, &parts, images, false)?;
                mark()?;
            }
            self.move_entry_in(vm, &parts, images)
        };
        Ok(exchange().map_err(|error| StorageError::Unavailable(error.to_string()))?)
    }

    /// Forbids or allows the eviction of the `parts` in shared pools. Their manager may be another
    /// host, which does not know that the entry is in use.
    fn set_pinned(&self, parts: &[StoredPart], is_pinned: bool) -> StorageResult<()> {
        let mut shared = parts.iter().filter(|(pool, _)| self.dirs.is_shared(pool.as_ref()));
        shared.try_for_each(|(pool, record)| {
            let content = is_pinned.then_some(&b"1"[..]);
            self.dirs.require(pool.as_ref())?.write_record(&record.key(PINNED), content)
        })
    }

    fn check_entry(
        &self,
        vm: &DesiredVm,
        parts: &[StoredPart],
        mode: TrashUse,
    ) -> StorageResult<()> {
        let refuse = |text: &str| Err(StorageError::Refused(text.to_owned()));
        let mut is_whole = !parts.is_empty() && parts.iter().all(|(_, it)| it.parts <= parts.len());
        for (pool, record) in parts {
            for disk in &record.part.disks {
                match self.source_of(pool.as_ref(), record, disk)? {
                    Some(stored) if is_incomplete(&stored) => {
                        return refuse(
                            "a live restore had not completed these disks; restore its backup",
                        );
                    }
                    Some(stored) if mode == TrashUse::Replace && is_on_other_image(vm, &stored) => {
                        let hint = "rebuild the VM from that image first, or restore a new VM";
                        return refuse(&format!("{}; {hint}", qemu_img::OTHER_IMAGE));
                    }
                    stored => is_whole &= stored.is_some(),
                }
            }
        }
        // A VM that was deleted finds out by itself that its disks are missing.
        match mode {
            TrashUse::Replace if !is_whole => refuse("the entry is no longer complete"),
            TrashUse::Copy if parts.is_empty() => refuse("the entry is no longer in the trash"),
            _ => Ok(()),
        }
    }

    /// Finds `disk` in its entry, or the volume that it became.
    fn source_of(
        &self,
        pool: Option<&Name>,
        record: &TrashRecord,
        disk: &TrashedDisk,
    ) -> StorageResult<Option<PoolDisk>> {
        if let Some(volume) = disk.volume {
            return Ok(self.volumes.find_in(pool, volume)?.map(|(_, stored)| stored));
        }
        let file = disk.name.as_ref().map_or_else(|| DISK.to_owned(), data_disk_file);
        let stored = self.dirs.disk(pool, record.key(&file))?;
        Ok(stored.exists()?.then_some(stored))
    }

    /// Moves the files of `vm` whose places the entry takes to a new entry.
    fn make_way(
        &self,
        vm: &DesiredVm,
        parts: &[StoredPart],
        id: ObjectId,
        mode: TrashUse,
    ) -> StorageResult<()> {
        let id = ObjectId::from_uuid(derived_id(id.as_uuid(), MARKER.as_bytes()));
        let mut entry = NewEntry::of(vm, id, TrashKind::ReplacedDisks);
        // An exchange frees no space, so it must not expose more data to eviction than before.
        entry.part.is_kept = mode == TrashUse::Undelete
            || parts.iter().any(|(_, record)| record.part.is_kept)
            || vm.spec.disks.iter().any(|disk| disk.volume.is_some());
        for (pool, record) in parts {
            let files = record.files(&*self.dirs.require(pool.as_ref())?)?;
            let mut names =
                Vec::from_iter(files.iter().map(String::as_str).filter(|it| *it != STATE));
            if pool.is_none() && mode == TrashUse::Replace {
                names.extend([SAVED_SNAPSHOTS, SNAPSHOTS]);
            }
            self.add_existing(&mut entry, (vm.id, pool.as_ref()), &names)?;
        }
        if entry.files.is_empty() { Ok(()) } else { self.store_entry(&entry) }
    }

    /// Takes the state from a shared pool, if the VM was on another host.
    fn load_trashed_state(
        &self,
        vm: VmId,
        parts: &[StoredPart],
        images: &ImageStore,
        is_copy: bool,
    ) -> StorageResult<()> {
        for (pool, record) in parts.iter().take_while(|(pool, _)| pool.is_some()) {
            if let Some(bytes) =
                self.dirs.require(pool.as_ref())?.read_record(&record.key(STATE))?
            {
                return self.install_trashed_state(vm, &bytes, images, is_copy);
            }
        }
        Ok(())
    }

    fn move_entry_in(
        &self,
        vm: &DesiredVm,
        parts: &[StoredPart],
        images: &ImageStore,
    ) -> StorageResult<()> {
        for (pool, record) in parts {
            self.keep_images(vm.id, record.bases.clone()).map_err(keep_error)?;
            self.trash().take(pool.as_ref(), record.part.id, |backend, record| {
                for file in record.files(backend)?.iter().filter(|it| pool.is_none() || is_disk(it))
                {
                    backend.rename(&record.key(file), &PoolKey::new(vm.id, file))?;
                }
                let mut disks = record.part.disks.iter();
                disks.try_for_each(|disk| self.reconnect(vm, pool.as_ref(), record, disk, images))
            })?;
        }
        let tpm = self.of(vm.id).join(TPM);
        if tpm.exists() {
            self.move_tpm_in(vm.id, &tpm).map_err(keep_error)?;
        }
        self.rename_in_snapshots(vm.id, vm.domain_name()).map_err(keep_error)?;
        self.mark_state_changed(vm.id)
    }

    /// Attaches the volume that `disk` became, and points a root disk at its image.
    fn reconnect(
        &self,
        vm: &DesiredVm,
        pool: Option<&Name>,
        record: &TrashRecord,
        disk: &TrashedDisk,
        images: &ImageStore,
    ) -> StorageResult<()> {
        let to = self.disk(vm.id, disk.name.as_ref(), pool)?;
        let is_wanted =
            disk.name.as_ref().is_none_or(|name| vm.spec.disks.iter().any(|it| it.name == *name));
        if let Some(volume) = disk.volume.filter(|_| is_wanted)
            && self.source_of(pool, record, disk)?.is_some()
        {
            self.volumes.attach(volume, &to)?;
        }
        let needs_base = is_overlay(&to, record) || (record.snapshots_need_base && to.exists()?);
        match base_of(vm, images).filter(|_| !is_on_other_image(vm, &to)) {
            Some(base) if disk.name.is_none() && needs_base => {
                // A corrupt disk shows at the VM's start, and must not hold up its other files.
                let is_corrupt = || to.location().file().is_some_and(qemu_img::is_corrupt);
                to.backend
                    .rebase(&to.key, &base)
                    .or_else(|error| is_corrupt().then_some(()).ok_or(error))
            }
            _ => Ok(()),
        }
    }

    fn copy_entry(
        &self,
        vm: &DesiredVm,
        parts: &[StoredPart],
        images: &ImageStore,
        observer: &dyn CopyObserver,
    ) -> StorageResult<()> {
        for to in self.disks(vm)? {
            // Without its image, a root disk becomes the data disk `root`.
            let is_source = |disk: &&TrashedDisk| {
                disk.name == to.name
                    || (disk.name.is_none()
                        && vm.boot.is_none()
                        && to.name_or_root().as_str() == ROOT_DISK)
            };
            let mut records = parts.iter().filter(|(pool, _)| *pool == to.pool);
            let found =
                records.find_map(|(_, it)| Some((it, it.part.disks.iter().find(is_source)?)));
            let gone = || {
                StorageError::Refused(format!(
                    "disk {} is no longer in the trash",
                    to.name_or_root()
                ))
            };
            let Some((record, disk)) = found else {
                // An entry with only data disks gets a new root disk from the image.
                if to.name.is_none() { continue } else { return Err(gone()) }
            };
            let from = self.source_of(to.pool.as_ref(), record, disk)?.ok_or_else(gone)?;
            let needs_base = disk.name.is_none() && is_overlay(&from, record);
            // The copy of a disk from before a rebuild gets the data of that disk's own image.
            let base = base_of(vm, images).filter(|_| needs_base && !is_on_other_image(vm, &from));
            if let Some((image, path)) = &base {
                qemu_img::set_backing_file(from.location().require_file()?, image, path)?;
            } else if needs_base
                && (record.part.kind == TrashKind::Replica || from.backend.is_shared())
            {
                // The backing file of a replica is a path that another host has chosen.
                let text = "the root disk is unreadable without the VM's image; import that again";
                return Err(StorageError::Refused(text.to_owned()));
            }
            to.check_room_for(&from)?;
            if let Some(dir) = to.backend.dir().filter(|_| !record.part.is_kept) {
                // The trash counts as free space, but this entry cannot be evicted now.
                require_space(dir, from.occupied() + record.part.size)?;
            }
            to.backend.import(&to.key, &from.location(), base.as_ref(), observer)?;
        }
        let Some((None, record)) = parts.first() else {
            return self.load_trashed_state(vm.id, parts, images, true);
        };
        let read = |file| self.dirs.require(None)?.read_record(&record.key(file));
        self.set_firmware(vm.id, &FirmwareState { nvram: read(NVRAM)?, tpm: read(TPM)? })
            .map_err(keep_error)
    }
}

/// Whether the root disk `root` of an entry lacks the data of its image. That of a replica always does.
fn is_overlay(root: &PoolDisk, record: &TrashRecord) -> bool {
    let has_backing = root.location().file().and_then(|it| qemu_img::has_backing_file(it).ok());
    has_backing.is_some_and(|has| has || record.part.kind == TrashKind::Replica)
}

fn is_on_other_image(vm: &DesiredVm, disk: &PoolDisk) -> bool {
    let location = disk.location();
    (location.file().zip(vm.boot_disk()))
        .is_some_and(|(it, image)| qemu_img::is_on_other_image(it, image))
}

fn base_of(vm: &DesiredVm, images: &ImageStore) -> Option<CachedImage> {
    vm.boot_disk().map(|image| (image.clone(), images.path(image.digest)))
}
