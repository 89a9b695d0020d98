//! Secrets, and the data keys that encrypt them and the other confidential values in the state.

use std::fmt;

use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::limits::SECRETS_MAX;
use novacron_protocol::version::Version;
use novacron_protocol::{Digest, ObjectId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::store::Spec;

/// A named, encrypted text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretSpec {
    pub value: Sealed,
}

impl Spec for SecretSpec {
    type Id = ObjectId;
    type Status = ();
    type Key = ();
    const NOUN: &str = "secret";
    const LIMIT: usize = SECRETS_MAX;
    const SINCE: Version = Version::FIRST;
    const IN_PROJECT: bool = true;
}

/// A key that encrypts values in the state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataKey {
    /// Counts from 1. The key with the highest id encrypts new values.
    pub id: u32,
    /// Fingerprint of the unwrapped key.
    pub fingerprint: Digest,
    pub wrapped: WrappedKey,
    pub created_at: Timestamp,
}

impl DataKey {
    /// Returns the fingerprint of the root key, if that is kept in the members' key files.
    pub fn file_root(&self) -> Option<Digest> {
        match self.wrapped {
            WrappedKey::File { root, .. } => Some(root),
            WrappedKey::Vault { .. } => None,
        }
    }
}

/// A data key, encrypted with a root key that is not in the state. `Display` names the root key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WrappedKey {
    /// Encrypted with the key in the key file that has the fingerprint `root`.
    File { root: Digest, ciphertext: Vec<u8> },
    /// Encrypted by Vault's transit engine, in the form `vault:VERSION:BASE64`.
    Vault { ciphertext: String },
}

impl fmt::Display for WrappedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File { root, .. } => {
                let root = root.to_string();
                write!(f, "file:{root:.12}")
            }
            Self::Vault { ciphertext } => {
                f.write_str(ciphertext.rsplit_once(':').map_or("vault", |(version, _)| version))
            }
        }
    }
}
