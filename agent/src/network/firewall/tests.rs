//! Loads generated scripts with the real `nft`, in a private network namespace.

use novacron_protocol::network::security::DesiredFirewall;
use novacron_protocol::network::{DesiredNetwork, NetworkPort};
use serde_json::{from_value, json};

use super::ruleset::{self, GuestPort, TrackingModule};
use super::script::Ruleset;
use crate::network::command;

const ID: &str = "00000000-0000-4000-8000-000000000001";

/// Builds the rules for one VM with `nics` NICs. It has a security group if `rules` is not empty.
fn rules_for(project: &str, nics: u8, rules: &[&str]) -> Ruleset {
    let network: DesiredNetwork = from_value(json!({
        "id": ID, "number": 1, "name": "net", "link": { "type": "vxlan" }, "mtu": 1450,
        "subnets": [], "dhcp": false, "dns_servers": [], "domain": "internal",
        "peers": [format!("192.0.2.{nics}")],
    }))
    .unwrap();
    let ports = (1..=nics).map(|n| {
        json!({
            "slot": n, "network": ID, "network_name": "net", "number": 1, "mtu": 1450,
            "mac": format!("52:00:00:00:00:{n:02x}"),
            "addresses": [format!("10.0.0.{n}"), format!("fd00::{n}")],
        })
    });
    let ports: Vec<NetworkPort> = from_value(ports.collect()).unwrap();
    let (vm, project) = (ID.parse().unwrap(), &project.parse().unwrap());
    let ports = ports.iter().map(|port| GuestPort { vm, project, port, allow_spoofing: false });
    let mut desired = DesiredFirewall::default();
    if !rules.is_empty() {
        let peers = [["10.0.0.9", "fd00::9"]];
        let group = json!({ "id": ID, "name": "1-a", "spec": { "selector": {} }, "vms": [ID], "peers": peers });
        desired = from_value(json!({ "restricted_ingress": [ID], "groups": [group] })).unwrap();
        desired.groups[0].spec.ingress = rules.iter().map(|it| it.parse().unwrap()).collect();
    }
    let tracking = (!rules.is_empty()).then_some(TrackingModule::BrNetfilter);
    ruleset::build(&[network], &ports.collect::<Vec<_>>(), &desired, tracking)
}

/// Returns the words of the resulting listing. They are sorted, because the kernel lists objects in
/// order of creation.
fn load(scripts: &[&str]) -> Vec<String> {
    let shell = r#"PATH=$PATH:/usr/sbin; for it; do echo "$it" | nft -f -; done; nft list ruleset"#;
    let arguments = [&["--map-root-user", "--net", "sh", "-ec", shell, "sh"], scripts].concat();
    let listing = command::run("unshare", &arguments).unwrap().replace(',', " ");
    let mut words: Vec<_> = listing.split_whitespace().map(str::to_owned).collect();
    words.sort_unstable();
    words
}

#[test]
fn an_update_has_the_same_result_as_a_full_load() {
    let states = [
        rules_for("red", 1, &[]),
        rules_for("red", 3, &["tcp:22@a=b", "udp:5-9@fd00::/8", "icmp", "any@0.0.0.0/0"]),
        rules_for("blue", 2, &["tcp@10.0.0.1", "udp:7-7"]),
        rules_for("blue", 0, &[]),
    ];
    for (old, new) in states.iter().zip(&states[1..]) {
        let updated = load(&[&old.replacement(), &new.changes_since(old)]);
        assert_eq!(updated, load(&[&new.replacement()]));
    }
}

#[test]
fn the_update_of_a_group_does_not_depend_on_the_number_of_nics() {
    let update = |nics| {
        rules_for("red", nics, &["tcp:443"]).changes_since(&rules_for("red", nics, &["tcp:80"]))
    };
    assert!(update(1).contains("tcp dport 443"));
    assert_eq!(update(1), update(200));
}
