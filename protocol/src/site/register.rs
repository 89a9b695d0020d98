//! The replicated register that says whether a host holds a lease, and who may take its VMs.
//!
//! Each host has a register of its own, whose value is a sequence of [`LeaseRecord`]s. The voters
//! that one record names decide on the next one by single-decree Paxos (Lamport, "Paxos Made
//! Simple", 2001). Every decision thus has a fixed set of voters, so a record may name any others
//! (Lamport, Malkhi and Zhou, "Reconfiguring a State Machine", 2010).
//!
//! A proposal carries the record that it follows, so a voter needs no earlier messages. That lets
//! the control plane vote as a witness without hearing of a site until a host is lost.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::encoding::tagged::is_default;
use crate::limits::{LEASE_MAX, LEASE_RECORD_VMS_MAX, SITE_VOTERS_MAX};
#[cfg(feature = "planted")]
use crate::planted::{InjectedBug, is_injected};
use crate::{Generation, HostId, Millis, Timestamp, VmId};

/// The position of a record in its host's register.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[derive(Encode, Decode, Serialize, Deserialize)]
pub struct RecordVersion {
    /// Grows when the host starts its register anew, as after a reinstallation.
    pub incarnation: u64,
    pub term: u64,
}

/// A node that can vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[derive(Encode, Decode, Serialize, Deserialize)]
pub enum VoterId {
    Host(HostId),
    /// The control plane, which votes but grants no leases.
    Witness,
}

/// A voter and its memory. A reinstalled host or a restored control plane has forgotten its votes,
/// and so is another voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[derive(Encode, Decode, Serialize, Deserialize)]
pub struct Voter {
    pub id: VoterId,
    pub installation: u64,
}

/// Whether a host may hold a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
pub enum LeaseStatus {
    Active,
    /// The lease has expired for good, and standby hosts may claim the host's VMs.
    Revoked,
    /// Like `Revoked`, but the remaining VMs are the control plane's to move. The host gets no new
    /// lease until its desired set is newer than this generation.
    Released(Generation),
}

/// The evidence on which a host took a VM over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
pub enum TakeoverCause {
    /// The voters revoked the other host's lease.
    Vote,
    /// The other host's BMC reported that it was off.
    Bmc,
    /// A person confirmed that the other host was off.
    Operator,
}

/// Which of its two hosts runs a VM. Of two statements, the one with the higher epoch holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
pub struct Ownership {
    /// See [`DesiredVm::epoch`](crate::wire::desired::DesiredVm::epoch).
    pub epoch: u64,
    pub host: HostId,
    /// The host that may take the VM over. After a takeover, that is its former host.
    pub standby: HostId,
    /// Whether `host` has the VM's disks.
    pub has_disks: bool,
    /// The time, on the clock of `host`, and the cause of the takeover. `None` if the control plane
    /// assigned the VM.
    pub takeover: Option<(Timestamp, TakeoverCause)>,
    /// Only a host whose [`FailoverPlan::released_at`](crate::wire::site::FailoverPlan::released_at)
    /// is at least this may claim the VM.
    #[serde(default, skip_serializing_if = "is_default")]
    pub released_at: Timestamp,
}

/// One value of a host's register.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
pub struct LeaseRecord {
    pub host: HostId,
    pub version: RecordVersion,
    /// An odd number of voters, sorted, among them the host itself. If the host is the only one,
    /// its lease cannot be revoked.
    pub voters: Vec<Voter>,
    /// The length of the lease.
    pub duration: Millis,
    pub status: LeaseStatus,
    /// The VMs that the host offers to their standby hosts, and those that they have claimed.
    pub vms: BTreeMap<VmId, Ownership>,
}

/// A Paxos proposal number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[derive(Encode, Decode, Serialize, Deserialize)]
pub struct Ballot {
    pub round: u32,
    /// A random number of the proposer's process, so that no ballot is used twice.
    pub run: u64,
}

/// A request to vote on the successor of `record`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
pub struct Proposal {
    pub record: LeaseRecord,
    pub ballot: Ballot,
    /// The value to accept (Paxos phase 2), or `None` to ask for a promise (phase 1).
    pub value: Option<LeaseRecord>,
}

/// A voter's copy of a register. It must be durable before the voter reveals it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Encode, Decode, Serialize, Deserialize)]
pub struct Register {
    /// The newest record that is known to be decided.
    pub record: LeaseRecord,
    /// The voter accepts no successor with a lower ballot.
    pub promised: Ballot,
    pub accepted: Option<(Ballot, LeaseRecord)>,
}

impl Ballot {
    /// The ballot that only the register's own host uses. No ballot is lower, so it needs no phase 1.
    pub const HOLDER: Self = Self { round: 0, run: 0 };
}

impl Ownership {
    /// Returns the ownership after the standby host has taken the VM over.
    #[must_use]
    pub fn claimed(self, at: Timestamp, cause: TakeoverCause) -> Self {
        let (host, standby, takeover) = (self.standby, self.host, Some((at, cause)));
        Self { host, standby, has_disks: false, takeover, ..self }.after(self.epoch)
    }

    /// Returns an ownership by the same host that outranks a claim of which it has not heard.
    #[must_use]
    pub fn reasserted(self, at: Timestamp, cause: TakeoverCause) -> Self {
        Self { takeover: Some((at, cause)), ..self }.after(self.claimed(at, cause).epoch)
    }

    /// Whether this statement replaces `other`.
    pub fn supersedes(&self, other: &Self) -> bool {
        (self.epoch, self.has_disks) > (other.epoch, other.has_disks)
    }

    /// One host takes the even epochs and the other the odd ones, so that two takeovers by hand
    /// never tie.
    fn after(self, epoch: u64) -> Self {
        let next = epoch.saturating_add(1);
        let has_own_parity = next.is_multiple_of(2) == (self.host < self.standby);
        Self { epoch: next.saturating_add((!has_own_parity).into()), ..self }
    }
}

impl LeaseRecord {
    pub fn is_active(&self) -> bool {
        self.status == LeaseStatus::Active
    }

    /// The number of voters that decide on the next record.
    pub fn majority(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// Returns a copy with the next version.
    #[must_use]
    pub fn successor(&self) -> Self {
        let term = self.version.term.saturating_add(1);
        Self { version: RecordVersion { term, ..self.version }, ..self.clone() }
    }

    /// Whether a record from another node is within all limits.
    pub fn is_valid(&self) -> bool {
        self.voters.len() <= SITE_VOTERS_MAX
            && !self.voters.len().is_multiple_of(2)
            && self.voters.is_sorted_by(|a, b| a.id < b.id)
            && self.voters.iter().any(|voter| voter.id == VoterId::Host(self.host))
            && self.duration <= LEASE_MAX
            && self.vms.len() <= LEASE_RECORD_VMS_MAX
            && self.vms.values().all(|vm| [vm.host, vm.standby].contains(&self.host))
    }
}

impl Proposal {
    /// Whether a proposal from another node is within all limits, and follows its record.
    pub fn is_valid(&self) -> bool {
        let follows = |value: &LeaseRecord| {
            value.is_valid()
                && (value.host, value.version)
                    == (self.record.host, self.record.successor().version)
        };
        self.record.is_valid() && self.value.as_ref().is_none_or(follows)
    }

    /// Whether accepting the value ends a lease that may be in use.
    pub fn revokes(&self) -> bool {
        self.record.is_active() && self.value.as_ref().is_some_and(|value| !value.is_active())
    }
}

impl Register {
    pub fn new(record: LeaseRecord) -> Self {
        Self { record, promised: Ballot::HOLDER, accepted: None }
    }

    /// Adopts a decided record if it is newer, and returns whether it was.
    pub fn learn(&mut self, record: &LeaseRecord) -> bool {
        let is_newer = record.version > self.record.version;
        if is_newer {
            *self = Self::new(record.clone());
        }
        is_newer
    }

    /// Votes on `proposal` as `voter`, and returns whether the register changed.
    pub fn vote(&mut self, voter: Voter, proposal: &Proposal) -> bool {
        let has_learned = self.learn(&proposal.record);
        let is_voter = self.record.voters.contains(&voter);
        #[cfg(feature = "planted")]
        let is_voter = is_voter
            || (is_injected(InjectedBug::VoteAfterAmnesia)
                && self.record.voters.iter().any(|known| known.id == voter.id));
        let is_current = self.record.version == proposal.record.version;
        if !is_voter || !is_current || proposal.ballot < self.promised {
            return has_learned;
        }
        let accepted = proposal.value.clone().map(|value| (proposal.ballot, value));
        let is_new =
            proposal.ballot > self.promised || (accepted.is_some() && accepted != self.accepted);
        self.promised = proposal.ballot;
        self.accepted = accepted.or(self.accepted.take());
        has_learned || is_new
    }

    /// The successor that this voter has accepted, which may or may not be decided.
    pub fn pending(&self) -> Option<&LeaseRecord> {
        self.accepted.as_ref().map(|(_, value)| value)
    }

    /// Whether a register from another node is within all limits.
    pub fn is_valid(&self) -> bool {
        let (record, value) = (self.record.clone(), self.pending().cloned());
        Proposal { record, ballot: self.promised, value }.is_valid()
    }
}
