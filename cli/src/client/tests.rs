//! Tests of failover, retries and event streams against fake members.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use novacron_api::{Problem, ProblemCode};
use novacron_client::events::{EventCursor, follow};
use novacron_client::{ApiRequest, ClientError, Endpoint, JsonResponse};
use novacron_protocol::LogIndex;
use serde_json::{Value, json};

use super::fake::{FakeAuthority, FakeMember, FakeResponse};
use super::*;
use crate::error::CliError;

fn client(authority: &FakeAuthority, endpoints: &[&Endpoint]) -> Client {
    connect(&authority.context(endpoints)).with_retry_timeout(Duration::from_secs(10))
}

fn busy() -> FakeResponse {
    FakeResponse::problem(&Problem::new(ProblemCode::Unavailable, "no leader"))
        .with("retry-after", "0")
}

fn healthy(authority: &FakeAuthority) -> FakeMember {
    authority.member(|_, _| FakeResponse::json(200, &json!({ "well": true })))
}

#[test]
fn request_fails_over_and_sticks_to_the_working_endpoint() {
    let authority = FakeAuthority::new();
    let closed = FakeAuthority::closed_endpoint();
    let (cut, good) = (authority.member(|_, _| FakeResponse::HangUp), healthy(&authority));
    let client = client(&authority, &[&closed, &cut.endpoint, &good.endpoint]);
    for _ in 0..3 {
        let response: JsonResponse<Value> = client.get("/cluster").unwrap();
        assert_eq!(response.value, json!({ "well": true }));
    }
    assert_eq!(cut.requests().len(), 1);
    assert_eq!(good.requests().len(), 3);
    let request = &good.requests()[0];
    assert_eq!((request.method.as_str(), request.target.as_str()), ("GET", "/api/v1/cluster"));
    assert_eq!(request.header("authorization"), Some("Bearer nc_test"));
    assert_eq!(request.header("idempotency-key"), None);
}

#[test]
fn stale_flag_applies_only_to_reads() {
    let authority = FakeAuthority::new();
    let member = healthy(&authority);
    let client = client(&authority, &[&member.endpoint]).with_stale_reads(true);
    for target in ["/vms", "/vms?limit=2", "/cluster?consistency=leader"] {
        client.get::<Value>(target).unwrap();
    }
    client.post::<Value>("/vms", &json!({})).unwrap();
    let asked: Vec<String> = member.requests().into_iter().map(|it| it.target).collect();
    let expected = [
        "/api/v1/vms?consistency=stale",
        "/api/v1/vms?limit=2&consistency=stale",
        "/api/v1/cluster?consistency=leader",
        "/api/v1/vms",
    ];
    assert_eq!(asked, expected);
}

#[test]
fn retries_reuse_the_idempotency_key() {
    let authority = FakeAuthority::new();
    let cut = authority.member(|_, _| FakeResponse::HangUp);
    let slow = authority.member(|number, _| match number {
        0 | 1 => busy(),
        _ => FakeResponse::json(202, &json!({})),
    });
    let client = client(&authority, &[&cut.endpoint, &slow.endpoint]);
    let body = json!({ "name": "web1" });
    let _: JsonResponse<Value> = client.post("/vms", &body).unwrap();
    let tries = [cut.requests(), slow.requests()].concat();
    let keys: BTreeSet<_> =
        tries.iter().map(|request| request.header("idempotency-key").unwrap().to_owned()).collect();
    assert_eq!((tries.len(), keys.len()), (6, 1), "three rounds over two members: {keys:?}");
    assert!(tries.iter().all(|request| request.json() == body));
    let _: JsonResponse<Value> = client.post_empty("/vms/x/start").unwrap();
    let last = slow.requests().pop().unwrap();
    assert!(!keys.contains(last.header("idempotency-key").unwrap()));
}

#[test]
fn rejected_request_is_not_retried() {
    let authority = FakeAuthority::new();
    let refusing = authority.member(|_, _| {
        let problem = Problem::new(ProblemCode::InvalidRequest, "1 invalid field");
        FakeResponse::problem(&problem.on("/name", "too long"))
    });
    let other = healthy(&authority);
    let client = client(&authority, &[&refusing.endpoint, &other.endpoint]);
    let error = client.post::<Value>("/vms", &json!({})).unwrap_err();
    assert!(error.is(ProblemCode::InvalidRequest));
    assert_eq!(CliError::from(error).to_string(), "1 invalid field");
    assert_eq!((refusing.requests().len(), other.requests().len()), (1, 0));
}

#[test]
fn retry_after_beyond_the_timeout_fails_immediately() {
    let authority = FakeAuthority::new();
    let later = Problem::new(ProblemCode::Unavailable, "no leader");
    let member =
        authority.member(move |_, _| FakeResponse::problem(&later).with("retry-after", "3600"));
    let client = client(&authority, &[&member.endpoint]);
    let error = client.get::<Value>("/cluster").unwrap_err();
    assert!(error.is(ProblemCode::Unavailable));
    assert_eq!(member.requests().len(), 1, "Retry-After exceeds the retry timeout");
}

#[test]
fn not_connected_fails_over_to_another_member() {
    let authority = FakeAuthority::new();
    let lacking = authority.member(|_, _| {
        FakeResponse::problem(&Problem::new(ProblemCode::NotConnected, "no session"))
    });
    let having = healthy(&authority);
    let asked =
        |endpoints: &[&Endpoint]| client(&authority, endpoints).get::<Value>("/vms/x/console");
    assert!(asked(&[&lacking.endpoint, &having.endpoint]).is_ok());
    assert!(asked(&[&lacking.endpoint]).unwrap_err().is(ProblemCode::NotConnected));
}

#[test]
fn unattended_client_sends_a_file_again_after_a_proxy_error() {
    let (authority, file) = (FakeAuthority::new(), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(file.path(), "disk").unwrap();
    let member = authority.member(|number, _| match number {
        0 => FakeResponse::json(502, &json!("bad gateway")),
        _ => FakeResponse::json(200, &json!({})),
    });
    let client = client(&authority, &[&member.endpoint]).always_retrying();
    client.execute(&ApiRequest::post_empty("/image-imports/upload").file(file.path())).unwrap();
    let bodies = Vec::from_iter(member.requests().into_iter().map(|request| request.body));
    assert_eq!(bodies, [b"disk"; 2]);
}

#[test]
fn unreachable_cluster_fails_immediately_and_names_each_endpoint() {
    let authority = FakeAuthority::new();
    let endpoints = [FakeAuthority::closed_endpoint(), FakeAuthority::closed_endpoint()];
    let client = client(&authority, &[&endpoints[0], &endpoints[1]])
        .with_notices(|notice| panic!("the request was retried: {notice}"));

    let text = client.get::<Value>("/cluster").unwrap_err().to_string();
    for endpoint in &endpoints {
        assert!(text.contains(&format!("{endpoint}: connection refused")), "{text}");
    }
}

#[test]
fn a_member_of_another_cluster_is_not_trusted_with_the_token() {
    let stranger = healthy(&FakeAuthority::new());
    let client = client(&FakeAuthority::new(), &[&stranger.endpoint]);
    let failure = CliError::from(client.get::<Value>("/cluster").unwrap_err());
    let text = failure.render(str::to_owned).unwrap();
    assert!(text.contains("not from the cluster's CA"), "{text}");
    assert!(text.contains("hint: this context file may belong to another"), "{text}");
    assert!(stranger.requests().is_empty());
}

#[test]
fn all_pages_of_a_list_are_read() {
    let authority = FakeAuthority::new();
    let member = authority.member(|number, _| match number {
        0 => FakeResponse::json(200, &json!({ "items": [1, 2], "next_page_token": "a&b" })),
        _ => FakeResponse::json(200, &json!({ "items": [3] })),
    });
    let client = client(&authority, &[&member.endpoint]);
    let list: JsonResponse<Vec<u32>> = client.list("/vms?state=running").unwrap();
    assert_eq!((list.view, list.value), (vec![1, 2, 3], json!([1, 2, 3])));
    let targets: Vec<String> = member.requests().into_iter().map(|r| r.target).collect();
    assert_eq!(
        targets,
        [
            "/api/v1/vms?state=running&limit=1000",
            "/api/v1/vms?state=running&limit=1000&page_token=a%26b"
        ]
    );
}

#[test]
fn non_json_response_is_reported_as_malformed() {
    let authority = FakeAuthority::new();
    let member = authority.member(|_, _| FakeResponse::Complete {
        status: 200,
        headers: Vec::new(),
        body: b"<html>".to_vec(),
    });
    let client = client(&authority, &[&member.endpoint]);
    let error = client.get::<Value>("/cluster").unwrap_err();
    assert!(matches!(error, ClientError::Malformed { .. }), "{error}");
}

/// Formats a server-sent event. Only the last event produced by a Raft log entry carries an `id`.
fn sse(index: u64, ordinal: u32, id: &str) -> String {
    let data = json!({
        "index": index, "ordinal": ordinal, "at": "2026-11-21T08:40:01.000Z", "kind": "vm.created",
        "object": { "kind": "vm", "id": null }, "actor": "system", "message": "",
    });
    format!(": alive\n\n{id}event: vm.created\ndata: {data}\n\n")
}

/// Reads `count` events from the event stream, and returns each one's Raft log index and position
/// within that log entry.
fn followed(client: &Client, after: u64, count: usize) -> Vec<(u64, u32)> {
    let seen = Mutex::new(Vec::new());
    let outcome = follow(client, "", EventCursor::after(LogIndex(after)), |_, event| {
        let mut seen = seen.lock().unwrap();
        seen.push((event.index.0, event.ordinal));
        if seen.len() == count { Err(CliError::silent()) } else { Ok(()) }
    });
    assert_eq!(outcome, Err(CliError::silent()));
    seen.into_inner().unwrap()
}

#[test]
fn event_stream_fails_over_without_gaps_or_duplicates() {
    let authority = FakeAuthority::new();
    let first = authority.member(|_, _| {
        // Raft log entry 12 produces three events; the connection breaks after the second.
        let whole = [sse(11, 0, "id: 11\n"), sse(12, 0, ""), sse(12, 1, "")].concat();
        FakeResponse::Stream(format!("{whole}data: {{\"index\": 12, \"ordin"))
    });
    let second = authority.member(|_, _| {
        FakeResponse::Stream(
            [sse(12, 0, ""), sse(12, 1, ""), sse(12, 2, "id: 12\n"), sse(13, 0, "id: 13\n")]
                .concat(),
        )
    });
    let client = client(&authority, &[&first.endpoint, &second.endpoint]);
    let seen = {
        // The test client knows two servers. It must switch to `second` when the event stream from
        // `first` breaks.
        let calls = first.requests.clone();
        let turn = &client;
        let seen = Mutex::new(Vec::new());
        let outcome = follow(turn, "", EventCursor::after(LogIndex(10)), |_, event| {
            if calls.lock().unwrap().len() == 1 {
                turn.prefer(&second.endpoint);
            }
            seen.lock().unwrap().push((event.index.0, event.ordinal));
            if event.index == LogIndex(13) { Err(CliError::silent()) } else { Ok(()) }
        });
        assert_eq!(outcome, Err(CliError::silent()));
        seen.into_inner().unwrap()
    };
    assert_eq!(seen, [(11, 0), (12, 0), (12, 1), (12, 2), (13, 0)]);
    assert_eq!(first.requests()[0].target, "/api/v1/events?after=10");
    assert_eq!(first.requests()[0].header("accept"), Some("text/event-stream"));
    assert_eq!(second.requests()[0].target, "/api/v1/events?after=11");
}

#[test]
fn event_stream_survives_disconnects_and_elections() {
    let authority = FakeAuthority::new();
    let member = authority.member(|number, _| match number {
        0 => FakeResponse::Stream(sse(1, 0, "id: 1\n")),
        1 => FakeResponse::HangUp,
        2 => busy(),
        3 => FakeResponse::Stream(String::new() + ": alive\n\n"),
        _ => FakeResponse::Stream(sse(2, 0, "id: 2\n")),
    });
    let client = client(&authority, &[&member.endpoint]);
    assert_eq!(followed(&client, 0, 2), [(1, 0), (2, 0)]);
}

#[test]
fn expired_events_are_skipped() {
    let authority = FakeAuthority::new();
    let member = authority.member(|_, request| match request.target.ends_with("after=5") {
        true => FakeResponse::problem(&Problem {
            resume_after: Some(LogIndex(40)),
            ..Problem::new(ProblemCode::EventsExpired, "gone")
        }),
        false => FakeResponse::Stream(sse(41, 0, "id: 41\n")),
    });
    let client = client(&authority, &[&member.endpoint]);
    assert_eq!(followed(&client, 5, 1), [(41, 0)]);
    assert!(member.requests()[1].target.ends_with("after=40"));
}
