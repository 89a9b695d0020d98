//! Runs two peered clusters in one virtual time, each with its own faults, over an unreliable link.
//!
//! An operator in each cluster migrates VMs to the other, cancels migrations, gives up VMs after
//! their handover, and makes reservations that are never used.

mod exchange;

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{FederationCommand, OperationCommand};
use novacron_controlplane_core::resources::federation::reservation::ReservationCommand;
use novacron_controlplane_core::resources::vm::cluster_move::{MoveCommand, MovePhase};
use novacron_protocol::federation::migration::MigrationOwner;
use novacron_protocol::{Millis, ObjectId, OperationId};

use self::exchange::{PeerMessage, ServedRequest};
use super::queue::EventQueue;
use super::{Event, PeerOutput, RunSummary, World};
use crate::bootstrap;
use crate::checks::{ClusterView, OwnerChecks, Violation};
use crate::env::network::Node;
use crate::env::rng::SimRng;
use crate::machine::MigrationWork;

/// Interval at which leaders repeat their requests, and at which operators and the link may act.
const TICK: Duration = Duration::from_millis(500);

/// Two clusters and the link between them. A `side` is an index into `worlds`.
#[derive(Debug)]
pub struct Federation<'a> {
    worlds: [&'a mut World; 2],
    now: Duration,
    queue: EventQueue<LinkEvent>,
    rng: SimRng,
    cut_until: Duration,
    /// The requests of peers that wait for a member's Raft read or write, by call number.
    served: BTreeMap<u64, ServedRequest>,
    calls: u64,
    /// When each migration sent its first `Prepare`.
    preparing: BTreeMap<OperationId, Duration>,
    checks: OwnerChecks,
}

#[derive(Debug)]
enum LinkEvent {
    Tick,
    Arrive { side: usize, message: Box<PeerMessage> },
}

impl<'a> Federation<'a> {
    pub fn new(worlds: [&'a mut World; 2]) -> Self {
        let mut queue = EventQueue::default();
        queue.schedule(TICK, LinkEvent::Tick);
        Self {
            rng: worlds[0].rng.fork(),
            worlds,
            now: Duration::ZERO,
            queue,
            cut_until: Duration::ZERO,
            served: BTreeMap::new(),
            calls: 0,
            preparing: BTreeMap::new(),
            checks: OwnerChecks::default(),
        }
    }

    /// Runs both test cases to their end. The summary is that of the first cluster.
    ///
    /// # Errors
    /// The first invariant violation, within a cluster or between the two.
    pub fn run(mut self) -> Result<RunSummary, Violation> {
        loop {
            let due = self.worlds.each_ref().map(|world| world.queue.next_at());
            self.now = due[0].min(due[1]).min(self.queue.next_at());
            if self.now > self.worlds[0].case.length {
                break;
            }
            self.worlds.iter_mut().for_each(|world| world.now = self.now);
            match due.iter().position(|at| *at == self.now) {
                Some(side) => self.step_cluster(side)?,
                None => match self.queue.pop() {
                    Some((_, LinkEvent::Arrive { side, message })) => self.arrive(side, *message),
                    _ => self.tick(),
                },
            }
            self.checks.observe(self.worlds.each_ref().map(|world| world.view()))?;
        }
        let summary = self.worlds[0].conclude()?;
        self.worlds[1].conclude()?;
        let wall_time = self.worlds[0].members[0].clock.timestamp(self.now);
        OwnerChecks::conclude(self.worlds.each_ref().map(|world| world.view()), wall_time)?;
        Ok(RunSummary { cluster_migrations: self.checks.migrations(), ..summary })
    }

    fn step_cluster(&mut self, side: usize) -> Result<(), Violation> {
        self.worlds[side].step()?;
        for output in std::mem::take(&mut self.worlds[side].to_peer) {
            match output {
                PeerOutput::Reply(caller, reply) => self.serve(side, caller.request, reply),
                PeerOutput::Migrate(machine, work) => self.migrate(side, machine, work)?,
            }
        }
        Ok(())
    }

    fn tick(&mut self) {
        self.queue.schedule(self.now + TICK, LinkEvent::Tick);
        if self.has_faults() && self.rng.chance(15) {
            let outage = self.rng.duration(TICK..Duration::from_secs(20));
            self.cut_until = (self.now + outage).min(self.worlds[0].case.quiet_at());
        }
        for side in 0..2 {
            self.send_requests(side);
            if let Some(command) = self.operator_command(side).filter(|_| self.has_faults()) {
                let member = self.rng.index(self.worlds[side].members.len());
                self.call_member(side, member, Some(command));
            }
        }
    }

    fn has_faults(&self) -> bool {
        self.now < self.worlds[0].case.quiet_at()
    }

    fn operator_command(&mut self, side: usize) -> Option<Command> {
        let (state, rng) = (self.worlds[side].checks.fleet.latest(), &mut self.rng);
        let cluster = bootstrap::cluster_id(1 - side);
        if state.peer_cluster(cluster).is_none() {
            return Some(bootstrap::add_peer(cluster));
        }
        let vm = state.vms().nth(rng.index(state.vms().count().max(1)))?;
        Some(match (rng.below(20), &vm.status.cluster_move) {
            (0..4, Some(moving)) => OperationCommand::Cancel { operation: moving.id }.into(),
            (0..4, None) => Command::from(MoveCommand::Start {
                vm: vm.meta.id,
                cluster,
                mappings: Default::default(),
                auto_converge: false,
                operation: OperationId::from_uuid(rng.uuid()),
                expected: None,
            }),
            (4, _) => Command::from(FederationCommand::Reservation(ReservationCommand::Reserve {
                id: ObjectId::from_uuid(rng.uuid()),
                name: "unused".parse().expect("the name is valid"),
                spec: Box::new(vm.spec.clone()),
                ttl: Millis(rng.within(1_000..10_000)),
            })),
            // The other decisions are safe only if the operator knows the state of both clusters.
            (5..15, Some(moving)) if matches!(moving.phase, MovePhase::HandedOver { .. }) => {
                let expected = Some(vm.meta.generation);
                MoveCommand::Resolve { vm: vm.meta.id, owner: MigrationOwner::Peer, expected }
                    .into()
            }
            _ => return None,
        })
    }

    /// Runs one step of a migration from host `from` of the cluster `side` to a host of its peer.
    fn migrate(&mut self, side: usize, from: usize, work: MigrationWork) -> Result<(), Violation> {
        let [source, destination] =
            self.worlds.get_disjoint_mut([side, 1 - side]).expect("there are two clusters");
        let to = destination.machines.iter().position(|machine| machine.id == work.target.to);
        let to = to.expect("the destination is a simulated host");
        let is_online =
            |world: &World, at| world.network.is_open(Node::Machine(at), Node::Machine(at));
        let is_open =
            self.now >= self.cut_until && is_online(source, from) && is_online(destination, to);
        destination.checks.machines.allow_halts_of(&source.checks.machines);
        let receiver = is_open.then_some(&mut destination.machines[to]);
        if let Some((takes, work)) =
            source.machines[from].migrate(self.now, work, receiver.map(|it| (it, self.now)))
        {
            let incarnation = source.machines[from].incarnation;
            source
                .queue
                .schedule(self.now + takes, Event::Done { machine: from, incarnation, work });
        }
        for (world, machine) in [(source, from), (destination, to)] {
            world.observe_vms(machine)?;
            world.turn_agent(machine)?;
        }
        Ok(())
    }
}

impl World {
    fn view(&self) -> ClusterView<'_> {
        let (state, hosts) = (self.checks.fleet.latest(), &self.checks.machines);
        ClusterView { state, hosts, machines: &self.machines }
    }
}
