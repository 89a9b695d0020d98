//! Tracks which members can answer queries, and whether this member's clock agrees with theirs.

use std::time::Duration;

use futures_util::future::join_all;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{TelemetryRequest, TelemetryResponse, owners};
use novacron_protocol::{MemberId, Timestamp};
use tokio::time::{Instant, sleep};

use super::Telemetry;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a starting member waits for the others before it continues without them.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Smaller clock differences between members are ignored. Must exceed [`POLL_TIMEOUT`].
const OFFSET_MAX_MS: u64 = 5_000;

impl Telemetry {
    /// Returns whether this member has caught up with the others and can store samples.
    pub fn is_ready(&self) -> bool {
        self.shared.is_open && self.shared.status.lock().is_ready(self.clock.now())
    }

    /// Returns the sorted ids of the members that are reachable and ready.
    pub fn readers(&self) -> Vec<MemberId> {
        let mut readers = self.shared.status.lock().ready_peers.clone();
        readers.extend(self.is_ready().then_some(self.own()));
        readers.sort_unstable();
        readers
    }

    /// Returns the stored sources for which this member ranks first among `readers`. Given the same
    /// `readers`, no two members return the same source. Blocks while a source is in use.
    pub fn assigned(&self, readers: &[MemberId]) -> Vec<Peer> {
        let mut sources = self.store.sources();
        sources.retain(|source| owners(*source, readers).first() == Some(&self.own()));
        sources
    }

    /// Returns the wall-clock time, corrected if most members disagree with this member's clock.
    pub fn now(&self) -> Timestamp {
        let correction_ms = self.shared.status.lock().clock_correction_ms;
        Timestamp(self.clock.timestamp().0.saturating_add_signed(correction_ms))
    }

    pub(crate) fn serve_status(&self) -> CallResponse {
        let (ready, now) = (self.is_ready(), self.clock.timestamp());
        CallResponse::Telemetry(TelemetryResponse::Status { ready, now })
    }

    /// Waits until this member knows the current membership and is connected to all members.
    pub(super) async fn wait_for_members(&self) {
        let started = Instant::now();
        loop {
            let raft = self.cluster.status();
            let is_connected = |id: MemberId| self.peers.session(Peer::Member(id)).is_some();
            let is_complete = raft.leader.is_some()
                && raft.applied >= raft.committed
                && self.other_members().into_iter().all(is_connected);
            let has_joined = self.cluster.state().member(self.own()).is_some();
            if has_joined && (is_complete || started.elapsed() > STARTUP_TIMEOUT) {
                return;
            }
            sleep(POLL_INTERVAL / 20).await;
        }
    }

    pub(super) async fn run_polling(&self) {
        loop {
            sleep(POLL_INTERVAL).await;
            self.poll_members().await;
        }
    }

    pub(super) async fn poll_members(&self) {
        let members = self.other_members();
        let polls: Vec<_> = members.iter().map(|member| self.poll_member(*member)).collect();
        let answers = join_all(polls).await;
        let (mut ready_peers, mut offsets_ms) = (Vec::new(), Vec::new());
        for (member, answer) in members.into_iter().zip(answers) {
            let Some((is_ready, offset_ms)) = answer else { continue };
            ready_peers.extend(is_ready.then_some(member));
            offsets_ms.push(offset_ms);
        }
        let correction_ms = clock_correction_ms(offsets_ms);
        let mut status = self.shared.status.lock();
        if correction_ms != 0 && status.clock_correction_ms == 0 {
            tracing::warn!(correction_ms, "this member's clock differs from the other members'");
        }
        if status.ready_peers != ready_peers {
            self.shared.repair_due.notify_one();
        }
        (status.ready_peers, status.clock_correction_ms) = (ready_peers, correction_ms);
    }

    /// Returns whether `member` is ready, and how many milliseconds its clock is ahead.
    async fn poll_member(&self, member: MemberId) -> Option<(bool, i64)> {
        let session = self.peers.session(Peer::Member(member))?;
        let request = CallRequest::Telemetry(TelemetryRequest::Status);
        match session.call_within(TrafficClass::Command, &request, POLL_TIMEOUT).await {
            Ok((CallResponse::Telemetry(TelemetryResponse::Status { ready, now }), _)) => {
                Some((ready, now.0.wrapping_sub(self.clock.timestamp().0).cast_signed()))
            }
            _ => None,
        }
    }
}

/// Returns the offset of the median clock, given those of the other members. Of two middle clocks,
/// the one closer to this member's wins.
fn clock_correction_ms(mut offsets_ms: Vec<i64>) -> i64 {
    let others = offsets_ms.len();
    offsets_ms.push(0);
    offsets_ms.sort_unstable();
    let median = 0_i64.clamp(offsets_ms[others / 2], offsets_ms[others.div_ceil(2)]);
    if median.unsigned_abs() > OFFSET_MAX_MS { median } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::super::SyncStatus;
    use super::*;

    #[test]
    fn a_failing_member_yields_only_if_another_is_ready() {
        let failing_until = Duration::from_secs(60);
        let mut status = SyncStatus { has_caught_up: true, failing_until, ..SyncStatus::default() };
        assert!(status.is_ready(Duration::ZERO));
        status.ready_peers.push(MemberId(2));
        assert!(!status.is_ready(Duration::ZERO));
        assert!(status.is_ready(failing_until));
    }

    #[test]
    fn only_a_majority_corrects_a_members_clock() {
        assert_eq!(clock_correction_ms(vec![-90_000, -90_010]), -90_000);
        for offsets_ms in [vec![], vec![90_000], vec![-90_000], vec![90_000, 20], vec![900, 900]] {
            assert_eq!(clock_correction_ms(offsets_ms), 0);
        }
    }
}
