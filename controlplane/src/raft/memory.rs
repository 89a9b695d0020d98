//! The log as raft-rs reads it: in memory, so that reading can never fail.
//!
//! raft-rs panics when a read of its storage fails, so nothing is read from disk while it runs. What
//! is here is durable, or on its way to the disk: Raft itself keeps the two apart. In a burst of writes only the log's end is here, and the
//! snapshot does not reach up to it: who is further behind waits for a new one.

use std::cell::Cell;
use std::collections::VecDeque;

use novacron_protocol::LogIndex;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use super::convert;
use super::store::{Loaded, StoredSnapshot};

/// In one turn: to free all that are due would hold it up.
const FORGOTTEN_AT_ONCE: usize = 1_024;

pub(super) struct MemoryLog {
    hard_state: HardState,
    /// The newest snapshot: what a follower that needs an older entry is sent.
    snapshot: StoredSnapshot,
    /// Index and term before the first entry kept.
    base: (u64, u64),
    entries: VecDeque<Entry>,
    /// What the entries weigh, and what those weigh that are forgotten though no snapshot has them.
    bytes: u64,
    forgotten_bytes: u64,
    /// The configuration as of what is applied.
    configuration: ConfState,
    /// A member needs a snapshot that does not exist yet.
    snapshot_wanted: Cell<bool>,
}

impl MemoryLog {
    pub(super) fn new(loaded: &Loaded) -> Self {
        let meta = &loaded.snapshot.meta;
        let entries: VecDeque<Entry> =
            loaded.entries.iter().cloned().map(convert::entry_from_wire).collect();
        Self {
            bytes: entries.iter().map(weight).sum(),
            forgotten_bytes: 0,
            hard_state: convert::hard_state_from_wire(loaded.hard_state),
            snapshot: loaded.snapshot.clone(),
            base: (meta.index.0, meta.term.0),
            entries,
            configuration: convert::configuration_from_wire(&meta.configuration),
            snapshot_wanted: Cell::new(false),
        }
    }

    /// Whether a newer snapshot is asked for; asking once is enough.
    pub(super) fn take_snapshot_wanted(&self) -> bool {
        self.snapshot_wanted.take()
    }

    pub(super) fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    pub(super) fn set_hard_state(&mut self, state: HardState) {
        self.hard_state = state;
    }

    /// What the entries weigh.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The same with those that only the disk has.
    pub(super) fn bytes_on_disk(&self) -> u64 {
        self.bytes + self.forgotten_bytes
    }

    pub(super) fn configuration(&self) -> &ConfState {
        &self.configuration
    }

    pub(super) fn set_configuration(&mut self, configuration: ConfState) {
        self.configuration = configuration;
    }

    pub(super) fn snapshot_index(&self) -> LogIndex {
        self.snapshot.meta.index
    }

    /// The index before the first entry that is here.
    pub(super) fn base(&self) -> LogIndex {
        LogIndex(self.base.0)
    }

    /// Appends, replacing what conflicts.
    pub(super) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        let keep = self.count_up_to(LogIndex(first.index.saturating_sub(1)));
        self.bytes -= self.entries.drain(keep..).map(|entry| weight(&entry)).sum::<u64>();
        self.bytes += entries.iter().map(weight).sum::<u64>();
        self.entries.extend(entries.iter().cloned());
    }

    /// Takes the place of everything that a snapshot from the leader covers.
    pub(super) fn install(&mut self, snapshot: StoredSnapshot) {
        let meta = &snapshot.meta;
        self.entries.clear();
        (self.bytes, self.forgotten_bytes) = (0, 0);
        self.base = (meta.index.0, meta.term.0);
        self.configuration = convert::configuration_from_wire(&meta.configuration);
        self.hard_state.commit = self.hard_state.commit.max(meta.index.0);
        self.hard_state.term = self.hard_state.term.max(meta.term.0);
        self.snapshot = snapshot;
    }

    /// Notes a snapshot of our own, and lets go of entries up to and including `index`. What is no longer
    /// needed is given back: to free it takes milliseconds, which are for others to spend.
    pub(super) fn compact(
        &mut self,
        snapshot: StoredSnapshot,
        index: LogIndex,
    ) -> impl Send + 'static + use<> {
        self.snapshot_wanted.set(false);
        self.forgotten_bytes = 0;
        // It will be as long again, and would be copied each time that it doubles.
        let mut kept = VecDeque::with_capacity(self.entries.len());
        kept.extend(self.entries.drain(self.count_up_to(index)..));
        let cut = std::mem::replace(&mut self.entries, kept);
        self.bytes -= cut.iter().map(weight).sum::<u64>();
        if let Some(last) = cut.back() {
            self.base = (last.index, last.term);
        }
        (std::mem::replace(&mut self.snapshot, snapshot), cut)
    }

    /// Lets go of applied entries up to and including `index` without a snapshot, [`FORGOTTEN_AT_ONCE`] at most.
    pub(super) fn forget(&mut self, index: LogIndex) {
        let count = self.count_up_to(index).min(FORGOTTEN_AT_ONCE);
        for entry in self.entries.drain(..count) {
            self.base = (entry.index, entry.term);
            self.bytes -= weight(&entry);
            self.forgotten_bytes += weight(&entry);
        }
    }

    /// The newest snapshot and the entries after it, up to `last`; `None` when some of them are forgotten.
    pub(super) fn after_snapshot(&self, last: LogIndex) -> Option<(StoredSnapshot, Vec<Entry>)> {
        let entries = || self.between(self.snapshot.meta.index, last).cloned().collect();
        self.follows_snapshot().then(|| (self.snapshot.clone(), entries()))
    }

    /// The entries after `before`, up to and including `last`, as far as they are here.
    pub(super) fn between(&self, before: LogIndex, last: LogIndex) -> impl Iterator<Item = &Entry> {
        let end = self.count_up_to(last);
        self.entries.range(self.count_up_to(before).min(end)..end)
    }

    /// How many are here up to and including `index`.
    fn count_up_to(&self, index: LogIndex) -> usize {
        let count = usize::try_from(index.0.saturating_sub(self.base.0)).unwrap_or(usize::MAX);
        count.min(self.entries.len())
    }

    /// Whether all entries after the snapshot are here.
    pub(super) fn follows_snapshot(&self) -> bool {
        self.base.0 <= self.snapshot.meta.index.0
    }

    fn last(&self) -> u64 {
        self.entries.back().map_or(self.base.0, |entry| entry.index)
    }
}

impl Storage for MemoryLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.configuration.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.base.0 {
            return Err(StorageError::Compacted.into());
        }
        let wanted = self.between(LogIndex(low - 1), LogIndex(high.saturating_sub(1)));
        let budget = max_size.into().unwrap_or(u64::MAX);
        let mut used = 0_u64;
        let within = |entry: &&Entry| {
            let first = used == 0;
            used += weight(entry);
            first || used <= budget
        };
        Ok(wanted.take_while(within).cloned().collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.base.0 {
            return Ok(self.base.1);
        }
        if index < self.base.0 {
            return Err(StorageError::Compacted.into());
        }
        let at = usize::try_from(index - self.base.0 - 1).unwrap_or(usize::MAX);
        self.entries.get(at).map(|entry| entry.term).ok_or(StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.base.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    /// With its body, so that a message always has the one that it speaks of. A member takes no
    /// snapshot from before it was in the group, and has no use for one after which entries are missing: a newer one
    /// is asked for.
    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let StoredSnapshot { meta, state } = &self.snapshot;
        let configuration = &meta.configuration;
        let mut ids = configuration
            .voters
            .iter()
            .chain(&configuration.learners)
            .chain(&configuration.voters_outgoing);
        if meta.index.0 < request_index || !self.follows_snapshot() || !ids.any(|id| id.0 == to) {
            self.snapshot_wanted.set(true);
            return Err(StorageError::SnapshotTemporarilyUnavailable.into());
        }
        Ok(convert::snapshot_from_wire(meta, state.clone()))
    }
}

/// Bytes of an entry with what is around its content, about.
fn weight(entry: &Entry) -> u64 {
    (entry.data.len() + entry.context.len() + 64) as u64
}
