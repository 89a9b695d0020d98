//! Invariant checks. They observe Raft messages, disk writes, applied states and client responses.

mod disks;
mod fleet;
mod logs;
mod machines;
mod owners;
pub mod recorder;
mod register;
mod scheduling;
mod states;

use std::collections::BTreeMap;
use std::fmt;

use novacron_controlplane::cluster::RaftStatus;
use novacron_controlplane_core::State;
use novacron_protocol::vm::TargetState;
use novacron_protocol::wire::raft::{RaftMessage, RaftMessageKind};
use novacron_protocol::{HostId, LogIndex, MemberId, RequestId, Term};

pub use self::disks::DiskChecks;
pub use self::fleet::FleetChecks;
use self::logs::LogChecks;
pub use self::machines::HostChecks;
pub use self::owners::{ClusterView, OwnerChecks};
pub use self::register::{History, RegisterOp, RegisterResult, RequestRecord};
use self::states::StateChecks;
use crate::checks::recorder::LogWrite;

/// A guarantee of the control plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    OneLeaderPerTerm,
    OneVotePerTerm,
    LogsMatch,
    CommittedStays,
    StatesAreEqual,
    AcknowledgedIsKept,
    Linearizable,
    VotersHaveCaughtUp,
    HostsAreNotOverbooked,
    HardRulesHold,
    GroupsDoNotOvershoot,
    VmsRunOnce,
    OneOwner,
    NoLeaks,
    LeasesDoNotOverlap,
    LostHostsAreReplaced,
    GenerationsGrow,
    NoUnrequestedStop,
    LastCopyIsKept,
    NoSilentRollback,
    NoStalePromotion,
    ReportsAreTrue,
    OperationsEnd,
    MembersCanRead,
    MembersStart,
    MembersKeepRunning,
    Convergence,
    NoPanic,
}

/// A violated invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub invariant: Invariant,
    pub detail: String,
}

impl Invariant {
    pub fn violated(self, detail: impl Into<String>) -> Violation {
        Violation { invariant: self, detail: detail.into() }
    }

    const fn as_str(self) -> &'static str {
        match self {
            Self::OneLeaderPerTerm => "a term has one leader",
            Self::OneVotePerTerm => "a member votes once in a term",
            Self::LogsMatch => "logs with the same term at an index are identical up to it",
            Self::CommittedStays => "committed entries never change",
            Self::StatesAreEqual => "all members have the same state at the same index",
            Self::AcknowledgedIsKept => "acknowledged writes are in the log",
            Self::Linearizable => "client requests are linearizable",
            Self::VotersHaveCaughtUp => "a member votes once it has caught up",
            Self::HostsAreNotOverbooked => "VMs go to hosts that can take them",
            Self::HardRulesHold => "no placement or migration breaks a hard rule",
            Self::GroupsDoNotOvershoot => "a group never grows beyond its size and surge",
            Self::VmsRunOnce => "a VM runs on one host",
            Self::OneOwner => "one cluster owns a VM",
            Self::NoLeaks => "reservations and migrations between clusters end",
            Self::LeasesDoNotOverlap => "a VM is under one lease at a time",
            Self::LostHostsAreReplaced => {
                "protected VMs of a lost host fail over if there is capacity"
            }
            Self::GenerationsGrow => "generations never go back",
            Self::NoUnrequestedStop => "no VM is stopped without a request",
            Self::LastCopyIsKept => "the only copy of a disk is deleted only on request",
            Self::NoSilentRollback => {
                "a guest runs on older data only after a request or a failover"
            }
            Self::NoStalePromotion => {
                "a site promotes a synchronous replica only if it has every write"
            }
            Self::ReportsAreTrue => "what is reported as complete, synced or protected is so",
            Self::OperationsEnd => "every accepted operation ends",
            Self::MembersCanRead => "no member applies a command newer than its release",
            Self::MembersStart => "a member restarts after any power cut",
            Self::MembersKeepRunning => "a member exits only when its disk fails",
            Self::Convergence => "when faults end, all members agree and every request ends",
            Self::NoPanic => "no code panics",
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant.as_str(), self.detail)
    }
}

/// The state of all invariant checks during a run.
#[derive(Debug)]
pub struct Checks {
    leaders: BTreeMap<Term, MemberId>,
    grants: BTreeMap<(MemberId, Term), MemberId>,
    logs: LogChecks,
    states: StateChecks,
    pub history: History,
    pub disks: DiskChecks,
    pub fleet: FleetChecks,
    pub machines: HostChecks,
}

impl Checks {
    pub fn new(members: usize) -> Self {
        Self {
            leaders: BTreeMap::new(),
            grants: BTreeMap::new(),
            logs: LogChecks::new(members),
            states: StateChecks::default(),
            history: History::default(),
            disks: DiskChecks::default(),
            fleet: FleetChecks::default(),
            machines: HostChecks::default(),
        }
    }

    /// Checks that a Raft message does not grant a member's second vote in a term.
    ///
    /// # Errors
    /// If the member has already voted for another candidate in the same term.
    pub fn observe_message(&mut self, message: &RaftMessage) -> Result<(), Violation> {
        if message.kind != RaftMessageKind::RequestVoteResponse || message.reject {
            return Ok(());
        }
        let RaftMessage { from, to, term, .. } = *message;
        let before = *self.grants.entry((from, term)).or_insert(to);
        if before == to {
            return Ok(());
        }
        let detail = format!("in term {term}, member {from} votes for {before} and for {to}");
        Err(Invariant::OneVotePerTerm.violated(detail))
    }

    /// Checks a member's Raft status against the rule that a term has one leader.
    ///
    /// # Errors
    /// If the member leads a term in which another member was leader.
    pub fn observe_status(&mut self, place: usize, status: &RaftStatus) -> Result<(), Violation> {
        self.logs.observe_term(place, status.term);
        if !status.is_leader() {
            return Ok(());
        }
        let leader = *self.leaders.entry(status.term).or_insert(status.member);
        if leader == status.member {
            return Ok(());
        }
        let detail = format!("{leader} and {} lead in term {}", status.member, status.term);
        Err(Invariant::OneLeaderPerTerm.violated(detail))
    }

    /// Checks the writes to a member's Raft log.
    ///
    /// # Errors
    /// If a write makes logs diverge, loses an applied entry, or reverts a term or vote.
    pub fn observe_notes(&mut self, place: usize, notes: Vec<LogWrite>) -> Result<(), Violation> {
        notes.into_iter().try_for_each(|note| self.logs.observe(place, note))
    }

    /// Checks a member's cluster state after the member has applied a Raft entry or snapshot.
    /// `entry` holds the entry's Raft term, or `None` for a snapshot.
    ///
    /// # Errors
    /// If the state violates an invariant. Only the first violation is returned.
    pub fn observe_state(
        &mut self,
        place: usize,
        state: &State,
        entry: Option<Term>,
    ) -> Result<(), Violation> {
        self.logs.observe_applied(place, state.applied(), entry)?;
        for voter in self.fleet.new_voters(state) {
            self.logs.check_voter(voter, state.applied())?;
        }
        self.disks.observe_state(state);
        let instances = state.vms().filter(|vm| vm.status.group.is_some());
        for removed in instances.filter(|vm| vm.status.target != TargetState::Running) {
            self.machines.allow_halt(removed.meta.id);
        }
        self.fleet.observe_state(state)?;
        self.states.observe(place, state)
    }

    /// Runs the end-of-run checks on `state`, the cluster state on which all members agree.
    /// `is_revocable` tells whether the site of a lost host must have revoked its lease by now.
    ///
    /// # Errors
    /// If an operation or failover did not finish, or the client history is not linearizable.
    pub fn conclude(
        &self,
        state: &State,
        is_revocable: impl Fn(HostId) -> bool,
    ) -> Result<(), Violation> {
        self.fleet.check_ended(state, is_revocable)?;
        self.history.check()
    }

    /// Checks that an acknowledged request is the committed entry at `index`.
    ///
    /// # Errors
    /// If no entry with the idempotency key `key` was committed at `index`.
    pub fn observe_acknowledged(&self, index: LogIndex, key: RequestId) -> Result<(), Violation> {
        self.logs.check_acknowledged(index, key)
    }
}
