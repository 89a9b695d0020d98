//! Traffic classes, which determine send priority.

use std::fmt;

use bincode::{Decode, Encode};

/// A traffic class, most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum TrafficClass {
    /// Latency-critical traffic: heartbeats, leases and Raft.
    Lease,
    /// Desired sets, reports and RPCs.
    Command,
    Event,
    Console,
    Telemetry,
    Migration,
    /// Bulk transfers: images, snapshots and backups.
    Bulk,
}

impl TrafficClass {
    pub const ALL: [Self; 7] = [
        Self::Lease,
        Self::Command,
        Self::Event,
        Self::Console,
        Self::Telemetry,
        Self::Migration,
        Self::Bulk,
    ];

    /// Returns whether the class has strict priority over the classes that share the remaining
    /// bandwidth.
    pub const fn is_urgent(self) -> bool {
        matches!(self, Self::Lease | Self::Command)
    }

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Lease => "lease",
            Self::Command => "command",
            Self::Event => "event",
            Self::Console => "console",
            Self::Telemetry => "telemetry",
            Self::Migration => "migration",
            Self::Bulk => "bulk",
        }
    }
}

impl fmt::Display for TrafficClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}
