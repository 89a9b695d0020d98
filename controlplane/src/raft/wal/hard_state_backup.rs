//! A second copy of the Raft hard state (term, vote and commit index), used to detect a truncated
//! WAL.
//!
//! A WAL can lose its newest records if a file is restored from an old copy or a disk ignores an
//! fsync. Such a WAL still looks valid, but the member could help to elect a leader that lacks
//! committed entries.
//!
//! The copy is always written after the WAL, so a WAL that is behind the copy has lost data. It is
//! updated only for new votes and snapshots, so it adds few fsyncs.

use std::io;
use std::sync::Arc;

use novacron_protocol::LogIndex;
use novacron_protocol::encoding::record::{self, RecordError};

use super::disk::{self, Disk};
use crate::raft::store::{HardState, LoadedLog};

/// Format version of the file that holds a second copy of the Raft hard state.
const FORMAT: u16 = 1;
pub(crate) const NAME: &str = "mark";

/// A file with a second copy of the Raft hard state, used to detect a truncated WAL.
#[derive(Debug)]
pub(crate) struct HardStateBackup {
    disk: Arc<dyn Disk>,
    /// Cached copy of the Raft hard state in the backup file. Holds the default value until the
    /// file is first read or written.
    saved: HardState,
}

/// Error from reading the backup copy of the Raft hard state.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HardStateBackupError {
    #[error("cannot read the hard state backup (file `mark`): {0}")]
    File(#[from] io::Error),
    #[error("cannot decode the hard state backup (file `mark`): {0}")]
    Record(#[from] RecordError),
}

impl HardStateBackup {
    pub(crate) fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk, saved: HardState::default() }
    }

    pub(crate) fn read(&mut self) -> Result<(), HardStateBackupError> {
        self.saved = record::decode(FORMAT, &self.disk.read(NAME)?)?;
        Ok(())
    }

    /// Returns whether the term or vote of `hard_state` differs from the saved one.
    pub(crate) fn is_behind(&self, hard_state: HardState) -> bool {
        (hard_state.term, hard_state.vote) != (self.saved.term, self.saved.vote)
    }

    /// Writes `hard_state` to the backup file and fsyncs it. The WAL must already contain this hard
    /// state and all log entries up to its commit index.
    pub(crate) fn save(&mut self, hard_state: HardState) -> io::Result<()> {
        let bytes = record::encode(FORMAT, &hard_state).map_err(io::Error::other)?;
        disk::replace(&*self.disk, NAME, &[&bytes])?;
        self.saved = hard_state;
        Ok(())
    }

    /// Updates the commit index in the backup copy of the Raft hard state, if `commit` is higher.
    /// The WAL must already contain all log entries up to `commit`.
    pub(crate) fn save_commit(&mut self, commit: LogIndex) -> io::Result<()> {
        self.save(HardState { commit: commit.max(self.saved.commit), ..self.saved })
    }

    /// Checks the loaded WAL against the backup copy of the Raft hard state. Returns an error
    /// message if the WAL has lost a vote or committed entries.
    pub(crate) fn missing(&self, loaded: &LoadedLog) -> Option<String> {
        let (saved, found) = (self.saved, loaded.hard_state);
        let last = loaded.entries.last().map_or(loaded.snapshot.meta.index, |entry| entry.index);
        let vote_is_lost =
            found.term == saved.term && saved.vote.is_some() && found.vote != saved.vote;
        if found.term < saved.term || vote_is_lost {
            Some(format!("the latest vote, of term {}, is missing", saved.term))
        } else if last < saved.commit {
            Some(format!("expected entries up to {} but the log ends at {last}", saved.commit))
        } else {
            None
        }
    }
}
