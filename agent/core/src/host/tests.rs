//! What a host decides, event by event, and over random histories.

mod drift;

use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::vm::{Errand, ErrandTask, HaPolicy, OnDisconnect, StopMode};
use proptest::prelude::*;

use super::*;
use crate::vm::DomainState;
use crate::vm::testing::{desired_vm, vm_id};

const MS: Duration = Duration::from_millis(1);

fn set(generation: u64, vms: Vec<DesiredVm>) -> DesiredSet {
    DesiredSet { generation: Generation(generation), vms, ..DesiredSet::default() }
}

fn actions(host: &mut Host) -> Vec<Action> {
    std::iter::from_fn(|| host.poll_action()).collect()
}

/// The tasks among the next actions, looks and writes aside.
fn tasks(host: &mut Host) -> Vec<(VmId, &'static str)> {
    let task = |action| match action {
        Action::Perform { vm, task } => Some((vm, task.as_str())),
        _ => None,
    };
    actions(host).into_iter().filter_map(task).collect()
}

#[test]
fn nothing_is_done_for_a_desired_set_before_it_is_on_disk() {
    let mut host = Host::new(Duration::ZERO, Journal::default());
    assert_eq!(actions(&mut host), [Action::Observe]);
    host.handle_observed(MS, &[]);
    host.handle_desired(MS, set(3, vec![desired_vm(1)])).unwrap();
    let wanted = actions(&mut host);
    assert!(matches!(&wanted[..], [Action::Persist(_)]), "{wanted:?}");
    assert_eq!(host.generation(), Generation(0));
    host.handle_timeout(Duration::from_secs(1));
    assert!(actions(&mut host).iter().all(|action| *action == Action::Observe));
    host.handle_persisted(Duration::from_secs(1));
    assert_eq!(host.generation(), Generation(3));
}

#[test]
fn there_is_no_report_before_the_hypervisor_was_looked_at() {
    let journal = Journal { desired: set(1, vec![desired_vm(1)]), ..Journal::default() };
    let mut host = Host::new(Duration::ZERO, journal);
    assert_eq!(host.report(), None);
    assert_eq!(actions(&mut host), [Action::Observe]);
    host.handle_unobserved(MS);
    assert_eq!((host.report(), host.hypervisor()), (None, HypervisorHealth::Unreachable));
    host.handle_timeout(host.poll_timeout().unwrap());
    assert_eq!(actions(&mut host), [Action::Observe]);
    host.handle_observed(MS, &[Domain::new(vm_id(1), DomainState::On)]);
    assert_eq!(host.report().unwrap().vms[0].state, VmState::Running);
    assert_eq!(host.hypervisor(), HypervisorHealth::Ready);
}

#[test]
fn a_host_that_was_away_starts_nothing_before_a_member_spoke_or_had_its_time() {
    let journal = Journal { desired: set(1, vec![desired_vm(1)]), ..Journal::default() };
    let begin = || {
        let mut host = Host::new(Duration::ZERO, journal.clone());
        host.await_word(Duration::ZERO);
        actions(&mut host);
        host.handle_observed(MS, &[Domain::new(vm_id(1), DomainState::Off)]);
        assert_eq!(actions(&mut host), []);
        host
    };
    let prepares = |host: &mut Host| tasks(host) == [(vm_id(1), "prepare")];
    let mut host = begin();
    host.handle_desired(MS, set(1, vec![desired_vm(1)])).unwrap();
    assert!(prepares(&mut host), "a member says that nothing has changed");
    let mut host = begin();
    host.handle_timeout(MS * 5_000);
    assert!(prepares(&mut host), "nobody is there");
    let mut host = begin();
    host.handle_desired(MS, set(2, Vec::new())).unwrap();
    assert!(matches!(actions(&mut host)[..], [Action::Persist(_)]));
    host.handle_timeout(MS * 6_000);
    assert!(!prepares(&mut host), "the VM is elsewhere, though that is not on disk yet");
    host.handle_persisted(MS * 6_000);
    assert!(!prepares(&mut host));
    let mut host = begin();
    host.handle_dismissed(MS);
    host.handle_timeout(MS * 60_000);
    assert!(!prepares(&mut host), "the members know no such host");
}

#[test]
fn what_is_ordered_on_the_host_holds_until_the_members_say_something_new() {
    let journal = Journal { desired: set(1, vec![desired_vm(1)]), ..Journal::default() };
    let mut host = Host::new(Duration::ZERO, journal.clone());
    actions(&mut host);
    host.handle_observed(MS, &[Domain::new(vm_id(1), DomainState::On)]);
    host.handle_order(MS, vm_id(1), Target::Stopped, StopMode::Force).unwrap();
    let unknown = host.handle_order(MS, vm_id(2), Target::Stopped, StopMode::Force);
    assert_eq!(unknown, Err(OrderRefusal::Unknown));
    let wanted = actions(&mut host);
    let [Action::Persist(change)] = &wanted[..] else { panic!("{wanted:?}") };
    let mut disk = journal;
    disk.apply(change);
    host.handle_persisted(MS);
    assert!(matches!(actions(&mut host)[..], [Action::Perform { task: Task::Destroy, .. }]));
    assert_eq!(host.report().unwrap().orders, [(vm_id(1), disk.orders[&vm_id(1)])]);

    let mut again = Host::new(MS, disk.clone());
    actions(&mut again);
    again.handle_observed(MS, &[Domain::new(vm_id(1), DomainState::Off)]);
    assert_eq!(actions(&mut again), [], "it stays off after a restart of the agent");
    let mut newer = desired_vm(1);
    newer.revision = Generation(2);
    again.handle_desired(MS, set(2, vec![newer])).unwrap();
    let wanted = actions(&mut again);
    let [Action::Persist(change)] = &wanted[..] else { panic!("{wanted:?}") };
    disk.apply(change);
    again.handle_persisted(MS);
    assert!(matches!(actions(&mut again)[..], [Action::Perform { task: Task::Prepare(_), .. }]));
    assert!(disk.orders.is_empty() && again.report().unwrap().orders.is_empty());
}

#[test]
fn a_vm_that_needs_a_lease_runs_only_under_one() {
    let mut vm = desired_vm(1);
    vm.spec.ha = HaPolicy::Restart;
    let journal = Journal { desired: set(1, vec![vm, desired_vm(2)]), ..Journal::default() };
    let mut host = Host::new(MS * 100_000, journal);
    actions(&mut host);
    let both = |state| [1, 2].map(|id| Domain::new(vm_id(id), state));
    host.handle_observed(MS * 100_000, &both(DomainState::Off));
    assert_eq!(tasks(&mut host), [(vm_id(2), "prepare")], "which needs none");

    host.handle_lease(MS * 101_000, MS * 100_500);
    for step in ["prepare", "define", "start"] {
        assert_eq!(tasks(&mut host), [(vm_id(1), step)]);
        host.handle_task_done(MS * 101_000, vm_id(1), Outcome::Done);
    }
    host.handle_timeout(MS * 115_499);
    actions(&mut host);
    host.handle_observed(MS * 115_499, &both(DomainState::On));
    assert_eq!((tasks(&mut host), host.poll_timeout()), (Vec::new(), Some(MS * 115_500)));
    host.handle_timeout(MS * 115_500);
    assert_eq!(tasks(&mut host), [(vm_id(1), "destroy")], "5 s before the end of the lease");
}

#[test]
fn when_no_member_is_heard_each_vm_does_what_its_policy_says() {
    let after_a_minute = OnDisconnect::StopAfter((MS * 60_000).into());
    let policies = [(1, OnDisconnect::Keep), (2, OnDisconnect::Fence), (3, after_a_minute)];
    let vms = policies.map(|(id, policy)| {
        let mut vm = desired_vm(id);
        vm.spec.on_disconnect = policy;
        vm
    });
    let mut host = Host::new(MS, Journal { desired: set(1, vms.into()), ..Journal::default() });
    host.handle_lease(MS * 1_000, MS * 1_000);
    let mut done = Vec::new();
    for second in 1..3_600 {
        let now = MS * 1_000 * second;
        host.handle_timeout(now);
        done.extend(tasks(&mut host).into_iter().map(|task| (second, task)));
        host.handle_observed(now, &[1, 2, 3].map(|id| Domain::new(vm_id(id), DomainState::On)));
    }
    assert_eq!(done, [(16, (vm_id(2), "destroy")), (61, (vm_id(3), "shutdown"))]);
}

#[test]
fn a_list_that_was_begun_before_a_task_ended_says_nothing_about_that_vm() {
    let journal = Journal { desired: set(1, vec![desired_vm(1)]), ..Journal::default() };
    let mut host = Host::new(Duration::ZERO, journal);
    actions(&mut host);
    host.handle_observed(MS, &[Domain::new(vm_id(1), DomainState::Off)]);
    for _ in ["prepare", "define"] {
        assert!(matches!(actions(&mut host)[..], [Action::Perform { .. }]));
        host.handle_task_done(MS, vm_id(1), Outcome::Done);
    }
    assert!(matches!(actions(&mut host)[..], [Action::Perform { task: Task::Start, .. }]));
    host.handle_domain_event(MS * 20, vm_id(1));
    assert_eq!(actions(&mut host), [Action::Observe]);
    host.handle_task_done(MS * 21, vm_id(1), Outcome::Done);
    host.handle_observed(MS * 22, &[Domain::new(vm_id(1), DomainState::Off)]);
    assert_eq!(host.report().unwrap().vms[0].state, VmState::Running);
}

#[test]
fn a_restart_on_its_way_when_the_agent_dies_is_done_exactly_once() {
    let mut vm = desired_vm(1);
    vm.restarts = 4;
    vm.stop_mode = StopMode::Force;
    let counts = Counts { restarts: 3, ..Counts::default() };
    let mut journal = Journal {
        desired: set(1, vec![vm]),
        counts: [(vm_id(1), counts)].into(),
        ..Journal::default()
    };
    let mut destroyed = 0;
    let mut domain = DomainState::On;
    // Die after every single action, until there is nothing left to do.
    for _ in 0..20 {
        let mut host = Host::new(Duration::ZERO, journal.clone());
        assert_eq!(host.poll_action(), Some(Action::Observe));
        host.handle_observed(MS, &[Domain::new(vm_id(1), domain)]);
        for _ in ["prepare", "define"] {
            match host.poll_action() {
                Some(Action::Perform { task: Task::Prepare(_) | Task::Define(_), .. }) => {
                    host.handle_task_done(MS, vm_id(1), Outcome::Done);
                }
                Some(Action::Perform { task: Task::Destroy, .. }) => {
                    destroyed += 1;
                    domain = DomainState::Off;
                }
                Some(Action::Persist(change)) => journal.apply(&change),
                other => assert_eq!(other, None),
            }
        }
        if let Some(Action::Perform { task: Task::Start, .. }) = host.poll_action() {
            assert_eq!(journal.counts[&vm_id(1)].restarts, 4, "counted before it is started");
            domain = DomainState::On;
        }
    }
    assert_eq!((destroyed, domain), (1, DomainState::On));
}

#[test]
fn a_vm_that_left_the_set_is_forgotten_untouched() {
    let journal = Journal { desired: set(1, vec![desired_vm(1)]), ..Journal::default() };
    let mut host = Host::new(Duration::ZERO, journal);
    actions(&mut host);
    host.handle_observed(MS, &[Domain::new(vm_id(1), DomainState::On)]);
    host.handle_desired(MS, set(2, Vec::new())).unwrap();
    assert!(matches!(actions(&mut host)[..], [Action::Persist(_)]));
    host.handle_persisted(MS);
    assert_eq!(actions(&mut host), []);
    assert_eq!(host.report().unwrap().vms, []);
}

#[test]
fn images_of_a_set_that_is_not_yet_acted_on_count_as_in_use() {
    let mut host = Host::new(Duration::ZERO, Journal::default());
    host.handle_desired(MS, set(1, vec![desired_vm(1), desired_vm(2)])).unwrap();
    assert_eq!(host.files_in_use(), [desired_vm(1).boot.files[0].digest]);
}

/// What may happen to a host, and how the world around it is played.
#[derive(Debug, Clone)]
enum Event {
    /// News of `vms`. The others stay as they are, but for one that `leaves`.
    Desired {
        raise: u64,
        vms: Vec<(u8, u8, bool, u32)>,
        leaves: Option<u8>,
    },
    StaleDesired,
    Pass(u16),
    Persisted,
    Observed,
    Unreachable,
    GuestOff(u8),
    Foreign(u8),
    Task(u8, u8),
    Restart,
    /// All goes well for so many rounds. By chance alone hardly any guest would come to run.
    Calm(u8),
}

fn event() -> impl Strategy<Value = Event> {
    let entry = (0_u8..4, 0_u8..4, any::<bool>(), 0_u32..3);
    prop_oneof![
        3 => (1_u64..3, prop::collection::vec(entry, 0..4), prop::option::weighted(0.2, 0_u8..4))
            .prop_map(|(raise, vms, leaves)| Event::Desired { raise, vms, leaves }),
        1 => Just(Event::StaleDesired),
        3 => (0_u16..15_000).prop_map(Event::Pass),
        6 => Just(Event::Persisted),
        6 => Just(Event::Observed),
        1 => Just(Event::Unreachable),
        1 => (0_u8..4).prop_map(Event::GuestOff),
        1 => (0_u8..4).prop_map(Event::Foreign),
        8 => (0_u8..4, 0_u8..8).prop_map(|(at, how)| Event::Task(at, how)),
        1 => Just(Event::Restart),
        1 => (1_u8..12).prop_map(Event::Calm),
    ]
}

/// The world: a disk, a hypervisor, a clock, and the rules that no host may break.
struct World {
    host: Host,
    now: Duration,
    disk: Journal,
    domains: BTreeMap<VmId, DomainState>,
    accepted: DesiredSet,
    restarts_asked: BTreeMap<VmId, u32>,
    /// Errands that were begun, by VM and number.
    errands_begun: BTreeSet<(VmId, u32)>,
    left: BTreeSet<VmId>,
    writing: Option<Persist>,
    looking: bool,
    tasks: BTreeMap<VmId, Task>,
    generation_acted_on: Generation,
}

impl World {
    fn new() -> Self {
        Self {
            host: Host::new(Duration::ZERO, Journal::default()),
            now: Duration::ZERO,
            disk: Journal::default(),
            domains: BTreeMap::new(),
            accepted: DesiredSet::default(),
            restarts_asked: BTreeMap::new(),
            errands_begun: BTreeSet::new(),
            left: BTreeSet::new(),
            writing: None,
            looking: false,
            tasks: BTreeMap::new(),
            generation_acted_on: Generation(0),
        }
    }

    fn play(&mut self, event: Event) {
        match event {
            Event::Desired { raise, vms, leaves } => self.desire(raise, &vms, leaves),
            Event::StaleDesired => {
                let stale = set(self.accepted.generation.0.saturating_sub(1), Vec::new());
                if stale.generation < self.accepted.generation {
                    self.host.handle_desired(self.now, stale).unwrap_err();
                }
            }
            Event::Pass(ms) => {
                self.now += MS * u32::from(ms);
                self.host.handle_timeout(self.now);
            }
            Event::Persisted => self.persist(),
            Event::Observed if std::mem::take(&mut self.looking) => {
                let list: Vec<Domain> =
                    self.domains.iter().map(|(id, state)| Domain::new(*id, *state)).collect();
                self.host.handle_observed(self.now, &list);
            }
            Event::Unreachable if std::mem::take(&mut self.looking) => {
                self.host.handle_unobserved(self.now);
            }
            Event::Observed | Event::Unreachable => {}
            Event::GuestOff(at) => {
                if let Some(state) = self.domains.get_mut(&vm_id(at.into())) {
                    *state = DomainState::Off;
                    self.host.handle_domain_event(self.now, vm_id(at.into()));
                }
            }
            Event::Foreign(at) => {
                self.domains.insert(vm_id(100 + u128::from(at)), DomainState::On);
            }
            Event::Task(at, how) => self.end_task(at, how),
            Event::Calm(rounds) => self.calm_down(rounds),
            Event::Restart => {
                self.host = Host::new(self.now, self.disk.clone());
                self.accepted = self.disk.desired.clone();
                self.writing = None;
                self.looking = false;
                self.tasks.clear();
            }
        }
        self.act();
    }

    fn desire(&mut self, raise: u64, vms: &[(u8, u8, bool, u32)], leaves: Option<u8>) {
        let generation = self.accepted.generation.0 + raise;
        let news = vms.iter().map(|(id, target, force, restarts)| {
            let mut vm = desired_vm(u128::from(*id));
            vm.revision = Generation(generation);
            vm.target = Target::ALL[usize::from(*target)];
            vm.stop_mode = if *force { StopMode::Force } else { StopMode::Graceful };
            let asked = self.restarts_asked.entry(vm.id).or_default();
            *asked += restarts / 2;
            vm.restarts = *asked;
            // The generation is as good a number as any: it grows.
            let number = u32::try_from(generation).unwrap();
            vm.errand = (restarts % 2 == 1).then_some(Errand { number, task: ErrandTask::Reset });
            vm
        });
        let vms: BTreeMap<VmId, DesiredVm> =
            self.accepted.vms.drain(..).chain(news).map(|vm| (vm.id, vm)).collect();
        // A VM that has left a host's set never comes back to it: ids are not used again.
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
            0 => Outcome::Refused("refused".to_owned()),
            1 => Outcome::Unavailable("unavailable".to_owned()),
            2 => Outcome::Unreachable,
            3 => Outcome::NotFound,
            _ => self.perform(vm, &task),
        };
        self.host.handle_task_done(self.now, vm, outcome);
    }

    fn perform(&mut self, vm: VmId, task: &Task) -> Outcome {
        match task {
            Task::Prepare(_) | Task::Errand(..) => {}
            Task::Shutdown => {
                // A paused guest is woken, to hear its power button.
                if let Some(state @ DomainState::Paused) = self.domains.get_mut(&vm) {
                    *state = DomainState::On;
                }
            }
            Task::Leave(_) | Task::Tell(_) => unreachable!("nothing moves here"),
            Task::Define(_) => {
                self.domains.entry(vm).or_insert(DomainState::Off);
            }
            Task::Start | Task::Destroy | Task::Pause | Task::Resume => {
                let Some(state) = self.domains.get_mut(&vm) else { return Outcome::NotFound };
                *state = match task {
                    Task::Pause if *state == DomainState::On => DomainState::Paused,
                    Task::Resume if *state == DomainState::Paused => DomainState::On,
                    Task::Start => DomainState::On,
                    Task::Destroy => DomainState::Off,
                    _ => return Outcome::Refused("it is off".to_owned()),
                };
            }
            Task::Remove(_) => {
                self.domains.remove(&vm);
            }
        }
        Outcome::Done
    }

    fn act(&mut self) {
        while let Some(action) = self.host.poll_action() {
            match action {
                Action::Persist(change) => {
                    assert_eq!(self.writing.replace(change), None, "one write at a time");
                }
                Action::Observe => {
                    assert!(!std::mem::replace(&mut self.looking, true), "one look at a time");
                }
                Action::Abandon { vm } => {
                    assert!(matches!(self.tasks[&vm], Task::Prepare(_)), "{:?}", self.tasks);
                }
                Action::Perform { vm, task } => self.check(vm, &task),
            }
        }
        assert!(self.host.generation() >= self.generation_acted_on, "went back");
        self.generation_acted_on = self.host.generation();
        assert_eq!(self.host.generation(), self.disk.desired.generation, "acts on what is on disk");
    }

    fn check(&mut self, vm: VmId, task: &Task) {
        let before = self.tasks.insert(vm, task.clone());
        assert_eq!(before, None, "two tasks for {vm}");
        let desired = self.disk.desired.vms.iter().find(|desired| desired.id == vm);
        let desired = desired.expect("a task for a VM that is not in the journalled set");
        let counts = self.disk.counts.get(&vm).copied().unwrap_or_else(|| Counts::settled(desired));
        let restart_owed = desired.restarts > counts.restarts;
        match task {
            Task::Remove(_) => assert_eq!(desired.target, Target::Absent),
            Task::Destroy | Task::Shutdown => {
                let may_halt = matches!(desired.target, Target::Stopped | Target::Absent);
                assert!(may_halt || restart_owed, "halts {desired:?}");
            }
            Task::Pause => assert_eq!(desired.target, Target::Paused),
            Task::Errand(..) => {
                let number = counts.errands_begun;
                assert!(self.errands_begun.insert((vm, number)), "errand {number} begins twice");
            }
            Task::Start | Task::Resume => {
                assert_eq!(desired.target, Target::Running);
                assert!(!restart_owed, "starts before the restart is journalled");
            }
            Task::Prepare(with) | Task::Define(with) => assert_eq!(**with, *desired),
            Task::Leave(_) | Task::Tell(_) => unreachable!("nothing moves here"),
        }
    }

    /// Lets everything go well for so many rounds, in each of which every VM takes a step.
    fn calm_down(&mut self, rounds: u8) {
        for _ in 0..rounds {
            self.persist();
            for at in 0..4 {
                self.end_task(at, 7);
            }
            for (vm, state) in self.domains.clone() {
                let owner = self.host.owners.get(&vm);
                let is_stopping = owner.is_some_and(|owned| owned.owner.state() == State::Stopping);
                if is_stopping && state != DomainState::Paused {
                    self.play(Event::GuestOff(vm.as_bytes()[15]));
                }
            }
            self.play(Event::Observed);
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
    fn no_sequence_of_events_breaks_a_rule_and_all_settle(
        events in prop::collection::vec(event(), 1..120),
    ) {
        let mut world = World::new();
        world.act();
        let mut foreign = BTreeSet::new();
        for event in events {
            if let Event::Foreign(at) = event {
                foreign.insert(vm_id(100 + u128::from(at)));
            }
            world.play(event);
        }
        world.calm_down(200);
        let report = world.host.report().expect("the hypervisor was looked at");
        prop_assert_eq!(report.generation, world.accepted.generation);
        for (vm, desired) in report.vms.iter().zip(&world.accepted.vms) {
            prop_assert_eq!(vm.id, desired.id);
            let is_off = desired.target == Target::Paused && vm.state == VmState::Stopped;
            prop_assert!(is_off || desired.target.is_met_by(vm.state), "{:?} {:?}", vm, desired);
            let errand = desired.errand.as_ref().map_or(0, |errand| errand.number);
            let is_gone = desired.target == Target::Absent;
            prop_assert!(is_gone || vm.errands >= errand, "{:?} for {:?}", vm, desired);
            prop_assert_eq!((vm.restarts, vm.revision), (desired.restarts, desired.revision));
            let running = world.domains.get(&vm.id) == Some(&DomainState::On);
            prop_assert_eq!(running, desired.target == Target::Running);
        }
        for vm in foreign {
            prop_assert_eq!(world.domains[&vm], DomainState::On, "a foreign domain was touched");
        }
    }
}
