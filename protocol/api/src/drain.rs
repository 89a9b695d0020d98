//! Draining a host: migrating all its VMs to other hosts.

use novacron_protocol::{HostRef, Name, VmRef};
use serde::{Deserialize, Serialize};

use crate::host::HostView;
use crate::operation::OperationView;

/// Request body of `POST /hosts/{host}/drain`. An empty body selects the defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainHost {
    /// Human-readable reason for the drain: 1 to 1,024 bytes without control characters.
    #[serde(default)]
    pub reason: Option<String>,
    /// Number of concurrent migrations, 1 to 16. With `null` it adapts between 1 and 4, rising when
    /// migrations finish quickly.
    #[serde(default)]
    pub parallel: Option<u32>,
    /// Whether a VM that fits nowhere in the host's site may go to another site. A VM with the host
    /// label `site` never does.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub across_sites: bool,
}

/// Response when a drain has started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DrainAccepted {
    pub operation: OperationView,
    pub host: HostView,
}

/// Result of a drain dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DrainPlan {
    /// All VMs with data on the host, in migration order.
    pub vms: Vec<PlannedVm>,
    /// Names of the host's detached volumes, which a drain does not move.
    pub volumes: Vec<Name>,
}

/// The planned drain action for one VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PlannedVm {
    pub vm: VmRef,
    pub action: DrainAction,
    /// Destination host.
    pub to: Option<HostRef>,
    /// Why the VM's migration is deferred or blocked.
    pub reason: Option<String>,
}

/// How a drain handles a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DrainAction {
    /// The VM is live-migrated.
    Live,
    /// The VM is not running, so only its disks are copied to another host.
    Cold,
    /// Another operation is in progress, so the drain migrates the VM later.
    Later,
    /// The VM cannot be migrated until an operator intervenes.
    Stays,
}
