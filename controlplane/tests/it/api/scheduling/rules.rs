//! Tests of placement rules, taints, host groups and scheduling policies.

use novacron_protocol::vm::VmState;
use serde_json::json;

use crate::api::fixture::TestMember;

#[test]
fn taint_on_an_occupied_host_is_reported_only_to_the_vms_project() {
    let member = TestMember::start();
    let (host, image) = (member.host("h1"), member.image("kernel"));
    member.run_vm(member.create_vm("web", image), host, VmState::Running);
    let body = json!({ "name": "h1", "spec": { "taints": [{ "key": "gpu" }] } });
    let tainted = member.call("PUT", "/hosts/h1", Some(body)).expect(200).json;
    assert_eq!(tainted["spec"]["taints"], json!([{ "key": "gpu" }]));
    assert!(member.get("/overview").expect(200).json.to_string().contains("taint gpu"));

    member.project("shop", json!({}));
    let ann = member.project_user("ann", "shop", "admin");
    let get = |path: &str| member.request("GET", path).bearer(&ann).send(None);
    assert!(!get("/overview?project=shop").expect(200).json.to_string().contains("taint"));
    get("/host-groups").expect(403);
}

#[test]
fn host_group_changes_the_capacity_of_its_hosts() {
    let member = TestMember::start();
    member.host("h1");
    let memory = || member.get("/hosts/h1").json["capacity"]["memory"].as_u64().unwrap();
    let before = memory();
    let create = |percent: u32| {
        let spec = json!({ "selector": { "zone": "a" }, "memory_overcommit_percent": percent });
        member.post("/host-groups", json!({ "name": "dense", "spec": spec }))
    };
    let refused = create(2).expect(422).problem();
    assert_eq!(refused.errors[0].pointer, "/spec/memory_overcommit_percent");
    assert_eq!(create(200).expect(201).json["hosts"], 1);
    assert_eq!(memory(), 2 * before);
    member.call("DELETE", "/host-groups/dense", None).expect(204);
    assert_eq!(memory(), before);
}
