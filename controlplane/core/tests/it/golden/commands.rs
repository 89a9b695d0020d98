//! A sample of each command.

use novacron_controlplane_core::command::ImportCommand;
use novacron_controlplane_core::command::{
    BlueprintCommand, RolloutStep, SiteCommand, TrashCommand,
};
use novacron_protocol::backup::keys::SiteTag;
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::import::batch::ImportAction;
use novacron_protocol::storage::missing::DiskSource;

use super::*;

samples!(commands: Command {
    "initialise": Command::Cluster(ClusterCommand::Initialise { .. }) => Command::Cluster(ClusterCommand::Initialise {
        cluster: ClusterId::from_uuid(id(9)),
        name: name("lab"),
        member: Manifest::new(MemberId(1), name("m1"), MemberSpec {
            addresses: addresses(1),
            key: Digest([11; 32]),
        }),
        admin: new_user(),
    }),
    "create": Command::Create(_) => Command::create(new_token()),
    "update": Command::Update { .. } => Command::update(
        Manifest::new(user(), name("admin"), UserSpec::local(Some(Role::Admin))),
        Some(LogIndex(7)),
    ),
    "login": Command::Login(_) => Command::Login(LoginCommand::RecoverAdmin(new_user())),
    "delete": Command::Delete { .. } => Command::delete::<UserSpec>(user(), None),
    "redeem": Command::Cluster(ClusterCommand::Redeem(_)) => Command::Cluster(ClusterCommand::Redeem(redemption())),
    "alert": Command::Alert(_) => Command::Alert(AlertCommand::Transition {
        rule: name("host-cpu"),
        fired: Vec::new(),
        resolved: vec![[("host".to_owned(), "h1".to_owned())].into()],
    }),
    "audit": Command::Audit(_) => Command::Audit(AuditCommand::Append(vec![
        AuditEntry::system(Timestamp(1), "restore cluster", "detail".to_owned()),
    ])),
    "record-rejection": Command::Cluster(ClusterCommand::RecordRejection { .. }) => Command::Cluster(ClusterCommand::RecordRejection {
        request: "join of h1".to_owned(),
        reason: "no such token".to_owned(),
    }),
    "set-inventory": Command::Host(HostCommand::SetInventory { .. }) => Command::Host(HostCommand::SetInventory {
        host: host(1),
        inventory: inventory(),
    }),
    "set-connectivity": Command::Host(HostCommand::SetConnectivity { .. }) => Command::Host(HostCommand::SetConnectivity {
        hosts: vec![(host(1), Connectivity::Connected), (host(2), Connectivity::Disconnected)],
    }),
    "cordon": Command::Host(HostCommand::Cordon { .. }) => Command::Host(HostCommand::Cordon {
        host: host(1),
        reason: "new disks".to_owned(),
    }),
    "begin-ca-rotation": Command::Pki(PkiCommand::Begin { .. }) => Command::Pki(crate::apply::ca_rotation::begin(1, true)),
    "advance-ca-rotation": Command::Pki(PkiCommand::Advance { .. }) =>
        Command::Pki(PkiCommand::Advance { from: TrustBundle::first(vec![1]).epoch, absent: vec![host(1)] }),
    "hosts-returned": Command::Pki(PkiCommand::Returned { .. }) =>
        Command::Pki(PkiCommand::Returned { epoch: TrustBundle::first(vec![1]).epoch, hosts: vec![host(1)] }),
    "record-reenrolment": Command::Host(HostCommand::RecordReenrolment { .. }) =>
        Command::Host(HostCommand::RecordReenrolment { host: host(1) }),
    "uncordon": Command::Host(HostCommand::Uncordon { .. }) => Command::Host(HostCommand::Uncordon { host: host(1) }),
    "create-image": Command::Image(ImageCommand::Import(_)) => Command::Image(ImageCommand::Import(new_image())),
    "hold-image": Command::Image(ImageCommand::AddHolder { .. }) => Command::Image(ImageCommand::AddHolder {
        image: image(),
        member: MemberId(2),
    }),
    "create-vm": Command::Vm(VmCommand::Create(_)) => Command::Vm(VmCommand::Create(new_vm(1, "web-1"))),
    "set-target": Command::Vm(VmCommand::SetTarget { .. }) => Command::Vm(VmCommand::SetTarget {
        vm: vm(1),
        action: VmAction::Restart(StopMode::Graceful),
        operation: operation(2),
        expected: Some(LogIndex(7)),
    }),
    "place": Command::Vm(VmCommand::Place { .. }) => Command::Vm(VmCommand::Place { vm: vm(1), host: host(1) }),
    "observe": Command::Host(HostCommand::Observe { .. }) => Command::Host(HostCommand::Observe {
        host: host(1),
        generation: Generation(300),
        vms: vec![ObservedVm {
            restarts: 1,
            ..ObservedVm::new(vm(1), Generation(2), VmState::Running)
        }],
    }),
    "add-key": Command::Key(KeyCommand::Add(_)) => Command::Key(KeyCommand::Add(DataKey {
        id: 1,
        fingerprint: Digest([1; 32]),
        wrapped: WrappedKey::File { root: Digest([2; 32]), ciphertext: vec![3] },
        created_at: Timestamp(4),
    })),
    "reseal": Command::Key(KeyCommand::Reseal(_)) => Command::Key(KeyCommand::Reseal(vec![ResealedValue {
        holder: None,
        old: Digest([1; 32]),
        new: Sealed { key: 2, bytes: vec![3] },
    }])),
    "create-storage-key": Command::Key(KeyCommand::CreateStorageKey(_)) =>
        Command::Key(KeyCommand::CreateStorageKey(Sealed { key: 1, bytes: vec![2; 40] })),
    "retire-key": Command::Key(KeyCommand::Retire { .. }) => Command::Key(KeyCommand::Retire { key: 1 }),
    "cancel-operation": Command::Operation(OperationCommand::Cancel { .. }) => Command::Operation(OperationCommand::Cancel {
        operation: operation(2),
    }),
    "move-volume": Command::Operation(OperationCommand::MoveVolume { .. }) => Command::Operation(OperationCommand::MoveVolume {
        volume: VolumeId::from_uuid(id(3)),
        host: host(1),
        to: Some(name("fast")),
    }),
    "end-volume-move": Command::Operation(OperationCommand::EndVolumeMove { .. }) => Command::Operation(OperationCommand::EndVolumeMove {
        operation: operation(2),
        failure: Some("no space".to_owned()),
    }),
    "expire-operations": Command::Operation(OperationCommand::Expire { .. }) => Command::Operation(OperationCommand::Expire {
        operations: vec![operation(2), operation(3)],
    }),
    "set-spec": Command::Vm(VmCommand::SetSpec { .. }) => Command::Vm(VmCommand::SetSpec {
        vm: vm(1),
        spec: new_vm(1, "web-1").spec,
        operation: operation(2),
        expected: None,
    }),
    "set-reachability": Command::Cluster(ClusterCommand::SetReachability { .. }) => Command::Cluster(ClusterCommand::SetReachability {
        members: vec![(MemberId(2), Some(Timestamp(1_000))), (MemberId(3), None)],
    }),
    "set-autopilot": Command::Cluster(ClusterCommand::SetAutopilot { .. }) => Command::Cluster(ClusterCommand::SetAutopilot {
        remove_dead_after: Some(Millis(86_400_000)),
    }),
    "transfer-leadership": Command::Cluster(ClusterCommand::TransferLeadership { .. }) => Command::Cluster(ClusterCommand::TransferLeadership {
        to: Some(MemberId(2)),
    }),
    "recover": Command::Cluster(ClusterCommand::Recover { .. }) => Command::Cluster(ClusterCommand::Recover {
        survivor: MemberId(1),
        last: LogIndex(300),
    }),
    "migrate-vm": Command::Vm(VmCommand::Migrate { .. }) => Command::Vm(VmCommand::Migrate {
        vm: vm(1),
        to: Some(host(2)),
        operation: operation(2),
        expected: None, auto_converge: false }),
    "record-backup": Command::Cluster(ClusterCommand::RecordBackup) => Command::Cluster(ClusterCommand::RecordBackup),
    "set-voters": Command::Site(_) => Command::Site(SiteCommand::SetVoters {
        site: "shop".to_owned(),
        voters: vec![host(1), host(2)],
    }),
    "adopt-host": Command::Host(HostCommand::Adopt { .. }) => Command::Host(HostCommand::Adopt {
        host: host(1),
        inventory: Box::new(inventory()),
        site: None,
    }),
    "resync-vms": Command::Host(HostCommand::ResyncVms { .. }) => Command::Host(HostCommand::ResyncVms {
        host: host(1),
        held: vec![(held_vm(), VmState::Running)],
    }),
    "finish-resync": Command::Host(HostCommand::FinishResync { .. }) => Command::Host(HostCommand::FinishResync {
        host: host(1),
        generation: Generation(300),
        vms: vec![vm(1)],
    }),
    "fail-over": Command::Host(HostCommand::FailOver { .. }) => Command::Host(HostCommand::FailOver {
        host: host(1),
        generation: Generation(7),
        moves: vec![(vm(1), Some(host(2))), (vm(2), None)],
    }),
    "confirm-down": Command::Host(HostCommand::ConfirmDown { .. }) => Command::Host(HostCommand::ConfirmDown {
        host: host(1),
        vms: FailoverScope::All,
    }),
    "remove-lost-host": Command::Host(HostCommand::RemoveLost { .. }) => Command::Host(HostCommand::RemoveLost { host: host(1) }),
    "disarm": Command::Cluster(ClusterCommand::Disarm { .. }) => Command::Cluster(ClusterCommand::Disarm { reason: "new switch".to_owned() }),
    "set-member-addresses": Command::Cluster(ClusterCommand::SetMemberAddresses { .. }) =>
        Command::Cluster(ClusterCommand::SetMemberAddresses {
            member: MemberId(1),
            addresses: novacron_protocol::wire::join::MemberAddresses {
                cluster: ([192, 0, 2, 1], 7410).into(),
                api: ([192, 0, 2, 1], 7411).into(),
            },
        }),
    "correct-time": Command::Cluster(ClusterCommand::CorrectTime { .. }) =>
        Command::Cluster(ClusterCommand::CorrectTime { to: Timestamp(5) }),
    "accept-restore": Command::Cluster(ClusterCommand::AcceptRestore { .. }) =>
        Command::Cluster(ClusterCommand::AcceptRestore { force: true }),
    "set-recovery-key": Command::Cluster(ClusterCommand::SetRecoveryKey { .. }) =>
        Command::Cluster(ClusterCommand::SetRecoveryKey { public_key: "age1".to_owned() }),
    "arm": Command::Cluster(ClusterCommand::Arm) => Command::Cluster(ClusterCommand::Arm),
    "adopt-override": Command::Vm(VmCommand::AdoptOverride { .. }) => Command::Vm(VmCommand::AdoptOverride {
        host: host(1),
        vm: vm(1),
        request: LocalOverride {
            target: TargetState::Stopped,
            stop_mode: StopMode::Graceful,
            revision: Generation(5),
        },
    }),
    "drain-host": Command::Host(HostCommand::Drain { .. }) => Command::Host(HostCommand::Drain {
        host: host(1),
        reason: "new disks".to_owned(),
        parallel: 2,
        operation: operation(2),
    }),
    "drain-across-sites": Command::Host(HostCommand::DrainAcrossSites { .. }) => Command::Host(HostCommand::DrainAcrossSites {
        host: host(1),
        reason: "new disks".to_owned(),
        parallel: 2,
        operation: operation(2),
    }),
    "end-drain": Command::Host(HostCommand::EndDrain { .. }) => Command::Host(HostCommand::EndDrain { host: host(1) }),
    "rename": Command::Vm(VmCommand::Rename { .. }) =>
        Command::Vm(VmCommand::Rename { vm: vm(1), name: name("web-2"), expected: None }),
    "preempt": Command::Vm(VmCommand::Preempt { .. })
        => Command::Vm(VmCommand::Preempt { vm: vm(1), host: host(1), victims: vec![vm(2)] }),
    "finish-preemption": Command::Vm(VmCommand::FinishPreemption { .. })
        => Command::Vm(VmCommand::FinishPreemption { vm: vm(1), host: host(1) }),
    "restart-preempted": Command::Vm(VmCommand::RestartPreempted { .. })
        => Command::Vm(VmCommand::RestartPreempted { vm: vm(1) }),
    "restore-in-place": Command::Vm(VmCommand::RestoreInPlace { .. }) => restores::in_place(&["root"]),
    "restore-as-new": Command::Vm(VmCommand::RestoreAsNew { .. }) => restores::as_new(false),
    "test-backup": Command::Vm(VmCommand::TestBackup(_)) => restores::boot_test(),
    "move-disks": Command::Vm(VmCommand::MoveDisks { .. }) => Command::Vm(VmCommand::MoveDisks { vm: vm(1), request: MoveDisks { pool: None, disk: None }, operation: operation(1), expected: None }),
    "recover-vm": Command::Vm(VmCommand::Recover { .. }) =>
        VmCommand::Recover { vm: vm(1), from: DiskSource::Backup, operation: Some(operation(2)), expected: None }.into(),
    "trash": Command::Trash(_) => TrashCommand::RestoreInPlace { entry: novacron_protocol::ObjectId::from_uuid(id(1)), start: StartPolicy::Start, operation: operation(2) }.into(),
    "rename-host": Command::Host(HostCommand::Rename { .. }) => HostCommand::Rename { host: host(1), name: name("h9") }.into(),
    "revoke-host": Command::Host(HostCommand::Revoke { .. }) => HostCommand::Revoke { host: host(1) }.into(),
    "replace-host": Command::Host(HostCommand::Replace { .. }) => HostCommand::Replace { host: host(1) }.into(),
    "repin": Command::Vm(VmCommand::Repin { .. }) => Command::Vm(VmCommand::Repin { vm: vm(1), expected: None }),
    "record-guest-access": Command::Vm(VmCommand::RecordGuestAccess { .. }) => Command::Vm(VmCommand::RecordGuestAccess {
        vm: vm(1),
        action: "request to run id".to_owned(),
    }),
    "record-console": Command::Vm(VmCommand::RecordConsole { .. }) => Command::Vm(VmCommand::RecordConsole {
        vm: vm(1),
        port: ConsoleKind::Serial,
    }),
    "clone-vm": Command::Vm(VmCommand::Clone { .. }) => Command::Vm(VmCommand::Clone {
        source: vm(1),
        new: NewClone {
            network_config: None,
            id: vm(2),
            name: name("web-2"),
            start: StartPolicy::Start,
            operation: operation(2),
        },
        expected: Some(LogIndex(7)),
    }),
    "record-volume": Command::Host(HostCommand::RecordVolume { .. }) => Command::Host(HostCommand::RecordVolume {
        host: host(1),
        description: "volume web-data is to be deleted".to_owned(),
        deleted: Some(VolumeId::from_uuid(id(60))),
        reserved: None,
    }),
    "adopt-vm": Command::Vm(VmCommand::Adopt { .. }) => Command::Vm(VmCommand::Adopt {
        host: host(1),
        vm: new_vm(1, "mail"),
    }),
    "place-replica": Command::Vm(VmCommand::PlaceReplica { .. }) => Command::Vm(VmCommand::PlaceReplica {
        vm: vm(1),
        host: host(2),
    }),
    "resync-pools": Command::Host(HostCommand::ResyncPools { .. }) =>
        Command::Host(HostCommand::ResyncPools { host: host(2), held: Vec::new() }),
    "resync-overlays": Command::Host(HostCommand::ResyncOverlays { .. }) => Command::Host(HostCommand::ResyncOverlays {
        host: host(2),
        ports: [(ObjectId::from_uuid(id(1)), 51_820)].into(),
    }),
    "set-bmc": Command::Host(HostCommand::SetBmc { .. }) => HostCommand::SetBmc { host: host(2), bmc: None }.into(),
    "request-power": Command::Host(HostCommand::RequestPower { .. }) => Command::Host(HostCommand::RequestPower {
        host: host(2),
        action: novacron_protocol::power::PowerAction::Cycle,
        force: false,
    }),
    "set-credentials": Command::Host(HostCommand::SetCredentials { .. }) =>
        Command::Host(HostCommand::SetCredentials {
            host: host(2),
            secret: Some(SecretRef { project: name("default"), name: name("aws") }),
        }),
    "resync-replicas": Command::Host(HostCommand::ResyncReplicas { .. }) => Command::Host(HostCommand::ResyncReplicas {
        host: host(2),
        vms: vec![vm(1)],
        senders: [].into(),
    }),
    "observe-replicas": Command::Host(HostCommand::ObserveReplicas { .. }) => Command::Host(HostCommand::ObserveReplicas {
        host: host(2),
        replicas: vec![ObservedReplica {
            vm: vm(1),
            status: ReplicaStatus::Receiver(Some(Timestamp(1_700_000_000_000))),
        }],
    }),
    "schedule-run-now": Command::Schedule(ScheduleCommand::RunNow { .. }) =>
        Command::Schedule(ScheduleCommand::RunNow { schedule: ObjectId::from_uuid(id(3)) }),
    "schedule-review": Command::Schedule(ScheduleCommand::Review { .. }) =>
        Command::Schedule(ScheduleCommand::Review { schedule: ObjectId::from_uuid(id(3)) }),
    "schedule-step": Command::Schedule(ScheduleCommand::Step { .. }) =>
        Command::Schedule(ScheduleCommand::Step {
            schedule: ObjectId::from_uuid(id(3)),
            old: Box::default(),
            new: Box::default(),
            runs: Vec::new(),
        }),
    "schedule-report": Command::Schedule(ScheduleCommand::Report { .. }) =>
        Command::Schedule(ScheduleCommand::Report { host: host(1), reports: Vec::new() }),
    "schedule-mark-missing": Command::Schedule(ScheduleCommand::MarkMissing { .. }) =>
        Command::Schedule(ScheduleCommand::MarkMissing {
            schedule: ObjectId::from_uuid(id(1)), runs: vec![(vm(1), Timestamp(5))],
        }),
    "schedule-close-target": Command::Schedule(ScheduleCommand::CloseTarget { .. }) =>
        Command::Schedule(ScheduleCommand::CloseTarget {
            schedule: ObjectId::from_uuid(id(3)),
            ended: (Timestamp(2), vm(1)),
            through: Timestamp(1),
            missed: None,
        }),
    "repository-start": Command::Repository(RepositoryCommand::Start { .. }) =>
        Command::Repository(RepositoryCommand::Start {
            repository: ObjectId::from_uuid(id(3)),
            task: MaintenanceTask::Prune { immediate: true },
            operation: operation(4),
        }),
    "repository-record": Command::Repository(RepositoryCommand::Record { .. }) =>
        Command::Repository(RepositoryCommand::Record {
            repository: ObjectId::from_uuid(id(3)),
            changes: vec![CatalogChange::Expired { backup: ObjectId::from_uuid(id(3)) }],
        }),
    "repository-finish": Command::Repository(RepositoryCommand::Finish { .. }) =>
        Command::Repository(RepositoryCommand::Finish {
            repository: ObjectId::from_uuid(id(3)),
            operation: operation(4),
            result: Ok("done".to_owned().into()),
        }),
    "repository-rotate-keys": Command::Repository(RepositoryCommand::RotateKeys { .. }) =>
        Command::Repository(RepositoryCommand::RotateKeys { site: "shop".parse().ok() }),
    "repository-lend-keys": Command::Repository(RepositoryCommand::LendKeys { .. }) =>
        Command::Repository(RepositoryCommand::LendKeys { host: host(1), site: SiteTag::of("shop") }),
    "repository-export-key": Command::Repository(RepositoryCommand::ExportKey { .. }) =>
        Command::Repository(RepositoryCommand::ExportKey {
            repository: ObjectId::from_uuid(id(3)),
        }),
    "group-reconcile": Command::Group(GroupCommand::Reconcile { .. }) =>
        Command::Group(GroupCommand::Reconcile { group: ObjectId::from_uuid(id(3)) }),
    "group-health": Command::Group(GroupCommand::SetHealth { .. }) =>
        Command::Group(GroupCommand::SetHealth {
            vm: vm(1),
            health: InstanceHealth::Healthy,
            reason: "it is running".to_owned(),
            expected: LogIndex(7),
        }),
    "group-scale": Command::Group(GroupCommand::Scale { .. }) =>
        Command::Group(GroupCommand::Scale {
            group: ObjectId::from_uuid(id(3)),
            to: 4,
            reason: "cpu is at 90 %".to_owned(),
            expected: LogIndex(7),
        }),
    "rebalance-configure": Command::Rebalance(RebalanceCommand::Configure(_)) => RebalanceCommand::Configure(RebalancerSettings::default()).into(),
    "rebalance-start": Command::Rebalance(RebalanceCommand::Start { .. }) => RebalanceCommand::Start { moves: Vec::new(), is_automatic: true }.into(),
    "rebalance-advance": Command::Rebalance(RebalanceCommand::Advance) => RebalanceCommand::Advance.into(),
    "rebalance-cancel": Command::Rebalance(RebalanceCommand::Cancel) => RebalanceCommand::Cancel.into(),
    "upgrade-start": Command::Upgrade(UpgradeCommand::Start { .. }) => Command::Upgrade(UpgradeCommand::Start {
        id: ObjectId::from_uuid(id(3)),
        request: Default::default(),
        members: vec![MemberRelease { id: MemberId(1), version: "0.2.0".to_owned(), architecture: "x86_64".to_owned() }],
    }),
    "upgrade-pause": Command::Upgrade(UpgradeCommand::SetPaused(_)) => Command::Upgrade(UpgradeCommand::SetPaused(true)),
    "upgrade-roll-back": Command::Upgrade(UpgradeCommand::RollBack) => Command::Upgrade(UpgradeCommand::RollBack),
    "upgrade-progress": Command::Upgrade(UpgradeCommand::Progress { .. }) => Command::Upgrade(UpgradeCommand::Progress {
        id: ObjectId::from_uuid(id(3)),
        step: 2,
        progress: UpgradeProgress::Measured(Default::default()),
    }),
    "upgrade": Command::Cluster(ClusterCommand::Upgrade { .. }) => Command::Cluster(ClusterCommand::Upgrade { to: Version(7) }),
    "backup": Command::Backup(_) => Command::Backup(BackupCommand::SetProtected {
        backup: ObjectId::from_uuid(id(3)),
        protected: true,
    }),
    "move": Command::Federation(FederationCommand::Move(_)) => Command::Federation(FederationCommand::Move(
        novacron_controlplane_core::resources::vm::cluster_move::MoveCommand::Start {
            vm: vm(1),
            cluster: ClusterId::from_uuid(id(10)),
            mappings: crate::federation::moves::mappings(&[("a", "b")], &[("-", "c")]),
            auto_converge: false,
            operation: operation(7),
            expected: None,
        },
    )),
    "peer-redeem": Command::Federation(FederationCommand::Peer(PeerCommand::Redeem(_))) => PeerCommand::Redeem(PeerRedemption {
        token: token(),
        secret: Digest([5; 32]),
        cluster: ClusterId::from_uuid(id(10)),
        contact: crate::federation::contact(),
    }).into(),
    "peer-add": Command::Federation(FederationCommand::Peer(PeerCommand::Add { .. })) => PeerCommand::Add {
        manifest: Box::new(Manifest::new(ClusterId::from_uuid(id(10)), name("west"), crate::federation::grant(&["shop"]))),
        contact: crate::federation::contact(),
    }.into(),
    "peer-refresh": Command::Federation(FederationCommand::Peer(PeerCommand::Refresh { .. })) =>
        PeerCommand::Refresh { peer: ClusterId::from_uuid(id(10)), contact: crate::federation::contact() }.into(),
    "recovery": Command::Federation(FederationCommand::Recovery(_)) =>
        RecoveryCommand::FailOver { plan: ObjectId::from_uuid(id(3)), is_failback: false, force: true }.into(),
    "peer-remove": Command::Federation(FederationCommand::Peer(PeerCommand::Remove { .. })) =>
        PeerCommand::Remove { peer: ClusterId::from_uuid(id(10)), force: true, expected: None }.into(),
    "reserve": Command::Federation(FederationCommand::Reservation(ReservationCommand::Reserve { .. })) =>
        FederationCommand::Reservation(ReservationCommand::Reserve {
            id: ObjectId::from_uuid(id(3)),
            name: name("web"),
            spec: new_vm(1, "web").spec,
            ttl: Millis(120_000),
        }).into(),
    "expire-reservations": Command::Federation(FederationCommand::Reservation(ReservationCommand::Expire)) =>
        FederationCommand::Reservation(ReservationCommand::Expire).into(),
    "rebuild": Command::Vm(VmCommand::Rebuild { .. }) =>
        VmCommand::Rebuild { vm: vm(1), image: image(), operation: operation(2), expected: None }.into(),
    "import-batch": Command::Import(_) =>
        ImportCommand::Steer { batch: ObjectId::from_uuid(id(3)), action: ImportAction::Cutover, vms: vec![name("db")] }.into(),
    "blueprint": Command::Blueprint(_) =>
        BlueprintCommand::Rollout { blueprint: ObjectId::from_uuid(id(3)), expected: LogIndex(7), step: RolloutStep::NextWave }.into(),
});
