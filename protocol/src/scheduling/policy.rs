//! Scheduling policies, which determine how the scheduler ranks the hosts that can take a VM.

use serde::{Deserialize, Serialize};

/// Name of the policy of VMs that name none.
pub const DEFAULT_POLICY: &str = "default";

/// How the scheduler rates the free capacity of a host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema, strum::Display, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
pub enum Strategy {
    /// Distributes VMs while keeping room for large ones.
    #[default]
    Balanced,
    /// Fills as few hosts as possible.
    Pack,
    /// Prefers the emptiest host.
    Spread,
}

/// Relative importance of the parts of a host's score, each from 0 to 100.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ScoreWeights {
    /// How well the VM fits the host's free capacity, according to the strategy.
    pub fit: u8,
    /// The host's forecast load.
    pub load: u8,
    /// Separation of VMs whose names differ only in a trailing number.
    pub siblings: u8,
    /// Soft placement rules.
    pub rules: u8,
    /// Whether the host already has the VM's image.
    pub image: u8,
}

impl Default for ScoreWeights {
    fn default() -> Self {
        Self { fit: 30, load: 30, siblings: 60, rules: 100, image: 1 }
    }
}

impl ScoreWeights {
    /// Lists the weights with their field names.
    pub fn named(self) -> [(&'static str, u8); 5] {
        let Self { fit, load, siblings, rules, image } = self;
        [("fit", fit), ("load", load), ("siblings", siblings), ("rules", rules), ("image", image)]
    }
}

/// The settings of a scheduling policy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SchedulingPolicySpec {
    #[serde(default)]
    pub strategy: Strategy,
    #[serde(default)]
    pub weights: ScoreWeights,
    /// Whether to keep enough free capacity to restart the HA VMs of any one host. It applies to
    /// all VMs, and only the policy `default` can set it.
    #[serde(default)]
    pub n_plus_one: bool,
}

impl SchedulingPolicySpec {
    /// Returns the built-in policy with this name: `default`, `balanced`, `pack` or `spread`.
    pub fn built_in(name: &str) -> Option<Self> {
        match name {
            DEFAULT_POLICY => Some(Self::default()),
            _ => Some(Self { strategy: name.parse().ok()?, ..Self::default() }),
        }
    }
}
