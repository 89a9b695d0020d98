//! The interface to Raft's durable storage.
//!
//! Appends are buffered until a sync, and must not be acknowledged before it. A store never repairs
//! corruption silently: it reports the damaged file and how to recover.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use novacron_controlplane_core::command::DecodeCommandError;
use novacron_controlplane_core::conversion;
use novacron_controlplane_core::{Envelope, State};
use novacron_protocol::encoding::codec::CodecError;
use novacron_protocol::encoding::record::RecordError;
use novacron_protocol::wire::raft::{EntryKind, RaftConfiguration, RaftEntry, SnapshotMeta};
use novacron_protocol::{LogIndex, MemberId, Term};

/// A member's term, vote and commit index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct HardState {
    pub term: Term,
    pub vote: Option<MemberId>,
    pub commit: LogIndex,
}

/// A snapshot of the state and its position in the log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredSnapshot {
    pub meta: SnapshotMeta,
    /// The encoded, checksummed cluster state. Empty on a member that has not received a snapshot
    /// yet.
    pub state: Bytes,
}

impl StoredSnapshot {
    /// Returns the initial snapshot and hard state of a group whose only voter is `voter`.
    ///
    /// # Errors
    /// [`CodecError`] if the state cannot be encoded.
    pub fn single_voter(
        state: &State,
        voter: MemberId,
        term: Term,
    ) -> Result<(Self, HardState), CodecError> {
        let index = state.applied();
        let configuration =
            RaftConfiguration { voters: vec![voter], ..RaftConfiguration::default() };
        let meta = SnapshotMeta { index, term, configuration };
        let snapshot = Self { meta, state: state.to_snapshot()?.into() };
        Ok((snapshot, HardState { term, vote: None, commit: index }))
    }

    /// Decodes the state. An empty snapshot yields the default state.
    ///
    /// # Errors
    /// [`RecordError`] if the snapshot is corrupt or has an unsupported format.
    pub fn decode(&self) -> Result<State, RecordError> {
        match &self.state[..] {
            [] => Ok(State::default()),
            bytes => State::from_snapshot(bytes),
        }
    }
}

/// Applies a log entry during offline recovery, skipping membership changes.
///
/// # Errors
/// [`DecodeCommandError`] if the entry's command cannot be decoded.
pub fn replay_entry(state: &mut State, entry: &RaftEntry) -> Result<(), DecodeCommandError> {
    if entry.kind != EntryKind::Normal || entry.data.is_empty() {
        state.advance(entry.index);
        return Ok(());
    }
    let envelope = Envelope::decode(&entry.data)?;
    // The state machine may reject the command, which is not a replay error. It is deterministic,
    // so it also rejected the command when the entry was first applied.
    let _ = conversion::apply(state, entry.index, &envelope);
    Ok(())
}

/// The complete contents of a [`LogStore`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LoadedLog {
    pub hard_state: HardState,
    pub snapshot: StoredSnapshot,
    /// Entries after the snapshot, without gaps.
    pub entries: Vec<RaftEntry>,
}

impl LoadedLog {
    /// Validates and combines the parts of a log. Drops the entries that the snapshot covers.
    /// Raises the commit index to the snapshot's index if it is lower.
    ///
    /// # Errors
    /// A description of the inconsistency, such as a gap or a decreasing term.
    pub fn assemble(
        mut hard_state: HardState,
        snapshot: StoredSnapshot,
        mut entries: Vec<RaftEntry>,
    ) -> Result<Self, String> {
        let base = snapshot.meta.index;
        if let Some(first) = entries.first().filter(|first| first.index > base.next()) {
            let last_missing = first.index.0 - 1;
            return Err(format!("entries {} to {last_missing} are missing", base.next()));
        }
        for pair in entries.windows(2) {
            let [before, entry] = pair else { continue };
            if entry.index != before.index.next() {
                return Err(format!("entry {}: entries before it are missing", entry.index));
            }
            if entry.term < before.term {
                return Err(format!("entry {} has a lower term than its predecessor", entry.index));
            }
        }
        entries.retain(|entry| entry.index > base);
        let (last, term) = match entries.last() {
            Some(entry) => (entry.index, entry.term),
            None => (base, snapshot.meta.term),
        };
        hard_state.commit = hard_state.commit.max(base);
        if hard_state.commit > last {
            let commit = hard_state.commit;
            return Err(format!("the commit index is {commit} but the log ends at {last}"));
        }
        if hard_state.term < term {
            let own = hard_state.term;
            return Err(format!("hard state term {own} is lower than the log's term {term}"));
        }
        Ok(Self { hard_state, snapshot, entries })
    }
}

/// Error from opening, reading or writing the Raft log.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// A write or fsync failed. The member must stop, because a retried fsync can hide data loss.
    #[error("cannot write the Raft log: {0}")]
    Failed(String),
    /// The log on disk is corrupt or incomplete.
    #[error(
        "the Raft log in {} is damaged ({detail}); this member must not vote with it. If other \
         members are running, move its data directory away and rejoin it (`novacron member \
         add --replace NAME`). If it is the only member, restore it from a backup with \
         `novacron-controlplane restore`",
        path.display()
    )]
    Corrupt { path: PathBuf, detail: String },
    /// The log has the format of a development build, for which there is no upgrade path.
    #[error(
        "cannot open the Raft log in {}: it was written by a pre-release build, whose format is no \
         longer supported. No data was changed. Keep running that build, or move the data \
         directory away and create a new cluster with `novacron-controlplane init`",
        path.display()
    )]
    PreRelease { path: PathBuf },
    /// The log was written by a newer release.
    #[error("cannot read the Raft log in {}: {detail}", path.display())]
    TooNew { path: PathBuf, detail: String },
    #[error("cannot open the Raft log in {}: {detail}", path.display())]
    Unavailable { path: PathBuf, detail: String },
}

/// A durable log. Used by one thread at a time.
pub trait LogStore: Send + std::fmt::Debug {
    /// Reads and verifies the whole log. Must be called once, before any other method.
    ///
    /// # Errors
    /// [`StoreError`] if the log is unreadable, corrupt or too new.
    fn load(&mut self) -> Result<LoadedLog, StoreError>;

    /// Buffers `entries` and `hard_state` for the next [`Self::sync`]. Existing entries at the same
    /// or higher indices are replaced.
    fn append(&mut self, entries: &[RaftEntry], hard_state: Option<HardState>);

    /// Makes all buffered changes durable.
    ///
    /// # Errors
    /// [`StoreError::Failed`] on a disk error, after which the store is unusable.
    fn sync(&mut self) -> Result<(), StoreError>;

    /// Durably replaces the log with a snapshot from the leader.
    ///
    /// # Errors
    /// [`StoreError::Failed`] on a disk error.
    fn install_snapshot(
        &mut self,
        snapshot: &StoredSnapshot,
        hard_state: HardState,
    ) -> Result<(), StoreError>;

    /// Returns the store for local snapshots, which are saved on another thread.
    fn snapshots(&self) -> Arc<dyn SnapshotStore>;

    /// Compacts the Raft log: makes `snapshot` the current snapshot, and allows entries up to and
    /// including index `cut` to be removed. The snapshot must already be saved. Takes effect with
    /// the next [`Self::sync`].
    fn compact(&mut self, snapshot: &SnapshotMeta, cut: LogIndex);
}

/// Stores snapshot files for a [`LogStore`].
pub trait SnapshotStore: Send + Sync + std::fmt::Debug {
    /// Saves a snapshot durably. It becomes current only with [`LogStore::compact`].
    ///
    /// # Errors
    /// [`StoreError::Failed`] on a disk error.
    fn save(&self, snapshot: &StoredSnapshot) -> Result<(), StoreError>;
}
