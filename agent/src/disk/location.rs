//! The location of a disk: a file, or a disk in a backend's own format.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::link::{self, DiskFormat};
use super::native::{NativeDisk, NativeSource};
use super::{StorageError, StorageResult};

/// Where QEMU finds a disk.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub enum DiskLocation {
    /// A qcow2 file, or a [link] to the disk of an adopted domain.
    #[display("{}", _0.display())]
    File(PathBuf),
    Native(Arc<dyn NativeDisk>),
}

impl DiskLocation {
    /// Returns the disk's path, if it is a file.
    pub fn file(&self) -> Option<&Path> {
        match self {
            Self::File(path) => Some(path),
            Self::Native(_) => None,
        }
    }

    /// Returns the disk, unless it is a file.
    pub fn native(&self) -> Option<&dyn NativeDisk> {
        match self {
            Self::File(_) => None,
            Self::Native(disk) => Some(&**disk),
        }
    }

    /// Returns the disk's path, if it is a block device.
    pub fn device(&self) -> Option<&Path> {
        match self.native()?.source() {
            NativeSource::Device(path) => Some(path),
            NativeSource::Network(_) => None,
        }
    }

    /// Like [`Self::device`], if the guest sees the device's bytes as they are. Such a disk is local.
    pub(crate) fn raw_device(&self) -> Option<&Path> {
        self.device().filter(|_| self.resolve().1 == DiskFormat::Raw)
    }

    /// Returns a name that also tells apart disks in storage systems with equal names.
    pub(crate) fn unique_name(&self) -> String {
        self.native()
            .map_or_else(|| self.to_string(), |disk| format!("{}/{disk}", disk.identity().0))
    }

    /// Returns the disk's path, for an operation that works only on files.
    ///
    /// # Errors
    /// If the disk is no file.
    pub fn require_file(&self) -> StorageResult<&Path> {
        self.file().ok_or_else(|| StorageError::Refused(format!("disk {self} is not a file")))
    }

    /// Follows the link to an adopted disk. Returns what QEMU opens, and its format.
    pub fn resolve(&self) -> (Self, DiskFormat) {
        let (file, format) = match self {
            Self::File(path) => link::resolve(path),
            Self::Native(disk) => return (self.clone(), disk.format()),
        };
        (Self::File(file), format)
    }

    /// Returns the file name and format with which `qemu-img` and `qemu-nbd` open the disk.
    pub fn qemu_name(&self) -> (OsString, DiskFormat) {
        match self.resolve() {
            (Self::File(path), format) => (path.into(), format),
            (Self::Native(disk), format) => (disk.qemu_name().into(), format),
        }
    }
}

impl From<PathBuf> for DiskLocation {
    fn from(path: PathBuf) -> Self {
        Self::File(path)
    }
}
