//! Signs and verifies data with the cluster CA's key, for use outside a TLS session.
//!
//! Every control-plane member has the CA's private key and can sign. Every host has the CA
//! certificate. A host can thus verify data stored on its disk without a certificate chain or a
//! correct clock.
//!
//! Each signed message starts with a string that states its purpose, so it cannot be mistaken for a
//! certificate.

use rcgen::SigningKey as _;
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::pki::authority::{AuthorityError, ClusterAuthority};
use crate::pki::identity::Identity;

impl ClusterAuthority {
    /// Signs `text` with the CA key (ECDSA P-256).
    ///
    /// # Errors
    /// [`AuthorityError::Signing`] if signing fails.
    pub fn sign_message(&self, text: &[u8]) -> Result<Vec<u8>, AuthorityError> {
        self.signing_key().sign(text).map_err(AuthorityError::Signing)
    }
}

impl Identity {
    /// Returns whether `signature` is the cluster CA's signature of `text`.
    pub fn verify_ca_signature(&self, text: &[u8], signature: &[u8]) -> bool {
        is_signed_by(self.ca(), text, signature)
    }
}

/// Returns whether the key of `certificate` (DER) made `signature` over `text`.
pub(super) fn is_signed_by(certificate: &[u8], text: &[u8], signature: &[u8]) -> bool {
    let Ok((_, signer)) = X509Certificate::from_der(certificate) else { return false };
    let key = &signer.public_key().subject_public_key.data;
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, key).verify(text, signature).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::identity::KeyRequest;
    use novacron_protocol::HostId;
    use std::time::Duration;

    #[test]
    fn signature_is_bound_to_message_and_cluster() {
        let id = "00000000-0000-4000-8000-000000000001";
        let host: HostId = id.parse().unwrap();
        let authority = || ClusterAuthority::create(id.parse().unwrap()).unwrap();
        let (ours, theirs) = (authority(), authority());
        let key = KeyRequest::generate().unwrap();
        let ttl = Duration::from_secs(60);
        let certificate = ours.sign_host(key.csr(), host, ttl).unwrap();
        let host = key.into_identity(&certificate, ours.certificate()).unwrap();
        let signature = ours.sign_message(b"run web1").unwrap();
        assert!(host.verify_ca_signature(b"run web1", &signature));
        assert!(!host.verify_ca_signature(b"run web2", &signature));
        assert!(!host.verify_ca_signature(b"run web1", &theirs.sign_message(b"run web1").unwrap()));
        assert!(!host.verify_ca_signature(b"run web1", b""));
    }
}
