//! Drops and delays an endpoint's packets during a failure drill.
//!
//! A fault exists only in memory and expires on the monotonic clock. Because an isolated node has
//! no sessions, a fault is ended early by a plain UDP datagram that names the drill. That datagram
//! is not authenticated: all it can do is restore normal operation.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use novacron_protocol::ObjectId;
use novacron_protocol::limits::{DRILL_DELAY_MAX, DRILL_DURATION_MAX};
use novacron_protocol::wire::fault::PacketFault;
use parking_lot::{Mutex, MutexGuard};
use quinn_proto::Transmit;
use tokio::sync::Notify;

use crate::notify::wait_for;

/// Time between the request for a fault and its start, in which the response can leave.
pub const FAULT_START_DELAY: Duration = Duration::from_secs(1);
/// Maximum size of the delayed packets. Further ones are dropped, as by a router.
const DELAYED_BYTES_MAX: usize = 16 << 20;

/// An endpoint's current fault, and the packets that it has delayed.
#[derive(Debug, Default)]
pub(crate) struct FaultInjector {
    /// Whether there is a fault. Without one, packets need not take the lock.
    is_set: AtomicBool,
    state: Mutex<InjectorState>,
    queued: Notify,
}

#[derive(Debug, Default)]
struct InjectorState {
    fault: Option<TimedFault>,
    delayed: VecDeque<DelayedBurst>,
    delayed_bytes: usize,
}

#[derive(Debug)]
struct TimedFault {
    fault: PacketFault,
    starts: Instant,
    ends: Instant,
    end_datagram: Vec<u8>,
}

/// Outgoing packets that wait until `due`.
#[derive(Debug)]
pub(super) struct DelayedBurst {
    due: Instant,
    pub(super) transmit: Transmit,
    pub(super) bytes: Vec<u8>,
}

/// The other end of a packet's path.
#[derive(Debug, Clone, Copy)]
pub(super) enum RemoteAddress {
    Endpoint(SocketAddr),
    /// The client of a TCP tunnel, whose port is arbitrary.
    TunnelClient(SocketAddr),
}

/// Returns the datagram that ends the fault of `drill`.
pub(super) fn end_datagram(drill: ObjectId) -> Vec<u8> {
    format!("\0end drill {drill}").into_bytes()
}

impl TimedFault {
    fn affects(&self, now: Instant, remote: RemoteAddress) -> bool {
        let same_ip = |a: SocketAddr, b: SocketAddr| a.ip().to_canonical() == b.ip().to_canonical();
        let is_remote = |exempt: &SocketAddr| match remote {
            RemoteAddress::Endpoint(addr) => same_ip(addr, *exempt) && addr.port() == exempt.port(),
            RemoteAddress::TunnelClient(addr) => same_ip(addr, *exempt),
        };
        now >= self.starts && !self.fault.exempt.iter().any(is_remote)
    }

    fn draw_loss(&self) -> bool {
        rand::random_range(0..100) < self.fault.loss_percent
    }
}

impl FaultInjector {
    /// Replaces the current fault with one that begins at `starts`.
    pub(crate) fn start(&self, starts: Instant, mut fault: PacketFault) {
        fault.delay = fault.delay.min(DRILL_DELAY_MAX);
        let ends = starts + Duration::from(fault.duration.min(DRILL_DURATION_MAX));
        let mut state = self.state.lock();
        let end_datagram = end_datagram(fault.drill);
        state.fault = Some(TimedFault { fault, starts, ends, end_datagram });
        self.is_set.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Relaxed)
    }

    /// Returns whether a fault is in effect.
    pub(crate) fn is_active(&self, now: Instant) -> bool {
        self.is_set() && self.current(now).fault.as_ref().is_some_and(|it| now >= it.starts)
    }

    /// Ends the current fault if `datagram` is its [`end_datagram`].
    pub(crate) fn end_if_named(&self, datagram: &[u8]) {
        if let Some(ended) = self.state.lock().fault.take_if(|it| it.end_datagram == datagram) {
            tracing::warn!(drill = %ended.fault.drill, "fault ended on request");
        }
    }

    /// Returns whether to discard a received packet.
    pub(super) fn drops_incoming(&self, now: Instant, from: RemoteAddress, packet: &[u8]) -> bool {
        self.end_if_named(packet);
        self.current(now).fault.as_ref().is_some_and(|it| it.affects(now, from) && it.draw_loss())
    }

    /// Drops or delays a burst of outgoing packets. Returns `false` if it should be sent now.
    pub(super) fn takes_outgoing(
        &self,
        now: Instant,
        to: RemoteAddress,
        transmit: &Transmit,
        bytes: &[u8],
    ) -> bool {
        let mut state = self.current(now);
        let Some(timed) = state.fault.as_ref().filter(|it| it.affects(now, to)) else {
            return false;
        };
        let delay = Duration::from(timed.fault.delay);
        if timed.draw_loss() {
            return true;
        }
        if delay.is_zero() {
            return false;
        }
        if state.delayed_bytes + transmit.size <= DELAYED_BYTES_MAX {
            let (transmit, bytes) = (Transmit { ..*transmit }, bytes[..transmit.size].to_vec());
            state.delayed_bytes += bytes.len();
            state.delayed.push_back(DelayedBurst { due: now + delay, transmit, bytes });
            self.queued.notify_waiters();
        }
        true
    }

    /// Waits until the oldest delayed burst is due, and returns it.
    pub(super) async fn next_delayed(&self) -> DelayedBurst {
        let burst = wait_for(&self.queued, || self.state.lock().delayed.pop_front()).await;
        tokio::time::sleep_until(burst.due.into()).await;
        self.state.lock().delayed_bytes -= burst.bytes.len();
        burst
    }

    /// Locks the state, after removing an expired fault.
    fn current(&self, now: Instant) -> MutexGuard<'_, InjectorState> {
        let mut state = self.state.lock();
        if let Some(expired) = state.fault.take_if(|it| now >= it.ends) {
            tracing::warn!(drill = %expired.fault.drill, "fault expired");
        }
        self.is_set.store(state.fault.is_some(), Ordering::Relaxed);
        state
    }
}

#[cfg(test)]
mod tests {
    use novacron_protocol::Millis;

    use super::RemoteAddress::{Endpoint, TunnelClient};
    use super::*;

    fn drill(number: u8) -> ObjectId {
        format!("0000000{number}-0000-7000-8000-000000000000").parse().unwrap()
    }

    fn addr(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    fn isolated(starts: Instant, duration: Millis) -> FaultInjector {
        let (injector, exempt) = (FaultInjector::default(), vec![addr("192.0.2.1:7412")]);
        let fault =
            PacketFault { drill: drill(1), duration, loss_percent: 100, delay: Millis(0), exempt };
        injector.start(starts, fault);
        injector
    }

    #[test]
    fn fault_expires_at_the_limit_whatever_was_requested() {
        let now = Instant::now();
        let injector = isolated(now + FAULT_START_DELAY, Millis(u64::MAX));
        let drops = |at| injector.drops_incoming(at, Endpoint(addr("192.0.2.9:7410")), b"packet");
        let ends = now + FAULT_START_DELAY + Duration::from(DRILL_DURATION_MAX);
        assert_eq!([now, ends - Duration::from_millis(1), ends].map(drops), [false, true, false]);
        assert!(!injector.is_set());
    }

    #[test]
    fn exemption_covers_a_site_peer_but_not_a_member_on_its_machine() {
        let now = Instant::now();
        let injector = isolated(now, Millis(1_000));
        let drops = |from| injector.drops_incoming(now, from, b"packet");
        assert!(!drops(Endpoint(addr("[::ffff:192.0.2.1]:7412"))));
        assert!(!drops(TunnelClient(addr("192.0.2.1:40000"))));
        assert!(drops(Endpoint(addr("192.0.2.1:7410"))));
        assert!(drops(TunnelClient(addr("192.0.2.2:7412"))));
    }

    #[test]
    fn only_the_datagram_of_its_own_drill_ends_a_fault() {
        let now = Instant::now();
        let injector = isolated(now, Millis(1_000));
        for (number, remains) in [(2, true), (1, false)] {
            let datagram = end_datagram(drill(number));
            injector.drops_incoming(now, Endpoint(addr("192.0.2.9:7410")), &datagram);
            assert_eq!(injector.is_active(now), remains);
        }
    }
}
