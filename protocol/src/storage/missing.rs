//! Disks that a VM once had and that its host no longer finds, and what can replace them.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::{Name, OperationId, UtcTime};

/// The identity of a VM's data disks, which its backups and replicas carry too. A name can be used
/// again, so a disk is known by the operation that attached it. The disks with which the VM was
/// created have no entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DiskIds(pub BTreeMap<Name, OperationId>);

impl DiskIds {
    /// Whether the disk `name` of a copy is the disk that has this name now.
    pub fn is_same_disk(&self, copy: &Self, name: &Name) -> bool {
        self.0.get(name).is_none_or(|id| copy.0.get(name) == Some(id))
    }
}

/// What takes the place of a VM's missing disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
pub enum DiskSource {
    /// The VM moves to its replica's host, and all its disks return to the replica's time.
    Replica,
    /// The latest complete backup replaces the missing disks. The others stay as they are.
    Backup,
    /// The missing disks are created as for a new VM: from the image, or without content.
    Empty,
}

/// The disks for which a VM is waiting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MissingDisks {
    /// `root`, the names of data disks, or `tpm-state` for the permanent state of the TPM.
    pub disks: Vec<Name>,
    /// The ways to go on, with the newest data first.
    pub options: Vec<DiskRecoveryOption>,
}

/// One way to replace missing disks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DiskRecoveryOption {
    pub from: DiskSource,
    /// The instant that the copy reflects; `null` for empty disks.
    pub at: Option<UtcTime>,
    /// What would happen, such as `restore disk root from backup db-20260301-020000`.
    pub effect: String,
    /// Why that is not possible now.
    pub obstacle: Option<String>,
}

/// The name under which the permanent state of a VM's TPM counts among its missing disks.
pub static TPM_STATE: LazyLock<Name> =
    LazyLock::new(|| "tpm-state".parse().expect("the name is valid"));

/// Names one or more disks in a message, as in `disk root` or `disks root, data`.
pub fn name_disks(disks: &[Name]) -> String {
    let names = Vec::from_iter(disks.iter().map(Name::as_str)).join(", ");
    format!("{} {names}", if disks.len() == 1 { "disk" } else { "disks" })
}
