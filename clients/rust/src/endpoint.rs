//! The address of a member's API, and the CAs that its certificate must chain to.

use novacron_protocol::DialAddress;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use ureq::http::Uri;
use ureq::tls::Certificate;

/// The base URL of one member's API: `https://host:port`, without a trailing slash.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub struct Endpoint(String);

impl Endpoint {
    pub fn of(addr: &DialAddress) -> Self {
        Self(format!("https://{addr}"))
    }
}

impl std::str::FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let refuse = |why: &str| format!("the endpoint `{text}` {why}");
        let uri: Uri = text.parse().map_err(|_| refuse("is not a URL"))?;
        if uri.scheme_str() != Some("https") {
            return Err(refuse("does not begin with https://"));
        }
        if uri.host().is_none_or(str::is_empty) || !matches!(uri.path(), "" | "/") {
            return Err(refuse("is not of the form https://host:port"));
        }
        if uri.query().is_some() || text.contains('@') {
            return Err(refuse("must contain only a host and a port"));
        }
        Ok(Self(text.trim_end_matches('/').to_owned()))
    }
}

/// Parses a CA bundle, or loads the system's CAs. Returns `None` for an empty or invalid bundle.
pub fn trusted_roots(pem: Option<&str>) -> Option<Vec<Certificate<'static>>> {
    let roots = match pem {
        Some(pem) => {
            let roots: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
            roots.ok().filter(|roots| !roots.is_empty())?
        }
        None => rustls_native_certs::load_native_certs().certs,
    };
    Some(roots.iter().map(|der| Certificate::from_der(der).to_owned()).collect())
}
