//! Errors from reading a backup.

use std::io;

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
        "the backup has format {found}, but this release reads up to {supported}; install a newer release"
    )]
    TooNew { found: u32, supported: u32 },
    #[error("the backup is in a pre-release format that this version of NovaCron cannot restore")]
    PreRelease,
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
