//! The test case that a seed generates: cluster size, duration and faults.

use std::fmt;
use std::time::Duration;

use crate::env::faults::{self, Fault, FaultKind};
use crate::env::rng::SimRng;

/// Fault-free period at the start of a simulation run, which gives the cluster time to form.
const WARM_UP: Duration = Duration::from_secs(3);
/// Period at the end without faults or new requests, in which the cluster must converge.
const QUIET_PERIOD: Duration = Duration::from_secs(40);
/// How long the leader is partitioned in test cases that end with
/// [`FaultKind::FinalLeaderPartition`].
const LEADERLESS: Duration = Duration::from_secs(2);
/// Length of the fault schedule that is generated from a seed. A shorter simulation run uses only
/// the beginning of the schedule. Shortening a run therefore does not change its early faults.
const PLANNED: Duration = Duration::from_secs(3_600);

/// The part of the system that a run simulates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Scenario {
    /// Members, hosts and clients of one cluster
    Cluster,
    /// Two peered clusters that migrate VMs to each other
    Federation,
    /// The contents of disks, replicas, snapshots, backups and the trash
    Data,
    /// The leases and failovers of one site, with the control plane as its witness
    Site,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TestCase {
    pub seed: u64,
    pub scenario: Scenario,
    /// 1 for the cluster of [`Self::peer`], and otherwise 0.
    pub cluster: usize,
    pub members: usize,
    pub hosts: usize,
    pub clients: usize,
    pub length: Duration,
    pub faults: Vec<Fault>,
    /// Whether the high-availability VMs have their disks in a shared pool that fences.
    pub has_shared_pool: bool,
    /// Whether the number of clients or the list of faults was changed, so that the seed alone does
    /// not reproduce this test case.
    pub is_altered: bool,
}

/// Settings that restrict a randomly generated test case: its duration, clients and faults.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CaseLimits {
    pub length: Duration,
    pub scenario: Scenario,
    pub clients: Option<usize>,
    /// The faults to inject, by position in the seed's fault plan; `None` injects all.
    pub faults: Option<Vec<usize>>,
}

impl TestCase {
    pub fn new(seed: u64, limits: &CaseLimits) -> Self {
        let mut rng = SimRng::new(seed);
        let members = match rng.below(20) {
            0 => 1,
            1..=4 => 5,
            _ => 3,
        };
        let (hosts, clients) = (2 + rng.index(4), 4 + rng.index(3));
        // Most sites are small, and a site of more than five hosts has some that do not vote.
        let hosts = if limits.scenario == Scenario::Site {
            [2, 2, 2, 3, 3, 3, 4, 6][rng.index(8)]
        } else {
            hosts
        };
        let mut faults = match limits.scenario {
            Scenario::Site => faults::site::plan(&mut rng, faults::site::WARM_UP..PLANNED, hosts),
            Scenario::Data => faults::plan_for_data(&mut rng, WARM_UP..PLANNED, hosts),
            _ => faults::plan(&mut rng, WARM_UP..PLANNED, members, hosts),
        };
        if limits.scenario == Scenario::Data && is_targeted(seed) {
            faults::add_missed_failovers(&mut faults, &mut rng, WARM_UP..PLANNED, hosts);
        }
        if limits.scenario == Scenario::Site && has_bmcs_and_ups(seed) {
            let span = faults::site::WARM_UP..PLANNED;
            faults::site::add_power_faults(&mut faults, &mut rng, span, hosts);
        }
        if limits.scenario == Scenario::Site && seed % 8 == 2 {
            let span = faults::site::WARM_UP..PLANNED;
            faults::site::add_offline_restores(&mut faults, &mut rng, span, hosts);
        }
        let has_shared_pool =
            seed % 5 == 4 && matches!(limits.scenario, Scenario::Cluster | Scenario::Federation);
        for fault in faults.iter_mut().filter(|it| has_shared_pool && it.number.is_multiple_of(2)) {
            if let FaultKind::HostPartition { host } | FaultKind::AgentStops { host } = fault.kind {
                fault.kind = FaultKind::HostFrozen { host };
            }
        }
        if let Some(kept) = &limits.faults {
            faults.retain(|fault| kept.contains(&fault.number));
        }
        let length = limits.length.max(WARM_UP + QUIET_PERIOD);
        let clients = limits.clients.unwrap_or(clients);
        let is_altered = limits.clients.is_some() || limits.faults.is_some();
        let case = Self {
            seed,
            scenario: limits.scenario,
            cluster: 0,
            members,
            hosts,
            clients,
            length,
            faults,
            has_shared_pool,
            is_altered,
        };
        case.within_length()
    }

    /// The test case of the second cluster, which always has all of its own clients and faults.
    pub fn peer(&self) -> Option<Self> {
        let limits = CaseLimits {
            length: self.length,
            scenario: self.scenario,
            clients: None,
            faults: None,
        };
        let seed = SimRng::new(self.seed).next_u64();
        (self.scenario == Scenario::Federation)
            .then(|| Self { cluster: 1, ..Self::new(seed, &limits) })
    }

    /// Whether the run has placement rules, an instance group and the rebalancer.
    pub fn has_scheduling(&self) -> bool {
        !self.seed.is_multiple_of(2)
    }

    /// Whether the site scenario's hosts have BMCs and a UPS.
    pub fn has_bmcs_and_ups(&self) -> bool {
        has_bmcs_and_ups(self.seed)
    }

    /// Whether the site scenario's admin accepts a restore without waiting for the hosts, as in a fleet
    /// where some site is always offline.
    pub fn forces_restores(&self) -> bool {
        self.seed % 8 < 4
    }

    /// This test case with a different duration.
    #[must_use]
    pub fn with_length(&self, length: Duration) -> Self {
        Self { length: length.max(WARM_UP + QUIET_PERIOD), ..self.clone() }.within_length()
    }

    /// Returns the simulation time after which no faults are injected and clients start no
    /// requests.
    pub fn quiet_at(&self) -> Duration {
        self.length - QUIET_PERIOD
    }

    fn within_length(mut self) -> Self {
        let last = self.quiet_at();
        for fault in
            self.faults.iter_mut().filter(|fault| fault.kind == FaultKind::FinalLeaderPartition)
        {
            (fault.at, fault.until) = (last.saturating_sub(LEADERLESS), last);
        }
        self.faults.retain(|fault| fault.at < last);
        for fault in &mut self.faults {
            fault.until = fault.until.min(last);
        }
        self
    }
}

/// Whether the data scenario sets up coincidences that independent faults and requests rarely reach.
pub(crate) fn is_targeted(seed: u64) -> bool {
    seed % 4 == 1
}

fn has_bmcs_and_ups(seed: u64) -> bool {
    seed % 3 == 1
}

impl fmt::Display for TestCase {
    /// Prints the command that reproduces this test case.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, clients, length, .. } = self;
        let seconds = length.as_secs();
        write!(f, "make test SUITE=sim SEED={seed} SECONDS={seconds}")?;
        match self.scenario {
            Scenario::Cluster => f.write_str(" SCENARIO=cluster")?,
            Scenario::Federation => f.write_str(" SCENARIO=federation")?,
            Scenario::Site => f.write_str(" SCENARIO=site")?,
            Scenario::Data => f.write_str(" SCENARIO=data")?,
        }
        if !self.is_altered {
            return Ok(());
        }
        let faults: Vec<String> =
            self.faults.iter().map(|fault| fault.number.to_string()).collect();
        let faults = if faults.is_empty() { "none".to_owned() } else { faults.join(",") };
        write!(f, " CLIENTS={clients} FAULTS={faults}")
    }
}
