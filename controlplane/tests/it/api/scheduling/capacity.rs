//! What-if simulations, cost estimates and usage reports.

use novacron_protocol::vm::VmState;
use serde_json::json;

use crate::api::fixture::TestMember;

#[test]
fn what_if_fails_racks_and_sites_and_changes_nothing() {
    let member = TestMember::start();
    let [h1, ..] = [("h1", "site=a"), ("h2", "site=a"), ("h3", "site=b")].map(|(name, site)| {
        let host = member.host(name);
        member.label(host, &[site, "rack=r1"]);
        host
    });
    let mut body = member.vm_body("web", member.image("tiny"));
    body["spec"]["ha"] = json!("recreate");
    let created = member.post("/vms", body.clone()).expect(202).json;
    member.run_vm(created["vm"]["id"].as_str().unwrap().parse().unwrap(), h1, VmState::Running);

    let add = |count: u32| json!({ "count": count, "spec": body["spec"] });
    let request = json!({ "site": "a", "rack": "r1", "add": add(50) });
    let report = member.post("/what-if", request).expect(200).json;
    assert_eq!(report["failure"]["failed_hosts"], 2);
    assert_eq!(report["failure"]["vms"][0]["to"], "h3");
    assert_eq!(report["addition"]["hosts"], json!([{ "host": "h3", "vms": 7 }]));
    assert_eq!(Vec::from_iter(member.state().vms().map(|vm| vm.status.host)), [Some(h1)]);

    member.post("/what-if", json!({ "rack": "r1" })).expect(422);
    member.post("/what-if", json!({ "site": "c" })).expect(404);
    member.post("/what-if", json!({ "add": add(1_001) })).expect(422);
}

#[test]
fn costs_are_estimated_and_reported_only_to_their_project() {
    let member = TestMember::start();
    let prices = json!({ "vcpu_hour": "0.01", "memory_gib_hour": "0.02" });
    member.post("/host-groups", json!({ "name": "all", "spec": { "prices": prices } })).expect(201);
    member.run_vm(
        member.create_vm("db", member.image("tiny")),
        member.host("h1"),
        VmState::Running,
    );
    let cost = json!({ "hourly": "0.02", "monthly": "14.60" });
    assert_eq!(member.get("/usage").expect(200).json["items"][0]["current"], cost);

    member.project("shop", json!({ "vms": 1 }));
    let ann = member.project_user("ann", "shop", "admin");
    let as_ann = |method, path, body| member.request(method, path).bearer(&ann).send(body);
    let body = member.vm_body("web", member.image_in("shop", "own"));
    let request = json!({ "add": { "count": 3, "spec": body["spec"] } });
    assert_eq!(as_ann("POST", "/vms?project=shop&dry_run=true", Some(body)).json["cost"], cost);
    let items = as_ann("GET", "/usage?all_projects=true", None).json["items"].take();
    assert_eq!((items[0]["project"].as_str(), items.get(1)), (Some("shop"), None));
    as_ann("POST", "/what-if?project=shop", Some(request.clone())).expect(403);

    let added = member.post("/what-if?project=shop", request).expect(200).json["addition"].take();
    assert_eq!(added["cost"], cost);
    assert!(added["reason"].as_str().unwrap().contains("quota"), "{added}");
    member.get("/usage?from=2026-02-30").expect(400);
    member.get("/usage?from=2026-03-02&to=2026-03-01").expect(400);
}
