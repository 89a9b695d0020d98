//! Queue limits per traffic class, and the delivery order of received messages.
//!
//! Received messages of a higher-priority class are always delivered first. [`TrafficClass::ALL`]
//! lists the classes by priority. The order of sending is decided separately, by the stream
//! scheduler in [`crate::ass`].

use novacron_protocol::limits::{CLASS_QUEUE_MESSAGES, FRAME_BYTES_MAX};
use novacron_protocol::wire::TrafficClass;

/// Queue limits of one traffic class in a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueLimits {
    /// Capacity of the send queue in messages. When it is full, `send` waits and `try_send` fails.
    pub queue_messages: usize,
    /// Capacity of the send queue in bytes. One maximum-size frame always fits.
    pub queue_bytes: usize,
    /// Capacity of the receive queue in bytes. The queue may exceed it by one frame. While the
    /// queue is full, the receiver stops reading this traffic class's stream. Other classes are
    /// unaffected.
    pub inbox_bytes: usize,
}

/// Fixed queue limits and strict priority order of the traffic classes.
#[derive(Debug, Clone, Copy, Default)]
pub struct QueuePolicy;

impl QueuePolicy {
    /// Returns the queue limits of `class`.
    pub fn limits(&self, class: TrafficClass) -> QueueLimits {
        let inbox_bytes = match class {
            TrafficClass::Lease | TrafficClass::Command => FRAME_BYTES_MAX,
            TrafficClass::Event
            | TrafficClass::Console
            | TrafficClass::Telemetry
            | TrafficClass::Migration
            | TrafficClass::Bulk => 1 << 20,
        };
        QueueLimits {
            queue_messages: CLASS_QUEUE_MESSAGES,
            queue_bytes: FRAME_BYTES_MAX + 64,
            inbox_bytes,
        }
    }

    /// Returns the highest-priority class in `waiting`.
    pub fn next(&self, waiting: impl IntoIterator<Item = TrafficClass>) -> Option<TrafficClass> {
        waiting.into_iter().min()
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use super::*;

    #[test]
    fn queue_limits_match_snapshot() {
        let mut table = String::from("class      messages  queue bytes  inbox bytes\n");
        for class in TrafficClass::ALL {
            let limits = QueuePolicy.limits(class);
            writeln!(
                table,
                "{class:<10} {:>8} {:>12} {:>12}",
                limits.queue_messages, limits.queue_bytes, limits.inbox_bytes
            )
            .unwrap();
        }
        insta::assert_snapshot!(table);
    }

    #[test]
    fn the_most_urgent_waiting_class_goes_first() {
        let mut waiting = TrafficClass::ALL.to_vec();
        waiting.reverse();
        let mut sent = Vec::new();
        while let Some(class) = QueuePolicy.next(waiting.iter().copied()) {
            waiting.retain(|other| *other != class);
            sent.push(class);
        }
        assert_eq!(sent, TrafficClass::ALL);
    }
}
