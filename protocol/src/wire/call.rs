//! RPCs: one request and one response on a dedicated stream.
//!
//! The caller sends a [`CallRequest`] frame and receives a [`CallResponse`] frame. Where a variant
//! says that data follows, raw bytes follow the frame until the stream ends.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::host::HostInventory;
use crate::limits::{REPLICAS_PER_HOST_MAX, VMS_PER_HOST_MAX};
use crate::migration::{MigrationProgress, MigrationSocket, MigrationTarget};
use crate::storage::replica::ReplicaFile;
use crate::storage::volume::VolumeRequest;
use crate::vm::unmanaged::UnmanagedDomain;
use crate::vm::{ConsoleKind, DesiredSet, GuestIdentity, VmSnapshot, VmState};
use crate::wire::telemetry::HostMetrics;
use crate::{ByteCount, Digest, HostId, LogIndex, MemberId, Millis, Name, Timestamp, VmId};

/// An RPC request. "Source" and "destination" are the two agents of a migration.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum CallRequest {
    /// Asks a member for a new certificate for a signing request (PKCS #10 DER).
    RenewCertificate { csr: Vec<u8> },
    /// Fetches an image blob from a member.
    Blob { digest: Digest },
    /// Forwards encoded commands to the leader and waits until all are applied.
    Propose { commands: Vec<Vec<u8>> },
    /// Fetches up to an hour of a host's metrics from a member.
    Metrics { host: HostId, since: Timestamp },
    /// Fetches the tail of a VM's serial console log from its agent.
    ConsoleTail { vm: VmId, bytes_max: u32 },
    /// Sends a Raft snapshot from the leader to a member. `state_len` and `digest` describe the
    /// whole encoded snapshot. Its bytes follow on the stream, starting at offset `from`.
    InstallSnapshot {
        message: Box<super::raft::RaftMessage>,
        state_len: u64,
        digest: Digest,
        from: u64,
    },
    /// Fetches an image blob as a delta against similar data that the caller already has.
    /// `signature` is the `novacron-hde` delta signature of the caller's data. The member may
    /// respond with the full blob instead.
    DeltaBlob { digest: Digest, signature: Vec<u8> },
    /// Asks the leader to transfer leadership to `to`, or else to the most up-to-date voter.
    /// Responds once the transfer has started.
    TransferLeadership { to: Option<MemberId> },
    /// Asks the migration destination to prepare disks and sockets for a VM.
    PrepareMigration { vm: VmId, attempt: u32, socket_dir_id: u128 },
    /// Opens a tunnel to one of the destination hypervisor's migration sockets.
    MigrationSocket { vm: VmId, attempt: u32, socket: MigrationSocket },
    /// Tells the migration destination that the source domain has stopped and that the destination
    /// now owns the VM.
    ConfirmMigration { vm: VmId, attempt: u32 },
    /// Sends the tail of the serial console log to the migration destination. The log follows.
    ConsoleHistory { vm: VmId, attempt: u32 },
    /// Fetches the progress of a migration from its source agent.
    Migration { vm: VmId },
    /// Fetches an agent's desired set and VM states, to resync the control plane after a restore.
    HostState,
    /// Lists a VM's snapshots on its agent.
    Snapshots { vm: VmId },
    /// Opens a bidirectional stream to a guest's serial or VNC console.
    Console { vm: VmId, port: ConsoleKind },
    /// Asks an agent to create, grow or delete a volume.
    Volume(VolumeRequest),
    /// Fetches the delta signature of the pages that the migration destination cached when the VM
    /// last ran there, so that the source can skip those pages.
    MigrationCache { vm: VmId, attempt: u32 },
    /// Like [`Self::MigrationSocket`], for a stream deduplicated against the migration cache.
    DeduplicatedSocket { vm: VmId, attempt: u32, socket: MigrationSocket },
    /// Asks a member which of these VMs still exist.
    ExistingVms { vms: Vec<VmId> },
    /// Fetches a screenshot of a guest's display from its agent.
    Screenshot { vm: VmId },
    /// Lists the libvirt domains of an agent, except the `known` ones.
    Domains { known: Vec<VmId> },
    /// Asks an agent to prepare an unmanaged domain's disks for adoption as VM `name`. Responds
    /// with that domain, which is not modified.
    Adopt { vm: VmId, name: Name },
    /// Fetches the host name, OS and addresses reported by a VM's guest agent.
    Guest { vm: VmId },
    /// Sends a VM's UEFI NVRAM to the migration destination. The content follows.
    Nvram { vm: VmId, attempt: u32 },
    /// Asks a member whether a VM's migration may throttle the guest without limit.
    AutoConvergeAllowed { vm: VmId },
    /// Asks the source agent for the measurements from which a migration dry run estimates duration
    /// and downtime.
    ProbeMigration { vm: VmId, to: MigrationTarget },
    /// Measures the bandwidth between two agents. The request is followed on the stream by dummy
    /// data.
    BandwidthProbe,
    /// Subscribes to the number of memory bytes that the destination hypervisor has read, as a
    /// stream of big-endian `u64`.
    MemoryConsumed { vm: VmId, attempt: u32 },
    /// Waits until the destination hypervisor has received the complete, paused guest.
    AwaitTransfer { vm: VmId, attempt: u32 },
    /// Asks a member how many bytes of a Raft snapshot it already has, to resume the transfer.
    SnapshotOffset { digest: Digest },
    /// Asks a replica host for the age of its replica of a VM.
    Replica { vm: VmId },
    /// Asks a replica host for the delta signature of its copy of `file`, so that only changed data
    /// needs to be sent. `len` is the current size of the original file.
    ReplicaBase { vm: VmId, file: ReplicaFile, len: ByteCount },
    /// Sends `file` to a replica host. A `novacron-hde` delta stream follows.
    ReplicaFile { vm: VmId, file: ReplicaFile, len: ByteCount, digest: Digest },
    /// Commits `files` as the replica of the VM's disks at time `at`. Files not sent since the last
    /// commit are unchanged.
    CommitReplica { vm: VmId, at: Timestamp, files: Vec<ReplicaFile> },
    /// Like [`Self::MemoryConsumed`], for the multifd channel `number`.
    MultifdConsumed { vm: VmId, attempt: u32, number: u8 },
    /// Subscribes to the hashes (8 bytes each, big-endian) of pages that the destination appends to
    /// its migration cache after it has answered [`Self::MigrationCache`].
    CacheExtension { vm: VmId, attempt: u32 },
}

/// Whether a migration destination is ready to receive a VM.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum DestinationStatus {
    /// The destination has created empty disks backed by the VM's image. Each pair is the name of a
    /// storage location and its path on the destination.
    Ready(Vec<(String, String)>),
    /// The destination is still preparing; the source should retry shortly.
    Preparing,
}

/// The response to a [`CallRequest`].
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub enum CallResponse {
    /// The renewed certificate (DER).
    Certificate { certificate: Vec<u8> },
    /// The requested blob follows on the stream, compressed with zstd.
    Blob { stored_len: u64 },
    /// The result of each forwarded command, in request order.
    Proposed(Vec<ProposalResult>),
    /// A host's metric samples; `None` if the member has stored none.
    Metrics(Option<HostMetrics>),
    /// The tail of a serial console log.
    Console(Vec<u8>),
    /// The request succeeded and has no result.
    Done,
    /// The callee rejected the request.
    Rejected(CallRejection),
    /// The blob's content follows as a `novacron-hde` delta stream.
    DeltaBlob { delta_len: u64 },
    /// Whether the migration destination is ready.
    DestinationStatus(DestinationStatus),
    /// Migration progress; `None` if no transfer is running.
    Migration(Option<MigrationProgress>),
    /// The host's inventory, desired set and VM states, with which the control plane resyncs after
    /// a restore.
    HostState(Box<HostState>),
    /// The snapshots of a VM.
    Snapshots(Vec<VmSnapshot>),
    /// The `novacron-hde` delta signature of a migration cache or replica file follows.
    DeltaSignature { signature_len: u64 },
    /// The queried VMs that still exist.
    ExistingVms(Vec<VmId>),
    /// The screenshot follows as a PNG.
    Screenshot,
    /// The unmanaged domains of a host.
    Domains(Vec<UnmanagedDomain>),
    /// The host name, OS and IP addresses reported by a QEMU guest agent.
    Guest(GuestIdentity),
    /// Whether the migration may throttle the guest without limit.
    AutoConvergeAllowed(bool),
    /// Number of Raft snapshot bytes that the member already has.
    SnapshotOffset { len: u64 },
    /// Time since the replica was last committed; `None` if there is no complete replica.
    Replica { age: Option<Millis> },
}

/// Result of a command that was forwarded to the leader.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum ProposalResult {
    /// The command was applied at `index`; `outcome` is its encoded result.
    Applied {
        index: LogIndex,
        outcome: Vec<u8>,
    },
    Rejected(CallRejection),
}

/// A host's inventory, journaled desired set and VM states, used to resync after a restore.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct HostState {
    pub inventory: HostInventory,
    pub desired: DesiredSet,
    /// Observed state of each VM in `desired`, in the same order.
    pub states: Vec<VmState>,
}

/// Error validating a [`HostState`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the host's desired set is unsorted, too large, invalid or lacks VM states")]
pub struct HostStateError;

impl HostState {
    /// Validates the agent's data so that it is safe to store in the replicated state.
    ///
    /// # Errors
    /// If a list is unsorted or too long, a spec is invalid, or `states` does not match the VMs.
    pub fn check(&self) -> Result<(), HostStateError> {
        let vms = &self.desired.vms;
        let is_bounded = vms.len() <= VMS_PER_HOST_MAX && vms.is_sorted_by(|a, b| a.id < b.id);
        let replicas = self.desired.replicas.len();
        let is_bounded = is_bounded && replicas <= VMS_PER_HOST_MAX + REPLICAS_PER_HOST_MAX;
        let specs_valid = vms.iter().all(|vm| vm.spec.errors().is_empty());
        if is_bounded && specs_valid && vms.len() == self.states.len() {
            Ok(())
        } else {
            Err(HostStateError)
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, thiserror::Error)]
pub enum CallRejection {
    /// The caller should retry at `leader`, or later at any member if the leader is unknown.
    #[error("not the leader")]
    NotLeader { leader: Option<MemberId> },
    #[error("not found: {0}")]
    NotFound(String),
    #[error("not allowed: {0}")]
    Forbidden(String),
    #[error("temporarily unavailable: {0}")]
    Unavailable(String),
    #[error("{0}")]
    Rejected(String),
    /// The callee is overloaded and did not process the request.
    #[error("too many requests in progress")]
    Busy,
}
