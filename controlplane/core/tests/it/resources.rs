//! Tests of the shared metadata and the generic create, update and delete commands.

use novacron_controlplane_core::command::{HostCommand, ImageCommand, NewImage};
use novacron_controlplane_core::resources::host::HostSpec;
use novacron_controlplane_core::resources::image::ImageSpec;
use novacron_controlplane_core::resources::operation::OperationSpec;
use novacron_controlplane_core::resources::user::{Role, UserSpec};
use novacron_controlplane_core::resources::{Kind, ResourceId};
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Actor, Command, Envelope, Outcome, RejectionCode, State};
use novacron_protocol::limits::{OPERATIONS_RETAINED, USERS_MAX};
use novacron_protocol::vm::VmSpec;
use novacron_protocol::{ByteCount, Labels, UserId};

use crate::fixture::{self, Fixture, code, event_lines, field, host, id, name, operation, vm};

fn user(n: u128, user_name: &str) -> Manifest<UserSpec> {
    let spec = UserSpec::local(Some(Role::Viewer));
    Manifest::new(UserId::from_uuid(id(n)), name(user_name), spec)
}

fn first_manifest<S: Kind>(lab: &Fixture) -> Manifest<S> {
    lab.state.store::<S>().iter().next().unwrap().into()
}

#[test]
fn create_fills_in_the_metadata() {
    let (mut lab, ann) = (Fixture::new(), user(1, "ann"));
    let actor = Actor::User { id: UserId::from_uuid(id(8)), name: name("admin") };
    let create = Envelope::from_actor(lab.clock(), actor, Command::create(ann.clone()));
    assert_eq!(lab.apply_envelope(create), Ok(Outcome::Stored(ResourceId::User(ann.id))));
    let users = lab.state.store::<UserSpec>();
    let meta = &users.by_name("default", &ann.name).unwrap().meta;
    assert_eq!((meta.generation, meta.created_at), (lab.state.applied(), lab.clock()));
    assert_eq!(meta.owner, Some(name("admin")));
    assert_eq!(users.by_name("other", &ann.name), None);
    assert_eq!(users.by_name("default", &name("an")), None, "a prefix is not a match");
}

#[test]
fn create_checks_name_id_project_and_limit() {
    let mut lab = Fixture::new();
    let mut create = |manifest| lab.apply(Command::create(manifest));
    create(user(1, "ann")).unwrap();
    assert_eq!(code(create(user(2, "ann"))), RejectionCode::NameTaken);
    assert_eq!(code(create(user(1, "bob"))), RejectionCode::Conflict);
    assert_eq!(field(create(Manifest { project: name("other"), ..user(2, "bob") })).0, "project");
    for n in 2..USERS_MAX as u128 {
        create(user(100 + n, &format!("user-{n}"))).unwrap();
    }
    assert_eq!(code(create(user(2, "bob"))), RejectionCode::LimitReached);
}

#[test]
fn update_and_delete_check_the_generation() {
    let (mut lab, mut ann) = (Fixture::new(), user(1, "ann"));
    lab.apply(Command::create(ann.clone())).unwrap();
    let created = Some(lab.state.applied());
    lab.apply(Command::update(ann.clone(), created)).unwrap();
    ann.spec.role = Some(Role::Operator);
    lab.apply(Command::update(ann.clone(), created)).expect("a no-op keeps the generation");
    let updated = Some(lab.state.applied());
    assert_eq!(event_lines(&lab.state).matches("user.updated").count(), 1);
    for stale in
        [Command::update(ann.clone(), created), Command::delete::<UserSpec>(ann.id, created)]
    {
        assert_eq!(code(lab.apply(stale)), RejectionCode::PreconditionFailed);
    }
    assert_eq!(field(lab.apply(Command::update(user(1, "bob"), None))).0, "name");
    lab.apply(Command::delete::<UserSpec>(ann.id, updated)).unwrap();
    assert_eq!(code(lab.apply(Command::update(ann, None))), RejectionCode::NotFound);
    lab.apply(Command::create(user(2, "ann"))).expect("the name is free again");
}

#[test]
fn last_admin_cannot_be_demoted_or_deleted() {
    let mut lab = Fixture::new();
    let mut admin = first_manifest::<UserSpec>(&lab);
    admin.spec.role = Some(Role::Viewer);
    for command in [Command::delete::<UserSpec>(admin.id, None), Command::update(admin, None)] {
        assert_eq!(code(lab.apply(command)), RejectionCode::Conflict);
    }
}

#[test]
fn image_can_be_relabelled_but_not_changed() {
    let mut lab = Fixture::new();
    let mut tiny = first_manifest::<ImageSpec>(&lab);
    for label in ["os=linux", "os=bsd"] {
        tiny.labels = Labels::from_pairs([label]).unwrap();
        lab.apply(Command::update(tiny.clone(), None)).unwrap();
        assert_eq!(first_manifest(&lab), tiny);
    }
    let rebuilt = State::from_snapshot(&lab.state.to_snapshot().unwrap()).unwrap();
    assert_eq!(rebuilt, lab.state, "the label index has no stale entry");
    tiny.spec.size = ByteCount::gib(1);
    assert_eq!(field(lab.apply(Command::update(tiny, None))).0, "spec");
}

#[test]
fn uncordoning_by_update_cancels_a_drain() {
    let mut lab = Fixture::new();
    let (host, operation) = (lab.add_host(1, 8, 8), operation(1));
    let uncordoned = first_manifest::<HostSpec>(&lab);
    lab.apply(HostCommand::Drain { host, reason: "repair".into(), parallel: 1, operation })
        .unwrap();
    lab.apply(Command::update(uncordoned.clone(), None)).unwrap();
    assert_eq!(first_manifest(&lab), uncordoned);
    assert_eq!(lab.state.open_operations().count(), 0);
}

#[test]
fn generic_commands_cannot_bypass_dedicated_ones() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.run_vm(1, "web", 1);
    for command in [
        Command::create(Manifest::new(host(2), name("h2"), HostSpec::default())),
        Command::create(Manifest::new(vm(2), name("db"), *fixture::new_vm(2, "db").spec)),
        Command::update(first_manifest::<VmSpec>(&lab), None),
        Command::delete::<VmSpec>(vm(1), None),
        Command::delete::<OperationSpec>(operation(101), None),
    ] {
        assert_eq!(code(lab.apply(command)), RejectionCode::Invalid);
    }
}

#[test]
fn operations_that_finished_first_are_pruned_and_open_ones_never() {
    let mut lab = Fixture::new();
    lab.create_vm(1, "unplaced").unwrap();
    // Use descending operation ids, to verify that pruning follows completion order rather than id
    // order.
    let ids = (0..=OPERATIONS_RETAINED as u128).map(|n| operation(1_000_000 - n));
    for operation in ids.clone() {
        lab.apply(ImageCommand::Import(NewImage { operation, ..fixture::new_image() })).unwrap();
    }
    let retained = lab.state.operations().rev().map(|it| it.meta.id);
    assert!(retained.eq(ids.skip(1).chain([operation(101)])));
}
