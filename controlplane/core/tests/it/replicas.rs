//! Copies of VMs' disks on other hosts: who keeps them, and what begins from them.

use std::time::Duration;

use crate::fixture::{Fixture, field, host, operation, story, vm};
use novacron_controlplane_core::command::{GivenUp, VmAction};
use novacron_controlplane_core::fleet::Fleet;
use novacron_controlplane_core::vm::Vm;
use novacron_controlplane_core::{Command, State};
use novacron_protocol::host::Connectivity;
use novacron_protocol::limits::REPLICAS_PER_HOST_MAX;
use novacron_protocol::replica::{
    DesiredReplica, Every, ObservedReplica, ReplicaNews, ReplicaPart,
};
use novacron_protocol::vm::{DataDisk, DiskOrigin, HaPolicy, Target, VmSpec, VmState};
use novacron_protocol::{ByteCount, HostId, Millis, Timestamp};

const SILENCE: Duration = Duration::from_secs(10);
/// 2026-12-22T12:05:00Z
const NOON: Timestamp = Timestamp(1_797_941_100_000);

fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn spec(every: Option<Every>) -> VmSpec {
    let mut spec = *crate::fixture::new_vm(1, "db").spec;
    (spec.ha, spec.replicate) = (HaPolicy::Restart, every);
    spec.disks = vec![DataDisk {
        name: "data".parse().unwrap(),
        size: ByteCount::gib(100),
        bus: Default::default(),
        cache: Default::default(),
        pool: None,
        volume: None,
    }];
    spec
}

const EVERY: Option<Every> = Some(Every(Millis(900_000)));

/// So many hosts, and a VM that runs on the first and is to be copied.
fn lab(hosts: u128) -> (Fixture, Fleet) {
    let mut lab = Fixture::new();
    for n in 1..=hosts {
        lab.add_host(n, 8, 8);
    }
    let mut new = crate::fixture::new_vm(1, "db");
    *new.spec = spec(EVERY);
    lab.apply(Command::CreateVm(new)).unwrap();
    lab.apply(Command::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    let mut fleet = Fleet::new(at(0), SILENCE);
    settle(&mut lab, &mut fleet, at(0));
    (lab, fleet)
}

/// All that the leader wants at that time.
fn settle(lab: &mut Fixture, fleet: &mut Fleet, now: Duration) {
    loop {
        let commands = fleet.reconcile(now, lab.clock(), &lab.state);
        if commands.is_empty() {
            return;
        }
        for command in commands {
            let _ = lab.apply(command);
        }
    }
}

fn hear_all_but(silent: HostId, fleet: &mut Fleet, now: Duration) {
    for host in [1, 2, 3].map(host).into_iter().filter(|host| *host != silent) {
        fleet.handle_replicas(now, host, Vec::new());
    }
}

fn db(state: &State) -> &Vm {
    state.vm(vm(1)).unwrap()
}

fn keeper(lab: &Fixture) -> Option<HostId> {
    db(&lab.state).replicas.0.current().map(|replica| replica.host)
}

fn keep(lab: &mut Fixture, host: HostId, at: Option<Timestamp>) {
    let replicas = vec![ObservedReplica { vm: vm(1), news: ReplicaNews::Kept(at) }];
    lab.apply(Command::ObserveReplicas { host, replicas }).unwrap();
}

fn lose(lab: &mut Fixture, host: HostId, vms: GivenUp) {
    let hosts = vec![(host, Connectivity::Disconnected)];
    lab.apply(Command::SetConnectivity { hosts }).unwrap();
    lab.apply(Command::ConfirmDown { host, vms }).unwrap();
}

fn parts(lab: &Fixture, on: u128) -> Vec<ReplicaPart> {
    let set = lab.state.desired_set(host(on)).unwrap();
    set.replicas.into_iter().map(|DesiredReplica { part, .. }| part).collect()
}

#[test]
fn both_hosts_are_told_and_the_room_is_counted() {
    let (lab, _) = lab(2);
    assert_eq!(keeper(&lab), Some(host(2)));
    let address = ([10, 0, 1, 2], 7412).into();
    assert_eq!(parts(&lab, 1), [ReplicaPart::Sent { to: host(2), address }]);
    assert_eq!(parts(&lab, 2), [ReplicaPart::Kept { from: Some(host(1)) }]);
    let used = &lab.state.host(host(2)).unwrap().allocated;
    assert_eq!((used.vms, used.disk), (0, ByteCount::gib(100)));
}

#[test]
fn a_vm_begins_from_its_last_copy_and_nowhere_else() {
    let (mut lab, mut fleet) = lab(3);
    let to = keeper(&lab).unwrap();
    keep(&mut lab, to, Some(NOON));
    lose(&mut lab, host(1), GivenUp::Protected);
    lab.apply(Command::Cordon { host: to, reason: "work".into() }).unwrap();
    settle(&mut lab, &mut fleet, at(1));
    assert_eq!(db(&lab.state).host, Some(host(1)), "another host has room, and not its disks");
    lab.apply(Command::Uncordon { host: to }).unwrap();
    settle(&mut lab, &mut fleet, at(2));
    let known = db(&lab.state);
    assert_eq!((known.host, known.origin), (Some(to), DiskOrigin::Replica));
    let moved = "VM db goes to host h2, from its copy of 2026-12-22 12:05 UTC: h1 is lost";
    assert!(story(&lab.state).contains(moved), "{}", story(&lab.state));
    assert_eq!(lab.state.desired_set(to).unwrap().vms[0].origin, DiskOrigin::Replica);
    lab.report(1, VmState::Failed, "no room").unwrap();
    assert_eq!(db(&lab.state).target, Target::Running, "a clone would be given up");
    lab.report(1, VmState::Running, "").unwrap();
    assert_eq!(db(&lab.state).origin, DiskOrigin::Image, "its disks are there");
    settle(&mut lab, &mut fleet, at(10));
    assert_eq!(keeper(&lab), Some(host(3)), "h1 is lost");
    assert_eq!(lab.state.host(to).unwrap().allocated, lab.state.usage_of(to));
}

#[test]
fn a_lost_hosts_disks_stay_until_the_vm_has_begun_from_its_copy() {
    let (mut lab, mut fleet) = lab(2);
    keep(&mut lab, host(2), Some(NOON));
    lose(&mut lab, host(1), GivenUp::Protected);
    settle(&mut lab, &mut fleet, at(1));
    let left = |lab: &Fixture| lab.state.desired_set(host(1)).unwrap().vms[0].clone();
    assert_eq!(left(&lab).target, Target::Stopped, "the copy may be of no use");
    assert_eq!(left(&lab).spec, spec(EVERY), "it is stopped as what it is");
    lab.report(1, VmState::Failed, "a file of its copy is missing").unwrap();
    assert_eq!(left(&lab).target, Target::Stopped);
    let before = left(&lab).revision;
    lab.report(1, VmState::Running, "").unwrap();
    assert_eq!(left(&lab).target, Target::Absent);
    assert!(left(&lab).revision > before, "its agent is told");
}

#[test]
fn without_a_copy_it_waits_for_somebodys_word() {
    let (mut lab, mut fleet) = lab(2);
    lose(&mut lab, host(1), GivenUp::Protected);
    settle(&mut lab, &mut fleet, at(1));
    assert_eq!(db(&lab.state).host, Some(host(1)));
    lose(&mut lab, host(1), GivenUp::All);
    settle(&mut lab, &mut fleet, at(2));
    assert_eq!((db(&lab.state).host, db(&lab.state).origin), (Some(host(2)), DiskOrigin::Image));
    assert!(story(&lab.state).contains("VM db goes to host h2, anew: h1 is lost"));
}

#[test]
fn a_copy_that_is_lost_while_its_vm_is_moved_there_is_not_replaced_by_empty_disks() {
    let (mut lab, _) = lab(2);
    keep(&mut lab, host(2), Some(NOON));
    lose(&mut lab, host(1), GivenUp::Protected);
    let generation = lab.state.host(host(1)).unwrap().generation;
    keep(&mut lab, host(2), None);
    let moves = vec![(vm(1), Some(host(2)))];
    lab.apply(Command::FailOver { host: host(1), generation, moves }).unwrap();
    assert_eq!(db(&lab.state).host, Some(host(1)));
}

#[test]
fn a_host_that_is_removed_as_lost_leaves_the_copy() {
    for (copied_at, target) in [(Some(NOON), Target::Running), (None, Target::Stopped)] {
        let (mut lab, mut fleet) = lab(3);
        let to = keeper(&lab).unwrap();
        keep(&mut lab, to, copied_at);
        lose(&mut lab, host(1), GivenUp::Protected);
        lab.apply(Command::RemoveLostHost { host: host(1) }).unwrap();
        assert_eq!(db(&lab.state).target, target);
        settle(&mut lab, &mut fleet, at(1));
        let known = db(&lab.state);
        assert_eq!(known.origin == DiskOrigin::Replica, copied_at.is_some());
        assert!(copied_at.is_none() || known.host == Some(to));
    }
}

#[test]
fn a_vm_whose_copy_is_lost_before_it_begins_waits_for_somebodys_word() {
    let (mut lab, mut fleet) = lab(3);
    let to = keeper(&lab).unwrap();
    keep(&mut lab, to, Some(NOON));
    lose(&mut lab, host(1), GivenUp::Protected);
    lab.apply(Command::RemoveLostHost { host: host(1) }).unwrap();
    lose(&mut lab, to, GivenUp::Protected);
    lab.apply(Command::RemoveLostHost { host: to }).unwrap();
    settle(&mut lab, &mut fleet, at(1));
    assert_eq!(db(&lab.state).host, None, "it would have empty disks");
    lab.edit(1, spec(None), 80).unwrap();
    settle(&mut lab, &mut fleet, at(2));
    assert_eq!((db(&lab.state).host, db(&lab.state).origin), (Some(host(3)), DiskOrigin::Image));
}

#[test]
fn a_host_that_has_all_that_is_left_of_a_vm_is_not_removed_by_mistake() {
    let (mut lab, _) = lab(2);
    keep(&mut lab, host(2), Some(NOON));
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(Command::SetConnectivity { hosts }).unwrap();
    let refused = lab.apply(Command::RemoveHost { host: host(2) }).unwrap_err().message;
    assert!(refused.contains("the copy that VM db is to begin from"), "{refused}");
    let hosts = vec![(host(1), Connectivity::Connected)];
    lab.apply(Command::SetConnectivity { hosts }).unwrap();
    lab.apply(Command::RemoveHost { host: host(2) }).unwrap();
    assert_eq!((keeper(&lab), parts(&lab, 1)), (None, vec![]));
}

#[test]
fn a_host_keeps_its_copy_until_the_next_one_has_it_whole() {
    let (mut lab, mut fleet) = lab(3);
    let first = keeper(&lab).unwrap();
    keep(&mut lab, first, Some(NOON));
    let hosts = vec![(first, Connectivity::Disconnected)];
    lab.apply(Command::SetConnectivity { hosts }).unwrap();
    for second in 0..600 {
        hear_all_but(first, &mut fleet, at(second));
        settle(&mut lab, &mut fleet, at(second));
    }
    assert_eq!(keeper(&lab), Some(first), "a restart is no loss");
    hear_all_but(first, &mut fleet, at(620));
    settle(&mut lab, &mut fleet, at(620));
    let second = keeper(&lab).unwrap();
    assert_ne!(second, first);
    assert_eq!(db(&lab.state).replicas.0.whole().unwrap().host, first);
    assert_eq!(parts(&lab, 2), [ReplicaPart::Kept { from: None }]);
    keep(&mut lab, second, Some(NOON));
    assert_eq!(db(&lab.state).replicas.0.iter().count(), 1);
    assert_eq!(parts(&lab, 2), []);
    assert_eq!(lab.state.host(first).unwrap().allocated.disk, ByteCount::ZERO);
}

#[test]
fn a_vm_that_moves_to_its_copy_gets_another_one() {
    let (mut lab, mut fleet) = lab(2);
    keep(&mut lab, host(2), Some(NOON));
    let migrate = Command::MigrateVm {
        vm: vm(1),
        to: Some(host(2)),
        operation: operation(70),
        expected: None,
    };
    lab.apply(migrate).unwrap();
    assert_eq!(parts(&lab, 2), [ReplicaPart::Kept { from: Some(host(1)) }]);
    let entry = lab.state.desired_set(host(2)).unwrap().vms[0].clone();
    let seen = novacron_protocol::vm::ObservedVm::new(vm(1), entry.revision, VmState::Running);
    lab.apply(Command::Observe { host: host(2), generation: entry.revision, vms: vec![seen] })
        .unwrap();
    assert_eq!((db(&lab.state).host, keeper(&lab)), (Some(host(2)), None));
    settle(&mut lab, &mut fleet, at(5));
    assert_eq!(keeper(&lab), None, "its last host still has to remove it");
}

#[test]
fn what_cannot_be_copied_is_refused_by_name() {
    let (mut lab, _) = lab(2);
    for (every, text) in [(59_000, "must be 1m to 7d, not 59s"), (700_000_000, "must be 1m to 7d")]
    {
        let (named, message) = field(lab.edit(1, spec(Some(Every(Millis(every)))), 80));
        assert_eq!(named, "replicate");
        assert!(message.contains(text), "{message}");
    }
    let mut without = spec(EVERY);
    without.disks.clear();
    let mut new = crate::fixture::new_vm(2, "bare");
    *new.spec = without;
    let (named, message) = field(lab.apply(Command::CreateVm(new)));
    assert_eq!((named.as_str(), message.contains("has none")), ("replicate", true));
    lab.edit(1, spec(None), 81).unwrap();
    assert_eq!((keeper(&lab), parts(&lab, 1), parts(&lab, 2)), (None, vec![], vec![]));
    lab.edit(1, spec(EVERY), 82).unwrap();
    lab.apply(Command::PlaceReplica { vm: vm(1), host: host(2) }).unwrap();
    lab.act(1, VmAction::Delete, 83).unwrap();
    lab.report(1, VmState::Absent, "").unwrap();
    assert_eq!((lab.state.vm(vm(1)), parts(&lab, 2)), (None, vec![]));
}

#[test]
fn a_host_keeps_a_bounded_number_of_copies() {
    let mut lab = Fixture::new();
    for n in 1..=4 {
        lab.add_host(n, 2_000, 2_000);
    }
    let mut kept = 0;
    for n in 1_000..=1_000 + REPLICAS_PER_HOST_MAX as u128 {
        let mut new = crate::fixture::new_vm(n, &format!("vm-{n}"));
        *new.spec = spec(EVERY);
        new.spec.disks[0].size = ByteCount::mib(1);
        lab.apply(Command::CreateVm(new)).unwrap();
        lab.apply(Command::Place { vm: vm(n), host: host(1 + n % 3) }).unwrap();
        kept += usize::from(lab.apply(Command::PlaceReplica { vm: vm(n), host: host(4) }).is_ok());
    }
    assert_eq!(kept, REPLICAS_PER_HOST_MAX);
}

#[test]
fn what_hosts_say_of_copies_is_put_on_record_once() {
    let (mut lab, mut fleet) = lab(2);
    let trouble = |text: &str| ObservedReplica { vm: vm(1), news: ReplicaNews::Sent(text.into()) };
    let whole = ObservedReplica { vm: vm(1), news: ReplicaNews::Kept(Some(NOON)) };
    fleet.handle_replicas(at(1), host(1), vec![trouble("no room")]);
    fleet.handle_replicas(at(1), host(2), vec![whole]);
    settle(&mut lab, &mut fleet, at(1));
    let replicas = &db(&lab.state).replicas.0;
    assert_eq!((replicas.trouble.as_str(), replicas.whole().unwrap().at), ("no room", Some(NOON)));
    assert_eq!(fleet.reconcile(at(9), lab.clock(), &lab.state), []);
}
