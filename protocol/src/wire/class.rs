//! Traffic classes, which determine send priority.

use bincode::{Decode, Encode};
use strum::{Display, IntoStaticStr, VariantArray};

/// A traffic class, most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[derive(Encode, Decode, Display, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
#[derive(VariantArray)]
pub enum TrafficClass {
    /// Latency-critical traffic: heartbeats, leases and Raft.
    Lease,
    /// Control traffic: the desired state of hosts, agents' status reports and RPCs.
    Command,
    Event,
    Console,
    Telemetry,
    Migration,
    /// Bulk transfers: images, snapshots and backups.
    Bulk,
}

impl TrafficClass {
    pub const ALL: [Self; Self::VARIANTS.len()] =
        *Self::VARIANTS.first_chunk().expect("same length");

    /// Returns whether this traffic class is urgent. Urgent classes always send first, and the
    /// other classes share the remaining bandwidth.
    pub const fn is_urgent(self) -> bool {
        matches!(self, Self::Lease | Self::Command)
    }

    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
