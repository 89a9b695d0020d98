//! Tests of roles, bindings, token scopes and host powers.

use serde_json::{Value, json};

use crate::api::fixture::{TestMember, TestResponse};

impl TestMember {
    /// Creates a user without permissions and returns their token.
    pub(super) fn unbound_user(&self, name: &str) -> String {
        token_of(self.post("/users", json!({ "name": name, "spec": {} })))
    }

    /// Creates a user with a cluster-wide binding and returns their token.
    pub(crate) fn cluster_user(&self, name: &str, role: &str) -> String {
        let token = self.unbound_user(name);
        self.post("/bindings", cluster_binding(name, role)).expect(201);
        token
    }

    /// Asks the API whether `token` has a permission.
    pub(super) fn can(&self, token: &str, verb: &str, kind: &str, project: &str) -> bool {
        let line = format!("GET /auth/can-i?verb={verb}&kind={kind}&project={project}");
        send(self, token, &line, None).expect(200).json["allowed"].as_bool().unwrap()
    }
}

fn send(member: &TestMember, token: &str, line: &str, body: Option<Value>) -> TestResponse {
    let (method, path) = line.split_once(' ').unwrap();
    member.request(method, path).bearer(token).send(body)
}

fn token_of(created: TestResponse) -> String {
    created.expect(201).json["token"].as_str().unwrap().to_owned()
}

fn role(name: &str, verbs: &[&str], kinds: &[&str]) -> Value {
    json!({ "name": name, "spec": { "rules": [{ "verbs": verbs, "kinds": kinds }] } })
}

fn binding(user: &str, role: &str) -> Value {
    let spec = json!({ "subject": { "kind": "user", "name": user }, "role": role });
    json!({ "name": format!("{user}-{role}"), "spec": spec })
}

fn cluster_binding(user: &str, role: &str) -> Value {
    let mut manifest = binding(user, role);
    manifest["spec"]["cluster_wide"] = json!(true);
    manifest
}

#[test]
fn changes_to_roles_and_group_bindings_apply_to_existing_tokens() {
    let member = TestMember::start();
    let ann =
        token_of(member.post("/users", json!({ "name": "ann", "spec": { "groups": ["ops"] } })));
    let statuses =
        || ["GET /vms", "GET /images", "GET /hosts"].map(|it| send(&member, &ann, it, None).status);
    member.post("/roles", role("support", &["read"], &["vms", "hosts"])).expect(201);
    assert_eq!(statuses(), [404, 404, 403]);
    let mut manifest = binding("ops", "support");
    manifest["spec"]["subject"]["kind"] = json!("group");
    member.post("/bindings", manifest).expect(201);
    assert_eq!(statuses(), [200, 403, 403]);
    assert_eq!(
        send(&member, &ann, "GET /auth/permissions", None).json,
        json!({ "cluster": [], "project": [{ "verbs": ["read"], "kinds": ["vms"] }] })
    );
    member.call("PUT", "/roles/support", Some(role("support", &["read"], &["images"]))).expect(200);
    assert_eq!(statuses(), [403, 200, 403]);
    member.call("DELETE", "/roles/support", None).expect(409);
    member.call("DELETE", "/bindings/ops-support", None).expect(204);
    assert_eq!(statuses(), [404, 404, 403]);
    member.call("DELETE", "/roles/support", None).expect(204);
}

#[test]
fn invalid_roles_and_bindings_are_rejected() {
    let member = TestMember::start();
    member.project("shop", json!({}));
    let viewer = role("viewer", &["write"], &["hosts"]);
    member.post("/roles", viewer.clone()).expect(409);
    member.call("PUT", "/roles/viewer", Some(viewer)).expect(409);
    member.call("DELETE", "/roles/viewer", None).expect(409);
    member.post("/roles", role("racks", &["read"], &["hosts"])).expect(201);
    for (path, body, pointer) in [
        ("/roles", role("empty", &[], &["vms"]), "/spec/rules/0/verbs"),
        ("/bindings", binding("missing", "viewer"), "/spec/subject/name"),
        ("/bindings", binding("admin", "missing"), "/spec/role"),
        ("/bindings", binding("admin", "racks"), "/spec/role"),
        ("/bindings?project=shop", cluster_binding("admin", "viewer"), "/spec/cluster_wide"),
    ] {
        assert_eq!(member.post(path, body).expect(422).problem().errors[0].pointer, pointer);
    }
}

#[test]
fn admin_of_the_default_project_cannot_reach_cluster_wide_bindings_or_host_powers() {
    let member = TestMember::start();
    let ann = member.project_user("ann", "default", "admin");
    let call = |line, body| send(&member, &ann, line, body);
    member.cluster_user("hidden", "admin");
    member.post("/roles", role("bridges", &["write"], &["host-bridges"])).expect(201);
    call("POST /bindings", Some(binding("ann", "bridges"))).expect(403);
    call("POST /bindings", Some(cluster_binding("ann", "viewer"))).expect(403);
    call("POST /bindings", Some(binding("ann", "viewer"))).expect(201);
    call("PUT /bindings/ann-viewer", Some(cluster_binding("ann", "viewer"))).expect(422);
    call("GET /bindings/hidden-admin", None).expect(404);
    call("DELETE /bindings/hidden-admin", None).expect(404);
    member.call("DELETE", "/bindings/hidden-admin", None).expect(204);
    member.post("/bindings", cluster_binding("hidden", "admin")).expect(201);
    for line in ["GET /bindings", "GET /events"] {
        let text = call(line, None).expect(200).json.to_string();
        assert!(text.contains("ann-viewer") && !text.contains("hidden"), "{text}");
    }
}

#[test]
fn user_manager_cannot_gain_or_revoke_permissions_that_they_lack() {
    let member = TestMember::start();
    let (verbs, kinds) = (["read", "write", "delete"], ["users", "roles", "bindings"]);
    member.post("/roles", role("manager", &verbs, &kinds)).expect(201);
    let ann = member.cluster_user("ann", "manager");
    let call = |line, body| send(&member, &ann, line, body);
    member.unbound_user("bob");
    member.post("/bindings", binding("bob", "operator")).expect(201);
    let mut group = binding("ops", "admin");
    group["spec"]["subject"]["kind"] = json!("group");
    member.post("/bindings", group).expect(201);
    for (line, body) in [
        ("POST /roles", role("more", &verbs, &["vms"])),
        ("PUT /roles/manager", role("manager", &verbs, &["roles", "vms"])),
        ("POST /bindings", cluster_binding("ann", "admin")),
        ("POST /users", json!({ "name": "eve", "spec": { "role": "viewer" } })),
        ("POST /users", json!({ "name": "eve", "spec": { "groups": ["ops"] } })),
        ("PUT /users/bob/password", json!({ "password": "a long passphrase" })),
    ] {
        assert_eq!(call(line, Some(body)).status, 403, "{line}");
    }
    call("DELETE /bindings/bob-operator", None).expect(403);
    call("POST /users", Some(json!({ "name": "eve", "spec": {} }))).expect(201);
    call("POST /bindings", Some(cluster_binding("eve", "manager"))).expect(201);
}

#[test]
fn bindings_are_deleted_with_their_user_or_project() {
    let member = TestMember::start();
    member.project("shop", json!({}));
    member.project_user("ann", "shop", "admin");
    member.cluster_user("bob", "viewer");
    for (path, left) in [("/projects/shop", 1), ("/users/bob", 0)] {
        member.call("DELETE", path, None).expect(204);
        let page = member.get("/bindings?all_projects=true").expect(200).json;
        assert_eq!(page["items"].as_array().unwrap().len(), left);
    }
}

#[test]
fn host_powers_are_needed_only_for_what_a_spec_adds() {
    let member = TestMember::start();
    let image = member.image("tiny");
    let ann = member.project_user("ann", "default", "admin");
    let call = |line: &str, body: &Value| send(&member, &ann, line, Some(body.clone()));
    for (name, power, field, value) in [
        ("bridge", "host-bridges", "networks", json!([{ "bridge": "br0" }])),
        ("network", "host-bridges", "networks", json!([{ "libvirt_network": "lab" }])),
        ("spoofing", "host-bridges", "networks", json!([{ "allow_spoofing": true }])),
        ("cpu", "host-devices", "cpu_model", json!("host-passthrough")),
        ("gpu", "host-devices", "dedicated", json!({ "devices": { "a100": 1 } })),
    ] {
        let (mut vm, update) = (member.vm_body(name, image), format!("PUT /vms/{name}"));
        call("POST /vms", &vm).expect(202);
        vm["spec"][field] = value;
        for line in ["POST /vms", update.as_str()] {
            assert!(call(line, &vm).expect(403).problem().detail.contains(power));
        }
        member.post("/roles", role(name, &["write"], &[power])).expect(201);
        member.post("/bindings", binding("ann", name)).expect(201);
        call(&update, &vm).expect(202);
        member.call("DELETE", &format!("/bindings/ann-{name}"), None).expect(204);
        vm["spec"]["description"] = json!("edited");
        call(&update, &vm).expect(202);
        call(&format!("POST /vms/{name}/clone"), &json!({ "name": "copy" })).expect(403);
    }
}

#[test]
fn named_device_needs_no_host_power() {
    let member = TestMember::start();
    let mut vm = member.vm_body("till", member.image("tiny"));
    vm["spec"]["dedicated"] = json!({ "host_devices": ["printer"] });
    let ann = member.project_user("ann", "default", "admin");
    send(&member, &ann, "POST /vms", Some(vm)).expect(202);
}

#[test]
fn token_scope_only_narrows_permissions() {
    let member = TestMember::start();
    member.project("shop", json!({}));
    let vera = member.user("vera", "viewer");
    let body = json!({ "name": "ci", "scope": { "project": "shop", "role": "operator" } });
    for (owner, writes) in [(&member.admin, true), (&vera, false)] {
        let token = token_of(send(&member, owner, "POST /api-tokens", Some(body.clone())));
        assert!(member.can(&token, "read", "vms", "shop"));
        assert_eq!(member.can(&token, "write", "vms", "shop"), writes);
        assert!(!member.can(&token, "reveal", "vms", "shop"));
        assert!(!member.can(&token, "write", "host-bridges", "shop"));
        send(&member, &token, "GET /vms", None).expect(404);
        send(&member, &token, "GET /hosts?project=shop", None).expect(403);
    }
}
