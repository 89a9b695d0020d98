//! The on-disk layout of VM files.
//!
//! `<vms_dir>/<id>/` holds a VM's disks, cloud-init seed, console log and metadata. Disks in a
//! storage pool are in `<pool>/<id>/`.
//!
//! NovaCron can adopt (take over) an existing libvirt domain. That domain's disks are not moved;
//! the VM's directory holds symlinks to them. Its original XML is saved in `<vms_dir>/adopted/`.

mod adopted;
mod cache_mode;
mod disks;
mod encrypted;
mod firmware;
mod metadata;
mod moved;
mod rebuilt;
mod removal;
mod replicas;
mod restored;
mod saved_snapshots;
mod scratch;
mod shared;
mod synced;
mod trashed;
mod undelete;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::iter;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use novacron_agent_core::disks::is_incoming;
use novacron_protocol::limits::CONSOLE_TAIL_BYTES_MAX;
use novacron_protocol::scheduling::dedicated::DedicatedInventory;
use novacron_protocol::scheduling::device::DeviceSource;
use novacron_protocol::storage::image::{FileRole, ImageFile};
use novacron_protocol::vm::{
    CdDrive, CloudInit, DataDisk, DiskOrigin, DiskRetention, Nic, OsProfile,
};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Name, VmId};

use crate::blocking;
use crate::disk::{StorageError, StorageResult, allocated_bytes};
use crate::encryption;
use crate::files::{self, make_dir};
use crate::hypervisor::binding::HostBinding;
use crate::hypervisor::incoming::IncomingDomain;
use crate::hypervisor::{DomainCd, DomainDisk, DomainNic, DomainSpec, KernelBoot, NicLink};
use crate::network::config::bridge_name;
use crate::storage::cloud_init;
use crate::storage::images::ImageStore;
use crate::storage::pools::StoragePools;
use crate::storage::trash::Trash;
use crate::storage::volumes::VolumeStore;

pub(crate) use disks::{CopyPlan, lost_disk};
pub(crate) use firmware::FirmwareState;
pub(crate) use moved::MoveProgress;
pub(crate) use replicas::{file_name, replica_file};
pub(crate) use restored::RestoredDisk;

/// Manages the directories and files of all VMs on this host.
#[derive(Debug, Clone)]
pub struct VmFiles {
    dirs: Arc<StoragePools>,
    volumes: VolumeStore,
    swtpm_dir: Arc<Path>,
    topology: Arc<DedicatedInventory>,
    /// The agent's directories apart from those of pools. No guest may have them as a folder.
    private_dirs: Arc<[PathBuf]>,
}

/// Size above which a VM's console log is rotated before the VM starts. Only hosts without virtlogd
/// reach it, because virtlogd rotates at 2 MiB.
const CONSOLE_LOG_BYTES_MAX: u64 = 8 << 20;
const DISK: &str = "disk.qcow2";
const SEED: &str = "seed.iso";
/// File name of the UEFI variable store.
const NVRAM: &str = "nvram.fd";
/// File name of a copy of the TPM state.
const TPM: &str = "tpm.state";
const CONSOLE: &str = "console.log";
/// Name of the file that holds a migrated VM's console output from its previous host.
const CONSOLE_BEFORE: &str = "console.before";
const COPYING: &str = "copying";
/// Name of the record in a shared pool with the firmware state and snapshot metadata.
const STATE: &str = "state";
/// Directory of the snapshots' firmware state.
const SNAPSHOTS: &str = "snapshots";
/// File name of the snapshot metadata while libvirt does not hold it.
const SAVED_SNAPSHOTS: &str = "saved-snapshots";

impl VmFiles {
    /// Opens VM storage in `dir`, creating `dir` if needed. The list of previously used
    /// storage directories is read from `data_dir`.
    ///
    /// # Errors
    /// If `dir` cannot be created or that list cannot be read.
    pub fn open(data_dir: &Path, dir: PathBuf) -> io::Result<Self> {
        make_dir(&dir)?;
        encryption::set_homes(vec![dir.clone(), dir.join(replicas::REPLICAS)]);
        encryption::unlock(Path::new(firmware::LIBVIRT_DIR));
        let private_dirs = [data_dir.to_owned(), dir.clone()].into();
        let dirs = Arc::new(StoragePools::open(data_dir, dir)?);
        let volumes = VolumeStore::open(Arc::clone(&dirs));
        Ok(Self {
            dirs,
            volumes,
            swtpm_dir: Path::new(firmware::SWTPM_DIR).into(),
            topology: Arc::default(),
            private_dirs,
        })
    }

    /// Adds a directory that no guest may have as a folder.
    #[must_use]
    pub(crate) fn with_private_dir(self, dir: PathBuf) -> Self {
        Self { private_dirs: self.private_dirs.iter().cloned().chain([dir]).collect(), ..self }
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

    /// Returns the storage pools.
    pub fn dirs(&self) -> &Arc<StoragePools> {
        &self.dirs
    }

    /// Checks that the VM's storage pools are mounted and adds them to the VM's `pools` file. Call
    /// this before creating disks, because later lookups search only the pools in that file.
    pub(crate) fn register_pools(&self, vm: &DesiredVm) -> StorageResult<()> {
        let pools = pools_in(vm);
        for pool in iter::once(None).chain(pools.iter().copied().map(Some)) {
            self.backend_of(vm.id, pool)?;
        }
        self.check_encryption(vm)?;
        // A reinstalled host no longer knows which data disks it had, so it must assume all.
        let has_lost_records = vm.disks_created && !self.of(vm.id).is_dir();
        self.add_pools(vm.id, &pools).map_err(disk)?;
        // In the other cases, the TPM state is about to arrive if there is any.
        let was_here = vm.origin == DiskOrigin::Image
            && vm.migration_role.is_resident()
            && self.shared_pools(vm).is_empty();
        if has_lost_records && was_here && vm.spec.platform().tpm {
            self.expect_tpm(vm.id).map_err(disk)?;
        }
        if has_lost_records { self.expect_data_disks(vm) } else { Ok(()) }
    }

    /// Records that all data disks of `vm` have existed.
    pub(crate) fn expect_data_disks(&self, vm: &DesiredVm) -> StorageResult<()> {
        vm.spec.disks.iter().try_for_each(|data| self.record_data_disk(vm.id, data)).map_err(disk)
    }

    /// Fails unless the VM has files to read. A reader must not create the VM's directory, because
    /// its absence is the only sign that the disks were lost.
    pub(crate) fn require_files(&self, vm: VmId) -> StorageResult<()> {
        if !self.dir_of(vm, None)?.is_dir() || self.copied_from(vm).is_some() {
            return Err(StorageError::Unavailable("the VM has no disks yet".to_owned()));
        }
        Ok(())
    }

    /// Returns this host's detached volumes.
    pub fn volumes(&self) -> &VolumeStore {
        &self.volumes
    }

    /// Returns this host's trash.
    pub fn trash(&self) -> &Trash {
        &self.volumes.trash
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
            epoch: vm.epoch,
            rollbacks: self.rollback_stamp(vm)?,
            hardware_version: vm.hardware_version(),
            cpus_max: spec.cpus_max.unwrap_or(spec.cpus),
            memory_max: spec.memory_limit(),
            memory_hotplug_max: spec.memory_hotplug_max,
            cpu_model: pin.map(|pin| &pin.cpu_model).or(spec.cpu_model.as_ref()).cloned(),
            cpu_features: pin.map(|pin| pin.cpu_features).unwrap_or_default(),
            machine: pin.map(|pin| &pin.machine).or(spec.machine.as_ref()).cloned(),
            platform: spec.platform(),
            boot_order: spec.boot_order.clone(),
            nvram: spec.platform().uefi.then(|| self.of(vm.id).join(NVRAM)),
            kernel,
            disks: self.domain_disks(vm, images)?,
            cdroms: spec
                .cdroms
                .iter()
                .map(|drive| domain_cd(vm, drive, images))
                .chain(seed_cd)
                .collect(),
            detaching: self
                .detached(vm)?
                .into_iter()
                .map(|disk| disk.location().resolve().0)
                .collect(),
            pauses_on_read_error: vm.restore.as_ref().is_some_and(|restore| restore.live),
            nics: nics(vm),
            binding: self.binding(vm),
            pci_devices: vm.dedicated.iter().flat_map(|it| &it.devices).cloned().collect(),
            host_devices: self.host_devices(vm)?,
            console_log: Some(self.of(vm.id).join(CONSOLE)),
            ..DomainSpec::new(vm.id, spec.cpus, spec.memory)
        })
    }

    /// Fails if a device is invalid, or would show the guest the files of other VMs.
    fn host_devices(&self, vm: &DesiredVm) -> StorageResult<BTreeMap<Name, DeviceSource>> {
        let devices = vm.dedicated.as_ref().map(|it| it.host_devices.clone()).unwrap_or_default();
        for (name, source) in &devices {
            // A link such as /var/lib/novacron often leads to a larger file system.
            let is_exposed = source.is_shared()
                && (self.private_dirs.iter().cloned().chain(self.dirs.mounted().map(|it| it.1)))
                    .any(|dir| source.exposes(&fs::canonicalize(&dir).unwrap_or(dir)));
            if let Some(needed) = source
                .requirement()
                .or(is_exposed.then_some("a path apart from the agent's directories and pools"))
            {
                return Err(StorageError::Refused(format!("device {name} needs {needed}")));
            }
        }
        Ok(devices)
    }

    /// Lists this host's resources for `vm`, which is migrating here. Its NICs are not yet resolved.
    pub(crate) fn incoming_domain(
        &self,
        vm: &DesiredVm,
        images: &ImageStore,
    ) -> StorageResult<IncomingDomain> {
        let (spec, dir) = (self.domain_spec(vm, images)?, self.of(vm.id));
        let default_nics = spec.nics.iter().filter(|nic| nic.link == NicLink::HostDefault);
        let files = vm.images().flat_map(|image| &image.files);
        let media = files.map(|file| (file.digest.to_string(), images.path(file.digest)));
        Ok(IncomingDomain {
            default_nics: default_nics.map(|nic| nic.mac).collect(),
            media: media.chain([(SEED.to_owned(), dir.join(SEED))]).collect(),
            nvram: dir.join(NVRAM),
            spec,
            dir,
        })
    }

    fn domain_disks(&self, vm: &DesiredVm, images: &ImageStore) -> StorageResult<Vec<DomainDisk>> {
        let mut disks = Vec::new();
        let (root, default_bus) = (&vm.spec.root, vm.spec.platform().disk_bus);
        if vm.boot_disk().is_some() {
            let (location, format) =
                self.disk(vm.id, None, root.pool.as_ref())?.location().resolve();
            let is_shared = vm.migrates_to_replica || self.dirs.is_shared(root.pool.as_ref());
            let own = DomainDisk { format, is_shared, ..DomainDisk::writable(location) };
            disks.push(DomainDisk {
                bus: root.bus.unwrap_or(default_bus),
                slot: root.slot.unwrap_or_default(),
                pci_slot: root.pci_slot,
                limits: root.limits,
                cache: self.cache_mode(vm, images, root.pool.as_ref(), root.cache)?,
                size: vm.spec.disk,
                ..own
            });
        }
        for disk in &vm.spec.disks {
            let stored = self.data_disk(vm.id, disk)?.location();
            let (location, format) = stored.resolve();
            let own = DomainDisk {
                format,
                is_linked: location != stored,
                is_shared: vm.migrates_to_replica || self.dirs.is_shared(disk.pool.as_ref()),
                ..DomainDisk::writable(location)
            };
            let (name, size) = (Some(disk.name.clone()), Some(disk.size));
            disks.push(DomainDisk {
                bus: disk.bus.unwrap_or(default_bus),
                slot: disk.slot.unwrap_or_default(),
                pci_slot: disk.pci_slot,
                limits: disk.limits,
                cache: self.cache_mode(vm, images, disk.pool.as_ref(), disk.cache)?,
                name,
                size,
                ..own
            });
        }
        let uses_cloud_init =
            vm.spec.os == OsProfile::Linux || vm.spec.cloud_init != CloudInit::default();
        if uses_cloud_init && cloud_init::is_needed(vm) && cloud_init::cd_slot(&vm.spec).is_none() {
            let pinned = vm.pin.as_ref().and_then(|pin| pin.seed_pci_slot);
            let mut used = disks
                .iter()
                .map(|it| it.pci_slot)
                .chain(vm.spec.networks.iter().map(|it| it.pci_slot));
            let pci_slot = pinned.filter(|_| used.all(|slot| slot != pinned));
            disks.push(DomainDisk { pci_slot, ..DomainDisk::seed(self.of(vm.id).join(SEED)) });
        }
        Ok(disks)
    }

    /// Records the image files that `vm` uses. Call this before downloading them, to protect them
    /// from garbage collection.
    ///
    /// # Errors
    /// If a pool is unavailable or the record cannot be written.
    pub async fn record_bases(&self, vm: &DesiredVm) -> StorageResult<()> {
        self.run_blocking(vm, |files, vm| {
            files.register_pools(vm)?;
            files.add_bases(vm).map_err(disk)
        })
        .await
    }

    /// Runs `work` on the files of `vm`. A pool can hang, so work on one gets a dedicated thread.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        vm: &DesiredVm,
        work: impl FnOnce(&Self, &DesiredVm) -> StorageResult<T> + Send + 'static,
    ) -> StorageResult<T> {
        let (files, vm) = (self.clone(), Box::new(vm.clone()));
        if pools_in(&vm).is_empty() {
            return blocking::run(move || work(&files, &vm)).await;
        }
        let done = blocking::run_long(move || work(&files, &vm)).await;
        done.unwrap_or_else(|error| Err(StorageError::Unavailable(error.to_string())))
    }

    /// Creates the VM's disks and cloud-init seed; its images must be cached. Idempotent.
    ///
    /// # Errors
    /// If a pool or volume is unavailable, or a file cannot be created.
    pub async fn make(&self, vm: &DesiredVm, images: &ImageStore) -> StorageResult<()> {
        let base = vm.boot_disk().map(|image| (image.clone(), images.path(image.digest)));
        // A migration brings the disks' data and needs empty disks to write to.
        if !is_incoming(vm) {
            for data in vm.spec.disks.iter().filter(|data| data.volume.is_none()) {
                if let Some(file) = vm.boot.as_ref().and_then(|boot| boot.data_disk(&data.name)) {
                    let (data, content) = (data.clone(), images.path(file.digest));
                    self.run_blocking(vm, move |files, vm| {
                        files.fill_data_disk(vm, &data, content)
                    })
                    .await?;
                }
            }
        }
        self.run_blocking(vm, move |files, vm| files.make_on(vm, base)).await
    }

    /// Creates the VM's files, with `base` as the root disk's backing image.
    fn make_on(&self, vm: &DesiredVm, base: Option<(ImageFile, PathBuf)>) -> StorageResult<()> {
        let dir = self.of(vm.id);
        self.check_tpm_not_lost(vm)?;
        self.prepare_tpm_dir(vm.id).map_err(disk)?;
        rotate_console_log(&dir.join(CONSOLE)).map_err(disk)?;
        if is_incoming(vm) && !self.shared_pools(vm).is_empty() {
            self.mark_state_current(vm)?;
        }
        if let Some(base) = base {
            self.make_root_disk(vm, &base)?;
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

    /// Fsyncs the VM's local disks and drops them from the page cache.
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
        if !is_partial || vm.retention == DiskRetention::All || vm.trash.is_some() {
            return Vec::new();
        }
        let data = vm.spec.disks.iter().filter(|disk| is_deleted_with_vm(vm, disk));
        let data = data.map(|disk| (disk.pool.as_ref(), data_disk_file(&disk.name)));
        let mut disks: Vec<PathBuf> = data
            .chain([(vm.spec.root.pool.as_ref(), DISK.to_owned())])
            .filter(|(pool, _)| !self.dirs.is_shared(*pool))
            .filter_map(|(pool, file)| Some(self.dir_of(vm.id, pool).ok()?.join(file)))
            .filter(|path| path.is_file() && !path.is_symlink())
            .collect();
        disks.sort_by_key(|path| Reverse(allocated_bytes(path)));
        disks
    }

    /// Returns the name and path of each directory that the VM's domain XML can refer to.
    fn definition_paths(&self, vm: VmId, images: &ImageStore) -> Vec<(String, String)> {
        let text = |path: &Path| path.to_string_lossy().into_owned();
        let pools = self
            .dirs
            .directories()
            .into_iter()
            .map(|(name, pool)| (format!("pool/{name}"), text(&pool.join(vm.to_string()))));
        let own =
            [("vm".to_owned(), text(&self.of(vm))), ("images".to_owned(), text(images.dir()))];
        own.into_iter().chain(pools).collect()
    }

    /// Lists the default directory and the pools that the VM uses, except those that this host no
    /// longer has.
    fn all_pools_of(&self, vm: VmId) -> StorageResult<Vec<Option<Name>>> {
        let used = self.pools_of(vm).map_err(disk)?;
        let pools = self.dirs.names().into_iter().filter(|pool| used.contains(pool));
        Ok(iter::once(None).chain(pools.map(Some)).collect())
    }

    /// Like [`Self::all_pools_of`], but without shared pools.
    fn local_pools_of(&self, vm: VmId) -> StorageResult<Vec<Option<Name>>> {
        let mut pools = self.all_pools_of(vm)?;
        pools.retain(|pool| !self.dirs.is_shared(pool.as_ref()));
        Ok(pools)
    }

    /// Removes this host's files of a VM, but nothing in a shared pool. Idempotent.
    ///
    /// # Errors
    /// If one of its local pools is unavailable or a file cannot be removed.
    pub fn remove(&self, vm: VmId) -> StorageResult<()> {
        self.dirs.require(None)?;
        for pool in self.local_pools_of(vm)?.iter().flatten() {
            self.dirs.require(Some(pool))?.remove_folder(&vm.to_string())?;
        }
        self.remove_tpm(vm).and_then(|()| self.remove_own(vm)).map_err(|error| {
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
                if entry.file_type()?.is_file() && entry.file_name() != COPYING {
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
    let port = vm.port(nic);
    let link = match (port, &nic.bridge, &nic.libvirt_network) {
        (Some(port), ..) => {
            let (bridge, tap) = (bridge_name(port.number), port.tap_name());
            NicLink::Managed { bridge, tap, mtu: port.mtu }
        }
        (None, Some(bridge), _) => NicLink::Bridge(bridge.clone()),
        (None, None, Some(network)) => NicLink::Network(network.clone()),
        (None, None, None) => NicLink::HostDefault,
    };
    let model = nic.model.unwrap_or(vm.spec.platform().nic_model);
    DomainNic {
        mac: port.map_or_else(|| nic.mac_address(vm.id, at), |port| port.mac),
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

fn disk(error: io::Error) -> StorageError {
    StorageError::Refused(format!("cannot create the VM's files: {error}"))
}

#[cfg(test)]
mod tests;
