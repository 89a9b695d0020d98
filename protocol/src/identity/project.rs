//! Projects, which own VMs, images, volumes and secrets, and their quotas.

use serde::{Deserialize, Serialize};

use crate::{ByteCount, Name};

/// Name of the project that always exists, and that requests use unless they name another.
pub const DEFAULT_PROJECT: &str = "default";

/// Converts a project's name to its form in messages, where `None` is [`DEFAULT_PROJECT`].
pub fn unless_default(project: &Name) -> Option<Name> {
    (project.as_str() != DEFAULT_PROJECT).then(|| project.clone())
}

/// The settings of a project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ProjectSpec {
    /// Free-form note: at most 1,024 characters, without control characters.
    pub description: String,
    pub quota: Quota,
    /// API requests per second that each member accepts for this project; `null` for the member's
    /// configured limit.
    pub requests_per_second: Option<u32>,
}

/// Upper limits on a project's usage. `null` means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Quota {
    pub vms: Option<u32>,
    pub vcpus: Option<u32>,
    pub memory: Option<ByteCount>,
    pub disk: Option<ByteCount>,
}

/// The resources that count towards a project's quota. Stopped and pending VMs count too.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct QuotaUsage {
    pub vms: u32,
    /// vCPUs of all VMs, including those that can be hot-plugged.
    pub vcpus: u32,
    /// Memory of all VMs, including memory that can be added while they run.
    pub memory: ByteCount,
    /// Virtual size of all VM disks and volumes.
    pub disk: ByteCount,
}
