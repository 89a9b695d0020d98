//! Errors of repository operations.

use std::io;

use crate::store::StoreError;

pub(crate) type Result<T> = std::result::Result<T, RepositoryError>;

/// The reason why an operation on a repository failed.
#[derive(Debug, thiserror::Error)]
pub enum RepositoryError {
    #[error("no repository exists at this location")]
    NotInitialized,
    #[error("a repository already exists at this location")]
    AlreadyInitialized,
    #[error("the repository has format version {0}, which needs a newer NovaCron")]
    UnsupportedVersion(u8),
    #[error("wrong key: the repository was created with a different key")]
    WrongKey,
    #[error("backup {0} is not in the repository")]
    BackupNotFound(String),
    #[error("backup {0} is already in the repository")]
    BackupExists(String),
    #[error("backup {0} is protected")]
    Protected(String),
    #[error("the backup has no disk or attachment named {0}")]
    DiskNotFound(String),
    #[error("{object} is damaged: {reason}")]
    Damaged { object: String, reason: String },
    #[error("pack {0} is missing")]
    MissingPack(String),
    #[error("a pack was pruned or found damaged during the backup; run the backup again")]
    PruneConflict,
    #[error("the operation was cancelled")]
    Cancelled,
    #[error("{0}")]
    Invalid(String),
    #[error("cannot read the disk: {0}")]
    Source(io::Error),
    #[error("cannot write the restored data: {0}")]
    Sink(io::Error),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl RepositoryError {
    /// Whether the same call can succeed later without an operator's help.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::PruneConflict | Self::Store(StoreError::Unavailable { .. }))
    }

    /// Whether stored data is corrupt or lost.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Damaged { .. } | Self::MissingPack(_))
    }

    pub(crate) fn damaged(object: &str, reason: impl ToString) -> Self {
        Self::Damaged { object: object.to_owned(), reason: reason.to_string() }
    }

    /// Wraps an error of a disk source. A source that reads a repository keeps its own error.
    pub(crate) fn from_source(error: io::Error) -> Self {
        error.downcast().unwrap_or_else(Self::Source)
    }
}

/// Turns "not found" into `None`.
pub(crate) fn if_found<T>(result: std::result::Result<T, StoreError>) -> Result<Option<T>> {
    match result {
        Err(StoreError::NotFound { .. }) => Ok(None),
        other => Ok(Some(other?)),
    }
}

/// Turns damage and deleted backups into `None`, for data that the caller can do without.
pub(crate) fn if_intact<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(RepositoryError::BackupNotFound(_)) => Ok(None),
        Err(error) if error.is_damage() => Ok(None),
        other => other.map(Some),
    }
}
