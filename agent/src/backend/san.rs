//! SAN pools: an LVM volume group on one block device that all hosts write to.
//!
//! A disk is a qcow2 image that fills a thick logical volume, which gives it snapshots and hides what
//! the volume held before. Persistent reservations cut off a host that has lost its disks to another.
//! See `docs/decisions/0029-san-pools.md`.

mod client;
mod disk;
mod login;
mod lun;
mod mappings;
mod request;
mod reservation;
mod roster;
mod service;
mod session;
mod volume_group;

use std::path::Path;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use novacron_protocol::storage::drive::FormatDrives;
use novacron_protocol::storage::image::FileRole;
use novacron_protocol::storage::pool::{DesiredPool, PoolSpace};
use novacron_protocol::{ByteCount, ObjectId};
use parking_lot::Mutex;
use rustix::fs::OFlags;
use uuid::Uuid;

use self::client::SanPool;
use self::disk::SanDisk;
pub(crate) use self::login::initiator;
pub(super) use self::request::SanRequest;
use self::request::{BASES, DRAFTS, SanAction, VolumeKey};
use super::encrypted::PoolEncryption;
use super::{CachedImage, PoolKey, PoolOwner, StorageBackend};
use crate::disk::passphrase::PassphraseId;
use crate::disk::progress::CopyObserver;
use crate::disk::{DiskLocation, QemuImage, StorageError, StorageResult, qemu_img};

/// A pool on a shared block device.
#[derive(Debug)]
pub struct SanBackend {
    pool: Arc<SanPool>,
    encryption: PoolEncryption,
    /// Keeps VMs that start together from each importing the same image.
    importing: Mutex<()>,
}

impl SanBackend {
    /// Returns the backend of `desired`, without accessing it.
    ///
    /// # Errors
    /// If the pool's passphrase cannot be stored on this host.
    pub fn new(desired: &DesiredPool) -> StorageResult<Self> {
        let pool = SanPool::of(desired.id);
        pool.configure(desired.backend.clone(), desired.key.clone());
        Ok(Self { pool, encryption: PoolEncryption::of(desired)?, importing: Mutex::default() })
    }

    fn disk(&self, key: &PoolKey) -> SanDisk {
        SanDisk::new(&self.pool, key.clone(), self.encryption.passphrase())
    }

    /// Lets `fill` write to an empty disk of `size` on a volume with room for `data`, and then takes the action
    /// that `publish` returns for that draft.
    fn build(
        &self,
        (size, data): (ByteCount, ByteCount),
        fill: impl FnOnce(&SanDisk) -> StorageResult<()>,
        publish: impl FnOnce(PoolKey) -> SanAction,
    ) -> StorageResult<()> {
        let key = PoolKey::new(DRAFTS, Uuid::new_v4().simple().to_string());
        let draft = self.disk(&key);
        let built =
            self.pool.call(SanAction::CreateDraft(key.clone(), draft.capacity_for(data, 0)));
        built
            .and_then(|()| draft.write_header(size))
            .and_then(|()| fill(&draft))
            .and_then(|()| self.pool.call(publish(key.clone())))
            .inspect_err(|_| drop(self.pool.call::<()>(SanAction::DiscardDraft(key))))
    }

    /// Returns the pool's copy of `image`, which is imported if it is missing.
    fn base(&self, (image, path): &CachedImage) -> StorageResult<PoolKey> {
        let (key, _importing) =
            (PoolKey::new(BASES, image.digest.to_string()), self.importing.lock());
        if self.exists(&key)? {
            return Ok(key);
        }
        // Nothing writes to the copy, so it needs no room for the image's holes.
        let used = match image.role {
            FileRole::RawDisk => None,
            _ => qemu_img::query(&["measure", "-O", "qcow2"], path)?["required"].as_u64(),
        };
        let sizes = (image.virtual_size, used.map_or(image.virtual_size, ByteCount));
        let fill =
            |draft: &SanDisk| qemu_img::fill(&qemu_img::base_image(image, path), draft, &|| false);
        let publish =
            |draft| SanAction::Publish { draft, key: key.clone(), base: None, replaces: false };
        match self.build(sizes, fill, publish) {
            // The import also fails if another host finished first.
            Err(error) if !self.exists(&key)? => Err(error),
            _ => Ok(key),
        }
    }
}

impl StorageBackend for SanBackend {
    fn is_shared(&self) -> bool {
        true
    }

    fn is_encrypted(&self) -> bool {
        self.encryption.passphrase().is_some()
    }

    fn format(&self, host: ObjectId, request: &FormatDrives) -> StorageResult<()> {
        self.pool.set_host(host);
        self.pool.call(SanAction::Format(request.clone()))
    }

    fn activate(&self, host: ObjectId) -> StorageResult<PoolOwner> {
        self.pool.set_host(host);
        self.pool.call(SanAction::Activate).map(|()| PoolOwner::ThisHost)
    }

    fn space(&self) -> StorageResult<PoolSpace> {
        self.pool.call(SanAction::Space)
    }

    fn locate(&self, key: &PoolKey) -> DiskLocation {
        DiskLocation::Native(Arc::new(self.disk(key)))
    }

    fn list(&self, folder: &str) -> StorageResult<Vec<String>> {
        self.pool.call(SanAction::List { folder: folder.to_owned(), are_records: false })
    }

    fn list_records(&self, folder: &str) -> StorageResult<Vec<String>> {
        self.pool.call(SanAction::List { folder: folder.to_owned(), are_records: true })
    }

    fn size(&self, key: &PoolKey) -> StorageResult<Option<ByteCount>> {
        self.pool.call(SanAction::Size(key.clone()))
    }

    fn exists(&self, key: &PoolKey) -> StorageResult<bool> {
        Ok(self.list(&key.folder)?.contains(&key.file))
    }

    fn is_open(&self, key: &PoolKey) -> bool {
        self.pool.call(SanAction::IsOpen(key.clone())).unwrap_or(true)
    }

    fn create(
        &self,
        key: &PoolKey,
        base: Option<&CachedImage>,
        size: ByteCount,
    ) -> StorageResult<()> {
        base.map_or(Ok(()), |(image, _)| qemu_img::check_fits(image, size))?;
        let base = base.map(|it| self.base(it)).transpose()?;
        let source = base.as_ref().map(|it| self.disk(it));
        let fill = |draft: &SanDisk| match &source {
            Some(source) => qemu_img::fill(&QemuImage::of(source), draft, &|| false),
            None => Ok(()),
        };
        let (key, base) = (key.clone(), base.map(|it| it.file));
        let publish = |draft| SanAction::Publish { draft, key, base, replaces: false };
        self.build((size, size), fill, publish)
    }

    fn import(
        &self,
        key: &PoolKey,
        from: &DiskLocation,
        _base: Option<&CachedImage>,
        observer: &dyn CopyObserver,
    ) -> StorageResult<()> {
        let size = from.size()?;
        let fill = |draft: &SanDisk| qemu_img::fill(&from.qemu_image(), draft, observer);
        let publish =
            |draft| SanAction::Publish { draft, key: key.clone(), base: None, replaces: true };
        self.build((size, size), fill, publish)
    }

    fn grow(&self, key: &PoolKey, size: ByteCount) -> StorageResult<()> {
        self.disk(key).grow_to(size, false)
    }

    fn flatten(&self, key: &PoolKey) -> StorageResult<()> {
        self.pool.call(SanAction::ForgetBase(key.clone()))
    }

    fn rename(&self, from: &PoolKey, to: &PoolKey) -> StorageResult<()> {
        self.pool.call(SanAction::Rename(from.clone(), to.clone()))
    }

    fn remove(&self, key: &PoolKey) -> StorageResult<()> {
        self.pool.call(SanAction::Remove(VolumeKey::Disk(key.clone())))
    }

    fn remove_folder(&self, folder: &str) -> StorageResult<()> {
        self.pool.call(SanAction::RemoveFolder(folder.to_owned()))
    }

    fn remove_unused_bases(&self) -> StorageResult<()> {
        self.pool.call(SanAction::RemoveUnusedBases)
    }

    fn read_record(&self, key: &PoolKey) -> StorageResult<Option<Vec<u8>>> {
        let text: Option<String> = self.pool.call(SanAction::ReadRecord(key.clone()))?;
        let content = text.map(|it| BASE64_STANDARD.decode(it)).transpose();
        let stored = content.map_err(|error| StorageError::Unavailable(error.to_string()))?;
        stored.map(|it| self.encryption.open_record(key, it)).transpose()
    }

    fn write_record(&self, key: &PoolKey, content: Option<&[u8]>) -> StorageResult<()> {
        self.pool.call(match content.map(|it| self.encryption.seal_record(it)) {
            Some(content) => SanAction::WriteRecord(key.clone(), BASE64_STANDARD.encode(content)),
            None => SanAction::Remove(VolumeKey::Record(key.clone())),
        })
    }
}

/// Returns the disk whose device is `path`, if that is in a SAN pool.
pub(super) fn locate(path: &Path, passphrase: Option<PassphraseId>) -> Option<DiskLocation> {
    let (pool, key) = request::parse_link(path)?;
    Some(DiskLocation::Native(Arc::new(SanDisk::new(&SanPool::of(pool), key, passphrase))))
}

/// Whether the block `device` holds a SAN pool. Blocks.
pub(crate) fn holds_pool(device: &Path) -> bool {
    let file = lun::Lun::of(device).open(OFlags::RDONLY);
    matches!(file.and_then(|it| volume_group::GroupLabel::read(&it)), Ok(Some(_)))
}

/// Removes this host's devices of the storage pool `id` in the background, if it is a SAN pool.
pub(super) fn forget(id: ObjectId) {
    let pool = SanPool::of(id);
    std::thread::spawn(move || pool.call::<()>(SanAction::Leave));
}

#[cfg(test)]
mod tests {
    use novacron_protocol::storage::pool::PoolBackend;

    use super::*;

    #[test]
    fn disk_is_recognised_by_its_device_and_keeps_its_format() {
        let device = PoolBackend::SharedDevice { device: "/dev/disk/by-id/a".to_owned() };
        let pool = DesiredPool::new(ObjectId::from_uuid(Uuid::max()), "a".parse().unwrap(), device);
        let disk =
            SanBackend::new(&pool).unwrap().locate(&PoolKey::new("volumes", "1.data.shop.qcow2"));
        let found = locate(disk.device().unwrap(), None).unwrap();
        assert_eq!(
            (&found, found.resolve().1.as_str(), found.raw_device()),
            (&disk, "qcow2", None)
        );
        assert_eq!(locate(Path::new("/dev/novacron/zfs/tank/novacron.a"), None), None);
    }
}
