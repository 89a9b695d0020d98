//! One question and one answer on a stream of their own.
//!
//! The first frame is a [`Request`], the answer a [`Response`]. Raw bytes up to the stream's end
//! follow an [`Request::InstallSnapshot`], a [`Request::ReplicaFile`], a [`Response::Blob`], a
//! [`Response::CodedBlob`], a [`Response::Keepsake`] and a [`Response::Picture`].

use bincode::{Decode, Encode};

use crate::domain::ForeignDomain;
use crate::host::HostInventory;
use crate::limits::{REPLICAS_PER_HOST_MAX, VMS_PER_HOST_MAX};
use crate::migration::{Departure, MigrationProgress, MigrationSocket};
use crate::replica::ReplicaFile;
use crate::vm::{DesiredSet, GuestIdentity, Port, Snapshot, VmState};
use crate::volume::VolumeOrder;
use crate::wire::telemetry::HostMetrics;
use crate::{ByteCount, Digest, HostId, LogIndex, MemberId, Millis, Name, Timestamp, VmId};

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Request {
    /// To a member: a new certificate for the caller's key request (PKCS #10 DER).
    RenewCertificate { csr: Vec<u8> },
    /// To a member: one blob of an image, for agents and for members that lack it.
    Blob { digest: Digest },
    /// To the leader, from a member: propose encoded commands and wait until all are applied.
    Propose { commands: Vec<Vec<u8>> },
    /// To a member: its last hour of metrics of a host.
    Metrics { host: HostId, since: Timestamp },
    /// To an agent: the newest part of a VM's serial console.
    ConsoleTail { vm: VmId, bytes_max: u32 },
    /// To a member, from the leader: a Raft snapshot message. What follows is its state, of `state_len` bytes and this
    /// digest, `from` there on.
    InstallSnapshot {
        message: Box<super::raft::Message>,
        state_len: u64,
        digest: Digest,
        from: u64,
    },
    /// To a member, from version 2 on: as [`Self::Blob`], for a caller that has something like it.
    /// `signature` is that of `novacron-hde`'s `delta`; the answer is a blob in either form.
    CodedBlob { digest: Digest, signature: Vec<u8> },
    /// To the leader, from a member: hand over the lead, to whoever is most even with it when nobody
    /// is named. Answered when that is under way.
    TransferLead { to: Option<MemberId> },
    /// To an agent, from that of the host which the VM leaves: make room for it.
    Arrive { vm: VmId, attempt: u32, room: u128 },
    /// To the same: raw bytes both ways with one of its hypervisor's sockets.
    MigrationSocket { vm: VmId, attempt: u32, socket: MigrationSocket },
    /// To the same: the guest has ended there, all of it is here. It is this host's from now on.
    TakeOver { vm: VmId, attempt: u32 },
    /// To the same: the newest part of what the guest wrote to its console there follows.
    ConsoleHistory { vm: VmId, attempt: u32 },
    /// To an agent, from a member: how far the migration of a VM is that leaves it.
    Migration { vm: VmId },
    /// To an agent, from a leader whose state came from a backup: what the host was told last.
    Held,
    /// To an agent: the snapshots that a VM has.
    Snapshots { vm: VmId },
    /// To an agent: raw bytes both ways with a guest's console or screen.
    Console { vm: VmId, port: Port },
    /// To an agent: make, grow or delete a disk that no VM has.
    Volume(VolumeOrder),
    /// To an agent, from that of the host which the VM leaves: what was kept of it when it was there before.
    Keepsake { vm: VmId, attempt: u32 },
    /// To the same: as [`Self::MigrationSocket`], for a stream that refers to the keepsake.
    AbridgedSocket { vm: VmId, attempt: u32, socket: MigrationSocket },
    /// To a member: which of these VMs there still are.
    Existing { vms: Vec<VmId> },
    /// To an agent: a picture of a guest's screen.
    Screenshot { vm: VmId },
    /// To an agent: all domains of its hypervisor but the `known` ones.
    Domains { known: Vec<VmId> },
    /// To an agent: have the disks of a foreign domain ready for a VM `name` that it is about to be. The
    /// answer is that domain alone; nothing changes for it.
    Adopt { vm: VmId, name: Name },
    /// To an agent: what a guest says of itself.
    Guest { vm: VmId },
    /// To an agent, from that of the host which the VM leaves: the variables of its UEFI follow.
    Nvram { vm: VmId, attempt: u32 },
    /// To a member, from the agent of the host which the VM leaves: whether its guest may be slowed down as much as
    /// it takes.
    MaySlow { vm: VmId },
    /// To an agent, from a member: how the migration of a VM there would stand at its beginning.
    Survey { vm: VmId, to: Departure },
    /// To an agent, from that of another host: bytes that are worth nothing follow. How fast they come is the point.
    Noise,
    /// To an agent, from that of the host which the VM leaves: again and again, how many bytes of its memory the
    /// hypervisor has taken in, as a big-endian `u64`.
    Taken { vm: VmId, attempt: u32 },
    /// To the same: answered once all of the guest is there, paused, and its hypervisor expects nothing more.
    Arrived { vm: VmId, attempt: u32 },
    /// To a member, from the leader: how much of a snapshot's state has come there already.
    SnapshotPart { digest: Digest },
    /// To an agent that keeps the replica of a VM, from that of the VM's host: how old it is.
    Replica { vm: VmId },
    /// To the same: what it has that may be like `file`, which has `len` bytes by now. A signature is the answer.
    ReplicaBase { vm: VmId, file: ReplicaFile, len: ByteCount },
    /// To the same: a stream of `novacron-hde`'s `delta` follows, which stands for `file`.
    ReplicaFile { vm: VmId, file: ReplicaFile, len: ByteCount, digest: Digest },
    /// To the same: these files are the VM's disks as they were `at` that moment. Those that were not sent since the
    /// last whole copy are as they are there.
    ReplicaWhole { vm: VmId, at: Timestamp, files: Vec<ReplicaFile> },
    /// As [`Self::Taken`], of what goes through [`MigrationSocket::Multifd`] of this number.
    MultifdTaken { vm: VmId, attempt: u32, number: u8 },
    /// After [`Self::Keepsake`]: a channel with the hash of each page that is added at the keepsake's end, 8 bytes big-endian.
    Supplement { vm: VmId, attempt: u32 },
}

/// What a host has for a VM that comes to it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Arrival {
    /// Empty disks that stand on the VM's image. Names of places for files, and their paths here.
    Ready(Vec<(String, String)>),
    /// It is making room: ask again soon.
    NotYet,
}

#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub enum Response {
    Certificate {
        certificate: Vec<u8>,
    },
    /// The blob's zstd bytes follow.
    Blob {
        stored_len: u64,
    },
    /// What came of each command, in their order.
    Proposed(Vec<Proposed>),
    Metrics(Option<HostMetrics>),
    Console(Vec<u8>),
    Done,
    Refused(CallRefusal),
    /// A stream of `novacron-hde` follows, which stands for the blob's content.
    CodedBlob {
        coded_len: u64,
    },
    Arrival(Arrival),
    Migration(Option<MigrationProgress>),
    Held(Box<Held>),
    Snapshots(Vec<Snapshot>),
    /// A signature of `novacron-hde`'s `delta` follows: of a keepsake, or of a replica's file.
    Keepsake {
        signature_len: u64,
    },
    Existing(Vec<VmId>),
    /// A PNG follows.
    Picture,
    Domains(Vec<ForeignDomain>),
    Guest(GuestIdentity),
    MaySlow(bool),
    SnapshotPart {
        len: u64,
    },
    /// So long ago the whole copy of a VM's disks came; `None` without one.
    Replica {
        age: Option<Millis>,
    },
}

/// What came of a command that was passed on to the leader.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Proposed {
    /// It is applied; the outcome is encoded.
    Applied {
        index: LogIndex,
        outcome: Vec<u8>,
    },
    Refused(CallRefusal),
}

/// All that a host holds: its desired set as it is on its disk, and what became of it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Held {
    pub inventory: HostInventory,
    pub desired: DesiredSet,
    /// What each VM of the set does, in the same order.
    pub states: Vec<VmState>,
}

/// An answer that contradicts itself.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a host holds a set that is not sorted, too large, or without its states")]
pub struct HeldError;

impl Held {
    /// Checks what an agent says: what passes can be kept in the replicated state as it is.
    pub fn check(&self) -> Result<(), HeldError> {
        let vms = &self.desired.vms;
        let is_set = vms.len() <= VMS_PER_HOST_MAX && vms.is_sorted_by(|a, b| a.id < b.id);
        let replicas = self.desired.replicas.len();
        let is_set = is_set && replicas <= VMS_PER_HOST_MAX + REPLICAS_PER_HOST_MAX;
        let is_sound = vms.iter().all(|vm| vm.spec.errors().is_empty());
        if is_set && is_sound && vms.len() == self.states.len() { Ok(()) } else { Err(HeldError) }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, thiserror::Error)]
pub enum CallRefusal {
    /// Ask that member, or any other one after a while when it is not known.
    #[error("not the leader")]
    NotLeader { leader: Option<MemberId> },
    #[error("not found: {0}")]
    NotFound(String),
    #[error("not allowed: {0}")]
    Forbidden(String),
    #[error("cannot answer now: {0}")]
    Unavailable(String),
    #[error("{0}")]
    Rejected(String),
    /// More waits already than can be served soon. Nothing was done.
    #[error("too much is under way")]
    Busy,
}
