//! The settings that all blocking HTTP clients share.

use std::sync::Arc;

use ureq::config::ConfigBuilder;
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::typestate::AgentScope;

/// Reads the system's CA certificates. Skips those that cannot be read.
pub fn system_roots() -> Vec<Certificate<'static>> {
    let roots = rustls_native_certs::load_native_certs().certs;
    roots.iter().map(|der| Certificate::from_der(der).to_owned()).collect()
}

/// Configures a client that trusts only `roots`, and returns every response whatever its status. It
/// uses no proxy and follows no redirect, because either could receive its credentials.
#[allow(deprecated, reason = "all NovaCron programs use ring")]
pub fn config(roots: &[Certificate<'static>]) -> ConfigBuilder<AgentScope> {
    let tls = TlsConfig::builder()
        .root_certs(RootCerts::new_with_certs(roots))
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .build();
    ureq::Agent::config_builder()
        .tls_config(tls)
        .http_status_as_error(false)
        .max_redirects(0)
        .proxy(None)
        .user_agent(concat!("novacron/", env!("CARGO_PKG_VERSION")))
}
