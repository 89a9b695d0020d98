//! The reasons for which a capture fails.

use std::io;
use std::sync::{Arc, OnceLock};

use crate::disk::StorageError;
use crate::hypervisor::HypervisorError;

/// Failure to begin or read a capture.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CaptureError {
    #[error("reading the disks was cancelled")]
    Cancelled,
    /// A temporary failure. Retry with the VM's current spec.
    #[error("{0}")]
    Interrupted(String),
    #[error("{0}")]
    Failed(String),
}

pub(crate) type CaptureResult<T> = Result<T, CaptureError>;

impl CaptureError {
    pub(super) fn preempted() -> Self {
        Self::Interrupted("another operation on the VM needed its disks".to_owned())
    }
}

impl From<StorageError> for CaptureError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Unavailable(text) => Self::Interrupted(text),
            StorageError::Refused(text) => Self::Failed(text),
        }
    }
}

impl From<CaptureError> for StorageError {
    fn from(error: CaptureError) -> Self {
        match error {
            CaptureError::Failed(text) => Self::Refused(text),
            other => Self::Unavailable(other.to_string()),
        }
    }
}

impl From<HypervisorError> for CaptureError {
    fn from(error: HypervisorError) -> Self {
        match error {
            HypervisorError::Refused(text) => Self::Failed(text),
            other => Self::Interrupted(other.to_string()),
        }
    }
}

impl From<io::Error> for CaptureError {
    fn from(error: io::Error) -> Self {
        Self::Failed(format!("cannot copy the VM's disks: {error}"))
    }
}

/// The first failure of a capture, which is the cause of all later ones.
#[derive(Debug, Clone, Default)]
pub(super) struct FirstFailure(Arc<OnceLock<CaptureError>>);

impl FirstFailure {
    /// Records `error` unless there was an earlier one, and returns the first.
    pub(super) fn record(&self, error: CaptureError) -> CaptureError {
        self.0.get_or_init(|| error).clone()
    }

    pub(super) fn check(&self) -> CaptureResult<()> {
        self.0.get().cloned().map_or(Ok(()), Err)
    }
}
