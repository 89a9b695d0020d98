//! The steps of repository maintenance, which the leader runs itself or sends to a host.
//!
//! Every step is idempotent. Backups are named by their ids in the repository.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::catalog::BackupMetadata;
use super::repository::RepositoryAccess;
use crate::{ByteCount, Digest, ObjectId, Timestamp};

/// Group of control-plane backups in a repository, name of their only disk, and start of their ids.
pub const CONTROL_PLANE: &str = "control-plane";

/// Folder of a repository that holds its key, encrypted to each recovery key.
pub const WRAPPED_KEYS: &str = "keys/";

/// Splits the id of a control-plane backup, `control-plane-CLUSTER-MILLISECONDS`, into the end of
/// the cluster's id and the time.
pub fn parse_control_plane_id(id: &str) -> Option<(&str, Timestamp)> {
    let (cluster, at) = id.strip_prefix(CONTROL_PLANE)?.strip_prefix('-')?.split_once('-')?;
    Some((cluster, Timestamp(at.parse().ok()?)))
}

/// One access to a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MaintenanceStep {
    /// Initialises the repository, unless it exists.
    Initialise,
    /// Writes a unique value, and tests Object Lock.
    WriteProbe(ObjectId),
    /// Checks that the value is visible, and that the store is writable. Needs no key.
    ReadProbe(ObjectId),
    /// Stores the repository's key in [`WRAPPED_KEYS`], as an age file for the hashed public key.
    SaveKey {
        recipient: Digest,
        wrapped: Vec<u8>,
    },
    List,
    /// Reads the metadata of VM backups.
    Describe(Vec<String>),
    /// Records whether each backup is protected.
    Protect(BTreeMap<String, bool>),
    /// Deletes backups, even if the repository records them as protected.
    Delete(Vec<String>),
    /// Frees the data that no backup uses.
    Prune {
        now: Timestamp,
        immediate: bool,
    },
    Verify(Vec<String>),
    /// Verifies only the packs that readers have marked as damaged.
    FindDamage(Vec<String>),
    Copy {
        backups: Vec<String>,
        to: Box<RepositoryAccess>,
    },
}

/// The result of a [`MaintenanceStep`]. Each step sets only the fields that apply to it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepOutput {
    /// The backups that were listed, deleted, found intact or copied.
    pub backups: BTreeSet<String>,
    /// The listed backups that are protected.
    pub protected: BTreeSet<String>,
    pub metadata: BTreeMap<String, BackupMetadata>,
    /// The backups that cannot be read or deleted, with the cause.
    pub damaged: BTreeMap<String, String>,
    pub freed: ByteCount,
    /// Number of unused packs that wait for the end of their grace period or lock.
    pub waiting_packs: u64,
    /// One of the damaged packs, even if no backup needs its damaged part.
    pub damaged_pack: Option<String>,
    /// Size of the data that pruning has left.
    pub stored: ByteCount,
}

/// Asks a host for the result of a step. The host cancels a step that nobody asks about any more.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepRequest {
    pub id: ObjectId,
    /// Starts the step, unless the host knows `id`. Later requests omit it.
    pub start: Option<(RepositoryAccess, MaintenanceStep)>,
}

/// The response to a [`StepRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepStatus {
    /// The step must be started again, for example because the agent has restarted.
    Unknown,
    Running,
    Done(Box<StepOutput>),
    Failed(String),
}

crate::impl_tagged!(StepRequest, StepStatus);
