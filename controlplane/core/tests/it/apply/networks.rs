//! Managed networks: address assignment, scheduling and desired sets.

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{
    FailoverScope, HostCommand, NewClone, StartPolicy, VmAction, VmCommand,
};
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_controlplane_core::store::Manifest;
use novacron_protocol::host::Connectivity;
use novacron_protocol::network::security::SecurityGroupSpec;
use novacron_protocol::network::wireguard::{OverlayEncryption, OverlayHub, WireGuardKey};
use novacron_protocol::network::{
    AddressReservation, DesiredNetwork, ForwardProtocol, NetworkHealth, NetworkLink, NetworkPort,
    NetworkSpec, PortForward,
};
use novacron_protocol::vm::{Nic, VmSpec, VmState};
use novacron_protocol::{Labels, ObjectId};

use crate::fixture::{Fixture, event_lines, field, host, id, name, new_vm, operation, vm};
use crate::restore::{restored, resync};

fn overlay(subnets: &[&str]) -> NetworkSpec {
    NetworkSpec::new(NetworkLink::Vxlan { nat: true }, subnets.iter().map(|it| it.parse().unwrap()))
}

/// The manifest of the network `net<n>`.
fn manifest(n: u128, spec: NetworkSpec) -> Manifest<NetworkSpec> {
    Manifest::new(ObjectId::from_uuid(id(n)), name(&format!("net{n}")), spec)
}

/// Makes host `n` report `health` for every network.
fn report(lab: &mut Fixture, n: u128, health: &NetworkHealth) {
    let mut inventory = lab.state.host(host(n)).unwrap().status.inventory.clone().unwrap();
    inventory.managed_networks.get_or_insert_default().networks =
        lab.state.networks().map(|it| (it.meta.id, health.clone())).collect();
    lab.apply(HostCommand::SetInventory { host: host(n), inventory }).unwrap();
}

/// Three hosts on which `net1` is ready.
fn fleet(spec: NetworkSpec) -> Fixture {
    let mut lab = Fixture::new();
    lab.apply(Command::create(manifest(1, spec))).unwrap();
    for n in 1..=3 {
        lab.add_host(n, 64, 64);
        report(&mut lab, n, &NetworkHealth::Ready);
    }
    lab
}

fn nic(addresses: &[&str]) -> Nic {
    let addresses = addresses.iter().map(|it| it.parse().unwrap()).collect();
    Nic { network: Some(name("net1")), addresses, ..Nic::default() }
}

fn create(lab: &mut Fixture, n: u128, nic: Nic) -> ApplyResult {
    let mut new = new_vm(n, &format!("vm{n}"));
    new.spec.networks = vec![nic];
    lab.apply(VmCommand::Create(new))
}

fn place(lab: &mut Fixture, n: u128, on: u128) -> ApplyResult {
    lab.apply(VmCommand::Place { vm: vm(n), host: host(on) })
}

fn run(lab: &mut Fixture, n: u128, on: u128, addresses: &[&str]) {
    create(lab, n, nic(addresses)).unwrap();
    place(lab, n, on).unwrap();
    lab.report(n, VmState::Running, "").unwrap();
}

fn ports(lab: &Fixture, n: u128) -> Vec<NetworkPort> {
    lab.state.vm(vm(n)).unwrap().status.ports.clone()
}

fn addresses(lab: &Fixture, n: u128) -> String {
    let all = ports(lab, n).into_iter().flat_map(|port| port.addresses);
    Vec::from_iter(all.map(|it| it.to_string())).join(" ")
}

fn desired(lab: &Fixture, on: u128) -> DesiredNetwork {
    lab.state.desired_set(host(on)).unwrap().networks.remove(0)
}

/// Returns the hosts to which `change` sends a new desired set, and checks that no other needs one.
fn resent(lab: &mut Fixture, change: impl FnOnce(&mut Fixture)) -> Vec<u128> {
    let before = lab.state.clone();
    change(lab);
    let is_resent = |n: &u128| {
        let [old, new] = [&before, &lab.state].map(|it| it.desired_set(host(*n)).unwrap());
        assert!(old.generation != new.generation || old == new, "host {n} missed a change");
        old.generation != new.generation
    };
    (1..=3).filter(is_resent).collect()
}

#[test]
fn assignment_respects_exclusions_and_reservations_and_reuses_freed_addresses() {
    let mut spec = overlay(&["10.1.0.0/29", "fd01::/64"]);
    spec.subnets[0].excluded = vec!["10.1.0.3-10.1.0.4".parse().unwrap()];
    let address = "10.1.0.5".parse().unwrap();
    spec.subnets[0].reservations =
        vec![AddressReservation { address, project: name("default"), vm: name("vm9") }];
    let mut lab = fleet(spec);
    for (n, expected) in [(1, "10.1.0.2 fd01::2"), (2, "10.1.0.6 fd01::3")] {
        create(&mut lab, n, nic(&[])).unwrap();
        assert_eq!(addresses(&lab, n), expected);
    }
    for (wanted, error) in [
        ("fd01::99", "network net1 has no free address in 10.1.0.0/29"),
        ("10.1.0.1", "is not an address"),
        ("10.1.0.2", "is in use"),
        ("10.1.0.4", "is not an address"),
        ("10.1.0.5", "is reserved"),
        ("10.1.0.7", "is not an address"),
    ] {
        assert!(field(create(&mut lab, 3, nic(&[wanted]))).1.contains(error), "{wanted}");
    }
    create(&mut lab, 9, nic(&["fd01::99"])).unwrap();
    assert_eq!(addresses(&lab, 9), "10.1.0.5 fd01::99");
    lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 900).unwrap();
    create(&mut lab, 3, nic(&[])).unwrap();
    assert_eq!(addresses(&lab, 3), "10.1.0.2 fd01::9a");
}

#[test]
fn edits_and_failover_keep_addresses_and_a_clone_gets_its_own() {
    let mut lab = fleet(overlay(&["10.1.0.0/24"]));
    run(&mut lab, 1, 1, &["10.1.0.50"]);
    let new = NewClone {
        id: vm(2),
        name: name("copy"),
        start: StartPolicy::Start,
        operation: operation(900),
        network_config: None,
    };
    lab.apply(VmCommand::Clone { source: vm(1), new, expected: None }).unwrap();
    lab.report(2, VmState::Running, "").unwrap();
    assert_eq!(addresses(&lab, 2), "10.1.0.51");
    lab.edit(1, VmSpec { networks: vec![nic(&[]); 3], ..*new_vm(1, "vm1").spec }, 901).unwrap();
    assert_eq!(addresses(&lab, 1), "10.1.0.50 10.1.0.52 10.1.0.53");

    let before = ports(&lab, 1);
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    lab.apply(HostCommand::ConfirmDown { host: host(1), vms: FailoverScope::All }).unwrap();
    let generation = lab.state.host(host(1)).unwrap().status.generation;
    let moves = [1, 2].map(|n| (vm(n), Some(host(2)))).into();
    lab.apply(HostCommand::FailOver { host: host(1), generation, moves }).unwrap();
    assert_eq!(lab.state.desired_set(host(2)).unwrap().vms[0].ports, before);
    assert!(desired(&lab, 2).peers.is_empty(), "the failed host is no longer a peer");
}

#[test]
fn only_hosts_with_vms_on_an_overlay_learn_its_ports_and_peers() {
    let mut spec = overlay(&["10.1.0.0/24"]);
    let (protocol, project) = (ForwardProtocol::Tcp, name("default"));
    spec.forwards =
        vec![PortForward { protocol, host_port: 8080, project, vm: name("vm1"), port: 80 }];
    let mut lab = fleet(spec);
    assert_eq!(resent(&mut lab, |lab| run(lab, 1, 1, &[])), [1]);
    assert_eq!(resent(&mut lab, |lab| _ = create(lab, 2, nic(&[]))), [1]);
    assert_eq!(resent(&mut lab, |lab| _ = place(lab, 2, 2)), [1, 2]);
    assert!(resent(&mut lab, |lab| _ = lab.report(2, VmState::Running, "").unwrap()).is_empty());
    let rename = VmCommand::Rename { vm: vm(2), name: name("db"), expected: None };
    assert_eq!(resent(&mut lab, |lab| _ = lab.apply(rename)), [1, 2]);
    assert_eq!(desired(&lab, 1).remote_ports[0].vm, name("db"));
    let sizes = |lab: &Fixture| {
        [1, 2, 3].map(|n| desired(lab, n)).map(|it| (it.peers.len(), it.forwards.len()))
    };
    assert_eq!(sizes(&lab), [(1, 1), (1, 0), (0, 0)]);

    let (to, operation) = (Some(host(3)), operation(900));
    let migrate =
        VmCommand::Migrate { vm: vm(1), to, auto_converge: true, operation, expected: None };
    assert_eq!(resent(&mut lab, |lab| _ = lab.apply(migrate)), [1, 2, 3]);
    assert_eq!(sizes(&lab), [(2, 1), (2, 0), (2, 1)]);
    lab.act(2, VmAction::Delete { keep_disks: false, purge: false }, 901).unwrap();
    assert_eq!(resent(&mut lab, |lab| _ = lab.report(2, VmState::Absent, "")), [1, 2, 3]);
}

#[test]
fn vm_on_a_nat_network_changes_only_its_own_host() {
    let mut lab = fleet(NetworkSpec { link: NetworkLink::Nat, ..overlay(&["10.1.0.0/24"]) });
    run(&mut lab, 1, 1, &[]);
    assert_eq!(resent(&mut lab, |lab| run(lab, 2, 2, &[])), [2]);
}

#[test]
fn default_network_is_created_once_and_leaves_older_nics_alone() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.run_vm(1, "old", 1);
    report(&mut lab, 1, &NetworkHealth::Ready);
    lab.create_vm(2, "new").unwrap();
    lab.edit(1, VmSpec { priority: 5, ..*new_vm(1, "old").spec }, 900).unwrap();
    assert_eq!([addresses(&lab, 1), addresses(&lab, 2)], ["", "10.213.0.2"]);
    let delete = Command::delete::<NetworkSpec>(desired(&lab, 1).id, None);
    assert!(field(lab.apply(delete.clone())).1.ends_with(" of project default uses it"));
    lab.act(2, VmAction::Delete { keep_disks: false, purge: false }, 901).unwrap();
    lab.apply(delete).unwrap();
    lab.add_host(2, 8, 8);
    report(&mut lab, 2, &NetworkHealth::Ready);
    assert_eq!(lab.state.networks().count(), 0);
}

#[test]
fn vm_waits_until_a_wrong_mtu_is_corrected() {
    let spec = overlay(&["10.1.0.0/24"]);
    let wrong = NetworkSpec { mtu: Some(9000), ..spec.clone() };
    let mut lab = fleet(wrong.clone());
    report(&mut lab, 1, &NetworkHealth::Failed("the MTU is too large".to_owned()));
    create(&mut lab, 1, nic(&[])).unwrap();
    let reason = "cannot set up network net1: the MTU is too large";
    assert!(field(place(&mut lab, 1, 1)).1.ends_with(reason));
    assert!(event_lines(&lab.state).contains(reason));
    let correct = Command::update(manifest(1, spec), None);
    assert_eq!(resent(&mut lab, |lab| _ = lab.apply(correct)), [1, 2, 3]);
    report(&mut lab, 1, &NetworkHealth::Ready);
    place(&mut lab, 1, 1).unwrap();
    assert_eq!(ports(&lab, 1)[0].mtu, 1450);
    assert_eq!(field(lab.apply(Command::update(manifest(1, wrong), None))).0, "mtu");
}

#[test]
fn bad_forwards_and_host_labels_are_only_warnings() {
    let mut spec = overlay(&["10.1.0.0/24"]);
    let (protocol, project) = (ForwardProtocol::Tcp, name("default"));
    spec.forwards =
        vec![PortForward { protocol, host_port: 22, project, vm: name("vm1"), port: 22 }];
    let mut lab = fleet(spec.clone());
    let status = |lab: &Fixture| lab.state.network_status(lab.state.networks().next().unwrap());
    let missing = "tcp port 22 is not forwarded: VM default/vm1 does not exist";
    assert_eq!(status(&lab).warnings, [missing]);

    report(&mut lab, 1, &NetworkHealth::ForwardFailed("port in use".to_owned()));
    create(&mut lab, 1, nic(&[])).unwrap();
    place(&mut lab, 1, 1).unwrap();
    assert_eq!((status(&lab).hosts_ready, status(&lab).hosts_failed), (3, 0));
    assert!(matches!(&status(&lab).warnings[..], [it] if it.ends_with(": port in use")));

    spec.host_selector = Labels::from_pairs(["site=nowhere"]).unwrap();
    lab.apply(Command::update(manifest(1, spec), None)).unwrap();
    assert_eq!(status(&lab).warnings[0], "no host has the labels site=nowhere");
}

#[test]
fn networks_count_against_the_size_of_a_desired_set() {
    let mut lab = fleet(overlay(&["10.1.0.0/24"]));
    let refusal = (2..12).find_map(|n| {
        lab.apply(Command::create(manifest(n, overlay(&[&format!("10.{n}.0.0/16")])))).unwrap();
        report(&mut lab, 1, &NetworkHealth::Ready);
        create(&mut lab, n, Nic { network: Some(name(&format!("net{n}"))), ..nic(&[]) }).unwrap();
        place(&mut lab, n, 1).err()
    });
    assert!(refusal.unwrap().message.ends_with("no room for the VM and its networks"));
}

#[test]
fn network_that_is_recreated_after_a_restore_takes_over_its_ports() {
    let mut empty = Fixture::new();
    empty.add_host(1, 64, 64);
    let mut lab = fleet(overlay(&["10.1.0.0/24"]));
    run(&mut lab, 1, 1, &["10.1.0.50"]);
    let held = vec![(lab.state.desired_set(host(1)).unwrap().vms.remove(0), VmState::Running)];
    let mut after = restored(&empty.state);
    after.apply(HostCommand::ResyncVms { host: host(1), held }).unwrap();
    let again =
        |cidr| Command::create(Manifest { name: name("net1"), ..manifest(7, overlay(&[cidr])) });
    assert!(field(after.apply(again("10.2.0.0/24"))).1.contains("must include 10.1.0.50"));
    after.apply(again("10.1.0.0/24")).unwrap();
    let network = ObjectId::from_uuid(id(7));
    assert_eq!(ports(&after, 1), [NetworkPort { network, ..ports(&lab, 1).remove(0) }]);
}

fn security_group(selector: &str, rule: &str) -> Manifest<SecurityGroupSpec> {
    let (selector, ingress) =
        (Labels::from_pairs([selector]).unwrap(), vec![rule.parse().unwrap()]);
    let spec = SecurityGroupSpec { selector, ingress, egress: None };
    Manifest::new(ObjectId::from_uuid(id(7)), name("db"), spec)
}

fn relabel(lab: &mut Fixture, n: u128, label: &str) {
    let labels = Labels::from_pairs([label]).unwrap();
    let spec = VmSpec { labels, ..lab.state.vm(vm(n)).unwrap().spec.clone() };
    lab.edit(n, spec, 1000 + u128::from(lab.index)).unwrap();
}

#[test]
fn security_groups_follow_labels_and_reach_only_the_affected_hosts() {
    let mut lab = fleet(NetworkSpec::new(NetworkLink::Nat, ["10.1.0.0/24".parse().unwrap()]));
    (1..=3).for_each(|n| run(&mut lab, n, n, &[]));
    relabel(&mut lab, 1, "tier=db");
    let firewall = |lab: &Fixture| lab.state.desired_set(host(1)).unwrap().firewall;
    let submit =
        |lab: &mut Fixture, command: Command| resent(lab, |lab| _ = lab.apply(command).unwrap());
    assert_eq!(submit(&mut lab, Command::create(security_group("tier=db", "tcp@tier=web"))), [1]);
    assert!(firewall(&lab).groups[0].peers[0].is_empty());

    let hosts = resent(&mut lab, |lab| relabel(lab, 2, "tier=web"));
    assert!(hosts.contains(&1) && !hosts.contains(&3), "{hosts:?}");
    assert_eq!(firewall(&lab).groups[0].peers[0], ports(&lab, 2)[0].addresses);
    assert!(!resent(&mut lab, |lab| relabel(lab, 3, "tier=cache")).contains(&1));
    lab.act(2, VmAction::Delete { keep_disks: false, purge: false }, 9).unwrap();
    assert_eq!(resent(&mut lab, |lab| _ = lab.report(2, VmState::Absent, "").unwrap()), [1, 2]);
    assert!(firewall(&lab).groups[0].peers[0].is_empty(), "a freed address loses its access");

    let mut oversized = firewall(&lab);
    oversized.shrink_by(1);
    assert!(oversized.groups.is_empty() && oversized.restricted_ingress.contains(&vm(1)));

    let moved = security_group("tier=cache", "icmp");
    assert_eq!(submit(&mut lab, Command::update(moved.clone(), None)), [1, 3]);
    assert!(firewall(&lab).restricted_ingress.is_empty());
    assert_eq!(submit(&mut lab, Command::delete::<SecurityGroupSpec>(moved.id, None)), [3]);
}

#[test]
fn address_is_not_released_while_its_host_is_cut_off() {
    let mut lab = fleet(overlay(&["10.1.0.0/24"]));
    run(&mut lab, 1, 1, &[]);
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    relabel(&mut lab, 1, "tier=db");
    let spec = VmSpec { networks: vec![], ..lab.state.vm(vm(1)).unwrap().spec.clone() };
    assert!(field(lab.edit(1, spec, 900)).1.contains("cannot release 10.1.0.2"));
}

#[test]
fn failed_network_blocks_only_edits_that_bring_it_to_a_host() {
    let mut lab = fleet(overlay(&["10.1.0.0/24"]));
    run(&mut lab, 1, 1, &[]);
    lab.apply(Command::create(manifest(2, overlay(&["10.2.0.0/24"])))).unwrap();
    report(&mut lab, 1, &NetworkHealth::Failed("the uplink is down".to_owned()));
    relabel(&mut lab, 1, "tier=db");
    let mut spec = lab.state.vm(vm(1)).unwrap().spec.clone();
    spec.networks.push(Nic { network: Some(name("net2")), ..nic(&[]) });
    assert!(lab.edit(1, spec, 900).unwrap_err().message.contains("the uplink is down"));
}

#[test]
fn subnet_in_use_grows_around_its_gateway_and_server() {
    for (nat, kept) in
        [(true, "`gateway` must stay 10.1.1.1"), (false, "`server` must stay 10.1.1.254")]
    {
        let spec =
            |cidrs: &[&str]| NetworkSpec { link: NetworkLink::Vxlan { nat }, ..overlay(cidrs) };
        let mut old = spec(&["10.1.1.0/24"]);
        let mut lab = fleet(old.clone());
        run(&mut lab, 1, 1, &[]);
        let before = desired(&lab, 1).subnets.remove(0);
        let mut update = |spec| lab.apply(Command::update(manifest(1, spec), None));
        assert!(field(update(spec(&["10.2.0.0/24"]))).1.contains("can only grow"));
        assert!(field(update(spec(&["10.1.1.0/24", "fd01::/64"]))).1.contains("none can be added"));
        assert!(field(update(spec(&["10.1.0.0/22"]))).1.contains(kept));
        for cidr in ["10.1.0.0/22", "10.1.1.0/24", "10.1.0.0/22"] {
            old.subnets[0] = old.resize(&old.subnets[0], cidr.parse().unwrap()).unwrap();
            update(old.clone()).unwrap();
        }
        run(&mut lab, 2, 1, &["10.1.3.9"]);
        let shrunk = lab.apply(Command::update(manifest(1, spec(&["10.1.1.0/24"])), None));
        assert!(field(shrunk).1.contains("must include 10.1.3.9"));
        let after = desired(&lab, 1).subnets.remove(0);
        assert_eq!((after.gateway, after.server), (before.gateway, before.server));
    }
}

fn encrypted(subnet: &str, hubs: &[&str]) -> NetworkSpec {
    let hub =
        |(host, n): (&&str, u8)| OverlayHub { host: name(host), address: [203, 0, 113, n].into() };
    let hubs = hubs.iter().zip(1..).map(hub).collect();
    NetworkSpec { encryption: Some(OverlayEncryption { port: 51_820, hubs }), ..overlay(&[subnet]) }
}

fn report_key(lab: &mut Fixture, n: u128, key: u8) {
    let mut inventory = lab.state.host(host(n)).unwrap().status.inventory.clone().unwrap();
    inventory.managed_networks.as_mut().unwrap().wireguard_key = Some(WireGuardKey([key; 32]));
    lab.apply(HostCommand::SetInventory { host: host(n), inventory }).unwrap();
}

/// Lists each WireGuard peer of host `on` with the number of hosts that are reached through it.
fn tunnel_peers(lab: &Fixture, on: u128) -> Vec<(u8, usize)> {
    let peers = desired(lab, on).tunnel.unwrap().peers;
    let mut peers = Vec::from_iter(peers.iter().map(|it| (it.key.0[0], it.addresses.len())));
    peers.sort_unstable();
    peers
}

#[test]
fn encrypted_overlay_follows_keys_hubs_and_revocation() {
    let mut lab = fleet(encrypted("10.1.0.0/24", &[]));
    lab.add_host(4, 64, 64);
    report(&mut lab, 4, &NetworkHealth::Ready);
    for n in 1..=4 {
        lab.label(n, [format!("site=s{n}").as_str()]);
    }
    run(&mut lab, 1, 1, &[]);
    run(&mut lab, 2, 2, &[]);
    // A host without a key, such as one of an older version, must not send in clear text.
    assert!(desired(&lab, 1).peers.is_empty());
    report_key(&mut lab, 2, 2);
    report_key(&mut lab, 1, 2);
    assert_eq!([1, 2].map(|n| desired(&lab, n).tunnel.unwrap().address.is_some()), [false, true]);
    assert_eq!(resent(&mut lab, |lab| report_key(lab, 1, 1)), [1, 2]);
    assert_eq!((tunnel_peers(&lab, 1), desired(&lab, 1).peers.len()), (vec![(2, 1)], 1));

    let mut inventory = lab.state.host(host(2)).unwrap().status.inventory.clone().unwrap();
    inventory.managed_networks = None;
    lab.apply(HostCommand::SetInventory { host: host(2), inventory }).unwrap();
    assert_eq!(tunnel_peers(&lab, 1), [(2, 1)], "a stopped network service keeps its tunnels");

    let hubs = [3, 4].map(|n| lab.state.host(host(n)).unwrap().meta.name.to_string());
    let spec = encrypted("10.1.0.0/24", &[&hubs[0], &hubs[1]]);
    lab.apply(Command::update(manifest(1, spec), None)).unwrap();
    assert_eq!(resent(&mut lab, |lab| report_key(lab, 3, 3)), [1, 2, 3]);
    report_key(&mut lab, 4, 4);
    assert_eq!(tunnel_peers(&lab, 1), [(3, 2), (4, 1)]);
    assert_eq!(tunnel_peers(&lab, 3), [(1, 1), (2, 1), (4, 1)]);
    assert!(desired(&lab, 3).peers.is_empty(), "a hub without VMs gets no frames");

    for to in [Connectivity::Disconnected, Connectivity::Connected] {
        resent(&mut lab, |lab| {
            lab.apply(HostCommand::SetConnectivity { hosts: vec![(host(3), to)] }).unwrap();
        });
        assert_eq!(tunnel_peers(&lab, 1), [(3, 1), (4, 2)]);
    }
    lab.apply(HostCommand::Revoke { host: host(2) }).unwrap();
    assert_eq!((tunnel_peers(&lab, 1), desired(&lab, 1).peers), (vec![(3, 1), (4, 1)], vec![]));

    let second = Command::create(manifest(2, encrypted("10.2.0.0/24", &[])));
    assert_eq!(field(lab.apply(second)).0, "encryption/port");
}

#[test]
fn restore_of_an_older_backup_keeps_an_overlay_encrypted() {
    let plain = overlay(&["10.1.0.0/24"]);
    let mut lab = fleet(plain.clone());
    run(&mut lab, 1, 1, &[]);
    let backup = lab.state.clone();
    let spec = NetworkSpec { mtu: Some(1450), ..encrypted("10.1.0.0/24", &[]) };
    lab.apply(Command::update(manifest(1, spec.clone()), None)).unwrap();
    let networks = [desired(&lab, 1)];
    let spec_after_report = |lab: &mut Fixture, n| {
        lab.apply(HostCommand::resync_overlays(host(n), &networks).unwrap()).unwrap();
        lab.state.networks().find(|it| it.meta.id == networks[0].id).unwrap().spec.clone()
    };

    let mut lab = restored(&backup);
    assert_eq!(spec_after_report(&mut lab, 2), plain, "host 2 has no VM on the network");
    assert_eq!(spec_after_report(&mut lab, 1), spec);

    lab.apply(Command::update(manifest(1, plain.clone()), None)).unwrap();
    assert_eq!(spec_after_report(&mut lab, 1), plain, "an admin has decided since the restore");
    assert!(event_lines(&lab.state).contains("it will send clear text"));
}

#[test]
fn revocation_reaches_the_hosts_of_a_network_that_a_restore_forgot() {
    let mut lab = Fixture::new();
    (1..=3).for_each(|n| _ = lab.add_host(n, 64, 64));
    let backup = lab.state.clone();
    lab.apply(Command::create(manifest(1, encrypted("10.1.0.0/24", &[])))).unwrap();
    report(&mut lab, 1, &NetworkHealth::Ready);
    run(&mut lab, 1, 1, &[]);
    let held = [1, 2, 3].map(|n| lab.state.desired_set(host(n)).unwrap());

    let mut lab = restored(&backup);
    (1..).zip(&held).for_each(|(n, held)| resync(&mut lab, n, held));
    let before = lab.state.desired_set(host(1)).unwrap().generation;
    lab.apply(HostCommand::Revoke { host: host(2) }).unwrap();
    assert!(lab.state.desired_set(host(1)).unwrap().generation > before);
    let revoked = [1, 3].map(|n| lab.state.desired_set(host(n)).unwrap().revoked_hosts);
    assert_eq!(revoked, [vec![lab.state.host(host(2)).unwrap().meta.name.clone()], vec![]]);
}

#[test]
fn reinstalled_host_keeps_its_tunnel_address_and_its_old_key_is_dropped() {
    let mut lab = fleet(encrypted("10.1.0.0/24", &[]));
    for n in 1..=2 {
        run(&mut lab, n.into(), n.into(), &[]);
        report_key(&mut lab, n.into(), n);
    }
    let address = desired(&lab, 2).tunnel.unwrap().address;
    assert_eq!(resent(&mut lab, |lab| report_key(lab, 2, 9)), [1, 2]);
    assert_eq!(tunnel_peers(&lab, 1), [(9, 1)]);
    assert_eq!(desired(&lab, 2).tunnel.unwrap().address, address);
}

#[test]
fn hub_needs_an_address_that_other_hosts_can_send_to() {
    let mut lab = Fixture::new();
    for address in ["127.0.0.1", "0.0.0.0", "224.0.0.1", "::1", "::ffff:127.0.0.1"] {
        let mut spec = encrypted("10.1.0.0/24", &["h1"]);
        spec.encryption.as_mut().unwrap().hubs[0].address = address.parse().unwrap();
        let created = lab.apply(Command::create(manifest(1, spec)));
        assert_eq!(field(created).0, "encryption/hubs", "{address}");
    }
}
