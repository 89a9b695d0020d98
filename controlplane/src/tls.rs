//! Certificates of the HTTPS API that do not come from the cluster CA: from files, or by ACME.
//!
//! The client's server name (SNI) selects the certificate. Clients that dial an IP address or a
//! name that no such certificate covers get the member's cluster certificate.

mod acme;
mod certificate;
mod files;
mod resolver;

use std::sync::Arc;

use rustls::ServerConfig;

pub use certificate::CertificateError;
pub(crate) use resolver::ACME_ALPN;

use crate::clock::Clock;
use crate::config::Config;

/// Adds the certificates of `[tls]` and `[acme]` to the `cluster` TLS configuration, and spawns the
/// tasks that keep them current.
///
/// # Errors
/// If a configured file is unreadable or invalid. ACME failures are logged and retried instead.
pub fn start(
    config: &Config,
    cluster: &ServerConfig,
    clock: Clock,
) -> Result<Arc<ServerConfig>, CertificateError> {
    let resolver = Arc::new(resolver::ApiCertificates::new(Arc::clone(&cluster.cert_resolver)));
    let mut server = cluster.clone();
    if let Some(paths) = &config.tls {
        *resolver.from_files.write() = Some(files::load(paths)?);
        tokio::spawn(files::watch(paths.clone(), Arc::clone(&resolver), clock));
    }
    if let Some(acme) = &config.acme {
        let client = acme::AcmeClient::open(acme, &config.data_dir, Arc::clone(&resolver))?;
        server.alpn_protocols.push(ACME_ALPN.to_vec());
        tokio::spawn(client.keep_renewed(clock));
    }
    server.cert_resolver = resolver;
    Ok(Arc::new(server))
}
