//! Simulations of failures and of new VMs.

use novacron_protocol::capacity::{AdditionImpact, FailureImpact, WhatIfAddition};
use serde::{Deserialize, Serialize};

/// Request body of `POST /what-if`. The failures happen first, then the VMs are added.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct WhatIfRequest {
    /// Id or name of a host that fails.
    pub host: Option<String>,
    /// A rack whose hosts fail.
    pub rack: Option<String>,
    /// A site whose hosts fail. Together with `rack`, only that rack of this site fails.
    pub site: Option<String>,
    pub add: Option<WhatIfAddition>,
}

/// Result of a simulation. Each part is `null` unless it was requested.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct WhatIfReport {
    pub failure: Option<FailureImpact>,
    pub addition: Option<AdditionImpact>,
}
