//! Reverts to snapshots.

use super::*;

#[test]
fn revert_restores_the_defined_revision() {
    let mut harness = VmHarness::running();
    harness.update(|vm| vm.action = action(1, OneShotKind::LiveUpdate { complete: true }));
    harness.journal();
    harness.steps(&["action"]);
    assert_eq!(harness.reconciler.observed().defined, Generation(2));
    harness.observe(Some(DomainState::On));
    harness.update(|vm| vm.action = action(2, OneShotKind::Revert("before".parse().unwrap())));
    harness.journal();
    assert_eq!(harness.next(), Some("action"));
    harness.end(TaskOutcome::Reverted(Generation(1)));
    let observed = harness.reconciler.observed();
    assert_eq!((observed.defined, &*observed.action_failure), (Generation(1), ""));
}

/// Returns a stopped VM whose revert to a snapshot with memory is journaled.
fn reverting() -> VmHarness {
    let mut harness = VmHarness::new(|vm| vm.target = TargetState::Stopped);
    harness.observe(Some(DomainState::Off));
    harness.update(|vm| vm.action = action(1, OneShotKind::Revert("running".parse().unwrap())));
    harness.journal();
    harness
}

#[test]
fn revert_is_not_done_before_the_guest_is_seen() {
    let mut harness = reverting();
    assert_eq!(harness.next(), Some("action"));
    harness.end(TaskOutcome::Reverted(Generation(1)));
    assert_eq!(harness.reconciler.observed().actions, 0);
    harness.observe(Some(DomainState::On));
    assert_eq!((harness.reconciler.observed().actions, harness.state()), (1, VmState::Running));
}

#[test]
fn stop_during_a_revert_is_not_done_before_the_guest_is_seen() {
    let mut harness = reverting();
    harness.update(|vm| (vm.action, vm.stop_mode) = (None, StopMode::Force));
    let is_done = |harness: &VmHarness| {
        let observed = harness.reconciler.observed();
        (observed.revision, observed.state) == (Generation(3), VmState::Stopped)
    };
    assert!(!is_done(&harness));
    assert_eq!(harness.next(), Some("action"));
    assert!(!is_done(&harness));
    harness.end(TaskOutcome::Reverted(Generation(1)));
    assert!(!is_done(&harness));
    harness.observe(Some(DomainState::On));
    assert_eq!(harness.next(), Some("destroy"));
    assert!(!is_done(&harness));
    harness.end(TaskOutcome::Done);
    harness.observe(Some(DomainState::Off));
    assert!(is_done(&harness));
}
