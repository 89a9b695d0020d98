//! Opens TCP connections that tunnel QUIC packets.
//!
//! A tunnel that replaces blocked UDP uses TLS to pass firewalls. A tunnel opened for speed (the
//! fast path) uses plain TCP. That is safe because QUIC already encrypts and authenticates its
//! packets.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use novacron_transport_core::fallback::Fallback;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::sign::CertifiedKey;
use rustls_pki_types::ServerName;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::tunnel::{ALPN_TUNNEL, FAST_PATH_PREAMBLE, TunnelMode, TunnelStream, configure_socket};

/// The kind of traffic that a connection is opened for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DialPurpose {
    /// An ordinary session with messages and RPCs of any priority.
    General,
    /// An ordinary session of a host without a lease in a large fleet. It sends fewer keep-alives,
    /// and a busy peer refuses it before spending CPU time on TLS.
    LowPriority,
    /// Large transfers such as a migration, which may use the TCP fast path.
    Bulk,
}

/// Opens TCP tunnels to the peer of one connection.
#[derive(Debug, Clone)]
pub(super) struct TunnelConnector {
    pub(super) addr: SocketAddr,
    tls: Arc<rustls::ClientConfig>,
    purpose: DialPurpose,
}

impl TunnelConnector {
    pub(super) fn new(
        addr: SocketAddr,
        mut tls: rustls::ClientConfig,
        purpose: DialPurpose,
    ) -> Self {
        tls.alpn_protocols = vec![ALPN_TUNNEL.to_vec()];
        // Send no client certificate in the tunnel's TLS handshake. The QUIC session inside already
        // authenticates this node, and the certificate in `tls` may have expired by the time a
        // tunnel is opened.
        tls.client_auth_cert_resolver = Arc::new(NoClientCert);
        Self { addr, tls: Arc::new(tls), purpose }
    }

    /// Creates the state machine that decides when the connection switches between UDP and a TCP
    /// tunnel.
    pub(super) fn fallback(&self) -> Fallback {
        match self.purpose {
            DialPurpose::General => Fallback::default(),
            DialPurpose::LowPriority => Fallback::for_low_priority(),
            DialPurpose::Bulk => Fallback::for_bulk(),
        }
    }

    /// Opens a TCP connection to the peer. Depending on `mode`, then runs a TLS handshake or sends
    /// the magic bytes that announce a plain tunnel.
    pub(super) async fn open(&self, mode: TunnelMode) -> io::Result<TunnelStream> {
        let mut stream = TcpStream::connect(self.addr).await?;
        configure_socket(&stream, mode)?;
        if mode == TunnelMode::Plain {
            stream.write_all(FAST_PATH_PREAMBLE).await?;
            return Ok(TunnelStream::Plain(stream));
        }
        let name = ServerName::IpAddress(self.addr.ip().into());
        let connector = TlsConnector::from(Arc::clone(&self.tls));
        Ok(TunnelStream::Tls(Box::new(connector.connect(name, stream).await?)))
    }
}

/// A client certificate resolver that presents no certificate.
#[derive(Debug)]
struct NoClientCert;

impl ResolvesClientCert for NoClientCert {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}
