//! Greedy search for migrations that lower the load of hosts.
//!
//! A host's *penalty* is the sum of the squares by which its utilizations exceed a target,
//! weighted by its size. Every step lowers the total penalty by a minimum amount, so the search
//! cannot cycle while the loads stay the same.

use std::array::from_fn;

/// Index in a [`LoadVector`] of the CPU use in the last minutes, in cores.
pub(super) const CPU_RECENT: usize = 0;
/// Index of the forecast peak CPU use, in cores.
pub(super) const CPU_PEAK: usize = 1;
/// Index of the memory, in GiB.
pub(super) const MEMORY: usize = 2;

/// The demand of a VM, or the load or capacity of a host.
pub(super) type LoadVector = [f64; 3];

/// Hosts of each kind that one step considers. They bound the work in a large cluster.
const SOURCES_MAX: usize = 16;
const DESTINATIONS_MAX: usize = 64;
/// Number of VMs of a host that one step considers for swaps.
const SWAP_VMS_MAX: usize = 32;
/// Number of steps that one search may submit to the scheduler's filters.
const ATTEMPTS_MAX: usize = 20_000;
/// Number of times that one search may list the possible steps.
const ROUNDS_MAX: usize = 256;
/// The target utilization is lower than the threshold by this fraction.
const HYSTERESIS: f64 = 0.1;
/// A peak counts less in the penalty than a current load, because it may not occur.
const WEIGHTS: LoadVector = [1.0, 0.25, 1.0];
/// The share of an average migration's cost that depends on its size.
const SIZE_WEIGHT: f64 = 0.75;
/// The least gain of a step is computed as if the source had at least this many VMs. A larger VM
/// removes the whole penalty, so its gain does not grow with its size.
const VMS_ASSUMED_MIN: usize = 16;

#[derive(Debug, Clone, Default)]
pub(super) struct HostLoad {
    pub capacity: LoadVector,
    pub load: LoadVector,
    /// Which parts of `load` are certain enough to cause a move.
    pub may_trigger: [bool; 3],
    /// Unreserved vCPUs and GiB of memory.
    pub free: [f64; 2],
    /// The memory that VMs may reserve in total.
    pub reservable_gib: f64,
    /// VMs move only between hosts with the same value.
    pub site: usize,
    pub accepts_vms: bool,
    /// The number of VMs before the search, and the mean size of their migrations.
    pub vms: usize,
    pub mean_transfer_gib: f64,
    /// The VMs that may still move.
    pub movable: Vec<usize>,
}

#[derive(Debug, Clone)]
pub(super) struct VmLoad {
    pub host: usize,
    pub demand: LoadVector,
    /// Reserved vCPUs and GiB of memory.
    pub reserved: [f64; 2],
    pub transfer_gib: f64,
}

/// A migration, as indexes into a [`LoadModel`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Relocation {
    pub vm: usize,
    pub to: usize,
}

/// The thresholds that define the penalty of a host.
#[derive(Debug, Clone, Copy)]
pub(super) struct Objective {
    /// VMs leave a host only if one of its utilizations is above this.
    trigger: LoadVector,
    /// Utilizations up to this have no penalty.
    target: LoadVector,
    /// No step raises a utilization above this.
    ceiling: LoadVector,
    /// The least gain of an average migration, per core that the source has for each VM.
    gain_min: f64,
}

impl Objective {
    /// Relieves hosts above the `cpu` or `memory` utilization, given as fractions.
    pub(super) fn contention(cpu: f64, memory: f64) -> Self {
        // VMs seldom peak together, so the sum of their peaks may use the whole host.
        let trigger = [cpu, 1.0, memory];
        Self {
            trigger,
            target: trigger.map(|it| it * (1.0 - HYSTERESIS)),
            ceiling: [1.0, f64::INFINITY, memory],
            // About the gain of moving an average VM from a host at the threshold to a free one.
            gain_min: 2.5 * HYSTERESIS * cpu * cpu,
        }
    }

    /// The penalty of `host` after `change` is added to its load.
    pub(super) fn penalty(&self, host: &HostLoad, change: LoadVector) -> f64 {
        let used = host.utilization(change);
        let excess = |at: usize| (used[at] - self.target[at]).max(0.0);
        let squares = (0..used.len()).map(|at| WEIGHTS[at] * excess(at) * excess(at));
        squares.sum::<f64>() * host.capacity[CPU_RECENT]
    }

    fn exceeds_trigger(&self, host: &HostLoad, at: usize) -> bool {
        host.may_trigger[at] && host.load[at] > self.trigger[at] * host.capacity[at]
    }

    /// Whether the current load of `host` calls for relief.
    pub(super) fn is_contended(&self, host: &HostLoad) -> bool {
        self.exceeds_trigger(host, CPU_RECENT) || self.exceeds_trigger(host, MEMORY)
    }

    fn is_triggered(&self, host: &HostLoad) -> bool {
        self.is_contended(host) || self.exceeds_trigger(host, CPU_PEAK)
    }

    /// By how much `change` lowers the penalty of `host`. `None` if it would overload the host.
    pub(super) fn gain(&self, host: &HostLoad, change: LoadVector) -> Option<f64> {
        let used = host.utilization(change);
        let is_safe = (0..used.len()).all(|at| change[at] <= 0.0 || used[at] <= self.ceiling[at]);
        is_safe.then(|| self.penalty(host, [0.0; 3]) - self.penalty(host, change))
    }
}

impl HostLoad {
    /// The load plus `change`, as fractions of the capacity.
    pub(super) fn utilization(&self, change: LoadVector) -> LoadVector {
        from_fn(|at| (self.load[at] + change[at]) / self.capacity[at])
    }

    pub(super) fn has_room_for(&self, vm: &VmLoad) -> bool {
        self.accepts_vms && self.free.iter().zip(vm.reserved).all(|(free, wanted)| *free >= wanted)
    }

    pub(super) fn add(&mut self, vm: &VmLoad) {
        self.load = from_fn(|at| self.load[at] + vm.demand[at]);
        self.free = from_fn(|at| self.free[at] - vm.reserved[at]);
    }

    pub(super) fn remove(&mut self, index: usize, vm: &VmLoad) {
        self.load = from_fn(|at| self.load[at] - vm.demand[at]);
        self.free = from_fn(|at| self.free[at] + vm.reserved[at]);
        self.movable.retain(|other| *other != index);
    }

    fn total_utilization(&self) -> f64 {
        self.utilization([0.0; 3]).iter().sum()
    }
}

/// The hosts with trustworthy metrics, and those of their VMs that may move.
#[derive(Debug, Clone, Default)]
pub(super) struct LoadModel {
    pub hosts: Vec<HostLoad>,
    pub vms: Vec<VmLoad>,
}

/// A move, or the two moves of a swap in the order of their execution.
struct SearchStep {
    source: usize,
    first: Relocation,
    second: Option<Relocation>,
    value: f64,
}

impl LoadModel {
    /// Moves a VM's load and reservation. The VM cannot move again.
    pub(super) fn relocate(&mut self, Relocation { vm, to }: Relocation) {
        let load = &self.vms[vm];
        self.hosts[load.host].remove(vm, load);
        self.hosts[to].add(load);
        self.vms[vm].host = to;
    }

    /// Repeatedly takes the best step that `accept` allows, for up to `moves_max` migrations.
    /// `accept` gets the model before the step, and the host that the step relieves.
    pub(super) fn improve(
        &mut self,
        objective: &Objective,
        mut moves_max: usize,
        mut accept: impl FnMut(&Self, usize, &[Relocation]) -> bool,
    ) {
        let mut is_stuck = vec![false; self.hosts.len()];
        let mut attempts = 0;
        for _ in 0..ROUNDS_MAX {
            let sources = self.sources(objective, &is_stuck);
            if sources.is_empty() || moves_max == 0 || attempts >= ATTEMPTS_MAX {
                return;
            }
            let mut steps = self.steps(objective, &sources);
            steps.sort_by(|a, b| b.value.total_cmp(&a.value));
            let accepted = steps.iter().take(ATTEMPTS_MAX - attempts).find_map(|step| {
                let moves: Vec<_> = [step.first].into_iter().chain(step.second).collect();
                attempts += 1;
                (moves.len() <= moves_max && accept(self, step.source, &moves)).then_some(moves)
            });
            for &source in sources.iter().filter(|_| accepted.is_none()) {
                is_stuck[source] = true;
            }
            for relocation in accepted.into_iter().flatten() {
                self.relocate(relocation);
                moves_max -= 1;
            }
        }
    }

    /// The hosts that most need relief.
    fn sources(&self, objective: &Objective, is_stuck: &[bool]) -> Vec<usize> {
        let mut sources: Vec<usize> = (0..self.hosts.len())
            .filter(|&at| !is_stuck[at] && objective.is_triggered(&self.hosts[at]))
            .collect();
        let penalty = |at: &usize| objective.penalty(&self.hosts[*at], [0.0; 3]);
        sources.sort_by(|a, b| penalty(b).total_cmp(&penalty(a)));
        sources.truncate(SOURCES_MAX);
        sources
    }

    /// The hosts that accept VMs, least loaded first.
    pub(super) fn destinations(&self) -> Vec<usize> {
        let mut hosts: Vec<usize> =
            (0..self.hosts.len()).filter(|&at| self.hosts[at].accepts_vms).collect();
        let load = |at: &usize| self.hosts[*at].total_utilization();
        hosts.sort_by(|a, b| load(a).total_cmp(&load(b)));
        hosts
    }

    /// Lists the worthwhile moves from `sources`, and the best swap of each VM with each host.
    fn steps(&self, objective: &Objective, sources: &[usize]) -> Vec<SearchStep> {
        let (destinations, mut steps) = (self.destinations(), Vec::new());
        for &from in sources {
            let source = &self.hosts[from];
            let is_peer = |to: &&usize| **to != from && self.hosts[**to].site == source.site;
            for &to in destinations.iter().filter(is_peer).take(DESTINATIONS_MAX) {
                let step = |vm, other| self.step(objective, Relocation { vm, to }, other);
                steps.extend(source.movable.iter().filter_map(|&vm| step(vm, None)));
                // `movable` lists the busiest VMs first.
                steps.extend(source.movable.iter().take(SWAP_VMS_MAX).filter_map(|&vm| {
                    let others = self.hosts[to].movable.iter().rev().take(SWAP_VMS_MAX);
                    let swaps = others.filter_map(|&other| step(vm, Some(other)));
                    swaps.max_by(|a, b| a.value.total_cmp(&b.value))
                }));
            }
        }
        steps
    }

    /// Rates the move `out`, in exchange for the VM `other` if there is one.
    fn step(
        &self,
        objective: &Objective,
        out: Relocation,
        other: Option<usize>,
    ) -> Option<SearchStep> {
        let vm = &self.vms[out.vm];
        let (source, destination) = (&self.hosts[vm.host], &self.hosts[out.to]);
        let back = other.map(|other| Relocation { vm: other, to: vm.host });
        let other = other.map(|other| &self.vms[other]);
        let fits = (0..vm.reserved.len()).all(|at| {
            let net = vm.reserved[at] - other.map_or(0.0, |other| other.reserved[at]);
            net <= destination.free[at] && (net >= 0.0 || -net <= source.free[at])
        });
        let (first, second) = match (back, other) {
            _ if !fits || (back.is_some() && !source.accepts_vms) => return None,
            (Some(back), Some(other)) if source.has_room_for(other) => (back, Some(out)),
            _ if destination.has_room_for(vm) => (out, back),
            _ => return None,
        };
        let change: LoadVector =
            from_fn(|at| vm.demand[at] - other.map_or(0.0, |other| other.demand[at]));
        let gain =
            objective.gain(source, change.map(|it| -it))? + objective.gain(destination, change)?;
        let count = if other.is_some() { 2.0 } else { 1.0 };
        let gib = vm.transfer_gib + other.map_or(0.0, |other| other.transfer_gib);
        let cost = (1.0 - SIZE_WEIGHT) * count + SIZE_WEIGHT * gib / source.mean_transfer_gib;
        // Gain and cost are relative to the source's average VM, so that the limit suits any size
        // of host and VM.
        let cores_per_vm = source.capacity[CPU_RECENT] / source.vms.max(VMS_ASSUMED_MIN) as f64;
        let is_worthwhile = gain >= objective.gain_min * cost * cores_per_vm;
        is_worthwhile.then_some(SearchStep { source: vm.host, first, second, value: gain / cost })
    }
}
