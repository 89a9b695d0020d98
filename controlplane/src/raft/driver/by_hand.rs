//! A driver without threads: whoever turns it does their work as well, and says what time it is. So a
//! simulator has all that happens in its hand.

use std::time::Instant;

use novacron_controlplane_core::State;
use novacron_protocol::Term;

use super::{Driver, DriverError, DriverOptions, Outbound};
use crate::raft::handle::Handle;
use crate::raft::store::LogStore;

/// Is shown the state after each entry, with the term of that, and after a snapshot took its place.
pub type Witness = Box<dyn FnMut(&State, Option<Term>) + Send>;

impl<O: Outbound> Driver<O> {
    /// As [`Driver::open`]. [`Driver::turn`] then moves it on, [`Self::write_log`] and
    /// [`Self::make_snapshot`] do what else threads do.
    pub fn open_by_hand(
        now: Instant,
        options: DriverOptions,
        store: Box<dyn LogStore>,
        outbound: O,
        witness: Witness,
    ) -> Result<(Self, Handle), DriverError> {
        Self::open_with(None, now, options, store, outbound, Some(witness))
    }

    pub(super) fn show_witness(&mut self, entry: Option<Term>) {
        if let Some(witness) = &mut self.witness {
            witness(&self.state, entry);
        }
    }

    /// Whether something waits to be written.
    pub fn has_log_work(&self) -> bool {
        self.log.waits()
    }

    /// Writes and syncs what waits; the next turn learns what came of it.
    pub fn write_log(&mut self) {
        self.log.work();
    }

    /// Whether a snapshot waits to be made.
    pub fn has_snapshot_work(&self) -> bool {
        self.snapshots.waits()
    }

    /// Makes and keeps the snapshot that waits; the next turn learns what came of it.
    pub fn make_snapshot(&mut self) {
        self.snapshots.make_waiting();
    }
}
