//! The schedulers that NovaCron is compared with.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use novacron_controlplane_core::State;
use novacron_controlplane_core::constraints::filter;
use novacron_controlplane_core::resources::host::Host;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_protocol::{HostId, VmId};

/// The scorer of commit 0f5e265: filters and scores every host, with four fixed weights that all
/// favour empty hosts. It ignores rules between VMs, and does not score devices.
#[derive(Debug, Default)]
pub(super) struct BaselineScorer {
    /// The VMs seen so far, by name without the trailing number.
    stems: BTreeMap<String, Vec<VmId>>,
}

impl BaselineScorer {
    pub(super) fn choose(&mut self, state: &State, vm: &Vm) -> Option<HostId> {
        let stem = vm.meta.name.as_str().trim_end_matches(|c: char| c.is_ascii_digit());
        let related = self.stems.entry(stem.to_owned()).or_default();
        let mut siblings: BTreeMap<HostId, u32> = BTreeMap::new();
        for host in related.iter().filter_map(|id| state.vm(*id)?.status.host) {
            *siblings.entry(host).or_default() += 1;
        }
        related.push(vm.meta.id);
        let scored = feasible(state, vm).map(|host| {
            let siblings = siblings.get(&host.meta.id).copied().unwrap_or(0);
            (score(vm, host, siblings), Reverse(host.meta.id))
        });
        scored.max().map(|(_, Reverse(id))| id)
    }
}

fn score(vm: &Vm, host: &Host, siblings: u32) -> u32 {
    let (capacity, after) = (host.capacity(), host.status.allocated.plus(&vm.usage()));
    let left = |after: u64, capacity: u64| {
        let left = u128::from(capacity.saturating_sub(after)) * 1000;
        u32::try_from(left.checked_div(u128::from(capacity)).unwrap_or(0)).unwrap_or(1000)
    };
    let total = 3 * left(after.memory.0, capacity.memory.0)
        + 2 * left(after.cpus.0.into(), capacity.cpus.0.into())
        + left(after.disk.0, capacity.disk.0)
        + 4 * (1000 / (1 + siblings));
    total / 10
}

/// Lists the hosts that pass the checks of that commit, plus those for taints and device counts.
fn feasible<'a>(state: &'a State, vm: &'a Vm) -> impl Iterator<Item = &'a Host> {
    let devices = f64::from(vm.usage().devices);
    state.hosts().filter(move |host| {
        filter::reasons_against_start(vm, host, &host.status.allocated).is_empty()
            && (devices <= 0.0 || allocated(host)[2] + devices <= capacity(host)[2])
    })
}

/// Best fit: the host with the least capacity left, summed over resources that are each relative to
/// the `largest` host.
pub(super) fn best_fit(state: &State, vm: &Vm, largest: [f64; 3]) -> Option<HostId> {
    let free = |host: &Host| -> f64 {
        let (all, used) = (capacity(host), allocated(host));
        (0..3).map(|at| (all[at] - used[at]) / largest[at].max(1.0)).sum()
    };
    let rated = feasible(state, vm).map(|host| (free(host), host.meta.id));
    rated.min_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, id)| id)
}

/// The vCPUs, bytes of memory and GPUs of `host`.
pub(super) fn capacity(host: &Host) -> [f64; 3] {
    let gpus = host.status.inventory.as_ref().map_or(0, |it| it.dedicated.device_count());
    [host.capacity().cpus.0.into(), host.capacity().memory.0 as f64, gpus.into()]
}

/// The allocated part of [`capacity`].
pub(super) fn allocated(host: &Host) -> [f64; 3] {
    let used = &host.status.allocated;
    [used.cpus.0.into(), used.memory.0 as f64, used.devices.into()]
}
