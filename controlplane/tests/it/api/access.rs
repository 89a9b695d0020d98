//! Tests of authentication, authorization and auditing.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use novacron_protocol::wire::join_token::JoinToken;
use serde_json::json;
use uuid::Uuid;

use crate::api::fixture::{TestMember, eventually};

fn denials(member: &TestMember) -> Vec<String> {
    let state = member.state();
    let refused = state.events().iter().filter(|event| event.kind.to_string() == "access.refused");
    refused.map(|event| format!("{}: {}", event.actor, event.message)).collect()
}

#[test]
fn invalid_credentials_are_rejected_and_audited() {
    let member = TestMember::start();
    // The token has the form `nc_<user id>_<secret>`. Split it at a fixed offset, because the
    // secret may also contain underscores.
    let (user, secret) = member.admin.split_at("nc_".len() + 32);
    let secret = &secret[1..];
    let forged = URL_SAFE_NO_PAD.encode([0; 32]);
    let other_cluster = TestMember::start().admin.clone();
    for token in [
        String::new(),
        "Basic YWRtaW46YWRtaW4=".to_owned(),
        "Bearer".to_owned(),
        "Bearer nonsense".to_owned(),
        format!("Bearer {user}_{forged}"),
        format!("Bearer {user}_{}", &secret[1..]),
        format!("Bearer nc_{}_{secret}", "0".repeat(32)),
        format!("Bearer {other_cluster}"),
    ] {
        let reply = member.request("GET", "/vms").header("authorization", &token).send(None);
        let problem = reply.problem();
        assert_eq!((problem.status, problem.code.as_str()), (401, "unauthenticated"), "{token}");
        assert_eq!(reply.header("www-authenticate"), Some("Bearer"));
        assert!(!String::from_utf8_lossy(&reply.body).contains(secret));
    }
    let recorded = eventually(|| Some(denials(&member)).filter(|found| !found.is_empty()));
    assert!(
        recorded[0].starts_with("unauthenticated client at 127.0.0.1: GET /api/v1/vms"),
        "{recorded:?}"
    );
    assert!(!recorded.concat().contains(secret));
}

#[test]
fn failed_logins_are_rate_limited_but_valid_tokens_are_not() {
    let member = TestMember::start();
    let started_at = Instant::now();
    let reply = eventually(|| {
        let reply = member.request("GET", "/vms").bearer("nc_guess").send(None);
        (reply.status == 429).then_some(reply)
    });
    assert_eq!(reply.problem().code, "too-many-requests");
    let wait: u64 = reply.header("retry-after").unwrap().parse().unwrap();
    assert!((1..=60).contains(&wait));
    member.get("/vms").expect(200);
    let recorded = denials(&member).len() as u64;
    assert!(recorded <= started_at.elapsed().as_secs() + 1, "at most one audit event per second");
}

#[test]
fn user_token_is_shown_once_and_revoked_on_delete() {
    let member = TestMember::start();
    let token = member.user("vera", "viewer");
    member.request("GET", "/vms").bearer(&token).send(None).expect(200);
    let listed = member.get("/users").expect(200);
    let secret = token.splitn(3, '_').last().unwrap();
    assert!(!String::from_utf8_lossy(&listed.body).contains(secret));
    assert_eq!(listed.json["items"].as_array().unwrap().len(), 2);
    let taken = member.post("/users", json!({ "name": "vera", "spec": { "role": "admin" } }));
    assert_eq!(taken.problem().code, "name-taken");
    assert_eq!(taken.problem().errors[0].pointer, "/name");
    member.call("DELETE", "/users/vera", None).expect(204);
    assert_eq!(member.request("GET", "/vms").bearer(&token).send(None).status, 401);
    let last = member.call("DELETE", "/users/admin", None);
    assert_eq!(last.problem().code, "conflict");
}

#[test]
fn a_join_token_carries_the_clusters_fingerprint_and_is_shown_once() {
    let member = TestMember::start();
    let created = member.post("/tokens", json!({ "role": "host", "uses": 3 })).expect(201);
    let text = created.json["text"].as_str().unwrap();
    let token: JoinToken = text.parse().unwrap();
    assert_eq!(token.ca_fingerprint, member.authority.fingerprint());
    assert_eq!(token.members, ["127.0.0.1:7410".parse().unwrap()]);
    let state = member.state();
    let stored = state.token(token.id).unwrap();
    assert_eq!((stored.spec.secret, stored.uses_left()), (token.secret.digest(), 3));
    let listed = member.get("/tokens").expect(200);
    assert!(!String::from_utf8_lossy(&listed.body).contains(text));
    assert_eq!(listed.json["items"][0]["owner"], "admin");

    let bad = member.post("/tokens", json!({ "role": "host", "ttl_ms": 1, "uses": 0 })).expect(422);
    let pointers: Vec<String> = bad.problem().errors.into_iter().map(|e| e.pointer).collect();
    assert_eq!(pointers, ["/ttl_ms", "/uses"]);
    let path = format!("/tokens/{}", token.id);
    member.call("DELETE", &path, None).expect(204);
    assert_eq!(member.call("DELETE", &path, None).problem().code, "not-found");
}

#[test]
fn retry_does_not_return_the_secret_again() {
    let member = TestMember::start();
    let create = || {
        let request = member.request("POST", "/tokens").header("idempotency-key", "k");
        request.send(Some(json!({ "role": "host" })))
    };
    create().expect(201);
    assert_eq!(create().problem().code, "conflict");
    assert_eq!(member.get("/tokens").json["items"].as_array().unwrap().len(), 1);
}

#[test]
fn plain_http_gets_no_response() {
    let member = TestMember::start();
    let mut stream = TcpStream::connect(member.address).unwrap();
    stream.write_all(b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    assert!(!response.starts_with(b"HTTP"), "{}", String::from_utf8_lossy(&response));
}

#[test]
fn a_certificate_of_another_cluster_is_not_trusted() {
    let member = TestMember::start();
    let other = crate::api::fixture::agent(&TestMember::start().authority);
    let error = other.get(format!("https://{}/health", member.address)).call().unwrap_err();
    assert!(error.to_string().to_lowercase().contains("certificate"), "{error}");
}

#[test]
fn rejoin_token_needs_a_known_host_and_a_single_use() {
    let member = TestMember::start();
    let host = member.host("h1");
    let created = member.post("/tokens", json!({ "role": "host", "host": host })).expect(201);
    assert_eq!(created.json["token"]["host"], json!(host));
    let listed = member.get("/tokens").expect(200).json;
    assert!(listed["items"].as_array().unwrap().iter().any(|token| token["host"] == json!(host)));
    let bad = json!({ "role": "member", "host": host, "uses": 2 });
    let bad = member.post("/tokens", bad).expect(422).problem();
    let pointers: Vec<&str> = bad.errors.iter().map(|error| error.pointer.as_str()).collect();
    assert_eq!(pointers, ["/role", "/uses"]);
    let unknown = json!({ "role": "host", "host": "0192ab00-0000-7000-8000-000000000009" });
    assert_eq!(member.post("/tokens", unknown).expect(404).problem().code, "not-found");
}

#[test]
fn retried_delete_returns_the_first_result() {
    let member = TestMember::start();
    let image = member.image("tiny");
    member.user("ann", "viewer");
    member.create_vm("web", image);
    let again = |path: &str, status| {
        let key = Uuid::new_v4().to_string();
        let delete = || member.request("DELETE", path).header("idempotency-key", &key).send(None);
        delete().expect(status);
        delete().expect(status);
        member.call("DELETE", path, None).expect(404);
    };
    again("/users/ann", 204);
    // The VM is not placed yet, so it is deleted immediately.
    again("/vms/web", 202);
    again("/images/tiny", 204);
}

#[test]
fn role_change_keeps_the_token_and_spares_the_last_admin() {
    let member = TestMember::start();
    let token = member.user("vera", "viewer");
    let set_role = |name: &str, role: &str| {
        let manifest = json!({ "name": name, "spec": { "role": role } });
        member.call("PUT", &format!("/users/{name}"), Some(manifest))
    };
    set_role("admin", "viewer").expect(409);
    for (role, status) in [("admin", 200), ("viewer", 403)] {
        assert_eq!(set_role("vera", role).expect(200).json["spec"]["role"], role);
        member.request("GET", "/users").bearer(&token).send(None).expect(status);
    }
}
