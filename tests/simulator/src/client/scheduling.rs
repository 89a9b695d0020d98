//! A simulated client workload that enables the rebalancer, taints hosts, and keeps changing an
//! instance group.

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::RebalanceCommand;
use novacron_controlplane_core::store::Manifest;
use novacron_protocol::group::{AutoscalePolicy, GroupSpread, InstanceGroupSpec};
use novacron_protocol::scheduling::rebalance::{RebalanceMode, RebalancerSettings};
use novacron_protocol::scheduling::rules::{AffinityRule, FailureDomain, Taint, Toleration};
use novacron_protocol::vm::VmSpec;
use novacron_protocol::{ByteCount, Labels, Millis, Name, ObjectId, VcpuCount};
use uuid::Uuid;

use crate::bootstrap;
use crate::env::rng::SimRng;

#[derive(Debug)]
pub(super) struct SchedulingWorkload {
    cluster: usize,
    hosts: usize,
    requests: u32,
}

impl SchedulingWorkload {
    pub(super) fn new(cluster: usize, hosts: usize) -> Self {
        Self { cluster, hosts, requests: 0 }
    }

    /// Returns the next command, or `None` for a read.
    pub(super) fn next_command(&mut self, rng: &mut SimRng) -> Option<Command> {
        self.requests += 1;
        match (self.requests, rng.below(40)) {
            (1, _) => {
                let (mode, cooldown) = (RebalanceMode::Automatic, Millis(60_000));
                let settings = RebalancerSettings { mode, cooldown, ..Default::default() };
                Some(RebalanceCommand::Configure(settings).into())
            }
            (2, _) => Some(Command::create(group(rng))),
            (_, 0) => Some(Command::update(group(rng), None)),
            (_, 1 | 2) => {
                let node = rng.index(self.hosts);
                let taint = Taint { key: name("reserved"), value: None, soft: false };
                let taints = rng.chance(300).then_some(taint).into_iter().collect();
                Some(Command::update(bootstrap::host(self.cluster, node, taints), None))
            }
            _ => None,
        }
    }
}

/// Gives some VMs a toleration, a hard rule, or only a label that the rules of other VMs select.
pub(super) fn add_random_rules(spec: &mut VmSpec, rng: &mut SimRng) {
    let placement = &mut spec.placement;
    if rng.chance(300) {
        placement.tolerations.push(Toleration { key: name("reserved"), value: None });
    }
    let (label, rules, topology) = match rng.below(8) {
        0 => ("app=db", &mut placement.anti_affinity, FailureDomain::Host),
        1 => ("app=dns", &mut placement.anti_affinity, FailureDomain::Rack),
        2 => ("app=cache", &mut placement.affinity, FailureDomain::Host),
        3 => ("app=batch", &mut placement.affinity, FailureDomain::Rack),
        _ => return,
    };
    spec.labels = Labels::from_pairs([label]).expect("the label is valid");
    if rng.chance(800) {
        rules.push(AffinityRule { selector: spec.labels.clone(), topology, weight: None });
    }
}

fn group(rng: &mut SimRng) -> Manifest<InstanceGroupSpec> {
    let memory = ByteCount::mib(256 << rng.below(2));
    let mut template = VmSpec::new(VcpuCount(1), memory, bootstrap::image_id());
    template.stop_timeout = "10s".parse().expect("a valid duration");
    let mut spec = InstanceGroupSpec::new(template, 1 + rng.below(4) as u32);
    spec.spread = Some(GroupSpread { topology: FailureDomain::Host, hard: rng.chance(300) });
    (spec.health.ready_after_s, spec.health.unhealthy_after_s) = (2, 15);
    spec.update.max_surge = rng.below(3) as u32;
    spec.update.max_unavailable = u32::from(spec.update.max_surge == 0);
    spec.autoscale = rng.chance(700).then_some(AutoscalePolicy {
        warmup_s: 2,
        scale_out_after_s: 5,
        scale_in_after_s: 15,
        ..AutoscalePolicy::new(1, 5, 50)
    });
    Manifest::new(ObjectId::from_uuid(Uuid::from_u128(1)), name("web"), spec)
}

fn name(text: &str) -> Name {
    text.parse().expect("the name is valid")
}
