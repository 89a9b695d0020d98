//! Evaluates affinity, anti-affinity, spread and taints.
//!
//! A [`RuleSet`] counts, per failure domain, the VMs that are related to one VM. Indexes provide
//! those VMs, so unrelated ones cost nothing. Every placed VM counts, also a stopped one, because
//! it can start without being scheduled again. A migrating VM counts on both of its hosts, so the
//! rules hold however the migration ends.

use std::collections::BTreeMap;

use novacron_protocol::scheduling::cloud::CloudPolicy;
use novacron_protocol::scheduling::rules::{FailureDomain, RuleKind, RuleRef, Taint};
use novacron_protocol::{HostId, Name, VmId};

use crate::resources::host::{DomainId, Host, HostKey};
use crate::resources::vm::migration::Phase;
use crate::resources::vm::{Vm, VmKey};
use crate::state::State;

/// A hard rule that excludes a host. It names only VMs of the project that has the rule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RuleConflict {
    #[error("it has the taint {0}, which the VM does not tolerate")]
    Taint(Taint),
    #[error("{rule}: the host has no label {topology}")]
    Unlabelled { rule: String, topology: FailureDomain },
    #[error("{rule}: VM {other} is on another {topology}")]
    Apart { rule: String, topology: FailureDomain, other: Name },
    #[error("{rule}: VM {other} is on this {topology}")]
    Together { rule: String, topology: FailureDomain, other: Name },
    #[error("{rule}: this {topology} already has {count} of these VMs")]
    Skew { rule: String, topology: FailureDomain, count: u32 },
}

/// The related VMs in one failure domain.
#[derive(Debug, Clone, Copy)]
struct DomainCount<'a> {
    count: u32,
    /// How many of them are migrating into or out of the domain.
    migrating: u32,
    /// One of the VMs and the rule that relates it, for messages.
    example: (&'a Vm, RuleRef<'a>),
    /// Another one of the VMs, if there are several.
    alternative: &'a Vm,
}

/// A rule, with the number of related VMs in each failure domain.
#[derive(Debug, Clone)]
pub struct RuleTerm<'a> {
    pub rule: RuleRef<'a>,
    domains: BTreeMap<DomainId, DomainCount<'a>>,
    total: u32,
    /// The lowest count among the eligible domains. Zero if the rule does not depend on it.
    floor: u32,
    /// The highest count of a domain that a spread rule lets the VM enter.
    limit: u32,
    /// The domain of the VM's current host.
    current: Option<DomainId>,
}

impl<'a> RuleTerm<'a> {
    fn new(rule: RuleRef<'a>) -> Self {
        Self { rule, domains: BTreeMap::new(), total: 0, floor: 0, limit: 0, current: None }
    }

    fn add(&mut self, state: &State, other: &'a Vm, rule: RuleRef<'a>) {
        let domain = |host: HostId| match rule.topology {
            FailureDomain::Host => Some(DomainId::from(host)),
            topology => state.host(host)?.domain(topology),
        };
        let own = other.status.host.and_then(domain);
        let migration = other.status.migration.as_ref().filter(|it| it.phase != Phase::Cleanup);
        let peer = migration.and_then(|it| domain(it.peer)).filter(|peer| Some(*peer) != own);
        for id in own.into_iter().chain(peer) {
            let example = (other, rule);
            let empty = DomainCount { count: 0, migrating: 0, example, alternative: other };
            let entry = self.domains.entry(id).or_insert(empty);
            entry.alternative = other;
            entry.count += 1;
            entry.migrating += u32::from(peer.is_some());
            self.total += 1;
        }
    }

    /// Computes the bounds that depend on all domains, after the last related VM was added.
    fn finish(&mut self, state: &State, vm: &Vm) {
        if self.rule.kind == RuleKind::AntiAffinity && !self.rule.is_hard() {
            self.floor = self.lowest_count(state, vm);
        }
        let RuleKind::Spread { max_skew } = self.rule.kind else { return };
        self.floor = self.lowest_count(state, vm);
        self.limit = self.floor.saturating_add(max_skew).saturating_sub(1);
        let Some(host) = state.host_of(vm) else { return };
        self.current = host.domain(self.rule.topology);
        // Leaving a domain can also increase the skew, relative to a third domain.
        if let Some(left) = self.current.map(|id| self.certain_count(id))
            && is_eligible(vm, host)
            && self.counts().any(|(_, count)| count > left.saturating_add(max_skew))
        {
            self.limit = self.limit.min(left);
        }
    }

    /// The number of related VMs that are in a domain however their migrations end.
    fn certain_count(&self, domain: DomainId) -> u32 {
        self.domains.get(&domain).map_or(0, |it| it.count - it.migrating)
    }

    /// The lowest count among the domains with an eligible host. The search ends at the first empty
    /// domain.
    fn lowest_count(&self, state: &State, vm: &Vm) -> u32 {
        if self.total == 0 {
            return 0;
        }
        let (hosts, topology) = (&state.resources.hosts, self.rule.topology);
        let next_from = |first: DomainId| {
            let keys = HostKey::Domain(topology, first)..=HostKey::Domain(topology, DomainId::MAX);
            hosts.with_keys(keys).find(|host| is_eligible(vm, host))?.domain(topology)
        };
        let domains: &mut dyn Iterator<Item = DomainId> = match topology {
            FailureDomain::Host => {
                &mut hosts.iter().filter(|it| is_eligible(vm, it)).map(|it| it.meta.id.into())
            }
            _ => &mut std::iter::successors(next_from(DomainId(0)), |last| {
                next_from(DomainId(last.0.checked_add(1)?))
            }),
        };
        let mut lowest = self.total;
        for domain in domains {
            lowest = lowest.min(self.certain_count(domain));
            if lowest == 0 {
                break;
            }
        }
        lowest
    }

    /// Lists the domains that have related VMs, with their numbers. All others have none.
    pub fn counts(&self) -> impl Iterator<Item = (DomainId, u32)> {
        self.domains.iter().map(|(id, domain)| (*id, domain.count))
    }

    /// The number of related VMs in the domain of `host`, or `None` if the host is in no domain.
    pub fn count_at(&self, host: &Host) -> Option<u32> {
        Some(self.domains.get(&host.domain(self.rule.topology)?).map_or(0, |it| it.count))
    }

    /// Whether the VM may enter a domain with `count` related VMs. Always true for a soft rule.
    pub fn allows(&self, count: Option<u32>) -> bool {
        !self.rule.is_hard()
            || count.is_some_and(|count| match self.rule.kind {
                RuleKind::Affinity => count == self.total,
                RuleKind::AntiAffinity => count == 0,
                RuleKind::Spread { .. } => count <= self.limit,
            })
    }

    /// The penalty for a domain with `count` related VMs: 0 to 1000, multiplied by the rule's
    /// weight. Zero for a hard rule.
    pub fn penalty(&self, count: Option<u32>) -> u32 {
        let crowding = |count: u32, step: u32| {
            1000 - 1000 / (1 + count.saturating_sub(self.floor) / step.max(1))
        };
        let permille = count.map_or(1000, |count| match self.rule.kind {
            RuleKind::Affinity => 1000 * self.total.saturating_sub(count) / self.total.max(1),
            RuleKind::AntiAffinity => crowding(count, 1),
            RuleKind::Spread { max_skew } => crowding(count, max_skew),
        });
        permille * u32::from(self.rule.weight.unwrap_or(0))
    }

    /// Whether the VM may go to `host`. A move within a domain does not affect a spread.
    fn admits(&self, host: &Host) -> bool {
        self.allows(self.count_at(host))
            || (self.current.is_some() && self.current == host.domain(self.rule.topology))
    }

    /// Describes how `vm` breaks the rule on `host`, for a term that does not leave `vm` out.
    fn violation(&self, vm: &Vm, host: &Host) -> Option<RuleConflict> {
        let own = u32::from(self.rule.selects(&vm.meta.labels));
        let holds = |count: u32| match self.rule.kind {
            RuleKind::Affinity => count == self.total,
            RuleKind::AntiAffinity => count == own,
            RuleKind::Spread { max_skew } => count <= self.floor.saturating_add(max_skew),
        };
        if self.count_at(host).is_some_and(holds) {
            return None;
        }
        let mut conflict = self.conflict(host)?;
        match &mut conflict {
            RuleConflict::Skew { count, .. } => *count -= own,
            RuleConflict::Together { other, topology, .. } if *other == vm.meta.name => {
                *other = self.domains.get(&host.domain(*topology)?)?.alternative.meta.name.clone();
            }
            _ => {}
        }
        Some(conflict)
    }

    /// Describes why this term excludes `host`.
    fn conflict(&self, host: &Host) -> Option<RuleConflict> {
        let topology = self.rule.topology;
        let Some(here) = host.domain(topology) else {
            return Some(RuleConflict::Unlabelled { rule: self.rule.to_string(), topology });
        };
        let DomainCount { count, example: (other, rule), .. } = *match self.rule.kind {
            RuleKind::Affinity => self.domains.iter().find(|(id, _)| **id != here)?.1,
            _ => self.domains.get(&here)?,
        };
        let (rule, other) = (rule.to_string(), other.meta.name.clone());
        Some(match self.rule.kind {
            RuleKind::Affinity => RuleConflict::Apart { rule, topology, other },
            RuleKind::AntiAffinity => RuleConflict::Together { rule, topology, other },
            RuleKind::Spread { .. } => RuleConflict::Skew { rule, topology, count },
        })
    }
}

/// The rules of one VM and the rules of other VMs that select it, prepared for testing many hosts.
#[derive(Debug, Clone, Default)]
pub struct RuleSet<'a> {
    terms: Vec<RuleTerm<'a>>,
}

impl<'a> RuleSet<'a> {
    /// Collects the rules for `vm`, which need not be stored in `state`.
    pub fn new(state: &'a State, vm: &'a Vm) -> Self {
        let mut terms = Vec::new();
        for rule in vm.spec.placement.rules() {
            let mut term = RuleTerm::new(rule);
            selected(state, vm, rule).for_each(|other| term.add(state, other, rule));
            terms.push(term);
        }
        let own = terms.len();
        for (other, rule) in selecting(state, vm) {
            let is_counted =
                terms[..own].iter().any(|it| it.rule == rule) && rule.selects(&other.meta.labels);
            if is_counted || other.status.host.is_none() {
                continue;
            }
            // Rules that differ only in their selector share a term, which bounds their number.
            let effect = |rule: RuleRef<'_>| (rule.kind, rule.topology, rule.weight);
            let at = (own..terms.len()).find(|at| effect(terms[*at].rule) == effect(rule));
            let at = at.unwrap_or_else(|| {
                terms.push(RuleTerm::new(rule));
                terms.len() - 1
            });
            terms[at].add(state, other, rule);
        }
        for term in &mut terms {
            term.finish(state, vm);
        }
        Self { terms }
    }

    pub fn is_empty(&self) -> bool {
        self.terms.is_empty()
    }

    pub fn terms(&self) -> &[RuleTerm<'a>] {
        &self.terms
    }

    /// Whether the hard rules let the VM go to `host`. Taints are not considered.
    pub fn allows(&self, host: &Host) -> bool {
        self.terms.iter().all(|term| term.admits(host))
    }

    /// Lists the hard rules that keep the VM from going to `host`.
    pub fn reasons(&self, host: &Host) -> impl Iterator<Item = RuleConflict> {
        self.terms.iter().filter(|term| !term.admits(host)).filter_map(|term| term.conflict(host))
    }

    /// The sum of the weights of the soft rules.
    pub fn weight(&self) -> u32 {
        self.terms.iter().filter_map(|term| term.rule.weight).map(u32::from).sum()
    }

    /// Rates how well `host` meets the soft rules, from 0 to 1000: 1000 minus the weighted mean of
    /// their penalties.
    pub fn preference(&self, host: &Host) -> u32 {
        let penalty: u32 = self.terms.iter().map(|term| term.penalty(term.count_at(host))).sum();
        1000 - penalty / self.weight().max(1)
    }
}

/// Lists the other VMs in the project of `vm` that `rule` selects.
fn selected<'a>(state: &'a State, vm: &'a Vm, rule: RuleRef<'a>) -> impl Iterator<Item = &'a Vm> {
    let vms = &state.resources.vms;
    let in_project = vms.ids_with_key(&VmKey::Project(vm.meta.project.clone()));
    let labelled = rule.selector.iter().map(|(key, value)| vms.ids_with_label(key, value));
    let fewest = labelled.fold(in_project, |a, b| if b.len() < a.len() { b } else { a });
    let ids: Vec<VmId> = fewest.iter().copied().collect();
    let candidates = ids.into_iter().filter_map(|id| vms.get(id));
    candidates.filter(move |other| is_peer(vm, other) && rule.selects(&other.meta.labels))
}

/// Lists the affinity and anti-affinity rules of other VMs that select `vm`.
fn selecting<'a>(state: &'a State, vm: &'a Vm) -> impl Iterator<Item = (&'a Vm, RuleRef<'a>)> {
    vm.meta.labels.iter().flat_map(move |label| {
        let others = state.resources.vms.with_key(&VmKey::selecting(&vm.meta.project, label));
        others.filter(move |other| is_peer(vm, other)).flat_map(move |other| {
            let rules = other.spec.placement.symmetric_rules();
            rules
                .filter(move |rule| rule.selector.iter().next() == Some(label))
                .filter(move |rule| rule.selects(&vm.meta.labels))
                .map(move |rule| (other, rule))
        })
    })
}

fn is_peer(vm: &Vm, other: &Vm) -> bool {
    other.meta.id != vm.meta.id && other.meta.project == vm.meta.project
}

/// Lists the VMs that a hard rule of `kind` relates to `vm`, whichever of the two has the rule.
pub(crate) fn related<'a>(
    state: &'a State,
    vm: &'a Vm,
    kind: RuleKind,
) -> impl Iterator<Item = (&'a Vm, RuleRef<'a>)> {
    let applies = move |rule: &RuleRef<'_>| rule.kind == kind && rule.is_hard();
    let own = vm.spec.placement.symmetric_rules().filter(applies);
    let own = own.flat_map(move |rule| selected(state, vm, rule).map(move |other| (other, rule)));
    own.chain(selecting(state, vm).filter(move |(_, rule)| applies(rule)))
}

/// Whether `host` makes its domains count for the spread of `vm`. Unavailable hosts do not, or the
/// loss or drain of one domain would block all others.
fn is_eligible(vm: &Vm, host: &Host) -> bool {
    host.is_schedulable()
        && host.cloud().is_some() == (vm.spec.placement.cloud == CloudPolicy::Explicit)
        && vm.spec.host_labels.first_missing_on_host(&host.meta.labels).is_none()
        && tolerates(vm, host)
}

/// Lists the hard taints of `host` that `vm` does not tolerate.
pub(crate) fn taint_conflicts(vm: &Vm, host: &Host) -> impl Iterator<Item = RuleConflict> {
    let hard = host.spec.taints.iter().filter(|taint| !taint.soft);
    hard.filter(|taint| !vm.spec.placement.tolerates(taint)).cloned().map(RuleConflict::Taint)
}

/// Whether `vm` tolerates all hard taints of `host`.
pub fn tolerates(vm: &Vm, host: &Host) -> bool {
    host.spec.taints.iter().all(|taint| taint.soft || vm.spec.placement.tolerates(taint))
}

/// Counts the soft taints of `host` that `vm` does not tolerate.
pub fn soft_taints(vm: &Vm, host: &Host) -> u32 {
    host.spec.taints.iter().map(|it| u32::from(it.soft && !vm.spec.placement.tolerates(it))).sum()
}

/// Lists the hard rules that `vm` breaks by being on `host`.
pub fn broken_on(state: &State, vm: &Vm, host: &Host) -> Vec<RuleConflict> {
    let rules = RuleSet::new(state, vm);
    let broken = rules.terms.iter().filter(|term| !term.allows(term.count_at(host)));
    taint_conflicts(vm, host).chain(broken.filter_map(|term| term.conflict(host))).collect()
}

/// A hard rule that a VM breaks on its host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuleViolation {
    pub vm: VmId,
    pub host: HostId,
    pub conflict: RuleConflict,
}

/// Lists the broken hard rules of all VMs that are not migrating.
///
/// No placement breaks a rule. A rule breaks when a host gets other labels or a taint, and a spread
/// also when VMs are deleted or domains become available.
pub fn violations(state: &State) -> Vec<RuleViolation> {
    violations_of(state, state.vms())
}

/// Like [`violations`], for some `vms`. A rule is reported for the VM that has it.
pub fn violations_of<'a>(
    state: &'a State,
    vms: impl Iterator<Item = &'a Vm>,
) -> Vec<RuleViolation> {
    let mut all = Vec::new();
    // VMs with the same rule share its term, or the time would be quadratic in their number.
    let mut terms = BTreeMap::new();
    for vm in vms.filter(|vm| vm.status.migration.is_none()) {
        let Some(host) = state.host_of(vm) else { continue };
        let violation = |conflict| RuleViolation { vm: vm.meta.id, host: host.meta.id, conflict };
        all.extend(taint_conflicts(vm, host).map(violation));
        for rule in vm.spec.placement.rules().filter(RuleRef::is_hard) {
            let labels =
                [rule.selector, &vm.spec.host_labels].map(|it| it.iter().collect::<Vec<_>>());
            let tolerations = &vm.spec.placement.tolerations;
            let key = (labels, &vm.meta.project, rule.kind, rule.topology, tolerations);
            let term = terms.entry(key).or_insert_with(|| {
                let mut term = RuleTerm::new(rule);
                let own = rule.selects(&vm.meta.labels).then_some(vm);
                selected(state, vm, rule).chain(own).for_each(|it| term.add(state, it, rule));
                term.finish(state, vm);
                term
            });
            all.extend(term.violation(vm, host).map(violation));
        }
    }
    all
}

/// Describes two hard rules that require `vm` to be both with and apart from another VM.
pub(crate) fn contradiction(state: &State, vm: &Vm) -> Option<String> {
    related(state, vm, RuleKind::Affinity).find_map(|(other, together)| {
        let apart = [(vm, other), (other, vm)].into_iter().find_map(|(holder, target)| {
            let mut rules = holder.spec.placement.symmetric_rules();
            rules.find(|rule| together.contradicts(rule) && rule.selects(&target.meta.labels))
        })?;
        Some(format!("{together} contradicts {apart}: both apply to {vm} and {other}"))
    })
}
