//! A node's identity: its private key, its certificate and the cluster's trust bundle.
//!
//! All are stored in one PEM file, so that they are replaced atomically. An [`Identity`] is
//! immutable; renewal puts a new one into the [`IdentityStore`].

use std::path::Path;
use std::sync::Arc;

use novacron_protocol::ClusterId;
use novacron_protocol::identity::pki::{AUTHORITIES_MAX, TrustBundle, TrustStatus};
use novacron_protocol::wire::hello::Peer;
use pem::Pem;
use rcgen::{KeyPair, SigningKey as _};
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use crate::pki::authority::matches_key;
use crate::pki::certificate::{CertificateError, PeerCertificate, Serial, TlsRole};
use crate::pki::{signature, trust};

mod key_request;
mod store;

pub use key_request::KeyRequest;
pub use store::IdentityStore;

/// The credentials of this host or member. `Debug` output omits the key.
#[derive(derive_more::Debug)]
#[debug("Identity {{ about: {info:?}, .. }}")]
pub struct Identity {
    key: PrivatePkcs8KeyDer<'static>,
    certificate: CertificateDer<'static>,
    trust: TrustBundle,
    /// Generation of the CA that issued `certificate`.
    issuer: u32,
    /// Roots (DER) that this node once trusted and that `trust` no longer lists, newest first. A
    /// host's journal may have been signed under one of them.
    former_roots: Vec<Vec<u8>>,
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
    /// The files that hold a private key of the node.
    pub const FILES: [&str; 2] = [FILE_NAME, key_request::FILE_NAME];

    /// Builds an identity from a key (PKCS #8 DER), its certificate and the CA certificate (DER).
    /// An expired certificate is accepted here; peers reject it with a clear reason.
    ///
    /// # Errors
    /// [`IdentityError`] if a part is malformed or the parts do not match.
    pub fn new(key: &[u8], certificate: &[u8], ca: &[u8]) -> Result<Self, IdentityError> {
        Self::with_secret(key, certificate, TrustBundle::first(ca.to_vec()), rand::random())
    }

    fn with_secret(
        key: &[u8],
        certificate: &[u8],
        trust: TrustBundle,
        endpoint_secret: [u8; 32],
    ) -> Result<Self, IdentityError> {
        let pair = KeyPair::try_from(key).map_err(|error| IdentityError::Key(error.to_string()))?;
        if !matches_key(certificate, &pair) {
            return Err(IdentityError::Unusable("it was issued for another key".into()));
        }
        let key = PrivatePkcs8KeyDer::from(key.to_vec());
        let certificate = CertificateDer::from(certificate.to_vec());
        let (info, issuer) = trust::validate(&trust)
            .and_then(|()| trust::verify_issuer(&trust, &certificate))
            .map_err(|error| IdentityError::Unusable(error.to_string()))?;
        let signer =
            rustls::crypto::ring::sign::any_ecdsa_type(&PrivateKeyDer::from(key.clone_key()))
                .map_err(|error| IdentityError::Key(error.to_string()))?;
        let chain = [vec![certificate.clone()], trust::chain(&trust, issuer)].concat();
        let certified = Arc::new(CertifiedKey::new(chain, signer));
        Ok(Self {
            key,
            certificate,
            trust,
            issuer,
            former_roots: Vec::new(),
            info,
            certified,
            endpoint_secret,
        })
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
        let (key, leaf) = (part("PRIVATE KEY", 0)?, part("CERTIFICATE", 0)?);
        let trust = trust::from_sections(&sections).map_err(|error| damaged(&path, &error))?;
        let identity =
            Self::with_secret(key, leaf, trust, secret).map_err(|error| damaged(&path, &error))?;
        let former = sections.iter().filter(|section| section.tag() == FORMER_ROOT_LABEL);
        Ok(Self { former_roots: former.map(|root| root.contents().to_vec()).collect(), ..identity })
    }

    /// Writes `<dir>/identity.pem`, mode 0600, atomically, and removes the key of an unfinished
    /// join.
    ///
    /// # Errors
    /// [`IdentityError::File`] if the file cannot be written.
    pub fn save(&self, dir: &Path) -> Result<(), IdentityError> {
        let path = dir.join(FILE_NAME);
        let mut sections = vec![
            Pem::new("PRIVATE KEY", self.key.secret_pkcs8_der()),
            Pem::new("CERTIFICATE", self.certificate.as_ref()),
            trust::to_section(&self.trust),
            Pem::new(SECRET_LABEL, self.endpoint_secret),
        ];
        sections.extend(
            self.former_roots.iter().map(|root| Pem::new(FORMER_ROOT_LABEL, root.as_slice())),
        );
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

    /// Returns the certificate (DER) of the CA that issued this node's certificate.
    pub fn ca(&self) -> &[u8] {
        self.trust.root(self.issuer).expect("the issuer is in the bundle")
    }

    pub fn trust(&self) -> &TrustBundle {
        &self.trust
    }

    pub fn trust_status(&self) -> TrustStatus {
        TrustStatus { issuer: self.issuer, ..self.trust.target_status() }
    }

    /// Returns whether a desired-state key of a trusted CA made `signature` over `text`.
    pub fn verify_message(&self, text: &[u8], signature: &[u8]) -> bool {
        signature::is_endorsed(self.trust.trusted_roots(), text, signature)
    }

    /// Like [`Self::verify_message`], but also accepts retired CAs. Use it only for data from this
    /// node's own disk, which may predate a rotation.
    pub fn verify_stored_message(&self, text: &[u8], signature: &[u8]) -> bool {
        signature::is_endorsed(self.known_roots(), text, signature)
    }

    /// Takes over the endpoint secret of the identity that this one replaces, and remembers its
    /// roots for [`Self::verify_stored_message`].
    pub fn inherit(&mut self, old: &Self) {
        let is_former = |root: &&[u8]| self.trust.authorities.iter().all(|ca| ca.root != *root);
        let former = old.known_roots().filter(is_former).take(AUTHORITIES_MAX);
        self.former_roots = former.map(<[u8]>::to_vec).collect();
        self.endpoint_secret = old.endpoint_secret;
    }

    /// Verifies the certificate of a node of this cluster against the trusted roots.
    pub(crate) fn verify_peer(
        &self,
        leaf: &CertificateDer<'_>,
        cross_certificates: &[CertificateDer<'_>],
        role: TlsRole,
    ) -> Result<PeerCertificate, CertificateError> {
        trust::verify(&self.trust, self.cluster(), leaf, cross_certificates, role)
    }

    /// Returns the generation of the CA that issued a verified certificate. `None` means that the
    /// CA is not in this node's bundle.
    pub(crate) fn generation_of(&self, certificate: &PeerCertificate) -> Option<u32> {
        trust::issuer_of(&self.trust, certificate).map(|(generation, _)| generation)
    }

    /// Returns whether a verified certificate is from a newer CA than this node's certificate.
    pub(crate) fn has_older_ca_than(&self, theirs: &PeerCertificate) -> bool {
        self.generation_of(theirs).is_none_or(|generation| generation > self.issuer)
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

    fn with_trust(&self, trust: TrustBundle) -> Result<Self, IdentityError> {
        Self::with_secret(
            self.key.secret_pkcs8_der(),
            &self.certificate,
            trust,
            self.endpoint_secret,
        )
    }

    fn known_roots(&self) -> impl Iterator<Item = &[u8]> {
        let listed = self.trust.authorities.iter().map(|ca| &ca.root);
        listed.chain(&self.former_roots).map(Vec::as_slice)
    }
}

fn damaged(path: &Path, detail: &dyn std::fmt::Display) -> IdentityError {
    IdentityError::Damaged { path: path.display().to_string(), detail: detail.to_string() }
}

const FILE_NAME: &str = "identity.pem";
const FORMER_ROOT_LABEL: &str = "NOVACRON FORMER ROOT";
const SECRET_LABEL: &str = "NOVACRON ENDPOINT SECRET";
