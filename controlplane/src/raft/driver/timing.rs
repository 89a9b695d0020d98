//! Raft's tick interval and election timeouts.
//!
//! The configured tick interval suits a LAN. On a slower network each member lengthens its
//! interval, so that a round trip fits well within the election timeout. Members may use different
//! intervals: a member with a longer one merely starts elections later.
//!
//! Each voter picks its election timeout from its own narrow range, and lower IDs get shorter
//! timeouts. This avoids split votes, and elects a leader sooner than one wide random range would.

use std::time::Duration;

use novacron_protocol::limits::MEMBERS_MAX;
use novacron_protocol::{MemberId, Term};
use rand::{RngExt as _, SeedableRng as _};
use rand_xoshiro::SplitMix64;

/// The Raft tick is lengthened so that a network round trip lasts at most this many ticks. With the
/// default of 15 election ticks, a round trip takes at most a fifth of the election timeout.
const TICKS_PER_ROUND_TRIP: u32 = 3;
/// Upper limit of the adaptive tick interval.
const TICK_MAX: Duration = Duration::from_secs(1);

/// Upper limit of a voter's rank, which is the number of voters with a lower ID. A higher rank
/// gives a longer election timeout.
///
/// The limit is twice the maximum number of members, because the Raft group has extra voters while
/// members are being replaced.
const RANK_MAX: usize = 2 * MEMBERS_MAX;

/// A range of election timeouts, `min_ticks..max_ticks`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ElectionTimeout {
    pub(crate) min_ticks: usize,
    pub(crate) max_ticks: usize,
}

impl ElectionTimeout {
    /// Returns the election timeout range of member `own`. Voters get consecutive ranges, in ID
    /// order. Each range is `election_ticks / 3` ticks wide, which is enough time to complete an
    /// election.
    pub(crate) fn of(own: MemberId, voters: &[u64], election_ticks: usize) -> Self {
        let rank = voters.iter().filter(|voter| **voter < own.0).count().min(RANK_MAX);
        let width = (election_ticks / 3).max(2);
        let min_ticks = election_ticks + rank * width;
        Self { min_ticks, max_ticks: min_ticks + width }
    }

    /// Returns the range from the shortest to the longest election timeout that any member can
    /// have.
    pub(crate) fn full_range(election_ticks: usize) -> Self {
        let before_all = vec![0; RANK_MAX];
        let last = Self::of(MemberId(1), &before_all, election_ticks);
        Self { min_ticks: election_ticks, ..last }
    }

    /// Picks a pseudo-random election timeout in ticks for `term`. The result is deterministic for
    /// a given `nonce`, whereas raft-rs would use a thread-local RNG.
    pub(crate) fn ticks_in(self, term: Term, nonce: u64) -> usize {
        SplitMix64::seed_from_u64(nonce ^ term.0).random_range(self.min_ticks..self.max_ticks)
    }
}

/// Returns the tick interval for a network whose highest round-trip time is `slowest`.
pub(crate) fn tick(configured: Duration, slowest: Duration) -> Duration {
    configured.max(slowest / TICKS_PER_ROUND_TRIP).min(TICK_MAX.max(configured))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_timeouts_of_members_do_not_overlap() {
        let voters = [5, 9, 2];
        let slots = [2, 5, 9].map(|own| ElectionTimeout::of(MemberId(own), &voters, 15));
        assert_eq!(slots[0], ElectionTimeout { min_ticks: 15, max_ticks: 20 });
        assert!(slots.windows(2).all(|pair| pair[0].max_ticks <= pair[1].min_ticks), "{slots:?}");
        let whole = ElectionTimeout::full_range(15);
        assert!(whole.min_ticks <= slots[0].min_ticks && slots[2].max_ticks <= whole.max_ticks);
    }

    #[test]
    fn election_timeout_covers_exactly_its_range() {
        let slot = ElectionTimeout { min_ticks: 15, max_ticks: 20 };
        let drawn: std::collections::BTreeSet<usize> =
            (0..100).map(|term| slot.ticks_in(Term(term), 7)).collect();
        assert_eq!(drawn.into_iter().collect::<Vec<_>>(), [15, 16, 17, 18, 19]);
    }

    #[test]
    fn tick_grows_with_round_trip_time() {
        let lan = Duration::from_millis(10);
        assert_eq!(tick(lan, Duration::from_micros(300)), lan);
        assert_eq!(tick(lan, Duration::from_millis(90)), Duration::from_millis(30));
        assert_eq!(tick(lan, Duration::from_secs(60)), TICK_MAX);
        assert_eq!(tick(TICK_MAX * 2, Duration::ZERO), TICK_MAX * 2);
    }
}
