//! Compares the rebalancer with other balancers on a trace of VM usage.

use std::path::Path;

use anyhow::{Result, ensure};
use novacron_protocol::scheduling::rebalance::{PLAN_MOVES_MAX, RebalanceGoal, RebalancerSettings};
use serde_json::json;

use self::reactive::ReactiveBalancer;
use self::replay::ReplayedCluster;
use self::scenario::{Scenario, TraceVm};
use crate::harness::progress;
use crate::harness::report::Report;

mod hbal;
mod reactive;
mod replay;
mod scenario;

const STEP_MINUTES: f64 = 5.0;
const DAY_STEPS: usize = 288;
/// Cores per host, and the cluster's cores relative to the highest total demand of the trace.
const SHAPES: [(u32, f64); 6] =
    [(32, 1.1), (32, 1.25), (24, 1.1), (24, 1.25), (48, 1.1), (64, 1.1)];
/// The number of initial placements per shape.
const PLACEMENTS: u32 = 3;
const SYSTEMS: [&str; 4] = ["none", "reactive", "threshold", "novacron"];

/// The results of one balancer, summed over replays.
#[derive(Debug, Clone, Copy, Default)]
struct ReplayTotals {
    overload_minutes: f64,
    migrated_gib: f64,
    moves: f64,
}

/// Learns from the first half of the trace, and lets each balancer run the second half.
pub(super) fn run_replay(report: &mut Report, quick: bool, seed: u32, data: &Path) -> Result<()> {
    let vms = TraceVm::load(data)?;
    let (shapes, placements) = if quick { (&SHAPES[..1], 1) } else { (&SHAPES[..], PLACEMENTS) };
    let mut all = [ReplayTotals::default(); 4];
    for &(cores, headroom) in shapes {
        progress(&format!("replaying the trace on hosts with {cores} cores"));
        let mut totals = [ReplayTotals::default(); 4];
        let mut hosts = 0;
        for placement in 0..placements {
            let scenario = Scenario::new(&vms, cores, headroom, seed.wrapping_add(placement))?;
            hosts = scenario.hosts;
            for (system, result) in replay_all(&scenario)?.into_iter().enumerate() {
                for sum in [&mut totals[system], &mut all[system]] {
                    sum.overload_minutes += result.overload_minutes;
                    sum.migrated_gib += result.migrated_gib;
                    sum.moves += result.moves;
                }
            }
        }
        add_totals(report, &format!("replay-{hosts}x{cores}"), &totals);
    }
    add_totals(report, "replay", &all);

    // Every VM is constantly at its mean load, or at a hundredth of it.
    for (name, divisor) in [("steady", 1), ("idle", 100)] {
        let constant: Vec<_> = vms.iter().map(|vm| vm.constant(divisor, 4 * DAY_STEPS)).collect();
        let scenario = Scenario { vms: &constant, ..Scenario::new(&vms, 32, 1.1, seed)? };
        add_totals(report, name, &replay_all(&scenario)?);
    }
    Ok(())
}

fn add_totals(report: &mut Report, name: &str, totals: &[ReplayTotals; 4]) {
    for (system, totals) in SYSTEMS.into_iter().zip(totals) {
        let mut section = report.section(system, json!({ "name": name }));
        section.add("overload_minutes", totals.overload_minutes, "min");
        section.add("migrated_gib", totals.migrated_gib, "GiB");
        section.add("moves", totals.moves, "moves");
    }
}

/// Returns the results of [`SYSTEMS`].
fn replay_all(scenario: &Scenario<'_>) -> Result<[ReplayTotals; 4]> {
    let mut cluster = ReplayedCluster::new(scenario, RebalancerSettings::default())?;
    for step in 0..scenario.steps() / 2 {
        cluster.observe(scenario, step)?;
    }
    let mut balancer = ReactiveBalancer::default();
    Ok([
        replay(scenario, |_, _| Ok(()))?,
        replay(scenario, |now, step| {
            balancer.balance(now, step);
            Ok(())
        })?,
        replay(scenario, |now, step| {
            reactive::relieve(now, step);
            Ok(())
        })?,
        replay(scenario, |now, step| {
            cluster.observe(now, step)?;
            cluster.rebalance(now)
        })?,
    ])
}

/// Calls `balance` after each step. Its migrations take effect before the next step.
fn replay<'a>(
    start: &Scenario<'a>,
    mut balance: impl FnMut(&mut Scenario<'a>, usize) -> Result<()>,
) -> Result<ReplayTotals> {
    let (mut now, mut totals) = (start.clone(), ReplayTotals::default());
    for step in start.steps() / 2..start.steps() {
        let overloaded = now.cpu_loads(step).into_iter().filter(|load| *load > 1.0).count();
        totals.overload_minutes += overloaded as f64 * STEP_MINUTES;
        let before = now.clone();
        balance(&mut now, step)?;
        ensure!(now.memory_loads().iter().all(|load| *load < 1.000_001), "a host is overfilled");
        for vm in now.moved_since(&before) {
            totals.migrated_gib += f64::from(vm.memory_mib) / 1_024.0;
            totals.moves += 1.0;
        }
    }
    Ok(totals)
}

/// Balances the busiest step of each day in the second half of the trace, first with `hbal` and
/// then with at most as many moves. Reports the means.
pub(super) fn run_snapshots(
    report: &mut Report,
    quick: bool,
    seed: u32,
    data: &Path,
) -> Result<()> {
    let Some(program) = hbal::find() else {
        progress("skipping the snapshots, which need hbal from the package ganeti-htools");
        return Ok(());
    };
    let vms = TraceVm::load(data)?;
    for (name, cores) in [("snapshots-32", 32), ("snapshots-16", 16)] {
        let start = Scenario::new(&vms, cores, 1.25, seed)?;
        let steps: Vec<usize> = (start.steps() / 2..start.steps()).collect();
        let days = steps.chunks(if quick { steps.len() } else { DAY_STEPS });
        let (count, mut means) = (days.len() as f64, [[0.0; 4]; 3]);
        for day in days {
            let step = day.iter().copied().max_by_key(|it| TraceVm::total(&vms, *it)).unwrap_or(0);
            let theirs = hbal::balance(&program, &start, step, PLAN_MOVES_MAX)?.0;
            let ours = balance(&start, step, theirs.moved_since(&start).count())?;
            for (means, result) in means.iter_mut().zip([&start, &theirs, &ours]) {
                means[0] += 100.0 * scenario::deviation(&result.cpu_loads(step)) / count;
                means[1] += 100.0 * scenario::deviation(&result.memory_loads()) / count;
                means[2] += hbal::balance(&program, result, step, 0)?.1 / count;
                means[3] += result.moved_since(&start).count() as f64 / count;
            }
        }
        for (system, means) in ["none", "hbal", "novacron"].into_iter().zip(means) {
            let mut section = report.section(system, json!({ "name": name }));
            section.add("cpu_deviation", means[0], "%");
            section.add("memory_deviation", means[1], "%");
            section.add("hbal_score", means[2], "score");
            section.add("moves", means[3], "moves");
        }
    }
    Ok(())
}

/// Runs one plan of the goal `balance` on the loads of `step`.
fn balance<'a>(start: &Scenario<'a>, step: usize, moves_max: usize) -> Result<Scenario<'a>> {
    let mut result = start.clone();
    if moves_max > 0 {
        let (goal, moves_per_hour) = (RebalanceGoal::Balance, moves_max as u32);
        let settings = RebalancerSettings { goal, moves_per_hour, ..Default::default() };
        let mut cluster = ReplayedCluster::new(start, settings)?;
        // A forecast needs three samples.
        (0..3).try_for_each(|_| cluster.observe(start, step))?;
        cluster.rebalance(&mut result)?;
    }
    Ok(result)
}
