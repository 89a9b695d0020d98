//! The commands in the Raft log.
//!
//! Syntax and size limits are checked before a command is proposed. Rules that depend on the
//! cluster state are checked when the command is applied, so every Raft member reaches the same
//! result.
//!
//! Commands are encoded as CBOR, including variant and field names. Renaming a variant or field
//! therefore changes the log format.

mod alert;
mod audit;
mod backup;
mod blueprint;
mod cluster;
mod envelope;
mod federation;
mod group;
mod host;
mod import;
mod key;
mod login;
mod pki;
mod rebalance;
mod repository;
mod schedule;
mod site;
mod trash;
mod upgrade;
mod vm;

use novacron_protocol::storage::image::ImageBoot;
use novacron_protocol::version::Version;
use novacron_protocol::vm::VmSpec;
use novacron_protocol::{
    ByteCount, HostId, ImageId, Labels, LogIndex, MemberId, Name, OperationId, VolumeId,
};
use serde::{Deserialize, Serialize};

pub use self::alert::AlertCommand;
pub use self::audit::AuditCommand;
pub use self::backup::{BackupCommand, NewBackup};
pub use self::blueprint::{BlueprintCommand, DeploymentPlan, DeploymentStep, RolloutStep};
pub use self::cluster::{ClusterCommand, NewMember, NewToken, Redemption};
pub use self::envelope::{DecodeCommandError, Envelope, RequestKey};
pub use self::federation::{FederationCommand, PeerCommand, PeerRedemption};
pub use self::group::GroupCommand;
pub use self::host::{FailoverScope, HostCommand};
pub use self::import::{ImportCommand, NewImport};
pub use self::key::{KeyCommand, ResealedValue};
pub use self::login::{FirstCredential, LoginCommand, LoginProof, NewLogin, NewUser};
pub use self::pki::PkiCommand;
pub use self::rebalance::RebalanceCommand;
pub use self::repository::{CatalogChange, RepositoryCommand, TaskSummary};
pub use self::schedule::ScheduleCommand;
pub use self::site::{ReportedTakeover, SiteCommand};
pub use self::trash::TrashCommand;
pub use self::upgrade::{MemberRelease, UpgradeCommand, UpgradeProgress};
pub use self::vm::{BootTestRequest, NewClone, NewVm, StartPolicy, VmCommand};
pub use crate::resources::actor::Actor;
use crate::resources::federation::recovery::RecoveryCommand;
use crate::resources::federation::reservation::ReservationCommand;
pub use crate::resources::vm::action::VmAction;
use crate::resources::vm::cluster_move::MoveCommand;
use crate::resources::{AnyManifest, Kind, ResourceId};
pub use crate::store::Manifest;
use crate::store::Spec as _;

/// A change to the replicated state.
///
/// `Create`, `Update` and `Delete` are generic over the kind of resource. If `expected` is set, the
/// command is rejected unless the resource's version (its generation) equals `expected`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    Create(AnyManifest),
    Update { manifest: AnyManifest, expected: Option<LogIndex> },
    Delete { id: ResourceId, expected: Option<LogIndex> },
    Cluster(ClusterCommand),
    Host(HostCommand),
    Image(ImageCommand),
    Operation(OperationCommand),
    Vm(VmCommand),
    Pki(PkiCommand),
    Login(LoginCommand),
    Key(KeyCommand),
    Audit(AuditCommand),
    Alert(AlertCommand),
    Rebalance(RebalanceCommand),
    Group(GroupCommand),
    Backup(BackupCommand),
    Repository(RepositoryCommand),
    Schedule(ScheduleCommand),
    Upgrade(UpgradeCommand),
    Federation(FederationCommand),
    Trash(TrashCommand),
    Site(SiteCommand),
    Blueprint(BlueprintCommand),
    Import(ImportCommand),
}

novacron_protocol::impl_tagged!(Command);

impl Command {
    /// The command that creates a resource.
    pub fn create<S: Kind>(manifest: Manifest<S>) -> Self {
        Self::Create(S::any_manifest(manifest))
    }

    /// The command that replaces a resource's labels and spec.
    pub fn update<S: Kind>(manifest: Manifest<S>, expected: Option<LogIndex>) -> Self {
        Self::Update { manifest: S::any_manifest(manifest), expected }
    }

    /// The command that deletes a resource.
    pub fn delete<S: Kind>(id: S::Id, expected: Option<LogIndex>) -> Self {
        Self::Delete { id: S::resource_id(id), expected }
    }

    /// Whether the command leaves a choice of hosts open, which its proposer must record in
    /// [`Envelope::hosts`].
    pub fn needs_hosts(&self) -> bool {
        match self {
            Self::Vm(VmCommand::Migrate { to: None, .. })
            | Self::Federation(
                FederationCommand::Move(MoveCommand::Accept { .. })
                | FederationCommand::Reservation(ReservationCommand::Reserve { .. }),
            ) => true,
            Self::Federation(FederationCommand::Recovery(RecoveryCommand::Receive {
                report,
                ..
            })) => !report.vms().is_empty(),
            _ => false,
        }
    }

    /// Whether the command holds unencrypted user-data, which must not enter the Raft log.
    pub fn has_plain_user_data(&self) -> bool {
        let is_plain = |spec: &VmSpec| spec.cloud_init.user_data.is_some();
        match self {
            Self::Vm(VmCommand::Create(vm) | VmCommand::Adopt { vm, .. }) => is_plain(&vm.spec),
            Self::Vm(VmCommand::SetSpec { spec, .. }) => is_plain(spec),
            Self::Import(ImportCommand::Start { vms, .. }) => {
                vms.iter().any(|new| is_plain(&new.vm.spec))
            }
            Self::Federation(FederationCommand::Move(MoveCommand::Accept { offer, .. })) => {
                is_plain(&offer.spec)
            }
            Self::Create(AnyManifest::InstanceGroup(group))
            | Self::Update { manifest: AnyManifest::InstanceGroup(group), .. } => {
                is_plain(&group.spec.template)
            }
            Self::Federation(FederationCommand::Recovery(RecoveryCommand::Receive {
                report,
                ..
            })) => report.vms().iter().any(|vm| is_plain(&vm.spec)),
            Self::Host(HostCommand::ResyncVms { held, .. }) => {
                held.iter().any(|(vm, _)| is_plain(&vm.spec))
            }
            _ => false,
        }
    }

    /// Returns the version that introduced this command. All control-plane members must support
    /// that version before the command may enter the Raft log.
    ///
    /// The `match` deliberately has no wildcard arm, so that every new command must be given a
    /// version.
    pub fn version(&self) -> Version {
        match self {
            Self::Create(manifest) | Self::Update { manifest, .. } => manifest.version(),
            Self::Delete { id, .. } => id.version(),
            Self::Alert(
                AlertCommand::Transition { .. }
                | AlertCommand::Overflow { .. }
                | AlertCommand::Delivered { .. }
                | AlertCommand::Failed { .. },
            )
            | Self::Rebalance(
                RebalanceCommand::Configure(_)
                | RebalanceCommand::Start { .. }
                | RebalanceCommand::Advance
                | RebalanceCommand::Cancel,
            ) => Version::FIRST,
            Self::Group(
                GroupCommand::Reconcile { .. }
                | GroupCommand::SetHealth { .. }
                | GroupCommand::Scale { .. },
            ) => Version::FIRST,
            Self::Backup(command) => command.version(),
            Self::Repository(
                RepositoryCommand::Start { .. }
                | RepositoryCommand::Record { .. }
                | RepositoryCommand::Finish { .. }
                | RepositoryCommand::ExportKey { .. }
                | RepositoryCommand::RotateKeys { .. }
                | RepositoryCommand::LendKeys { .. },
            ) => Version::FIRST,
            Self::Schedule(
                ScheduleCommand::RunNow { .. }
                | ScheduleCommand::Review { .. }
                | ScheduleCommand::Step { .. }
                | ScheduleCommand::Report { .. }
                | ScheduleCommand::MarkMissing { .. }
                | ScheduleCommand::CloseTarget { .. },
            ) => Version::FIRST,
            Self::Upgrade(
                UpgradeCommand::Start { .. }
                | UpgradeCommand::SetPaused(_)
                | UpgradeCommand::RollBack
                | UpgradeCommand::Progress { .. },
            ) => Version::FIRST,
            Self::Trash(TrashCommand::RestoreVm { vm, .. }) => vm.spec.version(),
            Self::Trash(
                TrashCommand::RestoreInPlace { .. }
                | TrashCommand::RestoreBackup { .. }
                | TrashCommand::Purge { .. }
                | TrashCommand::SetRetention(_)
                | TrashCommand::Age(_),
            ) => Version::FIRST,
            Self::Site(_) => Version::FIRST,
            Self::Federation(_) | Self::Blueprint(_) | Self::Import(_) => Version::FEDERATION,
            Self::Audit(command) => command.version(),
            Self::Cluster(command) => command.version(),
            Self::Host(command) => command.version(),
            Self::Login(command) => command.version(),
            Self::Pki(command) => command.version(),
            Self::Vm(command) => command.version(),
            Self::Key(
                KeyCommand::Add(_)
                | KeyCommand::Reseal(_)
                | KeyCommand::Retire { .. }
                | KeyCommand::CreateStorageKey(_),
            ) => Version::FIRST,
            Self::Image(ImageCommand::Import(_) | ImageCommand::AddHolder { .. })
            | Self::Operation(
                OperationCommand::Cancel { .. }
                | OperationCommand::Expire { .. }
                | OperationCommand::MoveVolume { .. }
                | OperationCommand::EndVolumeMove { .. },
            ) => Version::FIRST,
        }
    }
}

macro_rules! impl_from {
    ($($variant:ident($inner:ty)),*) => {$(
        impl From<$inner> for Command {
            fn from(command: $inner) -> Self {
                Self::$variant(command)
            }
        }
    )*};
}
impl_from!(Cluster(ClusterCommand), Host(HostCommand), Vm(VmCommand), Blueprint(BlueprintCommand));
impl_from!(
    Backup(BackupCommand),
    Key(KeyCommand),
    Rebalance(RebalanceCommand),
    Import(ImportCommand)
);
impl_from!(Repository(RepositoryCommand), Federation(FederationCommand), Trash(TrashCommand));
impl_from!(Image(ImageCommand), Pki(PkiCommand), Login(LoginCommand), Operation(OperationCommand));

/// Raft commands that register VM boot images and track where their data is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageCommand {
    /// Registers an uploaded image. The import completes when a majority of the Raft voters store
    /// the image's data.
    Import(NewImage),
    /// Records that a control-plane member stores a complete copy of an image's data.
    AddHolder { image: ImageId, member: MemberId },
}

/// An uploaded image to import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewImage {
    pub name: Name,
    pub labels: Labels,
    pub boot: ImageBoot,
    /// Total uncompressed size of the image's blobs.
    pub size: ByteCount,
    /// The control-plane member to which the image's data was uploaded.
    pub holder: MemberId,
    pub operation: OperationId,
}

/// Raft commands that cancel or time out long-running operations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperationCommand {
    /// Cancels a running operation, such as a VM creation or migration.
    Cancel { operation: OperationId },
    /// Fails each listed operation whose deadline has passed.
    Expire { operations: Vec<OperationId> },
    /// Has `host` move a detached volume to the pool `to`, unless that move is running.
    MoveVolume { volume: VolumeId, host: HostId, to: Option<Name> },
    /// Records the host's answer to the move of a volume.
    EndVolumeMove { operation: OperationId, failure: Option<String> },
}
