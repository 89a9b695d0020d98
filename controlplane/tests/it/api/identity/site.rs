//! Tests of the permissions on sites.

use serde_json::{Value, json};

use crate::api::fixture::{TestMember, TestResponse};

fn send(member: &TestMember, token: &str, line: &str, body: Option<Value>) -> TestResponse {
    let (method, path) = line.split_once(' ').unwrap();
    member.request(method, path).bearer(token).send(body)
}

fn manifest(name: &str, spec: &Value) -> Value {
    json!({ "name": name, "spec": spec })
}

#[test]
fn only_admins_change_sites_and_move_hosts_between_them() {
    let member = TestMember::start();
    member.host("h1");
    member.post("/sites", manifest("a", &json!({}))).expect(201);
    let operator = member.cluster_user("ann", "operator");
    let call = |line, body| send(&member, &operator, line, body);
    let moved = || Some(manifest("h1", &json!({ "site": "a" })));
    call("GET /sites/a", None).expect(200);
    call("POST /sites", Some(manifest("b", &json!({})))).expect(403);
    call("PUT /sites/a", Some(manifest("a", &json!({})))).expect(403);
    call("PUT /hosts/h1", moved()).expect(403);
    member.call("PUT", "/hosts/h1", moved()).expect(200);
    call("PUT /hosts/h1", moved()).expect(200);
}
