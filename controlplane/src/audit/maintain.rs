//! Background tasks that archive, replicate and expire audit records.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use novacron_controlplane_core::audit::{AuditRetention, BLOCK_RECORDS};
use novacron_controlplane_core::command::AuditCommand;
use novacron_controlplane_core::resources::member::MemberRole;
use novacron_controlplane_core::{Command, Envelope};
use novacron_daemon::Clock;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{MemberId, Timestamp};
use tokio::time::{sleep, timeout};

use super::archive::{AuditArchive, AuditError, BackfillReport, DIRECTORY};
use crate::cluster::ClusterHandle;
use crate::peers::PeerSessions;
use crate::retention_clock::RetentionClock;
use crate::threads::run_blocking;

/// Interval between copies of new audit records to disk. Each copy costs one fsync.
const ARCHIVE_INTERVAL: Duration = Duration::from_millis(250);
const FETCH_INTERVAL: Duration = Duration::from_secs(1);
const RETENTION_INTERVAL: Duration = Duration::from_secs(600);
/// Delay after a disk error, which limits repeated log lines.
const ERROR_PAUSE: Duration = Duration::from_secs(10);
/// Time to wait for a voter to report which audit records it stores.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(3);

/// Keeps this member's audit archive complete and within its retention limits.
#[derive(Debug)]
pub struct AuditMaintenance {
    pub archive: AuditArchive,
    pub cluster: ClusterHandle,
    pub peers: PeerSessions,
    pub clock: Clock,
    pub retention: AuditRetention,
}

impl AuditMaintenance {
    /// Runs until the member stops. `data_dir` is the member's data directory.
    pub async fn run(self, data_dir: PathBuf) {
        let time = RetentionClock::load(&data_dir.join(DIRECTORY), self.clock.now());
        tokio::join!(self.keep_archiving(), self.keep_fetching(), self.keep_expiring(time));
    }

    async fn keep_archiving(&self) {
        loop {
            let log = self.cluster.state().audit().clone();
            let mut stored = Ok(());
            if log.head().sequence >= self.archive.stored() + BLOCK_RECORDS {
                stored = self.on_disk(move |archive| archive.store_tail(&log)).await;
            }
            if self.cluster.status().is_leader() {
                self.trim_state().await;
            }
            pause(stored, ARCHIVE_INTERVAL).await;
        }
    }

    /// Drops the records that a majority has on disk from the replicated state.
    async fn trim_state(&self) {
        let state = self.cluster.state();
        if state.audit().archivable(vec![u64::MAX]).is_none() {
            return;
        }
        let mut reports = FuturesUnordered::new();
        for member in state.members() {
            if member.status.role == MemberRole::Voter {
                reports.push(self.stored_on(member.meta.id));
            }
        }
        let mut stored = vec![0; reports.len()];
        while let Some(through) = reports.next().await {
            stored[reports.len()] = through;
            if let Some(through) = state.audit().archivable(stored.clone()) {
                return self.propose(AuditCommand::Archived { through }).await;
            }
        }
    }

    async fn stored_on(&self, member: MemberId) -> u64 {
        if member == self.cluster.status().member {
            return self.archive.stored();
        }
        let request = CallRequest::AuditProgress;
        let call = self.peers.call(Peer::Member(member), TrafficClass::Command, &request);
        match timeout(PROGRESS_TIMEOUT, call).await {
            Ok(Ok((CallResponse::AuditProgress { through }, _))) => through,
            _ => 0,
        }
    }

    /// Fetches the blocks that left the replicated state before this member could copy them.
    async fn keep_fetching(&self) {
        let (mut checked, mut missing) = (0, Vec::new());
        loop {
            let status = self.cluster.status();
            let leader_term = status.ready.then_some(status.term);
            let mut report = BackfillReport { leader_term, ..BackfillReport::default() };
            let Range { start, end } = self.archived_blocks();
            let unchecked = start.max(checked)..end;
            if !unchecked.is_empty() {
                let absent = move |archive: &AuditArchive| -> Vec<u64> {
                    unchecked.filter(|it| !matches!(archive.summary(*it), Ok(Some(_)))).collect()
                };
                missing.extend(self.on_disk(absent).await);
                checked = end;
            }
            missing.retain(|number| *number >= start);
            self.archive.missing.store(missing.len() as u64, Ordering::Relaxed);
            let mut flushed = Ok(());
            if !missing.is_empty() {
                for number in std::mem::take(&mut missing) {
                    if self.fetch(number, &mut report).await {
                        self.archive.missing.fetch_sub(1, Ordering::Relaxed);
                    } else {
                        missing.push(number);
                    }
                }
                flushed = self.on_disk(AuditArchive::flush).await;
            }
            if flushed.is_ok() {
                self.archive.backfill.send_replace(report);
            }
            pause(flushed, FETCH_INTERVAL).await;
        }
    }

    /// Copies a block from any connected member, and returns whether that succeeded. Adds a failure
    /// to `report`.
    async fn fetch(&self, number: u64, report: &mut BackfillReport) -> bool {
        let own = self.cluster.status().member;
        let others: Vec<_> =
            self.cluster.state().members().map(|it| it.meta.id).filter(|id| *id != own).collect();
        let (request, mut holders) = (CallRequest::AuditBlock { number }, Vec::new());
        for member in others {
            let called = self.peers.call(Peer::Member(member), TrafficClass::Bulk, &request).await;
            match called {
                Ok((CallResponse::AuditBlock(block), _)) => {
                    let stored = self.on_disk(move |archive| archive.store_fetched(number, &block));
                    let Err(error) = stored.await else { return true };
                    tracing::warn!(%member, %error, "cannot copy audit records");
                    holders.extend(matches!(error, AuditError::Store(_)).then_some(member));
                }
                Ok((CallResponse::Rejected(CallRejection::NotFound(_)), _)) => {}
                _ => holders.push(member),
            }
        }
        if holders.is_empty() {
            report.lost.insert(number);
        }
        report.holders.extend(holders);
        false
    }

    async fn keep_expiring(&self, mut time: RetentionClock) {
        loop {
            sleep(RETENTION_INTERVAL).await;
            // A clock that jumps ahead by years must not erase the audit log.
            let clock = self.clock;
            let now;
            (now, time) =
                run_blocking(move || (time.advance(clock.timestamp(), clock.now()), time)).await;
            if let Err(error) = self.expire(now).await {
                tracing::error!(%error, "cannot delete expired audit records");
            }
        }
    }

    /// Deletes expired blocks from this member's disk. The leader first decides which have expired.
    ///
    /// # Errors
    /// If the archive is inaccessible, or the last expired block is corrupt.
    pub async fn expire(&self, now: Timestamp) -> Result<(), AuditError> {
        if self.cluster.status().is_leader() {
            let (blocks, retention) = (self.archived_blocks(), self.retention);
            let find_anchor = move |archive: &AuditArchive| -> Result<_, AuditError> {
                let summaries = blocks.filter_map(|number| archive.summary(number).transpose());
                let summaries = summaries.collect::<Result<Vec<_>, _>>()?;
                retention.last_expired(&summaries, now).map(|last| archive.end_of(last)).transpose()
            };
            if let Some(anchor) = self.on_disk(find_anchor).await? {
                self.propose(AuditCommand::Expire(anchor)).await;
            }
        }
        let first = self.archived_blocks().start;
        self.on_disk(move |archive| archive.delete_before(first)).await
    }

    /// The numbers of the retained blocks that are no longer in the replicated state.
    fn archived_blocks(&self) -> Range<u64> {
        let state = self.cluster.state();
        let log = state.audit();
        log.anchor().sequence / BLOCK_RECORDS..log.archived().sequence / BLOCK_RECORDS
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&AuditArchive) -> T + Send + 'static,
    ) -> T {
        let archive = self.archive.clone();
        run_blocking(move || work(&archive)).await
    }

    async fn propose(&self, command: AuditCommand) {
        let envelope = Envelope::system(self.clock.timestamp(), Command::Audit(command));
        if let Err(error) = self.cluster.propose(envelope).await {
            tracing::debug!(%error, "cannot update the audit log; will retry");
        }
    }
}

async fn pause(result: Result<(), AuditError>, interval: Duration) {
    if let Err(error) = &result {
        tracing::error!(%error, "cannot write audit records to disk");
    }
    sleep(if result.is_ok() { interval } else { ERROR_PAUSE }).await;
}
