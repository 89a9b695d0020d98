//! The steps of repository maintenance, which the leader runs itself or sends to a host.
//!
//! Every step is idempotent. Backups are named by their ids in the repository.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::catalog::BackupMetadata;
use super::keys::{KeyScope, ManifestSignature};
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

/// One access to a repository. The steps from `Describe` on work in [`RepositoryAccess::scope`].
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
    /// Lists the backups of all scopes.
    List,
    /// Lists the scopes that have data, or only those in which a reader has found damage.
    ListScopes {
        damaged: bool,
    },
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
    /// Copies backups, each with the digest that its manifest must have.
    Copy {
        backups: Vec<(String, Option<Digest>)>,
        to: Box<RepositoryAccess>,
    },
}

/// The result of a [`MaintenanceStep`]. Each step sets only the fields that apply to it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepOutput {
    /// The backups that were deleted, found intact or copied.
    pub backups: BTreeSet<String>,
    /// The listed scopes, with their backups if those were listed too.
    pub listed: BTreeMap<KeyScope, BTreeSet<String>>,
    /// The listed backups that are protected.
    pub protected: BTreeMap<KeyScope, BTreeSet<String>>,
    pub described: BTreeMap<String, DescribedBackup>,
    /// The digests of the manifests that were found intact.
    pub digests: BTreeMap<String, Digest>,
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

/// What the manifest of a VM backup says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribedBackup {
    pub metadata: BackupMetadata,
    pub digest: Digest,
    pub signature: Option<ManifestSignature>,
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
