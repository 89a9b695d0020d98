//! Chooses VMs to stop so that a VM of higher priority fits.
//!
//! The selection follows kube-scheduler's "Pod Priority and Preemption": assume that all candidates
//! on a host are gone, then spare as many as possible, highest priority first.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::limits::PREEMPTION_VICTIMS_MAX;
use novacron_protocol::vm::TargetState;
use novacron_protocol::{HostId, VmId};

use crate::constraints::filter::{self};
use crate::constraints::preemption::{fits, is_candidate, without};
use crate::resources::vm::{Vm, VmKey};
use crate::state::State;

/// Number of hosts with a possible preemption that are compared.
const HOSTS_COMPARED_MAX: usize = 16;

/// Chooses a host for `vm` and the VMs to stop there. Minimizes the highest priority among the
/// victims, then their number. Returns `None` if no preemption helps.
pub(crate) fn choose(
    state: &State,
    vm: &Vm,
    excluded: &BTreeSet<HostId>,
) -> Option<(HostId, Vec<VmId>)> {
    let mut by_host: BTreeMap<HostId, Vec<&Vm>> = BTreeMap::new();
    let preemptible = state.resources.vms.with_key(&VmKey::Preemptible(vm.meta.project.clone()));
    for victim in preemptible.filter(|victim| is_candidate(state, vm, victim)) {
        if let Some(host) = victim.status.host.filter(|host| !excluded.contains(host)) {
            by_host.entry(host).or_default().push(victim);
        }
    }
    let mut hosts = Vec::from_iter(by_host);
    hosts.sort_by_cached_key(|(_, vms)| vms.iter().map(|it| it.spec.priority).min());
    let options =
        hosts.into_iter().filter_map(|(host, vms)| Some((host, victims_on(state, vm, host, vms)?)));
    let (host, victims) = options
        .take(HOSTS_COMPARED_MAX)
        .min_by_key(|(_, vms)| (vms.iter().map(|it| it.spec.priority).max(), vms.len()))?;
    (!victims.is_empty()).then(|| (host, victims.iter().map(|it| it.meta.id).collect()))
}

/// Returns a minimal subset of `candidates` without which `vm` fits on `host`.
fn victims_on<'a>(
    state: &State,
    vm: &Vm,
    host: HostId,
    mut candidates: Vec<&'a Vm>,
) -> Option<Vec<&'a Vm>> {
    // Rule out most hosts without copying any state.
    let known = state.host(host)?;
    let rest =
        candidates.iter().fold(known.status.allocated.clone(), |rest, it| rest.minus(&it.usage()));
    if !filter::reasons_against_start(vm, known, &rest).is_empty() {
        return None;
    }
    let mut plan = without(state, candidates.iter().map(|it| it.meta.id));
    if !fits(&plan, vm, host) {
        return None;
    }
    candidates.sort_by_key(|it| {
        (it.status.target == TargetState::Stopped, Reverse(it.spec.priority), it.meta.created_at)
    });
    candidates.retain(|candidate| {
        let mut spared = plan.clone();
        spared.set_preemption(candidate.meta.id, None);
        spared.resources.vms.put(state.applied, (*candidate).clone());
        let is_needed = !fits(&spared, vm, host);
        if !is_needed {
            plan = spared;
        }
        is_needed
    });
    (candidates.len() <= PREEMPTION_VICTIMS_MAX).then_some(candidates)
}
