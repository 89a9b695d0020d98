//! Tests of the limits per user and project.

use serde_json::json;

use crate::api::fixture::{TestMember, eventually};

/// Repeats a request as the admin until it is refused, and returns the reason.
fn exhaust(member: &TestMember, path: &str) -> String {
    let refused = eventually(|| Some(member.get(path)).filter(|it| it.status != 200)).expect(429);
    assert_eq!(refused.header("retry-after"), Some("1"));
    refused.problem().detail
}

#[test]
fn user_over_the_rate_limit_does_not_affect_others() {
    let member = TestMember::with_limits(json!({ "user_requests_per_second": 1 }));
    let other = member.user("other", "admin");
    assert!(exhaust(&member, "/vms").contains("a user"));
    let metrics = member.request("GET", "/metrics").bearer(&other).send(None).expect(200);
    assert!(String::from_utf8(metrics.body).unwrap().contains("novacron_api_throttled_total 1\n"));
    eventually(|| (member.get("/vms").status == 200).then_some(()));
}

#[test]
fn project_rate_applies_to_that_project_and_changes_at_once() {
    let member = TestMember::start();
    let project = |rate: u32| json!({ "name": "slow", "spec": { "requests_per_second": rate } });
    member.post("/projects", project(1)).expect(201);
    assert!(exhaust(&member, "/vms?project=slow").contains("project slow"));
    member.get("/vms").expect(200);
    member.call("PUT", "/projects/slow", Some(project(100))).expect(200);
    for _ in 0..10 {
        member.get("/vms?project=slow").expect(200);
    }
}

#[test]
fn event_streams_count_against_their_user_until_closed() {
    let member = TestMember::with_limits(json!({ "user_streams": 1 }));
    let other = member.user("other", "viewer");
    let listen = |token: &str| {
        let request = member.request("GET", "/events").header("accept", "text/event-stream");
        request.bearer(token).open(Vec::new())
    };
    let open = listen(&member.admin);
    assert_eq!(open.status(), 200);
    assert_eq!(listen(&member.admin).status(), 429);
    assert_eq!(listen(&other).status(), 200);
    drop(open);
    eventually(|| (listen(&member.admin).status() == 200).then_some(()));
}
