//! Moves of detached volumes.

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{HostCommand, Manifest, OperationCommand};
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::operation::OperationSubject;
use novacron_protocol::identity::project::ProjectSpec;
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::{ByteCount, ObjectId, VolumeId};

use crate::fixture::{Fixture, host, id, name};

fn volume() -> VolumeId {
    VolumeId::from_uuid(id(7))
}

fn moving() -> (Fixture, OperationSubject) {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.offer_pools(1, &[("fast", 100, 1), ("slow", 100, 2)]);
    let mut inventory = lab.state.host(host(1)).unwrap().status.inventory.clone().unwrap();
    inventory.volumes = vec![Volume {
        id: volume(),
        name: name("data"),
        size: ByteCount::gib(1),
        pool: None,
        project: None,
    }];
    lab.apply(HostCommand::SetInventory { host: host(1), inventory }).unwrap();
    move_to(&mut lab, "fast").unwrap();
    (lab, OperationSubject::Volume(volume()))
}

fn move_to(lab: &mut Fixture, pool: &str) -> ApplyResult {
    lab.apply(OperationCommand::MoveVolume {
        volume: volume(),
        host: host(1),
        to: Some(name(pool)),
    })
}

#[test]
fn moving_volume_cannot_be_deleted_resized_or_moved_elsewhere() {
    let (mut lab, subject) = moving();
    move_to(&mut lab, "fast").unwrap();
    assert_eq!(lab.state.operations().filter(|it| it.spec.subject == subject).count(), 1);
    move_to(&mut lab, "slow").unwrap_err();
    for (deleted, reserved) in [(Some(volume()), None), (None, Some((volume(), ByteCount::gib(2))))]
    {
        let change = HostCommand::RecordVolume {
            host: host(1),
            description: String::new(),
            deleted,
            reserved,
        };
        assert!(lab.apply(change).unwrap_err().message.contains("moving to another pool"));
    }
}

#[test]
fn cancelled_move_ends_as_its_host_reports() {
    for (failure, result) in [(Some("aborted".to_owned()), "cancelled"), (None, "done")] {
        let (mut lab, subject) = moving();
        lab.cancel_on(subject).unwrap();
        assert_eq!(lab.operation_on(subject), "move-volume running: cancelling");
        let operation = lab.state.latest_operation_on(subject).unwrap().meta.id;
        lab.apply(OperationCommand::EndVolumeMove { operation, failure }).unwrap();
        assert_eq!(lab.operation_on(subject), format!("move-volume {result}"));
        assert!(lab.state.volume_move(volume()).is_none());
    }
}

#[test]
fn move_needs_a_pool_of_the_project_and_keeps_that_pool_from_being_deleted() {
    let (mut lab, subject) = moving();
    let pool = |lab: &Fixture, pool| lab.state.pool(&name(pool)).unwrap().clone();
    let delete =
        Command::Delete { id: ResourceId::Pool(pool(&lab, "fast").meta.id), expected: None };
    assert!(lab.apply(delete.clone()).unwrap_err().message.contains("a volume is moving"));
    let operation = lab.state.latest_operation_on(subject).unwrap().meta.id;
    lab.apply(OperationCommand::EndVolumeMove { operation, failure: Some("full".to_owned()) })
        .unwrap();
    lab.apply(delete).unwrap();

    lab.apply(Command::create(Manifest::new(
        ObjectId::from_uuid(id(9)),
        name("other"),
        ProjectSpec::default(),
    )))
    .unwrap();
    let mut slow = Manifest::from(&pool(&lab, "slow"));
    slow.spec.settings.projects = [name("other")].into();
    lab.apply(Command::update(slow, None)).unwrap();
    assert!(move_to(&mut lab, "slow").unwrap_err().message.contains("is not among the projects"));
}
