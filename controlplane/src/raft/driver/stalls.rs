//! Lengthens the election timeout while members are short of CPU time.
//!
//! Beside busy guests, a healthy leader can wait longer for a CPU than the configured timeout. Such
//! stalls follow shorter ones, so each member keeps its timeout at a multiple of the longest recent
//! delay of its own ticks or of the leader's heartbeats. Raft's safety does not depend on this.

use std::time::{Duration, Instant};

use novacron_protocol::Term;

/// The election timeout as a multiple of the longest recent delay.
const TIMEOUT_PER_DELAY: u32 = 5;
/// Upper limit of a lengthened timeout, far below the duration of a host's lease.
const TIMEOUT_MAX: Duration = Duration::from_millis(1_500);
/// Time after which the effect of a delay has fallen to 37 %.
const DECAY_TIME: Duration = Duration::from_secs(60);

/// Minimum timeout per host. A large fleet causes sudden load, and makes an election expensive,
/// because every host must report to the new leader.
const TIMEOUT_PER_HOST: Duration = Duration::from_millis(2);

/// Decides which Raft ticks count towards the election timeout.
#[derive(Debug, Default)]
pub(super) struct StallTracker {
    /// The timeout that recent delays call for.
    timeout: Duration,
    /// The fraction of a tick that has not been counted yet.
    remainder: f64,
    leader_heard: Option<(Term, Instant)>,
}

impl StallTracker {
    /// Records that a tick or heartbeat was late. A very long delay is an outage and is ignored.
    pub(super) fn handle_delay(&mut self, delay: Duration) {
        if delay < TIMEOUT_MAX {
            self.timeout = self.timeout.max(delay * TIMEOUT_PER_DELAY).min(TIMEOUT_MAX);
        }
    }

    /// Records the number of hosts in the cluster.
    pub(super) fn handle_fleet(&mut self, hosts: usize) {
        self.timeout = self.timeout.max(TIMEOUT_PER_HOST * hosts as u32).min(TIMEOUT_MAX);
    }

    /// Records a message from the leader of `term`, which sends at least one per `interval`.
    pub(super) fn handle_leader(&mut self, now: Instant, term: Term, interval: Duration) {
        if let Some((_, at)) = self.leader_heard.replace((term, now)).filter(|it| it.0 == term) {
            self.handle_delay(now.saturating_duration_since(at + interval));
        }
    }

    /// Advances by one tick, and returns whether it counts towards a timeout of `election_ticks`.
    pub(super) fn count_tick(&mut self, tick: Duration, election_ticks: usize) -> bool {
        self.timeout -= self.timeout.mul_f64(tick.div_duration_f64(DECAY_TIME).min(1.0));
        let configured = tick * election_ticks as u32;
        self.remainder += configured.div_duration_f64(self.timeout.max(configured));
        let counts = self.remainder >= 1.0;
        self.remainder = self.remainder.fract();
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(10);

    /// Returns the number of ticks until 15 have counted.
    fn timeout(stalls: &mut StallTracker) -> usize {
        (1..10_000).filter(|_| stalls.count_tick(TICK, 15)).nth(14).unwrap()
    }

    #[test]
    fn timeout_follows_recent_delays_within_limits() {
        let mut stalls = StallTracker::default();
        for (delay_ms, ticks) in [(20, 15), (60_000, 15), (100, 50), (1_000, 149)] {
            stalls.handle_delay(Duration::from_millis(delay_ms));
            assert!(timeout(&mut stalls).abs_diff(ticks) <= 1, "after {delay_ms} ms");
        }
        (0..18_000).for_each(|_| _ = stalls.count_tick(TICK, 15));
        assert_eq!(timeout(&mut stalls), 15);
        stalls.handle_fleet(500);
        assert!((90..=100).contains(&timeout(&mut stalls)));
    }

    #[test]
    fn late_heartbeat_counts_but_the_gap_between_two_leaders_does_not() {
        let (mut stalls, start) = (StallTracker::default(), Instant::now());
        stalls.handle_leader(start, Term(1), 3 * TICK);
        stalls.handle_leader(start + 30 * TICK, Term(2), 3 * TICK);
        assert_eq!(timeout(&mut stalls), 15);
        stalls.handle_leader(start + 43 * TICK, Term(2), 3 * TICK);
        assert_eq!(timeout(&mut stalls), 50);
    }
}
