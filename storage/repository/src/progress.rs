//! Progress counters and cancellation.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use crate::error::{RepositoryError, Result};

/// Lets another thread watch and cancel an operation. Counters add up over the calls that share it.
#[derive(Debug, Default)]
pub struct Progress {
    total: AtomicU64,
    done: AtomicU64,
    read: AtomicU64,
    to_read: AtomicU64,
    packed: AtomicU64,
    stored: AtomicU64,
    cancelled: AtomicBool,
}

impl Progress {
    /// Virtual size of the disks that the operation is known to cover so far.
    pub fn total_bytes(&self) -> u64 {
        self.total.load(Relaxed)
    }

    /// The finished part of [`Self::total_bytes`], including unchanged and empty ranges.
    pub fn done_bytes(&self) -> u64 {
        self.done.load(Relaxed)
    }

    /// Bytes read from the disks by a backup, or from packs by a restore or verification.
    pub fn read_bytes(&self) -> u64 {
        self.read.load(Relaxed)
    }

    /// Estimates the bytes of packs that a backup writes in all, or `None` before it has read any data.
    ///
    /// The unread data is assumed to compress and deduplicate as well as the data so far.
    pub fn estimated_bytes(&self) -> Option<u64> {
        let (packed, read) = (self.packed.load(Relaxed), self.read_bytes());
        let to_read = self.to_read.load(Relaxed).max(read);
        (u128::from(packed) * u128::from(to_read)).checked_div(read.into())?.try_into().ok()
    }

    /// Bytes of packs written to the store.
    pub fn stored_bytes(&self) -> u64 {
        self.stored.load(Relaxed)
    }

    /// Makes the operation fail with [`RepositoryError::Cancelled`] after its current requests.
    pub fn cancel(&self) {
        self.cancelled.store(true, Relaxed);
    }

    /// Whether [`Self::cancel`] was called.
    pub fn is_cancelled(&self) -> bool {
        self.cancelled.load(Relaxed)
    }

    pub(crate) fn check(&self) -> Result<()> {
        if self.is_cancelled() { Err(RepositoryError::Cancelled) } else { Ok(()) }
    }

    pub(crate) fn add_total(&self, bytes: u64) {
        self.total.fetch_add(bytes, Relaxed);
    }

    pub(crate) fn add_done(&self, bytes: u64) {
        self.done.fetch_add(bytes, Relaxed);
    }

    pub(crate) fn add_read(&self, bytes: u64) {
        self.read.fetch_add(bytes, Relaxed);
    }

    pub(crate) fn add_to_read(&self, bytes: u64) {
        self.to_read.fetch_add(bytes, Relaxed);
    }

    pub(crate) fn add_packed(&self, bytes: u64) {
        self.packed.fetch_add(bytes, Relaxed);
    }

    pub(crate) fn add_stored(&self, bytes: u64) {
        self.stored.fetch_add(bytes, Relaxed);
    }
}
