//! Encryption of stored data with XChaCha20-Poly1305 (draft-irtf-cfrg-xchacha), whose nonces are
//! long enough to be chosen at random.

pub mod key_file;

use chacha20poly1305::XChaCha20Poly1305;
use chacha20poly1305::aead::{Aead as _, KeyInit as _, Payload};
use novacron_protocol::identity::secret::SymmetricKey;

const NONCE_BYTES: usize = 24;

/// Generates a random key.
pub fn generate_key() -> SymmetricKey {
    SymmetricKey(rand::random())
}

/// Derives the key for one `purpose`, a fixed string, and one `subject` from `key`, with BLAKE3.
pub fn derive_key(key: &SymmetricKey, purpose: &'static str, subject: &[u8]) -> SymmetricKey {
    SymmetricKey(blake3::keyed_hash(&blake3::derive_key(purpose, &key.0), subject).into())
}

/// Encrypts `plain` and returns the nonce, ciphertext and tag. `context` is authenticated but not
/// stored.
pub fn encrypt(key: &SymmetricKey, context: &[u8], plain: &[u8]) -> Vec<u8> {
    let nonce: [u8; NONCE_BYTES] = rand::random();
    let ciphertext = XChaCha20Poly1305::new(&key.0.into())
        .encrypt(&nonce.into(), Payload { msg: plain, aad: context })
        .expect("the plaintext is below the cipher's limit of 256 GiB");
    [&nonce[..], &ciphertext[..]].concat()
}

/// Reverses [`encrypt`]. Returns `None` if the key or context differs, or `bytes` was modified.
pub fn decrypt(key: &SymmetricKey, context: &[u8], bytes: &[u8]) -> Option<Vec<u8>> {
    let (&nonce, msg) = bytes.split_first_chunk::<NONCE_BYTES>()?;
    XChaCha20Poly1305::new(&key.0.into()).decrypt(&nonce.into(), Payload { msg, aad: context }).ok()
}

#[cfg(test)]
mod tests {
    use novacron_protocol::identity::secret::Sealed;

    use super::*;

    #[test]
    fn decryption_needs_the_same_key_context_and_bytes() {
        let key = generate_key();
        let bytes = encrypt(&key, b"one", b"text");
        assert_eq!(decrypt(&key, b"one", &bytes).unwrap(), b"text");
        assert_ne!(encrypt(&key, b"one", b"text"), bytes, "a nonce was reused");
        assert_eq!(decrypt(&key, b"two", &bytes), None);
        assert_eq!(decrypt(&generate_key(), b"one", &bytes), None);
        for len in 0..bytes.len() {
            assert_eq!(decrypt(&key, b"one", &bytes[..len]), None);
        }
        assert_eq!(Sealed { key: 1, bytes }.plain_len(), 4);
    }
}
