//! The part of the lease protocol on which safety depends: a host never holds a lease after the
//! voters have revoked it.
//!
//! [`LeaseConsensus`] is a host's voter, proposer and lease holder for the
//! [registers](novacron_protocol::site::register) of its site. It keeps these rules whatever its
//! caller proposes, and whenever:
//!
//! 1. A host holds a lease while a majority of its voters, counting itself, have granted one.
//! 2. A voter accepts a revocation only after its last grant has expired, and grants nothing
//!    afterwards. Two majorities share a voter, so a revoked lease has expired.
//! 3. The witness grants nothing and so need not wait. It is never a majority alone.
//! 4. A host that has proposed other voters needs grants from both sets, because it cannot know
//!    which of them is in force.
//! 5. A host that proposes its own revocation has accepted it, and so has no lease. Its voters need
//!    not wait, which they would do for ever while it asks them for grants.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_protocol::HostId;
#[cfg(feature = "planted")]
use novacron_protocol::planted::{InjectedBug, is_injected};
use novacron_protocol::site::lease::{HostLease, expired_after};
use novacron_protocol::site::register::{
    Ballot, LeaseRecord, Proposal, RecordVersion, Register, Voter, VoterId,
};

/// One host's state in the lease protocol. All times are on its monotonic clock.
///
/// The caller must store [`Self::registers`] durably before it sends a vote, a proposal or a
/// record. It must enforce [`Self::lease`] before it stores or sends anything.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct LeaseConsensus {
    host: HostId,
    installation: u64,
    run: u64,
    /// Grants are not stored, so an earlier process may have made one until this time.
    started_at: Duration,
    registers: BTreeMap<HostId, Register>,
    /// When this voter last granted each host a lease.
    granted_at: BTreeMap<HostId, Duration>,
    /// When this host sent the latest request that each voter has granted.
    grants: BTreeMap<VoterId, (u64, Duration)>,
    /// The lease of the previous process, and the newest record to which it applies.
    inherited: (RecordVersion, HostLease),
    rounds: BTreeMap<HostId, Round>,
}

/// An attempt to decide the successor of a record.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Round {
    ballot: Ballot,
    value: LeaseRecord,
    phase: Phase,
    /// The voters that have answered in this phase.
    voters: Vec<VoterId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Phase {
    /// Collecting promises. The ballot is that of an earlier value, which the round has adopted.
    Preparing(Option<Ballot>),
    /// A majority has promised, but the value revokes a lease that may not have expired.
    Waiting,
    Accepting,
}

impl LeaseConsensus {
    /// Resumes from stored `registers`. `run` is a positive random number, and `inherited` the
    /// lease that the previous process held in this boot.
    pub fn new(
        now: Duration,
        (host, installation): (HostId, u64),
        run: u64,
        registers: BTreeMap<HostId, Register>,
        inherited: HostLease,
    ) -> Self {
        let newest = registers.get(&host).map(|own| own.pending().unwrap_or(&own.record).version);
        Self {
            host,
            installation,
            run,
            started_at: now,
            registers,
            granted_at: BTreeMap::new(),
            grants: BTreeMap::new(),
            inherited: (newest.unwrap_or_default(), inherited),
            rounds: BTreeMap::new(),
        }
    }

    /// This host as a voter.
    pub fn voter(&self) -> Voter {
        Voter { id: VoterId::Host(self.host), installation: self.installation }
    }

    pub fn registers(&self) -> &BTreeMap<HostId, Register> {
        &self.registers
    }

    /// The newest record of `host` that is known to be decided.
    pub fn record(&self, host: HostId) -> Option<&LeaseRecord> {
        self.registers.get(&host).map(|register| &register.record)
    }

    /// This host's lease.
    pub fn lease(&self) -> HostLease {
        let Some(own) = self.registers.get(&self.host) else { return HostLease::UNLIMITED };
        let pending = own.pending().map_or(HostLease::UNLIMITED, |value| self.lease_under(value));
        #[cfg(feature = "planted")]
        if is_injected(InjectedBug::TrustProposedVoters) && own.pending().is_some() {
            return pending;
        }
        self.lease_under(&own.record).shorter(pending)
    }

    /// The lease that this host would hold if `record` were in force.
    pub fn lease_under(&self, record: &LeaseRecord) -> HostLease {
        if !record.is_active() {
            return HostLease::NONE;
        }
        let Some(rank) = record.majority().checked_sub(2) else { return HostLease::UNLIMITED };
        let granted = |voter: &Voter| {
            let (installation, sent) = self.grants.get(&voter.id)?;
            (*installation == voter.installation).then_some(*sent)
        };
        let mut times: Vec<Duration> = record.voters.iter().filter_map(granted).collect();
        times.sort_unstable_by(|a, b| b.cmp(a));
        let lease = times.get(rank).map(|sent| HostLease::starting_at(*sent, record.duration));
        let inherited = (record.version <= self.inherited.0).then_some(self.inherited.1);
        lease.unwrap_or_default().longer(inherited.unwrap_or_default())
    }

    /// Answers the request of `holder`, whose record has `version`. Returns whether it is granted.
    pub fn grant(&mut self, now: Duration, holder: HostId, version: RecordVersion) -> bool {
        let objects = |known: &Register| {
            let is_revoking = known.pending().is_some_and(|value| !value.is_active());
            known.record.version > version || (known.record.version == version && is_revoking)
        };
        let is_granted = !self.registers.get(&holder).is_some_and(objects);
        #[cfg(feature = "planted")]
        let is_granted = is_granted || is_injected(InjectedBug::GrantRevokedLease);
        if is_granted {
            self.granted_at.insert(holder, now);
        }
        is_granted
    }

    /// Records that the host `voter` granted the request that this host `sent` at that time.
    pub fn handle_granted(&mut self, voter: HostId, installation: u64, sent: Duration) {
        let known = self.grants.entry(VoterId::Host(voter)).or_insert((installation, sent));
        if sent >= known.1 {
            *known = (installation, sent);
        }
    }

    /// The time from which this host may vote to revoke the lease of `record`.
    pub fn revocable_at(&self, record: &LeaseRecord) -> Duration {
        #[cfg(feature = "planted")]
        if is_injected(InjectedBug::RevokeEarly) {
            return Duration::ZERO;
        }
        if record.host == self.host {
            return self.lease().expires_at;
        }
        let granted_at = self.granted_at.get(&record.host).copied();
        granted_at.unwrap_or(self.started_at) + expired_after(record.duration)
    }

    /// Adopts a decided record if it is newer, and returns whether it was.
    pub fn learn(&mut self, record: &LeaseRecord) -> bool {
        let is_newer = self.record(record.host).is_none_or(|known| known.version < record.version);
        // A record of this host's former installation is not this host's to continue.
        if !is_newer || (record.host == self.host && !record.voters.contains(&self.voter())) {
            return false;
        }
        self.rounds.remove(&record.host);
        self.registers.insert(record.host, Register::new(record.clone()));
        true
    }

    /// Votes on the proposal of host `from`, unless that would revoke a lease too early. Returns the
    /// register to send back.
    pub fn vote(&mut self, now: Duration, from: HostId, proposal: &Proposal) -> Option<&Register> {
        self.learn(&proposal.record);
        let is_given_up = from == proposal.record.host && from != self.host;
        let is_early =
            proposal.revokes() && !is_given_up && now < self.revocable_at(&proposal.record);
        let voter = self.voter();
        let register = self.registers.get_mut(&proposal.record.host)?;
        if !is_early && register.record == proposal.record {
            register.vote(voter, proposal);
        }
        Some(register)
    }

    /// Begins to decide on `value`, which follows its host's current record, and gives up any
    /// earlier attempt. Only the host itself may propose an active record.
    pub fn propose(&mut self, now: Duration, value: LeaseRecord) {
        let host = value.host;
        let Some(register) = self.registers.get_mut(&host) else { return };
        debug_assert_eq!(value.version, register.record.successor().version);
        debug_assert!(host == self.host || !value.is_active());
        let round = if host == self.host && register.promised == Ballot::HOLDER {
            // A ballot has one value, even across a restart.
            let value = register.pending().cloned().unwrap_or(value);
            Round { ballot: Ballot::HOLDER, value, phase: Phase::Waiting, voters: Vec::new() }
        } else {
            let ballot = Ballot { round: register.promised.round.saturating_add(1), run: self.run };
            register.promised = ballot;
            Round { ballot, value, phase: Phase::Preparing(None), voters: Vec::new() }
        };
        self.rounds.insert(host, round);
        self.vote_on_own_round(now, host);
        self.advance(now, host);
    }

    /// Gives up the attempt to decide on the next record of `host`.
    pub fn withdraw(&mut self, host: HostId) {
        self.rounds.remove(&host);
    }

    /// The hosts on whose next record this host is trying to decide.
    pub fn open_rounds(&self) -> impl Iterator<Item = HostId> {
        self.rounds.keys().copied()
    }

    /// The request of the round for `host`, and the voters that have yet to answer it.
    pub fn request(&self, host: HostId) -> Option<(Proposal, Vec<VoterId>)> {
        let (round, record) = (self.rounds.get(&host)?, self.record(host)?);
        let value = match round.phase {
            Phase::Preparing(_) => None,
            Phase::Waiting => return None,
            Phase::Accepting => Some(round.value.clone()),
        };
        let voters = record.voters.iter().map(|voter| voter.id);
        let missing = voters.filter(|id| !round.voters.contains(id)).collect();
        Some((Proposal { record: record.clone(), ballot: round.ballot, value }, missing))
    }

    /// Handles the answer of `voter` to a proposal.
    pub fn handle_vote(&mut self, now: Duration, voter: Voter, register: &Register) {
        self.learn(&register.record);
        self.count_vote(now, voter, register);
        self.advance(now, register.record.host);
    }

    /// Takes the round for `host` as far as its votes and the time allow.
    pub fn advance(&mut self, now: Duration, host: HostId) {
        let Some(record) = self.record(host).cloned() else { return };
        let is_revocable = now >= self.revocable_at(&record);
        let Some(round) = self.rounds.get_mut(&host) else { return };
        if matches!(round.phase, Phase::Preparing(_)) && round.voters.len() >= record.majority() {
            (round.phase, round.voters) = (Phase::Waiting, Vec::new());
        }
        let revokes = record.is_active() && !round.value.is_active();
        if round.phase == Phase::Waiting && (is_revocable || !revokes) {
            round.phase = Phase::Accepting;
            self.vote_on_own_round(now, host);
        }
        let is_decided = |round: &&Round| {
            round.phase == Phase::Accepting && round.voters.len() >= record.majority()
        };
        if let Some(round) = self.rounds.get(&host).filter(is_decided) {
            self.learn(&round.value.clone());
        }
    }

    /// Forgets the registers in which this host has no vote and that are not `wanted`.
    pub fn retain(&mut self, wanted: impl Fn(HostId) -> bool) {
        let voter = self.voter();
        self.registers.retain(|host, it| wanted(*host) || it.record.voters.contains(&voter));
        self.rounds.retain(|host, _| self.registers.contains_key(host));
    }

    /// Votes before any request leaves. A host thus knows every set of voters that it has proposed,
    /// because the round ends if its own vote fails.
    fn vote_on_own_round(&mut self, now: Duration, host: HostId) {
        let Some((proposal, _)) = self.request(host) else { return };
        if let Some(register) = self.vote(now, self.host, &proposal).cloned() {
            self.count_vote(now, self.voter(), &register);
        }
    }

    fn count_vote(&mut self, now: Duration, voter: Voter, register: &Register) {
        let host = register.record.host;
        let holds_lease = host == self.host && now < self.lease().expires_at;
        let is_current = self.record(host).is_some_and(|known| *known == register.record);
        let is_voter = register.record.voters.contains(&voter);
        #[cfg(feature = "planted")]
        let is_voter = is_voter
            || (is_injected(InjectedBug::VoteAfterAmnesia)
                && register.record.voters.iter().any(|known| known.id == voter.id));
        let Some(round) = self.rounds.get_mut(&host).filter(|_| is_current && is_voter) else {
            return;
        };
        if register.promised > round.ballot {
            // The next round must outbid that ballot. Promising more is always safe.
            self.rounds.remove(&host);
            let own = self.registers.get_mut(&host).expect("a round has a register");
            own.promised = own.promised.max(register.promised);
            return;
        }
        let counts = match (&mut round.phase, &register.accepted) {
            _ if register.promised != round.ballot => false,
            // Any majority will do. One without this voter spares the host a revocation that the
            // other voters would refuse.
            (Phase::Preparing(_), Some((_, value))) if holds_lease && !value.is_active() => false,
            (Phase::Preparing(adopted), Some((ballot, value))) => {
                if Some(*ballot) > *adopted {
                    (*adopted, round.value) = (Some(*ballot), value.clone());
                }
                true
            }
            (Phase::Preparing(_), None) => true,
            (Phase::Accepting, Some((ballot, _))) => *ballot == round.ballot,
            (Phase::Accepting | Phase::Waiting, _) => false,
        };
        if counts && !round.voters.contains(&voter.id) {
            round.voters.push(voter.id);
        }
    }
}
