//! The state of a host's operating system, as `novacron-updater` finds it.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// The file in which the updater keeps a [`SystemReport`] as JSON.
pub const SYSTEM_REPORT_FILE: &str = "/run/novacron-updater/system.json";
/// Maximum length of [`SystemReport::packages`].
pub const PENDING_UPDATES_MAX: usize = 500;

/// The part of a [`SystemReport`] that the cluster stores.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[derive(utoipa::ToSchema)]
pub struct SystemSummary {
    /// Such as `Debian GNU/Linux 13 (trixie)`.
    pub release: String,
    /// Version of the running kernel.
    pub kernel: String,
    /// Number of packages with a newer version, without NovaCron's own.
    pub updates: u32,
    /// Those of `updates` that come from a security archive.
    pub security_updates: u32,
    /// Whether an installed update takes effect only after a reboot.
    pub needs_reboot: bool,
    /// Whether the host is from the host image, and so returns to its previous system if an update fails.
    pub can_roll_back: bool,
    /// Whether a member of the control plane is installed on the machine too.
    pub has_member: bool,
}

/// A host's operating system and its pending updates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[derive(utoipa::ToSchema)]
pub struct SystemReport {
    pub summary: SystemSummary,
    /// At most 500.
    pub packages: Vec<PendingUpdate>,
}

/// A package with a newer version.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PendingUpdate {
    pub name: String,
    pub installed: String,
    pub available: String,
    pub is_security: bool,
}
