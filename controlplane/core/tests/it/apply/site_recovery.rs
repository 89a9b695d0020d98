//! A site that is offline while the control plane is restored, and the restore accepted.

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{
    FailoverScope, HostCommand, ReportedTakeover, SiteCommand, VmAction, VmCommand,
};
use novacron_protocol::host::Connectivity;
use novacron_protocol::site::register::{Ownership, TakeoverCause};
use novacron_protocol::storage::replica::{DesiredReplica, Replication, ReplicationSide};
use novacron_protocol::vm::{
    DataDisk, DiskRetention, HaPolicy, StopMode, TargetState, VmState, VmStatus,
};
use novacron_protocol::wire::desired::DesiredSet;
use novacron_protocol::{ByteCount, Millis, Timestamp};

use super::site_voters::VotingSite;
use crate::fixture::{Fixture, host, name, new_vm, vm};
use crate::restore::{restored, resync};

/// Restores a backup in which host 1 runs an HA VM, host 2 is its peer and host 3 is in another site.
/// Returns the sets of the first two after a later failover that host 1 has missed.
fn restored_before_a_failover() -> (Fixture, DesiredSet, DesiredSet) {
    let mut lab = VotingSite::new(2).lab;
    let mut new = new_vm(1, "till");
    new.spec.ha = HaPolicy::Recreate;
    lab.apply(VmCommand::Create(new)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    lab.add_host(3, 8, 8);
    let (mut after, stale) = (restored(&lab.state), lab.state.desired_set(host(1)).unwrap());
    resync(&mut after, 3, &lab.state.desired_set(host(3)).unwrap());

    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    let generation = lab.state.host(host(1)).unwrap().status.generation;
    let moves = vec![(vm(1), Some(host(2)))];
    lab.apply(HostCommand::FailOver { host: host(1), generation, moves }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    (after, stale, lab.state.desired_set(host(2)).unwrap())
}

fn assert_is_set_aside(lab: &Fixture, n: u128) {
    let copy = lab.state.desired_set(host(n)).unwrap().vms.remove(0);
    assert_eq!((copy.target, copy.retention), (TargetState::Absent, DiskRetention::All));
}

#[test]
fn newer_copy_wins_whichever_host_of_a_late_site_reports_first() {
    for is_stale_first in [true, false] {
        let (mut lab, stale, newer) = restored_before_a_failover();
        let [first, second] =
            if is_stale_first { [(1, stale), (2, newer)] } else { [(2, newer), (1, stale)] };
        resync(&mut lab, first.0, &first.1);
        assert_eq!(lab.state.desired_set(host(first.0)), None);
        assert!(lab.state.desired_set(host(3)).is_some(), "other sites do not wait");
        let refused = lab.act(1, VmAction::Stop(StopMode::Force), 50).unwrap_err();
        assert!(refused.to_string().contains("its site is in recovery mode"), "{refused}");

        resync(&mut lab, second.0, &second.1);
        assert_eq!(lab.state.vm(vm(1)).unwrap().status.host, Some(host(2)));
        assert_is_set_aside(&lab, 1);
        lab.act(1, VmAction::Stop(StopMode::Force), 51).unwrap();
    }
}

#[test]
fn host_that_was_confirmed_down_does_not_reclaim_its_vm() {
    let (mut lab, stale, newer) = restored_before_a_failover();
    resync(&mut lab, 1, &stale);
    lab.apply(HostCommand::ConfirmDown { host: host(2), vms: FailoverScope::Protected }).unwrap();
    let set = lab.state.desired_set(host(1)).unwrap();
    assert!(set.vms[0].epoch > newer.vms[0].epoch);
    assert!(set.site.unwrap().peer(host(2)).unwrap().fence > newer.generation);

    resync(&mut lab, 2, &newer);
    assert_eq!(lab.state.vm(vm(1)).unwrap().status.host, Some(host(1)));
    assert_is_set_aside(&lab, 2);
}

#[test]
fn vm_has_a_standby_host_before_its_site_leaves_recovery_mode() {
    let mut lab = VotingSite::new(3).lab;
    let mut new = new_vm(1, "till");
    new.spec.ha = HaPolicy::Recreate;
    lab.apply(VmCommand::Create(new)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();

    let mut after = restored(&lab.state);
    for n in [1, 2] {
        resync(&mut after, n, &lab.state.desired_set(host(n)).unwrap());
    }
    assert_eq!(after.state.desired_set(host(1)), None);
    assert_eq!(after.state.vm(vm(1)).unwrap().standby_host(), Some(host(2)));
}

#[test]
fn host_that_takes_over_an_unknown_vm_after_its_report_reports_again() {
    let mut lab = VotingSite::new(2).lab;
    let mut after = restored(&lab.state);
    let mut new = new_vm(1, "till");
    new.spec.ha = HaPolicy::Recreate;
    lab.apply(VmCommand::Create(new)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    let [lost, mut standby] = [1, 2].map(|n| lab.state.desired_set(host(n)).unwrap());
    let mut taken = lost.vms[0].clone();
    resync(&mut after, 2, &standby);
    resync(&mut after, 1, &DesiredSet { vms: Vec::new(), ..lost });

    taken.epoch += 1;
    let ownership = Ownership {
        epoch: taken.epoch,
        host: host(2),
        standby: host(1),
        has_disks: true,
        takeover: Some((after.clock(), TakeoverCause::Vote)),
        released_at: Timestamp::ZERO,
    };
    let takeovers = vec![ReportedTakeover { vm: vm(1), ownership, request: None }];
    after.apply(Command::Site(SiteCommand::LearnTakeovers { host: host(2), takeovers })).unwrap();
    standby.vms.push(taken);
    resync(&mut after, 2, &standby);
    assert_eq!(after.state.vm(vm(1)).unwrap().status.host, Some(host(2)));
}

#[test]
fn removing_the_silent_host_ends_the_wait() {
    let (mut lab, stale, _) = restored_before_a_failover();
    resync(&mut lab, 1, &stale);
    lab.now += 60;
    lab.apply(HostCommand::RemoveLost { host: host(2) }).unwrap();
    assert!(lab.state.desired_set(host(1)).is_some());
}

#[test]
fn moving_a_host_does_not_end_the_wait() {
    let (mut lab, stale, _) = restored_before_a_failover();
    resync(&mut lab, 1, &stale);
    lab.label(1, ["site=b"]);
    assert_eq!(lab.state.desired_set(host(1)), None);
}

#[test]
fn site_that_was_off_as_a_whole_still_waits_for_both_hosts() {
    let (mut lab, stale, _) = restored_before_a_failover();
    for host in [1, 2].map(host) {
        lab.apply(HostCommand::ConfirmDown { host, vms: FailoverScope::Protected }).unwrap();
    }
    resync(&mut lab, 1, &stale);
    assert_eq!(lab.state.desired_set(host(1)), None);
}

#[test]
fn vm_that_has_left_the_first_host_keeps_its_record_until_the_last_has_reported() {
    for is_deleted in [false, true] {
        let (mut lab, stale, mut newer) = restored_before_a_failover();
        let created_at = lab.state.vm(vm(1)).unwrap().meta.created_at;
        resync(&mut lab, 1, &DesiredSet { vms: Vec::new(), ..stale });
        let waiting = lab.state.vm(vm(1)).unwrap();
        assert_eq!(waiting.display_status(&lab.state.observed(waiting)), VmStatus::Unknown);

        newer.vms.retain(|_| !is_deleted);
        resync(&mut lab, 2, &newer);
        let found = lab.state.vm(vm(1)).map(|it| (it.status.host, it.meta.created_at));
        assert_eq!(found, (!is_deleted).then_some((Some(host(2)), created_at)));
        assert_eq!(lab.state.desired_set(host(1)).unwrap().vms, []);
    }
}

#[test]
fn former_host_keeps_the_replica_of_a_vm_whose_new_host_is_silent() {
    let mut lab = VotingSite::new(2).lab;
    let mut new = new_vm(1, "till");
    new.spec.disks = vec![DataDisk::new(name("data"), ByteCount::gib(1))];
    new.spec.replicate = Some(Replication::Every(Millis(60_000)));
    lab.apply(VmCommand::Create(new)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    let before = lab.state.desired_set(host(1)).unwrap();
    let mut removed = before.vms[0].clone();
    (removed.target, removed.retention) = (TargetState::Absent, DiskRetention::All);
    removed.epoch += 2;
    let replicas =
        [DesiredReplica { vm: vm(1), side: ReplicationSide::Receiver { from: Some(host(2)) } }];

    // The host still lists its removed copy if the old cluster never heard of the takeover.
    for held in [vec![], vec![(removed, VmState::Absent)]] {
        let (mut after, generation) = (restored(&lab.state), before.generation);
        let vms = held.iter().map(|(vm, _)| vm.id).collect();
        after.apply(HostCommand::ResyncVms { host: host(1), held }).unwrap();
        after.apply(HostCommand::resync_replicas(host(1), &replicas)).unwrap();
        after.apply(HostCommand::FinishResync { host: host(1), generation, vms }).unwrap();
        after
            .apply(HostCommand::ConfirmDown { host: host(2), vms: FailoverScope::Protected })
            .unwrap();

        assert_eq!(after.state.vm(vm(1)).unwrap().status.host, Some(host(2)));
        let set = after.state.desired_set(host(1)).unwrap();
        assert_eq!((set.vms, set.replicas), (vec![], replicas.to_vec()));
    }
}
