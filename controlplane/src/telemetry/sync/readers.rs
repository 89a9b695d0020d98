//! Tracks which members can answer queries, and sets this member's time by the majority's clocks.

use std::time::Duration;

use futures_util::future::join_all;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{TelemetryRequest, TelemetryResponse, owners};
use novacron_protocol::{MemberId, Millis, Timestamp};
use tokio::time::{Instant, sleep};

use super::Telemetry;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a starting member waits for the others before it continues without them.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);
/// A system clock that differs from the cluster's time by more than this is logged.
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

    /// Returns the cluster's time.
    pub fn now(&self) -> Timestamp {
        self.clock.timestamp()
    }

    pub(crate) fn serve_status(&self) -> CallResponse {
        let (ready, now) = (self.is_ready(), self.clock.system_time());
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
        let (mut ready_peers, mut times) = (Vec::new(), vec![self.clock.system_time()]);
        for (member, answer) in members.iter().zip(answers) {
            let Some((is_ready, time, asked)) = answer else { continue };
            ready_peers.extend(is_ready.then_some(*member));
            times.push(time + Millis::from(asked.elapsed()));
        }
        let known =
            if self.clock.is_following() { self.now() } else { self.cluster.state().clock() };
        if let Some(now) = majority_time(times, members.len() + 1, known) {
            self.clock.follow(now);
        }
        let offset_ms = self.clock.system_time().0.abs_diff(self.clock.timestamp().0);
        let (is_clock_wrong, mut status) = (offset_ms > OFFSET_MAX_MS, self.shared.status.lock());
        if is_clock_wrong && !status.is_clock_wrong {
            tracing::warn!(offset_ms, "this member's clock differs from the other members'");
        }
        if status.ready_peers != ready_peers {
            self.shared.repair_due.notify_one();
        }
        (status.ready_peers, status.is_clock_wrong) = (ready_peers, is_clock_wrong);
    }

    /// Returns whether `member` is ready, its system clock, and when it was asked.
    async fn poll_member(&self, member: MemberId) -> Option<(bool, Timestamp, Instant)> {
        let session = self.peers.session(Peer::Member(member))?;
        let (request, asked) = (CallRequest::Telemetry(TelemetryRequest::Status), Instant::now());
        match session.call_within(TrafficClass::Command, &request, POLL_TIMEOUT).await {
            Ok((CallResponse::Telemetry(TelemetryResponse::Status { ready, now }), _)) => {
                Some((ready, now, asked))
            }
            _ => None,
        }
    }
}

/// Returns the median of `times`, or `None` if they are not from most of the `members`. Of two
/// middle clocks, the one closer to the last `known` time wins.
fn majority_time(mut times: Vec<Timestamp>, members: usize, known: Timestamp) -> Option<Timestamp> {
    times.sort_unstable();
    let count = times.len();
    let middle = [times[(count - 1) / 2], times[count / 2]].into_iter();
    middle.min_by_key(|time| time.0.abs_diff(known.0)).filter(|_| count > members / 2)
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
        let time = |times: &[u64], members| {
            let times = times.iter().copied().map(Timestamp).collect();
            majority_time(times, members, Timestamp(500)).map(|time| time.0)
        };
        assert_eq!([time(&[500, 10, 11], 3), time(&[10, 11], 3), time(&[11], 1)], [Some(11); 3]);
        for times in [&[500, 900][..], &[10, 500], &[900, 500, 499]] {
            assert_eq!(time(times, 3), Some(500));
        }
        assert_eq!(time(&[900], 3), None);
    }
}
