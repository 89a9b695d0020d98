//! Encrypted values, encryption keys, and the API types of secrets.

use std::fmt;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::api::UtcTime;
use crate::api::resource::ResourceMeta;
use crate::{Digest, ObjectId};

/// Replaces a write-only value in API responses. In an update, it keeps the stored value.
pub const REDACTED: &str = "<redacted>";

/// A value that is encrypted with one of the cluster's data keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Sealed {
    /// Id of the data key.
    pub key: u32,
    /// XChaCha20-Poly1305 nonce (24 bytes), ciphertext and tag (16 bytes).
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

impl Sealed {
    /// Returns the size of the plaintext in bytes.
    pub fn plain_len(&self) -> usize {
        self.bytes.len().saturating_sub(24 + 16)
    }
}

/// A 256-bit encryption key. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct SymmetricKey(pub [u8; 32]);

impl SymmetricKey {
    /// Returns a hash that identifies the key without revealing it.
    pub fn fingerprint(&self) -> Digest {
        Digest(blake3::derive_key("novacron key fingerprint", &self.0))
    }
}

impl fmt::Debug for SymmetricKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SymmetricKey(..)")
    }
}

/// The content of a secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SecretValue {
    /// At most 65,536 bytes of text. It reads as `<redacted>`, which in an update keeps the value.
    #[cfg_attr(feature = "openapi", schema(max_length = 65536))]
    pub value: String,
}

impl fmt::Debug for SecretValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretValue(..)")
    }
}

/// A secret, with its value redacted.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SecretView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: SecretValue,
}

/// The decrypted user-data of a VM.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UserDataView {
    /// Null if the VM has none.
    pub user_data: Option<String>,
}

/// The cluster's data keys.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KeyringView {
    /// Oldest first. The last key encrypts new values; the others remain until a rotation ends.
    pub keys: Vec<DataKeyView>,
}

/// A data key, without its key material.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DataKeyView {
    pub id: u32,
    pub created_at: UtcTime,
    /// The root key that wraps this key: `file:FINGERPRINT` or `vault:VERSION`.
    pub root: String,
    /// Number of stored values that this key encrypts.
    pub values: usize,
    /// Whether the responding member has unwrapped this key and can use it.
    pub unlocked: bool,
}
