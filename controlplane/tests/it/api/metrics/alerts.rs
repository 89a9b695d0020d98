//! Alerts from stored samples to a webhook, and the routes for rules, silences and receivers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use novacron_controlplane::tasks::LeaderTasks;
use novacron_controlplane::tasks::alert::AlertService;
use novacron_controlplane::telemetry::alert::AlertSender;
use novacron_controlplane::telemetry::query::QueryService;
use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::AlertCommand;
use novacron_controlplane_core::controllers::alert::queries;
use novacron_protocol::metrics::alert::Alert;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{Batch, Metric, MetricKind, SeriesKey, Tier, catalog};
use novacron_protocol::{Timestamp, UtcTime};
use novacron_tsdb::query::QueryPlan;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::api::fixture::{TestMember, TestResponse, eventually};

fn create(member: &TestMember, plural: &str, name: &str, spec: &Value) -> TestResponse {
    member.post(&format!("/{plural}"), json!({ "name": name, "spec": spec }))
}

fn start_alerts(member: &TestMember, interval: Duration) {
    let service = AlertService {
        sender: AlertSender {
            cluster: member.cluster.clone(),
            keyring: member.keyring.clone(),
            clock: member.clock,
        },
        queries: QueryService::new(member.telemetry.clone()),
        interval,
    };
    member.runtime.spawn(LeaderTasks::default().run(service));
}

/// An HTTP server that answers with `status` and records each request's id and first alert.
#[derive(Default)]
struct Webhook {
    status: AtomicU16,
    requests: Mutex<Vec<(String, Value)>>,
}

impl Webhook {
    /// Starts a server, and creates a receiver that has its URL in a secret.
    fn start(member: &TestMember, name: &str, status: u16) -> Arc<Self> {
        let hook = Arc::new(Self { status: status.into(), ..Self::default() });
        let shared = Arc::clone(&hook);
        let router = axum::Router::new().fallback(move |headers: HeaderMap, body: String| {
            let id = headers["webhook-id"].to_str().unwrap().to_owned();
            shared.requests.lock().push((id, body.parse::<Value>().unwrap()["alerts"][0].take()));
            std::future::ready(StatusCode::from_u16(shared.status.load(Ordering::SeqCst)).unwrap())
        });
        let listener =
            member.runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let url = format!("http://{}/\n", listener.local_addr().unwrap());
        member.runtime.spawn(axum::serve(listener, router).into_future());
        create(member, "secrets", name, &json!({ "value": url })).expect(201);
        let spec = json!({ "target": { "type": "webhook", "url_secret": name } });
        create(member, "receivers", name, &spec).expect(201);
        hook
    }
}

#[test]
fn failing_webhook_gets_its_alerts_later_and_delays_no_other() {
    let member = TestMember::start();
    let [good, flaky, _] = [("good", 200), ("flaky", 503), ("refusing", 400)]
        .map(|(name, status)| Webhook::start(&member, name, status));
    let (host, now) = (Peer::Host(member.host("h1")), member.clock.timestamp().0);
    let metric = "novacron_host_power_watts";
    let sample = |age_ms: u64, value: i64| {
        let key =
            SeriesKey { metric: Metric::new(metric, &[], MetricKind::Gauge, 0).unwrap(), vm: None };
        let [after, at] = [age_ms + 1, age_ms].map(|ms| Timestamp(now - ms));
        let batch = Batch::new([key].into(), after, vec![at], vec![value]).unwrap();
        member.telemetry.store.append(host, Tier::Raw, &batch).unwrap();
    };
    let query = json!({ "metric": metric, "window_ms": 3_600_000 });
    let condition = json!({ "type": "threshold", "query": query, "above": 80 });
    create(&member, "alert-rules", "hot", &json!({ "condition": condition, "summary": "Hot" }))
        .expect(201);
    start_alerts(&member, Duration::from_millis(100));

    for (age_ms, value, is_resolved) in [(2_000, 90, false), (1_000, 70, true)] {
        sample(age_ms, value);
        eventually(|| {
            (good.requests.lock().last()?.1["ended_at"].is_string() == is_resolved).then_some(())
        });
    }
    let receiver = |name: &str| member.get(&format!("/receivers/{name}")).expect(200).json;
    eventually(|| receiver("flaky")["error"].is_string().then_some(()));
    assert_eq!(receiver("flaky")["pending"], 2);
    flaky.status.store(200, Ordering::SeqCst);
    eventually(|| (receiver("flaky")["pending"] == 0).then_some(()));
    eventually(|| (receiver("refusing")["dropped"] == 2).then_some(()));
    let mut requests = flaky.requests.lock().clone();
    assert!(requests.len() > 2);
    requests.dedup();
    let [(first, fired), (second, resolved)] = &requests[..] else { panic!("{requests:?}") };
    assert_ne!(first, second);
    assert_eq!(fired["summary"], "Hot (90 is above 80)");
    assert_eq!(fired["labels"], json!({ "host": "h1" }));
    assert!(fired["ended_at"].is_null() && resolved["ended_at"].is_string());

    for (name, fails) in [("good", false), ("refusing", true)] {
        let result = member.call("POST", &format!("/receivers/{name}/test"), None).expect(200);
        assert_eq!(result.json["error"].is_string(), fails);
    }
}

#[test]
fn built_in_rules_are_valid_and_can_be_replaced_and_restored() {
    let member = TestMember::start();
    for rule in member.state().alert_rules() {
        for (query, range) in queries(&rule.spec.condition, member.clock.timestamp()) {
            let name = &query.metric;
            assert!(
                name.starts_with("novacron_member_") || catalog::help(name).is_some(),
                "{name}"
            );
            assert!(QueryPlan::new(query, range).is_ok(), "{rule}");
        }
    }
    let path = "/alert-rules/host-cpu";
    let original = member.get(path).expect(200).json;
    member.call("DELETE", path, None).expect(409);
    let mut manifest = json!({ "name": "host-cpu", "spec": original["spec"] });
    manifest["spec"]["disabled"] = json!(true);
    let replaced = member.call("PUT", path, Some(manifest)).expect(200).json;
    assert!(replaced["spec"]["disabled"] == true && replaced["built_in"] == false);
    assert_eq!(member.get("/alert-rules?name_prefix=host-cpu").json["items"], json!([replaced]));
    member.call("DELETE", path, None).expect(204);
    assert_eq!(member.get(path).json, original);
}

#[test]
fn invalid_specs_name_their_field() {
    let member = TestMember::start();
    let rule = |metric: &str| {
        let condition = json!({ "type": "threshold", "query": { "metric": metric } });
        json!({ "summary": "Bad", "condition": condition })
    };
    let mut unknown = rule("novacron_host_load1");
    unknown["condition"]["query"]["window"] = json!(1);
    let mut inverted = rule("novacron_host_load1");
    inverted["condition"]["above"] = json!(1);
    inverted["condition"]["below"] = json!(5);
    let silence = |day: u8| {
        json!({
            "matchers": [{ "label": "host", "values": ["h1"] }], "repeat_days": 1,
            "starts_at": "2027-01-02T00:00:00Z", "ends_at": format!("2027-01-0{day}T00:00:00Z"),
        })
    };
    let receiver =
        |url: &str| json!({ "target": { "type": "webhook", "url": url }, "secret": "no" });
    for (plural, spec, pointer) in [
        ("alert-rules", rule("novacron_host_load1"), "/spec/condition"),
        ("alert-rules", rule("novacron_host_laod1"), "/spec/condition/query/metric"),
        ("alert-rules", unknown, "/spec/condition/query/window"),
        ("alert-rules", inverted, "/spec/condition/below"),
        ("alert-rules", rule("a b"), "/spec/condition/query/metric"),
        ("alert-rules", rule(&"a".repeat(9_000)), "/spec"),
        ("silences", silence(1), "/spec/ends_at"),
        ("silences", silence(3), "/spec/repeat_days"),
        ("receivers", receiver("ftp://example.org"), "/spec/target"),
        ("receivers", receiver("https://example.org"), "/spec/secret"),
    ] {
        let problem = create(&member, plural, "bad", &spec).expect(422).problem();
        assert_eq!(problem.errors[0].pointer, pointer);
    }
}

#[test]
fn secret_of_a_receiver_cannot_be_read_changed_or_deleted_indirectly() {
    let member = TestMember::start();
    Webhook::start(&member, "chat", 200);
    member.call("DELETE", "/secrets/chat", None).expect(409);
    let token = member.user("ann", "operator");
    let send = |method: &str, path: &str, name: &str, spec: Value| {
        member
            .request(method, path)
            .bearer(&token)
            .send(Some(json!({ "name": name, "spec": spec })))
    };
    send("PUT", "/secrets/chat", "chat", json!({ "value": "https://example.org" })).expect(403);

    let role = json!({ "rules": [{ "verbs": ["write"], "kinds": ["receivers"] }] });
    create(&member, "roles", "pager", &role).expect(201);
    let subject = json!({ "kind": "user", "name": "ann" });
    let binding = json!({ "subject": subject, "role": "pager", "cluster_wide": true });
    create(&member, "bindings", "pager", &binding).expect(201);
    let target = json!({ "type": "alertmanager", "url": "https://example.org" });
    send("POST", "/receivers", "own", json!({ "target": target, "secret": "chat" })).expect(403);
    send("POST", "/receivers", "own", json!({ "target": target })).expect(201);
}

#[test]
fn project_users_see_only_the_alerts_of_their_vms() {
    let member = TestMember::start();
    let vm = member.create_vm("web", member.image("tiny"));
    let fired = [json!({ "vm_id": vm }), json!({ "host": "h1" })].map(|labels| {
        let alert = json!({
            "rule": "test", "severity": "info", "labels": labels, "summary": "Bad",
            "started_at": "2027-01-01T00:00:00Z",
        });
        serde_json::from_value(alert).unwrap()
    });
    let (rule, fired) = ("test".parse().unwrap(), Vec::from(fired));
    member.propose(Command::Alert(AlertCommand::Transition { rule, fired, resolved: Vec::new() }));
    member.project("shop", json!({}));
    let role = json!({ "rules": [{ "verbs": ["read"], "kinds": ["events"] }] });
    create(&member, "roles", "events", &role).expect(201);
    for (token, count) in [
        (member.user("ann", "viewer"), 2),
        (member.project_user("bob", "default", "viewer"), 1),
        (member.project_user("cy", "shop", "admin"), 0),
        (member.cluster_user("di", "events"), 0),
    ] {
        let alerts = member.request("GET", "/alerts").bearer(&token).send(None).expect(200);
        assert_eq!(alerts.json["items"].as_array().unwrap().len(), count);
        let events = member.request("GET", "/events?all_projects=true").bearer(&token).send(None);
        assert_eq!(events.expect(200).json.to_string().matches("alert.fired").count(), count);
    }
}

#[test]
fn alert_that_ended_before_its_delivery_stays_active_in_alertmanager() {
    let member = TestMember::start();
    let posts = Arc::new(Mutex::new(Vec::<Value>::new()));
    let shared = Arc::clone(&posts);
    let router = axum::Router::new().fallback(move |body: String| {
        shared.lock().extend(serde_json::from_str::<Vec<Value>>(&body).unwrap());
        std::future::ready(StatusCode::OK)
    });
    let listener = member.runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    member.runtime.spawn(axum::serve(listener, router).into_future());
    let spec = json!({ "target": { "type": "alertmanager", "url": url } });
    create(&member, "receivers", "manager", &spec).expect(201);
    let [missed, seen] = ["missed", "seen"].map(|host| -> Alert {
        let alert = json!({
            "rule": "test", "severity": "info", "labels": { "host": host }, "summary": "Bad",
            "started_at": UtcTime(member.clock.timestamp()),
        });
        serde_json::from_value(alert).unwrap()
    });
    let transition = |fired, resolved| {
        let rule = "test".parse().unwrap();
        member.propose(Command::Alert(AlertCommand::Transition { rule, fired, resolved }));
    };
    let is_active = |host: &str| {
        eventually(|| (member.get("/receivers/manager").json["pending"] == 0).then_some(()));
        let post = posts.lock().iter().rfind(|it| it["labels"]["host"] == host).cloned().unwrap();
        post["endsAt"].as_str().unwrap().parse::<UtcTime>().unwrap().0 > member.clock.timestamp()
    };
    transition(vec![missed.clone(), seen.clone()], vec![]);
    transition(vec![], vec![missed.labels]);
    start_alerts(&member, Duration::from_secs(3_600));
    assert!(is_active("missed") && is_active("seen"));
    transition(vec![], vec![seen.labels]);
    assert!(!is_active("seen"));
}

#[test]
fn writing_a_rule_needs_access_to_all_metrics() {
    let member = TestMember::start();
    let role = json!({ "rules": [{ "verbs": ["read", "write"], "kinds": ["alerts"] }] });
    create(&member, "roles", "pager", &role).expect(201);
    let mut spec = member.get("/alert-rules/vm-steal").expect(200).json["spec"].clone();
    spec["condition"]["above"] = json!(0);
    let (pager, operator) = (member.cluster_user("ann", "pager"), member.user("bob", "operator"));
    for (method, path, name, status) in [
        ("POST", "/alert-rules", "own", 201),
        ("PUT", "/alert-rules/own", "own", 200),
        ("PUT", "/alert-rules/vm-steal", "vm-steal", 200),
    ] {
        for (token, status) in [(&pager, 403), (&operator, status)] {
            let body = json!({ "name": name, "spec": spec });
            member.request(method, path).bearer(token).send(Some(body)).expect(status);
        }
    }
}

mod long {
    use novacron_controlplane::telemetry::export::Exporter;

    use super::*;
    use crate::api::federation::migration::handed_over;
    use crate::api::federation::{peer, peered};

    fn copy_rule_without_delay(member: &TestMember, rule: &str, name: &str) {
        let mut spec = member.get(&format!("/alert-rules/{rule}")).json["spec"].clone();
        spec["for_ms"] = json!(0);
        create(member, "alert-rules", name, &spec).expect(201);
    }

    fn start_sampling_and_alerts(member: &TestMember) {
        start_alerts(member, Duration::from_millis(500));
        let (telemetry, links) = (member.telemetry.clone(), member.federation.links.clone());
        let _runtime = member.runtime.enter();
        let exporter = Exporter::start(telemetry.clone(), &[], &[], &member.data).unwrap();
        exporter.sample_member(telemetry, Arc::default(), move |peer| links.status(peer).reachable);
    }

    #[test]
    fn unreachable_peer_and_its_recovery_plan_are_reported() {
        let ((east, west), north) = (peered(), TestMember::named("north"));
        peer(&east, &north, &[], "viewer");
        west.call("DELETE", "/peers/east", None).expect(204);
        let mut vm = east.vm_body("db", east.image("os"));
        vm["spec"]["disks"] = json!([{ "name": "data", "size": 1 << 20 }]);
        vm["spec"]["replicate"] = json!("1m");
        east.post("/vms", vm).expect(202);
        let plan = json!({ "peer": "west", "vms": [{ "name": "db" }] });
        create(&east, "recovery-plans", "shop", &plan).expect(201);
        copy_rule_without_delay(&east, "peer-unreachable", "peer");
        copy_rule_without_delay(&east, "recovery-plan-unhealthy", "plan");
        start_sampling_and_alerts(&east);
        let labels = eventually(|| {
            let labels = Vec::from_iter(east.state().alerts().map(|it| json!(it.alert.labels)));
            (labels.len() >= 2).then_some(labels)
        });
        assert_eq!(labels, [json!({ "peer_cluster": "west" }), json!({ "plan": "default/shop" })]);
    }

    #[test]
    fn migration_in_doubt_is_reported_with_its_vm() {
        let (east, west) = handed_over();
        west.post("/vms/web/migration/resolve", json!({ "owner": "peer" })).expect(204);
        copy_rule_without_delay(&east, "migration-in-doubt", "at-once");
        start_sampling_and_alerts(&east);
        let labels = eventually(|| east.state().alerts().next().map(|it| json!(it.alert.labels)));
        assert_eq!(labels, json!({ "migration": "default/web" }));
    }

    #[test]
    fn failing_receiver_is_reported_to_another() {
        let member = TestMember::start();
        let good = Webhook::start(&member, "good", 200);
        Webhook::start(&member, "dead", 503);
        copy_rule_without_delay(&member, "receiver-failing", "at-once");
        let alert = json!({
            "rule": "test", "severity": "info", "labels": {}, "summary": "Bad",
            "started_at": "2027-01-01T00:00:00Z",
        });
        let (rule, fired) = ("test".parse().unwrap(), vec![serde_json::from_value(alert).unwrap()]);
        member.propose(Command::Alert(AlertCommand::Transition { rule, fired, resolved: vec![] }));
        start_sampling_and_alerts(&member);
        let (_, alert) = eventually(|| {
            good.requests.lock().iter().find(|it| it.1["rule"] == "at-once").cloned()
        });
        assert_eq!(alert["labels"], json!({ "receiver": "dead" }));
    }
}
