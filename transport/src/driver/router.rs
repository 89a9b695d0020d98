//! Routes an endpoint's outgoing packets to its UDP socket or to a TCP tunnel.
//!
//! A packet's destination address selects the tunnel. A client registers its tunnel under the
//! server's real address, so its QUIC stack sees the same peer address over UDP and TCP. A server
//! gives each tunnel a placeholder address from the IPv6 discard prefix (RFC 6666). The server's
//! QUIC stack thus sees a switch between UDP and TCP as a connection migration.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use parking_lot::RwLock;
use quinn_proto::{Side, Transmit};

use super::fault::{FaultInjector, RemoteAddress};
use super::socket::OffloadSocket;
use super::tunnel::{Tunnel, TunnelMode};
use crate::uplinks::UplinkLease;

/// The destination of a connection's outgoing packets.
pub(super) trait PacketSink {
    /// Returns how many packets of `mtu` bytes fit in one UDP send.
    fn segments_max(&self, mtu: u16) -> usize;

    /// Returns the kind of tunnel that packets to `destination` go through, if any.
    fn tunnel_mode(&self, destination: SocketAddr) -> Option<TunnelMode>;

    /// Sends through the destination's tunnel, or else over UDP. May return `WouldBlock`.
    fn try_send(&self, transmit: &Transmit, bytes: &[u8]) -> io::Result<()>;

    /// Sends over UDP even if the destination has a tunnel.
    fn try_send_direct(&self, transmit: &Transmit, bytes: &[u8]) -> io::Result<()>;
}

/// An endpoint's UDP socket and its TCP tunnels.
#[derive(Debug)]
pub(super) struct PacketRouter {
    pub(super) udp: OffloadSocket,
    pub(super) faults: FaultInjector,
    tunnels: RwLock<HashMap<SocketAddr, Arc<Tunnel>>>,
    /// Number of entries in `tunnels`. While it is zero, senders need not lock that map.
    count: AtomicUsize,
    accepted: AtomicUsize,
}

/// The socket of a connection that uses a particular uplink.
#[derive(Debug)]
pub(super) struct Egress {
    pub(super) udp: OffloadSocket,
    pub(super) lease: UplinkLease,
}

/// A router, with the UDP socket for one connection's packets.
#[derive(Debug, Clone, Copy)]
pub(super) struct RoutedSink<'a> {
    router: &'a PacketRouter,
    udp: &'a OffloadSocket,
}

impl PacketSink for RoutedSink<'_> {
    fn segments_max(&self, mtu: u16) -> usize {
        self.udp.segments_max(mtu)
    }

    fn tunnel_mode(&self, destination: SocketAddr) -> Option<TunnelMode> {
        self.router.tunnel_mode(destination)
    }

    fn try_send(&self, transmit: &Transmit, bytes: &[u8]) -> io::Result<()> {
        if self.router.fault_takes(transmit, bytes) {
            Ok(())
        } else {
            self.router.send_now(self.udp, transmit, bytes)
        }
    }

    fn try_send_direct(&self, transmit: &Transmit, bytes: &[u8]) -> io::Result<()> {
        if self.router.fault_takes(transmit, bytes) {
            Ok(())
        } else {
            self.udp.try_send(transmit, bytes)
        }
    }
}

impl PacketRouter {
    pub(super) fn new(udp: OffloadSocket) -> Self {
        Self {
            udp,
            faults: FaultInjector::default(),
            tunnels: RwLock::default(),
            count: AtomicUsize::new(0),
            accepted: AtomicUsize::new(0),
        }
    }

    /// Returns the sink for a connection, which uses the endpoint's socket unless it has an `egress`.
    pub(super) fn via<'a>(&'a self, egress: Option<&'a Egress>) -> RoutedSink<'a> {
        RoutedSink { router: self, udp: egress.map_or(&self.udp, |egress| &egress.udp) }
    }

    pub(super) fn tunnel_mode(&self, destination: SocketAddr) -> Option<TunnelMode> {
        self.tunnel(destination).map(|tunnel| tunnel.mode())
    }

    fn send_now(&self, udp: &OffloadSocket, transmit: &Transmit, bytes: &[u8]) -> io::Result<()> {
        match self.tunnel(transmit.destination) {
            Some(tunnel) => {
                let segment_bytes = transmit.segment_size.unwrap_or(transmit.size);
                tunnel.try_send(&bytes[..transmit.size], segment_bytes)
            }
            // The tunnel has closed, so drop the packet.
            None if is_synthetic(transmit.destination) => Ok(()),
            None => udp.try_send(transmit, bytes),
        }
    }

    /// Returns whether a drill's fault has dropped or delayed these outgoing packets.
    fn fault_takes(&self, transmit: &Transmit, bytes: &[u8]) -> bool {
        self.faults.is_set() && {
            let to = self.remote_address(transmit.destination);
            self.faults.takes_outgoing(Instant::now(), to, transmit, bytes)
        }
    }

    /// Returns whether a drill's fault drops this incoming packet.
    pub(super) fn fault_drops(&self, now: Instant, from: SocketAddr, packet: &[u8]) -> bool {
        self.faults.is_set() && self.faults.drops_incoming(now, self.remote_address(from), packet)
    }

    fn remote_address(&self, addr: SocketAddr) -> RemoteAddress {
        match is_synthetic(addr) {
            true => RemoteAddress::TunnelClient(self.real_address(addr)),
            false => RemoteAddress::Endpoint(addr),
        }
    }

    /// Sends the packets that a drill's fault has delayed, when they are due.
    pub(super) async fn send_delayed(&self) -> Infallible {
        loop {
            let burst = self.faults.next_delayed().await;
            // A full socket counts as packet loss.
            let _ = self.send_now(&self.udp, &burst.transmit, &burst.bytes);
        }
    }

    /// Waits until more may be sent to `destination`.
    pub(super) async fn writable(
        &self,
        side: Side,
        destination: SocketAddr,
        egress: Option<&Egress>,
    ) {
        match self.tunnel(destination).filter(|_| may_tunnel(side, destination)) {
            Some(tunnel) => tunnel.writable().await,
            // Ignore the error: waiting for the socket fails only when the tokio runtime is
            // shutting down.
            None => drop(self.via(egress).udp.writable().await),
        }
    }

    pub(super) fn tunnel(&self, addr: SocketAddr) -> Option<Arc<Tunnel>> {
        if self.count.load(Ordering::Acquire) == 0 {
            return None;
        }
        self.tunnels.read().get(&addr).cloned()
    }

    /// Returns the real TCP peer address if `addr` identifies a tunnel. Other addresses are
    /// returned unchanged.
    pub(super) fn real_address(&self, addr: SocketAddr) -> SocketAddr {
        self.tunnel(addr).map_or(addr, |tunnel| tunnel.peer())
    }

    /// Packets to `addr` go through a tunnel from now on.
    pub(super) fn add_tunnel(&self, addr: SocketAddr, tunnel: Arc<Tunnel>) {
        let mut tunnels = self.tunnels.write();
        if let Some(old) = tunnels.insert(addr, tunnel) {
            old.close();
        }
        self.count.store(tunnels.len(), Ordering::Release);
    }

    /// Closes `tunnel`. Packets to `addr` use UDP again, unless `addr` already has a newer tunnel.
    pub(super) fn remove_tunnel(&self, addr: SocketAddr, tunnel: &Arc<Tunnel>) {
        tunnel.close();
        let mut tunnels = self.tunnels.write();
        if tunnels.get(&addr).is_some_and(|current| Arc::ptr_eq(current, tunnel)) {
            tunnels.remove(&addr);
        }
        self.count.store(tunnels.len(), Ordering::Release);
    }

    /// Allocates a unique placeholder IPv6 address that QUIC uses as the peer address of an
    /// accepted TCP tunnel.
    pub(super) fn synthetic_address(&self) -> SocketAddr {
        let number = self.accepted.fetch_add(1, Ordering::Relaxed) as u64;
        let ip = Ipv6Addr::from((SYNTHETIC_PREFIX << 64) | u128::from(number));
        (ip, 1).into()
    }
}

/// Whether the `side` of a connection may use the tunnel to `destination`.
///
/// Two hosts can dial each other. A server must not reply through a tunnel that its own endpoint has
/// dialled: the packets would arrive from a placeholder address, and a QUIC client discards packets
/// from an unknown address (RFC 9000, section 9).
pub(super) fn may_tunnel(side: Side, destination: SocketAddr) -> bool {
    side.is_client() || is_synthetic(destination)
}

pub(super) fn is_synthetic(addr: SocketAddr) -> bool {
    matches!(addr.ip(), IpAddr::V6(ip) if ip.to_bits() >> 64 == SYNTHETIC_PREFIX)
}

/// First 64 bits of the IPv6 discard prefix `100::/64` (RFC 6666), from which accepted TCP tunnels
/// get placeholder peer addresses.
const SYNTHETIC_PREFIX: u128 = 0x0100 << 48;
