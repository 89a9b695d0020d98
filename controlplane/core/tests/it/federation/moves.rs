//! Tests of the rules for moving a VM to another cluster.

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{
    FailoverScope, HostCommand, Manifest, OperationCommand, PeerCommand, VmAction, VmCommand,
};
use novacron_controlplane_core::controllers::cluster_move as protocol;
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_controlplane_core::resources::operation::OperationStatus;
use novacron_controlplane_core::resources::vm::cluster_move::MoveCommand;
use novacron_protocol::federation::mapping::VmMappings;
use novacron_protocol::federation::migration::{
    ClusterMigrationPhase as Phase, MigrationOwner, MoveOffer, MoveResponse, MoveStep,
};
use novacron_protocol::host::Connectivity;
use novacron_protocol::migration::{MigrationOutcome, MigrationRole};
use novacron_protocol::network::{NetworkHealth, NetworkLink, NetworkSpec};
use novacron_protocol::vm::{DataDisk, DiskRetention, StopMode, TargetState, VmSpec, VmState};
use novacron_protocol::wire::desired::{DesiredVm, ObservedVm};
use novacron_protocol::{ByteCount, ClusterId, ObjectId, VcpuCount};

use super::{add_peer, grant};
use crate::fixture::{Fixture, event_lines, host, id, name, new_vm, operation, vm};
use crate::restore::restored;

const MOVE: u128 = 900;

/// A cluster with the single host `host`, and the id of its peer.
struct Side {
    lab: Fixture,
    host: u128,
    peer: ClusterId,
}

/// Returns the clusters east and west.
fn clusters() -> (Side, Side) {
    let side = |host, peer| {
        let mut lab = Fixture::new();
        lab.add_host(host, 8, 8);
        Side { peer: add_peer(&mut lab, peer, &["default"]), lab, host }
    };
    (side(1, "west"), side(2, "east"))
}

/// Returns the clusters once east's host has been told to send the running VM `web`.
fn transferring() -> (Side, Side) {
    let (mut east, mut west) = clusters();
    east.run_web(|_| {});
    east.start(VmMappings::default()).unwrap();
    east.ask(&mut west);
    (east, west)
}

impl Side {
    fn run_web(&mut self, change: impl FnOnce(&mut VmSpec)) {
        let mut new = new_vm(1, "web");
        change(&mut new.spec);
        self.lab.apply(VmCommand::Create(new)).unwrap();
        self.lab.apply(VmCommand::Place { vm: vm(1), host: host(self.host) }).unwrap();
        self.lab.report(1, VmState::Running, "").unwrap();
    }

    fn start(&mut self, mappings: VmMappings) -> ApplyResult {
        let (vm, cluster, operation) = (vm(1), self.peer, operation(MOVE));
        let (auto_converge, expected) = (false, None);
        self.lab.apply(MoveCommand::Start {
            vm,
            cluster,
            mappings,
            auto_converge,
            operation,
            expected,
        })
    }

    /// Sends this cluster's request to `other`, and applies the response.
    fn ask(&mut self, other: &mut Self) -> MoveResponse {
        self.ask_with(other, |_| {})
    }

    fn ask_with(&mut self, other: &mut Self, forge: impl FnOnce(&mut MoveOffer)) -> MoveResponse {
        let (_, mut request) = protocol::requests(&self.lab.state).pop().unwrap();
        if let MoveStep::Prepare(offer) = &mut request.step {
            forge(offer);
        }
        let command = protocol::handle_request(&other.lab.state, other.peer, &request);
        let response = match command.map(|command| other.lab.apply(command)) {
            Some(Err(rejection)) => MoveResponse::Refused { reason: rejection.message },
            _ => protocol::response(&other.lab.state, other.peer, &request),
        };
        let state = &self.lab.state;
        if let Some(command) =
            protocol::handle_response(state, self.peer, &request, response.clone())
        {
            self.lab.apply(command).unwrap();
        }
        response
    }

    fn hand_over(&mut self) {
        let status = &self.lab.state.vm(vm(1)).unwrap().status;
        let report = ObservedVm {
            migration_outcome: Some(MigrationOutcome::Completed { attempt: status.attempts }),
            ..ObservedVm::new(vm(1), status.revision, VmState::Running)
        };
        let (host, generation) = (host(self.host), status.revision);
        self.lab.apply(HostCommand::Observe { host, generation, vms: vec![report] }).unwrap();
    }

    fn resolve(&mut self, owner: MigrationOwner) -> ApplyResult {
        self.lab.apply(MoveCommand::Resolve { vm: vm(1), owner, expected: None })
    }

    fn phase(&self) -> Option<Phase> {
        self.lab.state.cluster_moves().next().map(|(_, moving)| moving.phase.kind())
    }

    fn problem(&self) -> Option<String> {
        self.lab.state.cluster_migration_view(self.lab.state.vm(vm(1))?)?.problem
    }

    /// What the cluster's host is told about the VM.
    fn desired(&self) -> DesiredVm {
        let set = self.lab.state.desired_set(host(self.host)).unwrap();
        set.vms.into_iter().find(|it| it.id == vm(1)).unwrap()
    }

    fn result(&self) -> OperationStatus {
        self.lab.state.operation(operation(MOVE)).unwrap().status.state.clone()
    }

    fn add_network(&mut self, network: &str, subnet: &str, mtu: u16) {
        let spec = NetworkSpec::new(NetworkLink::Vxlan { nat: true }, [subnet.parse().unwrap()]);
        let (id, spec) = (ObjectId::from_uuid(id(60)), NetworkSpec { mtu: Some(mtu), ..spec });
        self.lab.apply(Command::create(Manifest::new(id, name(network), spec))).unwrap();
        let host = host(self.host);
        let mut inventory = self.lab.state.host(host).unwrap().status.inventory.clone().unwrap();
        inventory
            .managed_networks
            .get_or_insert_default()
            .networks
            .insert(id, NetworkHealth::Ready);
        self.lab.apply(HostCommand::SetInventory { host, inventory }).unwrap();
    }
}

pub(crate) fn mappings(networks: &[(&str, &str)], pools: &[(&str, &str)]) -> VmMappings {
    VmMappings {
        networks: networks.iter().map(|(a, b)| (a.parse().unwrap(), b.parse().unwrap())).collect(),
        pools: pools.iter().map(|(a, b)| (a.parse().unwrap(), b.parse().unwrap())).collect(),
    }
}

fn disk_in(pool: &str) -> DataDisk {
    DataDisk { pool: Some(name(pool)), ..DataDisk::new(name("data"), ByteCount::gib(1)) }
}

#[test]
fn source_keeps_its_disks_until_the_vm_has_arrived_and_even_if_it_is_then_deleted() {
    let (mut east, mut west) = transferring();
    assert!(matches!(west.desired().migration_role, MigrationRole::Destination { .. }));
    for side in [&mut east, &mut west] {
        let set = side.lab.state.desired_set(host(side.host)).unwrap();
        assert_eq!(Vec::from_iter(set.foreign_clusters.into_keys()), [side.peer]);
        let stop = side.lab.act(1, VmAction::Stop(StopMode::Graceful), 901).unwrap_err();
        assert!(stop.message.contains("is migrating"), "{stop}");
    }
    east.hand_over();
    assert_eq!(east.ask(&mut west), MoveResponse::Pending);
    assert_eq!((east.phase(), west.phase()), (Some(Phase::HandedOver), Some(Phase::Received)));
    west.lab.report(1, VmState::Running, "").unwrap();
    west.lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 902).unwrap();
    west.lab.report(1, VmState::Absent, "").unwrap();
    assert_eq!(east.desired().target, TargetState::Running);
    assert_eq!(east.ask(&mut west), MoveResponse::Arrived);
    assert_eq!((east.result(), east.lab.state.vm(vm(1))), (OperationStatus::Done, None));
    let left = east.desired();
    assert_eq!((left.target, left.retention), (TargetState::Absent, DiskRetention::DetachedOnly));
}

#[test]
fn forced_stop_cancels_a_move_and_fails_if_it_comes_too_late() {
    let (mut east, mut west) = transferring();
    west.lab.act(1, VmAction::Stop(StopMode::Force), 901).unwrap_err();
    east.lab.act(1, VmAction::Stop(StopMode::Force), 901).unwrap();
    assert_eq!(east.phase(), Some(Phase::Cancelling));
    east.hand_over();
    east.lab.report(1, VmState::Stopped, "").unwrap();
    east.ask(&mut west);
    west.lab.report(1, VmState::Running, "").unwrap();
    assert_eq!(east.ask(&mut west), MoveResponse::Arrived);
    let stop = &east.lab.state.operation(operation(901)).unwrap().status.state;
    assert!(stop.reason().is_some_and(|reason| reason.contains("stop it there")), "{stop:?}");
}

#[test]
fn move_ends_if_a_paused_guest_stops_on_the_destination() {
    let (mut east, mut west) = clusters();
    east.run_web(|_| {});
    east.lab.act(1, VmAction::Pause, 899).unwrap();
    east.lab.report(1, VmState::Paused, "").unwrap();
    east.start(VmMappings::default()).unwrap();
    east.ask(&mut west);
    west.lab.report(1, VmState::Stopped, "").unwrap();
    assert_eq!(west.phase(), Some(Phase::Receiving));
    east.hand_over();
    east.ask(&mut west);
    west.lab.report(1, VmState::Stopped, "").unwrap();
    assert_eq!(east.ask(&mut west), MoveResponse::Arrived);
    west.lab.act(1, VmAction::Resume, 901).unwrap();
}

#[test]
fn mappings_apply_and_addresses_are_kept_where_they_fit() {
    for (subnet, mtu, expected) in [
        ("10.1.0.0/24", 1400, "10.1.0.77"),
        ("10.2.0.0/24", 1400, "cannot keep 10.1.0.77"),
        ("10.1.0.0/24", 1300, "has MTU 1300, but the running guest uses 1400"),
    ] {
        let (mut east, mut west) = clusters();
        east.add_network("lan", "10.1.0.0/24", 1400);
        west.add_network("dmz", subnet, mtu);
        east.lab.offer_pools(1, &[("fast", 10, 1)]);
        west.lab.offer_pools(2, &[("ssd", 10, 1)]);
        east.run_web(|spec| {
            (spec.networks[0].network, spec.disks) = (Some(name("lan")), vec![disk_in("fast")]);
        });
        east.start(mappings(&[("lan", "dmz")], &[("fast", "ssd")])).unwrap();
        // The address differs from the first free one, which the destination would assign.
        let address = "10.1.0.77".parse().unwrap();
        let found = match east.ask_with(&mut west, |offer| offer.ports[0].addresses = vec![address])
        {
            MoveResponse::Refused { reason } => reason,
            MoveResponse::Prepared { warning, .. } => {
                let (here, there) = (east.desired(), west.desired());
                assert_eq!(there.spec.disks[0].pool, Some(name("ssd")));
                let port = &there.ports[0];
                assert_eq!((port.network_name.as_str(), port.mac), ("dmz", here.ports[0].mac));
                warning.unwrap_or_else(|| port.addresses[0].to_string())
            }
            other => panic!("{other:?}"),
        };
        assert!(found.contains(expected), "{found}");
    }
}

#[test]
fn source_names_what_cannot_move() {
    let (mut east, _) = clusters();
    east.lab.add_shared_pool("nfs");
    east.run_web(|spec| spec.disks = vec![disk_in("nfs")]);
    let refusal = |east: &mut Side, mappings| east.start(mappings).unwrap_err().message;
    assert_eq!(
        refusal(&mut east, VmMappings::default()),
        "cannot migrate VM web to cluster west: pool nfs is shared, and only local pools are \
         supported"
    );
    assert!(
        refusal(&mut east, mappings(&[("lan", "dmz")], &[])).ends_with("no NIC on network lan")
    );
    let manifest = Manifest::new(east.peer, name("west"), grant(&[]));
    east.lab.apply(Command::update(manifest, None)).unwrap();
    let not_shared = refusal(&mut east, VmMappings::default());
    assert!(not_shared.ends_with("project default is not shared with it"), "{not_shared}");
}

#[test]
fn destination_validates_an_offer_like_a_new_vm() {
    type Case = (fn(&mut Side), fn(&mut MoveOffer), &'static str);
    fn regrant(west: &mut Side, role: &str, accept_migrations: bool) {
        let mut spec = grant(&["default"]);
        (spec.role, spec.accept_migrations) = (name(role), accept_migrations);
        west.lab
            .apply(Command::update(Manifest::new(west.peer, name("east"), spec), None))
            .unwrap();
    }
    fn limit(west: &mut Side) {
        let project = west.lab.state.project("default").unwrap().clone();
        let mut manifest = Manifest::new(project.meta.id, project.meta.name, project.spec);
        manifest.spec.quota.vcpus = Some(1);
        west.lab.apply(Command::update(manifest, None)).unwrap();
    }
    let cases: [Case; 13] = [
        (|west| regrant(west, "operator", false), |_| {}, "does not accept migrations"),
        (|west| regrant(west, "viewer", true), |_| {}, "`write vms` in project default"),
        (|_| {}, |offer| offer.project = name("shop"), "`write vms` in project shop"),
        (|_| {}, |offer| offer.spec.networks[0].bridge = "br0".parse().ok(), "host-bridges"),
        (limit, |_| {}, "quota"),
        (|west| drop(west.lab.create_vm(2, "web")), |_| {}, "VM web already exists"),
        (|west| drop(west.lab.create_vm(1, "db")), |_| {}, "is in use"),
        (|west| drop(west.lab.create_vm(2, "db")), |it| it.domain_name = name("db"), "domain name"),
        (|_| {}, |offer| offer.spec.disks = vec![disk_in("ssd")], "there is no pool ssd"),
        (
            |west| west.lab.add_shared_pool("nfs"),
            |it| it.spec.disks = vec![disk_in("nfs")],
            "shared",
        ),
        (|_| {}, |offer| offer.spec.networks[0].network = Some(name("lan")), "no network lan"),
        (|_| {}, |offer| offer.spec.cpus = VcpuCount(64), "host h2: it has too few free CPUs"),
        (|_| {}, |offer| offer.attempt = u32::MAX, "a counter is too high"),
    ];
    for (prepare, forge, expected) in cases {
        let (mut east, mut west) = clusters();
        prepare(&mut west);
        east.run_web(|_| {});
        east.start(VmMappings::default()).unwrap();
        east.ask_with(&mut west, forge);
        let result = east.result();
        assert!(result.reason().is_some_and(|it| it.contains(expected)), "{expected}: {result:?}");
        assert_eq!((east.phase(), west.phase()), (None, None));
        assert_eq!(west.lab.state.host(host(2)).unwrap().status.allocated.vms, 0);
    }
}

#[test]
fn another_peer_cannot_interfere_with_a_move() {
    let (mut east, mut west) = transferring();
    east.hand_over();
    let north = add_peer(&mut west.lab, "north", &["default"]);
    let (_, commit) = protocol::requests(&east.lab.state).pop().unwrap();
    assert_eq!(protocol::handle_request(&west.lab.state, north, &commit), None);
    assert_eq!(protocol::response(&west.lab.state, north, &commit), MoveResponse::Unknown);
}

#[test]
fn move_cancelled_before_the_transfer_is_discarded_by_the_destination() {
    let (mut east, mut west) = clusters();
    east.run_web(|_| {});
    east.start(VmMappings::default()).unwrap();
    let (_, offer) = protocol::requests(&east.lab.state).pop().unwrap();
    east.lab.apply(OperationCommand::Cancel { operation: operation(MOVE) }).unwrap();
    assert!(matches!(east.result(), OperationStatus::Cancelled { .. }));
    let late = protocol::handle_request(&west.lab.state, west.peer, &offer).unwrap();
    west.lab.apply(late).unwrap();
    assert_eq!(west.ask(&mut east), MoveResponse::Unknown);
    assert_eq!((east.phase(), west.lab.state.vm(vm(1))), (None, None));
}

/// Hands a VM over, ends the move with `end`, and then repeats the source's earlier requests.
fn assert_late_requests_are_refused_after(end: impl FnOnce(&mut Side, &mut Side)) {
    let (mut east, mut west) = clusters();
    east.run_web(|_| {});
    east.start(VmMappings::default()).unwrap();
    let (_, offer) = protocol::requests(&east.lab.state).pop().unwrap();
    let accept = protocol::handle_request(&west.lab.state, west.peer, &offer).unwrap();
    east.ask(&mut west);
    east.hand_over();
    let (_, commit) = protocol::requests(&east.lab.state).pop().unwrap();
    end(&mut east, &mut west);

    let (host, generation) = (host(west.host), west.desired().revision);
    let vms = vec![ObservedVm::new(vm(1), generation, VmState::Absent)];
    west.lab.apply(HostCommand::Observe { host, generation, vms }).unwrap();
    let refusal = west.lab.apply(accept).unwrap_err();
    assert!(refusal.message.contains("has already ended"), "{refusal}");
    assert_eq!(protocol::response(&west.lab.state, west.peer, &commit), MoveResponse::Unknown);
}

#[test]
fn late_offer_does_not_recreate_a_deleted_vm_even_after_peering_again() {
    assert_late_requests_are_refused_after(|east, west| {
        west.lab.report(1, VmState::Running, "").unwrap();
        east.ask(west);
        west.lab
            .apply(PeerCommand::Remove { peer: west.peer, force: false, expected: None })
            .unwrap();
        assert_eq!(add_peer(&mut west.lab, "east", &["default"]), west.peer);
        west.lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 901).unwrap();
    });
}

#[test]
fn late_offer_does_not_recreate_a_vm_that_the_source_took_back() {
    assert_late_requests_are_refused_after(|east, west| {
        east.resolve(MigrationOwner::Here).unwrap();
        east.ask(west);
    });
}

#[test]
fn late_offer_does_not_recreate_a_vm_that_the_destination_gave_up() {
    assert_late_requests_are_refused_after(|_, west| {
        west.resolve(MigrationOwner::Peer).unwrap();
    });
}

#[test]
fn late_offer_does_not_recreate_a_vm_that_was_deleted_after_a_failed_arrival() {
    assert_late_requests_are_refused_after(|east, west| {
        east.ask(west);
        west.lab.report(1, VmState::Failed, "no domain").unwrap();
        west.resolve(MigrationOwner::Here).unwrap();
        west.lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 901).unwrap();
    });
}

#[test]
fn vm_lost_by_the_destination_waits_for_an_operator_and_comes_back_stopped() {
    let (mut east, mut west) = transferring();
    assert!(east.resolve(MigrationOwner::Here).unwrap_err().message.contains("not in doubt"));
    east.hand_over();
    let hosts = vec![(host(2), Connectivity::Disconnected)];
    west.lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    west.lab.apply(HostCommand::ConfirmDown { host: host(2), vms: FailoverScope::All }).unwrap();
    let removal = west.lab.apply(HostCommand::RemoveLost { host: host(2) }).unwrap_err();
    assert!(removal.message.contains("resolve-migration web"), "{removal}");
    west.resolve(MigrationOwner::Peer).unwrap();
    assert_eq!(west.desired().retention, DiskRetention::All);
    west.lab.apply(HostCommand::RemoveLost { host: host(2) }).unwrap();

    assert_eq!(east.ask(&mut west), MoveResponse::Unknown);
    assert!(east.problem().unwrap().starts_with("cluster west has no record"));
    assert!(matches!(east.desired().migration_role, MigrationRole::HandedOver(_)));
    east.resolve(MigrationOwner::Here).unwrap();
    let kept = east.desired();
    assert_eq!((kept.migration_role, kept.target), (MigrationRole::Resident, TargetState::Stopped));
}

#[test]
fn vm_given_up_by_the_source_is_not_discarded_by_the_destination() {
    let (mut east, mut west) = transferring();
    east.hand_over();
    east.resolve(MigrationOwner::Peer).unwrap();
    assert_eq!(east.desired().retention, DiskRetention::All);
    assert_eq!(west.ask(&mut east), MoveResponse::HandedOver);
    west.lab.report(1, VmState::Running, "").unwrap();
    assert_eq!(east.ask(&mut west), MoveResponse::Arrived);
    assert_eq!(east.lab.state.finished_moves().count(), 0);
}

#[test]
fn unfinished_transfer_is_given_up_only_if_the_host_is_down_and_the_destination_can_keep_the_vm() {
    let (mut east, mut west) = transferring();
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    east.lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    assert!(east.resolve(MigrationOwner::Peer).unwrap_err().message.contains("may still run it"));
    east.lab.apply(HostCommand::ConfirmDown { host: host(1), vms: FailoverScope::All }).unwrap();
    assert!(east.problem().unwrap().starts_with("host h1 is down"));
    east.resolve(MigrationOwner::Peer).unwrap();
    east.ask(&mut west);
    west.lab.report(1, VmState::Failed, "no domain").unwrap();
    west.resolve(MigrationOwner::Here).unwrap();
    assert_eq!((west.phase(), west.desired().target), (None, TargetState::Stopped));
    assert_eq!(east.ask(&mut west), MoveResponse::Unknown);
    west.lab.act(1, VmAction::Start, 901).unwrap();
}

#[test]
fn vm_taken_back_by_the_source_leaves_its_disks_in_the_destination() {
    let (mut east, mut west) = transferring();
    east.hand_over();
    east.resolve(MigrationOwner::Here).unwrap();
    assert_eq!(west.ask(&mut east), MoveResponse::Pending);
    assert_eq!(east.ask(&mut west), MoveResponse::Unknown);
    assert_eq!((west.phase(), west.desired().retention), (None, DiskRetention::All));
    assert_eq!(east.lab.state.finished_moves().count(), 0);
}

#[test]
fn vm_taken_back_after_its_arrival_is_in_doubt_until_either_copy_is_deleted() {
    for is_deleted_in_source in [false, true] {
        let (mut east, mut west) = transferring();
        east.hand_over();
        west.lab.report(1, VmState::Running, "").unwrap();
        east.resolve(MigrationOwner::Here).unwrap();
        for _ in 0..2 {
            assert_eq!(east.ask(&mut west), MoveResponse::Arrived);
        }
        assert_eq!(west.ask(&mut east), MoveResponse::Unknown);
        assert_eq!(east.lab.state.moves_in_doubt(), [vm(1)].into());
        assert_eq!(event_lines(&east.lab.state).matches("also arrived in cluster west").count(), 1);
        let targets = [&east, &west].map(|side| side.desired().target);
        assert_eq!(targets, [TargetState::Stopped, TargetState::Running]);

        let lab = if is_deleted_in_source { &mut east.lab } else { &mut west.lab };
        lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 901).unwrap();
        lab.report(1, VmState::Absent, "").unwrap();
        east.ask(&mut west);
        assert_eq!([&east, &west].map(|side| side.lab.state.finished_moves().count()), [0, 0]);
    }
}

#[test]
fn removing_a_peer_needs_force_and_decides_nothing() {
    let (mut east, mut west) = transferring();
    for (side, phase) in [(&mut east, Phase::Cancelling), (&mut west, Phase::Receiving)] {
        let (peer, before) = (side.peer, side.lab.state.desired_set(host(side.host)).unwrap());
        let remove = |force| PeerCommand::Remove { peer, force, expected: None };
        let refusal = side.lab.apply(remove(false)).unwrap_err();
        assert!(refusal.message.ends_with("1 migration(s) in progress"), "{refusal}");
        side.lab.apply(remove(true)).unwrap();
        let after = side.lab.state.desired_set(host(side.host)).unwrap();
        assert!(after.foreign_clusters.is_empty() && after.generation > before.generation);
        assert_eq!(side.phase(), Some(phase));
    }
    assert!(west.problem().unwrap().starts_with("cluster east is no longer a peer"));
    west.resolve(MigrationOwner::Here).unwrap();
    assert_eq!(west.desired().migration_role, MigrationRole::Received);
}

#[test]
fn restored_source_learns_the_move_from_its_host_before_it_answers() {
    let (mut east, mut west) = clusters();
    east.run_web(|_| {});
    let backup = east.lab.state.clone();
    east.start(VmMappings::default()).unwrap();
    east.ask(&mut west);
    east.hand_over();
    let held = east.desired();
    east.lab = restored(&backup);
    assert_eq!(west.ask(&mut east), MoveResponse::Pending);
    let (host, generation) = (host(1), held.revision);
    east.lab.apply(HostCommand::ResyncVms { host, held: vec![(held, VmState::Stopped)] }).unwrap();
    east.lab.apply(HostCommand::FinishResync { host, generation, vms: vec![vm(1)] }).unwrap();
    assert_eq!(west.ask(&mut east), MoveResponse::HandedOver);
    assert_eq!((east.phase(), west.phase()), (Some(Phase::HandedOver), Some(Phase::Received)));
}
