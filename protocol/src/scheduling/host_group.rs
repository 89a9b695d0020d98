//! Host groups, which set overcommit, prices and power draw for the hosts with certain labels.

use serde::{Deserialize, Serialize};

use super::cost::{PowerModel, Prices};
use crate::{Bounded as _, Labels};

/// The settings of a host group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HostGroupSpec {
    /// Selects the hosts that have all of these labels. A host that several groups select belongs
    /// to the one with the most labels, and then to the first by name.
    #[serde(default)]
    pub selector: Labels,
    /// Allocatable vCPUs as a percentage of the host's hardware threads. It replaces the agent's
    /// `cpu_overcommit`.
    #[serde(default)]
    pub cpu_overcommit_percent: Option<u32>,
    /// Allocatable memory as a percentage of the memory that the agent offers. Defaults to 100.
    #[serde(default)]
    pub memory_overcommit_percent: Option<u32>,
    #[serde(default)]
    pub prices: Option<Prices>,
    #[serde(default)]
    pub power: Option<PowerModel>,
}

impl HostGroupSpec {
    /// Returns the first invalid field and the reason.
    pub fn error(&self) -> Option<(String, String)> {
        self.first_breach().or_else(|| Some(("power".to_owned(), self.power?.error()?)))
    }
}
