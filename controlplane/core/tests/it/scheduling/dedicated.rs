//! Assignment of pinned CPUs, hugepages and PCI devices.

use std::collections::BTreeSet;

use novacron_controlplane_core::command::{HostCommand, VmAction, VmCommand};
use novacron_controlplane_core::constraints::dedicated;
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_controlplane_core::scheduler;
use novacron_protocol::encoding::tagged;
use novacron_protocol::scheduling::dedicated::{
    CpuSet, DedicatedInventory, DedicatedResources, HugepageSize, NumaNode,
};
use novacron_protocol::vm::{StopMode, VmSpec, VmState};
use novacron_protocol::{ByteCount, VcpuCount};
use proptest::prelude::*;

use crate::fixture::{Fixture, host, name, new_vm, operation, vm};

/// Creates hosts with two NUMA nodes. Each node has two dedicated cores of two threads and 2 GiB of
/// hugepages. Two GPUs are on node 1.
pub(super) fn cluster(hosts: u128) -> Fixture {
    let node = |id: u16| NumaNode {
        id,
        shared_cpus: CpuSet::from_iter([id * 4, id * 4 + 8]),
        cores: [1, 2].map(|at| CpuSet::from_iter([id * 4 + at, id * 4 + at + 8])).into(),
        memory: ByteCount::gib(8),
        hugepages: [(HugepageSize::OneGib, ByteCount::gib(2))].into(),
    };
    let mut lab = Fixture::new();
    for n in 1..=hosts {
        let host = lab.add_host(n, 16, 16);
        let mut inventory = lab.state.host(host).unwrap().status.inventory.clone().unwrap();
        inventory.dedicated = DedicatedInventory::with_pool(name("gpu"), 2);
        inventory.dedicated.nodes = vec![node(0), node(1)];
        inventory.dedicated.devices.values_mut().flatten().for_each(|gpu| gpu.node = Some(1));
        lab.apply(HostCommand::SetInventory { host, inventory }).unwrap();
    }
    lab
}

pub(super) fn gpus(count: u32) -> DedicatedResources {
    let devices = (count > 0).then(|| (name("gpu"), count)).into_iter().collect();
    DedicatedResources { devices, ..DedicatedResources::default() }
}

fn pinned(gpu_count: u32) -> DedicatedResources {
    DedicatedResources { cpus: true, ..gpus(gpu_count) }
}

/// Runs VM `n` with 2 GiB of memory on host `on`.
fn run(
    lab: &mut Fixture,
    n: u128,
    on: u128,
    cpus: u32,
    request: DedicatedResources,
) -> ApplyResult {
    let mut new = new_vm(n, &format!("vm-{n}"));
    (new.spec.cpus, new.spec.memory) = (VcpuCount(cpus), ByteCount::gib(2));
    new.spec.dedicated = request;
    lab.apply(VmCommand::Create(new))?;
    lab.apply(VmCommand::Place { vm: vm(n), host: host(on) })?;
    lab.report(n, VmState::Running, "")
}

fn migrate(lab: &mut Fixture, n: u128) -> ApplyResult {
    let (vm, operation) = (vm(n), operation(u128::from(lab.index) + 2_000));
    lab.apply(VmCommand::Migrate { vm, to: None, auto_converge: true, operation, expected: None })
}

fn assigned(lab: &Fixture, n: u128, on: u128) -> String {
    lab.state.vm(vm(n)).unwrap().desired_on(host(on)).dedicated.unwrap().to_string()
}

#[track_caller]
pub(super) fn assert_refused(result: ApplyResult, reason: &str) {
    let message = result.unwrap_err().message;
    assert!(message.contains(reason), "{message}");
}

#[test]
fn pinned_vms_get_whole_cores_near_their_devices() {
    let mut lab = cluster(1);
    run(&mut lab, 1, 1, 1, pinned(1)).unwrap();
    run(&mut lab, 2, 1, 2, pinned(0)).unwrap();
    run(&mut lab, 3, 1, 3, pinned(0)).unwrap();
    assert_eq!(assigned(&lab, 1, 1), "node 1 (CPUs 5), 0000:01:00.0");
    assert_eq!(assigned(&lab, 2, 1), "node 1 (CPUs 6,14)", "the fuller node is used first");
    assert_eq!(assigned(&lab, 3, 1), "node 0 (CPUs 1-2,9)");
    assert_refused(run(&mut lab, 4, 1, 1, pinned(0)), "1 free dedicated CPU");
    let known = lab.state.host(host(1)).unwrap();
    assert_eq!(known.status.allocated.cpus, VcpuCount(0), "no shared CPU is reserved");
    let pools = dedicated::pools(&lab.state, known);
    let amounts: Vec<_> = pools.iter().map(|pool| (pool.free, pool.total)).collect();
    assert_eq!(amounts, [(0, 4), (2, 2), (0, 4), (2, 2), (1, 2)]);
}

#[test]
fn hugepages_are_counted_per_node_and_size() {
    let mut lab = cluster(1);
    let pages = |size, nodes| DedicatedResources {
        hugepages: Some(size),
        numa_nodes: Some(nodes),
        ..gpus(0)
    };
    run(&mut lab, 1, 1, 2, pages(HugepageSize::OneGib, 2)).unwrap();
    assert_refused(run(&mut lab, 2, 1, 2, pages(HugepageSize::OneGib, 1)), "1GiB hugepages");
    assert_refused(run(&mut lab, 3, 1, 2, pages(HugepageSize::TwoMib, 2)), "2MiB hugepages");
    run(&mut lab, 4, 1, 2, pages(HugepageSize::OneGib, 2)).unwrap();
}

#[test]
fn device_changes_owner_only_after_its_guest_has_stopped() {
    let mut lab = cluster(1);
    lab.add_host(2, 16, 16);
    run(&mut lab, 1, 1, 2, gpus(2)).unwrap();
    assert_refused(run(&mut lab, 2, 2, 2, gpus(1)), "no device pool gpu");
    assert_refused(migrate(&mut lab, 1), "it has PCI devices");
    let spec = lab.state.vm(vm(1)).unwrap().spec.clone();
    let with = |count| VmSpec { dedicated: gpus(count), ..spec.clone() };
    lab.act(1, VmAction::Stop(StopMode::Graceful), 1).unwrap();
    assert_refused(lab.edit(1, with(1), 2), "stop it first");
    lab.report(1, VmState::Stopped, "").unwrap();
    assert_refused(lab.edit(1, with(3), 2), "pool gpu lacks 3");
    let choice = |lab: &Fixture| scheduler::choose(&lab.state, lab.state.vm(vm(2)).unwrap());
    assert_eq!(choice(&lab), None);
    lab.edit(1, with(1), 2).unwrap();
    assert_eq!(choice(&lab), Some(host(1)));
}

#[test]
fn migrating_vm_has_cores_on_both_hosts() {
    let mut lab = cluster(2);
    run(&mut lab, 1, 1, 4, pinned(0)).unwrap();
    run(&mut lab, 2, 2, 4, pinned(0)).unwrap();
    migrate(&mut lab, 1).unwrap();
    assert_eq!(assigned(&lab, 1, 1), "node 0 (CPUs 1-2,9-10)");
    assert_eq!(assigned(&lab, 1, 2), "node 1 (CPUs 5-6,13-14)");
    assert_refused(run(&mut lab, 3, 2, 1, pinned(0)), "dedicated CPU");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn no_core_or_device_is_assigned_twice(
        steps in prop::collection::vec((0..4u8, 1..6u128, 1..3u128, 1..4u32, 0..2u32), 30),
    ) {
        let mut lab = cluster(2);
        for (op, (kind, n, on, cpus, gpu_count)) in (3_000..).zip(steps) {
            let known = lab.state.vm(vm(n)).filter(|it| it.status.host.is_some()).cloned();
            let _ = match (known, kind) {
                (None, _) => run(&mut lab, n, on, cpus, pinned(gpu_count)),
                (_, 0) => migrate(&mut lab, n),
                (_, 1) => lab
                    .act(n, VmAction::Delete { keep_disks: false, purge: false }, op)
                    .and_then(|_| lab.report(n, VmState::Absent, "")),
                (Some(known), _) => {
                    let (cpus, dedicated) = (VcpuCount(cpus), pinned(gpu_count));
                    let spec = VmSpec { cpus, dedicated, ..known.spec };
                    lab.act(n, VmAction::Stop(StopMode::Force), op)
                        .and_then(|_| lab.report(n, VmState::Stopped, ""))
                        .and_then(|_| lab.edit(n, spec, op + 1_000))
                }
            };
            for host in [host(1), host(2)] {
                let (mut cores, mut devices) = (BTreeSet::new(), BTreeSet::new());
                for vm in lab.state.vms_on(host) {
                    let (own, request) = (vm.assignment_on(host).unwrap(), &vm.spec.dedicated);
                    prop_assert_eq!(own.nodes[0].cpus.len(), vm.spec.cpus.0 as usize);
                    prop_assert_eq!(own.devices.len(), request.device_count() as usize);
                    let used: BTreeSet<_> = own.nodes[0].cpus.iter().map(|cpu| cpu % 8).collect();
                    prop_assert!(used.into_iter().all(|core| cores.insert(core)));
                    prop_assert!(own.devices.iter().all(|it| devices.insert(it.functions[0])));
                    let len = tagged::encode(own).unwrap().len();
                    prop_assert!(len < request.assignment_len_max(vm.spec.cpus));
                }
            }
        }
    }
}
