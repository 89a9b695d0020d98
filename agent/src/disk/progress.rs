//! Cancellation and progress of disk copies.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Instant;

use novacron_protocol::Millis;
use novacron_protocol::storage::copy::CopyProgress;
use parking_lot::Mutex;
use uuid::Uuid;

/// Follows one copy. A function that tells whether to abort is the simplest observer.
pub trait CopyObserver {
    fn should_abort(&self) -> bool;

    /// Receives the share of the disk that is done, from 0 to 1.
    fn report(&self, _fraction: f64) {}
}

impl<F: Fn() -> bool> CopyObserver for F {
    fn should_abort(&self) -> bool {
        self()
    }
}

/// The start and progress of this host's running copies, by the id of their VM or volume.
#[derive(Debug, Default)]
pub(crate) struct RunningCopies(Mutex<BTreeMap<Uuid, (Instant, f64)>>);

/// An entry of [`RunningCopies`], which is removed on drop.
pub(crate) struct RunningCopy<'a> {
    all: &'a RunningCopies,
    id: Uuid,
    should_abort: &'a dyn Fn() -> bool,
    /// The index of the current disk, and the number of disks.
    disk: Cell<(usize, usize)>,
}

impl RunningCopies {
    pub(crate) fn begin<'a>(
        &'a self,
        id: Uuid,
        should_abort: &'a dyn Fn() -> bool,
    ) -> RunningCopy<'a> {
        self.0.lock().insert(id, (Instant::now(), 0.0));
        RunningCopy { all: self, id, should_abort, disk: Cell::new((0, 1)) }
    }

    pub(crate) fn progress(&self, id: Uuid) -> Option<CopyProgress> {
        let (started, fraction) = *self.0.lock().get(&id)?;
        let elapsed = Millis(started.elapsed().as_millis() as u64);
        Some(CopyProgress { percent: (fraction * 100.0) as u8, elapsed })
    }
}

impl RunningCopy<'_> {
    /// Makes later reports count as those of disk `index`, from 0, among `count`.
    pub(crate) fn begin_disk(&self, index: usize, count: usize) {
        self.disk.set((index, count));
    }
}

impl CopyObserver for RunningCopy<'_> {
    fn should_abort(&self) -> bool {
        (self.should_abort)()
    }

    fn report(&self, fraction: f64) {
        let (index, count) = self.disk.get();
        if let Some((_, done)) = self.all.0.lock().get_mut(&self.id) {
            *done = (index as f64 + fraction) / count as f64;
        }
    }
}

impl Drop for RunningCopy<'_> {
    fn drop(&mut self) {
        self.all.0.lock().remove(&self.id);
    }
}
