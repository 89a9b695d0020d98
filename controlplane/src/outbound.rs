//! HTTP client for external services: OIDC providers, Vault, ACME servers and telemetry receivers.
//!
//! Requests carry credentials, so the client follows no redirects, and by default uses
//! plain HTTP only on the loopback interface.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::{self, PemObject as _};
use ureq::http::{Method, Request, Response, Uri};
use ureq::tls::Certificate;

/// Timeout of a whole request, from name resolution to the end of the response.
const TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: u64 = 1 << 20;

/// An HTTP client. Clones share one connection pool.
#[derive(Debug, Clone)]
pub struct Outbound {
    agent: ureq::Agent,
    allows_http: bool,
}

/// Failure to set up the HTTP client or to complete a request.
#[derive(Debug, thiserror::Error)]
pub enum OutboundError {
    #[error("cannot read CA certificates from {}: {cause}", path.display())]
    CaFile { path: PathBuf, cause: pem::Error },
    #[error("cannot call {0}: only loopback addresses may be used without https")]
    Insecure(String),
    #[error("cannot call {host}: {cause}")]
    Request { host: String, cause: Box<ureq::Error> },
    #[error("the HTTP request was interrupted: {0}")]
    Interrupted(#[from] tokio::task::JoinError),
}

impl Outbound {
    /// Creates a client that trusts the PEM certificates in `ca_file`, or else the system's CAs.
    ///
    /// # Errors
    /// [`OutboundError::CaFile`] if the file is unreadable or holds no certificate.
    pub fn new(ca_file: Option<&Path>) -> Result<Self, OutboundError> {
        let roots = trusted_roots(ca_file)?;
        let config = novacron_http::config(&roots)
            .user_agent(concat!("novacron-controlplane/", env!("CARGO_PKG_VERSION")))
            .timeout_global(Some(TIMEOUT))
            .build();
        Ok(Self { agent: config.new_agent(), allows_http: false })
    }

    /// Allows plain HTTP to any host. Use it only for URLs that an administrator configured.
    #[must_use]
    pub fn allow_http(self) -> Self {
        Self { allows_http: true, ..self }
    }

    /// Sends `request` and buffers the response, whatever its status.
    ///
    /// # Errors
    /// If the URL is insecure, the connection fails, or the response exceeds 10 s or 1 MiB.
    pub async fn send(
        &self,
        request: Request<Vec<u8>>,
    ) -> Result<Response<Vec<u8>>, OutboundError> {
        let client = self.clone();
        tokio::task::spawn_blocking(move || client.send_blocking(request)).await?
    }

    /// Like [`Self::send`], but blocks the calling thread.
    pub(crate) fn send_blocking(
        &self,
        request: Request<Vec<u8>>,
    ) -> Result<Response<Vec<u8>>, OutboundError> {
        // Errors name only the host, because the rest of a URL can hold credentials.
        let host = request.uri().host().unwrap_or("a URL without a host").to_owned();
        if !self.allows_http && !is_secure(request.uri()) {
            return Err(OutboundError::Insecure(host));
        }
        self.run(request).map_err(|cause| OutboundError::Request { host, cause: Box::new(cause) })
    }

    fn run(&self, request: Request<Vec<u8>>) -> Result<Response<Vec<u8>>, ureq::Error> {
        let response = if [Method::GET, Method::HEAD].contains(request.method()) {
            self.agent.run(request.map(drop))
        } else {
            self.agent.run(request)
        };
        let (parts, mut body) = response?.into_parts();
        let bytes = body.with_config().limit(RESPONSE_BYTES_MAX).read_to_vec()?;
        Ok(Response::from_parts(parts, bytes))
    }
}

/// Returns whether `uri` uses HTTPS, or HTTP on the loopback interface.
pub(crate) fn is_secure(uri: &Uri) -> bool {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    match uri.scheme_str() {
        Some("https") => true,
        Some("http") => {
            host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        }
        _ => false,
    }
}

/// Reads the PEM certificates in `ca_file`, or else the system's CAs.
pub(crate) fn trusted_roots(
    ca_file: Option<&Path>,
) -> Result<Vec<Certificate<'static>>, OutboundError> {
    let Some(path) = ca_file else { return Ok(novacron_http::system_roots()) };
    let certificates = read_certificates(path)
        .map_err(|cause| OutboundError::CaFile { path: path.to_owned(), cause })?;
    Ok(certificates.iter().map(|der| Certificate::from_der(der).to_owned()).collect())
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, pem::Error> {
    let certificates: Vec<_> = CertificateDer::pem_file_iter(path)?.collect::<Result<_, _>>()?;
    if certificates.is_empty() { Err(pem::Error::NoItemsFound) } else { Ok(certificates) }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpListener;

    use super::*;

    /// Sends a request to a server that responds with `head` and a body of `bytes` bytes.
    fn fetch(head: &str, bytes: usize) -> Result<Response<Vec<u8>>, OutboundError> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let text =
            format!("HTTP/1.1 {head}\r\ncontent-length: {bytes}\r\n\r\n{}", "x".repeat(bytes));
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let _ = BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let _ = stream.write_all(text.as_bytes());
        });
        Outbound::new(None)?.send_blocking(Request::get(url).body(Vec::new()).unwrap())
    }

    #[test]
    fn redirects_and_error_statuses_are_returned() {
        assert_eq!(fetch("302 Found\r\nlocation: /other", 0).unwrap().status(), 302);
        assert_eq!(fetch("400 Bad Request", 2).unwrap().body(), b"xx");
    }

    #[test]
    fn oversized_response_is_refused() {
        assert!(matches!(fetch("200 OK", 2 << 20), Err(OutboundError::Request { .. })));
    }

    #[test]
    fn plain_http_is_limited_to_loopback() {
        for url in ["https://id.example", "http://localhost:1", "http://[::1]:1"] {
            assert!(is_secure(&url.parse().unwrap()), "{url}");
        }
        for url in ["http://192.0.2.1", "http://localhost.example", "ftp://localhost", "/path"] {
            assert!(!is_secure(&url.parse().unwrap()), "{url}");
        }
    }

    #[test]
    fn ca_file_without_certificates_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(matches!(Outbound::new(Some(file.path())), Err(OutboundError::CaFile { .. })));
    }
}
