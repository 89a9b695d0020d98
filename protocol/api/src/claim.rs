//! Machines that wait to become hosts, and their claims.

use novacron_protocol::wire::claim::{ClaimedMachine, MachineFacts};
use novacron_protocol::{HostId, Labels, Millis, Name, UtcTime};
use serde::{Deserialize, Serialize};

/// Response to `GET /unclaimed-hosts`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct UnclaimedHosts {
    /// The latest arrival first.
    pub items: Vec<UnclaimedHost>,
    /// The member addresses and CA fingerprint for an installer. They are not secret.
    pub contact: String,
}

/// A machine that has asked to be claimed in the last few minutes. Anyone who reaches a member can ask.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct UnclaimedHost {
    /// The first four digits of its claim code. The others must come from its screen.
    pub code_prefix: String,
    pub facts: MachineFacts,
    /// The IP address from which it reaches the cluster.
    pub address: String,
    pub since: UtcTime,
    /// Why an existing claim does not admit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
}

/// Request body of `POST /unclaimed-hosts/claim`. It has either `name` or `replaces`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ClaimHost {
    pub machine: ClaimedMachine,
    /// The name of the new host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
    /// The host whose name, id and VMs the machine takes over. It must not be connected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<HostId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<Name>,
    /// The host's labels, other than `site`.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub host_labels: Labels,
    /// The only projects whose VMs the host may run or replicate; empty for all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub projects: Vec<Name>,
    /// Accept a claim code although no machine waits with it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub offline: bool,
    /// Time in which the machine must appear, in milliseconds, 1 s to 30 days.
    #[serde(default = "default_ttl")]
    pub ttl_ms: Millis,
}

const fn default_ttl() -> Millis {
    crate::token::TOKEN_TTL_MAX
}
