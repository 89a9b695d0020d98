//! A node's identity: its private key, its certificate and the CA certificate.
//!
//! All are stored in one PEM file, so that they are replaced atomically. An [`Identity`] is
//! immutable; renewal puts a new one into the [`IdentityStore`].

use std::path::Path;
use std::sync::Arc;

use novacron_protocol::ClusterId;
use novacron_protocol::wire::hello::Peer;
use pem::Pem;
use rcgen::{KeyPair, SigningKey as _};
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use crate::pki::authority::matches_key;
use crate::pki::certificate::{self, CertificateError, PeerCertificate, Serial, TlsRole};

mod key_request;
mod store;

pub use key_request::KeyRequest;
pub use store::IdentityStore;

/// The credentials of this host or member. `Debug` output omits the key.
pub struct Identity {
    key: PrivatePkcs8KeyDer<'static>,
    certificate: CertificateDer<'static>,
    ca: CertificateDer<'static>,
    info: PeerCertificate,
    /// The certificate chain and parsed key, for rustls.
    certified: Arc<CertifiedKey>,
    endpoint_secret: [u8; 32],
}

/// Why an identity cannot be created, loaded or saved.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The directory has no identity file, because the node has not joined yet.
    #[error("there is no identity in {0}; join the cluster first")]
    Missing(String),
    #[error("{path} is damaged: {detail}; join the cluster again")]
    Damaged { path: String, detail: String },
    #[error("cannot read or write {path}")]
    File { path: String, source: std::io::Error },
    /// The certificate does not match the key, the CA or this node.
    #[error("the certificate cannot be used: {0}")]
    Unusable(String),
    #[error("private key operation failed: {0}")]
    Key(String),
}

impl Identity {
    /// Builds an identity from a key (PKCS #8 DER), its certificate and the CA certificate (DER).
    /// An expired certificate is accepted here; peers reject it with a clear reason.
    ///
    /// # Errors
    /// [`IdentityError`] if a part is malformed or the parts do not match.
    pub fn new(key: &[u8], certificate: &[u8], ca: &[u8]) -> Result<Self, IdentityError> {
        Self::with_secret(key, certificate, ca, rand::random())
    }

    fn with_secret(
        key: &[u8],
        certificate: &[u8],
        ca: &[u8],
        endpoint_secret: [u8; 32],
    ) -> Result<Self, IdentityError> {
        let pair = KeyPair::try_from(key).map_err(|error| IdentityError::Key(error.to_string()))?;
        if !matches_key(certificate, &pair) {
            return Err(IdentityError::Unusable("it was issued for another key".into()));
        }
        let key = PrivatePkcs8KeyDer::from(key.to_vec());
        let certificate = CertificateDer::from(certificate.to_vec());
        let ca = CertificateDer::from(ca.to_vec());
        let info = verify_issuer(&certificate, &ca)?;
        let signer =
            rustls::crypto::ring::sign::any_ecdsa_type(&PrivateKeyDer::from(key.clone_key()))
                .map_err(|error| IdentityError::Key(error.to_string()))?;
        let chain = vec![certificate.clone(), ca.clone()];
        let certified = Arc::new(CertifiedKey::new(chain, signer));
        Ok(Self { key, certificate, ca, info, certified, endpoint_secret })
    }

    /// Loads the identity from `<dir>/identity.pem`.
    ///
    /// # Errors
    /// [`IdentityError::Missing`] if the file does not exist, other variants if it is unreadable or
    /// invalid.
    pub fn load(dir: &Path) -> Result<Self, IdentityError> {
        let path = dir.join(FILE_NAME);
        let sections = crate::pki::pem_file::read(&path).map_err(|source| match source.kind() {
            std::io::ErrorKind::NotFound => IdentityError::Missing(dir.display().to_string()),
            std::io::ErrorKind::InvalidData => damaged(&path, &source),
            _ => IdentityError::File { path: path.display().to_string(), source },
        })?;
        let part = |label, nth| {
            crate::pki::pem_file::section(&sections, label, nth)
                .ok_or_else(|| damaged(&path, &format!("section `{label}` is missing")))
        };
        let secret = part(SECRET_LABEL, 0)?
            .try_into()
            .map_err(|_| damaged(&path, &"the endpoint secret is not 32 bytes long"))?;
        let (key, leaf, ca) =
            (part("PRIVATE KEY", 0)?, part("CERTIFICATE", 0)?, part("CERTIFICATE", 1)?);
        Self::with_secret(key, leaf, ca, secret).map_err(|error| damaged(&path, &error))
    }

    /// Writes `<dir>/identity.pem`, mode 0600, atomically, and removes the key of an unfinished
    /// join.
    ///
    /// # Errors
    /// [`IdentityError::File`] if the file cannot be written.
    pub fn save(&self, dir: &Path) -> Result<(), IdentityError> {
        let path = dir.join(FILE_NAME);
        let sections = [
            Pem::new("PRIVATE KEY", self.key.secret_pkcs8_der()),
            Pem::new("CERTIFICATE", self.certificate.as_ref()),
            Pem::new("CERTIFICATE", self.ca.as_ref()),
            Pem::new(SECRET_LABEL, self.endpoint_secret),
        ];
        crate::pki::pem_file::write(&path, &sections)
            .and_then(|()| KeyRequest::remove_pending(dir))
            .map_err(|source| IdentityError::File { path: path.display().to_string(), source })
    }

    pub fn cluster(&self) -> ClusterId {
        self.info.cluster
    }

    pub fn peer(&self) -> Peer {
        self.info.peer
    }

    pub fn serial(&self) -> Serial {
        self.info.serial
    }

    /// Returns the parsed certificate.
    pub fn info(&self) -> &PeerCertificate {
        &self.info
    }

    /// Returns this node's certificate as DER.
    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// Returns the CA certificate as DER.
    pub fn ca(&self) -> &[u8] {
        &self.ca
    }

    pub(crate) fn ca_certificate(&self) -> &CertificateDer<'static> {
        &self.ca
    }

    pub(crate) fn certified(&self) -> &Arc<CertifiedKey> {
        &self.certified
    }

    /// Returns the key for QUIC stateless resets. It survives restarts and renewals, so a restarted
    /// endpoint can reset old sessions instead of letting them time out.
    pub(crate) fn endpoint_secret(&self) -> &[u8; 32] {
        &self.endpoint_secret
    }

    /// Signs `text` with this node's key (ECDSA P-256).
    pub(super) fn sign_message(&self, text: &[u8]) -> Result<Vec<u8>, IdentityError> {
        let signed = KeyPair::try_from(self.key.secret_pkcs8_der()).and_then(|key| key.sign(text));
        signed.map_err(|error| IdentityError::Key(error.to_string()))
    }

    fn adopt_secret(&mut self, of: &Self) {
        self.endpoint_secret = of.endpoint_secret;
    }
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity").field("about", &self.info).finish_non_exhaustive()
    }
}

/// Verifies that `ca` signed `certificate`. Uses the certificate's `not_before` as the current
/// time, so that an expired certificate passes too.
pub(super) fn verify_issuer(
    certificate: &CertificateDer<'_>,
    ca: &CertificateDer<'_>,
) -> Result<PeerCertificate, IdentityError> {
    let unusable = |error: CertificateError| IdentityError::Unusable(error.to_string());
    let info = PeerCertificate::from_der(certificate).map_err(unusable)?;
    let cluster = certificate::authority_cluster(ca).map_err(unusable)?;
    certificate::verify(certificate, ca, cluster, TlsRole::Client, info.not_before)
        .map_err(unusable)
}

fn damaged(path: &Path, detail: &dyn std::fmt::Display) -> IdentityError {
    IdentityError::Damaged { path: path.display().to_string(), detail: detail.to_string() }
}

const FILE_NAME: &str = "identity.pem";
const SECRET_LABEL: &str = "NOVACRON ENDPOINT SECRET";
