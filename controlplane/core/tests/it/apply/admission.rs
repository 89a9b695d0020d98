//! Requests for a migrating VM.

use novacron_controlplane_core::Envelope;
use novacron_controlplane_core::command::{HostCommand, VmAction, VmCommand};
use novacron_controlplane_core::resources::operation::OperationStatus;
use novacron_controlplane_core::resources::vm::admission::{VmActivity, VmRequest};
use novacron_protocol::migration::MigrationOutcome;
use novacron_protocol::vm::{DiskRetention, StopMode, TargetState, VmState};
use novacron_protocol::wire::desired::ObservedVm;

use super::backups::cluster;
use super::host_choice::migrate;
use crate::fixture::{Fixture, field, host, name, operation, vm};

fn migrating() -> Fixture {
    let mut lab = cluster();
    lab.apply(migrate()).unwrap();
    lab
}

fn activity(lab: &Fixture) -> VmActivity {
    lab.state.activities(lab.state.vm(vm(1)).unwrap())[0]
}

#[test]
fn start_of_a_running_vm_succeeds_without_disturbing_its_migration() {
    let mut lab = migrating();
    let before = lab.state.desired_set(host(1));
    lab.act(1, VmAction::Start, 2).unwrap();
    let states = [1, 2].map(|n| &lab.state.operation(operation(n)).unwrap().status.state);
    assert_eq!(states, [&OperationStatus::Running, &OperationStatus::Done]);
    assert_eq!(lab.state.desired_set(host(1)), before);
}

#[test]
fn snapshot_is_refused_but_a_stop_cancels_the_migration() {
    let mut lab = migrating();
    let allowed = lab.state.allowed_actions(lab.state.vm(vm(1)).unwrap(), &[activity(&lab)]);
    assert!(allowed.contains(&VmRequest::Stop) && !allowed.contains(&VmRequest::TakeSnapshot));
    assert_eq!(field(lab.act(1, VmAction::TakeSnapshot(name("one")), 2)).1, "VM db is migrating");
    assert_eq!(activity(&lab), VmActivity::Migrating);
    lab.act(1, VmAction::Stop(StopMode::Graceful), 3).unwrap();
    assert_eq!(activity(&lab), VmActivity::EndingMigration);
}

#[test]
fn start_that_release_0_2_logged_cancels_the_migration_as_it_did_then() {
    let mut lab = migrating();
    let start = VmCommand::SetTarget {
        vm: vm(1),
        action: VmAction::Start,
        operation: operation(2),
        expected: None,
    };
    lab.apply_envelope(Envelope { hosts: None, ..Envelope::system(lab.clock(), start.into()) })
        .unwrap();
    assert_eq!(activity(&lab), VmActivity::EndingMigration);
}

#[test]
fn deletion_during_the_switchover_keeps_the_copy_on_the_source_unless_it_purges() {
    for purge in [false, true] {
        let mut lab = migrating();
        lab.act(1, VmAction::Delete { keep_disks: false, purge }, 2).unwrap();
        // The handover wins the race against the cancellation.
        let set = lab.state.desired_set(host(1)).unwrap();
        let attempt = lab.state.vm(vm(1)).unwrap().status.attempts;
        let vms = vec![ObservedVm {
            migration_outcome: Some(MigrationOutcome::Completed { attempt }),
            ..ObservedVm::new(vm(1), set.vms[0].revision, VmState::Stopped)
        }];
        lab.apply(HostCommand::Observe { host: host(1), generation: set.generation, vms }).unwrap();
        lab.report(1, VmState::Absent, "").unwrap();
        let left = lab.state.desired_set(host(1)).unwrap().vms.remove(0);
        assert_eq!(
            (left.target, left.retention == DiskRetention::All),
            (TargetState::Absent, !purge)
        );
    }
}
