//! Tests of the restarts and actions that schedules request.

use novacron_protocol::migration::MigrationRole;
use novacron_protocol::vm::{OnDisconnect, OneShotKind};

use super::*;

fn running(vm: DesiredVm) -> HostReconciler {
    let journal = JournalState { desired: set(1, vec![vm]), ..JournalState::default() };
    let mut host = reconciler(Duration::ZERO, journal);
    grant(&mut host, Duration::ZERO, Duration::ZERO);
    actions(&mut host);
    host.handle_observed(MS, &[DomainInfo::new(vm_id(1), DomainState::On)]);
    host
}

#[test]
fn scheduled_restart_is_graceful_even_after_a_forced_stop() {
    let mut host = running(DesiredVm { stop_mode: StopMode::Force, ..desired_vm(1) });
    assert!(host.begin_scheduled_restart(vm_id(1)));
    assert_eq!(tasks(&mut host), [(vm_id(1), "shutdown")]);
    host.handle_task_done(MS, vm_id(1), TaskOutcome::Done);
    actions(&mut host);
    host.handle_timeout(MS * 1_500);
    assert_eq!(tasks(&mut host), []);
    host.handle_observed(MS * 1_500, &[DomainInfo::new(vm_id(1), DomainState::Off)]);
    for step in ["prepare", "define", "start"] {
        assert_eq!(tasks(&mut host), [(vm_id(1), step)]);
        host.handle_task_done(MS * 1_500, vm_id(1), TaskOutcome::Done);
    }
    assert!(tasks(&mut host).is_empty() && host.is_settled(vm_id(1)));
}

#[test]
fn scheduled_action_excludes_others_and_is_not_reported_as_a_users() {
    let mut host = running(desired_vm(1));
    assert!(host.begin_scheduled_action(vm_id(1), OneShotKind::Reset).is_some());
    assert!(host.begin_scheduled_action(vm_id(1), OneShotKind::Reset).is_none());
    host.handle_task_done(MS, vm_id(1), TaskOutcome::Rejected("full".to_owned()));
    assert_eq!(host.report().unwrap().vms[0].action_failure, "");
}

#[test]
fn schedules_wait_while_another_host_may_own_the_vm() {
    let from = HostId::from_uuid(vm_id(2).as_uuid());
    let migration_role = MigrationRole::Destination { attempt: 1, from };
    assert!(!running(DesiredVm { migration_role, ..desired_vm(1) }).may_run_schedules(vm_id(1)));
    for (policy, runs) in [(OnDisconnect::Keep, true), (OnDisconnect::Fence, false)] {
        let mut vm = desired_vm(1);
        vm.spec.on_disconnect = policy;
        let mut host = running(vm);
        assert!(host.may_run_schedules(vm_id(1)));
        host.handle_timeout(Duration::from_secs(3_600));
        assert_eq!(host.may_run_schedules(vm_id(1)), runs);
    }
}
