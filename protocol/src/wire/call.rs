//! RPCs: one request and one response on a dedicated stream.
//!
//! The caller sends a [`CallRequest`] frame and receives a [`CallResponse`] frame. Where a variant
//! says that data follows, raw bytes follow the frame until the stream ends.

use std::net::SocketAddr;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::desired::DesiredSet;
use crate::backup::catalog::{BackupProgress, BackupReport};
use crate::backup::files::{BackupFileRequest, FileReply};
use crate::backup::keys::{DerivedKey, KeyScope};
use crate::backup::maintenance::{StepRequest, StepStatus};
use crate::backup::objects::{ObjectRequest, StoreError};
use crate::host::HostInventory;
use crate::identity::pki::{TrustBundle, TrustStatus};
use crate::identity::secret::SymmetricKey;
use crate::limits::{REPLICAS_PER_HOST_MAX, VMS_PER_HOST_MAX};
use crate::migration::{MigrationProgress, MigrationSocket, MigrationTarget};
use crate::power::{BmcAccess, HostPower, PowerAction};
use crate::schedule::RunReport;
use crate::site::transfer::{SiteQueue, TransferClass};
use crate::storage::export::ExportFile;
use crate::storage::missing::DiskIds;
use crate::storage::replica::{ReplicaFile, ReplicaVersion, ReplicatedDisks};
use crate::storage::volume::VolumeRequest;
use crate::vm::guest_access::{GuestRequest, GuestResponse};
use crate::vm::unmanaged::UnmanagedDomain;
use crate::vm::{ConsoleKind, GuestIdentity, VmSnapshot, VmState};
use crate::wire::agent::{FromAgentError, check_inventory};
use crate::wire::telemetry::{TelemetryRequest, TelemetryResponse};
use crate::{
    ByteCount, Digest, HostId, ImageId, LogIndex, MemberId, Millis, Name, Timestamp, VmId,
};

/// An RPC request. "Source" and "destination" are the two agents of a migration.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum CallRequest {
    /// Asks a member for a new certificate for a signing request (PKCS #10 DER).
    RenewCertificate { csr: Vec<u8> },
    /// Fetches an image blob from a member.
    Blob { digest: Digest },
    /// Forwards encoded commands to the leader and waits until all are applied.
    Propose { commands: Vec<Vec<u8>> },
    /// Sends metrics or traces to a member, or fetches metrics from it.
    Telemetry(TelemetryRequest),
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
    /// Sends the end of a VM's serial console log to the migration destination. The log's bytes
    /// follow this request on the stream.
    ConsoleHistory { vm: VmId, attempt: u32 },
    /// Fetches the progress of a migration from its source agent.
    Migration { vm: VmId },
    /// Fetches a host's desired and observed state from its agent. The control plane uses them to
    /// catch up after it is restored from a backup.
    HostState,
    /// Lists a VM's snapshots on its agent.
    Snapshots { vm: VmId },
    /// Opens a bidirectional stream to a guest's console or TCP port. The response is `Console`
    /// with the recent output of a serial console, or else `Done`.
    Console { vm: VmId, port: ConsoleKind },
    /// Asks an agent to create, grow or delete a volume.
    Volume(VolumeRequest),
    /// Asks the migration destination which guest memory pages it has cached from the VM's last run
    /// there. The response holds hashes of those pages, so that the source can skip them.
    MigrationCache { vm: VmId, attempt: u32 },
    /// Opens a deduplicated tunnel to one of the destination hypervisor's migration sockets. Unlike
    /// with [`Self::MigrationSocket`], the source skips guest memory pages that the destination has
    /// cached.
    DeduplicatedSocket { vm: VmId, attempt: u32, socket: MigrationSocket },
    /// Asks a member which of these VMs still exist.
    ExistingVms { vms: Vec<VmId> },
    /// Fetches a screenshot of a guest's display from its agent.
    Screenshot { vm: VmId },
    /// Lists the libvirt domains on an agent's host, except those whose UUID is in `known`.
    Domains { known: Vec<VmId> },
    /// Asks an agent to prepare the disks of an unmanaged libvirt domain, so that NovaCron can take
    /// it over as VM `name`. The domain itself is not modified. The response describes the domain.
    Adopt { vm: VmId, name: Name },
    /// Fetches the host name, OS and addresses reported by a VM's guest agent.
    Guest { vm: VmId },
    /// Sends a VM's UEFI NVRAM to the migration destination. The NVRAM's bytes follow this request
    /// on the stream.
    Nvram { vm: VmId, attempt: u32 },
    /// Asks a member whether this VM's migration may use unlimited vCPU throttling
    /// (`auto_converge`).
    AutoConvergeAllowed { vm: VmId },
    /// Asks the VM's agent to take measurements for a migration dry run. The caller uses them to
    /// estimate the migration's duration and downtime.
    ProbeMigration { vm: VmId, to: MigrationTarget },
    /// Measures the bandwidth between two agents. The request is followed on the stream by dummy
    /// data.
    BandwidthProbe,
    /// Asks the migration destination to keep reporting how many bytes its hypervisor has read from
    /// the guest memory connection. Each report on the stream is a big-endian `u64`.
    MemoryConsumed { vm: VmId, attempt: u32 },
    /// Asks the migration destination to respond once its hypervisor has received the whole VM. The
    /// VM is still paused at that point.
    AwaitTransfer { vm: VmId, attempt: u32 },
    /// Asks a member how many bytes of a Raft snapshot it already has, to resume the transfer.
    SnapshotOffset { digest: Digest },
    /// Asks the host that stores a VM's disk replica how long ago the replica was last updated.
    /// Also tells it the VM's `current` disks, so that it starts no VM from a replica of others.
    Replica { vm: VmId, current: ReplicatedDisks },
    /// Asks the host that stores a disk replica for the block hashes of its copy of `file`. The
    /// caller then sends only changed data. `len` is the current size of the caller's file.
    ReplicaBase { vm: VmId, file: ReplicaFile, is_patch: bool, len: ByteCount },
    /// Sends an update of `file` to the host that stores the VM's disk replica. The data follows
    /// this request on the stream, delta-encoded by the compression crate `novacron-hde`.
    /// A patch is a qcow2 file in which only the changed clusters of a disk are allocated.
    ReplicaFile { vm: VmId, file: ReplicaFile, is_patch: bool, len: ByteCount, digest: Digest },
    /// Completes an update of a VM's disk replica. `at` is the time at which the disks were copied.
    /// `files` lists all files of the replica. If a listed file was not sent during this update, it
    /// keeps its previous content.
    CommitReplica {
        vm: VmId,
        at: Timestamp,
        files: Vec<ReplicaFile>,
        version: ReplicaVersion,
        disk_ids: DiskIds,
        disks: ReplicatedDisks,
    },
    /// Subscribes to the number of bytes that the destination hypervisor has read from multifd
    /// channel `number`. The stream format is that of [`Self::MemoryConsumed`].
    MultifdConsumed { vm: VmId, attempt: u32, number: u8 },
    /// Asks the migration destination for the hash of each page that it caches during this
    /// migration, so that the source need not send the same data twice. The hashes follow the
    /// response on the stream, each as a big-endian `u64`.
    CacheExtension { vm: VmId, attempt: u32 },
    /// Runs a command or accesses a file through a VM's guest agent.
    GuestAccess { vm: VmId, request: GuestRequest },
    /// Opens a channel that carries a VM's snapshots to the migration destination.
    SnapshotData { vm: VmId, attempt: u32 },
    /// Asks a member which other hosts in the caller's site use `image`.
    SitePeers { image: ImageId },
    /// Fetches chunk `index` of the image file with digest `file` from another host. The callee
    /// waits for the chunk if its own download of the file has a lower `ticket`, which means that
    /// it started earlier.
    ImageChunk { file: Digest, index: u32, ticket: u128 },
    /// Asks an agent for a point-in-time copy of a VM's files, or of `only` one. The response comes
    /// when the copy is ready, followed by the [archive](crate::storage::export).
    Export { vm: VmId, only: Option<ExportFile> },
    /// Asks a member for the keys that decrypt the cluster's secrets. Only members may ask.
    Keys,
    /// Asks a member to add root keys to its key file. Only members may ask.
    StoreRootKeys(Vec<SymmetricKey>),
    /// Asks a node for its progress in a CA rotation. An agent first saves `install`, unless it has
    /// a newer bundle. Members take their bundle only from the Raft log.
    Trust { install: Option<TrustBundle> },
    /// Asks another member which audit records it has copied to its disk.
    AuditProgress,
    /// Fetches a block of archived audit records from another member.
    AuditBlock { number: u64 },
    /// Asks an agent to list or read files in a backup.
    BackupFiles(Box<BackupFileRequest>),
    /// Asks a member to commit the result of a VM backup. Only hosts may ask.
    RecordBackup(Box<BackupReport>),
    /// Fetches the progress of a VM backup from its agent.
    BackupProgress { manifest: crate::ObjectId },
    /// Asks an agent to run a step of a repository's maintenance.
    Maintenance(Box<StepRequest>),
    /// Asks a member to record scheduled runs. The response is `Done` once they are committed.
    ScheduleRuns(Vec<RunReport>),
    /// Asks a member or an agent to take a step of an upgrade. Only members may ask.
    Upgrade(Box<super::upgrade::NodeRequest>),
    /// Asks a node to apply the fault of a failure drill. Only members may ask.
    InjectFault(super::fault::NodeFault),
    /// A request to a member of a peer cluster.
    Federation(Box<super::federation::FederationRequest>),
    /// Asks a member to migrate a VM away from the calling host, which is shutting down. The response
    /// is `Done` once the migration has been accepted.
    Evacuate { vm: VmId },
    /// Asks a member for the latest digests of its state. Only members may ask.
    StateDigests,
    /// Fetches the progress of the copy that fills or moves the VM or volume with this id.
    CopyProgress(crate::ObjectId),
    /// Asks an agent to apply `action`, if any, through the BMC of another host, and to read the power.
    Power { bmc: Box<BmcAccess>, action: Option<PowerAction> },
    /// Asks an agent to shut its own machine down. The response is `Done` once that has begun.
    ShutDownHost,
    /// Asks a member to read or add an object of a repository.
    RepositoryObject(Box<ObjectRequest>),
    /// Asks a member for the key of a scope from which one of the caller's VMs is being restored.
    RepositoryKey { repository: crate::ObjectId, scope: KeyScope },
    /// Asks a member for the caller's storage keys, oldest first. The response is `Keys`.
    StorageKeys,
    /// Asks another host of the site for the key that unlocks the caller. The response is `Keys`.
    UnlockKey,
    /// Asks a member for a channel to the host `to`, which carries the packets of a session between
    /// the two hosts. The response is `Done`.
    Relay { to: HostId },
    /// Opens the second half of the channel of [`Self::Relay`].
    Relayed,
    /// Asks the leader to pass the encoded `request` on to `host`. The rest of the stream belongs to
    /// that call. The response is `NotConnected` if the leader has no session with the host.
    Forward { host: HostId, request: Vec<u8> },
    /// Announces a transfer on this session from a host of `site`. If it crosses the callee's uplink, the
    /// response is `Done`, and the callee's limits follow as big-endian `u64` in bit/s, with 0 for none.
    ShareUplink { site: String, class: TransferClass, vm: VmId },
    /// Asks the leader for the transfers on a site's uplink. Only members may ask.
    SiteQueue { site: String },
    /// Asks an agent to check its host's drives now.
    Drives,
    /// Asks an agent to make the storage of one of its pools. The response is `Done`.
    FormatDrives(Box<crate::storage::drive::FormatDrives>),
    /// Asks the migration destination to grow the disks that are larger than their spec says, because
    /// a pool has rounded their size up. The root disk has no name.
    GrowDisks { vm: VmId, attempt: u32, sizes: Vec<(Option<crate::Name>, crate::ByteCount)> },
    /// Asks the host of a synchronous replica to wait for the caller's connections. The response is
    /// `ReplicaPorts`.
    ConnectReplica(Box<crate::storage::replica::ReplicaConnection>),
    /// Asks the migration destination to open its synchronous replica as the VM's disks.
    ShareReplica { vm: VmId, attempt: u32 },
    /// Asks an agent for entries of its host's systemd journal.
    Journal(Box<super::journal::JournalQuery>),
    /// Asks an agent for the pending updates of its host's operating system.
    SystemUpdates,
    /// Asks a member for the machines that wait to be claimed. Only members may ask.
    WaitingMachines,
    /// Asks an agent for the VMs of an import source.
    SourceVms(Box<crate::import::source::SourceQuery>),
}

/// Whether a migration destination is ready to receive a VM.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum DestinationStatus {
    /// The migration destination has created the VM's disks and can receive the VM. A disk with a
    /// base image starts as an empty qcow2 overlay.
    Ready,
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
    /// The response to [`CallRequest::Telemetry`].
    Telemetry(TelemetryResponse),
    /// The tail of a serial console log.
    Console(Vec<u8>),
    /// The request succeeded and has no result.
    Done,
    /// The callee rejected the request.
    Rejected(CallRejection),
    /// The requested image blob follows on the stream. It is encoded as a delta against data that
    /// the caller already has, in the format of the compression crate `novacron-hde`.
    DeltaBlob { delta_len: u64 },
    /// Whether the migration destination is ready.
    DestinationStatus(DestinationStatus),
    /// Migration progress; `None` if no transfer is running.
    Migration(Option<MigrationProgress>),
    /// The host's inventory, desired state and observed VM states, in response to
    /// [`CallRequest::HostState`].
    HostState(Box<HostState>),
    /// The snapshots of a VM.
    Snapshots(Vec<VmSnapshot>),
    /// Block hashes of data that the callee already has follow on the stream, so that the caller
    /// can skip those blocks. The data is cached guest memory or a file of a disk replica. The
    /// compression crate `novacron-hde` defines the format.
    DeltaSignature { signature_len: u64 },
    /// The ids from the request whose VMs still exist in the cluster.
    ExistingVms(Vec<VmId>),
    /// The screenshot follows this response on the stream, in PNG format.
    Screenshot,
    /// The host's libvirt domains that NovaCron does not manage.
    Domains(Vec<UnmanagedDomain>),
    /// The host name, OS and IP addresses reported by a QEMU guest agent.
    Guest(GuestIdentity),
    /// Whether the migration may throttle the guest without limit.
    AutoConvergeAllowed(bool),
    /// Number of Raft snapshot bytes that the member already has.
    SnapshotOffset { len: u64 },
    /// Time since the last completed update of the VM's disk replica; `None` if there is no
    /// complete replica of the current disks. `point` identifies its content, if it can be patched.
    Replica { age: Option<Millis>, point: Option<crate::ObjectId>, disk_ids: DiskIds },
    /// The result of a command or file access in a guest.
    GuestAccess(GuestResponse),
    /// Hosts in the caller's site, with the addresses of their agents.
    SitePeers(Vec<(HostId, SocketAddr)>),
    /// The root keys in use from the member's key file, and the data keys that Vault wraps.
    Keys(Vec<SymmetricKey>),
    /// The node's progress in a CA rotation.
    Trust(TrustStatus),
    /// Sequence number of the last audit record that the member has copied to its disk.
    AuditProgress { through: u64 },
    /// A block of audit records, encoded with bincode and compressed with zstd.
    AuditBlock(Vec<u8>),
    /// A directory of a backup, or the description of the content that follows on the stream.
    BackupFiles(FileReply),
    /// Backup progress; `None` if the agent does not know the backup.
    BackupProgress(Option<BackupProgress>),
    /// The response to [`CallRequest::Maintenance`].
    Maintenance(StepStatus),
    /// The work continues in the background. Repeat the request to learn its result.
    InProgress,
    /// The response to [`CallRequest::Upgrade`].
    Upgrade(Box<super::upgrade::NodeReport>),
    /// The response to [`CallRequest::Federation`].
    Federation(Box<super::federation::FederationResponse>),
    /// Digests of a member's state after the given log entries, oldest first.
    StateDigests(Vec<(LogIndex, Digest)>),
    /// `None` if no such copy is running.
    CopyProgress(Option<crate::storage::copy::CopyProgress>),
    /// What the BMC reported after the action of [`CallRequest::Power`].
    Power(HostPower),
    /// The length in bytes of the result that follows on the stream, or the store's error.
    RepositoryObject(Result<u32, StoreError>),
    /// The response to [`CallRequest::RepositoryKey`].
    RepositoryKey(DerivedKey),
    /// The member has no session with the host for which the request is meant.
    NotConnected,
    /// The response to [`CallRequest::SiteQueue`].
    SiteQueue(SiteQueue),
    /// The response to [`CallRequest::Drives`].
    Drives(Box<crate::storage::drive::HostDrives>),
    /// The callee's port for each disk of [`CallRequest::ConnectReplica`].
    ReplicaPorts(Vec<u16>),
    /// The response to [`CallRequest::Journal`].
    Journal(Box<super::journal::JournalPage>),
    /// The response to [`CallRequest::SystemUpdates`].
    SystemUpdates(Box<crate::host::system::SystemReport>),
    /// The response to [`CallRequest::WaitingMachines`].
    WaitingMachines(Vec<super::claim::WaitingMachine>),
    /// The response to [`CallRequest::SourceVms`].
    SourceVms(Box<crate::import::source::SourcePage>),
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

/// A host's inventory, desired state and observed VM states, as known to its agent. The control
/// plane uses them to catch up after it is restored from a backup.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct HostState {
    pub inventory: HostInventory,
    pub desired: DesiredSet,
    /// Observed state of each VM in `desired`, in the same order.
    pub states: Vec<VmState>,
}

/// Error validating a [`HostState`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HostStateError {
    #[error("the host's inventory is too large: {0}")]
    Inventory(#[from] FromAgentError),
    #[error("the host's reported VM list is unsorted, too large, invalid or lacks VM states")]
    Vms,
}

impl HostState {
    /// Validates the state that an agent reported for its host. Call this before writing the state
    /// to the Raft log.
    ///
    /// # Errors
    /// If a list is unsorted or too long, a VM spec is invalid, or `states` does not have one entry
    /// per VM.
    pub fn check(&self) -> Result<(), HostStateError> {
        check_inventory(&self.inventory)?;
        let vms = &self.desired.vms;
        let is_bounded = vms.len() <= VMS_PER_HOST_MAX && vms.is_sorted_by(|a, b| a.id < b.id);
        let replicas = self.desired.replicas.len();
        let is_bounded = is_bounded && replicas <= VMS_PER_HOST_MAX + REPLICAS_PER_HOST_MAX;
        let specs_valid = vms.iter().all(|vm| vm.spec.errors().is_empty());
        if is_bounded && specs_valid && vms.len() == self.states.len() {
            Ok(())
        } else {
            Err(HostStateError::Vms)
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
