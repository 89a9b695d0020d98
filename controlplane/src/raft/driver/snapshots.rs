//! Creates local snapshots in the background, from a clone of the state, and compacts the log.
//!
//! A snapshot costs as much as thousands of writes, and a write burst would trigger several per
//! second. Snapshots are therefore rate limited. While one is deferred, old entries are evicted
//! from memory but stay in the WAL.

use std::sync::Arc;
use std::time::Instant;

use novacron_protocol::LogIndex;
use novacron_protocol::Term;
use novacron_protocol::encoding::codec::CodecError;
use novacron_protocol::wire::raft::SnapshotMeta;
use tokio::sync::oneshot;

use super::log_writer::WriteJob;
use super::{Driver, DriverError, ExecutionMode, Outbound};
use crate::raft::convert;
use crate::raft::handle::{DriverInput, LogCopy, SnapshotJobError};
use crate::raft::store::{LoadedLog, SnapshotStore, StoredSnapshot};

/// A Raft snapshot is postponed until the log's size in bytes reaches this multiple of the previous
/// snapshot's compressed size. A large cluster state is expensive to snapshot, and this rule makes
/// its snapshots less frequent.
const LOG_TO_SNAPSHOT_RATIO: u64 = 5;
/// Once the log has this many bytes, [`LOG_TO_SNAPSHOT_RATIO`] no longer postpones a snapshot. This
/// bounds memory use.
const LOG_BYTES_MAX: u64 = 8 << 20;
/// WAL size in bytes at which the minimum interval between snapshots is ignored, to bound the
/// replay time at startup.
const LOG_BYTES_ON_DISK_MAX: u64 = 96 << 20;

/// Maximum log size retained for lagging followers. Beyond it they are sent a snapshot.
const LOG_BYTES_RETAINED_MAX: u64 = 64 << 20;

/// Encodes and saves a snapshot, then notifies the driver.
type SnapshotJob = Box<dyn FnOnce() + Send>;

/// Scheduling state for local snapshots.
pub(super) struct SnapshotMaker {
    store: Arc<dyn SnapshotStore>,
    mode: ExecutionMode,
    /// A job that creates a Raft snapshot and has not run yet. Used only in the simulator, which
    /// has no background threads and runs the job itself.
    waiting: Option<SnapshotJob>,
    is_running: bool,
    /// Log index at which this member last started a Raft snapshot, whether or not it succeeded.
    last_attempted: LogIndex,
    /// Size of the last Raft snapshot in bytes.
    last_bytes: u64,
    /// When this process last started a snapshot.
    last_started: Option<Instant>,
}

impl SnapshotMaker {
    pub(super) fn new(
        loaded: &LoadedLog,
        store: Arc<dyn SnapshotStore>,
        mode: ExecutionMode,
    ) -> Self {
        let last_bytes = loaded.snapshot.state.len() as u64;
        let last_attempted = LogIndex(0);
        Self {
            store,
            mode,
            waiting: None,
            is_running: false,
            last_attempted,
            last_bytes,
            last_started: None,
        }
    }

    pub(super) fn has_queued_job(&self) -> bool {
        self.waiting.is_some()
    }

    pub(super) fn run_queued_job(&mut self) {
        if let Some(make) = self.waiting.take() {
            make();
        }
    }

    pub(super) fn note_installed(&mut self, snapshot: &StoredSnapshot) {
        self.last_bytes = snapshot.state.len() as u64;
    }
}

impl<O: Outbound> Driver<O> {
    pub(super) fn make_snapshot_when_due(&mut self) {
        let applied = self.state.applied();
        let memory = self.node.store();
        let newest = memory.snapshot_index().max(self.snapshots.last_attempted);
        let since = applied.0.saturating_sub(newest.0);
        // Never snapshot a joint configuration; it lasts only a few round trips.
        if self.snapshots.is_running || since == 0 || self.is_joint() {
            return;
        }
        let bytes = memory.bytes_on_disk();
        let is_large_enough =
            bytes >= (self.snapshots.last_bytes * LOG_TO_SNAPSHOT_RATIO).min(LOG_BYTES_MAX);
        let is_due = since >= self.options.snapshot_every && is_large_enough;
        let is_recent = |started| self.now < started + self.options.snapshot_pause;
        let is_deferred =
            self.snapshots.last_started.is_some_and(is_recent) && bytes < LOG_BYTES_ON_DISK_MAX;
        if memory.take_snapshot_wanted() || (is_due && !is_deferred) {
            self.begin_snapshot(self.snapshot_meta());
        } else if is_due {
            // A Raft snapshot is due, but it must wait because the previous one was taken too
            // recently. Meanwhile, drop old log entries from memory; they remain in the WAL. Keep
            // the last `snapshot_every / 2` applied entries, so that lagging followers can still
            // catch up.
            let cut = self.compaction_index(LogIndex(applied.0 - self.options.snapshot_every / 2));
            self.node.mut_store().evict(cut);
        }
    }

    /// Starts a Raft snapshot if there is a gap between the latest snapshot and the log entries in
    /// memory. A gap arises when old entries are dropped to save memory. A follower that lacks
    /// those entries can catch up only from a new snapshot.
    ///
    /// Call this before a membership change. The change may need that follower's acknowledgement,
    /// and snapshots cannot be taken once joint consensus has begun.
    pub(super) fn make_deferred_snapshot(&mut self) {
        if !self.node.store().follows_snapshot() && !self.snapshots.is_running {
            self.begin_snapshot(self.snapshot_meta());
        }
    }

    /// Returns the metadata for a snapshot at the applied index.
    fn snapshot_meta(&self) -> SnapshotMeta {
        let (index, memory) = (self.state.applied(), self.node.store());
        let term = raft::Storage::term(memory, index.0)
            .expect("compaction never passes the applied index");
        let configuration = convert::configuration_to_wire(memory.configuration());
        SnapshotMeta { index, term: Term(term), configuration }
    }

    fn begin_snapshot(&mut self, meta: SnapshotMeta) {
        let started_at = Instant::now();
        self.snapshots.is_running = true;
        (self.snapshots.last_attempted, self.snapshots.last_started) = (meta.index, Some(self.now));
        let (state, inbox) = (self.state.clone(), self.inbox_tx.clone());
        let (store, metrics) = (Arc::clone(&self.snapshots.store), Arc::clone(&self.metrics));
        let make = move || {
            let started_at = Instant::now();
            // Yield the CPU regularly while encoding the snapshot. On a machine with few CPUs, the
            // threads that serve client writes would otherwise wait repeatedly for this thread's
            // time slice to end.
            let encoded = state.to_snapshot_with_pauses(std::thread::yield_now);
            let made = encoded.map_err(SnapshotJobError::State).and_then(|state| {
                let snapshot = StoredSnapshot { meta, state: state.into() };
                store.save(&snapshot).map_err(SnapshotJobError::Disk)?;
                Ok(snapshot)
            });
            metrics.snapshots.observe(started_at.elapsed());
            let _ = inbox.blocking_send(DriverInput::SnapshotMade(made));
        };
        match self.snapshots.mode {
            ExecutionMode::Background => drop(std::thread::spawn(make)),
            ExecutionMode::Inline => self.snapshots.waiting = Some(Box::new(make)),
        }
        self.metrics.snapshot_pauses.observe(started_at.elapsed());
    }

    /// Copies the Raft log for a backup and sends the copy on the `reply` channel.
    ///
    /// The copy consists of the latest snapshot and the applied entries after it. If some of those
    /// entries are no longer in memory, it consists of a new snapshot instead. The expensive work
    /// runs in the background.
    pub(super) fn copy_log(&self, reply: oneshot::Sender<Result<LogCopy, CodecError>>) {
        let (state, meta) = (self.state.clone(), self.snapshot_meta());
        let log = self.node.store().after_snapshot(state.applied());
        let copy = move || {
            let (snapshot, entries) = match log {
                Some(log) => log,
                None => (StoredSnapshot { meta, state: state.to_snapshot()?.into() }, Vec::new()),
            };
            let entries = entries.into_iter().map(convert::entry_to_wire).collect();
            Ok(LogCopy { snapshot, entries, state })
        };
        self.run_in_background(move || _ = reply.send(copy()));
    }

    /// Compacts the log once a snapshot has been saved. A disk error is fatal. If the cluster state
    /// was too large to encode, the driver keeps running without compacting the log or evicting
    /// entries from memory.
    pub(super) fn finish_snapshot(
        &mut self,
        made: Result<StoredSnapshot, SnapshotJobError>,
    ) -> Result<(), DriverError> {
        self.snapshots.is_running = false;
        let snapshot = match made {
            Ok(snapshot) => snapshot,
            Err(SnapshotJobError::Disk(error)) => return Err(error.into()),
            Err(SnapshotJobError::State(error)) => {
                tracing::error!(%error, "cannot create a snapshot; the Raft log will keep growing");
                self.snapshots.last_started = None;
                return Ok(());
            }
        };
        if snapshot.meta.index <= self.node.store().snapshot_index() {
            return Ok(());
        }
        let started_at = Instant::now();
        let cut = self.compaction_index(snapshot.meta.index).max(self.node.store().base());
        self.log.submit(WriteJob::Compact { meta: snapshot.meta.clone(), cut });
        tracing::debug!(index = %snapshot.meta.index, "created snapshot");
        self.snapshots.last_bytes = snapshot.state.len() as u64;
        self.metrics.note_snapshot(self.now.duration_since(self.started));
        let outdated = self.node.mut_store().compact(snapshot, cut);
        self.run_in_background(move || drop(outdated));
        self.metrics.snapshot_pauses.observe(started_at.elapsed());
        Ok(())
    }

    /// Returns the index up to which the log can be compacted, given a snapshot at `index`.
    ///
    /// Keeps the entries that lagging followers still need. This includes the entries after a
    /// snapshot that is being transferred; without them, its recipient would immediately need
    /// another snapshot.
    fn compaction_index(&self, index: LogIndex) -> LogIndex {
        // Do not compact past raft-rs's own applied index, because raft-rs will still read the
        // later entries. On a leader that index can lag behind the state machine, which does not
        // wait for the local fsync.
        let read = self.node.raft.raft_log.applied;
        let cut = LogIndex(index.0.saturating_sub(self.options.keep_entries).min(read));
        if !self.is_leader() || self.node.store().bytes() >= LOG_BYTES_RETAINED_MAX {
            return cut;
        }
        let others = self.progress().into_iter().filter(|it| it.member != self.options.member);
        let behind = others.filter(|it| it.is_active).map(|it| it.matched);
        behind.chain(self.deliveries.indices()).fold(cut, LogIndex::min)
    }

    fn run_in_background(&self, work: impl FnOnce() + Send + 'static) {
        match self.snapshots.mode {
            ExecutionMode::Background => drop(std::thread::spawn(work)),
            ExecutionMode::Inline => work(),
        }
    }
}
