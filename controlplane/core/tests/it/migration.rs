//! A VM between two hosts: the control plane's state and both agents' cores, played against each other
//! in a world where everything may fail at any moment.
//!
//! Two rules are judged after every step: at most one copy of the guest runs, and one that starts has
//! everything that the guest ever wrote. When nothing fails any more, exactly one runs.

use std::time::Duration;

use crate::fixture::{Fixture, host, operation, vm};
use novacron_agent_core::vm::journey::{End, Guest, Here, Journey, Step};
use novacron_agent_core::{
    Action, Domain, DomainState, Host, Journal, Opening, Outcome, Persist, Task,
};
use novacron_controlplane_core::command::VmAction;
use novacron_controlplane_core::migration::Phase;
use novacron_controlplane_core::operation::OperationStatus;
use novacron_controlplane_core::outcome::RefusalCode;
use novacron_controlplane_core::{Actor, Command, Envelope, State};
use novacron_protocol::UserId;
use novacron_protocol::lease::{FENCE_LEAD, LIFE};
use novacron_protocol::migration::{Motion, Verdict};
use novacron_protocol::vm::{DesiredVm, HaPolicy, ObservedVm, StopMode, Target, VmState};
use proptest::prelude::*;

/// What a host has of the guest.
#[derive(Debug, Clone, Copy, Default)]
struct Copy {
    domain: Option<DomainState>,
    /// What is on its disk: the guest's last write, or nothing that could be used.
    disk: Option<u64>,
    /// Its memory came whole, and so did its disk.
    whole: bool,
    /// The hypervisor knows that it was sent.
    sent: bool,
    /// It was started to be sent, and has not executed.
    frozen: bool,
}

/// One host: its agent's core, what is on its disk, and work in flight.
struct Machine {
    agent: Host,
    journal: Journal,
    writing: Option<Persist>,
    looking: bool,
    task: Option<(Task, Option<Journey>)>,
    copy: Copy,
    /// When the heartbeat was sent that a leader answered last, since it has power.
    leased: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Migrate,
    Cancel,
    Act(u8),
    /// A host hears what it should have, or the control plane what it has.
    Tell(usize),
    Report(usize),
    Persist(usize),
    Look(usize),
    /// The next part of the task in flight; odd numbers go wrong.
    Work(usize, u8),
    /// An agent dies and starts again; its guests run on, what it carried breaks.
    KillAgent(usize),
    /// A host loses its power and comes back.
    PowerCut(usize),
    Pass(u16),
    Write,
    /// A host hears a leader.
    Lease(usize),
}

fn event() -> impl Strategy<Value = Event> {
    let at = || 0..2_usize;
    prop_oneof![
        3 => Just(Event::Migrate),
        1 => Just(Event::Cancel),
        1 => (0..4_u8).prop_map(Event::Act),
        8 => at().prop_map(Event::Tell),
        8 => at().prop_map(Event::Report),
        8 => at().prop_map(Event::Persist),
        8 => at().prop_map(Event::Look),
        20 => (at(), any::<u8>()).prop_map(|(at, how)| Event::Work(at, how)),
        1 => at().prop_map(Event::KillAgent),
        1 => at().prop_map(Event::PowerCut),
        4 => (0..5_000_u16).prop_map(Event::Pass),
        3 => at().prop_map(Event::Lease),
        2 => Just(Event::Write),
    ]
}

struct World {
    lab: Fixture,
    machines: [Machine; 2],
    now: Duration,
    /// The guest's last write.
    written: u64,
    operations: u128,
    /// Whether the VM needs a lease.
    is_protected: bool,
}

const VM: u128 = 1;

impl World {
    /// A VM that runs on the first of two hosts.
    fn new() -> Self {
        Self::with(HaPolicy::None)
    }

    fn with(ha: HaPolicy) -> Self {
        let mut lab = Fixture::new();
        lab.add_host(1, 8, 8);
        lab.add_host(2, 8, 8);
        let mut web = crate::fixture::new_vm(VM, "web");
        web.spec.ha = ha;
        lab.apply(Command::CreateVm(web)).unwrap();
        lab.apply(Command::Place { vm: vm(VM), host: host(1) }).unwrap();
        let mut world = Self {
            lab,
            machines: [machine(), machine()],
            now: Duration::ZERO,
            written: 0,
            operations: 10_000,
            is_protected: ha == HaPolicy::Restart,
        };
        world.calm_down();
        assert_eq!(world.running(), [true, false]);
        world
    }

    fn running(&self) -> [bool; 2] {
        [0, 1].map(|at| self.machines[at].copy.domain == Some(DomainState::On))
    }

    fn play(&mut self, event: Event) {
        self.operations += 1;
        let op = operation(self.operations);
        match event {
            Event::Migrate => {
                let (id, to, expected) = (vm(VM), None, None);
                let _ = self.lab.apply(Command::MigrateVm { vm: id, to, operation: op, expected });
            }
            Event::Cancel => {
                let open = self.lab.state.open_operation_of(vm(VM)).map(|open| open.id);
                if let Some(operation) = open {
                    let _ = self.lab.apply(Command::CancelOperation { operation });
                }
            }
            Event::Act(action) => {
                let action = match action {
                    0 => VmAction::Stop(StopMode::Force),
                    1 => VmAction::Restart(StopMode::Force),
                    _ => VmAction::Start,
                };
                let _ = self.lab.act(VM, action, self.operations);
            }
            Event::Tell(at) => {
                let set = self.lab.state.desired_set(host(at as u128 + 1)).unwrap();
                self.machines[at].agent.handle_desired(self.now, set).unwrap();
            }
            Event::Report(at) => self.report(at),
            Event::Persist(at) => {
                let machine = &mut self.machines[at];
                if let Some(change) = machine.writing.take() {
                    machine.journal.apply(&change);
                    machine.agent.handle_persisted(self.now);
                }
            }
            Event::Look(at) => {
                let machine = &mut self.machines[at];
                if std::mem::take(&mut machine.looking) {
                    let seen = machine.copy.domain.map(|state| Domain::new(vm(VM), state));
                    machine.agent.handle_observed(self.now, &Vec::from_iter(seen));
                }
            }
            Event::Work(at, how) => self.work(at, how % 8 != 1),
            Event::KillAgent(at) => self.restart_agent(at),
            Event::PowerCut(at) => {
                self.machines[at].leased = None;
                let copy = &mut self.machines[at].copy;
                (copy.sent, copy.frozen) = (false, false);
                copy.domain = match copy.domain {
                    // libvirt forgets a domain that had not come whole.
                    Some(DomainState::Paused) if !copy.whole => None,
                    other => other.map(|_| DomainState::Off),
                };
                self.restart_agent(at);
            }
            Event::Pass(ms) => {
                self.now += Duration::from_millis(ms.into());
                self.machines.iter_mut().for_each(|it| it.agent.handle_timeout(self.now));
            }
            Event::Lease(at) => {
                let machine = &mut self.machines[at];
                machine.leased = Some(self.now);
                machine.agent.handle_lease(self.now, self.now);
            }
            Event::Write => {
                for copy in self.machines.iter_mut().map(|machine| &mut machine.copy) {
                    if copy.domain == Some(DomainState::On) {
                        self.written += 1;
                        copy.disk = Some(self.written);
                    }
                }
            }
        }
        self.act();
        assert!(self.running() != [true, true], "two copies run");
    }

    fn report(&mut self, at: usize) {
        let Some(report) = self.machines[at].agent.report() else { return };
        let (host, generation) = (host(at as u128 + 1), report.generation);
        self.lab.apply(Command::Observe { host, generation, vms: report.vms }).unwrap();
    }

    /// What it carried breaks: a copy that had not come whole is gone.
    fn restart_agent(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        machine.agent = Host::new(self.now, machine.journal.clone());
        if let Some(leased) = machine.leased {
            machine.agent.handle_lease(self.now, leased);
        }
        (machine.writing, machine.looking, machine.task) = (None, false, None);
    }

    fn act(&mut self) {
        for machine in &mut self.machines {
            while let Some(action) = machine.agent.poll_action() {
                match action {
                    Action::Persist(change) => machine.writing = Some(change),
                    Action::Observe => machine.looking = true,
                    Action::Perform { task, .. } => {
                        let is_leased =
                            machine.leased.is_some_and(|at| self.now < at + (LIFE - FENCE_LEAD));
                        let runs = matches!(task, Task::Start | Task::Resume);
                        assert!(
                            !runs || is_leased || !self.is_protected,
                            "{task:?} without a lease"
                        );
                        let journey = match &task {
                            Task::Leave(desired) => Some(Journey::new(Guest::of(desired))),
                            _ => None,
                        };
                        assert!(machine.task.replace((task, journey)).is_none());
                    }
                    Action::Abandon { .. } => {
                        if let Some((_, Some(journey))) = &mut machine.task {
                            journey.handle_called_off();
                        }
                    }
                }
            }
        }
    }

    fn work(&mut self, at: usize, well: bool) {
        let Some((task, journey)) = self.machines[at].task.take() else { return };
        let outcome = match (&task, journey) {
            (Task::Leave(desired), Some(mut journey)) => {
                match self.travel(at, desired, &mut journey, well) {
                    Some(outcome) => outcome,
                    None => {
                        self.machines[at].task = Some((task, Some(journey)));
                        return;
                    }
                }
            }
            (Task::Tell(desired), _) => self.tell(at, desired, well),
            _ if !well => Outcome::Unavailable("not now".to_owned()),
            _ => self.perform(at, &task),
        };
        self.machines[at].agent.handle_task_done(self.now, vm(VM), outcome);
    }

    fn perform(&mut self, at: usize, task: &Task) -> Outcome {
        let written = self.written;
        let copy = &mut self.machines[at].copy;
        match (task, copy.domain) {
            (Task::Prepare(_), _) => copy.disk = copy.disk.or(Some(0)),
            (Task::Define(_), None) => copy.domain = Some(DomainState::Off),
            (Task::Define(_), _) => {}
            (Task::Remove(_), Some(DomainState::Off) | None) => *copy = Copy::default(),
            (Task::Remove(_), _) => return Outcome::Refused("the domain is on".to_owned()),
            (_, None) => return Outcome::NotFound,
            (Task::Start, Some(DomainState::Off)) | (Task::Resume, Some(DomainState::Paused)) => {
                assert_eq!(copy.disk, Some(written), "a guest runs without what it wrote");
                copy.domain = Some(DomainState::On);
                (copy.sent, copy.frozen) = (false, false);
            }
            (Task::Start | Task::Resume, _) => {}
            (Task::Destroy | Task::Shutdown, _) => {
                (copy.domain, copy.frozen) = (Some(DomainState::Off), false);
            }
            (Task::Pause | Task::Errand(..), _) => unreachable!("nobody asks for it"),
            (Task::Leave(_) | Task::Tell(_), _) => unreachable!("both hosts take part in it"),
        }
        Outcome::Done
    }

    /// One step of a journey, as the agent's shell would do it.
    fn travel(
        &mut self,
        at: usize,
        desired: &DesiredVm,
        journey: &mut Journey,
        well: bool,
    ) -> Option<Outcome> {
        let attempt = match &desired.motion {
            Motion::Leaving(to) => to.attempt,
            Motion::Recalled(to) => {
                journey.handle_called_off();
                to.attempt
            }
            other => panic!("{other:?}"),
        };
        let (from, other) = (host(at as u128 + 1), 1 - at);
        let guest = Guest::of(desired);
        match journey.step().clone() {
            Step::Reclaim => {
                let copy = &mut self.machines[at].copy;
                if copy.domain == Some(DomainState::Paused) {
                    let is_off = std::mem::take(&mut copy.frozen) && guest == Guest::Off;
                    copy.domain = Some(if is_off { DomainState::Off } else { DomainState::On });
                }
                journey.handle_reclaimed(match copy.domain {
                    Some(DomainState::On) => Here::Alive,
                    _ if copy.sent => Here::Sent,
                    _ => Here::Off,
                });
            }
            Step::AskRoom if !well => journey.handle_room(Err("out of reach".to_owned())),
            Step::AskRoom => {
                let agent = &mut self.machines[other].agent;
                match agent.handle_arrive(self.now, vm(VM), from, attempt) {
                    Opening::Ready => journey.handle_room(Ok(())),
                    Opening::NotYet => {}
                    Opening::Hindered(why) => journey.handle_room(Err(why)),
                    Opening::Unexpected => journey.handle_room(Err("not expected".to_owned())),
                }
            }
            Step::Send => journey.handle_sent(self.send(at, other, guest, well)),
            Step::End(End::Left) => return Some(Outcome::Done),
            Step::End(End::Stayed { reason }) => return Some(Outcome::Refused(reason)),
        }
        None
    }

    /// The word that gives the VM away; it may get lost.
    fn tell(&mut self, at: usize, desired: &DesiredVm, well: bool) -> Outcome {
        let (Motion::Leaving(to) | Motion::Recalled(to) | Motion::Given(to)) = &desired.motion
        else {
            panic!()
        };
        if well {
            let (from, other) = (host(at as u128 + 1), &mut self.machines[1 - at].agent);
            other.handle_taken(self.now, vm(VM), from, to.attempt);
        }
        Outcome::Done
    }

    /// The hypervisors' part: the guest ends here and waits there, or something goes wrong at any
    /// point of that.
    fn send(&mut self, at: usize, other: usize, guest: Guest, well: bool) -> Result<(), String> {
        let (mut here, there) = (self.machines[at].copy, self.machines[other].copy);
        let ready = match guest {
            Guest::Running => DomainState::On,
            Guest::Off => DomainState::Off,
        };
        if here.domain != Some(ready) || there.domain.is_some() || there.disk.is_none() {
            return Err("the guest cannot be sent".to_owned());
        }
        if guest == Guest::Off {
            here = Copy { domain: Some(DomainState::Paused), frozen: true, ..here };
            self.machines[at].copy = here;
        }
        let domain = Some(DomainState::Paused);
        let whole = Copy { domain, disk: here.disk, whole: true, sent: false, frozen: false };
        if well {
            self.machines[at].copy =
                Copy { domain: Some(DomainState::Off), sent: true, frozen: false, ..here };
            self.machines[other].copy = whole;
            return Ok(());
        }
        match self.now.subsec_millis() % 4 {
            // Half of it arrived.
            0 => self.machines[other].copy.disk = Some(u64::MAX),
            1 => {
                let half = Copy { disk: Some(u64::MAX), whole: false, ..whole };
                self.machines[other].copy = half;
            }
            // All of it arrived, and the word of that got lost.
            2 => self.machines[other].copy = whole,
            _ => {
                self.machines[at].copy.domain = Some(DomainState::Paused);
                self.machines[other].copy = whole;
            }
        }
        Err("the link broke".to_owned())
    }

    /// Lets everything go well until nothing is left to do.
    fn calm_down(&mut self) {
        self.act();
        for _ in 0..80 {
            for at in 0..2 {
                for event in [
                    Event::Lease(at),
                    Event::Tell(at),
                    Event::Persist(at),
                    Event::Look(at),
                    Event::Work(at, 0),
                    Event::Report(at),
                ] {
                    self.play(event);
                }
            }
            self.play(Event::Pass(500));
        }
    }
}

fn machine() -> Machine {
    Machine {
        agent: Host::new(Duration::ZERO, Journal::default()),
        journal: Journal::default(),
        writing: None,
        looking: false,
        task: None,
        copy: Copy::default(),
        leased: None,
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn never_two_copies_run_nothing_written_is_lost_and_in_the_end_one_runs(
        is_protected in any::<bool>(),
        events in prop::collection::vec(event(), 1..200),
    ) {
        let mut world = World::with(if is_protected { HaPolicy::Restart } else { HaPolicy::None });
        for event in events {
            world.play(event);
        }
        let state = &world.lab.state;
        let restored = State::from_snapshot(&state.to_snapshot().unwrap()).unwrap();
        prop_assert_eq!(&restored, state, "what is derived followed the VM");
        world.calm_down();
        let known = world.lab.state.vm(vm(VM)).unwrap();
        prop_assert!(known.migration.is_none(), "{:?}", known.migration);
        let target = known.target;
        let at = usize::from(known.host == Some(host(2)));
        prop_assert_eq!(world.running()[at], target == Target::Running);
        prop_assert!(!world.running()[1 - at]);
        prop_assert!(world.machines[1 - at].copy.disk.is_none(), "a copy was left behind");
        prop_assert_eq!(world.lab.state.open_operations().count(), 0);
        let allocated = [1, 2].map(|n| world.lab.state.host(host(n)).unwrap().allocated.vms);
        prop_assert_eq!(allocated.iter().sum::<u32>(), 1);
    }
}

/// Here the first try to remove them goes wrong.
#[test]
fn a_copy_is_not_reported_as_gone_before_its_files_are() {
    use Event::{Act, Look, Migrate, Pass, Persist, Report, Tell, Work};
    let mut world = World::new();
    let before = [Migrate, Tell(0), Persist(0), Tell(1), Work(0, 0), Pass(10), Work(0, 0), Look(1)];
    let copied = [Work(0, 0), Persist(1), Look(1), Work(1, 2), Persist(0), Act(1), Work(1, 10)];
    let cleared = [Report(0), Tell(1), Pass(10), Persist(1), Look(1), Report(1), Persist(1)];
    let failed = [Work(1, 9)];
    let events = before.into_iter().chain(copied).chain(cleared).chain(failed);
    events.for_each(|event| world.play(event));
    world.calm_down();
    assert!(world.machines[1].copy.disk.is_none(), "a copy was left behind");
}

#[test]
fn a_vm_migrates_to_the_best_host_and_back() {
    let mut world = World::new();
    for running in [[false, true], [true, false]] {
        world.play(Event::Migrate);
        let open = world.lab.state.open_operation_of(vm(VM)).unwrap().id;
        world.calm_down();
        assert_eq!(world.running(), running);
        let ended = world.lab.state.operation(open).unwrap();
        assert_eq!(ended.status, OperationStatus::Done);
    }
}

/// The new host is cut off from the control plane, which so keeps the old one's copy.
#[test]
fn a_vm_that_was_given_away_never_starts_at_home_again_even_when_its_journal_is_lost() {
    let mut world = World::new();
    world.play(Event::Migrate);
    for round in 0..200 {
        for at in 0..2 {
            for event in [Event::Persist(at), Event::Look(at), Event::Work(at, 0)] {
                world.play(event);
            }
        }
        world.play(Event::Tell(0));
        world.play(Event::Report(0));
        world.play(Event::Pass(500));
        if round == 0 {
            world.play(Event::Tell(1));
        }
        if round == 100 {
            assert_eq!(world.running(), [false, true]);
            world.machines[0].journal = Journal::default();
            world.play(Event::PowerCut(0));
        }
    }
    assert_eq!(world.running(), [false, true]);
    world.calm_down();
    assert_eq!(world.running(), [false, true]);
    assert!(world.machines[0].copy.disk.is_none(), "its old copy was left behind");
}

#[test]
fn a_vm_that_is_off_goes_with_its_disk_and_is_never_started_for_it() {
    use Event::{Act, Migrate, Write};
    let mut world = World::new();
    world.play(Write);
    world.play(Act(0));
    world.calm_down();
    assert_eq!(world.running(), [false, false]);
    world.play(Migrate);
    let open = world.lab.state.open_operation_of(vm(VM)).unwrap().id;
    world.calm_down();
    assert_eq!(world.lab.state.operation(open).unwrap().status, OperationStatus::Done);
    let copies = [0, 1].map(|at| world.machines[at].copy);
    assert_eq!((copies[0].domain, copies[1].domain), (None, Some(DomainState::Off)));
    assert_eq!(copies[1].disk, Some(world.written));
    world.play(Act(3));
    world.calm_down();
    assert_eq!(world.running(), [false, true]);
}

/// The first host's word on migration `attempt`.
fn word(lab: &mut Fixture, verdict: Verdict) {
    let revision = lab.state.vm(vm(VM)).unwrap().revision;
    let verdict = Some(verdict);
    let seen = ObservedVm { verdict, ..ObservedVm::new(vm(VM), revision, VmState::Running) };
    lab.apply(Command::Observe { host: host(1), generation: revision, vms: vec![seen] }).unwrap();
}

fn migrate(lab: &mut Fixture, op: u128) -> novacron_controlplane_core::outcome::Applied {
    let (vm, operation) = (vm(VM), operation(op));
    lab.apply(Command::MigrateVm { vm, to: Some(host(2)), operation, expected: None })
}

#[test]
fn both_hosts_count_a_vm_on_its_way_and_a_failure_says_why() {
    let mut lab = World::new().lab;
    migrate(&mut lab, 50).unwrap();
    for n in [1, 2] {
        assert_eq!(lab.state.host(host(n)).unwrap().allocated.vms, 1, "host {n}");
    }
    assert_eq!(migrate(&mut lab, 51).unwrap_err().code, RefusalCode::Conflict);
    word(&mut lab, Verdict::Stayed { attempt: 7, reason: "of another try".to_owned() });
    assert!(lab.state.operation(operation(50)).unwrap().is_open());
    word(&mut lab, Verdict::Stayed { attempt: 1, reason: "no route".to_owned() });
    let ended = lab.state.operation(operation(50)).unwrap();
    assert_eq!(ended.status.reason(), Some("the VM stayed where it was: no route"));
    let known = lab.state.vm(vm(VM)).unwrap();
    assert_eq!(known.host, Some(host(1)));
    assert_eq!(known.migration.as_ref().map(|it| it.phase), Some(Phase::Clearing));
    let refusal = migrate(&mut lab, 52).unwrap_err();
    assert_eq!(refusal.message, "host h2 still removes its old copy of VM web; that takes seconds");
}

#[test]
fn a_guest_that_has_just_arrived_is_never_said_to_be_paused() {
    let mut lab = World::new().lab;
    migrate(&mut lab, 55).unwrap();
    word(&mut lab, Verdict::Left { attempt: 1 });
    let state = |lab: &Fixture| lab.state.vm(vm(VM)).unwrap().seen.as_ref().map(|seen| seen.state);
    lab.report(VM, VmState::Paused, "").unwrap();
    assert_eq!(state(&lab), Some(VmState::Running));
    lab.report(VM, VmState::Paused, "its disk is full").unwrap();
    assert_eq!(state(&lab), Some(VmState::Paused));
}

#[test]
fn a_vm_that_does_not_run_or_has_nowhere_to_go_is_refused_with_reasons() {
    let mut lab = World::new().lab;
    lab.apply(Command::Cordon { host: host(2), reason: "new disks".to_owned() }).unwrap();
    let (id, op, expected) = (vm(VM), operation(60), None);
    let anywhere = Command::MigrateVm { vm: id, to: None, operation: op, expected };
    let refusal = lab.apply(anywhere).unwrap_err();
    assert_eq!(refusal.message, "no host can take VM web: host h2: it is cordoned: new disks");
    assert_eq!(migrate(&mut lab, 61).unwrap_err().code, RefusalCode::Infeasible);
    lab.report(VM, VmState::Paused, "").unwrap();
    let refusal = migrate(&mut lab, 62).unwrap_err();
    assert_eq!(refusal.message, "VM web cannot migrate: it is paused; resume it or stop it first");
}

#[test]
fn a_vm_with_snapshots_is_refused_before_anything_is_sent() {
    let mut lab = World::new().lab;
    let revision = lab.state.vm(vm(VM)).unwrap().revision;
    let seen = ObservedVm::new(vm(VM), revision, VmState::Running);
    let vms = vec![ObservedVm { has_snapshots: true, ..seen }];
    lab.apply(Command::Observe { host: host(1), generation: revision, vms }).unwrap();
    let refusal = migrate(&mut lab, 70).unwrap_err();
    let why = "VM web cannot migrate: it has snapshots, which cannot go along; delete them first";
    assert_eq!(refusal.message, why);
}

#[test]
fn people_have_to_allow_that_a_guest_is_slowed_down_and_drains_always_do() {
    let (id, to, operation, expected) = (vm(VM), Some(host(2)), operation(75), None);
    let person = Actor::User { id: UserId::from_uuid(id.as_uuid()), name: "ann".parse().unwrap() };
    let plain = Command::MigrateVm { vm: id, to, operation, expected };
    let slowed = Command::MigrateSlowedVm { vm: id, to, operation, expected };
    for (actor, command, may_slow) in [
        (person.clone(), plain.clone(), false),
        (person, slowed, true),
        (Actor::System, plain, true),
    ] {
        let mut lab = World::new().lab;
        let asked = Envelope::from_actor(lab.clock(), actor, command);
        lab.apply_envelope(asked).unwrap();
        assert_eq!(lab.state.may_slow(id), may_slow);
        lab.apply(Command::CancelOperation { operation }).unwrap();
    }
}
