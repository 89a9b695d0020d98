//! Errors of the metric store.

use std::io;
use std::path::PathBuf;

use novacron_protocol::wire::telemetry::SampleError;

/// Why metric history could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("cannot access metric history: {0}")]
    Io(io::Error),
    /// The file has been deleted and has left the coverage, so the call can be retried.
    #[error("cannot read metric history: {} is corrupt and was discarded", .0.display())]
    Corrupt(PathBuf),
    #[error("cannot store metrics: the disk is full")]
    Full,
    #[error("cannot process metric history: {0}")]
    Invalid(#[from] SampleError),
}

impl From<io::Error> for StoreError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::Full,
            _ => Self::Io(error),
        }
    }
}

/// Treats the deletion of something that does not exist as a success.
pub(super) fn ignore_missing(deletion: io::Result<()>) -> Result<(), StoreError> {
    match deletion {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}
