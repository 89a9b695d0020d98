//! Random histories: what must hold after every command, whatever came before.

use crate::fixture::{Fixture, host, operation, vm};
use novacron_controlplane_core::command::VmAction;
use novacron_controlplane_core::selection::Trait;
use novacron_controlplane_core::vm::Observed;
use novacron_controlplane_core::{Command, State, placement};
use novacron_protocol::host::Connectivity;
use novacron_protocol::replica::{Every, ObservedReplica, ReplicaNews};
use novacron_protocol::vm::{
    DataDisk, DesiredSet, DiskOrigin, ObservedVm, StopMode, Target, VmSpec, VmState,
};
use novacron_protocol::{ByteCount, Generation, Labels, Millis, Timestamp, VcpuCount, codec};
use proptest::prelude::*;
use std::collections::BTreeMap;

const HOSTS: u128 = 3;
const VMS: u128 = 8;

#[derive(Debug, Clone)]
enum Move {
    Create(u128),
    Act(u128, u8),
    Edit(u128, u32, u64),
    Place(u128, u128),
    Report(u128, usize),
    /// Its guest runs with what it had when it was made first.
    Lag(u128),
    Connectivity(u128, bool),
    Cordon(u128, bool),
    Cancel(u128),
    Expire(u64),
    PlaceReplica(u128, u128),
    /// What a host has of a VM's disks.
    Keep(u128, u128, bool),
    FailOver(u128, u128),
}

fn a_move() -> impl Strategy<Value = Move> {
    let (vms, hosts) = (1..=VMS, 1..=HOSTS);
    prop_oneof![
        vms.clone().prop_map(Move::Create),
        (vms.clone(), 0..5_u8).prop_map(|(vm, action)| Move::Act(vm, action)),
        (vms.clone(), 1..5_u32, 1..4_u64)
            .prop_map(|(vm, cpus, memory)| Move::Edit(vm, cpus, memory)),
        (vms.clone(), hosts.clone()).prop_map(|(vm, host)| Move::Place(vm, host)),
        (vms.clone(), 0..VmState::ALL.len()).prop_map(|(vm, state)| Move::Report(vm, state)),
        vms.clone().prop_map(Move::Lag),
        (hosts.clone(), any::<bool>()).prop_map(|(host, up)| Move::Connectivity(host, up)),
        (hosts.clone(), any::<bool>()).prop_map(|(host, on)| Move::Cordon(host, on)),
        (0..60_u128).prop_map(Move::Cancel),
        (vms.clone(), hosts.clone()).prop_map(|(vm, host)| Move::PlaceReplica(vm, host)),
        (vms.clone(), hosts.clone(), any::<bool>())
            .prop_map(|(vm, host, whole)| Move::Keep(vm, host, whole)),
        (vms.clone(), hosts.clone()).prop_map(|(vm, host)| Move::FailOver(vm, host)),
        (0..1_000_u64).prop_map(Move::Expire),
    ]
}

/// Some VMs have a disk, which is copied elsewhere.
fn dress(n: u128, size: u64, spec: &mut VmSpec) {
    if n.is_multiple_of(2) {
        return;
    }
    spec.disks = vec![DataDisk {
        name: "data".parse().unwrap(),
        size: ByteCount::gib(100 * size),
        bus: Default::default(),
        cache: Default::default(),
        pool: (n % 4 == 3).then(|| "fast".parse().unwrap()),
        volume: None,
    }];
    spec.replicate = (size < 4).then_some(Every(Millis(60_000)));
}

fn play(lab: &mut Fixture, step: usize, a_move: &Move) {
    let op = 1_000 + step as u128;
    let _ = match *a_move {
        Move::Create(n) => {
            let mut new = crate::fixture::new_vm(n, &format!("vm-{n}"));
            new.operation = operation(op);
            let app = format!("app=a{}", n % 3);
            new.spec.labels = Labels::from_pairs([app.as_str(), "tier=web"]).unwrap();
            dress(n, 1, &mut new.spec);
            lab.apply(Command::CreateVm(new))
        }
        Move::Act(n, action) => {
            let action = match action {
                0 => VmAction::Start,
                1 => VmAction::Stop(StopMode::Graceful),
                2 => VmAction::Stop(StopMode::Force),
                3 => VmAction::Restart(StopMode::Graceful),
                _ => VmAction::Delete,
            };
            lab.act(n, action, op)
        }
        Move::Edit(n, cpus, memory) => {
            let mut spec = *crate::fixture::new_vm(n, "any").spec;
            (spec.cpus, spec.memory) = (VcpuCount(cpus), ByteCount::gib(memory));
            dress(n, cpus.into(), &mut spec);
            lab.edit(n, spec, op)
        }
        Move::Place(n, on) => lab.apply(Command::Place { vm: vm(n), host: host(on) }),
        Move::Report(n, state) => match lab.state.vm(vm(n)).is_some_and(|vm| vm.host.is_some()) {
            true => lab.report(n, VmState::ALL[state], "because"),
            false => return,
        },
        Move::Lag(n) => {
            let known = lab.state.vm(vm(n)).and_then(|vm| Some((vm.host?, vm.revision)));
            let Some((host, generation)) = known else { return };
            let seen = ObservedVm::new(vm(n), generation, VmState::Running);
            let vms = vec![ObservedVm { defined: Generation(0), ..seen }];
            lab.apply(Command::Observe { host, generation, vms })
        }
        Move::Connectivity(n, up) => {
            let to = if up { Connectivity::Connected } else { Connectivity::Disconnected };
            lab.apply(Command::SetConnectivity { hosts: vec![(host(n), to)] })
        }
        Move::Cordon(n, true) => {
            lab.apply(Command::Cordon { host: host(n), reason: "work".into() })
        }
        Move::Cordon(n, false) => lab.apply(Command::Uncordon { host: host(n) }),
        Move::PlaceReplica(n, on) => lab.apply(Command::PlaceReplica { vm: vm(n), host: host(on) }),
        Move::Keep(n, on, whole) => {
            let news = ReplicaNews::Kept(whole.then_some(Timestamp(step as u64)));
            let replicas = vec![ObservedReplica { vm: vm(n), news }];
            lab.apply(Command::ObserveReplicas { host: host(on), replicas })
        }
        Move::FailOver(n, to) => {
            let Some(from) = lab.state.vm(vm(n)).and_then(|vm| vm.host) else { return };
            let generation = lab.state.host(from).unwrap().generation;
            let before = lab.state.vm(vm(n)).unwrap().clone();
            let moves = vec![(vm(n), Some(host(to)))];
            let moved = lab.apply(Command::FailOver { host: from, generation, moves });
            let after = lab.state.vm(vm(n));
            if let Some(after) = after.filter(|after| after.host != before.host) {
                let whole = before.replicas.0.whole().map(|replica| replica.host);
                assert!(
                    before.spec.replicate.is_none() || whole == after.host,
                    "it lost its disks"
                );
                assert_eq!(after.origin == DiskOrigin::Replica, whole.is_some());
            }
            moved
        }
        Move::Cancel(back) => {
            let operation = operation(op.saturating_sub(back));
            lab.apply(Command::CancelOperation { operation })
        }
        Move::Expire(later) => {
            lab.now += later;
            let operations = lab.state.open_operations().map(|operation| operation.id).collect();
            lab.apply(Command::ExpireOperations { operations })
        }
    };
}

fn check(state: &State, told: &mut BTreeMap<u128, DesiredSet>) {
    for n in 1..=HOSTS {
        let host = state.host(host(n)).unwrap();
        let used = state.usage_of(host.id);
        assert_eq!(host.allocated, used, "allocation is what its VMs use");
        let capacity = host.capacity();
        assert!(used.cpus <= capacity.cpus && used.memory <= capacity.memory);
        assert!(used.disk <= capacity.disk);
        let set = state.desired_set(host.id).unwrap();
        let before = told.insert(n, set.clone()).unwrap_or_default();
        assert!(host.generation >= before.generation, "a generation went back");
        assert!(host.generation > before.generation || set == before, "two sets of one generation");
        assert!(set.vms.iter().all(|vm| vm.revision <= set.generation));
        assert!(set.vms.is_sorted_by_key(|vm| vm.id));
        assert!(set.replicas.is_sorted_by(|a, b| a.vm < b.vm));
        let set = codec::encode(&set).unwrap().len() as u64;
        // What is to be removed of others has room of its own.
        assert!(
            !host.leftovers.is_empty() || set <= used.described.0 + 16,
            "{set} bytes were counted as {}",
            used.described
        );
    }
    for vm in state.vms() {
        let waits = state.unplaced().any(|other| other.id == vm.id);
        assert_eq!(waits, vm.host.is_none(), "{} waits or is placed", vm.name);
        assert!(vm.host.is_some() || vm.target != Target::Absent, "nothing absent waits");
        assert_eq!(state.vm_by_name(&vm.name).map(|vm| vm.id), Some(vm.id));
    }
}

/// A list that is narrowed to anything that a VM is, has that VM.
fn check_lists(state: &State) {
    for vm in state.vms() {
        let labels = vm.spec.labels.iter().map(|(key, value)| Trait::Label(key, value));
        let mut traits: Vec<Trait<'_>> = labels.collect();
        traits.extend([Trait::NamePrefix("vm-"), Trait::NamePrefix(vm.name.as_str())]);
        traits
            .extend([Trait::Standing(vm.standing()), vm.host.map_or(Trait::Unplaced, Trait::Host)]);
        if matches!(state.observed(vm), Observed::Unknown { .. }) {
            traits.push(Trait::Unheard);
        }
        let has =
            |traits: &[Trait<'_>]| state.vms_like(traits, None).any(|found| found.id == vm.id);
        for one in &traits {
            assert!(has(&[*one]), "{one:?} does not find {}", vm.name);
            assert!(state.vms_like(&[*one], Some(vm.id)).all(|found| found.id > vm.id));
        }
        assert!(has(&traits), "{traits:?}");
        let by_name = state.vms_like(&[Trait::NamePrefix(vm.name.as_str())], None);
        assert_eq!(by_name.count(), 1, "nothing else is looked at");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn every_history_keeps_the_invariants(moves in prop::collection::vec(a_move(), 1..120)) {
        let mut lab = Fixture::new();
        for n in 1..=HOSTS {
            lab.add_host(n, 6, 4);
            lab.offer_pools(n, &[("fast", 500, 1)]);
        }
        let mut told = BTreeMap::new();
        for (step, a_move) in moves.iter().enumerate() {
            play(&mut lab, step, a_move);
            check(&lab.state, &mut told);
            check_lists(&lab.state);
        }
        let restored = State::from_snapshot(&lab.state.to_snapshot().unwrap()).unwrap();
        prop_assert_eq!(&restored, &lab.state, "a snapshot loses nothing, derived maps included");
        prop_assert_eq!(restored.digest(), lab.state.digest());
    }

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
            let _ = lab.apply(Command::Place { vm: vm(n), host: host(*on) });
        }
        lab.create_vm(1, "new-1").unwrap();
        let new = lab.state.vm(vm(1)).unwrap().clone();
        let chosen = placement::choose(&lab.state, &new);
        let fits = |n: u128| {
            let host = lab.state.host(host(n)).unwrap();
            host.allocated.cpus.0 + 2 <= host.capacity().cpus.0
                && host.allocated.memory.0 + (1 << 30) <= host.capacity().memory.0
        };
        prop_assert_eq!(chosen.is_some(), (1..=3).any(fits));
        let explained = placement::explain(&lab.state, &new);
        let best = match explained.hosts.first() {
            Some((id, placement::Verdict::Feasible(_))) => Some(*id),
            _ => None,
        };
        prop_assert_eq!(chosen, best);
        if let Some(id) = chosen {
            lab.apply(Command::Place { vm: vm(1), host: id }).unwrap();
        }
    }
}
