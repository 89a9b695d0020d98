//! Errors of encryption and key management.

use std::io;
use std::path::PathBuf;

use novacron_controlplane_core::Rejection;

use crate::cluster::ClusterError;

/// Failure to encrypt or decrypt a value, or to manage a key.
#[derive(Debug, thiserror::Error)]
pub enum KeyringError {
    /// A key must not be given to a host.
    #[error("{0}")]
    Withheld(&'static str),
    /// The value is forged or damaged, has another purpose, or its key is retired.
    #[error("an encrypted value is not valid")]
    Invalid,
    #[error("this member has not unlocked data key {0}")]
    Locked(u32),
    #[error("cannot use the key file {}: {error}", path.display())]
    File { path: PathBuf, error: io::Error },
    #[error("the key file {} lacks the root key of data key {key}", path.display())]
    RootMissing { path: PathBuf, key: u32 },
    #[error("the key file {} lacks the root key that encrypts this member's identity and the CA key", .0.display())]
    IdentityLocked(PathBuf),
    #[error("cannot use Vault: {0}")]
    Vault(String),
    #[error("only {stored} of {voters} voters stored the root key; a majority is required")]
    NoMajority { stored: usize, voters: usize },
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Rejected(#[from] Rejection),
}
