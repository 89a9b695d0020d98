//! One connection: what its handles share, who waits for what, and the task that drives it.

mod handle;
mod way;

use std::collections::{HashMap, VecDeque};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use novacron_protocol::Bitrate;
use novacron_protocol::wire::Class;
use novacron_transport_core::ass::{Ass, Policy};
use novacron_transport_core::fallback::Fallback;
use novacron_transport_core::hedge::Hedge;
use novacron_transport_core::silence::Silence;
use quinn::{ConnectionError, Dir, StreamId, VarInt};
use quinn_proto::{ConnectionHandle, EndpointEvent, Event, StreamEvent, Transmit};
use tokio::runtime;
use tokio::sync::Notify;
use tokio::time::Sleep;

use super::clock;
use super::congestion::Path;
use super::endpoint::{self, Way};
use super::forecast::Forecast;
use super::goodput::Goodput;
use super::inbound::{Inbound, Read};
use super::lull::Lull;
use super::outgoing::{Offer, Outgoing};
use super::tunnel::Tunnel;
use super::tunnels::Dialler;
use super::turn::{Progress, Unsent, remember};
use crate::stats::{ClassStats, SessionStats};

pub(super) use handle::Connecting;
pub(crate) use handle::Connection;

/// What handles, streams, the driver's task and the endpoint's receiver share.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) handle: ConnectionHandle,
    endpoint: Arc<endpoint::Shared>,
    state: Mutex<State>,
    news: News,
}

/// What handles wait for.
#[derive(Debug, Default)]
pub(super) struct News {
    connected: Notify,
    closed: Notify,
    /// A stream may be opened, by direction.
    room: [Notify; 2],
    /// The peer has opened a stream, by direction.
    opened: [Notify; 2],
    datagram: Notify,
}

/// A connection's state, behind its lock.
pub(super) struct State {
    pub(super) quic: quinn_proto::Connection,
    pub(super) epoch: Instant,
    pub(super) path: Arc<Path>,
    /// The address whose path `path` is.
    remote: SocketAddr,
    /// On the dialling side: which way packets go.
    pub(super) fallback: Option<(Fallback, Dialler)>,
    /// The one that this connection has opened.
    pub(super) tunnel: Option<Arc<Tunnel>>,
    pub(super) silence: Silence,
    pub(super) lull: Lull,
    /// The next packet goes over UDP, to see whether an answer comes that way.
    pub(super) probing: bool,
    pub(super) ass: Ass,
    /// What `ass` and the forecast go by.
    policy: Policy,
    pub(super) outgoing: Outgoing,
    pub(super) unsent: Unsent,
    pub(super) goodput: Goodput,
    pub(super) forecast: Forecast,
    pub(super) hedge: Hedge<Bytes>,
    /// QUIC holds second copies, which are as urgent as the first ones.
    pub(super) copies_queued: bool,
    /// Datagrams of the peer's, but for its clock.
    datagrams: VecDeque<Bytes>,
    pub(super) clock: clock::Teller,
    /// The packets of the burst at hand, and how to send them if the socket was full.
    pub(super) burst: Vec<u8>,
    pub(super) refused: Option<Transmit>,
    pub(super) inbound: Inbound,
    /// Those who wait until a stream that this side writes has ended, one way or another.
    settling: HashMap<StreamId, Arc<Notify>>,
    driver: Option<Waker>,
    /// Where the driver is to go on.
    moving_to: Option<runtime::Handle>,
    /// The driver is to send, but not before others have had the chance to add to it.
    gathering: bool,
    /// When the driver looks again by itself.
    armed: Option<Instant>,
    pub(super) endpoint_events: Vec<EndpointEvent>,
    pub(super) connected: bool,
    /// See [`Shared::handle_tunnelled_from`].
    is_superseded: bool,
    error: Option<ConnectionError>,
}

impl News {
    fn announce_end(&self) {
        self.connected.notify_waiters();
        self.closed.notify_waiters();
        self.datagram.notify_waiters();
        self.room.iter().chain(&self.opened).for_each(Notify::notify_waiters);
    }
}

impl Shared {
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the state and lets the driver look at what has changed.
    pub(super) fn with<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.lock();
        let changed = change(&mut state);
        let driver = state.driver.take();
        drop(state);
        if let Some(driver) = driver {
            driver.wake();
        }
        changed
    }

    pub(super) fn wake(&self) {
        self.with(|_| ());
    }

    /// Waits until `look` finds what it looks for; `change` tells when to look again.
    async fn wait<T>(
        &self,
        change: impl Fn(&News) -> &Notify,
        mut look: impl FnMut(&mut State) -> Option<T>,
    ) -> T {
        loop {
            let mut changed = pin!(change(&self.news).notified());
            changed.as_mut().enable();
            if let Some(found) = look(&mut self.lock()) {
                return found;
            }
            changed.await;
        }
    }

    pub(super) fn close(&self, code: VarInt, reason: Bytes) {
        self.with(|state| {
            if state.error.is_none() {
                state.quic.close(Instant::now(), code, reason);
                state.end(ConnectionError::LocallyClosed);
                self.news.announce_end();
            }
        });
    }

    /// Takes in what the endpoint has for this connection.
    pub(super) fn handle_events(
        &self,
        way: Way,
        events: impl Iterator<Item = quinn_proto::ConnectionEvent>,
    ) {
        let mut state = self.lock();
        state.handle_heard(way);
        let before = state.quic.stats().udp_rx.bytes;
        for event in events {
            state.handle_event(event);
            // The first reason counts: a reset right behind the peer's goodbye would be told instead.
            if state.quic.is_closed() && state.error.is_none() {
                state.dispatch(Instant::now(), &self.news);
            }
        }
        // A new address is asked at once whether it is the peer's: it may be a probe of UDP, and what goes on to come
        // through the tunnel would change it back.
        let is_new = state.remote != state.quic.remote_address();
        let is_short = state.quic.stats().udp_rx.bytes - before < GATHER_BYTES_MAX;
        let (may_wait, now) = (!is_new && !state.has_more(), Instant::now());
        if may_wait && is_short {
            // Whoever reads this may answer at once, and acknowledgements travel along.
            state.dispatch(now, &self.news);
            self.transmit_soon(state);
        } else if may_wait && state.path.is_left_to_tcp() && state.lull.handle_packets(now) {
            state.dispatch(now, &self.news);
        } else {
            // Acknowledgements, and what they let leave, need not wait for the driver's turn.
            self.transmit_now(state, BURSTS_ON_ARRIVAL);
        }
    }

    /// Sends what a writer has added: at once if it is worth a burst, or if others wait for every hop on its
    /// way.
    pub(super) fn transmit_written(&self, state: MutexGuard<'_, State>, class: Option<Class>) {
        if state.waiting_bytes() < GATHER_BYTES_MAX && class != Some(Class::Lease) {
            self.transmit_soon(state);
        } else {
            self.transmit_now(state, BURSTS_ON_WRITE);
        }
    }

    /// Has the driver send once all tasks that can run now have had their turn: what they write on the
    /// way leaves in the same packets, and one call to the socket.
    fn transmit_soon(&self, mut state: MutexGuard<'_, State>) {
        state.gathering = true;
        let driver = state.driver.take();
        drop(state);
        if let Some(driver) = driver {
            driver.wake();
        }
    }

    /// Sends what may leave, on the caller's thread, and wakes the driver only for the rest.
    pub(super) fn transmit_now(&self, mut state: MutexGuard<'_, State>, bursts_max: usize) {
        let now = Instant::now();
        let progress = state.transmit(now, &self.endpoint.ways, bursts_max);
        state.dispatch(now, &self.news);
        let needs_driver = progress != Progress::Idle || state.needs_turn();
        let driver = needs_driver.then(|| state.driver.take()).flatten();
        drop(state);
        if let Some(driver) = driver {
            driver.wake();
        }
    }

    /// Runs until the connection and its last packets are gone, or gives where to go on.
    async fn drive(self: &Arc<Self>) -> Option<runtime::Handle> {
        let mut timer = pin!(tokio::time::sleep(Duration::ZERO));
        loop {
            let progress = poll_fn(|context| self.turn(context, timer.as_mut())).await;
            match progress {
                Turn::Drained => return None,
                Turn::Move(runtime) => return Some(runtime),
                Turn::Gather => {
                    tokio::task::yield_now().await;
                    self.lock().gathering = false;
                }
                Turn::SocketFull(destination) => self.room(destination).await,
            }
        }
    }

    /// Waits until more may be sent, or until it is time to notice that nobody takes anything.
    async fn room(&self, destination: SocketAddr) {
        let writable = self.endpoint.ways.writable(destination);
        // The peer may have moved, and be within reach again.
        let moved = poll_fn(|context| {
            let mut state = self.lock();
            remember(&mut state.driver, context);
            match state.quic.remote_address() == destination {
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

    /// One turn; pending when there is nothing to do before something happens.
    fn turn(self: &Arc<Self>, context: &mut Context<'_>, mut timer: Pin<&mut Sleep>) -> Poll<Turn> {
        let ways = &self.endpoint.ways;
        loop {
            let mut state = self.lock();
            if state.is_superseded {
                return Poll::Ready(Turn::Drained);
            }
            if let Some(runtime) = state.moving_to.take() {
                return Poll::Ready(Turn::Move(runtime));
            }
            if state.gathering {
                return Poll::Ready(Turn::Gather);
            }
            remember(&mut state.driver, context);
            let now = Instant::now();
            if let Some(change) = state.choose_way(now) {
                drop(state);
                // Before anything is sent, which is to go the new way.
                self.change_way(change);
                continue;
            }
            state.lull.handle_timeout(now);
            // In this order: a goodbye has to leave before the time to say it is over.
            let mut progress = state.transmit(now, ways, BURSTS_PER_TURN);
            if state.handle_timeouts(now) && progress != Progress::More {
                progress = state.transmit(now, ways, BURSTS_PER_TURN);
            }
            state.dispatch(now, &self.news);
            state.collect_endpoint_events();
            let events = std::mem::take(&mut state.endpoint_events);
            let (drained, due) = (state.quic.is_drained(), state.next_timeout());
            state.armed = due;
            drop(state);
            let answers = self.endpoint.handle_events(self.handle, events);
            if drained {
                return Poll::Ready(Turn::Drained);
            }
            if !answers.is_empty() {
                let mut state = self.lock();
                answers.into_iter().for_each(|event| state.quic.handle_event(event));
                continue;
            }
            match progress {
                Progress::SocketFull(destination) => {
                    return Poll::Ready(Turn::SocketFull(destination));
                }
                Progress::More => {
                    context.waker().wake_by_ref();
                    return Poll::Pending;
                }
                Progress::Idle => {}
            }
            let Some(due) = due else { return Poll::Pending };
            timer.as_mut().reset(due.into());
            if timer.as_mut().poll(context).is_pending() {
                return Poll::Pending;
            }
        }
    }
}

/// Datagrams that wait for the session; older ones give way.
const DATAGRAMS_MAX: usize = 64;
/// Bursts sent before other connections get their turn: by the driver, and by the endpoint's
/// receiver, which has packets of all connections waiting.
const BURSTS_PER_TURN: usize = 16;
const BURSTS_ON_ARRIVAL: usize = 2;
/// By a writer, which goes on to write.
const BURSTS_ON_WRITE: usize = 1;
/// Less than this waits for company before it is sent: a request, its answer, a few of them.
const GATHER_BYTES_MAX: u64 = 16 << 10;

/// Drives a connection, and takes it off the endpoint's list when it ends, also with its runtime.
struct Task(Arc<Shared>);

impl Task {
    fn spawn(self, runtime: &runtime::Handle) {
        runtime.spawn(async move {
            if let Some(next) = self.0.drive().await {
                self.spawn(&next);
            }
        });
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        let tunnel = self.0.lock().tunnel.take();
        if let Some(tunnel) = tunnel {
            self.0.endpoint.ways.undivert(tunnel.peer(), &tunnel);
        }
        self.0.endpoint.forget(&self.0);
    }
}

/// Why a turn of the driver ended.
enum Turn {
    Drained,
    Move(runtime::Handle),
    /// Others may have something to add.
    Gather,
    SocketFull(SocketAddr),
}

impl State {
    pub(super) fn new(
        now: Instant,
        quic: quinn_proto::Connection,
        dialler: Option<Dialler>,
    ) -> Self {
        Self {
            path: Path::of(&quic),
            remote: quic.remote_address(),
            fallback: dialler.map(|dialler| (dialler.fallback(), dialler)),
            tunnel: None,
            silence: Silence::default(),
            lull: Lull::default(),
            probing: false,
            quic,
            epoch: now,
            ass: Ass::new(Policy::default(), Duration::ZERO),
            policy: Policy::default(),
            outgoing: Outgoing::default(),
            unsent: Unsent::default(),
            goodput: Goodput::new(now),
            forecast: Forecast::new(),
            hedge: Hedge::new(Duration::ZERO),
            copies_queued: false,
            datagrams: VecDeque::new(),
            clock: clock::Teller::default(),
            burst: Vec::new(),
            refused: None,
            inbound: Inbound::new(0),
            settling: HashMap::new(),
            driver: None,
            moving_to: None,
            gathering: false,
            armed: None,
            endpoint_events: Vec::new(),
            connected: false,
            is_superseded: false,
            error: None,
        }
    }

    /// Opens a stream, if the peer allows one more.
    pub(super) fn open(&mut self, dir: Dir, class: Class) -> Option<StreamId> {
        let id = self.quic.streams().open(dir)?;
        // Fails only on streams of the peer's. What is more urgent goes first among the bytes that QUIC
        // holds, above all when they have to be sent again.
        let _ = self.quic.send_stream(id).set_priority(-(class as i32));
        self.outgoing.open(id, class);
        Some(id)
    }

    /// See [`Connection::set_rate_max`].
    pub(super) fn set_rate_max(&mut self, now: Instant, rate: Option<Bitrate>) {
        self.policy.site_cap = rate;
        self.ass.handle_policy(self.since(now), self.policy.clone());
    }

    /// Queues what a stream's writer has, unless too much waits already.
    pub(super) fn offer(
        &mut self,
        now: Instant,
        id: StreamId,
        chunk: &Bytes,
        due: Option<Instant>,
        writer: &Waker,
    ) -> Offer {
        let offer = self.outgoing.offer(id, chunk, writer);
        if offer == Offer::Taken
            && let Some(class) = self.outgoing.class(id)
        {
            let due = due.map(|due| self.since(due));
            self.ass.handle_queued(self.since(now), class, chunk.len() as u64, due);
            // Others of the class may be stopped by flow control; this one is not, or sending finds
            // out.
            self.ass.handle_unblocked(class);
        }
        offer
    }

    /// Ends a stream after what waits on it.
    pub(super) fn finish(&mut self, id: StreamId) {
        self.outgoing.finish(&mut self.quic, id);
    }

    /// Tells those who wait what QUIC has to say.
    pub(super) fn dispatch(&mut self, now: Instant, news: &News) {
        while let Some(event) = self.quic.poll() {
            match event {
                Event::Connected => {
                    self.connected = true;
                    news.connected.notify_waiters();
                }
                Event::ConnectionLost { reason } => {
                    self.end(reason);
                    news.announce_end();
                }
                Event::Stream(event) => self.dispatch_stream(event, news),
                Event::DatagramReceived => news.datagram.notify_waiters(),
                Event::HandshakeDataReady | Event::DatagramsUnblocked => {}
            }
        }
        self.follow_path(now);
    }

    /// Packets of the peer's have come `way`.
    pub(super) fn handle_heard(&mut self, way: Way) {
        self.silence.handle_heard();
        if let Some((fallback, _)) = &mut self.fallback {
            fallback.handle_heard(way);
        }
    }

    /// Takes in a packet. Of the datagrams in it, the peer's clock is for ACP, all else for the session.
    pub(super) fn handle_event(&mut self, event: quinn_proto::ConnectionEvent) {
        self.quic.handle_event(event);
        while let Some(datagram) = self.quic.datagrams().recv() {
            if let Some(clock) = clock::parse(&datagram) {
                self.path.handle_clock(clock);
                continue;
            }
            if self.datagrams.len() == DATAGRAMS_MAX {
                self.datagrams.pop_front();
            }
            self.datagrams.push_back(datagram);
        }
    }

    fn dispatch_stream(&mut self, event: StreamEvent, news: &News) {
        match event {
            StreamEvent::Opened { dir } => news.opened[dir as usize].notify_waiters(),
            StreamEvent::Available { dir } => news.room[dir as usize].notify_waiters(),
            StreamEvent::Readable { id } => {
                if self.inbound.handle_readable(&mut self.quic, id)
                    && let Some(driver) = &self.driver
                {
                    driver.wake_by_ref();
                }
            }
            StreamEvent::Writable { id } => {
                if let Some(class) = self.outgoing.unblock(id) {
                    self.ass.handle_unblocked(class);
                    if let Some(driver) = &self.driver {
                        driver.wake_by_ref();
                    }
                }
            }
            StreamEvent::Finished { id } => self.settle(id),
            StreamEvent::Stopped { id, error_code } => {
                // It counts as open, and takes another one's place, until the peer hears of an end (RFC
                // 9000, section 3.5).
                let dropped = self.outgoing.reset(&mut self.quic, id, error_code);
                if let Some((class, bytes)) = dropped {
                    self.ass.handle_dropped(class, bytes);
                }
                if let Some(driver) = &self.driver {
                    driver.wake_by_ref();
                }
                self.settle(id);
            }
        }
    }

    pub(super) fn collect_endpoint_events(&mut self) {
        while let Some(event) = self.quic.poll_endpoint_events() {
            self.endpoint_events.push(event);
        }
    }

    /// Whether the driver has to look before the time that it has set itself.
    fn needs_turn(&mut self) -> bool {
        self.collect_endpoint_events();
        let way = self.fallback.as_ref().is_some_and(|(fallback, _)| fallback.has_action());
        if way || !self.endpoint_events.is_empty() || self.quic.is_drained() {
            return true;
        }
        match (self.next_timeout(), self.armed) {
            (Some(due), Some(armed)) => due < armed,
            (Some(_), None) => true,
            (None, _) => false,
        }
    }

    fn stats(&mut self, now: Instant, way: Way) -> SessionStats {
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
        let classes = Class::ALL.map(class);
        let goodput = self.goodput.rate(now);
        let streams = self.outgoing.len();
        let [in_one_second, in_five_seconds] = self.forecast.predictions(since);
        let (bandwidth, delivered_bytes) = (self.path.bandwidth(), self.path.delivered_bytes());
        self.path.look(|acp| SessionStats {
            way,
            rtt: quic.path.rtt,
            rtt_min: acp.min_rtt(),
            mtu_bytes: quic.path.current_mtu,
            sent_bytes: quic.udp_tx.bytes,
            delivered_bytes,
            received_bytes: quic.udp_rx.bytes,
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

    fn settle(&mut self, id: StreamId) {
        if let Some(settling) = self.settling.remove(&id) {
            settling.notify_waiters();
        }
    }

    fn end(&mut self, reason: ConnectionError) {
        self.error.get_or_insert(reason);
        self.outgoing.close();
        self.inbound.close();
        self.settling.drain().for_each(|(_, settling)| settling.notify_waiters());
    }

    pub(super) fn error(&self) -> Option<&ConnectionError> {
        self.error.as_ref()
    }

    /// See [`Inbound::read`].
    pub(super) fn read(
        &mut self,
        id: StreamId,
        taken: &mut VecDeque<Bytes>,
        reader: &Waker,
    ) -> (Read, bool) {
        self.inbound.read(&mut self.quic, id, taken, reader)
    }

    /// Told when a stream that this side writes has ended.
    pub(super) fn settling(&mut self, id: StreamId) -> Arc<Notify> {
        Arc::clone(self.settling.entry(id).or_default())
    }
}

impl std::fmt::Debug for State {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("State").field("error", &self.error).finish_non_exhaustive()
    }
}
