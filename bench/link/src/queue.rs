//! The bottleneck's queue: first in, first out, bounded in bytes.

use std::collections::VecDeque;
use std::time::Duration;

use crate::codel::{CoDel, DequeueAction};

/// Drop policy and size of the emulated link's packet queue. `bytes_max` limits only the waiting
/// packets, not the one being transmitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Queue {
    /// Drops arriving packets when the queue is full.
    DropTail { bytes_max: usize },
    /// CoDel (RFC 8289), with tail drop when the queue is full.
    CoDel { target: Duration, interval: Duration, bytes_max: usize },
}

impl Default for Queue {
    /// Returns a drop-tail queue for 1,000 packets of 1,500 bytes, Linux's default transmit queue
    /// length.
    fn default() -> Self {
        Self::DropTail { bytes_max: 1_500_000 }
    }
}

impl Queue {
    /// CoDel with the parameters that RFC 8289 recommends.
    pub fn codel(bytes_max: usize) -> Self {
        let (target, interval) = (Duration::from_millis(5), Duration::from_millis(100));
        Self::CoDel { target, interval, bytes_max }
    }

    fn bytes_max(&self) -> usize {
        match *self {
            Self::DropTail { bytes_max } | Self::CoDel { bytes_max, .. } => bytes_max,
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct QueuedPacket<T> {
    pub(crate) bytes: usize,
    since: Duration,
    pub(crate) packet: T,
}

/// Packets queued for transmission on the link.
#[derive(Debug, Clone)]
pub(crate) struct Backlog<T> {
    packets: VecDeque<QueuedPacket<T>>,
    bytes: usize,
    codel: CoDel,
}

impl<T> Backlog<T> {
    pub(crate) fn new() -> Self {
        Self { packets: VecDeque::new(), bytes: 0, codel: CoDel::default() }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn len(&self) -> usize {
        self.packets.len()
    }

    /// Enqueues the packet. Returns `false` if the queue is full.
    #[must_use]
    pub(crate) fn push(&mut self, queue: &Queue, since: Duration, bytes: usize, packet: T) -> bool {
        if self.bytes + bytes > queue.bytes_max() {
            return false;
        }
        self.bytes += bytes;
        self.packets.push_back(QueuedPacket { bytes, since, packet });
        true
    }

    /// Dequeues the next packet and also returns the number of packets that CoDel dropped.
    pub(crate) fn pop(&mut self, queue: &Queue, now: Duration) -> (Option<QueuedPacket<T>>, u64) {
        let Queue::CoDel { target, interval, .. } = *queue else { return (self.take(), 0) };
        let mut dropped = 0;
        self.codel.begin();
        loop {
            let head = self.take();
            let waited = head.as_ref().map(|head| now.saturating_sub(head.since));
            match self.codel.decide(now, waited, self.bytes, target, interval) {
                DequeueAction::Send => return (head, dropped),
                DequeueAction::Drop => dropped += 1,
            }
        }
    }

    fn take(&mut self) -> Option<QueuedPacket<T>> {
        let head = self.packets.pop_front()?;
        self.bytes -= head.bytes;
        Some(head)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queue_drops_new_packets() {
        let queue = Queue::DropTail { bytes_max: 3_000 };
        let mut backlog = Backlog::new();
        let taken: Vec<bool> =
            (0..4).map(|n| backlog.push(&queue, Duration::ZERO, 1_000, n)).collect();
        assert_eq!(taken, [true, true, true, false]);
        assert_eq!(backlog.bytes(), 3_000);
        let head = backlog.pop(&queue, Duration::ZERO).0.expect("it is not empty");
        assert_eq!((head.packet, backlog.bytes(), backlog.len()), (0, 2_000, 2));
    }
}
