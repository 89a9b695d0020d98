//! Tests of networks and address assignment.

use std::collections::BTreeSet;
use std::sync::Barrier;
use std::thread;

use novacron_protocol::ImageId;
use serde_json::{Value, json};

use crate::api::fixture::{TestMember, TestResponse};

fn overlay(cidr: &str) -> Value {
    json!({ "link": { "type": "vxlan", "nat": true }, "subnets": [{ "cidr": cidr }] })
}

fn create(member: &TestMember, name: &str, spec: &Value) -> TestResponse {
    member.post("/networks", json!({ "name": name, "spec": spec }))
}

fn vm_on(member: &TestMember, name: &str, image: ImageId, nic: &Value) -> Value {
    let mut body = member.vm_body(name, image);
    body["spec"]["networks"] = json!([nic]);
    body
}

#[test]
fn invalid_networks_and_an_exhausted_subnet_get_clear_errors() {
    let member = TestMember::start();
    create(&member, "tiny", &overlay("10.1.0.0/30")).expect(201);
    let subnet = |cidr: &str| json!([{ "cidr": cidr }]);
    for (field, value, expected) in [
        ("subnets", subnet("10.0.0.0/8"), "overlaps 10.1.0.0/30 of network tiny"),
        ("subnets", subnet("10.2.0.1/24"), "did you mean 10.2.0.0/24?"),
        ("subnets", subnet("127.1.0.0/24"), "special-purpose"),
        ("subnets", subnet("10.2.0.0/32"), "prefix length of 8 to 30"),
        ("subnets", json!([{ "cidr": "10.2.0.0/24", "gateway": "10.3.0.1" }]), "must be in"),
        ("mtu", json!(500), "must be 1280 to 9216"),
        ("link", json!({ "type": "vlan", "vlan": 7 }), "uplink"),
        ("projects", json!(["nobody"]), "no project nobody"),
    ] {
        let mut spec = overlay("10.2.0.0/24");
        spec[field] = value;
        let errors = format!("{:?}", create(&member, "bad", &spec).problem().errors);
        assert!(
            errors.contains(expected) && errors.contains(&format!("/spec/{field}")),
            "{errors}"
        );
    }
    let (image, nic) = (member.image("kernel"), json!({ "network": "tiny" }));
    member.post("/vms", vm_on(&member, "web", image, &nic)).expect(202);
    let refused = member.post("/vms", vm_on(&member, "db", image, &nic)).expect(409).problem();
    assert!(refused.detail.contains("no free address in 10.1.0.0/30"), "{refused:?}");
    let renumbered = json!({ "name": "tiny", "spec": overlay("10.2.0.0/24") });
    member.call("PUT", "/networks/tiny", Some(renumbered)).expect(409);
    member.call("DELETE", "/networks/tiny", None).expect(409);
    assert_eq!(member.get("/vms/web").json["ports"][0]["addresses"], json!(["10.1.0.2"]));
}

#[test]
fn project_uses_only_the_networks_that_allow_it() {
    let member = TestMember::start();
    member.project("shop", json!({}));
    create(&member, "theirs", &json!({ "link": { "type": "vxlan" }, "projects": ["shop"] }))
        .expect(201);
    create(&member, "lan", &json!({ "link": { "type": "bridge", "bridge": "br0" } })).expect(201);
    member.call("DELETE", "/projects/shop", None).expect(409);
    let ann = member.project_user("ann", "default", "admin");
    let get = |path: &str| member.request("GET", path).bearer(&ann).send(None);
    let usable = json!([{ "name": "lan", "subnets": [], "spans_hosts": true }]);
    assert_eq!(get("/project-networks").expect(200).json, usable);
    assert!(get("/project-networks?project=shop&all_projects=true").status >= 400);
    get("/networks/lan/ports").expect(403);
    let image = member.image("kernel");
    for (nic, status) in [
        (json!({ "network": "theirs" }), 422),
        (json!({ "network": "lan", "mac": "00:00:5e:00:01:01" }), 403),
        (json!({ "network": "lan" }), 202),
    ] {
        let body = vm_on(&member, "web", image, &nic);
        member.request("POST", "/vms").bearer(&ann).send(Some(body)).expect(status);
    }
}

/// Creates `count` VMs at once, each on a thread of its own, and checks their addresses.
fn create_concurrently(count: usize) {
    let limits = json!({
        "user_requests_per_second": 100_000, "project_requests_per_second": 100_000,
        "user_requests_in_flight": 2 * count, "connections_per_address": 2 * count,
    });
    let member = TestMember::with_limits(limits);
    let mut spec = overlay("10.1.0.0/22");
    spec["subnets"].as_array_mut().unwrap().push(json!({ "cidr": "fd01::/64" }));
    create(&member, "apps", &spec).expect(201);
    let (image, start) = (member.image("kernel"), &Barrier::new(count));
    thread::scope(|scope| {
        for n in 0..count {
            let body = vm_on(&member, &format!("vm-{n}"), image, &json!({ "network": "apps" }));
            let member = &member;
            scope.spawn(move || {
                start.wait();
                member.post("/vms", body).expect(202);
            });
        }
    });
    let (mut addresses, mut cursor) = (BTreeSet::new(), Some(String::new()));
    while let Some(query) = cursor {
        let page = member.get(&format!("/networks/apps/ports?limit=10{query}")).expect(200).json;
        for vm in page["items"].as_array().unwrap() {
            addresses.extend(
                vm["ports"][0]["addresses"].as_array().unwrap().iter().map(Value::to_string),
            );
        }
        cursor = page["next_page_token"].as_str().map(|token| format!("&page_token={token}"));
    }
    assert_eq!(addresses.len(), 2 * count);
}

#[test]
fn concurrent_creates_get_distinct_addresses() {
    create_concurrently(16);
}

mod long {
    #[test]
    fn a_thousand_concurrent_creates_get_distinct_addresses() {
        super::create_concurrently(1_000);
    }
}
