//! Golden bytes of log entries, command results and snapshots.
//!
//! After a release, a difference here can break rolling upgrades or the loading of existing data.
//! CONTRIBUTING.md explains which changes are compatible.

use std::fmt::Write as _;

use novacron_controlplane_core::audit::AuditEntry;
use novacron_controlplane_core::command::{
    AlertCommand, AuditCommand, BackupCommand, CatalogChange, ClusterCommand, FailoverScope,
    FederationCommand, GroupCommand, HostCommand, ImageCommand, KeyCommand, LoginCommand,
    LoginProof, MemberRelease, NewClone, NewLogin, NewToken, NewUser, OperationCommand,
    PeerCommand, PeerRedemption, PkiCommand, RebalanceCommand, Redemption, RepositoryCommand,
    RequestKey, ResealedValue, ScheduleCommand, StartPolicy, UpgradeCommand, UpgradeProgress,
    VmAction, VmCommand,
};
use novacron_controlplane_core::outcome::{
    Outcome, Rejection, RejectionCode, decode_applied, encode_applied,
};
use novacron_controlplane_core::resources::event::EventKind;
use novacron_controlplane_core::resources::federation::recovery::RecoveryCommand;
use novacron_controlplane_core::resources::federation::reservation::ReservationCommand;
use novacron_controlplane_core::resources::host::HostSpec;
use novacron_controlplane_core::resources::identity::access::{BindingSpec, RoleSpec, Subject};
use novacron_controlplane_core::resources::identity::login::RefreshDigests;
use novacron_controlplane_core::resources::identity::secret::{DataKey, SecretSpec, WrappedKey};
use novacron_controlplane_core::resources::member::{MemberRole, MemberSpec};
use novacron_controlplane_core::resources::operation::{
    OperationKind, OperationStatus, OperationSubject,
};
use novacron_controlplane_core::resources::token::TokenSpec;
use novacron_controlplane_core::resources::user::{Role, UserSpec};
use novacron_controlplane_core::resources::{ResourceId, ResourceKind};
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Actor, Command, Envelope, State};
use novacron_protocol::backup::repository::MaintenanceTask;
use novacron_protocol::encoding::tagged;
use novacron_protocol::host::{Connectivity, HostCapacity, HostInventory};
use novacron_protocol::identity::access::{AccessKind, PermissionRule, Verb};
use novacron_protocol::identity::pki::TrustBundle;
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::limits::RECORD_BYTES_MAX;
use novacron_protocol::scheduling::cloud::SecretRef;
use novacron_protocol::scheduling::group::InstanceHealth;
use novacron_protocol::scheduling::rebalance::RebalancerSettings;
use novacron_protocol::storage::disk_move::MoveDisks;
use novacron_protocol::storage::replica::{ObservedReplica, ReplicaStatus, ReplicationInterval};
use novacron_protocol::version::Version;
use novacron_protocol::vm::{
    ConsoleKind, DataDisk, DesiredVm, LocalOverride, ObservedVm, StopMode, TargetState, VmState,
};
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{
    ByteCount, ClusterId, Digest, Generation, LogIndex, MemberId, Millis, ObjectId, RequestId,
    Timestamp, TokenId, UserId, VcpuCount, VolumeId,
};

use crate::apply::restores;
use crate::fixture::{
    Fixture, SECRET, addresses, host, id, image, name, new_image, new_vm, operation, vm,
};

/// Named sample values whose encodings are compared with golden files.
type Samples<T> = Vec<(&'static str, T)>;

/// Defines a function that returns a sample value for each variant of an enum. A variant without a
/// sample is a compile error.
macro_rules! samples {
    ($function:ident: $type:ty { $($name:literal: $pattern:pat => $value:expr,)+ }) => {
        fn $function() -> Samples<$type> {
            let name_of = |value: &$type| match value {
                $($pattern => $name,)+
            };
            let all: Samples<$type> = vec![$(($name, $value),)+];
            for (name, value) in &all {
                assert_eq!(name_of(value), *name, "the sample has the wrong variant");
            }
            all
        }
    };
}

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
    "retire-key": Command::Key(KeyCommand::Retire { .. }) => Command::Key(KeyCommand::Retire { key: 1 }),
    "cancel-operation": Command::Operation(OperationCommand::Cancel { .. }) => Command::Operation(OperationCommand::Cancel {
        operation: operation(2),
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
    "adopt-host": Command::Host(HostCommand::Adopt { .. }) => Command::Host(HostCommand::Adopt {
        host: host(1),
        inventory: inventory(),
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
    "set-credentials": Command::Host(HostCommand::SetCredentials { .. }) =>
        Command::Host(HostCommand::SetCredentials {
            host: host(2),
            secret: Some(SecretRef { project: name("default"), name: name("aws") }),
        }),
    "resync-replicas": Command::Host(HostCommand::ResyncReplicas { .. }) => Command::Host(HostCommand::ResyncReplicas {
        host: host(2),
        vms: vec![vm(1)],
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
        novacron_controlplane_core::command::MoveCommand::Start {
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
});

samples!(actors: Actor {
    "system": Actor::System => Actor::System,
    "user": Actor::User { .. } => Actor::User { id: user(), name: name("ann") },
    "host": Actor::Host(_) => Actor::Host(host(1)),
    "member": Actor::Member(_) => Actor::Member(MemberId(2)),
    "token": Actor::Token(_) => Actor::Token(token()),
    "unknown": Actor::Unknown { .. } => Actor::Unknown { address: "10.0.0.9".to_owned() },
    "peer": Actor::PeerCluster { .. } => Actor::PeerCluster { name: name("west"), user: Some(name("ann")) },
});

samples!(actions: VmAction {
    "start": VmAction::Start => VmAction::Start,
    "stop": VmAction::Stop(_) => VmAction::Stop(StopMode::Graceful),
    "restart": VmAction::Restart(_) => VmAction::Restart(StopMode::Force),
    "delete": VmAction::Delete { .. } => VmAction::Delete { keep_disks: false },
    "pause": VmAction::Pause => VmAction::Pause,
    "resume": VmAction::Resume => VmAction::Resume,
    "reset": VmAction::Reset => VmAction::Reset,
    "take-snapshot": VmAction::TakeSnapshot(_) => VmAction::TakeSnapshot(name("before")),
    "revert": VmAction::Revert(_) => VmAction::Revert(name("before")),
    "delete-snapshot": VmAction::DeleteSnapshot(_) => VmAction::DeleteSnapshot(name("before")),
});

samples!(start_policies: StartPolicy {
    "start": StartPolicy::Start => StartPolicy::Start,
    "leave-stopped": StartPolicy::LeaveStopped => StartPolicy::LeaveStopped,
});

samples!(roles: Role {
    "viewer": Role::Viewer => Role::Viewer,
    "operator": Role::Operator => Role::Operator,
    "admin": Role::Admin => Role::Admin,
});

samples!(member_roles: MemberRole {
    "joining": MemberRole::Joining => MemberRole::Joining,
    "learner": MemberRole::Learner => MemberRole::Learner,
    "voter": MemberRole::Voter => MemberRole::Voter,
    "leaving": MemberRole::Leaving => MemberRole::Leaving,
});

samples!(outcomes: Outcome {
    "done": Outcome::Done => Outcome::Done,
    "stored": Outcome::Stored(_) => Outcome::Stored(ResourceId::User(user())),
    "host": Outcome::Host(_) => Outcome::Host(host(1)),
    "member": Outcome::Member(_) => Outcome::Member(MemberId(2)),
    "vm": Outcome::Vm { .. } => Outcome::Vm { vm: vm(1), operation: operation(2) },
    "image": Outcome::Image { .. } => Outcome::Image { image: image(), operation: operation(2) },
    "drain": Outcome::Drain { .. } => Outcome::Drain { host: host(1), operation: operation(2) },
    "operation": Outcome::Operation(_) => Outcome::Operation(operation(2)),
});

samples!(rejection_codes: RejectionCode {
    "not-found": RejectionCode::NotFound => RejectionCode::NotFound,
    "name-taken": RejectionCode::NameTaken => RejectionCode::NameTaken,
    "conflict": RejectionCode::Conflict => RejectionCode::Conflict,
    "precondition-failed": RejectionCode::PreconditionFailed => RejectionCode::PreconditionFailed,
    "key-reused": RejectionCode::KeyReused => RejectionCode::KeyReused,
    "quota-exceeded": RejectionCode::QuotaExceeded => RejectionCode::QuotaExceeded,
    "limit-reached": RejectionCode::LimitReached => RejectionCode::LimitReached,
    "infeasible": RejectionCode::Infeasible => RejectionCode::Infeasible,
    "token-unknown": RejectionCode::TokenUnknown => RejectionCode::TokenUnknown,
    "token-expired": RejectionCode::TokenExpired => RejectionCode::TokenExpired,
    "token-used-up": RejectionCode::TokenUsedUp => RejectionCode::TokenUsedUp,
    "token-wrong-role": RejectionCode::TokenWrongRole => RejectionCode::TokenWrongRole,
    "wrong-phase": RejectionCode::WrongPhase => RejectionCode::WrongPhase,
    "invalid": RejectionCode::Invalid => RejectionCode::Invalid,
});

samples!(operation_kinds: OperationKind {
    "create-vm": OperationKind::CreateVm => OperationKind::CreateVm,
    "start-vm": OperationKind::StartVm => OperationKind::StartVm,
    "stop-vm": OperationKind::StopVm => OperationKind::StopVm,
    "restart-vm": OperationKind::RestartVm => OperationKind::RestartVm,
    "delete-vm": OperationKind::DeleteVm => OperationKind::DeleteVm,
    "import-image": OperationKind::ImportImage => OperationKind::ImportImage,
    "edit-vm": OperationKind::EditVm => OperationKind::EditVm,
    "move-disks": OperationKind::MoveDisks => OperationKind::MoveDisks,
    "migrate-vm": OperationKind::MigrateVm => OperationKind::MigrateVm,
    "pause-vm": OperationKind::PauseVm => OperationKind::PauseVm,
    "resume-vm": OperationKind::ResumeVm => OperationKind::ResumeVm,
    "reset-vm": OperationKind::ResetVm => OperationKind::ResetVm,
    "take-snapshot": OperationKind::TakeSnapshot => OperationKind::TakeSnapshot,
    "revert-vm": OperationKind::RevertVm => OperationKind::RevertVm,
    "delete-snapshot": OperationKind::DeleteSnapshot => OperationKind::DeleteSnapshot,
    "check-repository": OperationKind::CheckRepository => OperationKind::CheckRepository,
    "scan-repository": OperationKind::ScanRepository => OperationKind::ScanRepository,
    "prune-repository": OperationKind::PruneRepository => OperationKind::PruneRepository,
    "verify-repository": OperationKind::VerifyRepository => OperationKind::VerifyRepository,
    "sync-repository": OperationKind::SyncRepository => OperationKind::SyncRepository,
    "back-up-control-plane": OperationKind::BackUpControlPlane => OperationKind::BackUpControlPlane,
    "drain-host": OperationKind::DrainHost => OperationKind::DrainHost,
    "clone-vm": OperationKind::CloneVm => OperationKind::CloneVm,
    "adopt-vm": OperationKind::AdoptVm => OperationKind::AdoptVm,
    "restore-vm": OperationKind::RestoreVm => OperationKind::RestoreVm,
    "test-backup": OperationKind::TestBackup => OperationKind::TestBackup,
    "create-backup": OperationKind::CreateBackup => OperationKind::CreateBackup,
    "delete-backup": OperationKind::DeleteBackup => OperationKind::DeleteBackup,
});

samples!(operation_statuses: OperationStatus {
    "running": OperationStatus::Running => OperationStatus::Running,
    "done": OperationStatus::Done => OperationStatus::Done,
    "failed": OperationStatus::Failed { .. } => OperationStatus::Failed { reason: "no".to_owned() },
    "cancelled": OperationStatus::Cancelled { .. } =>
        OperationStatus::Cancelled { reason: "no".to_owned() },
});

samples!(subjects: OperationSubject {
    "vm": OperationSubject::Vm(_) => OperationSubject::Vm(vm(1)),
    "repository": OperationSubject::Repository(_) => OperationSubject::Repository(ObjectId::from_uuid(id(3))),
    "image": OperationSubject::Image(_) => OperationSubject::Image(image()),
    "host": OperationSubject::Host(_) => OperationSubject::Host(host(1)),
    "backup": OperationSubject::Backup(_) => OperationSubject::Backup(ObjectId::from_uuid(id(3))),
});

samples!(event_kinds: EventKind {
    "vm.created": EventKind::Created(_) => EventKind::Created(ResourceKind::Vm),
    "user.updated": EventKind::Updated(_) => EventKind::Updated(ResourceKind::User),
    "image.deleted": EventKind::Deleted(_) => EventKind::Deleted(ResourceKind::Image),
    "cluster.initialised": EventKind::ClusterInitialised => EventKind::ClusterInitialised,
    "member.joined": EventKind::MemberJoined => EventKind::MemberJoined,
    "member.role-changed": EventKind::MemberRoleChanged => EventKind::MemberRoleChanged,
    "member.removed": EventKind::MemberRemoved => EventKind::MemberRemoved,
    "host.joined": EventKind::HostJoined => EventKind::HostJoined,
    "host.connected": EventKind::HostConnected => EventKind::HostConnected,
    "host.disconnected": EventKind::HostDisconnected => EventKind::HostDisconnected,
    "host.cordoned": EventKind::HostCordoned => EventKind::HostCordoned,
    "host.uncordoned": EventKind::HostUncordoned => EventKind::HostUncordoned,
    "host.removed": EventKind::HostRemoved => EventKind::HostRemoved,
    "vm.placed": EventKind::VmPlaced => EventKind::VmPlaced,
    "vm.renamed": EventKind::VmRenamed => EventKind::VmRenamed,
    "vm.changed": EventKind::VmChanged => EventKind::VmChanged,
    "vm.observed": EventKind::VmObserved => EventKind::VmObserved,
    "operation.ended": EventKind::OperationEnded => EventKind::OperationEnded,
    "token.revoked": EventKind::TokenRevoked => EventKind::TokenRevoked,
    "access.refused": EventKind::AccessRefused => EventKind::AccessRefused,
    "host.reenrolled": EventKind::HostReenrolled => EventKind::HostReenrolled,
    "host.rejoined": EventKind::HostRejoined => EventKind::HostRejoined,
    "member.unreachable": EventKind::MemberUnreachable => EventKind::MemberUnreachable,
    "member.reachable": EventKind::MemberReachable => EventKind::MemberReachable,
    "cluster.leadership-transfer": EventKind::LeadershipTransfer => EventKind::LeadershipTransfer,
    "cluster.autopilot-changed": EventKind::AutopilotChanged => EventKind::AutopilotChanged,
    "login.key-rotated": EventKind::LoginKeyRotated => EventKind::LoginKeyRotated,
    "cluster.recovered": EventKind::ClusterRecovered => EventKind::ClusterRecovered,
    "vm.migrating": EventKind::VmMigrating => EventKind::VmMigrating,
    "vm.migrated": EventKind::VmMigrated => EventKind::VmMigrated,
    "cluster.backed-up": EventKind::ClusterBackedUp => EventKind::ClusterBackedUp,
    "cluster.ca-rotating": EventKind::ClusterCaRotating => EventKind::ClusterCaRotating,
    "cluster.ca-rotated": EventKind::ClusterCaRotated => EventKind::ClusterCaRotated,
    "cluster.restored": EventKind::ClusterRestored => EventKind::ClusterRestored,
    "host.resynced": EventKind::HostResynced => EventKind::HostResynced,
    "vm.resynced": EventKind::VmResynced => EventKind::VmResynced,
    "recovery-plan.requested": EventKind::RecoveryRequested => EventKind::RecoveryRequested,
    "recovery-plan.taken-over": EventKind::RecoveryTakenOver => EventKind::RecoveryTakenOver,
    "recovery-plan.given-up": EventKind::RecoveryGivenUp => EventKind::RecoveryGivenUp,
    "vm.failed-over": EventKind::VmFailedOver => EventKind::VmFailedOver,
    "vm.forced-off": EventKind::VmForcedOff => EventKind::VmForcedOff,
    "vm.restored": EventKind::VmRestored => EventKind::VmRestored,
    "vm.restore-failed": EventKind::VmRestoreFailed => EventKind::VmRestoreFailed,
    "backup.boot-test-passed": EventKind::BootTestPassed => EventKind::BootTestPassed,
    "backup.boot-test-failed": EventKind::BootTestFailed => EventKind::BootTestFailed,
    "vm.preempted": EventKind::VmPreempted => EventKind::VmPreempted,
    "vm.disks-kept": EventKind::VmDisksKept => EventKind::VmDisksKept,
    "host.down": EventKind::HostDown => EventKind::HostDown,
    "ha.disarmed": EventKind::HaDisarmed => EventKind::HaDisarmed,
    "alert.fired": EventKind::AlertFired => EventKind::AlertFired,
    "alert.resolved": EventKind::AlertResolved => EventKind::AlertResolved,
    "receiver.failed": EventKind::ReceiverFailed => EventKind::ReceiverFailed,
    "key.added": EventKind::KeyAdded => EventKind::KeyAdded,
    "key.retired": EventKind::KeyRetired => EventKind::KeyRetired,
    "ha.armed": EventKind::HaArmed => EventKind::HaArmed,
    "ha.capacity-lost": EventKind::FailoverCapacityLost => EventKind::FailoverCapacityLost,
    "ha.capacity-restored": EventKind::FailoverCapacityRestored => EventKind::FailoverCapacityRestored,
    "host.drained": EventKind::HostDrained => EventKind::HostDrained,
    "host.drain-stopped": EventKind::HostDrainStopped => EventKind::HostDrainStopped,
    "vm.guest-accessed": EventKind::VmGuestAccessed => EventKind::VmGuestAccessed,
    "vm.console-opened": EventKind::VmConsoleOpened => EventKind::VmConsoleOpened,
    "vm.overridden": EventKind::VmOverridden => EventKind::VmOverridden,
    "host.volume-changed": EventKind::VolumeChanged => EventKind::VolumeChanged,
    "vm.replica-placed": EventKind::VmReplicaPlaced => EventKind::VmReplicaPlaced,
    "network.failed": EventKind::NetworkFailed => EventKind::NetworkFailed,
    "network.recovered": EventKind::NetworkRecovered => EventKind::NetworkRecovered,
    "vm.address-conflict": EventKind::VmAddressConflict => EventKind::VmAddressConflict,
    "repository.key-exported": EventKind::RepositoryKeyExported => EventKind::RepositoryKeyExported,
    "repository.maintenance-requested": EventKind::MaintenanceRequested => EventKind::MaintenanceRequested,
    "repository.maintenance-done": EventKind::MaintenanceDone => EventKind::MaintenanceDone,
    "repository.maintenance-failed": EventKind::MaintenanceFailed => EventKind::MaintenanceFailed,
    "instance-group.scaled": EventKind::GroupScaled => EventKind::GroupScaled,
    "instance-group.health-changed": EventKind::GroupHealthChanged => EventKind::GroupHealthChanged,
    "instance-group.blocked": EventKind::GroupBlocked => EventKind::GroupBlocked,
    "schedule.requested": EventKind::ScheduleRequested => EventKind::ScheduleRequested,
    "pool.unavailable": EventKind::PoolUnavailable => EventKind::PoolUnavailable,
    "pool.recovered": EventKind::PoolRecovered => EventKind::PoolRecovered,
    "schedule.failed": EventKind::ScheduleFailed => EventKind::ScheduleFailed,
    "schedule.missed": EventKind::ScheduleMissed => EventKind::ScheduleMissed,
    "schedule.blocked": EventKind::ScheduleBlocked => EventKind::ScheduleBlocked,
    "rebalance.configured": EventKind::RebalanceConfigured => EventKind::RebalanceConfigured,
    "rebalance.started": EventKind::RebalanceStarted => EventKind::RebalanceStarted,
    "rebalance.finished": EventKind::RebalanceFinished => EventKind::RebalanceFinished,
    "rebalance.stopped": EventKind::RebalanceStopped => EventKind::RebalanceStopped,
    "vm.rebalancing": EventKind::VmRebalancing => EventKind::VmRebalancing,
    "upgrade.started": EventKind::UpgradeStarted => EventKind::UpgradeStarted,
    "upgrade.progressed": EventKind::UpgradeProgressed => EventKind::UpgradeProgressed,
    "upgrade.failed": EventKind::UpgradeFailed => EventKind::UpgradeFailed,
    "upgrade.finished": EventKind::UpgradeFinished => EventKind::UpgradeFinished,
    "cluster.upgraded": EventKind::ClusterUpgraded => EventKind::ClusterUpgraded,
    "backup.completed": EventKind::BackupCompleted => EventKind::BackupCompleted,
    "backup.failed": EventKind::BackupFailed => EventKind::BackupFailed,
    "backup.damaged": EventKind::BackupDamaged => EventKind::BackupDamaged,
});

#[test]
fn commands_have_not_changed() {
    insta::assert_snapshot!(
        [
            bytes_of("command", commands()),
            bytes_of("actor", actors()),
            bytes_of("action", actions()),
            bytes_of("start", start_policies()),
            bytes_of("role", roles()),
        ]
        .concat()
    );
}

#[test]
fn log_entry_has_not_changed() {
    let key = RequestKey { id: RequestId::from_uuid(id(7)), fingerprint: Digest([1; 32]) };
    let plain =
        Envelope::system(Timestamp(1_000), Command::Host(HostCommand::Uncordon { host: host(1) }));
    let (_, actor) = actors().remove(1);
    let keyed = Envelope::from_actor(
        Timestamp(1_000),
        actor,
        Command::Vm(VmCommand::Create(new_vm(1, "web"))),
    );
    let lines = [("plain", plain), ("once", keyed.once(key))].map(|(name, envelope)| {
        let bytes = envelope.encode().unwrap();
        assert_eq!(Envelope::decode(&bytes).unwrap(), envelope, "{name}");
        format!("{name}: {}\n", hex(&bytes))
    });
    insta::assert_snapshot!(lines.concat());
}

#[test]
fn cached_results_have_not_changed() {
    let rejection = Rejection::new(RejectionCode::NameTaken, "taken").on("name");
    insta::assert_snapshot!(
        [
            bytes_of("outcome", outcomes()),
            bytes_of("code", rejection_codes()),
            bytes_of("rejection", vec![("on-a-field", rejection)]),
        ]
        .concat()
    );
}

#[test]
fn the_parts_of_a_snapshot_have_not_changed() {
    insta::assert_snapshot!(
        [
            bytes_of("member-role", member_roles()),
            bytes_of("operation", operation_kinds()),
            bytes_of("status", operation_statuses()),
            bytes_of("subject", subjects()),
            bytes_of("event", event_kinds()),
        ]
        .concat()
    );
}

/// A cluster with at least one object of every kind.
fn whole_lab() -> Fixture {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    let open = lab.token(70, JoinRole::Member, 2);
    let member = Redemption {
        role: JoinRole::Member,
        member: Some(addresses(2)),
        name: name("m2"),
        ..crate::fixture::redemption(open, 42)
    };
    lab.apply(ClusterCommand::Redeem(member)).unwrap();
    let key = RequestKey { id: RequestId::from_uuid(id(7)), fingerprint: Digest([1; 32]) };
    let create = Command::Vm(VmCommand::Create(new_vm(1, "web-1")));
    lab.apply_envelope(Envelope::from_actor(lab.clock(), Actor::System, create).once(key)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    lab.create_vm(2, "web-2").unwrap();
    lab.apply(HostCommand::Cordon { host: host(1), reason: "new disks".to_owned() }).unwrap();
    lab.apply(Command::delete::<HostSpec>(host(2), None)).unwrap();
    let used = lab.token_for(71, host(1));
    lab.apply(ClusterCommand::Redeem(crate::fixture::redemption(used, 9))).unwrap();
    lab.token_for(72, host(1));
    add_identity_objects(&mut lab);
    lab
}

fn add_identity_objects(lab: &mut Fixture) {
    let object = |n| ObjectId::from_uuid(id(n));
    let sealed = || Sealed { key: 1, bytes: vec![3] };
    let wrapped = WrappedKey::Vault { ciphertext: "vault:v1:AAAA".to_owned() };
    let key = DataKey { id: 1, fingerprint: Digest([1; 32]), wrapped, created_at: lab.clock() };
    let rules = vec![PermissionRule { verbs: vec![Verb::Read], kinds: vec![AccessKind::Vms] }];
    let binding =
        BindingSpec { subject: Subject::User(user()), role: name("support"), cluster_wide: false };
    let proof = LoginProof::Password { revision: 0, totp_step: None };
    let refresh = RefreshDigests { family: Digest([1; 32]), single_use: Digest([2; 32]) };
    let login = NewLogin { id: object(83), user: user(), proof, address: None, refresh };
    let entry = AuditEntry::system(lab.clock(), "restore cluster", "detail".to_owned());
    for command in [
        Command::Key(KeyCommand::Add(key)),
        Command::create(Manifest::new(object(80), name("support"), RoleSpec { rules })),
        Command::create(Manifest::new(object(81), name("on-call"), binding)),
        Command::create(Manifest::new(object(82), name("init"), SecretSpec { value: sealed() })),
        Command::Login(LoginCommand::Start(Box::new(login))),
        Command::Audit(AuditCommand::Append(vec![entry])),
    ] {
        lab.apply(command).unwrap();
    }
}

#[test]
fn event_names_have_not_changed() {
    event_kinds().into_iter().for_each(|(name, kind)| assert_eq!(kind.to_string(), name));
}

#[test]
fn forwarded_results_have_not_changed() {
    let accepted = outcomes().into_iter().map(|(name, outcome)| (name, Ok(outcome)));
    let rejected =
        rejection_codes().into_iter().map(|(name, code)| (name, Err(Rejection::new(code, "no"))));
    let lines = accepted.chain(rejected).map(|(name, result)| {
        let bytes = encode_applied(&result).unwrap();
        assert_eq!(decode_applied(&bytes), Ok(result));
        format!("{name}: {}\n", hex(&bytes))
    });
    insta::assert_snapshot!(lines.collect::<String>());
}

#[test]
fn snapshot_has_not_changed_and_round_trips() {
    let mut lab = whole_lab();
    let mut copied = lab.state.vm(vm(1)).unwrap().spec.clone();
    copied.memory = ByteCount::mib(512);
    copied.disks = vec![DataDisk::new(name("data"), ByteCount::gib(1))];
    copied.replicate = Some(ReplicationInterval(Millis(900_000)));
    lab.edit(1, copied, 90).unwrap();
    lab.add_host(3, 8, 8);
    lab.apply(VmCommand::PlaceReplica { vm: vm(1), host: host(3) }).unwrap();

    lab.apply(ClusterCommand::Upgrade { to: Version(7) }).unwrap();
    insta::assert_snapshot!(snapshot_of(&lab.state));
}

/// Checks that `state` survives a round trip through a Raft snapshot. Returns the state's
/// uncompressed encoding as lines of hex.
fn snapshot_of(state: &State) -> String {
    assert_eq!(State::from_snapshot(&state.to_snapshot().unwrap()).as_ref(), Ok(state));
    tagged::encode(state).unwrap().chunks(32).map(hex).collect::<Vec<_>>().join("\n")
}

/// Checks a CBOR round trip of each sample, and returns one line of hex per sample.
fn bytes_of<T: serde::Serialize + serde::de::DeserializeOwned + PartialEq + std::fmt::Debug>(
    family: &str,
    samples: Samples<T>,
) -> String {
    let mut lines = String::new();
    for (name, value) in samples {
        let bytes = tagged::encode(&value).unwrap();
        assert_eq!(tagged::decode::<T>(&bytes, RECORD_BYTES_MAX).as_ref(), Ok(&value), "{name}");
        writeln!(lines, "{family}/{name}: {}", hex(&bytes)).unwrap();
    }
    lines
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn token() -> TokenId {
    TokenId::from_uuid(id(4))
}

fn user() -> UserId {
    UserId::from_uuid(id(8))
}

fn new_user() -> NewUser {
    NewUser { id: user(), name: name("admin"), secret: Digest([12; 32]) }
}

fn new_token() -> NewToken {
    Manifest::unnamed(
        token(),
        TokenSpec {
            role: JoinRole::Host,
            secret: SECRET,
            expires_at: Timestamp(3_600_000),
            uses: 3,
            replaces: Some(MemberId(2)),
            host: None,
        },
    )
}

fn redemption() -> Redemption {
    Redemption { member: Some(addresses(2)), ..crate::fixture::redemption(token(), 1) }
}

/// Builds a sample of one VM's desired state, as an agent stores it.
fn held_vm() -> DesiredVm {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web-1").unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.state.desired_set(host(1)).unwrap().vms.remove(0)
}

fn inventory() -> HostInventory {
    let (memory, disk) = (ByteCount::gib(8), ByteCount::tib(1));
    HostInventory::new(name("h1"), HostCapacity { cpus: VcpuCount(8), memory, disk })
}
