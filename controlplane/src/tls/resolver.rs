//! Selects the certificate for each TLS handshake of the API.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::RwLock;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::certificate::ServerCertificate;

/// ALPN protocol of an ACME validation handshake (RFC 8737).
pub(crate) const ACME_ALPN: &[u8] = b"acme-tls/1";

/// All certificates that the API can present.
#[derive(Debug)]
pub(super) struct ApiCertificates {
    pub(super) from_files: RwLock<Option<ServerCertificate>>,
    pub(super) from_acme: RwLock<Option<ServerCertificate>>,
    /// Responses to pending ACME challenges, by DNS name.
    pub(super) challenges: RwLock<BTreeMap<String, Arc<CertifiedKey>>>,
    cluster: Arc<dyn ResolvesServerCert>,
}

impl ApiCertificates {
    pub(super) fn new(cluster: Arc<dyn ResolvesServerCert>) -> Self {
        Self {
            from_files: RwLock::default(),
            from_acme: RwLock::default(),
            challenges: RwLock::default(),
            cluster,
        }
    }

    fn covering(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        [&self.from_files, &self.from_acme].into_iter().find_map(|source| {
            source.read().as_ref().filter(|it| it.covers(name)).map(|it| Arc::clone(&it.certified))
        })
    }
}

impl ResolvesServerCert for ApiCertificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if hello.alpn().is_some_and(|offered| offered.eq([ACME_ALPN])) {
            return self.challenges.read().get(hello.server_name()?).cloned();
        }
        let named = hello.server_name().and_then(|name| self.covering(name));
        named.or_else(|| self.cluster.resolve(hello))
    }
}
