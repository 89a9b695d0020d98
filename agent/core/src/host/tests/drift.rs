//! Tests of the `on_drift = "adopt"` policy.

use novacron_protocol::vm::OnDrift;

use super::*;
use crate::vm::ShutoffReason;

const OFF: (DomainState, ShutoffReason) = (DomainState::Off, ShutoffReason::ForcedOff);
const ON: (DomainState, ShutoffReason) = (DomainState::On, ShutoffReason::Unknown);

/// Test host with one VM that has `on_drift = "adopt"`. Journal writes complete immediately.
struct DriftHarness {
    host: HostReconciler,
    now: Duration,
    tasks: Vec<&'static str>,
}

fn adopting(revision: u64, target: TargetState) -> DesiredVm {
    let mut vm = DesiredVm { revision: Generation(revision), target, ..desired_vm(1) };
    vm.spec.on_drift = OnDrift::Adopt;
    vm
}

impl DriftHarness {
    fn new(vm: DesiredVm, seen: (DomainState, ShutoffReason)) -> Self {
        let journal = JournalState { desired: set(1, vec![vm]), ..JournalState::default() };
        let now = Duration::ZERO;
        let mut harness = Self { host: reconciler(now, journal), now, tasks: Vec::new() };
        harness.advance(0).observe(seen);
        harness
    }

    fn running() -> Self {
        Self::new(adopting(1, TargetState::Running), ON)
    }

    fn observe(&mut self, (state, shutoff_reason): (DomainState, ShutoffReason)) -> &mut Self {
        self.host.handle_observed(
            self.now,
            &[DomainInfo { shutoff_reason, ..DomainInfo::new(vm_id(1), state) }],
        );
        self.advance(0)
    }

    fn set_target(&mut self, revision: u64, target: TargetState) -> &mut Self {
        self.host
            .handle_desired(self.now, set(revision, vec![adopting(revision, target)]))
            .unwrap();
        self.advance(0)
    }

    fn advance(&mut self, seconds: u64) -> &mut Self {
        self.now += Duration::from_secs(seconds);
        self.host.handle_timeout(self.now);
        while let Some(action) = self.host.poll_action() {
            match action {
                HostAction::WriteJournal(_) => self.host.handle_persisted(self.now),
                HostAction::Perform { task, .. } => self.tasks.push(task.as_str()),
                HostAction::Observe | HostAction::Abandon { .. } => {}
            }
        }
        self
    }

    /// Advances the clock by 5 s. Returns the VM's locally overridden power state, if any, and the
    /// names of the tasks run so far.
    fn outcome(&mut self) -> (Option<TargetState>, Vec<&'static str>) {
        self.advance(5);
        (self.host.local_override(vm_id(1)).map(|order| order.target), self.tasks.clone())
    }
}

#[test]
fn external_state_change_becomes_a_local_override() {
    let mut harness = DriftHarness::running();
    for (seen, target) in [
        ((DomainState::Paused, ShutoffReason::Unknown), TargetState::Paused),
        (ON, TargetState::Running),
        ((DomainState::Off, ShutoffReason::PoweredOff), TargetState::Stopped),
        ((DomainState::Blocked, ShutoffReason::Unknown), TargetState::Running),
        (OFF, TargetState::Stopped),
    ] {
        assert_eq!(harness.observe(seen).outcome(), (Some(target), vec![]), "{seen:?}");
    }
}

#[test]
fn guest_crash_and_host_reboot_are_not_adopted() {
    let crashed = (DomainState::Off, ShutoffReason::Crashed);
    assert_eq!(DriftHarness::running().observe(crashed).outcome(), (None, vec!["prepare"]));
    assert_eq!(
        DriftHarness::new(adopting(1, TargetState::Running), OFF).outcome(),
        (None, vec!["prepare"])
    );
}

#[test]
fn external_stop_then_start_leaves_the_vm_running() {
    assert_eq!(
        DriftHarness::running().observe(OFF).advance(1).observe(ON).outcome(),
        (None, vec![])
    );
    let mut harness = DriftHarness::running();
    harness.observe(OFF).advance(2).observe(ON).set_target(2, TargetState::Stopped);
    assert_eq!(harness.outcome(), (Some(TargetState::Running), vec![]));
}

#[test]
fn explicit_request_supersedes_pending_drift() {
    let started = (None, vec!["prepare"]);
    assert_eq!(
        DriftHarness::running().observe(OFF).set_target(2, TargetState::Running).outcome(),
        started
    );
    let mut harness = DriftHarness::running();
    harness
        .observe(OFF)
        .host
        .handle_override(MS, vm_id(1), TargetState::Running, StopMode::Graceful)
        .unwrap();
    assert_eq!(harness.outcome(), (Some(TargetState::Running), vec!["prepare"]));
}

#[test]
fn external_start_without_a_lease_is_reverted() {
    let mut vm = adopting(1, TargetState::Stopped);
    vm.spec.ha = HaPolicy::Restart;
    assert_eq!(DriftHarness::new(vm, OFF).observe(ON).outcome(), (None, vec!["destroy"]));
}

#[test]
fn start_while_the_stop_is_being_journaled_is_adopted() {
    let mut harness = DriftHarness::running();
    harness.observe(OFF).now += Duration::from_secs(2);
    harness.host.handle_timeout(harness.now);
    assert_eq!(harness.observe(ON).outcome(), (Some(TargetState::Running), vec![]));
}
