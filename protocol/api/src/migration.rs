//! VM migration requests and status.

use novacron_protocol::federation::mapping::VmMappings;
use novacron_protocol::federation::migration::MigrationOwner;
use novacron_protocol::migration::{MigrationForecast, MigrationProgress};
use novacron_protocol::{HostRef, Name};
use serde::{Deserialize, Serialize};

/// Request body of `POST /vms/{vm}/migrate`. With an empty body the scheduler chooses the
/// destination.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MigrateVm {
    /// Id or name of the destination host.
    #[serde(default)]
    pub to: Option<String>,
    /// Allows unlimited throttling of the guest's vCPUs. Without it, the migration fails if the
    /// guest's dirty rate is several times the link bandwidth.
    #[serde(default)]
    pub auto_converge: bool,
    /// Name of the peer to migrate to. That cluster chooses the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to_cluster: Option<Name>,
    /// The networks and pools that the VM uses in `to_cluster`.
    #[serde(default, skip_serializing_if = "VmMappings::is_empty")]
    pub mappings: VmMappings,
}

/// Response to `POST /vms/{vm}/migrate?dry_run=true`: an estimate of the migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MigrationPlan {
    pub from: HostRef,
    pub to: HostRef,
    /// Inputs of the estimate: the amount of data to transfer, the bandwidth and the dirty rate.
    /// Compression is ignored, so the estimated duration is an upper bound.
    pub progress: MigrationProgress,
    /// Estimated duration and downtime; `null` if the migration would not converge.
    pub forecast: Option<MigrationForecast>,
    /// Whether the guest's dirty rate is several times the link bandwidth, so that the migration
    /// needs `auto_converge`.
    pub non_convergent: bool,
}

/// Status of a migration in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MigrationView {
    pub from: HostRef,
    pub to: HostRef,
    pub phase: MigrationPhase,
    /// Transfer progress; `null` before and after the transfer.
    pub progress: Option<MigrationProgress>,
    /// Estimated remaining time and downtime; `null` until enough has been measured.
    pub forecast: Option<MigrationForecast>,
}

/// Phases of a migration, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum MigrationPhase {
    /// The VM runs on the source while its disks and memory are copied.
    Transferring,
    /// The migration is being cancelled. The source host has not yet reported whether the
    /// cancellation succeeded.
    Cancelling,
    /// The destination owns the VM but has not reported it running yet.
    Switchover,
    /// The migration has ended, and the VM's leftover copy is being removed from the host that does
    /// not own the VM.
    Cleanup,
}

/// Request body of `POST /vms/{vm}/migration/resolve`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ResolveMigration {
    pub owner: MigrationOwner,
}
