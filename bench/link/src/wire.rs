//! Propagating packets, ordered by arrival time.

use std::collections::VecDeque;
use std::time::Duration;

#[derive(Debug, Clone)]
pub(crate) struct InFlightPacket<T> {
    pub(crate) due: Duration,
    pub(crate) bytes: usize,
    pub(crate) packet: T,
}

/// Propagating packets sorted by due time, with ties in send order.
#[derive(Debug, Clone)]
pub(crate) struct Wire<T> {
    /// Sorted by due time. Nearly all insertions are at the end, so this is cheaper than a heap.
    packets: VecDeque<InFlightPacket<T>>,
}

impl<T> Wire<T> {
    pub(crate) fn new() -> Self {
        Self { packets: VecDeque::new() }
    }

    pub(crate) fn len(&self) -> usize {
        self.packets.len()
    }

    pub(crate) fn send(&mut self, due: Duration, bytes: usize, packet: T) {
        let in_flight = InFlightPacket { due, bytes, packet };
        if self.packets.back().is_none_or(|last| last.due <= due) {
            self.packets.push_back(in_flight);
        } else {
            let at = self.packets.partition_point(|other| other.due <= due);
            self.packets.insert(at, in_flight);
        }
    }

    pub(crate) fn next_due(&self) -> Option<Duration> {
        self.packets.front().map(|first| first.due)
    }

    /// The first packet, if it is due.
    pub(crate) fn receive(&mut self, now: Duration) -> Option<InFlightPacket<T>> {
        if self.next_due()? > now {
            return None;
        }
        self.packets.pop_front()
    }
}
