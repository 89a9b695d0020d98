//! Which hosts count as members of a site.

use novacron_controlplane_core::command::VmCommand;
use novacron_protocol::Labels;

use super::sites::two_shops;
use crate::fixture::{host, new_vm, vm};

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
