//! Tests of `/metrics/query`, `/metrics/names` and `/metrics/compact`.

use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{
    BatchBuilder, Metric, MetricKind, SeriesKey, Tier, TimeSpan,
};
use novacron_protocol::{Timestamp, VmId};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::api::fixture::{TestMember, eventually};

const QUERY: &str = "/metrics/query?metric=novacron_vm_cpus&since_ms=3600000";

/// Stores 1 for `default/web`, 10 for `shop/db`, 100 for a deleted VM and 1000 for the host. All
/// four series claim to be in the project `shop`. Also returns the id of `db`.
fn member_with_history() -> (TestMember, VmId) {
    let member = TestMember::start();
    let host = member.host("h1");
    let web = member.create_vm("web", member.image("base"));
    member.project("shop", json!({}));
    let mut body = member.vm_body("db", member.image_in("shop", "base"));
    body["spec"]["labels"] = json!({ "tier": "gold" });
    member.post("/vms?project=shop", body).expect(202);
    let db = member.state().vms().find(|vm| vm.meta.id != web).unwrap().meta.id;
    let deleted = VmId::from_uuid(Uuid::new_v4());

    let claims = [("project", "shop"), ("site", "elsewhere")];
    let metric = Metric::new("novacron_vm_cpus", &claims, MetricKind::Gauge, 0).unwrap();
    let mut row = BatchBuilder::default();
    for (vm, value) in [(Some(web), 1), (Some(db), 10), (Some(deleted), 100), (None, 1_000)] {
        row.push(SeriesKey { metric: metric.clone(), vm }, value);
    }
    let now = member.clock.timestamp().0;
    let span = TimeSpan { after: Timestamp(now - 20_000), through: Timestamp(now - 10_000) };
    member.telemetry.store.append(Peer::Host(host), Tier::Raw, &row.finish(span).unwrap()).unwrap();
    eventually(|| member.telemetry.readers().pop());
    (member, db)
}

#[test]
fn series_get_their_labels_from_the_state_and_survive_compaction() {
    let (member, db) = member_with_history();
    let labels = json!({
        "host": "h1", "vm": "db", "vm_id": db, "project": "shop", "label_tier": "gold",
    });
    for matchers in ["project=shop", "host=h1,label_tier=gold", &format!("vm_id={db}")] {
        let result =
            member.get(&format!("{QUERY}&all_projects=true&match={matchers}")).expect(200).json;
        assert_eq!(result["series"], json!([{ "labels": labels, "values": [10.0] }]), "{matchers}");
        assert_eq!(result["partial"], false);
        member.call("POST", "/metrics/compact", None).expect(204);
    }
    let names = member.get("/metrics/names").expect(200).json;
    let cpus = names["items"]
        .as_array()
        .unwrap()
        .iter()
        .find(|it| it["name"] == "novacron_vm_cpus")
        .unwrap();
    assert!(cpus["kind"] == "gauge" && cpus["help"].is_string(), "{cpus}");
}

#[test]
fn aggregates_include_only_series_that_the_caller_may_read() {
    let (member, _) = member_with_history();
    let ann = member.project_user("ann", "shop", "viewer");
    let get = |token: &str, path: &str| member.request("GET", path).bearer(token).send(None);
    let sum = |token: &str, more: &str| -> Value {
        let result = get(token, &format!("{QUERY}&aggregate=sum&{more}")).expect(200).json;
        result["series"][0]["values"][0].clone()
    };
    assert_eq!(sum(&member.admin, "all_projects=true"), 1_111.0);
    assert_eq!(sum(&member.admin, "project=default"), 1_001.0);
    assert_eq!(sum(&ann, "project=shop"), 10.0);
    assert_eq!(sum(&ann, "all_projects=true"), 10.0);
    assert_eq!(sum(&ann, "all_projects=true&match=vm=web"), Value::Null);
    get(&ann, QUERY).expect(404);
    get(&ann, "/metrics/query?metric=novacron_host_cpus&project=shop").expect(403);
}

#[test]
fn bad_queries_name_the_parameter_or_limit() {
    let member = TestMember::start();
    for bad in [
        "match=vm",
        "function=median",
        "window_ms=0",
        "step_ms=0",
        "percentile=NaN",
        "percentile=101",
        "top=0",
        "group_by=a,,b",
        "start=9000-01-01T00:00:00Z",
        "since_ms=1&start=2020-01-01T00:00:00Z",
    ] {
        let problem = member.get(&format!("/metrics/query?metric=m&{bad}")).expect(400).problem();
        assert_eq!(problem.errors[0].pointer, format!("?{}", bad.split('=').next().unwrap()));
    }
    let problem = member.get(&format!("{QUERY}&step_ms=1")).expect(409).problem();
    assert_eq!(problem.detail, "the query exceeds the limit of 11000 points per series");
}

#[test]
fn batch_answers_in_order_and_checks_each_query() {
    let (member, _) = member_with_history();
    let token = member.project_user("tenant", "shop", "viewer");
    let batch = |second: &str| {
        let first = "metric%3Dnovacron_vm_cpus%26since_ms%3D3600000%26aggregate%3Dsum";
        let path = format!("/metrics/batch?all_projects=true&query={first}&query={second}");
        member.request("GET", &path).bearer(&token).send(None)
    };
    let found = batch("metric%3Dother").expect(200).json;
    assert_eq!(found["results"][0]["series"][0]["values"], json!([10.0]));
    assert_eq!(found["results"][1]["series"], json!([]));
    batch("metric%3Dnovacron_host_cpus").expect(403);
    batch("metric%3Dother%26project%3Ddefault").expect(400);
    let problem = batch("metric%3Dother%26top%3Dx").expect(400).problem();
    assert!(problem.detail.starts_with("query parameter top: "), "{}", problem.detail);
}

#[test]
fn overview_ranks_and_sums_the_cpu_use_of_its_project() {
    let member = TestMember::start();
    let (host, image) = (Peer::Host(member.host("h1")), member.image("base"));
    let (calm, busy) = (member.create_vm("calm", image), member.create_vm("busy", image));
    let other = VmId::from_uuid(Uuid::new_v4());
    let metric = Metric::new("novacron_vm_cpu_seconds_total", &[], MetricKind::Counter, 0).unwrap();
    let now = member.clock.timestamp().0;
    for (seconds, at) in [(1, now - 2000), (2, now - 1000)] {
        let mut row = BatchBuilder::default();
        for (vm, cores) in [(calm, 1), (busy, 2), (other, 8)] {
            row.push(SeriesKey { metric: metric.clone(), vm: Some(vm) }, cores * seconds);
        }
        let span = TimeSpan { after: Timestamp(at - 1000), through: Timestamp(at) };
        member.telemetry.store.append(host, Tier::Raw, &row.finish(span).unwrap()).unwrap();
    }
    let overview =
        eventually(|| Some(member.get("/overview").json).filter(|it| it["warnings"] == json!([])));
    assert_eq!(overview["busiest"][0]["vm"]["name"], "busy");
    assert_eq!(overview["usage"]["cpu_cores"].as_array().unwrap().last(), Some(&json!(3.0)));
}
