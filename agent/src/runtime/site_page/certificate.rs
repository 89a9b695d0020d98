//! The site page's certificate.
//!
//! The host's cluster certificate does not suit browsers: it names no address, changes every few
//! days, and expires while the site is cut off. The page has a self-signed one that never does, so a
//! browser needs to be told only once to trust it.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use novacron_protocol::Name;
use rcgen::{CertificateParams, DnType, KeyPair};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::files;

/// Holds the private key and the certificate chain. An operator may replace it.
const FILE: &str = "site-page.pem";

/// Reads the certificate in `data_dir`, and first creates one if there is none.
pub(super) fn load(data_dir: &Path, host: &Name) -> io::Result<Arc<ServerConfig>> {
    let path = data_dir.join(FILE);
    let config = read_or_create(&path, host).and_then(|pem| server_config(&pem));
    config.map_err(|error| io::Error::other(format!("cannot use {}: {error}", path.display())))
}

fn read_or_create(path: &Path, host: &Name) -> io::Result<Vec<u8>> {
    if let Some(pem) = files::optional(fs::read(path))? {
        return Ok(pem);
    }
    let pem = generate(host).map_err(io::Error::other)?.into_bytes();
    files::replace(path, &pem, files::Fsync::Yes)?;
    Ok(pem)
}

/// The certificate has rcgen's default validity, from 1975 to 4096.
fn generate(host: &Name) -> Result<String, rcgen::Error> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut params = CertificateParams::new(vec![host.to_string()])?;
    params.distinguished_name.push(DnType::CommonName, host.as_str());
    let certificate = params.self_signed(&key)?;
    Ok(format!("{}{}", key.serialize_pem(), certificate.pem()))
}

fn server_config(pem: &[u8]) -> io::Result<Arc<ServerConfig>> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let chain = chain.map_err(io::Error::other)?;
    let key = PrivateKeyDer::from_pem_slice(pem).map_err(io::Error::other)?;
    let config = ServerConfig::builder_with_provider(novacron_http::crypto_provider())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .map_err(io::Error::other)?;
    Ok(Arc::new(config))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_is_created_once_and_never_overwritten() {
        let (dir, host) = (tempfile::tempdir().unwrap(), "h1".parse::<Name>().unwrap());
        let path = dir.path().join(FILE);
        load(dir.path(), &host).unwrap();
        let first = fs::read(&path).unwrap();
        load(dir.path(), &host).unwrap();
        assert_eq!(fs::read(&path).unwrap(), first);

        fs::write(&path, "junk").unwrap();
        assert!(load(dir.path(), &host).unwrap_err().to_string().contains(FILE));
        assert_eq!(fs::read(&path).unwrap(), b"junk");
    }
}
