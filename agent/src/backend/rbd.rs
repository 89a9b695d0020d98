//! The Ceph backend.
//!
//! A disk is the raw image `novacron.<folder>.<file>`. The records of a folder are values of one
//! RADOS object. Images with other names are never touched, so other software can share the pool.
//!
//! In an encrypted pool, the RBD image holds a qcow2 image, which has the disk's size and snapshots.

mod command;
mod image;
mod pool;

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use novacron_protocol::storage::pool::{DesiredPool, PoolBackend, PoolSpace};
use novacron_protocol::{ByteCount, ObjectId};
use uuid::Uuid;

use self::image::RbdImage;
use self::pool::{RbdPool, record_object};
use super::encrypted::{EncryptedDisk, PoolEncryption};
use super::{CachedImage, PoolKey, StorageBackend};
use crate::disk::native::{NativeDisk, NetworkSource};
use crate::disk::passphrase::PassphraseId;
use crate::disk::progress::CopyObserver;
use crate::disk::{DiskLocation, StorageError, StorageResult, qemu_img};

/// Folder of the imported base images, which are named by their digest.
const BASES: &str = "base";
const BASE_SNAPSHOT: &str = "base";
/// Folder of the images that are being created or deleted. Each is named by a version 7 UUID.
const DRAFTS: &str = "draft";
/// Age after which a draft that no client has open counts as abandoned.
const DRAFT_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// A pool of RBD images.
#[derive(Debug)]
pub struct RbdBackend {
    pool: Arc<RbdPool>,
    encryption: PoolEncryption,
}

impl RbdBackend {
    /// Stores the pool's client configuration on this host, without contacting Ceph.
    ///
    /// # Errors
    /// If `desired` is not a Ceph pool with a key, or the configuration cannot be written.
    pub fn new(desired: &DesiredPool) -> StorageResult<Self> {
        let (PoolBackend::Rbd { monitors, pool, user }, Some(key)) =
            (&desired.backend, &desired.key)
        else {
            let text = format!("this host has no Ceph key for pool {}", desired.name);
            return Err(StorageError::Unavailable(text));
        };
        let (name, user) = (pool.to_string(), user.to_string());
        let pool = RbdPool { id: desired.id, monitors: monitors.clone(), name, user };
        pool.configure(key)?;
        Ok(Self { pool: Arc::new(pool), encryption: PoolEncryption::of(desired)? })
    }

    fn image(&self, PoolKey { folder, file }: &PoolKey) -> RbdImage {
        self.pool.image(prefix(folder) + &replace_suffix(file, ".qcow2", ".raw"))
    }

    fn disk(&self, image: &RbdImage) -> Arc<dyn NativeDisk> {
        disk_in(image.clone(), self.encryption.passphrase())
    }

    /// Creates `image` as an empty disk of `size`.
    fn create_empty(&self, image: &RbdImage, size: ByteCount) -> StorageResult<()> {
        match self.encryption.passphrase() {
            Some(passphrase) => image.create_encrypted(size, passphrase),
            None => image.create(size),
        }
    }

    fn new_draft(&self) -> RbdImage {
        self.image(&PoolKey::new(DRAFTS, Uuid::now_v7().to_string()))
    }

    /// Lets `fill` create a draft, and renames that to `image`.
    fn build(
        &self,
        image: &RbdImage,
        fill: impl FnOnce(&RbdImage) -> StorageResult<()>,
    ) -> StorageResult<()> {
        let draft = self.new_draft();
        fill(&draft).and_then(|()| draft.rename(image)).inspect_err(|_| drop(draft.remove()))
    }

    fn clone_base(&self, clone: &RbdImage, (file, path): &CachedImage) -> StorageResult<()> {
        let base = self.image(&PoolKey::new(BASES, file.digest.to_string()));
        if clone.create_clone(&base, BASE_SNAPSHOT)? {
            return Ok(());
        }
        let imported = self.build(&base, |draft| {
            self.create_empty(draft, file.virtual_size)?;
            qemu_img::fill(&qemu_img::base_image(file, path), &*self.disk(draft), &|| false)?;
            draft.add_snapshot(BASE_SNAPSHOT)
        });
        // The import also fails if another host finished first.
        if clone.create_clone(&base, BASE_SNAPSHOT)? {
            return Ok(());
        }
        imported.and(Err(StorageError::Unavailable(format!("{base} was removed as unused"))))
    }
}

impl StorageBackend for RbdBackend {
    fn is_shared(&self) -> bool {
        true
    }

    fn is_encrypted(&self) -> bool {
        self.encryption.passphrase().is_some()
    }

    fn space(&self) -> StorageResult<PoolSpace> {
        self.pool.space()
    }

    fn locate(&self, key: &PoolKey) -> DiskLocation {
        DiskLocation::Native(self.disk(&self.image(key)))
    }

    fn list(&self, folder: &str) -> StorageResult<Vec<String>> {
        let (names, prefix) = (self.pool.image_names()?, prefix(folder));
        let files = names.iter().filter_map(|name| name.strip_prefix(&prefix));
        Ok(files.map(|file| replace_suffix(file, ".raw", ".qcow2")).collect())
    }

    fn list_records(&self, folder: &str) -> StorageResult<Vec<String>> {
        self.pool.keys(&record_object(folder))
    }

    fn size(&self, key: &PoolKey) -> StorageResult<Option<ByteCount>> {
        let image = self.image(key);
        match image.size_if_found()? {
            Some(_) if self.is_encrypted() => self.disk(&image).size().map(Some),
            size => Ok(size),
        }
    }

    fn exists(&self, key: &PoolKey) -> StorageResult<bool> {
        Ok(self.image(key).size_if_found()?.is_some())
    }

    fn is_open(&self, key: &PoolKey) -> bool {
        self.image(key).is_open()
    }

    fn create(
        &self,
        key: &PoolKey,
        base: Option<&CachedImage>,
        size: ByteCount,
    ) -> StorageResult<()> {
        self.build(&self.image(key), |draft| match base {
            Some(base) => self.clone_base(draft, base).and_then(|()| self.disk(draft).grow(size)),
            None => self.create_empty(draft, size),
        })
    }

    fn import(
        &self,
        key: &PoolKey,
        from: &DiskLocation,
        _base: Option<&CachedImage>,
        observer: &dyn CopyObserver,
    ) -> StorageResult<()> {
        let size = from.size()?;
        let (source, image) = (from.qemu_image(), self.image(key));
        self.build(&image, |draft| {
            self.create_empty(draft, size)?;
            qemu_img::fill(&source, &*self.disk(draft), observer)?;
            // RBD cannot rename over an image. After a crash here, the caller still has `from`.
            image.remove()
        })
    }

    fn grow(&self, key: &PoolKey, size: ByteCount) -> StorageResult<()> {
        self.disk(&self.image(key)).grow(size)
    }

    fn flatten(&self, key: &PoolKey) -> StorageResult<()> {
        self.image(key).flatten()
    }

    fn rename(&self, from: &PoolKey, to: &PoolKey) -> StorageResult<()> {
        self.image(from).rename_exclusively(&self.image(to))
    }

    fn remove(&self, key: &PoolKey) -> StorageResult<()> {
        self.image(key).remove()
    }

    fn remove_folder(&self, folder: &str) -> StorageResult<()> {
        for file in self.list(folder)? {
            self.remove(&PoolKey::new(folder, file))?;
        }
        self.pool.remove_object(&record_object(folder))
    }

    fn remove_unused_bases(&self) -> StorageResult<()> {
        for name in self.pool.image_names()? {
            let image = self.pool.image(&name);
            let is_unused = name.starts_with(&prefix(BASES))
                || (name.strip_prefix(&prefix(DRAFTS)).is_some_and(is_old) && !image.is_open());
            if is_unused && !image.has_clones()? {
                // Free the name first. If a clone appears meanwhile, Ceph keeps the image but not
                // its snapshot, so it could not be cloned again.
                let draft = self.new_draft();
                image.rename(&draft).and_then(|()| draft.remove())?;
            }
        }
        Ok(())
    }

    fn read_record(&self, key: &PoolKey) -> StorageResult<Option<Vec<u8>>> {
        let stored = self.pool.value(&record_object(&key.folder), &key.file)?;
        stored.map(|it| self.encryption.open_record(key, it)).transpose()
    }

    fn write_record(&self, key: &PoolKey, content: Option<&[u8]>) -> StorageResult<()> {
        let stored = content.map(|it| self.encryption.seal_record(it));
        self.pool.set_value(&record_object(&key.folder), &key.file, stored.as_deref())
    }
}

/// Returns the image that `source` describes, if it is one. It needs no monitors to be operated on.
pub(super) fn locate(
    source: &NetworkSource,
    passphrase: Option<PassphraseId>,
) -> Option<DiskLocation> {
    let (pool, image) =
        source.name.split_once('/').filter(|_| source.protocol == image::PROTOCOL)?;
    let (id, monitors, user) = (source.secret, source.hosts.clone(), source.user.clone());
    let pool = Arc::new(RbdPool { id, monitors, name: pool.to_owned(), user });
    Some(DiskLocation::Native(disk_in(pool.image(image), passphrase)))
}

fn disk_in(image: RbdImage, passphrase: Option<PassphraseId>) -> Arc<dyn NativeDisk> {
    match passphrase {
        Some(passphrase) => Arc::new(EncryptedDisk { container: image, passphrase }),
        None => Arc::new(image),
    }
}

/// Deletes this host's files about the storage pool `id`, if there are any.
pub(super) fn forget(id: ObjectId) {
    RbdPool::forget(id);
}

fn prefix(folder: &str) -> String {
    format!("novacron.{folder}.")
}

fn replace_suffix(text: &str, old: &str, new: &str) -> String {
    text.strip_suffix(old).map_or_else(|| text.to_owned(), |stem| format!("{stem}{new}"))
}

fn is_old(draft: &str) -> bool {
    let created = Uuid::parse_str(draft).ok().and_then(|id| id.get_timestamp());
    let created = created.map(|at| UNIX_EPOCH + Duration::from_secs(at.to_unix().0));
    created.and_then(|at| at.elapsed().ok()).is_some_and(|age| age > DRAFT_AGE_MAX)
}
