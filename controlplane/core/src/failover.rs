//! Which VMs of a lost host start elsewhere, and where: the leader's choice.
//!
//! A VM moves only when there is a place for it. Where there is none it stays, so that a host that
//! comes back after all goes on with the disk that it has. One whose disks are copied elsewhere moves only to its
//! last copy; until there is one, only somebody's word has it begin anew.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::{HaPolicy, Target};
use novacron_protocol::{HostId, VmId};

use crate::host::Host;
use crate::placement;
use crate::state::State;
use crate::vm::Vm;

/// VMs of one host that are decided on at once: with them a command stays far below its limit.
const MOVES_MAX: usize = 256;

/// VMs that leave a host, each with where it goes: nowhere if it is to be deleted.
pub type Moves = Vec<(VmId, Option<HostId>)>;

/// Where the VMs of the hosts in `lost` go, whose leases are over or that are vouched to be off. Those
/// of the highest priority choose first, whichever host they were on, then the oldest. Each choice counts
/// in `plan` for the next.
pub fn moves(plan: &mut State, lost: &[&Host]) -> BTreeMap<HostId, Moves> {
    let off_on = |host: &Host| -> Vec<Vm> {
        let is_there = |vm: &&Vm| plan.is_up_to(host.id, vm);
        plan.vms_on(host.id).filter(is_there).filter(|vm| is_off(vm, host)).cloned().collect()
    };
    let off = lost.iter().flat_map(|host| off_on(host).into_iter().map(move |vm| (vm, *host)));
    let mut off: Vec<(Vm, &Host)> = off.collect();
    off.sort_by_key(|(vm, _)| (Reverse(vm.spec.priority), vm.id));
    let mut all: BTreeMap<HostId, Moves> = BTreeMap::new();
    for (vm, host) in off {
        let moves = all.entry(host.id).or_default();
        if moves.len() < MOVES_MAX {
            moves.extend(move_of(plan, &vm, host));
        }
    }
    all
}

/// Where `vm` goes from `host`, which is lost; `None` when it stays.
fn move_of(plan: &mut State, vm: &Vm, host: &Host) -> Option<(VmId, Option<HostId>)> {
    match vm.target {
        Target::Absent => Some((vm.id, None)),
        Target::Running if vm.is_only_on(host) => None,
        Target::Running if vm.spec.ha == HaPolicy::Restart || host.given_up => {
            let to = placement::choose(plan, vm)?;
            plan.assume_placed(vm.id, to);
            Some((vm.id, Some(to)))
        }
        // A paused one has lost its memory, and stays off.
        Target::Running | Target::Paused | Target::Stopped => None,
    }
}

/// Whether the VM cannot run on its lost host: that is off, or its agent and guard know that the VM
/// needs a lease.
fn is_off(vm: &Vm, host: &Host) -> bool {
    host.connectivity == Connectivity::Down
        || (vm.spec.needs_lease() && host.accepted >= vm.guarded_from)
}
