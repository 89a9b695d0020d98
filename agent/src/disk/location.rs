//! The location of a disk: a file, or a disk in a backend's own format.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use super::link::{self, DiskFormat};
use super::native::{NativeDisk, NativeSource};
use super::passphrase::PassphraseId;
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
    /// Returns the disk's path, if it is a plain file.
    pub fn file(&self) -> Option<&Path> {
        match self {
            Self::File(path) => Some(path),
            Self::Native(_) => None,
        }
    }

    /// Like [`Self::file`], also for a file that QEMU encrypts.
    pub(crate) fn any_file(&self) -> Option<&Path> {
        match self.native().map(NativeDisk::source) {
            Some(NativeSource::File(path)) => Some(path),
            _ => self.file(),
        }
    }

    /// Returns the disk, unless it is a plain file.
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
            NativeSource::File(_) | NativeSource::Network(_) => None,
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

    /// Returns how `qemu-img` and `qemu-nbd` open the disk. It may block, as [`NativeDisk::qemu_name`] does.
    pub fn qemu_image(&self) -> QemuImage {
        match self.resolve() {
            (Self::File(path), format) => QemuImage::file(&path, format),
            (Self::Native(disk), _) => QemuImage::of(&*disk),
        }
    }
}

/// A disk as an argument of QEMU's programs.
#[derive(Debug, Clone)]
pub struct QemuImage {
    name: OsString,
    pub format: DiskFormat,
    passphrase: Option<PassphraseId>,
}

impl QemuImage {
    /// With a `passphrase`, `name` must come from [`PassphraseId::qemu_name`].
    pub(crate) const fn new(
        name: OsString,
        format: DiskFormat,
        passphrase: Option<PassphraseId>,
    ) -> Self {
        Self { name, format, passphrase }
    }

    pub(crate) fn file(path: &Path, format: DiskFormat) -> Self {
        Self::new(path.into(), format, None)
    }

    pub(crate) fn of(disk: &dyn NativeDisk) -> Self {
        Self::new(disk.qemu_name().into(), disk.format(), disk.passphrase())
    }

    /// Appends the disk's file name to `command`, after the option that its passphrase needs.
    pub fn add_to<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        self.passphrase.iter().for_each(|it| it.define_in(command));
        command.arg(&self.name)
    }
}

/// A plain qcow2 file.
impl<P: AsRef<Path> + ?Sized> From<&P> for QemuImage {
    fn from(path: &P) -> Self {
        Self::file(path.as_ref(), DiskFormat::Qcow2)
    }
}

impl From<PathBuf> for DiskLocation {
    fn from(path: PathBuf) -> Self {
        Self::File(path)
    }
}
