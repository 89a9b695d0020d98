//! A host's requests for the objects of a repository, which a member serves append-only.

use bincode::{Decode, Encode};

use super::keys::{DerivedKey, KeyScope};
use crate::ObjectId;

/// The largest object that passes through a member. That is the manifest of about 16 TiB of data.
pub const RELAYED_OBJECT_BYTES_MAX: u32 = 64 << 20;

/// One access to an object in a scope. Keys do not include the scope's folder.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ObjectRequest {
    pub repository: ObjectId,
    pub scope: KeyScope,
    /// Derives from the scope's key, and so shows that the host was given that key.
    pub token: DerivedKey,
    pub key: String,
    pub action: ObjectAction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum ObjectAction {
    /// Creates the object from the `len` bytes that follow the request.
    Put {
        len: u32,
    },
    Get,
    GetRange {
        offset: u64,
        len: u32,
    },
    Size,
    /// Lists the folder `key`.
    List,
    Delete,
    /// Extends Object Lock.
    Retain,
}

impl ObjectRequest {
    /// Whether only the site that writes to the scope may ask. Any reader may mark a pack as damaged.
    pub fn is_write(&self) -> bool {
        match self.action {
            ObjectAction::Put { len } => len > 0 || !self.key.ends_with(".damaged"),
            ObjectAction::Delete | ObjectAction::Retain => true,
            _ => false,
        }
    }
}

/// Failure of a request to a store.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, thiserror::Error)]
pub enum StoreError {
    #[error("object {0} is missing")]
    NotFound(String),
    #[error("object {0} is truncated")]
    Truncated(String),
    #[error("object {0} is protected by Object Lock")]
    Locked(String),
    #[error("the repository is full: {0}")]
    Full(String),
    /// An outage. The request may succeed later.
    #[error("the repository is unreachable: {0}")]
    Unavailable(String),
    #[error("access to the repository is denied: {0}")]
    Denied(String),
    /// An invalid setting or key, or an unexpected response.
    #[error("{0}")]
    Other(String),
}
