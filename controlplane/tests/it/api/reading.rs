//! Tests of reading the cluster, hosts, metrics and events.

use std::io::{BufRead as _, BufReader};

use serde_json::json;

use crate::api::fixture::TestMember;

#[test]
fn cluster_view_shows_the_leader_and_counts() {
    let member = TestMember::start();
    member.host("h1");
    let cluster = member.get("/cluster").expect(200).json;
    assert_eq!((&cluster["name"], &cluster["leader"]["name"]), (&json!("test"), &json!("one")));
    assert_eq!(cluster["counts"]["hosts_connected"], 1);
    assert_eq!(cluster["id"], json!(member.state().cluster().unwrap().id));
    let members = member.get("/members").expect(200).json;
    assert_eq!(members["items"][0]["role"], "voter");
    assert_eq!(members["items"][0]["leader"], true);
    assert_eq!(member.get("/members/one").json["id"], 1);
    for consistency in ["linearizable", "leader", "stale"] {
        member.get(&format!("/hosts?consistency={consistency}")).expect(200);
    }
    let dwcp = member.get("/dwcp/status").expect(200).json;
    assert_eq!(dwcp, json!({ "member": 1, "sessions": [] }));
}

#[test]
fn health_needs_no_token_and_metrics_do() {
    let member = TestMember::start();
    // Wait until the member has elected itself: a linearizable read blocks until there is a leader.
    member.get("/cluster").expect(200);
    for path in ["/health", "/health/ready"] {
        let reply = member.request("GET", path).header("authorization", "").send(None);
        assert_eq!(reply.expect(200).json, json!({ "status": "ok" }));
    }
    assert_eq!(
        member.request("GET", "/metrics").header("authorization", "").send(None).status,
        401
    );
    member.host("h1");
    let text = String::from_utf8(member.get("/metrics").expect(200).body).unwrap();
    for line in [
        "novacron_raft_leader 1",
        "novacron_hosts{connectivity=\"connected\"} 1",
        "novacron_hosts{connectivity=\"down\"} 0",
        "novacron_vms{state=\"running\"} 0",
        "novacron_api_requests_total{status=\"4xx\"} 1",
    ] {
        assert!(text.lines().any(|found| found == line), "{line} in\n{text}");
    }
}

#[test]
fn host_shows_its_resources_and_can_be_cordoned() {
    let member = TestMember::start();
    member.host("h1");
    let host = member.get("/hosts/h1").expect(200).json;
    assert_eq!(
        (&host["connectivity"], &host["spec"]["cordon"]),
        (&json!("connected"), &json!(null))
    );
    assert_eq!((&host["free"]["cpus"], &host["labels"]["zone"]), (&json!(8), &json!("a")));
    let cordoned = member.post("/hosts/h1/cordon", json!({ "reason": "fan" })).expect(200);
    assert_eq!(cordoned.json["spec"]["cordon"], "fan");
    let free = member.call("POST", "/hosts/h1/uncordon", None).expect(200);
    assert_eq!(free.json["spec"]["cordon"], json!(null));
}

#[test]
fn events_are_paged_by_log_index() {
    let member = TestMember::start();
    member.host("h1");
    let all = member.get("/events?after=0").expect(200).json;
    let count = all["items"].as_array().unwrap().len();
    let mut after = json!(0);
    let mut seen = 0;
    loop {
        let page = member.get(&format!("/events?after={after}&limit=1")).expect(200).json;
        seen += page["items"].as_array().unwrap().len();
        after = page["resume_after"].clone();
        if page["more"] == false {
            break;
        }
    }
    assert_eq!(seen, count);
    let newest = member.get("/events?limit=1").expect(200).json;
    assert_eq!(newest["items"][0]["kind"], "host.connected");
    member.post("/hosts/h1/cordon", json!({ "reason": "fan" })).expect(200);
    let audit = member.get("/events?after=0&audit=true").expect(200).json;
    let kinds = audit["items"].as_array().unwrap().iter().map(|event| &event["kind"]);
    assert_eq!(kinds.collect::<Vec<_>>(), ["cluster.initialised", "host.cordoned"]);
}

/// Reads the event stream up to an event of `kind`. Returns the last event id and the kinds of all
/// events read.
fn read_until(
    member: &TestMember,
    last_event_id: Option<&str>,
    kind: &str,
) -> (String, Vec<String>) {
    let mut request =
        member.request("GET", "/events?after=0").header("accept", "text/event-stream");
    if let Some(id) = last_event_id {
        request = request.header("last-event-id", id);
    }
    let response = request.open(Vec::new());
    assert_eq!(response.status(), 200);
    assert_eq!(response.headers()["content-type"], "text/event-stream");
    let (mut kinds, mut id) = (Vec::new(), String::new());
    for line in BufReader::new(response.into_body().into_reader()).lines() {
        let line = line.unwrap();
        if let Some(found) = line.strip_prefix("event: ") {
            kinds.push(found.to_owned());
        } else if let Some(found) = line.strip_prefix("id: ") {
            id = found.to_owned();
        } else if line.is_empty() && kinds.last().is_some_and(|last| last == kind) {
            break;
        }
    }
    (id, kinds)
}

#[test]
fn event_stream_is_live_and_resumes_without_gaps_or_duplicates() {
    let member = TestMember::start();
    let (id, kinds) = std::thread::scope(|scope| {
        let reader = scope.spawn(|| read_until(&member, None, "host.connected"));
        member.host("h1");
        reader.join().unwrap()
    });
    assert_eq!(
        kinds,
        ["cluster.initialised", "user.created", "token.created", "host.joined", "host.connected"]
    );
    let (_, kinds) = std::thread::scope(|scope| {
        let reader = scope.spawn(|| read_until(&member, Some(&id), "host.cordoned"));
        member.post("/hosts/h1/cordon", json!({ "reason": "fan" })).expect(200);
        reader.join().unwrap()
    });
    assert_eq!(kinds, ["host.cordoned"]);
}
