//! What must hold, judged from outside: by what members say to each other and to their disks, by the
//! states they show, and by what clients were told.

mod fleet;
mod logs;
mod machines;
mod register;
mod states;

use std::collections::BTreeMap;
use std::fmt;

use novacron_controlplane::cluster::Status;
use novacron_controlplane_core::State;
use novacron_protocol::wire::raft::{Kind, Message};
use novacron_protocol::{LogIndex, MemberId, RequestId, Term};

pub use self::fleet::Fleet;
use self::logs::Logs;
pub use self::machines::Machines;
pub use self::register::{Act, Answer, Deed, History};
use self::states::States;
use crate::recorder::Note;

/// A promise of the control plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    OneLeaderPerTerm,
    OneVotePerTerm,
    LogsMatch,
    CommittedStays,
    StatesAreEqual,
    AcknowledgedIsKept,
    Linearizable,
    VotersHaveCaughtUp,
    HostsAreNotOverbooked,
    VmsRunOnce,
    LeasesDoNotMeet,
    LostHostsAreReplaced,
    GenerationsGrow,
    NothingIsHaltedUnasked,
    OperationsEnd,
    MembersCanRead,
    MembersStart,
    MembersRunOn,
    CalmBringsAgreement,
    NoPanic,
}

/// A promise that was broken.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub rule: Rule,
    pub detail: String,
}

impl Rule {
    pub fn broken(self, detail: impl Into<String>) -> Violation {
        Violation { rule: self, detail: detail.into() }
    }

    const fn as_str(self) -> &'static str {
        match self {
            Self::OneLeaderPerTerm => "a term has one leader",
            Self::OneVotePerTerm => "a member votes once in a term",
            Self::LogsMatch => {
                "logs that have an entry of one term in one place are the same up to it"
            }
            Self::CommittedStays => "what is committed stays as it is",
            Self::StatesAreEqual => "all members have the same state at the same index",
            Self::AcknowledgedIsKept => "what was acknowledged is in the log",
            Self::Linearizable => "clients see one history",
            Self::VotersHaveCaughtUp => "a member votes once it has caught up",
            Self::HostsAreNotOverbooked => "VMs go to hosts that can take them",
            Self::VmsRunOnce => "a VM runs on one host",
            Self::LeasesDoNotMeet => "a VM is under one lease at a time",
            Self::LostHostsAreReplaced => "protected VMs of a lost host go to one that has room",
            Self::GenerationsGrow => "generations never go back",
            Self::NothingIsHaltedUnasked => "no VM is halted that nobody wanted halted",
            Self::OperationsEnd => "every accepted operation ends",
            Self::MembersCanRead => "no member has to apply what is newer than its release",
            Self::MembersStart => "a member starts from whatever a power cut left",
            Self::MembersRunOn => "a member ends only when its disk fails",
            Self::CalmBringsAgreement => {
                "when faults end, all members agree and every request ends"
            }
            Self::NoPanic => "nothing panics",
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule.as_str(), self.detail)
    }
}

/// All that is checked while a run goes on.
#[derive(Debug)]
pub struct Checks {
    leaders: BTreeMap<Term, MemberId>,
    grants: BTreeMap<(MemberId, Term), MemberId>,
    logs: Logs,
    states: States,
    pub history: History,
    pub fleet: Fleet,
    pub machines: Machines,
}

impl Checks {
    pub fn new(members: usize) -> Self {
        Self {
            leaders: BTreeMap::new(),
            grants: BTreeMap::new(),
            logs: Logs::new(members),
            states: States::default(),
            history: History::default(),
            fleet: Fleet::default(),
            machines: Machines::default(),
        }
    }

    /// What a member sends another.
    pub fn see_message(&mut self, message: &Message) -> Result<(), Violation> {
        if message.kind != Kind::RequestVoteResponse || message.reject {
            return Ok(());
        }
        let Message { from, to, term, .. } = *message;
        let before = *self.grants.entry((from, term)).or_insert(to);
        if before == to {
            return Ok(());
        }
        let detail = format!("in term {term}, member {from} votes for {before} and for {to}");
        Err(Rule::OneVotePerTerm.broken(detail))
    }

    /// What the member at `place` says of itself.
    pub fn see_status(&mut self, place: usize, status: &Status) -> Result<(), Violation> {
        self.logs.see_term(place, status.term);
        if !status.leads() {
            return Ok(());
        }
        let leader = *self.leaders.entry(status.term).or_insert(status.member);
        if leader == status.member {
            return Ok(());
        }
        let detail = format!("{leader} and {} lead in term {}", status.member, status.term);
        Err(Rule::OneLeaderPerTerm.broken(detail))
    }

    /// What the log of the member at `place` was told.
    pub fn see_notes(&mut self, place: usize, notes: Vec<Note>) -> Result<(), Violation> {
        notes.into_iter().try_for_each(|note| self.logs.see(place, note))
    }

    /// The state of the member at `place` after an entry of the term `entry`, or after a snapshot.
    pub fn see_state(
        &mut self,
        place: usize,
        state: &State,
        entry: Option<Term>,
    ) -> Result<(), Violation> {
        self.logs.see_applied(place, state.applied(), entry)?;
        for voter in self.fleet.new_voters(state) {
            self.logs.check_voter(voter, state.applied())?;
        }
        self.fleet.see_state(state)?;
        self.states.see(place, state)
    }

    /// The run is over, after a long calm; this is the state of all members.
    pub fn conclude(&self, state: &State) -> Result<(), Violation> {
        self.fleet.check_ended(state)?;
        self.history.check()
    }

    /// A client was told that its request was done by the entry at `index`.
    pub fn see_acknowledged(&self, index: LogIndex, key: RequestId) -> Result<(), Violation> {
        self.logs.check_acknowledged(index, key)
    }
}
