//! Wraps the Raft log store and records all writes for the simulator's invariant checks.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, Mutex, PoisonError};

use novacron_controlplane::raft::{
    HardState, LoadedLog, LogStore, SnapshotStore, StoreError, StoredSnapshot,
};
use novacron_controlplane_core::Envelope;
use novacron_protocol::wire::raft::{EntryKind, RaftEntry, SnapshotMeta};
use novacron_protocol::{LogIndex, RequestId, Term};

/// A write to a member's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogWrite {
    /// The whole Raft log was replaced. The new log starts after the given index.
    Reset(LogIndex),
    Entry {
        index: LogIndex,
        fingerprint: EntryFingerprint,
    },
    /// An fsync completed. All earlier log writes and the given Raft hard state are now durable.
    Synced(HardState),
}

/// Fingerprint of a Raft log entry, used to compare the members' logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryFingerprint {
    pub term: Term,
    pub content: u64,
    pub request: Option<RequestId>,
}

impl EntryFingerprint {
    fn of(entry: &RaftEntry) -> Self {
        let is_command = entry.kind == EntryKind::Normal && !entry.data.is_empty();
        let envelope = is_command.then(|| Envelope::decode(&entry.data).ok()).flatten();
        Self {
            term: entry.term,
            content: hash(&entry.data),
            request: envelope.and_then(|envelope| envelope.request).map(|key| key.id),
        }
    }
}

/// A fast, non-cryptographic hash for comparing entries.
pub fn hash(bytes: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(bytes)
}

/// Raft log writes that the invariant checks have not processed yet. Clones share the same list.
#[derive(Debug, Clone, Default)]
pub struct LogWrites(Arc<Mutex<Vec<LogWrite>>>);

impl LogWrites {
    pub fn take(&self) -> Vec<LogWrite> {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn add(&self, notes: impl IntoIterator<Item = LogWrite>) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend(notes);
    }
}

#[derive(Debug)]
pub struct Recorder<S> {
    inner: S,
    notes: LogWrites,
    hard_state: HardState,
}

impl<S: LogStore> Recorder<S> {
    pub fn new(inner: S, notes: LogWrites) -> Self {
        Self { inner, notes, hard_state: HardState::default() }
    }

    fn note_entries(&self, entries: &[RaftEntry]) {
        let note = |entry: &RaftEntry| LogWrite::Entry {
            index: entry.index,
            fingerprint: EntryFingerprint::of(entry),
        };
        self.notes.add(entries.iter().map(note));
    }
}

impl<S: LogStore> LogStore for Recorder<S> {
    fn load(&mut self) -> Result<LoadedLog, StoreError> {
        let loaded = self.inner.load()?;
        self.hard_state = loaded.hard_state;
        self.notes.add([LogWrite::Reset(loaded.snapshot.meta.index)]);
        self.note_entries(&loaded.entries);
        self.notes.add([LogWrite::Synced(self.hard_state)]);
        Ok(loaded)
    }

    fn append(&mut self, entries: &[RaftEntry], hard_state: Option<HardState>) {
        self.hard_state = hard_state.unwrap_or(self.hard_state);
        self.note_entries(entries);
        self.inner.append(entries, hard_state);
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        self.inner.sync()?;
        self.notes.add([LogWrite::Synced(self.hard_state)]);
        Ok(())
    }

    fn install_snapshot(
        &mut self,
        snapshot: &StoredSnapshot,
        hard_state: HardState,
    ) -> Result<(), StoreError> {
        self.inner.install_snapshot(snapshot, hard_state)?;
        self.hard_state = hard_state;
        self.notes.add([LogWrite::Reset(snapshot.meta.index), LogWrite::Synced(hard_state)]);
        Ok(())
    }

    fn snapshots(&self) -> Arc<dyn SnapshotStore> {
        self.inner.snapshots()
    }

    fn compact(&mut self, snapshot: &SnapshotMeta, cut: LogIndex) {
        self.inner.compact(snapshot, cut);
    }
}
