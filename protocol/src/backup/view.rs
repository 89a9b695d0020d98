//! API types of VM backups.

use serde::{Deserialize, Serialize};

use super::catalog::{BackupConsistency, BackupDisk, BackupState, BackupStatistics};
use super::restore::BootTestResult;
use crate::api::UtcTime;
use crate::api::operation::OperationView;
use crate::api::resource::ResourceMeta;
use crate::vm::RecoveryPointObjective;
use crate::{ByteCount, Name, ObjectId, OperationId, VmId};

/// Request body of `POST /vms/{vm}/backups`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CreateBackup {
    /// The default repository if omitted.
    pub repository: Option<Name>,
    /// Whether to read the whole disks instead of trusting the dirty bitmaps.
    pub full: bool,
    /// Whether to exempt the backup from retention and deletion.
    pub protected: bool,
}

/// A backup of a VM in one repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BackupView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub state: BackupState,
    /// Why the backup failed, or how it is damaged.
    pub error: Option<String>,
    pub vm: VmId,
    /// The VM's current name, or its name in the backup if `vm_exists` is false.
    pub vm_name: Name,
    pub vm_exists: bool,
    pub repository: Option<Name>,
    /// Id of the backup in the repository. Copies in other repositories share it.
    pub manifest: ObjectId,
    /// The schedule that made the backup; `null` for a manual backup.
    pub schedule: Option<Name>,
    /// Whether the backup is exempt from retention and deletion.
    pub protected: bool,
    /// The instant that the disks reflect, or the start of a running or failed backup.
    pub taken_at: UtcTime,
    pub consistency: Option<BackupConsistency>,
    pub disks: Vec<BackupDisk>,
    /// Sum of the disks' virtual sizes.
    pub size: ByteCount,
    /// `null` until the backup is complete, and if it was copied or found by a scan.
    pub statistics: Option<BackupStatistics>,
    pub verified_at: Option<UtcTime>,
    pub boot_test: Option<BootTestResult>,
    /// The operation that is making the backup. It shows the progress and can be cancelled.
    pub operation: Option<OperationId>,
}

/// Response to a request that creates or deletes a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BackupAccepted {
    pub operation: OperationView,
    /// `null` once the backup is deleted.
    pub backup: Option<BackupView>,
}

/// How well backups protect a VM. The first variant that applies is reported.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    strum::Display,
    strum::VariantArray,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum CoverageStatus {
    /// The latest backup, or the VM if it has none, is older than the recovery point objective.
    Overdue,
    /// The latest backup in a repository is failed or damaged.
    Failing,
    /// The VM has no complete backup.
    NoBackup,
    /// No active schedule backs the VM up.
    Unscheduled,
    Protected,
}

/// The backup coverage of one VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CoverageView {
    /// Id of the VM.
    pub id: VmId,
    pub name: Name,
    pub project: Name,
    pub status: CoverageStatus,
    /// Time of the latest complete backup.
    pub latest_at: Option<UtcTime>,
    /// The VM's recovery point objective.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub rpo: Option<RecoveryPointObjective>,
    /// Whether an active schedule backs the VM up.
    pub scheduled: bool,
    /// The error of the latest backup.
    pub error: Option<String>,
}
