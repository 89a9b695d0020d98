//! Commands that create and rotate data keys.

use novacron_protocol::Digest;
use novacron_protocol::identity::secret::Sealed;
use serde::{Deserialize, Serialize};

use crate::resources::ResourceId;
use crate::resources::identity::secret::DataKey;

/// A step of a data key rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyCommand {
    /// Adds the key for new values. Its id must follow the current key's.
    Add(DataKey),
    /// Replaces ciphertexts without changing any ETag or VM revision.
    Reseal(Vec<ResealedValue>),
    /// Removes a key that is not current and encrypts no value.
    Retire { key: u32 },
    /// Stores the key from which the hosts' storage keys derive, unless there is one.
    CreateStorageKey(Sealed),
}

/// A stored value, encrypted again with a newer key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResealedValue {
    /// The object that holds the value, or `None` for the cluster.
    pub holder: Option<ResourceId>,
    /// Digest of the bytes to replace. A value that has changed in the meantime is left alone.
    pub old: Digest,
    pub new: Sealed,
}
