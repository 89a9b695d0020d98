//! Tests of the dashboard's files and of the API features that exist for browsers.

use flate2::read::GzDecoder;
use novacron_controlplane_core::command::HostCommand;
use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::VmState;
use novacron_protocol::wire::desired::ObservedVm;
use serde_json::{Value, json};

use super::fixture::{TestMember, TestRequest, TestResponse};

fn names(items: &Value) -> String {
    let names = items.as_array().unwrap().iter().map(|it| it["name"].as_str().unwrap());
    names.collect::<Vec<_>>().join(" ")
}

#[test]
fn pages_have_a_strict_policy_and_do_not_hide_missing_routes_or_assets() {
    let member = TestMember::start();
    let index = member.browse("GET", "/").send(None).expect(200);
    assert!(index.header("content-type").unwrap().starts_with("text/html"));
    for path in ["/vms/web", "/login", "/../package.json"] {
        let page = member.browse("GET", path).send(None).expect(200);
        assert_eq!(page.body, index.body, "{path}");
        let policy = page.header("content-security-policy").unwrap();
        assert!(policy.contains("default-src 'none'") && policy.contains("frame-ancestors 'none'"));
        assert!(!policy.contains("unsafe") && !policy.contains('*'));
    }
    for path in ["/api", "/api/v2/vms", "/health/x", "/metrics/x", "/assets/missing.js"] {
        let missing = member.browse("GET", path).send(None).expect(404);
        assert_eq!(missing.header("cache-control"), Some("no-store"));
    }
    member.browse("POST", "/vms").send(None).expect(404);
}

#[test]
fn lists_are_compressed_and_revalidated_but_secrets_and_streams_are_not() {
    let member = TestMember::start();
    let image = member.image("tiny");
    for name in ["a", "b", "c", "d"] {
        member.create_vm(name, image);
    }
    let get = |path: &str| member.request("GET", path).header("accept-encoding", "br, gzip");
    let plain = get("/vms").header("accept-encoding", "gzip;q=0").send(None);
    let packed = get("/vms").send(None);
    assert_eq!(packed.header("content-encoding"), Some("gzip"));
    let unpacked: Value = serde_json::from_reader(GzDecoder::new(&packed.body[..])).unwrap();
    assert_eq!(unpacked, plain.json);

    let again = || get("/vms").header("if-none-match", packed.header("etag").unwrap());
    again().send(None).expect(304);
    again().header("authorization", "").send(None).expect(401);
    member.create_vm("e", image);
    again().send(None).expect(200);

    let secret = json!({ "name": "key", "spec": { "value": "x".repeat(2000) } });
    member.post("/secrets", secret).expect(201);
    for request in [get("/secrets/key/value"), get("/events").header("accept", "text/event-stream")]
    {
        let response = request.open(Vec::new());
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["cache-control"], "no-store");
        assert!(!response.headers().contains_key("content-encoding"));
    }
}

#[test]
fn new_address_is_an_event_after_the_start_position_of_a_stream() {
    let member = TestMember::start();
    let (host, vm) = (member.host("h1"), member.create_vm("web", member.image("tiny")));
    member.run_vm(vm, host, VmState::Running);
    let stream =
        member.request("GET", "/events").header("accept", "text/event-stream").open(Vec::new());
    let start = stream.headers()["x-novacron-index"].to_str().unwrap();
    let state = member.state();
    let mut report = ObservedVm::new(vm, state.vm(vm).unwrap().status.revision, VmState::Running);
    report.addresses.push("192.0.2.7".parse().unwrap());
    let generation = state.host(host).unwrap().status.generation;
    member.propose(HostCommand::Observe { host, generation, vms: vec![report] }.into());
    let missed = member.get(&format!("/events?after={start}")).json.to_string();
    assert!(missed.contains("192.0.2.7") && !missed.contains("vm.created"), "{missed}");
    assert_eq!(member.get("/vm-search?q=192.0.2").json["total"], 1);
}

#[test]
fn search_filters_sorts_groups_and_counts() {
    let member = TestMember::start();
    let (host, image) = (member.host("h1"), member.image("tiny"));
    let cache = member.create_vm("cache", image);
    member.run_vm(cache, host, VmState::Running);
    for (name, tier, cpus) in [("web-2", "Front", 2), ("db", "Store", 4), ("web-1", "Front", 3)] {
        let mut body = member.vm_body(name, image);
        body["labels"] = json!({ "tier": tier });
        body["spec"]["cpus"] = json!(cpus);
        member.post("/vms", body).expect(202);
    }
    let search = |query: &str| member.get(&format!("/vm-search?{query}")).expect(200).json;
    for (query, expected, total) in [
        ("offset=1&limit=2", "db web-1", 4),
        ("offset=4", "", 4),
        ("sort=cpus&descending=true", "db web-1 web-2 cache", 4),
        ("group_by=tier&descending=true", "web-2 web-1 db cache", 4),
        ("q=FRONT+2", "web-2", 1),
        ("q=h1", "cache", 1),
        (format!("q={cache}").as_str(), "cache", 1),
        ("host=h1", "cache", 1),
        ("site=default", "cache", 1),
        ("site=shop-12", "", 0),
        ("label=tier=Store", "db", 1),
        ("state=running", "cache", 1),
    ] {
        let found = search(query);
        assert_eq!(names(&found["items"]), expected, "{query}");
        assert_eq!(found["total"], total, "{query}");
    }
    assert_eq!(search("host=h1")["items"][0]["site"], "default");
    let found = search("state=pending&group_by=tier&limit=1");
    assert_eq!(found["states"], json!({ "pending": 3, "running": 1 }));
    assert_eq!(found["groups"][0], json!({ "value": "Front", "count": 2 }));
    assert_eq!(found["label_keys"], json!(["tier"]));
}

#[test]
fn overview_and_search_show_only_what_the_caller_may_read() {
    let member = TestMember::start();
    let (host, lost) = (member.host("h1"), member.host("lost"));
    member.run_vm(member.create_vm("hidden", member.image("tiny")), host, VmState::Failed);
    let hosts = vec![(lost, Connectivity::Disconnected)];
    member.propose(HostCommand::SetConnectivity { hosts }.into());
    member.project("shop", json!({}));
    let body = member.vm_body("web", member.image_in("shop", "tiny"));
    member.post("/vms?project=shop", body).expect(202);

    let all = member.get("/overview?all_projects=true").expect(200).json;
    assert_eq!(names(&all["problems"]), "lost hidden web");
    assert_eq!(names(&all["hosts"]), "h1 lost");
    assert_eq!(all["vms"]["states"], json!({ "failed": 1, "pending": 1 }));
    assert_eq!(all["capacity"]["total"]["cpus"], 8);
    assert_eq!(all["events"][0]["project"], "shop");

    let token = member.project_user("tenant", "shop", "viewer");
    let get = |path: &str| member.request("GET", path).bearer(&token).send(None).expect(200).json;
    for (query, total) in [("all_projects=true", 1), ("project=default", 0)] {
        let own = get(&format!("/overview?{query}"));
        assert_eq!(own["vms"]["total"], total);
        assert!(own["capacity"].is_null());
        assert!(["hidden", "lost"].iter().all(|it| !own.to_string().contains(it)), "{own}");
    }
    assert_eq!(get("/vm-search?all_projects=true")["states"], json!({ "pending": 1 }));
}

/// Builds a request as the dashboard sends it.
fn from_page<'a>(member: &'a TestMember, method: &str, path: &str) -> TestRequest<'a> {
    let origin = format!("https://{}", member.address);
    member.request(method, path).header("authorization", "").header("origin", &origin)
}

/// Creates an API token from `request`, and returns the body that redeems a code of that token.
fn code_of_token(member: &TestMember, request: Value) -> Value {
    let token = member.post("/api-tokens", request).expect(201).json;
    let request = member.request("POST", "/auth/codes").bearer(token["token"].as_str().unwrap());
    json!({ "code": request.send(None).expect(201).json["code"] })
}

fn access_cookie(login: &TestResponse) -> &str {
    login.header("set-cookie").unwrap().split_once(';').unwrap().0
}

#[test]
fn login_code_works_once_with_the_scope_and_lifetime_of_its_token() {
    let member = TestMember::start();
    let code = code_of_token(&member, json!({ "name": "read", "scope": { "role": "viewer" } }));
    let redeem = || from_page(&member, "POST", "/auth/codes/redeem");
    member.post("/auth/refresh", json!({ "refresh_token": code["code"] })).expect(401);
    redeem().header("origin", "https://other.example").send(Some(code.clone())).expect(403);
    let login = redeem().send(Some(code.clone())).expect(200);
    redeem().send(Some(code)).expect(401);
    let call = |method: &str, path: &str| {
        from_page(&member, method, path).header("cookie", access_cookie(&login)).send(None)
    };
    call("GET", "/vms").expect(200);
    call("GET", "/users").expect(403);
    call("POST", "/auth/codes").expect(409);
    member.call("DELETE", "/api-tokens/read", None).expect(204);
    call("GET", "/vms").expect(401);
}

#[test]
fn login_from_an_expiring_token_cannot_create_a_lasting_credential() {
    let member = TestMember::start();
    let code = code_of_token(&member, json!({ "name": "daily", "ttl_ms": 86_400_000 }));
    let login = from_page(&member, "POST", "/auth/codes/redeem").send(Some(code)).expect(200);
    for (method, path, body, status) in [
        ("POST", "/api-tokens", json!({ "name": "brief", "ttl_ms": 1000 }), 201),
        ("POST", "/api-tokens", json!({ "name": "unlimited" }), 403),
        ("PUT", "/users/admin/password", json!({ "password": "a long passphrase" }), 403),
    ] {
        let request = from_page(&member, method, path).header("cookie", access_cookie(&login));
        request.send(Some(body)).expect(status);
    }
}

#[test]
fn failed_oidc_login_returns_a_browser_to_the_login_page() {
    let member = TestMember::start();
    let callback = || member.browse("GET", "/api/v1/auth/oidc/callback");
    assert!(callback().send(None).problem().status >= 400);
    // The client follows the redirect.
    let page = callback().header("accept", "text/html").open(Vec::new());
    assert!(ureq::ResponseExt::get_uri(&page).to_string().contains("/login?error="));
}
