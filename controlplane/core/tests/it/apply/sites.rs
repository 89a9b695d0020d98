//! Selection of the hosts from which a host copies an image.

use novacron_controlplane_core::command::HostCommand;
use novacron_protocol::host::Connectivity;
use novacron_protocol::{Digest, ImageId, Labels};

use crate::fixture::{Fixture, host, image};

#[test]
fn site_peers_are_connected_hosts_of_the_same_site_that_use_the_image() {
    let mut lab = Fixture::new();
    for (n, label) in (1..).zip(["site=a", "site=a", "site=a", "site=a", "site=b", "x=y", "x=y"]) {
        lab.add_host(n, 8, 8);
        let mut inventory = lab.state.host(host(n)).unwrap().status.inventory.clone().unwrap();
        inventory.labels = Labels::from_pairs([label]).unwrap();
        lab.apply(HostCommand::SetInventory { host: host(n), inventory }).unwrap();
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
