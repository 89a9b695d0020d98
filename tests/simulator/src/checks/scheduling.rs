//! Checks hard placement rules, host capacity and the size of instance groups, without using the
//! scheduler's own filters.

use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::host::Host;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_controlplane_core::resources::vm::migration::Phase;
use novacron_protocol::group::InstanceGroupSpec;
use novacron_protocol::scheduling::rules::{AffinityRule, FailureDomain};

use super::{Invariant, Violation};

/// Checks the effect of the log entry that turned `before` into `state`.
pub(super) fn check_entry(before: &State, state: &State) -> Result<(), Violation> {
    for host in state.hosts() {
        let (used, capacity) = (&host.status.allocated, host.capacity());
        let earlier = before.host(host.meta.id).map_or(used, |it| &it.status.allocated);
        if used.cpus > capacity.cpus.max(earlier.cpus)
            || used.memory > capacity.memory.max(earlier.memory)
        {
            let detail = format!("{host} has {capacity:?} and uses {used:?}");
            return Err(Invariant::HostsAreNotOverbooked.violated(detail));
        }
    }
    for vm in state.vms() {
        let earlier = before.vm(vm.meta.id).map_or(Vec::new(), |vm| hosts_of(before, vm));
        for host in hosts_of(state, vm) {
            if earlier.iter().all(|it| it.meta.id != host.meta.id)
                && let Some(rule) = broken_rule(state, vm, host)
            {
                let detail = format!("{vm} on {host} breaks {rule}");
                return Err(Invariant::HardRulesHold.violated(detail));
            }
        }
    }
    for group in state.store::<InstanceGroupSpec>().iter() {
        let is_instance = |vm: &&Vm| vm.status.group.iter().any(|it| it.group == group.meta.id);
        let count = |state: &State| state.vms().filter(is_instance).count() as u32;
        let size_max = group.spec.autoscale.map_or(group.spec.size, |policy| policy.max);
        let limit = group.desired_size().min(size_max) + group.spec.update.max_surge;
        if count(state) > count(before).max(limit) {
            let detail = format!("{group} has {} instances and allows {limit}", count(state));
            return Err(Invariant::GroupsDoNotOvershoot.violated(detail));
        }
    }
    Ok(())
}

/// Describes a hard rule that forbids placing `vm` on `host`.
pub(super) fn broken_rule(state: &State, vm: &Vm, host: &Host) -> Option<String> {
    if !tolerates(vm, host) {
        return Some("a taint".to_owned());
    }
    let others = || state.vms().filter(|other| other.meta.id != vm.meta.id);
    for other in others() {
        // A drain moves VMs that must share a host at the same time and on the same route.
        let route = |vm| Vec::from_iter(hosts_of(state, vm).iter().map(|it| it.meta.id));
        let travels_along = route(vm).get(1) == Some(&host.meta.id) && route(vm) == route(other);
        for other_host in hosts_of(state, other).into_iter().skip(travels_along.into()) {
            let is_together = |rule: &AffinityRule| match rule.topology {
                FailureDomain::Host => host.meta.id == other_host.meta.id,
                FailureDomain::Rack => host.rack() == other_host.rack(),
                FailureDomain::Site => true,
            };
            for (owner, selected) in [(vm, other), (other, vm)] {
                let applies = |rule: &&AffinityRule| rule.selector == selected.spec.labels;
                let rules = &owner.spec.placement;
                if !rules.affinity.iter().filter(applies).all(is_together) {
                    return Some(format!("its affinity with {other} on {other_host}"));
                }
                if rules.anti_affinity.iter().filter(applies).any(is_together) {
                    return Some(format!("its anti-affinity with {other} on {other_host}"));
                }
            }
        }
    }
    // The workload spreads only by host.
    let rule = vm.spec.placement.spread.iter().find(|rule| rule.weight.is_none())?;
    let count = |host: &Host| {
        let is_there = |vm: &Vm| hosts_of(state, vm).iter().any(|it| it.meta.id == host.meta.id);
        others().filter(|vm| vm.spec.labels == rule.selector && is_there(vm)).count() as u32
    };
    let is_open = |it: &&Host| it.is_connected() && it.spec.cordon.is_none() && tolerates(vm, it);
    let fewest = state.hosts().filter(is_open).map(count).min()?;
    (count(host) + 1 > fewest + rule.max_skew).then(|| "its spread".to_owned())
}

/// The workload has only one kind of taint, so any toleration matches.
fn tolerates(vm: &Vm, host: &Host) -> bool {
    host.spec.taints.is_empty() || !vm.spec.placement.tolerations.is_empty()
}

/// Returns the hosts on which `vm` may end up: its own, and the other host of its migration.
fn hosts_of<'a>(state: &'a State, vm: &Vm) -> Vec<&'a Host> {
    let migration = vm.status.migration.iter().filter(|it| it.phase != Phase::Cleanup);
    let ids = vm.status.host.into_iter().chain(migration.map(|it| it.peer));
    ids.filter_map(|id| state.host(id)).collect()
}
