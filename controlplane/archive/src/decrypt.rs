//! Decrypts an age stream and reports its failures as [`BackupError`]s with a file offset.

use std::cell::Cell;
use std::io::{self, Read};
use std::rc::Rc;

use age::DecryptError;
use age::stream::StreamReader;

use crate::error::BackupError;
use crate::key::BackupKey;

/// Reads the plaintext of an age file. Only authenticated chunks are returned.
pub(crate) struct DecryptingReader<R> {
    stream: StreamReader<EofTracker<R>>,
    at_eof: Rc<Cell<bool>>,
    /// Number of decrypted bytes returned so far. Approximates the offset in the encrypted file.
    offset: u64,
}

impl<R: Read> DecryptingReader<R> {
    /// Reads the header of a file encrypted with `age`, and uses `key` to prepare decryption of the
    /// content.
    pub(crate) fn new(input: R, key: &BackupKey) -> Result<Self, BackupError> {
        let at_eof = Rc::default();
        let identities = key.identities.iter().map(|identity| &**identity as _);
        let stream = age::Decryptor::new(EofTracker { input, at_eof: Rc::clone(&at_eof) })
            .and_then(|decryptor| decryptor.decrypt(identities))
            .map_err(header_error)?;
        Ok(Self { stream, at_eof, offset: 0 })
    }
}

impl<R: Read> Read for DecryptingReader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let at = self.offset;
        let len = self.stream.read(out).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData if !self.at_eof.get() => BackupError::Damaged { at },
            // The `age` encryption library returns the same error for a truncated file and a
            // corrupted file. Report truncation if the error occurred at the end of the file.
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                BackupError::Truncated { at }
            }
            _ => BackupError::Io(error),
        })?;
        self.offset += len as u64;
        Ok(len)
    }
}

/// Records whether `input` has reached its end, because `age` does not expose its inner reader.
struct EofTracker<R> {
    input: R,
    at_eof: Rc<Cell<bool>>,
}

impl<R: Read> Read for EofTracker<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.input.read(out).inspect(|len| self.at_eof.set(*len == 0))
    }
}

fn header_error(error: DecryptError) -> BackupError {
    match error {
        DecryptError::Io(error) if error.kind() != io::ErrorKind::UnexpectedEof => error.into(),
        DecryptError::Io(_) | DecryptError::InvalidHeader | DecryptError::UnknownFormat => {
            BackupError::NotABackup("the file has no valid age header")
        }
        DecryptError::ExcessiveWork { .. } => {
            BackupError::NotABackup("its scrypt work factor is too high")
        }
        _ => BackupError::WrongKey,
    }
}
