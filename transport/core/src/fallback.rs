//! Selects UDP or TCP as the transport of an outgoing session.
//!
//! If UDP is blocked, QUIC packets are tunnelled through TLS over TCP:
//!
//! ```text
//!            timeout             tunnel opened
//!   Direct ----------> Opening ----------------> Tunnelled --- periodic UDP probe
//!     ^                  ^  retry on failure         |
//!     |                  +-- timeout ----------------+
//!     +------------------- UDP packet received ------+
//! ```
//!
//! Bulk transfers to a nearby peer are CPU-bound. They use the *TCP fast path*: QUIC packets larger
//! than the MTU over plain TCP, segmented by the kernel, which halves the CPU time.
//!
//! ```text
//!            low RTT                    opened
//!   Direct ----------> OpeningFastPath --------> FastPath
//!     ^                    |  failed                |  timeout or closed
//!     +--------------------+------------------------+
//! ```
//!
//! The QUIC connection survives each switch, which the peer sees as connection migration, so no
//! data is lost or duplicated. A timeout means that an ack-eliciting packet got no response.

use std::time::Duration;

/// How long a new connection waits for a response over UDP before it tries TCP. This is three times
/// QUIC's first timeout, and still allows connecting within four seconds.
const CONNECT_RESPONSE_TIMEOUT: Duration = Duration::from_millis(1_000);
/// How long an established or tunnelled session waits for a response before it opens a new TCP
/// tunnel. This is longer than a brief wireless outage, but well below QUIC's idle timeout.
const SESSION_RESPONSE_TIMEOUT: Duration = Duration::from_millis(3_500);
/// The same for a low-priority session. If a large fleet opened tunnels whenever a member is slow,
/// their TLS handshakes would overload it.
const LOW_PRIORITY_RESPONSE_TIMEOUT: Duration = Duration::from_secs(12);
/// Delay between attempts to open a tunnel.
const RETRY_AFTER: Duration = Duration::from_secs(3);
/// Below this RTT, bulk transfers switch from UDP to plain TCP to save CPU time.
const FAST_PATH_RTT_MAX: Duration = Duration::from_millis(2);
/// Initial interval between UDP probes. It doubles up to [`PROBE_MAX`] while UDP stays blocked.
const PROBE_FIRST: Duration = Duration::from_secs(2);
const PROBE_MAX: Duration = Duration::from_secs(60);

/// Transport that carried a QUIC packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketTransport {
    Udp,
    Tunnel,
}

/// Network operation that [`Fallback`] asks its caller to perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FallbackAction {
    /// Open a TLS connection over TCP to carry the QUIC packets, because UDP appears to be blocked.
    /// Report the result with `handle_opened` or `handle_closed`.
    OpenTunnel,
    /// Open a plain TCP connection for the fast path and report the result with `handle_opened` or
    /// `handle_closed`. UDP stays in use meanwhile.
    OpenFastPath,
    /// Send one probe packet over UDP to test whether UDP is still blocked.
    Probe,
    /// Switch to UDP and close the TCP connection.
    GoDirect,
}

/// Whether a session currently uses UDP, uses a TCP tunnel, or is trying to open a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FallbackState {
    Direct,
    Opening,
    /// Waiting to retry after the tunnel failed to open or was closed.
    Waiting {
        until: Duration,
    },
    Tunnelled {
        probe_at: Duration,
        interval: Duration,
    },
    OpeningFastPath,
    FastPath,
}

/// State machine that switches one session between UDP and TCP.
#[derive(Debug, Clone)]
pub struct Fallback {
    state: FallbackState,
    /// Send time of the first ack-eliciting packet since the last received packet.
    unacked_since: Option<Duration>,
    has_received: bool,
    session_timeout: Duration,
    /// Whether the session may still switch from UDP to plain TCP to save CPU time. Only sessions
    /// for bulk transfers do so, and they try only once.
    may_open_fast_path: bool,
    /// Whether the peer has an address to which UDP packets can be sent.
    has_udp: bool,
    action: Option<FallbackAction>,
}

impl Default for Fallback {
    fn default() -> Self {
        Self {
            state: FallbackState::Direct,
            unacked_since: None,
            has_received: false,
            session_timeout: SESSION_RESPONSE_TIMEOUT,
            may_open_fast_path: false,
            has_udp: true,
            action: None,
        }
    }
}

impl Fallback {
    /// Creates the UDP/TCP selector for a session dedicated to bulk transfers. Such a session may
    /// switch to plain TCP to save CPU time if the RTT is low.
    pub fn for_bulk() -> Self {
        Self { may_open_fast_path: true, ..Self::default() }
    }

    /// Creates the selector for a session that waits longer for a slow peer before it tries TCP.
    pub fn for_low_priority() -> Self {
        Self { session_timeout: LOW_PRIORITY_RESPONSE_TIMEOUT, ..Self::default() }
    }

    /// Makes a new session begin in a tunnel. It changes to UDP only if the peer `has_udp`.
    #[must_use]
    pub fn starting_in_tunnel(mut self, has_udp: bool) -> Self {
        (self.has_udp, self.may_open_fast_path) = (has_udp, false);
        self.open();
        self
    }

    /// Makes a low-priority session as quick to try TCP as any other.
    pub fn raise_priority(&mut self) {
        self.session_timeout = SESSION_RESPONSE_TIMEOUT;
    }

    /// Returns whether the caller should keep calling [`Self::handle_rtt`]. The RTT decides whether
    /// a bulk transfer switches from UDP to plain TCP to save CPU time.
    pub fn wants_rtt(&self) -> bool {
        self.may_open_fast_path
    }

    /// Processes an RTT sample. If the session is for bulk transfers and the RTT is below 2 ms,
    /// asks the caller to open a plain TCP connection. Sending the QUIC packets over TCP takes less
    /// CPU time than over UDP.
    pub fn handle_rtt(&mut self, rtt: Duration) {
        if self.may_open_fast_path
            && self.has_received
            && self.state == FallbackState::Direct
            && rtt < FAST_PATH_RTT_MAX
        {
            self.may_open_fast_path = false;
            self.state = FallbackState::OpeningFastPath;
            self.action = Some(FallbackAction::OpenFastPath);
        }
    }

    /// Records that an ack-eliciting packet was sent.
    pub fn handle_ack_eliciting_sent(&mut self, now: Duration) {
        self.unacked_since.get_or_insert(now);
    }

    /// Records a packet received from the peer.
    pub fn handle_received(&mut self, transport: PacketTransport) {
        self.has_received = true;
        // A received packet normally stops the timer that detects an unresponsive peer. While the
        // session uses plain TCP, a UDP packet must not stop it. The peer may be using UDP because
        // the TCP connection has failed.
        if self.state != FallbackState::FastPath || transport == PacketTransport::Tunnel {
            self.unacked_since = None;
        }
        let seeks_udp = match self.state {
            FallbackState::Direct | FallbackState::OpeningFastPath | FallbackState::FastPath => {
                false
            }
            FallbackState::Opening | FallbackState::Waiting { .. } => true,
            // While the session uses the TCP tunnel, ignore UDP packets until this side has sent
            // its first UDP probe. The peer may have sent such packets before it switched to the
            // tunnel. They do not prove that UDP works in both directions.
            FallbackState::Tunnelled { interval, .. } => interval != PROBE_FIRST,
        };
        if transport == PacketTransport::Udp && seeks_udp {
            self.state = FallbackState::Direct;
            self.action = Some(FallbackAction::GoDirect);
        }
    }

    /// Records that the requested TCP connection (TLS tunnel or plain TCP) is open and can carry
    /// QUIC packets.
    pub fn handle_opened(&mut self, now: Duration) {
        self.state = match self.state {
            FallbackState::Opening => {
                FallbackState::Tunnelled { probe_at: now + PROBE_FIRST, interval: PROBE_FIRST }
            }
            FallbackState::OpeningFastPath => FallbackState::FastPath,
            _ => return,
        };
        self.unacked_since = None;
    }

    /// Records that the session's TCP connection failed to open or was closed.
    pub fn handle_closed(&mut self, now: Duration) {
        self.state = match self.state {
            FallbackState::Opening | FallbackState::Tunnelled { .. } => {
                FallbackState::Waiting { until: now + RETRY_AFTER }
            }
            FallbackState::OpeningFastPath | FallbackState::FastPath => FallbackState::Direct,
            state => state,
        };
    }

    /// Records that the session has moved to another uplink, to which no TCP connection can follow.
    pub fn handle_new_uplink(&mut self) {
        self.unacked_since = None;
        if matches!(self.state, FallbackState::Tunnelled { .. } | FallbackState::Waiting { .. }) {
            self.open();
        }
    }

    /// Processes expired timers.
    pub fn handle_timeout(&mut self, now: Duration) {
        match self.state {
            // Open a new TCP tunnel if the peer stops responding. Do so even if a tunnel exists,
            // because a middlebox may have silently dropped it.
            FallbackState::Direct | FallbackState::Tunnelled { .. }
                if self.response_deadline().is_some_and(|at| at <= now) =>
            {
                self.open();
            }
            FallbackState::FastPath if self.response_deadline().is_some_and(|at| at <= now) => {
                self.state = FallbackState::Direct;
                self.unacked_since = None;
                self.action = Some(FallbackAction::GoDirect);
            }
            FallbackState::Waiting { until } if until <= now => {
                if self.unacked_since.is_some() || !self.has_udp {
                    self.open();
                } else {
                    self.state = FallbackState::Direct;
                }
            }
            FallbackState::Tunnelled { probe_at, interval } if probe_at <= now => {
                let interval = (interval * 2).min(PROBE_MAX);
                self.state = FallbackState::Tunnelled { probe_at: now + interval, interval };
                self.action = self.has_udp.then_some(FallbackAction::Probe);
            }
            _ => {}
        }
    }

    /// Takes the [`FallbackAction`] that the driver must perform next, if any.
    pub fn poll_action(&mut self) -> Option<FallbackAction> {
        self.action.take()
    }

    /// Returns whether a [`FallbackAction`] is waiting for the driver.
    pub fn has_action(&self) -> bool {
        self.action.is_some()
    }

    /// Returns the time at which to call [`Self::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Duration> {
        match self.state {
            FallbackState::Direct | FallbackState::FastPath => self.response_deadline(),
            FallbackState::Opening | FallbackState::OpeningFastPath => None,
            FallbackState::Waiting { until } => Some(until),
            FallbackState::Tunnelled { probe_at, .. } => {
                self.response_deadline().into_iter().chain([probe_at]).min()
            }
        }
    }

    pub fn state(&self) -> FallbackState {
        self.state
    }

    fn response_deadline(&self) -> Option<Duration> {
        let is_fresh = !self.has_received && self.state == FallbackState::Direct;
        let timeout = if is_fresh { CONNECT_RESPONSE_TIMEOUT } else { self.session_timeout };
        self.unacked_since.map(|unacked_since| unacked_since + timeout)
    }

    fn open(&mut self) {
        self.state = FallbackState::Opening;
        self.action = Some(FallbackAction::OpenTunnel);
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use super::*;

    const NOW: Duration = Duration::from_secs(100);

    type Event = (&'static str, fn(&mut Fallback));

    const EVENTS: [Event; 7] = [
        ("low RTT", |fallback| fallback.handle_rtt(FAST_PATH_RTT_MAX / 2)),
        ("received over UDP", |fallback| fallback.handle_received(PacketTransport::Udp)),
        ("received through the tunnel", |fallback| {
            fallback.handle_received(PacketTransport::Tunnel);
        }),
        ("opened", |fallback| fallback.handle_opened(NOW)),
        ("closed", |fallback| fallback.handle_closed(NOW)),
        ("timeout, no response", |fallback| {
            fallback.handle_ack_eliciting_sent(NOW - Duration::from_secs(4));
            fallback.handle_timeout(NOW);
        }),
        ("timeout", |fallback| fallback.handle_timeout(NOW)),
    ];

    const STATES: [FallbackState; 7] = [
        FallbackState::Direct,
        FallbackState::Opening,
        FallbackState::Waiting { until: NOW },
        FallbackState::Tunnelled { probe_at: NOW, interval: PROBE_FIRST },
        FallbackState::Tunnelled { probe_at: NOW, interval: PROBE_MAX },
        FallbackState::OpeningFastPath,
        FallbackState::FastPath,
    ];

    #[test]
    fn transitions_match_snapshot() {
        let mut table = String::new();
        for state in STATES {
            for (name, event) in EVENTS {
                let mut fallback = Fallback { state, has_received: true, ..Fallback::for_bulk() };
                event(&mut fallback);
                let action = fallback.poll_action().map_or(String::new(), |a| format!(" + {a:?}"));
                writeln!(table, "{state:?} --{name}--> {:?}{action}", fallback.state()).unwrap();
            }
        }
        insta::assert_snapshot!(table);
    }

    #[test]
    fn new_connection_falls_back_sooner_than_established_one() {
        let timeout_for = |has_received: bool| {
            let mut fallback = Fallback { has_received, ..Fallback::default() };
            fallback.handle_ack_eliciting_sent(NOW);
            fallback.handle_ack_eliciting_sent(NOW + Duration::from_secs(1));
            fallback.poll_timeout().unwrap() - NOW
        };
        assert_eq!(timeout_for(false), CONNECT_RESPONSE_TIMEOUT);
        assert_eq!(timeout_for(true), SESSION_RESPONSE_TIMEOUT);
    }

    #[test]
    fn idle_session_does_not_fall_back() {
        let mut fallback = Fallback::default();
        fallback.handle_ack_eliciting_sent(NOW);
        fallback.handle_received(PacketTransport::Udp);
        assert_eq!(fallback.poll_timeout(), None);
        fallback.handle_timeout(NOW + Duration::from_secs(3_600));
        assert_eq!(fallback.poll_action(), None);
    }

    #[test]
    fn fast_path_is_tried_once_for_local_bulk_sessions() {
        let opens_fast_path = |mut fallback: Fallback, rtt| {
            fallback.handle_received(PacketTransport::Udp);
            fallback.handle_rtt(rtt);
            (fallback.state() == FallbackState::OpeningFastPath).then_some(fallback)
        };
        assert!(opens_fast_path(Fallback::default(), FAST_PATH_RTT_MAX / 2).is_none());
        assert!(opens_fast_path(Fallback::for_bulk(), FAST_PATH_RTT_MAX).is_none());
        let mut fallback = opens_fast_path(Fallback::for_bulk(), FAST_PATH_RTT_MAX / 2).unwrap();
        fallback.handle_closed(NOW);
        assert!(opens_fast_path(fallback, FAST_PATH_RTT_MAX / 2).is_none());
    }

    #[test]
    fn unresponsive_fast_path_is_closed_despite_udp_traffic() {
        let mut fallback =
            Fallback { state: FallbackState::OpeningFastPath, ..Fallback::default() };
        fallback.handle_opened(NOW);
        fallback.handle_ack_eliciting_sent(NOW);
        fallback.handle_received(PacketTransport::Udp);
        fallback.handle_timeout(NOW + SESSION_RESPONSE_TIMEOUT);
        assert_eq!(
            (fallback.state(), fallback.poll_action()),
            (FallbackState::Direct, Some(FallbackAction::GoDirect))
        );
    }

    #[test]
    fn udp_probes_back_off() {
        let mut fallback = Fallback { state: FallbackState::Opening, ..Fallback::default() };
        fallback.handle_opened(NOW);
        let mut waits = Vec::new();
        let mut now = NOW;
        for _ in 0..7 {
            let at = fallback.poll_timeout().unwrap();
            waits.push((at - now).as_secs());
            now = at;
            fallback.handle_timeout(now);
            assert_eq!(fallback.poll_action(), Some(FallbackAction::Probe));
        }
        assert_eq!(waits, [2, 4, 8, 16, 32, 60, 60]);
    }
}
