//! Tests of choosing hosts for VM disk replicas, and of restarting a VM from its replica after a
//! host failure.

use std::time::Duration;

use novacron_controlplane_core::command::{
    FailoverScope, HostCommand, ImageCommand, VmAction, VmCommand,
};
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::host::HostSpec;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_controlplane_core::resources::vm::admission::VmActivity;
use novacron_controlplane_core::{Command, State};
use novacron_protocol::host::Connectivity;
use novacron_protocol::limits::REPLICAS_PER_HOST_MAX;
use novacron_protocol::scheduling::rules::{AffinityRule, FailureDomain};
use novacron_protocol::storage::image::FileRole;
use novacron_protocol::storage::pool::PoolBackend;
use novacron_protocol::storage::replica::{
    DesiredReplica, ObservedReplica, ReplicaStatus, Replication, ReplicationSide,
};
use novacron_protocol::vm::{
    DataDisk, DiskOrigin, DiskRetention, HaPolicy, TargetState, VmSpec, VmState,
};
use novacron_protocol::{ByteCount, Digest, HostId, ImageId, Labels, Millis, Timestamp};

use crate::fixture::{self, Fixture, event_lines, field, host, operation, vm};

const TIMEOUT: Duration = Duration::from_secs(10);
/// Replica sync time used in the tests: 2026-12-22T12:05:00Z.
const NOON: Timestamp = Timestamp(1_797_941_100_000);

fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn spec(every: Option<Replication>) -> VmSpec {
    let mut spec = *fixture::new_vm(1, "db").spec;
    (spec.ha, spec.replicate) = (every.map_or(HaPolicy::Recreate, |_| HaPolicy::Restart), every);
    spec.disks = vec![DataDisk::new("data".parse().unwrap(), ByteCount::gib(100))];
    spec
}

const EVERY: Option<Replication> = Some(Replication::Every(Millis(900_000)));

/// Builds a cluster with the given number of hosts and one VM with disk replication running on host
/// 1.
fn lab(hosts: u128) -> (Fixture, FleetController) {
    let mut lab = Fixture::new();
    for n in 1..=hosts {
        lab.add_host(n, 8, 8);
    }
    let mut new = fixture::new_vm(1, "db");
    *new.spec = spec(EVERY);
    lab.apply(VmCommand::Create(new)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    let mut fleet = FleetController::new(at(0), TIMEOUT);
    settle(&mut lab, &mut fleet, at(0));
    (lab, fleet)
}

/// Like [`lab`] with two hosts, but the replica is synchronous and complete. Each pool has room for one copy.
fn synchronous_lab() -> (Fixture, FleetController) {
    let mut lab = Fixture::new();
    lab.create_pool("zfs", PoolBackend::Zfs { dataset: "tank/vms".into() }).unwrap();
    for n in 1..=2 {
        lab.add_host(n, 8, 8);
        lab.offer_pools(n, &[("zfs", 150, 7)]);
    }
    let mut new = fixture::new_vm(1, "db");
    *new.spec = spec(Some(Replication::Sync));
    let refused = lab.apply(VmCommand::Create(new.clone())).unwrap_err().message;
    assert!(refused.contains("needs all disks in LVM or ZFS pools"), "{refused}");
    (new.spec.root.pool, new.spec.disks[0].pool) = ("zfs".parse().ok(), "zfs".parse().ok());
    lab.apply(VmCommand::Create(new)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    let mut fleet = FleetController::new(at(0), TIMEOUT);
    settle(&mut lab, &mut fleet, at(0));
    report_replica(&mut lab, host(2), Some(NOON));
    (lab, fleet)
}

/// Runs the fleet controller and applies its commands until it has no more.
fn settle(lab: &mut Fixture, fleet: &mut FleetController, now: Duration) {
    loop {
        let commands = fleet.reconcile(now, lab.clock(), &lab.state);
        if commands.is_empty() && !lab.inform_former_standby_hosts() {
            return;
        }
        for command in commands {
            let _ = lab.apply(command);
        }
    }
}

fn contact_from_all_but(unreachable: HostId, fleet: &mut FleetController, now: Duration) {
    for host in [1, 2, 3].map(host).into_iter().filter(|host| *host != unreachable) {
        fleet.handle_replicas(now, host, Vec::new());
    }
}

fn db(state: &State) -> &Vm {
    state.vm(vm(1)).unwrap()
}

fn replica_host(lab: &Fixture) -> Option<HostId> {
    db(&lab.state).status.replicas.current().map(|replica| replica.host)
}

fn report_replica(lab: &mut Fixture, host: HostId, at: Option<Timestamp>) {
    let replicas = vec![ObservedReplica { vm: vm(1), status: ReplicaStatus::Receiver(at) }];
    lab.apply(HostCommand::ObserveReplicas { host, replicas }).unwrap();
}

fn lose(lab: &mut Fixture, host: HostId, vms: FailoverScope) {
    let hosts = vec![(host, Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    lab.apply(HostCommand::ConfirmDown { host, vms }).unwrap();
}

fn parts(lab: &Fixture, on: u128) -> Vec<ReplicationSide> {
    let set = lab.state.desired_set(host(on)).unwrap();
    set.replicas.into_iter().map(|DesiredReplica { side, .. }| side).collect()
}

#[test]
fn replica_appears_in_both_desired_sets_and_reserves_space() {
    let (lab, _) = lab(2);
    assert_eq!(replica_host(&lab), Some(host(2)));
    let address = ([10, 0, 1, 2], 7412).into();
    assert_eq!(parts(&lab, 1), [ReplicationSide::Sender { to: host(2), address }]);
    assert_eq!(parts(&lab, 2), [ReplicationSide::Receiver { from: Some(host(1)) }]);
    let used = &lab.state.host(host(2)).unwrap().status.allocated;
    assert_eq!((used.vms, used.disk), (0, ByteCount::gib(100)));
}

#[test]
fn replica_leaves_a_host_on_which_a_rule_would_block_the_failover() {
    for hosts in [2, 3] {
        let (mut lab, mut fleet) = lab(hosts);
        assert_eq!(replica_host(&lab), Some(host(2)));
        report_replica(&mut lab, host(2), Some(NOON));
        let selector = Labels::from_pairs(["app=db"]).unwrap();
        lab.edit(1, VmSpec { labels: selector.clone(), ..spec(EVERY) }, 800).unwrap();
        let mut other = fixture::new_vm(2, "other");
        let rule = AffinityRule { selector, topology: FailureDomain::Host, weight: None };
        other.spec.placement.anti_affinity = vec![rule];
        lab.apply(VmCommand::Create(other)).unwrap();
        lab.apply(VmCommand::Place { vm: vm(2), host: host(2) }).unwrap();
        settle(&mut lab, &mut fleet, at(2));
        assert_eq!(replica_host(&lab), Some(host(hosts)));
        let complete = db(&lab.state).status.replicas.complete().unwrap();
        assert_eq!(complete.host, host(2), "the old replica stays until the new one is complete");
    }
}

#[test]
fn replicated_vm_fails_over_only_to_its_replica() {
    let (mut lab, mut fleet) = lab(3);
    let to = replica_host(&lab).unwrap();
    report_replica(&mut lab, to, Some(NOON));
    lose(&mut lab, host(1), FailoverScope::Protected);
    lab.apply(HostCommand::Cordon { host: to, reason: "work".into() }).unwrap();
    settle(&mut lab, &mut fleet, at(1));
    assert_eq!(db(&lab.state).status.host, Some(host(1)), "the remaining host has no replica");
    lab.apply(HostCommand::Uncordon { host: to }).unwrap();
    settle(&mut lab, &mut fleet, at(2));
    let known = db(&lab.state);
    assert_eq!((known.status.host, known.status.origin), (Some(to), DiskOrigin::Replica));
    let moved =
        "VM db failed over to host h2 from its replica of 2026-12-22 12:05 UTC: host h1 is lost";
    assert!(event_lines(&lab.state).contains(moved), "{}", event_lines(&lab.state));
    assert_eq!(lab.state.desired_set(to).unwrap().vms[0].origin, DiskOrigin::Replica);
    lab.report(1, VmState::Failed, "no room").unwrap();
    assert_eq!(
        db(&lab.state).status.target,
        TargetState::Running,
        "a failed promotion does not delete the VM"
    );
    lab.report(1, VmState::Running, "").unwrap();
    assert_eq!(db(&lab.state).status.origin, DiskOrigin::Image, "its disks are there");
    settle(&mut lab, &mut fleet, at(10));
    assert_eq!(replica_host(&lab), Some(host(3)), "h1 is lost");
    assert_eq!(lab.state.host(to).unwrap().status.allocated, lab.state.usage_of(to));
}

#[test]
fn old_disks_are_kept_until_the_replica_has_started() {
    let (mut lab, mut fleet) = lab(2);
    report_replica(&mut lab, host(2), Some(NOON));
    lose(&mut lab, host(1), FailoverScope::Protected);
    settle(&mut lab, &mut fleet, at(1));
    let left = |lab: &Fixture| lab.state.desired_set(host(1)).unwrap().vms[0].clone();
    assert_eq!(left(&lab).target, TargetState::Stopped, "the replica may be unusable");
    assert_eq!(
        left(&lab).spec,
        lab.state.vm(vm(1)).unwrap().spec,
        "a retained leftover keeps its full spec"
    );
    lab.report(1, VmState::Failed, "a file of its copy is missing").unwrap();
    assert_eq!(left(&lab).target, TargetState::Stopped);
    let before = left(&lab).revision;
    lab.report(1, VmState::Running, "").unwrap();
    assert_eq!(left(&lab).target, TargetState::Absent);
    assert_eq!(left(&lab).retention, DiskRetention::All, "the replica lacks the latest writes");
    assert!(left(&lab).revision > before, "the leftover gets a new revision");
}

#[test]
fn failover_without_a_replica_needs_confirmation() {
    let (mut lab, mut fleet) = lab(2);
    lose(&mut lab, host(1), FailoverScope::Protected);
    settle(&mut lab, &mut fleet, at(1));
    assert_eq!(db(&lab.state).status.host, Some(host(1)));
    lose(&mut lab, host(1), FailoverScope::All);
    settle(&mut lab, &mut fleet, at(2));
    assert_eq!(
        (db(&lab.state).status.host, db(&lab.state).status.origin),
        (Some(host(2)), DiskOrigin::Image)
    );
    assert!(
        event_lines(&lab.state)
            .contains("VM db failed over to host h2 with fresh disks: host h1 is lost")
    );
}

/// Reports that host 2 has a replica of the disks that the VM has now.
fn report_current_replica(lab: &mut Fixture) {
    let disks = lab.state.desired_set(host(1)).unwrap().vms[0].replicated_disks();
    let status = ReplicaStatus::Stored { at: NOON, disks };
    let replicas = vec![ObservedReplica { vm: vm(1), status }];
    lab.apply(HostCommand::ObserveReplicas { host: host(2), replicas }).unwrap();
}

#[test]
fn failover_waits_for_a_replica_of_the_current_disks() {
    let attach: fn(&mut Fixture) = |lab| {
        let mut spec = db(&lab.state).spec.clone();
        spec.disks.push(DataDisk::new("more".parse().unwrap(), ByteCount::mib(8)));
        lab.edit(1, spec, 800).unwrap();
    };
    let revert: fn(&mut Fixture) = |lab| {
        lab.act(1, VmAction::Revert("before".parse().unwrap()), 800).unwrap();
    };
    for (change, cause) in [(attach, "lacks a disk"), (revert, "older than a restore or revert")] {
        for (is_synced, scope, expected) in [
            (false, FailoverScope::Protected, host(1)),
            (false, FailoverScope::All, host(2)),
            (true, FailoverScope::Protected, host(2)),
        ] {
            let (mut lab, mut fleet) = lab(2);
            report_current_replica(&mut lab);
            change(&mut lab);
            lab.report(1, VmState::Running, "").unwrap();
            if is_synced {
                report_current_replica(&mut lab);
            }
            let why = lab.state.why_unprotected(db(&lab.state)).unwrap_or_default();
            assert_eq!(why.contains(cause), !is_synced, "{why}");
            lose(&mut lab, host(1), scope);
            settle(&mut lab, &mut fleet, at(2));
            assert_eq!(db(&lab.state).status.host, Some(expected), "{cause}");
        }
    }
}

#[test]
fn failover_is_skipped_if_the_replica_was_lost_meanwhile() {
    let (mut lab, _) = lab(2);
    report_replica(&mut lab, host(2), Some(NOON));
    lose(&mut lab, host(1), FailoverScope::Protected);
    let generation = lab.state.host(host(1)).unwrap().status.generation;
    report_replica(&mut lab, host(2), None);
    let moves = vec![(vm(1), Some(host(2)))];
    lab.apply(HostCommand::FailOver { host: host(1), generation, moves }).unwrap();
    assert_eq!(db(&lab.state).status.host, Some(host(1)));
}

#[test]
fn replica_survives_removal_of_the_lost_host() {
    for (copied_at, target) in [(Some(NOON), TargetState::Running), (None, TargetState::Stopped)] {
        let (mut lab, mut fleet) = lab(3);
        let to = replica_host(&lab).unwrap();
        report_replica(&mut lab, to, copied_at);
        lose(&mut lab, host(1), FailoverScope::Protected);
        lab.apply(HostCommand::RemoveLost { host: host(1) }).unwrap();
        assert_eq!(db(&lab.state).status.target, target);
        settle(&mut lab, &mut fleet, at(1));
        let known = db(&lab.state);
        assert_eq!(known.status.origin == DiskOrigin::Replica, copied_at.is_some());
        assert!(copied_at.is_none() || known.status.host == Some(to));
    }
}

#[test]
fn vm_stays_unplaced_if_its_replica_is_lost_before_promotion() {
    let (mut lab, mut fleet) = lab(3);
    let to = replica_host(&lab).unwrap();
    report_replica(&mut lab, to, Some(NOON));
    lose(&mut lab, host(1), FailoverScope::Protected);
    lab.apply(HostCommand::RemoveLost { host: host(1) }).unwrap();
    lose(&mut lab, to, FailoverScope::Protected);
    lab.apply(HostCommand::RemoveLost { host: to }).unwrap();
    settle(&mut lab, &mut fleet, at(1));
    assert_eq!(db(&lab.state).status.host, None, "it would have empty disks");
    lab.edit(1, spec(None), 80).unwrap();
    settle(&mut lab, &mut fleet, at(2));
    assert_eq!(
        (db(&lab.state).status.host, db(&lab.state).status.origin),
        (Some(host(3)), DiskOrigin::Image)
    );
}

#[test]
fn host_with_the_only_replica_cannot_be_removed() {
    let (mut lab, _) = lab(2);
    report_replica(&mut lab, host(2), Some(NOON));
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    let refused = lab.apply(Command::delete::<HostSpec>(host(2), None)).unwrap_err().message;
    assert!(refused.contains("the only replica of VM db"), "{refused}");
    let hosts = vec![(host(1), Connectivity::Connected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    lab.apply(Command::delete::<HostSpec>(host(2), None)).unwrap();
    assert_eq!((replica_host(&lab), parts(&lab, 1)), (None, vec![]));
}

#[test]
fn old_replica_is_kept_until_the_new_one_is_complete() {
    let (mut lab, mut fleet) = lab(3);
    let first = replica_host(&lab).unwrap();
    report_replica(&mut lab, first, Some(NOON));
    let hosts = vec![(first, Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    for second in 0..600 {
        contact_from_all_but(first, &mut fleet, at(second));
        settle(&mut lab, &mut fleet, at(second));
    }
    assert_eq!(replica_host(&lab), Some(first), "the grace period has not ended");
    contact_from_all_but(first, &mut fleet, at(620));
    settle(&mut lab, &mut fleet, at(620));
    let second = replica_host(&lab).unwrap();
    assert_ne!(second, first);
    assert_eq!(db(&lab.state).status.replicas.complete().unwrap().host, first);
    assert_eq!(parts(&lab, 2), [ReplicationSide::Receiver { from: None }]);
    report_replica(&mut lab, second, Some(NOON));
    assert_eq!(db(&lab.state).status.replicas.iter().count(), 1);
    assert_eq!(parts(&lab, 2), []);
    assert_eq!(lab.state.host(first).unwrap().status.allocated.disk, ByteCount::ZERO);
}

#[test]
fn migrating_to_the_replica_host_drops_the_replica() {
    let (mut lab, mut fleet) = lab(2);
    report_replica(&mut lab, host(2), Some(NOON));
    let migrate = Command::Vm(VmCommand::Migrate {
        vm: vm(1),
        to: Some(host(2)),
        operation: operation(70),
        expected: None,
        auto_converge: false,
    });
    lab.apply(migrate).unwrap();
    assert_eq!(parts(&lab, 2), [ReplicationSide::Receiver { from: Some(host(1)) }]);
    let entry = lab.state.desired_set(host(2)).unwrap().vms[0].clone();
    let seen =
        novacron_protocol::wire::desired::ObservedVm::new(vm(1), entry.revision, VmState::Running);
    lab.apply(HostCommand::Observe { host: host(2), generation: entry.revision, vms: vec![seen] })
        .unwrap();
    assert_eq!((db(&lab.state).status.host, replica_host(&lab)), (Some(host(2)), None));
    settle(&mut lab, &mut fleet, at(5));
    assert_eq!(replica_host(&lab), None, "the migration is not cleaned up yet");
}

fn report_sender(lab: &mut Fixture, status: ReplicaStatus) {
    let replicas = vec![ObservedReplica { vm: vm(1), status }];
    lab.apply(HostCommand::ObserveReplicas { host: host(1), replicas }).unwrap();
}

#[test]
fn replica_with_the_only_current_data_is_neither_moved_nor_removed() {
    let (mut lab, mut fleet) = synchronous_lab();
    lab.add_host(3, 8, 8);
    lab.offer_pools(3, &[("zfs", 150, 7)]);
    report_sender(&mut lab, ReplicaStatus::Ahead("a disk has failed".to_owned()));
    let delete = VmAction::Delete { keep_disks: false, purge: false };
    assert!(lab.act(1, delete, 70).unwrap_err().message.contains("has a failed disk"));
    assert!(lab.apply(VmCommand::PlaceReplica { vm: vm(1), host: host(3) }).is_err());
    let remove = Command::Delete { id: ResourceId::Host(host(2)), expected: None };
    assert!(lab.apply(remove).unwrap_err().message.contains("only replica"));

    lose(&mut lab, host(1), FailoverScope::Protected);
    settle(&mut lab, &mut fleet, at(1));
    assert_eq!(db(&lab.state).status.host, Some(host(2)));
    assert!(!lab.state.activities(db(&lab.state)).contains(&VmActivity::UsingReplica));
}

#[test]
fn removal_of_a_lost_host_starts_no_vm_from_a_stale_replica() {
    for (error, target) in
        [("", TargetState::Running), ("it is disconnected", TargetState::Stopped)]
    {
        let (mut lab, _) = synchronous_lab();
        report_sender(&mut lab, ReplicaStatus::Sender(error.to_owned()));
        lose(&mut lab, host(1), FailoverScope::Protected);
        lab.apply(HostCommand::RemoveLost { host: host(1) }).unwrap();
        assert_eq!(db(&lab.state).status.target, target);
    }
}

#[test]
fn synchronous_replica_that_is_known_to_lack_writes_needs_a_second_confirmation() {
    for (error, host_after) in [("", 2), ("it is disconnected", 1)] {
        let (mut lab, mut fleet) = synchronous_lab();
        report_sender(&mut lab, ReplicaStatus::Sender(error.to_owned()));
        lab.apply(VmCommand::PlaceReplica { vm: vm(1), host: host(2) }).unwrap();
        lose(&mut lab, host(1), FailoverScope::Protected);
        settle(&mut lab, &mut fleet, at(1));
        assert_eq!(db(&lab.state).status.host, Some(host(host_after)));
        lose(&mut lab, host(1), FailoverScope::All);
        settle(&mut lab, &mut fleet, at(2));
        let status = &db(&lab.state).status;
        assert_eq!((status.host, status.origin), (Some(host(2)), DiskOrigin::Replica));
        assert_eq!(replica_host(&lab), Some(host(1)), "its disks need only the changes");
    }
}

#[test]
fn vm_swaps_places_with_its_synchronous_replica_without_needing_more_space() {
    let (mut lab, _) = synchronous_lab();
    let (operation, to) = (operation(70), Some(host(2)));
    lab.apply(VmCommand::Migrate {
        vm: vm(1),
        to,
        operation,
        expected: None,
        auto_converge: false,
    })
    .unwrap();
    let entry = lab.state.desired_set(host(2)).unwrap().vms[0].clone();
    assert!(entry.migrates_to_replica);
    let seen =
        novacron_protocol::wire::desired::ObservedVm::new(vm(1), entry.revision, VmState::Running);
    lab.apply(HostCommand::Observe { host: host(2), generation: entry.revision, vms: vec![seen] })
        .unwrap();
    assert_eq!((db(&lab.state).status.host, replica_host(&lab)), (Some(host(2)), Some(host(1))));
    for host in [1, 2].map(host) {
        assert_eq!(lab.state.host(host).unwrap().status.allocated, lab.state.usage_of(host));
    }
}

#[test]
fn invalid_replication_settings_are_rejected() {
    let (mut lab, _) = lab(2);
    for (every, text) in [(59_000, "must be 1m to 7d, not 59s"), (700_000_000, "must be 1m to 7d")]
    {
        let (named, message) =
            field(lab.edit(1, spec(Some(Replication::Every(Millis(every)))), 80));
        assert_eq!(named, "replicate");
        assert!(message.contains(text), "{message}");
    }
    let mut without = spec(EVERY);
    without.disks.clear();
    let mut new = fixture::new_vm(2, "bare");
    *new.spec = without;
    let (named, message) = field(lab.apply(VmCommand::Create(new)));
    assert_eq!((named.as_str(), message.contains("at least one disk")), ("replicate", true));
    lab.edit(1, spec(None), 81).unwrap();
    assert_eq!((replica_host(&lab), parts(&lab, 1), parts(&lab, 2)), (None, vec![], vec![]));
    lab.edit(1, spec(EVERY), 82).unwrap();
    lab.apply(VmCommand::PlaceReplica { vm: vm(1), host: host(2) }).unwrap();
    lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 83).unwrap();
    lab.report(1, VmState::Absent, "").unwrap();
    assert_eq!((lab.state.vm(vm(1)), parts(&lab, 2)), (None, vec![]));
}

#[test]
fn replicas_per_host_are_limited() {
    let mut lab = Fixture::new();
    for n in 1..=4 {
        lab.add_host(n, 2_000, 2_000);
    }
    let mut kept = 0;
    for n in 1_000..=1_000 + REPLICAS_PER_HOST_MAX as u128 {
        let mut new = fixture::new_vm(n, &format!("vm-{n}"));
        *new.spec = spec(EVERY);
        new.spec.disks[0].size = ByteCount::mib(1);
        lab.apply(VmCommand::Create(new)).unwrap();
        lab.apply(VmCommand::Place { vm: vm(n), host: host(1 + n % 3) }).unwrap();
        kept +=
            usize::from(lab.apply(VmCommand::PlaceReplica { vm: vm(n), host: host(4) }).is_ok());
    }
    assert_eq!(kept, REPLICAS_PER_HOST_MAX);
}

#[test]
fn replica_reports_are_recorded_once() {
    let (mut lab, mut fleet) = lab(2);
    let failure =
        |text: &str| ObservedReplica { vm: vm(1), status: ReplicaStatus::Sender(text.into()) };
    let whole = ObservedReplica { vm: vm(1), status: ReplicaStatus::Receiver(Some(NOON)) };
    fleet.handle_replicas(at(1), host(1), vec![failure("no room")]);
    fleet.handle_replicas(at(1), host(2), vec![whole]);
    settle(&mut lab, &mut fleet, at(1));
    let replicas = &db(&lab.state).status.replicas;
    assert_eq!(
        (replicas.last_error.as_str(), replicas.complete().unwrap().at),
        ("no room", Some(NOON))
    );
    assert_eq!(fleet.reconcile(at(9), lab.clock(), &lab.state), []);
}

#[test]
fn ha_policy_must_match_replication() {
    let (mut lab, _) = lab(2);
    for (ha, every) in [(HaPolicy::Restart, None), (HaPolicy::Recreate, EVERY)] {
        assert_eq!(field(lab.edit(1, VmSpec { ha, ..spec(every) }, 80)).0, "ha");
    }
}

#[test]
fn failover_without_a_replica_keeps_the_old_disks_even_if_the_vm_is_deleted() {
    for (ha, scope) in
        [(HaPolicy::Recreate, FailoverScope::Protected), (HaPolicy::None, FailoverScope::All)]
    {
        let (mut lab, mut fleet) = lab(2);
        lab.edit(1, VmSpec { ha, ..spec(None) }, 80).unwrap();
        lose(&mut lab, host(1), scope);
        settle(&mut lab, &mut fleet, at(1));
        assert_eq!(db(&lab.state).status.host, Some(host(2)));
        lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 81).unwrap();
        lab.report(1, VmState::Absent, "").unwrap();
        let left = lab.state.desired_set(host(1)).unwrap().vms.remove(0);
        assert_eq!((left.target, left.retention), (TargetState::Absent, DiskRetention::All));
    }
}

#[test]
fn last_replica_is_retained_when_replication_ends() {
    for deletes in [false, true] {
        let (mut lab, mut fleet) = lab(2);
        report_replica(&mut lab, host(2), Some(NOON));
        lose(&mut lab, host(1), FailoverScope::Protected);
        lab.apply(HostCommand::RemoveLost { host: host(1) }).unwrap();
        if deletes {
            lab.act(1, VmAction::Delete { keep_disks: true, purge: false }, 80).unwrap();
        } else {
            lab.edit(1, spec(None), 80).unwrap();
        }
        report_replica(&mut lab, host(2), Some(NOON));
        assert_eq!(parts(&lab, 2), [ReplicationSide::Retain(None)]);
        let done = ObservedReplica { vm: vm(1), status: ReplicaStatus::Receiver(None) };
        fleet.handle_replicas(at(1), host(2), vec![done]);
        settle(&mut lab, &mut fleet, at(1));
        assert_eq!(parts(&lab, 2), []);
    }
}

#[test]
fn replica_of_a_failed_vm_is_retained_unless_the_vm_has_run_since() {
    let retained = vec![ReplicationSide::Retain(None)];
    for (later, expected) in [(VmState::Stopped, retained), (VmState::Running, Vec::new())] {
        let (mut lab, _) = lab(2);
        report_replica(&mut lab, host(2), Some(NOON));
        lab.report(1, VmState::Failed, "a disk is missing").unwrap();
        lab.report(1, later, "").unwrap();
        lab.act(1, VmAction::Delete { keep_disks: true, purge: false }, 80).unwrap();
        lab.report(1, VmState::Absent, "").unwrap();
        assert_eq!(parts(&lab, 2), expected);
    }
}

#[test]
fn replica_is_retained_if_its_host_fails_before_promoting_it() {
    let (mut lab, mut fleet) = lab(3);
    report_replica(&mut lab, host(2), Some(NOON));
    for n in [1, 2] {
        lose(&mut lab, host(n), FailoverScope::All);
        settle(&mut lab, &mut fleet, at(1));
    }
    assert_eq!(db(&lab.state).status.host, Some(host(2)), "the VM waits for its replica's host");
    lab.act(1, VmAction::Delete { keep_disks: true, purge: false }, 80).unwrap();
    settle(&mut lab, &mut fleet, at(2));
    assert_eq!(parts(&lab, 2), [ReplicationSide::Retain(None)]);
    let left = lab.state.desired_set(host(1)).unwrap().vms.remove(0);
    assert_eq!((left.target, left.retention), (TargetState::Absent, DiskRetention::All));
    assert_eq!(left.spec.errors(), [], "a host must be able to report it after a restore");
}

#[test]
fn replica_reserves_space_in_its_pool_as_the_disk_grows() {
    let (mut lab, mut fleet) = lab(2);
    lab.offer_pools(1, &[("fast", 100, 1)]);
    lab.offer_pools(2, &[("fast", 100, 1)]);
    let pool = fixture::name("fast");
    let reserved =
        |lab: &Fixture| lab.state.host(host(2)).unwrap().status.allocated.pools.get(&pool).copied();
    for (step, size) in [(1_u64, ByteCount::gib(40)), (2, ByteCount::gib(90))] {
        let mut spec = spec(EVERY);
        let disk = DataDisk::new(fixture::name("logs"), size);
        spec.disks.push(DataDisk { pool: Some(pool.clone()), ..disk });
        lab.edit(1, spec, 900 + u128::from(step)).unwrap();
        lab.report(1, VmState::Running, "").unwrap();
        settle(&mut lab, &mut fleet, at(2 * step));
        assert_eq!(reserved(&lab), Some(size));
    }
    let plain = VmSpec { ha: HaPolicy::Recreate, replicate: None, ..db(&lab.state).spec.clone() };
    lab.edit(1, plain, 903).unwrap();
    assert_eq!(reserved(&lab), None);
}

#[test]
fn image_of_a_retained_replica_cannot_be_deleted() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    let (mut image, id) = (fixture::new_image(), ImageId(Digest([9; 32])));
    (image.name, image.operation) = ("disk".parse().unwrap(), operation(501));
    (image.boot.image, image.boot.files[0].role) = (id, FileRole::RawDisk);
    lab.apply(Command::Image(ImageCommand::Import(image))).unwrap();
    let mut new = fixture::new_vm(1, "db");
    *new.spec = VmSpec { image: Some(id), ..spec(EVERY) };
    lab.apply(VmCommand::Create(new)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    settle(&mut lab, &mut FleetController::new(at(0), TIMEOUT), at(0));
    report_replica(&mut lab, host(2), Some(NOON));
    lose(&mut lab, host(1), FailoverScope::Protected);
    lab.apply(HostCommand::RemoveLost { host: host(1) }).unwrap();
    lab.act(1, VmAction::Delete { keep_disks: true, purge: false }, 80).unwrap();
    let deleted = lab.apply(Command::Delete { id: ResourceId::Image(id), expected: None });
    assert!(deleted.unwrap_err().message.contains("remove its label `retained-replica`"));
}
