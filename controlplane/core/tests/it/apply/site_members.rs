//! Which hosts count as members of a site.

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{ClusterCommand, HostCommand, Redemption, VmCommand};
use novacron_controlplane_core::resources::host::HostSpec;
use novacron_controlplane_core::scheduler::drain::{self, DrainAction};
use novacron_protocol::{Digest, Labels};

use super::sites::{settle, two_shops};
use crate::fixture::{Fixture, host, new_vm, operation, redemption, vm};

#[test]
fn the_default_site_selects_the_hosts_without_a_label() {
    let (mut lab, mut new) = (two_shops(), new_vm(1, "till"));
    lab.add_host(5, 8, 8);
    new.spec.host_labels = Labels::from_pairs(["site=default"]).unwrap();
    let mut roaming = new.spec.clone();
    roaming.placement.across_sites = true;
    assert_eq!(roaming.errors()[0].field, "placement/across_sites");
    lab.apply(VmCommand::Create(new)).unwrap();
    assert!(lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).is_err());
    lab.apply(VmCommand::Place { vm: vm(1), host: host(5) }).unwrap();
}

#[test]
fn a_voter_learns_that_any_host_of_its_site_has_rejoined_or_was_removed() {
    let mut lab = Fixture::new();
    for n in 1..=7 {
        lab.add_host(n, 8, 8);
        lab.label(n, ["site=a"]);
    }
    settle(&mut lab);
    let voter = lab.state.site_voters("a")[0];
    let view = |lab: &Fixture| lab.state.desired_set(voter).unwrap().site.unwrap();
    let n = (1..=7).find(|n| view(&lab).others.contains(&host(*n))).unwrap();

    let token = lab.token_for(50, host(n));
    let again = Redemption { key: Digest([99; 32]), ..redemption(token, n) };
    lab.apply(ClusterCommand::Redeem(again)).unwrap();
    assert_eq!(view(&lab).enrolments.get(&host(n)), Some(&lab.clock()));

    lab.apply(Command::delete::<HostSpec>(host(n), None)).unwrap();
    lab.add_host(8, 8, 8);
    settle(&mut lab);
    assert!(!view(&lab).knows(host(n)) && view(&lab).removed.contains(&host(n)));
}

#[test]
fn a_drain_across_sites_leaves_the_site_only_if_it_must() {
    for (is_full, site) in [(false, "a"), (true, "b")] {
        let mut lab = two_shops();
        lab.run_vm(1, "till", 1);
        if is_full {
            lab.apply(HostCommand::Cordon { host: host(2), reason: "work".to_owned() }).unwrap();
        }
        let (reason, operation) = ("work".to_owned(), operation(900));
        let assumed = drain::assume_across_sites(&lab.state, host(1), operation);
        let (_, planned) = drain::plan(&assumed, assumed.host(host(1)).unwrap()).next().unwrap();
        lab.apply(HostCommand::DrainAcrossSites { host: host(1), reason, parallel: 1, operation })
            .unwrap();
        settle(&mut lab);
        let to = lab.state.vm(vm(1)).unwrap().status.migration.as_ref().unwrap().peer;
        assert_eq!(lab.state.host(to).unwrap().site_name(), site);
        assert_eq!(planned, DrainAction::Migrate(to));
    }
}
