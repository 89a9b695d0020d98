//! Chooses new hosts for the VMs of failed hosts.
//!
//! A VM that fits on no other host stays assigned to the failed host, so its disks survive if that
//! host comes back.
//!
//! A VM with disk replication fails over only to the host that has a fully synced replica of its
//! disks. Without such a replica, a failover loses the VM's data, so an operator must approve it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::TargetState;
use novacron_protocol::{HostId, VmId};

use crate::constraints::{self, colocation};
use crate::resources::host::{Host, ResourceUsage};
use crate::resources::vm::Vm;
use crate::scheduler;
use crate::state::State;

/// Number of VMs at which a failover command is full, far below the command size limit.
const MOVES_MAX: usize = 256;

/// VMs to fail over, each with its destination host, or with `None` if the VM is being deleted.
pub type FailoverMoves = Vec<(VmId, Option<HostId>)>;

/// Plans the failover of the VMs on the `lost` hosts, and reserves capacity on their destinations
/// in `plan`. VMs of all lost hosts are placed in order of priority, then age. The `excluded` hosts
/// receive no VM, and only VMs that are `ready` leave.
pub fn moves(
    plan: &mut State,
    lost: &[&Host],
    excluded: &BTreeSet<HostId>,
    ready: impl Fn(&Vm) -> bool,
) -> BTreeMap<HostId, FailoverMoves> {
    let off_on = |host: &Host| -> Vec<Vm> {
        let is_there = |vm: &&Vm| plan.may_fail_over(host.meta.id, vm);
        plan.vms_on(host.meta.id)
            .filter(is_there)
            .filter(|vm| is_fenced(vm, host) && ready(vm))
            .cloned()
            .collect()
    };
    let off = lost.iter().flat_map(|host| off_on(host).into_iter().map(move |vm| (vm, *host)));
    let mut off: Vec<(Vm, &Host)> = off.collect();
    off.sort_by_key(|(vm, _)| (Reverse(vm.spec.priority), vm.meta.id));
    let mut all: BTreeMap<HostId, FailoverMoves> = BTreeMap::new();
    let mut handled = BTreeSet::new();
    for (vm, host) in off {
        let moves = all.entry(host.meta.id).or_default();
        if moves.len() >= MOVES_MAX || !handled.insert(vm.meta.id) {
            continue;
        }
        let tied = match restarts(plan, &vm, host) {
            true => colocation::colocated(plan, &vm),
            false => Vec::new(),
        };
        if tied.len() > 1 {
            handled.extend(tied.iter().filter(|it| restarts(plan, it, host)).map(|it| it.meta.id));
            if tied.iter().all(&ready) {
                moves.extend(joint_moves(plan, &tied, host, excluded));
            }
        } else {
            moves.extend(move_of(plan, &vm, host, excluded));
        }
    }
    all
}

/// Chooses the failover destination for one VM of a lost `host`. Returns `None` if the VM stays
/// assigned to that host.
fn move_of(
    plan: &mut State,
    vm: &Vm,
    host: &Host,
    excluded: &BTreeSet<HostId>,
) -> Option<(VmId, Option<HostId>)> {
    match vm.status.target {
        TargetState::Absent => Some((vm.meta.id, None)),
        _ if restarts(plan, vm, host) => {
            // On any other host, the VM could take capacity that is reserved for another VM.
            let takes = |to: &Host| constraints::reasons_against(plan, vm, to).is_empty();
            let standby = plan.failover_reserve.standby_of(vm.meta.id);
            let to = standby
                .filter(|id| !excluded.contains(id) && plan.host(*id).is_some_and(takes))
                .or_else(|| scheduler::choose_except(plan, vm, excluded))?;
            plan.assume_placed(vm.meta.id, to);
            Some((vm.meta.id, Some(to)))
        }
        _ => None,
    }
}

/// Plans the failover of `vms` that must share a host: of all of them, or of none.
fn joint_moves(
    plan: &mut State,
    vms: &[Vm],
    host: &Host,
    excluded: &BTreeSet<HostId>,
) -> FailoverMoves {
    let may_leave = |vm: &Vm| {
        restarts(plan, vm, host) && is_fenced(vm, host) && plan.may_fail_over(host.meta.id, vm)
    };
    if !vms.iter().all(may_leave) {
        return Vec::new();
    }
    let standby = vms.iter().find_map(|vm| plan.failover_reserve.standby_of(vm.meta.id));
    let to = colocation::first_fit(plan, vms, standby.filter(|id| !excluded.contains(id)))
        .or_else(|| choose_for_all(plan, vms, excluded));
    let Some(to) = to else { return Vec::new() };
    for vm in vms {
        plan.assume_placed(vm.meta.id, to);
    }
    vms.iter().map(|vm| (vm.meta.id, Some(to))).collect()
}

/// Whether `vm` is to restart elsewhere. Stopped, paused and non-HA VMs are not. A paused VM cannot
/// resume elsewhere, because its memory was lost with the `host`.
fn restarts(state: &State, vm: &Vm, host: &Host) -> bool {
    // A host that returns starts a VM without a lease from its journal. Only the storage can then
    // keep it from writing to the same disks.
    let mut pools = vm.disk_pools().filter_map(|(pool, _)| state.pool(pool?));
    let may_have_two_writers =
        !vm.spec.needs_lease() && pools.any(|pool| pool.is_shared() && !pool.status.fences);
    vm.status.target == TargetState::Running
        && !state.has_only_copy(host, vm)
        && (vm.spec.ha.fails_over() || (host.status.given_up && !may_have_two_writers))
}

/// Whether `vm` has certainly stopped running on the failed `host`.
///
/// This is true if an operator confirmed that the host is off. It is also true if the host had
/// acknowledged that it must stop the VM when its HA lease expires. The caller must know that
/// the host's site has revoked the lease.
///
/// If the VM's pools fence, it may still run there. The storage then admits only one of the hosts.
fn is_fenced(vm: &Vm, host: &Host) -> bool {
    host.status.connectivity == Connectivity::Down
        || (vm.spec.needs_lease() && host.status.accepted >= vm.status.lease_generation)
}

/// Chooses the host with the most free memory that can take all `vms` and is not `excluded`.
fn choose_for_all(state: &State, vms: &[Vm], excluded: &BTreeSet<HostId>) -> Option<HostId> {
    let wanted = vms.iter().fold(ResourceUsage::default(), |sum, vm| sum.plus(&vm.usage()));
    let free = |host: &Host| host.capacity().memory.saturating_sub(host.status.allocated.memory);
    let free_cpus = |it: &Host| it.capacity().cpus.0.saturating_sub(it.status.allocated.cpus.0);
    let mut hosts: Vec<_> = state
        .hosts()
        .filter(|host| free_cpus(host) >= wanted.cpus.0)
        .filter(|host| free(host) >= wanted.memory && !excluded.contains(&host.meta.id))
        .map(|host| (Reverse(free(host)), host.meta.id))
        .collect();
    hosts.sort_unstable();
    colocation::first_fit(state, vms, hosts.into_iter().map(|(_, id)| id))
}
