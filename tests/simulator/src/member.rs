//! A simulated member: the real Raft driver and WAL, with a faulty disk and drifting clocks.

mod calls;
mod leader;
mod outbox;
mod scheduling;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use novacron_controlplane::cluster::RaftStatus;
use novacron_controlplane::raft::{
    Driver, DriverError, DriverOptions, LogSizes, RaftHandle, SegmentStore, SnapshotDelivery,
};
use novacron_controlplane_core::State;
use novacron_protocol::version::{SUPPORTED, Version};
use novacron_protocol::wire::agent::{FromAgent, ToAgent};
use novacron_protocol::{MemberId, Term};

use self::calls::PendingCalls;
pub use self::calls::{Admission, Caller};
use self::leader::LeaderTerm;
pub use self::leader::{AgentSession, LeaderOutput, Peers};
use self::outbox::{Outbox, SentMessages};
use crate::checks::recorder::{LogWrite, LogWrites, Recorder};
use crate::client::ClientReply;
use crate::env::clock::Clock;
use crate::env::disk::SimDisk;
use crate::env::rng::SimRng;

/// The simulated machine of a control-plane member. Its disk and clock survive restarts of the
/// member process.
#[derive(Debug)]
pub struct Member {
    pub node: usize,
    pub disk: SimDisk,
    pub clock: Clock,
    pub notes: LogWrites,
    /// The newest protocol version that the installed release supports.
    pub version: Version,
    options: DriverOptions,
    sizes: LogSizes,
    rng: SimRng,
    /// Simulation time until which an injected fault suspends the member's process.
    pub paused_until: Duration,
    /// Number of times that the process has started.
    pub incarnation: u32,
    pub process: Option<MemberProcess>,
}

/// A running member process.
pub struct MemberProcess {
    driver: Driver<Outbox>,
    pub handle: RaftHandle,
    outbox: Outbox,
    states: Arc<Mutex<Vec<AppliedState>>>,
    pub calls: PendingCalls,
    /// Simulation time at which the Raft driver runs next.
    pub due: Duration,
    /// The leader's controllers, while this member is leader.
    lead: Option<LeaderTerm>,
    /// Agent messages buffered until the leader is known.
    messages: Vec<(AgentSession, FromAgent)>,
    /// The term and leader last announced to agents.
    leadership_message: (Term, Option<MemberId>),
    /// Whether a WAL write is in progress.
    is_writing: bool,
    is_snapshotting: bool,
}

/// The output of one iteration of a member's Raft driver.
#[derive(Debug)]
pub struct MemberTurn {
    /// Simulation time at which the Raft driver must run next, or `None` if it has stopped.
    pub next: Option<Duration>,
    pub sent: SentMessages,
    pub replies: Vec<(Caller, ClientReply)>,
    /// Snapshots that the member has installed.
    pub installed: Vec<SnapshotDelivery>,
}

/// A cluster state and the term of the Raft entry that produced it. The term is `None` if the state
/// was loaded from a snapshot.
type AppliedState = (State, Option<Term>);

impl Member {
    pub fn new(node: usize, options: DriverOptions, sizes: LogSizes, rng: SimRng) -> Self {
        Self {
            node,
            disk: SimDisk::default(),
            clock: Clock::new(),
            notes: LogWrites::default(),
            version: SUPPORTED.newest,
            options,
            sizes,
            rng,
            paused_until: Duration::ZERO,
            incarnation: 0,
            process: None,
        }
    }

    /// Starts the process; `epoch` is the instant at which the simulation began.
    ///
    /// # Errors
    /// If the driver cannot load the WAL.
    pub fn start(&mut self, now: Duration, epoch: Instant) -> Result<(), DriverError> {
        self.incarnation += 1;
        let store = SegmentStore::open_on(Arc::new(self.disk.clone()), self.sizes);
        let store = Box::new(Recorder::new(store, self.notes.clone()));
        let options = DriverOptions { nonce: self.rng.next_u64(), ..self.options.clone() };
        let (outbox, states) = (Outbox::default(), Arc::<Mutex<Vec<AppliedState>>>::default());
        let shown = Arc::clone(&states);
        let witness = Box::new(move |state: &State, entry| {
            shown.lock().unwrap_or_else(PoisonError::into_inner).push((state.clone(), entry));
        });
        let local = epoch + self.clock.read(now);
        let (driver, handle) = Driver::open_manual(local, options, store, outbox.clone(), witness)?;
        let calls = PendingCalls::default();
        self.process = Some(MemberProcess {
            driver,
            handle,
            outbox,
            states,
            calls,
            due: Duration::MAX,
            lead: None,
            messages: Vec::new(),
            leadership_message: (Term(0), None),
            is_writing: false,
            is_snapshotting: false,
        });
        Ok(())
    }

    /// Runs one iteration of the member's Raft driver.
    ///
    /// # Errors
    /// If the driver fails, for example on a disk error.
    pub fn turn(&mut self, now: Duration, epoch: Instant) -> Result<MemberTurn, DriverError> {
        let process = self.process.as_mut().expect("the process is running");
        let next = process.driver.turn(epoch + self.clock.read(now))?;
        let next = next.map(|next| self.clock.when(next.duration_since(epoch)));
        let mut turn = MemberTurn {
            next,
            sent: process.outbox.take(),
            replies: Vec::new(),
            installed: Vec::new(),
        };
        process.calls.poll(now, &process.handle, &mut turn);
        Ok(turn)
    }

    pub fn take_notes(&self) -> Vec<LogWrite> {
        self.notes.take()
    }

    /// Runs one iteration of the leader's control loop, which places VMs and renews host leases.
    /// Skipped unless this member is the Raft leader.
    pub fn lead(&mut self, now: Duration, peers: Peers<'_>) -> LeaderOutput {
        let (local, at) = (self.clock.read(now), self.clock.timestamp(now));
        let Some(process) = &mut self.process else { return LeaderOutput::default() };
        let status = *process.handle.status().borrow();
        if !status.ready {
            process.lead = None;
            if status.leader.is_some() && !status.is_leader() {
                process.messages.clear();
            }
            return LeaderOutput::default();
        }
        let lead = process.lead.take().filter(|lead| lead.term() == status.term);
        let lead = process.lead.insert(lead.unwrap_or_else(|| LeaderTerm::new(status.term, local)));
        for (from, message) in process.messages.drain(..) {
            lead.receive(local, from, message);
        }
        lead.step(local, at, &process.handle, peers)
    }

    /// The member's Raft status, if its process is running.
    pub fn status(&self) -> Option<RaftStatus> {
        self.process.as_ref().map(|process| *process.handle.status().borrow())
    }

    pub fn state(&self) -> Option<State> {
        self.process.as_ref().map(|process| State::clone(&process.handle.state().borrow()))
    }
}

impl MemberProcess {
    pub fn take_states(&self) -> Vec<AppliedState> {
        std::mem::take(&mut *self.states.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Queues a message from an agent.
    pub fn receive_agent(&mut self, from: AgentSession, message: FromAgent) {
        self.messages.push((from, message));
    }

    /// The message that announces the current leader to agents.
    pub fn leadership_message(&self) -> ToAgent {
        let status = *self.handle.status().borrow();
        ToAgent::Leadership { term: status.term, leader: status.leader }
    }

    /// Returns whether the Raft term or leader has changed since this method was last called.
    pub fn take_leadership_change(&mut self) -> bool {
        let status = *self.handle.status().borrow();
        let before = std::mem::replace(&mut self.leadership_message, (status.term, status.leader));
        before != self.leadership_message
    }

    pub fn set_round_trip(&self, round_trip: Duration) {
        self.outbox.set_round_trip(round_trip);
    }

    /// Starts a WAL write if one is needed and none is in progress. Returns whether it did.
    pub fn begins_writing(&mut self) -> bool {
        let begins = !self.is_writing && self.driver.has_log_work();
        self.is_writing |= begins;
        begins
    }

    pub fn begins_snapshot(&mut self) -> bool {
        let begins = !self.is_snapshotting && self.driver.has_snapshot_work();
        self.is_snapshotting |= begins;
        begins
    }

    pub fn write_log(&mut self) {
        self.is_writing = false;
        self.driver.write_log();
    }

    pub fn make_snapshot(&mut self) {
        self.is_snapshotting = false;
        self.driver.make_snapshot();
    }
}

impl std::fmt::Debug for MemberProcess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemberProcess").field("due", &self.due).finish_non_exhaustive()
    }
}
