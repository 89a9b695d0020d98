//! Tests of the forecast routes, from stored samples to responses.

use novacron_controlplane::tasks::LeaderTasks;
use novacron_controlplane::tasks::forecast::ForecastService;
use novacron_controlplane::telemetry::query::QueryService;
use novacron_controlplane_core::forecast::STEP_DEFAULT;
use novacron_protocol::vm::VmState;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::MetricKind::{Counter, Gauge};
use novacron_protocol::wire::telemetry::{Batch, Metric, SeriesKey, Tier};
use novacron_protocol::{MemberId, Timestamp, VmId};
use serde_json::json;

use crate::api::fixture::{TestMember, eventually};

/// A series, and its value in each row.
type TestSeries = (SeriesKey, fn(i64) -> i64);

fn key(name: &str, labels: &[(&str, &str)], vm: Option<VmId>) -> SeriesKey {
    let kind = if name.ends_with("_total") { Counter } else { Gauge };
    SeriesKey { metric: Metric::new(&format!("novacron_{name}"), labels, kind, 0).unwrap(), vm }
}

/// Stores `rows` rows that are `step_ms` apart and end now.
fn store(member: &TestMember, source: Peer, rows: u64, step_ms: u64, mut all: Vec<TestSeries>) {
    all.sort_by(|a, b| a.0.cmp(&b.0));
    let start = member.clock.timestamp().0 - rows * step_ms;
    let times = (1..=rows).map(|row| Timestamp(start + row * step_ms)).collect();
    let values = (1..=rows).flat_map(|row| all.iter().map(move |it| it.1(row as i64))).collect();
    let layout = all.iter().map(|it| it.0.clone()).collect();
    let batch = Batch::new(layout, Timestamp(start), times, values).unwrap();
    member.telemetry.store.append(source, Tier::Raw, &batch).unwrap();
}

#[test]
fn leader_learns_stored_history_and_shows_it_only_to_the_project() {
    let member = TestMember::start();
    let (host, image) = (member.host("h1"), member.image("base"));
    let [busy, wrong, _] = ["busy", "wrong", "silent"].map(|name| {
        let vm = member.create_vm(name, image);
        member.run_vm(vm, host, VmState::Running);
        Some(vm)
    });
    let series: Vec<TestSeries> = vec![
        // This counter is reset every 100 rows.
        (key("vm_cpu_seconds_total", &[], busy), |row| row % 100 * 180),
        (key("vm_cpu_steal_seconds_total", &[], busy), |row| row * 105),
        (key("vm_memory_used_bytes", &[], busy), |_| 128 << 20),
        (key("vm_cpu_seconds_total", &[], wrong), |row| row * 30_000),
        (key("host_cpus", &[], None), |_| 4),
        (key("host_cpu_seconds_total", &[("mode", "user")], None), |row| row * 300),
        (key("host_cpu_seconds_total", &[("mode", "idle")], None), |row| row * 900),
    ];
    store(&member, Peer::Host(host), 350, STEP_DEFAULT.0, series);
    let telemetry = member.telemetry.clone();
    let queries = QueryService::new(telemetry.clone());
    member.runtime.spawn(LeaderTasks::default().run(ForecastService {
        telemetry,
        queries,
        step: STEP_DEFAULT,
    }));

    let get = |path: &str| member.get(path).expect(200).json;
    let busy = eventually(|| Some(get("/vms/busy/forecast")).filter(|it| !it["advice"].is_null()));
    assert_eq!(busy["forecast"]["mean"], json!({ "cpu_cores": 0.95, "memory_bytes": 128 << 20 }));
    assert_eq!(busy["forecast"]["confidence_percent"], 100);
    assert_eq!(busy["advice"]["recommended_cpus"], 2);
    for name in ["wrong", "silent"] {
        let forecast = &get(&format!("/vms/{name}/forecast"))["forecast"];
        assert_eq!(forecast["summary"], "no usable recent metrics; using the reservation");
    }
    assert_eq!(get("/hosts/h1/forecast")["forecast"]["hourly_cpu_cores"][7], 2.95);
    let load = &get("/forecast/capacity")["resources"][3];
    assert!(load["used"] == 1.0 && load["capacity"] == 4.0, "{load}");
    assert_eq!(get("/forecast/advice")["items"], json!([busy["advice"]]));

    member.project("shop", json!({}));
    let token = member.project_user("ann", "shop", "viewer");
    let get = |path: &str| member.request("GET", path).bearer(&token).send(None);
    let advice = get("/forecast/advice?all_projects=true").expect(200).json;
    assert_eq!(advice, json!({ "items": [], "total": 0, "without_history": 0 }));
    let id = busy["vm"]["id"].as_str().unwrap();
    get(&format!("/vms/{id}/forecast?project=shop")).expect(404);
    get("/hosts/h1/forecast").expect(403);
    get("/forecast/capacity").expect(403);
}

#[test]
fn days_until_full_follow_the_recorded_growth() {
    let member = TestMember::start();
    member.host("h1");
    let memory = key("member_cluster_used", &[("resource", "memory")], None);
    store(&member, Peer::Member(MemberId(1)), 6, 86_400_000, vec![(memory, |day| day << 29)]);
    let resources = &member.get("/forecast/capacity").expect(200).json["resources"];
    assert!(resources[0]["growth_per_day"].is_null(), "{resources}");
    assert_eq!(resources[1]["days_until_full"], 32, "{resources}");
}
