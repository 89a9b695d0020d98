//! Tests the validation, permissions and webhooks of `/schedules`.

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{ScheduleCommand, VmCommand};
use novacron_protocol::Timestamp;
use novacron_protocol::schedule::{RunKey, RunReport, RunState, ScheduleRun};
use serde_json::{Value, json};

use crate::api::fixture::TestMember;

fn manifest(action: Value, selector: Value) -> Value {
    json!({ "name": "job", "spec": { "cron": "@daily", "action": action, "selector": selector } })
}

#[test]
fn invalid_schedule_is_refused_with_its_field() {
    let member = TestMember::start();
    for (field, value, pointer, message) in [
        ("cron", json!("0 24 * * *"), "cron", "hour field"),
        ("time_zone", json!("Berlin"), "time_zone", "IANA"),
        ("selector", Value::Null, "selector", "is required"),
        ("retries", json!(11), "retries", "0 to 10, not 11"),
        ("action", json!({ "kind": "snapshot", "keep": 0 }), "action/keep", "must be 1 to"),
        ("action", json!({ "kind": "backup" }), "action/repository", "repository"),
    ] {
        let mut body = manifest(json!({ "kind": "stop" }), json!({}));
        body["spec"][field] = value;
        let error = member.post("/schedules", body).expect(422).problem().errors.remove(0);
        assert_eq!(error.pointer, format!("/spec/{pointer}"));
        assert!(error.message.contains(message), "{}", error.message);
    }
    let next = member.get("/schedule-preview?cron=@daily&time_zone=Asia/Kolkata").expect(200).json;
    assert!(next["times"][4].as_str().unwrap().ends_with("T18:30:00.000Z"), "{next}");
}

#[test]
fn schedule_has_no_more_rights_than_its_author_or_reader() {
    let member = TestMember::start();
    let (host, vm) = (member.host("h1"), member.create_vm("db", member.image("tiny")));
    member.propose(VmCommand::Place { vm, host }.into());
    let rules = json!([{ "verbs": ["read", "write", "delete"], "kinds": ["vms", "schedules"] }]);
    member.post("/roles", json!({ "name": "limited", "spec": { "rules": rules } })).expect(201);
    let ann = member.project_user("ann", "default", "admin");
    let bob = member.project_user("bob", "default", "limited");
    let call = |token: &str, method: &str, path: &str, body: Option<&Value>| {
        member.request(method, &format!("/schedules{path}")).bearer(token).send(body.cloned())
    };

    let webhook = manifest(json!({ "kind": "webhook", "url": "http://127.0.0.1:1" }), Value::Null);
    call(&ann, "POST", "", Some(&webhook)).expect(403);
    call(&ann, "POST", "", Some(&manifest(json!({ "kind": "prune" }), Value::Null))).expect(403);
    member.post("/schedules", webhook).expect(201);
    call(&ann, "DELETE", "/job", None).expect(403);
    member.call("DELETE", "/schedules/job", None).expect(204);

    let command = manifest(json!({ "kind": "command", "command": ["id"] }), json!({}));
    call(&bob, "POST", "", Some(&command)).expect(403);
    let created = call(&ann, "POST", "", Some(&command)).expect(201).json;
    call(&bob, "POST", "/job/run", None).expect(403);
    let schedule = created["id"].as_str().unwrap().parse().unwrap();
    let run = ScheduleRun::pending(RunKey { due: Timestamp(1), vm: Some(vm), manual: true });
    let run = ScheduleRun { attempts: 1, ..run }.finish(RunState::Succeeded, Timestamp(2), "uid=0");
    let reports = vec![RunReport { schedule, run }];
    member.propose(Command::Schedule(ScheduleCommand::Report { host, reports }));
    assert_eq!(call(&ann, "GET", "/job/runs", None).json["items"][0]["output"], "uid=0");
    assert_eq!(call(&bob, "GET", "/job/runs", None).json["items"][0]["output"], "<redacted>");

    let assigned = || member.state().desired_set(host).unwrap().schedules.len();
    member.call("DELETE", "/bindings/ann", None).expect(204);
    member.propose(Command::Schedule(ScheduleCommand::Review { schedule }));
    let view = member.get("/schedules/job").json;
    assert!(view["problem"].as_str().unwrap().contains("ann lacks") && assigned() == 0, "{view}");
    let view = member.call("PUT", "/schedules/job", Some(command)).expect(200).json;
    assert!(view["problem"].is_null() && assigned() == 1, "{view}");
}

mod long {
    use std::sync::mpsc;

    use axum::http::{HeaderMap, StatusCode};
    use novacron_controlplane::tasks::LeaderTasks;
    use novacron_controlplane::tasks::schedule::ClusterActions;

    use super::*;
    use crate::api::fixture::eventually;

    #[test]
    fn refused_webhook_is_signed_and_retried_with_the_same_id() {
        let member = TestMember::start();
        let (cluster, keyring) = (member.cluster.clone(), member.keyring.clone());
        member.runtime.spawn(LeaderTasks::default().run(ClusterActions {
            cluster,
            keyring,
            clock: member.clock,
        }));
        let (requests_tx, requests) = mpsc::channel();
        let router = axum::Router::new().fallback(move |headers: HeaderMap, body: String| {
            requests_tx.send((headers, body)).unwrap();
            std::future::ready(StatusCode::SERVICE_UNAVAILABLE)
        });
        let listener =
            member.runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        member.runtime.spawn(axum::serve(listener, router).into_future());
        member.post("/secrets", json!({ "name": "key", "spec": { "value": "s3" } })).expect(201);
        let spec = json!({
            "cron": "@daily", "paused": true, "retries": 1, "retry_delay_s": 1,
            "action": { "kind": "webhook", "url": url, "secret": "key" },
        });
        member.post("/schedules", json!({ "name": "job", "spec": spec })).expect(201);
        member.call("POST", "/schedules/job/run", None).expect(200);

        let latest = || member.get("/schedules/job/runs").json["items"][0].clone();
        let run = eventually(|| Some(latest()).filter(|run| run["state"] == "failed"));
        assert!(run["output"].as_str().unwrap().contains("503"), "{run}");
        let received: Vec<(HeaderMap, String)> = requests.try_iter().collect();
        let [(first, _), (second, body)] = &received[..] else { panic!("{received:?}") };
        assert_eq!(first["webhook-id"], second["webhook-id"]);
        let key = standardwebhooks::Webhook::from_bytes(b"s3".to_vec()).unwrap();
        key.verify(body.as_bytes(), second).unwrap();
    }
}
