//! The [`StorageBackend`] trait, and its implementations for directories, LVM, ZFS, Ceph RBD and SANs.
//!
//! A pool holds disks and small records. Both are named by a [`PoolKey`].

pub mod directory;
mod encrypted;
pub mod guest_drives;
mod helper;
mod lock_test;
pub mod rbd;
pub mod san;
pub mod thin;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use novacron_protocol::backup::catalog::ROOT_DISK;
use novacron_protocol::storage::drive::FormatDrives;
use novacron_protocol::storage::image::ImageFile;
use novacron_protocol::storage::pool::{DesiredPool, LockSupport, PoolBackend, PoolSpace};
use novacron_protocol::{ByteCount, Name, ObjectId};

use self::directory::DirectoryBackend;
use crate::disk::native::NativeSource;
use crate::disk::passphrase::PassphraseId;
use crate::disk::progress::CopyObserver;
use crate::disk::{DiskLocation, StorageResult, tuning};

/// Name of a disk or record in a pool.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct PoolKey {
    /// A VM id or a word such as `volumes`. Only a local pool has nested folders.
    pub folder: String,
    /// A file name, such as `disk.qcow2`.
    pub file: String,
}

impl PoolKey {
    pub fn new(folder: impl fmt::Display, file: impl Into<String>) -> Self {
        Self { folder: folder.to_string(), file: file.into() }
    }

    /// The record that identifies a pool's storage. It is the first that a host reads.
    pub(crate) fn token() -> Self {
        Self::new("pool", "token")
    }
}

/// Opens the backend of `pool`. `resolve` turns a pool's path into a directory of this host.
pub(crate) fn open(
    pool: &DesiredPool,
    resolve: impl Fn(&str) -> StorageResult<PathBuf>,
) -> StorageResult<Arc<dyn StorageBackend>> {
    Ok(match &pool.backend {
        PoolBackend::LocalDirectory { path } => Arc::new(DirectoryBackend::local(resolve(path)?)),
        PoolBackend::SharedDirectory { path } => {
            Arc::new(DirectoryBackend::shared(resolve(path)?).with_encryption_of(pool)?)
        }
        PoolBackend::Rbd { .. } => Arc::new(rbd::RbdBackend::new(pool)?),
        PoolBackend::LvmThin { .. } | PoolBackend::Zfs { .. } => {
            Arc::new(thin::ThinBackend::new(&pool.backend)?)
        }
        PoolBackend::Iscsi { .. }
        | PoolBackend::NvmeTcp { .. }
        | PoolBackend::SharedDevice { .. } => Arc::new(san::SanBackend::new(pool)?),
    })
}

/// Does the privileged work of the backends, for the requests on the standard input.
///
/// # Errors
/// If a request is malformed. It is no error if the agent has stopped meanwhile.
pub fn serve_requests() -> serde_json::Result<()> {
    helper::serve(&[
        helper::handler::<thin::service::PoolRequest>(),
        helper::handler::<san::SanRequest>(),
        helper::handler::<guest_drives::DriveRequest>(),
    ])
}

/// Returns the disk that a domain's `source` names together with its `passphrase`, if it belongs to a backend.
pub(crate) fn locate(
    source: &NativeSource<'_>,
    passphrase: Option<PassphraseId>,
) -> Option<DiskLocation> {
    match source {
        NativeSource::File(path) => Some(directory::locate(path, passphrase)),
        NativeSource::Device(path) => san::locate(path, passphrase).or_else(|| thin::locate(path)),
        NativeSource::Network(source) => rbd::locate(source, passphrase),
    }
}

/// Deletes the keys and devices that this host holds for a pool that it no longer uses.
pub(crate) fn forget(pool: &DesiredPool) {
    encrypted::forget(pool);
    rbd::forget(pool.id);
    san::forget(pool.id);
}

/// An image file and its path in this host's image cache.
pub type CachedImage = (ImageFile, PathBuf);

/// A disk in a pool that this host can use. The disk need not exist.
#[derive(Debug, Clone)]
pub struct PoolDisk {
    /// Name of a VM's data disk; `None` for any other disk.
    pub name: Option<Name>,
    /// `None` for the host's default directory.
    pub pool: Option<Name>,
    pub backend: Arc<dyn StorageBackend>,
    pub key: PoolKey,
}

impl PoolDisk {
    /// Fails if the pool has no room for a copy of `from`. A full pool would stall other guests.
    pub(crate) fn check_room_for(&self, from: &Self) -> StorageResult<()> {
        // A live copy to a block device also writes the holes.
        let needed =
            match from.location().any_file().filter(|_| self.location().raw_device().is_none()) {
                Some(path) => ByteCount(crate::disk::qemu_img::copy_bytes(path)),
                None => from.size()?.unwrap_or_default(),
            };
        if needed <= self.backend.space()?.free {
            return Ok(());
        }
        let text = format!("not enough disk space: the copy needs {needed}");
        Err(crate::disk::StorageError::Refused(text))
    }

    /// Creates a disk that a guest will write to. Unlike a copy that is sent as a file, it may be
    /// much longer than its content.
    pub(crate) fn create_for_guest(
        &self,
        base: Option<&CachedImage>,
        size: ByteCount,
    ) -> StorageResult<()> {
        self.backend.create(&self.key, base, size)?;
        if let Some(Err(error)) =
            self.location().file().map(|file| tuning::extend_sparsely(file, size))
        {
            tracing::debug!(disk = %self.location(), %error, "cannot extend the disk's file");
        }
        Ok(())
    }

    /// Returns the space that removing the disk would free, or the virtual size of a disk that is no file.
    pub(crate) fn occupied(&self) -> ByteCount {
        match self.location().any_file() {
            Some(file) if file.is_symlink() => ByteCount::ZERO,
            Some(file) => ByteCount(crate::disk::allocated_bytes(file)),
            None => self.size().ok().flatten().unwrap_or_default(),
        }
    }

    /// Returns the name by which users know a VM's disk.
    pub(crate) fn name_or_root(&self) -> Name {
        self.name
            .clone()
            .unwrap_or_else(|| ROOT_DISK.parse().expect("the constant is a valid name"))
    }

    pub fn location(&self) -> DiskLocation {
        self.backend.locate(&self.key)
    }

    pub(crate) fn exists(&self) -> StorageResult<bool> {
        self.backend.exists(&self.key)
    }

    /// Returns the virtual size, or `None` if the disk does not exist.
    pub(crate) fn size(&self) -> StorageResult<Option<ByteCount>> {
        self.backend.size(&self.key)
    }
}

/// Who uses a local pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PoolOwner {
    ThisHost,
    /// The pool was left untouched. The shell command `release` removes the other host's mark.
    OtherHost {
        release: String,
    },
}

/// The storage of one pool.
///
/// All methods block. They fail with [`crate::disk::StorageError::Unavailable`] if a retry may
/// succeed. Unless stated otherwise, no guest may have the disk open.
pub trait StorageBackend: Send + Sync + fmt::Debug {
    /// Whether other hosts see the same disks.
    fn is_shared(&self) -> bool;

    /// Returns the pool's directory, if its disks are files.
    fn dir(&self) -> Option<&Path> {
        None
    }

    /// Returns the backend itself, if its disks can have synchronous replicas.
    fn as_thin(&self) -> Option<&thin::ThinBackend> {
        None
    }

    /// Whether the pool is known to encrypt all disks and records that it stores. Does no I/O.
    fn is_encrypted(&self) -> bool {
        false
    }

    /// Makes the storage of a pool from the drives that `request` names. Fails if the storage exists, or a
    /// drive is in use or has data whose loss is not confirmed.
    fn format(&self, _host: ObjectId, _request: &FormatDrives) -> StorageResult<()> {
        Err(crate::disk::StorageError::Refused(
            "this type of pool is not made of drives".to_owned(),
        ))
    }

    /// Checks a pool that has no directory, and marks a local one as that of `host` on first use.
    /// Completes interrupted changes, and makes the disks accessible. It precedes the calls below, and
    /// is repeated regularly.
    fn activate(&self, _host: ObjectId) -> StorageResult<PoolOwner> {
        Ok(PoolOwner::ThisHost)
    }

    /// Measures the pool. An active local pool without a directory does no I/O for it.
    fn space(&self) -> StorageResult<PoolSpace>;

    /// Tests whether this host sees the locks of other hosts. Every host of a shared pool calls
    /// this regularly.
    fn test_locks(&self, _is_manager: bool) -> LockSupport {
        LockSupport::Working
    }

    /// Returns where QEMU finds the disk, which need not exist. Does no I/O.
    fn locate(&self, key: &PoolKey) -> DiskLocation;

    /// Lists the [`PoolKey::file`] of each disk in `folder`. The list may include records.
    fn list(&self, folder: &str) -> StorageResult<Vec<String>>;

    /// Lists the records in `folder`. The list may include disks.
    fn list_records(&self, folder: &str) -> StorageResult<Vec<String>> {
        self.list(folder)
    }

    /// Returns the disk's virtual size, or `None` if it does not exist. It may be open. A backend may
    /// round every size up to its unit of allocation.
    fn size(&self, key: &PoolKey) -> StorageResult<Option<ByteCount>>;

    /// Whether the disk exists, even if it is corrupt.
    fn exists(&self, key: &PoolKey) -> StorageResult<bool> {
        Ok(self.size(key)?.is_some())
    }

    /// Whether a guest on any host has the disk open. True if that cannot be determined.
    fn is_open(&self, key: &PoolKey) -> bool;

    /// Atomically creates a disk that does not exist: a thin clone of `base`, or an empty one. A
    /// shared pool first imports `base`, which several hosts may do at once.
    fn create(
        &self,
        key: &PoolKey,
        base: Option<&CachedImage>,
        size: ByteCount,
    ) -> StorageResult<()>;

    /// Atomically creates or replaces a disk with the content of `from`, without its snapshots.
    /// If `from` is a clone of `base`, the copy may be one too.
    fn import(
        &self,
        key: &PoolKey,
        from: &DiskLocation,
        base: Option<&CachedImage>,
        observer: &dyn CopyObserver,
    ) -> StorageResult<()>;

    /// Grows the disk's virtual size to at least `size`.
    fn grow(&self, key: &PoolKey, size: ByteCount) -> StorageResult<()>;

    /// Makes the disk independent of its base image. Idempotent.
    fn flatten(&self, key: &PoolKey) -> StorageResult<()>;

    /// Points a disk at this pool's copy of `base`, of which it is a clone. Idempotent.
    fn rebase(&self, _key: &PoolKey, _base: &CachedImage) -> StorageResult<()> {
        Ok(())
    }

    /// Atomically renames a disk. Fails if `to` exists. If two hosts rename the same disk, one
    /// fails. A clone that moves to another folder must be flattened before, or rebased afterwards.
    fn rename(&self, from: &PoolKey, to: &PoolKey) -> StorageResult<()>;

    /// Deletes a disk and its snapshots. Idempotent.
    fn remove(&self, key: &PoolKey) -> StorageResult<()>;

    /// Deletes all disks and records in `folder`. Idempotent.
    fn remove_folder(&self, folder: &str) -> StorageResult<()>;

    /// Deletes the imported base images that have no clones.
    fn remove_unused_bases(&self) -> StorageResult<()>;

    /// Reads a record, or returns `None` if it does not exist.
    fn read_record(&self, key: &PoolKey) -> StorageResult<Option<Vec<u8>>>;

    /// Atomically and durably replaces a record of a few MiB at most. `None` deletes it.
    fn write_record(&self, key: &PoolKey, content: Option<&[u8]>) -> StorageResult<()>;
}
