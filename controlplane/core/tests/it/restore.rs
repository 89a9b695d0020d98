//! Tests of restoring a backup and resyncing from the agents.

use std::collections::{BTreeMap, BTreeSet};

use novacron_controlplane_core::apply::RestoreParams;
use novacron_controlplane_core::command::{
    ClusterCommand, HostCommand, NewUser, VmAction, VmCommand,
};
use novacron_controlplane_core::resources::host::HostSpec;
use novacron_controlplane_core::resources::member::MemberSpec;
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Command, State, scheduler};
use novacron_protocol::host::Connectivity;
use novacron_protocol::storage::missing::DiskSource;
use novacron_protocol::storage::replica::{
    ObservedReplica, ReplicaStatus, Replication, ReplicationSide,
};
use novacron_protocol::storage::trash::{TrashKind, TrashListing, TrashPart};
use novacron_protocol::vm::{DataDisk, DiskRetention, StopMode, TargetState, VmState};
use novacron_protocol::wire::desired::{DesiredSet, DesiredVm, ObservedVm};
use novacron_protocol::{
    ByteCount, Digest, Generation, MemberId, Millis, ObjectId, Timestamp, UserId,
};
use proptest::prelude::*;

use crate::fixture::{self, Fixture, SECRET, host, id, image, name, new_vm, operation, vm};

const HOSTS: u128 = 3;
/// Time of the simulated restore in seconds since 1970, later than any time in the test fixture.
const LATER_S: u64 = 1_763_713_201;

/// A cluster restored from `backup`, whose admin has not waited for any host.
pub(crate) fn restored(backup: &State) -> Fixture {
    let mut lab = in_recovery_mode(backup);
    lab.apply(ClusterCommand::AcceptRestore { force: true }).unwrap();
    lab
}

pub(crate) fn in_recovery_mode(backup: &State) -> Fixture {
    let state = backup.clone().restored(&restore_params(backup, LATER_S)).unwrap();
    Fixture { index: state.applied().0, state, now: LATER_S + 1 }
}

fn restore_params(backup: &State, at_s: u64) -> RestoreParams {
    let at = Timestamp(at_s * 1000);
    let member = Manifest::new(
        backup.first_member_after(at),
        name("m1"),
        MemberSpec { addresses: fixture::addresses(1), key: Digest([21; 32]) },
    );
    let admin = NewUser { id: UserId::from_uuid(id(77)), name: name("restorer"), secret: SECRET };
    RestoreParams { at, trusts_clock: false, member, admin, images: BTreeSet::from([image()]) }
}

/// Pairs each VM in `set` with the power state that it would report after reaching its desired
/// state.
fn states_of(set: &DesiredSet) -> Vec<(DesiredVm, VmState)> {
    let state = |vm: &DesiredVm| match vm.target {
        TargetState::Running => VmState::Running,
        TargetState::Stopped | TargetState::Absent => VmState::Stopped,
        TargetState::Paused => VmState::Paused,
    };
    set.vms.iter().map(|vm| (vm.clone(), state(vm))).collect()
}

/// Simulates host `n` reporting its VMs after the control plane was restored from a backup. `held`
/// is the desired state that the host had saved before the restore.
pub(crate) fn resync(lab: &mut Fixture, n: u128, held: &DesiredSet) {
    lab.apply(HostCommand::ResyncVms { host: host(n), held: states_of(held) }).unwrap();
    let vms = held.vms.iter().map(|vm| vm.id).collect();
    lab.apply(HostCommand::FinishResync { host: host(n), generation: held.generation, vms })
        .unwrap();
}

#[test]
fn resync_recreates_a_project_that_is_newer_than_the_backup() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    let mut after = restored(&lab.state);
    lab.run_vm(1, "web", 1);
    lab.run_vm(2, "db", 1);
    let mut held = lab.state.desired_set(host(1)).unwrap();
    let in_shop = &mut held.vms[1];
    (in_shop.name, in_shop.project) = (name("web"), Some(name("shop")));
    resync(&mut after, 1, &held);
    let vms = after.state.vms().map(|it| format!("{}/{}", it.meta.project, it.meta.name));
    assert_eq!(vms.collect::<Vec<_>>(), ["default/web", "shop/web"]);
    assert!(after.state.project("shop").is_some());
}

#[test]
fn counters_resume_above_any_value_of_the_lost_cluster() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    let backup = lab.state.clone();
    let after_restore = in_recovery_mode(&backup).state;
    let members: Vec<MemberId> = after_restore.members().map(|member| member.meta.id).collect();
    assert_eq!(members, [MemberId(LATER_S)], "the old members are removed");
    let restore = after_restore.last_restore().unwrap();
    assert_eq!((restore.from, restore.first_member), (backup.applied(), members[0]));
    let counts =
        [after_restore.applied().0, after_restore.host(host(1)).unwrap().status.generation.0];
    assert_eq!(counts, [LATER_S * 1_000_000; 2]);
    assert!(counts[0] < 1 << 53, "the index is not exact as a JSON number");
    let again =
        after_restore.clone().restored(&restore_params(&after_restore, LATER_S + 1)).unwrap();
    assert!(again.applied().0 >= after_restore.applied().0 + 1_000_000);
    assert_eq!(again.users().count(), 2, "a second restore replaces the administrator");
}

/// Three hosts. The VM `db` runs on the first, and needs a replica.
fn with_replicated_vm() -> Fixture {
    let mut lab = Fixture::new();
    for n in 1..=3 {
        lab.add_host(n, 8, 8);
    }
    let mut new = fixture::new_vm(1, "db");
    new.spec.disks = vec![DataDisk::new(name("data"), ByteCount::gib(1))];
    new.spec.replicate = Some(Replication::Every(Millis(900_000)));
    lab.apply(VmCommand::Create(new)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    lab
}

/// Replicates `db` to the second host and starts it there. Returns the state and the first host's
/// desired set from before the failover.
fn fail_over(lab: &mut Fixture) -> (State, DesiredSet) {
    lab.apply(VmCommand::PlaceReplica { vm: vm(1), host: host(2) }).unwrap();
    let status = ReplicaStatus::Receiver(Some(Timestamp(1)));
    let replicas = vec![ObservedReplica { vm: vm(1), status }];
    lab.apply(HostCommand::ObserveReplicas { host: host(2), replicas }).unwrap();
    let (backup, stale) = (lab.state.clone(), lab.state.desired_set(host(1)).unwrap());

    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    let (generation, moves) = (stale.generation, vec![(vm(1), Some(host(2)))]);
    lab.apply(HostCommand::FailOver { host: host(1), generation, moves }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    (backup, stale)
}

#[test]
fn replica_placed_after_the_backup_is_kept() {
    let mut lab = with_replicated_vm();
    lab.apply(VmCommand::PlaceReplica { vm: vm(1), host: host(3) }).unwrap();
    let backup = lab.state.clone();
    lab.apply(VmCommand::PlaceReplica { vm: vm(1), host: host(2) }).unwrap();
    let held = lab.state.desired_set(host(2)).unwrap();
    assert_eq!(held.replicas.len(), 1);

    let mut after = restored(&backup);
    after.apply(HostCommand::resync_replicas(host(2), &held.replicas)).unwrap();
    resync(&mut after, 2, &held);
    assert_eq!(after.state.desired_set(host(2)).unwrap().replicas, held.replicas);
    let late = after.apply(HostCommand::resync_replicas(host(2), &held.replicas));
    assert!(late.is_err(), "the host has already resynced");
}

#[test]
fn replica_that_a_recovery_passed_over_is_kept_if_the_backup_lacks_it() {
    let mut lab = with_replicated_vm();
    let before_the_replica = lab.state.clone();
    let mut before_the_vm = Fixture::new();
    for n in 1..=3 {
        before_the_vm.add_host(n, 8, 8);
    }
    lab.apply(VmCommand::PlaceReplica { vm: vm(1), host: host(2) }).unwrap();
    // The second host misses the order to keep its replica.
    let receiver = lab.state.desired_set(host(2)).unwrap();
    let generation = lab.state.vm(vm(1)).unwrap().status.revision;
    let mut report = ObservedVm::new(vm(1), generation, VmState::Failed);
    report.missing_disks = vec![name("data")];
    lab.apply(HostCommand::Observe { host: host(1), generation, vms: vec![report] }).unwrap();
    let (from, operation) = (DiskSource::Empty, Some(operation(50)));
    lab.apply(VmCommand::Recover { vm: vm(1), from, operation, expected: None }).unwrap();
    let owner = lab.state.desired_set(host(1)).unwrap();

    for backup in [&before_the_vm.state, &before_the_replica] {
        for order in [[(1, &owner), (2, &receiver)], [(2, &receiver), (1, &owner)]] {
            let mut after = in_recovery_mode(backup);
            for (n, held) in order {
                after.apply(HostCommand::resync_replicas(host(n), &held.replicas)).unwrap();
                resync(&mut after, n, held);
            }
            after.apply(ClusterCommand::AcceptRestore { force: true }).unwrap();
            let replicas = after.state.desired_set(host(2)).unwrap().replicas;
            assert_eq!(replicas[0].side, ReplicationSide::Retain(None), "h{} is first", order[0].0);
        }
    }
}

#[test]
fn host_that_missed_a_failover_does_not_overwrite_the_newer_replica() {
    let mut lab = with_replicated_vm();
    let (backup, stale) = fail_over(&mut lab);
    lab.apply(VmCommand::PlaceReplica { vm: vm(1), host: host(3) }).unwrap();
    let [owner, receiver] = [2, 3].map(|n| lab.state.desired_set(host(n)).unwrap());
    let reinstalled =
        DesiredSet { generation: Generation(0), vms: vec![], replicas: vec![], ..owner.clone() };

    let kept = ReplicationSide::Retain(None);
    let updated = ReplicationSide::Receiver { from: Some(host(2)) };
    for (second, expected) in [(Some(&reinstalled), &kept), (None, &kept), (Some(&owner), &updated)]
    {
        for order in [[1, 2, 3], [3, 2, 1], [2, 3, 1], [1, 3, 2]] {
            let mut after = in_recovery_mode(&backup);
            let sets = BTreeMap::from([(1, Some(&stale)), (2, second), (3, Some(&receiver))]);
            for n in order {
                let Some(held) = sets[&n] else { continue };
                after.apply(HostCommand::resync_replicas(host(n), &held.replicas)).unwrap();
                resync(&mut after, n, held);
            }
            after.apply(ClusterCommand::AcceptRestore { force: true }).unwrap();
            let replicas = after.state.desired_set(host(3)).unwrap().replicas;
            assert_eq!(&replicas[0].side, expected, "in the order {order:?}");
        }
    }
}

#[test]
fn owner_of_a_migrating_vm_does_not_depend_on_resync_order() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    lab.run_vm(1, "web", 1);
    let backup = lab.state.clone();
    let (to, operation) = (Some(host(2)), operation(50));
    lab.apply(VmCommand::Migrate {
        vm: vm(1),
        to,
        operation,
        expected: None,
        auto_converge: false,
    })
    .unwrap();
    let held = [1, 2].map(|n| lab.state.desired_set(host(n)).unwrap());
    // Test a restore before the migration's switchover, when the source owns the VM, and after it,
    // when the destination does.
    for (states, owner) in
        [([VmState::Running, VmState::Preparing], 1), ([VmState::Stopped, VmState::Running], 2)]
    {
        for order in [[0, 1], [1, 0]] {
            let mut lab = restored(&backup);
            for at in order {
                let (set, host) = (&held[at], host(at as u128 + 1));
                let held = set.vms.iter().map(|vm| (vm.clone(), states[at])).collect();
                lab.apply(HostCommand::ResyncVms { host, held }).unwrap();
                let (generation, vms) = (set.generation, vec![vm(1)]);
                lab.apply(HostCommand::FinishResync { host, generation, vms }).unwrap();
            }
            let known = lab.state.vm(vm(1)).unwrap();
            assert_eq!(known.status.host, Some(host(owner)), "{states:?} in order {order:?}");
            assert!(
                u64::from(known.status.attempts) >= LATER_S,
                "migration numbers are not reused"
            );
            let desired = [1, 2].map(|n| lab.state.desired_set(host(n)).unwrap().vms);
            match owner {
                1 => {
                    assert_eq!(desired[0], held[0].vms);
                    assert_eq!(desired[1][0].migration_role, held[1].vms[0].migration_role);
                }
                _ => assert_eq!((desired[0].len(), desired[1].len()), (0, 1)),
            }
        }
    }
}

#[test]
fn recovery_reimports_lost_changes_from_the_hosts() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    lab.create_vm(1, "web").unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    let left = lab.state.clone();
    lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 900).unwrap();
    lab.report(1, VmState::Absent, "").unwrap();
    lab.create_vm(2, "web").unwrap();
    lab.apply(VmCommand::Place { vm: vm(2), host: host(2) }).unwrap();
    let held = [1, 2].map(|n| lab.state.desired_set(host(n)).unwrap());

    let last = left.applied();
    let mut lab = Fixture { index: last.0 + 1_000_000_000, state: left, now: lab.now };
    lab.apply(ClusterCommand::Recover { survivor: MemberId(1), last }).unwrap();
    for n in [1, 2] {
        assert_eq!(lab.state.desired_set(host(n)), None, "host {n} must resync first");
        resync(&mut lab, n, &held[n as usize - 1]);
        let desired = lab.state.desired_set(host(n)).unwrap();
        assert_eq!(desired.vms, held[n as usize - 1].vms, "host {n}");
    }
}

#[test]
fn a_clock_that_is_behind_the_backup_is_refused() {
    let mut lab = Fixture::new();
    lab.now = LATER_S + 10;
    lab.create_vm(1, "web").unwrap();
    let refused = lab.state.clone().restored(&restore_params(&lab.state, LATER_S));
    assert!(refused.unwrap_err().message.contains("clock"));
}

#[test]
fn backup_from_a_clock_that_was_ahead_is_restored_at_a_trusted_time() {
    let mut lab = Fixture::new();
    lab.now = LATER_S + 400 * 86_400;
    lab.add_host(1, 8, 8);
    lab.apply(HostCommand::SetConnectivity { hosts: vec![(host(1), Connectivity::Disconnected)] })
        .unwrap();
    let params = RestoreParams { trusts_clock: true, ..restore_params(&lab.state, LATER_S) };
    let state = lab.state.restored(&params).unwrap();
    assert_eq!(state.host(host(1)).unwrap().status.connectivity_since, params.at);
}

#[test]
fn host_gets_no_desired_set_or_vm_before_resync() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "placed").unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.create_vm(2, "waits").unwrap();
    let held = lab.state.desired_set(host(1)).unwrap();
    let mut lab = restored(&lab.state);
    let hosts = vec![(host(1), Connectivity::Connected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    assert_eq!(lab.state.desired_set(host(1)), None);
    lab.create_vm(3, "new").unwrap();
    let chosen = |lab: &Fixture, n| scheduler::choose(&lab.state, lab.state.vm(vm(n)).unwrap());
    assert_eq!([chosen(&lab, 2), chosen(&lab, 3)], [None, None]);
    let place = lab.apply(VmCommand::Place { vm: vm(2), host: host(1) }).unwrap_err();
    assert!(place.message.contains("may be running on a host"), "{place}");
    resync(&mut lab, 1, &held);
    let desired = lab.state.desired_set(host(1)).unwrap();
    assert!(
        desired.generation > held.generation && desired.vms == held.vms,
        "the VMs are unchanged"
    );
    assert_eq!([chosen(&lab, 2), chosen(&lab, 3)], [Some(host(1)); 2]);
}

#[test]
fn resync_keeps_changes_that_the_host_has_not_received() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    for n in [1, 2] {
        lab.create_vm(n, &format!("vm-{n}")).unwrap();
        lab.apply(VmCommand::Place { vm: vm(n), host: host(1) }).unwrap();
    }
    let held = lab.state.desired_set(host(1)).unwrap();
    lab.create_vm(3, "unsent").unwrap();
    lab.apply(VmCommand::Place { vm: vm(3), host: host(1) }).unwrap();
    let mut lab = restored(&lab.state);
    lab.act(2, VmAction::Stop(StopMode::Graceful), 900).unwrap();
    resync(&mut lab, 1, &held);
    let desired = lab.state.desired_set(host(1)).unwrap().vms;
    let targets: Vec<_> = desired.iter().map(|vm| (vm.name.as_str(), vm.target)).collect();
    let (running, stopped) = (TargetState::Running, TargetState::Stopped);
    assert_eq!(targets, [("vm-1", running), ("vm-2", stopped), ("unsent", running)]);
}

#[test]
fn one_shot_action_numbers_are_not_reused_after_a_restore() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.run_vm(1, "web", 1);
    let backup = lab.state.clone();
    let action = |lab: &Fixture| lab.state.desired_set(host(1)).unwrap().vms[0].action.clone();
    for op in 900..905 {
        lab.act(1, VmAction::Reset, op).unwrap();
    }
    let last = action(&lab).unwrap();
    // Run twice: first with the reset as the VM's latest action, then with a restart that
    // supersedes the reset.
    for is_covered in [false, true] {
        if is_covered {
            lab.act(1, VmAction::Restart(StopMode::Force), 905).unwrap();
        }
        let mut after = restored(&backup);
        resync(&mut after, 1, &lab.state.desired_set(host(1)).unwrap());
        assert_eq!(action(&after), (!is_covered).then(|| last.clone()), "it is not done again");
        let hosts = vec![(host(1), Connectivity::Connected)];
        after.apply(Command::Host(HostCommand::SetConnectivity { hosts })).unwrap();
        after.report(1, VmState::Running, "").unwrap();
        after.act(1, VmAction::Reset, 950).unwrap();
        assert!(action(&after).unwrap().number > last.number);
    }
}

#[test]
fn host_that_was_removed_after_the_backup_can_be_removed_again_before_it_gets_anything() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    let held = lab.state.desired_set(host(1)).unwrap();
    let mut after = in_recovery_mode(&lab.state);
    resync(&mut after, 1, &held);
    assert_eq!(after.state.desired_set(host(1)), None);
    let inventory = after.state.host(host(1)).unwrap().status.inventory.clone().unwrap();
    after.apply(Command::delete::<HostSpec>(host(1), None)).unwrap();
    after.apply(ClusterCommand::AcceptRestore { force: false }).unwrap();
    after
        .apply(HostCommand::Adopt { host: host(1), inventory: Box::new(inventory), site: None })
        .unwrap_err();
}

#[test]
fn host_that_joined_after_the_backup_reregisters_unless_removed() {
    let mut lab = Fixture::new();
    let backup = lab.state.clone();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web").unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    let held = lab.state.desired_set(host(1)).unwrap();
    let inventory = lab.state.host(host(1)).unwrap().status.inventory.clone().unwrap();
    let adopt = Command::Host(HostCommand::Adopt {
        host: host(1),
        inventory: Box::new(inventory),
        site: None,
    });
    assert!(lab.apply(adopt.clone()).is_err(), "only after a restore");
    let mut lab = restored(&backup);
    lab.apply(adopt.clone()).unwrap();
    resync(&mut lab, 1, &held);
    assert_eq!(lab.state.desired_set(host(1)).unwrap().vms, held.vms);
    assert_eq!(lab.state.vm_by_name(&name("web")).unwrap().status.host, Some(host(1)));
    lab.apply(HostCommand::FinishResync {
        host: host(1),
        generation: held.generation,
        vms: vec![],
    })
    .expect_err("a host resyncs once");
    lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 900).unwrap();
    lab.report(1, VmState::Absent, "").unwrap();
    lab.apply(Command::delete::<HostSpec>(host(1), None)).unwrap();
    assert!(lab.apply(adopt).is_err(), "it was removed since");
}

#[test]
fn replica_of_a_vm_that_the_backup_lacks_is_retained() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    let held = lab.state.desired_set(host(1)).unwrap();
    let mut lab = restored(&lab.state);
    lab.apply(HostCommand::ResyncReplicas { host: host(1), vms: vec![vm(1)], senders: [].into() })
        .unwrap();
    resync(&mut lab, 1, &held);
    assert_eq!(
        lab.state.desired_set(host(1)).unwrap().replicas[0].side,
        ReplicationSide::Retain(None)
    );
}

#[test]
fn copy_left_by_a_failover_after_the_backup_becomes_volumes_whichever_host_reports_first() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    lab.run_vm(1, "web", 1);
    let backup = lab.state.clone();
    let old = lab.state.desired_set(host(1)).unwrap();
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    let moves = vec![(vm(1), Some(host(2)))];
    lab.apply(HostCommand::FailOver { host: host(1), generation: old.generation, moves }).unwrap();
    let new = lab.state.desired_set(host(2)).unwrap();

    for order in [[(2, &new), (1, &old)], [(1, &old), (2, &new)]] {
        let (mut after, accept) =
            (in_recovery_mode(&backup), ClusterCommand::AcceptRestore { force: false });
        for (n, set) in order {
            assert!(after.apply(accept.clone()).unwrap_err().message.contains("not reported"));
            // Without a lease, both hosts have stopped the VM.
            let (host, held) = (host(n), vec![(set.vms[0].clone(), VmState::Stopped)]);
            after.apply(HostCommand::ResyncVms { host, held }).unwrap();
            let (generation, vms) = (set.generation, vec![vm(1)]);
            after.apply(HostCommand::FinishResync { host, generation, vms }).unwrap();
        }
        assert_eq!([1, 2].map(|n| after.state.desired_set(host(n))), [None, None]);
        assert!(after.act(1, VmAction::Start, 5).unwrap_err().message.contains("recovery mode"));
        let differences = &after.state.recovery_mode().unwrap().differences;
        assert!(differences.iter().any(|it| it.contains("h1 has an older copy of VM web")));
        after.apply(accept).unwrap();
        assert_eq!(after.state.vm(vm(1)).unwrap().status.host, Some(host(2)));
        let left = after.state.desired_set(host(1)).unwrap().vms.remove(0);
        assert_eq!((left.target, left.retention), (TargetState::Absent, DiskRetention::All));
    }
}

#[test]
fn vm_that_was_deleted_after_a_failover_stays_deleted_whichever_host_reports_first() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    lab.run_vm(1, "web", 1);
    let held = [1, 2].map(|n| lab.state.desired_set(host(n)).unwrap());
    let (entry, epoch) = (ObjectId::from_uuid(id(70)), Some(held[0].vms[0].epoch + 1));
    let part = TrashPart { vm: Some(vm(1)), epoch, ..TrashPart::new(entry, TrashKind::Vm) };
    let mut inventory = lab.state.host(host(2)).unwrap().status.inventory.clone().unwrap();
    inventory.trash = vec![TrashListing { pool: None, parts: vec![part] }];

    for order in [[1, 2], [2, 1]] {
        let mut after = in_recovery_mode(&lab.state);
        for n in order {
            resync(&mut after, n, &held[n as usize - 1]);
            if n == 2 {
                let inventory = inventory.clone();
                after.apply(HostCommand::SetInventory { host: host(2), inventory }).unwrap();
            }
        }
        let differences = &after.state.recovery_mode().unwrap().differences;
        assert!(differences.iter().any(|it| it.contains("VM web was deleted")), "{differences:?}");
        after.apply(ClusterCommand::AcceptRestore { force: false }).unwrap();
        let left = after.state.desired_set(host(1)).unwrap().vms.remove(0);
        assert_eq!((left.target, left.retention), (TargetState::Absent, DiskRetention::All));
        after.state.undeleted_spec(after.state.trash().entry(entry).unwrap()).unwrap();
    }
}

#[test]
fn deletion_that_follows_a_failover_goes_on_whichever_host_reports_first() {
    let mut lab = with_replicated_vm();
    let (backup, stale) = fail_over(&mut lab);
    lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 50).unwrap();
    let deleting = lab.state.desired_set(host(2)).unwrap();

    for order in [[(1, &stale), (2, &deleting)], [(2, &deleting), (1, &stale)]] {
        let mut after = in_recovery_mode(&backup);
        for (n, held) in order {
            resync(&mut after, n, held);
            if n == 2 {
                let generation = held.generation;
                let vms = vec![ObservedVm::new(vm(1), held.vms[0].revision, VmState::Absent)];
                after.apply(HostCommand::Observe { host: host(2), generation, vms }).unwrap();
            }
        }
        after.apply(ClusterCommand::AcceptRestore { force: true }).unwrap();
        let [old, new] = [1, 2].map(|n| after.state.desired_set(host(n)).unwrap().vms.remove(0));
        assert_eq!((old.target, old.retention), (TargetState::Absent, DiskRetention::All));
        assert_eq!((new.target, new.trash), (TargetState::Absent, deleting.vms[0].trash));
    }
}

#[test]
fn vm_that_left_a_reinstalled_host_is_found_whichever_host_reports_first() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    lab.run_vm(1, "web", 1);
    // A migration gives the destination the same record.
    let moved = lab.state.desired_set(host(1)).unwrap();
    let reinstalled = DesiredSet { generation: Generation(0), vms: vec![], ..moved.clone() };

    for order in [[(1, &reinstalled), (2, &moved)], [(2, &moved), (1, &reinstalled)]] {
        let mut after = in_recovery_mode(&lab.state);
        for (n, held) in order {
            resync(&mut after, n, held);
        }
        let owner = after.state.vm(vm(1)).unwrap().status.host;
        assert_eq!(owner, Some(host(2)), "h{} is first", order[0].0);
    }
}

#[test]
fn vm_that_was_pending_gets_no_empty_disks_if_a_host_has_lost_its_records() {
    for is_reinstalled in [false, true] {
        let mut lab = Fixture::new();
        lab.add_host(1, 8, 8);
        lab.apply(VmCommand::Create(new_vm(1, "web"))).unwrap();
        let generation = Generation(u64::from(!is_reinstalled));
        let mut after = restored(&lab.state);
        after.apply(HostCommand::FinishResync { host: host(1), generation, vms: vec![] }).unwrap();
        let hosts = vec![(host(1), Connectivity::Connected)];
        after.apply(HostCommand::SetConnectivity { hosts }).unwrap();
        after.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
        assert_eq!(after.state.desired_set(host(1)).unwrap().vms[0].disks_created, is_reinstalled);
    }
}

#[derive(Debug, Clone)]
enum TestStep {
    /// Creates a VM with one of four names, so that names are reused.
    Create,
    Place(usize, u128),
    Stop(usize),
    Start(usize),
    Delete(usize),
}

fn test_step() -> impl Strategy<Value = TestStep> {
    prop_oneof![
        3 => Just(TestStep::Create),
        4 => (0..12_usize, 1..=HOSTS).prop_map(|(vm, host)| TestStep::Place(vm, host)),
        1 => (0..12_usize).prop_map(TestStep::Stop),
        1 => (0..12_usize).prop_map(TestStep::Start),
        2 => (0..12_usize).prop_map(TestStep::Delete),
    ]
}

fn play(lab: &mut Fixture, step: usize, test_step: &TestStep) {
    let op = 1_000 + step as u128;
    let pick = |lab: &Fixture, nth: usize| {
        let vms: Vec<u128> = lab.state.vms().map(|vm| vm.meta.id.as_uuid().as_u128()).collect();
        vms.get(nth % vms.len().max(1)).copied()
    };
    let _ = match *test_step {
        TestStep::Create => {
            let mut new = new_vm(100 + step as u128, &format!("vm-{}", step % 4));
            new.operation = operation(op);
            lab.apply(VmCommand::Create(new))
        }
        TestStep::Place(nth, on) => match pick(lab, nth) {
            Some(n) => lab.apply(VmCommand::Place { vm: vm(n), host: host(on) }),
            None => return,
        },
        TestStep::Stop(nth) | TestStep::Start(nth) | TestStep::Delete(nth) => {
            let Some(n) = pick(lab, nth) else { return };
            let action = match test_step {
                TestStep::Stop(_) => VmAction::Stop(StopMode::Graceful),
                TestStep::Start(_) => VmAction::Start,
                _ => VmAction::Delete { keep_disks: false, purge: false },
            };
            let is_deleted = action == VmAction::Delete { keep_disks: false, purge: false };
            let done = lab.act(n, action, op);
            if is_deleted && lab.state.vm(vm(n)).is_some() {
                lab.report(n, VmState::Absent, "").unwrap();
            }
            done
        }
    };
}

#[test]
fn a_host_that_lost_a_vm_before_the_backup_does_not_get_it_back() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    lab.run_vm(1, "web", 1);
    let old = lab.state.desired_set(host(1)).unwrap();
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    let (generation, moves) = (old.generation, vec![(vm(1), Some(host(2)))]);
    lab.apply(HostCommand::FailOver { host: host(1), generation, moves }).unwrap();
    assert_eq!(lab.state.vm(vm(1)).unwrap().status.host, Some(host(2)));

    let mut lab = restored(&lab.state);
    resync(&mut lab, 1, &old);
    assert_eq!(lab.state.vm(vm(1)).unwrap().status.host, Some(host(2)));
    let desired = lab.state.desired_set(host(1)).unwrap().vms;
    assert_eq!(
        desired.iter().map(|it| (it.id, it.target)).collect::<Vec<_>>(),
        [(vm(1), TargetState::Absent)]
    );
}

/// Applies random commands, takes a control-plane backup partway through, and restores that backup
/// at the end. The hosts then report their VMs in random order. Checks that each host keeps the VMs
/// that it had just before the restore.
fn check_random_histories(cases: u32) {
    proptest!(ProptestConfig::with_cases(cases), |(
        moves in prop::collection::vec(test_step(), 1..60),
        backup_at in any::<prop::sample::Index>(),
        order in Just([1, 2, 3_u128]).prop_shuffle()
    )| {
        let mut lab = Fixture::new();
        for n in 1..=HOSTS {
            lab.add_host(n, 12, 12);
        }
        let backup_at = backup_at.index(moves.len());
        let mut backup = lab.state.clone();
        for (step, test_step) in moves.iter().enumerate() {
            if step == backup_at {
                backup = lab.state.clone();
            }
            play(&mut lab, step, test_step);
        }
        let held = |n| lab.state.desired_set(host(n)).unwrap();
        let mut after = restored(&backup);
        for n in order {
            resync(&mut after, n, &held(n));
        }
        for n in 1..=HOSTS {
            let desired = after.state.desired_set(host(n)).unwrap();
            let mut expected = held(n);
            // Ignore VM names in the comparison, because a restore may rename a VM whose name was
            // reused after the backup.
            for (vm, desired) in expected.vms.iter_mut().zip(&desired.vms) {
                vm.name = desired.name.clone();
            }
            prop_assert_eq!(&desired.vms, &expected.vms);
            prop_assert!(desired.generation > expected.generation);
            let known = after.state.host(host(n)).unwrap();
            let used = after.state.usage_of(known.meta.id);
            prop_assert_eq!(&known.status.allocated, &used);
            prop_assert_eq!(used, lab.state.usage_of(host(n)));
        }
        let names: BTreeSet<_> = after.state.vms().map(|vm| vm.meta.name.clone()).collect();
        prop_assert_eq!(names.len(), after.state.vms().count(), "no name is there twice");
        let again = State::from_snapshot(&after.state.to_snapshot().unwrap()).unwrap();
        prop_assert_eq!(&again, &after.state, "derived maps included");
    });
}

#[test]
fn resync_reproduces_every_desired_set() {
    check_random_histories(64);
}

mod long {
    #[test]
    fn resync_reproduces_every_desired_set() {
        super::check_random_histories(1000);
    }
}
