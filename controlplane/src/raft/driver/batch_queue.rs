//! Batches proposals or reads into Raft rounds (group commit).
//!
//! A round costs dozens of times more than one extra request in it. Requests that arrive during a
//! round are therefore queued without waking the driver, and share the next round. A request on an
//! idle member starts immediately. The next round also starts early if the current one is slow or a
//! large batch has built up.

use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::sync::mpsc::Receiver;

/// Maximum time that a round delays the next one: several LAN round trips.
const BATCH_DELAY_MAX: Duration = Duration::from_millis(2);
/// Maximum number of requests per round.
const BATCH_MAX: usize = 1_024;

#[derive(Debug)]
pub(super) struct BatchQueue<T> {
    queue: Receiver<T>,
    /// The request received by `poll_ready`, which heads the next batch.
    first: Option<T>,
    /// Set during a round: the time at which the next batch starts regardless.
    closed_until: Option<Instant>,
}

impl<T> BatchQueue<T> {
    pub(super) fn new(queue: Receiver<T>) -> Self {
        Self { queue, first: None, closed_until: None }
    }

    /// Allows the next batch to start immediately.
    pub(super) fn open(&mut self) {
        self.closed_until = None;
    }

    /// Takes the next batch, which is empty while the current round delays it.
    pub(super) fn take(&mut self, now: Instant) -> Vec<T> {
        if self.closed_until.is_some_and(|until| now < until) {
            return Vec::new();
        }
        let next = || self.first.take().or_else(|| self.queue.try_recv().ok());
        let batch: Vec<T> = std::iter::from_fn(next).take(BATCH_MAX).collect();
        self.closed_until = (!batch.is_empty()).then(|| now + BATCH_DELAY_MAX);
        batch
    }

    /// Polls for a request that can start a round now.
    pub(super) fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.closed_until.is_none()
            && self.first.is_none()
            && let Poll::Ready(first) = self.queue.poll_recv(context)
        {
            self.first = first;
        }
        if self.first.is_some() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns when [`Self::take`] should be called next.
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
