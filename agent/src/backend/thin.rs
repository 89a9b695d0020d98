//! Pools of thin volumes on the host's own drives: LVM thin pools and ZFS datasets.
//!
//! Every disk, snapshot, record and base image is a volume. A clone is independent of its origin, so
//! any volume can be removed. Volumes without NovaCron's prefix are never touched.

mod disk;
mod drbd;
mod engine;
mod luks;
mod lvm;
mod mapper;
mod naming;
mod pool;
pub(super) mod service;
mod sync_disk;
mod zfs;

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use novacron_protocol::storage::drive::FormatDrives;
use novacron_protocol::storage::pool::{PoolBackend, PoolSpace};
use novacron_protocol::{ByteCount, ObjectId};
use parking_lot::Mutex;

use self::disk::ThinDisk;
pub(crate) use self::drbd::{
    CopyState, DrbdStatus, DrbdStatuses, LinkSettings, LinkState, LinkStep,
};
use self::engine::{ThinStep, ThinVolume};
use self::naming::VolumeRole;
use self::pool::{ThinPoolHandle, cloning, removal, renaming};
pub(crate) use self::sync_disk::SyncDisk;
use super::{CachedImage, PoolKey, PoolOwner, StorageBackend};
use crate::disk::progress::CopyObserver;
use crate::disk::{DiskLocation, RETAINED, StorageError, StorageResult, qemu_img};
use crate::encryption;

/// Folder of the imported base images, which are named by their digest.
const BASES: &str = "base";
/// A record's volume begins with the length of the content, as a little-endian `u64`.
const HEADER_BYTES: usize = 8;
/// Free space without which no volume is made, because a write to it might block.
const FREE_MIN: ByteCount = ByteCount::mib(1);
/// Time to wait for the host's first storage key.
const KEY_TIMEOUT: Duration = Duration::from_secs(30);
const KEY_POLL: Duration = Duration::from_millis(200);

/// A pool whose disks are block devices.
#[derive(Debug)]
pub struct ThinBackend {
    pool: Arc<ThinPoolHandle>,
    /// Keeps VMs that start together from each copying the same image, and keeps that copy until then.
    importing: Mutex<()>,
}

impl ThinBackend {
    /// Returns the backend of `location`, without accessing it.
    ///
    /// # Errors
    /// If `location` is not a valid thin pool or dataset.
    pub fn new(location: &PoolBackend) -> StorageResult<Self> {
        Ok(Self { pool: ThinPoolHandle::of(location)?, importing: Mutex::default() })
    }

    fn disk(&self, key: &PoolKey) -> ThinDisk {
        let open = if naming::is_for_guest(key) { ThinDisk::for_guest } else { ThinDisk::new };
        open(&self.pool, VolumeRole::Disk.name(key))
    }

    pub(crate) fn sync_disk(&self, key: PoolKey) -> SyncDisk {
        SyncDisk { pool: Arc::clone(&self.pool), key }
    }

    /// Lists the disks in all folders, as far as they are known without I/O.
    pub(crate) fn sync_disks(&self) -> Vec<SyncDisk> {
        let listing = self.pool.cached_listing().unwrap_or_default();
        let keys = listing.volumes.iter().filter_map(|(name, it)| VolumeRole::Disk.key(name, it));
        keys.map(|key| self.sync_disk(key)).collect()
    }

    fn require_space(&self, data: ByteCount) -> StorageResult<()> {
        let (needed, free) = (data + FREE_MIN, self.pool.listing()?.free);
        if needed <= free {
            return Ok(());
        }
        let pool = &self.pool;
        let text = format!("not enough disk space: {needed} is needed, but {pool} has {free} left");
        Err(StorageError::Refused(text))
    }

    /// Lets `fill` write to a new volume of `size`, which then replaces that of `key`.
    fn build(
        &self,
        (role, key): (VolumeRole, &PoolKey),
        size: ByteCount,
        fill: impl FnOnce(&ThinDisk) -> StorageResult<()>,
    ) -> StorageResult<()> {
        let draft = self.pool.new_draft();
        let (name, labels) = (draft.name().to_owned(), role.labels(key));
        self.pool.change(|_| Ok(vec![ThinStep::Create { name, size, labels }]))?;
        let disk = ThinDisk::new(&self.pool, draft.name().to_owned());
        fill(&disk)?;
        disk.flush()?;
        self.pool.replace(&role.name(key), true, |_, to| {
            Ok(ThinStep::Rename { from: draft.name().to_owned(), to })
        })
    }

    /// See [`ThinPoolHandle::depends_on_replica`].
    pub(crate) fn depends_on_replica(&self) -> bool {
        self.pool.depends_on_replica()
    }

    fn keys(&self, role: VolumeRole, folder: &str) -> StorageResult<Vec<String>> {
        let listing = self.pool.listing()?;
        let keys = listing.volumes.iter().filter_map(|(name, volume)| role.key(name, volume));
        Ok(keys.filter(|key| key.folder == folder).map(|key| key.file).collect())
    }

    /// Removes the volumes that `select` chooses, with their snapshots.
    fn remove_where(&self, select: impl Fn(&str, &ThinVolume) -> bool) -> StorageResult<()> {
        let listing = self.pool.listing()?;
        for (name, disk) in listing.volumes.iter().filter(|(name, it)| select(name, it)) {
            // An open volume cannot be removed, so it must not lose its snapshots or its replica either.
            let has_snapshots = listing.volumes.values().any(|it| naming::is_snapshot_of(it, disk));
            if (has_snapshots || naming::pair(disk).is_some()) && self.pool.is_open(name)? {
                return Err(StorageError::Refused(format!("{} is in use", self.pool.device(name))));
            }
        }
        self.pool.change(|listing| {
            let chosen = listing.volumes.iter().filter(|(name, volume)| select(name, volume));
            Ok(chosen.flat_map(|(name, _)| removal(listing, name)).collect())
        })
    }
}

impl StorageBackend for ThinBackend {
    fn is_shared(&self) -> bool {
        false
    }

    fn as_thin(&self) -> Option<&ThinBackend> {
        Some(self)
    }

    fn is_encrypted(&self) -> bool {
        self.pool.cached_listing().is_some_and(|it| it.is_encrypted)
    }

    fn activate(&self, host: ObjectId) -> StorageResult<PoolOwner> {
        self.pool.activate(host)
    }

    fn format(&self, _host: ObjectId, request: &FormatDrives) -> StorageResult<()> {
        // The control plane may have sent the first key together with this request.
        let deadline = Instant::now() + KEY_TIMEOUT;
        while request.encrypt && encryption::storage_keys().is_empty() && Instant::now() < deadline
        {
            thread::sleep(KEY_POLL);
        }
        service::PoolService::default().format(self.pool.location(), request)
    }

    fn space(&self) -> StorageResult<PoolSpace> {
        let listing = self.pool.latest_listing()?;
        let used_by = |is_counted: fn(&str) -> bool| -> ByteCount {
            let disks = listing.volumes.iter().filter(|(name, it)| {
                VolumeRole::Disk.key(name, it).is_some_and(|key| is_counted(&key.folder))
            });
            disks.map(|(_, it)| it.used.min(it.size)).sum()
        };
        // Like snapshots, retained disks take space that no VM is charged for.
        let charged = used_by(|folder| folder != BASES && folder != RETAINED);
        // Clones count the blocks that they share more than once, and may yet overwrite them all.
        let taken = charged.min(listing.used.saturating_sub(used_by(|folder| folder == BASES)));
        Ok(PoolSpace { capacity: listing.free + taken, free: listing.free })
    }

    fn locate(&self, key: &PoolKey) -> DiskLocation {
        DiskLocation::Native(Arc::new(self.disk(key)))
    }

    fn list(&self, folder: &str) -> StorageResult<Vec<String>> {
        self.keys(VolumeRole::Disk, folder)
    }

    fn list_records(&self, folder: &str) -> StorageResult<Vec<String>> {
        self.keys(VolumeRole::Record, folder)
    }

    fn size(&self, key: &PoolKey) -> StorageResult<Option<ByteCount>> {
        Ok(self.pool.listing()?.volumes.get(&VolumeRole::Disk.name(key)).map(|it| it.size))
    }

    fn is_open(&self, key: &PoolKey) -> bool {
        self.pool.is_open(&VolumeRole::Disk.name(key)).unwrap_or(true)
    }

    fn create(
        &self,
        key: &PoolKey,
        base: Option<&CachedImage>,
        size: ByteCount,
    ) -> StorageResult<()> {
        self.require_space(ByteCount::ZERO)?;
        let (name, labels) = (VolumeRole::Disk.name(key), VolumeRole::Disk.labels(key));
        let Some((image, path)) = base else {
            return self.pool.change(|_| Ok(vec![ThinStep::Create { name, size, labels }]));
        };
        qemu_img::check_fits(image, size)?;
        let (base, _importing) =
            (PoolKey::new(BASES, image.digest.to_string()), self.importing.lock());
        if !self.exists(&base)? {
            self.require_space(image.size)?;
            self.build((VolumeRole::Disk, &base), image.virtual_size, |draft| {
                qemu_img::fill(&qemu_img::base_image(image, path), draft, &|| false)
            })?;
        }
        self.pool.change(|listing| {
            let from = VolumeRole::Disk.name(&base);
            let grow = ThinStep::Grow { name: name.clone(), size };
            let grow = (self.pool.find(listing, &from)?.size < size).then_some(grow);
            let labels = naming::with_base(&labels, Some(&from));
            Ok([cloning(&from, name, labels)].into_iter().chain(grow).collect())
        })
    }

    fn import(
        &self,
        key: &PoolKey,
        from: &DiskLocation,
        _base: Option<&CachedImage>,
        observer: &dyn CopyObserver,
    ) -> StorageResult<()> {
        self.require_space(ByteCount::ZERO)?;
        let own = from
            .device()
            .and_then(|it| mapper::parse_guest_path(it).or_else(|| engine::parse_device(it)));
        if let Some((_, from)) = own.filter(|(location, _)| location == self.pool.location()) {
            self.pool.check_current(&from)?;
            return self.pool.replace(&VolumeRole::Disk.name(key), true, |listing, name| {
                let base = naming::base(self.pool.find(listing, &from)?);
                Ok(cloning(&from, name, naming::with_base(&VolumeRole::Disk.labels(key), base)))
            });
        }
        let source = from.qemu_image();
        self.build((VolumeRole::Disk, key), from.size()?, |draft| {
            qemu_img::fill(&source, draft, observer)
        })
    }

    fn grow(&self, key: &PoolKey, size: ByteCount) -> StorageResult<()> {
        self.pool.grow(&VolumeRole::Disk.name(key), size)
    }

    fn flatten(&self, key: &PoolKey) -> StorageResult<()> {
        let name = VolumeRole::Disk.name(key);
        self.pool.change(|listing| {
            let old = self.pool.find(listing, &name)?.labels.clone();
            let new = naming::with_base(&old, None);
            Ok(Vec::from_iter((new != old).then_some(ThinStep::Relabel { name, old, new })))
        })
    }

    fn rename(&self, from: &PoolKey, to: &PoolKey) -> StorageResult<()> {
        self.pool.change(|listing| renaming(&self.pool, listing, (from, to), false))
    }

    fn remove(&self, key: &PoolKey) -> StorageResult<()> {
        let name = VolumeRole::Disk.name(key);
        self.remove_where(|found, _| found == name)
    }

    fn remove_folder(&self, folder: &str) -> StorageResult<()> {
        self.remove_where(|name, volume| {
            let keys = [VolumeRole::Disk, VolumeRole::Record].map(|role| role.key(name, volume));
            keys.into_iter().flatten().any(|key| key.folder == folder)
        })
    }

    fn remove_unused_bases(&self) -> StorageResult<()> {
        let (_importing, listing) = (self.importing.lock(), self.pool.listing()?);
        self.remove_where(|name, volume| {
            VolumeRole::Disk.key(name, volume).is_some_and(|key| key.folder == BASES)
                && listing.volumes.values().all(|it| naming::base(it) != Some(name))
        })
    }

    fn read_record(&self, key: &PoolKey) -> StorageResult<Option<Vec<u8>>> {
        let record = ThinDisk::new(&self.pool, VolumeRole::Record.name(key));
        let read = || {
            let (mut file, mut header) = (File::open(record.path())?, [0; HEADER_BYTES]);
            file.read_exact(&mut header)?;
            let mut content = Vec::new();
            file.take(u64::from_le_bytes(header)).read_to_end(&mut content)?;
            Ok(content)
        };
        self.pool.inspect(|listing| {
            let exists = listing.volumes.contains_key(record.name());
            exists.then(read).transpose().map_err(failed(record.path()))
        })
    }

    fn write_record(&self, key: &PoolKey, content: Option<&[u8]>) -> StorageResult<()> {
        let Some(content) = content else {
            let name = VolumeRole::Record.name(key);
            return self.remove_where(|found, _| found == name);
        };
        self.require_space(ByteCount::ZERO)?;
        let bytes = [&(content.len() as u64).to_le_bytes(), content].concat();
        self.build((VolumeRole::Record, key), ByteCount(bytes.len() as u64), |draft| {
            let write = |mut file: File| file.write_all(&bytes).and_then(|()| file.sync_all());
            File::options()
                .write(true)
                .open(draft.path())
                .and_then(write)
                .map_err(failed(draft.path()))
        })
    }
}

/// Returns the disk whose device is `path`, if that is a guest's device for one of NovaCron's volumes.
pub(super) fn locate(path: &Path) -> Option<DiskLocation> {
    let (location, name) = mapper::parse_guest_path(path)?;
    Some(DiskLocation::Native(Arc::new(ThinDisk::for_guest(
        &ThinPoolHandle::of(&location).ok()?,
        name,
    ))))
}

fn failed(path: &Path) -> impl Fn(io::Error) -> StorageError {
    move |error| StorageError::Refused(format!("cannot access {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_recognised_by_its_device_and_a_foreign_volume_is_not() {
        let [volume_group, thin_pool] = ["my-vg", "data.1"].map(|name| name.parse().unwrap());
        let zfs = PoolBackend::Zfs { dataset: "tank/novacron.vms".to_owned() };
        for location in [PoolBackend::LvmThin { volume_group, thin_pool }, zfs] {
            let backend = ThinBackend::new(&location).unwrap();
            let volume = backend.locate(&PoolKey::new("volumes", "a.qcow2"));
            assert_eq!(engine::parse_device(volume.device().unwrap()).unwrap().0, location);
            let disk = backend.locate(&PoolKey::new(crate::testing::vm_id(1), "disk.qcow2"));
            assert_eq!(locate(disk.device().unwrap()), Some(disk));
        }
        for path in ["/dev/sda", "/dev/pve/vm-100-disk-0", "/dev/novacron/zfs/tank/vm-100-disk-0"] {
            assert_eq!(locate(Path::new(path)), None);
        }
    }
}
