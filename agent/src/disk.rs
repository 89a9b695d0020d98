//! Disk file primitives shared by the hypervisor drivers and storage.

pub mod link;
mod location;
pub(crate) mod mirror_target;
pub mod native;
pub(crate) mod nbd;
pub mod passphrase;
pub mod progress;
pub mod qemu_img;
pub(crate) mod snapshot_image;
mod snapshots;
pub mod tracking;
pub mod tuning;

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use novacron_protocol::ByteCount;
use novacron_protocol::storage::image::ImageFile;

pub use location::{DiskLocation, QemuImage};

/// Folder of a pool whose files are purged when the pool runs short of space.
pub(crate) const TRASH: &str = "trash";
/// Folder of a pool for the trash entries that stay until a user purges them.
pub(crate) const RETAINED: &str = "retained";

/// Directory for keys and fencing records, which must not outlast a reboot. Guests that release 0.2.0
/// started have their records there.
pub(crate) const RUNTIME_DIR: &str = "/run/novacron/ceph";

/// Unit of `st_blocks`; see stat(2).
const STAT_BLOCK_BYTES: u64 = 512;

/// Failure of an operation on an image or disk.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, serde::Serialize, serde::Deserialize)]
pub enum StorageError {
    /// A temporary failure; retry later.
    #[error("{0}")]
    Unavailable(String),
    /// The image or disk is invalid, or local I/O failed.
    #[error("{0}")]
    Refused(String),
}

/// Result of an operation that can fail with [`StorageError`].
pub type StorageResult<T> = Result<T, StorageError>;

/// Source and destination of one disk copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskCopy {
    /// The source disk, which may be a [link] to the disk of an adopted domain.
    pub from: DiskLocation,
    pub to: DiskLocation,
    /// Whether `to` is in a shared pool.
    pub is_shared: bool,
    /// The backing image that the source disk and its copy share, and the image's path.
    pub base: Option<(ImageFile, PathBuf)>,
}

/// Returns the free bytes of the file system that holds `dir`.
pub(crate) fn free_in(dir: &Path) -> io::Result<u64> {
    let found = rustix::fs::statvfs(dir)?;
    Ok(found.f_bavail.saturating_mul(found.f_frsize))
}

/// Like [`free_in`] for a directory in a pool, but counts that pool's trash as free.
pub(crate) fn available_in(dir: &Path) -> io::Result<u64> {
    // The deepest folders of a pool are like `replicas/<vm>`.
    let trash = dir.ancestors().take(3).find_map(|pool| fs::read_dir(pool.join(TRASH)).ok());
    let files = trash.into_iter().flatten().filter_map(|file| file.ok()?.metadata().ok());
    Ok(free_in(dir)? + files.map(|file| file.blocks() * STAT_BLOCK_BYTES).sum::<u64>())
}

/// Fails unless the file system that holds `dir` has room for `needed`. A full one would stall guests.
pub(crate) fn require_space(dir: &Path, needed: ByteCount) -> StorageResult<()> {
    let shown = dir.display();
    Err(StorageError::Refused(match available_in(dir).map(ByteCount) {
        Ok(free) if needed <= free => return Ok(()),
        Ok(free) => {
            format!("not enough disk space: {needed} is needed, but {shown} has {free} left")
        }
        Err(error) => format!("cannot measure {shown}: {error}"),
    }))
}

/// Returns the bytes allocated to `file`, excluding holes, or 0 if it does not exist.
pub(crate) fn allocated_bytes(file: &Path) -> u64 {
    fs::metadata(file).map_or(0, |found| found.blocks() * STAT_BLOCK_BYTES)
}
