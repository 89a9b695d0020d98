//! Usage reports, and the credentials and prices of cloud hosts.

use novacron_protocol::UtcTime;
use novacron_protocol::scheduling::cloud::{CostOption, SecretRef};
use novacron_protocol::scheduling::cost::ProjectUsageTotals;
use serde::{Deserialize, Serialize};

/// Request body of `PUT /hosts/{host}/credentials`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetCredentials {
    /// The secret to send to the host's agent; `null` withdraws the credentials.
    pub secret: Option<SecretRef>,
}

/// Response of `GET /cost-estimate`: the prices of one size of VM, cheapest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CostComparison {
    pub items: Vec<CostOption>,
}

/// Response of `GET /usage`: the resources that projects reserved in a period.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct UsageReport {
    /// Start of the first day of the period.
    pub from: UtcTime,
    /// End of the last day of the period, or the current time if that is earlier.
    pub to: UtcTime,
    pub items: Vec<ProjectUsageTotals>,
}
