//! Backups of a control plane as files.
//!
//! ```text
//! age: encrypted and authenticated in chunks        sealed
//! '-- zstd
//!     '-- tar: about.json, authority.pem, state, log, blobs/<digest> ...   archive
//! ```
//! None of the three formats is ours, so a backup opens without NovaCron as well:
//! `age -d FILE | zstd -d | tar t`. docs/backup.md says what each file holds. Everything here works on
//! streams, with memory for a few chunks, whatever the size of a backup.

pub mod archive;
pub mod check;
mod draft;
pub mod key;
mod sealed;
mod tar;

use std::io::{self, Read, Write};

pub use archive::{About, Archive, FORMAT, Images, Part};
pub use check::check;
pub use draft::Draft;
pub use key::Key;

/// zstd's own default: most of an archive is either small or compressed already.
const ZSTD_LEVEL: i32 = 3;

/// Why a backup cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("this is no backup of a control plane: {0}")]
    Foreign(&'static str),
    #[error("it was made with another passphrase or key file, or its first lines are damaged")]
    WrongKey,
    #[error("it is not as it was made: it was changed or damaged at about byte {at}")]
    Damaged { at: u64 },
    #[error("its end is missing, from about byte {at} on")]
    Truncated { at: u64 },
    #[error("it has format {found}; this release reads up to {FORMAT}: install a newer release")]
    TooNew { found: u32 },
    #[error("its content makes no sense: {0}")]
    Malformed(String),
    #[error(transparent)]
    Io(io::Error),
}

impl From<io::Error> for BackupError {
    /// Finds the reason again that travelled through readers of others.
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

/// Takes an archive and writes it as a backup.
pub struct BackupWriter<W: Write> {
    inner: zstd::Encoder<'static, sealed::Sealer<W>>,
}

impl<W: Write> BackupWriter<W> {
    pub fn new(out: W, key: &Key) -> io::Result<Self> {
        let sealer = sealed::Sealer::new(out, key)?;
        Ok(Self { inner: zstd::Encoder::new(sealer, ZSTD_LEVEL)? })
    }

    /// Writes what makes the backup whole.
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

/// The archive in a backup. What comes out of it is authentic; whether it is whole shows at its end.
pub fn open<R: Read>(backup: R, key: &Key) -> Result<impl Read, BackupError> {
    Ok(zstd::Decoder::new(sealed::Opener::new(backup, key)?)?)
}

#[cfg(test)]
mod tests;
