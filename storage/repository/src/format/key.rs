//! The repository key, keyed hashing and authenticated encryption.

use std::fmt;
use std::str::FromStr;

use novacron_protocol::Digest;
use novacron_protocol::backup::keys::{DerivedKey, HostSigner, KeyScope};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};

use super::encoding::encode;
use crate::error::RepositoryError;

/// Key of the object that identifies a repository.
pub(crate) const CONFIG: &str = "config";
/// Bytes that encryption appends: the tag and the nonce.
pub(crate) const SEAL_BYTES: usize = 16 + NONCE_LEN;

/// The 256-bit secret of a repository, or a key that derives from it. Its text form is 64 hexadecimal digits.
#[derive(Clone, PartialEq, Eq)]
pub struct RepositoryKey(blake3::Hash);

impl RepositoryKey {
    /// Creates a random key.
    pub fn generate() -> Self {
        Self::from_bytes(random())
    }

    /// Wraps 32 uniformly random bytes.
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes.into())
    }

    /// Reveals the secret.
    pub fn as_bytes(&self) -> &[u8; 32] {
        self.0.as_bytes()
    }

    /// Reveals the secret in its text form.
    pub fn to_hex(&self) -> String {
        self.0.to_string()
    }

    /// Returns 16 hexadecimal digits that identify the key and are safe to show.
    pub fn fingerprint(&self) -> String {
        let derived = blake3::derive_key("novacron repository 1 fingerprint", self.as_bytes());
        blake3::Hash::from(derived).to_hex()[..16].to_owned()
    }

    /// Derives the key of `scope` from a repository's key.
    #[must_use]
    pub fn of_scope(&self, scope: KeyScope) -> Self {
        match scope {
            KeyScope::Unscoped => self.clone(),
            _ => self.derive("novacron repository 1 scope", scope.to_string().as_bytes()),
        }
    }

    /// Whether `token` proves possession of this key. Takes constant time.
    pub fn is_token(&self, token: &DerivedKey) -> bool {
        self.token() == Self::from(*token)
    }

    pub(crate) fn token(&self) -> Self {
        self.derive("novacron repository 1 token", &[])
    }

    /// Derives the Ed25519 seed of a host, or of the members, from a repository's key.
    pub(crate) fn of_signer(&self, signer: Option<HostSigner>) -> Self {
        self.derive("novacron repository 1 signer", &encode(&signer))
    }

    /// Returns the key that opens the `config` of a repository with this key, and nothing else.
    pub(crate) fn of_config(&self) -> Self {
        self.cipher().of_context(CONFIG.as_bytes())
    }

    fn derive(&self, purpose: &str, input: &[u8]) -> Self {
        Self(blake3::keyed_hash(&blake3::derive_key(purpose, self.as_bytes()), input))
    }

    /// Encrypts `data` in place.
    pub(crate) fn seal(&self, data: &mut Vec<u8>) {
        let nonce = random();
        self.aead()
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), data)
            .expect("objects are far below the 64 GiB limit of GCM");
        data.extend_from_slice(&nonce);
    }

    /// Decrypts in place. Returns `None` if the data or key is not what was sealed.
    pub(crate) fn open<'a>(&self, sealed: &'a mut [u8]) -> Option<&'a [u8]> {
        let (data, nonce) = sealed.split_last_chunk_mut()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        Some(self.aead().open_in_place(nonce, Aad::empty(), data).ok()?)
    }

    fn aead(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&AES_256_GCM, self.as_bytes()).expect("a 256-bit key"))
    }

    pub(crate) fn cipher(&self) -> Cipher {
        Cipher {
            id_key: blake3::derive_key("novacron repository 1 id", self.as_bytes()),
            name_key: blake3::derive_key("novacron repository 1 name", self.as_bytes()),
            data_key: blake3::derive_key("novacron repository 1 data", self.as_bytes()),
        }
    }
}

impl From<DerivedKey> for RepositoryKey {
    fn from(key: DerivedKey) -> Self {
        Self::from_bytes(key.0.0)
    }
}

impl From<RepositoryKey> for DerivedKey {
    fn from(key: RepositoryKey) -> Self {
        Self(Digest(*key.as_bytes()))
    }
}

impl FromStr for RepositoryKey {
    type Err = RepositoryError;

    fn from_str(text: &str) -> Result<Self, RepositoryError> {
        blake3::Hash::from_hex(text.trim()).map(Self).map_err(|_| {
            RepositoryError::Invalid("a repository key must be 64 hexadecimal digits".into())
        })
    }
}

impl fmt::Debug for RepositoryKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "RepositoryKey({})", self.fingerprint())
    }
}

/// The keyed hash of a blob's plaintext.
pub(crate) type BlobId = [u8; 32];

/// The keys that are derived from a [`RepositoryKey`].
#[derive(Clone, derive_more::Debug)]
#[debug("Cipher {{ .. }}")]
pub(crate) struct Cipher {
    id_key: [u8; 32],
    name_key: [u8; 32],
    data_key: [u8; 32],
}

impl Cipher {
    pub(crate) fn blob_id(&self, data: &[u8]) -> BlobId {
        blake3::keyed_hash(&self.id_key, data).into()
    }

    /// Hashes a name for use in object keys.
    pub(crate) fn name_hash(&self, name: &str) -> u64 {
        let hash = blake3::keyed_hash(&self.name_key, name.as_bytes());
        u64::from_le_bytes(std::array::from_fn(|index| hash.as_bytes()[index]))
    }

    /// Encrypts `data` in place. It can only be opened with the same `context`.
    pub(crate) fn seal(&self, context: &[u8], data: &mut Vec<u8>) {
        self.of_context(context).seal(data);
    }

    /// Decrypts in place. Returns `None` if the data, context or key is not what was sealed.
    pub(crate) fn open<'a>(&self, context: &[u8], sealed: &'a mut [u8]) -> Option<&'a [u8]> {
        self.of_context(context).open(sealed)
    }

    /// A key for each context avoids GCM's limit of 2^32 random nonces (NIST SP 800-38D, 8.3).
    fn of_context(&self, context: &[u8]) -> RepositoryKey {
        RepositoryKey(blake3::keyed_hash(&self.data_key, context))
    }
}

pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the kernel provides random bytes");
    bytes
}
