//! What can be asked of the replicated state, as kept in the Raft log.
//!
//! Bounds and shapes are checked where a request enters (the API, a session), what depends on the
//! state is checked in `apply`, where every member decides the same.

use bincode::{Decode, Encode};
use novacron_protocol::encoding::codec::{self, CodecError};
use novacron_protocol::host::{Connectivity, HostInventory};
use novacron_protocol::limits::COMMAND_BYTES_MAX;
use novacron_protocol::storage::image::ImageBoot;
use novacron_protocol::storage::replica::ObservedReplica;
use novacron_protocol::version::{CLUSTER_VERSION, SUPPORTED, Version};
use novacron_protocol::vm::{
    ConsoleKind, DesiredVm, LocalOverride, ObservedVm, OnDrift, StopMode, VmSpec, VmState,
};
use novacron_protocol::wire::join::MemberAddresses;
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{
    ByteCount, ClusterId, Digest, Generation, HostId, ImageId, LogIndex, MemberId, Millis, Name,
    OperationId, RequestId, Timestamp, TokenId, UserId, VmId, VolumeId,
};

use crate::resources::user::Role;

/// A command with who asked, when, and what makes a repeat of it recognisable.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Envelope {
    /// [`Command::version`]: no leader takes it into the log of an older cluster.
    pub version: Version,
    /// The proposing member's clock. `apply` never lets the state's clock go back.
    pub at: Timestamp,
    pub actor: Actor,
    /// A repeat with the same id is answered from the first; `None` for idempotent commands.
    pub request: Option<RequestKey>,
    pub command: Command,
}

/// Identity of a try-once request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct RequestKey {
    pub id: RequestId,
    /// Digest of what was asked: the same id with another digest is a mistake of the client's.
    pub fingerprint: Digest,
}

/// Who asked.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum Actor {
    /// The control plane itself: its leader's loops.
    System,
    User {
        id: UserId,
        name: Name,
    },
    Host(HostId),
    Member(MemberId),
    /// The bearer of a join token.
    Token(TokenId),
    /// Somebody who has not proven to be anybody.
    Unknown {
        address: String,
    },
}

/// Variants are only ever appended. What is new in them is named in [`Command::version`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Command {
    /// The first command of a cluster.
    Initialise {
        cluster: ClusterId,
        name: Name,
        member: NewMember,
        admin: NewUser,
    },

    CreateUser(NewUser),
    DeleteUser {
        user: UserId,
    },

    CreateToken(NewToken),
    RevokeToken {
        token: TokenId,
    },
    /// Lets the bearer of a token in. With the key that was let in before: the same answer.
    Redeem(Redemption),
    /// Puts on record that somebody was refused.
    RecordRejection {
        request: String,
        reason: String,
    },

    /// Takes a member out; the leader's membership loop does the Raft part.
    RemoveMember {
        member: MemberId,
    },

    SetInventory {
        host: HostId,
        inventory: HostInventory,
    },
    /// Agents' connections as the leader sees them, coalesced.
    SetConnectivity {
        hosts: Vec<(HostId, Connectivity)>,
    },
    Cordon {
        host: HostId,
        reason: String,
    },
    Uncordon {
        host: HostId,
    },
    /// Refused while VMs are placed there. Revokes the host's identity.
    RemoveHost {
        host: HostId,
    },

    CreateImage(NewImage),
    /// A member has every blob of an image.
    HoldImage {
        image: ImageId,
        member: MemberId,
    },
    DeleteImage {
        image: ImageId,
    },

    CreateVm(NewVm),
    SetTarget {
        vm: VmId,
        action: VmAction,
        operation: OperationId,
        expected: Option<LogIndex>,
    },
    /// The leader's choice; validated again in `apply`.
    Place {
        vm: VmId,
        host: HostId,
    },
    /// What an agent reported, the changed VMs only.
    Observe {
        host: HostId,
        generation: Generation,
        vms: Vec<ObservedVm>,
    },

    CancelOperation {
        operation: OperationId,
    },
    /// Ends the named operations, if their deadline has passed by `at`.
    ExpireOperations {
        operations: Vec<OperationId>,
    },

    /// Makes a token with which one host, that is known already, comes back.
    AllowReturn {
        token: NewToken,
        host: HostId,
    },

    /// Replaces what a VM should have. Refused when its host has no room for that.
    SetSpec {
        vm: VmId,
        spec: Box<VmSpec>,
        operation: OperationId,
        expected: Option<LogIndex>,
    },

    /// Members that the leader hears no more, with since when, and those that it hears again.
    SetReachability {
        members: Vec<(MemberId, Option<Timestamp>)>,
    },
    /// After which silence the leader takes members out by itself; `None` forbids it.
    SetAutopilot {
        remove_dead_after: Option<Millis>,
    },
    /// Puts on record that somebody else is to lead, and refuses who could not. The leader's Raft does
    /// the rest.
    TransferLeadership {
        to: Option<MemberId>,
    },
    /// A majority of the members is lost for good, and `survivor` goes on alone. Applied to the data of
    /// that member while nothing runs, never proposed.
    Recover {
        survivor: MemberId,
        /// The last entry that it has.
        last: LogIndex,
    },
    /// Sends a VM to another host: `to`, or the best one. One that runs goes on running.
    MigrateVm {
        vm: VmId,
        to: Option<HostId>,
        operation: OperationId,
        expected: Option<LogIndex>,
    },

    /// Puts on record that somebody took a backup. Its entry is the last in the backup.
    RecordBackup,
    /// A host that this state, which came from a backup, does not know any more.
    AdoptHost {
        host: HostId,
        inventory: HostInventory,
    },
    /// VMs that a host holds, each with what it does there; asked once after a restoration.
    ResyncVms {
        host: HostId,
        held: Vec<(DesiredVm, VmState)>,
    },
    /// The end of that: all that the host holds, and the generation of its set.
    FinishResync {
        host: HostId,
        generation: Generation,
        vms: Vec<VmId>,
    },
    /// The leader's choice for VMs of a host that is lost: each goes to another, or nowhere if it is
    /// to be deleted. Refused when the host's set is not the one of `generation` any more; without
    /// moves it only settles that.
    FailOver {
        host: HostId,
        generation: Generation,
        moves: Vec<(VmId, Option<HostId>)>,
    },
    /// Somebody vouches that a silent host is off: its VMs need not wait for the end of its lease.
    ConfirmDown {
        host: HostId,
        vms: FailoverScope,
    },
    /// Removes a host that will never come back, with whatever was on it.
    RemoveLostHost {
        host: HostId,
    },
    /// Leaves silent hosts and their VMs alone until `Arm`.
    Disarm {
        reason: String,
    },
    Arm,
    /// Takes over what somebody on a host asked of a VM there while no member could be asked.
    AdoptOverride {
        host: HostId,
        vm: VmId,
        order: LocalOverride,
    },
    /// Places nothing more on a host, and sends what is there to others.
    DrainHost {
        host: HostId,
        reason: String,
        /// VMs that may be on their way at once.
        parallel: u32,
        operation: OperationId,
    },
    /// Ends a drain, if there is nothing left that it could do.
    EndDrain {
        host: HostId,
    },
    /// Puts on record that somebody talks to a guest.
    RecordConsole {
        vm: VmId,
        port: ConsoleKind,
    },
    /// Makes a VM like `source`, on the same host: its disks begin as copies of that one's.
    CloneVm {
        source: VmId,
        new: NewClone,
        expected: Option<LogIndex>,
    },
    /// Puts on record what somebody asked a host to do with a volume. One that is deleted goes to no VM from
    /// then on.
    RecordVolume {
        host: HostId,
        description: String,
        deleted: Option<VolumeId>,
    },
    /// Takes in a domain of a host that is no VM yet, as it is.
    AdoptVm {
        host: HostId,
        vm: NewVm,
    },
    /// As `MigrateVm`; the guest may be slowed down as much as it takes.
    MigrateSlowedVm {
        vm: VmId,
        to: Option<HostId>,
        operation: OperationId,
        expected: Option<LogIndex>,
    },
    /// The leader's choice of a host for copies of a VM's disks; validated again in `apply`.
    PlaceReplica {
        vm: VmId,
        host: HostId,
    },
    /// VMs that a host keeps copies of; asked once after a restoration.
    ResyncReplicas {
        host: HostId,
        vms: Vec<VmId>,
    },
    /// What an agent reported of such copies, the news only.
    ObserveReplicas {
        host: HostId,
        replicas: Vec<ObservedReplica>,
    },
    /// All members speak `to`: it is the cluster's version from now on.
    Upgrade {
        to: Version,
    },
}

impl Command {
    /// The oldest version that a cluster has to have for it.
    pub fn version(&self) -> Version {
        let of_spec = |spec: &VmSpec| match spec.on_drift {
            OnDrift::Reconcile => Version::default(),
            OnDrift::Adopt => CLUSTER_VERSION,
        };
        match self {
            Self::CreateVm(new) => of_spec(&new.spec),
            Self::SetSpec { spec, .. } => of_spec(spec),
            _ => Version::default(),
        }
    }
}

/// VMs of a host that is down that are started anew elsewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum FailoverScope {
    /// Those whose `ha` says so.
    Protected,
    /// Every one, though its disk stays behind.
    All,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct NewMember {
    pub id: MemberId,
    pub name: Name,
    pub addresses: MemberAddresses,
    /// BLAKE3 of the member's public key.
    pub key: Digest,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct NewUser {
    pub id: UserId,
    pub name: Name,
    pub role: Role,
    /// BLAKE3 of the bearer token's secret.
    pub secret: Digest,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct NewToken {
    pub id: TokenId,
    pub role: JoinRole,
    pub secret: Digest,
    pub expires_at: Timestamp,
    pub uses: u32,
    /// Whose place the member takes that joins with it.
    pub replaces: Option<MemberId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Redemption {
    pub token: TokenId,
    pub secret: Digest,
    pub role: JoinRole,
    /// BLAKE3 of the newcomer's public key.
    pub key: Digest,
    pub name: Name,
    /// Id for a new host; unused when the key is known.
    pub host: HostId,
    /// Addresses of a new member; its id is the next free one.
    pub member: Option<MemberAddresses>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct NewImage {
    pub name: Name,
    pub boot: ImageBoot,
    /// Bytes of all its blobs, expanded.
    pub size: ByteCount,
    /// The member that has them all.
    pub holder: MemberId,
    pub operation: OperationId,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct NewVm {
    pub id: VmId,
    pub name: Name,
    pub spec: Box<VmSpec>,
    pub start: StartPolicy,
    pub operation: OperationId,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct NewClone {
    pub id: VmId,
    pub name: Name,
    pub start: StartPolicy,
    pub operation: OperationId,
}

/// Whether a new VM is started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum StartPolicy {
    Start,
    LeaveStopped,
}

/// What a user can ask of a VM that exists.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum VmAction {
    Start,
    Stop(StopMode),
    Restart(StopMode),
    Delete,
    Pause,
    Resume,
    Reset,
    TakeSnapshot(Name),
    Revert(Name),
    DeleteSnapshot(Name),
    /// As `Delete`; its disks stay on its host, as volumes.
    DeleteAndKeepDisks,
}

/// Bytes that are no command this release knows.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeCommandError {
    #[error("a command of version {version}; this release knows up to {}", SUPPORTED.newest)]
    TooNew { version: Version },
    #[error(transparent)]
    Codec(#[from] CodecError),
}

impl Envelope {
    /// A command of the control plane itself.
    pub fn system(at: Timestamp, command: Command) -> Self {
        Self::from_actor(at, Actor::System, command)
    }

    /// A command on behalf of `actor`.
    pub fn from_actor(at: Timestamp, actor: Actor, command: Command) -> Self {
        Self { version: command.version(), at, actor, request: None, command }
    }

    /// The same, recognisable when it comes again.
    #[must_use]
    pub fn once(mut self, key: RequestKey) -> Self {
        self.request = Some(key);
        self
    }

    pub fn encode(&self) -> Result<Vec<u8>, CodecError> {
        let bytes = codec::encode(self)?;
        match bytes.len() {
            len if len > COMMAND_BYTES_MAX => {
                Err(CodecError::TooLong { len, max: COMMAND_BYTES_MAX })
            }
            _ => Ok(bytes),
        }
    }

    /// The version of an encoded one: it is the first field for all time.
    pub fn version_of(bytes: &[u8]) -> Result<Version, CodecError> {
        codec::decode_prefix(bytes, COMMAND_BYTES_MAX)
    }

    /// Reads a command. One of a newer release is told apart from one that is damaged.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeCommandError> {
        let version = Self::version_of(bytes)?;
        if version > SUPPORTED.newest {
            return Err(DecodeCommandError::TooNew { version });
        }
        Ok(codec::decode(bytes, COMMAND_BYTES_MAX)?)
    }
}

impl std::fmt::Display for Actor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::System => f.write_str("system"),
            Self::User { name, .. } => write!(f, "user {name}"),
            Self::Host(id) => write!(f, "host {id}"),
            Self::Member(id) => write!(f, "member {id}"),
            Self::Token(id) => write!(f, "token {id}"),
            Self::Unknown { address } => write!(f, "unauthenticated client at {address}"),
        }
    }
}
