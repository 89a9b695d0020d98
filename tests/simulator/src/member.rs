//! A member: the product's driver on the product's log on a disk that lies, with the clocks of its
//! machine.

mod calls;
mod lead;
mod outbox;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use novacron_controlplane::cluster::Status;
use novacron_controlplane::raft::{
    Driver, DriverError, DriverOptions, Handle, LogSizes, SegmentStore, SnapshotDelivery,
};
use novacron_controlplane_core::State;
use novacron_protocol::version::{SUPPORTED, Version};
use novacron_protocol::wire::agent::{FromAgent, ToAgent};
use novacron_protocol::{MemberId, Term};

use self::calls::Calls;
pub use self::calls::{Caller, Heard};
use self::lead::Lead;
pub use self::lead::{Connected, Led, Peers};
use self::outbox::{Outbox, Sent};
use crate::client::Reply;
use crate::clock::Clock;
use crate::dice::Dice;
use crate::disk::SimDisk;
use crate::recorder::{Note, Notes, Recorder};

/// What outlives a member's process: its machine.
#[derive(Debug)]
pub struct Member {
    pub place: usize,
    pub disk: SimDisk,
    pub clock: Clock,
    pub notes: Notes,
    /// The newest version of the release that is installed.
    pub speaks: Version,
    options: DriverOptions,
    sizes: LogSizes,
    dice: Dice,
    /// Its process stands still until then.
    pub paused_until: Duration,
    /// Counts the lives of its process.
    pub lives: u32,
    pub life: Option<Life>,
}

/// A process that runs.
pub struct Life {
    driver: Driver<Outbox>,
    pub handle: Handle,
    outbox: Outbox,
    states: Arc<Mutex<Vec<Shown>>>,
    pub calls: Calls,
    /// When it is turned next.
    pub due: Duration,
    /// What it does beside answering, while it leads.
    lead: Option<Lead>,
    /// Words of agents that wait until it is known who leads.
    words: Vec<(Connected, FromAgent)>,
    /// Who leads, as agents were told last.
    briefing: (Term, Option<MemberId>),
    /// The log is being written, or a snapshot made.
    is_writing: bool,
    is_making: bool,
}

/// What one turn of a member led to.
#[derive(Debug)]
pub struct Turn {
    /// When the next is due; `None` when it has ended.
    pub next: Option<Duration>,
    pub sent: Sent,
    pub replies: Vec<(Caller, Reply)>,
    /// Snapshots that it has taken.
    pub installed: Vec<SnapshotDelivery>,
}

/// A state, and the term of the entry that led to it; `None` for that of a snapshot.
type Shown = (State, Option<Term>);

impl Member {
    pub fn new(place: usize, options: DriverOptions, sizes: LogSizes, dice: Dice) -> Self {
        Self {
            place,
            disk: SimDisk::default(),
            clock: Clock::new(),
            notes: Notes::default(),
            speaks: SUPPORTED.newest,
            options,
            sizes,
            dice,
            paused_until: Duration::ZERO,
            lives: 0,
            life: None,
        }
    }

    /// Starts the process; `epoch` is the instant at which the simulation began.
    pub fn start(&mut self, now: Duration, epoch: Instant) -> Result<(), DriverError> {
        self.lives += 1;
        let store = SegmentStore::open_on(Arc::new(self.disk.clone()), self.sizes);
        let store = Box::new(Recorder::new(store, self.notes.clone()));
        let options = DriverOptions { nonce: self.dice.roll(), ..self.options.clone() };
        let (outbox, states) = (Outbox::default(), Arc::<Mutex<Vec<Shown>>>::default());
        let shown = Arc::clone(&states);
        let witness = Box::new(move |state: &State, entry| {
            shown.lock().unwrap_or_else(PoisonError::into_inner).push((state.clone(), entry));
        });
        let local = epoch + self.clock.read(now);
        let (driver, handle) =
            Driver::open_by_hand(local, options, store, outbox.clone(), witness)?;
        let calls = Calls::default();
        self.life = Some(Life {
            driver,
            handle,
            outbox,
            states,
            calls,
            due: Duration::MAX,
            lead: None,
            words: Vec::new(),
            briefing: (Term(0), None),
            is_writing: false,
            is_making: false,
        });
        Ok(())
    }

    /// Turns the driver of a process that runs.
    pub fn turn(&mut self, now: Duration, epoch: Instant) -> Result<Turn, DriverError> {
        let life = self.life.as_mut().expect("only what runs is turned");
        let next = life.driver.turn(epoch + self.clock.read(now))?;
        let next = next.map(|next| self.clock.when(next.duration_since(epoch)));
        let mut turn =
            Turn { next, sent: life.outbox.take(), replies: Vec::new(), installed: Vec::new() };
        life.calls.poll(now, &life.handle, &mut turn);
        Ok(turn)
    }

    pub fn take_notes(&self) -> Vec<Note> {
        self.notes.take()
    }

    /// Does what a leader does beside answering, if it leads.
    pub fn lead(&mut self, now: Duration, peers: Peers<'_>) -> Led {
        let (local, at) = (self.clock.read(now), self.clock.timestamp(now));
        let Some(life) = &mut self.life else { return Led::default() };
        let status = *life.handle.status().borrow();
        if !status.ready {
            life.lead = None;
            if status.leader.is_some() && !status.leads() {
                life.words.clear();
            }
            return Led::default();
        }
        let lead = life.lead.take().filter(|lead| lead.term() == status.term);
        let lead = life.lead.insert(lead.unwrap_or_else(|| Lead::new(status.term, local)));
        for (from, word) in life.words.drain(..) {
            lead.hear(local, from, word);
        }
        lead.step(local, at, &life.handle, peers)
    }

    /// What it says of itself, if it runs.
    pub fn status(&self) -> Option<Status> {
        self.life.as_ref().map(|life| *life.handle.status().borrow())
    }

    pub fn state(&self) -> Option<State> {
        self.life.as_ref().map(|life| State::clone(&life.handle.state().borrow()))
    }
}

impl Life {
    pub fn take_states(&self) -> Vec<Shown> {
        std::mem::take(&mut *self.states.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// An agent says something.
    pub fn hear_agent(&mut self, from: Connected, word: FromAgent) {
        self.words.push((from, word));
    }

    /// Who leads, as agents are told.
    pub fn briefing(&self) -> ToAgent {
        let status = *self.handle.status().borrow();
        ToAgent::Leadership { term: status.term, leader: status.leader }
    }

    /// Whether [`Self::briefing`] is another one since this was asked last.
    pub fn take_news(&mut self) -> bool {
        let status = *self.handle.status().borrow();
        let before = std::mem::replace(&mut self.briefing, (status.term, status.leader));
        before != self.briefing
    }

    pub fn set_round_trip(&self, round_trip: Duration) {
        self.outbox.set_round_trip(round_trip);
    }

    /// Whether the disk has something to do that it has not begun.
    pub fn begins_writing(&mut self) -> bool {
        let begins = !self.is_writing && self.driver.has_log_work();
        self.is_writing |= begins;
        begins
    }

    pub fn begins_making(&mut self) -> bool {
        let begins = !self.is_making && self.driver.has_snapshot_work();
        self.is_making |= begins;
        begins
    }

    pub fn write_log(&mut self) {
        self.is_writing = false;
        self.driver.write_log();
    }

    pub fn make_snapshot(&mut self) {
        self.is_making = false;
        self.driver.make_snapshot();
    }
}

impl std::fmt::Debug for Life {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Life").field("due", &self.due).finish_non_exhaustive()
    }
}
