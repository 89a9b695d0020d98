//! Tracks snapshot transfers (`InstallSnapshot`) to lagging members.
//!
//! Raft pauses replication to a member until its transfer finishes, so a transfer's result must
//! never be lost. Results therefore bypass the Raft driver's bounded inbox and go into a list that
//! the driver polls in every iteration.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use novacron_protocol::wire::raft::RaftMessage;
use novacron_protocol::{LogIndex, MemberId};
use parking_lot::Mutex;
use raft::SnapshotStatus;

/// Minimum delay between two snapshots to one member. Without it, a member that rejects snapshots
/// would be sent the whole state on every heartbeat.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Results of snapshot transfers that the Raft driver has not collected yet; at most one per
/// member.
type Completions = Arc<Mutex<Vec<(MemberId, SnapshotStatus)>>>;

/// A snapshot being sent to a member. Dropping it without [`Self::complete`] reports a failure to
/// Raft.
#[derive(Debug)]
pub struct SnapshotDelivery {
    pub message: RaftMessage,
    /// The snapshot's data: the encoded cluster state. `message` carries only the snapshot's
    /// metadata.
    pub state: Bytes,
    completions: Completions,
    arrived: bool,
}

impl SnapshotDelivery {
    /// Creates a snapshot transfer for tests, whose result is not reported to any Raft driver.
    #[cfg(test)]
    pub(crate) fn detached(message: RaftMessage, state: Bytes) -> Self {
        Self { message, state, completions: Completions::default(), arrived: false }
    }

    /// Reports that the member has stored the snapshot durably.
    pub fn complete(mut self) {
        self.arrived = true;
    }
}

impl Drop for SnapshotDelivery {
    fn drop(&mut self) {
        let status = if self.arrived { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.completions.lock().push((self.message.to, status));
    }
}

/// Running and recently finished snapshot transfers, by member.
#[derive(Debug, Default)]
pub(super) struct SnapshotDeliveries {
    latest: BTreeMap<MemberId, DeliveryAttempt>,
    completions: Completions,
}

#[derive(Debug, Clone, Copy)]
struct DeliveryAttempt {
    /// Last log index that the snapshot covers.
    index: LogIndex,
    ended: Option<Instant>,
}

impl SnapshotDeliveries {
    /// Starts a snapshot transfer to the recipient of `message`. Returns `None` if a transfer to
    /// the same member is running or ended less than [`RETRY_DELAY`] ago.
    pub(super) fn begin(
        &mut self,
        now: Instant,
        message: RaftMessage,
        state: Bytes,
    ) -> Option<SnapshotDelivery> {
        self.latest.retain(|_, attempt| attempt.is_recent(now));
        if self.latest.contains_key(&message.to) {
            return None;
        }
        let index = message.snapshot.as_ref().map_or(LogIndex(0), |meta| meta.index);
        self.latest.insert(message.to, DeliveryAttempt { index, ended: None });
        Some(SnapshotDelivery {
            message,
            state,
            completions: Arc::clone(&self.completions),
            arrived: false,
        })
    }

    /// Returns the results of the snapshot transfers that finished since the last call.
    pub(super) fn take_ended(&mut self, now: Instant) -> Vec<(MemberId, SnapshotStatus)> {
        let ended = std::mem::take(&mut *self.completions.lock());
        for (to, _) in &ended {
            if let Some(attempt) = self.latest.get_mut(to) {
                attempt.ended = Some(now);
            }
        }
        ended
    }

    /// Returns the log indices of the snapshots being transferred.
    pub(super) fn indices(&self) -> impl Iterator<Item = LogIndex> {
        self.latest.values().filter(|attempt| attempt.ended.is_none()).map(|attempt| attempt.index)
    }
}

impl DeliveryAttempt {
    fn is_recent(&self, now: Instant) -> bool {
        self.ended.is_none_or(|at| now.duration_since(at) < RETRY_DELAY)
    }
}

/// Builds a snapshot message addressed to member `id`.
#[cfg(test)]
pub(crate) fn to(id: u64) -> RaftMessage {
    use novacron_protocol::Term;
    use novacron_protocol::wire::raft::{RaftConfiguration, RaftMessageKind, SnapshotMeta};
    let configuration = RaftConfiguration::default();
    RaftMessage {
        kind: RaftMessageKind::Snapshot,
        to: MemberId(id),
        from: MemberId(1),
        term: Term(1),
        log_term: Term(0),
        index: LogIndex(0),
        entries: vec![],
        commit: LogIndex(0),
        commit_term: Term(0),
        snapshot: Some(SnapshotMeta { index: LogIndex(10 * id), term: Term(1), configuration }),
        request_snapshot: LogIndex(0),
        reject: false,
        reject_hint: LogIndex(0),
        context: vec![],
        priority: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_one_transfer_per_member_and_delays_the_next() {
        let mut deliveries = SnapshotDeliveries::default();
        let start = Instant::now();
        let begin = |deliveries: &mut SnapshotDeliveries, id, at: Duration| {
            deliveries.begin(start + at, to(id), Bytes::new())
        };
        let first = begin(&mut deliveries, 2, Duration::ZERO).unwrap();
        assert!(
            begin(&mut deliveries, 2, RETRY_DELAY * 10).is_none(),
            "a transfer is already running"
        );
        assert!(
            begin(&mut deliveries, 3, RETRY_DELAY * 10).is_some(),
            "other members are independent"
        );
        assert_eq!(deliveries.indices().min(), Some(LogIndex(20)));
        first.complete();
        let ended = deliveries.take_ended(start + RETRY_DELAY * 10);
        let expected =
            [(MemberId(3), SnapshotStatus::Failure), (MemberId(2), SnapshotStatus::Finish)];
        assert_eq!(ended, expected);
        assert_eq!(deliveries.take_ended(start), []);
        assert_eq!(deliveries.indices().count(), 0);
        assert!(
            begin(&mut deliveries, 2, RETRY_DELAY * 10 + RETRY_DELAY / 2).is_none(),
            "too soon"
        );
        assert!(begin(&mut deliveries, 2, RETRY_DELAY * 11).is_some());
    }
}
