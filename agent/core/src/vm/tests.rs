//! Tests of the VM reconciler.

mod revert;

use super::testing::{desired_vm, vm_id};
use super::*;
use novacron_protocol::limits::TEXT_LEN_MAX;
use novacron_protocol::migration::{MigrationRole, MigrationTarget};
use novacron_protocol::vm::{DiskOrigin, HaPolicy, StopMode};
use novacron_protocol::{Generation, HostId};

/// A VM reconciler with a manual clock.
struct VmHarness {
    reconciler: VmReconciler,
    now: Duration,
}

impl VmHarness {
    fn new(change: impl FnOnce(&mut DesiredVm)) -> Self {
        let mut desired = desired_vm(1);
        change(&mut desired);
        let counts = VmProgress::settled(&desired);
        Self { reconciler: VmReconciler::new(Arc::new(desired), counts, None), now: Duration::ZERO }
    }

    /// Returns a test harness whose VM is running and has no pending task.
    fn running() -> Self {
        let mut harness = Self::new(|_| {});
        harness.observe(Some(DomainState::On));
        assert_eq!(harness.next(), None);
        harness
    }

    fn observe(&mut self, seen: Option<DomainState>) {
        self.reconciler.handle_seen(self.now, seen);
    }

    fn update(&mut self, change: impl FnOnce(&mut DesiredVm)) {
        let mut desired = (**self.reconciler.desired()).clone();
        desired.revision = desired.revision.next();
        change(&mut desired);
        self.reconciler.handle_desired(Arc::new(desired));
    }

    fn next(&mut self) -> Option<&'static str> {
        self.reconciler.poll_task().map(|task| task.as_str())
    }

    fn end(&mut self, outcome: TaskOutcome) {
        self.reconciler.handle_outcome(self.now, outcome);
    }

    /// Simulates writing the VM's changed [`VmProgress`] to the journal. Returns the value written,
    /// or `None` if it had not changed.
    fn journal(&mut self) -> Option<VmProgress> {
        let counts = self.reconciler.poll_progress();
        counts.inspect(|counts| self.reconciler.handle_progress_journaled(*counts))
    }

    /// Asserts that the next tasks are `steps`, and completes each successfully.
    fn steps(&mut self, steps: &[&str]) {
        for step in steps {
            assert_eq!(self.next(), Some(*step));
            self.end(TaskOutcome::Done);
        }
    }

    fn advance(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
        self.reconciler.handle_timeout(self.now);
    }

    fn state(&self) -> VmState {
        self.reconciler.observed().state
    }
}

#[test]
fn a_new_vm_is_prepared_defined_and_started() {
    let mut harness = VmHarness::new(|_| {});
    assert_eq!(harness.next(), None, "no task starts before the first poll");
    harness.observe(None);
    harness.steps(&["prepare", "define", "start"]);
    assert_eq!((harness.next(), harness.state()), (None, VmState::Running));
}

#[test]
fn a_vm_that_should_be_stopped_is_made_and_not_started() {
    let mut harness = VmHarness::new(|vm| vm.target = TargetState::Stopped);
    harness.observe(None);
    harness.steps(&["prepare", "define"]);
    assert_eq!((harness.next(), harness.state()), (None, VmState::Stopped));
}

#[test]
fn guest_ignoring_shutdown_is_forced_off_after_the_grace_period() {
    let mut harness = VmHarness::running();
    harness.update(|vm| vm.target = TargetState::Stopped);
    harness.steps(&["shutdown"]);
    assert_eq!((harness.next(), harness.state()), (None, VmState::Stopping));
    harness.advance(9);
    harness.observe(Some(DomainState::On));
    assert_eq!(harness.next(), None);
    harness.advance(1);
    harness.steps(&["destroy"]);
    assert_eq!((harness.next(), harness.state()), (None, VmState::Stopped));
}

#[test]
fn guest_gets_two_minutes_by_default_and_a_forced_stop_is_reported() {
    for is_forced in [false, true] {
        let mut harness = VmHarness::running();
        harness.update(|vm| vm.spec.stop_timeout = Default::default());
        harness.update(|vm| vm.target = TargetState::Stopped);
        harness.steps(&["shutdown"]);
        harness.advance(119);
        harness.steps(&["shutdown"]);
        assert_eq!(harness.next(), None);
        if is_forced {
            harness.advance(1);
            harness.steps(&["destroy"]);
        }
        harness.observe(Some(DomainState::Off));
        let seen = harness.reconciler.observed();
        assert_eq!((seen.forced_off, seen.reason.contains("forced off")), (is_forced, is_forced));
        harness.update(|vm| vm.target = TargetState::Running);
        assert!(!harness.reconciler.observed().forced_off);
    }
}

#[test]
fn shutdown_request_is_repeated_until_the_stop_is_cancelled() {
    let mut harness = VmHarness::running();
    let mode = StopMode::Within(novacron_protocol::Millis(60_000));
    harness.update(|vm| (vm.target, vm.stop_mode) = (TargetState::Stopped, mode));
    for _ in 0..3 {
        harness.steps(&["shutdown"]);
        harness.advance(9);
        assert_eq!(harness.next(), None);
        harness.advance(1);
    }
    harness.update(|vm| vm.target = TargetState::Running);
    assert_eq!(harness.next(), None);
}

#[test]
fn addresses_are_kept_until_the_guest_stops() {
    let mut harness = VmHarness::running();
    let [v4, v6] = ["192.0.2.1", "2001:db8::1"].map(|text| text.parse::<IpAddr>().unwrap());
    let vm = &mut harness.reconciler;
    let lookups: Vec<u64> =
        (0..12).filter(|s| vm.poll_address_lookup(Duration::from_secs(*s))).collect();
    assert_eq!(lookups, [0, 1, 3, 6, 10]);
    assert!(vm.handle_addresses(vec![v6, v4]));
    assert!(!vm.handle_addresses(Vec::new()));
    assert_eq!(vm.observed().addresses, [v4, v6]);
    harness.observe(Some(DomainState::Off));
    assert!(!harness.reconciler.handle_addresses(vec![v4]), "a late result is ignored");
    assert!(harness.reconciler.observed().addresses.is_empty());
}

#[test]
fn failed_acpi_shutdown_still_stops_the_vm() {
    let mut harness = VmHarness::running();
    harness.update(|vm| vm.target = TargetState::Stopped);
    assert_eq!(harness.next(), Some("shutdown"));
    harness.end(TaskOutcome::Rejected("no ACPI".to_owned()));
    assert_eq!(harness.state(), VmState::Stopping);
    harness.advance(10);
    harness.steps(&["destroy"]);
    assert_eq!(harness.state(), VmState::Stopped);
}

#[test]
fn hypervisor_loss_during_a_step_backs_off() {
    let mut harness = VmHarness::new(|_| {});
    harness.observe(None);
    harness.steps(&["prepare", "define"]);
    for wait in [1, 2, 4] {
        assert_eq!(harness.next(), Some("start"));
        harness.end(TaskOutcome::Unreachable);
        harness.observe(Some(DomainState::Off));
        assert_eq!(harness.next(), None, "the retry must wait for the backoff");
        assert_eq!(harness.reconciler.observed().reason, UNREACHABLE);
        harness.advance(wait);
        harness.steps(&["prepare", "define"]);
    }
}

#[test]
fn forced_stop_overrides_a_pending_shutdown() {
    let mut harness = VmHarness::running();
    harness.update(|vm| vm.target = TargetState::Stopped);
    harness.steps(&["shutdown"]);
    harness.update(|vm| vm.stop_mode = StopMode::Force);
    harness.steps(&["destroy"]);
    assert_eq!(harness.state(), VmState::Stopped);
}

#[test]
fn cancelled_stop_leaves_the_vm_running() {
    for off_in_time in [true, false] {
        let mut harness = VmHarness::running();
        harness.update(|vm| vm.target = TargetState::Stopped);
        harness.steps(&["shutdown"]);
        harness.update(|vm| vm.target = TargetState::Running);
        assert_eq!(harness.next(), None);
        if off_in_time {
            harness.observe(Some(DomainState::Off));
            harness.steps(&["prepare", "define", "start"]);
        } else {
            harness.advance(10);
        }
        assert_eq!((harness.next(), harness.state()), (None, VmState::Running));
    }
}

#[test]
fn a_removed_vm_is_halted_first_and_stays_removed() {
    let mut harness = VmHarness::running();
    harness.update(|vm| (vm.target, vm.stop_mode) = (TargetState::Absent, StopMode::Force));
    harness.steps(&["destroy", "remove"]);
    harness.observe(None);
    assert_eq!((harness.next(), harness.state()), (None, VmState::Absent));
}

#[test]
fn removal_cleans_up_files_without_a_domain() {
    let mut harness = VmHarness::new(|vm| vm.target = TargetState::Absent);
    harness.observe(None);
    harness.steps(&["remove"]);
    assert_eq!((harness.next(), harness.state()), (None, VmState::Absent));
}

#[test]
fn a_restart_counts_when_the_vm_was_off_and_before_it_starts() {
    let mut harness = VmHarness::running();
    harness.update(|vm| vm.restarts = 1);
    harness.steps(&["shutdown"]);
    assert_eq!(harness.reconciler.poll_progress(), None);
    harness.observe(Some(DomainState::Off));
    let counts = harness.reconciler.poll_progress().unwrap();
    assert_eq!(counts.restarts, 1);
    assert_eq!(
        (harness.reconciler.poll_progress(), harness.next()),
        (None, None),
        "waits for the journal"
    );
    assert_eq!(harness.reconciler.observed().restarts, 0);
    harness.reconciler.handle_progress_journaled(counts);
    harness.steps(&["prepare", "define", "start"]);
    assert_eq!((harness.next(), harness.state()), (None, VmState::Running));
    assert_eq!(harness.reconciler.observed().restarts, 1);
}

#[test]
fn concurrent_restart_requests_coalesce() {
    let mut harness = VmHarness::running();
    harness.update(|vm| vm.restarts = 1);
    harness.steps(&["shutdown"]);
    harness.update(|vm| vm.restarts = 3);
    harness.observe(Some(DomainState::Off));
    assert_eq!(harness.journal().unwrap().restarts, 3);
}

#[test]
fn a_pause_supersedes_a_restart_that_has_not_begun() {
    let mut harness = VmHarness::running();
    harness.update(|vm| (vm.restarts, vm.target) = (1, TargetState::Paused));
    harness.journal();
    harness.steps(&["pause"]);
    assert_eq!(
        harness.reconciler.observed().restarts,
        1,
        "the superseded restart is reported as done"
    );
    harness.update(|vm| vm.target = TargetState::Running);
    harness.steps(&["resume"]);
    assert_eq!((harness.next(), harness.state()), (None, VmState::Running));
}

fn action(number: u32, kind: OneShotKind) -> Option<OneShotAction> {
    Some(OneShotAction { number, kind })
}

#[test]
fn action_is_journaled_first_and_runs_once() {
    let mut harness = VmHarness::running();
    harness.update(|vm| vm.action = action(1, OneShotKind::Reset));
    let counts = harness.reconciler.poll_progress().unwrap();
    assert_eq!((counts.actions_started, counts.actions_finished), (1, 0));
    assert_eq!(harness.next(), None, "waits for the journal");
    harness.reconciler.handle_progress_journaled(counts);
    harness.steps(&["action"]);
    assert_eq!(harness.state(), VmState::Running, "the last known state is reported");
    harness.observe(Some(DomainState::On));
    assert_eq!(harness.journal().unwrap().actions_finished, 1);
    harness.update(|vm| vm.restarts = 0);
    assert_eq!((harness.journal(), harness.next()), (None, None));
    let observed = harness.reconciler.observed();
    assert_eq!((observed.actions, &*observed.action_failure), (1, ""));
}

#[test]
fn request_that_waits_for_a_silent_standby_host_says_so() {
    use novacron_protocol::wire::desired::ObservedVm;
    let mut harness = VmHarness::new(|vm| vm.target = TargetState::Stopped);
    harness.observe(Some(DomainState::Off));
    assert!(harness.reconciler.handle_site(false, Retraction::Stalled));
    assert_eq!(harness.reconciler.observed().reason, "", "no request waits");
    harness.update(|vm| vm.target = TargetState::Absent);
    assert_eq!(harness.next(), None);
    assert_eq!(harness.reconciler.observed().reason, ObservedVm::AWAITS_STANDBY);
    assert!(harness.reconciler.handle_site(false, Retraction::Done));
    assert_eq!(harness.reconciler.observed().reason, "");
    assert_eq!(harness.next(), Some("remove"));
}

#[test]
fn edit_waits_until_the_standby_host_cannot_claim_the_old_spec() {
    let mut harness = VmHarness::running();
    harness.update(|vm| vm.action = action(1, OneShotKind::LiveUpdate { complete: true }));
    for (retraction, task) in [(Retraction::Pending, None), (Retraction::Done, Some("action"))] {
        harness.reconciler.handle_site(false, retraction);
        harness.journal();
        assert_eq!(harness.next(), task);
    }
}

#[test]
fn action_waits_for_the_target_state() {
    let mut harness = VmHarness::new(|_| {});
    harness.observe(None);
    harness.update(|vm| vm.action = action(1, OneShotKind::TakeSnapshot("a".parse().unwrap())));
    harness.steps(&["prepare", "define"]);
    harness.journal();
    harness.steps(&["start"]);
    assert_eq!(harness.journal().unwrap().actions_started, 1);
    assert_eq!(harness.next(), Some("action"));
    harness.end(TaskOutcome::Rejected("no disk can hold it".to_owned()));
    harness.observe(Some(DomainState::On));
    let observed = harness.reconciler.observed();
    assert_eq!((observed.actions, &*observed.action_failure), (1, "no disk can hold it"));
    assert_eq!(observed.state, VmState::Running, "the VM itself has not failed");
}

#[test]
fn interrupted_action_is_not_retried() {
    let mut desired = desired_vm(1);
    desired.action = action(7, OneShotKind::Reset);
    let counts =
        VmProgress { actions_started: 7, actions_finished: 6, ..VmProgress::settled(&desired) };
    let mut harness = VmHarness {
        reconciler: VmReconciler::new(Arc::new(desired), counts, None),
        now: Duration::ZERO,
    };
    harness.observe(Some(DomainState::On));
    harness.journal();
    assert_eq!(harness.next(), None);
    let observed = harness.reconciler.observed();
    assert_eq!(observed.actions, 7);
    assert!(observed.action_failure.starts_with("interrupted"), "{}", observed.action_failure);
}

#[test]
fn complete_live_update_advances_the_defined_revision() {
    for (complete, defined) in [(true, 2), (false, 0)] {
        let mut harness = VmHarness::running();
        harness.update(|vm| vm.action = action(1, OneShotKind::LiveUpdate { complete }));
        harness.journal();
        harness.steps(&["action"]);
        assert_eq!(harness.reconciler.observed().defined, Generation(defined));
    }
}

#[test]
fn paused_guest_stays_paused_until_resumed() {
    let mut harness = VmHarness::running();
    harness.update(|vm| vm.target = TargetState::Paused);
    harness.steps(&["pause"]);
    assert_eq!((harness.next(), harness.state()), (None, VmState::Paused));
    harness.update(|vm| vm.target = TargetState::Running);
    harness.steps(&["resume"]);
    assert_eq!((harness.next(), harness.state()), (None, VmState::Running));
}

#[test]
fn custom_grace_period_is_honoured() {
    let mut harness = VmHarness::running();
    let mode = StopMode::Within(novacron_protocol::Millis(60_000));
    harness.update(|vm| (vm.target, vm.stop_mode) = (TargetState::Stopped, mode));
    harness.steps(&["shutdown"]);
    harness.advance(59);
    harness.steps(&["shutdown"]);
    assert_eq!(harness.next(), None);
    harness.advance(1);
    harness.steps(&["destroy"]);
}

#[test]
fn graceful_hold_ignores_an_earlier_forced_stop() {
    let mut harness = VmHarness::running();
    // Simulate `vm stop --force` followed by `vm start`, which leaves `stop_mode` set to `Force`.
    harness.update(|vm| vm.stop_mode = StopMode::Force);
    harness.reconciler.handle_hold(Some(StopMode::Graceful));
    harness.steps(&["shutdown"]);
    harness.advance(9);
    assert_eq!(harness.next(), None);
    harness.advance(1);
    harness.steps(&["destroy"]);
}

#[test]
fn defined_revision_lags_until_restart() {
    let mut harness = VmHarness::new(|_| {});
    harness.observe(None);
    harness.steps(&["prepare", "define", "start"]);
    harness.update(|vm| vm.spec.memory = novacron_protocol::ByteCount::gib(1));
    let observed = harness.reconciler.observed();
    assert_eq!((observed.defined, observed.revision), (Generation(1), Generation(2)));
}

#[test]
fn rejected_step_fails_the_vm_until_success_or_a_new_revision() {
    let mut harness = VmHarness::new(|_| {});
    harness.observe(None);
    harness.steps(&["prepare"]);
    assert_eq!(harness.next(), Some("define"));
    harness.end(TaskOutcome::Rejected("no room".to_owned()));
    harness.observe(None);
    let observed = harness.reconciler.observed();
    assert_eq!((observed.state, &*observed.reason), (VmState::Failed, "no room"));
    assert_eq!(harness.next(), None, "not at once");
    harness.advance(10);
    harness.steps(&["prepare"]);
    assert_eq!(
        harness.state(),
        VmState::Failed,
        "success of a different step does not clear the error"
    );
    assert_eq!(harness.next(), Some("define"));
    harness.end(TaskOutcome::Rejected("no room".to_owned()));
    harness.observe(None);
    harness.advance(19);
    assert_eq!(harness.next(), None, "the wait doubles");
    harness.update(|vm| vm.spec.memory = novacron_protocol::ByteCount::mib(16));
    assert_eq!(harness.state(), VmState::Preparing);
    assert_eq!(harness.reconciler.observed().revision, Generation(2));
    harness.steps(&["prepare", "define", "start"]);
}

#[test]
fn error_clears_when_the_target_state_is_observed() {
    let mut harness = VmHarness::new(|_| {});
    harness.observe(Some(DomainState::Off));
    harness.steps(&["prepare", "define"]);
    assert_eq!(harness.next(), Some("start"));
    harness.end(TaskOutcome::Rejected("already running".to_owned()));
    harness.observe(Some(DomainState::On));
    assert_eq!((harness.next(), harness.state()), (None, VmState::Running));
    assert_eq!(harness.reconciler.observed().reason, "");
}

#[test]
fn unavailable_dependency_is_retried_without_failing() {
    let mut harness = VmHarness::new(|_| {});
    harness.observe(None);
    assert_eq!(harness.next(), Some("prepare"));
    harness.end(TaskOutcome::Unavailable("no member is connected".to_owned()));
    harness.observe(None);
    let observed = harness.reconciler.observed();
    assert_eq!((observed.state, &*observed.reason), (VmState::Preparing, "no member is connected"));
    harness.advance(1);
    harness.steps(&["prepare", "define", "start"]);
}

#[test]
fn no_task_starts_while_the_hypervisor_is_unreachable() {
    let mut harness = VmHarness::running();
    harness.reconciler.handle_unreachable();
    harness.update(|vm| vm.target = TargetState::Stopped);
    harness.advance(1000);
    assert_eq!((harness.next(), harness.state()), (None, VmState::Running));
    harness.observe(Some(DomainState::On));
    harness.steps(&["shutdown"]);
}

#[test]
fn crashed_guest_restarts_with_backoff() {
    let mut harness = VmHarness::running();
    for wait in [1, 2, 4] {
        harness.observe(Some(DomainState::Off));
        let observed = harness.reconciler.observed();
        let reason = "the guest stopped; restarting the VM";
        assert_eq!((observed.state, &*observed.reason), (VmState::Stopped, reason));
        harness.advance(wait - 1);
        assert_eq!(harness.next(), None, "after {wait} s");
        harness.advance(1);
        harness.steps(&["prepare", "define", "start"]);
    }
    harness.observe(Some(DomainState::On));
    harness.advance(STEADY_AFTER.as_secs());
    harness.observe(Some(DomainState::Off));
    harness.advance(1);
    harness.steps(&["prepare", "define", "start"]);
}

/// Returns a migration destination that is ready to receive a VM from host 7.
fn prepared_destination() -> VmHarness {
    let from = HostId::from_uuid(vm_id(7).as_uuid());
    let mut harness =
        VmHarness::new(|vm| vm.migration_role = MigrationRole::Destination { attempt: 1, from });
    harness.observe(None);
    harness.steps(&["remove", "prepare"]);
    assert_eq!(harness.reconciler.handle_prepare_migration(from, 1), DestinationReadiness::Ready);
    harness
}

/// Returns a migration destination of an HA VM whose source, host 7, has not asked yet.
fn unasked_destination() -> VmHarness {
    let from = HostId::from_uuid(vm_id(7).as_uuid());
    let mut harness = VmHarness::new(|vm| {
        vm.spec.ha = HaPolicy::Restart;
        vm.migration_role = MigrationRole::Destination { attempt: 1, from };
    });
    harness.observe(None);
    harness
}

#[test]
fn takeover_by_a_migration_destination_finds_no_empty_disks() {
    let mut harness = unasked_destination();
    assert_eq!((harness.next(), harness.state()), (None, VmState::Preparing));
    harness.update(|vm| {
        (vm.migration_role, vm.origin) = (MigrationRole::Resident, DiskOrigin::Replica);
        vm.epoch += 1;
    });
    harness.observe(None);
    harness.steps(&["prepare", "define", "start"]);
}

#[test]
fn destination_of_an_ha_vm_makes_disks_once_the_source_asks() {
    let (mut harness, from) = (unasked_destination(), HostId::from_uuid(vm_id(7).as_uuid()));
    let ask = |it: &mut VmHarness, attempt| it.reconciler.handle_prepare_migration(from, attempt);
    assert_eq!((ask(&mut harness, 0), harness.next()), (DestinationReadiness::Unexpected, None));
    assert_eq!(ask(&mut harness, 1), DestinationReadiness::Preparing);
    harness.steps(&["remove", "prepare"]);
    assert_eq!(ask(&mut harness, 1), DestinationReadiness::Ready);
}

#[test]
fn inbound_guest_is_reported_paused_until_handover() {
    let mut harness = prepared_destination();
    harness.observe(Some(DomainState::On));
    assert_eq!((harness.next(), harness.state()), (None, VmState::Paused));
}

#[test]
fn inbound_guest_is_not_reverted_until_handover() {
    let mut harness = prepared_destination();
    harness.observe(Some(DomainState::Paused));
    harness.update(|vm| vm.action = action(1, OneShotKind::Revert("old".parse().unwrap())));
    assert_eq!((harness.journal(), harness.next()), (None, None));
    harness.update(|vm| vm.migration_role = MigrationRole::Received);
    harness.observe(Some(DomainState::On));
    harness.journal();
    harness.steps(&["action"]);
}

#[test]
fn source_receives_the_preparation_error() {
    let from = HostId::from_uuid(vm_id(7).as_uuid());
    let mut harness =
        VmHarness::new(|vm| vm.migration_role = MigrationRole::Destination { attempt: 1, from });
    harness.observe(None);
    harness.steps(&["remove"]);
    assert_eq!(harness.next(), Some("prepare"));
    harness.end(TaskOutcome::Rejected("the disk is full".to_owned()));
    assert_eq!(
        harness.reconciler.handle_prepare_migration(from, 1),
        DestinationReadiness::Failed("the disk is full".to_owned())
    );
    harness.advance(FAILED_BACKOFF.first.as_secs());
    assert_eq!(
        harness.reconciler.handle_prepare_migration(from, 1),
        DestinationReadiness::Preparing,
        "the retry is in progress"
    );
}

/// Simulates a migration source that sends its prepare request again after a failed transfer.
fn request_again(harness: &mut VmHarness) {
    let from = HostId::from_uuid(vm_id(7).as_uuid());
    assert_eq!(
        harness.reconciler.handle_prepare_migration(from, 1),
        DestinationReadiness::Preparing
    );
    harness.observe(None);
}

#[test]
fn inbound_disks_remain_until_the_source_retries() {
    let mut harness = prepared_destination();
    harness.reconciler.handle_unreachable();
    harness.observe(None);
    assert_eq!(harness.next(), None);
    request_again(&mut harness);
    harness.steps(&["remove", "prepare"]);
}

#[test]
fn missing_migrated_vm_is_not_recreated_as_stopped() {
    let mut harness = VmHarness::new(|vm| {
        (vm.migration_role, vm.target) = (MigrationRole::Received, TargetState::Stopped);
    });
    harness.observe(None);
    assert_eq!((harness.next(), harness.state()), (None, VmState::Failed));
}

#[test]
fn terminating_inbound_domain_is_not_reported_running() {
    let from = HostId::from_uuid(vm_id(7).as_uuid());
    let mut harness =
        VmHarness::new(|vm| vm.migration_role = MigrationRole::Destination { attempt: 1, from });
    harness.observe(Some(DomainState::Terminating));
    assert_eq!((harness.next(), harness.state()), (None, VmState::Paused));
}

#[test]
fn terminating_guest_is_not_reported_paused() {
    let mut harness = VmHarness::new(|_| {});
    harness.observe(Some(DomainState::On));
    harness.observe(Some(DomainState::Terminating));
    assert_eq!((harness.next(), harness.state()), (None, VmState::Running));
}

#[test]
fn migrated_vm_is_never_replaced_by_fresh_disks() {
    for in_flight in ["remove", "prepare"] {
        let mut harness = prepared_destination();
        request_again(&mut harness);
        if in_flight == "prepare" {
            harness.steps(&["remove"]);
        }
        assert_eq!(harness.next(), Some(in_flight));
        harness.update(|vm| vm.migration_role = MigrationRole::Received);
        harness.end(TaskOutcome::Done);
        harness.observe(None);
        assert_eq!((harness.next(), harness.state()), (None, VmState::Failed), "{in_flight}");
    }
}

#[test]
fn stop_during_start_is_reported_as_stopping() {
    let mut harness = VmHarness::new(|_| {});
    harness.observe(Some(DomainState::Off));
    harness.steps(&["prepare", "define"]);
    assert_eq!((harness.next(), harness.state()), (Some("start"), VmState::Stopped));
    harness.update(|vm| vm.target = TargetState::Stopped);
    assert_eq!(harness.state(), VmState::Stopping);
    harness.end(TaskOutcome::Done);
    harness.steps(&["shutdown"]);
    harness.observe(Some(DomainState::Off));
    assert_eq!(harness.state(), VmState::Stopped);
}

#[test]
fn shutoff_reason_is_reported() {
    for (shutoff_reason, expected) in [
        (ShutoffReason::PoweredOff, "the guest powered off"),
        (ShutoffReason::ForcedOff, "the VM was forced off outside NovaCron"),
        (ShutoffReason::Crashed, "the guest crashed"),
    ] {
        let mut harness = VmHarness::running();
        let domain = DomainInfo {
            shutoff_reason,
            ..DomainInfo::new(harness.reconciler.desired().id, DomainState::Off)
        };
        harness.reconciler.handle_domain_details(Some(&domain));
        harness.observe(Some(DomainState::Off));
        let reason = harness.reconciler.observed().reason;
        assert!(reason.starts_with(expected), "{shutoff_reason:?}: {reason}");
    }
}

#[test]
fn guest_paused_by_the_hypervisor_is_reported_and_not_resumed() {
    let mut harness = VmHarness::running();
    harness.observe(Some(DomainState::Blocked));
    assert_eq!((harness.next(), harness.state()), (None, VmState::Paused));
    assert!(harness.reconciler.observed().reason.contains("a disk is full"));
}

#[test]
fn externally_paused_guest_is_resumed() {
    let mut harness = VmHarness::running();
    harness.observe(Some(DomainState::Paused));
    harness.steps(&["resume"]);
    assert_eq!((harness.next(), harness.state()), (None, VmState::Running));
}

#[test]
fn obsolete_preparation_is_abandoned_once() {
    let mut harness = VmHarness::new(|_| {});
    harness.observe(None);
    assert_eq!(harness.next(), Some("prepare"));
    assert!(!harness.reconciler.poll_abandon());
    harness.update(|vm| vm.target = TargetState::Absent);
    assert!(harness.reconciler.poll_abandon());
    assert!(!harness.reconciler.poll_abandon());
    harness.end(TaskOutcome::Abandoned);
    harness.observe(None);
    harness.steps(&["remove"]);
}

#[test]
fn a_vm_that_left_the_desired_set_is_not_touched_any_more() {
    let mut harness = VmHarness::running();
    harness.update(|vm| vm.target = TargetState::Stopped);
    harness.reconciler.handle_unlisted();
    assert!(harness.reconciler.is_gone());
    assert_eq!(harness.next(), None);
}

#[test]
fn migrated_guest_is_never_reported_stopped() {
    let mut harness = VmHarness::running();
    let host = "00000000-0000-4000-8000-000000000002".parse().unwrap();
    let address = "192.0.2.2:7412".parse().unwrap();
    let to = MigrationTarget { attempt: 1, to: host, address };
    harness.update(|vm| vm.migration_role = MigrationRole::Source(to));
    harness.steps(&["migrate"]);
    assert_eq!(harness.state(), VmState::Running);
}

#[test]
fn cold_migration_is_aborted_if_the_vm_cannot_be_prepared() {
    let mut harness = VmHarness::new(|vm| vm.target = TargetState::Stopped);
    harness.observe(Some(DomainState::Off));
    let host = "00000000-0000-4000-8000-000000000002".parse().unwrap();
    let to = MigrationTarget { attempt: 1, to: host, address: "192.0.2.2:7412".parse().unwrap() };
    harness.update(|vm| vm.migration_role = MigrationRole::Source(to));
    assert_eq!(harness.next(), Some("prepare"));
    let reason = "disk root is missing".to_owned();
    harness.end(TaskOutcome::Rejected(reason.clone()));
    let aborted = MigrationOutcome::Aborted { attempt: 1, reason };
    assert_eq!(harness.reconciler.poll_migration_outcome(), Some(aborted));
}

#[test]
fn long_reason_is_truncated_at_a_character_boundary() {
    let mut harness = VmHarness::new(|_| {});
    harness.observe(None);
    assert_eq!(harness.next(), Some("prepare"));
    harness.end(TaskOutcome::Rejected("ä".repeat(TEXT_LEN_MAX)));
    assert_eq!(harness.reconciler.observed().reason, "ä".repeat(TEXT_LEN_MAX / 2));
}

#[test]
fn definition_drift_is_reported_until_the_domain_is_redefined() {
    let mut harness = VmHarness::new(|_| {});
    assert!(!harness.reconciler.begin_drift_check(), "the domain state is unknown");
    harness.observe(Some(DomainState::On));
    let changes = ["memory", "disk"].map(str::to_owned);
    assert!(!harness.reconciler.handle_drift_checked(&changes), "no drift check was started");
    assert!(
        harness.reconciler.begin_drift_check() && harness.reconciler.handle_drift_checked(&changes)
    );
    let seen = harness.reconciler.observed();
    assert_eq!(seen.state, VmState::Running);
    assert!(seen.reason.contains("definition (memory, disk)"), "{}", seen.reason);
    assert!(
        harness.reconciler.begin_drift_check()
            && !harness.reconciler.handle_drift_checked(&changes),
        "the report is unchanged"
    );

    harness.update(|vm| vm.restarts += 1);
    assert!(harness.reconciler.begin_drift_check());
    harness.steps(&["shutdown"]);
    assert!(!harness.reconciler.handle_drift_checked(&[]), "a task invalidated the check");
    harness.observe(Some(DomainState::Off));
    harness.journal();
    harness.steps(&["prepare", "define"]);
    assert_eq!(harness.reconciler.observed().reason, "");
}
