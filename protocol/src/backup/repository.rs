//! Backup repositories: their settings, the data needed to open them, and their API types.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::keys::{HostKeys, KeyScope};
use crate::encoding::tagged::is_default;
use crate::identity::secret::Sealed;
use crate::{Millis, Name, ObjectId};

/// Where a repository is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum RepositoryLocation {
    Directory {
        /// An absolute path that leads to the same directory on every machine that uses it.
        path: String,
    },
    S3 {
        /// `https://HOST[:PORT]/BUCKET[/PREFIX]`, or the same with `http`.
        url: String,
        /// The default is `us-east-1`.
        #[schema(value_type = Option<Name>)]
        region: Option<String>,
        /// PEM certificates to trust instead of the system's CAs.
        ca: Option<String>,
        /// Days for which Object Lock protects each backup; 0 for no lock.
        #[serde(default)]
        lock_days: u32,
        /// The server's site. Traffic from its hosts does not count towards its bandwidth cap.
        site: Option<Name>,
    },
}

impl RepositoryLocation {
    /// The region of an S3 location that names none.
    pub const DEFAULT_REGION: &str = "us-east-1";

    /// Returns the path, if it is a directory.
    pub fn path(&self) -> Option<&str> {
        match self {
            Self::Directory { path } => Some(path),
            Self::S3 { .. } => None,
        }
    }

    /// Returns the Object Lock period in days, or 0.
    pub const fn lock_days(&self) -> u32 {
        match self {
            Self::Directory { .. } => 0,
            Self::S3 { lock_days, .. } => *lock_days,
        }
    }
}

impl fmt::Display for RepositoryLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Directory { path: text } | Self::S3 { url: text, .. }) = self;
        f.write_str(text.trim_end_matches('/'))
    }
}

/// How many backups of each VM pruning keeps. If all counts are 0, it keeps every backup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RetentionPolicy {
    /// Number of newest backups.
    pub last: u32,
    /// Number of days, in UTC, whose last backup is kept. The other periods work alike.
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
    pub yearly: u32,
}

/// A repository's spec, as API clients send and read it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RepositorySettings {
    pub location: RepositoryLocation,
    /// Whether backups that name no repository go here. Setting it clears it on all others.
    #[serde(default)]
    pub default: bool,
    /// The projects that may write backups to the repository; all if empty.
    #[serde(default)]
    pub projects: Vec<Name>,
    #[serde(default)]
    pub retention: RetentionPolicy,
    /// Hours for which a new backup is not pruned and displaces no older one. That leaves time to
    /// revoke a stolen host. The default is 24.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_age_hours: Option<u32>,
    /// Whether hosts open the location themselves, and so can delete backups. Otherwise they go through
    /// a member, which only lets them add data. `host` and `site` imply direct access.
    #[serde(default, skip_serializing_if = "is_default")]
    pub direct: bool,
    /// Days between automatic verifications, which read all data; 0 for none. The default is 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify_days: Option<u32>,
    /// The host that runs maintenance instead of the leader, if members cannot reach the location.
    pub host: Option<Name>,
    /// The site that the repository belongs to. Only its hosts get keys, and they also run
    /// maintenance. Such a repository cannot be the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<Name>,
    /// The age public key (`age1...`) that encrypts control-plane backups. They need a key of their
    /// own, because they hold the key of the CA.
    pub control_plane_key: Option<String>,
    /// Write-only. An update keeps the values that it omits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secrets: Option<RepositorySecrets>,
}

impl RepositorySettings {
    /// Returns the default settings for a repository at `location`.
    pub fn new(location: RepositoryLocation) -> Self {
        Self {
            location,
            default: false,
            projects: Vec::new(),
            retention: RetentionPolicy::default(),
            min_age_hours: None,
            direct: false,
            verify_days: None,
            host: None,
            site: None,
            control_plane_key: None,
            secrets: None,
        }
    }

    /// Days between automatic verifications, or `None` if they are off.
    pub fn verify_interval_days(&self) -> Option<u32> {
        Some(self.verify_days.unwrap_or(7)).filter(|days| *days > 0)
    }

    /// The time after which a backup takes part in retention.
    pub fn min_age(&self) -> Millis {
        Millis(u64::from(self.min_age_hours.unwrap_or(24)) * 3_600_000)
    }

    /// Whether all hosts that use the repository open its location themselves.
    pub const fn is_direct(&self) -> bool {
        self.direct || self.is_maintained_by_host()
    }

    /// Whether a host runs maintenance instead of the leader.
    pub const fn is_maintained_by_host(&self) -> bool {
        self.host.is_some() || self.site.is_some()
    }

    pub fn allows(&self, project: &Name) -> bool {
        self.projects.is_empty() || self.projects.contains(project)
    }
}

/// A repository's encryption key and S3 credentials. `Debug` does not show them.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
#[derive(derive_more::Debug)]
#[debug("RepositorySecrets(..)")]
pub struct RepositorySecrets {
    /// 64 hexadecimal digits. Give it to add an existing repository; omit it to create a new one.
    #[schema(pattern = "^[0-9a-f]{64}$")]
    pub key: Option<String>,
    pub access_key_id: Option<String>,
    pub secret_access_key: Option<String>,
}

/// Everything that a host or member needs to open a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryAccess {
    pub id: ObjectId,
    pub name: Name,
    pub location: RepositoryLocation,
    /// Empty until a member has decrypted `sealed`. A host gets no key here, and credentials only for
    /// direct access.
    pub secrets: RepositorySecrets,
    /// The secrets as encrypted JSON. It is never sent to a host.
    pub sealed: Option<Sealed>,
    /// Whether the S3 server is in the host's site, so that the site's cap does not apply.
    pub is_in_site: bool,
    /// Whether the host goes through a member instead of opening `location`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub via_member: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub keys: HostKeys,
    /// The scope to open.
    #[serde(default, skip_serializing_if = "is_default")]
    pub scope: KeyScope,
}

impl RepositoryAccess {
    /// Returns the data for opening `scope`.
    #[must_use]
    pub fn in_scope(&self, scope: KeyScope) -> Self {
        Self { scope, ..self.clone() }
    }

    /// Returns the data for writing backups of `project`. In a desired state that release 0.2.0 sent,
    /// that is the repository's own key.
    #[must_use]
    pub fn for_backups_of(&self, project: &Name) -> Option<Self> {
        let unscoped = self.secrets.key.as_ref().map(|_| KeyScope::Unscoped);
        Some(self.in_scope(self.keys.writable.get(project).copied().or(unscoped)?))
    }

    /// Whether a host can read `scope` without the control plane.
    pub fn is_local(&self, scope: KeyScope) -> bool {
        let is_near =
            self.is_in_site || matches!(self.location, RepositoryLocation::Directory { .. });
        is_near
            && !self.via_member
            && (self.secrets.key.is_some() || self.keys.scopes.contains_key(&scope))
    }
}

crate::impl_tagged!(RepositoryAccess);

/// Work on a whole repository. `Display` gives its kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, strum::Display, utoipa::ToSchema)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
#[strum(serialize_all = "kebab-case")]
pub enum MaintenanceTask {
    /// Tests that the repository is writable, and that all hosts see the same directory.
    Check,
    /// Makes the catalog match the backups in the repository.
    Scan,
    /// Deletes the backups that retention does not keep, and frees unused data.
    Prune {
        /// Whether to skip the trash, and the grace period of 24 hours.
        /// Running backups may have to start again.
        #[serde(default)]
        immediate: bool,
    },
    /// Reads and authenticates the data of every backup.
    Verify,
    /// Copies backups to the repository `to`.
    Sync { to: Name },
    /// Writes a backup of the control plane.
    BackUpControlPlane {
        /// Whether to include the contents of images.
        #[serde(default)]
        images: bool,
    },
}
