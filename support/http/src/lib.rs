//! The settings that all blocking HTTP clients share.

pub mod proxy;

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use ureq::config::ConfigBuilder;
use ureq::http::{Request, Response};
use ureq::middleware::MiddlewareNext;
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::typestate::AgentScope;
use ureq::{Body, RequestExt as _, SendBody};

use crate::proxy::ProxySettings;

/// Returns the algorithms for TLS, which are those of ring.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, and deny.toml bans the alternative"
)]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Reads the system's CA certificates. Skips those that cannot be read.
pub fn system_roots() -> Vec<Certificate<'static>> {
    let roots = rustls_native_certs::load_native_certs().certs;
    roots.iter().map(|der| Certificate::from_der(der).to_owned()).collect()
}

/// Configures a client that trusts only `roots`, and returns every response whatever its status. It
/// uses the process's [proxy], and follows no redirect, whose target would receive its credentials.
#[allow(deprecated, reason = "all NovaCron programs use ring")]
pub fn config(roots: &[Certificate<'static>]) -> ConfigBuilder<AgentScope> {
    let tls = TlsConfig::builder()
        .root_certs(RootCerts::new_with_certs(roots))
        .unversioned_rustls_crypto_provider(crypto_provider())
        .build();
    ureq::Agent::config_builder()
        .tls_config(tls)
        .http_status_as_error(false)
        .max_redirects(0)
        .proxy(None)
        .middleware(choose_proxy)
        .user_agent(concat!("novacron/", env!("CARGO_PKG_VERSION")))
}

/// ureq's own choice ignores the scheme, and the subnets and subdomains in `no_proxy`.
fn choose_proxy(
    request: Request<SendBody<'_>>,
    next: MiddlewareNext<'_>,
) -> Result<Response<Body>, ureq::Error> {
    let (host, scheme) = (request.uri().host().unwrap_or_default(), request.uri().scheme_str());
    match ProxySettings::current().proxy_for(host, scheme == Some("https")) {
        Some(proxy) => {
            let config = request.middleware_config().expect("the request comes from an agent");
            next.handle(config.proxy(Some(proxy.clone())).build())
        }
        None => next.handle(request),
    }
}
