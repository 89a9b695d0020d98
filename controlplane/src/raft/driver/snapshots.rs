//! Snapshots of the member's own making: serialised and written beside the driver, from a clone of the
//! state.
//!
//! One costs as much as thousands of writes. In a burst they would follow each other several times a second, so the next
//! is put off (decision 31): entries leave the memory as if it had been made, and stay on the disk until it is.

use std::sync::Arc;
use std::time::Instant;

use novacron_protocol::LogIndex;
use novacron_protocol::Term;
use novacron_protocol::codec::CodecError;
use novacron_protocol::wire::raft::SnapshotMeta;
use tokio::sync::oneshot;

use super::{Driver, DriverError, Hands, Outbound};
use crate::raft::convert;
use crate::raft::handle::{Input, LogCopy, SnapshotFault};
use crate::raft::store::{Loaded, SnapshotStore, StoredSnapshot};

/// Entries weigh this much more than the last snapshot, which is compressed, before the next is made: what
/// snapshots cost stays a fraction of what writing costs, however large the state is.
const WEIGHT: u64 = 5;
/// Entries of this weight are cut in any case: they are in memory.
const LOG_BYTES_MAX: u64 = 8 << 20;
/// With entries of this weight no snapshot is put off: a start has to read and apply them.
const LOG_BYTES_ON_DISK_MAX: u64 = 96 << 20;

/// Entries of this weight are kept for members that are behind; with more they need a snapshot.
const LOG_BYTES_KEPT_MAX: u64 = 64 << 20;

/// Makes a snapshot, keeps it, and tells the driver.
type Making = Box<dyn FnOnce() + Send>;

/// When to make the next snapshot, who does it, and where it goes.
pub(super) struct SnapshotMaker {
    store: Arc<dyn SnapshotStore>,
    hands: Hands,
    /// Waits for whoever turns the driver.
    waiting: Option<Making>,
    is_under_way: bool,
    /// The newest index of which one was tried.
    tried: LogIndex,
    /// Bytes of the last one.
    last_bytes: u64,
    /// When the last one of this life was begun.
    last_begun: Option<Instant>,
}

impl SnapshotMaker {
    pub(super) fn new(loaded: &Loaded, store: Arc<dyn SnapshotStore>, hands: Hands) -> Self {
        let last_bytes = loaded.snapshot.state.len() as u64;
        let tried = LogIndex(0);
        Self {
            store,
            hands,
            waiting: None,
            is_under_way: false,
            tried,
            last_bytes,
            last_begun: None,
        }
    }

    pub(super) fn waits(&self) -> bool {
        self.waiting.is_some()
    }

    pub(super) fn make_waiting(&mut self) {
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
        let newest = memory.snapshot_index().max(self.snapshots.tried);
        let since = applied.0.saturating_sub(newest.0);
        // A snapshot's configuration is never joint: that lasts for some round trips only.
        if self.snapshots.is_under_way || since == 0 || self.is_joint() {
            return;
        }
        let bytes = memory.bytes_on_disk();
        let outweighs = bytes >= (self.snapshots.last_bytes * WEIGHT).min(LOG_BYTES_MAX);
        let is_due = since >= self.options.snapshot_every && outweighs;
        let is_recent = |begun| self.now < begun + self.options.snapshot_pause;
        let is_put_off =
            self.snapshots.last_begun.is_some_and(is_recent) && bytes < LOG_BYTES_ON_DISK_MAX;
        if memory.take_snapshot_wanted() || (is_due && !is_put_off) {
            self.begin_snapshot(self.snapshot_meta());
        } else if is_due {
            // Members may be as late as they may on average between two snapshots.
            let cut = self.cut_for(LogIndex(applied.0 - self.options.snapshot_every / 2));
            self.node.mut_store().forget(cut);
        }
    }

    /// Before the members change: none can be made while they are exchanged, and the end of that may need the vote of
    /// one that needs a snapshot.
    pub(super) fn make_snapshot_that_was_put_off(&mut self) {
        if !self.node.store().follows_snapshot() && !self.snapshots.is_under_way {
            self.begin_snapshot(self.snapshot_meta());
        }
    }

    /// Of a snapshot of what is applied.
    fn snapshot_meta(&self) -> SnapshotMeta {
        let (index, memory) = (self.state.applied(), self.node.store());
        let term =
            raft::Storage::term(memory, index.0).expect("no cut goes beyond what is applied");
        let configuration = convert::configuration_to_wire(memory.configuration());
        SnapshotMeta { index, term: Term(term), configuration }
    }

    fn begin_snapshot(&mut self, meta: SnapshotMeta) {
        let began = Instant::now();
        self.snapshots.is_under_way = true;
        (self.snapshots.tried, self.snapshots.last_begun) = (meta.index, Some(self.now));
        let (state, inbox) = (self.state.clone(), self.inbox_tx.clone());
        let (store, metrics) = (Arc::clone(&self.snapshots.store), Arc::clone(&self.metrics));
        let make = move || {
            let began = Instant::now();
            // Where processors are short, each step of a write would wait for the end of a time slice.
            let encoded = state.to_snapshot_with_pauses(std::thread::yield_now);
            let made = encoded.map_err(SnapshotFault::State).and_then(|state| {
                let snapshot = StoredSnapshot { meta, state: state.into() };
                store.save(&snapshot).map_err(SnapshotFault::Disk)?;
                Ok(snapshot)
            });
            metrics.snapshots.observe(began.elapsed());
            let _ = inbox.blocking_send(Input::SnapshotMade(made));
        };
        match self.snapshots.hands {
            Hands::Threads => drop(std::thread::spawn(make)),
            Hands::Callers => self.snapshots.waiting = Some(Box::new(make)),
        }
        self.metrics.snapshot_pauses.observe(began.elapsed());
    }

    /// For a backup. Entries are taken apart beside the driver: here they are only counted once more. Where some are on the
    /// disk only, the copy has a snapshot of its own and no entries.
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
        self.do_aside(move || _ = reply.send(copy()));
    }

    /// A state too large for a snapshot is not fatal: the log is still whole, and no more of it is forgotten. A disk that fails is.
    pub(super) fn keep_snapshot(
        &mut self,
        made: Result<StoredSnapshot, SnapshotFault>,
    ) -> Result<(), DriverError> {
        self.snapshots.is_under_way = false;
        let snapshot = match made {
            Ok(snapshot) => snapshot,
            Err(SnapshotFault::Disk(error)) => return Err(error.into()),
            Err(SnapshotFault::State(error)) => {
                tracing::error!(%error, "cannot make a snapshot; the log grows");
                self.snapshots.last_begun = None;
                return Ok(());
            }
        };
        if snapshot.meta.index <= self.node.store().snapshot_index() {
            return Ok(());
        }
        let began = Instant::now();
        let cut = self.cut_for(snapshot.meta.index).max(self.node.store().base());
        self.log.compact(snapshot.meta.clone(), cut);
        tracing::debug!(index = %snapshot.meta.index, "made a snapshot");
        self.snapshots.last_bytes = snapshot.state.len() as u64;
        self.metrics.note_snapshot(self.now.duration_since(self.started));
        let outdated = self.node.mut_store().compact(snapshot, cut);
        self.do_aside(move || drop(outdated));
        self.metrics.snapshot_pauses.observe(began.elapsed());
        Ok(())
    }

    /// Up to where the log is not needed any more once there is a snapshot of `index`. Members that are behind, or are
    /// being sent an older snapshot, go on with the entries after that: they would never catch up by one snapshot
    /// after the other.
    fn cut_for(&self, index: LogIndex) -> LogIndex {
        // raft-rs has yet to read what was applied ahead of the disk.
        let read = self.node.raft.raft_log.applied;
        let cut = LogIndex(index.0.saturating_sub(self.options.keep_entries).min(read));
        if !self.leads() || self.node.store().bytes() >= LOG_BYTES_KEPT_MAX {
            return cut;
        }
        let others = self.progress().into_iter().filter(|it| it.member != self.options.member);
        let behind = others.filter(|it| it.is_active).map(|it| it.matched);
        behind.chain(self.deliveries.indices()).fold(cut, LogIndex::min)
    }

    /// Has somebody else do what nobody waits for.
    fn do_aside(&self, work: impl FnOnce() + Send + 'static) {
        match self.snapshots.hands {
            Hands::Threads => drop(std::thread::spawn(work)),
            Hands::Callers => work(),
        }
    }
}
