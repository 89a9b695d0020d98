//! API requests that one cluster forwards to a peer, and the limits on what a peer can reach.

use std::io::{BufRead as _, BufReader, Read as _};

use novacron_controlplane_core::resources::identity::access::BuiltInRole;
use novacron_protocol::Digest;
use novacron_protocol::identity::access::AccessKind;
use novacron_protocol::vm::VmSpec;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::federation::{
    FederationRequest, FederationResponse, ForwardedRequest, ForwardedUser,
};
use serde_json::{Value, json};

use super::{audit_log, peer, peered};
use crate::api::fixture::{TIMEOUT, TestMember, eventually};

/// Sends a request as a compromised `from` would: it skips its own checks, and claims that the user
/// is the admin of `to`. Returns the status and the body.
fn forge(from: &TestMember, to: &TestMember, project: &str, request: &str) -> (u16, String) {
    let (method, uri) = request.split_once(' ').unwrap();
    let admin = to.state().users().next().unwrap().meta.clone();
    let user = ForwardedUser {
        id: admin.id,
        name: admin.name,
        project: project.parse().unwrap(),
        permissions: BuiltInRole::Admin.permissions().to_rules(),
    };
    let headers = vec![("authorization".to_owned(), format!("Bearer {}", to.admin))];
    let (method, uri) = (method.to_owned(), uri.to_owned());
    let request = FederationRequest::Api(ForwardedRequest { user, method, uri, headers });
    let exchange = || async {
        let (links, class) = (&from.federation.links, TrafficClass::Command);
        let sent = links.call_within(to.cluster_id(), class, request.clone(), TIMEOUT).await;
        let (FederationResponse::Api { status, .. }, mut body) = sent.unwrap() else { panic!() };
        (status, String::from_utf8_lossy(&body.read_to_end(1 << 20).await.unwrap()).into_owned())
    };
    eventually(|| Some(from.runtime.block_on(exchange())).filter(|(status, _)| *status != 429))
}

#[test]
fn write_runs_once_in_the_peer_and_both_clusters_audit_its_user() {
    let (east, west) = peered();
    let (olga, vera) = (east.user("olga", "operator"), east.user("vera", "viewer"));
    let body = west.vm_body("web", west.image("tiny"));
    let create = |token: &str| {
        let request = east.request("POST", "/vms?cluster=west").bearer(token);
        request.header("idempotency-key", "k").send(Some(body.clone()))
    };
    create(&vera).expect(403);
    let created = create(&olga).expect(202);
    assert_eq!(created.header("novacron-cluster"), Some("west"));
    assert_eq!(create(&olga).expect(202).json["vm"]["id"], created.json["vm"]["id"]);
    assert_eq!(
        (east.state().store::<VmSpec>().len(), west.state().store::<VmSpec>().len()),
        (0, 1)
    );
    let operation = created.header("location").unwrap().strip_prefix("/api/v1").unwrap();
    east.get(&format!("{operation}?cluster=west&wait_ms=1")).expect(200);
    assert_eq!(east.get("/vms?cluster=east").expect(200).json["items"], json!([]));

    let stale = east.request("DELETE", "/vms/web?cluster=west").header("if-match", "\"0\"");
    assert!(stale.send(None).expect(412).problem().detail.starts_with("peer west: "));
    let log = audit_log(&west);
    assert!(log.contains("user olga@east") && !log.contains("vera"), "{log}");
    eventually(|| {
        let log = audit_log(&east);
        let is_record =
            |line: &str| line.contains("user olga") && line.contains("forwarded to peer west");
        log.lines().any(is_record).then_some(())
    });
}

#[test]
fn peer_allows_only_what_the_user_and_the_grant_both_allow() {
    let (east, west) = peered();
    let mut body = west.vm_body("web", west.image("tiny"));
    body["spec"]["cpu_model"] = json!("host-passthrough");
    let refused = east.post("/vms?cluster=west", body.clone()).expect(403).problem().detail;
    assert!(refused.contains("host-devices"), "{refused}");

    let rules = json!([{ "verbs": ["write"], "kinds": ["vms", "host-devices"] }]);
    west.post("/roles", json!({ "name": "wide", "spec": { "rules": rules } })).expect(201);
    let spec = json!({ "projects": ["default"], "role": "wide" });
    west.call("PUT", "/peers/east", Some(json!({ "name": "east", "spec": spec }))).expect(200);
    west.call("DELETE", "/roles/wide", None).expect(409);
    let pat = east.project_user("pat", "default", "operator");
    east.request("POST", "/vms?cluster=west").bearer(&pat).send(Some(body.clone())).expect(403);
    east.post("/vms?cluster=west", body).expect(202);
    east.get("/vms?cluster=west").expect(403);
}

#[test]
fn uploads_and_event_streams_are_forwarded_until_access_ends() {
    let (east, west) = peered();
    let content: Vec<u8> = (0..1 << 20).map(|_| rand::random()).collect();
    let digest = Digest::of(&content);
    let upload = east.request("PUT", &format!("/blobs/{digest}?cluster=west"));
    let frames = zstd::encode_all(content.as_slice(), 1).unwrap();
    upload.header("content-type", "application/zstd").send_bytes(frames).expect(201);
    assert!(west.blob_path(digest).exists() && !east.blob_path(digest).exists());

    let olga = east.user("olga", "operator");
    let [at_home, at_peer] = [&olga, &east.admin].map(|token| {
        let request = east.request("GET", "/events?cluster=west").bearer(token);
        let response = request.header("accept", "text/event-stream").open(Vec::new());
        assert_eq!(response.status(), 200);
        BufReader::new(response.into_body().into_reader())
    });
    west.create_vm("web", west.image("tiny"));
    let started = std::time::Instant::now();
    for (mut stream, cluster, path) in
        [(at_home, &east, "/users/olga"), (at_peer, &west, "/peers/east")]
    {
        let mut lines = stream.by_ref().lines().map(Result::unwrap);
        assert!(lines.any(|line| line.contains("vm.created")));
        cluster.call("DELETE", path, None).expect(204);
        let _ = stream.read_to_end(&mut Vec::new());
    }
    assert!(started.elapsed() < TIMEOUT / 2, "a stream ended only by the client's timeout");
}

#[test]
fn requests_that_cannot_be_forwarded_say_why() {
    let (east, west) = peered();
    for (path, status, reason) in [
        ("/hosts?cluster=west", 400, "only a request in a project"),
        ("/vms?cluster=west&all_projects=true", 400, "only one project"),
        ("/vms?cluster=north", 404, "no peer north"),
    ] {
        let detail = east.get(path).expect(status).problem().detail;
        assert!(detail.contains(reason), "{path}: {detail}");
    }
    west.disconnect();
    let detail = east.get("/vms?cluster=west").expect(502).problem().detail;
    assert!(detail.contains("cannot reach peer west"), "{detail}");
    east.get("/vms").expect(200);
}

#[test]
fn compromised_peer_reaches_no_route_outside_its_projects() {
    let (east, west) = (TestMember::named("east"), TestMember::named("west"));
    peer(&east, &west, &["default"], "admin");
    west.project("payroll", json!({}));
    let document = west.get("/openapi.json").json;
    let mut checked = [0; 2];
    for (route, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let request = format!("{} {}", method.to_uppercase(), route.replace(['{', '}'], ""));
            let kind = operation["x-permission"].as_str().unwrap().split_once(' ');
            let kind = kind.map(|(_, kind)| serde_json::from_value(json!(kind)).unwrap());
            let in_project = kind.is_some_and(AccessKind::in_project);
            let is_closed = matches!(kind, Some(AccessKind::Bindings | AccessKind::Audit));
            let (project, expected) =
                if in_project && !is_closed { ("payroll", 404) } else { ("default", 403) };
            let (status, body) = forge(&east, &west, project, &request);
            assert_eq!(status, expected, "{request}: {body}");
            assert!(expected == 403 || body.contains("there is no project payroll"), "{body}");
            checked[usize::from(in_project)] += 1;
        }
    }
    assert!(checked.iter().all(|count| *count > 50), "{checked:?}");
    assert_eq!(forge(&east, &west, "default", "GET /api/v1/vms").0, 200);
}

#[test]
fn compromised_peer_sees_nothing_of_other_projects_or_peers() {
    let [east, west, north] = ["east", "west", "north"].map(TestMember::named);
    peer(&east, &west, &["default"], "admin");
    peer(&west, &north, &["default"], "admin");
    west.project("payroll", json!({}));
    let body = west.vm_body("salaries", west.image_in("payroll", "private"));
    let created = west.post("/vms?project=payroll", body).expect(202).json;
    west.create_vm("web", west.image("tiny"));
    let id = |object: &Value| object["id"].as_str().unwrap().to_owned();
    let (vm, operation) = (id(&created["vm"]), id(&created["operation"]));

    let send =
        |method, path: &str| forge(&east, &west, "default", &format!("{method} /api/v1{path}"));
    for list in ["/vms", "/images", "/operations", "/events"] {
        let (status, body) = send("GET", list);
        assert_eq!(status, 200, "{list}");
        assert!(body.contains("web") || body.contains("tiny"), "{body}");
        for hidden in ["payroll", "salaries", "private", "north"] {
            assert!(!body.contains(hidden), "{list}: {body}");
        }
        for query in ["all_projects=true", "project=payroll", "cluster=north", "%63luster=north"] {
            assert_eq!(send("GET", &format!("{list}?{query}")).0, 403, "{list}?{query}");
        }
    }
    for (method, path) in [
        ("GET", format!("/vms/{vm}")),
        ("DELETE", format!("/vms/{vm}")),
        ("GET", format!("/operations/{operation}")),
    ] {
        assert_eq!(send(method, &path).0, 404, "{method} {path}");
    }
}
