//! Sites.

use std::collections::BTreeMap;

use novacron_protocol::site::SiteSpec;
use novacron_protocol::site::status::SiteStatus;
use novacron_protocol::site::transfer::SiteQueue;
use novacron_protocol::{ByteCount, ObjectId, UtcTime};
use serde::{Deserialize, Serialize};

use crate::resource::ResourceMeta;

/// A group of hosts that share a fast network, and fail over among themselves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SiteView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: SiteSpec,
    pub status: SiteStatus,
}

/// The transfers on a site's uplink, and its traffic in the current month.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SiteUplinkView {
    pub queue: SiteQueue,
    /// The start of the month: on the day on which the site's quota renews, or else on the first.
    pub since: UtcTime,
    /// Bytes in both directions by class of transfer. `other` is telemetry, commands, consoles and the
    /// packet headers of transfers through the members.
    pub traffic: BTreeMap<String, ByteCount>,
    /// The used part of the monthly quota, if there is one. From 100 on, large transfers stop.
    pub quota_used_percent: Option<u32>,
    /// The uplinks of the hosts that have several, as of their latest samples.
    pub interfaces: Vec<UplinkInterface>,
}

/// One of a host's several uplinks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct UplinkInterface {
    pub host: String,
    pub interface: String,
    /// Whether it carries the host's sessions.
    pub is_active: bool,
    /// Whether it is down or loses many packets.
    pub is_failed: bool,
}
