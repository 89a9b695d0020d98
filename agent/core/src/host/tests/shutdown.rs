//! Guests stop, are saved or migrate when their host shuts down.

use DomainState::{Off, On, Paused};
use novacron_protocol::vm::{OnDrift, OnHostShutdown};

use super::*;

/// Returns a host whose VMs, numbered from 1, are in `states`.
fn host_with(states: &[DomainState], edit: impl FnOnce(&mut [DesiredVm])) -> HostReconciler {
    let mut vms: Vec<_> = (1..=states.len() as u128).map(desired_vm).collect();
    edit(&mut vms);
    let journal = JournalState { desired: set(1, vms), ..JournalState::default() };
    let mut host = reconciler(Duration::ZERO, journal);
    observe(&mut host, states);
    host
}

fn observe(host: &mut HostReconciler, states: &[DomainState]) {
    let domains = states.iter().zip(1..).map(|(state, id)| DomainInfo::new(vm_id(id), *state));
    // Polls are at least 10 ms apart.
    let now = host.poller.now() + MS * 10;
    host.handle_domain_event(now, vm_id(1));
    assert_eq!(actions(host), [HostAction::Observe]);
    host.handle_observed(now, &Vec::from_iter(domains));
}

/// Advances the shutdown, and completes the `expected` task for each of the VMs `ids`.
fn expect_tasks(host: &mut HostReconciler, expected: &str, ids: &[u128]) {
    host.advance_shutdown(MS);
    assert_eq!(tasks(host), Vec::from_iter(ids.iter().map(|id| (vm_id(*id), expected))));
    for id in ids {
        host.handle_task_done(MS, vm_id(*id), TaskOutcome::Done);
    }
}

#[test]
fn guests_stop_in_parallel_and_in_reverse_start_order() {
    let mut host = host_with(&[On, On, On, Paused], |vms| {
        for (vm, order) in vms.iter_mut().zip([1, 2, 2]) {
            (vm.spec.start_order, vm.spec.on_drift) = (Some(order), OnDrift::Adopt);
        }
        vms[3].target = TargetState::Paused;
    });
    host.begin_shutdown(MS);
    expect_tasks(&mut host, "shutdown", &[2, 3, 4]);
    observe(&mut host, &[On, Off, On, Off]);
    expect_tasks(&mut host, "shutdown", &[]);
    observe(&mut host, &[On, Off, Off, Off]);
    expect_tasks(&mut host, "shutdown", &[1]);
    observe(&mut host, &[Off; 4]);
    assert_eq!(host.advance_shutdown(MS), 0);
    host.handle_timeout(MS * 60_000);
    assert_eq!(actions(&mut host), [HostAction::Observe], "no VM starts or changes its target");
}

#[test]
fn earlier_forced_restart_does_not_shorten_the_grace_period() {
    let mut host = host_with(&[On], |vms| vms[0].stop_mode = StopMode::Force);
    host.begin_shutdown(MS);
    expect_tasks(&mut host, "shutdown", &[1]);
    host.handle_timeout(MS * 5_000);
    assert_eq!(tasks(&mut host), []);
    host.handle_timeout(MS * 121_000);
    assert_eq!(tasks(&mut host), [(vm_id(1), "destroy")]);
}

#[test]
fn guest_that_was_not_saved_is_shut_down() {
    let mut host = host_with(&[On, On], |vms| {
        vms.iter_mut().for_each(|vm| vm.spec.on_host_shutdown = OnHostShutdown::Save);
    });
    host.begin_shutdown(MS);
    expect_tasks(&mut host, "save", &[1, 2]);
    observe(&mut host, &[Off, On]);
    expect_tasks(&mut host, "shutdown", &[2]);
}

#[test]
fn guest_is_shut_down_if_its_migration_is_refused_or_never_starts() {
    let mut host = host_with(&[On, On, On], |vms| {
        vms.iter_mut().for_each(|vm| vm.spec.on_host_shutdown = OnHostShutdown::Migrate);
    });
    host.begin_shutdown(MS);
    assert_eq!([(); 3].map(|()| host.poll_evacuation(MS)), [Some(vm_id(1)), Some(vm_id(2)), None]);
    host.handle_evacuation_refused(vm_id(1));
    expect_tasks(&mut host, "shutdown", &[1]);
    assert_eq!(host.poll_evacuation(MS * 20_000), Some(vm_id(3)));
    host.advance_shutdown(MS * 31_000);
    assert_eq!(tasks(&mut host), [(vm_id(2), "shutdown")]);
}

#[test]
fn no_guest_migrates_when_the_site_loses_its_power() {
    let mut host = host_with(&[On], |vms| vms[0].spec.on_host_shutdown = OnHostShutdown::Migrate);
    host.begin_power_loss(MS);
    assert_eq!(host.poll_evacuation(MS), None);
    expect_tasks(&mut host, "shutdown", &[1]);
}
