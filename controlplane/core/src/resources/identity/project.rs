//! Projects: namespaces with a quota.

use std::collections::BTreeMap;

use novacron_protocol::limits::PROJECTS_MAX;
use novacron_protocol::version::Version;
use novacron_protocol::{ByteCount, LogIndex, Millis, ObjectId, Timestamp, VolumeId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::store::{Object, Spec};

pub use novacron_protocol::identity::project::ProjectSpec;

/// Id of the default project in every cluster.
pub const DEFAULT_PROJECT_ID: ObjectId = ObjectId::from_uuid(Uuid::nil());

/// How long a volume change counts towards the quota if the host does not report it.
pub const RESERVATION_TIMEOUT: Millis = Millis(10 * 60 * 1000);

/// A project.
pub type Project = Object<ProjectSpec>;

impl Spec for ProjectSpec {
    type Id = ObjectId;
    type Status = ProjectStatus;
    type Key = ();
    const NOUN: &str = "project";
    const LIMIT: usize = PROJECTS_MAX;
    const SINCE: Version = Version::FIRST;
}

/// The control plane's record of a project.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectStatus {
    /// The log entry that created the project. Older events belong to a deleted project that had
    /// the same name.
    pub created: LogIndex,
    /// Volumes that hosts were asked to create or grow, and have not reported at that size yet.
    pub reservations: BTreeMap<VolumeId, VolumeReservation>,
}

/// Disk quota that is held for a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeReservation {
    /// The requested size of the whole volume.
    pub size: ByteCount,
    pub expires_at: Timestamp,
}
