//! Property tests that apply random command sequences to the cluster state and check its invariants
//! after each command.

mod operations;

use std::collections::BTreeMap;

use novacron_controlplane_core::command::{HostCommand, OperationCommand, VmAction, VmCommand};
use novacron_controlplane_core::resources::vm::ObservedState;
use novacron_controlplane_core::state::selection::VmFilter;
use novacron_controlplane_core::{State, scheduler};
use novacron_protocol::encoding::codec;
use novacron_protocol::host::Connectivity;
use novacron_protocol::storage::replica::{ObservedReplica, ReplicaStatus, Replication};
use novacron_protocol::vm::{DataDisk, DiskOrigin, StopMode, TargetState, VmSpec, VmState};
use novacron_protocol::wire::desired::{DesiredSet, ObservedVm};
use novacron_protocol::wire::signed::SignedDesiredSet;
use novacron_protocol::{ByteCount, Generation, Labels, Millis, Timestamp, VcpuCount};
use proptest::prelude::*;

use crate::fixture::{self, Fixture, host, operation, vm};

const HOSTS: u128 = 3;
const VMS: u128 = 8;

#[derive(Debug, Clone)]
enum TestStep {
    Create(u128),
    Act(u128, u8),
    Edit(u128, u32, u64),
    Place(u128, u128),
    Report(u128, usize),
    /// Simulates the host reporting that the guest still runs with the VM's original spec, without
    /// any later edits.
    Lag(u128),
    Connectivity(u128, bool),
    Cordon(u128, bool),
    Cancel(u128),
    Expire(u64),
    PlaceReplica(u128, u128),
    /// Reports whether a host has a complete replica of a VM.
    ReportReplica(u128, u128, bool),
    FailOver(u128, u128),
}

fn test_step() -> impl Strategy<Value = TestStep> {
    let (vms, hosts) = (1..=VMS, 1..=HOSTS);
    prop_oneof![
        vms.clone().prop_map(TestStep::Create),
        (vms.clone(), 0..5_u8).prop_map(|(vm, action)| TestStep::Act(vm, action)),
        (vms.clone(), 1..5_u32, 1..4_u64)
            .prop_map(|(vm, cpus, memory)| TestStep::Edit(vm, cpus, memory)),
        (vms.clone(), hosts.clone()).prop_map(|(vm, host)| TestStep::Place(vm, host)),
        (vms.clone(), 0..VmState::ALL.len()).prop_map(|(vm, state)| TestStep::Report(vm, state)),
        vms.clone().prop_map(TestStep::Lag),
        (hosts.clone(), any::<bool>()).prop_map(|(host, up)| TestStep::Connectivity(host, up)),
        (hosts.clone(), any::<bool>()).prop_map(|(host, on)| TestStep::Cordon(host, on)),
        (0..60_u128).prop_map(TestStep::Cancel),
        (vms.clone(), hosts.clone()).prop_map(|(vm, host)| TestStep::PlaceReplica(vm, host)),
        (vms.clone(), hosts.clone(), any::<bool>())
            .prop_map(|(vm, host, complete)| TestStep::ReportReplica(vm, host, complete)),
        (vms.clone(), hosts.clone()).prop_map(|(vm, host)| TestStep::FailOver(vm, host)),
        (0..1_000_u64).prop_map(TestStep::Expire),
    ]
}

/// Varies the specs of the test VMs. If the VM number `n` is odd, gives the VM a data disk of
/// `size` * 100 GiB. If that disk is smaller than 400 GiB, also enables disk replication.
fn add_disk(n: u128, size: u64, spec: &mut VmSpec) {
    if n.is_multiple_of(2) {
        return;
    }
    spec.disks = vec![DataDisk {
        pool: (n % 4 == 3).then(|| "fast".parse().unwrap()),
        ..DataDisk::new("data".parse().unwrap(), ByteCount::gib(100 * size))
    }];
    spec.replicate = (size < 4).then_some(Replication::Every(Millis(60_000)));
}

fn play(lab: &mut Fixture, step: usize, test_step: &TestStep) {
    let op = 1_000 + step as u128;
    let _ = match *test_step {
        TestStep::Create(n) => {
            let mut new = fixture::new_vm(n, &format!("vm-{n}"));
            new.operation = operation(op);
            let app = format!("app=a{}", n % 3);
            new.spec.labels = Labels::from_pairs([app.as_str(), "tier=web"]).unwrap();
            add_disk(n, 1, &mut new.spec);
            lab.apply(VmCommand::Create(new))
        }
        TestStep::Act(n, action) => {
            let action = match action {
                0 => VmAction::Start,
                1 => VmAction::Stop(StopMode::Graceful),
                2 => VmAction::Stop(StopMode::Force),
                3 => VmAction::Restart(StopMode::Graceful),
                _ => VmAction::Delete { keep_disks: false, purge: false },
            };
            lab.act(n, action, op)
        }
        TestStep::Edit(n, cpus, memory) => {
            let mut spec = *fixture::new_vm(n, "any").spec;
            (spec.cpus, spec.memory) = (VcpuCount(cpus), ByteCount::gib(memory));
            add_disk(n, cpus.into(), &mut spec);
            lab.edit(n, spec, op)
        }
        TestStep::Place(n, on) => lab.apply(VmCommand::Place { vm: vm(n), host: host(on) }),
        TestStep::Report(n, state) => {
            match lab.state.vm(vm(n)).is_some_and(|vm| vm.status.host.is_some()) {
                true => lab.report(n, VmState::ALL[state], "because"),
                false => return,
            }
        }
        TestStep::Lag(n) => {
            let known =
                lab.state.vm(vm(n)).and_then(|vm| Some((vm.status.host?, vm.status.revision)));
            let Some((host, generation)) = known else { return };
            let seen = ObservedVm::new(vm(n), generation, VmState::Running);
            let vms = vec![ObservedVm { defined: Generation(0), ..seen }];
            lab.apply(HostCommand::Observe { host, generation, vms })
        }
        TestStep::Connectivity(n, up) => {
            let to = if up { Connectivity::Connected } else { Connectivity::Disconnected };
            lab.apply(HostCommand::SetConnectivity { hosts: vec![(host(n), to)] })
        }
        TestStep::Cordon(n, true) => {
            lab.apply(HostCommand::Cordon { host: host(n), reason: "work".into() })
        }
        TestStep::Cordon(n, false) => lab.apply(HostCommand::Uncordon { host: host(n) }),
        TestStep::PlaceReplica(n, on) => {
            lab.apply(VmCommand::PlaceReplica { vm: vm(n), host: host(on) })
        }
        TestStep::ReportReplica(n, on, complete) => {
            let report = ReplicaStatus::Receiver(complete.then_some(Timestamp(step as u64)));
            let replicas = vec![ObservedReplica { vm: vm(n), status: report }];
            lab.apply(HostCommand::ObserveReplicas { host: host(on), replicas })
        }
        TestStep::FailOver(n, to) => {
            let Some(from) = lab.state.vm(vm(n)).and_then(|vm| vm.status.host) else { return };
            let generation = lab.state.host(from).unwrap().status.generation;
            let before = lab.state.vm(vm(n)).unwrap().clone();
            let steps = vec![(vm(n), Some(host(to)))];
            let moved = lab.apply(HostCommand::FailOver { host: from, generation, moves: steps });
            let after = lab.state.vm(vm(n));
            if let Some(after) = after.filter(|after| after.status.host != before.status.host) {
                let complete = before.status.replicas.complete().map(|replica| replica.host);
                assert!(
                    before.spec.replicate.is_none() || complete == after.status.host,
                    "it lost its disks"
                );
                assert_eq!(after.status.origin == DiskOrigin::Replica, complete.is_some());
            }
            moved
        }
        TestStep::Cancel(back) => {
            let operation = operation(op.saturating_sub(back));
            lab.apply(OperationCommand::Cancel { operation })
        }
        TestStep::Expire(later) => {
            lab.now += later;
            let operations =
                lab.state.open_operations().map(|operation| operation.meta.id).collect();
            lab.apply(OperationCommand::Expire { operations })
        }
    };
}

fn check(state: &State, previous_sets: &mut BTreeMap<u128, DesiredSet>) {
    for n in 1..=HOSTS {
        let host = state.host(host(n)).unwrap();
        let used = state.usage_of(host.meta.id);
        assert_eq!(host.status.allocated, used, "allocation equals the usage of the host's VMs");
        let capacity = host.capacity();
        assert!(used.cpus <= capacity.cpus && used.memory <= capacity.memory);
        assert!(used.disk <= capacity.disk);
        let set = state.desired_set(host.meta.id).unwrap();
        let before = previous_sets.insert(n, set.clone()).unwrap_or_default();
        assert!(host.status.generation >= before.generation, "a generation went back");
        assert!(
            host.status.generation > before.generation || set == before,
            "two sets of one generation"
        );
        assert!(set.vms.iter().all(|vm| vm.revision <= set.generation));
        assert!(set.vms.is_sorted_by_key(|vm| vm.id));
        assert!(set.replicas.is_sorted_by(|a, b| a.vm < b.vm));
        // Pools, backups and repositories have budgets of their own.
        let set =
            DesiredSet { pools: Vec::new(), backups: Vec::new(), repositories: Vec::new(), ..set };
        let set = codec::encode(&SignedDesiredSet::unsigned(&set)).unwrap().len() as u64;
        // Check that the encoded desired state fits in its size estimate, `desired_set_bytes`. The
        // estimate omits VMs that failed over from this host and still need cleanup, so skip hosts
        // that have such VMs.
        assert!(
            !host.status.leftovers.is_empty() || set <= used.desired_set_bytes.0 + 64,
            "{set} bytes were counted as {}",
            used.desired_set_bytes
        );
    }
    for vm in state.vms() {
        let waits = state.unplaced().any(|other| other.meta.id == vm.meta.id);
        assert_eq!(waits, vm.status.host.is_none(), "{} waits or is placed", vm.meta.name);
        assert!(
            vm.status.host.is_some() || vm.status.target != TargetState::Absent,
            "a deleted VM is never unplaced"
        );
        assert_eq!(state.vm_by_name(&vm.meta.name).map(|vm| vm.meta.id), Some(vm.meta.id));
    }
}

/// Checks that the indexed lookup `vms_like` returns each VM for every list filter that the VM
/// matches.
fn check_lists(state: &State) {
    for vm in state.vms() {
        let labels = vm.spec.labels.iter().map(|(key, value)| VmFilter::Label(key, value));
        let mut filters: Vec<VmFilter<'_>> = labels.collect();
        filters.extend([VmFilter::NamePrefix("vm-"), VmFilter::NamePrefix(vm.meta.name.as_str())]);
        filters.extend([
            VmFilter::State(vm.indexed_state()),
            vm.status.host.map_or(VmFilter::Unplaced, VmFilter::Host),
        ]);
        if matches!(state.observed(vm), ObservedState::Unknown { .. }) {
            filters.push(VmFilter::Unreachable);
        }
        let has = |filters: &[VmFilter<'_>]| {
            state.vms_like(filters, None).any(|found| found.meta.id == vm.meta.id)
        };
        for one in &filters {
            assert!(has(&[*one]), "{one:?} does not find {}", vm.meta.name);
            assert!(
                state.vms_like(&[*one], Some(vm.meta.id)).all(|found| found.meta.id > vm.meta.id)
            );
        }
        assert!(has(&filters), "{filters:?}");
        let by_name = state.vms_like(&[VmFilter::NamePrefix(vm.meta.name.as_str())], None);
        assert_eq!(by_name.count(), 1, "the name index yields no other candidates");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]


    #[test]
    fn choose_agrees_with_explain_and_with_brute_force(
        sizes in prop::collection::vec((1..12_u32, 1..8_u64), 3),
        placed in prop::collection::vec(1..=3_u128, 0..6),
    ) {
        let mut lab = Fixture::new();
        for (n, (cpus, memory)) in sizes.iter().enumerate() {
            lab.add_host(n as u128 + 1, *cpus, *memory);
        }
        for (n, on) in placed.iter().enumerate() {
            let n = n as u128 + 10;
            lab.create_vm(n, &format!("vm-{n}")).unwrap();
            let _ = lab.apply(VmCommand::Place { vm: vm(n), host: host(*on) });
        }
        lab.create_vm(1, "new-1").unwrap();
        let new = lab.state.vm(vm(1)).unwrap().clone();
        let chosen = scheduler::choose(&lab.state, &new);
        let fits = |n: u128| {
            let host = lab.state.host(host(n)).unwrap();
            host.status.allocated.cpus.0 + 2 <= host.capacity().cpus.0
                && host.status.allocated.memory.0 + (1 << 30) <= host.capacity().memory.0
        };
        prop_assert_eq!(chosen.is_some(), (1..=3).any(fits));
        let explained = scheduler::explain(&lab.state, &new);
        let best = match explained.hosts.first() {
            Some((id, scheduler::HostEvaluation::Feasible(_))) => Some(*id),
            _ => None,
        };
        prop_assert_eq!(chosen, best);
        if let Some(id) = chosen {
            lab.apply(VmCommand::Place { vm: vm(1), host: id }).unwrap();
        }
    }
}

fn check_random_histories(cases: u32) {
    proptest!(ProptestConfig::with_cases(cases), |(
        steps in prop::collection::vec(test_step(), 1..120)
    )| {
        let mut lab = Fixture::new();
        for n in 1..=HOSTS {
            lab.add_host(n, 6, 4);
            lab.offer_pools(n, &[("fast", 500, 1)]);
        }
        let mut previous_sets = BTreeMap::new();
        for (step, test_step) in steps.iter().enumerate() {
            play(&mut lab, step, test_step);
            check(&lab.state, &mut previous_sets);
            check_lists(&lab.state);
        }
        let restored = State::from_snapshot(&lab.state.to_snapshot().unwrap()).unwrap();
        prop_assert_eq!(&restored, &lab.state, "a snapshot round trip preserves the state and its indexes");
        prop_assert_eq!(restored.to_snapshot(), lab.state.to_snapshot());
    });
}

#[test]
fn every_history_keeps_the_invariants() {
    check_random_histories(32);
}

mod long {
    #[test]
    fn every_history_keeps_the_invariants() {
        super::check_random_histories(1000);
    }
}
