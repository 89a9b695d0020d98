//! The large transfers on a site's uplink, and the leader's plan for them.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use strum::{Display, IntoStaticStr};

use crate::{Bitrate, ByteCount, Millis, Name, VmId};

/// Maximum number of transfers in a host's report. Further ones are not planned.
pub const HOST_TRANSFERS_MAX: usize = 64;

/// What a transfer carries.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Encode,
    Decode,
    Serialize,
    Deserialize
)]
#[derive(Display, IntoStaticStr, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum TransferClass {
    Backup,
    Image,
    Migration,
    Replica,
    Restore,
    Upgrade,
}

impl TransferClass {
    /// Whether a running guest waits for such a transfer, so that no deadline may slow it down.
    pub fn blocks_guest(self) -> bool {
        matches!(self, Self::Migration | Self::Restore)
    }
}

/// The direction of a transfer, seen from the site.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[derive(Display, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum TransferDirection {
    Upload,
    Download,
}

/// The state of one transfer, as its host reports it every second.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct TransferReport {
    /// Unique within the agent's process.
    pub id: u32,
    pub class: TransferClass,
    pub direction: TransferDirection,
    pub vm: Option<VmId>,
    /// An estimate, if the host has one.
    pub remaining: Option<ByteCount>,
    /// Time until a deadline that only the host knows.
    pub due_in: Option<Millis>,
    pub rate: Bitrate,
}

/// The leader's decision on one transfer. It lasts ten seconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct TransferOrder {
    pub id: u32,
    /// Set while the transfer must make way for a more urgent one.
    pub rate_max: Option<Bitrate>,
    pub is_late: bool,
}

/// The transfers on a site's uplink.
#[derive(
    Debug,
    Clone,
    Default,
    PartialEq,
    Eq,
    Encode,
    Decode,
    Serialize,
    Deserialize,
    utoipa::ToSchema
)]
pub struct SiteQueue {
    /// The bandwidth that uploads are expected to get together, if it has been measured or is capped.
    pub upload: Option<Bitrate>,
    /// The same for downloads.
    pub download: Option<Bitrate>,
    /// In the order of their estimated ends.
    pub transfers: Vec<QueuedTransfer>,
}

/// One transfer in a [`SiteQueue`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize, utoipa::ToSchema)]
pub struct QueuedTransfer {
    pub host: Name,
    pub class: TransferClass,
    pub direction: TransferDirection,
    /// The VM as `PROJECT/NAME`, if the caller may read it.
    pub vm: Option<String>,
    pub remaining: Option<ByteCount>,
    pub rate: Bitrate,
    /// Time until the deadline: a replica's interval, a VM's RPO, or the end of a maintenance window.
    pub due_in_ms: Option<Millis>,
    /// Estimated time until the transfer ends.
    pub ends_in_ms: Option<Millis>,
    /// Whether it is expected to miss its deadline.
    pub is_late: bool,
    /// Whether it is slowed down for a more urgent one.
    pub is_held: bool,
}
