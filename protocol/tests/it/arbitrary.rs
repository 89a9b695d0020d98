//! proptest strategies that generate arbitrary protocol messages.

use std::net::{IpAddr, SocketAddr};

use novacron_protocol::host::{HostCapacity, HostInventory, HostSummary, HypervisorHealth};
use novacron_protocol::identity::pki::TrustBundle;
use novacron_protocol::identity::secret::Secret;
use novacron_protocol::network::mac::MacAddress;
use novacron_protocol::storage::image::{FileRole, ImageBoot, ImageChunk, ImageFile};
use novacron_protocol::storage::missing::DiskIds;
use novacron_protocol::storage::pool::DiskCache;
use novacron_protocol::storage::replica::{DesiredReplica, Replication};
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::version::{Version, VersionRange};
use novacron_protocol::vm::{
    CdDrive, CloudInit, DataDisk, DiskBus, DiskOptions, Nic, NicModel, OneShotAction, OneShotKind,
    StopMode, TargetState, VmSpec, VmState,
};
use novacron_protocol::wire::agent::{FromAgent, Heartbeat, HostReport, ToAgent};
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse, ProposalResult};
use novacron_protocol::wire::desired::{DesiredSet, DesiredVm, ObservedVm};
use novacron_protocol::wire::hello::{Hello, HelloRejection, HelloResponse};
use novacron_protocol::wire::join::{
    HostWelcome, JoinRejection, JoinRequest, JoinResponse, MemberAddress, MemberAddresses,
};
use novacron_protocol::wire::join_token::{JoinRole, JoinToken};
use novacron_protocol::wire::raft::{
    EntryKind, RaftConfiguration, RaftEntry, RaftMessage, SnapshotMeta,
};
use novacron_protocol::wire::signed::SignedDesiredSet;
use novacron_protocol::wire::telemetry::{Coverage, TelemetryRequest, TelemetryResponse, TimeSpan};
use novacron_protocol::{
    Bitrate, ByteCount, ClusterId, DialAddress, Digest, Generation, HostId, ImageId, Labels,
    LocalName, LogIndex, MemberId, Millis, Name, Term, Timestamp, TokenId, VcpuCount, VmId,
    VolumeId,
};
use proptest::collection::{btree_map, vec};
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;
use uuid::Uuid;

use crate::samples;

fn id<T: std::fmt::Debug>(make: fn(Uuid) -> T) -> impl Strategy<Value = T> {
    any::<u128>().prop_map(move |bits| make(Uuid::from_u128(bits)))
}

fn number<T: std::fmt::Debug>(make: fn(u64) -> T) -> impl Strategy<Value = T> {
    // Mix small numbers, the size boundaries of bincode's varints, and arbitrary numbers.
    let edges = select(vec![0, 250, 251, 0xFFFF, 0x1_0000, 0xFFFF_FFFF, 0x1_0000_0000, u64::MAX]);
    prop_oneof![0_u64..300, edges, any::<u64>()].prop_map(make)
}

fn one_of<T: Clone + std::fmt::Debug + 'static>(
    samples: samples::Samples<T>,
) -> impl Strategy<Value = T> {
    select(samples.into_iter().map(|(_, value)| value).collect::<Vec<_>>())
}

fn bytes() -> impl Strategy<Value = Vec<u8>> {
    vec(any::<u8>(), 0..64)
}

fn text() -> impl Strategy<Value = String> {
    "\\PC{0,24}"
}

fn digest() -> impl Strategy<Value = Digest> {
    any::<[u8; 32]>().prop_map(Digest)
}

fn name() -> impl Strategy<Value = Name> {
    "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?".prop_map(|text| text.parse().unwrap())
}

fn labels() -> impl Strategy<Value = Labels> {
    btree_map("[a-zA-Z0-9_./-]{1,63}", "[a-zA-Z0-9_./:-]{0,63}", 0..5)
        .prop_map(|pairs| Labels::parse(pairs).unwrap())
}

fn address() -> impl Strategy<Value = SocketAddr> {
    any::<(IpAddr, u16)>().prop_map(SocketAddr::from)
}

fn dial_address() -> impl Strategy<Value = DialAddress> {
    let named = name().prop_map(|name| format!("{name}.test:7410").parse::<DialAddress>().unwrap());
    prop_oneof![address().prop_map(DialAddress::from), named]
}

fn member_addresses() -> impl Strategy<Value = MemberAddresses> {
    (dial_address(), dial_address()).prop_map(|(cluster, api)| MemberAddresses { cluster, api })
}

fn members() -> impl Strategy<Value = Vec<MemberAddress>> {
    let member = (number(MemberId), dial_address());
    vec(member.prop_map(|(id, cluster)| MemberAddress { id, cluster }), 0..5)
}

fn role() -> impl Strategy<Value = JoinRole> {
    select(vec![JoinRole::Host, JoinRole::Member])
}

fn versions() -> impl Strategy<Value = VersionRange> {
    any::<(u16, u16)>().prop_map(|(o, n)| VersionRange { oldest: Version(o), newest: Version(n) })
}

pub(crate) fn hello() -> impl Strategy<Value = Hello> {
    (versions(), id(ClusterId::from_uuid), text()).prop_map(|(versions, cluster, software)| Hello {
        versions,
        cluster,
        software,
    })
}

pub(crate) fn hello_response() -> impl Strategy<Value = HelloResponse> {
    prop_oneof![
        (any::<u16>(), text()).prop_map(|(version, software)| HelloResponse::Welcome {
            version: Version(version),
            software
        }),
        versions().prop_map(|range| HelloResponse::Rejected(HelloRejection::Version(range))),
        id(ClusterId::from_uuid)
            .prop_map(|c| HelloResponse::Rejected(HelloRejection::WrongCluster(c))),
    ]
}

pub(crate) fn join_request() -> impl Strategy<Value = JoinRequest> {
    let secret = any::<[u8; 32]>().prop_map(Secret);
    let fields = (id(TokenId::from_uuid), secret, role(), bytes(), name());
    (fields, option::of(member_addresses())).prop_map(
        |((token, secret, role, csr, name), member)| JoinRequest {
            token,
            secret,
            role,
            csr,
            name,
            member,
        },
    )
}

pub(crate) fn join_response() -> impl Strategy<Value = JoinResponse> {
    let ids = (id(ClusterId::from_uuid), id(HostId::from_uuid));
    let welcome = (ids, bytes(), bytes(), members()).prop_map(
        |((cluster, host), certificate, ca, members)| {
            let trust = TrustBundle::first(ca);
            JoinResponse::Host(HostWelcome { cluster, host, certificate, trust, members })
        },
    );
    let rejected = text().prop_map(|why| JoinResponse::Rejected(JoinRejection::Rejected(why)));
    prop_oneof![welcome, rejected, one_of(samples::join_response())]
}

pub(crate) fn join_token() -> impl Strategy<Value = JoinToken> {
    let ids = (id(ClusterId::from_uuid), id(TokenId::from_uuid));
    let secrets = any::<([u8; 32], [u8; 32])>();
    (ids, role(), secrets, vec(dial_address(), 1..=7)).prop_map(
        |((cluster, id), role, (secret, ca_fingerprint), members)| JoinToken {
            cluster,
            role,
            id,
            secret: Secret(secret),
            ca_fingerprint,
            members,
        },
    )
}

fn capacity() -> impl Strategy<Value = HostCapacity> {
    (any::<u32>(), number(ByteCount), number(ByteCount))
        .prop_map(|(cpus, memory, disk)| HostCapacity { cpus: VcpuCount(cpus), memory, disk })
}

fn volume() -> impl Strategy<Value = Volume> {
    (id(VolumeId::from_uuid), name(), number(ByteCount), option::of(name()), option::of(name()))
        .prop_map(|(id, name, size, pool, project)| Volume { id, name, size, pool, project })
}

fn inventory() -> impl Strategy<Value = HostInventory> {
    let volumes = vec(volume(), 0..3);
    (name(), text(), text(), capacity(), labels(), option::of(address()), volumes).prop_map(
        |(name, agent_version, hypervisor, capacity, labels, address, volumes)| HostInventory {
            agent_version,
            hypervisor,
            labels,
            address,
            volumes,
            ..HostInventory::new(name, capacity)
        },
    )
}

fn heartbeat() -> impl Strategy<Value = Heartbeat> {
    let summary = (any::<u16>(), number(ByteCount), number(ByteCount), any::<u32>()).prop_map(
        |(cpu_busy_permille, memory_used, disk_used, vms_running)| HostSummary {
            cpu_busy_permille,
            memory_used,
            disk_used,
            vms_running,
        },
    );
    let health = select(vec![HypervisorHealth::Ready, HypervisorHealth::Unreachable]);
    (number(Millis), number(Generation), health, summary).prop_map(
        |(sent, generation, hypervisor, summary)| Heartbeat {
            sent,
            generation,
            hypervisor,
            summary,
        },
    )
}

fn observed() -> impl Strategy<Value = ObservedVm> {
    let state = one_of(samples::vm_state());
    let outcome = option::of(one_of(samples::outcome()));
    let revisions = (number(Generation), number(Generation));
    let counts = (any::<u32>(), any::<u32>());
    let outcomes = (outcome, any::<bool>());
    (id(VmId::from_uuid), revisions, state, counts, (text(), text()), outcomes).prop_map(
        |(
            id,
            (revision, defined),
            state,
            (restarts, actions),
            (reason, action_failure),
            (outcome, has_snapshots),
        ): (_, _, VmState, _, _, _)| ObservedVm {
            id,
            revision,
            state,
            restarts,
            reason,
            migration_outcome: outcome,
            actions,
            action_failure,
            defined,
            has_snapshots,
            snapshots: u32::from(has_snapshots),
            forced_off: !has_snapshots,
            missing_disks: Vec::new(),
            disk_move: None,
            health: None,
            next_image: None,
            rebuild: None,
            import: None,
            restore: None,
            addresses: vec![actions.to_be_bytes().into()],
        },
    )
}

pub(crate) fn from_agent() -> impl Strategy<Value = FromAgent> {
    prop_oneof![
        heartbeat().prop_map(FromAgent::Heartbeat),
        inventory().prop_map(Box::new).prop_map(FromAgent::Inventory),
        (number(Generation), vec(observed(), 0..5)).prop_map(
            |(generation, vms)| FromAgent::Report(HostReport {
                generation,
                vms,
                overrides: Vec::new(),
                site: Default::default()
            })
        ),
        option::of(any::<u64>().prop_map(Bitrate)).prop_map(FromAgent::RateMax),
        one_of(samples::from_agent()),
    ]
}

pub(crate) fn to_agent() -> impl Strategy<Value = ToAgent> {
    prop_oneof![
        (number(Term), option::of(number(MemberId)))
            .prop_map(|(term, leader)| ToAgent::Leadership { term, leader }),
        members().prop_map(ToAgent::Members),
        (desired_set(), vec(any::<u8>(), 0..80)).prop_map(|(set, signature)| ToAgent::Desired(
            SignedDesiredSet { signature, ..SignedDesiredSet::unsigned(&set) }
        )),
        one_of(samples::to_agent()),
    ]
}

fn local_name() -> impl Strategy<Value = LocalName> {
    "[A-Za-z0-9][A-Za-z0-9._-]{0,62}".prop_map(|text| text.parse().unwrap())
}

fn data_disk() -> impl Strategy<Value = DataDisk> {
    let kinds = (one_of(samples::disk_bus()), one_of(samples::disk_cache()));
    let places = (option::of(name()), option::of(id(VolumeId::from_uuid)));
    (name(), number(ByteCount), kinds, places).prop_map(
        |(name, size, (bus, cache), (pool, volume)): (_, _, (DiskBus, DiskCache), _)| DataDisk {
            bus: Some(bus),
            cache,
            pool,
            volume,
            ..DataDisk::new(name, size)
        },
    )
}

fn nic() -> impl Strategy<Value = Nic> {
    let links = (option::of(local_name()), option::of(local_name()));
    let vlan = option::of(any::<u16>());
    (links, vlan, option::of(id(VmId::from_uuid)), one_of(samples::nic_model())).prop_map(
        |((bridge, libvirt_network), vlan, vm, model): (_, _, Option<VmId>, NicModel)| Nic {
            bridge,
            libvirt_network,
            vlan,
            mac: vm.map(|vm| MacAddress::for_nic(vm, 0)),
            model: Some(model),
            ..Nic::default()
        },
    )
}

fn cloud_init() -> impl Strategy<Value = CloudInit> {
    (option::of(name()), vec(text(), 0..3), option::of(text()), option::of(text())).prop_map(
        |(hostname, ssh_keys, user_data, network_config)| CloudInit {
            hostname: hostname.map(|name| name.as_str().parse().unwrap()),
            ssh_keys,
            user_data,
            network_config,
            ..CloudInit::default()
        },
    )
}

/// Generates VM specs, including invalid ones.
fn spec() -> impl Strategy<Value = VmSpec> {
    let some = || option::of(number(ByteCount));
    let sizes = (any::<u32>(), number(ByteCount), some(), some());
    let images = (option::of(digest()), option::of(digest()));
    let machine = (option::of(any::<u32>()), option::of(local_name()), option::of(local_name()));
    let platform = (one_of(samples::firmware()), one_of(samples::display()));
    let devices = (data_disk(), vec(data_disk(), 0..3), vec(nic(), 0..3), cloud_init());
    let every = option::of(number(Millis).prop_map(Replication::Every));
    let on_drift = one_of(samples::vm_spec()).prop_map(|spec| spec.on_drift);
    let policies =
        (any::<u8>(), one_of(samples::on_disconnect()), one_of(samples::ha()), every, on_drift);
    ((sizes, images, machine), (labels(), labels()), platform, devices, policies).prop_map(
        |(
            (sizes, images, machine),
            (labels, host_labels),
            (firmware, display),
            devices,
            policies,
        )| {
            let (root, disks, networks, cloud_init) = devices;
            VmSpec {
                disk: sizes.2,
                labels,
                host_labels,
                cpus_max: machine.0.map(VcpuCount),
                memory_max: sizes.3,
                memory_hotplug_max: sizes.3,
                cpu_model: machine.1,
                machine: machine.2,
                firmware,
                display: Some(display),
                root: DiskOptions {
                    bus: root.bus,
                    cache: root.cache,
                    pool: root.pool,
                    ..DiskOptions::default()
                },
                disks,
                networks,
                cloud_init,
                cdroms: vec![CdDrive { image: images.1.map(ImageId), slot: None }],
                priority: policies.0,
                on_disconnect: policies.1,
                on_drift: policies.4,
                ha: policies.2,
                replicate: policies.3,
                ..VmSpec::new(VcpuCount(sizes.0), sizes.1, images.0.map(ImageId))
            }
        },
    )
}

fn boot() -> impl Strategy<Value = ImageBoot> {
    let role = one_of(samples::file_role());
    let file = (role, digest(), number(ByteCount), number(ByteCount)).prop_map(
        |(role, digest, size, virtual_size): (FileRole, _, _, _)| ImageFile {
            role,
            digest,
            size,
            virtual_size,
        },
    );
    (digest().prop_map(ImageId), vec(file, 0..3), text())
        .prop_map(|(image, files, cmdline)| ImageBoot { image, files, cmdline })
}

pub(crate) fn desired_set() -> impl Strategy<Value = DesiredSet> {
    let modes = (one_of(samples::target()), one_of(samples::stop_mode()));
    let numbers = (number(Generation), any::<u32>());
    let action = (any::<u32>(), one_of(samples::action()))
        .prop_map(|(number, kind): (_, OneShotKind)| OneShotAction { number, kind });
    let boots = (option::of(boot()), vec(boot(), 0..3), one_of(samples::disk_origin()));
    let events =
        (one_of(samples::migration_role()), option::of(action), one_of(samples::disk_retention()));
    let vm = (id(VmId::from_uuid), name(), modes, numbers, spec(), (boots, events)).prop_map(
        |(
            id,
            name,
            (target, stop_mode),
            (revision, restarts),
            spec,
            ((boot, media, origin), (migration_role, action, retention)),
        ): (_, _, (TargetState, StopMode), _, _, _)| DesiredVm {
            trash: None,
            id,
            name,
            project: None,
            domain_name: None,
            dedicated: None,
            preempted: false,
            disks_created: false,
            disk_ids: DiskIds::default(),
            rollbacks: 0,
            epoch: 0,
            disk_move: None,
            next_image: None,
            rebuild: None,
            import: None,
            restore: None,
            pin: Some(samples::pin()),
            revision,
            target,
            stop_mode,
            restarts,
            spec,
            boot,
            media,
            migration_role,
            action,
            origin,
            retention,
            ports: Vec::new(),
            migrates_to_replica: false,
            cluster_move: None,
            claim: None,
            failover: None,
        },
    );
    let replica = (id(VmId::from_uuid), one_of(samples::replication_side()))
        .prop_map(|(vm, side)| DesiredReplica { vm, side });
    (number(Generation), any::<bool>(), vec(vm, 0..3), vec(replica, 0..3)).prop_map(
        |(generation, disarmed, vms, replicas)| DesiredSet {
            generation,
            disarmed,
            vms,
            replicas,
            ..DesiredSet::default()
        },
    )
}

pub(crate) fn request() -> impl Strategy<Value = CallRequest> {
    prop_oneof![
        bytes().prop_map(|csr| CallRequest::RenewCertificate { csr }),
        digest().prop_map(|digest| CallRequest::Blob { digest }),
        (digest(), bytes())
            .prop_map(|(digest, signature)| CallRequest::DeltaBlob { digest, signature }),
        vec(bytes(), 0..4).prop_map(|commands| CallRequest::Propose { commands }),
        option::of(number(MemberId)).prop_map(|to| CallRequest::TransferLeadership { to }),
        bytes().prop_map(|query| CallRequest::Telemetry(TelemetryRequest::Query(query))),
        (id(VmId::from_uuid), any::<u32>())
            .prop_map(|(vm, bytes_max)| CallRequest::ConsoleTail { vm, bytes_max }),
        (message(), any::<u64>(), digest(), any::<u64>()).prop_map(
            |(message, state_len, digest, from)| CallRequest::InstallSnapshot {
                message: Box::new(message),
                state_len,
                digest,
                from
            }
        ),
        digest().prop_map(|digest| CallRequest::SnapshotOffset { digest }),
    ]
}

fn proposed() -> impl Strategy<Value = ProposalResult> {
    prop_oneof![
        (number(LogIndex), bytes())
            .prop_map(|(index, outcome)| ProposalResult::Applied { index, outcome }),
        text().prop_map(|why| ProposalResult::Rejected(CallRejection::Rejected(why))),
    ]
}

pub(crate) fn response() -> impl Strategy<Value = CallResponse> {
    prop_oneof![
        bytes().prop_map(|certificate| CallResponse::Certificate { certificate }),
        any::<u64>().prop_map(|stored_len| CallResponse::Blob { stored_len }),
        any::<u64>().prop_map(|delta_len| CallResponse::DeltaBlob { delta_len }),
        vec(proposed(), 0..4).prop_map(CallResponse::Proposed),
        (number(Timestamp), coverage())
            .prop_map(|(now, have)| CallResponse::Telemetry(TelemetryResponse::Push { now, have })),
        bytes().prop_map(CallResponse::Console),
        text().prop_map(|why| CallResponse::Rejected(CallRejection::Rejected(why))),
        one_of(samples::response()),
    ]
}

fn entry() -> impl Strategy<Value = RaftEntry> {
    let kind = one_of(samples::entry_kind());
    (kind, number(Term), number(LogIndex), bytes(), bytes()).prop_map(
        |(kind, term, index, data, context): (EntryKind, _, _, _, _)| RaftEntry {
            kind,
            term,
            index,
            data,
            context,
        },
    )
}

fn snapshot_meta() -> impl Strategy<Value = SnapshotMeta> {
    let ids = || vec(number(MemberId), 0..7);
    let lists = (ids(), ids(), ids(), ids(), any::<bool>());
    let configuration =
        lists.prop_map(|(voters, learners, voters_outgoing, learners_next, auto_leave)| {
            RaftConfiguration { voters, learners, voters_outgoing, learners_next, auto_leave }
        });
    (number(LogIndex), number(Term), configuration)
        .prop_map(|(index, term, configuration)| SnapshotMeta { index, term, configuration })
}

pub(crate) fn message() -> impl Strategy<Value = RaftMessage> {
    let ends = (one_of(samples::raft_kind()), number(MemberId), number(MemberId));
    let terms = (number(Term), number(Term), number(Term));
    let indexes = (number(LogIndex), number(LogIndex), number(LogIndex), number(LogIndex));
    let rest = (vec(entry(), 0..4), option::of(snapshot_meta()), bytes());
    (ends, terms, indexes, rest, any::<(bool, i64)>()).prop_map(
        |(
            (kind, to, from),
            (term, log_term, commit_term),
            (index, commit, request_snapshot, reject_hint),
            (entries, snapshot, context),
            (reject, priority),
        )| RaftMessage {
            kind,
            to,
            from,
            term,
            log_term,
            index,
            entries,
            commit,
            commit_term,
            snapshot,
            request_snapshot,
            reject,
            reject_hint,
            context,
            priority,
        },
    )
}

pub(crate) fn coverage() -> impl Strategy<Value = Coverage> {
    vec((0..1000_u64, 1..100_u64), 0..6).prop_map(|spans| {
        let mut coverage = Coverage::default();
        for (after, len) in spans {
            coverage.insert(TimeSpan { after: Timestamp(after), through: Timestamp(after + len) });
        }
        coverage
    })
}

/// Generates image chunks of arbitrary length, to build manifests whose chunks may not add up to
/// the file size.
pub(crate) fn chunk() -> impl Strategy<Value = ImageChunk> {
    (digest(), any::<u32>()).prop_map(|(digest, len)| ImageChunk { digest, len })
}
