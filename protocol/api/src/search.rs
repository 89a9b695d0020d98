//! Searching, sorting and grouping of VMs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::vm::VmView;

/// The property by which VMs are ordered. Ties are ordered by name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum VmSort {
    #[default]
    Name,
    State,
    Host,
    Cpus,
    Memory,
    Created,
}

/// Response to `GET /vm-search`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct VmSearchResult {
    /// The matching VMs from `offset` on.
    pub items: Vec<VmView>,
    /// Number of all matching VMs.
    pub total: usize,
    /// Number of VMs in each state that match all filters except `state`.
    pub states: BTreeMap<String, usize>,
    /// With `group_by`, the first 1,000 groups in the order of the VMs.
    pub groups: Vec<VmGroup>,
    /// The first 1,000 label keys of the matching VMs, in alphabetical order.
    pub label_keys: Vec<String>,
}

/// The VMs that have the same value of a label.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct VmGroup {
    /// The label's value; `null` for the VMs without the label, which come last.
    pub value: Option<String>,
    pub count: usize,
}
