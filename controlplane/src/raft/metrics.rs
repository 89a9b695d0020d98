//! Raft metrics, readable from any thread.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;

use super::digests::StateDigests;

/// Upper bounds of the histogram buckets, in seconds.
const BUCKETS_S: [f64; 14] =
    [0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0];

/// Raft metrics of one member. Counters start at zero with the process.
#[derive(Debug, Default)]
pub struct RaftMetrics {
    /// Time from receiving a proposal to applying it, on the leader.
    pub commits: DurationHistogram,
    /// Duration of a WAL write and its fsync.
    pub syncs: DurationHistogram,
    /// Time to encode and save a snapshot in the background.
    pub snapshots: DurationHistogram,
    /// Time for which starting or finishing a snapshot blocked the Raft thread.
    pub snapshot_pauses: DurationHistogram,
    /// Elections that this member started.
    pub elections: Counter,
    /// Leader changes observed by this member.
    pub leader_changes: Counter,
    /// Proposals and reads rejected because too many were pending.
    pub rejected: Counter,
    /// For comparison with the other members.
    pub digests: StateDigests,
    /// Time of the latest Raft snapshot, in seconds since the Raft driver started. The stored value
    /// is increased by 1, so that 0 can mean "no snapshot yet".
    snapshot_at: AtomicU64,
}

impl RaftMetrics {
    /// Returns the time of this process's latest snapshot, in seconds since the driver started.
    pub fn snapshot_at_s(&self) -> Option<u64> {
        self.snapshot_at.load(Ordering::Relaxed).checked_sub(1)
    }

    pub(super) fn note_snapshot(&self, since_start: Duration) {
        self.snapshot_at.store(since_start.as_secs() + 1, Ordering::Relaxed);
    }
}

/// A histogram of durations, in seconds.
#[derive(Debug)]
pub struct DurationHistogram(pub Histogram);

impl Default for DurationHistogram {
    fn default() -> Self {
        Self(Histogram::new(BUCKETS_S))
    }
}

impl DurationHistogram {
    pub(super) fn observe(&self, duration: Duration) {
        self.0.observe(duration.as_secs_f64());
    }
}
