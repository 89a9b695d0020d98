//! The bytes of what the members keep: commands in the log, answers to them, and snapshots, in
//! `snapshots/`.
//!
//! A difference here is one that a member of another release stumbles over, or that a member finds
//! on its own disk after an upgrade. Append variants; give a changed record a new version and read
//! the old one. CONTRIBUTING.md says how new bytes are accepted.

use std::fmt::Write as _;

use crate::fixture::{
    Fixture, SECRET, addresses, host, id, image, name, new_image, new_vm, operation, vm,
};
use bincode::{Decode, Encode};
use novacron_controlplane_core::command::{
    FailoverScope, NewClone, NewMember, NewToken, NewUser, Redemption, RequestKey, StartPolicy,
    VmAction,
};
use novacron_controlplane_core::outcome::{Outcome, Rejection, RejectionCode};
use novacron_controlplane_core::resources::event::{EventKind, EventObject};
use novacron_controlplane_core::resources::member::MemberRole;
use novacron_controlplane_core::resources::operation::{
    OperationKind, OperationStatus, OperationSubject,
};
use novacron_controlplane_core::resources::user::Role;
use novacron_controlplane_core::{Actor, Command, Envelope, State};
use novacron_protocol::encoding::codec;
use novacron_protocol::host::{Connectivity, HostCapacity, HostInventory};
use novacron_protocol::limits::RECORD_BYTES_MAX;
use novacron_protocol::storage::replica::{ObservedReplica, ReplicaStatus, ReplicationInterval};
use novacron_protocol::version::Version;
use novacron_protocol::vm::{
    ConsoleKind, DataDisk, DesiredVm, DiskBus, DiskCache, LocalOverride, ObservedVm, StopMode,
    TargetState, VmState,
};
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{
    ByteCount, ClusterId, Digest, Generation, Labels, LogIndex, MemberId, Millis, RequestId,
    Timestamp, TokenId, UserId, VcpuCount, VolumeId,
};

/// Values under their names.
type Samples<T> = Vec<(&'static str, T)>;

/// One value of every variant: the `match` has no wildcard, so that a new variant does not compile
/// until it has a line here, and with it golden bytes.
macro_rules! samples {
    ($function:ident: $type:ty { $($name:literal: $pattern:pat => $value:expr,)+ }) => {
        fn $function() -> Samples<$type> {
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

samples!(commands: Command {
    "initialise": Command::Initialise { .. } => Command::Initialise {
        cluster: ClusterId::from_uuid(id(9)),
        name: name("lab"),
        member: NewMember {
            id: MemberId(1),
            name: name("m1"),
            addresses: addresses(1),
            key: Digest([11; 32]),
        },
        admin: new_user(),
    },
    "create-user": Command::CreateUser(_) => Command::CreateUser(new_user()),
    "delete-user": Command::DeleteUser { .. } => Command::DeleteUser { user: user() },
    "create-token": Command::CreateToken(_) => Command::CreateToken(new_token()),
    "revoke-token": Command::RevokeToken { .. } => Command::RevokeToken { token: token() },
    "redeem": Command::Redeem(_) => Command::Redeem(redemption()),
    "record-refusal": Command::RecordRejection { .. } => Command::RecordRejection {
        request: "join of h1".to_owned(),
        reason: "no such token".to_owned(),
    },
    "remove-member": Command::RemoveMember { .. } => Command::RemoveMember { member: MemberId(3) },
    "set-inventory": Command::SetInventory { .. } => Command::SetInventory {
        host: host(1),
        inventory: inventory(),
    },
    "set-connectivity": Command::SetConnectivity { .. } => Command::SetConnectivity {
        hosts: vec![(host(1), Connectivity::Connected), (host(2), Connectivity::Disconnected)],
    },
    "cordon": Command::Cordon { .. } => Command::Cordon {
        host: host(1),
        reason: "new disks".to_owned(),
    },
    "uncordon": Command::Uncordon { .. } => Command::Uncordon { host: host(1) },
    "remove-host": Command::RemoveHost { .. } => Command::RemoveHost { host: host(1) },
    "create-image": Command::CreateImage(_) => Command::CreateImage(new_image()),
    "hold-image": Command::HoldImage { .. } => Command::HoldImage {
        image: image(),
        member: MemberId(2),
    },
    "delete-image": Command::DeleteImage { .. } => Command::DeleteImage { image: image() },
    "create-vm": Command::CreateVm(_) => Command::CreateVm(new_vm(1, "web-1")),
    "set-target": Command::SetTarget { .. } => Command::SetTarget {
        vm: vm(1),
        action: VmAction::Restart(StopMode::Graceful),
        operation: operation(2),
        expected: Some(LogIndex(7)),
    },
    "place": Command::Place { .. } => Command::Place { vm: vm(1), host: host(1) },
    "observe": Command::Observe { .. } => Command::Observe {
        host: host(1),
        generation: Generation(300),
        vms: vec![ObservedVm {
            restarts: 1,
            ..ObservedVm::new(vm(1), Generation(2), VmState::Running)
        }],
    },
    "cancel-operation": Command::CancelOperation { .. } => Command::CancelOperation {
        operation: operation(2),
    },
    "expire-operations": Command::ExpireOperations { .. } => Command::ExpireOperations {
        operations: vec![operation(2), operation(3)],
    },
    "allow-return": Command::AllowReturn { .. } => Command::AllowReturn {
        token: new_token(),
        host: host(1),
    },
    "set-spec": Command::SetSpec { .. } => Command::SetSpec {
        vm: vm(1),
        spec: new_vm(1, "web-1").spec,
        operation: operation(2),
        expected: None,
    },
    "note-silence": Command::SetReachability { .. } => Command::SetReachability {
        members: vec![(MemberId(2), Some(Timestamp(1_000))), (MemberId(3), None)],
    },
    "set-autopilot": Command::SetAutopilot { .. } => Command::SetAutopilot {
        remove_dead_after: Some(Millis(86_400_000)),
    },
    "transfer-lead": Command::TransferLeadership { .. } => Command::TransferLeadership {
        to: Some(MemberId(2)),
    },
    "recover": Command::Recover { .. } => Command::Recover {
        survivor: MemberId(1),
        last: LogIndex(300),
    },
    "migrate-vm": Command::MigrateVm { .. } => Command::MigrateVm {
        vm: vm(1),
        to: Some(host(2)),
        operation: operation(2),
        expected: None,
    },
    "record-backup": Command::RecordBackup => Command::RecordBackup,
    "adopt-host": Command::AdoptHost { .. } => Command::AdoptHost {
        host: host(1),
        inventory: inventory(),
    },
    "recall": Command::ResyncVms { .. } => Command::ResyncVms {
        host: host(1),
        held: vec![(held_vm(), VmState::Running)],
    },
    "end-recall": Command::FinishResync { .. } => Command::FinishResync {
        host: host(1),
        generation: Generation(300),
        vms: vec![vm(1)],
    },
    "fail-over": Command::FailOver { .. } => Command::FailOver {
        host: host(1),
        generation: Generation(7),
        moves: vec![(vm(1), Some(host(2))), (vm(2), None)],
    },
    "confirm-down": Command::ConfirmDown { .. } => Command::ConfirmDown {
        host: host(1),
        vms: FailoverScope::All,
    },
    "remove-lost-host": Command::RemoveLostHost { .. } => Command::RemoveLostHost { host: host(1) },
    "disarm": Command::Disarm { .. } => Command::Disarm { reason: "new switch".to_owned() },
    "arm": Command::Arm => Command::Arm,
    "adopt-order": Command::AdoptOverride { .. } => Command::AdoptOverride {
        host: host(1),
        vm: vm(1),
        order: LocalOverride {
            target: TargetState::Stopped,
            stop_mode: StopMode::Graceful,
            revision: Generation(5),
        },
    },
    "drain-host": Command::DrainHost { .. } => Command::DrainHost {
        host: host(1),
        reason: "new disks".to_owned(),
        parallel: 2,
        operation: operation(2),
    },
    "end-drain": Command::EndDrain { .. } => Command::EndDrain { host: host(1) },
    "record-console": Command::RecordConsole { .. } => Command::RecordConsole {
        vm: vm(1),
        port: ConsoleKind::Serial,
    },
    "clone-vm": Command::CloneVm { .. } => Command::CloneVm {
        source: vm(1),
        new: NewClone {
            id: vm(2),
            name: name("web-2"),
            start: StartPolicy::Start,
            operation: operation(2),
        },
        expected: Some(LogIndex(7)),
    },
    "record-volume": Command::RecordVolume { .. } => Command::RecordVolume {
        host: host(1),
        description: "volume web-data is to be deleted".to_owned(),
        deleted: Some(VolumeId::from_uuid(id(60))),
    },
    "adopt-vm": Command::AdoptVm { .. } => Command::AdoptVm {
        host: host(1),
        vm: new_vm(1, "mail"),
    },
    "migrate-slowed-vm": Command::MigrateSlowedVm { .. } => Command::MigrateSlowedVm {
        vm: vm(1),
        to: None,
        operation: operation(2),
        expected: None,
    },
    "place-replica": Command::PlaceReplica { .. } => Command::PlaceReplica {
        vm: vm(1),
        host: host(2),
    },
    "recall-replicas": Command::ResyncReplicas { .. } => Command::ResyncReplicas {
        host: host(2),
        vms: vec![vm(1)],
    },
    "observe-replicas": Command::ObserveReplicas { .. } => Command::ObserveReplicas {
        host: host(2),
        replicas: vec![ObservedReplica {
            vm: vm(1),
            status: ReplicaStatus::Receiver(Some(Timestamp(1_700_000_000_000))),
        }],
    },
    "upgrade": Command::Upgrade { .. } => Command::Upgrade { to: Version(7) },
});

samples!(actors: Actor {
    "system": Actor::System => Actor::System,
    "user": Actor::User { .. } => Actor::User { id: user(), name: name("ann") },
    "host": Actor::Host(_) => Actor::Host(host(1)),
    "member": Actor::Member(_) => Actor::Member(MemberId(2)),
    "token": Actor::Token(_) => Actor::Token(token()),
    "unknown": Actor::Unknown { .. } => Actor::Unknown { address: "10.0.0.9".to_owned() },
});

samples!(actions: VmAction {
    "start": VmAction::Start => VmAction::Start,
    "stop": VmAction::Stop(_) => VmAction::Stop(StopMode::Graceful),
    "restart": VmAction::Restart(_) => VmAction::Restart(StopMode::Force),
    "delete": VmAction::Delete => VmAction::Delete,
    "pause": VmAction::Pause => VmAction::Pause,
    "resume": VmAction::Resume => VmAction::Resume,
    "reset": VmAction::Reset => VmAction::Reset,
    "take-snapshot": VmAction::TakeSnapshot(_) => VmAction::TakeSnapshot(name("before")),
    "revert": VmAction::Revert(_) => VmAction::Revert(name("before")),
    "delete-snapshot": VmAction::DeleteSnapshot(_) => VmAction::DeleteSnapshot(name("before")),
    "delete-and-keep-disks": VmAction::DeleteAndKeepDisks => VmAction::DeleteAndKeepDisks,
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
    "user": Outcome::User(_) => Outcome::User(user()),
    "token": Outcome::Token(_) => Outcome::Token(token()),
    "host": Outcome::Host(_) => Outcome::Host(host(1)),
    "member": Outcome::Member(_) => Outcome::Member(MemberId(2)),
    "vm": Outcome::Vm { .. } => Outcome::Vm { vm: vm(1), operation: operation(2) },
    "image": Outcome::Image { .. } => Outcome::Image { image: image(), operation: operation(2) },
    "drain": Outcome::Drain { .. } => Outcome::Drain { host: host(1), operation: operation(2) },
});

samples!(rejection_codes: RejectionCode {
    "not-found": RejectionCode::NotFound => RejectionCode::NotFound,
    "name-taken": RejectionCode::NameTaken => RejectionCode::NameTaken,
    "conflict": RejectionCode::Conflict => RejectionCode::Conflict,
    "precondition-failed": RejectionCode::PreconditionFailed => RejectionCode::PreconditionFailed,
    "key-reused": RejectionCode::KeyReused => RejectionCode::KeyReused,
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
    "migrate-vm": OperationKind::MigrateVm => OperationKind::MigrateVm,
    "pause-vm": OperationKind::PauseVm => OperationKind::PauseVm,
    "resume-vm": OperationKind::ResumeVm => OperationKind::ResumeVm,
    "reset-vm": OperationKind::ResetVm => OperationKind::ResetVm,
    "take-snapshot": OperationKind::TakeSnapshot => OperationKind::TakeSnapshot,
    "revert-vm": OperationKind::RevertVm => OperationKind::RevertVm,
    "delete-snapshot": OperationKind::DeleteSnapshot => OperationKind::DeleteSnapshot,
    "drain-host": OperationKind::DrainHost => OperationKind::DrainHost,
    "clone-vm": OperationKind::CloneVm => OperationKind::CloneVm,
    "adopt-vm": OperationKind::AdoptVm => OperationKind::AdoptVm,
    "migrate-slowed-vm": OperationKind::MigrateSlowedVm => OperationKind::MigrateSlowedVm,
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
    "image": OperationSubject::Image(_) => OperationSubject::Image(image()),
    "host": OperationSubject::Host(_) => OperationSubject::Host(host(1)),
});

samples!(objects: EventObject {
    "cluster": EventObject::Cluster => EventObject::Cluster,
    "member": EventObject::Member(_) => EventObject::Member(MemberId(2)),
    "host": EventObject::Host(_) => EventObject::Host(host(1)),
    "vm": EventObject::Vm(_) => EventObject::Vm(vm(1)),
    "image": EventObject::Image(_) => EventObject::Image(image()),
    "token": EventObject::Token(_) => EventObject::Token(token()),
    "user": EventObject::User(_) => EventObject::User(user()),
    "operation": EventObject::Operation(_) => EventObject::Operation(operation(2)),
});

samples!(event_kinds: EventKind {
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
    "image.created": EventKind::ImageCreated => EventKind::ImageCreated,
    "image.deleted": EventKind::ImageDeleted => EventKind::ImageDeleted,
    "vm.created": EventKind::VmCreated => EventKind::VmCreated,
    "vm.placed": EventKind::VmPlaced => EventKind::VmPlaced,
    "vm.changed": EventKind::VmChanged => EventKind::VmChanged,
    "vm.observed": EventKind::VmObserved => EventKind::VmObserved,
    "vm.deleted": EventKind::VmDeleted => EventKind::VmDeleted,
    "operation.ended": EventKind::OperationEnded => EventKind::OperationEnded,
    "token.created": EventKind::TokenCreated => EventKind::TokenCreated,
    "token.revoked": EventKind::TokenRevoked => EventKind::TokenRevoked,
    "user.created": EventKind::UserCreated => EventKind::UserCreated,
    "user.deleted": EventKind::UserDeleted => EventKind::UserDeleted,
    "access.refused": EventKind::AccessRefused => EventKind::AccessRefused,
    "host.returned": EventKind::HostRejoined => EventKind::HostRejoined,
    "member.silent": EventKind::MemberUnreachable => EventKind::MemberUnreachable,
    "member.heard": EventKind::MemberReachable => EventKind::MemberReachable,
    "cluster.lead-transfer": EventKind::LeadershipTransfer => EventKind::LeadershipTransfer,
    "cluster.autopilot-changed": EventKind::AutopilotChanged => EventKind::AutopilotChanged,
    "cluster.recovered": EventKind::ClusterRecovered => EventKind::ClusterRecovered,
    "vm.migrating": EventKind::VmMigrating => EventKind::VmMigrating,
    "vm.migrated": EventKind::VmMigrated => EventKind::VmMigrated,
    "cluster.backed-up": EventKind::ClusterBackedUp => EventKind::ClusterBackedUp,
    "cluster.restored": EventKind::ClusterRestored => EventKind::ClusterRestored,
    "host.recalled": EventKind::HostResynced => EventKind::HostResynced,
    "vm.recalled": EventKind::VmResynced => EventKind::VmResynced,
    "vm.failed-over": EventKind::VmFailedOver => EventKind::VmFailedOver,
    "host.down": EventKind::HostDown => EventKind::HostDown,
    "ha.disarmed": EventKind::HaDisarmed => EventKind::HaDisarmed,
    "ha.armed": EventKind::HaArmed => EventKind::HaArmed,
    "host.drained": EventKind::HostDrained => EventKind::HostDrained,
    "host.drain-stopped": EventKind::HostDrainStopped => EventKind::HostDrainStopped,
    "vm.console-opened": EventKind::VmConsoleOpened => EventKind::VmConsoleOpened,
    "vm.ordered": EventKind::VmOverridden => EventKind::VmOverridden,
    "host.volume-changed": EventKind::VolumeChanged => EventKind::VolumeChanged,
    "vm.replica-placed": EventKind::VmReplicaPlaced => EventKind::VmReplicaPlaced,
    "cluster.upgraded": EventKind::ClusterUpgraded => EventKind::ClusterUpgraded,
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
fn an_entry_of_the_log_has_not_changed() {
    let key = RequestKey { id: RequestId::from_uuid(id(7)), fingerprint: Digest([1; 32]) };
    let plain = Envelope::system(Timestamp(1_000), Command::Uncordon { host: host(1) });
    let (_, actor) = actors().remove(1);
    let keyed = Envelope::from_actor(Timestamp(1_000), actor, Command::CreateVm(new_vm(1, "web")));
    let lines = [("plain", plain), ("once", keyed.once(key))].map(|(name, envelope)| {
        let bytes = envelope.encode().unwrap();
        assert_eq!(Envelope::decode(&bytes).unwrap(), envelope, "{name}");
        format!("{name}: {}\n", hex(&bytes))
    });
    insta::assert_snapshot!(lines.concat());
}

#[test]
fn answers_to_commands_have_not_changed() {
    let rejection = Rejection::new(RejectionCode::NameTaken, "taken").on("name");
    insta::assert_snapshot!(
        [
            bytes_of("outcome", outcomes()),
            bytes_of("code", rejection_codes()),
            bytes_of("refusal", vec![("on-a-field", rejection)]),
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
            bytes_of("object", objects()),
            bytes_of("event", event_kinds()),
        ]
        .concat()
    );
}

/// A state that has something of everything.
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
    lab.apply(Command::Redeem(member)).unwrap();
    let key = RequestKey { id: RequestId::from_uuid(id(7)), fingerprint: Digest([1; 32]) };
    let create = Command::CreateVm(new_vm(1, "web-1"));
    lab.apply_envelope(Envelope::from_actor(lab.clock(), Actor::System, create).once(key)).unwrap();
    lab.apply(Command::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    lab.create_vm(2, "web-2").unwrap();
    lab.apply(Command::Cordon { host: host(1), reason: "new disks".to_owned() }).unwrap();
    lab.apply(Command::RemoveHost { host: host(2) }).unwrap();
    let used = lab.token_for(71, host(1));
    lab.apply(Command::Redeem(crate::fixture::redemption(used, 9))).unwrap();
    lab.token_for(72, host(1));
    lab
}

#[test]
fn a_whole_snapshot_has_not_changed_and_gives_its_state_back() {
    insta::assert_snapshot!(snapshot_of(&whole_lab().state));
}

/// What it has more is written only while there is any.
#[test]
fn a_snapshot_of_the_second_version_has_not_changed_and_gives_its_state_back() {
    let mut lab = whole_lab();
    let mut less = lab.state.vm(vm(1)).unwrap().spec.clone();
    less.memory = ByteCount::mib(512);
    lab.edit(1, less, 90).unwrap();
    insta::assert_snapshot!(snapshot_of(&lab.state));
}

#[test]
fn a_snapshot_of_the_fourth_version_has_not_changed_and_gives_its_state_back() {
    let mut lab = whole_lab();
    let mut copied = lab.state.vm(vm(1)).unwrap().spec.clone();
    copied.disks = vec![DataDisk {
        name: name("data"),
        size: ByteCount::gib(1),
        bus: DiskBus::default(),
        cache: DiskCache::default(),
        pool: None,
        volume: None,
    }];
    copied.replicate = Some(ReplicationInterval(Millis(900_000)));
    lab.edit(1, copied, 90).unwrap();
    lab.add_host(3, 8, 8);
    lab.apply(Command::PlaceReplica { vm: vm(1), host: host(3) }).unwrap();
    insta::assert_snapshot!(snapshot_of(&lab.state));
}

#[test]
fn a_snapshot_of_the_fifth_version_has_not_changed_and_gives_its_state_back() {
    let mut lab = Fixture::new();
    lab.apply(Command::Upgrade { to: Version(7) }).unwrap();
    insta::assert_snapshot!(snapshot_of(&lab.state));
}

/// In lines, so that a difference shows where it is.
fn snapshot_of(state: &State) -> String {
    let bytes = state.to_plain_record().unwrap();
    for record in [&bytes, &state.to_snapshot().unwrap()] {
        assert_eq!(State::from_snapshot(record).as_ref(), Ok(state));
    }
    bytes.chunks(32).map(hex).collect::<Vec<_>>().join("\n")
}

/// One line for each sample, after proving that its bytes give it back.
fn bytes_of<T: Encode + Decode<()> + PartialEq + std::fmt::Debug>(
    family: &str,
    samples: Samples<T>,
) -> String {
    let mut lines = String::new();
    for (name, value) in samples {
        let bytes = codec::encode(&value).unwrap();
        assert_eq!(codec::decode::<T>(&bytes, RECORD_BYTES_MAX).as_ref(), Ok(&value), "{name}");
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
    NewUser { id: user(), name: name("admin"), role: Role::Admin, secret: Digest([12; 32]) }
}

fn new_token() -> NewToken {
    NewToken {
        id: token(),
        role: JoinRole::Host,
        secret: SECRET,
        expires_at: Timestamp(3_600_000),
        uses: 3,
        replaces: Some(MemberId(2)),
    }
}

fn redemption() -> Redemption {
    Redemption { member: Some(addresses(2)), ..crate::fixture::redemption(token(), 1) }
}

/// A VM as its host was told of it.
fn held_vm() -> DesiredVm {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web-1").unwrap();
    lab.apply(Command::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.state.desired_set(host(1)).unwrap().vms.remove(0)
}

fn inventory() -> HostInventory {
    HostInventory {
        name: name("h1"),
        agent_version: "0.1.0".to_owned(),
        hypervisor: "QEMU".to_owned(),
        capacity: HostCapacity {
            cpus: VcpuCount(8),
            memory: ByteCount::gib(8),
            disk: ByteCount::tib(1),
        },
        labels: Labels::default(),
        address: None,
        volumes: Vec::new(),
    }
}
