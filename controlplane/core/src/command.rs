//! The commands in the Raft log.
//!
//! Syntax and size limits are checked before a command is proposed. Rules that depend on the
//! cluster state are checked when the command is applied, so every Raft member reaches the same
//! result.
//!
//! Commands are encoded as CBOR, including variant and field names. Renaming a variant or field
//! therefore changes the log format.

mod cluster;
mod envelope;
mod host;
mod vm;

use novacron_protocol::storage::image::ImageBoot;
use novacron_protocol::version::Version;
use novacron_protocol::{ByteCount, ImageId, Labels, LogIndex, MemberId, Name, OperationId};
use serde::{Deserialize, Serialize};

use crate::resources::{AnyManifest, Kind, ResourceId};

pub use self::cluster::{ClusterCommand, NewMember, NewToken, NewUser, Redemption};
pub use self::envelope::{DecodeCommandError, Envelope, RequestKey};
pub use self::host::{FailoverScope, HostCommand};
pub use self::vm::{NewClone, NewVm, StartPolicy, VmCommand};
pub use crate::resources::actor::Actor;
pub use crate::resources::vm::action::VmAction;
pub use crate::store::Manifest;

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

    /// Returns the version that introduced this command. All control-plane members must support
    /// that version before the command may enter the Raft log.
    ///
    /// The `match` deliberately has no wildcard arm, so that every new command must be given a
    /// version.
    pub fn version(&self) -> Version {
        match self {
            Self::Create(manifest) | Self::Update { manifest, .. } => manifest.version(),
            Self::Delete { id, .. } => id.version(),
            Self::Cluster(command) => command.version(),
            Self::Host(command) => command.version(),
            Self::Vm(command) => command.version(),
            Self::Image(ImageCommand::Import(_) | ImageCommand::AddHolder { .. })
            | Self::Operation(OperationCommand::Cancel { .. } | OperationCommand::Expire { .. }) => {
                Version::FIRST
            }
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
impl_from!(Cluster(ClusterCommand), Host(HostCommand), Vm(VmCommand));
impl_from!(Image(ImageCommand), Operation(OperationCommand));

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
}
