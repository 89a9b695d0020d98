//! The on-disk layout of VM files.
//!
//! `<vms_dir>/<id>/` holds a VM's disks, cloud-init seed, console log and metadata. Disks in a
//! storage pool are in `<pool>/<id>/`.
//!
//! NovaCron can adopt (take over) an existing libvirt domain. That domain's disks are not moved;
//! the VM's directory holds symlinks to them. Its original XML is saved in `<vms_dir>/adopted/`.

mod adopted;
mod firmware;
mod metadata;
mod replicas;
mod restored;
mod retained;
mod saved_snapshots;
mod scratch;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::iter;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use novacron_protocol::limits::CONSOLE_TAIL_BYTES_MAX;
use novacron_protocol::migration::MigrationRole;
use novacron_protocol::scheduling::dedicated::DedicatedInventory;
use novacron_protocol::storage::image::{FileRole, ImageFile};
use novacron_protocol::vm::{
    CdDrive, CloudInit, DataDisk, DesiredVm, DiskRetention, Nic, OsProfile,
};
use novacron_protocol::{Name, VmId};

use crate::disk::{DiskCopy, StorageError, StorageResult, link, qemu_img};
use crate::files::make_dir;
use crate::hypervisor::binding::HostBinding;
use crate::hypervisor::{DomainCd, DomainDisk, DomainNic, DomainSpec, KernelBoot, NicLink};
use crate::storage::cloud_init;
use crate::storage::images::ImageStore;
use crate::storage::pools::StoragePools;
use crate::storage::volumes::VolumeStore;
use crate::{blocking, files};

pub(crate) use firmware::FirmwareState;
pub(crate) use replicas::file_name;
pub(crate) use restored::RestoredDisk;

/// Manages the directories and files of all VMs on this host.
#[derive(Debug, Clone)]
pub struct VmFiles {
    dirs: Arc<StoragePools>,
    volumes: VolumeStore,
    swtpm_dir: Arc<Path>,
    topology: Arc<DedicatedInventory>,
}

/// Size above which a VM's console log is rotated before the VM starts. Only hosts without virtlogd
/// reach it, because virtlogd rotates at 2 MiB.
const CONSOLE_LOG_BYTES_MAX: u64 = 8 << 20;
const DISK: &str = "disk.qcow2";
/// A root disk that is kept after its VM is deleted becomes a volume. The volume's name ends with
/// this suffix.
const ROOT: &str = "root";
const SEED: &str = "seed.iso";
/// File name of the UEFI variable store.
const NVRAM: &str = "nvram.fd";
/// File name of a copy of the TPM state.
const TPM: &str = "tpm.state";
const CONSOLE: &str = "console.log";
/// Name of the file that holds a migrated VM's console output from its previous host.
const CONSOLE_BEFORE: &str = "console.before";
const COPYING: &str = "copying";

impl VmFiles {
    /// Opens VM storage in `dir` and `pools`, creating `dir` if needed. The list of previously used
    /// storage directories is read from `data_dir`.
    ///
    /// # Errors
    /// If `dir` cannot be created or that list cannot be read.
    pub fn open(data_dir: &Path, dir: PathBuf, pools: BTreeMap<Name, PathBuf>) -> io::Result<Self> {
        make_dir(&dir)?;
        let dirs = Arc::new(StoragePools::open(data_dir, dir, pools)?);
        let volumes = VolumeStore::open(Arc::clone(&dirs));
        Ok(Self {
            dirs,
            volumes,
            swtpm_dir: Path::new(firmware::SWTPM_DIR).into(),
            topology: Arc::default(),
        })
    }

    /// Sets the NUMA nodes and dedicated CPUs against which domain specs are resolved.
    #[must_use]
    pub(crate) fn with_topology(self, topology: DedicatedInventory) -> Self {
        Self { topology: Arc::new(topology), ..self }
    }

    pub(crate) fn topology(&self) -> &DedicatedInventory {
        &self.topology
    }

    /// Returns the CPUs and memory that `vm` may use on this host.
    pub(crate) fn binding(&self, vm: &DesiredVm) -> HostBinding {
        HostBinding::of(vm, &self.topology)
    }

    /// Returns the storage directories.
    pub(crate) fn dirs(&self) -> &Arc<StoragePools> {
        &self.dirs
    }

    /// Checks that the VM's storage pools are mounted and adds them to the VM's `pools` file. Call
    /// this before creating disks, because later lookups search only the pools in that file.
    fn register_pools(&self, vm: &DesiredVm) -> StorageResult<()> {
        let pools = pools_in(vm);
        for pool in iter::once(None).chain(pools.iter().copied().map(Some)) {
            self.dirs.require_mounted(pool)?;
        }
        self.add_pools(vm.id, &pools).map_err(disk)
    }

    /// Returns this host's detached volumes.
    pub fn volumes(&self) -> &VolumeStore {
        &self.volumes
    }

    /// Resolves `vm` to a domain spec with local paths.
    ///
    /// # Errors
    /// If one of its pools is unknown or not mounted.
    pub fn domain_spec(&self, vm: &DesiredVm, images: &ImageStore) -> StorageResult<DomainSpec> {
        // Device addresses end up in the domain XML, so do not rely on the sender's validation.
        let spec = vm.spec.normalized(None, vm.boot_disk().is_some()).map_err(|error| {
            StorageError::Refused(format!("invalid VM spec: {} {}", error.field, error.message))
        })?;
        let vm = &DesiredVm { spec, ..vm.clone() };
        let spec = &vm.spec;
        let path = |role| vm.boot.as_ref()?.file(role).map(|file| images.path(file.digest));
        let kernel = path(FileRole::Kernel).map(|kernel| KernelBoot {
            kernel,
            initrd: path(FileRole::Initrd),
            cmdline: vm.boot.as_ref().map(|boot| boot.cmdline.clone()).unwrap_or_default(),
        });
        let pin = vm.pin.as_ref();
        let seed_cd = cloud_init::cd_slot(spec)
            .map(|slot| DomainCd { path: Some(self.of(vm.id).join(SEED)), slot });
        Ok(DomainSpec {
            name: vm.domain_name().clone(),
            revision: vm.revision,
            cpus_max: spec.cpus_max.unwrap_or(spec.cpus),
            memory_max: spec.memory_limit(),
            cpu_model: pin.map(|pin| &pin.cpu_model).or(spec.cpu_model.as_ref()).cloned(),
            cpu_features: pin.map(|pin| pin.cpu_features).unwrap_or_default(),
            machine: pin.map(|pin| &pin.machine).or(spec.machine.as_ref()).cloned(),
            platform: spec.platform(),
            boot_order: spec.boot_order.clone(),
            nvram: spec.platform().uefi.then(|| self.of(vm.id).join(NVRAM)),
            kernel,
            disks: self.domain_disks(vm)?,
            cdroms: spec
                .cdroms
                .iter()
                .map(|drive| domain_cd(vm, drive, images))
                .chain(seed_cd)
                .collect(),
            detaching: self
                .detached(vm)?
                .into_iter()
                .map(|(.., path)| link::resolve(&path).0)
                .collect(),
            pauses_on_read_error: vm.restore.as_ref().is_some_and(|restore| restore.live),
            nics: nics(vm),
            binding: self.binding(vm),
            pci_devices: vm.dedicated.iter().flat_map(|it| &it.devices).cloned().collect(),
            console_log: Some(self.of(vm.id).join(CONSOLE)),
            ..DomainSpec::new(vm.id, spec.cpus, spec.memory)
        })
    }

    fn domain_disks(&self, vm: &DesiredVm) -> StorageResult<Vec<DomainDisk>> {
        let mut disks = Vec::new();
        let (root, default_bus) = (&vm.spec.root, vm.spec.platform().disk_bus);
        if vm.boot_disk().is_some() {
            let own = DomainDisk::writable(self.dir_of(vm.id, root.pool.as_ref())?.join(DISK));
            disks.push(DomainDisk {
                bus: root.bus.unwrap_or(default_bus),
                slot: root.slot.unwrap_or_default(),
                pci_slot: root.pci_slot,
                limits: root.limits,
                cache: root.cache,
                size: vm.spec.disk,
                ..own
            });
        }
        for disk in &vm.spec.disks {
            let path = self.data_disk(vm.id, disk)?;
            let (file, format) = link::resolve(&path);
            let own = DomainDisk { format, is_linked: file != path, ..DomainDisk::writable(file) };
            let (name, size) = (Some(disk.name.clone()), Some(disk.size));
            disks.push(DomainDisk {
                bus: disk.bus.unwrap_or(default_bus),
                slot: disk.slot.unwrap_or_default(),
                pci_slot: disk.pci_slot,
                limits: disk.limits,
                cache: disk.cache,
                name,
                size,
                ..own
            });
        }
        let uses_cloud_init =
            vm.spec.os == OsProfile::Linux || vm.spec.cloud_init != CloudInit::default();
        if uses_cloud_init && cloud_init::is_needed(vm) && cloud_init::cd_slot(&vm.spec).is_none() {
            disks.push(DomainDisk::seed(self.of(vm.id).join(SEED)));
        }
        Ok(disks)
    }

    /// Records the image files that `vm` uses. Call this before downloading them, to protect them
    /// from garbage collection.
    ///
    /// # Errors
    /// If a pool is unavailable or the record cannot be written.
    pub async fn record_bases(&self, vm: &DesiredVm) -> StorageResult<()> {
        let (files, vm) = (self.clone(), vm.clone());
        blocking::run(move || {
            files.register_pools(&vm)?;
            files.add_bases(&vm).map_err(disk)
        })
        .await
    }

    /// Creates the VM's disks and cloud-init seed; its images must be cached. Idempotent.
    ///
    /// # Errors
    /// If a pool or volume is unavailable, or a file cannot be created.
    pub async fn make(&self, vm: &DesiredVm, images: &ImageStore) -> StorageResult<()> {
        let base = vm.boot_disk().map(|image| (image.clone(), images.path(image.digest)));
        // A migration brings the disks' data and needs empty disks to write to.
        if !matches!(vm.migration_role, MigrationRole::Destination { .. }) {
            for data in vm.spec.disks.iter().filter(|data| data.volume.is_none()) {
                if let Some(file) = vm.boot.as_ref().and_then(|boot| boot.data_disk(&data.name)) {
                    let (files, vm, data) = (self.clone(), vm.clone(), data.clone());
                    let content = images.path(file.digest);
                    blocking::run(move || {
                        files.check_not_lost(&vm, &data)?;
                        files.fill_data_disk(vm.id, &data, &content)
                    })
                    .await?;
                }
            }
        }
        let (files, vm) = (self.clone(), vm.clone());
        blocking::run(move || files.make_on(&vm, base)).await
    }

    /// Creates a data disk as a copy of the image file `content`, unless the disk exists.
    fn fill_data_disk(&self, vm: VmId, data: &DataDisk, content: &Path) -> StorageResult<()> {
        let path = self.data_disk(vm, data)?;
        if files::optional(path.symlink_metadata()).map_err(disk)?.is_some() {
            return Ok(());
        }
        make_dir(&self.dir_of(vm, data.pool.as_ref())?).map_err(disk)?;
        let draft = path.with_extension("draft");
        let copied = qemu_img::copy(content, &draft, None, &|| false);
        copied.inspect_err(|_| drop(fs::remove_file(&draft)))?;
        File::open(&draft).and_then(|file| file.sync_all()).map_err(disk)?;
        files::rename_durably(&draft, &path).map_err(disk)
    }

    /// Creates the VM's files, with `base` as the root disk's backing image.
    fn make_on(&self, vm: &DesiredVm, base: Option<(ImageFile, PathBuf)>) -> StorageResult<()> {
        let dir = self.of(vm.id);
        rotate_console_log(&dir.join(CONSOLE)).map_err(disk)?;
        if let Some((image, base)) = base {
            let dir = self.dir_of(vm.id, vm.spec.root.pool.as_ref())?;
            make_dir(&dir).map_err(disk)?;
            let root = dir.join(DISK);
            if vm.spec.replicate.is_some() && self.was_resident(vm.id) && !root.exists() {
                return Err(lost_disk(&root));
            }
            qemu_img::ensure(&root, &image, &base, vm.spec.disk)?;
        }
        for data in &vm.spec.disks {
            self.make_data_disk(vm, data)?;
        }
        let (path, seed) = (dir.join(SEED), cloud_init::seed_image(vm));
        match seed {
            Some(seed) if fs::read(&path).ok().as_ref() != Some(&seed) => {
                files::replace(&path, &seed, files::Fsync::Yes).map_err(disk)?;
                files::restrict_access(&path);
            }
            _ => {}
        }
        Ok(())
    }

    /// Lists the disk copies needed to make `vm` a clone of `source`. The list is empty if `vm`
    /// already has disks.
    ///
    /// # Errors
    /// If the source VM, one of its disks or a storage pool is missing.
    pub fn copies(
        &self,
        vm: &DesiredVm,
        source: VmId,
        images: &ImageStore,
    ) -> StorageResult<Vec<DiskCopy>> {
        self.register_pools(vm)?;
        if !self.of(source).is_dir() {
            let text = "cannot clone: the source VM is no longer on this host";
            return Err(StorageError::Refused(text.to_owned()));
        }
        let mut copies = Vec::new();
        if let Some(image) = vm.boot_disk() {
            let pool = vm.spec.root.pool.as_ref();
            let place = |vm| self.dir_of(vm, pool).map(|dir| dir.join(DISK));
            let base = Some((image.clone(), images.path(image.digest)));
            copies.push(DiskCopy { from: place(source)?, to: place(vm.id)?, base });
        }
        for disk in &vm.spec.disks {
            let (from, to) = (self.data_disk(source, disk)?, self.data_disk(vm.id, disk)?);
            copies.push(DiskCopy { from, to, base: None });
        }
        if copies.iter().any(|copy| copy.to.exists()) {
            return Ok(Vec::new());
        }
        // Return a retryable error while a source disk is missing. Otherwise the clone would
        // silently get an empty disk.
        if let Some(missing) = copies.iter().find(|copy| !copy.from.exists()) {
            let path = missing.from.display();
            let text = format!("cannot clone: the source VM has no disk {path} yet");
            return Err(StorageError::Unavailable(text));
        }
        Ok(copies)
    }

    /// Reads the VM's UEFI variables, if it has any.
    ///
    /// # Errors
    /// If the file exists but cannot be read.
    pub fn nvram(&self, vm: VmId) -> io::Result<Option<Vec<u8>>> {
        files::optional(fs::read(self.of(vm).join(NVRAM)))
    }

    /// Writes the UEFI variables of a VM that is not running on this host.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save_nvram(&self, vm: VmId, nvram: &[u8]) -> io::Result<()> {
        let path = self.of(vm).join(NVRAM);
        files::replace(&path, nvram, files::Fsync::Yes)?;
        files::restrict_access(&path);
        Ok(())
    }

    /// Creates the empty disk `copy.to`, with the same virtual size as the disk `copy.from`.
    ///
    /// # Errors
    /// If the source disk cannot be read or the new disk cannot be created.
    pub fn make_empty(&self, copy: &DiskCopy) -> StorageResult<()> {
        let size = qemu_img::size_of(&copy.from)?;
        if let Some(dir) = copy.to.parent() {
            make_dir(dir).map_err(disk)?;
        }
        match &copy.base {
            Some((image, base)) => qemu_img::ensure(&copy.to, image, base, Some(size)),
            None => qemu_img::ensure_empty(&copy.to, size),
        }
    }

    /// Fsyncs the VM's disks and drops them from the page cache.
    ///
    /// # Errors
    /// If a disk cannot be opened or synced.
    pub fn write_out_disks(&self, vm: VmId) -> io::Result<()> {
        let dirs =
            self.dirs.mounted().filter_map(|(_, dir)| fs::read_dir(dir.join(vm.to_string())).ok());
        let files = dirs.flatten().flatten().map(|entry| entry.path());
        let mut disks =
            files.filter(|file| file.extension().is_some_and(|ending| ending == "qcow2"));
        disks.try_for_each(|disk| {
            let disk = fs::File::open(disk)?;
            disk.sync_data()?;
            Ok(rustix::fs::fadvise(&disk, 0, None, rustix::fs::Advice::DontNeed)?)
        })
    }

    /// Returns the partly copied disks that an aborted incoming migration of `vm` left on this
    /// host, largest first. Disks that are configured to survive the VM's deletion are never
    /// included.
    pub fn partial_disks(&self, vm: &DesiredVm) -> Vec<PathBuf> {
        // The `arriving` marker remains if the control plane completed the handover, so the marker
        // alone does not prove that the disks are incomplete.
        let is_partial = self.is_arriving(vm.id) && !self.was_resident(vm.id);
        if !is_partial || vm.retention == DiskRetention::All {
            return Vec::new();
        }
        let root = self.dir_of(vm.id, vm.spec.root.pool.as_ref()).map(|dir| dir.join(DISK));
        let data = vm.spec.disks.iter().filter(|disk| is_deleted_with_vm(vm, disk));
        let data = data.map(|disk| self.data_disk(vm.id, disk));
        let is_file = |path: &PathBuf| path.is_file() && !path.is_symlink();
        let mut disks: Vec<PathBuf> =
            [root].into_iter().chain(data).flatten().filter(is_file).collect();
        disks.sort_by_key(|path| Reverse(fs::metadata(path).map_or(0, |file| file.len())));
        disks
    }

    /// Returns the name and path of each directory that the VM's domain XML can refer to.
    pub fn migration_paths(&self, vm: VmId, images: &ImageStore) -> Vec<(String, String)> {
        let text = |path: &Path| path.to_string_lossy().into_owned();
        let pools = self
            .dirs
            .pools()
            .map(|(name, pool)| (format!("pool/{name}"), text(&pool.join(vm.to_string()))));
        let own =
            [("vm".to_owned(), text(&self.of(vm))), ("images".to_owned(), text(images.dir()))];
        own.into_iter().chain(pools).collect()
    }

    /// Creates the missing data disks of `vm`. Does not modify existing disks, because the guest
    /// may have them open.
    ///
    /// # Errors
    /// If a pool or volume is unavailable, or a disk cannot be created.
    pub fn make_new_disks(&self, vm: &DesiredVm) -> StorageResult<()> {
        self.register_pools(vm)?;
        for data in &vm.spec.disks {
            if !self.data_disk(vm.id, data)?.exists() {
                self.make_data_disk(vm, data)?;
            }
        }
        Ok(())
    }

    /// Fails if a replicated VM once had the disk `data` on this host and its file is gone.
    fn check_not_lost(&self, vm: &DesiredVm, data: &DataDisk) -> StorageResult<()> {
        let path = self.data_disk(vm.id, data)?;
        let is_lost = vm.spec.replicate.is_some()
            && !matches!(vm.migration_role, MigrationRole::Destination { .. })
            && !path.exists()
            && self.had_data_disk(vm.id, data).map_err(disk)?;
        if is_lost { Err(lost_disk(&path)) } else { Ok(()) }
    }

    /// Ensures that a data disk exists, by attaching its volume or creating it empty.
    fn make_data_disk(&self, vm: &DesiredVm, data: &DataDisk) -> StorageResult<()> {
        let (path, pool) = (self.data_disk(vm.id, data)?, data.pool.as_ref());
        make_dir(&self.dir_of(vm.id, pool)?).map_err(disk)?;
        if path.is_symlink() && !path.exists() {
            // The symlink points to a disk outside NovaCron's storage, whose file system may not be
            // mounted yet. Return a retryable error.
            let text =
                format!("disk {} is missing: {}", data.name, link::resolve(&path).0.display());
            return Err(StorageError::Unavailable(text));
        }
        // The VM's spec may name an existing volume to use as this disk. Ignore that volume if the
        // VM is migrating to this host. The migration brings the disk's data and needs an empty
        // disk to write to.
        let is_incoming = matches!(vm.migration_role, MigrationRole::Destination { .. });
        if let Some(volume) = data.volume.filter(|_| !is_incoming && !path.exists()) {
            self.volumes.attach(volume, pool, &path)?;
        }
        self.check_not_lost(vm, data)?;
        let sized = qemu_img::ensure_empty(&path, data.size);
        if path.exists() {
            self.record_data_disk(vm.id, data).map_err(disk)?;
        }
        match link::resolve(&path) {
            // This disk is a symlink to a file outside NovaCron's storage. The agent may lack
            // permission to resize that file, so the error tells the user how to do it.
            (file, format) if file != path => sized.map_err(|error| {
                let (file, format, size) = (file.display(), format.as_str(), data.size.0);
                let text = format!(
                    "{error}; resize it manually: qemu-img resize -f {format} {file} {size}"
                );
                StorageError::Refused(text)
            }),
            _ => sized,
        }
    }

    /// Turns data disks that were removed from the VM's spec into standalone volumes.
    ///
    /// # Errors
    /// If the guest still has such a disk open. The disk's name cannot be reused until the guest
    /// closes the disk.
    pub fn release_detached(&self, vm: &DesiredVm) -> StorageResult<()> {
        self.forget_detached_disks(vm).map_err(disk)?;
        let mut in_use = Vec::new();
        for (pool, name, path) in self.detached(vm)? {
            if qemu_img::is_open(&path) {
                in_use.push(name.to_string());
                continue;
            }
            self.volumes.detach(
                &path,
                pool.as_ref(),
                vm.project.as_ref(),
                (&vm.name, name.as_str()),
            )?;
        }
        match in_use.is_empty() {
            true => self.leave_pools(vm),
            false => {
                Err(StorageError::Refused(format!("still in use: disk {}", in_use.join(", "))))
            }
        }
    }

    /// Removes the storage pools that the VM no longer uses from its saved list of pools.
    /// Operations on a VM fail while any listed pool is unavailable.
    fn leave_pools(&self, vm: &DesiredVm) -> StorageResult<()> {
        let wanted = pools_in(vm);
        let mut left = Vec::new();
        for (pool, dir) in self.all_dirs_of(vm.id)? {
            let Some(pool) = pool.filter(|pool| !wanted.contains(pool)) else { continue };
            match fs::remove_dir(dir) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {}
                _ => left.push(pool),
            }
        }
        self.forget_pools(vm.id, &left).map_err(disk)
    }

    /// Lists the VM's local data disks that are no longer in its spec.
    fn detached(&self, vm: &DesiredVm) -> StorageResult<Vec<(Option<Name>, Name, PathBuf)>> {
        let mut disks = self.data_disks(vm.id)?;
        disks.retain(|(pool, name, _)| {
            !vm.spec.disks.iter().any(|disk| disk.name == *name && disk.pool == *pool)
        });
        Ok(disks)
    }

    /// Lists the VM's directory in each storage pool that it uses. Fails if such a pool is
    /// unmounted; skips pools that are no longer configured.
    fn all_dirs_of(&self, vm: VmId) -> StorageResult<Vec<(Option<Name>, PathBuf)>> {
        let mut pools = self.pools_of(vm).map_err(disk)?;
        pools.retain(|pool| self.dirs.of(Some(pool)).is_ok());
        let all = iter::once(None).chain(pools.into_iter().map(Some));
        all.map(|pool| Ok((pool.clone(), self.dir_of(vm, pool.as_ref())?))).collect()
    }

    /// All data disks that `vm` has on this host, each with its pool and its name.
    fn data_disks(&self, vm: VmId) -> StorageResult<Vec<(Option<Name>, Name, PathBuf)>> {
        let mut disks = Vec::new();
        for (pool, dir) in self.all_dirs_of(vm)? {
            for entry in files::optional(fs::read_dir(dir)).map_err(disk)?.into_iter().flatten() {
                let entry = entry.map_err(disk)?;
                let name = entry.file_name().to_str().and_then(data_disk_name);
                disks.extend(name.map(|name| (pool.clone(), name, entry.path())));
            }
        }
        Ok(disks)
    }

    /// Removes all files of a VM. Idempotent.
    ///
    /// # Errors
    /// If one of its pools is unavailable or a file cannot be removed.
    pub fn remove(&self, vm: VmId) -> StorageResult<()> {
        let dirs = self.all_dirs_of(vm)?;
        let mut pools = dirs.iter().filter(|(pool, _)| pool.is_some());
        let removed = pools.try_for_each(|(_, dir)| files::remove_all(dir));
        let removed = removed.and_then(|()| self.remove_tpm(vm));
        removed.and_then(|()| self.remove_own(vm)).map_err(|error| {
            StorageError::Refused(format!("cannot remove the VM's files: {error}"))
        })
    }

    /// Removes the VM's main directory, which holds all its files except disks in storage pools.
    fn remove_own(&self, vm: VmId) -> io::Result<()> {
        if self.copied_from(vm).is_some() {
            // Remove the clone-in-progress marker file last, or a partial clone could appear
            // complete after a crash.
            for entry in fs::read_dir(self.of(vm))? {
                let entry = entry?;
                if entry.file_name() != COPYING {
                    files::remove(&entry.path())?;
                }
            }
        }
        files::remove_all(&self.of(vm))
    }

    /// Returns the last `max` bytes of a VM's console output.
    ///
    /// # Errors
    /// If the console log is missing or unreadable.
    pub fn console_tail(&self, vm: VmId, max: u32) -> io::Result<Vec<u8>> {
        let max = u64::from(max).min(CONSOLE_TAIL_BYTES_MAX as u64);
        let dir = self.of(vm);
        let here = tail(&dir.join(CONSOLE), max)?;
        let mut all = tail(&dir.join(CONSOLE_BEFORE), max - here.len() as u64).unwrap_or_default();
        all.extend(here);
        Ok(all)
    }

    /// Saves a migrated VM's console output from its previous host.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save_console_history(&self, vm: VmId, before: &[u8]) -> io::Result<()> {
        files::replace(&self.of(vm).join(CONSOLE_BEFORE), before, files::Fsync::No)
    }

    pub(crate) fn of(&self, vm: VmId) -> PathBuf {
        self.dirs.default_dir().join(vm.to_string())
    }

    /// Returns the VM's directory in `pool`. Fails while the pool is not mounted.
    fn dir_of(&self, vm: VmId, pool: Option<&Name>) -> StorageResult<PathBuf> {
        Ok(self.dirs.require_mounted(pool)?.join(vm.to_string()))
    }

    fn data_disk(&self, vm: VmId, disk: &DataDisk) -> StorageResult<PathBuf> {
        let dir = self.dir_of(vm, disk.pool.as_ref())?;
        Ok(dir.join(data_disk_file(&disk.name)))
    }
}

/// Returns the storage pools named in the spec of `vm`.
fn pools_in(vm: &DesiredVm) -> BTreeSet<&Name> {
    let data = vm.spec.disks.iter().map(|disk| &disk.pool);
    data.chain([&vm.spec.root.pool]).flatten().collect()
}

/// Whether `disk` is deleted together with `vm`.
fn is_deleted_with_vm(vm: &DesiredVm, disk: &DataDisk) -> bool {
    match vm.retention {
        DiskRetention::DetachedOnly => true,
        DiskRetention::Volumes => disk.volume.is_none(),
        DiskRetention::All => false,
    }
}

/// Returns the file name of a data disk.
fn data_disk_file(name: &Name) -> String {
    format!("data-{name}.qcow2")
}

/// Extracts a data disk's name from its file name.
fn data_disk_name(file: &str) -> Option<Name> {
    file.strip_prefix("data-")?.strip_suffix(".qcow2")?.parse().ok()
}

/// Returns the NICs of `vm` with their MAC addresses assigned.
pub(crate) fn nics(vm: &DesiredVm) -> Vec<DomainNic> {
    vm.spec.networks.iter().enumerate().map(|(at, nic)| domain_nic(vm, at, nic)).collect()
}

fn domain_cd(vm: &DesiredVm, drive: &CdDrive, images: &ImageStore) -> DomainCd {
    let image = vm.media.iter().find(|media| Some(media.image) == drive.image);
    let file = image.and_then(|image| image.file(FileRole::RawDisk));
    DomainCd {
        path: file.map(|file| images.path(file.digest)),
        slot: drive.slot.unwrap_or_default(),
    }
}

fn domain_nic(vm: &DesiredVm, at: usize, nic: &Nic) -> DomainNic {
    let link = match (&nic.bridge, &nic.network) {
        (Some(bridge), _) => NicLink::Bridge(bridge.clone()),
        (None, Some(network)) => NicLink::Network(network.clone()),
        (None, None) => NicLink::HostDefault,
    };
    let model = nic.model.unwrap_or(vm.spec.platform().nic_model);
    DomainNic {
        mac: nic.mac_address(vm.id, at),
        link,
        vlan: nic.vlan,
        model,
        pci_slot: nic.pci_slot,
    }
}

/// Reads the last `max` bytes of a file.
fn tail(path: &Path, max: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let len = file.metadata()?.len();
    file.seek(SeekFrom::Start(len.saturating_sub(max)))?;
    let mut tail = Vec::new();
    file.take(max).read_to_end(&mut tail)?;
    Ok(tail)
}

fn rotate_console_log(console: &Path) -> io::Result<()> {
    match fs::metadata(console) {
        Ok(found) if found.len() > CONSOLE_LOG_BYTES_MAX => {
            fs::rename(console, console.with_extension("log.0"))
        }
        _ => Ok(()),
    }
}

fn lost_disk(path: &Path) -> StorageError {
    StorageError::Refused(format!(
        "disk {} is missing, and a new one would overwrite its replica; restore the file, or \
         remove `replicate` from the spec to discard the replica",
        path.display()
    ))
}

fn disk(error: io::Error) -> StorageError {
    StorageError::Refused(format!("cannot create the VM's files: {error}"))
}

#[cfg(test)]
mod tests;
