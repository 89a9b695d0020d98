//! Tests of a host that has a copy of a VM which belongs to another host.

use novacron_protocol::migration::MigrationRole;
use novacron_protocol::vm::DiskRetention;
use novacron_protocol::wire::site::{FailoverDisks, FailoverPlan, SiteEventKind};

use super::*;
use crate::site::testing::{empty_site, host as host_id};

/// Completes all journal writes and polls, which find VM 1 in `state`. Returns the tasks that begin.
fn settle(host: &mut HostReconciler, state: DomainState) -> Vec<VmTask> {
    let mut begun = Vec::new();
    for _ in 0..8 {
        let now = host.poller.now() + MS * 10;
        host.handle_timeout(now);
        for action in actions(host) {
            match action {
                HostAction::WriteJournal(_) => host.handle_persisted(now),
                HostAction::Observe => {
                    host.handle_observed(now, &[DomainInfo::new(vm_id(1), state)]);
                }
                HostAction::Perform { task, .. } => begun.push(task),
                HostAction::Abandon { .. } => {}
            }
        }
    }
    begun
}

/// Returns host 1, which has lost its journal.
fn new_host() -> HostReconciler {
    let options = SiteOptions::new(host_id(1), 1, Default::default());
    HostReconciler::new(Duration::ZERO, JournalState::default(), options)
}

fn double_runs(host: &HostReconciler) -> usize {
    host.site_report().events.iter().filter(|it| it.kind == SiteEventKind::RanTwice).count()
}

#[test]
fn takeover_of_a_running_guest_is_reported_if_the_control_plane_tells_of_it() {
    for (epoch, state, events) in
        [(1, DomainState::On, 1), (1, DomainState::Off, 0), (0, DomainState::On, 0)]
    {
        let mut host = new_host();
        host.handle_desired(MS, set(1, vec![desired_vm(1)])).unwrap();
        settle(&mut host, state);
        let (target, retention) = (TargetState::Absent, DiskRetention::All);
        let leftover = DesiredVm { epoch, target, retention, ..desired_vm(1) };
        host.handle_desired(MS, set(2, vec![leftover])).unwrap();
        settle(&mut host, state);
        assert_eq!(double_runs(&host), events, "epoch {epoch}, {state:?}");
    }
}

/// Returns the set of a host that is the standby host of VM 1, which host 2 runs in epoch 4.
fn standby_set() -> DesiredSet {
    let plan = FailoverPlan {
        partner: host_id(2),
        disks: FailoverDisks::Replica,
        is_armed: true,
        released_at: Default::default(),
    };
    let mut vm = DesiredVm { epoch: 4, failover: Some(plan.into()), ..desired_vm(1) };
    vm.spec.ha = HaPolicy::Restart;
    DesiredSet { standby: vec![vm], site: Some(empty_site().into()), ..set(1, Vec::new()) }
}

#[test]
fn takeover_is_recovered_from_the_files_after_the_journal_was_lost() {
    for state in [DomainState::On, DomainState::Off] {
        let mut host = new_host();
        host.handle_resident_epochs([(vm_id(1), 6)].into());
        assert_eq!(settle(&mut host, state), []);
        host.handle_desired(MS, standby_set()).unwrap();
        assert_eq!(settle(&mut host, state), []);
        let (vm, _) = host.vm(vm_id(1)).unwrap();
        assert_eq!((vm.epoch, vm.target, vm.disks_created), (6, TargetState::Running, true));
        let [(_, taken)] = host.site_report().takeovers[..] else { panic!("not reported") };
        assert_eq!((taken.epoch, taken.host, taken.standby), (6, host_id(1), host_id(2)));
    }
}

#[test]
fn running_copy_on_a_standby_host_is_set_aside_without_proof_of_a_takeover() {
    let mut host = new_host();
    host.handle_resident_epochs([(vm_id(1), 4)].into());
    host.handle_desired(MS, standby_set()).unwrap();
    assert_eq!(settle(&mut host, DomainState::On), [VmTask::Destroy]);
    assert_eq!((double_runs(&host), host.report().unwrap().vms), (1, Vec::new()));
    host.handle_task_done(MS, vm_id(1), TaskOutcome::Done);
    let begun = settle(&mut host, DomainState::Off);
    assert!(matches!(&begun[..], [VmTask::Remove(vm)] if vm.retention == DiskRetention::All));
    host.handle_task_done(MS, vm_id(1), TaskOutcome::Done);
    host.handle_timeout(MS * 20_000);
    assert!(actions(&mut host).contains(&HostAction::Observe));
    host.handle_observed(MS * 20_000, &[]);
    assert!(!host.owns(vm_id(1)) && host.resync_state().is_some());
}

#[test]
fn unlisted_guest_is_left_running_and_reported_if_the_host_has_owned_it() {
    for was_resident in [false, true] {
        let mut host = new_host();
        host.handle_resident_epochs(was_resident.then_some((vm_id(1), 6)).into_iter().collect());
        host.handle_desired(MS, set(1, Vec::new())).unwrap();
        assert_eq!(settle(&mut host, DomainState::On), []);
        assert_eq!(double_runs(&host), usize::from(was_resident));
    }
}

fn incoming_set() -> DesiredSet {
    let migration_role = MigrationRole::Destination { attempt: 1, from: host_id(2) };
    set(1, vec![DesiredVm { migration_role, ..desired_vm(1) }])
}

fn restarted_destination() -> HostReconciler {
    reconciler(Duration::ZERO, JournalState { desired: incoming_set(), ..JournalState::default() })
}

#[test]
fn stray_guest_on_the_destination_is_discarded_and_does_not_complete_the_migration() {
    let (mut running, mut restarted) = (new_host(), restarted_destination());
    running.handle_desired(MS, incoming_set()).unwrap();
    restarted.handle_resident_epochs([(vm_id(1), 0)].into());
    for mut host in [running, restarted] {
        assert_eq!(settle(&mut host, DomainState::On), [], "the source has not asked yet");
        assert_eq!(host.report().unwrap().vms[0].state, VmState::Preparing);
        let readiness = host.handle_prepare_migration(MS, vm_id(1), host_id(2), 1);
        assert_eq!(readiness, DestinationReadiness::Preparing);
        assert_eq!(settle(&mut host, DomainState::On), [VmTask::Destroy]);
        host.handle_task_done(MS, vm_id(1), TaskOutcome::Done);
        assert!(matches!(settle(&mut host, DomainState::Off)[..], [VmTask::Remove(_)]));
        assert_eq!(double_runs(&host), 1);
    }
}

#[test]
fn guest_that_arrived_before_an_agent_restart_completes_the_migration() {
    let mut host = restarted_destination();
    assert_eq!(settle(&mut host, DomainState::On), []);
    let readiness = host.handle_prepare_migration(MS, vm_id(1), host_id(2), 1);
    assert_eq!(readiness, DestinationReadiness::Unexpected);
    assert_eq!(host.report().unwrap().vms[0].state, VmState::Running);
}
