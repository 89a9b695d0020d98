//! Commands, or reads, that wait for their round.
//!
//! A round between the members costs dozens of times what one more command in it does. So while one is under way,
//! those that come wait, wake nobody, and go together in the next: group commit. Who comes alone waits for nothing.
//! A round that takes long, because members are far away or a message was lost, is not waited for. Nor does a
//! crowd wait, which is worth a round of its own.

use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::sync::mpsc::Receiver;

/// How long a round holds up the next: several times what it takes in one building.
const PATIENCE: Duration = Duration::from_millis(2);
/// Taken for one round.
const BATCH_MAX: usize = 1_024;

#[derive(Debug)]
pub(super) struct Intake<T> {
    queue: Receiver<T>,
    /// What ended the driver's wait.
    first: Option<T>,
    /// While a round is under way.
    closed_until: Option<Instant>,
}

impl<T> Intake<T> {
    pub(super) fn new(queue: Receiver<T>) -> Self {
        Self { queue, first: None, closed_until: None }
    }

    /// No round is under way, or the next is not to wait for it.
    pub(super) fn open(&mut self) {
        self.closed_until = None;
    }

    /// All of the next round, if it is time for one.
    pub(super) fn take(&mut self, now: Instant) -> Vec<T> {
        if self.closed_until.is_some_and(|until| now < until) {
            return Vec::new();
        }
        let next = || self.first.take().or_else(|| self.queue.try_recv().ok());
        let batch: Vec<T> = std::iter::from_fn(next).take(BATCH_MAX).collect();
        self.closed_until = (!batch.is_empty()).then(|| now + PATIENCE);
        batch
    }

    /// Ready when [`Self::take`] has something before its timeout.
    pub(super) fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.closed_until.is_none()
            && self.first.is_none()
            && let Poll::Ready(first) = self.queue.poll_recv(context)
        {
            self.first = first;
        }
        if self.first.is_some() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// When to look again.
    pub(super) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        self.closed_until.or_else(|| (!self.queue.is_empty()).then_some(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_comes_during_a_round_goes_with_the_next_and_waits_for_no_slow_one() {
        let (queue_tx, queue) = tokio::sync::mpsc::channel(8);
        let (mut intake, now) = (Intake::new(queue), Instant::now());
        let come = |n: u8| queue_tx.try_send(n).unwrap();
        come(1);
        assert_eq!(intake.take(now), [1]);
        come(2);
        assert!(intake.take(now).is_empty());
        come(3);
        intake.open();
        assert_eq!(intake.poll_timeout(now), Some(now));
        assert_eq!(intake.take(now), [2, 3]);

        come(4);
        assert_eq!(intake.poll_timeout(now), Some(now + PATIENCE));
        assert_eq!(intake.take(now + PATIENCE), [4]);
        assert!(intake.take(now + 2 * PATIENCE).is_empty());
        assert_eq!(intake.poll_timeout(now), None);
    }
}
