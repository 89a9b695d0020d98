//! Keeps a session open to each member of a changing set, so that a leader change needs no new
//! handshake.
//!
//! One task per member runs the reconnect state machine from `novacron-transport-core`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::types::backoff::Backoff;
use novacron_protocol::wire::agent::{
    HEARTBEAT_INTERVAL_MAX, IDLE_HEARTBEAT_INTERVALS, ReconnectWindow,
};
use novacron_protocol::{DialAddress, MemberId};
use novacron_transport_core::link::{LinkAction, LinkPriority, ReconnectingLink};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

use crate::close::CloseReason;
use crate::driver::DialPurpose;
use crate::driver::config::KEEP_ALIVE_MAX;
use crate::endpoint::{ConnectError, Endpoint};
use crate::session::{Session, SessionError};

/// A change in the link to one member. Each `Up` is followed by one `Down` before that member's
/// next `Up`.
#[derive(Debug)]
pub enum LinkEvent {
    Up(MemberId, Session),
    /// The session to the member ended. It is reopened unless [`Links::set_members`] removed the
    /// member.
    Down(MemberId, SessionError),
    /// A connection attempt failed. The link retries after a backoff.
    Failed(MemberId, ConnectError),
}

/// The facts that decide how soon a host reconnects to each member. By default it does not wait.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReconnectPacing {
    pub window: ReconnectWindow,
    /// Whether the host needs the control plane as its witness, or has a VM that stops without it.
    pub holds_lease: bool,
    /// The leader, if the host knows one. Otherwise every member is dialled as if it led.
    pub leader: Option<MemberId>,
}

impl ReconnectPacing {
    /// Returns the number of heartbeat `interval`s from one heartbeat of this host to the next.
    /// The leader waits for at least the reconnection window before it declares a host disconnected.
    pub fn intervals_per_heartbeat(self, interval: Duration) -> u32 {
        let usual = (interval * IDLE_HEARTBEAT_INTERVALS).min(HEARTBEAT_INTERVAL_MAX);
        let longest = usual.max(self.window.duration() / 4);
        if self.holds_lease { 1 } else { (longest.div_duration_f64(interval) as u32).max(1) }
    }

    fn priority(self, member: MemberId) -> LinkPriority {
        match self.leader {
            _ if self.holds_lease => LinkPriority::LeaseHolder,
            Some(leader) if leader != member => LinkPriority::Follower,
            _ => LinkPriority::Leader,
        }
    }

    fn purpose(self) -> DialPurpose {
        match self.holds_lease || self.window.duration().is_zero() {
            true => DialPurpose::General,
            false => DialPurpose::LowPriority,
        }
    }
}

/// Self-reconnecting sessions, one per member. Dropping it closes them all.
#[derive(Debug)]
pub struct Links {
    endpoint: Endpoint,
    events_tx: mpsc::Sender<LinkEvent>,
    /// Connection task of every member ever passed to [`Self::set_members`]. The tasks of removed
    /// members stay idle.
    links: Mutex<BTreeMap<MemberId, LinkHandle>>,
    /// Signalled whenever a session is established. The network may have just recovered, so the
    /// tasks for disconnected members then retry immediately.
    came_up_tx: watch::Sender<()>,
    pacing_tx: watch::Sender<ReconnectPacing>,
}

#[derive(Debug)]
struct LinkHandle {
    /// The member's address, or `None` if the latest [`Links::set_members`] call omitted the
    /// member.
    wanted_tx: watch::Sender<Option<DialAddress>>,
    session: SessionSlot,
}

/// Shared reference to the current session with one member, or `None` while disconnected.
type SessionSlot = Arc<Mutex<Option<Session>>>;

/// Age at which a pending connection attempt is restarted when the network seems to have recovered.
/// A successful connection to any other control-plane member counts as recovery. Without a restart,
/// exponential backoff could delay the attempt's next packet by seconds.
const STALE_DIAL_AGE: Duration = Duration::from_secs(1);
/// Unanswered pings after which a lease holder replaces a low-priority session.
const UNANSWERED_PINGS_MAX: u32 = 3;
/// Capacity of the [`LinkEvent`] queue. The per-member connection tasks wait while it is full.
const EVENTS_MAX: usize = 64;

impl Links {
    /// Creates a [`Links`] with no members, and the receiver for its events. The caller must keep
    /// reading the events, because the connection tasks block while the event queue is full.
    pub fn new(endpoint: Endpoint) -> (Self, mpsc::Receiver<LinkEvent>) {
        let (events_tx, events_rx) = mpsc::channel(EVENTS_MAX);
        let (came_up_tx, _) = watch::channel(());
        let (links, pacing_tx) = Default::default();
        (Self { endpoint, events_tx, links, came_up_tx, pacing_tx }, events_rx)
    }

    /// Updates the facts that pace reconnection. Cheap if they have not changed.
    pub fn set_pacing(&self, pacing: ReconnectPacing) {
        self.pacing_tx.send_if_modified(|current| std::mem::replace(current, pacing) != pacing);
    }

    /// Replaces the member set: connects to new members, disconnects from removed ones and
    /// reconnects if an address changed.
    pub fn set_members(&self, members: &[(MemberId, DialAddress)]) {
        let mut links = self.links.lock();
        let wanted: BTreeMap<_, _> = members.iter().cloned().collect();
        for (member, handle) in links.iter() {
            let addr = wanted.get(member).cloned();
            handle
                .wanted_tx
                .send_if_modified(|current| std::mem::replace(current, addr.clone()) != addr);
        }
        for (member, addr) in wanted {
            links.entry(member).or_insert_with(|| self.start(member, addr));
        }
    }

    /// The addresses of all members, connected or not.
    pub fn addresses(&self) -> Vec<DialAddress> {
        let links = self.links.lock();
        links.values().filter_map(|handle| handle.wanted_tx.borrow().clone()).collect()
    }

    /// Returns the ids of all current members, whether or not they are connected.
    pub fn members(&self) -> Vec<MemberId> {
        let links = self.links.lock();
        links.iter().filter(|(_, it)| it.wanted_tx.borrow().is_some()).map(|(id, _)| *id).collect()
    }

    /// The member's session, when it is up.
    pub fn session(&self, member: MemberId) -> Option<Session> {
        let links = self.links.lock();
        live(&links.get(&member)?.session)
    }

    /// All sessions that are up, by member.
    pub fn sessions(&self) -> Vec<(MemberId, Session)> {
        let links = self.links.lock();
        let up =
            |(member, handle): (&MemberId, &LinkHandle)| Some((*member, live(&handle.session)?));
        links.iter().filter_map(up).collect()
    }

    fn start(&self, member: MemberId, addr: DialAddress) -> LinkHandle {
        let (wanted_tx, wanted_rx) = watch::channel(Some(addr));
        let session = SessionSlot::default();
        let driver = LinkTask {
            member,
            endpoint: self.endpoint.clone(),
            events_tx: self.events_tx.clone(),
            wanted_rx,
            slot: Arc::clone(&session),
            link: ReconnectingLink::new(Backoff::LINK),
            started: Instant::now(),
            addr: None,
            last_reached: None,
            dial: None,
            dial_started: Instant::now(),
            came_up_tx: self.came_up_tx.clone(),
            came_up_rx: self.came_up_tx.subscribe(),
            pacing_rx: self.pacing_tx.subscribe(),
            purpose: DialPurpose::General,
            unanswered: (0, 0),
        };
        tokio::spawn(driver.run());
        LinkHandle { wanted_tx, session }
    }
}

fn live(slot: &SessionSlot) -> Option<Session> {
    slot.lock().clone().filter(|s| s.ended().is_none())
}

type DialFuture = Pin<Box<dyn Future<Output = Result<Session, ConnectError>> + Send>>;

/// Task that connects to one member and reconnects with backoff.
struct LinkTask {
    member: MemberId,
    endpoint: Endpoint,
    events_tx: mpsc::Sender<LinkEvent>,
    wanted_rx: watch::Receiver<Option<DialAddress>>,
    slot: SessionSlot,
    link: ReconnectingLink,
    started: Instant,
    /// The address of the current connection attempt or session.
    addr: Option<DialAddress>,
    /// The IP address at which the latest session was established.
    last_reached: Option<SocketAddr>,
    dial: Option<DialFuture>,
    dial_started: Instant,
    came_up_tx: watch::Sender<()>,
    came_up_rx: watch::Receiver<()>,
    pacing_rx: watch::Receiver<ReconnectPacing>,
    /// The purpose of the current connection attempt or session.
    purpose: DialPurpose,
    /// The bytes that the session had received at the last ping, and the pings since that changed.
    unanswered: (u64, u32),
}

impl LinkTask {
    /// Keeps a session open to the member, reconnecting as needed, until [`Links`] is dropped.
    async fn run(mut self) {
        self.follow_pacing();
        self.follow_wanted();
        loop {
            while let Some(action) = self.link.poll_action() {
                self.act(action).await;
            }
            let session = self.peek();
            let closed = session.as_ref().map(Session::closed);
            let timeout = self.link.poll_timeout().map(|at| sleep_until(self.started + at));
            // A host that has become a lease holder must notice a member's restart sooner than the
            // rare keep-alives of a low-priority session allow.
            let must_ping =
                self.purpose == DialPurpose::LowPriority && self.pacing_rx.borrow().holds_lease;
            tokio::select! {
                () = sleep(KEEP_ALIVE_MAX), if must_ping => self.ping(),
                Ok(()) = self.pacing_rx.changed() => self.follow_pacing(),
                changed = self.wanted_rx.changed() => match changed {
                    Ok(()) => self.handle_address_change().await,
                    Err(_) => return self.disconnect().await,
                },
                result = or_pending(self.dial.as_mut()) => self.finish_dial(result).await,
                error = or_pending(closed) => self.handle_lost(error).await,
                _ = self.came_up_rx.changed() => self.handle_other_link_up().await,
                () = or_pending(timeout) => self.link.handle_timeout(self.started.elapsed()),
            }
        }
    }

    fn peek(&self) -> Option<Session> {
        self.slot.lock().clone()
    }

    /// Pings the member, or closes the session if a normal idle timeout would have expired.
    fn ping(&mut self) {
        let Some(session) = self.peek() else { return };
        let ((before, pings), received) = (self.unanswered, session.stats().received_bytes);
        self.unanswered = (received, if received == before { pings + 1 } else { 0 });
        if self.unanswered.1 < UNANSWERED_PINGS_MAX {
            session.ping_urgently();
        } else {
            session.close(CloseReason::Finished);
        }
    }

    fn follow_pacing(&mut self) {
        let pacing = *self.pacing_rx.borrow_and_update();
        self.link.set_pacing(pacing.window.duration(), pacing.priority(self.member));
    }

    fn follow_wanted(&mut self) {
        self.addr.clone_from(&self.wanted_rx.borrow_and_update());
        match self.addr {
            Some(_) => self.link.handle_wanted(),
            None => self.link.handle_unwanted(),
        }
    }

    /// Handles a member being added, removed or given a new address.
    async fn handle_address_change(&mut self) {
        if *self.wanted_rx.borrow() != self.addr {
            self.link.handle_unwanted();
            if self.link.poll_action().is_some() {
                self.disconnect().await;
            }
        }
        self.follow_wanted();
    }

    /// Retries connecting early when a session to another member is established, which suggests
    /// that a network outage has ended.
    async fn handle_other_link_up(&mut self) {
        self.link.handle_other_link_up();
        // In a large fleet, a slow attempt suggests a busy member, to whose load a restart adds.
        let is_paced = !self.pacing_rx.borrow().window.duration().is_zero();
        if !is_paced && self.dial.is_some() && self.dial_started.elapsed() >= STALE_DIAL_AGE {
            self.act(LinkAction::Dial).await;
        }
    }

    async fn act(&mut self, action: LinkAction) {
        match (action, self.addr.clone()) {
            (LinkAction::Dial, Some(addr)) => {
                let endpoint = self.endpoint.clone();
                let (member, last) = (self.member, self.last_reached);
                let purpose = self.pacing_rx.borrow().purpose();
                (self.dial_started, self.purpose) = (Instant::now(), purpose);
                self.dial = Some(Box::pin(async move {
                    endpoint.connect_member_for(purpose, member, &addr, last).await
                }));
            }
            (LinkAction::Disconnect, _) | (LinkAction::Dial, None) => self.disconnect().await,
        }
    }

    async fn finish_dial(&mut self, result: Result<Session, ConnectError>) {
        self.dial = None;
        let now = self.started.elapsed();
        match result {
            Ok(session) => {
                self.link.handle_dialled(now);
                self.unanswered = (0, 0);
                self.last_reached = Some(session.remote_addr());
                self.came_up_tx.send_replace(());
                self.came_up_rx.mark_unchanged();
                self.put(Some(session.clone()));
                self.emit(LinkEvent::Up(self.member, session)).await;
            }
            Err(error) => {
                self.link.handle_failed(now, self.dial_started.elapsed(), rand::random());
                tracing::debug!(member = %self.member, "{error}");
                self.emit(LinkEvent::Failed(self.member, error)).await;
            }
        }
    }

    async fn handle_lost(&mut self, error: SessionError) {
        self.put(None);
        self.link.handle_lost(self.started.elapsed(), rand::random());
        self.emit(LinkEvent::Down(self.member, error)).await;
    }

    async fn disconnect(&mut self) {
        self.dial = None;
        if let Some(session) = self.put(None) {
            session.close(CloseReason::Finished);
            let error = session.closed().await;
            self.emit(LinkEvent::Down(self.member, error)).await;
        }
    }

    fn put(&self, session: Option<Session>) -> Option<Session> {
        std::mem::replace(&mut *self.slot.lock(), session)
    }

    /// Reports a connection event to the owner of [`Links`]. The task keeps running if the event
    /// receiver was dropped.
    async fn emit(&mut self, event: LinkEvent) {
        let _ = self.events_tx.send(event).await;
    }
}

/// Awaits `future`, or never completes if there is none.
async fn or_pending<T>(future: Option<impl Future<Output = T>>) -> T {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
