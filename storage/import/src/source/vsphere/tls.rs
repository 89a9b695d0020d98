//! HTTPS to a server whose certificate is pinned. ESXi's own has neither a known issuer nor its name.

use std::io::{self, Read as _, Write as _};
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::import::source::ImportSourceSpec;
use ring::digest::{SHA256, digest};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, OtherError,
    RootCertStore, SignatureScheme, StreamOwned,
};
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, Transport,
};

use crate::source::{SourceError, SourceResult};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Time without a byte after which a connection counts as cut.
const SILENCE_MAX: Duration = Duration::from_secs(45);

/// Returns a client that connects directly, and only to the source's server.
pub(super) fn agent(spec: &ImportSourceSpec) -> SourceResult<ureq::Agent> {
    let provider = novacron_http::crypto_provider();
    let mut roots = RootCertStore::empty();
    if spec.ca_certificates.is_empty() {
        let system = novacron_http::system_roots();
        roots.add_parsable_certificates(system.iter().map(|it| CertificateDer::from(it.der())));
    }
    roots.add_parsable_certificates(
        CertificateDer::pem_slice_iter(spec.ca_certificates.as_bytes()).flatten(),
    );
    let verifier = SourceVerifier {
        fingerprint: spec.pinned_fingerprint(),
        by_issuer: WebPkiServerVerifier::builder_with_provider(roots.into(), Arc::clone(&provider))
            .build()
            .ok(),
        algorithms: provider.signature_verification_algorithms,
    };
    let versions =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let tls = (versions.map_err(|error| SourceError::Refused(error.to_string()))?)
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    let config = ureq::Agent::config_builder().http_status_as_error(false).max_redirects(0);
    let config = config.proxy(None).timeout_resolve(Some(CONNECT_TIMEOUT)).build();
    Ok(ureq::Agent::with_parts(config, TlsConnector(tls.into()), DefaultResolver::default()))
}

/// Describes why the server's certificate was refused, if `error` is about that.
pub(super) fn certificate_problem(error: &ureq::Error) -> Option<String> {
    let ureq::Error::Io(error) = error else { return None };
    match error.get_ref()?.downcast_ref()? {
        rustls::Error::InvalidCertificate(CertificateError::Other(why)) => Some(why.0.to_string()),
        _ => None,
    }
}

#[derive(Debug)]
struct SourceVerifier {
    fingerprint: Option<String>,
    /// `None` if no CA is trusted.
    by_issuer: Option<Arc<WebPkiServerVerifier>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for SourceVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let found = digest(&SHA256, leaf);
        let found = String::from_iter(found.as_ref().iter().map(|byte| format!("{byte:02x}")));
        let cause = match (&self.fingerprint, &self.by_issuer) {
            (Some(pinned), _) if *pinned == found => return Ok(ServerCertVerified::assertion()),
            (Some(_), _) => "is not the one in the source's `fingerprint`".to_owned(),
            (None, Some(verifier)) => {
                match verifier.verify_server_cert(leaf, chain, name, ocsp, now) {
                    Ok(verified) => return Ok(verified),
                    Err(error) => format!("is unknown ({error})"),
                }
            }
            (None, None) => "is unknown".to_owned(),
        };
        let text = format!("its certificate {cause}; its SHA-256 fingerprint is {found}");
        Err(CertificateError::Other(OtherError(Arc::new(io::Error::other(text)))).into())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, leaf, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, leaf, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// ureq's own connector takes no verifier.
#[derive(Debug)]
struct TlsConnector(Arc<ClientConfig>);

#[derive(Debug)]
struct TlsTransport {
    buffers: LazyBuffers,
    stream: StreamOwned<ClientConnection, std::net::TcpStream>,
}

impl Connector for TlsConnector {
    type Out = TlsTransport;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        _: Option<()>,
    ) -> Result<Option<TlsTransport>, ureq::Error> {
        let mut socket = Err(io::ErrorKind::AddrNotAvailable.into());
        for address in &details.addrs {
            socket =
                socket.or_else(|_| std::net::TcpStream::connect_timeout(address, CONNECT_TIMEOUT));
        }
        let mut socket = socket?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(SILENCE_MAX))?;
        socket.set_write_timeout(Some(SILENCE_MAX))?;
        let host = details.uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let name = ServerName::try_from(host).map_err(io::Error::other)?;
        let mut tls = ClientConnection::new(Arc::clone(&self.0), name).map_err(io::Error::other)?;
        tls.complete_io(&mut socket)?;
        let (input, output) =
            (details.config.input_buffer_size(), details.config.output_buffer_size());
        let stream = StreamOwned::new(tls, socket);
        Ok(Some(TlsTransport { buffers: LazyBuffers::new(input, output), stream }))
    }
}

impl Transport for TlsTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, _: NextTimeout) -> Result<(), ureq::Error> {
        self.stream.write_all(&self.buffers.output()[..amount])?;
        Ok(self.stream.flush()?)
    }

    fn await_input(&mut self, _: NextTimeout) -> Result<bool, ureq::Error> {
        let amount = self.stream.read(self.buffers.input_append_buf()).map_err(|error| {
            // That is how a socket reports its timeout.
            let is_timeout = error.kind() == io::ErrorKind::WouldBlock;
            if is_timeout { io::ErrorKind::TimedOut.into() } else { error }
        })?;
        self.buffers.input_appended(amount);
        Ok(amount > 0)
    }

    /// An idle connection has nothing to read, unless the server has closed it.
    fn is_open(&mut self) -> bool {
        let socket = &self.stream.sock;
        let peeked = socket.set_nonblocking(true).and_then(|()| socket.peek(&mut [0]));
        peeked.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
            && socket.set_nonblocking(false).is_ok()
    }

    fn is_tls(&self) -> bool {
        true
    }
}
