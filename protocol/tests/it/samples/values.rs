//! Field values that the sample messages share.

use novacron_protocol::backup::catalog::{
    BackupOrigin, BackupOutcome, BackupReport, DesiredBackup,
};
use novacron_protocol::host::{
    HostCapacity, HostCpu, HostInventory, HostNetworks, HostPlatform, PoolCapacity, SecureBootKeys,
};
use novacron_protocol::identity::secret::Secret;
use novacron_protocol::migration::{MigrationRole, MigrationTarget};
use novacron_protocol::scheduling::dedicated::DedicatedInventory;
use novacron_protocol::storage::image::{FileRole, ImageBoot, ImageChunk, ImageFile, ManifestFile};
use novacron_protocol::storage::missing::DiskIds;
use novacron_protocol::storage::pool::DiskCache;
use novacron_protocol::storage::replica::{
    ReplicaConnection, ReplicaDisk, ReplicaFile, ReplicaFileRole, Replication,
};
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::version::{Version, VersionRange};
use novacron_protocol::vm::{
    CdDrive, CloudInit, DataDisk, DiskBus, DiskOptions, DiskOrigin, DiskRetention, DisplayKind,
    Firmware, HaPolicy, HardwareVersion, IoLimits, LocalOverride, Nic, NicModel, OnDisconnect,
    OnDrift, OneShotAction, OneShotKind, PlatformPin, StopMode, TargetState, VmSpec, VmState,
};
use novacron_protocol::wire::desired::{DesiredSet, DesiredVm, ObservedVm};
use novacron_protocol::wire::join::{JoinRequest, MemberAddress, MemberAddresses};
use novacron_protocol::wire::join_token::{JoinRole, JoinToken};
use novacron_protocol::wire::raft::{
    EntryKind, RaftConfiguration, RaftEntry, RaftMessage, RaftMessageKind, SnapshotMeta,
};
use novacron_protocol::wire::telemetry::TimeSpan;
use novacron_protocol::{
    ByteCount, ClusterId, Digest, Generation, HostId, ImageId, Labels, LocalName, LogIndex,
    MemberId, Millis, Name, Term, Timestamp, TokenId, VcpuCount, VmId, VolumeId,
};
use uuid::Uuid;

pub(crate) fn vm() -> VmId {
    VmId::from_uuid(Uuid::from_u128(0xA0))
}

pub(crate) fn versions() -> VersionRange {
    VersionRange { oldest: Version(1), newest: Version(2) }
}

pub(super) fn cluster() -> ClusterId {
    ClusterId::from_uuid(Uuid::from_u128(0xC0))
}

pub(super) fn host() -> HostId {
    HostId::from_uuid(Uuid::from_u128(0xB0))
}

pub(super) fn digest() -> Digest {
    Digest([0xD1; 32])
}

pub(super) fn name(text: &str) -> Name {
    text.parse().unwrap()
}

pub(super) fn address<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

pub(super) fn addresses() -> MemberAddresses {
    MemberAddresses { cluster: address("192.0.2.1:7410"), api: address("[2001:db8::1]:7411") }
}

pub(super) fn members() -> Vec<MemberAddress> {
    vec![
        MemberAddress { id: MemberId(1), cluster: address("192.0.2.1:7410") },
        MemberAddress { id: MemberId(300), cluster: address("cp2.example.org:7410") },
    ]
}

fn labels() -> Labels {
    Labels::from_pairs(["zone=north", "rack=3"]).unwrap()
}

pub(super) fn join_request_of(role: JoinRole, member: Option<MemberAddresses>) -> JoinRequest {
    JoinRequest {
        token: TokenId::from_uuid(Uuid::from_u128(0xE0)),
        secret: Secret([7; 32]),
        role,
        csr: vec![0x30, 0x81],
        name: name("edge-1"),
        member,
    }
}

pub(super) fn token_of(role: JoinRole) -> JoinToken {
    JoinToken {
        cluster: cluster(),
        role,
        id: TokenId::from_uuid(Uuid::from_u128(0xE0)),
        secret: Secret([7; 32]),
        ca_fingerprint: [9; 32],
        members: vec![address("192.0.2.1:7410"), address("[2001:db8::1]:7410")],
    }
}

pub(crate) fn inventory() -> HostInventory {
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
        system: None,
        cpu: HostCpu { architecture: "x86_64".to_owned(), threads: 4 },
        dedicated: DedicatedInventory::with_pool(name("gpu"), 1),
        platform: Some(std::sync::Arc::new(HostPlatform {
            kvm: true,
            cpu_vendor: Some(local_name("AMD")),
            cpu_models: vec![pin().cpu_model],
            cpu_features: pin().cpu_features,
            machines: vec![pin().machine],
            machine_aliases: [(local_name("q35"), pin().machine)].into(),
            uefi: true,
            secure_boot: Some(SecureBootKeys::Microsoft2023),
            tpm: true,
            ..HostPlatform::default()
        })),
        pools: [(name("fast"), PoolCapacity { file_system: 1, disk: ByteCount::gib(100) })].into(),
        pool_reports: Vec::new(),
        trash: Vec::new(),
        managed_networks: None,
        cloud: None,
        is_shutting_down: false,
        is_witness: false,
        drive_faults: Default::default(),
        devices: Box::default(),
        encryption: Box::default(),
        networks: Some(HostNetworks {
            bridges: [local_name("br0")].into(),
            networks: [local_name("default")].into(),
        }),
    }
}

pub(super) fn volume() -> Volume {
    Volume {
        project: None,
        id: VolumeId::from_uuid(Uuid::from_u128(0xF0)),
        name: name("web1-data"),
        size: ByteCount::gib(1),
        pool: Some(name("fast")),
    }
}

pub(super) fn file_of(role: FileRole, virtual_size: u64, size: u32) -> ManifestFile {
    let size_bytes = ByteCount(u64::from(size));
    ManifestFile {
        file: ImageFile {
            role,
            digest: digest(),
            size: size_bytes,
            virtual_size: ByteCount(virtual_size),
        },
        chunks: vec![ImageChunk { digest: digest(), len: size }],
    }
}

/// Returns a spec whose fields have distinct, non-default values.
pub(super) fn spec() -> VmSpec {
    VmSpec {
        disk: Some(ByteCount::gib(10)),
        labels: labels(),
        host_labels: Labels::from_pairs(["gpu=yes"]).unwrap(),
        cpus_max: Some(VcpuCount(4)),
        memory_max: Some(ByteCount::gib(2)),
        memory_hotplug_max: None,
        cpu_model: Some(local_name("EPYC")),
        machine: Some(local_name("q35")),
        firmware: Firmware::Uefi,
        display: Some(DisplayKind::Vnc),
        root: DiskOptions {
            bus: Some(DiskBus::Scsi),
            cache: DiskCache::None,
            pool: Some(name("fast")),
            ..DiskOptions::default()
        },
        disks: vec![DataDisk {
            name: name("data"),
            size: ByteCount::gib(20),
            bus: Some(DiskBus::Sata),
            limits: IoLimits { iops: Some(500), bytes_per_second: Some(ByteCount::mib(50)) },
            slot: Some(1),
            pci_slot: None,
            cache: DiskCache::Unsafe,
            pool: None,
            volume: Some(volume().id),
            skip_backup: false,
        }],
        networks: vec![Nic {
            bridge: Some(local_name("br0")),
            vlan: Some(12),
            mac: Some("52:54:00:12:34:56".parse().unwrap()),
            model: Some(NicModel::E1000e),
            slot: Some(3),
            pci_slot: Some(4),
            ..Nic::default()
        }],
        cloud_init: CloudInit {
            hostname: Some("www.example.org".parse().unwrap()),
            ssh_keys: vec!["ssh-ed25519 AAAA ann".to_owned()],
            user_data: Some("#cloud-config".to_owned()),
            user_data_secret: None,
            sealed_user_data: None,
            network_config: Some("version: 2".to_owned()),
        },
        cdroms: vec![CdDrive { image: Some(ImageId(digest())), slot: Some(2) }],
        priority: 7,
        on_disconnect: OnDisconnect::StopAfter(Millis(600_000)),
        on_drift: OnDrift::Adopt,
        ha: HaPolicy::Restart,
        replicate: Some(Replication::Every(Millis(900_000))),
        ..VmSpec::new(VcpuCount(2), ByteCount::mib(512), ImageId(digest()))
    }
}

fn local_name(text: &str) -> LocalName {
    text.parse().unwrap()
}

pub(super) fn desired_set() -> DesiredSet {
    let boot = ImageBoot {
        image: ImageId(digest()),
        files: vec![file_of(FileRole::Qcow2Disk, 1 << 30, 9).file],
        cmdline: String::new(),
    };
    let vm = DesiredVm {
        id: vm(),
        name: name("web1"),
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
        pin: Some(pin()),
        revision: Generation(5),
        target: TargetState::Running,
        stop_mode: StopMode::Graceful,
        restarts: 1,
        spec: spec(),
        media: vec![boot.clone()],
        boot: Some(boot),
        migration_role: MigrationRole::Resident,
        action: Some(OneShotAction { number: 3, kind: OneShotKind::Reset }),
        origin: DiskOrigin::Vm(vm()),
        retention: DiskRetention::All,
        trash: None,
        ports: Vec::new(),
        migrates_to_replica: false,
        cluster_move: None,
        claim: None,
        failover: None,
    };
    DesiredSet { generation: Generation(7), vms: vec![vm], ..DesiredSet::default() }
}

pub(crate) fn pin() -> PlatformPin {
    PlatformPin {
        seed_pci_slot: None,
        machine: local_name("pc-q35-7.2"),
        cpu_model: local_name("EPYC"),
        cpu_features: ["avx2", "rfds-clear"].into_iter().collect(),
        hardware_version: HardwareVersion::V1,
    }
}

pub(super) fn replica_connection() -> ReplicaConnection {
    let (size, pair) = (ByteCount::gib(4), novacron_protocol::ObjectId::from_uuid(vm().as_uuid()));
    ReplicaConnection {
        vm: vm(),
        addresses: ([192, 0, 2, 1].into(), [192, 0, 2, 2].into()),
        secret: 7,
        timeout: Millis(2_500),
        has_diverged: true,
        disks: vec![ReplicaDisk {
            file: replica_file(),
            size,
            pair,
            port: 21_000,
            restarts: false,
        }],
    }
}

pub(super) fn replica_file() -> ReplicaFile {
    ReplicaFile { role: ReplicaFileRole::Data(name("data")), pool: Some(name("fast")) }
}

pub(super) fn local_override() -> LocalOverride {
    let revision = Generation(5);
    LocalOverride { target: TargetState::Stopped, stop_mode: StopMode::Graceful, revision }
}

pub(super) fn observed(state: VmState, reason: &str) -> ObservedVm {
    ObservedVm {
        id: vm(),
        revision: Generation(5),
        state,
        restarts: 1,
        reason: reason.to_owned(),
        actions: 3,
        action_failure: "no disk".to_owned(),
        defined: Generation(4),
        migration_outcome: None,
        has_snapshots: true,
        snapshots: 2,
        forced_off: true,
        missing_disks: vec!["root".parse().unwrap()],
        disk_move: None,
        health: None,
        next_image: None,
        rebuild: None,
        import: None,
        restore: None,
        addresses: vec![[192, 0, 2, 1].into()],
    }
}

pub(super) fn migration_target() -> MigrationTarget {
    MigrationTarget { attempt: 3, to: host(), address: address("192.0.2.7:7412") }
}

pub(super) fn span() -> TimeSpan {
    TimeSpan { after: Timestamp(1_700_000_000_000), through: Timestamp(1_700_000_010_000) }
}

/// Returns a Raft message with a distinct value in every field.
pub(crate) fn raft_message(kind: RaftMessageKind) -> RaftMessage {
    let ids = |ids: [u64; 2]| ids.map(MemberId).to_vec();
    RaftMessage {
        kind,
        to: MemberId(1),
        from: MemberId(2),
        term: Term(3),
        log_term: Term(4),
        index: LogIndex(5),
        entries: vec![RaftEntry {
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
            configuration: RaftConfiguration {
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

pub(super) fn backup_report() -> BackupReport {
    let [manifest, repository] =
        [1, 2].map(Uuid::from_u128).map(novacron_protocol::ObjectId::from_uuid);
    let [vm_name, project] = ["db", "shop"].map(|name| name.parse().unwrap());
    let origin = BackupOrigin {
        vm: vm(),
        vm_name,
        project,
        schedule: None,
        started_at: Timestamp(3),
        is_volume: false,
    };
    let request = DesiredBackup {
        manifest,
        repository,
        origin,
        parent: None,
        parent_sequence: None,
        full: false,
    };
    BackupReport { request, outcome: BackupOutcome::Failed { reason: "no space".to_owned() } }
}
