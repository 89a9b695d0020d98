//! Evens out the hosts of a site by a beam search over sequences of moves.
//!
//! The *imbalance* is the standard deviation of the hosts' CPU utilization plus that of their
//! reserved memory. No move raises the penalty for contention, so balancing never undoes a relief.

use std::array::from_fn;
use std::collections::BTreeMap;

use super::search::{CPU_RECENT, HostLoad, LoadModel, Objective, Relocation};

/// Number of sequences that are extended in each round.
const BEAM_WIDTH: usize = 24;
/// In a larger site, one plan considers only this many of the fullest and of the emptiest hosts.
const EXTREME_HOSTS: usize = 16;
/// Number of the busiest VMs of a host that are considered.
const HOST_VMS_MAX: usize = 64;
/// A site is left alone if its imbalance, or the CPU utilization of every host, is below this.
const IMBALANCE_MIN: f64 = 0.05;
const UTILIZATION_MIN: f64 = 0.2;
/// The least decrease of the imbalance per move, multiplied by the number of hosts.
const GAIN_MIN: f64 = 0.01;

/// Sums from which the imbalance follows, for CPU and memory.
#[derive(Debug, Clone, Copy, Default)]
struct UtilizationSums {
    values: [f64; 2],
    squares: [f64; 2],
}

impl UtilizationSums {
    fn replace(self, old: [f64; 2], new: [f64; 2]) -> Self {
        Self {
            values: from_fn(|at| self.values[at] + new[at] - old[at]),
            squares: from_fn(|at| self.squares[at] + new[at] * new[at] - old[at] * old[at]),
        }
    }

    fn imbalance(self, hosts: f64) -> f64 {
        let variance = |at: usize| self.squares[at] / hosts - (self.values[at] / hosts).powi(2);
        variance(0).max(0.0).sqrt() + variance(1).max(0.0).sqrt()
    }
}

/// The CPU utilization and reserved memory of `host` with `cores` and `gib` added.
fn utilization(host: &HostLoad, cores: f64, gib: f64) -> [f64; 2] {
    let cpu = (host.load[CPU_RECENT] + cores) / host.capacity[CPU_RECENT];
    [cpu, 1.0 - (host.free[1] - gib) / host.reservable_gib]
}

/// Some moves, and the hosts after them.
#[derive(Debug, Clone)]
struct MoveSequence {
    moves: Vec<Relocation>,
    hosts: BTreeMap<usize, HostLoad>,
}

impl MoveSequence {
    fn sums(&self) -> UtilizationSums {
        let all = self.hosts.values().map(|host| utilization(host, 0.0, 0.0));
        all.fold(UtilizationSums::default(), |sums, it| sums.replace([0.0; 2], it))
    }

    /// Lists the worthwhile next moves, each with the imbalance that it leaves.
    fn next_moves(&self, model: &LoadModel, contention: &Objective) -> Vec<(f64, Relocation)> {
        let (sums, count, mut moves) = (self.sums(), self.hosts.len() as f64, Vec::new());
        let limit = sums.imbalance(count) - GAIN_MIN / count;
        for (from, source) in &self.hosts {
            for &vm in source.movable.iter().take(HOST_VMS_MAX) {
                let load = &model.vms[vm];
                let (cores, gib) = (load.demand[CPU_RECENT], load.reserved[1]);
                let shift = |sums: UtilizationSums, host: &HostLoad, sign: f64| {
                    let after = utilization(host, sign * cores, sign * gib);
                    sums.replace(utilization(host, 0.0, 0.0), after)
                };
                let without = shift(sums, source, -1.0);
                let relief = contention.gain(source, load.demand.map(|it| -it)).unwrap_or(0.0);
                for (&to, host) in self.hosts.iter().filter(|(to, _)| *to != from) {
                    let imbalance = shift(without, host, 1.0).imbalance(count);
                    if imbalance < limit
                        && host.has_room_for(load)
                        && contention.gain(host, load.demand).is_some_and(|it| it + relief >= 0.0)
                    {
                        moves.push((imbalance, Relocation { vm, to }));
                    }
                }
            }
        }
        moves
    }

    fn with(&self, model: &LoadModel, relocation: Relocation) -> Self {
        let (mut next, load) = (self.clone(), &model.vms[relocation.vm]);
        next.hosts.entry(load.host).and_modify(|host| host.remove(relocation.vm, load));
        next.hosts.entry(relocation.to).and_modify(|host| host.add(load));
        next.moves.push(relocation);
        next
    }
}

/// Groups the hosts whose whole load is known by site.
pub(super) fn sites(model: &LoadModel) -> Vec<Vec<usize>> {
    let mut sites = BTreeMap::<usize, Vec<usize>>::new();
    for (at, host) in model.hosts.iter().enumerate().filter(|(_, host)| host.accepts_vms) {
        sites.entry(host.site).or_default().push(at);
    }
    sites.into_values().collect()
}

/// Returns up to `moves_max` moves among the hosts of `site`. Each is allowed by itself.
pub(super) fn balance(
    model: &LoadModel,
    mut site: Vec<usize>,
    contention: &Objective,
    moves_max: usize,
    is_allowed: impl Fn(Relocation) -> bool,
) -> Vec<Relocation> {
    let used = |at: &usize| utilization(&model.hosts[*at], 0.0, 0.0);
    let is_idle = site.iter().all(|at| used(at)[0] < UTILIZATION_MIN);
    if site.len() > 2 * EXTREME_HOSTS {
        let total = |at: &usize| used(at).iter().sum::<f64>();
        site.sort_by(|a, b| total(a).total_cmp(&total(b)));
        site.drain(EXTREME_HOSTS..site.len() - EXTREME_HOSTS);
    }
    let hosts = site.iter().map(|&at| (at, model.hosts[at].clone())).collect();
    let start = MoveSequence { moves: Vec::new(), hosts };
    let (mut lowest, mut best) = (start.sums().imbalance(site.len() as f64), Vec::new());
    if is_idle || lowest < IMBALANCE_MIN {
        return best;
    }
    let (mut beam, mut allowed) = (vec![start], BTreeMap::new());
    for _ in 0..moves_max {
        let mut candidates = Vec::new();
        for sequence in &beam {
            let moves = sequence.next_moves(model, contention).into_iter();
            candidates.extend(moves.map(|(imbalance, next)| (imbalance, next, sequence)));
        }
        candidates.sort_by(|a, b| a.0.total_cmp(&b.0));
        let (mut next_beam, mut last) = (Vec::new(), f64::MIN);
        for (imbalance, next, sequence) in candidates {
            // The same moves in another order give the same imbalance.
            if next_beam.len() < BEAM_WIDTH
                && imbalance > last + 1e-7
                && *allowed.entry((next.vm, next.to)).or_insert_with(|| is_allowed(next))
            {
                let longer = sequence.with(model, next);
                if imbalance < lowest - GAIN_MIN / site.len() as f64 {
                    (lowest, best) = (imbalance, longer.moves.clone());
                }
                last = imbalance;
                next_beam.push(longer);
            }
        }
        beam = next_beam;
    }
    best
}
