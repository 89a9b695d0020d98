//! Commands on VMs.

use novacron_protocol::backup::restore::{BootTest, RestoreStart};
use novacron_protocol::storage::disk_move::MoveDisks;
use novacron_protocol::storage::missing::DiskSource;
use novacron_protocol::version::Version;
use novacron_protocol::vm::{ConsoleKind, LocalOverride, TargetState, VmSpec};
use novacron_protocol::{HostId, ImageId, LogIndex, Name, ObjectId, OperationId, VmId};
use serde::{Deserialize, Serialize};

use crate::resources::vm::action::VmAction;
use crate::store::Spec as _;

/// A command on a VM. `operation` is the id of the operation that the command starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, strum::EnumCount)]
pub enum VmCommand {
    /// Creates an unplaced VM.
    Create(NewVm),
    /// Clones the VM `source`. The clone is created on the host of `source`.
    Clone { source: VmId, new: NewClone, expected: Option<LogIndex> },
    /// Turns an unmanaged libvirt domain into a VM without touching the domain.
    Adopt { host: HostId, vm: NewVm },
    /// Replaces a VM's spec, if its host has the capacity.
    SetSpec { vm: VmId, spec: Box<VmSpec>, operation: OperationId, expected: Option<LogIndex> },
    /// Changes a VM's power state, runs a one-shot action on it or deletes it.
    SetTarget { vm: VmId, action: VmAction, operation: OperationId, expected: Option<LogIndex> },
    /// Migrates a VM to host `to`, or to the best host. `auto_converge` allows CPU throttling.
    Migrate {
        vm: VmId,
        to: Option<HostId>,
        auto_converge: bool,
        operation: OperationId,
        expected: Option<LogIndex>,
    },
    /// Assigns a VM to the host that the scheduler chose, if that is still feasible.
    Place { vm: VmId, host: HostId },
    /// Assigns a VM's disk replica to the host that the scheduler chose, if that host can still
    /// store it.
    PlaceReplica { vm: VmId, host: HostId },
    /// Updates a VM's desired power state after an operator started or stopped the VM on its host
    /// with `--local`.
    AdoptOverride { host: HostId, vm: VmId, request: LocalOverride },
    /// Records in the audit log that a user opened a VM's console.
    RecordConsole { vm: VmId, port: ConsoleKind },
    /// Records in the audit log that a user asked to access a guest's programs, files or disks.
    RecordGuestAccess { vm: VmId, action: String },
    /// Renames a VM without affecting its guest.
    Rename { vm: VmId, name: Name, expected: Option<LogIndex> },
    /// Pins a VM to the machine version and CPU that the cluster's hosts share now.
    Repin { vm: VmId, expected: Option<LogIndex> },
    /// Stops the `victims` on `host` to make room for the unplaced `vm`.
    Preempt { vm: VmId, host: HostId, victims: Vec<VmId> },
    /// Releases the resources of the stopped victims of `vm`, and places it on their `host`.
    FinishPreemption { vm: VmId, host: HostId },
    /// Starts a preempted VM, if its host has room again.
    RestartPreempted { vm: VmId },
    /// Replaces the `disks` of a stopped VM with those in its backup. An empty list means all.
    RestoreInPlace {
        backup: ObjectId,
        disks: Vec<Name>,
        start: RestoreStart,
        operation: OperationId,
    },
    /// Creates a VM from a backup, on `host` or on the best host.
    RestoreAsNew { backup: ObjectId, vm: NewVm, host: Option<HostId>, live: bool },
    /// Boots a backup in a temporary VM. The operation's result is that of the test.
    TestBackup(BootTestRequest),
    /// Moves a VM's disks to another pool on its host.
    MoveDisks { vm: VmId, request: MoveDisks, operation: OperationId, expected: Option<LogIndex> },
    /// Replaces a VM's missing disks. The leader gives no `operation`, and the id is then derived.
    Recover {
        vm: VmId,
        from: DiskSource,
        operation: Option<OperationId>,
        expected: Option<LogIndex>,
    },
    /// Replaces a VM's root disk by a new one from `image`.
    Rebuild { vm: VmId, image: ImageId, operation: OperationId, expected: Option<LogIndex> },
}

impl VmCommand {
    pub(super) fn version(&self) -> Version {
        match self {
            Self::Create(vm) | Self::Adopt { vm, .. } | Self::RestoreAsNew { vm, .. } => {
                vm.spec.version()
            }
            Self::SetSpec { spec, .. } => spec.version(),
            Self::Rebuild { .. } => Version::FEDERATION,
            Self::SetTarget { action, .. } => match action {
                VmAction::Start
                | VmAction::Stop(_)
                | VmAction::Restart(_)
                | VmAction::Delete { .. }
                | VmAction::Pause
                | VmAction::Resume
                | VmAction::Reset
                | VmAction::TakeSnapshot(_)
                | VmAction::Revert(_)
                | VmAction::DeleteSnapshot(_) => Version::FIRST,
            },
            Self::Clone { .. }
            | Self::RestoreInPlace { .. }
            | Self::TestBackup(_)
            | Self::Rename { .. }
            | Self::Repin { .. }
            | Self::Preempt { .. }
            | Self::FinishPreemption { .. }
            | Self::RestartPreempted { .. }
            | Self::Migrate { .. }
            | Self::MoveDisks { .. }
            | Self::Recover { .. }
            | Self::Place { .. }
            | Self::PlaceReplica { .. }
            | Self::AdoptOverride { .. }
            | Self::RecordGuestAccess { .. }
            | Self::RecordConsole { .. } => Version::FIRST,
        }
    }
}

/// A VM to create or adopt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewVm {
    pub id: VmId,
    pub name: Name,
    pub spec: Box<VmSpec>,
    pub start: StartPolicy,
    pub operation: OperationId,
}

/// A clone to create. Its spec comes from the source VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewClone {
    pub id: VmId,
    pub name: Name,
    pub start: StartPolicy,
    pub operation: OperationId,
    /// Replaces the source's cloud-init network-config. An empty string selects DHCP.
    pub network_config: Option<String>,
}

/// Whether to start a VM after creating it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StartPolicy {
    Start,
    LeaveStopped,
}

impl StartPolicy {
    pub(crate) const fn target(self) -> TargetState {
        match self {
            Self::Start => TargetState::Running,
            Self::LeaveStopped => TargetState::Stopped,
        }
    }
}

/// A boot test of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootTestRequest {
    pub backup: ObjectId,
    /// Id of the temporary VM.
    pub vm: VmId,
    pub operation: OperationId,
    pub test: BootTest,
}
