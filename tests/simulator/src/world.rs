//! The simulation's event loop. It runs on one thread in virtual time, so a seed always produces
//! the same run.

mod clients;
mod faults;
pub mod federation;
pub(crate) mod machines;
mod members;
pub mod queue;
mod storage;

use std::time::{Duration, Instant};

use novacron_controlplane::raft::SnapshotDelivery;
use novacron_protocol::site::FailoverTimers;
use novacron_protocol::version::SUPPORTED;
use novacron_protocol::wire::raft::RaftMessage;

use crate::bootstrap::host_id;
use crate::case::TestCase;
use crate::checks::{Checks, Invariant, Violation};
use crate::client::{Client, ClientReply, ClientRequest};
use crate::env::network::{Network, Node};
use crate::env::rng::SimRng;
use crate::env::sessions::{SessionKey, Sessions};
use crate::env::trace::TraceLog;
use crate::machine::{AgentWork, Machine, MigrationWork};
use crate::member::{Caller, Member};
use crate::world::queue::EventQueue;

/// The client index of the reads and writes that a [`federation::Federation`] makes.
const PEER_CLIENT: usize = usize::MAX;

/// All simulated nodes and checks of one test case.
#[derive(Debug)]
pub struct World {
    case: TestCase,
    /// The `Instant` that represents simulation time zero.
    epoch: Instant,
    now: Duration,
    queue: EventQueue<Event>,
    rng: SimRng,
    network: Network,
    members: Vec<Member>,
    machines: Vec<Machine>,
    /// When an agent last started.
    agent_started_at: Duration,
    sessions: Sessions,
    shared_disks: storage::SharedDisks,
    clients: Vec<Client>,
    /// Active faults, each with the member that it affects.
    active: Vec<(usize, usize)>,
    checks: Checks,
    trace_log: TraceLog,
    /// Hash of the times of all simulation events. Runs with the same seed must have the same hash.
    trace: u64,
    events: u64,
    to_peer: Vec<PeerOutput>,
}

/// Work that involves the other cluster of a federation.
#[derive(Debug)]
enum PeerOutput {
    Reply(Caller, ClientReply),
    /// A step of a migration from the host with this index.
    Migrate(usize, MigrationWork),
}

#[derive(Debug)]
enum Event {
    Turn(usize),
    /// A member's WAL write completes.
    Write {
        member: usize,
        incarnation: u32,
    },
    MakeSnapshot {
        member: usize,
        incarnation: u32,
    },
    Start(usize),
    Arrive(Box<Packet>),
    StartAgent(usize),
    /// A host checks its lease, and kills its high-availability VMs if the lease has expired.
    Fence(usize),
    /// An agent's timer fires. The event is ignored if the agent's event loop has run since the
    /// timer was set.
    Agent {
        machine: usize,
        turn: u64,
    },
    /// An agent's asynchronous work completes.
    Done {
        machine: usize,
        incarnation: u32,
        work: AgentWork,
    },
    /// An agent connects to a member.
    Dial {
        pair: SessionKey,
        incarnation: u32,
        attempt: u32,
    },
    /// The simulated network delivers queued messages between an agent and a member.
    Deliver {
        pair: SessionKey,
        session: u64,
    },
    /// A client's timer fires, so the client sends its next request or retries the pending one.
    Client {
        client: usize,
        turn: u64,
    },
    FaultBegins(usize),
    FaultEnds(usize),
}

#[derive(Debug)]
struct Packet {
    from: Node,
    to: Node,
    payload: Payload,
}

#[derive(Debug)]
enum Payload {
    Raft(RaftMessage),
    Snapshot(SnapshotDelivery),
    /// Tells the member that sent a Raft snapshot that the snapshot was installed.
    Installed(SnapshotDelivery),
    Request(Caller, ClientRequest),
    Reply(Caller, ClientReply),
}

/// Statistics of a successful run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RunSummary {
    pub events: u64,
    /// Number of committed Raft entries.
    pub entries: u64,
    /// The final Raft term.
    pub term: u64,
    pub requests: u64,
    pub partitions: u64,
    pub failovers: u64,
    pub migrations: u64,
    /// Number of handovers between two clusters.
    pub cluster_migrations: u64,
    /// Number of running guests that lost their shared disks to another host.
    pub fenced_guests: u64,
    /// Number of VMs that instance groups created.
    pub instances: u64,
    pub backups: u64,
    /// Number of times that a VM got its disks from a replica, a backup or the trash.
    pub recoveries: u64,
    pub trace: u64,
}

impl World {
    pub fn new(case: TestCase, trace_log: TraceLog) -> Self {
        let mut rng = SimRng::new(case.seed ^ 0x5EED);
        let network = Network::new(rng.fork());
        let members = members::create(&case, &mut rng);
        let client = |node| Client::new(node, &case, rng.fork());
        let clients = (0..case.clients).map(client).collect();
        let machines = (0..case.hosts)
            .map(|node| {
                Machine::new(host_id(case.cluster, node), node, case.has_shared_pool, rng.fork())
            })
            .collect();
        let mut queue = EventQueue::default();
        for node in 0..case.members {
            queue.schedule(Duration::from_millis(node as u64), Event::Start(node));
        }
        for machine in 0..case.hosts {
            queue.schedule(Duration::from_millis(500), Event::StartAgent(machine));
            queue.schedule(Duration::from_millis(500), Event::Fence(machine));
        }
        for client in 0..case.clients {
            queue.schedule(Duration::from_secs(1), Event::Client { client, turn: 0 });
        }
        for (number, fault) in case.faults.iter().enumerate() {
            queue.schedule(fault.at, Event::FaultBegins(number));
            queue.schedule(fault.until, Event::FaultEnds(number));
        }
        Self {
            checks: Checks::new(case.members),
            case,
            epoch: Instant::now(),
            now: Duration::ZERO,
            queue,
            rng,
            network,
            members,
            machines,
            agent_started_at: Duration::ZERO,
            sessions: Sessions::default(),
            shared_disks: storage::SharedDisks::default(),
            clients,
            active: Vec::new(),
            trace_log,
            trace: 0,
            events: 0,
            to_peer: Vec::new(),
        }
    }

    /// Runs the test case to its end.
    ///
    /// # Errors
    /// The first invariant violation.
    pub fn run(&mut self) -> Result<RunSummary, Violation> {
        while self.queue.next_at() <= self.case.length {
            self.step()?;
        }
        self.conclude()
    }

    fn step(&mut self) -> Result<(), Violation> {
        let Some((at, event)) = self.queue.pop() else { return Ok(()) };
        self.now = at;
        self.events += 1;
        self.trace = self.trace.rotate_left(1) ^ at.as_nanos() as u64;
        self.handle(event)
    }

    pub fn now(&self) -> Duration {
        self.now
    }

    pub fn into_trace_log(self) -> Vec<String> {
        self.trace_log.into_lines()
    }

    fn handle(&mut self, event: Event) -> Result<(), Violation> {
        match event {
            Event::Turn(member) => self.turn(member),
            Event::Write { member, incarnation } => self.write_log(member, incarnation),
            Event::MakeSnapshot { member, incarnation } => self.make_snapshot(member, incarnation),
            Event::Start(member) => self.start(member),
            Event::Arrive(packet) => self.arrive(*packet),
            Event::StartAgent(machine) => self.start_agent(machine),
            Event::Fence(machine) => self.fence(machine),
            Event::Agent { machine, turn } => {
                if self.machines[machine].turns == turn {
                    self.turn_agent(machine)
                } else {
                    Ok(())
                }
            }
            Event::Done { machine, incarnation, work } => self.finish(machine, incarnation, work),
            Event::Dial { pair, incarnation, attempt } => self.dial(pair, incarnation, attempt),
            Event::Deliver { pair, session } => self.deliver(pair, session),
            Event::Client { client, turn } => {
                if self.clients[client].turn == turn {
                    self.step_client(client);
                }
                Ok(())
            }
            Event::FaultBegins(number) => self.begin_fault(number),
            Event::FaultEnds(number) => self.end_fault(number),
        }
    }

    fn send(&mut self, from: Node, to: Node, payload: Payload) {
        let [first, second] = self.network.send(from, to);
        if let (Some(delay), Some(payload)) = (second, payload.copy()) {
            let packet = Packet { from, to, payload };
            self.queue.schedule(self.now + delay, Event::Arrive(Box::new(packet)));
        }
        if let Some(delay) = first {
            let packet = Packet { from, to, payload };
            self.queue.schedule(self.now + delay, Event::Arrive(Box::new(packet)));
        }
    }

    fn arrive(&mut self, Packet { from, to, payload }: Packet) -> Result<(), Violation> {
        match (to, payload) {
            (Node::Member(member), payload) if self.network.is_open(from, to) => {
                self.receive(member, payload);
                Ok(())
            }
            (Node::Client(PEER_CLIENT), Payload::Reply(caller, reply)) => {
                self.to_peer.push(PeerOutput::Reply(caller, reply));
                Ok(())
            }
            (Node::Client(client), Payload::Reply(caller, reply)) => {
                self.reply_to_client(client, caller, reply)
            }
            _ => Ok(()),
        }
    }

    /// Checks at the end of the run that all members are running with the same cluster state, and
    /// that no client is waiting for a response.
    fn conclude(&mut self) -> Result<RunSummary, Violation> {
        let states: Vec<_> = self.members.iter().map(Member::state).collect();
        let broken = |detail: String| Err(Invariant::Convergence.violated(detail));
        let Some(states) = states.into_iter().collect::<Option<Vec<_>>>() else {
            return broken("not all members run".to_owned());
        };
        if let Some(other) = states.iter().find(|state| state.applied() != states[0].applied()) {
            let (one, other) = (states[0].applied(), other.applied());
            return broken(format!("one member is at {one}, another at {other}"));
        }
        if states.iter().any(|state| *state != states[0]) {
            return Err(Invariant::StatesAreEqual.violated("members differ at the end"));
        }
        if let Some(client) = self.clients.iter().position(|client| !client.is_idle()) {
            return broken(format!("client {} still waits for an answer", client + 1));
        }
        if states[0].version() != SUPPORTED.newest {
            return broken("the cluster version was never raised".to_owned());
        }
        // A site waits for a host that had no voters, or that may still be booting.
        let grace =
            Duration::from(FailoverTimers::default().startup_grace) + Duration::from_secs(20);
        let is_revocable = |host| {
            self.machines.iter().any(|it| it.id == host && it.is_revocable())
                && self.now > self.agent_started_at + grace
        };
        self.checks.conclude(&states[0], is_revocable)?;
        self.check_fenced_guests_are_gone()?;
        Ok(RunSummary {
            events: self.events,
            entries: states[0].applied().0,
            term: self
                .members
                .iter()
                .filter_map(Member::status)
                .map(|it| it.term.0)
                .max()
                .unwrap_or(0),
            requests: self.checks.history.requests() as u64,
            partitions: self.case.faults.iter().filter(|it| it.kind.is_partition()).count() as u64,
            failovers: self.checks.fleet.failovers(),
            migrations: self.checks.fleet.migrations(),
            fenced_guests: self.shared_disks.fenced_guests,
            instances: self.checks.fleet.instances(),
            trace: self.trace,
            ..RunSummary::default()
        })
    }
}

impl Payload {
    /// Clones this message, so that the simulated network can deliver it twice. Returns `None` for
    /// the messages of a Raft snapshot transfer, which are never duplicated.
    fn copy(&self) -> Option<Self> {
        match self {
            Self::Raft(message) => Some(Self::Raft(message.clone())),
            Self::Request(caller, ask) => Some(Self::Request(*caller, ask.clone())),
            Self::Reply(caller, reply) => Some(Self::Reply(*caller, reply.clone())),
            Self::Snapshot(_) | Self::Installed(_) => None,
        }
    }
}
