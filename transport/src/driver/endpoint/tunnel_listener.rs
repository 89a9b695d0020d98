//! Accepts TCP tunnels, limiting both their total number and the number per source network.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_rustls::TlsAcceptor;

use super::EndpointShared;
use crate::driver::connection::ConnectionOwner as _;
use crate::driver::tunnel::{
    ALPN_TUNNEL, FAST_PATH_PREAMBLE, OPEN_TIMEOUT, Tunnel, TunnelMode, TunnelPipe, TunnelStream,
    configure_socket,
};

/// Maximum concurrent accepted tunnels; more wait in the listen backlog. Each uses about 100 KiB,
/// or up to 512 KiB on the fast path.
const TUNNELS_MAX: usize = 8_192;
/// Maximum number of TCP tunnels from one IPv4 address or IPv6 /64 prefix. Opening a tunnel needs
/// no authentication, so one client must not be able to use up [`TUNNELS_MAX`].
const TUNNELS_PER_NETWORK_MAX: usize = TUNNELS_MAX / 2;
/// Delay after an accept error, such as too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// First byte of a TLS connection: the handshake record type.
const TLS_HANDSHAKE_RECORD: u8 = 22;

/// Number of accepted tunnels per source network.
#[derive(Debug, Clone, Default)]
struct TunnelCounts(Arc<Mutex<HashMap<IpAddr, usize>>>);

/// Counts one accepted TCP tunnel towards [`TUNNELS_MAX`] and [`TUNNELS_PER_NETWORK_MAX`] until it
/// is dropped.
#[derive(Debug)]
struct TunnelSlot {
    counts: TunnelCounts,
    network: IpAddr,
    _permit: OwnedSemaphorePermit,
}

/// The limits on an endpoint's accepted tunnels.
#[derive(Debug)]
pub(super) struct TunnelLimits {
    permits: Arc<Semaphore>,
    counts: TunnelCounts,
}

impl Default for TunnelLimits {
    fn default() -> Self {
        Self { permits: Arc::new(Semaphore::new(TUNNELS_MAX)), counts: TunnelCounts::default() }
    }
}

/// Serves a tunnel that arrived by other means than the listener, unless there are too many.
pub(super) async fn serve_pipe(endpoint: Arc<EndpointShared>, pipe: TunnelPipe) {
    let (TunnelLimits { permits, counts }, from) = (&endpoint.tunnel_limits, pipe.next_hop);
    let permit = Arc::clone(permits).try_acquire_owned().ok();
    let Some(_slot) = permit.and_then(|permit| counts.admit(from, permit)) else {
        return tracing::debug!(%from, "rejected tunnel: too many are open");
    };
    if let Err(error) = carry(&endpoint, pipe.mode, TunnelStream::Tls(pipe.stream), from).await {
        tracing::debug!(%from, "tunnel closed: {error}");
    }
}

impl TunnelCounts {
    /// Counts a new TCP tunnel against the limit of its source network, or returns `None` if that
    /// limit is reached.
    fn admit(&self, from: SocketAddr, permit: OwnedSemaphorePermit) -> Option<TunnelSlot> {
        let network = network(from.ip());
        let mut counts = self.0.lock();
        let count = counts.entry(network).or_default();
        if *count >= TUNNELS_PER_NETWORK_MAX {
            return None;
        }
        *count += 1;
        drop(counts);
        Some(TunnelSlot { counts: self.clone(), network, _permit: permit })
    }
}

impl Drop for TunnelSlot {
    fn drop(&mut self) {
        let mut counts = self.counts.0.lock();
        if let Some(count) = counts.get_mut(&self.network) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.network);
            }
        }
    }
}

/// Returns the source network of an address: the IPv4 address itself, or the IPv6 /64 prefix (RFC
/// 6177).
fn network(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
        ip => ip,
    }
}

/// Accepts TCP tunnels until all of the endpoint's handles and connections have been dropped.
pub(super) async fn accept(
    endpoint: Arc<EndpointShared>,
    listener: TcpListener,
    mut tls: rustls::ServerConfig,
) {
    tls.alpn_protocols = vec![ALPN_TUNNEL.to_vec()];
    let acceptor = TlsAcceptor::from(Arc::new(tls));
    let TunnelLimits { permits, counts } = &endpoint.tunnel_limits;
    loop {
        let next = async {
            let permit = Arc::clone(permits).acquire_owned().await.expect("never closed");
            listener.accept().await.map(|(stream, from)| (permit, stream, from))
        };
        let accepted = tokio::select! {
            () = endpoint.unused() => return,
            accepted = next => accepted,
        };
        let (permit, stream, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!("cannot accept a tunnel: {error}");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let Some(slot) = counts.admit(from, permit) else {
            tracing::debug!(%from, "rejected TCP tunnel: too many from this network");
            continue;
        };
        let (endpoint, acceptor) = (Arc::clone(&endpoint), acceptor.clone());
        tokio::spawn(async move {
            if let Err(error) = serve(&endpoint, &acceptor, stream, from).await {
                tracing::debug!(%from, "TCP tunnel closed: {error}");
            }
            drop(slot);
        });
    }
}

async fn serve(
    endpoint: &Arc<EndpointShared>,
    acceptor: &TlsAcceptor,
    stream: TcpStream,
    from: SocketAddr,
) -> io::Result<()> {
    let (mode, stream) = tokio::time::timeout(OPEN_TIMEOUT, handshake(acceptor, stream))
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    carry(endpoint, mode, stream, from).await
}

/// Passes packets between `stream` and the endpoint until either ends.
async fn carry(
    endpoint: &EndpointShared,
    mode: TunnelMode,
    stream: TunnelStream,
    from: SocketAddr,
) -> io::Result<()> {
    let addr = endpoint.router.synthetic_address();
    let tunnel = Arc::new(Tunnel::new(from, mode));
    endpoint.router.add_tunnel(addr, Arc::clone(&tunnel));
    let arrived = |packets| endpoint.route_tunnelled(addr, packets);
    let carried = tokio::select! {
        carried = tunnel.run(stream, arrived) => carried,
        () = endpoint.unused() => Ok(()),
    };
    endpoint.router.remove_tunnel(addr, &tunnel);
    carried
}

/// Runs the server side of a TCP tunnel's handshake. The client's first byte tells whether the
/// tunnel uses TLS or plain TCP.
async fn handshake(
    acceptor: &TlsAcceptor,
    mut stream: TcpStream,
) -> io::Result<(TunnelMode, TunnelStream)> {
    let mut first = [0];
    stream.peek(&mut first).await?;
    let mode = if first == [TLS_HANDSHAKE_RECORD] { TunnelMode::Tls } else { TunnelMode::Plain };
    configure_socket(&stream, mode)?;
    if mode == TunnelMode::Tls {
        return Ok((mode, TunnelStream::Tls(Box::new(acceptor.accept(stream).await?))));
    }
    let mut preamble = [0; FAST_PATH_PREAMBLE.len()];
    stream.read_exact(&mut preamble).await?;
    if preamble != *FAST_PATH_PREAMBLE {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "unknown tunnel protocol"));
    }
    Ok((mode, TunnelStream::Plain(stream)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_network_cannot_take_all_tunnel_slots() {
        let (permits, counts) = (Arc::new(Semaphore::new(TUNNELS_MAX)), TunnelCounts::default());
        let connect = |from: &str| {
            let permit = Arc::clone(&permits).try_acquire_owned().expect("permits remain");
            counts.admit(from.parse().unwrap(), permit)
        };
        let from = |n: usize| format!("[2001:db8::{:x}]:{}", n % 7, n + 1);
        let mut held: Vec<_> =
            (0..TUNNELS_PER_NETWORK_MAX).map(|n| connect(&from(n)).unwrap()).collect();
        assert!(connect("[2001:db8::ffff]:1").is_none());
        connect("[2001:db8:0:1::1]:1").expect("a different network");
        connect("192.0.2.1:1").expect("a different network");
        held.pop();
        connect("[2001:db8::ffff]:1").expect("a slot was freed");
        held.clear();
        assert_eq!(counts.0.lock().len(), 0);
    }
}
