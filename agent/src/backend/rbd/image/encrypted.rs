//! An RBD image as the container of an encrypted disk.

use novacron_protocol::{ByteCount, ObjectId, VmId};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::RbdImage;
use crate::backend::encrypted::Container;
use crate::backend::rbd::command::local;
use crate::disk::link::DiskFormat;
use crate::disk::native::{FenceStep, NativeDisk, NativeSource};
use crate::disk::passphrase::{LUKS_HEADER, PassphraseId};
use crate::disk::{QemuImage, RUNTIME_DIR, StorageError, StorageResult, qemu_img};

impl RbdImage {
    /// Creates the image, with an empty encrypted disk of `size` in it.
    pub(in crate::backend::rbd) fn create_encrypted(
        &self,
        size: ByteCount,
        passphrase: PassphraseId,
    ) -> StorageResult<()> {
        // `qemu-img create` cannot use an existing RBD image, nor choose the features of a new one.
        let header = NamedTempFile::new_in(RUNTIME_DIR).map_err(local)?;
        qemu_img::write_header(header.path(), size, Some(passphrase))?;
        self.create(capacity_for(size))?;
        qemu_img::fill(&QemuImage::file(header.path(), DiskFormat::Raw), self, &|| false)
    }
}

/// Returns the size of the RBD image for a disk of `size`. Unused parts take no space, and QEMU extends
/// a full image by one slow request for each cluster.
fn capacity_for(size: ByteCount) -> ByteCount {
    ByteCount(size.0.saturating_mul(4).saturating_add(2 * LUKS_HEADER.0))
}

impl Container for RbdImage {
    fn identity(&self) -> (ObjectId, &str) {
        NativeDisk::identity(self)
    }

    fn source(&self) -> NativeSource<'_> {
        NativeDisk::source(self)
    }

    fn qemu_options(&self) -> Value {
        let (pool, conf) = (&self.pool, self.pool.file("conf"));
        json!({ "driver": "rbd", "pool": pool.name, "image": self.name, "user": pool.user, "conf": conf })
    }

    fn exists(&self) -> StorageResult<bool> {
        Ok(self.size_if_found()?.is_some())
    }

    fn require_closed(&self) -> StorageResult<()> {
        match self.watchers()?.is_empty() {
            true => Ok(()),
            false => Err(StorageError::Unavailable(format!("{self} is in use"))),
        }
    }

    fn reserve(&self, size: ByteCount) -> StorageResult<()> {
        self.grow(capacity_for(size))
    }

    fn secret(&self) -> StorageResult<Vec<u8>> {
        NativeDisk::secret(self)
    }

    fn fence(&self, step: FenceStep, vm: VmId, epoch: u64, disks: &[&str]) -> StorageResult<()> {
        NativeDisk::fence(self, step, vm, epoch, disks)
    }
}
