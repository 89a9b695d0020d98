//! A model of one host's lease, for the `stateright` model checker.
//!
//! The nodes are the product's own [`LeaseConsensus`] and [`Register`]. The model replaces the
//! agent's policy by free choice: any node may propose anything that it is allowed to, at any time.
//!
//! - A proposal stays in the network for ever, so it may arrive late, repeatedly or never. Its
//!   answer arrives or is lost.
//! - A renewal and its answer take no time. A delay would only shorten the lease.
//! - One step of the clock outlasts a lease.
//! - A node may restart, which keeps its registers, or lose them too.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_agent_core::site::consensus::LeaseConsensus;
use novacron_protocol::site::lease::{HostLease, expired_after};
use novacron_protocol::site::register::{
    LeaseRecord, LeaseStatus, Ownership, Proposal, RecordVersion, Register, TakeoverCause, Voter,
    VoterId,
};
use novacron_protocol::{HostId, Millis, Timestamp, VmId};
use stateright::{Checker as _, Model, Property};
use uuid::Uuid;

const LEASE: Millis = Millis(5_000);
const VM: VmId = VmId::from_uuid(Uuid::from_u128(1));
/// The host whose lease is modelled.
const HOLDER: usize = 0;
/// The standby host of the holder's VM.
const STANDBY: usize = 1;

/// A site of `hosts` hosts and a witness, in which each kind of step is limited in number.
#[derive(Debug, Clone, Copy)]
pub struct SiteModel {
    pub hosts: usize,
    pub budget: Budget,
}

/// The number of steps of each kind that may still happen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Budget {
    /// Rounds that the holder begins, to change its voters or to get its lease back.
    pub changes: u8,
    /// Rounds that other hosts begin, to revoke the lease.
    pub revocations: u8,
    pub clock_steps: u8,
    /// Restarts and losses of stored state.
    pub faults: u8,
}

/// The state of all nodes and of the network.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct SiteState {
    now: Duration,
    hosts: Vec<LeaseConsensus>,
    witness: (u64, Option<Register>),
    /// Each proposal that was sent, with its proposer. Sorted by ballot and phase.
    network: Vec<(usize, Proposal)>,
    budget: Budget,
}

/// A step of the model. Numbers are indexes of hosts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SiteStep {
    AdvanceClock,
    /// A host grants the holder a lease, if it may.
    Renew(usize),
    /// The holder proposes these voters besides itself.
    Change(Vec<VoterId>),
    Revoke(usize),
    /// A proposal in the network reaches a voter.
    Deliver {
        proposal: usize,
        to: VoterId,
        is_answered: bool,
    },
    /// A host learns the newest record of another.
    Gossip {
        from: usize,
        to: usize,
    },
    Restart(usize),
    Reinstall(VoterId),
}

/// The result of a check that has found no fault.
#[derive(Debug, Clone, Copy)]
pub struct Coverage {
    pub states: usize,
    pub depth: usize,
}

impl SiteModel {
    /// Visits every reachable state.
    ///
    /// # Errors
    /// The steps that lead to a violation, or the name of an outcome that no steps reach.
    pub fn check(self) -> Result<Coverage, String> {
        let threads = std::thread::available_parallelism().map_or(1, Into::into);
        let finish = stateright::HasDiscoveries::AnyFailures;
        let checker = self.checker().threads(threads).finish_when(finish).spawn_dfs().join();
        let mut found = checker.discoveries();
        for Property { name, expectation, .. } in self.properties() {
            match (expectation, found.remove(name)) {
                (stateright::Expectation::Always, Some(path)) => {
                    return Err(format!("`{name}` is violated\n{:?}", path.into_actions()));
                }
                (stateright::Expectation::Sometimes, None) => {
                    return Err(format!("the model never reaches `{name}`"));
                }
                _ => {}
            }
        }
        Ok(Coverage { states: checker.unique_state_count(), depth: checker.max_depth() })
    }

    fn voter_ids(self) -> impl Iterator<Item = VoterId> {
        (0..self.hosts).map(|at| VoterId::Host(host_id(at))).chain([VoterId::Witness])
    }

    /// The odd sets of voters that the holder can choose, without the holder itself.
    fn voter_sets(self) -> Vec<Vec<VoterId>> {
        let others = Vec::from_iter(self.voter_ids().skip(1));
        let pairs = others
            .iter()
            .enumerate()
            .flat_map(|(at, first)| others[at + 1..].iter().map(|second| vec![*first, *second]));
        pairs.chain([Vec::new()]).collect()
    }
}

impl Model for SiteModel {
    type State = SiteState;
    type Action = SiteStep;

    fn init_states(&self) -> Vec<SiteState> {
        let (host, standby) = (host_id(HOLDER), host_id(STANDBY));
        let offer = Ownership {
            epoch: 1,
            host,
            standby,
            has_disks: true,
            takeover: None,
            released_at: Timestamp::ZERO,
        };
        let state = |others: Vec<VoterId>| {
            let voters = [VoterId::Host(host)].into_iter().chain(others);
            let record = LeaseRecord {
                host,
                version: RecordVersion::default(),
                voters: voters.map(|id| Voter { id, installation: 1 }).collect(),
                duration: LEASE,
                status: LeaseStatus::Active,
                vms: BTreeMap::from([(VM, offer)]),
            };
            let registers = BTreeMap::from([(host, Register::new(record))]);
            let start = |at| start(Duration::ZERO, at, 1, 1, registers.clone(), HostLease::NONE);
            SiteState {
                now: Duration::ZERO,
                hosts: (0..self.hosts).map(start).collect(),
                witness: (1, None),
                network: Vec::new(),
                budget: self.budget,
            }
        };
        // The first set is the hosts of a three-host site, or those of a two-host site and the
        // witness. The last has no other voter.
        let mut sets = self.voter_sets();
        [sets.remove(0), Vec::new()].map(state).into()
    }

    fn actions(&self, state: &SiteState, steps: &mut Vec<SiteStep>) {
        let Budget { changes, revocations, clock_steps, faults } = state.budget;
        let (hosts, others) = (0..self.hosts, 1..self.hosts);
        steps.extend((clock_steps > 0).then_some(SiteStep::AdvanceClock));
        steps.extend(others.clone().map(SiteStep::Renew));
        steps.extend(self.voter_sets().into_iter().filter(|_| changes > 0).map(SiteStep::Change));
        steps.extend(others.filter(|_| revocations > 0).map(SiteStep::Revoke));
        for (proposal, (proposer, sent)) in state.network.iter().enumerate() {
            let voters = sent.record.voters.iter().map(|voter| voter.id);
            for to in voters.filter(|to| *to != VoterId::Host(host_id(*proposer))) {
                steps.extend([true, false].map(|is_answered| SiteStep::Deliver {
                    proposal,
                    to,
                    is_answered,
                }));
            }
        }
        for from in hosts.clone() {
            steps.extend(hosts.clone().map(|to| SiteStep::Gossip { from, to }));
        }
        if faults > 0 {
            steps.extend(hosts.map(SiteStep::Restart));
            steps.extend(self.voter_ids().skip(1).map(SiteStep::Reinstall));
        }
    }

    fn next_state(&self, before: &SiteState, step: SiteStep) -> Option<SiteState> {
        let mut state = before.clone();
        state.take(step)?;
        state.send_requests();
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("the VM runs on one host", |_, state: &SiteState| {
                !(state.holder_runs() && state.is_claimed())
            }),
            Property::always("all hosts learn the same records", |_, state: &SiteState| {
                let agree = |a: &LeaseRecord, b: &LeaseRecord| a.version != b.version || a == b;
                state.records().all(|a| state.records().all(|b| agree(a, b)))
            }),
            Property::sometimes("the VM fails over", |_, state: &SiteState| state.is_claimed()),
            Property::sometimes("the VM runs on without other voters", |_, state: &SiteState| {
                let own = state.record(HOLDER).filter(|own| own.version.term > 0);
                state.holder_runs() && own.is_some_and(|own| own.voters.len() == 1)
            }),
            Property::sometimes("the holder returns after a failover", |_, state: &SiteState| {
                state.record(HOLDER).is_some_and(|own| own.is_active() && has_claim(own))
            }),
        ]
    }
}

impl SiteState {
    fn take(&mut self, step: SiteStep) -> Option<()> {
        let (now, holder) = (self.now, host_id(HOLDER));
        match step {
            SiteStep::AdvanceClock => {
                self.budget.clock_steps -= 1;
                self.now += expired_after(LEASE);
                self.hosts.iter_mut().for_each(|host| host.advance(self.now, holder));
            }
            SiteStep::Renew(voter) => {
                let version = self.record(HOLDER)?.version;
                self.hosts[voter].grant(now, holder, version).then_some(())?;
                let installation = self.hosts[voter].voter().installation;
                self.hosts[HOLDER].handle_granted(host_id(voter), installation, now);
            }
            SiteStep::Change(others) => {
                self.budget.changes -= 1;
                let ids = [VoterId::Host(holder)].into_iter().chain(others);
                let voters = ids.map(|id| self.voter(id)).collect();
                let value = LeaseRecord {
                    voters,
                    status: LeaseStatus::Active,
                    ..self.record(HOLDER)?.successor()
                };
                self.hosts[HOLDER].propose(now, value);
            }
            SiteStep::Revoke(host) => {
                self.budget.revocations -= 1;
                let record =
                    self.record(host).filter(|it| it.voters.len() > 1 && !has_claim(it))?;
                let mut value = LeaseRecord { status: LeaseStatus::Revoked, ..record.successor() };
                // A revocation by another host counts as a claim too, which only makes the check stricter.
                value.vms.insert(VM, value.vms[&VM].claimed(Timestamp::ZERO, TakeoverCause::Vote));
                self.hosts[host].propose(now, value);
            }
            SiteStep::Deliver { proposal, to, is_answered } => {
                let (proposer, proposal) = self.network[proposal].clone();
                let (voter, register) = (self.voter(to), self.vote(to, proposer, &proposal)?);
                if is_answered {
                    self.hosts[proposer].handle_vote(now, voter, &register);
                }
            }
            SiteStep::Gossip { from, to } => {
                let record = self.record(from)?.clone();
                self.hosts[to].learn(&record);
            }
            SiteStep::Restart(at) => {
                self.budget.faults -= 1;
                let host = &self.hosts[at];
                let (installation, registers) =
                    (host.voter().installation, host.registers().clone());
                self.hosts[at] =
                    start(now, at, installation, self.next_run(), registers, host.lease());
            }
            SiteStep::Reinstall(id) => {
                self.budget.faults -= 1;
                let installation = self.voter(id).installation + 1;
                match self.index_of(id) {
                    Some(at) => {
                        self.hosts[at] = start(
                            now,
                            at,
                            installation,
                            self.next_run(),
                            BTreeMap::new(),
                            HostLease::NONE,
                        );
                    }
                    None => self.witness = (installation, None),
                }
            }
        }
        Some(())
    }

    fn vote(&mut self, id: VoterId, proposer: usize, proposal: &Proposal) -> Option<Register> {
        let voter = self.voter(id);
        let Some(at) = self.index_of(id) else {
            let register =
                self.witness.1.get_or_insert_with(|| Register::new(proposal.record.clone()));
            register.vote(voter, proposal);
            return Some(register.clone());
        };
        self.hosts[at].vote(self.now, host_id(proposer), proposal).cloned()
    }

    fn send_requests(&mut self) {
        for (at, host) in self.hosts.iter().enumerate() {
            let request = host.request(host_id(HOLDER)).map(|(proposal, _)| (at, proposal));
            self.network.extend(request.filter(|request| !self.network.contains(request)));
        }
        self.network.sort_by_key(|(_, it)| (it.record.version, it.ballot, it.value.is_some()));
    }

    /// A process number that no earlier fault has used.
    fn next_run(&self) -> u64 {
        u64::from(self.budget.faults) + 2
    }

    fn index_of(&self, id: VoterId) -> Option<usize> {
        self.hosts.iter().position(|host| host.voter().id == id)
    }

    fn voter(&self, id: VoterId) -> Voter {
        self.index_of(id)
            .map_or(Voter { id, installation: self.witness.0 }, |at| self.hosts[at].voter())
    }

    fn record(&self, host: usize) -> Option<&LeaseRecord> {
        self.hosts[host].record(host_id(HOLDER))
    }

    fn records(&self) -> impl Iterator<Item = &LeaseRecord> {
        let witness = self.witness.1.iter().map(|register| &register.record);
        (0..self.hosts.len()).filter_map(|at| self.record(at)).chain(witness)
    }

    fn holder_runs(&self) -> bool {
        self.now < self.hosts[HOLDER].lease().expires_at
            && !self.record(HOLDER).is_some_and(has_claim)
    }

    fn is_claimed(&self) -> bool {
        self.records().any(has_claim)
    }
}

fn has_claim(record: &LeaseRecord) -> bool {
    record.vms[&VM].host != record.host
}

fn host_id(index: usize) -> HostId {
    HostId::from_uuid(Uuid::from_u128(index as u128 + 1))
}

fn start(
    now: Duration,
    index: usize,
    installation: u64,
    run: u64,
    registers: BTreeMap<HostId, Register>,
    inherited: HostLease,
) -> LeaseConsensus {
    LeaseConsensus::new(
        now,
        (host_id(index), installation),
        run * 8 + index as u64,
        registers,
        inherited,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `make test SUITE=model` checks larger models.
    #[test]
    fn two_hosts_never_run_a_vm_twice() {
        let budget = Budget { changes: 2, revocations: 1, clock_steps: 1, faults: 0 };
        SiteModel { hosts: 2, budget }.check().unwrap();
    }
}
