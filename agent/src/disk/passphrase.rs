//! The passphrases with which QEMU encrypts the disks of shared pools.
//!
//! An encrypted disk is a qcow2 image with LUKS; see "qcow2" in QEMU's `docs/system/images.rst`. Its
//! tables and the names of its snapshots are not encrypted.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use novacron_protocol::{ByteCount, ObjectId};
use serde_json::{Value, json};

use super::{RUNTIME_DIR, StorageError, StorageResult};
use crate::files::{self, Fsync};

/// Room in an image for its LUKS header, which has eight key slots of 252 KiB.
pub(crate) const LUKS_HEADER: ByteCount = ByteCount::mib(3);

/// Names a passphrase to QEMU and libvirt. The passphrase itself is in a file that only root can read,
/// and never on a command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub struct PassphraseId(pub ObjectId);

impl PassphraseId {
    /// Makes the passphrase available until the host reboots.
    pub(crate) fn store(self, passphrase: &str) -> StorageResult<()> {
        files::make_dir(Path::new(RUNTIME_DIR))
            .and_then(|()| files::replace(&self.file(), passphrase.as_bytes(), Fsync::No))
            .map_err(inaccessible)
    }

    pub(crate) fn read(self) -> StorageResult<Vec<u8>> {
        fs::read(self.file()).map_err(inaccessible)
    }

    pub(crate) fn forget(self) {
        let _ = files::remove(&self.file());
    }

    /// Gives the passphrase to one of QEMU's programs. Idempotent.
    pub(crate) fn define_in(self, command: &mut Command) {
        let object = format!("--object=secret,id={},file={}", self.object(), self.file().display());
        if command.get_args().all(|it| it != OsStr::new(&object)) {
            command.arg(object);
        }
    }

    /// Returns the file name with which QEMU's programs open the encrypted image in `container`, which
    /// has the options of a protocol driver.
    pub(crate) fn qemu_name(self, container: &Value) -> String {
        let encrypt = json!({ "format": "luks", "key-secret": self.object() });
        // The header, which the storage can change, must not lead to a file of the host.
        let image =
            json!({ "driver": "qcow2", "encrypt": encrypt, "file": container, "backing": null });
        format!("json:{image}")
    }

    /// Returns the options of `qemu-img create` for an encrypted image.
    pub(crate) fn creation_options(self) -> String {
        // The passphrase is a random key, so a slow derivation would only delay each opening of the disk.
        format!("encrypt.format=luks,encrypt.key-secret={},encrypt.iter-time=10", self.object())
    }

    /// The id of an object in QEMU must begin with a letter.
    fn object(self) -> String {
        format!("passphrase-{self}")
    }

    fn file(self) -> PathBuf {
        Path::new(RUNTIME_DIR).join(format!("{self}.passphrase"))
    }
}

fn inaccessible(error: io::Error) -> StorageError {
    StorageError::Unavailable(format!("cannot access the pool's passphrase on this host: {error}"))
}
