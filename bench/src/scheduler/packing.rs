//! Measures how full a cluster is when the first VM is refused.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use novacron_controlplane_core::scheduler::HostIndex;
use novacron_protocol::scheduling::dedicated::DedicatedInventory;
use novacron_protocol::vm::VmSpec;
use novacron_protocol::{ByteCount, Name, VcpuCount};
use serde_json::{Value, json};

use super::baseline::{self, BaselineScorer, allocated, capacity};
use super::cluster::{Cluster, image, inventory};
use super::workload::CloudMix;
use crate::harness::progress;
use crate::harness::report::{Goal, Report};

/// The clusters for the mix, each with the vCPUs and GiB of its host types.
const FLEETS: [(&str, &[(u32, u64)]); 3] = [
    ("mix, equal hosts", &[(64, 256)]),
    ("mix, 3 host sizes", &[(32, 128), (64, 256), (128, 512)]),
    ("mix, 4 host shapes", &[(48, 192), (64, 384), (96, 384), (128, 384)]),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PackingSystem {
    Baseline,
    BestFit,
    Default,
    Pack,
}

const SYSTEMS: [(PackingSystem, &str); 4] = [
    (PackingSystem::Baseline, "baseline"),
    (PackingSystem::BestFit, "best-fit"),
    (PackingSystem::Default, "novacron"),
    (PackingSystem::Pack, "novacron-pack"),
];

/// A cluster at the first refusal.
#[derive(Debug)]
struct FillResult {
    vms: u32,
    /// Allocated percentages of CPUs, memory and GPUs.
    percent: [f64; 3],
}

impl FillResult {
    /// The allocated percentage of the scarcest resource.
    fn allocated_percent(&self) -> f64 {
        self.percent.into_iter().fold(0.0, f64::max)
    }

    fn report(&self, report: &mut Report, system: &str, case: Value, goal: Option<f64>) {
        let mut section = report.section(system, case);
        section.push("allocated_percent", self.allocated_percent(), "%", goal.map(Goal::AtLeast));
        section.add("cpu_percent", self.percent[0], "%");
        section.add("memory_percent", self.percent[1], "%");
        section.add("placed", self.vms.into(), "VMs");
    }
}

/// Reports the worst of several random sequences of VMs for each cluster and system.
pub(super) fn run_mix(report: &mut Report, quick: bool, seed: u32) -> Result<()> {
    let (hosts, runs) = if quick { (48, 1) } else { (240, 5) };
    for (name, types) in FLEETS {
        progress(name);
        let mut cluster = Cluster::new()?;
        for (number, &(cpus, gib)) in types.iter().cycle().take(hosts).enumerate() {
            cluster.add_host(inventory(number, cpus, ByteCount::gib(gib))?)?;
        }
        for ((system, label), goal) in SYSTEMS.into_iter().zip([None, None, Some(80.0), Some(93.0)])
        {
            let run = |run| {
                let mut mix = CloudMix::new(seed.wrapping_add(run));
                fill(cluster.clone(), system, std::iter::repeat_with(|| mix.next_spec()))
            };
            let mut results = (0..runs).map(run).collect::<Result<Vec<_>>>()?;
            results.sort_by(|a, b| a.allocated_percent().total_cmp(&b.allocated_percent()));
            let case = json!({ "name": name, "hosts": hosts, "runs": runs, "seed": seed });
            results[0].report(report, label, case, goal);
        }
    }
    Ok(())
}

/// Places the requests of Alibaba's cluster-trace-gpu-v2023 in order, without departures. Fractions
/// of CPUs and GPUs are rounded up, and GPU models are ignored.
pub(super) fn run_trace(report: &mut Report, quick: bool, data: &Path) -> Result<()> {
    progress("trace");
    let (pool, step): (Name, _) = ("gpu".parse()?, if quick { 10 } else { 1 });
    let mut cluster = Cluster::new()?;
    let nodes = read_sizes(&data.join("placement/nodes.csv"), "gpu")?;
    for (number, [cpu_milli, mib, gpus]) in nodes.into_iter().enumerate().step_by(step) {
        let mut inventory = inventory(number, cpu_milli / 1000, ByteCount::mib(mib.into()))?;
        if gpus > 0 {
            inventory.dedicated = DedicatedInventory::with_pool(pool.clone(), gpus);
        }
        cluster.add_host(inventory)?;
    }
    let pods = read_sizes(&data.join("placement/pods.csv"), "num_gpu")?;
    let spec = |&[cpu_milli, mib, gpus]: &[u32; 3]| {
        let cpus = VcpuCount(cpu_milli.div_ceil(1000).max(1));
        let mut spec = VmSpec::new(cpus, ByteCount::mib(mib.max(128).into()), image(0));
        spec.dedicated.devices.extend((gpus > 0).then(|| (pool.clone(), gpus)));
        spec
    };
    let mut goal = None;
    for (system, label) in SYSTEMS {
        let result = fill(cluster.clone(), system, pods.iter().step_by(step).cycle().map(spec))?;
        let case = json!({ "name": "alibaba", "hosts": cluster.state.hosts().count() });
        result.report(report, label, case, goal);
        if system == PackingSystem::BestFit {
            // The report rounds values to three decimals.
            goal = Some((result.allocated_percent() * 1000.0).round() / 1000.0);
        }
    }
    Ok(())
}

/// Reads the columns `cpu_milli`, `memory_mib` and `gpu_column` of a CSV file.
fn read_sizes(path: &Path, gpu_column: &str) -> Result<Vec<[u32; 3]>> {
    let file = path.display();
    let text = std::fs::read_to_string(path).with_context(|| format!("read {file}"))?;
    let mut lines = text.lines();
    let header = lines.next().unwrap_or_default();
    let mut sizes = Vec::new();
    for (line, number) in lines.zip(2..) {
        let field = |column: &str| {
            let found = header.split(',').zip(line.split(',')).find(|(name, _)| *name == column);
            let value = found.and_then(|(_, value)| value.parse::<u32>().ok());
            value.with_context(|| format!("{file}:{number}: no integer in the column {column}"))
        };
        sizes.push([field("cpu_milli")?, field("memory_mib")?, field(gpu_column)?]);
    }
    ensure!(!sizes.is_empty(), "{file} has no rows");
    Ok(sizes)
}

fn fill(
    mut cluster: Cluster,
    system: PackingSystem,
    specs: impl Iterator<Item = VmSpec>,
) -> Result<FillResult> {
    let (mut index, mut scorer, mut vms) = (HostIndex::default(), BaselineScorer::default(), 0);
    let largest =
        [0, 1, 2].map(|at| cluster.state.hosts().map(|it| capacity(it)[at]).fold(0.0, f64::max));
    for mut spec in specs {
        if system == PackingSystem::Pack {
            spec.placement.policy = Some("pack".parse()?);
        }
        // Every three VMs have similar names, which the default policy tries to separate.
        let id = cluster.create(&format!("app{}-{}", vms / 3, vms % 3), spec)?;
        let (state, vm) = (&cluster.state, cluster.vm(id)?);
        let host = match system {
            PackingSystem::Baseline => scorer.choose(state, vm),
            PackingSystem::BestFit => baseline::best_fit(state, vm, largest),
            PackingSystem::Default | PackingSystem::Pack => {
                index.sync(state);
                index.choose(vm, &BTreeSet::new())
            }
        };
        let Some(host) = host else { break };
        cluster.place(id, host)?;
        vms += 1;
    }
    let percent = [0, 1, 2].map(|at| {
        let used: f64 = cluster.state.hosts().map(|host| allocated(host)[at]).sum();
        let all: f64 = cluster.state.hosts().map(|host| capacity(host)[at]).sum();
        100.0 * used / all.max(1.0)
    });
    Ok(FillResult { vms, percent })
}
