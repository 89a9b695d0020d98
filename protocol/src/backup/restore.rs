//! Restores and boot tests of VM backups, as exchanged with agents and API clients.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::keys::StoredManifest;
use crate::encoding::tagged::is_default;
use crate::storage::trash::derived_id;
use crate::{HostId, Millis, Name, ObjectId, OperationId, UtcTime, VmId};

/// A request to a VM's host to fill the VM's disks from a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredRestore {
    /// Id of the operation, if there is one. A host installs the disks of each id only once.
    pub id: OperationId,
    pub repository: ObjectId,
    /// Id of the backup in the repository.
    pub manifest: ObjectId,
    #[serde(default, skip_serializing_if = "is_default")]
    pub stored: StoredManifest,
    /// The disks to restore. If empty: the firmware state and all disks that the VM still has.
    pub disks: Vec<Name>,
    /// Whether the guest may start before its data has arrived.
    pub live: bool,
    pub purpose: RestorePurpose,
    /// Whether the host must give up, unless it has already installed the disks.
    pub cancelled: bool,
    /// In a failover, the host and the epoch of the disks that the backup stands in for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_disks: Option<(HostId, u64)>,
    /// In a takeover, the highest sequence number among the VM's backups that the control plane
    /// knows, including damaged and deleted ones. The host prefers any backup beyond it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub known_sequence: Option<u64>,
}

impl DesiredRestore {
    /// Returns this restore for the takeover of `vm` in `epoch`. The host and the control plane
    /// arrive at the same id, so the disks are not installed again when the control plane catches up.
    #[must_use]
    pub fn for_takeover(&self, vm: VmId, epoch: u64) -> Self {
        let id = OperationId::from_uuid(derived_id(vm.as_uuid(), &epoch.to_le_bytes()));
        Self { id, ..self.clone() }
    }
}

/// The reason for a restore, which determines how a failure is handled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestorePurpose {
    /// After a failure, the VM keeps its previous disks.
    InPlace,
    /// After a failure, the VM is deleted.
    NewVm,
    /// The VM has no usable disks, as after a failover, so the host retries indefinitely.
    Recovery,
    /// The VM is deleted when the test ends.
    BootTest(BootTest),
    /// After a failure, the disks are still missing. One that was put back meanwhile is kept.
    MissingDisks,
}

/// The progress of a [`DesiredRestore`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct ObservedRestore {
    pub id: OperationId,
    /// Share of the data that has arrived. It grows in steps of 10, because it enters the Raft log.
    pub percent: u8,
    /// Whether the host has succeeded or given up.
    pub has_ended: bool,
    /// Why the last attempt failed, in at most `RESTORE_ERROR_LEN_MAX` bytes.
    pub error: Option<String>,
}

/// The condition under which a backup passes its boot test.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct BootTest {
    /// Text that the guest must print on its serial console. By default, the test waits for a login
    /// prompt or a response from the guest agent.
    pub expect: Option<String>,
    /// Time that the guest gets to boot. The default is 5 minutes.
    #[serde(rename = "timeout_ms")]
    pub timeout: Millis,
}

impl Default for BootTest {
    fn default() -> Self {
        Self { expect: None, timeout: Millis(300_000) }
    }
}

/// The result of a backup's latest boot test.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BootTestResult {
    pub at: UtcTime,
    /// `null` if the test passed.
    pub error: Option<String>,
}

/// When a restored VM starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum RestoreStart {
    #[default]
    LeaveStopped,
    /// The VM starts when its disks are complete.
    Start,
    /// The VM starts at once, and reads missing data from the repository.
    Live,
}

/// A restore whose data has not fully arrived.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RestoreView {
    /// Name of the backup, unless it has left the catalog.
    pub backup: Option<Name>,
    /// Share of the data that has arrived, in steps of 10.
    pub percent: u8,
    /// Why the host is retrying.
    pub error: Option<String>,
}

impl std::fmt::Display for RestoreView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let backup = self.backup.as_ref().map_or("a backup", Name::as_str);
        write!(f, "{}% of {backup} restored", self.percent)?;
        self.error.iter().try_for_each(|error| write!(f, "; retrying: {error}"))
    }
}
