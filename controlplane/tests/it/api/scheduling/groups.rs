//! Tests the validation, permissions and user-data of `/instance-groups`.

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::GroupCommand;
use novacron_protocol::encoding::tagged;
use serde_json::{Value, json};

use crate::api::fixture::{TestMember, eventually};

const WEB: &str = "/instance-groups/web";

fn manifest(member: &TestMember) -> Value {
    let vm = member.vm_body("web", member.image("tiny"));
    json!({ "name": "web", "spec": { "size": 1, "template": vm["spec"] } })
}

/// Returns `manifest` with the spec field at `path` set to `value`.
fn with(manifest: &Value, path: &str, value: Value) -> Value {
    let mut manifest = manifest.clone();
    *path.split('/').fold(&mut manifest["spec"], |object, key| &mut object[key]) = value;
    manifest
}

#[test]
fn invalid_settings_are_refused_by_name() {
    let member = TestMember::start();
    let valid = with(&manifest(&member), "autoscale", json!({ "min": 2, "max": 4, "target": 50 }));
    let address = "version: 2\nethernets: {eth0: {addresses: [192.0.2.5/24]}}";
    for (path, value) in [
        ("size", json!(1_001)),
        ("update", json!({ "max_surge": 0 })),
        ("autoscale/max", json!(1)),
        ("autoscale/target", json!(0)),
        ("template/cpus", json!(0)),
        ("template/image", json!("0".repeat(64))),
        ("template/networks", json!([{ "mac": "52:54:00:12:34:56" }])),
        ("template/cloud_init/network_config", json!(address)),
    ] {
        let response = member.post("/instance-groups", with(&valid, path, value)).expect(422);
        assert_eq!(response.problem().errors[0].pointer, format!("/spec/{path}"));
    }
    let response = member.post("/instance-groups", with(&valid, "health/command", json!([""])));
    assert_eq!(response.expect(422).problem().errors[0].pointer, "/spec/health/command/0");
    assert_eq!(member.post("/instance-groups", valid).expect(201).json["desired_size"], 2);
}

#[test]
fn group_grants_no_permission_that_its_author_lacks() {
    let member = TestMember::start();
    let plain = manifest(&member);
    let user = |name: &str, verbs: &[&str]| {
        let rules = json!([{ "verbs": verbs, "kinds": ["vms"] }]);
        member.post("/roles", json!({ "name": name, "spec": { "rules": rules } })).expect(201);
        member.cluster_user(name, name)
    };
    let ann = user("ann", &["read", "write"]);
    let bob = user("bob", &["read", "write", "delete"]);
    let create = |token: &str, body: Value| {
        member.request("POST", "/instance-groups").bearer(token).send(Some(body))
    };
    create(&ann, plain.clone()).expect(403);
    create(&bob, with(&plain, "health/command", json!(["id"]))).expect(403);
    create(&bob, with(&plain, "template/networks", json!([{ "bridge": "br0" }]))).expect(403);
    create(&bob, with(&plain, "template/cloud_init/user_data_secret", json!("key"))).expect(403);
    let id = create(&bob, plain.clone()).expect(201).json["id"].as_str().unwrap().to_owned();

    member.post("/projects", json!({ "name": "other", "spec": {} })).expect(201);
    member.get(&format!("/instance-groups/{id}/instances?project=other")).expect(404);
    member.post("/instance-groups?project=other", plain).expect(422);
}

#[test]
fn user_data_is_encrypted_and_a_key_rotation_replaces_no_instance() {
    let (member, text) = (TestMember::start(), "#cloud-config\npassword: marker-91be\n");
    let body = with(&manifest(&member), "template/cloud_init/user_data", json!(text));
    let created = member.post("/instance-groups", body).expect(201).json;
    assert_eq!(created["spec"]["template"]["cloud_init"]["user_data"], "<redacted>");
    let group = created["id"].as_str().unwrap().parse().unwrap();
    member.propose(Command::Group(GroupCommand::Reconcile { group }));

    member.call("POST", "/keys/rotate", None).expect(200);
    eventually(|| member.state().data_key(1).is_none().then_some(()));
    let grown = with(&json!({ "name": "web", "spec": created["spec"] }), "size", json!(2));
    member.call("PUT", WEB, Some(grown)).expect(200);
    member.propose(Command::Group(GroupCommand::Reconcile { group }));
    let view = member.get(WEB).json;
    assert_eq!((&view["instances"], &view["updated"]), (&json!(2), &json!(2)));
    assert_eq!(member.get("/vms/web-2/user-data").json["user_data"], text);
    let snapshot = tagged::encode(&*member.state()).unwrap();
    assert!(!String::from_utf8_lossy(&snapshot).contains("marker-91be"));
}

#[test]
fn pending_instance_is_reported_as_a_problem() {
    let member = TestMember::start();
    let created = member.post("/instance-groups", manifest(&member)).expect(201).json;
    let group = created["id"].as_str().unwrap().parse().unwrap();
    member.propose(Command::Group(GroupCommand::Reconcile { group }));
    let problem = "instance web-1 is pending; `novacron vm explain web-1` shows why";
    assert_eq!(member.get(WEB).json["problem"], problem);
}
