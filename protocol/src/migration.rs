//! A VM on its way from one host to another.
//!
//! At each moment one host owns the VM: only its copy may run. The host that it leaves owns it until
//! its copy has ended and a whole one waits, paused, on the other host; then it gives the VM away,
//! once and for good. `docs/decisions` has the whole table.

use std::net::SocketAddr;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{Bitrate, ByteCount, HostId, Millis};

mod forecast;

pub use forecast::{MigrationForecast, downtime_max, outruns};

/// How a VM's entry in a host's desired set stands to that host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub enum Motion {
    /// It is this host's alone.
    #[default]
    Here,
    /// It runs here and goes to another host.
    Leaving(Departure),
    /// It was to go and is to stay. The host says what is true: it may have gone already.
    Recalled(Departure),
    /// It runs elsewhere and comes here. What is here of it must not run before that host, or the
    /// control plane by [`Self::Landed`], says so.
    Arriving { attempt: u32, from: HostId },
    /// It came from another host, which has given it away: it is this host's, and runs on from where
    /// it was paused.
    Landed,
    /// It was given to another host, for certain. Nothing of it may run here again, whatever this host
    /// remembers.
    Given(Departure),
}

impl Motion {
    /// Whether the VM is this host's alone, and on no way.
    pub const fn is_home(&self) -> bool {
        matches!(self, Self::Here | Self::Landed)
    }
}

/// Where a VM goes.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Departure {
    /// Counts the migrations of this VM.
    pub attempt: u32,
    pub to: HostId,
    /// Where that host's agent is dialled.
    pub address: SocketAddr,
}

/// What became of a migration, by the word of the host that the VM was on. Never taken back.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Verdict {
    /// The VM is where it was. At most `TEXT_LEN_MAX` bytes of reason.
    Stayed { attempt: u32, reason: String },
    /// The VM is the other host's.
    Left { attempt: u32 },
}

impl Verdict {
    /// Which migration it is about.
    pub const fn attempt(&self) -> u32 {
        match self {
            Self::Stayed { attempt, .. } | Self::Left { attempt } => *attempt,
        }
    }
}

/// How far a migration is, as the hypervisor that sends says.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MigrationProgress {
    pub elapsed: Millis,
    /// Of the guest's own disks, what was written since its image; grows while it writes.
    pub disk_total: ByteCount,
    pub disk_left: ByteCount,
    pub memory_total: ByteCount,
    pub memory_left: ByteCount,
    /// Memory that was sent, repetitions included.
    pub memory_sent: ByteCount,
    /// At which memory is sent; before that, what the link seems to carry.
    pub bandwidth: Bitrate,
    /// At which the guest writes to its memory. Above half of `bandwidth` it is slowed down, else it
    /// might never arrive.
    pub dirty_rate: Bitrate,
    /// How often the guest's memory was gone through.
    pub rounds: u32,
    /// How long the guest would stand still if it were switched over now.
    pub downtime_expected: Millis,
}

/// What the hypervisors of both hosts say to each other, each through a socket of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum MigrationSocket {
    /// Between their daemons.
    Control,
    Memory,
    Disks,
    /// A further connection to the socket for memory, by its number: QEMU's multifd.
    Multifd(u8),
}

impl MigrationSocket {
    /// Those that have a file of their own.
    pub const ALL: [Self; 3] = [Self::Control, Self::Memory, Self::Disks];

    /// Its file's name.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Memory | Self::Multifd(_) => "memory",
            Self::Disks => "disks",
        }
    }

    /// Whether what is sent is much, and travels compressed.
    pub const fn is_coded(self) -> bool {
        !matches!(self, Self::Control)
    }

    /// Whether the guest's memory goes through it.
    pub const fn is_memory(self) -> bool {
        matches!(self, Self::Memory | Self::Multifd(_))
    }
}
