//! Messages with which the leader divides a site's bandwidth cap among the site's hosts.

use bincode::{Decode, Encode};

use crate::{ByteCount, Timestamp};

/// Demands and shares are in millionths of the cap, so they stay valid when the cap changes with
/// the time of day.
pub const WHOLE_CAP_PPM: u32 = 1_000_000;

/// What a host needs of its site's link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct LinkDemand {
    /// Wanted part of the cap, as `[upload, download]`.
    pub wanted_ppm: [u32; 2],
    /// The host's own traffic, as `[day, month]`.
    pub usage: [PeriodUsage; 2],
}

/// The leader's response to a [`LinkDemand`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct LinkGrant {
    /// Granted part of the cap, as `[upload, download]`.
    pub share_ppm: [u32; 2],
    /// Number of hosts in the site, including unreachable ones.
    pub hosts: u32,
    /// The whole site's traffic in the periods that the host reported.
    pub usage: [PeriodUsage; 2],
}

/// Bytes sent and received in the day or billing month that began at `start`, a local time written as UTC.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct PeriodUsage {
    pub start: Timestamp,
    pub used: ByteCount,
}

impl PeriodUsage {
    /// Counts `bytes` in the period that began at `start`.
    pub fn record(&mut self, start: Timestamp, bytes: ByteCount) {
        // Reset the counter only when a later day or month starts. If the clock steps back, a reset
        // could let traffic exceed the quota and incur charges.
        *self = Self { start, used: self.used_since(start) + bytes };
    }

    /// Returns the bytes counted in the period that began at `start`.
    pub fn used_since(&self, start: Timestamp) -> ByteCount {
        if start > self.start { ByteCount::ZERO } else { self.used }
    }
}
