//! A deterministic simulation of a VM that moves back and forth between two clusters.
//!
//! It runs the real state machine, fleet controller and move protocol of both clusters, and the real
//! state machines of their agents. Each Raft log is modelled as a sequence of commands that commit
//! late, twice or never. A seed determines the whole run, and `NOVACRON_SEED` repeats one.

use std::collections::BTreeMap;
use std::panic::catch_unwind;
use std::time::Duration;

use novacron_agent_core::DesiredRejection;
use novacron_controlplane_core::command::{OperationCommand, VmAction, VmCommand};
use novacron_controlplane_core::controllers::cluster_move as protocol;
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::resources::vm::cluster_move::{MoveCommand, MovePhase};
use novacron_controlplane_core::{Command, State};
use novacron_protocol::federation::mapping::VmMappings;
use novacron_protocol::federation::migration::{MoveRequest, MoveResponse, MoveStep};
use novacron_protocol::migration::MigrationOutcome;
use novacron_protocol::vm::{HaPolicy, StopMode, TargetState};
use novacron_protocol::wire::desired::DesiredSet;
use novacron_protocol::{ClusterId, HostId};

use super::add_peer;
use crate::fixture::{self, Fixture, host, operation, vm};
use crate::migration::hosts::{Hosts, VM};

const STEPS: usize = 1_500;
const HOST_TIMEOUT: Duration = Duration::from_secs(20);
/// Messages and proposals beyond this number are lost.
const IN_FLIGHT_MAX: usize = 24;

/// A mistake that the code around the state machines could make.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InjectedBug {
    /// A member answers a peer from an old state, without a linearizable read.
    StaleRead,
    /// A destination treats a query that got no response as an abort.
    AbortOnTimeout,
    /// A destination never asks what has become of a move.
    NeverQuery,
}

/// A message to the cluster, or the host, with the index `to`.
#[derive(Clone)]
enum Message {
    Desired { to: usize, set: DesiredSet },
    Request { to: usize, request: MoveRequest },
    Response { to: usize, request: MoveRequest, response: MoveResponse },
    Proposal { to: usize, command: Command },
}

/// SplitMix64, from Steele et al., "Fast Splittable Pseudorandom Number Generators" (OOPSLA 2014).
struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % limit as u64) as usize
    }

    fn percent(&mut self, chance: usize) -> bool {
        self.below(100) < chance
    }
}

struct Cluster {
    lab: Fixture,
    /// The other cluster.
    peer: ClusterId,
    leader: FleetController,
    /// The state of a member that lags behind.
    lagging: State,
    /// Whether the cluster's host can reach its control plane.
    reaches_host: bool,
}

struct World {
    clusters: [Cluster; 2],
    hosts: Hosts,
    in_flight: Vec<Message>,
    is_linked: bool,
    random: Random,
    bug: Option<InjectedBug>,
    operations: u128,
}

fn host_at(at: usize) -> HostId {
    host(at as u128 + 1)
}

impl World {
    fn new(seed: u64, bug: Option<InjectedBug>) -> Self {
        let mut clusters = [(1, "west"), (2, "east")].map(|(n, peer)| {
            let mut lab = Fixture::new();
            lab.add_host(n, 8, 8);
            let peer = add_peer(&mut lab, peer, &["default"]);
            let leader = FleetController::new(Duration::ZERO, HOST_TIMEOUT);
            Cluster { lagging: lab.state.clone(), lab, peer, leader, reaches_host: true }
        });
        let mut web = fixture::new_vm(VM, "web");
        let is_protected = seed % 4 == 3;
        web.spec.ha = if is_protected { HaPolicy::Recreate } else { HaPolicy::None };
        clusters[0].lab.apply(VmCommand::Create(web)).unwrap();
        let mut world = Self {
            clusters,
            hosts: Hosts::new(is_protected),
            in_flight: Vec::new(),
            is_linked: true,
            random: Random(seed),
            bug,
            operations: 10_000,
        };
        world.settle();
        assert_eq!(world.hosts.running(), [true, false]);
        world.hosts.write();
        world
    }

    fn state(&self, at: usize) -> &State {
        &self.clusters[at].lab.state
    }

    /// Runs one random event. Faults are rare enough for moves to reach every phase.
    fn step(&mut self) {
        let at = self.random.below(2);
        match self.random.below(1000) {
            0..330 => self.deliver_any(),
            330..400 => self.send_requests(at),
            400..470 => self.send_desired(at),
            470..570 => self.report(at),
            570..650 => self.hosts.persist(at),
            650..720 => self.hosts.poll(at),
            720..870 => {
                let succeeds = self.random.percent(93);
                self.work(at, succeeds);
            }
            870..890 => self.hosts.write(),
            890..915 => self.hosts.lease(at),
            915..940 => self.hosts.pass(Duration::from_millis(self.random.below(1_500) as u64)),
            940..970 => self.start_move(at),
            970..974 => self.request_action(at),
            974..976 => self.cancel(at),
            976..980 => self.clusters[at].lagging = self.state(at).clone(),
            980..986 => self.is_linked = self.random.percent(70),
            986..992 => self.clusters[at].reaches_host = self.random.percent(70),
            992..995 => self.change_leader(at),
            995..998 => self.hosts.restart_agent(at),
            998 => self.hosts.cut_power(at),
            // Every open operation times out.
            _ => self.clusters[at].lab.now += 25 * 3600,
        }
        self.check();
    }

    fn start_move(&mut self, at: usize) {
        self.operations += 1;
        let Cluster { lab, peer, .. } = &mut self.clusters[at];
        let _ = lab.apply(MoveCommand::Start {
            vm: vm(VM),
            cluster: *peer,
            mappings: VmMappings::default(),
            auto_converge: false,
            operation: operation(self.operations),
            expected: None,
        });
    }

    fn request_action(&mut self, at: usize) {
        self.operations += 1;
        let action = match self.random.below(5) {
            0 => VmAction::Stop(StopMode::Force),
            1 => VmAction::Restart(StopMode::Force),
            2 => VmAction::Pause,
            _ => VmAction::Start,
        };
        let _ = self.clusters[at].lab.act(VM, action, self.operations);
    }

    fn cancel(&mut self, at: usize) {
        let open = self.state(at).open_operation_of(vm(VM));
        if let Some(operation) = open.filter(|it| it.spec.kind.is_migration()).map(|it| it.meta.id)
        {
            let _ = self.clusters[at].lab.apply(OperationCommand::Cancel { operation });
        }
    }

    /// Replaces the leader by a member that has restarted from a snapshot. The old leader's
    /// proposals and messages stay in flight.
    fn change_leader(&mut self, at: usize) {
        let cluster = &mut self.clusters[at];
        let restored = State::from_snapshot(&cluster.lab.state.to_snapshot().unwrap()).unwrap();
        assert_eq!(restored, cluster.lab.state, "the snapshot is incomplete");
        cluster.lab.state = restored;
        cluster.leader = FleetController::new(self.hosts.now, HOST_TIMEOUT);
    }

    fn send(&mut self, message: Message) {
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            let lost = self.random.below(self.in_flight.len());
            self.in_flight.remove(lost);
        }
        self.in_flight.push(message);
    }

    fn send_desired(&mut self, at: usize) {
        let set = self.state(at).desired_set(host_at(at)).unwrap();
        self.send(Message::Desired { to: at, set });
    }

    fn send_requests(&mut self, at: usize) {
        for (_, request) in protocol::requests(self.state(at)) {
            let is_query = matches!(request.step, MoveStep::Query { .. });
            match self.bug {
                Some(InjectedBug::NeverQuery) if is_query => {}
                Some(InjectedBug::AbortOnTimeout) if is_query && !self.is_linked => {
                    self.receive_response(at, &request, MoveResponse::Unknown);
                }
                _ => self.send(Message::Request { to: 1 - at, request }),
            }
        }
    }

    /// Gives the leader its host's report, if the host can reach it, and runs its controller.
    fn report(&mut self, at: usize) {
        let (cluster, now) = (&mut self.clusters[at], self.hosts.now);
        let report = self.hosts.machines[at].agent.report().filter(|_| cluster.reaches_host);
        if let Some(report) = report {
            cluster.leader.handle_report(now, host_at(at), report);
        }
        for command in cluster.leader.reconcile(now, cluster.lab.clock(), &cluster.lab.state) {
            self.send(Message::Proposal { to: at, command });
        }
    }

    fn work(&mut self, at: usize, succeeds: bool) {
        let is_migrating = self.hosts.is_migrating(at);
        let trusts =
            |at: usize| !self.hosts.machines[at].agent.desired().foreign_clusters.is_empty();
        let can_connect = self.is_linked && trusts(0) && trusts(1);
        // A source redials for a while before it gives up.
        if is_migrating && !can_connect && self.random.percent(90) {
            return;
        }
        self.hosts.work(at, succeeds && (can_connect || !is_migrating));
    }

    /// Delivers, duplicates or loses a message. It is usually a recent one, so that others get old.
    fn deliver_any(&mut self) {
        let Some(last) = self.in_flight.len().checked_sub(1) else { return };
        let which = if self.random.percent(70) { last } else { self.random.below(last + 1) };
        let message = self.in_flight.remove(which);
        if self.random.percent(10) {
            self.in_flight.insert(0, message.clone());
        }
        if self.random.percent(92) {
            self.deliver(message);
        }
    }

    fn deliver(&mut self, message: Message) {
        match message {
            Message::Desired { to, set } if self.clusters[to].reaches_host => {
                let accepted = self.hosts.machines[to].agent.handle_desired(self.hosts.now, set);
                assert!(matches!(accepted, Ok(_) | Err(DesiredRejection::Stale { .. })));
            }
            Message::Request { to, request } if self.is_linked => {
                let response = self.serve(to, &request);
                self.send(Message::Response { to: 1 - to, request, response });
            }
            Message::Response { to, request, response } if self.is_linked => {
                self.receive_response(to, &request, response);
            }
            Message::Proposal { to, command } => drop(self.clusters[to].lab.apply(command)),
            _ => {}
        }
    }

    fn serve(&mut self, at: usize, request: &MoveRequest) -> MoveResponse {
        let Cluster { lab, peer, .. } = &self.clusters[at];
        let peer = *peer;
        if let Some(command) = protocol::handle_request(&lab.state, peer, request) {
            if self.random.percent(10) {
                // The proposal times out, and may commit at any later time.
                self.send(Message::Proposal { to: at, command: command.into() });
                return MoveResponse::Pending;
            }
            if let Err(rejection) = self.clusters[at].lab.apply(command) {
                return MoveResponse::Refused { reason: rejection.message };
            }
        }
        let is_stale = self.bug == Some(InjectedBug::StaleRead) && self.random.percent(20);
        let state = if is_stale { &self.clusters[at].lagging } else { self.state(at) };
        protocol::response(state, peer, request)
    }

    fn receive_response(&mut self, at: usize, request: &MoveRequest, response: MoveResponse) {
        let peer = self.clusters[at].peer;
        if let Some(command) = protocol::handle_response(self.state(at), peer, request, response) {
            self.send(Message::Proposal { to: at, command: command.into() });
        }
    }

    /// Checks the invariants. [`Hosts`] checks that at most one copy runs, with all earlier writes.
    fn check(&mut self) {
        self.hosts.act();
        let owners = (0..2).filter(|at| self.owns(*at)).count();
        assert!(owners > 0, "no cluster owns the VM");
        assert!(owners < 2, "both clusters own the VM");
        let disks = self.hosts.machines.each_ref().map(|machine| machine.copy.disk);
        let written = self.hosts.written;
        assert!(written == 0 || disks.contains(&Some(written)), "no disk has the latest write");
        for at in 0..2 {
            let state = self.state(at);
            let allocated = &state.host(host_at(at)).unwrap().status.allocated;
            assert_eq!(*allocated, state.usage_of(host_at(at)), "the reservations are wrong");
        }
    }

    /// Whether cluster `at` may run the VM. Ownership passes when the source's agent journals the
    /// handover, and the control planes learn of that later.
    fn owns(&self, at: usize) -> bool {
        let Some(record) = self.state(at).vm(vm(VM)) else { return false };
        let Some(moving) = &record.status.cluster_move else { return true };
        match &moving.phase {
            MovePhase::Preparing(_) | MovePhase::Received => true,
            MovePhase::HandedOver { .. } => false,
            MovePhase::Transferring(to) | MovePhase::Cancelling(to) => {
                !self.has_handed_over(at, to.attempt)
            }
            // A late offer can recreate the record of a move that is over.
            MovePhase::Receiving { attempt, .. } => {
                let mut at_source = self.state(1 - at).cluster_moves();
                at_source.any(|(_, it)| it.id == moving.id)
                    && self.has_handed_over(1 - at, *attempt)
            }
        }
    }

    fn has_handed_over(&self, at: usize, attempt: u32) -> bool {
        let outcome = self.hosts.machines[at].journal.outcomes.get(&vm(VM));
        outcome == Some(&MigrationOutcome::Completed { attempt })
    }

    /// Runs without faults, until all work must be done.
    fn settle(&mut self) {
        self.is_linked = true;
        for _ in 0..70 {
            for at in 0..2 {
                self.clusters[at].reaches_host = true;
                self.hosts.lease(at);
                self.send_desired(at);
                self.send_requests(at);
                self.report(at);
                while !self.in_flight.is_empty() {
                    let message = self.in_flight.remove(0);
                    self.deliver(message);
                    self.check();
                }
                self.hosts.persist(at);
                self.hosts.act();
                self.hosts.poll(at);
                self.hosts.act();
                self.work(at, true);
                self.check();
            }
            self.hosts.pass(Duration::from_millis(900));
        }
    }

    /// Checks that one cluster has the VM in its target state, and that nothing else is left.
    fn check_settled(&self) {
        let owner = usize::from(self.owns(1));
        for at in 0..2 {
            let state = self.state(at);
            let set = state.desired_set(host_at(at)).unwrap();
            let reserved = state.host(host_at(at)).unwrap().status.allocated.vms as usize;
            let has_disk = usize::from(self.hosts.machines[at].copy.disk.is_some());
            let found = [state.vms().count(), reserved, set.vms.len(), has_disk];
            assert_eq!(found, [usize::from(at == owner); 4], "leaked record, reservation or disk");
            let moves = state.cluster_moves().count() + state.finished_moves().count();
            assert_eq!((moves, set.foreign_clusters.len()), (0, 0), "leaked move");
            assert!(state.open_operations().all(|it| !it.spec.kind.is_migration()));
        }
        let target = self.state(owner).vm(vm(VM)).unwrap().status.target;
        assert_eq!(self.hosts.running()[owner], target == TargetState::Running);
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() && self.bug.is_none() {
            for (cluster, machine) in self.clusters.iter().zip(&self.hosts.machines) {
                let state = &cluster.lab.state;
                eprintln!("{}{:?}", fixture::event_lines(state), state.vm(vm(VM)));
                eprintln!("{:?}\n{:?}\n", machine.copy, machine.agent.report());
            }
        }
    }
}

/// Runs one seed. Returns the events of both clusters, or the violated invariant.
fn run(seed: u64, bug: Option<InjectedBug>) -> Result<String, String> {
    let simulate = || {
        let mut world = World::new(seed, bug);
        (0..STEPS).for_each(|_| world.step());
        world.settle();
        world.check_settled();
        [0, 1].map(|at| fixture::event_lines(world.state(at))).concat()
    };
    catch_unwind(simulate).map_err(|panic| {
        let text = panic.downcast_ref::<&str>().map(ToString::to_string);
        text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_default()
    })
}

fn check_seeds(count: u64) {
    let only = std::env::var("NOVACRON_SEED").ok().map(|seed| seed.parse().unwrap());
    let cases = ["migrated to", "was handed over", "did not arrive", "aborted", "cancelled"];
    let mut seen = BTreeMap::from(cases.map(|case| (case, 0)));
    for seed in only.map_or(0..count, |seed: u64| seed..seed + 1) {
        let events = run(seed, None).unwrap_or_else(|why| panic!("NOVACRON_SEED={seed}: {why}"));
        for (case, count) in &mut seen {
            *count += events.matches(case).count();
        }
    }
    println!("{seen:?}");
    assert!(only.is_some() || seen.values().all(|count| *count > 0), "untested cases: {seen:?}");
}

#[test]
fn vm_has_one_owner_and_nothing_leaks_under_all_faults() {
    check_seeds(8);
}

#[test]
fn a_seed_determines_the_run() {
    assert_eq!(run(1, None), run(1, None));
}

#[test]
fn injected_bugs_are_detected() {
    for (bug, expected) in [
        (InjectedBug::StaleRead, "no cluster owns the VM"),
        (InjectedBug::AbortOnTimeout, "no cluster owns the VM"),
        (InjectedBug::NeverQuery, "leaked"),
    ] {
        let finds = |seed: &u64| run(*seed, Some(bug)).is_err_and(|why| why.contains(expected));
        let seed = (0..200).find(finds).unwrap_or_else(|| panic!("{bug:?} was not detected"));
        println!("{bug:?} is detected with seed {seed}");
    }
}

mod long {
    #[test]
    fn vm_has_one_owner_and_nothing_leaks_under_all_faults() {
        super::check_seeds(500);
    }
}
