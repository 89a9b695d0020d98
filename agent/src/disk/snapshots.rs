//! Snapshots of disks that no guest has open.

use super::{DiskLocation, StorageResult, qemu_img};

impl DiskLocation {
    /// Creates the snapshot `name` of a disk that no guest has open.
    ///
    /// # Errors
    /// If the disk is missing or its storage fails.
    pub fn add_snapshot(&self, name: &str) -> StorageResult<()> {
        match self {
            Self::File(file) => qemu_img::add_snapshot(file, name),
            Self::Rbd(image) => image.add_snapshot(name),
        }
    }

    /// Returns a disk that no guest has open to the content of its snapshot `name`.
    ///
    /// # Errors
    /// If the snapshot is missing or the storage fails.
    pub fn revert(&self, name: &str) -> StorageResult<()> {
        match self {
            Self::File(file) => qemu_img::apply_snapshot(file, name),
            Self::Rbd(image) => image.revert(name),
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
            Self::Rbd(image) => image.remove_snapshot(name),
        }
    }
}
