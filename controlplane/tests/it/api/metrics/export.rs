//! Tests of scraping, and of export to receivers that fail.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::StatusCode;
use bytes::Bytes;
use novacron_controlplane::config::EndpointConfig;
use novacron_controlplane::telemetry::export::{ExportError, Exporter};
use novacron_protocol::vm::VmState;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{
    Batch, BatchBuilder, MISSING, Metric, MetricKind, SeriesKey, Tier, TimeSpan,
};
use novacron_protocol::{HostId, Timestamp, VmId};
use opentelemetry_proto::tonic::collector::metrics::v1::ExportMetricsServiceRequest;
use opentelemetry_proto::tonic::metrics::v1::{metric, number_data_point};
use parking_lot::Mutex;
use prost::Message as _;
use serde_json::json;

use crate::api::fixture::{TestMember, eventually};

const HOUR_MS: u64 = 3_600_000;

fn store(
    member: &TestMember,
    host: HostId,
    (after, through): (u64, u64),
    samples: &[(&str, Option<VmId>, i64)],
) {
    let mut row = BatchBuilder::default();
    for &(name, vm, value) in samples {
        let metric = Metric::new(name, &[], MetricKind::Counter, 0).unwrap();
        row.push(SeriesKey { metric, vm }, value);
    }
    let row = row.finish(TimeSpan { after: Timestamp(after), through: Timestamp(through) });
    member.telemetry.store.append(Peer::Host(host), Tier::Raw, &row.unwrap()).unwrap();
}

/// Stores a row in the `value`th hour after `start`, so it is newer than any receiver of the test.
fn store_value(member: &TestMember, host: HostId, start: u64, value: u64) {
    let span = (start + (value - 1) * HOUR_MS, start + value * HOUR_MS);
    store(member, host, span, &[("test_total", None, value.cast_signed())]);
}

fn text(member: &TestMember, path: &str) -> String {
    String::from_utf8(member.get(path).expect(200).body).unwrap()
}

fn endpoint(name: &str, address: std::net::SocketAddr) -> EndpointConfig {
    serde_json::from_value(json!({ "name": name, "url": format!("http://{address}/") })).unwrap()
}

/// Starts an OTLP receiver whose status is `respond(values)`. Also returns the values it accepted.
fn receiver(
    member: &TestMember,
    respond: impl Fn(&[u64]) -> u16 + Clone + Send + Sync + 'static,
) -> (EndpointConfig, Arc<Mutex<Vec<u64>>>) {
    let accepted = Arc::new(Mutex::new(Vec::<u64>::new()));
    let log = Arc::clone(&accepted);
    let handler = move |body: Bytes| {
        let request = ExportMetricsServiceRequest::decode(body).unwrap();
        let data = &request.resource_metrics[0].scope_metrics[0].metrics[0].data;
        let Some(metric::Data::Sum(sum)) = data else { panic!("{request:?}") };
        let values = sum.data_points.iter().map(|point| match point.value {
            Some(number_data_point::Value::AsDouble(value)) => value as u64,
            _ => panic!("{point:?}"),
        });
        let values: Vec<u64> = values.collect();
        let status = StatusCode::from_u16(respond(&values)).unwrap();
        if status.is_success() {
            log.lock().extend(values);
        }
        std::future::ready(status)
    };
    let listener = member.runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let endpoint = endpoint("main", listener.local_addr().unwrap());
    let router: axum::Router = axum::Router::new().fallback(handler);
    member.runtime.spawn(axum::serve(listener, router).into_future());
    (endpoint, accepted)
}

fn export(member: &TestMember, otlp: &[EndpointConfig]) -> Result<Exporter, ExportError> {
    let _runtime = member.runtime.enter();
    Exporter::start(member.telemetry.clone(), &[], otlp, &member.data)
}

#[test]
fn discovered_target_serves_the_latest_fresh_row_with_its_timestamp() {
    let member = TestMember::start();
    let (host, vm) = (member.host("h1"), member.create_vm("web", member.image("tiny")));
    let targets = member.get("/metrics/targets").expect(200).json;
    assert_eq!(targets[0]["labels"]["instance"], "one");
    assert_eq!(targets[1]["targets"], json!([member.address]));
    let path = targets[1]["labels"]["__metrics_path__"].as_str().unwrap();
    let path = path.strip_prefix("/api/v1").unwrap();

    let now = member.clock.timestamp().0;
    store(&member, host, (now - 2 * HOUR_MS, now - HOUR_MS), &[("a_total", None, 1)]);
    assert_eq!(text(&member, path), "");
    let samples = [("a_total", None, 2), ("b_total", Some(vm), 3), ("c_total", None, MISSING)];
    store(&member, host, (now - HOUR_MS, now), &samples);
    let text = text(&member, path);
    let expected = [
        format!(r#"a_total{{host="h1"}} 2.0 {now}"#),
        format!(r#"b_total{{host="h1",project="default",vm="web",vm_id="{vm}"}} 3.0 {now}"#),
    ];
    assert_eq!(text.lines().filter(|it| !it.starts_with('#')).collect::<Vec<_>>(), expected);

    let rules = json!([{ "verbs": ["read"], "kinds": ["metrics", "hosts"] }]);
    member.post("/roles", json!({ "name": "no-vms", "spec": { "rules": rules } })).expect(201);
    let token = member.cluster_user("ann", "no-vms");
    let limited = member.request("GET", path).bearer(&token).send(None).expect(200);
    let limited = String::from_utf8(limited.body).unwrap();
    assert!(limited.contains("a_total") && !limited.contains("b_total"), "{limited}");
}

#[test]
fn member_reports_latency_by_route_and_operations_by_result() {
    let member = TestMember::start();
    let vm = member.create_vm("web", member.image("tiny"));
    member.run_vm(vm, member.host("h1"), VmState::Running);
    member.get("/vms/web").expect(200);
    member.get("/vms/missing").expect(404);
    member.call("BREW", "/coffee", None).expect(404);
    let text = text(&member, "/metrics");
    for line in [
        r#"novacron_api_request_seconds_count{method="GET",route="/api/v1/vms/{vm}"} 2"#,
        r#"novacron_api_request_seconds_count{method="other",route="other"} 1"#,
        r#"novacron_operations_total{kind="create-vm",result="done"} 1"#,
        "\nprocess_resident_memory_bytes ",
    ] {
        assert!(text.contains(line), "no {line} in\n{text}");
    }
}

#[test]
fn refused_row_is_counted_and_costs_no_other_row() {
    let member = TestMember::start();
    let (h1, h2, start) = (member.host("h1"), member.host("h2"), member.clock.timestamp().0);
    for (host, value) in [(h1, 1), (h1, 2), (h1, 3), (h2, 1)] {
        store_value(&member, host, start, value);
    }
    let (endpoint, accepted) = receiver(&member, |it| if it.contains(&2) { 400 } else { 200 });
    let exporter = export(&member, &[endpoint]).unwrap();
    let stats = &exporter.receivers()[0];
    eventually(|| (stats.sent_samples.get() == 3).then_some(()));
    accepted.lock().sort_unstable();
    assert_eq!(*accepted.lock(), [1, 1, 3]);
    assert_eq!(stats.dropped_samples.get(), 1);
}

#[test]
fn backlog_is_sent_in_order_in_bounded_requests() {
    let member = TestMember::start();
    let (host, start) = (member.host("h1"), member.clock.timestamp().0);
    let metric = Metric::new("test_total", &[], MetricKind::Counter, 0).unwrap();
    let times = (0..2_050).map(|row| Timestamp(start + HOUR_MS + row)).collect();
    let layout = [SeriesKey { metric, vm: None }].into();
    let batch = Batch::new(layout, Timestamp(start), times, (0..2_050).collect()).unwrap();
    member.telemetry.store.append(Peer::Host(host), Tier::Raw, &batch).unwrap();
    let (endpoint, accepted) = receiver(&member, |it| if it.len() > 2_000 { 500 } else { 200 });
    let exporter = export(&member, &[endpoint]).unwrap();
    eventually(|| (exporter.receivers()[0].sent_samples.get() == 2_050).then_some(()));
    assert_eq!(*accepted.lock(), (0..2_050).collect::<Vec<u64>>());
}

#[test]
fn outage_opens_the_breaker_and_rows_then_arrive_once_in_order() {
    let member = TestMember::start();
    let (host, start) = (member.host("h1"), member.clock.timestamp().0);
    store_value(&member, host, start, 1);
    store_value(&member, host, start, 3);
    let is_up = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_up);
    let (flaky, accepted) =
        receiver(&member, move |_| if flag.load(Ordering::SeqCst) { 200 } else { 503 });
    // A second receiver never responds, which must not hold up the first.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let exporter =
        export(&member, &[endpoint("silent", silent.local_addr().unwrap()), flaky]).unwrap();
    let stats = &exporter.receivers()[1];

    eventually(|| (stats.breaker_open.get() == 1).then_some(()));
    is_up.store(true, Ordering::SeqCst);
    eventually(|| (stats.sent_samples.get() == 1).then_some(()));
    store_value(&member, host, start, 2);
    eventually(|| (stats.sent_samples.get() == 3).then_some(()));
    assert_eq!(*accepted.lock(), [1, 2, 3]);

    let twice = vec![endpoint("main", member.address); 2];
    assert!(matches!(export(&member, &twice), Err(ExportError::DuplicateName(_))));
}
