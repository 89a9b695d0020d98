//! The trash: deleted and replaced data that can be brought back.

use novacron_protocol::storage::trash::TrashKind;
use novacron_protocol::{ByteCount, HostRef, Millis, Name, ObjectId, UtcTime, VmRef};
use serde::{Deserialize, Serialize};

use crate::operation::OperationView;

/// Something that is restored or purged as a whole.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TrashEntryView {
    /// The id of the volume or backup, or of the operation that deleted the VM.
    pub id: ObjectId,
    pub kind: TrashKind,
    /// Name of the VM, volume or backup. Not unique.
    pub name: Name,
    pub project: Name,
    pub state: TrashState,
    /// The VM that the data came from, if it still exists.
    pub vm: Option<VmRef>,
    /// `null` for a backup, and for an entry that is only in shared pools.
    pub host: Option<HostRef>,
    /// The pools with files of the entry, besides the host's default location.
    pub pools: Vec<Name>,
    /// The disks of a VM that the entry holds, or that became volumes.
    pub disks: Vec<Name>,
    /// The space that the entry takes. Other backups may still need some of a backup's.
    pub size: ByteCount,
    pub since: UtcTime,
    /// When the entry is purged, unless its pool runs short of space before. `null` if it stays
    /// until a user purges it.
    pub expires_at: Option<UtcTime>,
}

/// Where a trash entry is in its life.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum TrashState {
    /// The VM's host has not confirmed the deletion. A restore takes it back.
    Deleting,
    Stored,
    /// The entry can no longer be restored, but its host has yet to free the space.
    Purging,
}

/// Request body of `POST /trash/{entry}/restore`. A volume or backup takes no options.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RestoreTrashEntry {
    pub to: TrashDestination,
    /// Another name for the VM, unless it is restored in place.
    pub name: Option<Name>,
    /// Whether to start the VM.
    pub start: bool,
}

/// What gets the data of a trash entry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum TrashDestination {
    /// The deleted object comes back with its id. A VM also gets its addresses and snapshots.
    #[default]
    Original,
    /// The entry's VM, which must be stopped. Its current disks move to the trash.
    InPlace,
    /// A new VM gets copies of the disks and firmware state. The entry stays.
    Copy,
}

/// Response to `POST /trash/{entry}/restore`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct TrashRestore {
    /// `null` for a volume or backup, which is back already.
    pub operation: Option<OperationView>,
    pub warnings: Vec<String>,
}

/// The settings of the trash, for all projects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TrashSettings {
    /// How long deleted data stays, also that which is in the trash already. 0 switches the trash off.
    pub retention_ms: Millis,
}
