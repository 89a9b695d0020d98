//! The in-memory log that raft-rs reads.
//!
//! raft-rs panics on a storage read error, so the disk is read only at startup. The newest entries
//! in memory may not be durable yet.
//!
//! To save memory during a write burst, applied entries may be evicted before a snapshot covers
//! them. A follower that needs an evicted entry waits for the next snapshot.

use std::cell::Cell;
use std::collections::VecDeque;

use novacron_protocol::LogIndex;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use crate::raft::convert;
use crate::raft::store::{LoadedLog, StoredSnapshot};

/// Maximum number of log entries evicted from memory per iteration of the Raft driver, because
/// freeing many at once would stall the driver.
const EVICTIONS_PER_TURN_MAX: usize = 1_024;

pub(crate) struct MemoryLog {
    hard_state: HardState,
    /// The latest snapshot, sent to followers that need compacted entries.
    snapshot: StoredSnapshot,
    /// Index and term of the entry preceding `entries`.
    base: (u64, u64),
    entries: VecDeque<Entry>,
    /// Approximate size of `entries` in bytes.
    bytes: u64,
    /// Approximate size in bytes of the log entries that were evicted from memory and that no
    /// snapshot covers yet.
    evicted_bytes: u64,
    /// The Raft membership as of the last applied log entry.
    configuration: ConfState,
    /// Set when a follower needs a newer snapshot than the latest one.
    snapshot_wanted: Cell<bool>,
}

impl MemoryLog {
    pub(crate) fn new(loaded: &LoadedLog) -> Self {
        let meta = &loaded.snapshot.meta;
        let entries: VecDeque<Entry> =
            loaded.entries.iter().cloned().map(convert::entry_from_wire).collect();
        Self {
            bytes: entries.iter().map(entry_bytes).sum(),
            evicted_bytes: 0,
            hard_state: convert::hard_state_from_wire(loaded.hard_state),
            snapshot: loaded.snapshot.clone(),
            base: (meta.index.0, meta.term.0),
            entries,
            configuration: convert::configuration_from_wire(&meta.configuration),
            snapshot_wanted: Cell::new(false),
        }
    }

    /// Returns whether a follower needs a newer snapshot, and clears the flag.
    pub(crate) fn take_snapshot_wanted(&self) -> bool {
        self.snapshot_wanted.take()
    }

    pub(crate) fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    pub(crate) fn set_hard_state(&mut self, state: HardState) {
        self.hard_state = state;
    }

    /// Returns the approximate size in bytes of the log entries in memory.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the approximate size in bytes of the log entries, including those evicted from
    /// memory.
    pub(crate) fn bytes_on_disk(&self) -> u64 {
        self.bytes + self.evicted_bytes
    }

    pub(crate) fn configuration(&self) -> &ConfState {
        &self.configuration
    }

    pub(crate) fn set_configuration(&mut self, configuration: ConfState) {
        self.configuration = configuration;
    }

    pub(crate) fn snapshot_index(&self) -> LogIndex {
        self.snapshot.meta.index
    }

    /// Returns the index preceding the first entry in memory.
    pub(crate) fn base(&self) -> LogIndex {
        LogIndex(self.base.0)
    }

    /// Appends entries, overwriting any at the same or higher indices.
    pub(crate) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        let keep = self.count_up_to(LogIndex(first.index.saturating_sub(1)));
        self.bytes -= self.entries.drain(keep..).map(|entry| entry_bytes(&entry)).sum::<u64>();
        self.bytes += entries.iter().map(entry_bytes).sum::<u64>();
        self.entries.extend(entries.iter().cloned());
    }

    /// Replaces the log with a snapshot from the leader.
    pub(crate) fn install(&mut self, snapshot: StoredSnapshot) {
        let meta = &snapshot.meta;
        self.entries.clear();
        (self.bytes, self.evicted_bytes) = (0, 0);
        self.base = (meta.index.0, meta.term.0);
        self.configuration = convert::configuration_from_wire(&meta.configuration);
        self.hard_state.commit = self.hard_state.commit.max(meta.index.0);
        self.hard_state.term = self.hard_state.term.max(meta.term.0);
        self.snapshot = snapshot;
    }

    /// Records a local snapshot and removes entries up to and including `index`. Freeing the
    /// removed data takes milliseconds, so it is returned for the caller to drop on another thread.
    pub(crate) fn compact(
        &mut self,
        snapshot: StoredSnapshot,
        index: LogIndex,
    ) -> impl Send + 'static + use<> {
        self.snapshot_wanted.set(false);
        self.evicted_bytes = 0;
        // New entries will soon refill the compacted Raft log to about its current length. Reserve
        // that capacity now to avoid reallocations.
        let mut retained = VecDeque::with_capacity(self.entries.len());
        retained.extend(self.entries.drain(self.count_up_to(index)..));
        let cut = std::mem::replace(&mut self.entries, retained);
        self.bytes -= cut.iter().map(entry_bytes).sum::<u64>();
        if let Some(last) = cut.back() {
            self.base = (last.index, last.term);
        }
        (std::mem::replace(&mut self.snapshot, snapshot), cut)
    }

    /// Drops applied log entries up to and including `index` from memory, even if no snapshot
    /// covers them yet. Drops at most [`EVICTIONS_PER_TURN_MAX`] entries per call.
    pub(crate) fn evict(&mut self, index: LogIndex) {
        let count = self.count_up_to(index).min(EVICTIONS_PER_TURN_MAX);
        for entry in self.entries.drain(..count) {
            self.base = (entry.index, entry.term);
            self.bytes -= entry_bytes(&entry);
            self.evicted_bytes += entry_bytes(&entry);
        }
    }

    /// Returns the latest snapshot and the entries after it up to `last`, or `None` if some were
    /// evicted.
    pub(crate) fn after_snapshot(&self, last: LogIndex) -> Option<(StoredSnapshot, Vec<Entry>)> {
        let entries = || self.between(self.snapshot.meta.index, last).cloned().collect();
        self.follows_snapshot().then(|| (self.snapshot.clone(), entries()))
    }

    /// Returns the in-memory entries after `before`, up to and including `last`.
    pub(crate) fn between(&self, before: LogIndex, last: LogIndex) -> impl Iterator<Item = &Entry> {
        let end = self.count_up_to(last);
        self.entries.range(self.count_up_to(before).min(end)..end)
    }

    /// Counts the in-memory entries up to and including `index`.
    fn count_up_to(&self, index: LogIndex) -> usize {
        let count = usize::try_from(index.0.saturating_sub(self.base.0)).unwrap_or(usize::MAX);
        count.min(self.entries.len())
    }

    /// Returns whether all entries after the snapshot are in memory.
    pub(crate) fn follows_snapshot(&self) -> bool {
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
            used += entry_bytes(entry);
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

    /// Returns the latest snapshot, both metadata and data, for sending to member `to`.
    ///
    /// The snapshot is unusable if it predates `request_index` or the addition of that member. It
    /// is also unusable if later log entries were evicted from memory. In these cases the call
    /// fails and schedules a new snapshot.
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

/// Returns the approximate memory use of a log entry in bytes, including fixed overhead.
fn entry_bytes(entry: &Entry) -> u64 {
    (entry.data.len() + entry.context.len() + 64) as u64
}
