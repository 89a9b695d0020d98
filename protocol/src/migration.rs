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
    /// This host is the source of a migration that is being cancelled. The cancellation may come
    /// too late if the destination already owns the VM. This host therefore reports whether the
    /// migration aborted or completed.
    Cancelling(MigrationTarget),
    /// This host is the migration destination. It must not run the VM until the source confirms the
    /// handover or the role becomes [`Self::Received`].
    Destination { attempt: u32, from: HostId },
    /// The source has handed the VM over to this host, which must resume it.
    Received,
    /// The VM has migrated away, and the destination now owns it. This host must not run the VM,
    /// even if the state that its agent saved on disk says that it should.
    HandedOver(MigrationTarget),
}

impl MigrationRole {
    /// Returns whether this host owns the VM and is not migrating it.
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
    /// The migration succeeded, and the destination now owns the VM.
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
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[derive(Encode, Decode, Serialize, Deserialize, utoipa::ToSchema)]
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
    /// The migration connections that have their own Unix socket file. `Multifd` is not listed,
    /// because multifd channels share the socket file of `Memory`.
    pub const ALL: [Self; 3] = [Self::Control, Self::Memory, Self::Disks];

    /// Returns the name of the socket file.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Memory | Self::Multifd(_) => "memory",
            Self::Disks => "disks",
        }
    }

    /// Returns whether the agents compress this connection's data between source and destination.
    /// They compress guest memory and disk data, but not libvirt's RPCs.
    pub const fn is_compressed(self) -> bool {
        !matches!(self, Self::Control)
    }

    /// Returns whether the connection carries guest memory.
    pub const fn is_memory(self) -> bool {
        matches!(self, Self::Memory | Self::Multifd(_))
    }
}
