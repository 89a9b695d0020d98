//! Repositories: their secrets, their validation and their queue of maintenance tasks.

use serde_json::{Value, json};

use crate::api::fixture::TestMember;

fn manifest(name: &str) -> Value {
    let location = json!({ "kind": "s3", "url": "http://s3.example/bucket" });
    let secrets = json!({ "access_key_id": "id", "secret_access_key": "marker-7a1e" });
    json!({ "name": name, "spec": { "location": location, "secrets": secrets, "default": true } })
}

#[test]
fn secrets_are_encrypted_and_survive_updates() {
    let member = TestMember::start();
    let created = member.post("/repositories", manifest("one")).expect(201).json;
    let export = || member.call("POST", "/repositories/one/key", None).expect(200).json;
    let key = export();
    let update = json!({ "name": "one", "labels": { "a": "b" }, "spec": created["spec"] });
    member.call("PUT", "/repositories/one", Some(update)).expect(200);
    assert_eq!(export(), key);

    let state = member.state();
    let spec = &state.repositories().next().unwrap().spec;
    let stored =
        format!("{created} {} {}", json!(spec), String::from_utf8_lossy(&spec.secrets.bytes));
    assert!(!stored.contains("marker-7a1e") && !stored.contains(key["key"].as_str().unwrap()));
    assert!(state.sealed_fields().iter().any(|field| *field.value == spec.secrets));
    assert!(
        member
            .get("/audit?all_projects=true")
            .json
            .to_string()
            .contains("key of repository one exported")
    );

    for (field, value) in [
        ("secrets", json!({})),
        ("secrets", json!({ "key": "abc" })),
        ("location", json!({ "kind": "directory", "path": "relative" })),
        ("location", json!({ "kind": "s3", "url": "http://no-bucket.example" })),
        ("control_plane_key", json!("a secret instead of a public key, which is long enough")),
    ] {
        let mut body = manifest("two");
        body["spec"][field] = value;
        let problem = member.post("/repositories", body).expect(422).problem();
        assert!(problem.errors[0].pointer.starts_with(&format!("/spec/{field}")), "{problem:?}");
    }
    member.post("/repositories", manifest("two")).expect(201);
    assert_eq!(member.get("/repositories/one").json["spec"]["default"], false);
}

#[test]
fn tasks_wait_in_order_and_can_be_cancelled() {
    let member = TestMember::start();
    member.post("/repositories", manifest("one")).expect(201);
    let start = |task| member.post("/repositories/one/maintenance", task);
    let [prune, verify] = ["prune", "verify"].map(|kind| {
        let accepted = start(json!({ "kind": kind })).expect(202).json;
        format!("/operations/{}", accepted["operation"]["id"].as_str().unwrap())
    });
    start(json!({ "kind": "sync", "to": "one" })).expect(409);
    member.call("POST", &format!("{prune}/cancel"), None).expect(200);
    let view = member.get("/repositories/one").json;
    let queue = view["operations"].as_array().unwrap().iter().map(|it| it["kind"].clone());
    assert_eq!(Vec::from_iter(queue), ["check-repository", "verify-repository"]);
    member.call("DELETE", "/repositories/one", None).expect(204);
    assert_eq!(member.get(&verify).json["status"], "cancelled");
}
