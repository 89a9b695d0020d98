//! VM migration: roles, outcomes and progress.
//!
//! Exactly one host owns a VM at any time, and only the owner may run it. The source owns the VM
//! until its own domain has stopped and a complete, paused copy exists on the destination. It then
//! hands over ownership irrevocably.

use std::net::SocketAddr;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{Bitrate, ByteCount, HostId, Millis};

mod forecast;

pub use forecast::{MigrationForecast, diverges, downtime_max};

/// A host's role in the migration of a VM, as assigned by the control plane.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub enum MigrationRole {
    /// The VM is not migrating, and this host owns it.
    #[default]
    Resident,
    /// This host is the migration source.
    Source(MigrationTarget),
    /// The migration from this host was cancelled. The source reports the actual outcome, because
    /// the handover may already have happened.
    Cancelling(MigrationTarget),
    /// This host is the migration destination. It must not run the VM until the source confirms the
    /// handover or the role becomes [`Self::Received`].
    Destination { attempt: u32, from: HostId },
    /// The source has handed the VM over to this host, which must resume it.
    Received,
    /// The VM was handed over to another host. This host must not run the VM, even if the agent's
    /// journal says otherwise.
    HandedOver(MigrationTarget),
}

impl MigrationRole {
    /// Returns whether this host owns the VM and no transfer is in progress.
    pub const fn is_resident(&self) -> bool {
        matches!(self, Self::Resident | Self::Received)
    }
}

/// The destination of a migration attempt.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct MigrationTarget {
    /// Sequence number of this migration among the VM's migrations.
    pub attempt: u32,
    pub to: HostId,
    /// Address of the destination's agent.
    pub address: SocketAddr,
}

/// Final outcome of a migration attempt, as reported by the source.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub enum MigrationOutcome {
    /// The VM remains on the source. `reason` has at most `TEXT_LEN_MAX` bytes.
    Aborted { attempt: u32, reason: String },
    /// The destination owns the VM.
    Completed { attempt: u32 },
}

impl MigrationOutcome {
    /// Returns the sequence number of the migration attempt.
    pub const fn attempt(&self) -> u32 {
        match self {
            Self::Aborted { attempt, .. } | Self::Completed { attempt } => *attempt,
        }
    }
}

/// Migration progress as reported by the source hypervisor.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MigrationProgress {
    pub elapsed: Millis,
    /// Disk data to copy, excluding the base image. Grows as the guest writes.
    pub disk_total: ByteCount,
    pub disk_left: ByteCount,
    pub memory_total: ByteCount,
    pub memory_left: ByteCount,
    /// Memory sent so far, including pages that were sent more than once.
    pub memory_sent: ByteCount,
    /// Memory transfer rate, or the estimated link bandwidth before the transfer starts.
    pub bandwidth: Bitrate,
    /// Rate at which the guest dirties memory. Above half of `bandwidth`, QEMU throttles the guest
    /// so that the migration converges.
    pub dirty_rate: Bitrate,
    /// Number of pre-copy iterations so far.
    pub rounds: u32,
    /// Expected downtime if the switchover happened now.
    pub downtime_expected: Millis,
}

/// A connection between the source and destination hypervisors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum MigrationSocket {
    /// The RPC connection between the two libvirt daemons.
    Control,
    Memory,
    Disks,
    /// An additional memory connection (QEMU multifd), with its channel number.
    Multifd(u8),
}

impl MigrationSocket {
    /// One variant for each socket file of a migration. `Multifd` is omitted, because its channels
    /// use the socket file of `Memory`.
    pub const ALL: [Self; 3] = [Self::Control, Self::Memory, Self::Disks];

    /// Returns the name of the socket file.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Memory | Self::Multifd(_) => "memory",
            Self::Disks => "disks",
        }
    }

    /// Returns whether the connection carries bulk data, which the tunnel compresses.
    pub const fn is_compressed(self) -> bool {
        !matches!(self, Self::Control)
    }

    /// Returns whether the connection carries guest memory.
    pub const fn is_memory(self) -> bool {
        matches!(self, Self::Memory | Self::Multifd(_))
    }
}
