//! Scenario tests of the fleet controller.

use std::time::Duration;

use novacron_controlplane_core::command::{FailoverScope, HostCommand, SiteCommand, VmCommand};
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::controllers::locked_keys::LockedKeys;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_controlplane_core::{Command, Envelope, constraints};
use novacron_protocol::host::{Connectivity, HostNetworks};
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::limits::{DISKS_MAX, NAME_LEN_MAX, TEXT_LEN_MAX};
use novacron_protocol::migration::MigrationOutcome;
use novacron_protocol::site::register::{LeaseRecord, LeaseStatus, RecordVersion, Voter, VoterId};
use novacron_protocol::vm::{HaPolicy, Nic, VmState};
use novacron_protocol::wire::agent::HostReport;
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::wire::site::SiteReport;
use novacron_protocol::{ByteCount, Generation, Labels, Millis, VcpuCount};

use crate::fixture::{self, Fixture, host, vm};

const TIMEOUT: Duration = Duration::from_secs(10);

fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Runs the fleet controller and applies its commands until it has no more. Returns the commands.
fn settle(lab: &mut Fixture, fleet: &mut FleetController, now: Duration) -> Vec<Command> {
    let mut all = Vec::new();
    for _ in 0..10 {
        let commands = fleet.reconcile(now, lab.clock(), &lab.state);
        if commands.is_empty() && !lab.inform_former_standby_hosts() {
            return all;
        }
        for command in commands {
            lab.apply_envelope(Envelope::system(lab.clock(), command.clone())).unwrap();
            all.push(command);
        }
    }
    panic!("the controller did not converge: {all:?}");
}

#[test]
fn host_disconnects_after_the_timeout_and_reconnects_on_a_heartbeat() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    let mut fleet = FleetController::new(at(100), TIMEOUT);
    assert_eq!(settle(&mut lab, &mut fleet, at(109)), [], "a new leader waits one timeout");
    assert_eq!(fleet.poll_timeout(), Some(at(110)));
    let disconnected = Command::Host(HostCommand::SetConnectivity {
        hosts: vec![(host(1), Connectivity::Disconnected)],
    });
    assert_eq!(settle(&mut lab, &mut fleet, at(110)), [disconnected]);
    assert_eq!(settle(&mut lab, &mut fleet, at(130)), []);
    assert_eq!(fleet.poll_timeout(), None);
    fleet.handle_heartbeat(at(150), host(1));
    let connected = Command::Host(HostCommand::SetConnectivity {
        hosts: vec![(host(1), Connectivity::Connected)],
    });
    assert_eq!(settle(&mut lab, &mut fleet, at(151)), [connected]);
    assert_eq!(fleet.poll_timeout(), Some(at(160)));
}

#[test]
fn lost_connectivity_changes_are_proposed_again_for_exactly_the_affected_hosts() {
    let mut lab = Fixture::new();
    (1..=3).for_each(|number| _ = lab.add_host(number, 8, 8));
    let mut fleet = FleetController::new(at(0), TIMEOUT);
    fleet.handle_heartbeat(at(1), host(1));
    assert_eq!(settle(&mut lab, &mut fleet, at(2)), []);
    // Host 9 is not in the cluster.
    for (senders, changed, to) in
        [([2, 9], [1, 3], Connectivity::Disconnected), ([3, 1], [1, 3], Connectivity::Connected)]
    {
        for sender in senders {
            fleet.handle_heartbeat(at(11), host(sender));
        }
        let hosts = changed.map(|number| (host(number), to)).into();
        let expected = [Command::Host(HostCommand::SetConnectivity { hosts })];
        assert_eq!(fleet.reconcile(at(11), lab.clock(), &lab.state), expected);
        assert_eq!(settle(&mut lab, &mut fleet, at(11)), expected);
    }
}

#[test]
fn hosts_of_a_large_fleet_disconnect_only_after_the_reconnection_window() {
    let mut lab = Fixture::new();
    (1..=250).for_each(|number| _ = lab.add_host(number, 8, 8));
    let mut fleet = FleetController::new(at(0), at(1) / 2);
    fleet.handle_heartbeat(at(0), host(1));
    assert_eq!(settle(&mut lab, &mut fleet, at(1) / 2), []);
    assert_eq!(settle(&mut lab, &mut fleet, at(1)).len(), 1);
}

#[test]
fn vms_that_wait_are_spread_over_hosts_in_one_round() {
    let mut lab = Fixture::new();
    for n in 1..=3 {
        lab.add_host(n, 8, 8);
    }
    let mut fleet = FleetController::new(at(0), TIMEOUT);
    for n in 1..=6 {
        lab.create_vm(n, &format!("web-{n}")).unwrap();
    }
    let placed = settle(&mut lab, &mut fleet, at(1));
    assert_eq!(placed.len(), 6);
    for n in 1..=3 {
        assert_eq!(lab.state.vms_on(host(n)).count(), 2, "siblings are kept apart");
    }
    lab.create_vm(7, "big").unwrap();
    lab.create_vm(8, "big-too").unwrap();
    settle(&mut lab, &mut fleet, at(1));
    assert_eq!(lab.state.unplaced().count(), 0);
}

#[test]
fn vms_that_fit_nowhere_do_not_hold_up_the_others() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    for n in 1..=300 {
        let mut giant = fixture::new_vm(n, &format!("giant-{n}"));
        giant.spec.cpus = VcpuCount(64);
        giant.operation = fixture::operation(10_000 + n);
        lab.apply(VmCommand::Create(giant)).unwrap();
    }
    let mut small = fixture::new_vm(900, "small");
    small.operation = fixture::operation(20_000);
    lab.apply(VmCommand::Create(small)).unwrap();
    let mut fleet = FleetController::new(at(0), TIMEOUT);
    let placed = settle(&mut lab, &mut fleet, at(1));
    assert_eq!(placed, [Command::Vm(VmCommand::Place { vm: vm(900), host: host(1) })]);
}

#[test]
fn a_report_is_proposed_until_the_state_knows_it_and_then_no_more() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    let mut fleet = FleetController::new(at(0), TIMEOUT);
    lab.create_vm(1, "web").unwrap();
    settle(&mut lab, &mut fleet, at(1));
    let known = lab.state.vm(vm(1)).unwrap();
    let seen = ObservedVm::new(vm(1), known.status.revision, VmState::Running);
    let report = HostReport {
        generation: known.status.revision,
        vms: vec![seen],
        overrides: Vec::new(),
        site: Default::default(),
    };
    fleet.handle_report(at(2), host(1), report.clone());
    let lost = fleet.reconcile(at(2), lab.clock(), &lab.state);
    assert_eq!(lost.len(), 1, "the report is proposed");
    assert_eq!(settle(&mut lab, &mut fleet, at(2)), lost);
    assert_eq!(lab.state.open_operations().count(), 0);
    fleet.handle_report(at(3), host(1), report);
    assert_eq!(settle(&mut lab, &mut fleet, at(3)), [], "an identical report is not proposed");
}

#[test]
fn change_of_has_snapshots_is_proposed() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    let mut fleet = FleetController::new(at(0), TIMEOUT);
    lab.create_vm(1, "web").unwrap();
    settle(&mut lab, &mut fleet, at(1));
    let generation = lab.state.vm(vm(1)).unwrap().status.revision;
    for has_snapshots in [true, false] {
        let seen = ObservedVm::new(vm(1), generation, VmState::Running);
        let vms = vec![ObservedVm { has_snapshots, ..seen }];
        fleet.handle_report(
            at(2),
            host(1),
            HostReport { generation, vms, overrides: Vec::new(), site: Default::default() },
        );
        settle(&mut lab, &mut fleet, at(2));
        let known = lab.state.vm(vm(1)).unwrap().status.seen.clone().unwrap();
        assert_eq!(known.has_snapshots, has_snapshots);
    }
}

#[test]
fn report_of_an_unknown_revision_is_not_proposed_forever() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    let mut fleet = FleetController::new(at(0), TIMEOUT);
    lab.create_vm(1, "web").unwrap();
    settle(&mut lab, &mut fleet, at(1));
    let never = Generation(u64::MAX);
    let vms = vec![ObservedVm::new(vm(1), never, VmState::Running)];
    fleet.handle_report(
        at(2),
        host(1),
        HostReport { generation: never, vms, overrides: Vec::new(), site: Default::default() },
    );
    settle(&mut lab, &mut fleet, at(2));
    assert_eq!(lab.state.vm(vm(1)).unwrap().status.seen, None);
}

#[test]
fn largest_reports_fit_into_commands() {
    let mut lab = Fixture::new();
    lab.add_host(1, 1_000, 1_000);
    let mut fleet = FleetController::new(at(0), TIMEOUT);
    for n in 1..=200 {
        lab.create_vm(n, &format!("vm-{n}")).unwrap();
    }
    settle(&mut lab, &mut fleet, at(1));
    let text = "x".repeat(TEXT_LEN_MAX);
    let seen = lab.state.vms_on(host(1)).map(|vm| ObservedVm {
        reason: text.clone(),
        action_failure: text.clone(),
        missing_disks: vec![fixture::name(&text[..NAME_LEN_MAX]); DISKS_MAX + 2],
        migration_outcome: Some(MigrationOutcome::Aborted { attempt: 1, reason: text.clone() }),
        ..ObservedVm::new(vm.meta.id, vm.status.revision, VmState::Failed)
    });
    let vms: Vec<_> = seen.collect();
    assert_eq!(vms.len(), 200);
    let generation = lab.state.host(host(1)).unwrap().status.generation;
    fleet.handle_report(
        at(2),
        host(1),
        HostReport { generation, vms, overrides: Vec::new(), site: Default::default() },
    );
    for command in fleet.reconcile(at(2), lab.clock(), &lab.state) {
        Envelope::system(lab.clock(), command).encode().unwrap();
    }
}

#[test]
fn unplaceable_vm_does_not_exclude_smaller_ones() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    let mut create = |n: u128, cpus, memory, labels: &[&str]| {
        let mut new = fixture::new_vm(n, &format!("vm-{n}"));
        (new.spec.cpus, new.spec.memory) = (VcpuCount(cpus), ByteCount::gib(memory));
        new.spec.host_labels = Labels::from_pairs(labels.iter().copied()).unwrap();
        lab.apply(VmCommand::Create(new)).unwrap();
    };
    create(1, 1, 1, &["gpu=yes"]);
    create(2, 9, 1, &[]);
    create(3, 1, 9, &[]);
    create(4, 9, 9, &[]);
    create(5, 4, 4, &[]);
    create(6, 5, 1, &[]);
    create(7, 4, 4, &[]);
    let placed = settle(&mut lab, &mut FleetController::new(at(0), TIMEOUT), at(1));
    assert_eq!(placed, [5, 7].map(|n| Command::Vm(VmCommand::Place { vm: vm(n), host: host(1) })));
}

#[test]
fn placement_requires_the_bridges_and_networks_of_all_nics() {
    let mut lab = Fixture::new();
    let names = |name: &str| [name.parse().unwrap()].into();
    let reported = [
        None,
        Some(HostNetworks { bridges: names("br0"), networks: names("other") }),
        Some(HostNetworks { bridges: names("other"), networks: names("lan") }),
    ];
    for (n, networks) in (1..).zip(reported) {
        lab.add_host(n, 8, 8);
        let mut inventory = lab.state.host(host(n)).unwrap().status.inventory.clone().unwrap();
        inventory.networks = networks;
        lab.apply(HostCommand::SetInventory { host: host(n), inventory }).unwrap();
    }
    let on = |bridge: Option<&str>, network: Option<&str>| Nic {
        bridge: bridge.map(|name| name.parse().unwrap()),
        libvirt_network: network.map(|name| name.parse().unwrap()),
        ..Nic::default()
    };
    let mut new = fixture::new_vm(1, "web");
    new.spec.networks = vec![on(Some("br0"), None), on(None, Some("lan")), on(None, None)];
    lab.apply(VmCommand::Create(new)).unwrap();
    let reasons = [1, 2, 3].map(|n| {
        let (vm, host) = (lab.state.vm(vm(1)).unwrap(), lab.state.host(host(n)).unwrap());
        let against = constraints::reasons_against(&lab.state, vm, host);
        against.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
    });
    assert_eq!(reasons, ["", "its libvirt has no network lan", "it has no bridge br0"]);
}

#[test]
fn vms_of_a_silent_host_move_only_once_its_site_has_released_them() {
    let mut lab = Fixture::new();
    for n in 1..=2 {
        lab.add_host(n, 8, 8);
    }
    let mut fleet = FleetController::new(at(0), TIMEOUT);
    let mut new = fixture::new_vm(1, "db");
    new.spec.ha = HaPolicy::Recreate;
    lab.apply(VmCommand::Create(new)).unwrap();
    settle(&mut lab, &mut fleet, at(1));
    let placed = lab.state.vm(vm(1)).unwrap();
    let (home, vms) = (placed.status.host.unwrap(), vec![running(placed)]);
    let other = if home == host(1) { host(2) } else { host(1) };
    let generation = lab.state.host(home).unwrap().status.generation;
    fleet.handle_report(
        at(2),
        home,
        HostReport { generation, vms, overrides: Vec::new(), site: Default::default() },
    );
    settle(&mut lab, &mut fleet, at(2));
    settle(&mut lab, &mut fleet, at(60));
    let mut host_at = |second, status: Option<LeaseStatus>| {
        let voters = [VoterId::Host(host(1)), VoterId::Host(host(2)), VoterId::Witness];
        let revoked = status.map(|status| LeaseRecord {
            host: home,
            version: RecordVersion { incarnation: 1, term: second },
            voters: voters.map(|id| Voter { id, installation: 0 }).into(),
            duration: Millis(5_000),
            status,
            vms: [].into(),
        });
        let site = SiteReport { revoked: revoked.into_iter().collect(), ..SiteReport::default() };
        let generation = lab.state.host(other).unwrap().status.generation;
        fleet.handle_report(
            at(second),
            other,
            HostReport { generation, vms: Vec::new(), overrides: Vec::new(), site },
        );
        settle(&mut lab, &mut fleet, at(second));
        (lab.state.vm(vm(1)).unwrap().status.host, fleet.take_release_requests())
    };
    for second in 60..=600 {
        assert_eq!(host_at(second, None), (Some(home), Vec::new()), "the VM may be running");
    }
    let (still, requests) = host_at(601, Some(LeaseStatus::Revoked));
    assert_eq!((still, requests.len(), requests[0].voter), (Some(home), 1, other));
    assert_eq!(host_at(602, Some(LeaseStatus::Released(Generation(0)))).0, Some(home));
    assert_eq!(host_at(603, Some(LeaseStatus::Released(requests[0].generation))).0, Some(other));
}

#[test]
fn failover_assigns_remaining_capacity_by_priority() {
    let mut lab = Fixture::new();
    for n in 1..=2 {
        lab.add_host(n, 8, 8);
    }
    for (n, home, priority) in [(1, 1, 0), (2, 1, 7), (3, 2, 5), (4, 2, 9)] {
        let mut new = fixture::new_vm(n, &format!("vm-{n}"));
        (new.spec.ha, new.spec.priority) = (HaPolicy::Recreate, priority);
        lab.apply(VmCommand::Create(new)).unwrap();
        lab.apply(VmCommand::Place { vm: vm(n), host: host(home) }).unwrap();
        lab.report(n, VmState::Running, "").unwrap();
    }
    lab.add_host(3, 4, 8);
    let_all_vote(&mut lab);
    for n in 1..=2 {
        confirm_down(&mut lab, n);
    }
    settle(&mut lab, &mut FleetController::new(at(0), TIMEOUT), at(1));
    let homes = [1, 2, 3, 4].map(|n| lab.state.vm(vm(n)).unwrap().status.host.unwrap());
    assert_eq!(homes, [1, 3, 2, 3].map(host), "two fit, from whichever host they come");
}

/// Creates VM `n` with user-data that is encrypted with data key 1.
fn create_with_user_data(lab: &mut Fixture, n: u128) {
    let mut new = fixture::new_vm(n, "sealed");
    new.spec.cloud_init.sealed_user_data = Some(Sealed { key: 1, bytes: b"text".to_vec() });
    lab.apply(VmCommand::Create(new)).unwrap();
}

/// Builds two hosts. Host 1 runs the HA VM 1, and host `withheld` runs a VM that needs data key 1.
fn with_user_data_on(withheld: u128) -> Fixture {
    let mut lab = Fixture::new();
    let mut new = fixture::new_vm(1, "db");
    new.spec.ha = HaPolicy::Recreate;
    lab.apply(VmCommand::Create(new)).unwrap();
    create_with_user_data(&mut lab, 2);
    for (n, home) in [(1, 1), (2, withheld)] {
        lab.add_host(n, 64, 64);
        lab.apply(VmCommand::Place { vm: vm(n), host: host(home) }).unwrap();
        lab.report(n, VmState::Running, "").unwrap();
    }
    let_all_vote(&mut lab);
    lab
}

fn let_all_vote(lab: &mut Fixture) {
    let voters = lab.state.hosts().map(|host| host.meta.id).collect();
    lab.apply(Command::Site(SiteCommand::SetVoters { site: "default".to_owned(), voters }))
        .unwrap();
}

fn settle_without_key(lab: &mut Fixture, key: u32) -> Vec<Command> {
    let mut fleet = FleetController::new(at(0), TIMEOUT);
    fleet.handle_locked_keys(LockedKeys([key].into()));
    settle(lab, &mut fleet, at(1))
}

fn confirm_down(lab: &mut Fixture, n: u128) {
    let hosts = vec![(host(n), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    lab.apply(HostCommand::ConfirmDown { host: host(n), vms: FailoverScope::Protected }).unwrap();
}

#[test]
fn failover_waits_while_either_host_needs_a_locked_key() {
    for withheld in [1, 2] {
        let mut lab = with_user_data_on(withheld);
        confirm_down(&mut lab, 1);
        assert_eq!(settle_without_key(&mut lab, 1), []);
        settle_without_key(&mut lab, 2);
        assert_eq!(lab.state.vm(vm(1)).unwrap().status.host, Some(host(2)));
    }
}

#[test]
fn failover_and_placement_take_a_smaller_host_that_needs_no_locked_key() {
    for (key, destination) in [(1, 3), (2, 2)] {
        let mut lab = with_user_data_on(2);
        lab.add_host(3, 4, 4);
        let_all_vote(&mut lab);
        confirm_down(&mut lab, 1);
        lab.create_vm(3, "web").unwrap();
        settle_without_key(&mut lab, key);
        let homes = [1, 3].map(|n| lab.state.vm(vm(n)).unwrap().status.host);
        assert_eq!(homes, [Some(host(destination)); 2]);
    }
}

#[test]
fn drain_waits_while_either_host_needs_a_locked_key() {
    for withheld in [1, 2] {
        let mut lab = with_user_data_on(withheld);
        let (reason, operation) = ("new disks".to_owned(), fixture::operation(900));
        lab.apply(HostCommand::Drain { host: host(1), reason, parallel: 2, operation }).unwrap();
        assert_eq!(settle_without_key(&mut lab, 1), []);
        settle_without_key(&mut lab, 2);
        assert!(lab.state.vm(vm(1)).unwrap().status.migration.is_some());
    }
}

#[test]
fn vm_that_needs_a_locked_key_stays_pending() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    create_with_user_data(&mut lab, 1);
    assert_eq!(settle_without_key(&mut lab, 1), []);
    settle_without_key(&mut lab, 2);
    assert_eq!(lab.state.vm(vm(1)).unwrap().status.host, Some(host(1)));
}

fn running(vm: &Vm) -> ObservedVm {
    ObservedVm::new(vm.meta.id, vm.status.revision, VmState::Running)
}
