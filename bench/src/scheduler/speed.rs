//! Measures placements per CPU second while a large cluster fills up.
//!
//! VMs are placed in rounds, as on the leader. The time covers updating the index, choosing each
//! host and reserving its capacity, but not applying the commands.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use novacron_controlplane_core::resources::vm::Vm;
use novacron_controlplane_core::scheduler::{self, HostIndex};
use novacron_protocol::scheduling::rules::{AffinityRule, FailureDomain, SpreadRule};
use novacron_protocol::vm::VmSpec;
use novacron_protocol::{ByteCount, HostId, Labels, VmId};
use rustix::time::{ClockId, clock_gettime};
use serde_json::json;

use super::baseline::BaselineScorer;
use super::cluster::{Cluster, inventory};
use super::workload::CloudMix;
use crate::harness::progress;
use crate::harness::report::{Goal, Report};

const VMS_PER_HOST: usize = 10;
const VMS_PER_APP: usize = 5;
const VMS_PER_ROUND: usize = 250;
/// The baseline also plans one in this many rounds. Its choices are discarded.
const BASELINE_EVERY: usize = 20;
/// One in this many choices is compared with the evaluation of every host.
const CHECK_EVERY: usize = 49;

/// Accumulates the CPU time of placements.
#[derive(Debug, Default)]
struct PlacementTimer {
    seconds: f64,
    placements: usize,
}

impl PlacementTimer {
    fn round(
        &mut self,
        cluster: &Cluster,
        index: &mut HostIndex,
        vms: &[VmId],
        mut choose: impl FnMut(&mut HostIndex, &Vm) -> Option<HostId>,
    ) -> Result<Vec<HostId>> {
        let began = cpu_seconds();
        index.sync(&cluster.state);
        let mut hosts = Vec::new();
        for &id in vms {
            let vm = cluster.vm(id)?;
            let host = choose(index, vm).with_context(|| format!("no host takes {vm}"))?;
            index.assume_placed(id, host);
            hosts.push(host);
        }
        self.seconds += cpu_seconds() - began;
        self.placements += vms.len();
        Ok(hosts)
    }

    fn per_second(&self) -> f64 {
        self.placements as f64 / self.seconds
    }
}

fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

pub(super) fn run(report: &mut Report, quick: bool, seed: u32) -> Result<()> {
    let hosts = if quick { 500 } else { 5_000 };
    progress(&format!("placing {} VMs on {hosts} hosts", hosts * VMS_PER_HOST));
    let (mut cluster, mut mix) = (cluster(hosts)?, CloudMix::new(seed));
    let (mut ours, mut theirs) = (PlacementTimer::default(), PlacementTimer::default());
    let (mut index, none, mut checked) = (HostIndex::default(), BTreeSet::new(), 0);
    for round in 0..hosts * VMS_PER_HOST / VMS_PER_ROUND {
        let mut vms = Vec::new();
        for app in 0..VMS_PER_ROUND / VMS_PER_APP {
            let name = format!("r{round}a{app}");
            let spec = app_spec(&mut mix, &name)?;
            for nth in 0..VMS_PER_APP {
                vms.push(cluster.create(&format!("{name}-{nth}"), spec.clone())?);
            }
        }
        let chosen = ours.round(&cluster, &mut index, &vms, |it, vm| it.choose(vm, &none))?;
        if round % BASELINE_EVERY == BASELINE_EVERY / 2 {
            // An index that never chooses only holds the scratch state.
            let (mut plan, mut scorer) = (HostIndex::default(), BaselineScorer::default());
            theirs.round(&cluster, &mut plan, &vms, |it, vm| scorer.choose(it.state(), vm))?;
        }
        for (nth, (id, host)) in vms.into_iter().zip(chosen).enumerate() {
            if (round * VMS_PER_ROUND + nth).is_multiple_of(CHECK_EVERY) {
                let vm = cluster.vm(id)?;
                let best = scheduler::explain(&cluster.state, vm).hosts[0].0;
                ensure!(best == host, "{vm}: the index chose {host}, but the best host is {best}");
                checked += 1;
            }
            cluster.place(id, host)?;
        }
    }
    let case = json!({ "name": "speed", "hosts": hosts, "vms": ours.placements, "seed": seed });
    report.section("baseline", case.clone()).add("placements_per_s", theirs.per_second(), "1/s");
    let goal = (!quick).then(|| Goal::AtLeast(50.0 * theirs.per_second()));
    let mut section = report.section("novacron", case);
    section.push("placements_per_s", ours.per_second(), "1/s", goal);
    section.add("equal_to_brute_force", f64::from(checked), "choices");
    Ok(())
}

/// Builds five sites with racks of 20 hosts, in three sizes. Every second host has NVMe disks.
fn cluster(hosts: usize) -> Result<Cluster> {
    let mut cluster = Cluster::new()?;
    for number in 0..hosts {
        let cpus: u32 = [64, 96, 128][number % 3];
        let mut inventory = inventory(number, cpus, ByteCount::gib(u64::from(cpus) * 4))?;
        let site = format!("site=s{}", number * 5 / hosts);
        let rack = format!("rack=r{}", number / 20);
        let disks = ["disks=nvme", "disks=sata"][number % 2];
        inventory.labels = Labels::from_pairs([site.as_str(), rack.as_str(), disks])?;
        cluster.add_host(inventory)?;
    }
    Ok(cluster)
}

/// Returns the spec of the VMs of one application, with one of five kinds of constraint.
fn app_spec(mix: &mut CloudMix, name: &str) -> Result<VmSpec> {
    let selector = Labels::from_pairs([format!("app={name}").as_str()])?;
    let mut spec = VmSpec { labels: selector.clone(), ..mix.next_spec() };
    let rule = |topology, weight| AffinityRule { selector: selector.clone(), topology, weight };
    match mix.below(5) {
        0 => spec.placement.anti_affinity.push(rule(FailureDomain::Host, None)),
        1 => spec.placement.anti_affinity.push(rule(FailureDomain::Rack, None)),
        2 => spec.placement.affinity.push(rule(FailureDomain::Site, Some(50))),
        3 => {
            let topology = FailureDomain::Rack;
            spec.placement.spread.push(SpreadRule {
                selector,
                topology,
                max_skew: 1,
                weight: None,
            });
        }
        _ => spec.host_labels = Labels::from_pairs(["disks=nvme"])?,
    }
    Ok(spec)
}
