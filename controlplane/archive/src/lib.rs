//! File format of control-plane backups.
//!
//! A backup is a tar archive (`about.json`, `authority.pem`, `state`, `log`, `secrets.key`,
//! `blobs/<digest>`), compressed with zstd and encrypted with age. Standard tools can open it:
//! `age -d FILE | zstd -d | tar t`. Reading and writing are streamed, so memory use does not depend
//! on the size of the backup.

pub mod archive;
pub mod check;
mod decrypt;
mod error;
pub mod key;
mod partial;

use std::io::{self, Read, Write};

pub use archive::{Archive, ArchiveEntry, BackupManifest, FORMAT, ImageInclusion};
pub use check::check;
pub use error::BackupError;
pub use key::BackupKey;
pub use partial::remove_partial_files;

/// Compression level for backups. zstd's default suffices, because most archive entries are small
/// or already compressed.
const ZSTD_LEVEL: i32 = 3;

/// Compresses and encrypts the archive that is written to it.
pub struct BackupWriter<W: Write> {
    inner: zstd::Encoder<'static, age::stream::StreamWriter<W>>,
}

impl<W: Write> BackupWriter<W> {
    /// Writes the age header to `out`.
    ///
    /// # Errors
    /// If the write fails or the key's recipients cannot be combined.
    pub fn new(out: W, key: &BackupKey) -> io::Result<Self> {
        let recipients = key.recipients.iter().map(|recipient| &**recipient as _);
        let encryptor = age::Encryptor::with_recipients(recipients).map_err(io::Error::other)?;
        Ok(Self { inner: zstd::Encoder::new(encryptor.wrap_output(out)?, ZSTD_LEVEL)? })
    }

    /// Writes the final chunk and returns the underlying writer.
    ///
    /// # Errors
    /// If the write fails.
    pub fn finish(self) -> io::Result<W> {
        let mut out = self.inner.finish()?.finish()?;
        out.flush()?;
        Ok(out)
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
    Ok(zstd::Decoder::new(decrypt::DecryptingReader::new(backup, key)?)?)
}

#[cfg(test)]
mod tests;
