//! Operations: long-running requests with a deadline.

use std::fmt;

use bincode::{Decode, Encode};
use novacron_protocol::vm::TargetState;
use novacron_protocol::{HostId, ImageId, LogIndex, Millis, OperationId, Timestamp, VmId};

use crate::command::Actor;

/// Time after which an open operation fails. The desired state that it set remains. Long enough to
/// fetch a 2 GiB image at 20 Mbit/s.
pub const OPERATION_TIMEOUT: Millis = Millis(15 * 60 * 1000);

/// Time after which a migration or clone is aborted. Long enough for 1 TiB at 100 Mbit/s.
pub const MIGRATION_TIMEOUT: Millis = Millis(24 * 3600 * 1000);

/// Time after which a drain, which is a series of migrations, fails.
pub const DRAIN_TIMEOUT: Millis = Millis(7 * MIGRATION_TIMEOUT.0);

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Operation {
    pub id: OperationId,
    pub kind: OperationKind,
    pub subject: OperationSubject,
    /// The VM's target before this operation. `None` for a new VM or another kind of subject.
    pub previous_target: Option<TargetState>,
    pub actor: Actor,
    pub status: OperationStatus,
    pub created_at: Timestamp,
    pub deadline: Timestamp,
    pub finished_at: Option<Timestamp>,
    pub changed: LogIndex,
}

/// The object that an operation acts on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum OperationSubject {
    Vm(VmId),
    Image(ImageId),
    Host(HostId),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum OperationKind {
    CreateVm,
    StartVm,
    StopVm,
    RestartVm,
    DeleteVm,
    ImportImage,
    EditVm,
    MigrateVm,
    PauseVm,
    ResumeVm,
    ResetVm,
    TakeSnapshot,
    RevertVm,
    DeleteSnapshot,
    DrainHost,
    CloneVm,
    AdoptVm,
    MigrateSlowedVm,
}

/// Status of an operation, in lifecycle order.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum OperationStatus {
    Running,
    Done,
    Failed { reason: String },
    Cancelled { reason: String },
}

impl Operation {
    pub fn is_open(&self) -> bool {
        self.status == OperationStatus::Running
    }
}

impl OperationKind {
    /// How long an operation of this kind may stay open.
    pub const fn timeout(self) -> Millis {
        match self {
            Self::MigrateVm | Self::MigrateSlowedVm | Self::CloneVm => MIGRATION_TIMEOUT,
            Self::DrainHost => DRAIN_TIMEOUT,
            _ => OPERATION_TIMEOUT,
        }
    }

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::CreateVm => "create-vm",
            Self::StartVm => "start-vm",
            Self::StopVm => "stop-vm",
            Self::RestartVm => "restart-vm",
            Self::DeleteVm => "delete-vm",
            Self::ImportImage => "import-image",
            Self::EditVm => "edit-vm",
            Self::MigrateVm => "migrate-vm",
            Self::PauseVm => "pause-vm",
            Self::ResumeVm => "resume-vm",
            Self::ResetVm => "reset-vm",
            Self::TakeSnapshot => "take-snapshot",
            Self::RevertVm => "revert-vm",
            Self::DeleteSnapshot => "delete-snapshot",
            Self::DrainHost => "drain-host",
            Self::CloneVm => "clone-vm",
            Self::AdoptVm => "adopt-vm",
            Self::MigrateSlowedVm => "migrate-slowed-vm",
        }
    }

    pub const fn is_migration(self) -> bool {
        matches!(self, Self::MigrateVm | Self::MigrateSlowedVm)
    }
}

impl fmt::Display for OperationKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl OperationStatus {
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Done => "done",
            Self::Failed { .. } => "failed",
            Self::Cancelled { .. } => "cancelled",
        }
    }

    /// The reason why the operation failed or was cancelled.
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Running | Self::Done => None,
            Self::Failed { reason } | Self::Cancelled { reason } => Some(reason),
        }
    }
}
