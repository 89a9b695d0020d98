//! Backup repositories and their maintenance.

use novacron_protocol::backup::repository::RepositorySettings;
use novacron_protocol::{ByteCount, Name, ObjectId, UtcTime};
use serde::{Deserialize, Serialize};

use crate::backup::BackupView;
use crate::operation::{OperationRef, OperationView};
use crate::resource::ResourceMeta;

/// A backup repository, without its secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RepositoryView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: RepositorySettings,
    /// Whether the repository has been initialised or found.
    pub ready: bool,
    /// Whether the key was exported or imported. Otherwise only the cluster has it.
    pub key_exported: bool,
    /// Number of VM backups in the catalog.
    pub backups: usize,
    /// Size of the stored data after the last prune.
    pub stored: Option<ByteCount>,
    /// The running maintenance operation, then the waiting ones.
    pub operations: Vec<OperationRef>,
    /// The latest result of each kind of maintenance.
    pub maintenance: Vec<MaintenanceView>,
}

/// The latest result of one kind of maintenance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MaintenanceView {
    /// The kind of task, such as `prune`.
    pub task: String,
    pub finished_at: UtcTime,
    pub failed: bool,
    /// A summary of the work, or the cause of the failure.
    pub message: String,
}

/// Response to a request for maintenance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MaintenanceAccepted {
    pub operation: OperationView,
}

/// The exported key of a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RepositoryKeyView {
    /// 64 hexadecimal digits.
    pub key: String,
}

/// The backups of VMs that a prune of a repository would delete now.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PrunePreview {
    pub expired: usize,
    pub kept: usize,
    /// The oldest 1,000 of the expired backups that the caller may read.
    pub backups: Vec<BackupView>,
}

/// Request to rotate the keys with which hosts write backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RotateBackupKeys {
    /// `null` for all sites.
    pub site: Option<Name>,
}
