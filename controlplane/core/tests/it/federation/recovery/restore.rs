//! Each VM of a plan keeps one owner if a control plane is restored from an old backup.

use super::*;

/// A cluster's state at each step of a plan's history.
type Backups = Vec<(&'static str, State)>;

impl Site {
    fn restore(&mut self, backup: &State) {
        self.sets = BTreeMap::from_iter(self.desired_sets());
        self.lab = crate::restore::restored(backup);
    }

    /// Connects host `n`, which reports the desired set that it had before the restore.
    fn reconnect(&mut self, n: u128) {
        let host = host(n);
        let DesiredSet { generation, vms, replicas, .. } = self.sets.remove(&host).unwrap();
        let held = vms.iter().map(|vm| (vm.clone(), VmState::Running)).collect();
        for command in [
            HostCommand::SetConnectivity { hosts: vec![(host, Connectivity::Connected)] },
            HostCommand::ResyncVms { host, held },
            HostCommand::resync_replicas(host, &replicas),
            HostCommand::FinishResync {
                host,
                generation,
                vms: vms.iter().map(|it| it.id).collect(),
            },
        ] {
            self.apply(command).unwrap();
        }
    }

    /// Takes the VMs over and starts them, without telling the peer.
    fn take_over_alone(&mut self) {
        self.fail_over(true).unwrap();
        for _ in 0..10 {
            self.lab.now += 10;
            self.run_vms();
            self.advance();
        }
        let has_vms = self.desired_sets().into_iter().filter(|(_, set)| !set.vms.is_empty());
        assert_eq!((self.running().len(), has_vms.count()), (3, 2));
    }
}

/// Builds a ready plan with two hosts in each cluster, and backs up the cluster `side` meanwhile.
fn history(side: usize) -> (Clusters, Backups) {
    let mut clusters = Clusters::without_plan(2);
    let mut backups = vec![("no plan", clusters.0[side].state().clone())];
    clusters.0[EAST].apply(Command::create(manifest(&["db", "app"]))).unwrap();
    clusters.send(EAST);
    backups.push(("two VMs without replicas", clusters.0[side].state().clone()));
    clusters.0[EAST].apply(Command::update(manifest(&["db", "app", "web"]), None)).unwrap();
    clusters.settle();
    backups.push(("ready", clusters.0[side].state().clone()));
    (clusters, backups)
}

/// Restores the cluster `side` from each backup, and connects its hosts one by one in both orders.
fn check_restores(clusters: &Clusters, side: usize, backups: &Backups, owner: usize) {
    for ((case, backup), order) in backups.iter().flat_map(|it| [(it, [1, 2]), (it, [2, 1])]) {
        println!("cluster {side}, backup {case:?}, hosts {order:?}");
        let mut clusters = clusters.clone();
        clusters.0[side].restore(backup);
        for host in order {
            clusters.run_rounds(3);
            clusters.0[side].reconnect(host);
        }
        clusters.run_rounds(6);
        let (owner, standby) = (&clusters.0[owner], &clusters.0[1 - owner]);
        assert_eq!((owner.running(), standby.targets()), (vec!["db", "app", "web"], vec![]));
        let plan = &owner.plan().unwrap().status;
        assert!(plan.is_owner() && plan.members.len() == 3, "{plan:#?}");
        assert_eq!(owner.plan_state(), RecoveryState::Ready, "{}", owner.problem());
    }
}

#[test]
fn takeover_that_the_old_owner_has_missed_survives_a_restore_of_either_cluster() {
    for side in [WEST, EAST] {
        let (mut clusters, backups) = history(side);
        clusters.0[WEST].take_over_alone();
        check_restores(&clusters, side, &backups, WEST);
    }
}

#[test]
fn planned_failover_and_forced_failback_survive_a_restore_of_either_cluster() {
    for side in [WEST, EAST] {
        let (mut clusters, mut backups) = history(side);
        clusters.0[EAST].fail_over(false).unwrap();
        clusters.settle();
        check_restores(&clusters, side, &backups, WEST);
        backups.push(("failed over", clusters.0[side].state().clone()));
        clusters.0[EAST].take_over_alone();
        check_restores(&clusters, side, &backups, EAST);
    }
}

#[test]
fn restored_standby_confirms_no_failover_removal_or_deletion_until_its_hosts_report() {
    let (mut clusters, backups) = history(WEST);
    clusters.0[WEST].take_over_alone();
    clusters.0[WEST].restore(&backups[2].1);
    clusters.run_rounds(2);
    assert_rejected(clusters.0[EAST].fail_over(false), "host h1 has not reported");
    clusters.0[EAST].apply(Command::update(manifest(&["db"]), None)).unwrap();
    clusters.run_rounds(2);
    clusters.0[EAST].apply(Command::delete::<RecoveryPlanSpec>(PLAN, None)).unwrap();
    for host in [1, 2] {
        clusters.run_rounds(2);
        clusters.0[WEST].reconnect(host);
    }
    clusters.run_rounds(2);
    assert_eq!(clusters.0.each_ref().map(|site| site.running().len()), [0, 3]);
}

#[test]
fn forced_failover_of_a_restored_standby_wins_over_epochs_that_it_has_forgotten() {
    let (mut clusters, backups) = history(WEST);
    for owner in [EAST, WEST] {
        clusters.0[owner].fail_over(false).unwrap();
        clusters.settle();
    }
    let west = &mut clusters.0[WEST];
    west.restore(&backups[2].1);
    (1..=2).for_each(|host| west.reconnect(host));
    west.take_over_alone();
    clusters.run_rounds(2);
    assert_eq!(clusters.0.each_ref().map(|site| site.running().len()), [0, 3]);
}

#[test]
fn restored_owner_does_not_replicate_empty_disks() {
    let (mut clusters, backups) = history(EAST);
    let east = &mut clusters.0[EAST];
    east.restore(&backups[0].1);
    // After the backup, each VM has restarted without its disks.
    east.sets.values_mut().flat_map(|set| &mut set.vms).for_each(|vm| vm.epoch += 1);
    (1..=2).for_each(|host| east.reconnect(host));
    clusters.run_rounds(3);
    let east = &clusters.0[EAST];
    assert!(east.sides().is_empty() && east.problem().contains("lost its disks"));
}

#[test]
fn another_peer_cannot_use_the_claims_of_a_forgotten_plan() {
    let (Clusters([mut east, mut west]), backups) = history(EAST);
    west.take_over_alone();
    east.restore(&backups[0].1);
    (1..=2).for_each(|host| east.reconnect(host));
    east.peer = add_peer(&mut east.lab, "north", &["default"]);
    east.receive(west.report().unwrap()).unwrap();
    assert_eq!(east.running().len(), 3);
}
