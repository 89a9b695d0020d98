//! Tests of placement on cloud hosts, of their capabilities and of their credentials.

use std::collections::BTreeSet;

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{
    ClusterCommand, FailoverScope, HostCommand, VmAction, VmCommand,
};
use novacron_controlplane_core::constraints;
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::identity::secret::SecretSpec;
use novacron_controlplane_core::scheduler::{self, HostIndex, failover};
use novacron_controlplane_core::store::Manifest;
use novacron_protocol::host::{Connectivity, HostCapacity, HostInventory};
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::network::{NetworkLink, NetworkSpec};
use novacron_protocol::scheduling::cloud::CloudPolicy::{self, Explicit, Never, Overflow};
use novacron_protocol::scheduling::cloud::{Capability, CloudOffer, InstanceType, SecretRef};
use novacron_protocol::scheduling::rules::{FailureDomain, SpreadRule};
use novacron_protocol::version::Version;
use novacron_protocol::vm::{HaPolicy, VmSpec, VmState};
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{ByteCount, HostId, Labels, ObjectId, VcpuCount};

use crate::fixture::{Fixture, field, host, id, name, new_vm, operation, redemption, vm};

fn secret(byte: u8) -> Manifest<SecretSpec> {
    let value = Sealed { key: 1, bytes: vec![byte; 60] };
    Manifest::new(ObjectId::from_uuid(id(70)), name("aws"), SecretSpec { value })
}

fn set_credentials(lab: &mut Fixture, n: u128) -> ApplyResult {
    let secret = Some(SecretRef { project: name("default"), name: name("aws") });
    lab.apply(HostCommand::SetCredentials { host: host(n), secret })
}

/// Adds a cloud host whose smallest instance type costs `hourly`.
fn add_cloud(lab: &mut Fixture, n: u128, hourly: &str) {
    let token = lab.token(1_000 + n, JoinRole::Host, 1);
    lab.apply(Command::Cluster(ClusterCommand::Redeem(redemption(token, n)))).unwrap();
    set_credentials(lab, n).unwrap();
    let instance_type = |name: &str, cpus, hourly: &str| InstanceType {
        name: name.parse().unwrap(),
        cpus: VcpuCount(cpus),
        memory: ByteCount::gib(4),
        hourly: hourly.parse().unwrap(),
    };
    let offer = CloudOffer {
        provider: name("ec2"),
        region: name("eu-west-1"),
        capabilities: [Capability::Resize].into(),
        projects: [name("default")].into(),
        instance_types: vec![instance_type("large", 8, "9"), instance_type("small", 2, hourly)],
        disk_gib_hour: "0.001".parse().unwrap(),
        images: [(name("tiny"), "ami-1".parse().unwrap())].into(),
        user_data_max: ByteCount(1_000),
        error: None,
        stray_instances: Vec::new(),
    };
    let (memory, disk) = (ByteCount::tib(64), ByteCount::tib(64));
    let capacity = HostCapacity { cpus: VcpuCount(10_000), memory, disk };
    let inventory = HostInventory {
        cloud: Some(Box::new(offer)),
        ..HostInventory::new(name(&format!("h{n}")), capacity)
    };
    lab.apply(HostCommand::SetInventory { host: host(n), inventory }).unwrap();
    let hosts = vec![(host(n), Connectivity::Connected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
}

/// Host 1 has room for one VM. Hosts 2 and 3 are cloud hosts, of which 3 is cheaper.
fn lab() -> Fixture {
    let mut lab = Fixture::new();
    lab.apply(Command::create(secret(1))).unwrap();
    lab.add_host(1, 2, 16);
    add_cloud(&mut lab, 2, "0.2");
    add_cloud(&mut lab, 3, "0.1");
    lab
}

fn create(lab: &mut Fixture, n: u128, cloud: CloudPolicy, edit: fn(&mut VmSpec)) -> ApplyResult {
    let mut new = new_vm(n, &format!("vm{n}"));
    new.spec.placement.cloud = cloud;
    edit(&mut new.spec);
    lab.apply(VmCommand::Create(new))
}

/// Places VM `n` where the index chooses, after checking that the other searches agree.
fn place(lab: &mut Fixture, n: u128) -> Option<HostId> {
    let (state, stored) = (&lab.state, lab.state.vm(vm(n)).unwrap());
    let chosen = HostIndex::new(state).choose(stored, &BTreeSet::new());
    assert_eq!(chosen, scheduler::choose(state, stored));
    let host = chosen?;
    assert_eq!(scheduler::explain(state, stored).hosts[0].0, host);
    lab.apply(VmCommand::Place { vm: vm(n), host }).unwrap();
    lab.report(n, VmState::Running, "").unwrap();
    Some(host)
}

fn reasons(lab: &Fixture, n: u128, on: u128) -> String {
    let (vm, host) = (lab.state.vm(vm(n)).unwrap(), lab.state.host(host(on)).unwrap());
    let all = constraints::reasons_against(&lab.state, vm, host);
    Vec::from_iter(all.iter().map(ToString::to_string)).join("; ")
}

#[test]
fn cloud_is_used_only_by_policy_and_the_cheapest_host_wins() {
    let mut lab = lab();
    for (n, policy) in [(1, Explicit), (2, Overflow), (3, Overflow), (4, Never)] {
        create(&mut lab, n, policy, |_| {}).unwrap();
    }
    assert!(reasons(&lab, 1, 1).contains("`explicit`"));
    assert_eq!(reasons(&lab, 1, 2), "cloud host h3 is cheaper");
    assert!(reasons(&lab, 2, 3).contains("only as overflow, and host h1 can take it"));
    assert!(lab.apply(VmCommand::Place { vm: vm(2), host: host(3) }).is_err());
    let placed = [1, 2, 3, 4].map(|n| place(&mut lab, n));
    assert_eq!(placed, [Some(host(3)), Some(host(1)), Some(host(3)), None]);
    assert!(reasons(&lab, 4, 3).contains("`never`"));

    let size =
        HostCapacity { cpus: VcpuCount(2), memory: ByteCount::gib(1), disk: ByteCount::gib(10) };
    let options = lab.state.cost_options(&name("default"), size);
    let rows = options.iter().map(|it| (it.cost.map(|cost| cost.hourly.to_string()), it.has_room));
    let expected =
        [(Some("0.11".to_owned()), true), (Some("0.21".to_owned()), true), (None, false)];
    assert_eq!(Vec::from_iter(rows), expected);
    assert_eq!(lab.state.cost_options(&name("other"), size).len(), 1);
}

#[test]
fn cloud_host_names_what_it_lacks() {
    let mut lab = lab();
    create(&mut lab, 1, Explicit, |spec| {
        spec.cpus = VcpuCount(9);
        spec.cloud_init.hostname = Some("www".parse().unwrap());
    })
    .unwrap();
    let mut inventory = lab.state.host(host(3)).unwrap().status.inventory.clone().unwrap();
    let offer = inventory.cloud.as_mut().unwrap();
    offer.images.clear();
    offer.projects.clear();
    lab.apply(HostCommand::SetInventory { host: host(3), inventory }).unwrap();
    lab.apply(HostCommand::SetCredentials { host: host(3), secret: None }).unwrap();
    let found = reasons(&lab, 1, 3);
    for part in ["9 CPUs", "project default", "credentials", "image tiny", "user-data"] {
        assert!(found.contains(part), "{part}: {found}");
    }
}

#[test]
fn vm_gives_up_its_port_on_the_default_network_in_the_cloud() {
    let mut lab = lab();
    let spec = NetworkSpec::new(NetworkLink::Vxlan { nat: true }, ["10.9.0.0/24".parse().unwrap()]);
    let network = Manifest::new(ObjectId::from_uuid(id(71)), name("default"), spec);
    lab.apply(Command::create(network)).unwrap();
    create(&mut lab, 1, Overflow, |_| {}).unwrap();
    let ports = |lab: &Fixture| lab.state.vm(vm(1)).unwrap().status.ports.len();
    assert_eq!(ports(&lab), 1);
    assert_eq!((place(&mut lab, 1), ports(&lab)), (Some(host(3)), 0));
    let spec = VmSpec { cpus: VcpuCount(1), ..lab.state.vm(vm(1)).unwrap().spec.clone() };
    lab.edit(1, spec, 3).unwrap();
    assert_eq!(ports(&lab), 0);
}

#[test]
fn host_that_cannot_list_its_instances_gets_no_vms() {
    let mut lab = lab();
    let mut inventory = lab.state.host(host(3)).unwrap().status.inventory.clone().unwrap();
    inventory.cloud.as_mut().unwrap().error = Some("AuthFailure".to_owned());
    lab.apply(HostCommand::SetInventory { host: host(3), inventory }).unwrap();
    create(&mut lab, 1, Explicit, |_| {}).unwrap();
    assert!(reasons(&lab, 1, 3).contains("cannot list its instances"));
    assert_eq!(place(&mut lab, 1), Some(host(2)));
}

#[test]
fn deletion_stays_pending_while_the_cloud_refuses_it() {
    let mut lab = lab();
    create(&mut lab, 1, Explicit, |_| {}).unwrap();
    place(&mut lab, 1).unwrap();
    lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 3).unwrap();
    lab.report(1, VmState::Failed, "AuthFailure").unwrap();
    assert!(lab.state.open_operation_of(vm(1)).is_some());
    lab.report(1, VmState::Absent, "").unwrap();
    assert!(lab.state.vm(vm(1)).is_none());
}

#[test]
fn failover_drain_and_spread_ignore_cloud_hosts() {
    let mut lab = lab();
    assert_eq!(field(create(&mut lab, 9, Overflow, |it| it.ha = HaPolicy::Recreate)).0, "ha");
    let preempts = create(&mut lab, 9, Overflow, |it| it.placement.preempt = true);
    assert_eq!(field(preempts).0, "placement/preempt");
    create(&mut lab, 1, Overflow, |_| {}).unwrap();
    assert_eq!(place(&mut lab, 1), Some(host(1)));
    let stored = lab.state.vm(vm(1)).unwrap();
    assert_eq!(scheduler::choose_move(&lab.state, stored), None);
    assert_eq!(scheduler::choose_replica(&lab.state, stored), None);

    let hosts = [1, 3].map(|n| (host(n), Connectivity::Disconnected)).to_vec();
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    let down = |n| HostCommand::ConfirmDown { host: host(n), vms: FailoverScope::All };
    assert!(field(lab.apply(down(3))).1.contains("run without the agent"));
    lab.apply(down(1)).unwrap();
    let lost = [lab.state.host(host(1)).unwrap()];
    let moves = failover::moves(&mut lab.state.clone(), &lost, &BTreeSet::new(), |_| true);
    assert!(moves.values().all(Vec::is_empty), "{moves:?}");

    // An empty cloud host must not be the emptiest domain of a hard spread rule.
    lab.add_host(4, 16, 16);
    for n in [2, 3] {
        create(&mut lab, n, Never, |spec| {
            spec.labels = Labels::from_pairs(["app=web"]).unwrap();
            let (selector, topology) = (spec.labels.clone(), FailureDomain::Host);
            spec.placement.spread =
                vec![SpreadRule { selector, topology, max_skew: 1, weight: None }];
        })
        .unwrap();
        assert_eq!(place(&mut lab, n), Some(host(4)));
    }
}

#[test]
fn unsupported_verbs_and_edits_are_refused_by_name() {
    let mut lab = lab();
    create(&mut lab, 1, Explicit, |_| {}).unwrap();
    place(&mut lab, 1).unwrap();
    for (action, capability) in [
        (VmAction::Pause, "pause"),
        (VmAction::Reset, "reset"),
        (VmAction::TakeSnapshot(name("s")), "snapshots"),
        (VmAction::Delete { keep_disks: true, purge: false }, "volumes"),
    ] {
        let expected = format!("VM vm1: cloud host h3 (ec2) does not support {capability}");
        assert_eq!(field(lab.act(1, action, 1)).1, expected);
    }
    let (to, operation) = (Some(host(1)), operation(2));
    let migrate =
        VmCommand::Migrate { vm: vm(1), to, auto_converge: false, operation, expected: None };
    assert!(field(lab.apply(migrate)).1.contains("does not support migration"));
    let drain = HostCommand::Drain { host: host(3), reason: "x".into(), parallel: 1, operation };
    assert!(field(lab.apply(drain)).1.contains("does not support migration"));

    let spec = lab.state.vm(vm(1)).unwrap().spec.clone();
    let mut edit = |change: fn(&mut VmSpec)| {
        let mut spec = spec.clone();
        change(&mut spec);
        lab.edit(1, spec, 3)
    };
    assert_eq!(field(edit(|it| it.cloud_init.user_data = Some("x".into()))).0, "cloud_init");
    assert!(field(edit(|it| it.placement.cloud = Never)).1.contains("`never`"));
    assert!(field(edit(|it| it.cpus = VcpuCount(9))).1.contains("no instance type"));
    edit(|it| it.cpus = VcpuCount(1)).unwrap();
    let resized = lab.state.vm(vm(1)).unwrap();
    assert!(resized.needs_restart() && resized.status.action.is_none());
}

#[test]
fn credentials_reach_only_the_cloud_hosts_that_an_operator_chose() {
    let mut lab = lab();
    assert!(field(set_credentials(&mut lab, 1)).1.contains("not a cloud host"));
    assert_eq!(lab.state.desired_set(host(1)).unwrap().cloud, None);
    let before = lab.state.desired_set(host(2)).unwrap();
    lab.apply(Command::update(secret(2), None)).unwrap();
    let after = lab.state.desired_set(host(2)).unwrap();
    assert!(after.generation > before.generation, "a new value must reach the agent");
    assert_eq!(after.cloud.unwrap().sealed, Some((name("default"), secret(2).spec.value)));
    let delete = Command::Delete { id: ResourceId::Secret(secret(2).id), expected: None };
    assert!(field(lab.apply(delete)).1.contains("host h2 uses it"));

    let inventory = HostInventory::new(name("h2"), HostCapacity::default());
    lab.apply(HostCommand::SetInventory { host: host(2), inventory }).unwrap();
    assert_eq!(lab.state.desired_set(host(2)).unwrap().cloud, None);
}

#[test]
fn agent_of_the_first_release_gets_no_cloud_policy() {
    let mut lab = lab();
    create(&mut lab, 1, Overflow, |_| {}).unwrap();
    assert_eq!(place(&mut lab, 1), Some(host(1)));
    let mut set = lab.state.desired_set(host(1)).unwrap();
    set.strip_federation();
    assert_eq!(set.vms[0].spec.placement.cloud, Never);
}

#[test]
fn cloud_policy_needs_the_second_cluster_version() {
    let mut new = new_vm(1, "vm1");
    assert_eq!(Command::Vm(VmCommand::Create(new.clone())).version(), Version::FIRST);
    new.spec.placement.cloud = Overflow;
    assert_eq!(Command::Vm(VmCommand::Create(new)).version(), Version::FEDERATION);
}
