//! Adding, draining and replacing the voters of a site.

use std::time::Duration;

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{ClusterCommand, HostCommand, Redemption, SiteCommand};
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::resources::host::HostSpec;
use novacron_protocol::host::Connectivity;
use novacron_protocol::site::register::VoterId;
use novacron_protocol::wire::site::{DesiredSite, LeaseReport};
use novacron_protocol::{Digest, Labels};

use crate::fixture::{Fixture, host, operation, redemption};

/// The site `a`, with one controller that follows all of its changes.
pub(super) struct VotingSite {
    pub(super) lab: Fixture,
    fleet: FleetController,
}

impl VotingSite {
    /// Adds the hosts 1 to `hosts`, of which the first five become voters.
    pub(super) fn new(hosts: u128) -> Self {
        let fleet = FleetController::new(Duration::ZERO, Duration::from_secs(10));
        let mut site = Self { lab: Fixture::new(), fleet };
        for n in 1..=hosts {
            site.add(n, false);
        }
        site
    }

    pub(super) fn add(&mut self, n: u128, is_witness: bool) {
        let host = self.lab.add_host(n, 8, 8);
        let mut inventory = self.lab.state.host(host).unwrap().status.inventory.clone().unwrap();
        self.lab.label(n, ["site=a"]);
        inventory.is_witness = is_witness;
        self.apply(HostCommand::SetInventory { host, inventory });
    }

    /// Applies `command`, and then those of the controller.
    pub(super) fn apply(&mut self, command: impl Into<Command>) {
        self.lab.apply(command).unwrap();
        for _ in 0..10 {
            for next in self.fleet.reconcile(Duration::ZERO, self.lab.clock(), &self.lab.state) {
                self.lab.apply(next).unwrap();
            }
        }
    }

    /// Makes host `n` report the other `voters` on its lease.
    fn report_voters(&mut self, n: u128, voters: &[u128]) {
        let voters = voters.iter().map(|voter| VoterId::Host(host(*voter))).collect();
        let status = LeaseReport { voters, ..LeaseReport::default() };
        self.apply(Command::Site(SiteCommand::Report {
            host: host(n),
            status,
            events: Vec::new(),
        }));
    }

    pub(super) fn voters(&self) -> Vec<u128> {
        self.lab.state.site_voters("a").iter().map(|id| id.as_uuid().as_u128()).collect()
    }

    fn view(&self, n: u128) -> Box<DesiredSite> {
        self.lab.state.desired_set(host(n)).unwrap().site.unwrap()
    }

    /// Whether host `n` sees `peer` as a voter, or `None` if that is not one of its peers.
    fn sees_as_voter(&self, n: u128, peer: u128) -> Option<bool> {
        self.view(n).peers.iter().find(|it| it.id == host(peer)).map(|it| it.is_voter)
    }

    fn drain(&mut self, n: u128) {
        let (reason, operation) = ("work".to_owned(), operation(900));
        self.apply(HostCommand::Drain { host: host(n), reason, parallel: 1, operation });
    }
}

#[test]
fn new_hosts_vote_until_the_site_has_five_voters() {
    let mut site = VotingSite::new(2);
    assert_eq!((site.voters(), site.sees_as_voter(1, 3)), (vec![1, 2], None));
    for n in 3..=6 {
        site.add(n, false);
    }
    assert_eq!((site.voters(), site.sees_as_voter(1, 3)), (vec![1, 2, 3, 4, 5], Some(true)));
    assert!(!site.view(6).is_voter && site.view(1).knows(host(6)));
}

#[test]
fn drained_voter_gives_way_and_stays_a_peer_until_it_is_off_the_leases() {
    let mut site = VotingSite::new(6);
    site.report_voters(1, &[2, 3, 4, 5]);
    site.drain(2);
    assert_eq!(site.voters(), [1, 3, 4, 5, 6]);
    assert_eq!([2, 6].map(|peer| site.sees_as_voter(1, peer)), [Some(false), Some(true)]);
    assert!(!site.view(2).is_voter && site.view(2).knows(host(1)));

    site.report_voters(1, &[3, 4, 5, 6]);
    assert_eq!(site.sees_as_voter(1, 2), None);
}

#[test]
fn cordoned_voter_votes_on_only_while_no_other_host_can() {
    let mut site = VotingSite::new(5);
    site.apply(HostCommand::Cordon { host: host(2), reason: "work".to_owned() });
    assert_eq!(site.voters(), [1, 2, 3, 4, 5]);
    site.add(6, false);
    assert_eq!(site.voters(), [1, 3, 4, 5, 6]);
}

#[test]
fn host_gains_no_say_in_another_site_by_reporting_its_hosts_as_voters() {
    let mut site = VotingSite::new(3);
    site.report_voters(1, &[2, 3]);
    site.apply(site.lab.labelling(3, Labels::from_pairs(["site=b"]).unwrap()));

    site.report_voters(2, &[1, 3]);
    assert!(!site.lab.state.may_speak_of(host(2), host(3)) && !site.view(3).knows(host(2)));
    site.report_voters(1, &[2, 3]);
    assert!(site.view(3).knows(host(1)), "a voter that has moved is needed until it is replaced");
}

#[test]
fn removed_voter_gives_way() {
    let mut site = VotingSite::new(6);
    site.apply(Command::delete::<HostSpec>(host(2), None));
    assert_eq!((site.voters(), site.sees_as_voter(1, 2)), (vec![1, 3, 4, 5, 6], None));
    assert!(site.view(1).removed.contains(&host(2)));
}

#[test]
fn replaced_voter_keeps_its_place_and_its_peers_hear_of_its_new_key() {
    let mut site = VotingSite::new(3);
    let hosts = vec![(host(2), Connectivity::Disconnected)];
    site.apply(HostCommand::SetConnectivity { hosts });
    site.apply(HostCommand::Replace { host: host(2) });
    let token = site.lab.token_for(50, host(2));
    site.apply(ClusterCommand::Redeem(Redemption {
        key: Digest([99; 32]),
        ..redemption(token, 2)
    }));
    assert_eq!(site.voters(), [1, 2, 3]);
    let view = site.view(1);
    let peer = view.peers.iter().find(|it| it.id == host(2)).unwrap();
    assert_eq!((peer.is_voter, peer.enrolment), (true, Some(site.lab.clock())));
}
