//! Example-based and property tests of the host reconciler.

mod double_run;
mod drift;
mod local_restore;
mod rebuild;
mod scheduled;
mod shutdown;
mod storage;

use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::vm::{HaPolicy, OnDisconnect, OneShotAction, OneShotKind, StopMode};
use proptest::prelude::*;

use super::*;
use crate::vm::DomainState;
use crate::vm::testing::{desired_vm, vm_id};

const MS: Duration = Duration::from_millis(1);

fn set(generation: u64, vms: Vec<DesiredVm>) -> DesiredSet {
    DesiredSet { generation: Generation(generation), vms, ..DesiredSet::default() }
}

fn reconciler(now: Duration, journal: JournalState) -> HostReconciler {
    let (site, options) = crate::site::testing::with_voters();
    HostReconciler::new(now, JournalState { site, ..journal }, options)
}

/// Answers the heartbeat and the request for a lease that `host` has `sent` at that time.
fn grant(host: &mut HostReconciler, now: Duration, sent: Duration) {
    host.site.grant(sent);
    host.handle_acknowledged(now, sent, Default::default());
}

fn actions(host: &mut HostReconciler) -> Vec<HostAction> {
    std::iter::from_fn(|| host.poll_action()).collect()
}

/// Drains the pending actions and returns only the VM tasks.
fn tasks(host: &mut HostReconciler) -> Vec<(VmId, &'static str)> {
    let task = |action| match action {
        HostAction::Perform { vm, task } => Some((vm, task.as_str())),
        _ => None,
    };
    actions(host).into_iter().filter_map(task).collect()
}

#[test]
fn desired_set_takes_effect_only_after_it_is_journaled() {
    let mut host = reconciler(Duration::ZERO, JournalState::default());
    assert_eq!(actions(&mut host), [HostAction::Observe]);
    host.handle_observed(MS, &[]);
    host.handle_desired(MS, set(3, vec![desired_vm(1)])).unwrap();
    let wanted = actions(&mut host);
    assert!(matches!(&wanted[..], [HostAction::WriteJournal(_)]), "{wanted:?}");
    assert_eq!(host.generation(), Generation(0));
    host.handle_timeout(Duration::from_secs(1));
    assert!(actions(&mut host).iter().all(|action| *action == HostAction::Observe));
    host.handle_persisted(Duration::from_secs(1));
    assert_eq!(host.generation(), Generation(3));
}

#[test]
fn no_report_before_the_first_hypervisor_poll() {
    let journal = JournalState { desired: set(1, vec![desired_vm(1)]), ..JournalState::default() };
    let mut host = reconciler(Duration::ZERO, journal);
    assert_eq!(host.report(), None);
    assert_eq!(actions(&mut host), [HostAction::Observe]);
    host.handle_observe_failed(MS);
    assert_eq!((host.report(), host.hypervisor()), (None, HypervisorHealth::Unreachable));
    host.handle_timeout(host.poll_timeout().unwrap());
    assert_eq!(actions(&mut host), [HostAction::Observe]);
    host.handle_observed(MS, &[DomainInfo::new(vm_id(1), DomainState::On)]);
    assert_eq!(host.report().unwrap().vms[0].state, VmState::Running);
    assert_eq!(host.hypervisor(), HypervisorHealth::Ready);
}

#[test]
fn startup_waits_for_a_desired_set_or_a_timeout() {
    let journal = JournalState { desired: set(1, vec![desired_vm(1)]), ..JournalState::default() };
    let begin = || {
        let mut host = reconciler(Duration::ZERO, journal.clone());
        host.await_desired_set(Duration::ZERO);
        actions(&mut host);
        host.handle_observed(MS, &[DomainInfo::new(vm_id(1), DomainState::Off)]);
        assert_eq!(actions(&mut host), []);
        host
    };
    let prepares = |host: &mut HostReconciler| tasks(host) == [(vm_id(1), "prepare")];
    let mut host = begin();
    host.handle_desired(MS, set(1, vec![desired_vm(1)])).unwrap();
    assert!(prepares(&mut host), "a member confirmed the journaled set");
    let mut host = begin();
    host.handle_timeout(MS * 5_000);
    assert!(prepares(&mut host), "the startup hold timed out");
    let mut host = begin();
    host.handle_desired(MS, set(2, Vec::new())).unwrap();
    assert!(matches!(actions(&mut host)[..], [HostAction::WriteJournal(_)]));
    host.handle_timeout(MS * 6_000);
    assert!(!prepares(&mut host), "a set that is not yet journaled removed the VM");
    host.handle_persisted(MS * 6_000);
    assert!(!prepares(&mut host));
    let mut host = begin();
    host.handle_removed(MS);
    host.handle_timeout(MS * 60_000);
    assert!(!prepares(&mut host), "the host was removed from the cluster");
}

#[test]
fn slow_start_is_not_reported_as_a_pause() {
    let journal = JournalState { desired: set(1, vec![desired_vm(1)]), ..JournalState::default() };
    let mut host = reconciler(Duration::ZERO, journal);
    actions(&mut host);
    host.handle_observed(MS, &[DomainInfo::new(vm_id(1), DomainState::Starting)]);
    assert_eq!(tasks(&mut host), []);
    assert_eq!(host.report().unwrap().vms[0].state, VmState::Preparing);
}

#[test]
fn vms_start_in_order_after_a_host_boot() {
    let boot = |database| {
        let mut vms = vec![desired_vm(1), desired_vm(2)];
        vms[0].spec.start_order = Some(20);
        (vms[1].spec.start_order, vms[1].spec.start_delay_s) = (Some(10), 5);
        let journal = JournalState { desired: set(1, vms), ..JournalState::default() };
        let mut host = reconciler(Duration::ZERO, journal);
        actions(&mut host);
        host.handle_observed(
            MS,
            &[DomainInfo::new(vm_id(1), DomainState::Off), DomainInfo::new(vm_id(2), database)],
        );
        host
    };
    let next = [(vm_id(1), "prepare")];
    let mut host = boot(DomainState::Off);
    for step in ["prepare", "define", "start"] {
        assert_eq!(tasks(&mut host), [(vm_id(2), step)]);
        host.handle_task_done(MS, vm_id(2), TaskOutcome::Done);
    }
    assert_eq!(tasks(&mut host), []);
    host.handle_timeout(MS * 5_000);
    assert_eq!((tasks(&mut host), host.poll_timeout()), (Vec::new(), Some(MS * 5_001)));
    host.handle_timeout(MS * 5_001);
    assert_eq!(tasks(&mut host), next);

    assert_eq!(tasks(&mut boot(DomainState::On)), next, "only the agent restarted");

    let mut host = boot(DomainState::Off);
    actions(&mut host);
    host.handle_task_done(MS, vm_id(2), TaskOutcome::Rejected("no disk".to_owned()));
    assert_eq!(tasks(&mut host), next, "the first VM failed");

    let mut host = boot(DomainState::Off);
    actions(&mut host);
    host.handle_timeout(MS * 121_000);
    assert_eq!(tasks(&mut host), next, "the first VM hangs");
}

/// Returns a host that has not ruled out that its VM was taken over.
fn unconfirmed_host(state: DomainState) -> HostReconciler {
    let journal = JournalState { desired: set(1, vec![desired_vm(1)]), ..JournalState::default() };
    let mut host = reconciler(Duration::ZERO, journal);
    actions(&mut host);
    host.handle_observed(MS, &[DomainInfo::new(vm_id(1), state)]);
    assert_eq!(host.check_restart(vm_id(1)), Ok(()));
    let entry = host.vms.get_mut(&vm_id(1)).unwrap();
    entry.reconciler.handle_site(true, crate::vm::Retraction::Done);
    host
}

#[test]
fn restart_is_refused_if_the_vm_could_not_start_again() {
    for state in [DomainState::Off, DomainState::On] {
        let host = unconfirmed_host(state);
        assert_eq!(host.check_restart(vm_id(1)), Err(OverrideRejection::NoLease));
    }
}

#[test]
fn vm_says_that_it_waits_for_the_other_hosts_after_a_boot() {
    let host = unconfirmed_host(DomainState::Off);
    let (_, seen) = host.observed().next().unwrap();
    assert!(seen.reason.starts_with("waiting for the other hosts"), "{}", seen.reason);
}

#[test]
fn local_override_lasts_until_the_next_revision() {
    let journal = JournalState { desired: set(1, vec![desired_vm(1)]), ..JournalState::default() };
    let mut host = reconciler(Duration::ZERO, journal.clone());
    actions(&mut host);
    host.handle_observed(MS, &[DomainInfo::new(vm_id(1), DomainState::On)]);
    host.handle_override(MS, vm_id(1), TargetState::Stopped, StopMode::Force).unwrap();
    let unknown = host.handle_override(MS, vm_id(2), TargetState::Stopped, StopMode::Force);
    assert_eq!(unknown, Err(OverrideRejection::Unknown));
    let wanted = actions(&mut host);
    let [HostAction::WriteJournal(change)] = &wanted[..] else { panic!("{wanted:?}") };
    let mut disk = journal;
    disk.apply(change);
    host.handle_persisted(MS);
    assert!(matches!(actions(&mut host)[..], [HostAction::Perform { task: VmTask::Destroy, .. }]));
    assert_eq!(host.report().unwrap().overrides, [(vm_id(1), disk.overrides[&vm_id(1)])]);

    let mut again = reconciler(MS, disk.clone());
    actions(&mut again);
    again.handle_observed(MS, &[DomainInfo::new(vm_id(1), DomainState::Off)]);
    assert_eq!(actions(&mut again), [], "the VM stays off after an agent restart");
    let mut newer = desired_vm(1);
    newer.revision = Generation(2);
    again.handle_desired(MS, set(2, vec![newer])).unwrap();
    let wanted = actions(&mut again);
    let [HostAction::WriteJournal(change)] = &wanted[..] else { panic!("{wanted:?}") };
    disk.apply(change);
    again.handle_persisted(MS);
    assert!(matches!(
        actions(&mut again)[..],
        [HostAction::Perform { task: VmTask::Prepare(_), .. }]
    ));
    assert!(disk.overrides.is_empty() && again.report().unwrap().overrides.is_empty());
}

#[test]
fn a_vm_that_needs_a_lease_runs_only_under_one() {
    let mut vm = desired_vm(1);
    vm.spec.ha = HaPolicy::Restart;
    let journal =
        JournalState { desired: set(1, vec![vm, desired_vm(2)]), ..JournalState::default() };
    let mut host = reconciler(MS * 100_000, journal);
    actions(&mut host);
    let both = |state| [1, 2].map(|id| DomainInfo::new(vm_id(id), state));
    host.handle_observed(MS * 100_000, &both(DomainState::Off));
    assert_eq!(tasks(&mut host), [(vm_id(2), "prepare")], "only the VM that needs no lease starts");

    grant(&mut host, MS * 101_000, MS * 100_500);
    for step in ["prepare", "define", "start"] {
        assert_eq!(tasks(&mut host), [(vm_id(1), step)]);
        host.handle_task_done(MS * 101_000, vm_id(1), TaskOutcome::Done);
    }
    host.handle_timeout(MS * 115_499);
    actions(&mut host);
    host.handle_observed(MS * 115_499, &both(DomainState::On));
    assert_eq!((tasks(&mut host), host.poll_timeout()), (Vec::new(), Some(MS * 115_500)));
    assert!(!host.may_have_failed_over(vm_id(1)));
    host.handle_timeout(MS * 115_500);
    assert_eq!(tasks(&mut host), [(vm_id(1), "destroy")], "5 s before the end of the lease");
    assert_eq!([1, 2].map(|id| host.may_have_failed_over(vm_id(id))), [true, false]);
}

#[test]
fn each_vm_follows_its_disconnect_policy() {
    let after_a_minute = OnDisconnect::StopAfter((MS * 60_000).into());
    let policies = [(1, OnDisconnect::Keep), (2, OnDisconnect::Fence), (3, after_a_minute)];
    let vms = policies.map(|(id, policy)| {
        let mut vm = desired_vm(id);
        vm.spec.on_disconnect = policy;
        vm
    });
    let mut host =
        reconciler(MS, JournalState { desired: set(1, vms.into()), ..JournalState::default() });
    grant(&mut host, MS * 1_000, MS * 1_000);
    let mut done = Vec::new();
    for second in 1..3_600 {
        let now = MS * 1_000 * second;
        host.handle_timeout(now);
        done.extend(tasks(&mut host).into_iter().map(|task| (second, task)));
        host.handle_observed(now, &[1, 2, 3].map(|id| DomainInfo::new(vm_id(id), DomainState::On)));
    }
    assert_eq!(done, [(16, (vm_id(2), "destroy")), (61, (vm_id(3), "shutdown"))]);
}

#[test]
fn poll_started_before_a_task_finished_is_ignored() {
    let journal = JournalState { desired: set(1, vec![desired_vm(1)]), ..JournalState::default() };
    let mut host = reconciler(Duration::ZERO, journal);
    actions(&mut host);
    host.handle_observed(MS, &[DomainInfo::new(vm_id(1), DomainState::Off)]);
    for _ in ["prepare", "define"] {
        assert!(matches!(actions(&mut host)[..], [HostAction::Perform { .. }]));
        host.handle_task_done(MS, vm_id(1), TaskOutcome::Done);
    }
    assert!(matches!(actions(&mut host)[..], [HostAction::Perform { task: VmTask::Start, .. }]));
    host.handle_domain_event(MS * 20, vm_id(1));
    assert_eq!(actions(&mut host), [HostAction::Observe]);
    host.handle_task_done(MS * 21, vm_id(1), TaskOutcome::Done);
    host.handle_observed(MS * 22, &[DomainInfo::new(vm_id(1), DomainState::Off)]);
    assert_eq!(host.report().unwrap().vms[0].state, VmState::Running);
}

#[test]
fn restart_interrupted_by_agent_crashes_happens_exactly_once() {
    let mut vm = desired_vm(1);
    vm.restarts = 4;
    vm.stop_mode = StopMode::Force;
    let counts = VmProgress { restarts: 3, ..VmProgress::default() };
    let mut journal = JournalState {
        desired: set(1, vec![vm]),
        counts: [(vm_id(1), counts)].into(),
        ..JournalState::default()
    };
    let mut destroyed = 0;
    let mut domain = DomainState::On;
    // Simulate repeated agent crashes during the VM's restart: each iteration builds a new
    // reconciler from the journal.
    for _ in 0..20 {
        let mut host = reconciler(Duration::ZERO, journal.clone());
        assert_eq!(host.poll_action(), Some(HostAction::Observe));
        host.handle_observed(MS, &[DomainInfo::new(vm_id(1), domain)]);
        for _ in ["prepare", "define"] {
            match host.poll_action() {
                Some(HostAction::Perform {
                    task: VmTask::Prepare(_) | VmTask::Define(_), ..
                }) => {
                    host.handle_task_done(MS, vm_id(1), TaskOutcome::Done);
                }
                Some(HostAction::Perform { task: VmTask::Destroy, .. }) => {
                    destroyed += 1;
                    domain = DomainState::Off;
                }
                Some(HostAction::WriteJournal(change)) => journal.apply(&change),
                other => assert_eq!(other, None),
            }
        }
        if let Some(HostAction::Perform { task: VmTask::Start, .. }) = host.poll_action() {
            assert_eq!(
                journal.counts[&vm_id(1)].restarts,
                4,
                "the restart is journaled before the VM starts"
            );
            domain = DomainState::On;
        }
    }
    assert_eq!((destroyed, domain), (1, DomainState::On));
}

#[test]
fn a_vm_that_left_the_set_is_forgotten_untouched() {
    let journal = JournalState { desired: set(1, vec![desired_vm(1)]), ..JournalState::default() };
    let mut host = reconciler(Duration::ZERO, journal);
    actions(&mut host);
    host.handle_observed(MS, &[DomainInfo::new(vm_id(1), DomainState::On)]);
    host.handle_desired(MS, set(2, Vec::new())).unwrap();
    assert!(matches!(actions(&mut host)[..], [HostAction::WriteJournal(_)]));
    host.handle_persisted(MS);
    assert_eq!(actions(&mut host), []);
    assert_eq!(host.report().unwrap().vms, []);
}

#[test]
fn images_of_a_set_that_is_not_yet_acted_on_count_as_in_use() {
    let mut host = reconciler(Duration::ZERO, JournalState::default());
    host.handle_desired(MS, set(1, vec![desired_vm(1), desired_vm(2)])).unwrap();
    assert_eq!(host.files_in_use(), [desired_vm(1).boot.unwrap().files[0].digest]);
}

/// An event in a random test history.
#[derive(Debug, Clone)]
enum TestEvent {
    /// The control plane sends new VM assignments. `vms` lists the VMs to add or update, and
    /// `leaves` names a VM to remove.
    Desired {
        raise: u64,
        vms: Vec<(u8, u8, bool, u32)>,
        leaves: Option<u8>,
    },
    StaleDesired,
    Advance(u16),
    Persisted,
    Observed,
    Unreachable,
    GuestOff(u8),
    Unmanaged(u8),
    Task(u8, u8),
    Restart,
    /// Runs the given number of simulation steps without injecting faults. Otherwise faults would
    /// be so frequent that few random test runs would ever start a guest.
    FaultFree(u8),
}

fn event() -> impl Strategy<Value = TestEvent> {
    let entry = (0_u8..4, 0_u8..4, any::<bool>(), 0_u32..3);
    prop_oneof![
        3 => (1_u64..3, prop::collection::vec(entry, 0..4), prop::option::weighted(0.2, 0_u8..4))
            .prop_map(|(raise, vms, leaves)| TestEvent::Desired { raise, vms, leaves }),
        1 => Just(TestEvent::StaleDesired),
        3 => (0_u16..15_000).prop_map(TestEvent::Advance),
        6 => Just(TestEvent::Persisted),
        6 => Just(TestEvent::Observed),
        1 => Just(TestEvent::Unreachable),
        1 => (0_u8..4).prop_map(TestEvent::GuestOff),
        1 => (0_u8..4).prop_map(TestEvent::Unmanaged),
        8 => (0_u8..4, 0_u8..8).prop_map(|(at, how)| TestEvent::Task(at, how)),
        1 => Just(TestEvent::Restart),
        1 => (1_u8..12).prop_map(TestEvent::FaultFree),
    ]
}

/// A simulated journal, hypervisor and clock around a host reconciler, with invariant checks.
struct HostModel {
    host: HostReconciler,
    now: Duration,
    disk: JournalState,
    domains: BTreeMap<VmId, DomainState>,
    accepted: DesiredSet,
    restarts_asked: BTreeMap<VmId, u32>,
    /// VM id and sequence number of every one-time action (such as a reset) that was started.
    actions_started: BTreeSet<(VmId, u32)>,
    left: BTreeSet<VmId>,
    writing: Option<JournalUpdate>,
    polling: bool,
    tasks: BTreeMap<VmId, VmTask>,
    generation_acted_on: Generation,
}

impl HostModel {
    fn new() -> Self {
        Self {
            host: reconciler(Duration::ZERO, JournalState::default()),
            now: Duration::ZERO,
            disk: JournalState::default(),
            domains: BTreeMap::new(),
            accepted: DesiredSet::default(),
            restarts_asked: BTreeMap::new(),
            actions_started: BTreeSet::new(),
            left: BTreeSet::new(),
            writing: None,
            polling: false,
            tasks: BTreeMap::new(),
            generation_acted_on: Generation(0),
        }
    }

    fn play(&mut self, event: TestEvent) {
        match event {
            TestEvent::Desired { raise, vms, leaves } => self.send_desired(raise, &vms, leaves),
            TestEvent::StaleDesired => {
                let stale = set(self.accepted.generation.0.saturating_sub(1), Vec::new());
                if stale.generation < self.accepted.generation {
                    self.host.handle_desired(self.now, stale).unwrap_err();
                }
            }
            TestEvent::Advance(ms) => {
                self.now += MS * u32::from(ms);
                self.host.handle_timeout(self.now);
            }
            TestEvent::Persisted => self.persist(),
            TestEvent::Observed if std::mem::take(&mut self.polling) => {
                let list: Vec<DomainInfo> =
                    self.domains.iter().map(|(id, state)| DomainInfo::new(*id, *state)).collect();
                self.host.handle_observed(self.now, &list);
            }
            TestEvent::Unreachable if std::mem::take(&mut self.polling) => {
                self.host.handle_observe_failed(self.now);
            }
            TestEvent::Observed | TestEvent::Unreachable => {}
            TestEvent::GuestOff(at) => {
                if let Some(state) = self.domains.get_mut(&vm_id(at.into())) {
                    *state = DomainState::Off;
                    self.host.handle_domain_event(self.now, vm_id(at.into()));
                }
            }
            TestEvent::Unmanaged(at) => {
                self.domains.insert(vm_id(100 + u128::from(at)), DomainState::On);
            }
            TestEvent::Task(at, how) => self.end_task(at, how),
            TestEvent::FaultFree(rounds) => self.run_fault_free(rounds),
            TestEvent::Restart => {
                self.host = reconciler(self.now, self.disk.clone());
                self.accepted = self.disk.desired.clone();
                self.writing = None;
                self.polling = false;
                self.tasks.clear();
            }
        }
        self.act();
    }

    fn send_desired(&mut self, raise: u64, vms: &[(u8, u8, bool, u32)], leaves: Option<u8>) {
        let generation = self.accepted.generation.0 + raise;
        let updates = vms.iter().map(|(id, target, force, restarts)| {
            let mut vm = desired_vm(u128::from(*id));
            vm.revision = Generation(generation);
            vm.target = TargetState::ALL[usize::from(*target)];
            vm.stop_mode = if *force { StopMode::Force } else { StopMode::Graceful };
            let asked = self.restarts_asked.entry(vm.id).or_default();
            *asked += restarts / 2;
            vm.restarts = *asked;
            // Each reset request needs a higher sequence number than the last. Use the version
            // number of the VM assignments (`generation`), which always increases.
            let number = u32::try_from(generation).unwrap();
            vm.action =
                (restarts % 2 == 1).then_some(OneShotAction { number, kind: OneShotKind::Reset });
            vm
        });
        let vms: BTreeMap<VmId, DesiredVm> =
            self.accepted.vms.drain(..).chain(updates).map(|vm| (vm.id, vm)).collect();
        // Never assign a removed VM to the host again, because the real control plane never reuses
        // a VM id.
        self.left.extend(leaves.map(|at| vm_id(at.into())));
        let vms = vms.into_values().filter(|vm| !self.left.contains(&vm.id)).collect();
        self.accepted = set(generation, vms);
        let acceptance = self.host.handle_desired(self.now, self.accepted.clone());
        assert_eq!(acceptance, Ok(Acceptance::Accepted));
    }

    fn persist(&mut self) {
        if let Some(change) = self.writing.take() {
            self.disk.apply(&change);
            self.host.handle_persisted(self.now);
        }
    }

    fn end_task(&mut self, at: u8, how: u8) {
        let vm = vm_id(at.into());
        let Some(task) = self.tasks.remove(&vm) else { return };
        let outcome = match how {
            0 => TaskOutcome::Rejected("refused".to_owned()),
            1 => TaskOutcome::Unavailable("unavailable".to_owned()),
            2 => TaskOutcome::Unreachable,
            3 => TaskOutcome::NotFound,
            _ => self.perform(vm, &task),
        };
        self.host.handle_task_done(self.now, vm, outcome);
    }

    fn perform(&mut self, vm: VmId, task: &VmTask) -> TaskOutcome {
        match task {
            VmTask::Prepare(_) | VmTask::Action(..) => {}
            VmTask::Shutdown => {
                // A paused guest is resumed so that it can handle the ACPI event.
                if let Some(state @ DomainState::Paused) = self.domains.get_mut(&vm) {
                    *state = DomainState::On;
                }
            }
            VmTask::Migrate(_) | VmTask::Confirm(_) | VmTask::MoveDisk(_) => {
                unreachable!("this test has no migrations")
            }
            VmTask::Save(_) | VmTask::CommitRebuild(_) => {
                unreachable!("this test has no such task")
            }
            VmTask::Define(_) => {
                self.domains.entry(vm).or_insert(DomainState::Off);
            }
            VmTask::Start | VmTask::Destroy | VmTask::Pause | VmTask::Resume => {
                let Some(state) = self.domains.get_mut(&vm) else { return TaskOutcome::NotFound };
                *state = match task {
                    VmTask::Pause if *state == DomainState::On => DomainState::Paused,
                    VmTask::Resume if *state == DomainState::Paused => DomainState::On,
                    VmTask::Start => DomainState::On,
                    VmTask::Destroy => DomainState::Off,
                    _ => return TaskOutcome::Rejected("it is off".to_owned()),
                };
            }
            VmTask::Remove(_) => {
                self.domains.remove(&vm);
            }
        }
        TaskOutcome::Done
    }

    fn act(&mut self) {
        while let Some(action) = self.host.poll_action() {
            match action {
                HostAction::WriteJournal(change) => {
                    assert_eq!(self.writing.replace(change), None, "one write at a time");
                }
                HostAction::Observe => {
                    assert!(!std::mem::replace(&mut self.polling, true), "one poll at a time");
                }
                HostAction::Abandon { vm } => {
                    assert!(matches!(self.tasks[&vm], VmTask::Prepare(_)), "{:?}", self.tasks);
                }
                HostAction::Perform { vm, task } => self.check(vm, &task),
            }
        }
        assert!(self.host.generation() >= self.generation_acted_on, "the generation decreased");
        self.generation_acted_on = self.host.generation();
        assert_eq!(
            self.host.generation(),
            self.disk.desired.generation,
            "acts only on the journaled set"
        );
    }

    fn check(&mut self, vm: VmId, task: &VmTask) {
        let before = self.tasks.insert(vm, task.clone());
        assert_eq!(before, None, "two tasks for {vm}");
        let desired = self.disk.desired.vms.iter().find(|desired| desired.id == vm);
        let desired = desired.expect("a task for a VM that is not in the journalled set");
        let counts =
            self.disk.counts.get(&vm).copied().unwrap_or_else(|| VmProgress::settled(desired));
        let restart_owed = desired.restarts > counts.restarts;
        match task {
            VmTask::Remove(_) => assert_eq!(desired.target, TargetState::Absent),
            VmTask::Destroy | VmTask::Shutdown => {
                let may_halt = matches!(desired.target, TargetState::Stopped | TargetState::Absent);
                assert!(may_halt || restart_owed, "halts {desired:?}");
            }
            VmTask::Pause => assert_eq!(desired.target, TargetState::Paused),
            VmTask::Action(..) => {
                let number = counts.actions_started;
                assert!(self.actions_started.insert((vm, number)), "action {number} started twice");
            }
            VmTask::Start | VmTask::Resume => {
                assert_eq!(desired.target, TargetState::Running);
                assert!(!restart_owed, "starts before the restart is journalled");
            }
            VmTask::Save(_) | VmTask::CommitRebuild(_) => {
                unreachable!("this test has no such task")
            }
            VmTask::Prepare(with) | VmTask::Define(with) => assert_eq!(**with, *desired),
            VmTask::Migrate(_) | VmTask::Confirm(_) | VmTask::MoveDisk(_) => {
                unreachable!("this test has no migrations")
            }
        }
    }

    /// Advances the simulation `rounds` times without faults, completing each VM's pending task
    /// every time.
    fn run_fault_free(&mut self, rounds: u8) {
        for _ in 0..rounds {
            self.persist();
            for at in 0..4 {
                self.end_task(at, 7);
            }
            for (vm, state) in self.domains.clone() {
                let managed = self.host.vms.get(&vm);
                let is_stopping =
                    managed.is_some_and(|owned| owned.reconciler.state() == VmPhase::Stopping);
                if is_stopping && state != DomainState::Paused {
                    self.play(TestEvent::GuestOff(vm.as_bytes()[15]));
                }
            }
            self.play(TestEvent::Observed);
            let next = self.host.poll_timeout().unwrap_or_default();
            self.now = self.now.max(next);
            self.host.handle_timeout(self.now);
            self.act();
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn random_histories_keep_the_invariants_and_converge(
        events in prop::collection::vec(event(), 1..120),
    ) {
        let mut world = HostModel::new();
        world.act();
        let mut unmanaged = BTreeSet::new();
        for event in events {
            if let TestEvent::Unmanaged(at) = event {
                unmanaged.insert(vm_id(100 + u128::from(at)));
            }
            world.play(event);
        }
        world.run_fault_free(200);
        let report = world.host.report().expect("the hypervisor was polled");
        prop_assert_eq!(report.generation, world.accepted.generation);
        for (vm, desired) in report.vms.iter().zip(&world.accepted.vms) {
            prop_assert_eq!(vm.id, desired.id);
            let is_off = desired.target == TargetState::Paused && vm.state == VmState::Stopped;
            prop_assert!(is_off || desired.target.is_met_by(vm.state), "{:?} {:?}", vm, desired);
            let action = desired.action.as_ref().map_or(0, |action| action.number);
            let is_gone = desired.target == TargetState::Absent;
            prop_assert!(is_gone || vm.actions >= action, "{:?} for {:?}", vm, desired);
            prop_assert_eq!((vm.restarts, vm.revision), (desired.restarts, desired.revision));
            let running = world.domains.get(&vm.id) == Some(&DomainState::On);
            prop_assert_eq!(running, desired.target == TargetState::Running);
        }
        for vm in unmanaged {
            prop_assert_eq!(world.domains[&vm], DomainState::On, "an unmanaged domain was modified");
        }
    }
}
