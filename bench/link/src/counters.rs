//! Packet counters of a link.

use std::time::Duration;

/// Cumulative counters and current occupancy of a link. Every packet that entered or was duplicated
/// counts as exactly one of: delivered, lost, dropped, too big, blacked out, queued, in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    pub entered: u64,
    pub entered_bytes: u64,
    pub delivered: u64,
    pub delivered_bytes: u64,
    /// Packets lost by the loss model.
    pub lost: u64,
    /// Packets dropped by a full queue or by CoDel.
    pub dropped: u64,
    /// Packets dropped for exceeding the MTU.
    pub too_big: u64,
    /// Packets lost in a blackout.
    pub blacked_out: u64,
    /// Duplicate packets created by the link.
    pub duplicated: u64,
    /// Packets delayed to cause reordering.
    pub reordered: u64,
    /// Total time spent transmitting packets. A transmission that is stalled because the link rate
    /// is 0 still counts.
    pub busy: Duration,
    /// Packets in the queue, excluding the one being transmitted.
    pub queue_packets: u64,
    pub queue_bytes: u64,
    pub queue_bytes_peak: u64,
    /// Packets being transmitted or propagating.
    pub in_flight: u64,
}
