//! Signs and verifies the desired state of hosts, independently of a TLS session.
//!
//! Each member signs with a key of its own that exists only in memory and cannot issue
//! certificates. The CA endorses that key, and every signature carries the endorsement. A host can
//! thus verify its journal with only the CA certificate, and without a correct clock.

use novacron_protocol::encoding::codec;
use rcgen::{KeyPair, SigningKey as _};
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};

use crate::pki::certificate;

/// Prefix that distinguishes an endorsement from the certificates that the CA signs.
const PURPOSE: &[u8] = b"novacron desired-state key\0";
/// Maximum size of a public key, its endorsement and a signature. Ours are about 210 bytes.
const ENCODED_BYTES_MAX: usize = 512;

/// An ECDSA P-256 key that the CA has endorsed for signing desired state.
pub(super) struct DesiredStateKey {
    key: KeyPair,
    endorsement: Vec<u8>,
}

impl DesiredStateKey {
    pub(super) fn endorsed_by(ca: &KeyPair) -> Result<Self, rcgen::Error> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let endorsement = ca.sign(&[PURPOSE, key.public_key_raw()].concat())?;
        Ok(Self { key, endorsement })
    }

    pub(super) fn sign(&self, text: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let parts = (self.key.public_key_raw(), &self.endorsement, self.key.sign(text)?);
        Ok(codec::encode(&parts).expect("byte strings always encode"))
    }
}

/// Returns whether `encoded` is a signature of `text` by a key that one of `roots` (DER) endorsed.
pub(super) fn is_endorsed<'a>(
    mut roots: impl Iterator<Item = &'a [u8]>,
    text: &[u8],
    encoded: &[u8],
) -> bool {
    let parts = codec::decode::<(Vec<u8>, Vec<u8>, Vec<u8>)>(encoded, ENCODED_BYTES_MAX);
    let Ok((key, endorsement, signature)) = parts else { return false };
    let statement = [PURPOSE, key.as_slice()].concat();
    roots.any(|root| is_signed_by(root, &statement, &endorsement)) && verify(&key, text, &signature)
}

/// Returns whether the key of `certificate` (DER) made `signature` over `text`.
pub(super) fn is_signed_by(certificate: &[u8], text: &[u8], signature: &[u8]) -> bool {
    let Ok(signer) = certificate::parse(certificate) else { return false };
    verify(&signer.public_key().subject_public_key.data, text, signature)
}

fn verify(key: &[u8], text: &[u8], signature: &[u8]) -> bool {
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, key).verify(text, signature).is_ok()
}
