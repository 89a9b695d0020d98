//! Backups of VMs, their coverage and their restores.

use novacron_protocol::backup::catalog::{
    BackupConsistency, BackupDisk, BackupState, BackupStatistics, CoverageStatus,
};
use novacron_protocol::backup::restore::{BootTestResult, RestoreStart};
use novacron_protocol::vm::RecoveryPointObjective;
use novacron_protocol::{ByteCount, Name, ObjectId, OperationId, UtcTime, VmId};
use serde::{Deserialize, Serialize};

use crate::operation::OperationView;
use crate::resource::ResourceMeta;

/// Request body of `POST /vms/{vm}/backups`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct CreateBackup {
    /// The default repository if omitted.
    pub repository: Option<Name>,
    /// Whether to read the whole disks instead of trusting the dirty bitmaps.
    pub full: bool,
    /// Whether to exempt the backup from retention and deletion.
    pub protected: bool,
}

/// A backup of a VM in one repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BackupView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub state: BackupState,
    /// Why the backup failed, or how it is damaged.
    pub error: Option<String>,
    /// Why the backup may be forged. It can be restored on request, but no failover uses it.
    #[serde(default)]
    pub distrust: Option<String>,
    pub vm: VmId,
    /// The VM's current name, or its name in the backup if `vm_exists` is false.
    pub vm_name: Name,
    pub vm_exists: bool,
    /// Whether this is the backup of a detached volume, which the three fields above then describe.
    #[serde(default)]
    pub is_volume: bool,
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BackupAccepted {
    pub operation: OperationView,
    /// `null` once the backup is deleted.
    pub backup: Option<BackupView>,
}

/// The backup coverage of one VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CoverageView {
    /// Id of the VM.
    pub id: VmId,
    pub name: Name,
    pub project: Name,
    pub status: CoverageStatus,
    /// Time of the latest complete backup.
    pub latest_at: Option<UtcTime>,
    /// The VM's recovery point objective.
    #[schema(value_type = Option<String>)]
    pub rpo: Option<RecoveryPointObjective>,
    /// Whether an active schedule backs the VM up.
    pub scheduled: bool,
    /// The error of the latest backup.
    pub error: Option<String>,
}

/// A request to restore a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreBackup {
    pub to: RestoreDestination,
    #[serde(default)]
    pub start: RestoreStart,
}

/// The VM that receives a backup's data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(tag = "type", rename_all = "kebab-case", deny_unknown_fields)]
pub enum RestoreDestination {
    /// Replaces disks of the VM that was backed up. The VM must be stopped. It keeps its spec,
    /// except that it gets back the disks that were removed since.
    InPlace {
        /// The disks to replace. The default is all disks, the UEFI variables and the TPM state.
        #[serde(default)]
        disks: Vec<Name>,
    },
    /// Creates a VM with the spec in the backup. The backup of a volume becomes a volume: its VM
    /// never starts, and exists only until the operation ends.
    NewVm {
        name: Name,
        /// Name of the VM's host. By default, the scheduler chooses one.
        #[serde(default)]
        host: Option<Name>,
        /// Whether the VM gets the id, MAC addresses and user-data of the original, which must not
        /// exist in this cluster.
        #[serde(default)]
        keep_identity: bool,
        /// Whether a copy gets the original's labels and placement rules, so that the schedules and
        /// security groups that select the original also act on it. `keep_identity` implies this.
        #[serde(default)]
        keep_labels: bool,
        /// The managed networks of the VM's NICs, in order. An empty list removes all NICs. The
        /// default is the NICs in the backup.
        #[serde(default)]
        networks: Option<Vec<Name>>,
        /// The project of the backup, if the VM is created in another. The caller needs `connect
        /// backups` in both.
        #[serde(default)]
        from_project: Option<Name>,
    },
}
