//! Two balancers that act on the current load.

use super::scenario::{Scenario, deviation};

/// The coefficient of variation of the hosts' CPU load above which a cluster is imbalanced.
const IMBALANCE_MAX: f64 = 0.3;
const HOLD_STEPS: u32 = 3;
/// The share of the imbalance that a move must remove.
const MARGIN: f64 = 0.1;
/// The same as the rebalancer's default.
const CPU_THRESHOLD: f64 = 0.9;
/// A VM with less than this share of a host is not worth a migration.
const CPU_MIN: f64 = 0.01;

/// Moves one VM per step while the imbalance has lasted for three steps.
#[derive(Debug, Default)]
pub(super) struct ReactiveBalancer {
    imbalanced_steps: u32,
}

impl ReactiveBalancer {
    pub(super) fn balance(&mut self, now: &mut Scenario<'_>, step: usize) {
        let loads = now.cpu_loads(step);
        let (before, mean) = (deviation(&loads), loads.iter().sum::<f64>() / loads.len() as f64);
        let is_imbalanced = before > IMBALANCE_MAX * mean;
        self.imbalanced_steps = if is_imbalanced { self.imbalanced_steps + 1 } else { 0 };
        if self.imbalanced_steps >= HOLD_STEPS
            && let Some((vm, to)) = best_move(now, step, 0.0, f64::INFINITY)
        {
            let from = std::mem::replace(&mut now.placement[vm], to);
            if deviation(&now.cpu_loads(step)) > (1.0 - MARGIN) * before {
                now.placement[vm] = from;
            }
        }
    }
}

/// Moves VMs off hosts above the threshold, at once and without a budget or cooldown.
pub(super) fn relieve(now: &mut Scenario<'_>, step: usize) {
    while let Some((vm, to)) = best_move(now, step, CPU_THRESHOLD, CPU_THRESHOLD) {
        now.placement[vm] = to;
    }
}

/// Finds the VM and destination that most reduce the variance of the CPU load. The source must be
/// above `source_min`, and the destination must stay below `destination_max`.
fn best_move(
    now: &Scenario<'_>,
    step: usize,
    source_min: f64,
    destination_max: f64,
) -> Option<(usize, usize)> {
    let (cpu, memory) = (now.cpu_loads(step), now.memory_loads());
    let (mut best, mut best_gain) = (None, 1e-9);
    for (vm, &from) in now.placement.iter().enumerate() {
        let load = now.cpu(vm, step);
        if load < CPU_MIN || cpu[from] <= source_min {
            continue;
        }
        for to in 0..now.hosts {
            let gain = load * (cpu[from] - cpu[to] - load);
            let fits = cpu[to] + load <= destination_max && memory[to] + now.memory(vm) <= 1.0;
            if fits && gain > best_gain {
                (best, best_gain) = (Some((vm, to)), gain);
            }
        }
    }
    best
}
