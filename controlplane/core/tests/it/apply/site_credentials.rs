//! Which hosts learn of a site credential.

use std::time::Duration;

use novacron_controlplane_core::Command;
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::resources::site_credential::SiteCredentialSpec;
use novacron_controlplane_core::store::Manifest;
use novacron_protocol::ObjectId;
use novacron_protocol::limits::CREDENTIALS_PER_SITE_MAX;
use novacron_protocol::site::SiteSpec;
use novacron_protocol::site::credential::SiteSecret;

use crate::fixture::{Fixture, host, id, name};

fn settle(lab: &mut Fixture) {
    let mut fleet = FleetController::new(Duration::ZERO, Duration::from_secs(10));
    for _ in 0..10 {
        for command in fleet.reconcile(Duration::ZERO, lab.clock(), &lab.state) {
            lab.apply(command).unwrap();
        }
    }
}

/// Host 1 is in site `a`, host 2 in site `b`, and host 3 in the default site.
fn three_sites() -> Fixture {
    let mut lab = Fixture::new();
    for (n, label) in [(1, "site=a"), (2, "site=b"), (3, "x=y")] {
        lab.add_host(n, 8, 8);
        lab.label(n, [label]);
    }
    settle(&mut lab);
    lab
}

fn create(n: u128, site: &str) -> Command {
    let spec = SiteCredentialSpec { site: name(site), secret: SiteSecret(n).digest() };
    Command::create(Manifest::new(ObjectId::from_uuid(id(n)), name(&format!("key{n}")), spec))
}

/// Returns the number of credentials that each host has.
fn counts(lab: &Fixture) -> [usize; 3] {
    [1, 2, 3].map(|n| {
        let site = lab.state.host(host(n)).unwrap().status.site.as_ref();
        site.map_or(0, |site| site.credentials.len())
    })
}

#[test]
fn a_credential_reaches_only_the_hosts_of_its_site_until_it_is_revoked() {
    let mut lab = three_sites();
    lab.apply(create(1, "a")).unwrap();
    assert_eq!(counts(&lab), [1, 0, 0]);
    lab.apply(create(2, "default")).unwrap();
    settle(&mut lab);
    assert_eq!(counts(&lab), [1, 0, 1]);
    assert!(lab.apply(create(3, "missing")).is_err());

    let before = lab.state.host(host(1)).unwrap().status.generation;
    lab.apply(Command::delete::<SiteCredentialSpec>(ObjectId::from_uuid(id(1)), None)).unwrap();
    assert_eq!(counts(&lab), [0, 0, 1]);
    assert!(lab.state.host(host(1)).unwrap().status.generation > before);
}

#[test]
fn a_site_has_a_limited_number_of_credentials_which_are_deleted_with_it() {
    let (mut lab, site) = (Fixture::new(), ObjectId::from_uuid(id(99)));
    lab.apply(Command::create(Manifest::new(site, name("c"), SiteSpec::default()))).unwrap();
    for n in 1..=CREDENTIALS_PER_SITE_MAX as u128 {
        lab.apply(create(n, "c")).unwrap();
    }
    assert!(lab.apply(create(98, "c")).is_err());
    lab.apply(Command::delete::<SiteSpec>(site, None)).unwrap();
    assert!(lab.state.store::<SiteCredentialSpec>().is_empty());
}
