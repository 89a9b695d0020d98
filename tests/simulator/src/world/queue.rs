//! A queue of events ordered by virtual time. Simultaneous events keep their scheduling order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

/// Pending simulation events.
#[derive(Debug)]
pub struct EventQueue<E> {
    /// Min-heap of (due time, sequence number, index into `events`). The events are stored
    /// separately because they are too large to move cheaply.
    heap: BinaryHeap<Reverse<(Duration, u64, usize)>>,
    events: Vec<Option<E>>,
    free: Vec<usize>,
    scheduled: u64,
}

impl<E> EventQueue<E> {
    pub fn schedule(&mut self, at: Duration, event: E) {
        self.scheduled += 1;
        let slot = self.free.pop().unwrap_or_else(|| {
            self.events.push(None);
            self.events.len() - 1
        });
        self.events[slot] = Some(event);
        self.heap.push(Reverse((at, self.scheduled, slot)));
    }

    /// The time of the next event, or `Duration::MAX` if there is none.
    pub fn next_at(&self) -> Duration {
        self.heap.peek().map_or(Duration::MAX, |Reverse((at, ..))| *at)
    }

    pub fn pop(&mut self) -> Option<(Duration, E)> {
        let Reverse((at, _, slot)) = self.heap.pop()?;
        self.free.push(slot);
        Some((at, self.events[slot].take()?))
    }
}

impl<E> Default for EventQueue<E> {
    fn default() -> Self {
        Self { heap: BinaryHeap::new(), events: Vec::new(), free: Vec::new(), scheduled: 0 }
    }
}
