//! The orders for a host that imports a VM, and its answers.

use serde::{Deserialize, Serialize};

use super::source::SourceVmDisk;
use crate::backup::restore::BootTest;
use crate::{ImageId, Millis, Name, ObjectId, OperationId};

/// A request to a VM's host to fill the VM's disks from a VM on a source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredImport {
    /// Id of the operation.
    pub id: OperationId,
    pub batch: ObjectId,
    pub source: Name,
    /// The VM's id on the source.
    pub source_id: String,
    /// Its name there. Sources reuse ids, so the name must match too.
    pub source_name: String,
    pub disks: Vec<SourceVmDisk>,
    /// Whether `virt-v2v` installs virtio drivers in the guest.
    pub converts: bool,
    /// The CD with the drivers for Windows.
    pub drivers: Option<ImageId>,
    pub boot_test: BootTest,
    /// Time that the source's guest gets to shut down.
    pub shutdown_timeout: Millis,
    /// Whether the guest is then powered off. Otherwise the cutover fails.
    pub force_off: bool,
    pub order: ImportOrder,
}

/// The current work of an import. A new order supersedes an unfinished one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportOrder {
    /// Grows with each order.
    pub number: u32,
    pub step: ImportStep,
}

/// What a host does for an [`ImportOrder`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportStep {
    #[default]
    Wait,
    /// Copies what can be copied without stopping the source's guest.
    Copy,
    /// Boots the copy without a network, and discards the guest's writes.
    Test,
    /// Stops the source's guest, copies the rest, and installs the disks. After a failure, the source's
    /// guest starts again.
    Cutover,
    /// Removes the import's snapshots from the source, and keeps its guest from starting with its host.
    Release,
    /// Leaves the source as it was, unless the disks are installed.
    Cancel,
    /// Like `Cancel`, for installed disks, unless the guest has run on them.
    Revert,
}

/// A host's progress with an [`ImportOrder`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedImport {
    /// The order's number.
    pub number: u32,
    /// It grows in steps of 5, because it enters the Raft log.
    pub percent: u8,
    /// Whether the host has succeeded or given up.
    pub has_ended: bool,
    /// Why the last attempt failed, in at most `TEXT_LEN_MAX` bytes.
    pub error: Option<String>,
    /// A problem that did not stop the work, in at most `TEXT_LEN_MAX` bytes.
    pub warning: Option<String>,
    /// Whether the source's guest runs, or ran until the cutover.
    pub is_source_running: bool,
    /// Whether the disks are installed, and not reverted.
    pub is_switched: bool,
    /// Time from the request to shut the source's guest down until the disks were installed.
    pub downtime: Option<Millis>,
}

crate::impl_tagged!(ObservedImport);
