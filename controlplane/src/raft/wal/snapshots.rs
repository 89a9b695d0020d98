//! Snapshot files, each written atomically.
//!
//! ```text
//! | length of meta: u32 | meta (checksummed record) | state (checksummed record) |
//! ```
//! The WAL refers to the current snapshot. Any other snapshot file is a leftover.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use novacron_protocol::encoding::record::{self, RecordError};
use novacron_protocol::wire::raft::SnapshotMeta;

use super::record::LogPosition;
use crate::raft::store::{SnapshotStore, StoreError, StoredSnapshot};
use crate::raft::wal::disk::{self, Disk};

/// Format version of a snapshot file's metadata.
const FORMAT: u16 = 1;
const SUFFIX: &str = ".snapshot";

/// The snapshot files of one WAL. Usable from any thread.
#[derive(Debug, Clone)]
pub(super) struct SnapshotFiles {
    disk: Arc<dyn Disk>,
}

/// Why a snapshot file cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub(super) enum SnapshotFileError {
    #[error(transparent)]
    File(#[from] io::Error),
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error("file is truncated")]
    Short,
    #[error("snapshot metadata does not match the file name")]
    Mismatch,
}

impl SnapshotFiles {
    pub(super) fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk }
    }

    /// Loads the Raft snapshot with the log index and term in `position`. If both are 0, no
    /// snapshot exists yet, and an empty one is returned.
    pub(super) fn load(&self, position: LogPosition) -> Result<StoredSnapshot, SnapshotFileError> {
        if position == LogPosition::default() {
            return Ok(StoredSnapshot::default());
        }
        let bytes = Bytes::from(self.disk.read(&file_name(position))?);
        let [l0, l1, l2, l3, ..] = *bytes else { return Err(SnapshotFileError::Short) };
        let meta_len = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
        let state_at = meta_len.checked_add(4).filter(|at| *at <= bytes.len());
        let state_at = state_at.ok_or(SnapshotFileError::Short)?;
        let meta: SnapshotMeta = record::decode(FORMAT, &bytes[4..state_at])?;
        if (meta.index, meta.term) != (position.index, position.term) {
            return Err(SnapshotFileError::Mismatch);
        }
        let state = bytes.slice(state_at..);
        // Verify only the snapshot data's checksum here. Its format version is checked when the
        // cluster state is decoded.
        record::verify(u16::MAX, &state)?;
        Ok(StoredSnapshot { meta, state })
    }

    /// Removes snapshots older than `position`. Newer snapshots are kept, because another thread
    /// may be writing one.
    pub(super) fn remove_older(&self, position: LogPosition) {
        let current = file_name(position);
        self.remove(|name| name.ends_with(SUFFIX) && name < current.as_str());
    }

    /// Removes every snapshot except the one at `position`. Safe only at startup, when none is
    /// being written.
    pub(super) fn remove_others(&self, position: LogPosition) {
        let current = file_name(position);
        self.remove(|name| name.contains(SUFFIX) && name != current);
    }

    /// Deletes the snapshot files selected by `is_old`. Failures are only logged, because leftover
    /// files are harmless.
    fn remove(&self, is_old: impl Fn(&str) -> bool) {
        let names = self.disk.names().unwrap_or_default();
        for name in names.iter().filter(|name| is_old(name)) {
            if let Err(error) = self.disk.remove(name) {
                tracing::warn!(%name, %error, "cannot remove an old snapshot");
            }
        }
    }

    pub(super) fn write(&self, snapshot: &StoredSnapshot) -> io::Result<()> {
        let position = position_of(snapshot);
        if position == LogPosition::default() {
            return Ok(());
        }
        let meta = record::encode(FORMAT, &snapshot.meta).map_err(io::Error::other)?;
        let meta_len = u32::try_from(meta.len()).map_err(io::Error::other)?;
        let parts = [&meta_len.to_le_bytes(), meta.as_slice(), &snapshot.state];
        disk::replace(&*self.disk, &file_name(position), &parts)
    }
}

impl SnapshotStore for SnapshotFiles {
    fn save(&self, snapshot: &StoredSnapshot) -> Result<(), StoreError> {
        self.write(snapshot).map_err(|error| StoreError::Failed(error.to_string()))
    }
}

pub(super) fn position_of(snapshot: &StoredSnapshot) -> LogPosition {
    LogPosition { index: snapshot.meta.index, term: snapshot.meta.term }
}

pub(super) fn file_name(position: LogPosition) -> String {
    format!("{:020}-{}{SUFFIX}", position.index.0, position.term.0)
}
