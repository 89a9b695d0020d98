//! The QUIC endpoint: receives packets from the socket and routes them to connections.

mod backlog;
mod egress;
mod tunnel_listener;

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use novacron_protocol::ObjectId;
use novacron_transport_core::fallback::PacketTransport;
use parking_lot::{Mutex, MutexGuard};
use quinn::{ClientConfig, ConnectError, ConnectionError, EndpointConfig, ServerConfig, VarInt};
use quinn_proto::{
    ConnectionEvent, ConnectionHandle, DatagramEvent, EcnCodepoint, EndpointEvent, Transmit,
};
use tokio::net::TcpListener;
use tokio::sync::Notify;

use self::backlog::{PacketBacklog, PacketBatch};
use super::config::LOW_PRIORITY_ID_BYTES;
use super::connection::{self, Connecting, ConnectionOwner, QuicConnection};
use super::fault::{self, FaultInjector};
use super::router::{PacketRouter, PacketSink as _, may_tunnel};
use super::socket::{OffloadSocket, RecvBatch};
use super::tunnel::{TunnelMode, TunnelPipe};
use super::tunnel_connector::{DialPurpose, IndirectRoute, TunnelConnector};
use crate::notify::wait_for;
use crate::uplinks::{ECHO_REPLY, ECHO_REQUEST};

/// Handle to a bound socket and its connections. After the last clone is dropped, no new
/// connections are accepted, and the socket closes once all existing connections have ended.
#[derive(Debug, Clone)]
pub(crate) struct QuicEndpoint(Arc<EndpointGuard>);

#[derive(Debug)]
struct EndpointGuard {
    shared: Arc<EndpointShared>,
}

/// An incoming connection attempt.
#[derive(Debug)]
pub(crate) struct Incoming {
    /// quinn-proto's connection attempt, or `None` once it has been accepted, retried or refused.
    quic: Option<quinn_proto::Incoming>,
    endpoint: Arc<EndpointShared>,
}

/// Endpoint state shared by handles, connections and the receive loop.
#[derive(Debug)]
struct EndpointShared {
    state: Mutex<EndpointState>,
    router: PacketRouter,
    tunnel_limits: tunnel_listener::TunnelLimits,
    backlog: OnceLock<PacketBacklog>,
    /// Wakes tasks that wait to accept a connection, when a client connects or the endpoint closes.
    arrived: Notify,
    /// Notified when the endpoint has no connections left.
    idle: Notify,
    /// Notified when the last handle or the last connection is dropped.
    released: Notify,
}

#[derive(Debug)]
struct EndpointState {
    quic: quinn_proto::Endpoint,
    connections: HashMap<ConnectionHandle, Arc<connection::ConnectionShared>>,
    incoming: VecDeque<quinn_proto::Incoming>,
    closed: Option<(VarInt, Bytes)>,
    abandoned: bool,
    ipv6: bool,
}

/// Maximum consecutive receive calls before yielding to other tasks.
const RECEIVES_PER_TURN: usize = 8;
/// The same limit if most packets are only passed on to another runtime, which takes little time.
const HANDOVERS_PER_TURN: usize = 64;
/// Delay before receiving again after a socket error.
const RETRY_AFTER: Duration = Duration::from_millis(10);

impl QuicEndpoint {
    /// Starts an endpoint on `socket`. Must be called inside a tokio runtime.
    pub(crate) fn new(
        config: EndpointConfig,
        server: Option<ServerConfig>,
        socket: std::net::UdpSocket,
    ) -> io::Result<Self> {
        let socket = OffloadSocket::new(socket)?;
        let quic = quinn_proto::Endpoint::new(
            Arc::new(config),
            server.map(Arc::new),
            !socket.may_fragment(),
            None,
        );
        let state = EndpointState {
            quic,
            connections: HashMap::new(),
            incoming: VecDeque::new(),
            closed: None,
            abandoned: false,
            ipv6: socket.local_addr()?.is_ipv6(),
        };
        let shared = Arc::new(EndpointShared {
            state: Mutex::new(state),
            router: PacketRouter::new(socket),
            tunnel_limits: Default::default(),
            backlog: OnceLock::new(),
            arrived: Notify::new(),
            idle: Notify::new(),
            released: Notify::new(),
        });
        tokio::spawn(Arc::clone(&shared).receive());
        Ok(Self(Arc::new(EndpointGuard { shared })))
    }

    /// Processes UDP packets on the current runtime instead of in the receive loop, except for
    /// connections on which [`QuicConnection::move_to`] is called.
    pub(crate) fn process_packets_here(&self) {
        self.0.shared.backlog.get_or_init(PacketBacklog::start);
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.shared.router.udp.local_addr()
    }

    pub(crate) fn faults(&self) -> &FaultInjector {
        &self.0.shared.router.faults
    }

    /// Ends the fault of `drill` here, and sends one datagram to each of `nodes` that ends it there.
    pub(crate) fn end_fault(&self, drill: ObjectId, nodes: &[SocketAddr]) {
        let (shared, datagram) = (&self.0.shared, fault::end_datagram(drill));
        shared.router.faults.end_if_named(&datagram);
        let ipv6 = shared.lock().ipv6;
        for &node in nodes {
            let (destination, size) = (if ipv6 { mapped(node) } else { node }, datagram.len());
            let transmit =
                Transmit { destination, size, ecn: None, segment_size: None, src_ip: None };
            // The caller repeats the datagram, and the fault expires if all copies are lost.
            let _ = shared.router.udp.try_send(&transmit, &datagram);
        }
    }

    /// Starts a QUIC connection to `addr` over UDP.
    ///
    /// If UDP is blocked, the connection falls back to a TCP tunnel with the TLS configuration
    /// `tunnel`. With [`DialPurpose::Bulk`], it may also switch to plain TCP to save CPU time.
    ///
    /// With a `route`, the connection starts on that route, and stays there if there is no `addr`.
    pub(crate) fn connect(
        &self,
        config: ClientConfig,
        addr: Option<SocketAddr>,
        route: Option<IndirectRoute>,
        name: &str,
        tunnel: rustls::ClientConfig,
        purpose: DialPurpose,
    ) -> Result<Connecting, ConnectError> {
        let shared = &self.0.shared;
        let next_hop = match &route {
            Some(route) if route.is_relay() => None,
            Some(route) => addr.or(route.next_hop()),
            None => addr,
        };
        let lease = next_hop.and_then(|it| purpose.lease_uplink(it));
        let egress = lease.and_then(|lease| shared.open_egress(lease).ok());
        let mut state = shared.lock();
        if state.closed.is_some() {
            return Err(ConnectError::EndpointStopping);
        }
        let addr = match addr {
            Some(addr) if state.ipv6 => mapped(addr),
            Some(addr) if addr.is_ipv4() => addr,
            Some(addr) if route.is_none() => return Err(ConnectError::InvalidRemoteAddress(addr)),
            _ => shared.router.synthetic_address(),
        };
        let (handle, quic) = state.quic.connect(Instant::now(), config, addr, name)?;
        let mut connector = TunnelConnector::new(addr, tunnel, purpose, route);
        connector.egress.clone_from(&egress);
        let connecting = Connecting(shared.admit(&mut state, handle, quic, Some(connector)));
        drop(state);
        if let Some(egress) = egress {
            let connection = Arc::clone(connecting.0.shared());
            tokio::spawn(Arc::clone(shared).follow_uplinks(connection, egress));
        }
        Ok(connecting.with_low_priority(purpose == DialPurpose::LowPriority))
    }

    /// Waits for the next connection attempt. Returns `None` after [`Self::close`].
    pub(crate) async fn accept(&self) -> Option<Incoming> {
        let shared = &self.0.shared;
        let next = || {
            let mut state = shared.lock();
            let quic = state.incoming.pop_front();
            (quic.is_some() || state.closed.is_some()).then_some(quic)
        };
        let quic = wait_for(&shared.arrived, next).await?;
        Some(Incoming { quic: Some(quic), endpoint: Arc::clone(shared) })
    }

    /// Accepts TCP tunnels on `listener`, for peers whose network blocks UDP.
    pub(crate) fn serve_tunnels(
        &self,
        listener: std::net::TcpListener,
        tls: rustls::ServerConfig,
    ) -> io::Result<()> {
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        tokio::spawn(tunnel_listener::accept(Arc::clone(&self.0.shared), listener, tls));
        Ok(())
    }

    /// Accepts the connections that arrive through `pipe`, until it ends.
    pub(crate) fn serve_pipe(&self, pipe: TunnelPipe) {
        tokio::spawn(tunnel_listener::serve_pipe(Arc::clone(&self.0.shared), pipe));
    }

    /// Closes all connections and refuses new ones.
    pub(crate) fn close(&self, code: VarInt, reason: &[u8]) {
        let shared = &self.0.shared;
        let reason = Bytes::copy_from_slice(reason);
        let connections: Vec<_> = {
            let mut state = shared.lock();
            state.closed.get_or_insert((code, reason.clone()));
            state.connections.values().cloned().collect()
        };
        shared.arrived.notify_waiters();
        for connection in connections {
            connection.close(code, reason.clone());
        }
    }

    /// Waits until all connections have drained.
    pub(crate) async fn wait_idle(&self) {
        let shared = &self.0.shared;
        wait_for(&shared.idle, || shared.lock().connections.is_empty().then_some(())).await;
    }
}

impl Drop for EndpointGuard {
    fn drop(&mut self) {
        self.shared.lock().abandoned = true;
        self.shared.released.notify_waiters();
    }
}

impl Incoming {
    pub(crate) fn remote_address(&self) -> SocketAddr {
        self.endpoint.router.real_address(self.quic().remote_address())
    }

    /// Returns whether the client may be sent a Retry packet to validate its address.
    pub(crate) fn may_retry(&self) -> bool {
        self.quic().may_retry()
    }

    /// Returns whether the client dialled with [`DialPurpose::LowPriority`].
    pub(crate) fn is_low_priority(&self) -> bool {
        self.quic().orig_dst_cid().len() == LOW_PRIORITY_ID_BYTES
    }

    /// Accepts the incoming connection and starts the handshake.
    pub(crate) fn accept(mut self) -> Result<Connecting, ConnectionError> {
        let is_low_priority = self.is_low_priority();
        let mut response = Vec::new();
        let mut state = self.endpoint.lock();
        let quic = self.quic.take().expect("a connection attempt is handled only once");
        match state.quic.accept(quic, Instant::now(), &mut response, None) {
            Ok((handle, quic)) => {
                let connecting = Connecting(self.endpoint.admit(&mut state, handle, quic, None));
                drop(state);
                Ok(connecting.with_low_priority(is_low_priority))
            }
            Err(error) => {
                if let Some(transmit) = error.response {
                    self.endpoint.respond(&transmit, &response);
                }
                Err(error.cause)
            }
        }
    }

    /// Sends a Retry packet to validate the client's address. Refuses the attempt if
    /// [`Self::may_retry`] is false.
    pub(crate) fn retry(mut self) {
        let mut response = Vec::new();
        let mut state = self.endpoint.lock();
        let quic = self.quic.take().expect("a connection attempt is handled only once");
        let transmit = match state.quic.retry(quic, &mut response) {
            Ok(transmit) => transmit,
            Err(error) => state.quic.refuse(error.into_incoming(), &mut response),
        };
        self.endpoint.respond(&transmit, &response);
    }

    fn quic(&self) -> &quinn_proto::Incoming {
        self.quic.as_ref().expect("the connection attempt has not been handled yet")
    }
}

/// Refuses a connection attempt that was neither accepted nor answered with a Retry packet.
impl Drop for Incoming {
    fn drop(&mut self) {
        if let Some(quic) = self.quic.take() {
            let mut response = Vec::new();
            let transmit = self.endpoint.lock().quic.refuse(quic, &mut response);
            self.endpoint.respond(&transmit, &response);
        }
    }
}

impl EndpointShared {
    fn lock(&self) -> MutexGuard<'_, EndpointState> {
        self.state.lock()
    }

    /// Resolves when all handles and connections have been dropped.
    async fn unused(&self) {
        let is_unused = |state: &EndpointState| state.abandoned && state.connections.is_empty();
        wait_for(&self.released, || is_unused(&self.lock()).then_some(())).await;
    }

    fn remove(&self, state: &mut EndpointState, handle: ConnectionHandle) {
        state.connections.remove(&handle);
        if state.connections.is_empty() {
            self.idle.notify_waiters();
            self.released.notify_waiters();
        }
    }

    fn admit(
        self: &Arc<Self>,
        state: &mut EndpointState,
        handle: ConnectionHandle,
        quic: quinn_proto::Connection,
        connector: Option<TunnelConnector>,
    ) -> QuicConnection {
        let connection = QuicConnection::start(quic, handle, Arc::<Self>::clone(self), connector);
        state.connections.insert(handle, Arc::clone(connection.shared()));
        if let Some((code, reason)) = &state.closed {
            connection.close(*code, reason);
        }
        connection
    }

    /// Sends a stateless response. It is dropped if the socket is full, because the client
    /// retransmits.
    fn respond(&self, transmit: &Transmit, bytes: &[u8]) {
        let sent = match may_tunnel(quinn_proto::Side::Server, transmit.destination) {
            true => self.router.via(None).try_send(transmit, bytes),
            false => self.router.via(None).try_send_direct(transmit, bytes),
        };
        if let Err(error) = sent {
            tracing::debug!(to = %transmit.destination, "cannot send a stateless response: {error}");
        }
    }

    /// Receives packets until all of the endpoint's handles and connections have been dropped.
    async fn receive(self: Arc<Self>) {
        tokio::select! {
            () = self.unused() => {}
            never = self.receive_all(&self.router.udp) => match never {},
            never = self.router.send_delayed() => match never {},
        }
    }

    async fn receive_all(&self, socket: &OffloadSocket) -> Infallible {
        let mut received = RecvBatch::new();
        let mut events = Vec::new();
        'turns: loop {
            let receives = self.backlog.get().map_or(RECEIVES_PER_TURN, |_| HANDOVERS_PER_TURN);
            for nth in 0..receives {
                let taken = match nth {
                    0 => socket.receive(&mut received).await,
                    _ => socket.try_receive(&mut received),
                };
                match taken {
                    Ok(()) => self.route(&received, &mut events),
                    // The socket is empty. No explicit yield is needed, because the next iteration
                    // awaits new packets.
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue 'turns,
                    // Keep receiving after a socket error. It may be an ICMP error about a single
                    // peer, and this socket serves all peers.
                    Err(error) => {
                        tracing::debug!("cannot receive: {error}");
                        tokio::time::sleep(RETRY_AFTER).await;
                        break;
                    }
                }
            }
            tokio::task::yield_now().await;
        }
    }

    /// Routes received UDP packets to their connections.
    fn route(&self, received: &RecvBatch, events: &mut RoutedEvents) {
        let now = Instant::now();
        let mut state = self.lock();
        for (meta, bytes) in received.runs() {
            let mut run = BytesMut::from(bytes);
            while !run.is_empty() {
                let packet = run.split_to(meta.stride.min(run.len()));
                let ecn = meta.ecn.and_then(|ecn| EcnCodepoint::from_bits(ecn as u8));
                let from = PacketOrigin { addr: meta.addr, to: meta.dst_ip, ecn };
                events.extend(self.route_packet(&mut state, now, from, packet));
            }
        }
        let Some(backlog) = self.backlog.get() else {
            return deliver(state, PacketTransport::Udp, events, None);
        };
        let mut batch = PacketBatch::new();
        deliver(state, PacketTransport::Udp, events, Some(&mut batch));
        backlog.push(batch, received.runs().map(|(_, bytes)| bytes.len()).sum());
    }

    /// Returns the connection that `packet` belongs to, and the event to deliver to it. Any other
    /// packet yields `None`, but may queue a connection attempt or trigger a stateless response.
    fn route_packet(
        &self,
        state: &mut EndpointState,
        now: Instant,
        from: PacketOrigin,
        packet: BytesMut,
    ) -> Option<(ConnectionHandle, ConnectionEvent)> {
        if self.router.fault_drops(now, from.addr, &packet) {
            return None;
        }
        if packet == ECHO_REQUEST {
            let (destination, size, src_ip) = (from.addr, ECHO_REPLY.len(), from.to);
            self.respond(
                &Transmit { destination, size, ecn: None, segment_size: None, src_ip },
                ECHO_REPLY,
            );
            return None;
        }
        let mut response = Vec::new();
        match state.quic.handle(now, from.addr, from.to, from.ecn, packet, &mut response) {
            Some(DatagramEvent::ConnectionEvent(handle, event)) => return Some((handle, event)),
            Some(DatagramEvent::NewConnection(incoming)) if state.closed.is_none() => {
                state.incoming.push_back(incoming);
                self.arrived.notify_waiters();
            }
            Some(DatagramEvent::NewConnection(incoming)) => {
                let transmit = state.quic.refuse(incoming, &mut response);
                self.respond(&transmit, &response);
            }
            Some(DatagramEvent::Response(transmit)) => self.respond(&transmit, &response),
            None => {}
        }
        None
    }
}

impl ConnectionOwner for EndpointShared {
    fn router(&self) -> &PacketRouter {
        &self.router
    }

    fn handle_events(
        &self,
        handle: ConnectionHandle,
        events: Vec<EndpointEvent>,
    ) -> Vec<ConnectionEvent> {
        if events.is_empty() {
            return Vec::new();
        }
        let mut state = self.lock();
        let mut responses = Vec::new();
        for event in events {
            if event.is_drained() {
                self.remove(&mut state, handle);
            }
            responses.extend(state.quic.handle_event(handle, event));
        }
        responses
    }

    fn forget(&self, connection: &connection::ConnectionShared) {
        let (mut state, handle) = (self.lock(), connection.handle);
        // quinn-proto reuses the handles of closed connections. Check that `handle` still refers to
        // this connection before removing it.
        if state.connections.get(&handle).is_some_and(|it| std::ptr::eq(&**it, connection)) {
            self.remove(&mut state, handle);
            state.quic.handle_event(handle, EndpointEvent::drained());
        }
    }

    fn route_tunnelled(&self, addr: SocketAddr, packets: Vec<BytesMut>) {
        let now = Instant::now();
        // If the peer sends its QUIC handshake through a TCP tunnel, UDP is probably blocked.
        // Tunnels without TLS are the exception: a peer opens those to save CPU time, and only
        // after UDP has worked.
        let udp_may_be_blocked = packets.iter().any(|it| is_handshake_packet(it))
            && self.router.tunnel_mode(addr) != Some(TunnelMode::Plain);
        let mut state = self.lock();
        let route = |packet| {
            let from = PacketOrigin { addr, to: None, ecn: None };
            self.route_packet(&mut state, now, from, packet)
        };
        let mut events: RoutedEvents = packets.into_iter().filter_map(route).collect();
        if udp_may_be_blocked {
            let known = events.iter().filter_map(|(handle, _)| state.connections.get(handle));
            known.for_each(|connection| connection.handle_tunnelled_from(addr));
        }
        deliver(state, PacketTransport::Tunnel, &mut events, None);
    }
}

/// Where a packet came from.
struct PacketOrigin {
    addr: SocketAddr,
    /// The local address that the packet was sent to.
    to: Option<IpAddr>,
    ecn: Option<EcnCodepoint>,
}

type RoutedEvents = Vec<(ConnectionHandle, ConnectionEvent)>;

/// Delivers events to their connections, batching consecutive events of one connection. If
/// `deferred` is given, it gets the events of the connections that run on another runtime.
fn deliver(
    state: MutexGuard<'_, EndpointState>,
    transport: PacketTransport,
    events: &mut RoutedEvents,
    mut deferred: Option<&mut PacketBatch>,
) {
    let runs: Vec<_> = events
        .chunk_by(|left, right| left.0 == right.0)
        .map(|run| (state.connections.get(&run[0].0).cloned(), run.len()))
        .collect();
    drop(state);
    let mut events = events.drain(..).map(|(_, event)| event);
    for (connection, count) in runs {
        let run = events.by_ref().take(count);
        match connection {
            Some(connection) => match &mut deferred {
                Some(batch) if !connection.is_moved.load(Ordering::Relaxed) => {
                    batch.push((connection, run.collect()));
                }
                _ => connection.handle_events(transport, run),
            },
            // The connection has already closed and been removed, so discard its packets.
            None => run.for_each(drop),
        }
    }
}

impl Drop for EndpointState {
    fn drop(&mut self) {
        for incoming in self.incoming.drain(..) {
            self.quic.ignore(incoming);
        }
    }
}

/// Returns whether `packet` is part of the QUIC handshake. Only such packets have a long header
/// (RFC 9000, section 17.2).
fn is_handshake_packet(packet: &[u8]) -> bool {
    packet.first().is_some_and(|byte| byte & 0x80 != 0)
}

/// Converts an IPv4 address to its IPv6-mapped form, for a dual-stack socket.
fn mapped(addr: SocketAddr) -> SocketAddr {
    match addr {
        SocketAddr::V4(v4) => SocketAddrV6::new(v4.ip().to_ipv6_mapped(), v4.port(), 0, 0).into(),
        SocketAddr::V6(_) => addr,
    }
}

#[cfg(test)]
mod tests {
    use super::super::tunnel::{Tunnel, TunnelMode};
    use super::*;
    use crate::driver::config::{self, DialConfig};
    use crate::pki::tls::{self, ExpectedServer, ServerVerifier};

    #[tokio::test]
    async fn receive_loop_drops_no_packets_when_it_yields() {
        let any: SocketAddr = ([127, 0, 0, 1], 0).into();
        let mut config = EndpointConfig::default();
        config.min_reset_interval(Duration::ZERO);
        config.cid_generator(|| Box::new(quinn_proto::RandomConnectionIdGenerator::new(8)));
        let endpoint = QuicEndpoint::new(config, None, config::socket(any).unwrap()).unwrap();
        // Send all packets before the endpoint's receive loop runs. Each has an unknown connection
        // ID, so the endpoint must answer each with a stateless reset.
        let client = std::net::UdpSocket::bind(any).unwrap();
        for _ in 0..100 {
            client.send_to(&[0x40; 64], endpoint.local_addr().unwrap()).unwrap();
        }
        client.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        let responses = move || (0..100).take_while(|_| client.recv(&mut [0; 64]).is_ok()).count();
        assert_eq!(tokio::task::spawn_blocking(responses).await.unwrap(), 100);
    }

    #[tokio::test]
    async fn connection_times_out_while_its_tunnel_is_full() {
        let any: SocketAddr = ([127, 0, 0, 1], 0).into();
        let endpoint =
            QuicEndpoint::new(EndpointConfig::default(), None, config::socket(any).unwrap());
        let endpoint = endpoint.unwrap();
        // Create a TCP tunnel whose send queue is full and never drains, as if the peer lost power.
        let (addr, tunnel) =
            (([127, 0, 0, 1], 9).into(), Arc::new(Tunnel::new(any, TunnelMode::Tls)));
        tunnel.try_send(&[0; 128 << 10], 1_200).unwrap();
        endpoint.0.shared.router.add_tunnel(addr, tunnel);
        let cluster = "00000001-0000-7000-8000-000000000000".parse().unwrap();
        let check = ServerVerifier::new(ExpectedServer::Pinned { cluster, fingerprint: [0; 32] });
        let tls = tls::join_client(check);
        let dial = DialConfig {
            tls: tls.clone(),
            idle_timeout: Duration::from_millis(100),
            purpose: DialPurpose::General,
        };
        let config = config::client_config(&dial);
        let lost = endpoint.connect(config, Some(addr), None, "novacron", tls, dial.purpose);
        let lost = lost.unwrap().established();
        let lost = tokio::time::timeout(Duration::from_secs(20), lost).await.expect("no hang");
        assert_eq!(lost.unwrap_err(), ConnectionError::TimedOut);
    }
}
