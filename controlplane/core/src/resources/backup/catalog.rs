//! The catalog of VM backups. The repositories are authoritative, and a scan rebuilds the catalog.

use std::sync::Arc;

use novacron_protocol::Name;
use novacron_protocol::backup::catalog::{
    BackupMetadata, BackupOrigin, BackupState, BackupStatistics,
};
use novacron_protocol::backup::keys::StoredManifest;
use novacron_protocol::backup::restore::BootTestResult;
use novacron_protocol::encoding::tagged::is_default;
use novacron_protocol::limits::BACKUPS_MAX;
use novacron_protocol::version::Version;
use novacron_protocol::{HostId, LogIndex, Millis, ObjectId, OperationId, Timestamp, VmId};
use serde::{Deserialize, Serialize};

use crate::store::{Object, Spec};

/// A backup of a VM in one repository.
pub type Backup = Object<BackupSpec>;

/// Identifies a backup. Only `protected` can change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSpec {
    pub repository: ObjectId,
    /// Id of the backup in the repository. Copies in other repositories share it.
    pub manifest: ObjectId,
    pub origin: BackupOrigin,
    /// Whether the backup is exempt from retention and deletion.
    pub protected: bool,
}

/// What is known about a backup's data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupStatus {
    /// Set while a host is making the backup.
    pub job: Option<BackupJob>,
    /// Set once the backup is in the repository.
    pub metadata: Option<Arc<BackupMetadata>>,
    #[serde(skip_serializing_if = "is_default")]
    pub stored: StoredManifest,
    /// The host that has reported or signed the backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub author: Option<HostId>,
    /// Why the backup may be forged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub distrust: Option<String>,
    /// `None` if a scan found the backup.
    pub statistics: Option<BackupStatistics>,
    /// The log entry that recorded the host's result. `None` if a scan found the backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reported_in: Option<LogIndex>,
    /// The cluster's time when the backup was known to exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub known_since: Option<Timestamp>,
    /// Why the backup failed, or how it is damaged.
    pub error: Option<String>,
    pub verified_at: Option<Timestamp>,
    pub boot_test: Option<BootTestResult>,
    /// Whether the backup is about to be removed from its repository.
    pub deleting: bool,
    /// Whether the repository is known to hold the backup's protection flag.
    pub protection_saved: bool,
}

/// The creation of a backup by a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupJob {
    pub host: HostId,
    pub operation: OperationId,
    /// The VM's latest manifest in the repository when the job started.
    pub parent: Option<ObjectId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent_sequence: Option<u64>,
    /// Whether to ignore the dirty bitmaps.
    pub full: bool,
}

/// The secondary indexes of backups.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum BackupKey {
    /// The VM and [`Backup::time`].
    Vm(VmId, Timestamp),
    /// The repository and the manifest.
    Repository(ObjectId, ObjectId),
    /// The host of the backup's job.
    Host(HostId),
    /// The backup is failed or damaged.
    Error,
    Deleting,
    /// The repository, which has yet to learn that the backup is protected.
    UnsavedProtection(ObjectId),
    Project(Name),
}

impl Spec for BackupSpec {
    type Id = ObjectId;
    type Status = BackupStatus;
    type Key = BackupKey;
    const NOUN: &str = "backup";
    const LIMIT: usize = BACKUPS_MAX;
    const SINCE: Version = Version::FIRST;
    const IN_PROJECT: bool = true;

    fn keys(backup: &Backup) -> Vec<BackupKey> {
        let Backup { spec, status, .. } = backup;
        let mut keys = vec![
            BackupKey::Vm(spec.origin.vm, backup.time()),
            BackupKey::Repository(spec.repository, spec.manifest),
            BackupKey::Project(backup.meta.project.clone()),
        ];
        keys.extend(status.job.map(|job| BackupKey::Host(job.host)));
        keys.extend(status.error.as_ref().map(|_| BackupKey::Error));
        keys.extend(status.deleting.then_some(BackupKey::Deleting));
        let is_unsaved = spec.protected && !status.protection_saved && status.metadata.is_some();
        keys.extend(is_unsaved.then_some(BackupKey::UnsavedProtection(spec.repository)));
        keys
    }
}

impl Backup {
    pub fn state(&self) -> BackupState {
        let BackupStatus { job, metadata, error, .. } = &self.status;
        match (job, metadata, error) {
            _ if self.status.deleting => BackupState::Deleting,
            (Some(_), ..) => BackupState::Running,
            (None, None, _) => BackupState::Failed,
            (None, Some(_), Some(_)) => BackupState::Damaged,
            (None, Some(_), None) => BackupState::Complete,
        }
    }

    /// Returns the instant that the disks reflect, or the start of a backup without data.
    pub fn time(&self) -> Timestamp {
        self.status.metadata.as_ref().map_or(self.spec.origin.started_at, |it| it.taken_at)
    }

    /// Like [`Self::time`], but never after the backup was known to exist.
    pub fn credible_time(&self) -> Timestamp {
        self.status.known_since.map_or(self.time(), |known| known.min(self.time()))
    }

    /// Whether the cluster has known of the backup for less than `age` at time `now`.
    pub fn is_younger(&self, age: Millis, now: Timestamp) -> bool {
        age > Millis(0) && self.status.known_since.is_some_and(|known| now < known + age)
    }

    /// Whether the cluster may choose the backup without a user's request.
    pub fn is_dependable(&self) -> bool {
        self.state() == BackupState::Complete && self.status.distrust.is_none()
    }

    /// See [`BackupMetadata::sequence`]. `None` for a backup without data.
    pub fn sequence(&self) -> Option<u64> {
        Some(self.status.metadata.as_ref()?.sequence())
    }
}
