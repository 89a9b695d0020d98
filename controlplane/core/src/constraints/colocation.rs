//! Failover, drains and replication of VMs with hard affinity and anti-affinity rules.
//!
//! No VM can leave a host on its own if a hard rule ties it to another VM there. Such VMs therefore
//! fail over, or begin the migrations of a drain, in one command, to one host, or not at all.

use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::HostId;
use novacron_protocol::scheduling::rules::{FailureDomain, RuleKind};

use super::filter::{reasons_against, reasons_against_move};
use super::rules::related;
use crate::resources::host::Host;
use crate::resources::vm::Vm;
use crate::state::State;

/// Lists `vm` and the VMs on its host that must stay on one host with it, in id order.
pub(crate) fn colocated(state: &State, vm: &Vm) -> Vec<Vm> {
    let has_affinity = related(state, vm, RuleKind::Affinity).next().is_some();
    let Some(host) = vm.status.host.filter(|_| has_affinity) else { return vec![vm.clone()] };
    let mut rest: Vec<&Vm> = state.vms_on(host).filter(|it| it.meta.id != vm.meta.id).collect();
    rest.retain(|it| it.status.host == Some(host) && it.meta.project == vm.meta.project);
    let (mut found, mut unvisited) = (BTreeMap::new(), vec![vm]);
    // A VM that was found is not compared again, so VMs that all share a rule take linear time.
    while let Some(next) = unvisited.pop() {
        found.insert(next.meta.id, next);
        rest.retain(|&other| {
            let is_tied = requires_host_of(next, other) || requires_host_of(other, next);
            if is_tied {
                unvisited.push(other);
            }
            !is_tied
        });
    }
    found.into_values().cloned().collect()
}

/// Whether `vm` has a hard affinity by host that selects `other`.
fn requires_host_of(vm: &Vm, other: &Vm) -> bool {
    vm.spec.placement.symmetric_rules().any(|rule| {
        (rule.kind, rule.topology) == (RuleKind::Affinity, FailureDomain::Host)
            && rule.is_hard()
            && rule.selects(&other.meta.labels)
    })
}

/// Returns the first of `hosts` that can take all `vms` once they have left their own host.
pub(crate) fn first_fit(
    state: &State,
    vms: &[Vm],
    hosts: impl IntoIterator<Item = HostId>,
) -> Option<HostId> {
    let vacated = without(state, vms);
    hosts.into_iter().find(|&id| {
        let mut trial = vacated.clone();
        vms.iter().all(|vm| {
            let fits = trial.host(id).is_some_and(|it| reasons_against(&trial, vm, it).is_empty());
            if fits {
                trial.assume_placed(vm.meta.id, id);
            }
            fits
        })
    })
}

/// Returns the first of `hosts` to which all `vms` can migrate at the same time.
pub(crate) fn first_destination(
    state: &State,
    vms: &[Vm],
    hosts: impl IntoIterator<Item = HostId>,
) -> Option<HostId> {
    let vacated = without(state, vms);
    hosts.into_iter().find(|&id| {
        let mut trial = vacated.clone();
        vms.iter().all(|vm| {
            let fits =
                trial.host(id).is_some_and(|it| reasons_against_move(&trial, vm, it).is_empty());
            trial.assume_placed(vm.meta.id, id);
            // Unlike a failover, a migration frees the space of a replica only when it ends.
            if let Some(replica) = vm.status.replicas.on(id) {
                trial.reserve(id, &replica.usage());
            }
            fits
        })
    })
}

/// Returns a copy of `state` in which `vms` count for no placement rule.
pub(crate) fn without(state: &State, vms: &[Vm]) -> State {
    let mut vacated = state.clone();
    for vm in vms {
        let site = state.site_of(vm).map(Box::from);
        let vms = &mut vacated.resources.vms;
        vms.modify(vm.meta.id, state.applied, |_, it| (it.host, it.former_site) = (None, site));
    }
    vacated
}

/// Returns a test for the hosts on which the hard rules would let `vm` start from a replica.
pub(crate) fn suits_replica<'a>(state: &'a State, vm: &'a Vm) -> impl Fn(&Host) -> bool + 'a {
    let kinds = [RuleKind::Affinity, RuleKind::AntiAffinity];
    let is_open = |id| state.host(id).is_some_and(Host::is_schedulable);
    let others: BTreeSet<_> = kinds
        .into_iter()
        .flat_map(|kind| related(state, vm, kind))
        .filter_map(|(other, rule)| {
            let is_affinity = rule.kind == RuleKind::Affinity;
            // A VM that is tied to the same host fails over too, to the host of its own replica.
            let host = match is_affinity && rule.topology == FailureDomain::Host {
                true => Some(other.status.replicas.current()?.host).filter(|it| is_open(*it))?,
                false => other.status.host?,
            };
            Some((rule.topology, state.host(host)?.domain(rule.topology)?, is_affinity))
        })
        .collect();
    move |host: &Host| {
        others.iter().all(|&(topology, domain, is_affinity)| {
            host.domain(topology).is_some_and(|here| (here == domain) == is_affinity)
        })
    }
}
