//! The state of a site, and the failures that it would survive.

use serde::{Deserialize, Serialize};

use crate::Name;
use crate::host::Connectivity;

/// Maximum number of hosts that a [`SiteStatus`] lists.
pub const LISTED_HOSTS_MAX: usize = 100;

/// A site as the control plane last heard of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SiteStatus {
    pub health: SiteHealth,
    pub host_count: u32,
    /// Number of hosts that reach the control plane.
    pub connected: u32,
    pub vms: u32,
    /// Number of VMs with an `ha` policy that should be running.
    pub ha_vms: u32,
    /// Number of those that would not restart by themselves if their host failed now.
    pub unprotected_vms: u32,
    /// When the HA VMs of any one host would restart on the others.
    pub survives_host_loss: HostLossTolerance,
    /// The first 100 hosts, those with a problem first.
    pub hosts: Vec<SiteHost>,
}

/// The overall state of a site, from the most urgent to the least.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[derive(strum::Display, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum SiteHealth {
    /// No host reaches the control plane. The site's VMs may well be running.
    Unreachable,
    /// A host has a problem, or an HA VM is unprotected.
    Degraded,
    Healthy,
    /// The site has no hosts.
    Empty,
}

/// The circumstances in which a site fails over by itself when it loses one host.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    utoipa::ToSchema
)]
#[serde(rename_all = "kebab-case")]
pub enum HostLossTolerance {
    /// Not all HA VMs would restart.
    No,
    /// The control plane must be reachable, as the witness or to place a VM.
    WithUplink,
    /// Without the uplink, only if the lost host is off and its BMC still answers.
    WithUplinkOrBmc,
    /// Also while the uplink is down.
    Always,
    /// The site has no HA VM that should be running.
    NoHaVms,
}

/// A host of a site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SiteHost {
    pub name: Name,
    pub connectivity: Connectivity,
    /// Whether the host votes on the leases of the others.
    pub is_voter: bool,
    /// Whether the host is a witness host, which only votes and runs no VMs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_witness: bool,
    /// The other hosts that vote on this host's lease.
    pub voters: Vec<Name>,
    /// Whether the control plane votes on it too.
    pub has_witness: bool,
    pub vms: u32,
    pub ha_vms: u32,
    /// What is wrong with the host, or why one of its HA VMs is unprotected.
    pub problem: Option<String>,
}
