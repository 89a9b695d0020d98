//! Hosts that only vote.

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{HostCommand, VmCommand};
use novacron_controlplane_core::constraints::{self, FilterReason};
use novacron_controlplane_core::resources::backup::repository::RepositorySpec;
use novacron_controlplane_core::store::Manifest;
use novacron_protocol::ObjectId;
use novacron_protocol::backup::repository::{RepositoryLocation, RepositorySettings};
use novacron_protocol::cluster::upgrade::{UpgradeNodeId, UpgradeRequest};
use novacron_protocol::identity::secret::Sealed;

use super::site_voters::VotingSite;
use crate::fixture::{host, id, name, vm};

/// Host 1 is the witness of hosts 2 and 3. It reports capacity, which must make no difference.
fn shop() -> VotingSite {
    let mut site = VotingSite::new(0);
    for n in 1..=3 {
        site.add(n, n == 1);
    }
    site
}

#[test]
fn witness_host_votes_and_has_no_condition() {
    let mut site = shop();
    assert_eq!(site.voters(), [1, 2, 3]);
    let status = site.lab.state.site_status("a");
    let hosts = Vec::from_iter(status.hosts.iter().map(|it| (it.is_witness, it.problem.is_some())));
    assert_eq!(hosts, [(true, false), (false, false), (false, false)]);
    assert!(site.lab.conditions().iter().all(|it| !it.contains("h1")));

    for n in 4..=6 {
        site.add(n, false);
    }
    assert_eq!(site.voters(), [1, 2, 3, 4, 5]);
    site.apply(HostCommand::Cordon { host: host(1), reason: "work".to_owned() });
    assert_eq!(site.voters(), [2, 3, 4, 5, 6]);
}

#[test]
fn witness_host_gets_no_vm_replica_or_pool() {
    let mut lab = shop().lab;
    lab.create_vm(1, "till").unwrap();
    assert!(lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).is_err());
    lab.apply(VmCommand::Place { vm: vm(1), host: host(2) }).unwrap();
    let (till, witness) = (lab.state.vm(vm(1)).unwrap(), lab.state.host(host(1)).unwrap());
    let expected = [FilterReason::WitnessHost];
    assert_eq!(constraints::reasons_against_named_move(&lab.state, till, witness), expected);
    assert_eq!(constraints::reasons_against_replica(&lab.state, till, witness), expected);

    lab.offer_pools(2, &[("fast", 100, 1)]);
    let pools = [1, 2, 3].map(|n| lab.state.desired_set(host(n)).unwrap().pools.len());
    assert_eq!(pools, [0, 1, 1]);
}

#[test]
fn witness_host_maintains_no_repository() {
    let (mut lab, nas) = (shop().lab, ObjectId::from_uuid(id(700)));
    for (maintainer, is_accepted) in [(Some(name("h1")), false), (None, true)] {
        let location = RepositoryLocation::Directory { path: "/mnt/nas".to_owned() };
        let settings = RepositorySettings {
            site: Some(name("a")),
            host: maintainer,
            ..RepositorySettings::new(location)
        };
        let secrets = Sealed { key: 1, bytes: vec![1] };
        let spec = RepositorySpec { settings, secrets, imported: false, is_scoped: false };
        let created = lab.apply(Command::create(Manifest::new(nas, name("nas"), spec)));
        assert_eq!(created.is_ok(), is_accepted, "{created:?}");
    }
    let repository = lab.state.repository(nas).unwrap();
    assert_eq!(lab.state.maintenance_host(repository).map(|it| it.meta.id), Some(host(2)));
    assert!(!repository.serves(lab.state.host(host(1)).unwrap()));
}

#[test]
fn witness_host_comes_last_of_its_site_in_an_upgrade() {
    let (lab, request) = (shop().lab, UpgradeRequest { reboot: true, ..UpgradeRequest::default() });
    let upgrade = constraints::upgrade::plan(&lab.state, ObjectId::from_uuid(id(1)), &request, &[]);
    let order = Vec::from_iter(upgrade.unwrap().nodes.iter().map(|node| node.id));
    assert_eq!(order, [2, 3, 1].map(|n| UpgradeNodeId::Host(host(n))));
}
