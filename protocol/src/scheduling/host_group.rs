//! Host groups, which set overcommit, prices and power draw for the hosts with certain labels.

use serde::{Deserialize, Serialize};

use super::cost::{PowerModel, Prices};
use crate::Labels;
use crate::limits::{
    CPU_OVERCOMMIT_PERCENT_MAX, MEMORY_OVERCOMMIT_PERCENT_MAX, OVERCOMMIT_PERCENT_MIN,
};

/// The settings of a host group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HostGroupSpec {
    /// Selects the hosts that have all of these labels. A host that several groups select belongs
    /// to the one with the most labels, and then to the first by name.
    #[serde(default)]
    pub selector: Labels,
    /// Allocatable vCPUs as a percentage of the host's hardware threads. It replaces the agent's
    /// `cpu_overcommit`.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(minimum = 50, maximum = 6400))]
    pub cpu_overcommit_percent: Option<u32>,
    /// Allocatable memory as a percentage of the memory that the agent offers. Defaults to 100.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(minimum = 50, maximum = 400))]
    pub memory_overcommit_percent: Option<u32>,
    #[serde(default)]
    pub prices: Option<Prices>,
    #[serde(default)]
    pub power: Option<PowerModel>,
}

impl HostGroupSpec {
    /// Returns the first invalid field and the reason.
    pub fn error(&self) -> Option<(String, String)> {
        if let Some(message) = self.power.and_then(|power| power.error()) {
            return Some(("power".to_owned(), message));
        }
        let ratios = [
            ("cpu", self.cpu_overcommit_percent, CPU_OVERCOMMIT_PERCENT_MAX),
            ("memory", self.memory_overcommit_percent, MEMORY_OVERCOMMIT_PERCENT_MAX),
        ];
        ratios.into_iter().find_map(|(resource, percent, max)| {
            let percent = percent.filter(|it| !(OVERCOMMIT_PERCENT_MIN..=max).contains(it))?;
            let message = format!("must be {OVERCOMMIT_PERCENT_MIN} to {max}, not {percent}");
            Some((format!("{resource}_overcommit_percent"), message))
        })
    }
}
