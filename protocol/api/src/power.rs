//! The BMCs of hosts, and their power.

use novacron_protocol::HostRef;
use novacron_protocol::power::{BmcPassword, BmcSettings, HostPower, PowerAction};
use serde::{Deserialize, Serialize};

/// Request body of `PUT /hosts/{host}/bmc`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetBmc {
    pub settings: BmcSettings,
    /// Printable ASCII: at most 20 characters for IPMI, and 128 for Redfish. It cannot be read back.
    #[schema(value_type = String)]
    pub password: BmcPassword,
}

/// Request body of `POST /hosts/{host}/power`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetPower {
    pub action: PowerAction,
    /// Whether to cut the power of a host that has VMs and is known to be up.
    #[serde(default)]
    pub force: bool,
}

/// Request body of `POST /hosts/{host}/fence`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FenceHost {
    /// Whether to fence a host that has VMs and is known to be up.
    #[serde(default)]
    pub force: bool,
}

/// A host's power, as its BMC has just reported it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PowerView {
    pub power: HostPower,
    /// The host of the same site that asked the BMC.
    pub via: HostRef,
}
