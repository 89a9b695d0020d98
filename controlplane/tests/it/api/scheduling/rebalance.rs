//! Tests of the rebalancer's routes.

use novacron_controlplane_core::command::HostCommand;
use novacron_protocol::vm::VmState;
use serde_json::json;

use crate::api::fixture::TestMember;

#[test]
fn only_the_reviewed_plan_is_applied_and_project_users_see_none() {
    let member = TestMember::start();
    let (from, to) = (member.host("h1"), member.host("h2"));
    let vm = member.create_vm("web", member.image("base"));
    member.run_vm(vm, from, VmState::Running);
    member.post("/rebalancer/apply", json!({})).expect(409);

    let mut inventory = member.state().host(to).unwrap().status.inventory.clone().unwrap();
    inventory.address = Some(([10, 0, 1, 2], 7412).into());
    member.propose(HostCommand::SetInventory { host: to, inventory }.into());
    let tainted = json!({ "name": "h1", "spec": { "taints": [{ "key": "gpu" }] } });
    member.call("PUT", "/hosts/h1", Some(tainted)).expect(200);
    let plan = member.get("/rebalancer/plan").expect(200).json;
    assert_eq!(plan["moves"][0]["reason"], "broken-rule", "{plan}");
    let apply = |to| member.post("/rebalancer/apply", json!({ "moves": [{ "vm": vm, "to": to }] }));
    apply(from).expect(409);
    assert_eq!(apply(to).expect(200).json["queued"], plan["moves"]);
    apply(to).expect(409);
    let cancelled = member.call("POST", "/rebalancer/cancel", None).expect(200).json;
    assert_eq!(cancelled["stopped_because"], "it was cancelled");

    let configure = |settings| member.call("PUT", "/rebalancer", Some(settings));
    let invalid = configure(json!({ "cpu_percent": 0 })).problem();
    assert_eq!(invalid.errors[0].pointer, "/cpu_percent");
    configure(json!({ "mode": "off", "windows": ["22:00-06:00"] })).expect(200);
    apply(to).expect(409);

    member.project("shop", json!({}));
    let token = member.project_user("ann", "shop", "admin");
    for path in ["/rebalancer", "/rebalancer/plan"] {
        member.request("GET", path).bearer(&token).send(None).expect(403);
    }
}
