//! A server certificate chain with its private key.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use novacron_protocol::{Millis, Timestamp};
use rustls::client::verify_server_name;
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use x509_parser::time::ASN1Time;

use crate::outbound::OutboundError;

/// Error from loading or obtaining a certificate for the API.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("cannot access {path}: {source}")]
    File { path: PathBuf, source: std::io::Error },
    #[error("the certificate chain is not valid X.509 in PEM format")]
    Chain,
    #[error("the private key is not an unencrypted key in PEM format")]
    Key,
    #[error("the private key cannot be used with the chain's first certificate: {0}")]
    Pair(#[from] rustls::Error),
    #[error("the certificate has expired or is not valid yet")]
    Validity,
    #[error(transparent)]
    Outbound(#[from] OutboundError),
    #[error("ACME request failed: {0}")]
    Acme(Box<instant_acme::Error>),
    #[error("the ACME server offers no TLS-ALPN-01 challenge")]
    NoChallenge,
    #[error("cannot create the ACME challenge certificate: {0}")]
    Challenge(#[from] rcgen::Error),
    #[error("ACME validation failed; port 443 of every name must reach this member's API")]
    Validation,
}

impl CertificateError {
    pub(super) fn file(path: &Path, source: impl Into<std::io::Error>) -> Self {
        Self::File { path: path.to_owned(), source: source.into() }
    }
}

impl From<instant_acme::Error> for CertificateError {
    fn from(error: instant_acme::Error) -> Self {
        Self::Acme(Box::new(error))
    }
}

/// A non-empty certificate chain whose first certificate matches the private key.
#[derive(Debug)]
pub(super) struct ServerCertificate {
    pub(super) certified: Arc<CertifiedKey>,
    pub(super) not_before: Timestamp,
    pub(super) not_after: Timestamp,
}

impl ServerCertificate {
    pub(super) fn load(chain: &Path, key: &Path) -> Result<Self, CertificateError> {
        let read = |path: &Path| std::fs::read(path).map_err(|it| CertificateError::file(path, it));
        Self::from_pem(&read(chain)?, &read(key)?)
    }

    pub(super) fn from_pem(chain: &[u8], key: &[u8]) -> Result<Self, CertificateError> {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain).collect();
        let chain = chain.map_err(|_| CertificateError::Chain)?;
        let (not_before, not_after) =
            chain.first().and_then(|leaf| validity(leaf)).ok_or(CertificateError::Chain)?;
        let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| CertificateError::Key)?;
        let certified =
            Arc::new(CertifiedKey::from_der(chain, key, &novacron_http::crypto_provider())?);
        Ok(Self { certified, not_before, not_after })
    }

    /// Whether the certificate is issued for `name`, directly or by a wildcard.
    pub(super) fn covers(&self, name: &str) -> bool {
        let Ok(name) = ServerName::try_from(name) else { return false };
        let leaf = self.certified.end_entity_cert().and_then(ParsedCertificate::try_from);
        leaf.is_ok_and(|leaf| verify_server_name(&leaf, &name).is_ok())
    }

    /// Returns the time at which two thirds of the certificate's lifetime have passed.
    pub(super) fn renew_at(&self) -> Timestamp {
        self.not_before + Millis((self.not_after - self.not_before).0 / 3 * 2)
    }
}

fn validity(der: &[u8]) -> Option<(Timestamp, Timestamp)> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let time = |at: ASN1Time| Timestamp(u64::try_from(at.timestamp()).unwrap_or(0) * 1000);
    Some((time(certificate.validity().not_before), time(certificate.validity().not_after)))
}
