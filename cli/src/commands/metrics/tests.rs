//! Tests of the requests and output of `top`, `metrics query` and the charts.

use novacron_protocol::metrics::{ResultSeries, SeriesLabels};
use serde_json::{Value, json};

use super::chart::draw;
use super::usage::{UsageMetric, UsageSubject};
use crate::client::fake::{FakeAuthority, FakeResponse};
use crate::commands::fixture;

/// Runs a command against a member that answers each request target with `series`. Returns the
/// table rows, with single spaces, and the targets.
fn run(line: &str, series: fn(&str) -> Value) -> (Vec<String>, Vec<String>) {
    let authority = FakeAuthority::new();
    let member = authority.member(move |_, request| {
        let series = series(&request.target);
        let times: Vec<_> = (0..series[0]["values"].as_array().map_or(1, Vec::len)).collect();
        let result = json!({
            "times_ms": times, "series": series,
            "partial": false, "approximate": false, "warnings": [],
        });
        FakeResponse::json(200, &result)
    });
    let (text, outcome) = fixture::run(&authority, &[&member], line);
    outcome.unwrap();
    let rows = text.lines().skip(1).map(|row| row.split_whitespace().collect::<Vec<_>>().join(" "));
    (rows.collect(), member.requests().into_iter().map(|request| request.target).collect())
}

#[test]
fn top_joins_columns_by_vm_and_shows_missing_values_as_dashes() {
    let (rows, targets) = run("top -A --once --by memory --limit 2", |target| {
        let vm = |id: &str, value: f64| json!({ "labels": { "vm_id": id, "vm": "web", "project": id }, "values": [value] });
        match target {
            _ if target.contains("memory_used") => json!([vm("b", 2048.0), vm("a", 1024.0)]),
            _ if target.contains("cpu_seconds") => json!([vm("a", 1.5)]),
            _ => json!([]),
        }
    });
    assert_eq!(rows, ["b/web - 2 KiB - - - -", "a/web 1.50 1 KiB - - - -"]);
    assert_eq!(targets.len(), 6);
    assert!(targets[0].contains("top=2") && targets[0].contains("all_projects=true"));
    assert!(targets[1..].iter().all(|target| target.contains("match=vm_id%3Db%7Ca")));
}

#[test]
fn top_keeps_the_hosts_without_the_grouping_label() {
    let (rows, targets) =
        run("top hosts --once --group-by site", |_| json!([{ "labels": {}, "values": [1.0] }]));
    assert_eq!(rows, ["- 1.00 1 B 1 B/s 1 B/s 1 B/s 1 B/s"]);
    assert!(targets[0].contains("match=mode%21%3Didle%7Ciowait"));
    assert!(!targets[1].contains("match=site"));
}

#[test]
fn a_range_query_shows_extremes_and_gaps() {
    let (rows, targets) = run(
        "metrics query load --since 3m --step 1m",
        |_| json!([{ "labels": { "host": "h1" }, "values": [0.5, null, 3.5, null] }]),
    );
    assert_eq!(rows, ["host=h1 - 0.5 3.5 ▂ █"]);
    assert!(targets[0].contains("since_ms=180000&step_ms=60000"));
}

#[test]
fn a_chart_starts_at_zero_and_leaves_gaps_blank() {
    let panel = UsageMetric::Memory.panel(UsageSubject::Vms);
    let chart = |values| draw(&panel, &ResultSeries { labels: SeriesLabels::new(), values });
    let used = Some(f64::from(4 << 20));
    let text = chart(vec![used, used, None, None, None, used, used]).unwrap();
    let expected = [
        "Memory used (MiB): last 4 MiB, max 4 MiB",
        " 4.00 ┼──  ──",
        " 3.00 ┤",
        " 2.00 ┤",
        " 1.00 ┤",
        " 0.00 ┼",
    ];
    assert_eq!(text.lines().collect::<Vec<_>>(), expected);
    assert!(chart(vec![None, used]).unwrap().contains(" 4.00 ┤─\n"));
    assert_eq!(chart(vec![Some(0.0); 3]).unwrap().lines().count(), 2);
    assert_eq!(chart(vec![None; 3]), None);
}

#[test]
fn an_empty_range_is_refused_without_a_request() {
    let authority = FakeAuthority::new();
    let member = authority.member(|_, _| FakeResponse::json(200, &json!({})));
    let (_, outcome) = fixture::run(&authority, &[&member], "metrics query load --since 0s");
    assert!(format!("{outcome:?}").contains("--since"));
    assert!(member.requests().is_empty());
}
