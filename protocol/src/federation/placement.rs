//! The choice of a cluster for a new VM, and the reservation that holds room for it there.

use serde::{Deserialize, Serialize};

/// The criterion that decides between the clusters that can take a VM.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::VariantArray, utoipa::ToSchema)]
#[strum(serialize_all = "kebab-case")]
pub enum ClusterPreference {
    /// The mean of the other three.
    #[default]
    Balanced,
    Capacity,
    Cost,
    Latency,
}
