//! Commands for the maintenance of backup repositories.

use novacron_protocol::backup::catalog::BackupMetadata;
use novacron_protocol::backup::keys::{ManifestAuthor, SiteTag, StoredManifest};
use novacron_protocol::backup::repository::MaintenanceTask;
use novacron_protocol::encoding::tagged::is_default;
use novacron_protocol::{ByteCount, ObjectId, OperationId};
use serde::{Deserialize, Serialize};

/// Starts maintenance, or records its results.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RepositoryCommand {
    /// Queues a task. A repository runs one task at a time.
    Start { repository: ObjectId, task: MaintenanceTask, operation: OperationId },
    /// Updates the catalog.
    Record { repository: ObjectId, changes: Vec<CatalogChange> },
    /// Ends a task with its summary or the cause of its failure.
    Finish { repository: ObjectId, operation: OperationId, result: Result<TaskSummary, String> },
    /// Records that a user is about to receive the key.
    ExportKey { repository: ObjectId },
    /// Gives one site, or all, new keys for their next backups.
    RotateKeys { site: Option<novacron_protocol::Name> },
    /// Records that a host is about to receive a key of another site.
    LendKeys { host: novacron_protocol::HostId, site: SiteTag },
}

/// A change that maintenance makes to the catalog. `backup` is an id in the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogChange {
    /// The repository has a backup that the catalog lacks.
    Found {
        manifest: ObjectId,
        metadata: Box<BackupMetadata>,
        protected: bool,
        #[serde(default, skip_serializing_if = "is_default")]
        stored: StoredManifest,
        #[serde(default, skip_serializing_if = "is_default")]
        author: ManifestAuthor,
    },
    /// The repository no longer has the backup.
    Removed {
        backup: ObjectId,
    },
    /// The repository refused to delete the backup.
    NotRemoved {
        backup: ObjectId,
        reason: String,
    },
    /// The repository protects a backup that the catalog does not.
    Protected {
        backup: ObjectId,
    },
    /// The repository now holds the protection flag. Ignored if the backup is no longer protected.
    ProtectionSaved {
        backup: ObjectId,
    },
    /// Retention does not keep the backup. Ignored if it is protected or in use by now.
    Expired {
        backup: ObjectId,
    },
    Verified {
        backup: ObjectId,
        damage: Option<String>,
    },
}

/// What a successful maintenance task did.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskSummary {
    pub message: String,
    /// Whether the message reports a problem that needs attention.
    pub is_warning: bool,
    /// Size of the repository's data, if the task measured it.
    pub stored: Option<ByteCount>,
}

impl From<String> for TaskSummary {
    fn from(message: String) -> Self {
        Self { message, is_warning: false, stored: None }
    }
}
