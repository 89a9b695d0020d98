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
use novacron_protocol::group::InstanceHealth;
use novacron_protocol::host::{Connectivity, HostCapacity, HostInventory};
use novacron_protocol::identity::access::{AccessKind, PermissionRule, Verb};
use novacron_protocol::identity::pki::TrustBundle;
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::limits::RECORD_BYTES_MAX;
use novacron_protocol::scheduling::cloud::SecretRef;
use novacron_protocol::scheduling::rebalance::RebalancerSettings;
use novacron_protocol::storage::disk_move::MoveDisks;
use novacron_protocol::storage::replica::{ObservedReplica, ReplicaStatus, Replication};
use novacron_protocol::version::Version;
use novacron_protocol::vm::{ConsoleKind, DataDisk, LocalOverride, StopMode, TargetState, VmState};
use novacron_protocol::wire::desired::{DesiredVm, ObservedVm};
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{
    ByteCount, ClusterId, Digest, Generation, LogIndex, MemberId, Millis, ObjectId, RequestId,
    Timestamp, TokenId, UserId, VcpuCount, VolumeId,
};

use self::commands::commands;
use self::enums::{
    actions, actors, event_kinds, member_roles, operation_kinds, operation_statuses, outcomes,
    rejection_codes, roles, start_policies, subjects,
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
        pub(super) fn $function() -> Samples<$type> {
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

// These follow the macro, because they use it.
mod commands;
mod enums;
mod versions;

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
        let old = Envelope { hosts: None, ..envelope.clone() };
        let new = Envelope { hosts: Some([(vm(1), host(2))].into()), ..envelope };
        let (mut old_bytes, bytes) = (old.encode().unwrap(), new.encode().unwrap());
        // Release 0.2.0 did not write the last field.
        old_bytes.pop();
        assert_eq!([Envelope::decode(&old_bytes), Envelope::decode(&bytes)], [Ok(old), Ok(new)]);
        format!("{name}: {}\n{name}-with-hosts: {}\n", hex(&old_bytes), hex(&bytes))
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
    let binding = BindingSpec {
        subject: Subject::User(user()),
        role: name("support"),
        cluster_wide: false,
        site: None,
    };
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
fn state_digest_has_not_changed() {
    insta::assert_snapshot!(format!("digest: {}", hex(&whole_lab().state.digest().0)));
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
    copied.replicate = Some(Replication::Every(Millis(900_000)));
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
            replaces: Some(MemberId(2)),
            ..TokenSpec::new(JoinRole::Host, SECRET, Timestamp(3_600_000), 3)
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
