//! Failover capacity and what-if simulations.

use serde::{Deserialize, Serialize};

use crate::scheduling::cost::CostEstimate;
use crate::vm::VmSpec;
use crate::{ByteCount, Name};

/// Maximum length of each list in a capacity report. Counts are always complete.
pub const CAPACITY_ROWS_MAX: usize = 1_000;

/// Identical VMs to add to the request's project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WhatIfAddition {
    pub count: u32,
    pub spec: VmSpec,
}

/// The effect of a failure on the VMs that were running or paused on the failed hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FailureImpact {
    pub failed_hosts: usize,
    /// Number of VMs that restart on another host.
    pub restarted: usize,
    /// Number of HA VMs that cannot restart.
    pub blocked: usize,
    /// Number of VMs that stay down because they have no HA policy.
    pub without_ha: usize,
    /// Up to 1,000 of the VMs, blocked ones first.
    pub vms: Vec<AffectedVm>,
}

/// The outcome for one VM if its host fails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct AffectedVm {
    pub project: Name,
    pub name: Name,
    pub host: Name,
    /// The host on which the VM restarts.
    pub to: Option<Name>,
    /// Why the VM does not restart.
    pub reason: Option<String>,
}

/// The placement of added VMs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct AdditionImpact {
    pub requested: u32,
    pub placed: u32,
    pub hosts: Vec<HostAddition>,
    /// Why the next VM does not fit. `null` if all fit.
    pub reason: Option<String>,
    /// Price of the placed VMs. `null` if none of their hosts has prices.
    pub cost: Option<CostEstimate>,
}

/// The number of added VMs on one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HostAddition {
    pub host: Name,
    pub vms: u32,
}

/// Response of `GET /failover-capacity`: the N+1 reservations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct FailoverCapacity {
    /// Number of HA VMs for which another host reserves capacity.
    pub reserved: usize,
    /// Number of HA VMs that lack a reservation. Zero while N+1 capacity is disabled.
    pub unreserved: usize,
    /// Up to 1,000 hosts that reserve capacity.
    pub hosts: Vec<StandbyHost>,
    /// Up to 1,000 of the VMs that lack a reservation.
    pub unreserved_vms: Vec<AffectedVm>,
}

/// The capacity that one host keeps free for the HA VMs of other hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct StandbyHost {
    pub host: Name,
    pub vms: usize,
    pub cpus: u32,
    pub memory: ByteCount,
    pub disk: ByteCount,
}
