//! File format of control-plane backups.
//!
//! A backup is a tar archive (`about.json`, `authority.pem`, `state`, `log`, `blobs/<digest>`),
//! compressed with zstd and encrypted with age. Standard tools can open it: `age -d FILE | zstd -d
//! | tar t`. Reading and writing are streamed, so memory use does not depend on the size of the
//! backup.

pub mod archive;
pub mod check;
pub mod key;
mod partial_file;
mod sealed;
mod tar;

use std::io::{self, Read, Write};

pub use archive::{Archive, ArchiveEntry, BackupManifest, FORMAT, ImageInclusion};
pub use check::check;
pub use key::BackupKey;
pub use partial_file::PartialFile;

/// zstd's own default: most of an archive is either small or compressed already.
const ZSTD_LEVEL: i32 = 3;

/// Failure to read a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("not a control-plane backup: {0}")]
    NotABackup(&'static str),
    #[error("wrong passphrase or key file, or the header is damaged")]
    WrongKey,
    #[error("the backup was modified or damaged near byte {at}")]
    Damaged { at: u64 },
    #[error("the backup is truncated near byte {at}")]
    Truncated { at: u64 },
    #[error(
        "the backup has format {found}, but this release reads up to {FORMAT}; install a newer \
     release"
    )]
    TooNew { found: u32 },
    #[error("malformed backup: {0}")]
    Malformed(String),
    #[error(transparent)]
    Io(io::Error),
}

impl From<io::Error> for BackupError {
    /// Unwraps a `BackupError` that passed through a `Read` adapter as an `io::Error`.
    fn from(error: io::Error) -> Self {
        match error.downcast::<Self>() {
            Ok(inner) => inner,
            Err(error) => Self::Io(error),
        }
    }
}

impl From<BackupError> for io::Error {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Io(error) => error,
            other => Self::other(other),
        }
    }
}

/// Compresses and encrypts the archive that is written to it.
pub struct BackupWriter<W: Write> {
    inner: zstd::Encoder<'static, sealed::Sealer<W>>,
}

impl<W: Write> BackupWriter<W> {
    pub fn new(out: W, key: &BackupKey) -> io::Result<Self> {
        let sealer = sealed::Sealer::new(out, key)?;
        Ok(Self { inner: zstd::Encoder::new(sealer, ZSTD_LEVEL)? })
    }

    /// Writes the final chunk and returns the underlying writer.
    ///
    /// # Errors
    /// If the write fails.
    pub fn finish(self) -> io::Result<W> {
        self.inner.finish()?.finish()
    }
}

impl<W: Write> Write for BackupWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.inner.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<W: Write> std::fmt::Debug for BackupWriter<W> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("BackupWriter(..)")
    }
}

/// Decrypts and decompresses a backup. All bytes read are authenticated; truncation is only
/// detected at the end of the stream.
///
/// # Errors
/// If the key is wrong or the file is not a backup.
pub fn open<R: Read>(backup: R, key: &BackupKey) -> Result<impl Read, BackupError> {
    Ok(zstd::Decoder::new(sealed::Opener::new(backup, key)?)?)
}

#[cfg(test)]
mod tests;
