//! The usage and cost of projects.

use std::ops::Range;

use novacron_controlplane_core::command::VmAction;
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Command, State};
use novacron_protocol::scheduling::cost::Prices;
use novacron_protocol::scheduling::host_group::HostGroupSpec;
use novacron_protocol::vm::{VmSpec, VmState};
use novacron_protocol::{Labels, ObjectId, VcpuCount};

use crate::fixture::{Fixture, id, name, new_vm};

const HOUR: u64 = 3_600;

fn group(vcpu_hour: &str) -> Manifest<HostGroupSpec> {
    let prices = Some(Prices { vcpu_hour: vcpu_hour.parse().unwrap(), ..Prices::default() });
    let spec = HostGroupSpec { prices, ..HostGroupSpec::default() };
    Manifest::new(ObjectId::from_uuid(id(1)), name("priced"), spec)
}

/// Builds a cluster in which a VM with 2 vCPUs starts two hours before the end of day 0.
fn cluster(group: Manifest<HostGroupSpec>) -> Fixture {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.apply(Command::create(group)).unwrap();
    lab.create_vm(2, "pending").unwrap();
    lab.now = 22 * HOUR;
    lab.run_vm(1, "web", 1);
    lab
}

fn usage(lab: &Fixture, days: Range<u64>) -> String {
    let project = lab.state.project("default").unwrap();
    let totals = lab.state.usage_ledger().totals(project, days, lab.clock());
    format!("{} vCPU h, {} GiB h: {}", totals.vcpu_hours, totals.memory_gib_hours, totals.cost)
}

#[test]
fn usage_follows_resizes_and_prices_and_outlives_the_vm() {
    let mut lab = cluster(group("0.5"));
    lab.now += 3 * HOUR;
    lab.edit(1, VmSpec { cpus: VcpuCount(4), ..*new_vm(1, "web").spec }, 901).unwrap();
    lab.now += HOUR;
    lab.apply(Command::update(group("2"), None)).unwrap();
    lab.state = State::from_snapshot(&lab.state.to_snapshot().unwrap()).unwrap();
    lab.now += HOUR;
    lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 902).unwrap();
    lab.report(1, VmState::Absent, "").unwrap();
    lab.now += 100 * HOUR;
    assert_eq!(usage(&lab, 0..1), "4 vCPU h, 2 GiB h: 2.00");
    assert_eq!(usage(&lab, 1..9), "10 vCPU h, 3 GiB h: 11.00");
    assert_eq!(lab.state.usage_ledger().hourly_cost().micros(), 0);
}

#[test]
fn usage_accrues_without_commands_and_expires_after_400_days() {
    let mut lab = cluster(group("1"));
    lab.now = 500 * 24 * HOUR;
    assert_eq!(usage(&lab, 0..101), "0 vCPU h, 0 GiB h: 0.00");
    assert_eq!(usage(&lab, 101..103), "96 vCPU h, 48 GiB h: 96.00");
}

#[test]
fn prices_apply_from_the_moment_a_host_joins_their_group() {
    let (mut group, labels) = (group("1"), Labels::from_pairs(["tier=gold"]).unwrap());
    group.spec.selector = labels.clone();
    let mut lab = cluster(group);
    lab.now += HOUR;
    lab.apply(lab.labelling(1, labels)).unwrap();
    lab.now += HOUR;
    assert_eq!(usage(&lab, 0..1), "4 vCPU h, 2 GiB h: 2.00");
}
