//! Admins assign the site, labels and projects of a host. What a host reports has no effect.

use std::time::Duration;

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{ClusterCommand, HostCommand, Redemption, VmCommand};
use novacron_controlplane_core::constraints::filter::{FilterReason, reasons_against_replica};
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_controlplane_core::resources::pool::StoragePoolSpec;
use novacron_controlplane_core::store::Manifest;
use novacron_protocol::host::Connectivity;
use novacron_protocol::identity::project::ProjectSpec;
use novacron_protocol::storage::pool::{PoolBackend, PoolSettings};
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::wire::agent::FromAgent;
use novacron_protocol::{ByteCount, Digest, Labels, ObjectId, VolumeId};

use super::sites::two_shops;
use crate::fixture::{Fixture, host, id, name, new_token, redemption, vm};

fn labels(pairs: &[&str]) -> Labels {
    Labels::from_pairs(pairs.iter().copied()).unwrap()
}

fn add_pool(lab: &mut Fixture, selector: &str) {
    let backend = PoolBackend::SharedDirectory { path: "/srv/vms".to_owned() };
    let settings = PoolSettings { host_labels: labels(&[selector]), ..PoolSettings::new(backend) };
    let spec = StoragePoolSpec::new(settings);
    lab.apply(Command::create(Manifest::new(ObjectId::from_uuid(id(70)), name("vms"), spec)))
        .unwrap();
}

fn pools_of(lab: &Fixture, n: u128) -> usize {
    lab.state.desired_set(host(n)).unwrap().pools.len()
}

fn reserve(lab: &mut Fixture, n: u128, project: &str) -> ApplyResult {
    let mut manifest = Manifest::from(lab.state.host(host(n)).unwrap());
    manifest.spec.projects = vec![name(project)];
    lab.apply(Command::update(manifest, None))
}

#[test]
fn reported_labels_give_a_host_no_site_and_no_pool() {
    let mut lab = two_shops();
    add_pool(&mut lab, "disk=ceph");
    let mut inventory = lab.state.host(host(3)).unwrap().status.inventory.clone().unwrap();
    inventory.labels = labels(&["site=a", "disk=ceph"]);
    lab.apply(HostCommand::SetInventory { host: host(3), inventory }).unwrap();
    assert_eq!(lab.state.host(host(3)).unwrap().meta.labels, labels(&["site=b"]));
    assert_eq!(pools_of(&lab, 3), 0);
    let is_reported =
        |lab: &Fixture| lab.conditions().iter().any(|it| it.ends_with("no effect: disk=ceph"));
    assert!(is_reported(&lab));

    lab.label(3, ["disk=ceph"]);
    assert_eq!(lab.state.host(host(3)).unwrap().meta.labels, labels(&["site=b", "disk=ceph"]));
    assert_eq!((pools_of(&lab, 3), is_reported(&lab)), (1, false));
}

#[test]
fn token_assigns_a_site_with_its_pools_and_labels_that_a_plain_rejoin_keeps() {
    let mut lab = two_shops();
    add_pool(&mut lab, "site=a");
    lab.add_host(5, 8, 8);
    for (nonce, is_plain) in [(50, false), (51, true)] {
        let mut token = new_token(nonce.into(), lab.now);
        token.spec.host = Some(host(5));
        if !is_plain {
            (token.spec.site, token.spec.host_labels) = (Some(name("a")), labels(&["rack=1"]));
            token.spec.projects = vec![name("default")];
        }
        lab.apply(Command::create(token.clone())).unwrap();
        lab.apply(ClusterCommand::Redeem(Redemption {
            key: Digest([nonce; 32]),
            ..redemption(token.id, 5)
        }))
        .unwrap();
        let joined = lab.state.host(host(5)).unwrap();
        assert_eq!(joined.meta.labels, labels(&["site=a", "rack=1"]));
        assert_eq!((joined.spec.projects.len(), pools_of(&lab, 5)), (1, 1));
    }
}

#[test]
fn reserved_host_takes_no_vm_or_replica_of_another_project() {
    let mut lab = two_shops();
    let project = Manifest::new(ObjectId::from_uuid(id(71)), name("bank"), ProjectSpec::default());
    lab.apply(Command::create(project)).unwrap();
    lab.run_vm(1, "till", 1);
    assert!(reserve(&mut lab, 1, "bank").unwrap_err().message.contains("project default"));
    assert!(reserve(&mut lab, 2, "missing").is_err());
    reserve(&mut lab, 2, "bank").unwrap();

    lab.create_vm(2, "web").unwrap();
    let refusal = lab.apply(VmCommand::Place { vm: vm(2), host: host(2) }).unwrap_err();
    assert!(refusal.message.contains("reserved for other projects"), "{refusal}");
    let (till, reserved) = (lab.state.vm(vm(1)).unwrap(), lab.state.host(host(2)).unwrap());
    assert_eq!(reasons_against_replica(&lab.state, till, reserved), [FilterReason::OtherProjects]);
}

/// Lets host `n` list one volume of the default project. Returns why that is an offence, if it is.
fn list_volume(lab: &mut Fixture, fleet: &mut FleetController, n: u128) -> Option<String> {
    let lister = lab.state.host(host(n)).unwrap();
    let mut inventory = lister.status.inventory.clone().unwrap();
    let (id, size) = (VolumeId::from_uuid(id(60)), ByteCount::gib(1));
    inventory.volumes = vec![Volume { id, name: name("data"), size, pool: None, project: None }];
    let checked = lab.state.check_report(lister, &FromAgent::Inventory(inventory.clone().into()));
    fleet.handle_inventory(Duration::ZERO, host(n), inventory);
    reconcile(lab, fleet);
    checked.err().map(|rejection| rejection.message)
}

fn reconcile(lab: &mut Fixture, fleet: &mut FleetController) {
    for command in fleet.reconcile(Duration::ZERO, lab.clock(), &lab.state) {
        lab.apply(command).unwrap();
    }
    assert_eq!(fleet.reconcile(Duration::ZERO, lab.clock(), &lab.state), []);
}

fn volumes_on(lab: &Fixture, n: u128) -> usize {
    lab.state.host(host(n)).unwrap().volumes().count()
}

#[test]
fn host_cannot_list_the_volume_of_another_site_until_its_owner_is_down() {
    let mut lab = two_shops();
    let mut fleet = FleetController::new(Duration::ZERO, Duration::from_secs(10));
    assert_eq!(list_volume(&mut lab, &mut fleet, 3), None);
    assert!(list_volume(&mut lab, &mut fleet, 1).unwrap().contains("another site"));
    assert_eq!((volumes_on(&lab, 1), volumes_on(&lab, 3)), (0, 1));

    let hosts = vec![(host(3), Connectivity::Down)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    for command in fleet.reconcile(Duration::ZERO, lab.clock(), &lab.state) {
        lab.apply(command).unwrap();
    }
    assert_eq!(volumes_on(&lab, 1), 1);
}

#[test]
fn reserved_host_has_no_volume_of_another_project() {
    let mut lab = two_shops();
    let mut fleet = FleetController::new(Duration::ZERO, Duration::from_secs(10));
    let project = Manifest::new(ObjectId::from_uuid(id(71)), name("bank"), ProjectSpec::default());
    lab.apply(Command::create(project)).unwrap();
    reserve(&mut lab, 2, "bank").unwrap();
    assert!(list_volume(&mut lab, &mut fleet, 2).unwrap().contains("reserved"));
    assert_eq!(volumes_on(&lab, 2), 0);
    assert_eq!(list_volume(&mut lab, &mut fleet, 1), None);
    assert!(reserve(&mut lab, 1, "bank").unwrap_err().message.contains("volume data"));
}
