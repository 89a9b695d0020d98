//! Reconnect state machine that maintains a session to one control-plane member.
//!
//! ```text
//!          wanted             dialled
//!   Idle ---------> Dialling ---------> Up
//!    ^                 ^  | failed       | lost
//!    |                 |  v              |
//!    +-- unwanted   Waiting <------------+
//!       (from any)     timeout, or another link is up: back to Dialling
//! ```
//!
//! The driver reports events, performs [`ReconnectingLink::poll_action`], and calls
//! [`ReconnectingLink::handle_timeout`] at [`ReconnectingLink::poll_timeout`]. Events that do not
//! apply to the current state result from races, such as a cancelled attempt succeeding, and are
//! ignored.

use std::ops::Range;
use std::time::Duration;

use novacron_protocol::types::backoff::Backoff;

/// Session duration that resets the backoff. Shorter sessions count as failures, which avoids a
/// reconnect loop with a peer that accepts and immediately closes.
pub const STABLE_AFTER: Duration = Duration::from_secs(5);

/// Network operation that [`ReconnectingLink`] asks its caller to perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkAction {
    /// Start connecting, and report the result with `handle_dialled` or `handle_failed`.
    Dial,
    /// Cancel the connection attempt or close the session.
    Disconnect,
}

/// State of the connection to one control-plane member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkPhase {
    Idle,
    Dialling,
    Up { since: Duration },
    Waiting { until: Duration },
}

/// How soon a host needs a session. In a large fleet, the less urgent sessions wait, so that their
/// handshakes do not delay the others. The most urgent priority sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkPriority {
    /// The host has VMs that stop unless its lease is renewed.
    LeaseHolder,
    /// Any other host's session with the member that it last knew as the leader.
    Leader,
    /// Any other host's session with a follower.
    Follower,
}

impl LinkPriority {
    /// Returns the range of the delay before each attempt, given the fleet's reconnection `window`.
    fn delays(self, window: Duration) -> Range<Duration> {
        match self {
            Self::LeaseHolder => Duration::ZERO..window / 16,
            Self::Leader => window / 2..window,
            Self::Follower => window * 2..window * 5,
        }
    }
}

/// How the delay between attempts grows during a long outage, in which each attempt may cost money.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum OutageBackoff {
    /// The delay stays short, as between members.
    #[default]
    Never,
    /// A host's link to the leader.
    Mild,
    /// The same on a metered uplink.
    Metered,
    /// A host's link to a follower, while it reaches the leader.
    Spare,
}

impl OutageBackoff {
    /// Returns the least time from one attempt to the next, once they have failed for `outage`.
    fn delay(self, outage: Duration) -> Duration {
        let (part, max_s) = match self {
            Self::Never => (1, 0),
            Self::Mild => (30, 30),
            Self::Metered => (8, 120),
            Self::Spare => (2, 600),
        };
        (outage / part).min(Duration::from_secs(max_s))
    }
}

/// State machine that connects to one control-plane member, and reconnects with backoff after a
/// failure.
#[derive(Debug, Clone)]
pub struct ReconnectingLink {
    state: LinkPhase,
    backoff: Backoff,
    /// Number of connection attempts since a session last stayed up for [`STABLE_AFTER`].
    /// Determines the backoff delay.
    attempt: u32,
    action: Option<LinkAction>,
    window: Duration,
    priority: LinkPriority,
    /// The time before which pacing allows no attempt.
    paced_until: Option<Duration>,
    outage_backoff: OutageBackoff,
    /// The time of the first failure that `attempt` counts.
    failing_since: Duration,
}

impl ReconnectingLink {
    pub fn new(backoff: Backoff) -> Self {
        Self {
            state: LinkPhase::Idle,
            backoff,
            attempt: 0,
            action: None,
            window: Duration::ZERO,
            priority: LinkPriority::Leader,
            paced_until: None,
            outage_backoff: OutageBackoff::Never,
            failing_since: Duration::ZERO,
        }
    }

    /// Sets how retries slow down during an outage. A shorter backoff ends the current wait.
    pub fn set_outage_backoff(&mut self, backoff: OutageBackoff) {
        if backoff < std::mem::replace(&mut self.outage_backoff, backoff) {
            self.handle_other_link_up();
        }
    }

    /// Sets the fleet's reconnection window and this link's priority, which determine the least
    /// delay of each retry. A waiting link that becomes more urgent dials at once.
    pub fn set_pacing(&mut self, window: Duration, priority: LinkPriority) {
        let is_promoted = priority < self.priority;
        (self.window, self.priority) = (window, priority);
        let is_paced =
            matches!(self.state, LinkPhase::Waiting { .. }) && self.paced_until.is_some();
        if is_promoted && is_paced {
            self.dial();
        }
    }

    /// Starts connecting to the control-plane member. Has no effect if already connected,
    /// connecting or waiting to retry.
    pub fn handle_wanted(&mut self) {
        if self.state == LinkPhase::Idle {
            self.attempt = 0;
            self.dial();
        }
    }

    /// Disconnects and stops retrying.
    pub fn handle_unwanted(&mut self) {
        self.action = match self.state {
            LinkPhase::Dialling | LinkPhase::Up { .. } => Some(LinkAction::Disconnect),
            LinkPhase::Idle | LinkPhase::Waiting { .. } => None,
        };
        self.state = LinkPhase::Idle;
    }

    /// Records that the connection attempt succeeded.
    pub fn handle_dialled(&mut self, now: Duration) {
        if self.state == LinkPhase::Dialling {
            self.state = LinkPhase::Up { since: now };
        }
    }

    /// Records that the connection attempt failed after `elapsed`.
    pub fn handle_failed(&mut self, now: Duration, elapsed: Duration, entropy: u64) {
        if self.state == LinkPhase::Dialling {
            self.wait(now, elapsed, entropy);
        }
    }

    /// Records that the session ended and schedules a reconnect.
    pub fn handle_lost(&mut self, now: Duration, entropy: u64) {
        if let LinkPhase::Up { since } = self.state {
            if now.saturating_sub(since) >= STABLE_AFTER {
                self.attempt = 0;
            }
            self.wait(now, Duration::ZERO, entropy);
        }
    }

    /// Starts a new connection attempt if the reconnect backoff has expired.
    pub fn handle_timeout(&mut self, now: Duration) {
        if let LinkPhase::Waiting { until } = self.state
            && now >= until
        {
            self.dial();
        }
    }

    /// Skips the remaining backoff delay and reconnects now. Call this when a connection to another
    /// control-plane member succeeds, which suggests that the network has recovered.
    pub fn handle_other_link_up(&mut self) {
        if let LinkPhase::Waiting { .. } = self.state {
            match self.paced_until {
                Some(until) => self.state = LinkPhase::Waiting { until },
                None => self.dial(),
            }
        }
    }

    /// Takes the pending request for the driver to connect or disconnect, if any.
    pub fn poll_action(&mut self) -> Option<LinkAction> {
        self.action.take()
    }

    /// Returns the time at which to call [`Self::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Duration> {
        match self.state {
            LinkPhase::Waiting { until } => Some(until),
            LinkPhase::Idle | LinkPhase::Dialling | LinkPhase::Up { .. } => None,
        }
    }

    pub fn state(&self) -> LinkPhase {
        self.state
    }

    fn dial(&mut self) {
        self.state = LinkPhase::Dialling;
        self.action = Some(LinkAction::Dial);
    }

    /// Schedules the next connection attempt after a randomized backoff delay.
    ///
    /// The time spent on the failed attempt (`elapsed`) counts towards the delay, so that slow
    /// failures do not make retries rarer. The wait is still at least a quarter of the delay, so
    /// that agents do not all reconnect at once.
    fn wait(&mut self, now: Duration, elapsed: Duration, entropy: u64) {
        if self.attempt == 0 {
            self.failing_since = now;
        }
        let slowed = self.outage_backoff.delay(now.saturating_sub(self.failing_since));
        let slowed = slowed - crate::jitter(slowed / 4, entropy);
        let delay = self.backoff.delay(self.attempt, entropy).max(slowed);
        let Range { start, end } = self.priority.delays(self.window);
        let paced = start + crate::jitter(end.saturating_sub(start), entropy);
        self.paced_until = (!paced.is_zero()).then_some(now + paced);
        let until = now + delay.saturating_sub(elapsed).max(delay / 4).max(paced);
        self.attempt = self.attempt.saturating_add(1);
        self.state = LinkPhase::Waiting { until };
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use super::*;

    const NOW: Duration = Duration::from_secs(100);

    const WINDOW: Duration = Duration::from_secs(20);

    #[test]
    fn spare_link_retries_rarely_until_it_is_needed() {
        let mut link = ReconnectingLink::new(Backoff::LINK);
        link.set_outage_backoff(OutageBackoff::Spare);
        link.handle_wanted();
        let (mut now, mut attempts) = (Duration::ZERO, 0);
        while now < Duration::from_secs(3_600) {
            link.handle_timeout(now);
            attempts += u32::from(link.poll_action() == Some(LinkAction::Dial));
            link.handle_failed(now, Duration::ZERO, 0);
            now = link.poll_timeout().unwrap();
        }
        assert!((10..30).contains(&attempts), "{attempts}");
        link.set_outage_backoff(OutageBackoff::Mild);
        assert_eq!(link.poll_action(), Some(LinkAction::Dial));
    }

    type Event = (&'static str, fn(&mut ReconnectingLink));

    const EVENTS: [Event; 9] = [
        ("wanted", ReconnectingLink::handle_wanted),
        ("unwanted", ReconnectingLink::handle_unwanted),
        ("dialled", |link| link.handle_dialled(NOW)),
        ("refused", |link| link.handle_failed(NOW, Duration::ZERO, u64::MAX)),
        ("timed out", |link| link.handle_failed(NOW, Duration::from_secs(4), u64::MAX)),
        ("lost", |link| link.handle_lost(NOW, u64::MAX)),
        ("timeout, early", |link| link.handle_timeout(NOW)),
        ("timeout, due", |link| link.handle_timeout(NOW + Duration::from_secs(1))),
        ("other link up", ReconnectingLink::handle_other_link_up),
    ];

    const STATES: [LinkPhase; 4] = [
        LinkPhase::Idle,
        LinkPhase::Dialling,
        LinkPhase::Up { since: NOW },
        LinkPhase::Waiting { until: Duration::from_millis(100_400) },
    ];

    #[test]
    fn pacing_delays_a_retry_even_if_another_link_comes_up() {
        for (entropy, seconds) in [(0, 10), (u64::MAX, 20)] {
            let mut link = ReconnectingLink::new(Backoff::LINK);
            link.set_pacing(WINDOW, LinkPriority::Leader);
            link.handle_wanted();
            assert_eq!(link.poll_action(), Some(LinkAction::Dial));
            link.handle_dialled(Duration::ZERO);
            link.handle_lost(Duration::ZERO, entropy);
            link.handle_other_link_up();
            assert_eq!(link.poll_action(), None);
            assert_eq!(link.poll_timeout(), Some(Duration::from_secs(seconds)));
        }
    }

    #[test]
    fn lease_holders_reconnect_first_and_followers_are_dialled_last() {
        let [holder, leader, follower] =
            [LinkPriority::LeaseHolder, LinkPriority::Leader, LinkPriority::Follower]
                .map(|priority| priority.delays(WINDOW));
        assert!(holder.end < leader.start && leader.end < follower.start);
    }

    #[test]
    fn follower_that_becomes_the_leader_is_dialled_at_once() {
        let mut link = ReconnectingLink::new(Backoff::LINK);
        link.set_pacing(WINDOW, LinkPriority::Follower);
        link.handle_wanted();
        link.poll_action();
        link.handle_failed(NOW, Duration::ZERO, 0);
        link.set_pacing(WINDOW, LinkPriority::Follower);
        assert_eq!(link.poll_action(), None);
        link.set_pacing(WINDOW, LinkPriority::Leader);
        assert_eq!(link.poll_action(), Some(LinkAction::Dial));
    }

    #[test]
    fn transitions_match_snapshot() {
        let mut table = String::new();
        for state in STATES {
            for (name, event) in EVENTS {
                let mut link =
                    ReconnectingLink { state, attempt: 2, ..ReconnectingLink::new(Backoff::LINK) };
                event(&mut link);
                let action = link.poll_action().map_or(String::new(), |a| format!(" + {a:?}"));
                writeln!(table, "{state:?} --{name}--> {:?}{action}", link.state()).unwrap();
            }
        }
        insta::assert_snapshot!(table);
    }

    #[test]
    fn short_sessions_increase_backoff() {
        let mut link = ReconnectingLink::new(Backoff::LINK);
        link.handle_wanted();
        let mut waits = Vec::new();
        let mut now = NOW;
        for _ in 0..5 {
            assert_eq!(link.poll_action(), Some(LinkAction::Dial));
            link.handle_dialled(now);
            link.handle_lost(now, u64::MAX);
            let until = link.poll_timeout().unwrap();
            waits.push((until - now).as_millis());
            now = until;
            link.handle_timeout(now);
        }
        assert_eq!(waits, [100, 200, 400, 800, 1500]);
    }

    #[test]
    fn stable_session_resets_backoff() {
        let mut link = ReconnectingLink::new(Backoff::LINK);
        link.handle_wanted();
        for _ in 0..9 {
            link.handle_failed(NOW, Duration::ZERO, 0);
            link.handle_timeout(NOW + Duration::from_secs(9));
        }
        link.handle_dialled(NOW);
        link.handle_lost(NOW + STABLE_AFTER, u64::MAX);
        let wait = link.poll_timeout().unwrap() - NOW - STABLE_AFTER;
        assert_eq!(wait, Backoff::LINK.first);
    }
}
