//! Self-signed certificate of the benchmark server, which its clients pin.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

/// Server certificate and private key.
pub(crate) struct Secret {
    pub(crate) certificate: CertificateDer<'static>,
    key: PrivatePkcs8KeyDer<'static>,
    pub(crate) certificate_pem: String,
    pub(crate) key_pem: String,
}

/// DNS name in every server certificate.
pub(crate) const NAME: &str = "peer";
const FILE: &str = "peer.pem";
/// ALPN protocol name, which QUIC requires.
pub(crate) const ALPN: &[u8] = b"novacron-workload";

impl Secret {
    pub(crate) fn key(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(self.key.clone_key())
    }
}

/// Generates a certificate and writes it, without its key, to `dir`.
pub(crate) fn make(dir: &Path) -> Result<Secret> {
    // The same curve as NovaCron's. rcgen's default is P-384 from 0.14.12, which is slower.
    let key =
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).context("create a key")?;
    let certificate = rcgen::CertificateParams::new([NAME.to_owned()])?.self_signed(&key)?;
    let path = dir.join(FILE);
    fs::write(&path, certificate.pem()).with_context(|| format!("write {}", path.display()))?;
    Ok(Secret {
        certificate: certificate.der().clone(),
        key: PrivatePkcs8KeyDer::from(key.serialize_der()),
        certificate_pem: certificate.pem(),
        key_pem: key.serialize_pem(),
    })
}

/// Reads the server's PEM certificate from `dir`.
pub(crate) fn load_pem(dir: &Path) -> Result<String> {
    let path = dir.join(FILE);
    fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
}

/// Builds a TLS client configuration that trusts only the certificate in `dir`.
pub(crate) fn client_config(dir: &Path) -> Result<rustls::ClientConfig> {
    use rustls::pki_types::pem::PemObject as _;
    let pem = load_pem(dir)?;
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(pem.as_bytes()).context("read a certificate")?)?;
    let mut config =
        rustls::ClientConfig::builder_with_protocol_versions(&[&rustls::version::TLS13])
            .with_root_certificates(roots)
            .with_no_client_auth();
    config.alpn_protocols = vec![ALPN.to_vec()];
    Ok(config)
}

pub(crate) fn server_config(secret: &Secret) -> Result<rustls::ServerConfig> {
    let mut config =
        rustls::ServerConfig::builder_with_protocol_versions(&[&rustls::version::TLS13])
            .with_no_client_auth()
            .with_single_cert(vec![secret.certificate.clone()], secret.key())?;
    config.alpn_protocols = vec![ALPN.to_vec()];
    Ok(config)
}
