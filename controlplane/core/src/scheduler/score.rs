//! Scores the hosts that can take a VM.
//!
//! Each aspect has a penalty from 0 to [`ONE`]. The host with the lowest weighted sum wins. Users
//! see the complement, in permille.

use std::collections::BTreeMap;
use std::fmt;

use novacron_protocol::HostId;
use novacron_protocol::scheduling::policy::{SchedulingPolicySpec, Strategy};
use novacron_protocol::scheduling::rules::FailureDomain;
use novacron_protocol::vm::TargetState;

use super::fit::{ClusterShape, HostSpace, ONE, ResourceVector};
use crate::constraints::rules::{self, RuleSet, RuleTerm};
use crate::forecast::{self, Forecasts};
use crate::resources::host::{Host, ResourceUsage};
use crate::resources::vm::Vm;
use crate::state::State;

/// The highest expected CPU utilisation without a penalty. The penalty is full 50 points above it.
const LOAD_TARGET: i64 = ONE * 4 / 5;
/// The penalty for a host without the VM's image. A download delays only the first start.
pub(super) const IMAGE_PENALTY: i64 = ONE / 4;
/// More VMs than this with one name stem are taken as unrelated. Separating them would leave no
/// host for a large VM.
const SIBLINGS_MAX: usize = 32;

/// One component of a host's score: a rating from 0 to 1000 and its weight. `Display` describes it
/// for users.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScorePart {
    pub aspect: ScoreAspect,
    pub permille: u32,
    pub weight: u32,
}

/// A criterion by which the scheduler ranks hosts. Its name is that of its weight in a policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum ScoreAspect {
    /// How the VM fits the free capacity, with the CPUs and memory that would stay free.
    Fit { strategy: Strategy, packs: bool, free_percent: [u8; 2] },
    /// The expected peak CPU utilisation with the VM, or `None` if no VM there has a forecast.
    Load { percent: Option<u32> },
    /// The number of VMs on the host whose names differ only in a trailing number.
    Siblings { count: u32 },
    /// The numbers of soft rules that the host does not meet, and of untolerated soft taints.
    Rules { unmet: u32, taints: u32 },
    /// Whether a VM on the host has the same image.
    Image { is_present: bool },
}

/// The scheduler's rating of a host for a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostScore {
    /// The weighted mean of `parts`, from 0 to 1000. Higher is better.
    pub permille: u32,
    pub parts: [ScorePart; 5],
    /// The unrounded weighted sum of penalties, by which hosts are ranked. Lower is better.
    pub penalty: i64,
}

/// The summed CPU forecasts of some VMs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ForecastLoad {
    vms: i64,
    /// Expected use, in thousandths of a CPU.
    cpu_milli: i64,
    /// Thousandths of the vCPUs for which `cpu_milli` replaces the reservation.
    covered_milli: i64,
}

impl ForecastLoad {
    /// The peak of `vm` counts in proportion to its confidence, but at least as its recent use.
    pub(super) fn of(forecasts: &Forecasts, vm: &Vm) -> Self {
        let forecast = forecasts.vm(vm.meta.id);
        let Some(it) = forecast.filter(|_| vm.status.target == TargetState::Running) else {
            return Self::default();
        };
        let confidence = i64::from(it.confidence_permille);
        let peak = i64::from(it.peak.cpu_milli) * confidence / 1000;
        Self {
            vms: 1,
            cpu_milli: peak.max(it.recent.cpu_milli.into()),
            covered_milli: i64::from(vm.spec.cpus.0) * confidence,
        }
    }

    /// Adds `other` if `sign` is 1, or subtracts it if `sign` is -1.
    pub(super) fn plus(self, other: Self, sign: i64) -> Self {
        Self {
            vms: self.vms + sign * other.vms,
            cpu_milli: self.cpu_milli + sign * other.cpu_milli,
            covered_milli: self.covered_milli + sign * other.covered_milli,
        }
    }

    /// The expected utilisation of a host with `threads` CPUs after allocating `wanted`.
    ///
    /// vCPUs without a forecast count so that a host full of them just reaches [`LOAD_TARGET`].
    pub(super) fn utilisation(
        self,
        space: &HostSpace,
        threads: i64,
        wanted: ResourceVector,
    ) -> Option<i64> {
        (self.vms > 0).then(|| {
            let reserved_milli = (space.capacity.cpus - space.free.cpus + wanted.cpus) * 1000;
            let uncovered = (reserved_milli - self.covered_milli).max(0);
            self.cpu_milli * ONE / (threads * 1000)
                + uncovered * LOAD_TARGET / (space.capacity.cpus.max(1) * 1000)
        })
    }
}

/// The number of physical CPUs of `host`, at least 1.
pub(super) fn threads_of(host: &Host) -> i64 {
    let threads = host.status.inventory.as_ref().map(|it| it.cpu.threads).filter(|it| *it > 0);
    threads.unwrap_or_else(|| host.capacity().cpus.0.max(1)).into()
}

pub(super) fn load_penalty(utilisation: Option<i64>) -> i64 {
    utilisation.map_or(0, |it| ((it - LOAD_TARGET) * 2).clamp(0, ONE))
}

/// The penalty for `count` siblings or soft taints: 0, 1/2, 2/3 and so on.
pub(super) fn count_penalty(count: u32) -> i64 {
    if count == 0 { 0 } else { ONE - ONE / (1 + i64::from(count)) }
}

/// Everything about one VM that its scores depend on, prepared for many hosts.
#[derive(Debug)]
pub(super) struct HostScorer<'a> {
    state: &'a State,
    forecasts: &'a Forecasts,
    cluster: ClusterShape,
    pub(super) vm: &'a Vm,
    pub(super) wanted: ResourceVector,
    pub(super) policy: SchedulingPolicySpec,
    pub(super) rules: RuleSet<'a>,
    pub(super) siblings: BTreeMap<HostId, u32>,
}

impl<'a> HostScorer<'a> {
    pub(super) fn new(state: &'a State, forecasts: &'a Forecasts, vm: &'a Vm) -> Self {
        Self::with_shape(state, forecasts, vm, ClusterShape::of(state))
    }

    pub(super) fn with_shape(
        state: &'a State,
        forecasts: &'a Forecasts,
        vm: &'a Vm,
        cluster: ClusterShape,
    ) -> Self {
        let (policy, rules) = (state.policy_of(vm), RuleSet::new(state, vm));
        // Names are only a hint, which rules about hosts and packing override.
        let has_host_rule = rules.terms().iter().any(|it| it.rule.topology == FailureDomain::Host);
        let siblings = match !has_host_rule && policy.strategy != Strategy::Pack {
            true => siblings(state, vm),
            false => BTreeMap::new(),
        };
        let wanted = ResourceVector::of(&vm.usage());
        Self { state, forecasts, cluster, vm, wanted, policy, rules, siblings }
    }

    /// The share of `term` in the penalty for soft rules, in a domain with `count` related VMs.
    pub(super) fn rule_penalty(&self, term: &RuleTerm<'_>, count: Option<u32>) -> i64 {
        match term.penalty(count) {
            0 => 0,
            penalty => i64::from(penalty) * ONE / (i64::from(self.rules.weight().max(1)) * 1000),
        }
    }

    /// Scores `host`, on which other VMs have `used` resources.
    pub(super) fn score(&self, host: &Host, used: &ResourceUsage) -> HostScore {
        let image = self.vm.spec.image;
        let has_image =
            image.is_some() && self.state.vms_on(host.meta.id).any(|it| it.spec.image == image);
        self.score_with(host, used, has_image)
    }

    /// A lower bound on the penalty of `host` that saves the search for the image.
    pub(super) fn penalty_min(&self, host: &Host) -> i64 {
        self.score_with(host, &host.status.allocated, self.vm.spec.image.is_some()).penalty
    }

    fn score_with(&self, host: &Host, used: &ResourceUsage, has_image: bool) -> HostScore {
        let SchedulingPolicySpec { strategy, weights, .. } = self.policy;
        let cluster = self.cluster.around(host);
        let space = HostSpace::new(&cluster, host, used);
        let (fit, packs) = space.rate(&cluster, strategy, self.wanted);
        let free_percent = space.free_percent(self.wanted);
        let load = self.load_on(host).utilisation(&space, threads_of(host), self.wanted);
        let percent = load.map(|it| u32::try_from(it * 100 / ONE).unwrap_or(u32::MAX));
        let count = self.siblings.get(&host.meta.id).copied().unwrap_or(0);
        let taints = rules::soft_taints(self.vm, host);
        let (mut unmet, mut rules) = (0, count_penalty(taints));
        for term in self.rules.terms() {
            let penalty = self.rule_penalty(term, term.count_at(host));
            unmet += u32::from(penalty > 0);
            rules += penalty;
        }
        let image = if has_image { 0 } else { IMAGE_PENALTY };
        HostScore::new([
            (ScoreAspect::Fit { strategy, packs, free_percent }, weights.fit, ONE - fit),
            (ScoreAspect::Load { percent }, weights.load, load_penalty(load)),
            (ScoreAspect::Siblings { count }, weights.siblings, count_penalty(count)),
            (ScoreAspect::Rules { unmet, taints }, weights.rules, rules),
            (ScoreAspect::Image { is_present: has_image }, weights.image, image),
        ])
    }

    /// Sums the forecasts of the VM and of the other VMs on `host`.
    fn load_on(&self, host: &Host) -> ForecastLoad {
        if self.forecasts.is_empty() {
            return ForecastLoad::default();
        }
        let load = |vm| ForecastLoad::of(self.forecasts, vm);
        forecast::active_vms(self.state, host.meta.id)
            .filter(|other| other.meta.id != self.vm.meta.id)
            .fold(load(self.vm), |sum, other| sum.plus(load(other), 1))
    }
}

/// Counts, per host, the other VMs whose names differ from that of `vm` only in a trailing number.
/// A migrating VM counts at its destination.
fn siblings(state: &State, vm: &Vm) -> BTreeMap<HostId, u32> {
    let ids = state.resources.vms.ids_with_key(&vm.sibling_key());
    let mut counts = BTreeMap::new();
    if ids.len() <= SIBLINGS_MAX {
        let others = ids.iter().filter(|id| **id != vm.meta.id);
        for host in others.filter_map(|id| state.vm(*id)?.destination()) {
            *counts.entry(host).or_default() += 1;
        }
    }
    counts
}

impl HostScore {
    /// Sums the aspects, each with its weight and penalty.
    fn new(parts: [(ScoreAspect, u8, i64); 5]) -> Self {
        let permille = |penalty: i64| ((ONE - penalty).max(0) * 1000 / ONE) as u32;
        let weights: i64 = parts.iter().map(|(_, weight, _)| i64::from(*weight)).sum();
        let penalty: i64 = parts.iter().map(|(_, weight, it)| i64::from(*weight) * it).sum();
        let parts = parts.map(|(aspect, weight, penalty)| ScorePart {
            aspect,
            permille: permille(penalty),
            weight: weight.into(),
        });
        Self { permille: permille(penalty / weights.max(1)), parts, penalty }
    }
}

impl fmt::Display for ScorePart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.aspect {
            ScoreAspect::Fit { strategy, packs, free_percent: [cpus, memory] } => {
                let goal = if packs { "a close fit" } else { "free capacity" };
                write!(f, "{cpus} % of its CPUs and {memory} % of its memory stay free ")?;
                write!(f, "(strategy {strategy}, rated for {goal})")
            }
            ScoreAspect::Load { percent: None } => {
                f.write_str("no load forecast, so only reservations count")
            }
            ScoreAspect::Load { percent: Some(percent) } => {
                write!(f, "its forecast peak CPU load with the VM is {percent} %")
            }
            ScoreAspect::Siblings { count: 0 } => f.write_str("no similarly named VM to avoid"),
            ScoreAspect::Siblings { count: 1 } => {
                f.write_str("1 similarly named VM is on this host")
            }
            ScoreAspect::Siblings { count } => {
                write!(f, "{count} similarly named VMs are on this host")
            }
            ScoreAspect::Rules { unmet: 0, taints: 0 } => f.write_str("no soft rule is broken"),
            ScoreAspect::Rules { unmet, taints: 0 } => write!(f, "{unmet} soft rule(s) not met"),
            ScoreAspect::Rules { unmet, taints } => {
                write!(f, "{taints} soft taint(s) not tolerated, {unmet} soft rule(s) not met")
            }
            ScoreAspect::Image { is_present: true } => f.write_str("it has the VM's image"),
            ScoreAspect::Image { is_present: false } => f.write_str("no VM there uses the image"),
        }
    }
}
