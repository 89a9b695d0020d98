//! Whether a dialled session travels over UDP or through TCP.
//!
//! Where UDP is blocked it goes through a tunnel, TCP and TLS, which such networks let pass:
//!
//! ```text
//!            silence             tunnel opened
//!   Direct ----------> Opening ----------------> Tunnelled --- now and then: a probe over UDP
//!     ^                  ^  failed, waits            |
//!     |                  +-- silence ----------------+
//!     +--------------------- heard over UDP ---------+
//! ```
//!
//! Bulk for a peer close by is limited by the processor, not by the link. Through plain TCP, an express, packets may
//! be larger than the link's own, and the kernel cuts them: that takes half the processor time.
//!
//! ```text
//!              near                opened
//!   Direct ----------> Hastening ----------> Express
//!     ^                    |  failed            |  silence, or closed
//!     +--------------------+--------------------+
//! ```
//!
//! The QUIC connection is the same all along; only the way of its packets changes, which its peer
//! takes for a change of address. So nothing is lost or repeated when the way changes. Silence is
//! what follows a packet that wants an answer and gets none.

use std::time::Duration;

/// Silence of a fresh dial before a tunnel is tried: three times QUIC's first timeout, and early
/// enough for a dial of four seconds to succeed.
const DIAL_SILENCE: Duration = Duration::from_millis(1_000);
/// Silence of a session that had been heard, or went into a tunnel. Shorter than its idle timeout by enough to open a
/// tunnel, longer than a passing outage of a radio.
const SESSION_SILENCE: Duration = Duration::from_millis(3_500);
/// Between tries to open a tunnel.
const RETRY_AFTER: Duration = Duration::from_secs(3);
/// Round trip to a peer close by: in the same building.
const NEAR: Duration = Duration::from_millis(2);
/// Between probes: frequent at first, seldom where UDP is blocked for good.
const PROBE_FIRST: Duration = Duration::from_secs(2);
const PROBE_MAX: Duration = Duration::from_secs(60);

/// The way of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    Udp,
    Tunnel,
}

/// What the shell has to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Open a tunnel; answer with `handle_opened` or `handle_closed`.
    OpenTunnel,
    /// Open an express; answer in the same way. UDP carries on meanwhile.
    OpenExpress,
    /// Send one packet over UDP.
    Probe,
    /// Send over UDP, and close what was opened.
    GoDirect,
}

/// Where a session's packets travel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    Direct,
    Opening,
    /// The tunnel could not be opened, or broke.
    Waiting {
        until: Duration,
    },
    Tunnelled {
        probe_at: Duration,
        interval: Duration,
    },
    Hastening,
    Express,
}

/// The choice for one session.
#[derive(Debug, Clone)]
pub struct Fallback {
    state: State,
    /// When the first packet left that wanted an answer, since the last one that came.
    asked: Option<Duration>,
    heard: bool,
    /// An express would be of use, and was not tried yet.
    may_hasten: bool,
    action: Option<Action>,
}

impl Default for Fallback {
    fn default() -> Self {
        Self { state: State::Direct, asked: None, heard: false, may_hasten: false, action: None }
    }
}

impl Fallback {
    /// For a session of its own that carries bulk.
    pub fn for_bulk() -> Self {
        Self { may_hasten: true, ..Self::default() }
    }

    /// Whether [`Self::handle_rtt`] can still lead to anything.
    pub fn wants_rtt(&self) -> bool {
        self.may_hasten
    }

    /// A round trip takes so long.
    pub fn handle_rtt(&mut self, rtt: Duration) {
        if self.may_hasten && self.heard && self.state == State::Direct && rtt < NEAR {
            self.may_hasten = false;
            self.state = State::Hastening;
            self.action = Some(Action::OpenExpress);
        }
    }

    /// A packet that wants an answer has left.
    pub fn handle_asked(&mut self, now: Duration) {
        self.asked.get_or_insert(now);
    }

    /// A packet came from the peer.
    pub fn handle_heard(&mut self, way: Way) {
        self.heard = true;
        // A peer that has not seen an express work goes back to UDP, and what it sends there says nothing of what an
        // express carries.
        if self.state != State::Express || way == Way::Tunnel {
            self.asked = None;
        }
        let seeks_udp = match self.state {
            State::Direct | State::Hastening | State::Express => false,
            State::Opening | State::Waiting { .. } => true,
            // Only the answer to a probe says that UDP works both ways: the peer may still send to the old address.
            State::Tunnelled { interval, .. } => interval != PROBE_FIRST,
        };
        if way == Way::Udp && seeks_udp {
            self.state = State::Direct;
            self.action = Some(Action::GoDirect);
        }
    }

    /// The tunnel or the express is there.
    pub fn handle_opened(&mut self, now: Duration) {
        self.state = match self.state {
            State::Opening => {
                State::Tunnelled { probe_at: now + PROBE_FIRST, interval: PROBE_FIRST }
            }
            State::Hastening => State::Express,
            _ => return,
        };
        self.asked = None;
    }

    /// The tunnel or the express could not be opened, or broke.
    pub fn handle_closed(&mut self, now: Duration) {
        self.state = match self.state {
            State::Opening | State::Tunnelled { .. } => State::Waiting { until: now + RETRY_AFTER },
            State::Hastening | State::Express => State::Direct,
            state => state,
        };
    }

    /// Something may have come due.
    pub fn handle_timeout(&mut self, now: Duration) {
        match self.state {
            // Networks forget TCP connections as well.
            State::Direct | State::Tunnelled { .. }
                if self.silent_at().is_some_and(|at| at <= now) =>
            {
                self.open();
            }
            State::Express if self.silent_at().is_some_and(|at| at <= now) => {
                self.state = State::Direct;
                self.asked = None;
                self.action = Some(Action::GoDirect);
            }
            State::Waiting { until } if until <= now => {
                if self.asked.is_some() {
                    self.open();
                } else {
                    self.state = State::Direct;
                }
            }
            State::Tunnelled { probe_at, interval } if probe_at <= now => {
                let interval = (interval * 2).min(PROBE_MAX);
                self.state = State::Tunnelled { probe_at: now + interval, interval };
                self.action = Some(Action::Probe);
            }
            _ => {}
        }
    }

    /// What to do now; each action is handed out once.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.action.take()
    }

    /// Whether [`Self::poll_action`] has something.
    pub fn has_action(&self) -> bool {
        self.action.is_some()
    }

    /// When to call [`Self::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Duration> {
        match self.state {
            State::Direct | State::Express => self.silent_at(),
            State::Opening | State::Hastening => None,
            State::Waiting { until } => Some(until),
            State::Tunnelled { probe_at, .. } => {
                self.silent_at().into_iter().chain([probe_at]).min()
            }
        }
    }

    pub fn state(&self) -> State {
        self.state
    }

    fn silent_at(&self) -> Option<Duration> {
        let is_fresh = !self.heard && self.state == State::Direct;
        let patience = if is_fresh { DIAL_SILENCE } else { SESSION_SILENCE };
        self.asked.map(|asked| asked + patience)
    }

    fn open(&mut self) {
        self.state = State::Opening;
        self.action = Some(Action::OpenTunnel);
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use super::*;

    const NOW: Duration = Duration::from_secs(100);

    type Event = (&'static str, fn(&mut Fallback));

    const EVENTS: [Event; 7] = [
        ("near", |fallback| fallback.handle_rtt(NEAR / 2)),
        ("heard over UDP", |fallback| fallback.handle_heard(Way::Udp)),
        ("heard through the tunnel", |fallback| fallback.handle_heard(Way::Tunnel)),
        ("opened", |fallback| fallback.handle_opened(NOW)),
        ("closed", |fallback| fallback.handle_closed(NOW)),
        ("timeout, unanswered", |fallback| {
            fallback.handle_asked(NOW - Duration::from_secs(4));
            fallback.handle_timeout(NOW);
        }),
        ("timeout", |fallback| fallback.handle_timeout(NOW)),
    ];

    const STATES: [State; 7] = [
        State::Direct,
        State::Opening,
        State::Waiting { until: NOW },
        State::Tunnelled { probe_at: NOW, interval: PROBE_FIRST },
        State::Tunnelled { probe_at: NOW, interval: PROBE_MAX },
        State::Hastening,
        State::Express,
    ];

    #[test]
    fn transitions_are_as_printed() {
        let mut table = String::new();
        for state in STATES {
            for (name, event) in EVENTS {
                let mut fallback = Fallback { state, heard: true, ..Fallback::for_bulk() };
                event(&mut fallback);
                let action = fallback.poll_action().map_or(String::new(), |a| format!(" + {a:?}"));
                writeln!(table, "{state:?} --{name}--> {:?}{action}", fallback.state()).unwrap();
            }
        }
        insta::assert_snapshot!(table);
    }

    #[test]
    fn a_dial_loses_patience_before_a_session_does() {
        let silent_after = |heard: bool| {
            let mut fallback = Fallback { heard, ..Fallback::default() };
            fallback.handle_asked(NOW);
            fallback.handle_asked(NOW + Duration::from_secs(1));
            fallback.poll_timeout().unwrap() - NOW
        };
        assert_eq!(silent_after(false), DIAL_SILENCE);
        assert_eq!(silent_after(true), SESSION_SILENCE);
    }

    #[test]
    fn an_idle_session_is_not_silent() {
        let mut fallback = Fallback::default();
        fallback.handle_asked(NOW);
        fallback.handle_heard(Way::Udp);
        assert_eq!(fallback.poll_timeout(), None);
        fallback.handle_timeout(NOW + Duration::from_secs(3_600));
        assert_eq!(fallback.poll_action(), None);
    }

    #[test]
    fn an_express_is_for_bulk_close_by_and_tried_once() {
        let hastens = |mut fallback: Fallback, rtt| {
            fallback.handle_heard(Way::Udp);
            fallback.handle_rtt(rtt);
            (fallback.state() == State::Hastening).then_some(fallback)
        };
        assert!(hastens(Fallback::default(), NEAR / 2).is_none());
        assert!(hastens(Fallback::for_bulk(), NEAR).is_none());
        let mut fallback = hastens(Fallback::for_bulk(), NEAR / 2).unwrap();
        fallback.handle_closed(NOW);
        assert!(hastens(fallback, NEAR / 2).is_none());
    }

    #[test]
    fn an_express_that_carries_nothing_is_left_although_the_peer_is_heard_over_udp() {
        let mut fallback = Fallback { state: State::Hastening, ..Fallback::default() };
        fallback.handle_opened(NOW);
        fallback.handle_asked(NOW);
        fallback.handle_heard(Way::Udp);
        fallback.handle_timeout(NOW + SESSION_SILENCE);
        assert_eq!(
            (fallback.state(), fallback.poll_action()),
            (State::Direct, Some(Action::GoDirect))
        );
    }

    #[test]
    fn probes_become_rare() {
        let mut fallback = Fallback { state: State::Opening, ..Fallback::default() };
        fallback.handle_opened(NOW);
        let mut waits = Vec::new();
        let mut now = NOW;
        for _ in 0..7 {
            let at = fallback.poll_timeout().unwrap();
            waits.push((at - now).as_secs());
            now = at;
            fallback.handle_timeout(now);
            assert_eq!(fallback.poll_action(), Some(Action::Probe));
        }
        assert_eq!(waits, [2, 4, 8, 16, 32, 60, 60]);
    }
}
