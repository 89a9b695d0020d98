//! Proof that a node holds the key of a certificate that has expired or whose CA is retired.
//!
//! The node signs its new CSR with the old key. The proof needs no nonce, because a replay yields a
//! certificate for a key that only the node has.

use novacron_protocol::wire::join::ReenrolRequest;

use crate::pki::authority::{AuthorityError, ClusterAuthority};
use crate::pki::certificate::PeerCertificate;
use crate::pki::identity::{Identity, IdentityError};
use crate::pki::signature::is_signed_by;
use crate::pki::trust::verify_issuer;

/// Prefix that distinguishes this signature from others made with the same key.
const PURPOSE: &[u8] = b"novacron re-enrolment\0";

impl Identity {
    pub(crate) fn reenrol_request(&self, csr: Vec<u8>) -> Result<ReenrolRequest, IdentityError> {
        let signature = self.sign_message(&[PURPOSE, csr.as_slice()].concat())?;
        Ok(ReenrolRequest { certificate: self.certificate().to_vec(), csr, signature })
    }
}

impl ClusterAuthority {
    /// Authenticates `request` and returns the sender's old certificate and its CA's generation.
    /// The caller must check the expiry, revocation, and whether that CA is retired.
    ///
    /// # Errors
    /// [`AuthorityError::BadRequest`] if no known CA issued the certificate, or if the
    /// certificate's key did not sign the CSR.
    pub fn authenticate(
        &self,
        request: &ReenrolRequest,
    ) -> Result<(PeerCertificate, u32), AuthorityError> {
        let ReenrolRequest { certificate, csr, signature } = request;
        let old = verify_issuer(self.trust(), certificate)
            .map_err(|error| AuthorityError::BadRequest(error.to_string()))?;
        if !is_signed_by(certificate, &[PURPOSE, csr.as_slice()].concat(), signature) {
            return Err(AuthorityError::BadRequest("it is not signed with the old key".into()));
        }
        Ok(old)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::pki::identity::KeyRequest;

    const ID: &str = "00000000-0000-4000-8000-000000000001";

    fn request_from_host_of(ca: &ClusterAuthority) -> ReenrolRequest {
        let (old, new) = (KeyRequest::generate().unwrap(), KeyRequest::generate().unwrap());
        let certificate = ca.sign_host(old.csr(), ID.parse().unwrap(), Duration::ZERO).unwrap();
        let host = old.into_identity(&certificate, ca.certificate()).unwrap();
        host.reenrol_request(new.csr().to_vec()).unwrap()
    }

    #[test]
    fn reenrolment_is_bound_to_the_ca_the_old_key_and_the_csr() {
        let create = || ClusterAuthority::create(ID.parse().unwrap()).unwrap();
        let ca = create();
        let (request, other) = (request_from_host_of(&ca), request_from_host_of(&ca));
        ca.authenticate(&request).unwrap();
        for wrong in [
            request_from_host_of(&create()),
            ReenrolRequest { certificate: other.certificate, ..request.clone() },
            ReenrolRequest { csr: other.csr, ..request },
        ] {
            ca.authenticate(&wrong).unwrap_err();
        }
    }
}
