//! A QUIC connection's shared state, its waiters and the task that drives it.

mod delayed_ack;
mod fallback;
mod forecast;
mod goodput;
mod handle;
mod stream;
mod timestamp;
mod transmit;
mod uplink;

use std::collections::{HashMap, VecDeque};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use novacron_protocol::Bitrate;
use novacron_protocol::wire::TrafficClass;
use novacron_transport_core::ass::{Ass, SchedulerPolicy};
use novacron_transport_core::fallback::{Fallback, PacketTransport};
use novacron_transport_core::hedge::Hedge;
use novacron_transport_core::keep_alive::KeepAlive;
use novacron_transport_core::outage::OutageProbe;
use parking_lot::{Mutex, MutexGuard};
use quinn::{ConnectionError, Dir, StreamId, VarInt};
use quinn_proto::{ConnectionHandle, EndpointEvent, Event, StreamEvent, Transmit};
use tokio::runtime;
use tokio::sync::Notify;
use tokio::time::Sleep;

use self::delayed_ack::DelayedAck;
use self::forecast::PathForecast;
use self::goodput::Goodput;
use self::transmit::{TransmitOutcome, UnsentData, register_waker};
use super::congestion::PathCongestion;
use super::recv_buffers::{ReadOutcome, RecvBuffers};
use super::router::{Egress, PacketRouter};
use super::send_queues::{OfferOutcome, SendQueues};
use super::tunnel::Tunnel;
use super::tunnel_connector::TunnelConnector;
use crate::notify::wait_for;
use crate::stats::{ClassStats, SessionStats};

pub(super) use handle::Connecting;
pub(crate) use handle::QuicConnection;
pub(crate) use stream::{ReadError, RecvStream, SendStream, WriteError};

/// Interface through which a QUIC connection sends packets and reports events to its endpoint.
pub(super) trait ConnectionOwner: Send + Sync + std::fmt::Debug {
    /// Returns the destination for outgoing packets.
    fn router(&self) -> &PacketRouter;

    /// Passes `events` from the connection `handle` to quinn-proto's endpoint. Returns the
    /// endpoint's replies, such as new connection IDs.
    fn handle_events(
        &self,
        handle: ConnectionHandle,
        events: Vec<EndpointEvent>,
    ) -> Vec<quinn_proto::ConnectionEvent>;

    /// Removes a connection whose driver has exited.
    fn forget(&self, connection: &ConnectionShared);

    /// Routes packets from the tunnel with address `addr` to their connections.
    fn route_tunnelled(&self, addr: SocketAddr, packets: Vec<BytesMut>);
}

/// Connection state shared by handles, streams, the driver task and the endpoint's receive loop.
#[derive(Debug)]
pub(super) struct ConnectionShared {
    pub(super) handle: ConnectionHandle,
    endpoint: Arc<dyn ConnectionOwner>,
    state: Mutex<ConnectionState>,
    notifiers: ConnectionNotifiers,
    /// Whether the connection was moved to the runtime of the receive loop.
    pub(super) is_moved: AtomicBool,
}

/// Wakes tasks that wait for an event on a QUIC connection, such as the end of the handshake or a
/// new stream.
#[derive(Debug, Default)]
pub(super) struct ConnectionNotifiers {
    connected: Notify,
    closed: Notify,
    /// Notified when the peer's stream limit allows opening another stream. Indexed by stream
    /// direction.
    stream_credit: [Notify; 2],
    /// Notified when the peer opens a stream. Indexed by stream direction.
    opened: [Notify; 2],
    datagram: Notify,
}

/// The mutable state of a connection.
#[derive(derive_more::Debug)]
#[debug("ConnectionState {{ error: {error:?}, .. }}")]
pub(super) struct ConnectionState {
    pub(super) quic: quinn_proto::Connection,
    pub(super) epoch: Instant,
    pub(super) path: Arc<PathCongestion>,
    /// The peer's last known address. The congestion state in `path` applies to this address.
    remote: SocketAddr,
    /// State machine that chooses between UDP and TCP, and the connector that opens TCP tunnels.
    /// Only the client side of a connection has them.
    pub(super) fallback: Option<(Fallback, TunnelConnector)>,
    /// The TCP tunnel that this connection opened.
    pub(super) tunnel: Option<Arc<Tunnel>>,
    /// Set if the host has several uplinks, and the peer is behind them.
    pub(super) egress: Option<Arc<Egress>>,
    pub(super) silence: OutageProbe,
    keep_alive: KeepAlive,
    pub(super) delayed_ack: DelayedAck,
    /// Sends the next packet over UDP, to test whether UDP works again.
    pub(super) probing: bool,
    pub(super) ass: Ass,
    /// Traffic class settings for the stream scheduler and the bandwidth forecast.
    policy: SchedulerPolicy,
    pub(super) outgoing: SendQueues,
    pub(super) unsent: UnsentData,
    pub(super) goodput: Goodput,
    pub(super) forecast: PathForecast,
    pub(super) hedge: Hedge<Bytes>,
    /// Whether duplicates of urgent messages (hedged copies) are queued in quinn-proto. They are
    /// sent as urgently as the originals.
    pub(super) copies_queued: bool,
    /// Received QUIC datagrams that the session has not read yet. Timestamp datagrams go to the
    /// congestion controller instead.
    datagrams: VecDeque<Bytes>,
    pub(super) clock: timestamp::TimestampSender,
    /// Buffer for the packets being sent. If the socket is full, they stay here, and
    /// `blocked_transmit` keeps their destination and size for the retry.
    pub(super) burst: Vec<u8>,
    pub(super) blocked_transmit: Option<Transmit>,
    pub(super) inbound: RecvBuffers,
    /// One notifier per send stream. It fires when the peer has acknowledged the whole stream or
    /// sent `STOP_SENDING`.
    stream_done: HashMap<StreamId, Arc<Notify>>,
    driver: Option<Waker>,
    /// The runtime that the driver task should move to.
    moving_to: Option<runtime::Handle>,
    /// Whether the driver task should yield before sending, so that small writes from other tasks
    /// can share packets.
    coalescing: bool,
    /// Deadline of the driver's timer.
    armed: Option<Instant>,
    pub(super) endpoint_events: Vec<EndpointEvent>,
    pub(super) connected: bool,
    is_low_priority: bool,
    /// Whether this connection was dropped without telling the peer, because the peer is silent or has
    /// restarted its handshake in a tunnel.
    is_abandoned: bool,
    error: Option<ConnectionError>,
}

impl ConnectionNotifiers {
    fn notify_closed(&self) {
        self.connected.notify_waiters();
        self.closed.notify_waiters();
        self.datagram.notify_waiters();
        self.stream_credit.iter().chain(&self.opened).for_each(Notify::notify_waiters);
    }
}

impl ConnectionShared {
    pub(super) fn lock(&self) -> MutexGuard<'_, ConnectionState> {
        self.state.lock()
    }

    /// Applies `change` to the locked connection state and wakes the connection's driver task.
    pub(super) fn with<T>(&self, change: impl FnOnce(&mut ConnectionState) -> T) -> T {
        let mut state = self.lock();
        let changed = change(&mut state);
        unlock_and_wake(state);
        changed
    }

    pub(super) fn wake(&self) {
        self.with(|_| ());
    }

    /// Waits until `check` returns a value or the connection closes. Retries on each `notify`.
    async fn wait<T>(
        &self,
        notify: &Notify,
        mut check: impl FnMut(&mut ConnectionState) -> Option<T>,
    ) -> Result<T, ConnectionError> {
        let poll = || {
            let mut state = self.lock();
            check(&mut state).map(Ok).or_else(|| state.error.clone().map(Err))
        };
        wait_for(notify, poll).await
    }

    pub(super) fn close(&self, code: VarInt, reason: Bytes) {
        self.with(|state| {
            if state.error.is_none() {
                state.quic.close(Instant::now(), code, reason);
                state.end(ConnectionError::LocallyClosed);
                self.notifiers.notify_closed();
            }
        });
    }

    /// Processes the packets that the endpoint routed to this connection.
    pub(super) fn handle_events(
        &self,
        transport: PacketTransport,
        events: impl Iterator<Item = quinn_proto::ConnectionEvent>,
    ) {
        let mut state = self.lock();
        state.handle_received(Instant::now(), transport);
        let before = state.quic.stats().udp_rx.bytes;
        for event in events {
            state.handle_event(event);
            // Record the peer's close reason before handling the next packet. That packet could be
            // a stateless reset, which would overwrite the reason.
            if state.quic.is_closed() && state.error.is_none() {
                state.dispatch(Instant::now(), &self.notifiers);
            }
        }
        // If the peer's address changed, start QUIC path validation immediately. The peer may be
        // using a TCP tunnel and testing with a single packet whether UDP works again. We must
        // answer over UDP before its next TCP packet switches the connection back to the tunnel's
        // address.
        let is_new = state.remote != state.quic.remote_address();
        let is_short = state.quic.stats().udp_rx.bytes - before < COALESCE_BYTES_MAX;
        let (may_wait, now) = (!is_new && !state.has_more(), Instant::now());
        if may_wait && is_short {
            // Delay the ACK briefly, so that it can share a packet with an immediate response from
            // the application.
            state.dispatch(now, &self.notifiers);
            self.transmit_soon(state);
        } else if may_wait && state.path.is_tcp_paced() && state.delayed_ack.handle_packets(now) {
            state.dispatch(now, &self.notifiers);
        } else {
            // Send now instead of waiting for the driver task. The received packets may need an
            // ACK, or may have freed space in the congestion window.
            self.transmit_now(state, BURSTS_ON_ARRIVAL);
        }
    }

    /// Sends data that the application has just written to a stream.
    ///
    /// If fewer than [`COALESCE_BYTES_MAX`] bytes are waiting, sending is deferred briefly so that
    /// small writes share packets. [`TrafficClass::Lease`] data is latency-critical and is never
    /// deferred.
    pub(super) fn transmit_written(
        &self,
        state: MutexGuard<'_, ConnectionState>,
        class: Option<TrafficClass>,
    ) {
        if state.waiting_bytes() < COALESCE_BYTES_MAX && class != Some(TrafficClass::Lease) {
            self.transmit_soon(state);
        } else {
            self.transmit_now(state, BURSTS_ON_WRITE);
        }
    }

    /// Wakes the driver task, which yields before it sends. Writes that other tasks make meanwhile
    /// then share packets and one system call.
    fn transmit_soon(&self, mut state: MutexGuard<'_, ConnectionState>) {
        state.coalescing = true;
        unlock_and_wake(state);
    }

    /// Sends pending packets from the calling thread. Wakes the connection's background task only
    /// if work remains.
    pub(super) fn transmit_now(
        &self,
        mut state: MutexGuard<'_, ConnectionState>,
        bursts_max: usize,
    ) {
        let now = Instant::now();
        let egress = state.egress.clone();
        let progress =
            state.transmit(now, &self.endpoint.router().via(egress.as_deref()), bursts_max);
        state.dispatch(now, &self.notifiers);
        if progress != TransmitOutcome::Idle || state.needs_turn() {
            unlock_and_wake(state);
        }
    }

    /// Drives the connection until it has closed and drained, then returns `None`. Returns
    /// `Some(runtime)` earlier if this task is asked to move to another tokio runtime.
    async fn drive(self: &Arc<Self>) -> Option<runtime::Handle> {
        let mut timer = pin!(tokio::time::sleep(Duration::ZERO));
        loop {
            let progress = poll_fn(|context| self.turn(context, timer.as_mut())).await;
            match progress {
                TurnOutcome::Drained => return None,
                TurnOutcome::Move(runtime) => return Some(runtime),
                TurnOutcome::Coalesce => {
                    tokio::task::yield_now().await;
                    self.lock().coalescing = false;
                }
                TurnOutcome::SocketFull(destination) => self.wait_writable(destination).await,
            }
        }
    }

    /// Waits until the socket or tunnel is writable, the peer's address changes or a timeout is
    /// due.
    async fn wait_writable(&self, destination: SocketAddr) {
        let (side, egress) = {
            let state = self.lock();
            (state.quic.side(), state.egress.clone())
        };
        let writable = self.endpoint.router().writable(side, destination, egress.as_deref());
        // Also stop waiting if the peer's address changes. The new address may use another socket
        // (UDP instead of TCP, or the reverse), which could be writable already.
        let moved = poll_fn(|context| {
            let mut state = self.lock();
            register_waker(&mut state.driver, context);
            let is_same_socket =
                state.egress.as_ref().map(Arc::as_ptr) == egress.as_ref().map(Arc::as_ptr);
            match state.quic.remote_address() == destination && is_same_socket {
                true => Poll::Pending,
                false => Poll::Ready(()),
            }
        });
        let changed = async {
            tokio::select! {
                () = writable => {}
                () = moved => {}
            }
        };
        let alarm = self.lock().next_alarm();
        match alarm {
            Some(at) => drop(tokio::time::timeout_at(at.into(), changed).await),
            None => changed.await,
        }
    }

    /// Runs one iteration of the driver. Returns `Pending` when idle.
    fn turn(
        self: &Arc<Self>,
        context: &mut Context<'_>,
        mut timer: Pin<&mut Sleep>,
    ) -> Poll<TurnOutcome> {
        loop {
            let mut state = self.lock();
            if state.is_abandoned {
                return Poll::Ready(TurnOutcome::Drained);
            }
            if let Some(runtime) = state.moving_to.take() {
                return Poll::Ready(TurnOutcome::Move(runtime));
            }
            if state.coalescing {
                return Poll::Ready(TurnOutcome::Coalesce);
            }
            register_waker(&mut state.driver, context);
            let now = Instant::now();
            if state.handle_keep_alive(now) == ControlFlow::Break(()) {
                drop(state);
                self.notifiers.notify_closed();
                return Poll::Ready(TurnOutcome::Drained);
            }
            if let Some(change) = state.choose_transport(now) {
                drop(state);
                // Switch between UDP and TCP before transmitting, so that the next packets use the
                // new transport.
                self.switch_transport(change);
                continue;
            }
            state.delayed_ack.handle_timeout(now);
            let egress = state.egress.clone();
            let router = &self.endpoint.router().via(egress.as_deref());
            // Transmit before handling timeouts, so that `CONNECTION_CLOSE` is sent before the
            // close timer expires.
            let mut progress = state.transmit(now, router, BURSTS_PER_TURN);
            if state.handle_timeouts(now) && progress != TransmitOutcome::More {
                progress = state.transmit(now, router, BURSTS_PER_TURN);
            }
            state.dispatch(now, &self.notifiers);
            state.collect_endpoint_events();
            let events = std::mem::take(&mut state.endpoint_events);
            let (drained, due) = (state.quic.is_drained(), state.next_timeout());
            state.armed = due;
            drop(state);
            let responses = self.endpoint.handle_events(self.handle, events);
            if drained {
                return Poll::Ready(TurnOutcome::Drained);
            }
            if !responses.is_empty() {
                let mut state = self.lock();
                responses.into_iter().for_each(|event| state.quic.handle_event(event));
                continue;
            }
            match progress {
                TransmitOutcome::SocketFull(destination) => {
                    return Poll::Ready(TurnOutcome::SocketFull(destination));
                }
                TransmitOutcome::More => {
                    context.waker().wake_by_ref();
                    return Poll::Pending;
                }
                TransmitOutcome::Idle => {}
            }
            let Some(due) = due else { return Poll::Pending };
            timer.as_mut().reset(due.into());
            if timer.as_mut().poll(context).is_pending() {
                return Poll::Pending;
            }
        }
    }
}

/// Unlocks the connection state and then wakes the connection's driver task. In this order, the
/// woken task does not block on the lock.
fn unlock_and_wake(mut state: MutexGuard<'_, ConnectionState>) {
    let driver = state.driver.take();
    drop(state);
    if let Some(driver) = driver {
        driver.wake();
    }
}

/// Maximum number of unread datagrams. The oldest is dropped first.
const DATAGRAMS_MAX: usize = 64;
/// Maximum number of packet batches that a connection's task sends before it yields to other tasks.
const BURSTS_PER_TURN: usize = 16;
/// Maximum number of packet batches that a connection sends directly in response to received
/// packets. It is small because these sends block the receive loop, which all connections share.
const BURSTS_ON_ARRIVAL: usize = 2;
/// Maximum packet bursts that a stream write sends directly. The connection's driver task sends the
/// rest.
const BURSTS_ON_WRITE: usize = 1;
/// Writes smaller than this, such as a few requests, are coalesced before sending.
const COALESCE_BYTES_MAX: u64 = 16 << 10;

/// The task that drives a connection. Dropping it, including at runtime shutdown, removes the
/// connection from the endpoint.
struct DriverTask(Arc<ConnectionShared>);

impl DriverTask {
    fn spawn(self, runtime: &runtime::Handle) {
        runtime.spawn(async move {
            if let Some(next) = self.0.drive().await {
                self.spawn(&next);
            }
        });
    }
}

impl Drop for DriverTask {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        let (tunnel, addr) = (state.tunnel.take(), state.quic.remote_address());
        drop(state);
        if let Some(tunnel) = tunnel {
            self.0.endpoint.router().remove_tunnel(addr, &tunnel);
        }
        self.0.endpoint.forget(&self.0);
    }
}

/// Why the driver task's poll loop returned.
enum TurnOutcome {
    Drained,
    Move(runtime::Handle),
    /// The driver task should yield before sending, so that small writes from other tasks can share
    /// packets.
    Coalesce,
    SocketFull(SocketAddr),
}

impl ConnectionState {
    pub(super) fn new(
        now: Instant,
        quic: quinn_proto::Connection,
        connector: Option<TunnelConnector>,
    ) -> Self {
        let mut fallback = connector.map(|connector| (connector.fallback(), connector));
        Self {
            egress: fallback.as_mut().and_then(|(_, connector)| connector.egress.take()),
            keep_alive: KeepAlive::default(),
            path: PathCongestion::of(&quic),
            remote: quic.remote_address(),
            fallback,
            tunnel: None,
            silence: OutageProbe::default(),
            delayed_ack: DelayedAck::default(),
            probing: false,
            quic,
            epoch: now,
            ass: Ass::new(SchedulerPolicy::default(), Duration::ZERO),
            policy: SchedulerPolicy::default(),
            outgoing: SendQueues::default(),
            unsent: UnsentData::default(),
            goodput: Goodput::new(now),
            forecast: PathForecast::new(),
            hedge: Hedge::new(Duration::ZERO),
            copies_queued: false,
            datagrams: VecDeque::new(),
            clock: timestamp::TimestampSender::default(),
            burst: Vec::new(),
            blocked_transmit: None,
            inbound: RecvBuffers::new(0),
            stream_done: HashMap::new(),
            driver: None,
            moving_to: None,
            coalescing: false,
            armed: None,
            endpoint_events: Vec::new(),
            connected: false,
            is_low_priority: false,
            is_abandoned: false,
            error: None,
        }
    }

    /// Opens a stream, if the peer allows one more.
    pub(super) fn open(&mut self, dir: Dir, class: TrafficClass) -> Option<StreamId> {
        let id = self.quic.streams().open(dir)?;
        // Our scheduler prioritizes new data, but quinn-proto orders the retransmissions. Give it
        // the traffic class's priority too. `set_priority` cannot fail for a stream that we just
        // opened.
        let _ = self.quic.send_stream(id).set_priority(-(class as i32));
        self.outgoing.open(id, class);
        Some(id)
    }

    /// Sets the bandwidth cap; see [`QuicConnection::set_rate_max`].
    pub(super) fn set_rate_max(&mut self, now: Instant, rate: Option<Bitrate>) {
        self.policy.site_cap = rate;
        self.ass.handle_policy(self.since(now), self.policy.clone());
    }

    /// Queues a chunk for sending, unless the stream's queue is full.
    pub(super) fn offer(
        &mut self,
        now: Instant,
        id: StreamId,
        chunk: &Bytes,
        due: Option<Instant>,
        writer: &Waker,
    ) -> OfferOutcome {
        let offer = self.outgoing.offer(id, chunk, writer);
        if offer == OfferOutcome::Queued
            && let Some(class) = self.outgoing.class(id)
        {
            let due = due.map(|due| self.since(due));
            self.ass.handle_queued(self.since(now), class, chunk.len() as u64, due);
            // This stream may have flow control credit even if other streams of its traffic class
            // have none. Tell the scheduler to try the class again.
            self.ass.handle_unblocked(class);
        }
        offer
    }

    /// Finishes a stream after its queued data.
    pub(super) fn finish(&mut self, id: StreamId) {
        self.outgoing.finish(&mut self.quic, id);
    }

    /// Drains quinn-proto's events and wakes the corresponding waiters.
    pub(super) fn dispatch(&mut self, now: Instant, notifiers: &ConnectionNotifiers) {
        while let Some(event) = self.quic.poll() {
            match event {
                Event::Connected => {
                    self.connected = true;
                    notifiers.connected.notify_waiters();
                }
                Event::ConnectionLost { reason } => {
                    self.end(reason);
                    notifiers.notify_closed();
                }
                Event::Stream(event) => self.dispatch_stream(event, notifiers),
                Event::DatagramReceived => notifiers.datagram.notify_waiters(),
                Event::HandshakeDataReady | Event::DatagramsUnblocked => {}
            }
        }
        self.follow_path(now);
    }

    /// Records that packets from the peer arrived over `transport`.
    pub(super) fn handle_received(&mut self, now: Instant, transport: PacketTransport) {
        self.keep_alive.handle_received(self.since(now));
        self.silence.handle_received();
        if let Some((fallback, _)) = &mut self.fallback {
            fallback.handle_received(transport);
        }
    }

    /// Passes a received packet to quinn-proto and collects the QUIC datagrams in it. Datagrams
    /// with the peer's timestamp go to the congestion controller. The others are queued for the
    /// session to read.
    pub(super) fn handle_event(&mut self, event: quinn_proto::ConnectionEvent) {
        self.quic.handle_event(event);
        while let Some(datagram) = self.quic.datagrams().recv() {
            if let Some(clock) = timestamp::parse(&datagram) {
                self.path.handle_clock(clock);
                continue;
            }
            if self.datagrams.len() == DATAGRAMS_MAX {
                self.datagrams.pop_front();
            }
            self.datagrams.push_back(datagram);
        }
    }

    fn dispatch_stream(&mut self, event: StreamEvent, notifiers: &ConnectionNotifiers) {
        match event {
            StreamEvent::Opened { dir } => notifiers.opened[dir as usize].notify_waiters(),
            StreamEvent::Available { dir } => {
                notifiers.stream_credit[dir as usize].notify_waiters();
            }
            StreamEvent::Readable { id } => {
                if self.inbound.handle_readable(&mut self.quic, id) {
                    self.wake_driver();
                }
            }
            StreamEvent::Writable { id } => {
                if let Some(class) = self.outgoing.unblock(id) {
                    self.ass.handle_unblocked(class);
                    self.wake_driver();
                }
            }
            StreamEvent::Finished { id } => self.notify_stream_done(id),
            StreamEvent::Stopped { id, error_code } => {
                // Respond to `STOP_SENDING` with a reset (RFC 9000, section 3.5). Otherwise the
                // stream would keep counting against the stream limit.
                let dropped = self.outgoing.reset(&mut self.quic, id, error_code);
                if let Some((class, bytes)) = dropped {
                    self.ass.handle_dropped(class, bytes);
                }
                self.wake_driver();
                self.notify_stream_done(id);
            }
        }
    }

    fn wake_driver(&self) {
        self.driver.iter().for_each(Waker::wake_by_ref);
    }

    pub(super) fn collect_endpoint_events(&mut self) {
        while let Some(event) = self.quic.poll_endpoint_events() {
            self.endpoint_events.push(event);
        }
    }

    /// Returns whether the driver task must be woken now, because it has work to do or its timer is
    /// set too late.
    fn needs_turn(&mut self) -> bool {
        self.collect_endpoint_events();
        let must_switch = self.fallback.as_ref().is_some_and(|(fallback, _)| fallback.has_action());
        if must_switch || !self.endpoint_events.is_empty() || self.quic.is_drained() {
            return true;
        }
        self.next_timeout().is_some_and(|due| self.armed.is_none_or(|armed| due < armed))
    }

    fn stats(&mut self, now: Instant, transport: PacketTransport) -> SessionStats {
        let (quic, since) = (self.quic.stats(), self.since(now));
        let allocation = self.forecast.allocation(since, &self.ass, &self.policy);
        let class = |class| ClassStats {
            class,
            allocated: allocation[class as usize],
            sent_bytes: self.ass.sent(class),
            queued_bytes: self.ass.backlog(class),
            reason: self.ass.last_reason(class),
            hold: self.ass.hold(since, class),
        };
        let classes = TrafficClass::ALL.map(class);
        let goodput = self.goodput.rate(now);
        let streams = self.outgoing.len();
        let [in_one_second, in_five_seconds] = self.forecast.predictions(since);
        let (bandwidth, delivered_bytes) = (self.path.bandwidth(), self.path.delivered_bytes());
        self.path.with_acp(|acp| SessionStats {
            transport,
            rtt: quic.path.rtt,
            rtt_min: acp.min_rtt(),
            mtu_bytes: quic.path.current_mtu,
            sent_bytes: quic.udp_tx.bytes,
            delivered_bytes,
            received_bytes: quic.udp_rx.bytes,
            ip_bytes: [quic.udp_tx, quic.udp_rx]
                .map(|it| it.bytes + it.datagrams * transmit::HEADER_BYTES_V4),
            sent_packets: quic.path.sent_packets,
            lost_packets: quic.path.lost_packets,
            congestion_window_bytes: acp.cwnd_bytes(),
            bandwidth,
            pacing_rate: acp.pacing_rate(),
            congestion: acp.state(),
            rate_max: self.policy.site_cap,
            goodput,
            in_one_second,
            in_five_seconds,
            streams,
            classes,
        })
    }

    pub(super) fn since(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.epoch)
    }

    fn notify_stream_done(&mut self, id: StreamId) {
        if let Some(stream_done) = self.stream_done.remove(&id) {
            stream_done.notify_waiters();
        }
    }

    fn end(&mut self, reason: ConnectionError) {
        self.error.get_or_insert(reason);
        self.outgoing.close();
        self.inbound.close();
        self.stream_done.drain().for_each(|(_, stream_done)| stream_done.notify_waiters());
    }

    pub(super) fn error(&self) -> Option<&ConnectionError> {
        self.error.as_ref()
    }

    /// Moves the next received chunks of stream `id` to `taken`. See [`RecvBuffers::read`].
    pub(super) fn read(
        &mut self,
        id: StreamId,
        taken: &mut VecDeque<Bytes>,
        reader: &Waker,
    ) -> (ReadOutcome, bool) {
        self.inbound.read(&mut self.quic, id, taken, reader)
    }

    /// Returns a [`Notify`] that fires when the peer has acknowledged all of stream `id` or sent
    /// `STOP_SENDING`.
    pub(super) fn stream_done(&mut self, id: StreamId) -> Arc<Notify> {
        Arc::clone(self.stream_done.entry(id).or_default())
    }
}
