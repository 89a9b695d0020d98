//! Keeps a session open to each member of a changing set, so that a leader change needs no new
//! handshake. A host on a metered uplink keeps only that to the leader, while it works.
//!
//! One task per member runs the reconnect state machine from `novacron-transport-core`.

mod relay;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::types::backoff::Backoff;
use novacron_protocol::wire::agent::{
    HEARTBEAT_INTERVAL_MAX, METERED_HEARTBEAT_INTERVAL, ReconnectWindow,
};
use novacron_protocol::{DialAddress, MemberId};
use novacron_transport_core::link::{LinkAction, LinkPriority, OutageBackoff, ReconnectingLink};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::close::CloseReason;
use crate::driver::DialPurpose;
use crate::endpoint::dial::KEEP_ALIVE;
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
    /// Whether the host's uplink is paid by volume.
    pub is_metered: bool,
}

impl ReconnectPacing {
    /// Returns the number of heartbeat `interval`s from one heartbeat of this host to the next.
    /// The leader waits for at least the reconnection window before it declares a host disconnected.
    pub fn intervals_per_heartbeat(self, interval: Duration) -> u32 {
        let longest = match self.holds_lease {
            _ if self.is_metered => METERED_HEARTBEAT_INTERVAL,
            true => (interval * 3).min(HEARTBEAT_INTERVAL_MAX),
            false => (interval * 3).min(HEARTBEAT_INTERVAL_MAX).max(self.window.duration() / 4),
        };
        (longest.div_duration_f64(interval) as u32).max(1)
    }

    /// Returns the keep-alive interval of a host's session with `member`. On that with the leader,
    /// it is longer than the interval of the heartbeats, which make pings unnecessary.
    fn keep_alive(self, member: MemberId) -> Duration {
        let heartbeats = match self.leader {
            _ if self.is_metered => METERED_HEARTBEAT_INTERVAL,
            None if self.purpose() == DialPurpose::General => return KEEP_ALIVE,
            Some(leader) if leader != member => METERED_HEARTBEAT_INTERVAL,
            _ => HEARTBEAT_INTERVAL_MAX.max(self.window.duration() / 2),
        };
        heartbeats + KEEP_ALIVE_MARGIN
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
    facts_tx: watch::Sender<LinkFacts>,
}

/// What the task of each member needs to know of the others.
#[derive(Debug, Clone, Default)]
struct LinkFacts {
    pacing: ReconnectPacing,
    /// The members with a session.
    up: BTreeSet<MemberId>,
    /// Number of [`AllMembersGuard`]s.
    holders: usize,
}

impl LinkFacts {
    /// Whether the host reaches the leader, and that is not `member`.
    fn is_spare(&self, member: MemberId) -> bool {
        self.pacing.leader.is_some_and(|leader| leader != member && self.up.contains(&leader))
    }
}

/// Makes a metered host connect to all members until it is dropped.
#[derive(Debug)]
pub struct AllMembersGuard(watch::Sender<LinkFacts>);

impl Drop for AllMembersGuard {
    fn drop(&mut self) {
        self.0.send_modify(|facts| facts.holders -= 1);
    }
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
/// Time by which a heartbeat may be late without causing a ping.
const KEEP_ALIVE_MARGIN: Duration = Duration::from_millis(1_500);
/// Time for which [`Links::reach_followers`] waits for the sessions, and keeps them.
const FOLLOWERS_TIMEOUT: Duration = Duration::from_secs(5);
const FOLLOWERS_KEPT_FOR: Duration = Duration::from_secs(600);
/// Interval at which a metered host checks whether a session that it no longer needs has become idle.
const DRAIN_POLL: Duration = Duration::from_secs(1);
/// Capacity of the [`LinkEvent`] queue. The per-member connection tasks wait while it is full.
const EVENTS_MAX: usize = 64;

impl Links {
    /// Creates a [`Links`] with no members, and the receiver for its events. The caller must keep
    /// reading the events, because the connection tasks block while the event queue is full.
    pub fn new(endpoint: Endpoint) -> (Self, mpsc::Receiver<LinkEvent>) {
        let (events_tx, events_rx) = mpsc::channel(EVENTS_MAX);
        let (came_up_tx, _) = watch::channel(());
        let (links, facts_tx) = Default::default();
        (Self { endpoint, events_tx, links, came_up_tx, facts_tx }, events_rx)
    }

    /// Updates the facts that pace reconnection. Cheap if they have not changed.
    pub fn set_pacing(&self, pacing: ReconnectPacing) {
        self.facts_tx
            .send_if_modified(|facts| std::mem::replace(&mut facts.pacing, pacing) != pacing);
    }

    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    pub fn is_metered(&self) -> bool {
        self.facts_tx.borrow().pacing.is_metered
    }

    /// Connects to the followers too, if the uplink is metered.
    pub fn connect_all(&self) -> AllMembersGuard {
        self.facts_tx.send_modify(|facts| facts.holders += 1);
        AllMembersGuard(self.facts_tx.clone())
    }

    /// Makes a metered host connect to the followers for a while, because the leader has failed a request
    /// that they may serve. Returns whether the request is worth repeating.
    pub async fn reach_followers(&self) -> bool {
        if !self.is_metered() || self.facts_tx.borrow().holders > 0 {
            return false;
        }
        let (guard, members, mut facts_rx) =
            (self.connect_all(), self.members().len(), self.facts_tx.subscribe());
        tokio::spawn(async move {
            sleep(FOLLOWERS_KEPT_FOR).await;
            drop(guard);
        });
        let _ =
            timeout(FOLLOWERS_TIMEOUT, facts_rx.wait_for(|facts| facts.up.len() >= members)).await;
        self.sessions().len() > 1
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
            facts_tx: self.facts_tx.clone(),
            facts_rx: self.facts_tx.subscribe(),
            is_spare: false,
            is_draining: false,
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
    facts_tx: watch::Sender<LinkFacts>,
    facts_rx: watch::Receiver<LinkFacts>,
    /// See [`LinkFacts::is_spare`].
    is_spare: bool,
    /// Whether the session is kept only for its open channels, such as a console.
    is_draining: bool,
}

impl LinkTask {
    /// Keeps a session open to the member, reconnecting as needed, until [`Links`] is dropped.
    async fn run(mut self) {
        self.follow_facts();
        self.follow_wanted();
        loop {
            while let Some(action) = self.link.poll_action() {
                self.act(action).await;
            }
            let session = self.peek();
            let closed = session.as_ref().map(Session::closed);
            let timeout = self.link.poll_timeout().map(|at| sleep_until(self.started + at));
            tokio::select! {
                Ok(()) = self.facts_rx.changed() => self.follow_facts(),
                changed = self.wanted_rx.changed() => match changed {
                    Ok(()) => self.handle_address_change().await,
                    Err(_) => return self.disconnect().await,
                },
                result = or_pending(self.dial.as_mut()) => self.finish_dial(result).await,
                error = or_pending(closed) => self.handle_lost(error).await,
                _ = self.came_up_rx.changed() => self.handle_other_link_up().await,
                () = sleep(DRAIN_POLL), if self.is_draining => self.update_wanted(),
                () = or_pending(timeout) => self.link.handle_timeout(self.started.elapsed()),
            }
        }
    }

    fn peek(&self) -> Option<Session> {
        self.slot.lock().clone()
    }

    fn follow_facts(&mut self) {
        let facts = self.facts_rx.borrow_and_update().clone();
        let (pacing, is_spare) = (facts.pacing, facts.is_spare(self.member));
        self.link.set_pacing(pacing.window.duration(), pacing.priority(self.member));
        if !self.endpoint.is_host() {
            return;
        }
        self.link.set_outage_backoff(match pacing.is_metered {
            _ if is_spare => OutageBackoff::Spare,
            true => OutageBackoff::Metered,
            false => OutageBackoff::Mild,
        });
        let was_spare = std::mem::replace(&mut self.is_spare, is_spare);
        if let Some(session) = self.peek() {
            session.set_keep_alive(pacing.keep_alive(self.member));
            if pacing.holds_lease {
                session.raise_priority(self.endpoint.response_timeout());
            }
            // The member may have restarted since the last, rare keep-alive.
            if was_spare && !is_spare {
                session.ping();
            }
        }
        self.update_wanted();
    }

    fn follow_wanted(&mut self) {
        self.addr.clone_from(&self.wanted_rx.borrow_and_update());
        self.update_wanted();
    }

    fn update_wanted(&mut self) {
        let facts = self.facts_rx.borrow();
        let is_saved = self.is_spare && facts.pacing.is_metered && facts.holders == 0;
        self.is_draining = is_saved && self.peek().is_some_and(|session| session.has_channels());
        match self.addr.is_some() && (!is_saved || self.is_draining) {
            true => self.link.handle_wanted(),
            false => self.link.handle_unwanted(),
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
        let is_paced = !self.facts_rx.borrow().pacing.window.duration().is_zero();
        if !is_paced && self.dial.is_some() && self.dial_started.elapsed() >= STALE_DIAL_AGE {
            self.act(LinkAction::Dial).await;
        }
    }

    async fn act(&mut self, action: LinkAction) {
        match (action, self.addr.clone()) {
            (LinkAction::Dial, Some(addr)) => {
                let endpoint = self.endpoint.clone();
                let (member, last) = (self.member, self.last_reached);
                let purpose = self.facts_rx.borrow().pacing.purpose();
                self.dial_started = Instant::now();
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
                // With another port, it is the address of a proxy or of the web port.
                let is_own = |addr: &SocketAddr| {
                    self.addr.as_ref().is_some_and(|it| it.port() == addr.port())
                };
                self.last_reached =
                    Some(session.remote_addr()).filter(is_own).or(self.last_reached);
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
        let is_up = session.is_some();
        let old = std::mem::replace(&mut *self.slot.lock(), session);
        self.facts_tx.send_if_modified(|facts| match is_up {
            true => facts.up.insert(self.member),
            false => facts.up.remove(&self.member),
        });
        old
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
