//! Tests of recovery plans with two clusters. The tests deliver the reports and play the agents.

mod restore;

use std::collections::BTreeMap;

use novacron_controlplane_core::command::{
    FailoverScope, HostCommand, Manifest, PeerCommand, VmAction, VmCommand,
};
use novacron_controlplane_core::outcome::{ApplyResult, Outcome};
use novacron_controlplane_core::resources::federation::recovery::{RecoveryCommand, RecoveryPlan};
use novacron_controlplane_core::resources::host::HostSpec;
use novacron_controlplane_core::resources::operation::OperationSubject;
use novacron_controlplane_core::resources::vm::cluster_move::MoveCommand;
use novacron_controlplane_core::{Command, State};
use novacron_protocol::federation::mapping::{MappedPool, VmMappings};
use novacron_protocol::federation::recovery::{
    PlanReport, PlanSide, RecoveryPlanSpec, RecoveryState, RecoveryStep,
};
use novacron_protocol::host::Connectivity;
use novacron_protocol::storage::replica::{
    ObservedReplica, ReplicaStatus, Replication, ReplicationSide,
};
use novacron_protocol::vm::{
    DataDisk, DiskOrigin, DiskRetention, StopMode, TargetState, VmSpec, VmState,
};
use novacron_protocol::wire::desired::DesiredSet;
use novacron_protocol::{ByteCount, ClusterId, HostId, Millis, ObjectId, VmId};
use uuid::Uuid;

use super::add_peer;
use crate::fixture::{self, Fixture, host, name, vm};

const PLAN: ObjectId = ObjectId::from_uuid(Uuid::from_u128(77));
const VMS: [(u128, &str); 3] = [(1, "db"), (2, "app"), (3, "web")];
const EAST: usize = 0;
const WEST: usize = 1;

/// A cluster with its hosts, and its id for the other cluster.
#[derive(Clone)]
struct Site {
    lab: Fixture,
    peer: ClusterId,
    /// The latest desired set of each host.
    sets: BTreeMap<HostId, DesiredSet>,
}

impl Site {
    fn new(peer: &str, hosts: u128) -> Self {
        let mut lab = Fixture::new();
        (1..=hosts).for_each(|n| _ = lab.add_host(n, 16, 16));
        let peer = add_peer(&mut lab, peer, &["default"]);
        Self { lab, peer, sets: BTreeMap::new() }
    }

    /// Applies a command, and checks each host's reservations and the generation of its desired set.
    fn apply(&mut self, command: impl Into<Command>) -> ApplyResult {
        let applied = self.lab.apply(command);
        let state = &self.lab.state;
        for (host, set) in self.desired_sets() {
            assert_eq!(state.host(host).unwrap().status.allocated, state.usage_of(host));
            let last = self.sets.insert(host, set.clone());
            assert!(
                last.is_none_or(|last| set.generation > last.generation || set == last),
                "{set:#?}"
            );
        }
        applied
    }

    fn desired_sets(&self) -> Vec<(HostId, DesiredSet)> {
        let hosts = self.state().hosts().map(|host| host.meta.id);
        hosts.filter_map(|host| Some((host, self.state().desired_set(host)?))).collect()
    }

    fn state(&self) -> &State {
        &self.lab.state
    }

    fn plan(&self) -> Option<&RecoveryPlan> {
        self.state().store::<RecoveryPlanSpec>().get(PLAN)
    }

    fn plan_state(&self) -> RecoveryState {
        self.state().recovery_state(self.plan().unwrap())
    }

    fn problem(&self) -> String {
        self.state().recovery_problem(self.plan().unwrap()).unwrap_or_default()
    }

    fn report(&self) -> Option<PlanReport> {
        Some(self.state().plan_report(self.plan()?))
    }

    fn receive(&mut self, report: PlanReport) -> ApplyResult {
        self.apply(RecoveryCommand::Receive { from: self.peer, report: Box::new(report) })
    }

    fn fail_over(&mut self, force: bool) -> ApplyResult {
        let is_failback = self.plan().is_some_and(|plan| plan.status.is_failed_over());
        self.apply(RecoveryCommand::FailOver { plan: PLAN, is_failback, force })
    }

    /// Runs the leader's steps for the plan.
    fn advance(&mut self) {
        for _ in 0..10 {
            let Some(step) = self.state().due_recovery_steps(self.lab.clock()).pop() else {
                return;
            };
            self.apply(step).unwrap();
        }
        panic!("the plan keeps changing: {:#?}", self.plan());
    }

    /// Makes the agent bring each VM to its target state.
    fn run_vms(&mut self) {
        for desired in self.desired_sets().into_iter().flat_map(|(_, set)| set.vms) {
            let state = match desired.target {
                TargetState::Running => VmState::Running,
                TargetState::Absent => VmState::Absent,
                _ => VmState::Stopped,
            };
            let seen = self.state().vm(desired.id).unwrap().status.seen.as_ref();
            if seen.is_none_or(|seen| seen.revision != desired.revision) {
                self.lab.report(desired.id.as_uuid().as_u128(), state, "").unwrap();
            }
        }
    }

    /// Makes the agents turn the replicas that they must retain into volumes.
    fn retain_replicas(&mut self) {
        for (host, set) in self.desired_sets() {
            for replica in
                set.replicas.iter().filter(|it| matches!(it.side, ReplicationSide::Retain(_)))
            {
                let replicas =
                    vec![ObservedReplica { vm: replica.vm, status: ReplicaStatus::Receiver(None) }];
                self.apply(HostCommand::ObserveReplicas { host, replicas }).unwrap();
            }
        }
    }

    fn sides(&self) -> BTreeMap<VmId, ReplicationSide> {
        let replicas = self.desired_sets().into_iter().flat_map(|(_, set)| set.replicas);
        replicas.map(|replica| (replica.vm, replica.side)).collect()
    }

    fn observe(&mut self, vm: VmId, status: ReplicaStatus) {
        let replicas = vec![ObservedReplica { vm, status }];
        let mut sets = self.desired_sets().into_iter();
        let (host, _) = sets.find(|(_, set)| set.replicas.iter().any(|it| it.vm == vm)).unwrap();
        self.apply(HostCommand::ObserveReplicas { host, replicas }).unwrap();
    }

    /// The VMs that this cluster has and is not removing, each with its target state.
    fn targets(&self) -> Vec<(&str, TargetState)> {
        let vms = self.state().vms().map(|vm| (vm.meta.name.as_str(), vm.status.target));
        vms.filter(|(_, target)| *target != TargetState::Absent).collect()
    }

    fn running(&self) -> Vec<&str> {
        let running = self.targets().into_iter().filter(|it| it.1 == TargetState::Running);
        running.map(|(name, _)| name).collect()
    }

    fn assert_keeps_all_disks(&self) {
        for vm in self.desired_sets().into_iter().flat_map(|(_, set)| set.vms) {
            if vm.target == TargetState::Absent {
                assert_eq!((vm.retention, vm.stop_mode), (DiskRetention::All, StopMode::Force));
            }
        }
    }
}

#[derive(Clone)]
struct Clusters([Site; 2]);

impl Clusters {
    /// East runs three VMs, and has a plan for them that west has not received.
    fn new() -> Self {
        let mut clusters = Self::without_plan(1);
        clusters.0[EAST].apply(Command::create(manifest(&["db", "app", "web"]))).unwrap();
        clusters
    }

    fn without_plan(hosts: u128) -> Self {
        let (mut east, west) = (Site::new("west", hosts), Site::new("east", hosts));
        for (n, vm_name) in VMS {
            let mut new = fixture::new_vm(n, vm_name);
            *new.spec = spec();
            east.apply(VmCommand::Create(new)).unwrap();
            east.apply(VmCommand::Place { vm: vm(n), host: host(1 + n % hosts) }).unwrap();
        }
        east.run_vms();
        Self([east, west])
    }

    fn ready() -> Self {
        let mut clusters = Self::new();
        clusters.settle();
        assert_eq!(clusters.0.each_ref().map(Site::plan_state), [RecoveryState::Ready; 2]);
        clusters
    }

    /// Sends the report of the cluster `from`, as its leader does.
    fn send(&mut self, from: usize) {
        let Some(report) = self.0[from].report() else { return };
        match self.0[1 - from].receive(report) {
            Ok(Outcome::Done) => {
                self.0[from].apply(RecoveryCommand::RecordAbsence { plan: PLAN }).unwrap();
            }
            Ok(_) => {}
            rejected => assert_rejected(rejected, "since the control plane was restored"),
        }
    }

    /// Copies each VM of the cluster `from` whose replica the other cluster's host expects.
    fn replicate(&mut self, from: usize) {
        for (vm, side) in self.0[from].sides() {
            let ReplicationSide::PeerSender { request, .. } = side else { continue };
            let receiver = self.0[1 - from].sides().remove(&vm);
            if matches!(receiver, Some(ReplicationSide::PeerReceiver { from: Some(_), .. })) {
                let at = self.0[from].lab.clock();
                self.0[1 - from].observe(vm, ReplicaStatus::Receiver(Some(at)));
                self.0[from].observe(vm, ReplicaStatus::Synced(request));
            }
        }
    }

    fn settle(&mut self) {
        self.run_rounds(20);
    }

    fn run_rounds(&mut self, count: usize) {
        for side in [EAST, WEST].repeat(count) {
            self.0[side].assert_keeps_all_disks();
            self.0[side].lab.now += 10;
            self.0[side].run_vms();
            self.0.iter_mut().for_each(Site::retain_replicas);
            self.replicate(side);
            self.0[side].advance();
            self.send(side);
        }
    }
}

fn spec() -> VmSpec {
    let mut spec = *fixture::new_vm(1, "any").spec;
    spec.replicate = Some(Replication::Every(Millis(60_000)));
    spec.disks = vec![DataDisk::new(name("data"), ByteCount::gib(10))];
    spec
}

/// The plan, in which each VM runs for 5 seconds before the next one starts.
fn manifest(vms: &[&str]) -> Manifest<RecoveryPlanSpec> {
    let vms = vms.iter().map(|vm| RecoveryStep { name: name(vm), delay_s: 5 }).collect();
    let spec = RecoveryPlanSpec { peer: name("west"), vms, mappings: VmMappings::default() };
    Manifest::new(PLAN, name("shop"), spec)
}

#[track_caller]
fn assert_rejected(applied: ApplyResult, text: &str) {
    let message = applied.unwrap_err().message;
    assert!(message.contains(text), "{message}");
}

#[test]
fn plan_is_healthy_only_with_recent_replicas_and_no_problem() {
    let is_healthy = |site: &Site, later_ms| {
        site.state().is_plan_healthy(site.plan().unwrap(), site.lab.clock() + Millis(later_ms))
    };
    assert!(!is_healthy(&Clusters::new().0[EAST], 0));
    let mut clusters = Clusters::ready();
    clusters.replicate(EAST);
    clusters.send(WEST);
    let east = &mut clusters.0[EAST];
    assert_eq!([90_000, 121_000].map(|later_ms| is_healthy(east, later_ms)), [true, false]);
    east.observe(vm(1), ReplicaStatus::Sender("the disk is full".to_owned()));
    assert!(!is_healthy(east, 0));
}

#[test]
fn standby_reserves_space_and_accepts_only_the_owners_host_and_disks() {
    let Clusters([east, west]) = Clusters::ready();
    assert_eq!(west.targets(), []);
    assert_eq!(west.state().host(host(1)).unwrap().status.allocated.disk, ByteCount::gib(30));
    let ReplicationSide::PeerReceiver { cluster, from, disks } = &west.sides()[&vm(1)] else {
        panic!("{:?}", west.sides());
    };
    assert_eq!((*cluster, *from, disks.len()), (west.peer, Some(host(1)), 1));
    for site in [east, west] {
        assert!(site.sets[&host(1)].foreign_clusters.contains_key(&site.peer));
    }
}

#[test]
fn replicas_are_spread_over_hosts_that_can_run_all_vms_together() {
    let mut clusters = Clusters::without_plan(3);
    let east = &mut clusters.0[EAST];
    for (n, _) in VMS {
        east.lab.edit(n, VmSpec { memory: ByteCount::gib(10), ..spec() }, 900 + n).unwrap();
    }
    east.apply(Command::create(manifest(&["db", "app", "web"]))).unwrap();
    clusters.run_rounds(4);
    let west = &clusters.0[WEST];
    assert_eq!(west.plan_state(), RecoveryState::Ready, "{}", west.problem());
}

#[test]
fn planned_failover_stops_in_reverse_order_and_hands_over_after_the_final_copy() {
    let mut clusters = Clusters::ready();
    let [east, west] = &mut clusters.0;
    assert_rejected(west.fail_over(false), "its owner is cluster east");
    east.fail_over(false).unwrap();
    east.advance();
    assert_eq!(east.running().len(), 3, "no VM stops before a copy has succeeded");
    clusters.replicate(EAST);
    let east = &mut clusters.0[EAST];
    east.advance();
    for running in [&["db", "app"][..], &["db"], &[]] {
        assert_eq!(east.running(), running);
        east.run_vms();
        east.advance();
    }
    assert_eq!(east.plan_state(), RecoveryState::FinalSync);
    let ReplicationSide::PeerSender { request, .. } = east.sides()[&vm(1)] else { panic!() };

    // A start in between makes the copies that were requested so far worthless.
    east.lab.act(1, VmAction::Start, 900).unwrap();
    east.run_vms();
    east.advance();
    east.run_vms();
    east.advance();
    for (n, _) in VMS {
        east.observe(vm(n), ReplicaStatus::Synced(request));
    }
    east.advance();
    assert_eq!(east.plan_state(), RecoveryState::FinalSync);

    clusters.replicate(EAST);
    clusters.0[EAST].advance();
    assert_eq!(clusters.0[EAST].targets(), []);
    clusters.0[EAST].assert_keeps_all_disks();
    clusters.send(EAST);
    let west = &mut clusters.0[WEST];
    assert!(west.state().vms().all(|vm| vm.status.origin == DiskOrigin::Replica));
    for running in [&["db"][..], &["db", "app"], &["db", "app", "web"]] {
        west.run_vms();
        west.run_vms();
        west.advance();
        assert_eq!(west.running(), running, "the next VM waits for the delay");
        west.lab.now += 5;
        west.advance();
    }
}

#[test]
fn failback_restores_power_states_and_inverts_the_mappings() {
    let mut clusters = Clusters::new();
    let [east, west] = &mut clusters.0;
    west.lab.offer_pools(1, &[("slow", 100, 2)]);
    let mut mapped = manifest(&["db", "app", "web"]);
    mapped.spec.mappings.pools.insert(MappedPool(None), MappedPool(Some(name("slow"))));
    east.apply(Command::update(mapped, None)).unwrap();
    east.lab.act(2, VmAction::Stop(StopMode::Graceful), 900).unwrap();
    for (owner, pool) in [(WEST, Some(name("slow"))), (EAST, None)] {
        clusters.settle();
        clusters.0[1 - owner].fail_over(false).unwrap();
        clusters.settle();
        let (owner, standby) = (&clusters.0[owner], &clusters.0[1 - owner]);
        assert_eq!((owner.running(), standby.state().vms().count()), (vec!["db", "web"], 0));
        assert_eq!(owner.state().vm(vm(2)).unwrap().spec.disks[0].pool, pool);
    }
    let again = RecoveryCommand::FailOver { plan: PLAN, is_failback: true, force: false };
    assert_rejected(clusters.0[EAST].apply(again), "is not failed over");
}

#[test]
fn mapping_onto_a_name_that_a_vm_uses_is_refused() {
    let Clusters([mut east, _]) = Clusters::new();
    let [mut networks, mut pools] = [(); 2].map(|()| manifest(&["db"]));
    networks.spec.mappings.networks.insert("lan".parse().unwrap(), "default".parse().unwrap());
    assert_rejected(east.apply(Command::update(networks, None)), "db off network default");
    pools.spec.mappings.pools.insert(MappedPool(Some(name("fast"))), MappedPool(None));
    assert_rejected(east.apply(Command::update(pools, None)), "db off pool -");
}

#[test]
fn cancelled_failover_starts_the_vms_again() {
    let mut clusters = Clusters::ready();
    clusters.0[EAST].fail_over(false).unwrap();
    clusters.run_rounds(2);
    let east = &mut clusters.0[EAST];
    assert_eq!(east.running(), ["db"]);
    east.apply(RecoveryCommand::Cancel { plan: PLAN }).unwrap();
    clusters.settle();
    assert_eq!(clusters.0.each_ref().map(|site| site.running().len()), [3, 0]);
}

#[test]
fn failover_is_an_operation_in_both_clusters_that_only_the_owner_can_cancel() {
    let (mut clusters, subject) = (Clusters::ready(), OperationSubject::RecoveryPlan(PLAN));
    let operations =
        |clusters: &Clusters| clusters.0.each_ref().map(|site| site.lab.operation_on(subject));
    clusters.0[EAST].fail_over(false).unwrap();
    clusters.run_rounds(2);
    assert_eq!(operations(&clusters), ["fail-over running: stopping"; 2]);
    assert_rejected(clusters.0[WEST].lab.cancel_on(subject), "only the owner");
    clusters.0[EAST].lab.cancel_on(subject).unwrap();
    clusters.settle();
    assert_eq!(operations(&clusters), ["fail-over cancelled"; 2]);

    clusters.0[EAST].apply(RecoveryCommand::Sync { plan: PLAN }).unwrap();
    assert_eq!(clusters.0[EAST].lab.operation_on(subject), "sync-replicas running: syncing");
    clusters.settle();
    assert_eq!(clusters.0[EAST].lab.operation_on(subject), "sync-replicas done");
    clusters.0[EAST].fail_over(false).unwrap();
    clusters.settle();
    assert_eq!(operations(&clusters), ["fail-over done"; 2]);
    clusters.0[EAST].fail_over(true).unwrap();
    assert_eq!(clusters.0[EAST].lab.operation_on(subject).split(' ').next(), Some("fail-back"));
}

#[test]
fn only_an_operator_takes_over_from_a_silent_owner_which_then_stops_and_keeps_its_disks() {
    let mut clusters = Clusters::ready();
    let [east, west] = &mut clusters.0;
    west.lab.now += 30 * 86_400;
    west.advance();
    assert_eq!(west.targets(), []);
    assert_rejected(east.fail_over(true), "its replicas are in cluster west");

    // West does not know that a VM left the plan, and that the plan is being deleted.
    east.apply(Command::update(manifest(&["db", "app"]), None)).unwrap();
    east.apply(Command::delete::<RecoveryPlanSpec>(PLAN, None)).unwrap();
    let second = Manifest::new(
        ObjectId::from_uuid(fixture::id(78)),
        name("second"),
        manifest(&["web"]).spec,
    );
    assert_rejected(east.apply(Command::create(second)), "has not confirmed");
    east.run_vms();
    let migration = MoveCommand::Start {
        vm: vm(3),
        cluster: east.peer,
        mappings: VmMappings::default(),
        auto_converge: false,
        operation: fixture::operation(900),
        expected: None,
    };
    assert_rejected(east.apply(migration), "has not confirmed");
    west.fail_over(true).unwrap();
    clusters.send(EAST);
    assert_eq!(clusters.0[WEST].targets().len(), 3, "the old owner's report is ignored");
    clusters.send(WEST);
    let east = &clusters.0[EAST];
    assert_eq!((east.targets(), east.state().vms().count()), (vec![], 3));
    east.assert_keeps_all_disks();
    clusters.settle();
    assert_eq!(clusters.0.each_ref().map(Site::plan_state), [RecoveryState::Ready; 2]);
}

#[test]
fn vm_without_a_replica_stays_with_its_owner() {
    let mut clusters = Clusters::new();
    clusters.send(EAST);
    let west = &mut clusters.0[WEST];
    assert_rejected(west.fail_over(true), "no VM has a complete replica");
    west.observe(vm(1), ReplicaStatus::Receiver(Some(west.lab.clock())));
    west.fail_over(true).unwrap();
    clusters.settle();
    assert_eq!(clusters.0.each_ref().map(Site::running), [vec!["app", "web"], vec!["db"]]);
}

#[test]
fn replica_survives_the_loss_of_its_vm_and_of_the_owners_plan() {
    let mut clusters = Clusters::ready();
    let east = &mut clusters.0[EAST];
    assert_rejected(
        east.lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 900),
        "remove it from",
    );
    assert_rejected(
        east.lab.edit(1, VmSpec { replicate: None, ..spec() }, 901),
        "needs `replicate`",
    );

    // The VMs restart with empty disks, which must not overwrite the replicas.
    east.lab.add_host(2, 16, 16);
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    east.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    east.apply(HostCommand::ConfirmDown { host: host(1), vms: FailoverScope::All }).unwrap();
    let generation = east.state().host(host(1)).unwrap().status.generation;
    let moves = VMS.map(|(n, _)| (vm(n), Some(host(2)))).into();
    east.apply(HostCommand::FailOver { host: host(1), generation, moves }).unwrap();
    east.advance();
    let set = east.state().desired_set(host(2)).unwrap();
    assert_eq!((set.vms.len(), set.replicas), (3, vec![]));
    assert!(east.problem().contains("lost its disks"), "{}", east.problem());

    east.apply(RecoveryCommand::ForceDelete { plan: PLAN, expected: None }).unwrap();
    clusters.send(WEST);
    let west = &mut clusters.0[WEST];
    assert!(west.problem().contains("no longer has this plan"), "{}", west.problem());
    west.apply(PeerCommand::Remove { peer: west.peer, force: false, expected: None }).unwrap_err();
    west.apply(PeerCommand::Remove { peer: west.peer, force: true, expected: None }).unwrap();
    west.advance();
    west.fail_over(true).unwrap();
    assert_eq!(west.targets().len(), 3);
}

#[test]
fn deletion_frees_the_replicas_and_a_late_report_leaves_nothing() {
    let mut clusters = Clusters::ready();
    let late = clusters.0[EAST].report().unwrap();
    clusters.0[EAST].apply(Command::delete::<RecoveryPlanSpec>(PLAN, None)).unwrap();
    clusters.send(EAST);
    assert!(clusters.0.iter().all(|site| site.plan().is_none() && site.sides().is_empty()));
    clusters.0[WEST].receive(late).unwrap();
    clusters.settle();
    let [east, west] = &clusters.0;
    assert_eq!((east.running().len(), west.plan()), (3, None));
    assert_eq!(west.state().host(host(1)).unwrap().status.allocated.disk, ByteCount::ZERO);
}

#[test]
fn standby_refuses_what_a_user_could_not_create() {
    type ReportEdit = fn(&mut PlanReport);
    let refusal = |edit: ReportEdit| {
        let Clusters([east, mut west]) = Clusters::new();
        west.lab.run_vm(9, "local", 1);
        let mut report = east.report().unwrap();
        edit(&mut report);
        let id = report.vms()[0].id;
        let refused = west.receive(report).err().map(|rejection| rejection.message);
        assert!(!west.sides().contains_key(&id));
        refused.unwrap_or_else(|| west.problem())
    };
    let cases: [(ReportEdit, &str); 6] = [
        (|it| it.project = name("other"), "may not write VMs"),
        (|it| it.vms_mut()[0].id = vm(9), "both clusters have this VM"),
        (|it| it.vms_mut()[0].name = name("local"), "already exists"),
        (|it| it.vms_mut()[0].spec.disks[0].size = ByteCount::tib(2), "no host can store"),
        (|it| it.vms_mut()[0].spec.disks[0].pool = Some(name("none")), "there is no pool"),
        (|it| it.vms_mut()[0].spec.memory = ByteCount::ZERO, "memory must be"),
    ];
    for (edit, text) in cases {
        let refusal = refusal(edit);
        assert!(refusal.contains(text), "{refusal}");
    }
}

#[test]
fn peer_cannot_take_a_vm_or_a_plan_that_it_was_not_offered() {
    let Clusters([mut east, mut west]) = Clusters::ready();
    east.lab.run_vm(9, "local", 1);
    west.fail_over(true).unwrap();
    let mut report = west.report().unwrap();
    report.claims.insert(vm(9), 1);
    let from = add_peer(&mut east.lab, "north", &["default"]);
    let command = RecoveryCommand::Receive { from, report: Box::new(report.clone()) };
    assert_rejected(east.apply(command), "is in use");
    east.receive(report).unwrap();
    assert_eq!(east.running(), ["local"]);
}

#[test]
fn plan_follows_its_peer_to_a_new_name_and_no_other_cluster_gets_the_old_one() {
    let Clusters([mut east, _]) = Clusters::new();
    east.apply(PeerCommand::Remove { peer: east.peer, force: true, expected: None }).unwrap();
    let add = |id, peer| PeerCommand::Add {
        manifest: Box::new(Manifest::new(id, name(peer), super::grant(&["default"]))),
        contact: super::contact(),
    };
    assert_rejected(
        east.apply(add(ClusterId::from_uuid(fixture::id(555)), "west")),
        "a different cluster",
    );
    east.apply(add(east.peer, "dr")).unwrap();
    assert_eq!(east.plan().unwrap().spec.peer, name("dr"));
}

#[test]
fn test_failover_clones_the_replicas_without_nics_or_not_at_all() {
    let mut clusters = Clusters::ready();
    let west = &mut clusters.0[WEST];
    let ids = vec![vm(11), vm(12), vm(13)];
    let test = RecoveryCommand::StartTest { plan: PLAN, ids, network: None };
    west.lab.run_vm(9, "test-web", 1);
    assert_rejected(west.apply(test.clone()), "cannot test VM web");
    assert_eq!(west.targets().len(), 1);
    west.lab.act(9, VmAction::Delete { keep_disks: false, purge: false }, 900).unwrap();
    west.run_vms();
    west.apply(test).unwrap();
    let copy = west.state().vm(vm(11)).unwrap();
    assert_eq!((copy.status.origin, copy.spec.networks.len()), (DiskOrigin::Vm(vm(1)), 0));
    clusters.settle();
    let [east, west] = &mut clusters.0;
    assert_eq!(
        (east.running().len(), west.running()),
        (3, vec!["test-db", "test-app", "test-web"])
    );
    assert_eq!(west.lab.operation_on(OperationSubject::RecoveryPlan(PLAN)), "test-failover done");
    west.apply(RecoveryCommand::EndTest { plan: PLAN }).unwrap();
    assert_eq!((west.targets(), west.plan_state()), (vec![], RecoveryState::Ready));
}

#[test]
fn only_a_users_removal_deletes_a_replica() {
    for state in [RecoveryState::Ready, RecoveryState::Deleting] {
        let Clusters([mut east, mut west]) = Clusters::ready();
        let removal = Command::delete::<HostSpec>(host(1), None);
        assert_rejected(west.apply(removal), "replica of VM db");
        east.apply(Command::update(manifest(&["db", "app"]), None)).unwrap();
        let mut report = east.report().unwrap();
        // As after a restore of the owner, a VM is missing without having been removed.
        let PlanSide::Owner(owner) = &mut report.side else { panic!() };
        owner.vms.pop();
        owner.state = state;
        west.receive(report).unwrap();
        let sides = west.sides();
        assert_eq!(
            (sides.get(&vm(2)), sides.get(&vm(3))),
            (Some(&ReplicationSide::Retain(None)), None)
        );
    }
}

#[test]
fn peer_cannot_take_a_vm_after_it_has_confirmed_its_removal_from_the_plan() {
    let mut clusters = Clusters::ready();
    clusters.0[EAST].apply(Command::update(manifest(&["db", "app"]), None)).unwrap();
    clusters.settle();
    let [east, west] = &mut clusters.0;
    west.fail_over(true).unwrap();
    let mut report = west.report().unwrap();
    report.claims.insert(vm(3), 1);
    east.receive(report).unwrap();
    assert_eq!(east.running(), ["web"]);
}

mod long {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        /// Reports are delayed, repeated and reordered while operators act in both clusters.
        #[test]
        fn each_vm_has_one_owner_whatever_happens_to_the_reports(
            may_force: bool,
            steps in prop::collection::vec((0..2_usize, 0..12_u8, 0..64_usize), 150),
        ) {
            let mut clusters = Clusters::ready();
            let mut sent: [Vec<PlanReport>; 2] = Default::default();
            let mut was_forced = false;
            for (side, action, pick) in steps {
                let site = &mut clusters.0[side];
                site.lab.now += 5;
                match action {
                    0 => _ = site.fail_over(false),
                    1 if may_force && pick < 24 => was_forced |= site.fail_over(true).is_ok(),
                    1 if pick > 55 => _ = site.apply(RecoveryCommand::Cancel { plan: PLAN }),
                    2 | 3 if !sent[1 - side].is_empty() => {
                        let old = &sent[1 - side];
                        site.receive(old[pick % old.len()].clone()).unwrap();
                    }
                    4..=6 => clusters.send(side),
                    _ => {
                        site.run_vms();
                        clusters.replicate(side);
                        clusters.0[side].advance();
                    }
                }
                sent[side].extend(clusters.0[side].report());
                let [east, west] = clusters.0.each_ref().map(|site| &site.plan().unwrap().status);
                prop_assert!(east.epoch != west.epoch || east.is_owner() != west.is_owner());
                let [here, there] = clusters.0.each_ref().map(Site::targets);
                let is_doubled = here.iter().any(|(name, _)| there.iter().any(|it| it.0 == *name));
                prop_assert!(!is_doubled || (was_forced && east.epoch != west.epoch));
                clusters.0.iter().for_each(Site::assert_keeps_all_disks);
            }
            clusters.settle();
            let mut running = clusters.0.each_ref().map(Site::running).concat();
            running.sort_unstable();
            prop_assert_eq!(running, ["app", "db", "web"]);
        }
    }
}

#[test]
fn failover_whose_vms_never_run_fails_in_both_clusters() {
    let mut clusters = Clusters::ready();
    clusters.0[EAST].fail_over(false).unwrap();
    // The hosts of the standby cluster store replicas, but start no VM.
    for side in [EAST, WEST].repeat(30) {
        clusters.0[side].lab.now += 100;
        clusters.0[EAST].run_vms();
        clusters.replicate(side);
        clusters.0[side].advance();
        clusters.send(side);
    }
    let operation = |site: &Site| site.lab.operation_on(OperationSubject::RecoveryPlan(PLAN));
    assert_eq!(clusters.0.each_ref().map(operation), ["fail-over failed"; 2]);
}
