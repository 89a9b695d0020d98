//! Tests of cordoning and draining hosts.

use novacron_protocol::vm::VmState;
use serde_json::json;

use crate::api::fixture::TestMember;

#[test]
fn drain_can_be_planned_started_and_cancelled() {
    let member = TestMember::start();
    let (host, image) = (member.host("h1"), member.image("kernel"));
    member.host("h2");
    let vm = member.create_vm("web", image);
    member.run_vm(vm, host, VmState::Running);

    let plan = member.call("POST", "/hosts/h1/drain?dry_run=true", None).expect(200);
    let planned = &plan.json["vms"][0];
    assert_eq!((&planned["vm"]["name"], &planned["action"]), (&json!("web"), &json!("stays")));
    let reason = "no host can take it: host h2: other hosts cannot reach its agent";
    assert_eq!(planned["reason"], reason);
    assert_eq!(
        member.get("/hosts/h1").json["spec"]["cordon"],
        json!(null),
        "a dry run does not cordon"
    );

    let started = member.post("/hosts/h1/drain", json!({ "reason": "new disks" })).expect(202);
    let operation = started.json["operation"]["id"].clone();
    assert_eq!(started.json["operation"]["subject"]["name"], "h1");
    assert_eq!(started.json["host"]["drain"], operation);
    assert_eq!(started.json["host"]["spec"]["cordon"], "new disks");
    let again = member.call("POST", "/hosts/h1/drain", None).expect(409).problem();
    assert!(again.detail.contains(operation.as_str().unwrap()), "{}", again.detail);
    let cancel = format!("/operations/{}/cancel", operation.as_str().unwrap());
    let cancelled = member.call("POST", &cancel, None).expect(200);
    assert_eq!(cancelled.json["status"], "cancelled");
    assert_eq!(member.get("/hosts/h1").json["drain"], json!(null));

    for body in [json!({ "parallel": 0 }), json!({ "parallel": 17 }), json!({ "reason": "" })] {
        assert_eq!(member.post("/hosts/h1/drain", body).status, 422);
    }
}

#[test]
fn manifest_sets_the_cordon_and_keeps_the_labels() {
    let member = TestMember::start();
    member.host("h1");
    let put = |spec| member.call("PUT", "/hosts/h1", Some(json!({ "name": "h1", "spec": spec })));
    let host = put(json!({ "cordon": "fan" })).expect(200).json;
    assert_eq!((&host["spec"]["cordon"], &host["labels"]["zone"]), (&json!("fan"), &json!("a")));
    assert_eq!(put(json!({ "cordon": "" })).problem().errors[0].pointer, "/spec/cordon");
    assert_eq!(put(json!({})).expect(200).json["spec"]["cordon"], json!(null));
}

#[test]
fn only_an_admin_assigns_labels_and_projects() {
    let member = TestMember::start();
    member.host("h1");
    let operator = member.user("olga", "operator");
    let body = |spec| Some(json!({ "name": "h1", "spec": spec }));
    for spec in [json!({ "labels": { "disk": "ceph" } }), json!({ "projects": ["default"] })] {
        member.request("PUT", "/hosts/h1").bearer(&operator).send(body(spec.clone())).expect(403);
        member.call("PUT", "/hosts/h1", body(spec)).expect(200);
    }
    let host = member
        .request("PUT", "/hosts/h1")
        .bearer(&operator)
        .send(body(json!({ "cordon": "fan" })))
        .expect(200)
        .json;
    assert_eq!(
        (&host["labels"], &host["spec"]["projects"]),
        (&json!({ "disk": "ceph" }), &json!(["default"]))
    );
    let refused = member.call("PUT", "/hosts/h1", body(json!({ "labels": { "site": "a" } })));
    assert_eq!(refused.problem().errors[0].pointer, "/spec/labels");
}

#[test]
fn migration_candidates_omit_the_source_and_give_migration_reasons() {
    let member = TestMember::start();
    let (host, image) = (member.host("h1"), member.image("kernel"));
    member.host("h2");
    member.run_vm(member.create_vm("web", image), host, VmState::Running);
    member.get("/vms/web/migration").expect(204);
    let found = member.get("/vms/web/migration/candidates").expect(200).json;
    assert_eq!(found["summary"], "0 of 1 other hosts can take the VM");
    assert_eq!(found["hosts"][0]["host"]["name"], "h2");
    assert_eq!(found["hosts"][0]["filter_reasons"], json!(["other hosts cannot reach its agent"]));
}

#[test]
fn doctor_warns_until_a_host_has_joined() {
    let member = TestMember::start();
    let grade = || {
        let report = member.get("/cluster/doctor").expect(200).json;
        let findings = report["findings"].as_array().unwrap();
        findings.iter().find(|it| it["check"] == "hosts").unwrap()["grade"].clone()
    };
    assert_eq!(grade(), "warn");
    member.host("h1");
    assert_eq!(grade(), "ok");
}

#[test]
fn cancelling_needs_the_permission_for_its_effect() {
    let member = TestMember::start();
    let created = member.post("/vms", member.vm_body("web", member.image("tiny"))).expect(202).json;
    assert_eq!(created["operation"]["cancel"]["deletes_vm"], true);
    let rules = json!([{ "verbs": ["read", "write"], "kinds": ["operations", "vms"] }]);
    member.post("/roles", json!({ "name": "editor", "spec": { "rules": rules } })).expect(201);
    let token = member.project_user("ed", "default", "editor");
    let path = format!("/operations/{}/cancel", created["operation"]["id"].as_str().unwrap());
    member.request("POST", &path).bearer(&token).send(None).expect(403);
    member.call("POST", &path, None).expect(200);
}
