//! Packets that have been transmitted but have not arrived yet, ordered by arrival time.

use std::collections::VecDeque;
use std::time::Duration;

#[derive(Debug, Clone)]
pub(crate) struct InFlightPacket<T> {
    pub(crate) due: Duration,
    pub(crate) bytes: usize,
    pub(crate) packet: T,
}

/// Packets in flight, sorted by arrival time and then by send order.
#[derive(Debug, Clone)]
pub(crate) struct Wire<T> {
    /// Packets sorted by arrival time. Nearly all are appended at the end, so a deque is cheaper
    /// than a heap.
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

    /// Removes and returns the earliest packet if it has arrived by `now`.
    pub(crate) fn receive(&mut self, now: Duration) -> Option<InFlightPacket<T>> {
        if self.next_due()? > now {
            return None;
        }
        self.packets.pop_front()
    }
}
