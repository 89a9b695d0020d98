//! Backup repositories and the record of their maintenance.

use std::collections::BTreeMap;

use novacron_protocol::backup::keys::{HostKeys, KeyScope};
use novacron_protocol::backup::repository::{
    MaintenanceTask, RepositoryAccess, RepositorySecrets, RepositorySettings,
};
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::limits::REPOSITORIES_MAX;
use novacron_protocol::version::Version;
use novacron_protocol::{ByteCount, LogIndex, Name, ObjectId, OperationId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::resources::host::Host;
use crate::store::{Object, Spec};

/// A directory or bucket that stores backups.
pub type Repository = Object<RepositorySpec>;

/// The settings and encrypted secrets of a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositorySpec {
    /// Its `secrets` field is always `None`.
    pub settings: RepositorySettings,
    /// [`RepositorySecrets`] as JSON.
    pub secrets: Sealed,
    /// Whether the user supplied the key of an existing repository.
    pub imported: bool,
    /// Whether the repository cannot have backups of release 0.2.0, so that no host ever gets its key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_scoped: bool,
}

/// What the cluster knows about a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RepositoryStatus {
    /// Set by the first successful check. From then on an empty location is an error, so a bare
    /// mount point is never initialised.
    pub ready: bool,
    pub key_exported: bool,
    /// Size of the data after the last prune.
    pub stored: Option<ByteCount>,
    /// Tasks in the order of their execution. Those whose operation has ended do not count.
    pub queue: Vec<QueuedTask>,
    /// The latest result by kind of task.
    pub results: BTreeMap<String, MaintenanceResult>,
    /// When each kind of task was last queued.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub queued_at: BTreeMap<String, Timestamp>,
    /// The latest log entry that reported a read which may have found damage.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub suspected_in: Option<LogIndex>,
}

/// A running or waiting maintenance task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueuedTask {
    pub operation: OperationId,
    pub task: MaintenanceTask,
}

/// How a maintenance task ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaintenanceResult {
    pub at: Timestamp,
    pub failed: bool,
    pub message: String,
}

impl Spec for RepositorySpec {
    type Id = ObjectId;
    type Status = RepositoryStatus;
    /// The site that the repository belongs to.
    type Key = Name;
    const NOUN: &str = "repository";
    const LIMIT: usize = REPOSITORIES_MAX;
    const SINCE: Version = Version::FIRST;

    fn version(&self) -> Version {
        if self.settings.site.is_some() { Version::FEDERATION } else { Self::SINCE }
    }

    fn keys(repository: &Repository) -> Vec<Name> {
        Vec::from_iter(repository.spec.settings.site.clone())
    }
}

impl Repository {
    /// Returns the data for opening the repository, with the secrets still encrypted.
    pub fn access(&self) -> RepositoryAccess {
        RepositoryAccess {
            id: self.meta.id,
            name: self.meta.name.clone(),
            location: self.spec.settings.location.clone(),
            secrets: RepositorySecrets::default(),
            sealed: Some(self.spec.secrets.clone()),
            is_in_site: false,
            via_member: false,
            keys: HostKeys::default(),
            scope: KeyScope::default(),
        }
    }

    /// Whether `host` may get keys of the repository.
    pub fn serves(&self, host: &Host) -> bool {
        !host.is_witness()
            && self.spec.settings.site.as_ref().is_none_or(|site| host.is_in_site(site.as_str()))
    }

    /// Whether a user has a copy of the key.
    pub fn is_key_exported(&self) -> bool {
        self.spec.imported || self.status.key_exported
    }
}
