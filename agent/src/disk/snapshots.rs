//! The size and snapshots of a disk, whatever its format.

use novacron_protocol::ByteCount;

use super::native::NativeDisk;
use super::{DiskLocation, StorageResult, qemu_img};

impl DiskLocation {
    pub(crate) fn size(&self) -> StorageResult<ByteCount> {
        self.native().map_or_else(|| qemu_img::size_of(self.require_file()?), NativeDisk::size)
    }

    /// Whether the disk, which may be in use, has the snapshot `name`. `None` if it is unreadable.
    pub(crate) fn has_snapshot(&self, name: &str) -> Option<bool> {
        match self {
            Self::File(file) => qemu_img::has_snapshot(file, name),
            Self::Native(disk) => Some(disk.snapshots().ok()?.iter().any(|found| found == name)),
        }
    }

    /// Whether a disk that no guest has open has any snapshot.
    pub(crate) fn has_snapshots(&self) -> StorageResult<bool> {
        Ok(match self {
            Self::File(file) => {
                qemu_img::query(&["info"], file).is_ok_and(|info| info.get("snapshots").is_some())
            }
            Self::Native(disk) => !disk.snapshots()?.is_empty(),
        })
    }

    /// Creates the snapshot `name` of a disk that no guest has open.
    ///
    /// # Errors
    /// If the disk is missing or its storage fails.
    pub fn add_snapshot(&self, name: &str) -> StorageResult<()> {
        match self {
            Self::File(file) => qemu_img::add_snapshot(file, name),
            Self::Native(disk) => disk.add_snapshot(name),
        }
    }

    /// Returns a disk that no guest has open to the content of its snapshot `name`.
    ///
    /// # Errors
    /// If the snapshot is missing or the storage fails.
    pub fn revert(&self, name: &str) -> StorageResult<()> {
        match self {
            Self::File(file) => qemu_img::apply_snapshot(file, name),
            Self::Native(disk) => disk.revert(name),
        }
    }

    /// Deletes the snapshot `name`, if it exists.
    ///
    /// # Errors
    /// If the storage fails, or the disk is a file that a guest has open.
    pub fn remove_snapshot(&self, name: &str) -> StorageResult<()> {
        match self {
            Self::File(file) if qemu_img::has_snapshot(file, name) == Some(false) => Ok(()),
            Self::File(file) => qemu_img::remove_snapshot(file, name),
            Self::Native(disk) => disk.remove_snapshot(name),
        }
    }
}
