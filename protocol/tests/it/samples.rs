//! One named sample of every variant of every message.
//!
//! [`samples!`] expands to an exhaustive `match`, so a new variant does not compile until it has a
//! sample. The golden tests therefore cover the encoding of every variant.

mod values;

use novacron_protocol::backup::catalog::BackupProgress;
use novacron_protocol::backup::files::{BackupFileRequest, FileAction, FileQuery, FileReply};
use novacron_protocol::backup::keys::{DerivedKey, KeyScope};
use novacron_protocol::backup::maintenance::{StepRequest, StepStatus};
use novacron_protocol::backup::objects::{ObjectAction, ObjectRequest};
use novacron_protocol::backup::repository::{RepositoryAccess, RepositoryLocation};
use novacron_protocol::federation::peer::{PeerContact, PeeringRequest};
use novacron_protocol::federation::summary::{ClusterSummary, SummaryRequest, SummaryResponse};
use novacron_protocol::federation::token::PeerToken;
use novacron_protocol::host::{HostSummary, HypervisorHealth};
use novacron_protocol::identity::access::{AccessKind, PermissionRule, Verb};
use novacron_protocol::identity::pki::TrustBundle;
use novacron_protocol::identity::secret::SymmetricKey;
use novacron_protocol::import::source::{SourceAccess, SourcePage, SourceQuery};
use novacron_protocol::migration::{
    MigrationOutcome, MigrationProgress, MigrationRole, MigrationSocket, MigrationTarget,
};
use novacron_protocol::power::{BmcAccess, BmcPassword, HostPower, PowerAction};
use novacron_protocol::site::transfer::{
    TransferClass, TransferDirection, TransferOrder, TransferReport,
};
use novacron_protocol::storage::copy::CopyProgress;
use novacron_protocol::storage::export::ExportFile;
use novacron_protocol::storage::image::{FileRole, ImageManifest};
use novacron_protocol::storage::pool::DiskCache;
use novacron_protocol::storage::replica::{
    DesiredReplica, ObservedReplica, ReplicaFile, ReplicaFileRole, ReplicaStatus, ReplicationSide,
};
use novacron_protocol::storage::trash::TrashUse;
use novacron_protocol::storage::volume::VolumeRequest;
use novacron_protocol::version::Version;
use novacron_protocol::vm::guest_access::{GuestRequest, GuestResponse};
use novacron_protocol::vm::unmanaged::{UnmanagedDisk, UnmanagedDomain};
use novacron_protocol::vm::{
    ConsoleKind, DiskBus, DiskOrigin, DiskRetention, DisplayKind, Firmware, GuestIdentity,
    HaPolicy, NicModel, OnDisconnect, OneShotKind, StopMode, TargetState, VmSnapshot, VmSpec,
    VmState,
};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::agent::{FromAgent, Heartbeat, HostReport, ReconnectWindow, ToAgent};
use novacron_protocol::wire::call::{
    CallRejection, CallRequest, CallResponse, DestinationStatus, HostState, ProposalResult,
};
use novacron_protocol::wire::claim::{ClaimRequest, MachineFacts, TpmEvidence};
use novacron_protocol::wire::desired::DesiredSet;
use novacron_protocol::wire::fault::{NodeFault, PacketFault};
use novacron_protocol::wire::federation::{
    FederationRequest, FederationResponse, ForwardedRequest, ForwardedUser,
};
use novacron_protocol::wire::hello::{
    CertificateUpdate, Hello, HelloRejection, HelloResponse, Peer,
};
use novacron_protocol::wire::join::{
    AdmissionRequest, ClaimResponse, HostWelcome, JoinRejection, JoinRequest, JoinResponse,
    MemberWelcome, ReenrolRequest,
};
use novacron_protocol::wire::join_token::{JoinRole, JoinToken};
use novacron_protocol::wire::member::FromMember;
use novacron_protocol::wire::raft::{EntryKind, RaftMessage, RaftMessageKind};
use novacron_protocol::wire::signed::SignedDesiredSet;
use novacron_protocol::wire::site_link::{LinkDemand, LinkGrant, PeriodUsage};
use novacron_protocol::wire::telemetry::trace::{TraceParent, VmTrace};
use novacron_protocol::wire::telemetry::{
    Metric, MetricKind, SeriesKey, TelemetryRequest, TelemetryResponse, Tier,
};
use novacron_protocol::wire::upgrade::{
    NodeAction, NodeReport, NodeRequest, UpdatePhase, UpdateStatus,
};
use novacron_protocol::{
    Bitrate, ByteCount, Digest, Generation, ImageId, LogIndex, MemberId, Millis, Term, Timestamp,
    VcpuCount,
};

use self::values::{
    address, addresses, cluster, desired_set, digest, file_of, host, join_request_of,
    local_override, members, migration_target, name, observed, replica_file, span, spec, token_of,
    volume,
};
pub(crate) use self::values::{inventory, pin, raft_message, versions, vm};

/// Named example values of a protocol type, for the encoding tests.
pub(crate) type Samples<T> = Vec<(&'static str, T)>;

macro_rules! samples {
    ($function:ident: $type:ty { $($name:literal: $pattern:pat => $value:expr,)+ }) => {
        pub(crate) fn $function() -> Samples<$type> {
            let name_of = |value: &$type| match value {
                $($pattern => $name,)+
            };
            let all: Samples<$type> = vec![$(($name, $value),)+];
            for (name, value) in &all {
                assert_eq!(name_of(value), *name, "sample does not match its pattern");
            }
            all
        }
    };
}

samples!(class: TrafficClass {
    "lease": TrafficClass::Lease => TrafficClass::Lease,
    "command": TrafficClass::Command => TrafficClass::Command,
    "event": TrafficClass::Event => TrafficClass::Event,
    "console": TrafficClass::Console => TrafficClass::Console,
    "telemetry": TrafficClass::Telemetry => TrafficClass::Telemetry,
    "migration": TrafficClass::Migration => TrafficClass::Migration,
    "bulk": TrafficClass::Bulk => TrafficClass::Bulk,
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

samples!(hello_response: HelloResponse {
    "welcome": HelloResponse::Welcome { version: _, software: _ } => HelloResponse::Welcome {
        version: Version(1),
        software: "novacron-controlplane 0.1.0".to_owned(),
    },
    "rejected": HelloResponse::Rejected(_) => HelloResponse::Rejected(HelloRejection::Revoked),
});

samples!(hello_rejection: HelloRejection {
    "version": HelloRejection::Version(_) => HelloRejection::Version(versions()),
    "wrong-cluster": HelloRejection::WrongCluster(_) => HelloRejection::WrongCluster(cluster()),
    "revoked": HelloRejection::Revoked => HelloRejection::Revoked,
});

samples!(certificate_update: CertificateUpdate {
    "certificate-update": CertificateUpdate { certificate: _, signature: _ } => CertificateUpdate {
        certificate: vec![0x30, 0x82],
        signature: vec![0xAA; 4],
    },
});

samples!(join_request: AdmissionRequest {
    "host": AdmissionRequest::Join(JoinRequest {
        token: _, secret: _, role: JoinRole::Host, csr: _, name: _, member: _
    }) => AdmissionRequest::Join(join_request_of(JoinRole::Host, None)),
    "member": AdmissionRequest::Join(JoinRequest { role: JoinRole::Member, .. }) =>
        AdmissionRequest::Join(join_request_of(JoinRole::Member, Some(addresses()))),
    "reenrol": AdmissionRequest::Reenrol(ReenrolRequest { certificate: _, csr: _, signature: _ }) =>
        AdmissionRequest::Reenrol(ReenrolRequest {
            certificate: vec![1, 2],
            csr: vec![3, 4],
            signature: vec![5, 6],
        }),
    "peer": AdmissionRequest::Peer(PeeringRequest { token: _, secret: _, cluster: _, contact: _ }) =>
        AdmissionRequest::Peer(PeeringRequest {
            token: token_of(JoinRole::Host).id,
            secret: token_of(JoinRole::Host).secret,
            cluster: cluster(),
            contact: contact(),
        }),
    "claim": AdmissionRequest::Claim(ClaimRequest { csr: _, facts: _, tpm: _ }) =>
        AdmissionRequest::Claim(ClaimRequest {
            csr: vec![3, 4],
            facts: MachineFacts { serial: "S1".to_owned(), cpus: 4, ..MachineFacts::default() },
            tpm: Some(TpmEvidence { endorsement_key: vec![5, 6], key_name: [7; 34], answer: None }),
        }),
});

samples!(join_response: JoinResponse {
    "host": JoinResponse::Host(HostWelcome {
        cluster: _, host: _, certificate: _, trust: _, members: _
    }) => JoinResponse::Host(HostWelcome {
        cluster: cluster(),
        host: host(),
        certificate: vec![1, 2],
        trust: TrustBundle::first(vec![3, 4]),
        members: members(),
    }),
    "member": JoinResponse::Member(MemberWelcome {
        cluster: _, member: _, certificate: _, trust: _, ca_key: _, members: _
    }) => JoinResponse::Member(MemberWelcome {
        cluster: cluster(),
        member: MemberId(2),
        certificate: vec![1, 2],
        trust: TrustBundle::first(vec![3, 4]),
        ca_key: vec![5, 6],
        members: members(),
    }),
    "rejected": JoinResponse::Rejected(_) => JoinResponse::Rejected(JoinRejection::Expired),
    "peer": JoinResponse::Peer { cluster: _, contact: _ } =>
        JoinResponse::Peer { cluster: cluster(), contact: contact() },
    "claim": JoinResponse::Claim(_) => JoinResponse::Claim(ClaimResponse::TpmChallenge(vec![1, 2])),
});

fn contact() -> PeerContact {
    PeerContact {
        trust: TrustBundle::first(vec![3, 4]),
        addresses: vec![address("192.0.2.1:7410")],
    }
}

fn federation_request(request: FederationRequest) -> CallRequest {
    CallRequest::Federation(Box::new(request))
}

/// The requests between members of peered clusters that all other work depends on.
pub(crate) fn peer_requests() -> Samples<CallRequest> {
    let forwarded = ForwardedRequest {
        user: ForwardedUser {
            id: "00000001-0000-7000-8000-000000000000".parse().unwrap(),
            name: name("ann"),
            project: name("shop"),
            permissions: vec![PermissionRule {
                verbs: vec![Verb::Read],
                kinds: vec![AccessKind::Vms],
            }],
        },
        method: "GET".to_owned(),
        uri: "/api/v1/vms?limit=1".to_owned(),
        headers: vec![("accept".to_owned(), "application/json".to_owned())],
    };
    let summary = SummaryRequest::First { known: Some(LogIndex(7)) };
    vec![
        ("announce", federation_request(FederationRequest::Announce(contact()))),
        ("api", federation_request(FederationRequest::Api(forwarded))),
        ("summary", federation_request(FederationRequest::Summary(summary))),
    ]
}

pub(crate) fn peer_responses() -> Samples<CallResponse> {
    let headers = vec![("etag".to_owned(), "\"7\"".to_owned())];
    let summary = ClusterSummary { hosts: Some(Vec::new()), ..ClusterSummary::default() };
    let page = SummaryResponse::Page { index: LogIndex(7), summary, has_more: false };
    let all = [
        ("pong", FederationResponse::Pong { known: Digest([1; 32]) }),
        ("api", FederationResponse::Api { status: 200, headers }),
        ("summary", FederationResponse::Summary(page)),
    ];
    all.map(|(name, response)| (name, CallResponse::Federation(Box::new(response)))).into()
}

pub(crate) fn peer_token() -> PeerToken {
    let JoinToken { cluster, id, secret, ca_fingerprint, members, .. } = token_of(JoinRole::Host);
    PeerToken { cluster, id, secret, ca_fingerprint, members }
}

samples!(join_rejection: JoinRejection {
    "unknown-token": JoinRejection::UnknownToken => JoinRejection::UnknownToken,
    "expired": JoinRejection::Expired => JoinRejection::Expired,
    "used-up": JoinRejection::UsedUp => JoinRejection::UsedUp,
    "wrong-role": JoinRejection::WrongRole => JoinRejection::WrongRole,
    "bad-request": JoinRejection::BadRequest(_) => JoinRejection::BadRequest("no key".to_owned()),
    "rejected": JoinRejection::Rejected(_) => JoinRejection::Rejected("name taken".to_owned()),
    "unavailable": JoinRejection::Unavailable(_) => JoinRejection::Unavailable("no leader".to_owned()),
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
    "inventory": FromAgent::Inventory(_) => FromAgent::Inventory(inventory().into()),
    "report": FromAgent::Report(HostReport {
        generation: _, vms: _, overrides: _, site: _
    }) => FromAgent::Report(HostReport {
        generation: Generation(7),
        vms: vec![observed(VmState::Running, ""), observed(VmState::Failed, "no such image")],
        overrides: vec![(vm(), local_override())], site: site::report() }),
    "transfers": FromAgent::Transfers(_) => FromAgent::Transfers(vec![TransferReport {
        id: 1,
        class: TransferClass::Backup,
        direction: TransferDirection::Upload,
        vm: Some(vm()),
        remaining: Some(ByteCount(4_000)),
        due_in: None,
        rate: novacron_protocol::Bitrate(8_000),
    }]),
    "link-demand": FromAgent::LinkDemand(_) => FromAgent::LinkDemand(LinkDemand {
        wanted_ppm: [1_000_000, 200],
        usage: [PeriodUsage { start: Timestamp(86_400_000), used: ByteCount(4_000) }; 2],
    }),
    "propose": FromAgent::Propose(_) => FromAgent::Propose(site::proposal().into()),
    "rate-max": FromAgent::RateMax(_) => FromAgent::RateMax(Some(Bitrate::mbit(20))),
    "replicas": FromAgent::Replicas(_) => FromAgent::Replicas(
        replica_status().into_iter().take(2).map(|(_, status)| ObservedReplica { vm: vm(), status }).collect()
    ),
});

// This follows the macro, because it uses it.
pub(crate) mod site;

samples!(to_agent: ToAgent {
    "leadership": ToAgent::Leadership { term: _, leader: _ } => ToAgent::Leadership {
        term: Term(9),
        leader: Some(MemberId(1)),
    },
    "members": ToAgent::Members(_) => ToAgent::Members(members()),
    "desired": ToAgent::Desired(_) => ToAgent::Desired(SignedDesiredSet {
        signature: vec![0x30, 0x45],
        ..SignedDesiredSet::unsigned(&desired_set())
    }),
    "acknowledged": ToAgent::Acknowledged { sent: _, stored: _ } => ToAgent::Acknowledged {
        sent: Millis(90_000),
        stored: site::event_number(),
    },
    "vote": ToAgent::Vote { installation: _, register: _ } => ToAgent::Vote {
        installation: 3,
        register: site::register().into(),
    },
    "release": ToAgent::Release { host: _, generation: _ } => ToAgent::Release {
        host: site::record().host,
        generation: Generation(7),
    },
    "transfer-orders": ToAgent::TransferOrders(_) =>
        ToAgent::TransferOrders(vec![TransferOrder { id: 1, rate_max: None, is_late: true }]),
    "link-grant": ToAgent::LinkGrant(_) => ToAgent::LinkGrant(LinkGrant {
        share_ppm: [500_000, 10_000],
        hosts: 3,
        usage: [PeriodUsage { start: Timestamp(86_400_000), used: ByteCount(4_000) }; 2],
    }),
    "reconnect": ToAgent::Reconnect(_) => ToAgent::Reconnect(ReconnectWindow::for_fleet(5_000)),
    "traces": ToAgent::Traces(_) => ToAgent::Traces(vec![VmTrace {
        vm: vm(),
        revision: Generation(7),
        parent: TraceParent { trace_id: [1; 16], span_id: [2; 8] },
    }]),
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

samples!(target: TargetState {
    "running": TargetState::Running => TargetState::Running,
    "stopped": TargetState::Stopped => TargetState::Stopped,
    "absent": TargetState::Absent => TargetState::Absent,
    "paused": TargetState::Paused => TargetState::Paused,
});

samples!(action: OneShotKind {
    "resume": OneShotKind::Resume => OneShotKind::Resume,
    "reset": OneShotKind::Reset => OneShotKind::Reset,
    "take-snapshot": OneShotKind::TakeSnapshot(_) => OneShotKind::TakeSnapshot(name("before")),
    "revert": OneShotKind::Revert(_) => OneShotKind::Revert(name("before")),
    "delete-snapshot": OneShotKind::DeleteSnapshot(_) =>
        OneShotKind::DeleteSnapshot(name("before")),
    "live-update": OneShotKind::LiveUpdate { complete: _ } => OneShotKind::LiveUpdate { complete: true },
});

samples!(stop_mode: StopMode {
    "graceful": StopMode::Graceful => StopMode::Graceful,
    "force": StopMode::Force => StopMode::Force,
    "within": StopMode::Within(_) => StopMode::Within(Millis(60_000)),
});

samples!(firmware: Firmware {
    "default": Firmware::Default => Firmware::Default,
    "uefi": Firmware::Uefi => Firmware::Uefi,
    "bios": Firmware::Bios => Firmware::Bios,
});

samples!(display: DisplayKind {
    "none": DisplayKind::None => DisplayKind::None,
    "vnc": DisplayKind::Vnc => DisplayKind::Vnc,
});

samples!(disk_bus: DiskBus {
    "virtio": DiskBus::Virtio => DiskBus::Virtio,
    "scsi": DiskBus::Scsi => DiskBus::Scsi,
    "sata": DiskBus::Sata => DiskBus::Sata,
    "ide": DiskBus::Ide => DiskBus::Ide,
});

samples!(disk_cache: DiskCache {
    "auto": DiskCache::Auto => DiskCache::Auto,
    "writeback": DiskCache::Writeback => DiskCache::Writeback,
    "none": DiskCache::None => DiskCache::None,
    "writethrough": DiskCache::Writethrough => DiskCache::Writethrough,
    "directsync": DiskCache::Directsync => DiskCache::Directsync,
    "unsafe": DiskCache::Unsafe => DiskCache::Unsafe,
});

samples!(nic_model: NicModel {
    "virtio": NicModel::Virtio => NicModel::Virtio,
    "e1000e": NicModel::E1000e => NicModel::E1000e,
    "e1000": NicModel::E1000 => NicModel::E1000,
    "vmxnet3": NicModel::Vmxnet3 => NicModel::Vmxnet3,
    "rtl8139": NicModel::Rtl8139 => NicModel::Rtl8139,
});

samples!(on_disconnect: OnDisconnect {
    "keep": OnDisconnect::Keep => OnDisconnect::Keep,
    "stop-after": OnDisconnect::StopAfter(_) => OnDisconnect::StopAfter(Millis(600_000)),
    "fence": OnDisconnect::Fence => OnDisconnect::Fence,
});

samples!(ha: HaPolicy {
    "none": HaPolicy::None => HaPolicy::None,
    "restart": HaPolicy::Restart => HaPolicy::Restart,
    "recreate": HaPolicy::Recreate => HaPolicy::Recreate,
    "restore": HaPolicy::Restore => HaPolicy::Restore,
});

samples!(file_role: FileRole {
    "raw-disk": FileRole::RawDisk => FileRole::RawDisk,
    "qcow2-disk": FileRole::Qcow2Disk => FileRole::Qcow2Disk,
    "kernel": FileRole::Kernel => FileRole::Kernel,
    "initrd": FileRole::Initrd => FileRole::Initrd,
    "data-disk": FileRole::DataDisk => FileRole::DataDisk,
});

samples!(migration_role: MigrationRole {
    "resident": MigrationRole::Resident => MigrationRole::Resident,
    "source": MigrationRole::Source(MigrationTarget { attempt: _, to: _, address: _ }) =>
        MigrationRole::Source(migration_target()),
    "cancelling": MigrationRole::Cancelling(_) => MigrationRole::Cancelling(migration_target()),
    "destination": MigrationRole::Destination { attempt: _, from: _ } =>
        MigrationRole::Destination { attempt: 3, from: host() },
    "received": MigrationRole::Received => MigrationRole::Received,
    "handed-over": MigrationRole::HandedOver(_) => MigrationRole::HandedOver(migration_target()),
});

samples!(outcome: MigrationOutcome {
    "aborted": MigrationOutcome::Aborted { attempt: _, reason: _ } =>
        MigrationOutcome::Aborted { attempt: 3, reason: "the link broke".to_owned() },
    "completed": MigrationOutcome::Completed { attempt: _ } => MigrationOutcome::Completed { attempt: 3 },
});

samples!(desired: DesiredSet {
    "set": DesiredSet { disarmed: false, .. } => desired_set(),
    "replicas": DesiredSet { disarmed: true, .. } => DesiredSet {
        generation: Generation(7),
        disarmed: true,
        vms: Vec::new(),
        replicas: replication_side()
            .into_iter()
            .take(3)
            .map(|(_, side)| DesiredReplica { vm: vm(), side })
            .collect(),
        ..DesiredSet::default()
    },
});

samples!(disk_origin: DiskOrigin {
    "image": DiskOrigin::Image => DiskOrigin::Image,
    "vm": DiskOrigin::Vm(_) => DiskOrigin::Vm(vm()),
    "replica": DiskOrigin::Replica => DiskOrigin::Replica,
    "backup": DiskOrigin::Backup => DiskOrigin::Backup,
    "recreated": DiskOrigin::Recreated => DiskOrigin::Recreated,
    "import": DiskOrigin::Import => DiskOrigin::Import,
    "trash": DiskOrigin::Trash(..) => DiskOrigin::Trash(novacron_protocol::ObjectId::from_uuid(volume().id.as_uuid()), TrashUse::Replace),
});

samples!(replication_side: ReplicationSide {
    "sender": ReplicationSide::Sender { to: _, address: _ } =>
        ReplicationSide::Sender { to: host(), address: address("192.0.2.7:7412") },
    "receiver": ReplicationSide::Receiver { from: _ } => ReplicationSide::Receiver { from: Some(host()) },
    "retain": ReplicationSide::Retain(_) => ReplicationSide::Retain(None),
    "peer-sender": ReplicationSide::PeerSender { cluster: _, to: _, address: _, request: _ } =>
        ReplicationSide::PeerSender { cluster: cluster(), to: host(), address: address("192.0.2.7:7412"), request: 9 },
    "peer-receiver": ReplicationSide::PeerReceiver { cluster: _, from: _, disks: _ } => ReplicationSide::PeerReceiver {
        cluster: cluster(),
        from: Some(host()),
        disks: vec![(ReplicaFile { role: ReplicaFileRole::Root, pool: None }, ByteCount::gib(1))],
    },
});

samples!(replica_status: ReplicaStatus {
    "receiver": ReplicaStatus::Receiver(_) => ReplicaStatus::Receiver(Some(Timestamp(1_700_000_000_000))),
    "sender": ReplicaStatus::Sender(_) => ReplicaStatus::Sender("no room".to_owned()),
    "synced": ReplicaStatus::Synced(_) => ReplicaStatus::Synced(9),
    "stored": ReplicaStatus::Stored { at: _, disks: _ } =>
        ReplicaStatus::Stored { at: Timestamp(1_700_000_000_000), disks: Default::default() },
    "ahead": ReplicaStatus::Ahead(_) => ReplicaStatus::Ahead("a disk has failed".to_owned()),
});

samples!(replica_file_role: ReplicaFileRole {
    "root": ReplicaFileRole::Root => ReplicaFileRole::Root,
    "data": ReplicaFileRole::Data(_) => ReplicaFileRole::Data(name("data")),
    "nvram": ReplicaFileRole::Nvram => ReplicaFileRole::Nvram,
    "tpm": ReplicaFileRole::Tpm => ReplicaFileRole::Tpm,
});

samples!(vm_spec: VmSpec {
    "defaults": VmSpec { image: None, .. } => VmSpec::new(VcpuCount(1), ByteCount::gib(1), None),
    "customized": VmSpec { image: Some(_), .. } => spec(),
});

samples!(request: CallRequest {
    "renew-certificate": CallRequest::RenewCertificate { csr: _ } =>
        CallRequest::RenewCertificate { csr: vec![0x30, 0x81] },
    "blob": CallRequest::Blob { digest: _ } => CallRequest::Blob { digest: digest() },
    "propose": CallRequest::Propose { commands: _ } =>
        CallRequest::Propose { commands: vec![vec![1, 2, 3], vec![4]] },
    "telemetry-push": CallRequest::Telemetry(TelemetryRequest::Push) =>
        CallRequest::Telemetry(TelemetryRequest::Push),
    "telemetry-spans": CallRequest::Telemetry(TelemetryRequest::Spans(_)) =>
        CallRequest::Telemetry(TelemetryRequest::Spans(vec![1, 2])),
    "telemetry-relay": CallRequest::Telemetry(TelemetryRequest::Relay) =>
        CallRequest::Telemetry(TelemetryRequest::Relay),
    "telemetry-status": CallRequest::Telemetry(TelemetryRequest::Status) =>
        CallRequest::Telemetry(TelemetryRequest::Status),
    "telemetry-inventory": CallRequest::Telemetry(TelemetryRequest::Inventory) =>
        CallRequest::Telemetry(TelemetryRequest::Inventory),
    "telemetry-fetch": CallRequest::Telemetry(TelemetryRequest::Fetch { source: _, tier: _, span: _ }) =>
        CallRequest::Telemetry(TelemetryRequest::Fetch {
            source: Peer::Host(host()), tier: Tier::Hourly, span: span(),
        }),
    "telemetry-query": CallRequest::Telemetry(TelemetryRequest::Query(_)) =>
        CallRequest::Telemetry(TelemetryRequest::Query(vec![1, 2])),
    "telemetry-exported": CallRequest::Telemetry(TelemetryRequest::Exported(_)) =>
        CallRequest::Telemetry(TelemetryRequest::Exported(vec![1, 2])),
    "console-tail": CallRequest::ConsoleTail { vm: _, bytes_max: _ } =>
        CallRequest::ConsoleTail { vm: vm(), bytes_max: 65_536 },
    "install-snapshot": CallRequest::InstallSnapshot { message: _, state_len: _, digest: _, from: _ } =>
        CallRequest::InstallSnapshot {
            message: Box::new(raft_message(RaftMessageKind::Snapshot)),
            state_len: 1 << 20,
            digest: digest(),
            from: 1 << 10,
        },
    "delta-blob": CallRequest::DeltaBlob { digest: _, signature: _ } =>
        CallRequest::DeltaBlob { digest: digest(), signature: vec![1, 0, 2] },
    "transfer-leadership": CallRequest::TransferLeadership { to: _ } =>
        CallRequest::TransferLeadership { to: Some(MemberId(2)) },
    "prepare-migration": CallRequest::PrepareMigration { vm: _, attempt: _, socket_dir_id: _ } =>
        CallRequest::PrepareMigration { vm: vm(), attempt: 3, socket_dir_id: 0xF0 },
    "migration-socket": CallRequest::MigrationSocket { vm: _, attempt: _, socket: _ } =>
        CallRequest::MigrationSocket { vm: vm(), attempt: 3, socket: MigrationSocket::Memory },
    "confirm-migration": CallRequest::ConfirmMigration { vm: _, attempt: _ } =>
        CallRequest::ConfirmMigration { vm: vm(), attempt: 3 },
    "snapshot-data": CallRequest::SnapshotData { vm: _, attempt: _ } =>
        CallRequest::SnapshotData { vm: vm(), attempt: 3 },
    "console-history": CallRequest::ConsoleHistory { vm: _, attempt: _ } =>
        CallRequest::ConsoleHistory { vm: vm(), attempt: 3 },
    "migration": CallRequest::Migration { vm: _ } => CallRequest::Migration { vm: vm() },
    "host-state": CallRequest::HostState => CallRequest::HostState,
    "snapshots": CallRequest::Snapshots { vm: _ } => CallRequest::Snapshots { vm: vm() },
    "console": CallRequest::Console { vm: _, port: _ } =>
        CallRequest::Console { vm: vm(), port: ConsoleKind::Vnc },
    "volume": CallRequest::Volume(_) => CallRequest::Volume(VolumeRequest::Create(volume())),
    "migration-cache": CallRequest::MigrationCache { vm: _, attempt: _ } =>
        CallRequest::MigrationCache { vm: vm(), attempt: 3 },
    "deduplicated-socket": CallRequest::DeduplicatedSocket { vm: _, attempt: _, socket: _ } =>
        CallRequest::DeduplicatedSocket { vm: vm(), attempt: 3, socket: MigrationSocket::Disks },
    "existing-vms": CallRequest::ExistingVms { vms: _ } => CallRequest::ExistingVms { vms: vec![vm()] },
    "screenshot": CallRequest::Screenshot { vm: _ } => CallRequest::Screenshot { vm: vm() },
    "domains": CallRequest::Domains { known: _ } => CallRequest::Domains { known: vec![vm()] },
    "adopt": CallRequest::Adopt { vm: _, name: _ } =>
        CallRequest::Adopt { vm: vm(), name: "old-one".parse().unwrap() },
    "trust": CallRequest::Trust { install: _ } => CallRequest::Trust { install: Some(TrustBundle::first(vec![3, 4])) },
    "schedule-runs": CallRequest::ScheduleRuns(_) => CallRequest::ScheduleRuns(Vec::new()),
    "upgrade": CallRequest::Upgrade(_) => CallRequest::Upgrade(Box::new(NodeRequest {
        upgrade: novacron_protocol::ObjectId::from_uuid(uuid::Uuid::from_u128(7)),
        action: NodeAction::Install { timeout_s: 60 },
    })),
    "inject-fault": CallRequest::InjectFault(_) => CallRequest::InjectFault(NodeFault::Packets(PacketFault {
        drill: "00000001-0000-7000-8000-000000000000".parse().unwrap(),
        duration: Millis(20_000),
        loss_percent: 5,
        delay: Millis(200),
        exempt: vec![([192, 0, 2, 1], 7412).into()],
    })),
    "state-digests": CallRequest::StateDigests => CallRequest::StateDigests,
    "evacuate": CallRequest::Evacuate { vm: _ } => CallRequest::Evacuate { vm: vm() },
    "federation": CallRequest::Federation(_) => federation_request(FederationRequest::Ping),
    "audit-progress": CallRequest::AuditProgress => CallRequest::AuditProgress,
    "audit-block": CallRequest::AuditBlock { number: _ } => CallRequest::AuditBlock { number: 3 },
    "backup-files": CallRequest::BackupFiles(_) => CallRequest::BackupFiles(Box::new(BackupFileRequest {
        repository: RepositoryAccess {
            id: values::backup_report().request.manifest,
            name: "default".parse().unwrap(),
            location: RepositoryLocation::Directory { path: "/srv/backups".to_owned() },
            secrets: Default::default(),
            sealed: None,
            is_in_site: false,
            via_member: true,
            keys: Default::default(),
            scope: KeyScope::ControlPlane,
        },
        digest: Some(Digest([3; 32])),
        manifest: values::backup_report().request.manifest,
        disk: "root".parse().unwrap(),
        query: FileQuery { path: "part1/etc".to_owned(), action: FileAction::List { offset: 200 } },
    })),
    "record-backup": CallRequest::RecordBackup(_) =>
        CallRequest::RecordBackup(Box::new(values::backup_report())),
    "backup-progress": CallRequest::BackupProgress { manifest: _ } =>
        CallRequest::BackupProgress { manifest: values::backup_report().request.manifest },
    "repository-object": CallRequest::RepositoryObject(_) => CallRequest::RepositoryObject(Box::new(ObjectRequest {
        repository: values::backup_report().request.repository,
        scope: KeyScope::ControlPlane,
        token: DerivedKey(Digest([4; 32])),
        key: "backups/a".to_owned(),
        action: ObjectAction::Delete,
    })),
    "storage-keys": CallRequest::StorageKeys => CallRequest::StorageKeys,
    "unlock-key": CallRequest::UnlockKey => CallRequest::UnlockKey,
    "relay": CallRequest::Relay { .. } => CallRequest::Relay { to: host() },
    "share-uplink": CallRequest::ShareUplink { .. } =>
        CallRequest::ShareUplink { site: "shop".to_owned(), class: TransferClass::Replica, vm: vm() },
    "site-queue": CallRequest::SiteQueue { .. } => CallRequest::SiteQueue { site: "shop".to_owned() },
    "drives": CallRequest::Drives => CallRequest::Drives,
    "system-updates": CallRequest::SystemUpdates => CallRequest::SystemUpdates,
    "waiting-machines": CallRequest::WaitingMachines => CallRequest::WaitingMachines,
    "source-vms": CallRequest::SourceVms(_) => CallRequest::SourceVms(Box::new(SourceQuery {
        access: SourceAccess { name: "old".parse().unwrap(), spec: Default::default(), secret: None, sealed: None },
        wanted: vec!["db".to_owned()],
        offset: 25,
    })),
    "journal": CallRequest::Journal(_) => CallRequest::Journal(Box::new(novacron_protocol::wire::journal::JournalQuery {
        unit: Some("ssh".to_owned()),
        priority: 4,
        boot: Some(1),
        after: None,
        lines: 100,
    })),
    "format-drives": CallRequest::FormatDrives(_) =>
        CallRequest::FormatDrives(Box::new(novacron_protocol::storage::drive::FormatDrives {
            drives: vec!["sdb".to_owned()],
            erase: vec!["S123".to_owned()],
            ..novacron_protocol::storage::drive::FormatDrives::new("fast".parse().unwrap())
        })),
    "connect-replica": CallRequest::ConnectReplica(_) => CallRequest::ConnectReplica(values::replica_connection().into()),
    "share-replica": CallRequest::ShareReplica { .. } => CallRequest::ShareReplica { vm: vm(), attempt: 3 },
    "grow-disks": CallRequest::GrowDisks { .. } =>
        CallRequest::GrowDisks { vm: vm(), attempt: 3, sizes: vec![(None, ByteCount::mib(4))] },
    "relayed": CallRequest::Relayed => CallRequest::Relayed,
    "forward": CallRequest::Forward { .. } => CallRequest::Forward { host: host(), request: vec![1] },
    "repository-key": CallRequest::RepositoryKey { .. } =>
        CallRequest::RepositoryKey { repository: values::backup_report().request.repository, scope: KeyScope::Unscoped },
    "shut-down-host": CallRequest::ShutDownHost => CallRequest::ShutDownHost,
    "power": CallRequest::Power { .. } => CallRequest::Power {
        bmc: Box::new(BmcAccess {
            settings: serde_json::from_str(r#"{"protocol": "ipmi", "address": "192.0.2.21:623", "user": "admin"}"#).unwrap(),
            password: BmcPassword("sample".to_owned()),
        }),
        action: Some(PowerAction::Cycle),
    },
    "copy-progress": CallRequest::CopyProgress(_) =>
        CallRequest::CopyProgress(novacron_protocol::ObjectId::from_uuid(vm().as_uuid())),
    "maintenance": CallRequest::Maintenance(_) =>
        CallRequest::Maintenance(Box::new(StepRequest { id: novacron_protocol::ObjectId::from_uuid(host().as_uuid()), start: None })),
    "site-peers": CallRequest::SitePeers { image: _ } => CallRequest::SitePeers { image: ImageId(Digest([1; 32])) },
    "image-chunk": CallRequest::ImageChunk { file: _, index: _, ticket: _ } =>
        CallRequest::ImageChunk { file: Digest([1; 32]), index: 2, ticket: 3 },
    "export": CallRequest::Export { vm: _, only: _ } => CallRequest::Export { vm: vm(), only: Some(ExportFile::RootDisk) },
    "guest-access": CallRequest::GuestAccess { vm: _, request: _ } =>
        CallRequest::GuestAccess { vm: vm(), request: GuestRequest::Poll { pid: 7 } },
    "guest": CallRequest::Guest { vm: _ } => CallRequest::Guest { vm: vm() },
    "nvram": CallRequest::Nvram { vm: _, attempt: _ } => CallRequest::Nvram { vm: vm(), attempt: 3 },
    "auto-converge-allowed": CallRequest::AutoConvergeAllowed { vm: _ } => CallRequest::AutoConvergeAllowed { vm: vm() },
    "probe-migration": CallRequest::ProbeMigration { vm: _, to: _ } =>
        CallRequest::ProbeMigration { vm: vm(), to: migration_target() },
    "bandwidth-probe": CallRequest::BandwidthProbe => CallRequest::BandwidthProbe,
    "await-transfer": CallRequest::AwaitTransfer { vm: _, attempt: _ } => CallRequest::AwaitTransfer { vm: vm(), attempt: 3 },
    "keys": CallRequest::Keys => CallRequest::Keys,
    "store-root-keys": CallRequest::StoreRootKeys(_) => CallRequest::StoreRootKeys(vec![SymmetricKey([7; 32])]),
    "snapshot-offset": CallRequest::SnapshotOffset { digest: _ } => CallRequest::SnapshotOffset { digest: digest() },
    "memory-consumed": CallRequest::MemoryConsumed { vm: _, attempt: _ } => CallRequest::MemoryConsumed { vm: vm(), attempt: 3 },
    "replica": CallRequest::Replica { vm: _, current: _ } => CallRequest::Replica { vm: vm(), current: Default::default() },
    "replica-base": CallRequest::ReplicaBase { vm: _, file: _, is_patch: _, len: _ } =>
        CallRequest::ReplicaBase { vm: vm(), file: replica_file(), is_patch: true, len: ByteCount::gib(1) },
    "replica-file": CallRequest::ReplicaFile { vm: _, file: _, is_patch: _, len: _, digest: _ } =>
        CallRequest::ReplicaFile {
            vm: vm(),
            file: replica_file(),
            is_patch: true,
            len: ByteCount::gib(1),
            digest: digest(),
        },
    "commit-replica": CallRequest::CommitReplica { vm: _, at: _, files: _, version: _, disk_ids: _, disks: _ } => CallRequest::CommitReplica {
        vm: vm(),
        at: Timestamp(1_700_000_000_000),
        files: vec![replica_file()],
        disk_ids: Default::default(),
        disks: Default::default(),
        version: novacron_protocol::storage::replica::ReplicaVersion {
            point: novacron_protocol::ObjectId::from_uuid(vm().as_uuid()),
            parent: None,
        },
    },
    "multifd-consumed": CallRequest::MultifdConsumed { vm: _, attempt: _, number: _ } =>
        CallRequest::MultifdConsumed { vm: vm(), attempt: 3, number: 2 },
    "cache-extension": CallRequest::CacheExtension { vm: _, attempt: _ } =>
        CallRequest::CacheExtension { vm: vm(), attempt: 3 },
});

samples!(volume_request: VolumeRequest {
    "create": VolumeRequest::Create(_) => VolumeRequest::Create(volume()),
    "move": VolumeRequest::Move { .. } =>
        VolumeRequest::Move { id: volume().id, from: volume().pool, to: None, is_cancelled: false },
    "grow": VolumeRequest::Grow { id: _, size: _ } =>
        VolumeRequest::Grow { id: volume().id, size: ByteCount::gib(2) },
    "delete": VolumeRequest::Delete { id: _ } => VolumeRequest::Delete { id: volume().id },
    "trash": VolumeRequest::Trash { id: _ } => VolumeRequest::Trash { id: volume().id },
    "restore": VolumeRequest::Restore(_) => VolumeRequest::Restore(volume()),
});

samples!(disk_retention: DiskRetention {
    "detached-only": DiskRetention::DetachedOnly => DiskRetention::DetachedOnly,
    "volumes": DiskRetention::Volumes => DiskRetention::Volumes,
    "all": DiskRetention::All => DiskRetention::All,
});

samples!(migration_socket: MigrationSocket {
    "control": MigrationSocket::Control => MigrationSocket::Control,
    "memory": MigrationSocket::Memory => MigrationSocket::Memory,
    "disks": MigrationSocket::Disks => MigrationSocket::Disks,
    "multifd": MigrationSocket::Multifd(_) => MigrationSocket::Multifd(2),
});

samples!(destination_status: DestinationStatus {
    "ready": DestinationStatus::Ready => DestinationStatus::Ready,
    "preparing": DestinationStatus::Preparing => DestinationStatus::Preparing,
});

samples!(response: CallResponse {
    "certificate": CallResponse::Certificate { certificate: _ } =>
        CallResponse::Certificate { certificate: vec![0x30, 0x82] },
    "blob": CallResponse::Blob { stored_len: _ } => CallResponse::Blob { stored_len: 300 },
    "proposed": CallResponse::Proposed(_) => CallResponse::Proposed(vec![
        ProposalResult::Applied { index: LogIndex(42), outcome: vec![0] },
        ProposalResult::Rejected(CallRejection::Busy),
    ]),
    "telemetry-push": CallResponse::Telemetry(TelemetryResponse::Push { now: _, have: _ }) =>
        CallResponse::Telemetry(TelemetryResponse::Push { now: Timestamp(9), have: span().into() }),
    "telemetry-status": CallResponse::Telemetry(TelemetryResponse::Status { ready: _, now: _ }) =>
        CallResponse::Telemetry(TelemetryResponse::Status { ready: true, now: Timestamp(9) }),
    "telemetry-body": CallResponse::Telemetry(TelemetryResponse::Body) =>
        CallResponse::Telemetry(TelemetryResponse::Body),
    "console": CallResponse::Console(_) => CallResponse::Console(b"login: ".to_vec()),
    "done": CallResponse::Done => CallResponse::Done,
    "rejected": CallResponse::Rejected(_) =>
        CallResponse::Rejected(CallRejection::NotFound("vm".to_owned())),
    "delta-blob": CallResponse::DeltaBlob { delta_len: _ } => CallResponse::DeltaBlob { delta_len: 300 },
    "repository-object": CallResponse::RepositoryObject(_) => CallResponse::RepositoryObject(Ok(7)),
    "repository-key": CallResponse::RepositoryKey(_) => CallResponse::RepositoryKey(DerivedKey(Digest([4; 32]))),
    "destination-status": CallResponse::DestinationStatus(_) => CallResponse::DestinationStatus(DestinationStatus::Preparing),
    "migration": CallResponse::Migration(_) => CallResponse::Migration(Some(MigrationProgress {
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
    "host-state": CallResponse::HostState(_) => CallResponse::HostState(Box::new(HostState {
        inventory: inventory(),
        desired: desired_set(),
        states: vec![VmState::Running],
    })),
    "snapshots": CallResponse::Snapshots(_) => CallResponse::Snapshots(vec![VmSnapshot {
        name: "before".to_owned(),
        taken_at: Timestamp(1_700_000_000_000),
        state: "running".to_owned(),
    }]),
    "delta-signature": CallResponse::DeltaSignature { signature_len: _ } => CallResponse::DeltaSignature { signature_len: 300 },
    "existing-vms": CallResponse::ExistingVms(_) => CallResponse::ExistingVms(vec![vm()]),
    "screenshot": CallResponse::Screenshot => CallResponse::Screenshot,
    "domains": CallResponse::Domains(_) => CallResponse::Domains(vec![UnmanagedDomain {
        id: vm(),
        name: "Old One".to_owned(),
        state: VmState::Running,
        cpus: VcpuCount(2),
        memory: ByteCount::gib(1),
        disks: vec![UnmanagedDisk { device: "vda".to_owned(), file: "/srv/old.qcow2".to_owned(), format: "qcow2".to_owned() }],
        nvram: None,
        dropped: vec!["hostdev".to_owned()],
        adoption: Err(vec!["no disk to boot from".to_owned()]),
    }]),
    "keys": CallResponse::Keys(_) => CallResponse::Keys(vec![SymmetricKey([7; 32])]),
    "trust": CallResponse::Trust(_) => CallResponse::Trust(TrustBundle::first(vec![3, 4]).target_status()),
    "upgrade": CallResponse::Upgrade(_) => CallResponse::Upgrade(Box::new(NodeReport {
        version: "0.2.0".to_owned(),
        architecture: "x86_64".to_owned(),
        process: 1,
        check: Ok(2),
        requests: 3,
        errors: 4,
        update: Ok(UpdateStatus { phase: UpdatePhase::Refused, reason: "unsigned".to_owned() }),
    })),
    "federation": CallResponse::Federation(_) => CallResponse::Federation(Box::new(FederationResponse::Done)),
    "state-digests": CallResponse::StateDigests(_) => CallResponse::StateDigests(vec![(LogIndex(7), Digest([1; 32]))]),
    "audit-progress": CallResponse::AuditProgress { through: _ } => CallResponse::AuditProgress { through: 128 },
    "audit-block": CallResponse::AuditBlock(_) => CallResponse::AuditBlock(vec![1, 2, 3]),
    "backup-files": CallResponse::BackupFiles(_) =>
        CallResponse::BackupFiles(FileReply::File { size_bytes: 7 }),
    "backup-progress": CallResponse::BackupProgress(_) =>
        CallResponse::BackupProgress(Some(BackupProgress { percent: 5, ..Default::default() })),
    "power": CallResponse::Power(_) => CallResponse::Power(HostPower::Off),
    "copy-progress": CallResponse::CopyProgress(_) =>
        CallResponse::CopyProgress(Some(CopyProgress { percent: 5, elapsed: novacron_protocol::Millis(9) })),
    "maintenance": CallResponse::Maintenance(_) => CallResponse::Maintenance(StepStatus::Done(Box::default())),
    "site-peers": CallResponse::SitePeers(_) => CallResponse::SitePeers(vec![(host(), address("192.0.2.7:7412"))]),
    "guest-access": CallResponse::GuestAccess(_) => CallResponse::GuestAccess(GuestResponse::Written),
    "guest": CallResponse::Guest(_) => CallResponse::Guest(GuestIdentity {
        hostname: Some("web".to_owned()),
        os: None,
        addresses: vec![[192, 0, 2, 1].into()],
    }),
    "site-queue": CallResponse::SiteQueue(_) => CallResponse::SiteQueue(Default::default()),
    "replica-ports": CallResponse::ReplicaPorts(_) => CallResponse::ReplicaPorts(vec![21_001]),
    "drives": CallResponse::Drives(_) => CallResponse::Drives(Box::default()),
    "journal": CallResponse::Journal(_) => CallResponse::Journal(Box::default()),
    "system-updates": CallResponse::SystemUpdates(_) => CallResponse::SystemUpdates(Box::default()),
    "waiting-machines": CallResponse::WaitingMachines(_) => CallResponse::WaitingMachines(Vec::new()),
    "source-vms": CallResponse::SourceVms(_) => CallResponse::SourceVms(Box::new(SourcePage { vms: Vec::new(), total: 3 })),
    "not-connected": CallResponse::NotConnected => CallResponse::NotConnected,
    "in-progress": CallResponse::InProgress => CallResponse::InProgress,
    "auto-converge-allowed": CallResponse::AutoConvergeAllowed(_) => CallResponse::AutoConvergeAllowed(true),
    "snapshot-offset": CallResponse::SnapshotOffset { len: _ } => CallResponse::SnapshotOffset { len: 1 << 10 },
    "replica": CallResponse::Replica { age: _, point: _, disk_ids: _ } =>
        CallResponse::Replica { age: Some(Millis(60_000)), point: None, disk_ids: Default::default() },
});

samples!(call_rejection: CallRejection {
    "not-leader": CallRejection::NotLeader { leader: _ } =>
        CallRejection::NotLeader { leader: Some(MemberId(2)) },
    "not-found": CallRejection::NotFound(_) => CallRejection::NotFound("blob".to_owned()),
    "forbidden": CallRejection::Forbidden(_) => CallRejection::Forbidden("hosts only".to_owned()),
    "unavailable": CallRejection::Unavailable(_) => CallRejection::Unavailable("busy".to_owned()),
    "rejected": CallRejection::Rejected(_) => CallRejection::Rejected("too long".to_owned()),
    "busy": CallRejection::Busy => CallRejection::Busy,
});

samples!(from_member: FromMember {
    "raft": FromMember::Raft(_) => FromMember::Raft(raft_message(RaftMessageKind::Append)),
});

samples!(raft_kind: RaftMessageKind {
    "hup": RaftMessageKind::Hup => RaftMessageKind::Hup,
    "beat": RaftMessageKind::Beat => RaftMessageKind::Beat,
    "propose": RaftMessageKind::Propose => RaftMessageKind::Propose,
    "append": RaftMessageKind::Append => RaftMessageKind::Append,
    "append-response": RaftMessageKind::AppendResponse => RaftMessageKind::AppendResponse,
    "request-vote": RaftMessageKind::RequestVote => RaftMessageKind::RequestVote,
    "request-vote-response": RaftMessageKind::RequestVoteResponse => RaftMessageKind::RequestVoteResponse,
    "snapshot": RaftMessageKind::Snapshot => RaftMessageKind::Snapshot,
    "heartbeat": RaftMessageKind::Heartbeat => RaftMessageKind::Heartbeat,
    "heartbeat-response": RaftMessageKind::HeartbeatResponse => RaftMessageKind::HeartbeatResponse,
    "unreachable": RaftMessageKind::Unreachable => RaftMessageKind::Unreachable,
    "snap-status": RaftMessageKind::SnapStatus => RaftMessageKind::SnapStatus,
    "check-quorum": RaftMessageKind::CheckQuorum => RaftMessageKind::CheckQuorum,
    "transfer-leader": RaftMessageKind::TransferLeader => RaftMessageKind::TransferLeader,
    "timeout-now": RaftMessageKind::TimeoutNow => RaftMessageKind::TimeoutNow,
    "read-index": RaftMessageKind::ReadIndex => RaftMessageKind::ReadIndex,
    "read-index-response": RaftMessageKind::ReadIndexResponse => RaftMessageKind::ReadIndexResponse,
    "request-pre-vote": RaftMessageKind::RequestPreVote => RaftMessageKind::RequestPreVote,
    "request-pre-vote-response": RaftMessageKind::RequestPreVoteResponse => RaftMessageKind::RequestPreVoteResponse,
});

samples!(entry_kind: EntryKind {
    "normal": EntryKind::Normal => EntryKind::Normal,
    "conf-change": EntryKind::ConfChange => EntryKind::ConfChange,
    "conf-change-v2": EntryKind::ConfChangeV2 => EntryKind::ConfChangeV2,
});

samples!(raft: RaftMessage {
    "message": RaftMessage {
        kind: _, to: _, from: _, term: _, log_term: _, index: _, entries: _, commit: _,
        commit_term: _, snapshot: _, request_snapshot: _, reject: _, reject_hint: _, context: _,
        priority: _,
    } => raft_message(RaftMessageKind::Append),
});

samples!(telemetry: SeriesKey {
    "series": SeriesKey { metric: _, vm: _ } => SeriesKey {
        metric: Metric::new("reads_total", &[("device", "vda")], MetricKind::Counter, 3).unwrap(),
        vm: Some(vm()),
    },
});

samples!(join_token: JoinToken {
    "host": JoinToken {
        cluster: _, role: JoinRole::Host, id: _, secret: _, ca_fingerprint: _, members: _
    } => token_of(JoinRole::Host),
    "member": JoinToken { role: JoinRole::Member, .. } => token_of(JoinRole::Member),
});

samples!(manifest: ImageManifest {
    "kernel-and-initrd": ImageManifest { project: _, files: _, cmdline: _ } => ImageManifest {
        project: None,
        files: vec![file_of(FileRole::Kernel, 0, 3), file_of(FileRole::Initrd, 0, 5)],
        cmdline: "console=ttyS0".to_owned(),
    },
});
