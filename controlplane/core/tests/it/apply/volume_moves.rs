//! Moves of detached volumes.

use novacron_controlplane_core::command::{HostCommand, OperationCommand};
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_controlplane_core::resources::operation::OperationSubject;
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::{ByteCount, VolumeId};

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
