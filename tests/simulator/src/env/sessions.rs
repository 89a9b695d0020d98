//! Sessions between agents and members. Messages arrive once and in order, or both sides see the
//! session close.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use novacron_protocol::wire::agent::{FromAgent, ToAgent};

/// Time after which a session closes if a partition blocks its messages, like QUIC's idle timeout.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// Interval at which a session retries delivery during a network partition.
const RESEND_EVERY: Duration = Duration::from_millis(200);

/// Identifies an agent's session with a member as (host index, member index).
pub type SessionKey = (usize, usize);

#[derive(Debug, Default)]
pub struct Sessions {
    live: BTreeMap<SessionKey, Session>,
    opened: u64,
}

/// A simulated connection between an agent and a member. Each reconnect gets a new `number`.
#[derive(Debug)]
pub struct Session {
    pub number: u64,
    pub up: Channel<FromAgent>,
    pub down: Channel<ToAgent>,
}

/// Queue of the messages in flight in one direction between an agent and a member.
#[derive(Debug)]
pub struct Channel<T> {
    waiting: VecDeque<(Duration, T)>,
    blocked_since: Option<Duration>,
}

/// The result of trying to deliver the queued messages between a simulated agent and a member.
#[derive(Debug)]
pub enum Delivery<T> {
    Arrives(Vec<T>),
    /// A network partition blocks the messages. Retry their delivery at the given time.
    Blocked(Duration),
    Broken,
}

impl Sessions {
    pub fn open(&mut self, pair: SessionKey) {
        self.opened += 1;
        let session = Session { number: self.opened, up: Channel::new(), down: Channel::new() };
        self.live.insert(pair, session);
    }

    pub fn close(&mut self, pair: SessionKey) -> bool {
        self.live.remove(&pair).is_some()
    }

    pub fn number(&self, pair: SessionKey) -> Option<u64> {
        self.live.get(&pair).map(|session| session.number)
    }

    pub fn get(&mut self, pair: SessionKey) -> Option<&mut Session> {
        self.live.get_mut(&pair)
    }

    /// Returns the host index and session number of each agent connected to `member`.
    pub fn with_member(&self, member: usize) -> impl Iterator<Item = (usize, u64)> {
        let own = self.live.iter().filter(move |((_, other), _)| *other == member);
        own.map(|((machine, _), session)| (*machine, session.number))
    }
}

impl<T> Channel<T> {
    fn new() -> Self {
        Self { waiting: VecDeque::new(), blocked_since: None }
    }

    /// Queues a message for delivery at time `at`, or later if needed to keep messages in order.
    /// Returns the delivery time.
    pub fn push(&mut self, at: Duration, message: T) -> Duration {
        let at = self.waiting.back().map_or(at, |(last, _)| at.max(*last));
        self.waiting.push_back((at, message));
        at
    }

    /// Delivers the messages that are due, if the link is up.
    pub fn poll(&mut self, now: Duration, is_open: bool) -> Delivery<T> {
        if self.waiting.front().is_none_or(|(at, _)| *at > now) {
            return Delivery::Arrives(Vec::new());
        }
        if !is_open {
            let since = *self.blocked_since.get_or_insert(now);
            let is_over = now - since >= IDLE_MAX;
            return if is_over { Delivery::Broken } else { Delivery::Blocked(now + RESEND_EVERY) };
        }
        self.blocked_since = None;
        let due = self.waiting.iter().take_while(|(at, _)| *at <= now).count();
        Delivery::Arrives(self.waiting.drain(..due).map(|(_, message)| message).collect())
    }
}
