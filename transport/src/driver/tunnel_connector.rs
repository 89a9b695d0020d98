//! Opens TCP connections that tunnel QUIC packets.
//!
//! A tunnel that replaces blocked UDP uses TLS to pass firewalls. A tunnel opened for speed (the
//! fast path) uses plain TCP. That is safe because QUIC already encrypts and authenticates its
//! packets. An [`IndirectRoute`] replaces the TCP connection with any other byte stream.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use novacron_transport_core::fallback::Fallback;
use parking_lot::Mutex;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::sign::CertifiedKey;
use rustls_pki_types::ServerName;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;

use super::router::{Egress, is_synthetic};
use super::tunnel::{
    ALPN_TUNNEL, FAST_PATH_PREAMBLE, Tunnel, TunnelMode, TunnelPipe, TunnelStream, configure_socket,
};
use crate::uplinks::{UplinkLease, Uplinks};

/// TCP segment size of tunnels across the internet. It fits into IPv6's minimum MTU with room for a
/// VPN's headers, so a tunnel does not depend on routers that report a smaller MTU.
pub(crate) const SEGMENT_BYTES: u32 = 1_160;

/// A way to the peer through a web server's port, a proxy or a relay.
#[derive(derive_more::Debug)]
#[debug("IndirectRoute")]
pub(crate) struct IndirectRoute {
    /// The pipe which has shown that the route works, until the connection takes it.
    first: Mutex<Option<TunnelPipe>>,
    reopen: Box<dyn Fn() -> BoxFuture<'static, io::Result<TunnelPipe>> + Send + Sync>,
}

impl IndirectRoute {
    /// Calls `open` now, and again whenever the connection needs a new tunnel.
    pub(crate) async fn open<F, E>(open: impl Fn() -> F + Send + Sync + 'static) -> Result<Self, E>
    where
        F: Future<Output = Result<TunnelPipe, E>> + Send + 'static,
        E: std::fmt::Display,
    {
        let first = Mutex::new(Some(Box::pin(open()).await?));
        let reopen = move || -> BoxFuture<'static, _> {
            let opened = open();
            Box::pin(async { opened.await.map_err(|error| io::Error::other(error.to_string())) })
        };
        Ok(Self { first, reopen: Box::new(reopen) })
    }

    /// Whether the route runs inside a session with a member.
    pub(super) fn is_relay(&self) -> bool {
        self.first.lock().as_ref().is_some_and(|pipe| pipe.mode == TunnelMode::Relay)
    }

    /// Returns the address of the proxy, web server or relay of the first pipe.
    pub(crate) fn next_hop(&self) -> Option<SocketAddr> {
        self.first.lock().as_ref().map(|pipe| pipe.next_hop)
    }
}

/// Opens a TCP connection whose segments have at most `segment_bytes`, in both directions.
pub(crate) async fn connect_tcp(
    addr: SocketAddr,
    segment_bytes: u32,
    purpose: DialPurpose,
) -> io::Result<TcpStream> {
    let socket = if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket2::SockRef::from(&socket).set_tcp_mss(segment_bytes)?;
    if let Some(lease) = purpose.lease_uplink(addr) {
        socket.bind_device(Some(lease.interface().as_bytes()))?;
    }
    socket.connect(addr).await
}

/// The kind of traffic that a connection is opened for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DialPurpose {
    /// An ordinary session with messages and RPCs of any priority.
    General,
    /// An ordinary session of a host without a lease in a large fleet. It waits longer for answers,
    /// and a busy peer refuses it before spending CPU time on TLS.
    LowPriority,
    /// An ordinary session with another host of the site, which must not depend on an uplink.
    Site,
    /// Large transfers such as a migration, which may use the TCP fast path.
    Bulk,
}

impl DialPurpose {
    /// Chooses the uplink for a connection to `peer`, if the host has several.
    pub(super) fn lease_uplink(self, peer: SocketAddr) -> Option<UplinkLease> {
        (self != Self::Site).then(|| Uplinks::lease_for(peer, self == Self::Bulk))?
    }
}

/// Opens TCP tunnels to the peer of one connection.
#[derive(Debug, Clone)]
pub(super) struct TunnelConnector {
    pub(super) addr: SocketAddr,
    tls: Arc<rustls::ClientConfig>,
    purpose: DialPurpose,
    route: Option<Arc<IndirectRoute>>,
    /// The uplink on which the connection starts, until the connection takes it.
    pub(super) egress: Option<Arc<Egress>>,
}

impl TunnelConnector {
    pub(super) fn new(
        addr: SocketAddr,
        mut tls: rustls::ClientConfig,
        purpose: DialPurpose,
        route: Option<IndirectRoute>,
    ) -> Self {
        tls.alpn_protocols = vec![ALPN_TUNNEL.to_vec()];
        // Send no client certificate in the tunnel's TLS handshake. The QUIC session inside already
        // authenticates this node, and the certificate in `tls` may have expired by the time a
        // tunnel is opened.
        tls.client_auth_cert_resolver = Arc::new(NoClientCert);
        Self { addr, tls: Arc::new(tls), purpose, route: route.map(Arc::new), egress: None }
    }

    /// Creates the state machine that decides when the connection switches between UDP and a TCP
    /// tunnel.
    pub(super) fn fallback(&self) -> Fallback {
        let fallback = match self.purpose {
            DialPurpose::General | DialPurpose::Site => Fallback::default(),
            DialPurpose::LowPriority => Fallback::for_low_priority(),
            // The fast path is for a LAN.
            DialPurpose::Bulk if self.egress.is_some() => Fallback::default(),
            DialPurpose::Bulk => Fallback::for_bulk(),
        };
        match self.route {
            Some(_) => fallback.starting_in_tunnel(!is_synthetic(self.addr)),
            None => fallback,
        }
    }

    /// Opens a tunnel in `mode`.
    pub(super) async fn open(&self, mode: TunnelMode) -> io::Result<(TunnelStream, Tunnel)> {
        if let Some(route) = &self.route {
            let first = route.first.lock().take();
            let pipe = match first {
                Some(pipe) => pipe,
                None => (route.reopen)().await?,
            };
            return Ok((TunnelStream::Tls(pipe.stream), Tunnel::new(pipe.next_hop, pipe.mode)));
        }
        if mode == TunnelMode::Plain {
            let mut stream = TcpStream::connect(self.addr).await?;
            configure_socket(&stream, mode)?;
            stream.write_all(FAST_PATH_PREAMBLE).await?;
            return Ok((TunnelStream::Plain(stream), Tunnel::new(self.addr, mode)));
        }
        let stream = connect_tcp(self.addr, SEGMENT_BYTES, self.purpose).await?;
        configure_socket(&stream, mode)?;
        let name = ServerName::IpAddress(self.addr.ip().into());
        let stream = TlsConnector::from(Arc::clone(&self.tls)).connect(name, stream).await?;
        Ok((TunnelStream::Tls(Box::new(stream)), Tunnel::new(self.addr, mode)))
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
