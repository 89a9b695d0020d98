//! Groups Raft proposals or reads into batches (group commit).
//!
//! Each batch needs one round trip to a quorum. That round trip costs dozens of times more than
//! adding a request to a batch.
//!
//! If no batch is in flight, a new request starts immediately. Otherwise the request is queued for
//! the next batch, without waking the Raft driver. The next batch normally starts when the current
//! one finishes. It starts earlier if the current one is slow or many requests are queued.

use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::sync::mpsc::Receiver;

/// Maximum time that new Raft requests are held back while the previous batch awaits a quorum's
/// acknowledgement. The value allows for several LAN round trips.
const BATCH_DELAY_MAX: Duration = Duration::from_millis(2);
/// Maximum number of proposals or reads passed to Raft as one batch.
const BATCH_MAX: usize = 1_024;

#[derive(Debug)]
pub(super) struct BatchQueue<T> {
    queue: Receiver<T>,
    /// The first request of the next batch, if `poll_ready` has already taken it from `queue`.
    first: Option<T>,
    /// While a batch of Raft requests is in flight, new requests are held back until this time at
    /// the latest. `None` if the next batch may start immediately.
    closed_until: Option<Instant>,
}

impl<T> BatchQueue<T> {
    pub(super) fn new(queue: Receiver<T>) -> Self {
        Self { queue, first: None, closed_until: None }
    }

    /// Stops holding back the queued Raft requests, so that the next call of [`Self::take`] returns
    /// them.
    pub(super) fn open(&mut self) {
        self.closed_until = None;
    }

    /// Dequeues the next batch of requests. Returns no requests if the previous batch is unfinished
    /// and started less than [`BATCH_DELAY_MAX`] ago.
    pub(super) fn take(&mut self, now: Instant) -> Vec<T> {
        if self.closed_until.is_some_and(|until| now < until) {
            return Vec::new();
        }
        let next = || self.first.take().or_else(|| self.queue.try_recv().ok());
        let batch: Vec<T> = std::iter::from_fn(next).take(BATCH_MAX).collect();
        self.closed_until = (!batch.is_empty()).then(|| now + BATCH_DELAY_MAX);
        batch
    }

    /// Returns `Ready` when a Raft request is available for the next batch. While requests are held
    /// back for the previous batch to finish, returns `Pending` even if some are queued.
    pub(super) fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.closed_until.is_none()
            && self.first.is_none()
            && let Poll::Ready(first) = self.queue.poll_recv(context)
        {
            self.first = first;
        }
        if self.first.is_some() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns the time at which [`Self::take`] should be called next.
    pub(super) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        self.closed_until.or_else(|| (!self.queue.is_empty()).then_some(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_during_a_round_join_the_next_batch_with_bounded_delay() {
        let (queue_tx, queue) = tokio::sync::mpsc::channel(8);
        let (mut batches, now) = (BatchQueue::new(queue), Instant::now());
        let submit = |n: u8| queue_tx.try_send(n).unwrap();
        submit(1);
        assert_eq!(batches.take(now), [1]);
        submit(2);
        assert!(batches.take(now).is_empty());
        submit(3);
        batches.open();
        assert_eq!(batches.poll_timeout(now), Some(now));
        assert_eq!(batches.take(now), [2, 3]);

        submit(4);
        assert_eq!(batches.poll_timeout(now), Some(now + BATCH_DELAY_MAX));
        assert_eq!(batches.take(now + BATCH_DELAY_MAX), [4]);
        assert!(batches.take(now + 2 * BATCH_DELAY_MAX).is_empty());
        assert_eq!(batches.poll_timeout(now), None);
    }
}
