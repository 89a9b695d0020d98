//! What stays within a site: VMs, replicas, address spaces, and copies of images.

use std::time::Duration;

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{HostCommand, SiteCommand, VmCommand};
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::resources::host::HostSpec;
use novacron_controlplane_core::store::Manifest;
use novacron_protocol::ByteCount;
use novacron_protocol::host::Connectivity;
use novacron_protocol::network::{NetworkLink, NetworkSpec};
use novacron_protocol::site::register::{
    Ballot, LeaseRecord, LeaseStatus, Proposal, RecordVersion, Voter, VoterId,
};
use novacron_protocol::storage::replica::{ObservedReplica, ReplicaStatus};
use novacron_protocol::vm::{DataDisk, HaPolicy, VmState};
use novacron_protocol::wire::site::LeaseReport;
use novacron_protocol::{Digest, ImageId, Labels, Millis, ObjectId};

use crate::fixture::{Fixture, host, id, image, name, new_vm, operation, vm};

#[test]
fn site_peers_are_connected_hosts_of_the_same_site_that_use_the_image() {
    let mut lab = Fixture::new();
    for (n, label) in (1..).zip(["site=a", "site=a", "site=a", "site=a", "site=b", "x=y", "x=y"]) {
        lab.add_host(n, 8, 8);
        lab.label(n, [label]);
    }
    for n in [3, 2, 1, 5, 6] {
        lab.now += 1;
        lab.run_vm(n, &format!("vm{n}"), n);
    }
    let peers = |lab: &Fixture, n, image| -> Vec<_> {
        lab.state.site_peers(host(n), image).into_iter().map(|(id, _)| id).collect()
    };
    assert_eq!(peers(&lab, 1, image()), [host(3), host(2)]);
    assert_eq!(peers(&lab, 1, ImageId(Digest([9; 32]))), []);
    assert_eq!(peers(&lab, 7, image()), [], "hosts without a site may be far apart");
    let hosts = vec![(host(3), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    assert_eq!(peers(&lab, 1, image()), [host(2)]);
}

/// Runs the fleet controller until it has nothing more to do.
pub(super) fn settle(lab: &mut Fixture) {
    let mut fleet = FleetController::new(Duration::ZERO, Duration::from_secs(10));
    for _ in 0..10 {
        for command in fleet.reconcile(Duration::ZERO, lab.clock(), &lab.state) {
            lab.apply(command).unwrap();
        }
    }
}

/// Hosts 1 and 2 are small and in site `a`. Hosts 3 and 4 are large and in site `b`.
pub(super) fn two_shops() -> Fixture {
    let mut lab = Fixture::new();
    for (n, size, site) in
        [(1, 8, "site=a"), (2, 8, "site=a"), (3, 64, "site=b"), (4, 64, "site=b")]
    {
        lab.add_host(n, size, size.into());
        lab.label(n, [site]);
    }
    settle(&mut lab);
    lab
}

#[test]
fn a_drain_stays_in_the_site_unless_the_vm_may_leave_it() {
    for (across_sites, destinations) in [(false, None), (true, Some([host(3), host(4)]))] {
        let (mut lab, mut new) = (two_shops(), new_vm(1, "till"));
        new.spec.placement.across_sites = across_sites;
        lab.apply(VmCommand::Create(new)).unwrap();
        lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
        lab.report(1, VmState::Running, "").unwrap();
        lab.apply(HostCommand::Cordon { host: host(2), reason: "work".to_owned() }).unwrap();
        let (reason, operation) = ("work".to_owned(), operation(900));
        lab.apply(HostCommand::Drain { host: host(1), reason, parallel: 1, operation }).unwrap();
        settle(&mut lab);
        let destination = lab.state.vm(vm(1)).unwrap().status.migration.as_ref().map(|it| it.peer);
        assert_eq!(destination.is_some(), across_sites);
        assert!(destination.is_none_or(|to| destinations.unwrap().contains(&to)));
    }
}

#[test]
fn a_replica_and_its_standby_host_are_in_the_site_of_the_vm() {
    let (mut lab, mut new) = (two_shops(), new_vm(1, "till"));
    (new.spec.ha, new.spec.replicate) = (HaPolicy::Restart, "15m".parse().ok());
    new.spec.disks = vec![DataDisk::new("data".parse().unwrap(), ByteCount::gib(1))];
    lab.apply(VmCommand::Create(new)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    settle(&mut lab);
    assert_eq!(
        lab.state.vm(vm(1)).unwrap().status.replicas.current().map(|it| it.host),
        Some(host(2))
    );
}

#[test]
fn a_vm_whose_host_has_left_the_site_of_its_replica_is_unprotected() {
    let (mut lab, mut new) = (two_shops(), new_vm(1, "till"));
    (new.spec.ha, new.spec.replicate) = (HaPolicy::Restart, "15m".parse().ok());
    new.spec.disks = vec![DataDisk::new(name("data"), ByteCount::gib(1))];
    new.spec.host_labels = Labels::from_pairs(["site=a"]).unwrap();
    lab.apply(VmCommand::Create(new)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    settle(&mut lab);
    let status = ReplicaStatus::Receiver(Some(lab.clock()));
    let replicas = vec![ObservedReplica { vm: vm(1), status }];
    lab.apply(HostCommand::ObserveReplicas { host: host(2), replicas }).unwrap();
    let voters = [VoterId::Host(host(2)), VoterId::Witness].into();
    let status = LeaseReport { voters, ..LeaseReport::default() };
    let report = SiteCommand::Report { host: host(1), status, events: Vec::new() };
    lab.apply(Command::Site(report)).unwrap();
    let cause = |lab: &Fixture| lab.state.why_unprotected(lab.state.vm(vm(1)).unwrap());
    assert_eq!(cause(&lab), None);

    let mut moved = Manifest::<HostSpec>::from(lab.state.host(host(1)).unwrap());
    moved.spec.site = Some(name("b"));
    lab.apply(Command::update(moved, None)).unwrap();
    settle(&mut lab);
    assert!(cause(&lab).unwrap().ends_with("outside site b"), "{:?}", cause(&lab));
    assert_eq!(lab.state.site_status("b").unprotected_vms, 1);
}

#[test]
fn only_networks_of_different_sites_share_a_subnet() {
    let mut lab = two_shops();
    for (n, labels, is_accepted) in [
        (1, &["site=a"][..], true),
        (2, &["site=b"], true),
        (3, &["site=b"], false),
        (4, &[], false),
    ] {
        let mut spec =
            NetworkSpec::new(NetworkLink::Vxlan { nat: true }, ["10.1.0.0/24".parse().unwrap()]);
        spec.host_selector = Labels::from_pairs(labels.iter().copied()).unwrap();
        let created = lab.apply(Command::create(Manifest::new(
            ObjectId::from_uuid(id(n)),
            name(&format!("net{n}")),
            spec,
        )));
        assert_eq!(created.is_ok(), is_accepted, "{labels:?}: {created:?}");
    }
}

#[test]
fn the_witness_votes_only_for_hosts_of_the_same_site() {
    let mut lab = two_shops();
    let voters = [VoterId::Host(host(1)), VoterId::Host(host(2)), VoterId::Witness];
    let record = LeaseRecord {
        host: host(1),
        version: RecordVersion::default(),
        voters: voters.map(|id| Voter { id, installation: 0 }).into(),
        duration: Millis(5_000),
        status: LeaseStatus::Active,
        vms: [].into(),
    };
    let revoked = LeaseRecord { status: LeaseStatus::Revoked, ..record.successor() };
    let proposal =
        Box::new(Proposal { record, ballot: Ballot { round: 1, run: 1 }, value: Some(revoked) });
    for (from, is_accepted) in [(3, false), (2, true)] {
        let vote = lab.apply(Command::Site(SiteCommand::Vote {
            host: host(from),
            proposal: proposal.clone(),
        }));
        assert_eq!(
            (vote.is_ok(), lab.state.witness_register(host(1)).is_some()),
            (is_accepted, is_accepted)
        );
    }
}
