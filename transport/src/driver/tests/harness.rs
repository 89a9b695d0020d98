//! Test harness: two real connection states joined by `novacron-link` links, in virtual time.
//!
//! Stream contents are a function of stream ID and offset, and readers verify them. Any lost,
//! duplicated or reordered byte fails the test.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, LazyLock};
use std::task::Waker;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use novacron_link::{Link, LinkConfig, Queue};
use novacron_protocol::MemberId;
use novacron_protocol::wire::TrafficClass;
use novacron_transport_core::fallback::{FallbackAction, PacketTransport};
use quinn::{ConnectionError, Dir, StreamId, VarInt};
use quinn_proto::{ConnectionHandle, DatagramEvent, Transmit};

use crate::driver::config::{self, DialConfig};
use crate::driver::connection::{ConnectionNotifiers, ConnectionState};
use crate::driver::recv_buffers::{ReadOutcome, RecvEnd as StreamEnd};
use crate::driver::router::PacketSink;
use crate::driver::send_queues::OfferOutcome;
use crate::driver::socket::SEGMENTS_MAX;
use crate::driver::tunnel::{Tunnel, TunnelMode};
use crate::driver::tunnel_connector::{DialPurpose, TunnelConnector};
use crate::pki::tls::{self, ExpectedServer, ServerVerifier};
use crate::{ClusterAuthority, Identity, IdentityStore, KeyRequest};

const DAY: Duration = Duration::from_secs(86_400);
/// Idle timeout, longer than any simulated outage.
pub(super) const IDLE: Duration = Duration::from_secs(60);
/// IPv4 and UDP header size.
const HEADER_BYTES: usize = 28;
const CHUNK_BYTES: usize = 16 << 10;
/// Connection-level receive window.
const WINDOW_BYTES: u32 = 1 << 30;
const UNI_STREAMS_MAX: u32 = 16;
const SERVER_ADDR: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 2)), 2);
/// Number of simulation steps without virtual time advancing after which the test fails as a
/// livelock.
const TURNS_AT_ONCE_MAX: u32 = 10_000;
/// Times of TCP's SYN transmissions.
const TCP_TRIES: [Duration; 3] = [Duration::ZERO, Duration::from_secs(1), Duration::from_secs(3)];
const TCP_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Index of the client in [`Harness::ends`].
pub(super) const CLIENT: usize = 0;
pub(super) const SERVER: usize = 1;

pub(super) struct Harness {
    pub(super) now: Instant,
    pub(super) ends: [SimPeer; 2],
    pub(super) network: RefCell<SimNetwork>,
    turns_at_once: u32,
}

/// The simulated network between client and server.
pub(super) struct SimNetwork {
    start: Instant,
    /// The simulated UDP path: one link per direction, indexed by the sending peer.
    pub(super) udp: [Link<Packet>; 2],
    /// The simulated TCP connection: one link per direction, like `udp` but without packet loss.
    tcp: [Link<Packet>; 2],
    /// The client's UDP address as seen by the server.
    pub(super) dialler: SocketAddr,
    pub(super) is_udp_blocked: bool,
    /// Source address that the server sees on the client's tunnelled packets, or `None` if no TCP
    /// tunnel is open.
    tunnel: Option<SocketAddr>,
    tunnels: u16,
}

#[derive(Debug, Clone)]
pub(super) struct Packet {
    /// The client's address, whichever way this packet travels. The server's address is always
    /// [`SERVER_ADDR`].
    dialler: SocketAddr,
    transport: PacketTransport,
    bytes: BytesMut,
}

/// The socket of one simulated peer.
struct SimSocket<'a> {
    network: &'a RefCell<SimNetwork>,
    end: usize,
    now: Instant,
}

/// A simulated client or server: its QUIC state, and the readers and writers of its streams.
pub(super) struct SimPeer {
    endpoint: quinn_proto::Endpoint,
    pub(super) connection: Option<(ConnectionHandle, ConnectionState)>,
    notifiers: ConnectionNotifiers,
    /// Pending attempt to open a TCP tunnel, as (completion time, result). The result is `None` if
    /// the attempt will fail.
    opening: Option<(Instant, Option<Arc<Tunnel>>)>,
    pub(super) writers: Vec<SimWriter>,
    pub(super) readers: HashMap<StreamId, SimReader>,
    /// The peer reads none of its streams before this time, to simulate a stalled application.
    pub(super) reads_from: Instant,
}

pub(super) struct SimWriter {
    pub(super) id: StreamId,
    pub(super) class: TrafficClass,
    pub(super) at: u64,
    pub(super) mode: WriterMode,
}

/// When a simulated application writes to its QUIC stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WriterMode {
    /// Writes to the stream only when the test calls [`SimPeer::put`].
    Manual,
    /// Writes continuously, so that the stream's send queue stays full.
    Saturate,
    Finish,
    Done,
}

#[derive(Default)]
pub(super) struct SimReader {
    pub(super) at: u64,
    pub(super) has_ended: bool,
}

fn identity() -> Identity {
    let authority =
        ClusterAuthority::create("00000001-0000-7000-8000-000000000000".parse().unwrap());
    let authority = authority.unwrap();
    let request = KeyRequest::generate().unwrap();
    let signed = authority.sign_member(request.csr(), MemberId(1), &[], DAY).unwrap();
    request.into_identity(&signed, authority.certificate()).unwrap()
}

/// Returns the expected stream contents at offset `at`. `length` is at most [`CHUNK_BYTES`].
fn content(id: StreamId, at: u64, length: usize) -> Bytes {
    const PERIOD: usize = 65_521;
    static CONTENT: LazyLock<Bytes> = LazyLock::new(|| {
        let byte = |at: usize| ((at % PERIOD).wrapping_mul(2_654_435_761) >> 16) as u8;
        (0..PERIOD + CHUNK_BYTES).map(byte).collect()
    });
    let begin = (u64::from(VarInt::from(id)) * 7_919 + at) as usize % PERIOD;
    CONTENT.slice(begin..begin + length)
}

impl SimWriter {
    fn put(
        &mut self,
        state: &mut ConnectionState,
        now: Instant,
        bytes: usize,
        due: Option<Instant>,
    ) -> OfferOutcome {
        let chunk = content(self.id, self.at, bytes);
        let offer = state.offer(now, self.id, &chunk, due, Waker::noop());
        if offer == OfferOutcome::Queued {
            self.at += bytes as u64;
        }
        offer
    }
}

impl Harness {
    /// Establishes a connection over a symmetric `path`.
    pub(super) fn new(path: &LinkConfig, seed: u64) -> Self {
        static IDENTITY: LazyLock<Arc<IdentityStore>> =
            LazyLock::new(|| IdentityStore::new(identity()));
        let own = IDENTITY.current();
        let now = Instant::now();
        let end = |server| SimPeer {
            endpoint: quinn_proto::Endpoint::new(
                Arc::new(config::endpoint_config(&own)),
                server,
                true,
                Some([7; 32]),
            ),
            connection: None,
            notifiers: ConnectionNotifiers::default(),
            opening: None,
            writers: Vec::new(),
            readers: HashMap::new(),
            reads_from: now,
        };
        let accepting = end(Some(Arc::new(config::server_config(&IDENTITY, IDLE))));
        let mut dialling = end(None);
        let check = ServerVerifier::new(ExpectedServer::AnyMember(Arc::clone(&own)));
        let tls = tls::session_client(&own, check);
        let purpose = DialPurpose::General;
        let config =
            config::client_config(&DialConfig { tls: tls.clone(), idle_timeout: IDLE, purpose });
        let dialled = dialling.endpoint.connect(now, config, SERVER_ADDR, "novacron");
        let (handle, connection) = dialled.unwrap();
        let dialler = TunnelConnector::new(SERVER_ADDR, tls, purpose, None);
        dialling.connection = Some((handle, ConnectionState::new(now, connection, Some(dialler))));
        let reliable = LinkConfig {
            rate: path.rate.clone(),
            delay: path.delay,
            queue: Queue::DropTail { bytes_max: usize::MAX },
            ..LinkConfig::default()
        };
        let network = SimNetwork {
            start: now,
            udp: [0, 1].map(|end| Link::new(path.clone(), seed ^ end)),
            tcp: [0, 1].map(|end| Link::new(reliable.clone(), seed ^ end)),
            dialler: ([10, 0, 0, 1], 1).into(),
            is_udp_blocked: false,
            tunnel: None,
            tunnels: 0,
        };
        let mut harness = Self {
            now,
            ends: [dialling, accepting],
            network: RefCell::new(network),
            turns_at_once: 0,
        };
        harness.run_until(Duration::from_secs(20), |harness| {
            harness.ends.iter().all(|end| matches!(&end.connection, Some((_, it)) if it.connected))
        });
        for end in &mut harness.ends {
            let state = end.state();
            state.quic.set_receive_window(VarInt::from_u32(WINDOW_BYTES));
            state.quic.set_max_concurrent_streams(Dir::Uni, VarInt::from_u32(UNI_STREAMS_MAX));
            state.inbound.set_bytes_max(WINDOW_BYTES as usize);
        }
        harness
    }

    /// Opens a stream on peer `end` and keeps it saturated.
    pub(super) fn write(&mut self, end: usize, class: TrafficClass) {
        let writer = self.open(end, class);
        self.ends[end].writers[writer].mode = WriterMode::Saturate;
    }

    /// Opens a stream on peer `end` and returns the index of its writer.
    pub(super) fn open(&mut self, end: usize, class: TrafficClass) -> usize {
        let id = loop {
            match self.ends[end].state().open(Dir::Uni, class) {
                Some(id) => break id,
                // The peer's stream limit does not allow another stream yet. Wait for it to be
                // raised.
                None => self.run(Duration::from_millis(10)),
            }
        };
        let writers = &mut self.ends[end].writers;
        writers.push(SimWriter { id, class, at: 0, mode: WriterMode::Manual });
        writers.len() - 1
    }

    /// Returns the elapsed virtual time.
    pub(super) fn age(&self) -> Duration {
        self.network.borrow().since(self.now)
    }

    pub(super) fn run(&mut self, span: Duration) {
        let end = self.now + span;
        while self.now < end {
            self.step(end);
        }
    }

    /// Runs until `condition` holds. Panics after `limit`.
    pub(super) fn run_until(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) {
        let end = self.now + limit;
        while !condition(self) {
            assert!(self.now < end, "condition not met within {limit:?}");
            self.step(end);
        }
    }

    /// Runs the simulation for `span` and returns the bytes that the client and the server read in
    /// that time.
    pub(super) fn read_in(&mut self, span: Duration) -> [u64; 2] {
        let before = [0, 1].map(|end| self.ends[end].read_bytes());
        self.run(span);
        [0, 1].map(|end| self.ends[end].read_bytes() - before[end])
    }

    /// Bytes that were written at one end and not yet read at the other.
    pub(super) fn held_bytes(&self) -> u64 {
        let sum = |bytes: fn(&SimPeer) -> u64| self.ends.iter().map(bytes).sum::<u64>();
        sum(SimPeer::written_bytes) - sum(SimPeer::read_bytes)
    }

    /// Processes all due events and advances time to the next one.
    fn step(&mut self, until: Instant) {
        for at in [CLIENT, SERVER] {
            while let Some(packet) = self.network.get_mut().arrived(self.now, 1 - at) {
                self.ends[at].receive(self.now, packet, &self.network, at);
            }
            self.ends[at].turn(self.now, &self.network, at);
        }
        let arrival = self.network.get_mut().next_arrival();
        let next = self.ends.iter_mut().filter_map(SimPeer::next_event).chain(arrival).min();
        let next = next.unwrap_or(until).clamp(self.now, until);
        self.turns_at_once = if next == self.now { self.turns_at_once + 1 } else { 0 };
        assert!(self.turns_at_once < TURNS_AT_ONCE_MAX, "livelock after {:?}", self.age());
        self.now = next;
    }
}

impl SimNetwork {
    fn since(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.start)
    }

    /// Reconfigures both directions of the UDP link.
    pub(super) fn configure(&mut self, now: Instant, change: impl Fn(&mut LinkConfig)) {
        let since = self.since(now);
        for link in &mut self.udp {
            let mut config = link.config().clone();
            change(&mut config);
            link.set_config(since, config);
        }
    }

    /// Starts an outage of duration `length`.
    pub(super) fn black_out(&mut self, now: Instant, length: Duration) {
        let since = self.since(now);
        self.configure(now, |config| config.blackouts.push(since..since + length));
    }

    /// Returns the end of the outage in effect at `at`, if any.
    fn outage_end(&self, at: Instant) -> Option<Instant> {
        let blackouts = &self.udp[CLIENT].config().blackouts;
        let now = blackouts.iter().filter(|it| it.contains(&self.since(at)));
        now.map(|it| self.start + it.end).max()
    }

    /// Returns the time at which a TCP tunnel started now would be established, or `None` if it
    /// fails.
    fn tcp_opens(&self, now: Instant) -> Option<Instant> {
        let rtt = self.udp[CLIENT].config().delay * 2;
        let mut tries = TCP_TRIES.into_iter().map(|after| now + after);
        // The TCP and TLS handshakes take three round trips.
        let is_clear = |at| self.outage_end(at).is_none();
        tries.find(|at| is_clear(*at) && is_clear(*at + rtt)).map(|at| at + rtt * 3)
    }

    /// Returns the next delivered packet sent by peer `from`.
    fn arrived(&mut self, now: Instant, from: usize) -> Option<Packet> {
        let since = self.since(now);
        let (tunnel, dialler) = (self.tunnel, self.dialler);
        let is_known = |packet: &Packet| {
            from == CLIENT || packet.dialler == dialler || Some(packet.dialler) == tunnel
        };
        // Hold TCP packets until the outage ends, to model TCP retransmission.
        let tcp = self.outage_end(now).is_none().then_some(&mut self.tcp[from]);
        tcp.into_iter().chain([&mut self.udp[from]]).find_map(|link| {
            std::iter::from_fn(|| link.poll_delivery(since)).find(|packet| is_known(packet))
        })
    }

    fn next_arrival(&self) -> Option<Instant> {
        let next = |links: &[Link<Packet>; 2]| {
            links.iter().filter_map(Link::poll_timeout).min().map(|at| self.start + at)
        };
        let tcp = next(&self.tcp).map(|at| self.outage_end(at).unwrap_or(at));
        next(&self.udp).into_iter().chain(tcp).min()
    }

    fn send(
        &mut self,
        now: Instant,
        from: usize,
        transport: PacketTransport,
        transmit: &Transmit,
        bytes: &[u8],
    ) {
        let since = self.since(now);
        let seen = match (from, transport) {
            (CLIENT, PacketTransport::Udp) => self.dialler,
            (CLIENT, PacketTransport::Tunnel) => self.tunnel.expect("the tunnel is open"),
            _ => transmit.destination,
        };
        if transport == PacketTransport::Udp && self.is_udp_blocked {
            return;
        }
        let segment_bytes = transmit.segment_size.unwrap_or(transmit.size);
        for bytes in bytes[..transmit.size].chunks(segment_bytes) {
            let packet = Packet { dialler: seen, transport, bytes: bytes.into() };
            let link = match transport {
                PacketTransport::Udp => &mut self.udp[from],
                PacketTransport::Tunnel => &mut self.tcp[from],
            };
            link.handle_packet(since, bytes.len() + HEADER_BYTES, packet);
        }
    }
}

impl PacketSink for SimSocket<'_> {
    fn segments_max(&self, _: u16) -> usize {
        SEGMENTS_MAX
    }

    fn tunnel_mode(&self, _: SocketAddr) -> Option<TunnelMode> {
        None
    }

    fn try_send(&self, transmit: &Transmit, bytes: &[u8]) -> io::Result<()> {
        let mut network = self.network.borrow_mut();
        let goes_through = match self.end {
            CLIENT => network.tunnel.is_some(),
            _ => network.tunnel == Some(transmit.destination),
        };
        let transport = if goes_through { PacketTransport::Tunnel } else { PacketTransport::Udp };
        network.send(self.now, self.end, transport, transmit, bytes);
        Ok(())
    }

    fn try_send_direct(&self, transmit: &Transmit, bytes: &[u8]) -> io::Result<()> {
        self.network.borrow_mut().send(self.now, self.end, PacketTransport::Udp, transmit, bytes);
        Ok(())
    }
}

impl SimPeer {
    pub(super) fn state(&mut self) -> &mut ConnectionState {
        &mut self.connection.as_mut().expect("the peer is connected").1
    }

    pub(super) fn written_bytes(&self) -> u64 {
        self.writers.iter().map(|writer| writer.at).sum()
    }

    pub(super) fn read_bytes(&self) -> u64 {
        self.readers.values().map(|reader| reader.at).sum()
    }

    /// Simulates a crash and restart of this peer.
    pub(super) fn kill(&mut self) {
        self.connection = None;
        self.opening = None;
    }

    fn receive(&mut self, now: Instant, packet: Packet, network: &RefCell<SimNetwork>, at: usize) {
        let from = if at == CLIENT { SERVER_ADDR } else { packet.dialler };
        let mut response = Vec::new();
        match self.endpoint.handle(now, from, None, None, packet.bytes, &mut response) {
            Some(DatagramEvent::ConnectionEvent(handle, event)) => {
                // Ignore the packet if a simulated crash has discarded its connection.
                if let Some((_, state)) = self.connection.as_mut().filter(|it| it.0 == handle) {
                    state.handle_received(now, packet.transport);
                    state.handle_event(event);
                }
            }
            Some(DatagramEvent::NewConnection(incoming)) => {
                let accepted = self.endpoint.accept(incoming, now, &mut response, None);
                let (handle, connection) = accepted.map_err(|error| error.cause).unwrap();
                self.connection = Some((handle, ConnectionState::new(now, connection, None)));
            }
            Some(DatagramEvent::Response(transmit)) => {
                let socket = SimSocket { network, end: at, now };
                socket.try_send(&transmit, &response).unwrap();
            }
            None => {}
        }
    }

    /// Runs one step of the simulated peer: writes to its streams, transmits packets, fires timers
    /// and reads received data.
    fn turn(&mut self, now: Instant, network: &RefCell<SimNetwork>, at: usize) {
        if self.connection.is_none() {
            return;
        }
        self.write(now);
        self.open_tunnel(now, network);
        let Some((handle, state)) = &mut self.connection else { return };
        let socket = SimSocket { network, end: at, now };
        loop {
            if let Some(change) = state.choose_transport(now) {
                let mut network = network.borrow_mut();
                match change.action {
                    FallbackAction::OpenTunnel => {
                        network.tunnel = None;
                        let tunnel = Arc::new(Tunnel::new(network.dialler, TunnelMode::Tls));
                        self.opening = Some(match network.tcp_opens(now) {
                            Some(opened) => (opened, Some(tunnel)),
                            None => (now + TCP_CONNECT_TIMEOUT, None),
                        });
                    }
                    FallbackAction::GoDirect => network.tunnel = None,
                    FallbackAction::Probe => {}
                    FallbackAction::OpenFastPath => {
                        panic!("these sessions never use the fast path")
                    }
                }
            }
            state.transmit(now, &socket, usize::MAX);
            if state.handle_timeouts(now) {
                state.transmit(now, &socket, usize::MAX);
            }
            state.dispatch(now, &self.notifiers);
            state.collect_endpoint_events();
            let events = std::mem::take(&mut state.endpoint_events).into_iter();
            let responses: Vec<_> =
                events.filter_map(|event| self.endpoint.handle_event(*handle, event)).collect();
            if responses.is_empty() {
                break;
            }
            responses.into_iter().for_each(|event| state.quic.handle_event(event));
        }
        self.read(now);
    }

    fn open_tunnel(&mut self, now: Instant, network: &RefCell<SimNetwork>) {
        let Some((_, tunnel)) = self.opening.take_if(|(at, _)| *at <= now) else { return };
        match tunnel {
            Some(tunnel) => {
                if self.state().handle_tunnel_opened(now, &tunnel) {
                    let mut network = network.borrow_mut();
                    network.tunnels += 1;
                    network.tunnel =
                        Some(([0x100_u16, 0, 0, 0, 0, 0, 0, 1], network.tunnels).into());
                }
            }
            None => self.state().handle_no_tunnel(now),
        }
    }

    fn write(&mut self, now: Instant) {
        let Some((_, state)) = &mut self.connection else { return };
        for writer in &mut self.writers {
            match writer.mode {
                WriterMode::Saturate => {
                    while writer.put(state, now, CHUNK_BYTES, None) == OfferOutcome::Queued {}
                }
                WriterMode::Finish => {
                    state.finish(writer.id);
                    writer.mode = WriterMode::Done;
                }
                WriterMode::Manual | WriterMode::Done => {}
            }
        }
    }

    /// Writes `bytes`, at most [`CHUNK_BYTES`], with the send deadline `due`.
    pub(super) fn put(&mut self, now: Instant, writer: usize, bytes: usize, due: Option<Instant>) {
        let (_, state) = self.connection.as_mut().expect("the peer is connected");
        let offer = self.writers[writer].put(state, now, bytes, due);
        assert_eq!(offer, OfferOutcome::Queued);
    }

    fn read(&mut self, now: Instant) {
        let Some((_, state)) = &mut self.connection else { return };
        while let Some(id) = state.quic.streams().accept(Dir::Uni) {
            self.readers.insert(id, SimReader::default());
        }
        if now < self.reads_from {
            return;
        }
        for (id, reader) in self.readers.iter_mut().filter(|(_, reader)| !reader.has_ended) {
            let mut taken = VecDeque::new();
            loop {
                match state.read(*id, &mut taken, Waker::noop()).0 {
                    ReadOutcome::Data => {}
                    ReadOutcome::Ended(end) => {
                        assert_eq!(end, StreamEnd::Finished);
                        reader.has_ended = true;
                        break;
                    }
                    ReadOutcome::Blocked => break,
                }
            }
            for chunk in taken.iter().flat_map(|chunk| chunk.chunks(CHUNK_BYTES)) {
                let expected = content(*id, reader.at, chunk.len());
                assert!(chunk == expected, "wrong data on {id} at offset {}", reader.at);
                reader.at += chunk.len() as u64;
            }
        }
    }

    fn next_event(&mut self) -> Option<Instant> {
        let timeout = self.connection.as_mut().and_then(|(_, state)| state.next_timeout());
        timeout.into_iter().chain(self.opening.as_ref().map(|(at, _)| *at)).min()
    }

    /// Returns why the connection closed, or `None` if it is open.
    pub(super) fn error(&self) -> Option<&ConnectionError> {
        self.connection.as_ref().and_then(|(_, state)| state.error())
    }
}
