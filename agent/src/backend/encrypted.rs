//! The encryption of a shared pool: of its records, and of disks that are files or RBD images.
//!
//! See `docs/decisions/0030-shared-pool-encryption.md`.

use std::fmt;

use novacron_encryption::{decrypt, encrypt};
use novacron_protocol::identity::secret::SymmetricKey;
use novacron_protocol::storage::pool::{DesiredPassphrase, DesiredPool};
use novacron_protocol::{ByteCount, ObjectId, VmId};
use serde_json::Value;

use super::PoolKey;
use crate::disk::link::DiskFormat;
use crate::disk::native::{FenceStep, NativeDisk, NativeSource};
use crate::disk::passphrase::PassphraseId;
use crate::disk::{QemuImage, StorageError, StorageResult, qemu_img};

/// Precedes the nonce and ciphertext of a record.
const RECORD_MAGIC: &[u8] = b"novacron-encrypted/1\n";

/// The keys of a shared pool. The default is that of a pool without encryption.
#[derive(Debug, Default)]
pub(super) struct PoolEncryption(Option<(PassphraseId, SymmetricKey)>);

impl PoolEncryption {
    /// Stores the passphrase of `pool` for QEMU, if it has one.
    pub(super) fn of(pool: &DesiredPool) -> StorageResult<Self> {
        let text = match &pool.passphrase {
            None => return Ok(Self::default()),
            Some(DesiredPassphrase::Plain(text)) => &text.0,
            Some(DesiredPassphrase::Sealed(_)) => {
                let text = "the control plane cannot decrypt the pool's passphrase";
                return Err(StorageError::Unavailable(text.to_owned()));
            }
        };
        let (id, key) =
            (id_of(pool, text), blake3::derive_key("novacron pool records", text.as_bytes()));
        id.store(text).map(|()| Self(Some((id, SymmetricKey(key)))))
    }

    pub(super) fn passphrase(&self) -> Option<PassphraseId> {
        self.0.as_ref().map(|(id, _)| *id)
    }

    /// Returns the bytes to store for a record, which can hold the state of a TPM.
    pub(super) fn seal_record(&self, content: &[u8]) -> Vec<u8> {
        match &self.0 {
            Some((_, key)) => [RECORD_MAGIC, &encrypt(key, RECORD_MAGIC, content)].concat(),
            None => content.to_vec(),
        }
    }

    /// Reverses [`Self::seal_record`]. It fails only for the pool's token, so no host uses a pool with a wrong
    /// passphrase. Any other record that cannot be decrypted is damaged, and reads as empty.
    pub(super) fn open_record(&self, record: &PoolKey, stored: Vec<u8>) -> StorageResult<Vec<u8>> {
        let cause = match (&self.0, stored.strip_prefix(RECORD_MAGIC)) {
            (None, None) => return Ok(stored),
            // Storage that returns zeros is broken, which the token's reader reports.
            (_, None) if *record == PoolKey::token() && stored.iter().all(|it| *it == 0) => {
                return Ok(stored);
            }
            (Some((_, key)), Some(sealed)) => match decrypt(key, RECORD_MAGIC, sealed) {
                Some(content) => return Ok(content),
                None => "the storage is encrypted with another passphrase",
            },
            (None, Some(_)) => "the storage is encrypted, but the pool has no passphrase",
            (Some(_), None) => {
                "the storage has held a pool without a passphrase; an encrypted pool needs empty storage"
            }
        };
        match *record == PoolKey::token() {
            true => Err(StorageError::Unavailable(cause.to_owned())),
            false => Ok(Vec::new()),
        }
    }
}

/// Deletes this host's copy of the passphrase of `pool`, if it has one.
pub(super) fn forget(pool: &DesiredPool) {
    if let Some(DesiredPassphrase::Plain(text)) = &pool.passphrase {
        id_of(pool, &text.0).forget();
    }
}

/// Snapshots hold the id, so it stays the same if the pool is deleted and created again.
fn id_of(pool: &DesiredPool, passphrase: &str) -> PassphraseId {
    let (kind, place) = pool.backend.location();
    let hash = blake3::derive_key(
        "novacron passphrase id",
        format!("{kind} {place} {passphrase}").as_bytes(),
    );
    let bytes = *hash.first_chunk().expect("a hash has 32 bytes");
    PassphraseId(ObjectId::from_uuid(uuid::Builder::from_custom_bytes(bytes).into_uuid()))
}

/// The place of an encrypted image, which QEMU extends as needed. The methods that [`NativeDisk`] also
/// has are explained there.
pub(super) trait Container: fmt::Debug + fmt::Display + Send + Sync {
    fn identity(&self) -> (ObjectId, &str);

    fn source(&self) -> NativeSource<'_>;

    /// Returns the options of QEMU's protocol driver.
    fn qemu_options(&self) -> Value;

    fn exists(&self) -> StorageResult<bool>;

    /// Fails if a guest has the image open, unless QEMU's programs notice that by themselves.
    fn require_closed(&self) -> StorageResult<()> {
        Ok(())
    }

    /// Prepares for an image with the virtual size `size`.
    fn reserve(&self, _size: ByteCount) -> StorageResult<()> {
        Ok(())
    }

    fn secret(&self) -> StorageResult<Vec<u8>> {
        Ok(Vec::new())
    }

    fn fence(&self, _: FenceStep, _: VmId, _epoch: u64, _disks: &[&str]) -> StorageResult<()> {
        Ok(())
    }
}

/// An encrypted qcow2 image with internal snapshots, which need not exist.
#[derive(Debug, derive_more::Display)]
#[display("{container}")]
pub(super) struct EncryptedDisk<C: Container> {
    pub(super) container: C,
    pub(super) passphrase: PassphraseId,
}

impl<C: Container> NativeDisk for EncryptedDisk<C> {
    fn identity(&self) -> (ObjectId, &str) {
        self.container.identity()
    }

    fn format(&self) -> DiskFormat {
        DiskFormat::Qcow2
    }

    fn qemu_name(&self) -> String {
        self.passphrase.qemu_name(&self.container.qemu_options())
    }

    fn source(&self) -> NativeSource<'_> {
        self.container.source()
    }

    fn secret(&self) -> StorageResult<Vec<u8>> {
        self.container.secret()
    }

    fn passphrase(&self) -> Option<PassphraseId> {
        Some(self.passphrase)
    }

    fn size(&self) -> StorageResult<ByteCount> {
        Ok(qemu_img::describe(QemuImage::of(self))?.virtual_size)
    }

    fn grow(&self, size: ByteCount) -> StorageResult<()> {
        if self.size()? >= size {
            return Ok(());
        }
        self.container.require_closed()?;
        self.container.reserve(size)?;
        qemu_img::resize(QemuImage::of(self), size)
    }

    fn snapshots(&self) -> StorageResult<Vec<String>> {
        if !self.container.exists()? {
            return Ok(Vec::new());
        }
        Ok(qemu_img::describe(QemuImage::of(self))?.snapshots)
    }

    fn add_snapshot(&self, name: &str) -> StorageResult<()> {
        self.container.require_closed()?;
        qemu_img::add_snapshot(QemuImage::of(self), name)
    }

    fn revert(&self, name: &str) -> StorageResult<()> {
        self.container.require_closed()?;
        qemu_img::apply_snapshot(QemuImage::of(self), name)
    }

    fn remove_snapshot(&self, name: &str) -> StorageResult<()> {
        if !self.snapshots()?.iter().any(|it| it == name) {
            return Ok(());
        }
        self.container.require_closed()?;
        qemu_img::remove_snapshot(QemuImage::of(self), name)
    }

    fn fence(&self, step: FenceStep, vm: VmId, epoch: u64, disks: &[&str]) -> StorageResult<()> {
        self.container.fence(step, vm, epoch, disks)
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn record_is_readable_only_with_the_key_that_wrote_it() {
        let id = PassphraseId(ObjectId::from_uuid(Uuid::nil()));
        let [plain, own, other] = [None, Some(1), Some(2)]
            .map(|it| PoolEncryption(it.map(|it| (id, SymmetricKey([it; 32])))));
        let stored = own.seal_record(b"TPM state");
        assert!(!String::from_utf8_lossy(&stored).contains("TPM"));
        assert_eq!(own.open_record(&PoolKey::token(), stored.clone()).unwrap(), b"TPM state");
        let error = |pool: &PoolEncryption, stored| {
            pool.open_record(&PoolKey::token(), stored).unwrap_err().to_string()
        };
        assert!(error(&other, stored.clone()).contains("another passphrase"));
        assert!(error(&plain, stored).contains("has no passphrase"));
        assert!(error(&own, plain.seal_record(b"token")).contains("needs empty storage"));
        assert_eq!(own.open_record(&PoolKey::token(), vec![0; 9]), Ok(vec![0; 9]));
        let damaged = own.open_record(&PoolKey::new("trash", "entry"), RECORD_MAGIC.to_vec());
        assert_eq!(damaged, Ok(Vec::new()));
    }
}
