//! Lets the simulator run the Raft driver without threads: the caller supplies the time and
//! triggers WAL writes and snapshots.

use std::time::Instant;

use novacron_controlplane_core::State;
use novacron_protocol::Term;

use super::{Driver, DriverError, DriverOptions, ExecutionMode, Outbound};
use crate::raft::handle::RaftHandle;
use crate::raft::store::LogStore;

/// Callback that receives the state after each applied entry (with the entry's term) and after each
/// installed snapshot (with `None`).
pub type ApplyObserver = Box<dyn FnMut(&State, Option<Term>) + Send>;

impl<O: Outbound> Driver<O> {
    /// Like [`Driver::open`], but without background threads. The caller invokes [`Driver::turn`],
    /// [`Self::write_log`] and [`Self::make_snapshot`].
    ///
    /// # Errors
    /// As for [`Driver::open`].
    pub fn open_manual(
        now: Instant,
        options: DriverOptions,
        store: Box<dyn LogStore>,
        outbound: O,
        observer: ApplyObserver,
    ) -> Result<(Self, RaftHandle), DriverError> {
        Self::open_with(ExecutionMode::Inline, now, options, store, outbound, Some(observer))
    }

    pub(super) fn notify_observer(&mut self, entry: Option<Term>) {
        if let Some(observer) = &mut self.observer {
            observer(&self.state, entry);
        }
    }

    /// Returns whether WAL writes are queued.
    pub fn has_log_work(&self) -> bool {
        self.log.has_queued_jobs()
    }

    /// Writes and fsyncs the queued WAL records. The next call of [`Driver::turn`] processes the
    /// result.
    pub fn write_log(&mut self) {
        self.log.run_jobs();
    }

    /// Returns whether a Raft snapshot is waiting to be created by [`Self::make_snapshot`].
    pub fn has_snapshot_work(&self) -> bool {
        self.snapshots.has_queued_job()
    }

    /// Encodes and saves the pending Raft snapshot. The next call of [`Driver::turn`] processes the
    /// result.
    pub fn make_snapshot(&mut self) {
        self.snapshots.run_queued_job();
    }
}
