//! Encrypted values, encryption keys, and the API types of secrets.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::Digest;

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
#[derive(Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize, derive_more::Debug)]
#[debug("SymmetricKey(..)")]
pub struct SymmetricKey(pub [u8; 32]);

impl SymmetricKey {
    /// Returns a hash that identifies the key without revealing it.
    pub fn fingerprint(&self) -> Digest {
        Digest(blake3::derive_key("novacron key fingerprint", &self.0))
    }
}

/// 32 random bytes that prove possession of a token. Never printed by `Debug`.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, derive_more::Debug)]
#[debug("Secret(..)")]
pub struct Secret(pub [u8; 32]);

impl Secret {
    /// Returns the hash of this join token secret. The cluster stores only the hash. A salt or slow
    /// hash is unnecessary, because the secret has 256 random bits.
    pub fn digest(&self) -> Digest {
        Digest::of(&self.0)
    }
}
