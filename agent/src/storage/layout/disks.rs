//! Finds, creates, clones and detaches a VM's disks, in pools of any backend.

use std::path::{Path, PathBuf};

use novacron_agent_core::disks;
use novacron_protocol::vm::{DataDisk, DiskOrigin};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{ByteCount, Name, VmId};

use super::{DISK, VmFiles, data_disk_file, data_disk_name, disk, is_incoming, pools_in};
use crate::backend::{CachedImage, PoolDisk, PoolKey};
use crate::disk::{StorageError, StorageResult, qemu_img};
use crate::storage::images::ImageStore;

/// The most by which a migration source can make a disk larger than its spec says.
const ROUNDING_MAX: ByteCount = ByteCount::gib(1);

/// Source and destination of one disk copy.
#[derive(Debug, Clone)]
pub(crate) struct CopyPlan {
    pub(crate) from: PoolDisk,
    pub(crate) to: PoolDisk,
    /// The backing image that both disks share.
    pub(crate) base: Option<CachedImage>,
}

impl CopyPlan {
    /// Plans a copy of a disk of `vm`. QEMU does not know the parent of a native disk, so it is
    /// copied in full.
    pub(super) fn new(vm: &DesiredVm, images: &ImageStore, from: PoolDisk, to: PoolDisk) -> Self {
        let image =
            vm.boot_disk().filter(|_| from.name.is_none() && from.location().file().is_some());
        Self { from, to, base: image.map(|image| (image.clone(), images.path(image.digest))) }
    }

    /// Creates the destination without data, with the virtual size of the source.
    pub(crate) fn make_empty(&self) -> StorageResult<()> {
        let missing =
            || StorageError::Unavailable(format!("disk {} is missing", self.from.location()));
        let size = self.from.size()?.ok_or_else(missing)?;
        self.to.backend.create(&self.to.key, self.base.as_ref(), size)
    }
}

impl VmFiles {
    /// Returns the place in `pool` of the data disk `name`, or of the root disk for `None`.
    ///
    /// # Errors
    /// If the pool is unknown or unavailable.
    pub fn disk(
        &self,
        vm: VmId,
        name: Option<&Name>,
        pool: Option<&Name>,
    ) -> StorageResult<PoolDisk> {
        let key = PoolKey::new(vm, name.map_or_else(|| DISK.to_owned(), data_disk_file));
        let backend = self.backend_of(vm, pool)?;
        Ok(PoolDisk { name: name.cloned(), pool: pool.cloned(), backend, key })
    }

    /// Lists the disks in the spec of `vm`, beginning with the root disk.
    ///
    /// # Errors
    /// If one of their pools is unknown or unavailable.
    pub fn disks(&self, vm: &DesiredVm) -> StorageResult<Vec<PoolDisk>> {
        self.check_not_moved(vm)?;
        let root = vm.boot_disk().map(|_| self.disk(vm.id, None, vm.spec.root.pool.as_ref()));
        let data = vm.spec.disks.iter().map(|data| self.data_disk(vm.id, data));
        root.into_iter().chain(data).collect()
    }

    pub(super) fn data_disk(&self, vm: VmId, data: &DataDisk) -> StorageResult<PoolDisk> {
        self.disk(vm, Some(&data.name), data.pool.as_ref())
    }

    /// Lists the data disks of `vm` that exist in `pool`.
    pub(super) fn data_disks_in(
        &self,
        vm: VmId,
        pool: Option<&Name>,
    ) -> StorageResult<Vec<PoolDisk>> {
        let root = self.disk(vm, None, pool)?;
        let named = |file: String| {
            let name = Some(data_disk_name(&file)?);
            Some(PoolDisk { name, key: PoolKey::new(vm, file), ..root.clone() })
        };
        Ok(root.backend.list(&root.key.folder)?.into_iter().filter_map(named).collect())
    }

    /// Lists the data disks of `vm` that exist in any of `pools`.
    pub(super) fn data_disks(
        &self,
        vm: VmId,
        pools: &[Option<Name>],
    ) -> StorageResult<Vec<PoolDisk>> {
        let lists = pools.iter().map(|pool| self.data_disks_in(vm, pool.as_ref()));
        Ok(lists.collect::<StorageResult<Vec<_>>>()?.concat())
    }

    /// Creates the root disk as a thin clone of `base`, or grows the existing one.
    pub(super) fn make_root_disk(&self, vm: &DesiredVm, base: &CachedImage) -> StorageResult<()> {
        let root = self.disk(vm.id, None, vm.spec.root.pool.as_ref())?;
        // The lookup also makes a file that another host has created visible to QEMU.
        let exists = root.exists()?;
        if is_incoming(vm) && (root.backend.is_shared() || vm.migrates_to_replica) {
            return Ok(());
        }
        if exists {
            // The control plane may never have heard of a rebuild, as after the loss of a host.
            // Everything that copies the disk assumes that it has this image or none.
            if root.location().file().is_some_and(|it| qemu_img::is_on_other_image(it, &base.0)) {
                root.backend.flatten(&root.key)?;
            }
            return vm.spec.disk.map_or(Ok(()), |size| root.backend.grow(&root.key, size));
        }
        self.check_not_lost(vm, &root)?;
        root.create_for_guest(Some(base), vm.spec.disk.unwrap_or(base.0.virtual_size))
    }

    /// Creates a data disk as a copy of the image file `content`, unless the disk exists.
    pub(super) fn fill_data_disk(
        &self,
        vm: &DesiredVm,
        data: &DataDisk,
        content: PathBuf,
    ) -> StorageResult<()> {
        let stored = self.data_disk(vm.id, data)?;
        if stored.exists()? || is_link(&stored) {
            return Ok(());
        }
        self.check_not_lost(vm, &stored)?;
        stored.backend.import(&stored.key, &content.into(), None, &|| false)
    }

    /// Creates the missing data disks of `vm`. Does not modify existing disks, because the guest
    /// may have them open.
    ///
    /// # Errors
    /// If a pool or volume is unavailable, or a disk cannot be created.
    pub fn make_new_disks(&self, vm: &DesiredVm) -> StorageResult<()> {
        self.register_pools(vm)?;
        for data in &vm.spec.disks {
            if !self.data_disk(vm.id, data)?.exists()? {
                self.make_data_disk(vm, data)?;
            }
        }
        Ok(())
    }

    /// Grows the data disks that no guest has open to the size in the spec. A disk that is detached
    /// before the next start would otherwise keep its old size.
    ///
    /// # Errors
    /// If a pool is unavailable, or a disk cannot be resized.
    pub fn grow_closed_disks(&self, vm: &DesiredVm) -> StorageResult<()> {
        for data in &vm.spec.disks {
            let stored = self.data_disk(vm.id, data)?;
            if !stored.exists()? || stored.backend.is_open(&stored.key) {
                continue;
            }
            match stored.backend.grow(&stored.key, data.size) {
                // The next start explains how to resize a file outside NovaCron's storage.
                Err(_) if is_link(&stored) => {}
                grown => grown?,
            }
        }
        Ok(())
    }

    /// Lists the local disks of `vm` that are larger than its spec says, with their sizes. A pool that
    /// they are or were in has rounded them up.
    pub(crate) fn oversized_disks(
        &self,
        vm: &DesiredVm,
    ) -> StorageResult<Vec<(Option<Name>, ByteCount)>> {
        let mut sizes = Vec::new();
        for stored in
            self.disks(vm)?.into_iter().filter(|it| !it.backend.is_shared() && !is_link(it))
        {
            let size = stored
                .size()?
                .filter(|size| *size > wanted_size(vm, &stored).round_up(ByteCount::SECTOR));
            sizes.extend(size.map(|size| (stored.name, size)));
        }
        Ok(sizes)
    }

    /// Grows the empty disks of an incoming VM to the `sizes` of [`Self::oversized_disks`] on its source.
    pub(crate) fn grow_to_rounded_sizes(
        &self,
        vm: &DesiredVm,
        sizes: &[(Option<Name>, ByteCount)],
    ) -> StorageResult<()> {
        for stored in self.disks(vm)?.into_iter().filter(|it| !it.backend.is_shared()) {
            let Some((_, size)) = sizes.iter().find(|(name, _)| *name == stored.name) else {
                continue;
            };
            if *size > wanted_size(vm, &stored) + ROUNDING_MAX {
                let text = format!(
                    "disk {} has {size}, which is more than its spec says",
                    stored.name_or_root()
                );
                return Err(StorageError::Refused(text));
            }
            stored.backend.grow(&stored.key, *size)?;
        }
        Ok(())
    }

    /// Fails for good if the VM once had the disk `missing`.
    pub(super) fn check_not_lost(&self, vm: &DesiredVm, missing: &PoolDisk) -> StorageResult<()> {
        if self.is_lost(vm, missing)? { Err(lost_disk(missing)) } else { Ok(()) }
    }

    fn is_lost(&self, vm: &DesiredVm, missing: &PoolDisk) -> StorageResult<bool> {
        Ok(disks::is_lost(vm, missing.name.is_none(), self.had_disk(vm.id, missing)?))
    }

    /// Fails if any disk that the VM once had is missing.
    pub(crate) fn check_no_disk_lost(&self, vm: &DesiredVm) -> StorageResult<()> {
        self.missing_disks(vm)?
            .first()
            .map_or_else(|| self.check_tpm_not_lost(vm), |first| Err(lost_disk(first)))
    }

    /// Lists the disks that the VM once had, and that their available pools no longer hold.
    pub(crate) fn missing_disks(&self, vm: &DesiredVm) -> StorageResult<Vec<PoolDisk>> {
        self.register_pools(vm)?;
        let mut missing = Vec::new();
        for stored in self.disks(vm)? {
            // The target of a link may be on a file system that is not mounted yet.
            if stored.exists()? || is_link(&stored) || !self.is_lost(vm, &stored)? {
                continue;
            }
            let data = vm.spec.disks.iter().find(|data| is_stored_as(data, &stored));
            if !data.map_or(Ok(false), |data| self.has_volume_for(data))? {
                missing.push(stored);
            }
        }
        Ok(missing)
    }

    /// Whether `data` names a volume that has yet to be attached.
    fn has_volume_for(&self, data: &DataDisk) -> StorageResult<bool> {
        let Some(volume) = data.volume else { return Ok(false) };
        Ok(self.volumes.find_in(data.pool.as_ref(), volume)?.is_some())
    }

    /// Whether this host has a record that the disk `stored` of `vm` existed.
    fn had_disk(&self, vm: VmId, stored: &PoolDisk) -> StorageResult<bool> {
        match &stored.name {
            None => Ok(self.was_resident(vm)),
            Some(name) => self.had_data_disk(vm, name).map_err(disk),
        }
    }

    /// Ensures that a data disk exists, by attaching its volume or creating it empty.
    pub(super) fn make_data_disk(&self, vm: &DesiredVm, data: &DataDisk) -> StorageResult<()> {
        let stored = self.data_disk(vm.id, data)?;
        let exists = stored.exists()?;
        if is_incoming(vm) && (stored.backend.is_shared() || vm.migrates_to_replica) {
            return Ok(());
        }
        if !exists && is_link(&stored) {
            // The symlink points to a disk outside NovaCron's storage, whose file system may not be
            // mounted yet. Return a retryable error.
            let text = format!("disk {} is missing: {}", data.name, stored.location().resolve().0);
            return Err(StorageError::Unavailable(text));
        }
        // A migration brings the data of an attached volume, and needs an empty disk to write to.
        match data.volume.filter(|_| !is_incoming(vm)) {
            _ if exists => {}
            Some(volume) if vm.origin != DiskOrigin::Recreated || self.has_volume_for(data)? => {
                self.volumes.attach(volume, &stored)?;
            }
            _ => {
                self.check_not_lost(vm, &stored)?;
                stored.create_for_guest(None, data.size)?;
            }
        }
        self.record_data_disk(vm.id, data).map_err(disk)?;
        match stored.backend.grow(&stored.key, data.size) {
            // The agent may lack permission to resize a file outside NovaCron's storage.
            Err(error) if is_link(&stored) => {
                let ((file, format), size) = (stored.location().resolve(), data.size.0);
                let command = format!("qemu-img resize -f {} {file} {size}", format.as_str());
                Err(StorageError::Refused(format!("{error}; resize it manually: {command}")))
            }
            grown => grown,
        }
    }

    /// Lists the disk copies needed to make `vm` a clone of `source`. The list is empty if `vm`
    /// already has disks.
    pub(crate) fn copies(
        &self,
        vm: &DesiredVm,
        source: VmId,
        images: &ImageStore,
    ) -> StorageResult<Vec<CopyPlan>> {
        self.register_pools(vm)?;
        let mut copies = Vec::new();
        for to in self.disks(vm)? {
            if to.exists()? {
                return Ok(Vec::new());
            }
            let from = self.disk(source, to.name.as_ref(), to.pool.as_ref())?;
            copies.push(CopyPlan::new(vm, images, from, to));
        }
        if !self.of(source).is_dir() {
            let text = "cannot clone: the source VM is no longer on this host";
            return Err(StorageError::Refused(text.to_owned()));
        }
        if vm.spec.platform().tpm && self.is_tpm_lost(source) {
            return Err(StorageError::Refused(
                "cannot clone: the source VM's TPM state is missing".to_owned(),
            ));
        }
        // Without its source, a disk of the clone would silently be empty. Only a disk that has
        // never existed is worth waiting for.
        for CopyPlan { from, .. } in &copies {
            if !from.exists()? {
                if self.had_disk(source, from)? {
                    return Err(lost_disk(from));
                }
                let text =
                    format!("cannot clone: the source VM has no disk {} yet", from.location());
                return Err(StorageError::Unavailable(text));
            }
        }
        Ok(copies)
    }

    /// Turns data disks that were removed from the VM's spec into standalone volumes.
    ///
    /// # Errors
    /// If the guest still has such a disk open. The disk's name cannot be reused until the guest
    /// closes the disk.
    pub fn release_detached(&self, vm: &DesiredVm) -> StorageResult<()> {
        self.forget_detached_disks(vm).map_err(disk)?;
        let mut in_use = Vec::new();
        for stored in self.detached(vm)? {
            let name = stored.name.as_ref().map_or("", Name::as_str);
            match stored.backend.is_open(&stored.key) {
                true => in_use.push(name.to_owned()),
                false => self.volumes.detach(&stored, vm.project.as_ref(), (&vm.name, name))?,
            }
        }
        match in_use.is_empty() {
            true => self.leave_pools(vm),
            false => {
                Err(StorageError::Refused(format!("still in use: disk {}", in_use.join(", "))))
            }
        }
    }

    /// Removes the VM's folder from the pools in which it has no disks left, and forgets those
    /// pools. Operations on a VM fail while any of its pools is unavailable.
    pub(crate) fn leave_pools(&self, vm: &DesiredVm) -> StorageResult<()> {
        let (mut wanted, folder) = (pools_in(vm), vm.id.to_string());
        wanted.extend(vm.disk_move.as_ref().and_then(|it| it.to.as_ref()));
        for pool in self.all_pools_of(vm.id)?.iter().flatten().filter(|it| !wanted.contains(it)) {
            let backend = self.dirs.require(Some(pool))?;
            let is_disposable = |file: &String| file == super::STATE || file.starts_with("base-");
            if backend.list(&folder)?.iter().all(is_disposable) {
                backend.remove_folder(&folder)?;
                self.mark_state_changed(vm.id)?;
                self.forget_pools(vm.id, std::slice::from_ref(pool)).map_err(disk)?;
            }
        }
        Ok(())
    }

    /// Lists the VM's data disks that are no longer in its spec. Neither copy of a disk that is
    /// moving between pools counts.
    pub(super) fn detached(&self, vm: &DesiredVm) -> StorageResult<Vec<PoolDisk>> {
        let mut disks = self.data_disks(vm.id, &self.all_pools_of(vm.id)?)?;
        disks.retain(|stored| {
            vm.disk_move.as_ref().is_none_or(|moving| moving.disk != stored.name)
                && !vm.spec.disks.iter().any(|data| is_stored_as(data, stored))
        });
        Ok(disks)
    }
}

/// Returns the size with which the disk `stored` of `vm` is created.
fn wanted_size(vm: &DesiredVm, stored: &PoolDisk) -> ByteCount {
    let data = vm.spec.disks.iter().find(|data| is_stored_as(data, stored)).map(|data| data.size);
    data.or(vm.spec.disk).or(vm.boot_disk().map(|image| image.virtual_size)).unwrap_or_default()
}

pub(super) fn is_stored_as(data: &DataDisk, stored: &PoolDisk) -> bool {
    stored.name.as_ref() == Some(&data.name) && stored.pool == data.pool
}

/// Whether `stored` is a link to the disk of an adopted domain.
pub(super) fn is_link(stored: &PoolDisk) -> bool {
    stored.location().file().is_some_and(Path::is_symlink)
}

/// Explains the ways to recover a disk. An empty one in its place would overwrite the replica, and
/// displace the backups.
pub(crate) fn lost_disk(missing: &PoolDisk) -> StorageError {
    StorageError::Refused(format!(
        "disk {} is missing from {}; put it back, or see `novacron vm recover --help`",
        missing.name_or_root(),
        missing.location()
    ))
}
