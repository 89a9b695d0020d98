//! One value of every variant of every message, under a name.
//!
//! [`samples!`] turns its lines into a `match` without a wildcard: a new variant or field does not
//! compile until it has a line here, and with it golden bytes.

use std::net::SocketAddr;

use novacron_protocol::domain::{ForeignDisk, ForeignDomain};
use novacron_protocol::host::{HostCapacity, HostInventory, HostSummary, HypervisorHealth};
use novacron_protocol::image::{Chunk, FileRole, ImageBoot, ImageFile, Manifest, ManifestFile};
use novacron_protocol::join_token::{JoinRole, JoinToken, Secret};
use novacron_protocol::migration::{
    Departure, MigrationProgress, MigrationSocket, Motion, Verdict,
};
use novacron_protocol::replica::{
    DesiredReplica, Every, ObservedReplica, ReplicaFile, ReplicaNews, ReplicaPart, ReplicaRole,
};
use novacron_protocol::version::{Version, VersionRange};
use novacron_protocol::vm::{
    CardModel, CloudInit, DataDisk, DesiredSet, DesiredVm, DiskBus, DiskCache, DiskOrigin,
    DiskPlace, Display, Errand, ErrandTask, Firmware, GuestIdentity, HaPolicy, Keeps, LocalName,
    LocalOrder, NetworkCard, ObservedVm, OnDisconnect, OnDrift, Port, Snapshot, StopMode, Target,
    VmSpec, VmState,
};
use novacron_protocol::volume::{Volume, VolumeOrder};
use novacron_protocol::wire::Class;
use novacron_protocol::wire::agent::{FromAgent, Heartbeat, Report, ToAgent};
use novacron_protocol::wire::call::{Arrival, CallRefusal, Held, Proposed, Request, Response};
use novacron_protocol::wire::hello::{CertificateUpdate, Hello, HelloAnswer, HelloRefusal, Peer};
use novacron_protocol::wire::join::{
    HostWelcome, JoinAnswer, JoinRefusal, JoinRequest, MemberAddress, MemberAddresses,
    MemberWelcome,
};
use novacron_protocol::wire::member::FromMember;
use novacron_protocol::wire::raft::{Configuration, Entry, EntryKind, Kind, Message, SnapshotMeta};
use novacron_protocol::wire::telemetry::{Batch, HostMetrics, HostSample, VmSample};
use novacron_protocol::{
    Bitrate, ByteCount, ClusterId, Digest, Generation, HostId, ImageId, Labels, LogIndex, MemberId,
    Millis, Name, Term, Timestamp, TokenId, VcpuCount, VmId, VolumeId,
};
use uuid::Uuid;

/// Values under their names.
pub(crate) type Samples<T> = Vec<(&'static str, T)>;

macro_rules! samples {
    ($function:ident: $type:ty { $($name:literal: $pattern:pat => $value:expr,)+ }) => {
        pub(crate) fn $function() -> Samples<$type> {
            let name_of = |value: &$type| match value {
                $($pattern => $name,)+
            };
            let all: Samples<$type> = vec![$(($name, $value),)+];
            for (name, value) in &all {
                assert_eq!(name_of(value), *name, "a sample stands under another's name");
            }
            all
        }
    };
}

samples!(class: Class {
    "lease": Class::Lease => Class::Lease,
    "command": Class::Command => Class::Command,
    "event": Class::Event => Class::Event,
    "console": Class::Console => Class::Console,
    "telemetry": Class::Telemetry => Class::Telemetry,
    "migration": Class::Migration => Class::Migration,
    "bulk": Class::Bulk => Class::Bulk,
});

samples!(peer: Peer {
    "member": Peer::Member(_) => Peer::Member(MemberId(3)),
    "host": Peer::Host(_) => Peer::Host(host()),
});

samples!(hello: Hello {
    "hello": Hello { versions: _, cluster: _, software: _ } => Hello {
        versions: versions(),
        cluster: cluster(),
        software: "novacron-agent 0.1.0".to_owned(),
    },
});

samples!(hello_answer: HelloAnswer {
    "welcome": HelloAnswer::Welcome { version: _, software: _ } => HelloAnswer::Welcome {
        version: Version(1),
        software: "novacron-controlplane 0.1.0".to_owned(),
    },
    "refused": HelloAnswer::Refused(_) => HelloAnswer::Refused(HelloRefusal::Revoked),
});

samples!(hello_refusal: HelloRefusal {
    "version": HelloRefusal::Version(_) => HelloRefusal::Version(versions()),
    "wrong-cluster": HelloRefusal::WrongCluster(_) => HelloRefusal::WrongCluster(cluster()),
    "revoked": HelloRefusal::Revoked => HelloRefusal::Revoked,
});

samples!(certificate_update: CertificateUpdate {
    "certificate-update": CertificateUpdate { certificate: _, signature: _ } => CertificateUpdate {
        certificate: vec![0x30, 0x82],
        signature: vec![0xAA; 4],
    },
});

samples!(join_request: JoinRequest {
    "host": JoinRequest { token: _, secret: _, role: JoinRole::Host, csr: _, name: _, member: _ } =>
        join_request_of(JoinRole::Host, None),
    "member": JoinRequest { role: JoinRole::Member, .. } =>
        join_request_of(JoinRole::Member, Some(addresses())),
});

samples!(join_answer: JoinAnswer {
    "host": JoinAnswer::Host(HostWelcome {
        cluster: _, host: _, certificate: _, ca: _, members: _
    }) => JoinAnswer::Host(HostWelcome {
        cluster: cluster(),
        host: host(),
        certificate: vec![1, 2],
        ca: vec![3, 4],
        members: members(),
    }),
    "member": JoinAnswer::Member(MemberWelcome {
        cluster: _, member: _, certificate: _, ca: _, ca_key: _, members: _
    }) => JoinAnswer::Member(MemberWelcome {
        cluster: cluster(),
        member: MemberId(2),
        certificate: vec![1, 2],
        ca: vec![3, 4],
        ca_key: vec![5, 6],
        members: members(),
    }),
    "refused": JoinAnswer::Refused(_) => JoinAnswer::Refused(JoinRefusal::Expired),
});

samples!(join_refusal: JoinRefusal {
    "unknown-token": JoinRefusal::UnknownToken => JoinRefusal::UnknownToken,
    "expired": JoinRefusal::Expired => JoinRefusal::Expired,
    "used-up": JoinRefusal::UsedUp => JoinRefusal::UsedUp,
    "wrong-role": JoinRefusal::WrongRole => JoinRefusal::WrongRole,
    "bad-request": JoinRefusal::BadRequest(_) => JoinRefusal::BadRequest("no key".to_owned()),
    "rejected": JoinRefusal::Rejected(_) => JoinRefusal::Rejected("name taken".to_owned()),
    "unavailable": JoinRefusal::Unavailable(_) => JoinRefusal::Unavailable("no leader".to_owned()),
});

samples!(from_agent: FromAgent {
    "heartbeat": FromAgent::Heartbeat(Heartbeat {
        sent: _, generation: _, hypervisor: _, summary: _
    }) =>
        FromAgent::Heartbeat(Heartbeat {
            sent: Millis(90_000),
            generation: Generation(7),
            hypervisor: HypervisorHealth::Ready,
            summary: HostSummary {
                cpu_busy_permille: 125,
                memory_used: ByteCount::gib(3),
                disk_used: ByteCount::gib(20),
                vms_running: 4,
            },
        }),
    "inventory": FromAgent::Inventory(_) => FromAgent::Inventory(inventory()),
    "report": FromAgent::Report(Report {
        generation: _, vms: _, orders: _
    }) => FromAgent::Report(Report {
        generation: Generation(7),
        vms: vec![observed(VmState::Running, ""), observed(VmState::Failed, "no such image")],
        orders: vec![(vm(), order())],
    }),
    "telemetry": FromAgent::Telemetry(_) => FromAgent::Telemetry(batch()),
    "coded-telemetry": FromAgent::CodedTelemetry(_) => FromAgent::CodedTelemetry(vec![0, 1, 2, 3]),
    "rate-max": FromAgent::RateMax(_) => FromAgent::RateMax(Some(Bitrate::mbit(20))),
    "replicas": FromAgent::Replicas(_) => FromAgent::Replicas(
        replica_news().into_iter().map(|(_, news)| ObservedReplica { vm: vm(), news }).collect()
    ),
});

samples!(to_agent: ToAgent {
    "leadership": ToAgent::Leadership { term: _, leader: _ } => ToAgent::Leadership {
        term: Term(9),
        leader: Some(MemberId(1)),
    },
    "members": ToAgent::Members(_) => ToAgent::Members(members()),
    "desired": ToAgent::Desired { set: _, seal: _ } =>
        ToAgent::Desired { set: desired_set(), seal: vec![0x30, 0x45] },
    "lease": ToAgent::Lease { sent: _ } => ToAgent::Lease { sent: Millis(90_000) },
});

samples!(hypervisor_health: HypervisorHealth {
    "ready": HypervisorHealth::Ready => HypervisorHealth::Ready,
    "unreachable": HypervisorHealth::Unreachable => HypervisorHealth::Unreachable,
});

samples!(vm_state: VmState {
    "absent": VmState::Absent => VmState::Absent,
    "preparing": VmState::Preparing => VmState::Preparing,
    "stopped": VmState::Stopped => VmState::Stopped,
    "running": VmState::Running => VmState::Running,
    "paused": VmState::Paused => VmState::Paused,
    "stopping": VmState::Stopping => VmState::Stopping,
    "failed": VmState::Failed => VmState::Failed,
});

samples!(target: Target {
    "running": Target::Running => Target::Running,
    "stopped": Target::Stopped => Target::Stopped,
    "absent": Target::Absent => Target::Absent,
    "paused": Target::Paused => Target::Paused,
});

samples!(errand: ErrandTask {
    "resume": ErrandTask::Resume => ErrandTask::Resume,
    "reset": ErrandTask::Reset => ErrandTask::Reset,
    "take-snapshot": ErrandTask::TakeSnapshot(_) => ErrandTask::TakeSnapshot(name("before")),
    "revert": ErrandTask::Revert(_) => ErrandTask::Revert(name("before")),
    "delete-snapshot": ErrandTask::DeleteSnapshot(_) =>
        ErrandTask::DeleteSnapshot(name("before")),
    "adjust": ErrandTask::Adjust { whole: _ } => ErrandTask::Adjust { whole: true },
});

samples!(stop_mode: StopMode {
    "graceful": StopMode::Graceful => StopMode::Graceful,
    "force": StopMode::Force => StopMode::Force,
    "within": StopMode::Within(_) => StopMode::Within(Millis(60_000)),
});

samples!(firmware: Firmware {
    "default": Firmware::Default => Firmware::Default,
    "uefi": Firmware::Uefi => Firmware::Uefi,
});

samples!(display: Display {
    "none": Display::None => Display::None,
    "vnc": Display::Vnc => Display::Vnc,
});

samples!(disk_bus: DiskBus {
    "virtio": DiskBus::Virtio => DiskBus::Virtio,
    "scsi": DiskBus::Scsi => DiskBus::Scsi,
    "sata": DiskBus::Sata => DiskBus::Sata,
});

samples!(disk_cache: DiskCache {
    "writeback": DiskCache::Writeback => DiskCache::Writeback,
    "none": DiskCache::None => DiskCache::None,
    "writethrough": DiskCache::Writethrough => DiskCache::Writethrough,
    "directsync": DiskCache::Directsync => DiskCache::Directsync,
    "unsafe": DiskCache::Unsafe => DiskCache::Unsafe,
});

samples!(card_model: CardModel {
    "virtio": CardModel::Virtio => CardModel::Virtio,
    "e1000e": CardModel::E1000e => CardModel::E1000e,
});

samples!(on_disconnect: OnDisconnect {
    "keep": OnDisconnect::Keep => OnDisconnect::Keep,
    "stop-after": OnDisconnect::StopAfter(_) => OnDisconnect::StopAfter(Millis(600_000)),
    "fence": OnDisconnect::Fence => OnDisconnect::Fence,
});

samples!(ha: HaPolicy {
    "none": HaPolicy::None => HaPolicy::None,
    "restart": HaPolicy::Restart => HaPolicy::Restart,
});

samples!(file_role: FileRole {
    "raw-disk": FileRole::RawDisk => FileRole::RawDisk,
    "qcow2-disk": FileRole::Qcow2Disk => FileRole::Qcow2Disk,
    "kernel": FileRole::Kernel => FileRole::Kernel,
    "initrd": FileRole::Initrd => FileRole::Initrd,
});

samples!(motion: Motion {
    "here": Motion::Here => Motion::Here,
    "leaving": Motion::Leaving(Departure { attempt: _, to: _, address: _ }) =>
        Motion::Leaving(departure()),
    "recalled": Motion::Recalled(_) => Motion::Recalled(departure()),
    "arriving": Motion::Arriving { attempt: _, from: _ } =>
        Motion::Arriving { attempt: 3, from: host() },
    "landed": Motion::Landed => Motion::Landed,
    "given": Motion::Given(_) => Motion::Given(departure()),
});

samples!(verdict: Verdict {
    "stayed": Verdict::Stayed { attempt: _, reason: _ } =>
        Verdict::Stayed { attempt: 3, reason: "the link broke".to_owned() },
    "left": Verdict::Left { attempt: _ } => Verdict::Left { attempt: 3 },
});

samples!(desired: DesiredSet {
    "set": DesiredSet { generation: _, disarmed: false, vms: _, replicas: _ } => desired_set(),
    "replicas": DesiredSet { disarmed: true, .. } => DesiredSet {
        generation: Generation(7),
        disarmed: true,
        vms: Vec::new(),
        replicas: replica_part()
            .into_iter()
            .map(|(_, part)| DesiredReplica { vm: vm(), part })
            .collect(),
    },
});

samples!(disk_origin: DiskOrigin {
    "image": DiskOrigin::Image => DiskOrigin::Image,
    "vm": DiskOrigin::Vm(_) => DiskOrigin::Vm(vm()),
    "replica": DiskOrigin::Replica => DiskOrigin::Replica,
});

samples!(replica_part: ReplicaPart {
    "sent": ReplicaPart::Sent { to: _, address: _ } =>
        ReplicaPart::Sent { to: host(), address: address("192.0.2.7:7412") },
    "kept": ReplicaPart::Kept { from: _ } => ReplicaPart::Kept { from: Some(host()) },
});

samples!(replica_news: ReplicaNews {
    "kept": ReplicaNews::Kept(_) => ReplicaNews::Kept(Some(Timestamp(1_700_000_000_000))),
    "sent": ReplicaNews::Sent(_) => ReplicaNews::Sent("no room".to_owned()),
});

samples!(replica_role: ReplicaRole {
    "root": ReplicaRole::Root => ReplicaRole::Root,
    "data": ReplicaRole::Data(_) => ReplicaRole::Data(name("data")),
    "nvram": ReplicaRole::Nvram => ReplicaRole::Nvram,
});

samples!(vm_spec: VmSpec {
    "first-release": VmSpec { memory_max: None, replicate: None, on_drift: OnDrift::Reconcile, .. } =>
        spec(),
    "memory-max": VmSpec { memory_max: Some(_), .. } => VmSpec {
        memory_max: Some(ByteCount::gib(2)),
        ..spec()
    },
    "replicate": VmSpec { replicate: Some(_), .. } => VmSpec {
        replicate: Some(Every(Millis(900_000))),
        ..spec()
    },
    "on-drift": VmSpec { on_drift: OnDrift::Adopt, .. } => VmSpec {
        on_drift: OnDrift::Adopt,
        ..spec()
    },
});

samples!(request: Request {
    "renew-certificate": Request::RenewCertificate { csr: _ } =>
        Request::RenewCertificate { csr: vec![0x30, 0x81] },
    "blob": Request::Blob { digest: _ } => Request::Blob { digest: digest() },
    "propose": Request::Propose { commands: _ } =>
        Request::Propose { commands: vec![vec![1, 2, 3], vec![4]] },
    "metrics": Request::Metrics { host: _, since: _ } =>
        Request::Metrics { host: host(), since: Timestamp(1_700_000_000_000) },
    "console-tail": Request::ConsoleTail { vm: _, bytes_max: _ } =>
        Request::ConsoleTail { vm: vm(), bytes_max: 65_536 },
    "install-snapshot": Request::InstallSnapshot { message: _, state_len: _, digest: _, from: _ } =>
        Request::InstallSnapshot {
            message: Box::new(raft_message(Kind::Snapshot)),
            state_len: 1 << 20,
            digest: digest(),
            from: 1 << 10,
        },
    "coded-blob": Request::CodedBlob { digest: _, signature: _ } =>
        Request::CodedBlob { digest: digest(), signature: vec![1, 0, 2] },
    "transfer-lead": Request::TransferLead { to: _ } =>
        Request::TransferLead { to: Some(MemberId(2)) },
    "arrive": Request::Arrive { vm: _, attempt: _, room: _ } =>
        Request::Arrive { vm: vm(), attempt: 3, room: 0xF0 },
    "migration-socket": Request::MigrationSocket { vm: _, attempt: _, socket: _ } =>
        Request::MigrationSocket { vm: vm(), attempt: 3, socket: MigrationSocket::Memory },
    "take-over": Request::TakeOver { vm: _, attempt: _ } =>
        Request::TakeOver { vm: vm(), attempt: 3 },
    "console-history": Request::ConsoleHistory { vm: _, attempt: _ } =>
        Request::ConsoleHistory { vm: vm(), attempt: 3 },
    "migration": Request::Migration { vm: _ } => Request::Migration { vm: vm() },
    "held": Request::Held => Request::Held,
    "snapshots": Request::Snapshots { vm: _ } => Request::Snapshots { vm: vm() },
    "console": Request::Console { vm: _, port: _ } =>
        Request::Console { vm: vm(), port: Port::Vnc },
    "volume": Request::Volume(_) => Request::Volume(VolumeOrder::Create(volume())),
    "keepsake": Request::Keepsake { vm: _, attempt: _ } =>
        Request::Keepsake { vm: vm(), attempt: 3 },
    "abridged-socket": Request::AbridgedSocket { vm: _, attempt: _, socket: _ } =>
        Request::AbridgedSocket { vm: vm(), attempt: 3, socket: MigrationSocket::Disks },
    "existing": Request::Existing { vms: _ } => Request::Existing { vms: vec![vm()] },
    "screenshot": Request::Screenshot { vm: _ } => Request::Screenshot { vm: vm() },
    "domains": Request::Domains { known: _ } => Request::Domains { known: vec![vm()] },
    "adopt": Request::Adopt { vm: _, name: _ } =>
        Request::Adopt { vm: vm(), name: "old-one".parse().unwrap() },
    "guest": Request::Guest { vm: _ } => Request::Guest { vm: vm() },
    "nvram": Request::Nvram { vm: _, attempt: _ } => Request::Nvram { vm: vm(), attempt: 3 },
    "may-slow": Request::MaySlow { vm: _ } => Request::MaySlow { vm: vm() },
    "survey": Request::Survey { vm: _, to: _ } =>
        Request::Survey { vm: vm(), to: departure() },
    "noise": Request::Noise => Request::Noise,
    "arrived": Request::Arrived { vm: _, attempt: _ } => Request::Arrived { vm: vm(), attempt: 3 },
    "snapshot-part": Request::SnapshotPart { digest: _ } => Request::SnapshotPart { digest: digest() },
    "taken": Request::Taken { vm: _, attempt: _ } => Request::Taken { vm: vm(), attempt: 3 },
    "replica": Request::Replica { vm: _ } => Request::Replica { vm: vm() },
    "replica-base": Request::ReplicaBase { vm: _, file: _, len: _ } =>
        Request::ReplicaBase { vm: vm(), file: replica_file(), len: ByteCount::gib(1) },
    "replica-file": Request::ReplicaFile { vm: _, file: _, len: _, digest: _ } =>
        Request::ReplicaFile {
            vm: vm(),
            file: replica_file(),
            len: ByteCount::gib(1),
            digest: digest(),
        },
    "replica-whole": Request::ReplicaWhole { vm: _, at: _, files: _ } => Request::ReplicaWhole {
        vm: vm(),
        at: Timestamp(1_700_000_000_000),
        files: vec![replica_file()],
    },
    "multifd-taken": Request::MultifdTaken { vm: _, attempt: _, number: _ } =>
        Request::MultifdTaken { vm: vm(), attempt: 3, number: 2 },
    "supplement": Request::Supplement { vm: _, attempt: _ } =>
        Request::Supplement { vm: vm(), attempt: 3 },
});

samples!(volume_order: VolumeOrder {
    "create": VolumeOrder::Create(_) => VolumeOrder::Create(volume()),
    "grow": VolumeOrder::Grow { id: _, size: _ } =>
        VolumeOrder::Grow { id: volume().id, size: ByteCount::gib(2) },
    "delete": VolumeOrder::Delete { id: _ } => VolumeOrder::Delete { id: volume().id },
});

samples!(keeps: Keeps {
    "nothing": Keeps::Nothing => Keeps::Nothing,
    "volumes": Keeps::Volumes => Keeps::Volumes,
    "all": Keeps::All => Keeps::All,
});

samples!(migration_socket: MigrationSocket {
    "control": MigrationSocket::Control => MigrationSocket::Control,
    "memory": MigrationSocket::Memory => MigrationSocket::Memory,
    "disks": MigrationSocket::Disks => MigrationSocket::Disks,
    "multifd": MigrationSocket::Multifd(_) => MigrationSocket::Multifd(2),
});

samples!(arrival: Arrival {
    "ready": Arrival::Ready(_) =>
        Arrival::Ready(vec![("vm".to_owned(), "/var/lib/novacron/agent/vms/a".to_owned())]),
    "not-yet": Arrival::NotYet => Arrival::NotYet,
});

samples!(response: Response {
    "certificate": Response::Certificate { certificate: _ } =>
        Response::Certificate { certificate: vec![0x30, 0x82] },
    "blob": Response::Blob { stored_len: _ } => Response::Blob { stored_len: 300 },
    "proposed": Response::Proposed(_) => Response::Proposed(vec![
        Proposed::Applied { index: LogIndex(42), outcome: vec![0] },
        Proposed::Refused(CallRefusal::Busy),
    ]),
    "metrics": Response::Metrics(_) =>
        Response::Metrics(Some(HostMetrics { batches: vec![batch()] })),
    "console": Response::Console(_) => Response::Console(b"login: ".to_vec()),
    "done": Response::Done => Response::Done,
    "refused": Response::Refused(_) =>
        Response::Refused(CallRefusal::NotFound("vm".to_owned())),
    "coded-blob": Response::CodedBlob { coded_len: _ } => Response::CodedBlob { coded_len: 300 },
    "arrival": Response::Arrival(_) => Response::Arrival(Arrival::NotYet),
    "migration": Response::Migration(_) => Response::Migration(Some(MigrationProgress {
        elapsed: Millis(2_000),
        disk_total: ByteCount::gib(1),
        disk_left: ByteCount::ZERO,
        memory_total: ByteCount::mib(256),
        memory_left: ByteCount::mib(40),
        memory_sent: ByteCount::mib(300),
        bandwidth: Bitrate(90_000_000),
        dirty_rate: Bitrate(30_000_000),
        rounds: 3,
        downtime_expected: Millis(80),
    })),
    "held": Response::Held(_) => Response::Held(Box::new(Held {
        inventory: inventory(),
        desired: desired_set(),
        states: vec![VmState::Running],
    })),
    "snapshots": Response::Snapshots(_) => Response::Snapshots(vec![Snapshot {
        name: "before".to_owned(),
        taken_at: Timestamp(1_700_000_000_000),
        state: "running".to_owned(),
    }]),
    "keepsake": Response::Keepsake { signature_len: _ } => Response::Keepsake { signature_len: 300 },
    "existing": Response::Existing(_) => Response::Existing(vec![vm()]),
    "picture": Response::Picture => Response::Picture,
    "domains": Response::Domains(_) => Response::Domains(vec![ForeignDomain {
        id: vm(),
        name: "Old One".to_owned(),
        state: VmState::Running,
        cpus: VcpuCount(2),
        memory: ByteCount::gib(1),
        disks: vec![ForeignDisk { device: "vda".to_owned(), file: "/srv/old.qcow2".to_owned() }],
        adoption: Err(vec!["a sound card".to_owned()]),
    }]),
    "guest": Response::Guest(_) => Response::Guest(GuestIdentity {
        hostname: Some("web".to_owned()),
        os: None,
        addresses: vec![[192, 0, 2, 1].into()],
    }),
    "may-slow": Response::MaySlow(_) => Response::MaySlow(true),
    "snapshot-part": Response::SnapshotPart { len: _ } => Response::SnapshotPart { len: 1 << 10 },
    "replica": Response::Replica { age: _ } => Response::Replica { age: Some(Millis(60_000)) },
});

samples!(call_refusal: CallRefusal {
    "not-leader": CallRefusal::NotLeader { leader: _ } =>
        CallRefusal::NotLeader { leader: Some(MemberId(2)) },
    "not-found": CallRefusal::NotFound(_) => CallRefusal::NotFound("blob".to_owned()),
    "forbidden": CallRefusal::Forbidden(_) => CallRefusal::Forbidden("hosts only".to_owned()),
    "unavailable": CallRefusal::Unavailable(_) => CallRefusal::Unavailable("busy".to_owned()),
    "rejected": CallRefusal::Rejected(_) => CallRefusal::Rejected("too long".to_owned()),
    "busy": CallRefusal::Busy => CallRefusal::Busy,
});

samples!(from_member: FromMember {
    "raft": FromMember::Raft(_) => FromMember::Raft(raft_message(Kind::Append)),
});

samples!(raft_kind: Kind {
    "hup": Kind::Hup => Kind::Hup,
    "beat": Kind::Beat => Kind::Beat,
    "propose": Kind::Propose => Kind::Propose,
    "append": Kind::Append => Kind::Append,
    "append-response": Kind::AppendResponse => Kind::AppendResponse,
    "request-vote": Kind::RequestVote => Kind::RequestVote,
    "request-vote-response": Kind::RequestVoteResponse => Kind::RequestVoteResponse,
    "snapshot": Kind::Snapshot => Kind::Snapshot,
    "heartbeat": Kind::Heartbeat => Kind::Heartbeat,
    "heartbeat-response": Kind::HeartbeatResponse => Kind::HeartbeatResponse,
    "unreachable": Kind::Unreachable => Kind::Unreachable,
    "snap-status": Kind::SnapStatus => Kind::SnapStatus,
    "check-quorum": Kind::CheckQuorum => Kind::CheckQuorum,
    "transfer-leader": Kind::TransferLeader => Kind::TransferLeader,
    "timeout-now": Kind::TimeoutNow => Kind::TimeoutNow,
    "read-index": Kind::ReadIndex => Kind::ReadIndex,
    "read-index-response": Kind::ReadIndexResponse => Kind::ReadIndexResponse,
    "request-pre-vote": Kind::RequestPreVote => Kind::RequestPreVote,
    "request-pre-vote-response": Kind::RequestPreVoteResponse => Kind::RequestPreVoteResponse,
});

samples!(entry_kind: EntryKind {
    "normal": EntryKind::Normal => EntryKind::Normal,
    "conf-change": EntryKind::ConfChange => EntryKind::ConfChange,
    "conf-change-v2": EntryKind::ConfChangeV2 => EntryKind::ConfChangeV2,
});

samples!(raft: Message {
    "message": Message {
        kind: _, to: _, from: _, term: _, log_term: _, index: _, entries: _, commit: _,
        commit_term: _, snapshot: _, request_snapshot: _, reject: _, reject_hint: _, context: _,
        priority: _,
    } => raft_message(Kind::Append),
});

samples!(telemetry: HostMetrics {
    "metrics": HostMetrics { batches: _ } => HostMetrics { batches: vec![batch()] },
});

samples!(join_token: JoinToken {
    "host": JoinToken {
        cluster: _, role: JoinRole::Host, id: _, secret: _, ca_fingerprint: _, members: _
    } => token_of(JoinRole::Host),
    "member": JoinToken { role: JoinRole::Member, .. } => token_of(JoinRole::Member),
});

samples!(manifest: Manifest {
    "kernel-and-initrd": Manifest { files: _, cmdline: _ } => Manifest {
        files: vec![file_of(FileRole::Kernel, 0, 3), file_of(FileRole::Initrd, 0, 5)],
        cmdline: "console=ttyS0".to_owned(),
    },
});

pub(crate) fn vm() -> VmId {
    VmId::from_uuid(Uuid::from_u128(0xA0))
}

pub(crate) fn versions() -> VersionRange {
    VersionRange { oldest: Version(1), newest: Version(2) }
}

fn cluster() -> ClusterId {
    ClusterId::from_uuid(Uuid::from_u128(0xC0))
}

fn host() -> HostId {
    HostId::from_uuid(Uuid::from_u128(0xB0))
}

fn digest() -> Digest {
    Digest([0xD1; 32])
}

fn name(text: &str) -> Name {
    text.parse().unwrap()
}

fn address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn addresses() -> MemberAddresses {
    MemberAddresses { cluster: address("192.0.2.1:7410"), api: address("[2001:db8::1]:7411") }
}

fn members() -> Vec<MemberAddress> {
    vec![
        MemberAddress { id: MemberId(1), cluster: address("192.0.2.1:7410") },
        MemberAddress { id: MemberId(300), cluster: address("[2001:db8::2]:7410") },
    ]
}

fn labels() -> Labels {
    Labels::from_pairs(["zone=north", "rack=3"]).unwrap()
}

fn join_request_of(role: JoinRole, member: Option<MemberAddresses>) -> JoinRequest {
    JoinRequest {
        token: TokenId::from_uuid(Uuid::from_u128(0xE0)),
        secret: Secret([7; 32]),
        role,
        csr: vec![0x30, 0x81],
        name: name("edge-1"),
        member,
    }
}

fn token_of(role: JoinRole) -> JoinToken {
    JoinToken {
        cluster: cluster(),
        role,
        id: TokenId::from_uuid(Uuid::from_u128(0xE0)),
        secret: Secret([7; 32]),
        ca_fingerprint: [9; 32],
        members: vec![address("192.0.2.1:7410"), address("[2001:db8::1]:7410")],
    }
}

fn inventory() -> HostInventory {
    HostInventory {
        name: name("edge-1"),
        agent_version: "0.1.0".to_owned(),
        hypervisor: "QEMU 7.2.0 via libvirt 9.0.0 (tcg)".to_owned(),
        capacity: HostCapacity {
            cpus: VcpuCount(8),
            memory: ByteCount::gib(32),
            disk: ByteCount::tib(1),
        },
        labels: labels(),
        address: Some(address("192.0.2.7:7412")),
        volumes: vec![volume()],
    }
}

fn volume() -> Volume {
    Volume {
        id: VolumeId::from_uuid(Uuid::from_u128(0xF0)),
        name: name("web1-data"),
        size: ByteCount::gib(1),
        pool: Some(name("fast")),
    }
}

fn file_of(role: FileRole, virtual_size: u64, size: u32) -> ManifestFile {
    let size_bytes = ByteCount(u64::from(size));
    ManifestFile {
        file: ImageFile {
            role,
            digest: digest(),
            size: size_bytes,
            virtual_size: ByteCount(virtual_size),
        },
        chunks: vec![Chunk { digest: digest(), len: size }],
    }
}

/// A spec with every field of the first release filled, each with a value of its own.
fn spec() -> VmSpec {
    VmSpec {
        cpus: VcpuCount(2),
        memory: ByteCount::mib(512),
        image: ImageId(digest()),
        disk: Some(ByteCount::gib(10)),
        labels: labels(),
        host_labels: Labels::default(),
        cpus_max: Some(VcpuCount(4)),
        memory_max: None,
        cpu_model: Some(local_name("EPYC")),
        machine: Some(local_name("q35")),
        firmware: Firmware::Uefi,
        display: Display::Vnc,
        root: DiskPlace { bus: DiskBus::Scsi, cache: DiskCache::None, pool: Some(name("fast")) },
        disks: vec![DataDisk {
            name: name("data"),
            size: ByteCount::gib(20),
            bus: DiskBus::Sata,
            cache: DiskCache::Unsafe,
            pool: None,
            volume: Some(volume().id),
        }],
        networks: vec![NetworkCard {
            bridge: Some(local_name("br0")),
            network: None,
            vlan: Some(12),
            mac: Some("52:54:00:12:34:56".parse().unwrap()),
            model: CardModel::E1000e,
        }],
        cloud_init: CloudInit {
            hostname: Some(name("www")),
            ssh_keys: vec!["ssh-ed25519 AAAA ann".to_owned()],
            user_data: Some("#cloud-config".to_owned()),
            network_config: Some("version: 2".to_owned()),
        },
        iso: Some(ImageId(digest())),
        priority: 7,
        on_disconnect: OnDisconnect::StopAfter(Millis(600_000)),
        on_drift: OnDrift::Reconcile,
        ha: HaPolicy::Restart,
        replicate: None,
    }
}

fn local_name(text: &str) -> LocalName {
    text.parse().unwrap()
}

fn desired_set() -> DesiredSet {
    let boot = ImageBoot {
        image: ImageId(digest()),
        files: vec![file_of(FileRole::Qcow2Disk, 1 << 30, 9).file],
        cmdline: String::new(),
    };
    let vm = DesiredVm {
        id: vm(),
        name: name("web1"),
        revision: Generation(5),
        target: Target::Running,
        stop_mode: StopMode::Graceful,
        restarts: 1,
        spec: spec(),
        iso: Some(boot.clone()),
        boot,
        motion: Motion::Here,
        errand: Some(Errand { number: 3, task: ErrandTask::Reset }),
        origin: DiskOrigin::Vm(vm()),
        keeps: Keeps::All,
    };
    DesiredSet { generation: Generation(7), disarmed: false, vms: vec![vm], replicas: Vec::new() }
}

fn replica_file() -> ReplicaFile {
    ReplicaFile { role: ReplicaRole::Data(name("data")), pool: Some(name("fast")) }
}

fn order() -> LocalOrder {
    let revision = Generation(5);
    LocalOrder { target: Target::Stopped, stop_mode: StopMode::Graceful, revision }
}

fn observed(state: VmState, reason: &str) -> ObservedVm {
    ObservedVm {
        id: vm(),
        revision: Generation(5),
        state,
        restarts: 1,
        reason: reason.to_owned(),
        errands: 3,
        errand_failure: "no disk".to_owned(),
        defined: Generation(4),
        verdict: None,
        has_snapshots: true,
    }
}

fn departure() -> Departure {
    Departure { attempt: 3, to: host(), address: address("192.0.2.7:7412") }
}

fn batch() -> Batch {
    let host = HostSample {
        cpu_busy_permille: 125,
        load1_milli: 900,
        memory_used_bytes: 3 << 30,
        memory_total_bytes: 32 << 30,
        disk_used_bytes: 20 << 30,
        disk_total_bytes: 1 << 40,
        net_rx_bytes_per_s: 1_000,
        net_tx_bytes_per_s: 70_000,
    };
    let vm = VmSample {
        vm: vm(),
        cpu_milli: 1_500,
        memory_bytes: 512 << 20,
        disk_read_bytes_per_s: 0,
        disk_write_bytes_per_s: 4_096,
        net_rx_bytes_per_s: 250,
        net_tx_bytes_per_s: 251,
    };
    Batch { at: Timestamp(1_700_000_000_000), host, vms: vec![vm] }
}

/// A message with every field filled, each with a value of its own.
pub(crate) fn raft_message(kind: Kind) -> Message {
    let ids = |ids: [u64; 2]| ids.map(MemberId).to_vec();
    Message {
        kind,
        to: MemberId(1),
        from: MemberId(2),
        term: Term(3),
        log_term: Term(4),
        index: LogIndex(5),
        entries: vec![Entry {
            kind: EntryKind::Normal,
            term: Term(6),
            index: LogIndex(7),
            data: vec![8, 8],
            context: vec![9],
        }],
        commit: LogIndex(10),
        commit_term: Term(11),
        snapshot: Some(SnapshotMeta {
            index: LogIndex(12),
            term: Term(13),
            configuration: Configuration {
                voters: ids([14, 15]),
                learners: ids([16, 17]),
                voters_outgoing: ids([18, 19]),
                learners_next: ids([20, 21]),
                auto_leave: true,
            },
        }),
        request_snapshot: LogIndex(22),
        reject: true,
        reject_hint: LogIndex(23),
        context: vec![24],
        priority: -25,
    }
}
