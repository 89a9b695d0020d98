//! A state that comes back from a backup, and what the hosts make of it.

use std::collections::BTreeSet;

use crate::fixture::{Fixture, SECRET, host, id, image, name, new_vm, operation, vm};
use novacron_controlplane_core::apply::Beginning;
use novacron_controlplane_core::command::{NewMember, NewUser, VmAction};
use novacron_controlplane_core::user::Role;
use novacron_controlplane_core::{Command, State, placement};
use novacron_protocol::host::Connectivity;
use novacron_protocol::replica::Every;
use novacron_protocol::vm::{DataDisk, DesiredSet, DesiredVm, StopMode, Target, VmState};
use novacron_protocol::{ByteCount, Digest, MemberId, Millis, Timestamp, UserId};
use proptest::prelude::*;

const HOSTS: u128 = 3;
/// Long after anything that a fixture does.
const LATER_S: u64 = 1_763_713_201;

/// The cluster as it comes back from `backup`.
fn restored(backup: &State) -> Fixture {
    let state = backup.clone().restored(&beginning(backup, LATER_S)).unwrap();
    Fixture { index: state.applied().0, state, now: LATER_S + 1 }
}

fn beginning(backup: &State, at_s: u64) -> Beginning {
    let at = Timestamp(at_s * 1000);
    let member = NewMember {
        id: backup.first_member_after(at),
        name: name("m1"),
        addresses: crate::fixture::addresses(1),
        key: Digest([21; 32]),
    };
    let admin = NewUser {
        id: UserId::from_uuid(id(77)),
        name: name("restorer"),
        role: Role::Admin,
        secret: SECRET,
    };
    Beginning { at, member, admin, images: BTreeSet::from([image()]) }
}

/// What an agent that followed `set` finds on its host.
fn states_of(set: &DesiredSet) -> Vec<(DesiredVm, VmState)> {
    let state = |vm: &DesiredVm| match vm.target {
        Target::Running => VmState::Running,
        Target::Stopped | Target::Absent => VmState::Stopped,
        Target::Paused => VmState::Paused,
    };
    set.vms.iter().map(|vm| (vm.clone(), state(vm))).collect()
}

/// Host `n` says what it holds.
fn recall(lab: &mut Fixture, n: u128, held: &DesiredSet) {
    lab.apply(Command::Recall { host: host(n), held: states_of(held) }).unwrap();
    let vms = held.vms.iter().map(|vm| vm.id).collect();
    lab.apply(Command::EndRecall { host: host(n), generation: held.generation, vms }).unwrap();
}

#[test]
fn everything_counts_on_from_where_no_lost_member_can_have_got_to() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    let backup = lab.state.clone();
    let came_back = restored(&backup).state;
    let members: Vec<MemberId> = came_back.members().map(|member| member.id).collect();
    assert_eq!(members, [MemberId(LATER_S)], "the old ones are gone");
    let restoration = came_back.restoration().unwrap();
    assert_eq!((restoration.from, restoration.first_member), (backup.applied(), members[0]));
    let counts = [came_back.applied().0, came_back.host(host(1)).unwrap().generation.0];
    assert_eq!(counts, [LATER_S * 1_000_000; 2]);
    assert!(counts[0] < 1 << 53, "a reader of JSON loses digits");
    let again = came_back.clone().restored(&beginning(&came_back, LATER_S + 1)).unwrap();
    assert!(again.applied().0 >= came_back.applied().0 + 1_000_000);
    assert_eq!(again.users().count(), 2, "a second restoration makes no third user");
}

#[test]
fn a_copy_that_was_made_after_the_backup_is_kept_and_begun_from() {
    let mut lab = Fixture::new();
    for n in 1..=3 {
        lab.add_host(n, 8, 8);
    }
    let mut new = crate::fixture::new_vm(1, "db");
    new.spec.disks = vec![DataDisk {
        name: name("data"),
        size: ByteCount::gib(1),
        bus: Default::default(),
        cache: Default::default(),
        pool: None,
        volume: None,
    }];
    new.spec.replicate = Some(Every(Millis(900_000)));
    lab.apply(Command::CreateVm(new)).unwrap();
    lab.apply(Command::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    lab.apply(Command::PlaceReplica { vm: vm(1), host: host(3) }).unwrap();
    let backup = lab.state.clone();
    lab.apply(Command::PlaceReplica { vm: vm(1), host: host(2) }).unwrap();
    let held = lab.state.desired_set(host(2)).unwrap();
    assert_eq!(held.replicas.len(), 1);

    let mut after = restored(&backup);
    after.apply(Command::RecallReplicas { host: host(2), vms: vec![vm(1)] }).unwrap();
    recall(&mut after, 2, &held);
    assert_eq!(after.state.desired_set(host(2)).unwrap().replicas, held.replicas);
    let late = after.apply(Command::RecallReplicas { host: host(2), vms: vec![vm(1)] });
    assert!(late.is_err(), "it was asked already");
}

#[test]
fn a_vm_between_two_hosts_is_whose_it_was_whichever_host_speaks_first() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    lab.run_vm(1, "web", 1);
    let backup = lab.state.clone();
    let (to, operation) = (Some(host(2)), operation(50));
    lab.apply(Command::MigrateVm { vm: vm(1), to, operation, expected: None }).unwrap();
    let held = [1, 2].map(|n| lab.state.desired_set(host(n)).unwrap());
    // It is still on the first host; or the second one runs what the first has given away.
    for (states, owner) in
        [([VmState::Running, VmState::Preparing], 1), ([VmState::Stopped, VmState::Running], 2)]
    {
        for order in [[0, 1], [1, 0]] {
            let mut lab = restored(&backup);
            for at in order {
                let (set, host) = (&held[at], host(at as u128 + 1));
                let held = set.vms.iter().map(|vm| (vm.clone(), states[at])).collect();
                lab.apply(Command::Recall { host, held }).unwrap();
                let (generation, vms) = (set.generation, vec![vm(1)]);
                lab.apply(Command::EndRecall { host, generation, vms }).unwrap();
            }
            let known = lab.state.vm(vm(1)).unwrap();
            assert_eq!(known.host, Some(host(owner)), "{states:?} in order {order:?}");
            assert!(u64::from(known.attempts) >= LATER_S, "no number of a migration comes again");
            let told = [1, 2].map(|n| lab.state.desired_set(host(n)).unwrap().vms);
            match owner {
                1 => {
                    assert_eq!(told[0], held[0].vms);
                    assert_eq!(told[1][0].motion, held[1].vms[0].motion);
                }
                _ => assert_eq!((told[0].len(), told[1].len()), (0, 1)),
            }
        }
    }
}

#[test]
fn what_the_last_member_has_lost_is_learned_from_the_hosts() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    lab.create_vm(1, "web").unwrap();
    lab.apply(Command::Place { vm: vm(1), host: host(1) }).unwrap();
    let left = lab.state.clone();
    lab.act(1, VmAction::Delete, 900).unwrap();
    lab.report(1, VmState::Absent, "").unwrap();
    lab.create_vm(2, "web").unwrap();
    lab.apply(Command::Place { vm: vm(2), host: host(2) }).unwrap();
    let held = [1, 2].map(|n| lab.state.desired_set(host(n)).unwrap());

    let last = left.applied();
    let mut lab = Fixture { index: last.0 + 1_000_000_000, state: left, now: lab.now };
    lab.apply(Command::Recover { survivor: MemberId(1), last }).unwrap();
    for n in [1, 2] {
        assert_eq!(lab.state.desired_set(host(n)), None, "host {n} is asked first");
        recall(&mut lab, n, &held[n as usize - 1]);
        let told = lab.state.desired_set(host(n)).unwrap();
        assert_eq!(told.vms, held[n as usize - 1].vms, "host {n}");
    }
}

#[test]
fn a_clock_that_is_behind_the_backup_is_refused() {
    let mut lab = Fixture::new();
    lab.now = LATER_S + 10;
    lab.create_vm(1, "web").unwrap();
    let refused = lab.state.clone().restored(&beginning(&lab.state, LATER_S));
    assert!(refused.unwrap_err().message.contains("clock"));
}

#[test]
fn a_host_is_told_and_given_nothing_before_it_has_said_what_it_runs() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "placed").unwrap();
    lab.apply(Command::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.create_vm(2, "waits").unwrap();
    let held = lab.state.desired_set(host(1)).unwrap();
    let mut lab = restored(&lab.state);
    let hosts = vec![(host(1), Connectivity::Connected)];
    lab.apply(Command::SetConnectivity { hosts }).unwrap();
    assert_eq!(lab.state.desired_set(host(1)), None);
    lab.create_vm(3, "new").unwrap();
    let chosen = |lab: &Fixture, n| placement::choose(&lab.state, lab.state.vm(vm(n)).unwrap());
    assert_eq!([chosen(&lab, 2), chosen(&lab, 3)], [None, None]);
    let place = lab.apply(Command::Place { vm: vm(2), host: host(1) }).unwrap_err();
    assert!(place.message.contains("may run already"), "{place}");
    recall(&mut lab, 1, &held);
    let told = lab.state.desired_set(host(1)).unwrap();
    assert!(told.generation > held.generation && told.vms == held.vms, "as it has it");
    assert_eq!([chosen(&lab, 2), chosen(&lab, 3)], [Some(host(1)); 2]);
}

#[test]
fn what_the_host_had_not_heard_of_and_what_was_asked_for_since_both_stay() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    for n in [1, 2] {
        lab.create_vm(n, &format!("vm-{n}")).unwrap();
        lab.apply(Command::Place { vm: vm(n), host: host(1) }).unwrap();
    }
    let held = lab.state.desired_set(host(1)).unwrap();
    lab.create_vm(3, "unheard").unwrap();
    lab.apply(Command::Place { vm: vm(3), host: host(1) }).unwrap();
    let mut lab = restored(&lab.state);
    lab.act(2, VmAction::Stop(StopMode::Graceful), 900).unwrap();
    recall(&mut lab, 1, &held);
    let told = lab.state.desired_set(host(1)).unwrap().vms;
    let targets: Vec<_> = told.iter().map(|vm| (vm.name.as_str(), vm.target)).collect();
    let (running, stopped) = (Target::Running, Target::Stopped);
    assert_eq!(targets, [("vm-1", running), ("vm-2", stopped), ("unheard", running)]);
}

#[test]
fn what_is_asked_for_once_after_a_restoration_is_new_to_the_host() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.run_vm(1, "web", 1);
    let backup = lab.state.clone();
    let errand = |lab: &Fixture| lab.state.desired_set(host(1)).unwrap().vms[0].errand.clone();
    for op in 900..905 {
        lab.act(1, VmAction::Reset, op).unwrap();
    }
    let last = errand(&lab).unwrap();
    // The host's set has the last reset, or something that was asked for later.
    for is_covered in [false, true] {
        if is_covered {
            lab.act(1, VmAction::Restart(StopMode::Force), 905).unwrap();
        }
        let mut after = restored(&backup);
        recall(&mut after, 1, &lab.state.desired_set(host(1)).unwrap());
        assert_eq!(errand(&after), (!is_covered).then(|| last.clone()), "it is not done again");
        let hosts = vec![(host(1), Connectivity::Connected)];
        after.apply(Command::SetConnectivity { hosts }).unwrap();
        after.report(1, VmState::Running, "").unwrap();
        after.act(1, VmAction::Reset, 950).unwrap();
        assert!(errand(&after).unwrap().number > last.number);
    }
}

#[test]
fn a_host_that_joined_after_the_backup_is_taken_in_again_and_a_removed_one_is_not() {
    let mut lab = Fixture::new();
    let backup = lab.state.clone();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web").unwrap();
    lab.apply(Command::Place { vm: vm(1), host: host(1) }).unwrap();
    let held = lab.state.desired_set(host(1)).unwrap();
    let inventory = lab.state.host(host(1)).unwrap().inventory.clone().unwrap();
    let adopt = Command::AdoptHost { host: host(1), inventory };
    assert!(lab.apply(adopt.clone()).is_err(), "only after a restoration");
    let mut lab = restored(&backup);
    lab.apply(adopt.clone()).unwrap();
    recall(&mut lab, 1, &held);
    assert_eq!(lab.state.desired_set(host(1)).unwrap().vms, held.vms);
    assert_eq!(lab.state.vm_by_name(&name("web")).unwrap().host, Some(host(1)));
    lab.apply(Command::EndRecall { host: host(1), generation: held.generation, vms: vec![] })
        .expect_err("a host is asked once");
    lab.act(1, VmAction::Delete, 900).unwrap();
    lab.report(1, VmState::Absent, "").unwrap();
    lab.apply(Command::RemoveHost { host: host(1) }).unwrap();
    assert!(lab.apply(adopt).is_err(), "it was removed since");
}

#[derive(Debug, Clone)]
enum Move {
    /// Names are used again and again.
    Create,
    Place(usize, u128),
    Stop(usize),
    Start(usize),
    Delete(usize),
}

fn a_move() -> impl Strategy<Value = Move> {
    prop_oneof![
        3 => Just(Move::Create),
        4 => (0..12_usize, 1..=HOSTS).prop_map(|(vm, host)| Move::Place(vm, host)),
        1 => (0..12_usize).prop_map(Move::Stop),
        1 => (0..12_usize).prop_map(Move::Start),
        2 => (0..12_usize).prop_map(Move::Delete),
    ]
}

fn play(lab: &mut Fixture, step: usize, a_move: &Move) {
    let op = 1_000 + step as u128;
    let pick = |lab: &Fixture, nth: usize| {
        let vms: Vec<u128> = lab.state.vms().map(|vm| vm.id.as_uuid().as_u128()).collect();
        vms.get(nth % vms.len().max(1)).copied()
    };
    let _ = match *a_move {
        Move::Create => {
            let mut new = new_vm(100 + step as u128, &format!("vm-{}", step % 4));
            new.operation = operation(op);
            lab.apply(Command::CreateVm(new))
        }
        Move::Place(nth, on) => match pick(lab, nth) {
            Some(n) => lab.apply(Command::Place { vm: vm(n), host: host(on) }),
            None => return,
        },
        Move::Stop(nth) | Move::Start(nth) | Move::Delete(nth) => {
            let Some(n) = pick(lab, nth) else { return };
            let action = match a_move {
                Move::Stop(_) => VmAction::Stop(StopMode::Graceful),
                Move::Start(_) => VmAction::Start,
                _ => VmAction::Delete,
            };
            let is_deleted = action == VmAction::Delete;
            let done = lab.act(n, action, op);
            if is_deleted && lab.state.vm(vm(n)).is_some() {
                lab.report(n, VmState::Absent, "").unwrap();
            }
            done
        }
    };
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// Whatever was done between the backup and the loss: once all hosts were asked, in any order,
    /// each is told exactly what it was told last. So no VM is touched.
    #[test]
    fn every_host_is_told_what_it_was_told_last(
        moves in prop::collection::vec(a_move(), 1..60),
        backup_at in any::<prop::sample::Index>(),
        order in Just([1, 2, 3_u128]).prop_shuffle(),
    ) {
        let mut lab = Fixture::new();
        for n in 1..=HOSTS {
            lab.add_host(n, 12, 12);
        }
        let backup_at = backup_at.index(moves.len());
        let mut backup = lab.state.clone();
        for (step, a_move) in moves.iter().enumerate() {
            if step == backup_at {
                backup = lab.state.clone();
            }
            play(&mut lab, step, a_move);
        }
        let held = |n| lab.state.desired_set(host(n)).unwrap();
        let mut after = restored(&backup);
        for n in order {
            recall(&mut after, n, &held(n));
        }
        for n in 1..=HOSTS {
            let told = after.state.desired_set(host(n)).unwrap();
            let mut expected = held(n);
            // Names alone may differ, where one is used again: a domain that runs keeps its own.
            for (vm, told) in expected.vms.iter_mut().zip(&told.vms) {
                vm.name = told.name.clone();
            }
            prop_assert_eq!(&told.vms, &expected.vms);
            prop_assert!(told.generation > expected.generation);
            let known = after.state.host(host(n)).unwrap();
            let used = after.state.usage_of(known.id);
            prop_assert_eq!(&known.allocated, &used);
        }
        let names: BTreeSet<_> = after.state.vms().map(|vm| vm.name.clone()).collect();
        prop_assert_eq!(names.len(), after.state.vms().count(), "no name is there twice");
        let again = State::from_snapshot(&after.state.to_snapshot().unwrap()).unwrap();
        prop_assert_eq!(&again, &after.state, "derived maps included");
    }
}

#[test]
fn a_host_that_lost_a_vm_before_the_backup_does_not_get_it_back() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    lab.run_vm(1, "web", 1);
    let old = lab.state.desired_set(host(1)).unwrap();
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(Command::SetConnectivity { hosts }).unwrap();
    let (generation, moves) = (old.generation, vec![(vm(1), Some(host(2)))]);
    lab.apply(Command::FailOver { host: host(1), generation, moves }).unwrap();
    assert_eq!(lab.state.vm(vm(1)).unwrap().host, Some(host(2)));

    let mut lab = restored(&lab.state);
    recall(&mut lab, 1, &old);
    assert_eq!(lab.state.vm(vm(1)).unwrap().host, Some(host(2)));
    let told = lab.state.desired_set(host(1)).unwrap().vms;
    assert_eq!(
        told.iter().map(|it| (it.id, it.target)).collect::<Vec<_>>(),
        [(vm(1), Target::Absent)]
    );
}
