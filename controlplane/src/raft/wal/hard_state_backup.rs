//! A backup copy of the Raft hard state, used to detect a truncated WAL.
//!
//! A WAL that lost its tail (a file restored from an old copy, a disk that ignored an fsync) looks
//! valid, but a member voting with it could elect a leader that lacks committed entries. This file
//! records a lower bound for the WAL's contents. It is written after the WAL on each new vote and
//! snapshot, so its fsyncs are rare.

use std::io;
use std::sync::Arc;

use novacron_protocol::LogIndex;
use novacron_protocol::encoding::record::{self, RecordError};

use super::disk::{self, Disk};
use crate::raft::store::{HardState, LoadedLog};

/// Format version of the hard state backup.
const FORMAT: u16 = 1;
pub(crate) const NAME: &str = "mark";

/// The hard state backup file of one WAL.
#[derive(Debug)]
pub(crate) struct HardStateBackup {
    disk: Arc<dyn Disk>,
    /// The hard state stored in the backup file, or the default until the file is first read or
    /// written.
    saved: HardState,
}

/// Why the hard state backup cannot be read.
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

    /// Durably records that the WAL holds `hard_state` and every entry up to its commit index.
    pub(crate) fn save(&mut self, hard_state: HardState) -> io::Result<()> {
        let bytes = record::encode(FORMAT, &hard_state).map_err(io::Error::other)?;
        disk::replace(&*self.disk, NAME, &[&bytes])?;
        self.saved = hard_state;
        Ok(())
    }

    /// Durably records that the WAL holds every entry up to `commit`.
    pub(crate) fn save_commit(&mut self, commit: LogIndex) -> io::Result<()> {
        self.save(HardState { commit: commit.max(self.saved.commit), ..self.saved })
    }

    /// Compares the loaded WAL with the hard state backup, and describes any vote or committed
    /// entries that the WAL has lost.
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
