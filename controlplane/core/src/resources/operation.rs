//! Operations: long-running requests with a deadline.

use novacron_protocol::limits::{
    BOOT_TEST_TIMEOUT_MAX, OPERATIONS_OPEN_MAX, OPERATIONS_RETAINED, RECOVERY_PLANS_MAX,
};
use novacron_protocol::version::Version;
use novacron_protocol::vm::TargetState;
use novacron_protocol::wire::telemetry::trace::TraceParent;
use novacron_protocol::{
    HostId, ImageId, LogIndex, Millis, Name, ObjectId, OperationId, Timestamp, VmId, VolumeId,
};
use serde::{Deserialize, Serialize};

use crate::resources::actor::Actor;
use crate::resources::request::QueuedRequest;
use crate::store::{Object, Spec};

/// Default time after which an unfinished operation fails; long enough to fetch a 2 GiB image at 20
/// Mbit/s. A timeout does not revert the requested change to the desired state.
pub const OPERATION_TIMEOUT: Millis = Millis(15 * 60 * 1000);

/// Timeout for migrating or cloning a VM. Long enough to copy 1 TiB at 100 Mbit/s.
pub const MIGRATION_TIMEOUT: Millis = Millis(24 * 3600 * 1000);

/// Timeout for draining a host, that is, for migrating all its VMs to other hosts.
pub const DRAIN_TIMEOUT: Millis = Millis(7 * MIGRATION_TIMEOUT.0);

/// Timeout for a manual backup. A VM's first backup may take days over a slow link.
pub const BACKUP_TIMEOUT: Millis = Millis(7 * MIGRATION_TIMEOUT.0);

/// Timeout for work that may wait for an operator, or for a node that is away.
const PROCEDURE_TIMEOUT: Millis = Millis(90 * MIGRATION_TIMEOUT.0);

/// A long-running request.
pub type Operation = Object<OperationSpec>;

/// Describes a long-running request, such as a VM migration: its action, target, requester and
/// deadline.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationSpec {
    pub kind: OperationKind,
    pub subject: OperationSubject,
    /// The VM's desired power state before this operation. `None` for a new VM, and for operations
    /// on hosts and images.
    pub previous_target: Option<TargetState>,
    pub actor: Actor,
    pub deadline: Timestamp,
    /// The span that started the operation, if its request is traced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace: Option<TraceParent>,
}

impl Spec for OperationSpec {
    type Id = OperationId;
    type Status = OperationProgress;
    type Key = OperationKey;
    const NOUN: &str = "operation";
    // Each recovery plan, the upgrade, the CA, the rebalancer and a drill may have one more.
    const LIMIT: usize = OPERATIONS_OPEN_MAX + OPERATIONS_RETAINED + RECOVERY_PLANS_MAX + 4;
    const SINCE: Version = Version::FIRST;
    const IN_PROJECT: bool = true;
    const IS_NAMED: bool = false;

    fn project(operation: &Operation) -> Option<&Name> {
        use OperationSubject::{Backup, Image, RecoveryPlan, Vm, Volume};
        let subject = operation.spec.subject;
        matches!(subject, Vm(_) | Image(_) | Backup(_) | RecoveryPlan(_) | Volume(_))
            .then_some(&operation.meta.project)
    }

    fn keys(operation: &Operation) -> Vec<OperationKey> {
        let OperationSpec { subject, deadline, .. } = operation.spec;
        if let Some(queued) = &operation.status.queued {
            let after = queued.after.iter().copied().map(OperationKey::After);
            return after.chain([OperationKey::Open, OperationKey::QueuedOn(subject)]).collect();
        }
        let mut keys = match operation.is_open() {
            true => {
                vec![OperationKey::Open, OperationKey::OpenOn(subject), OperationKey::due(deadline)]
            }
            false => vec![OperationKey::Finished(operation.meta.generation)],
        };
        keys.extend(subject.shows_latest().then_some(OperationKey::On(subject)));
        keys
    }
}

/// The secondary indexes of operations.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum OperationKey {
    /// Indexes a finished operation by the Raft log index at which it ended.
    Finished(LogIndex),
    Open,
    OpenOn(OperationSubject),
    /// Indexes queued operations by their subject. They are not under `OpenOn` or `Due`.
    QueuedOn(OperationSubject),
    /// Indexes queued operations by each operation that they wait for.
    After(OperationId),
    /// Indexes every operation on a subject whose view names its latest one.
    On(OperationSubject),
    /// Indexes an open operation by the second of its deadline.
    Due(u64),
}

impl OperationKey {
    pub(crate) fn due(deadline: Timestamp) -> Self {
        Self::Due(deadline.0 / 1_000)
    }
}

/// Whether, how and when an operation has ended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationProgress {
    pub state: OperationStatus,
    pub finished_at: Option<Timestamp>,
    /// A harmful side effect of the operation, such as a forced stop.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The move that this operation makes. Hosts own volumes, so nothing else records it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume_move: Option<Box<VolumeMove>>,
    /// Set while the operation waits for earlier ones. Its deadline does not apply meanwhile.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queued: Option<Box<QueuedRequest>>,
}

/// The move of a detached volume between two pools. `None` is a host's default location.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMove {
    /// The host that copies the volume.
    pub host: HostId,
    pub from: Option<Name>,
    pub to: Option<Name>,
    /// Who has asked to stop the copy. The operation ends once the host says where the volume is.
    pub cancelled_by: Option<Actor>,
}

/// The object that an operation acts on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum OperationSubject {
    Vm(VmId),
    Image(ImageId),
    Host(HostId),
    Backup(ObjectId),
    Repository(ObjectId),
    Upgrade,
    /// The cluster's certificate authority.
    Authority,
    Rebalancer,
    Drill(ObjectId),
    RecoveryPlan(ObjectId),
    Volume(VolumeId),
}

impl OperationSubject {
    fn shows_latest(self) -> bool {
        !matches!(
            self,
            Self::Vm(_) | Self::Image(_) | Self::Host(_) | Self::Backup(_) | Self::Repository(_)
        )
    }
}

/// The action that an operation performs. `Display` gives its name in the API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "kebab-case")]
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
    RestoreVm,
    TestBackup,
    CreateBackup,
    DeleteBackup,
    CheckRepository,
    ScanRepository,
    PruneRepository,
    VerifyRepository,
    SyncRepository,
    BackUpControlPlane,
    MoveDisks,
    Upgrade,
    RebootHosts,
    UpdateHosts,
    RollBackUpgrade,
    RotateCa,
    Rebalance,
    RunDrill,
    FailOver,
    FailBack,
    SyncReplicas,
    TestFailover,
    MoveVolume,
    RecoverVm,
    RebuildVm,
    ImportVm,
}

/// Status of an operation, in lifecycle order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum OperationStatus {
    #[default]
    Running,
    Done,
    Failed {
        reason: String,
    },
    Cancelled {
        reason: String,
    },
}

impl Operation {
    pub fn is_open(&self) -> bool {
        self.status.state == OperationStatus::Running
    }
}

impl OperationKind {
    /// Returns the time after which an unfinished operation of this kind fails.
    pub const fn timeout(self) -> Millis {
        match self {
            Self::MigrateVm | Self::CloneVm | Self::MoveDisks => MIGRATION_TIMEOUT,
            Self::TestBackup => Millis(BOOT_TEST_TIMEOUT_MAX.0 + OPERATION_TIMEOUT.0),
            Self::DrainHost | Self::RestoreVm | Self::MoveVolume => DRAIN_TIMEOUT,
            // The site may be offline, and finishes by itself.
            Self::RebuildVm => PROCEDURE_TIMEOUT,
            // A user chooses the time of the cutover.
            Self::ImportVm => PROCEDURE_TIMEOUT,
            Self::Upgrade
            | Self::RebootHosts
            | Self::UpdateHosts
            | Self::RollBackUpgrade
            | Self::RotateCa
            | Self::Rebalance
            | Self::FailOver
            | Self::FailBack => PROCEDURE_TIMEOUT,
            Self::SyncReplicas | Self::TestFailover => BACKUP_TIMEOUT,
            Self::CreateBackup => BACKUP_TIMEOUT,
            Self::CheckRepository
            | Self::ScanRepository
            | Self::PruneRepository
            | Self::VerifyRepository
            | Self::SyncRepository
            | Self::BackUpControlPlane => BACKUP_TIMEOUT,
            _ => OPERATION_TIMEOUT,
        }
    }

    pub const fn is_migration(self) -> bool {
        matches!(self, Self::MigrateVm)
    }
}

impl OperationStatus {
    /// The status of work that has ended, with `failure` or successfully.
    pub(crate) fn of(failure: Option<String>) -> Self {
        failure.map_or(Self::Done, |reason| Self::Failed { reason })
    }

    /// The reason why the operation failed or was cancelled.
    pub fn reason(&self) -> Option<&str> {
        match self {
            Self::Running | Self::Done => None,
            Self::Failed { reason } | Self::Cancelled { reason } => Some(reason),
        }
    }
}
