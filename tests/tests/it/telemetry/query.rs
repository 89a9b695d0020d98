//! Compares query results with those of Prometheus's engine on the same samples.

mod integrations {
    use std::sync::atomic::AtomicBool;

    use novacron_protocol::UtcTime;
    use novacron_protocol::metrics::query::{
        Aggregation, QueryRange, SeriesLabels, SeriesQuery, WindowFunction,
    };
    use novacron_protocol::wire::hello::Peer;
    use novacron_protocol::wire::telemetry::{Batch, MISSING, Metric, MetricKind, SeriesKey, Tier};
    use novacron_protocol::{MemberId, Timestamp};
    use novacron_tests::lab::monitoring::promtool;
    use novacron_tsdb::query::QueryPlan;
    use novacron_tsdb::{Store, StoreOptions};
    use serde_json::{Value, json};

    /// The time in our store that corresponds to promtool's time zero.
    const ORIGIN_MS: u64 = 1_700_000_000_000;
    /// promtool compares exactly, so both sides round after scaling. The odd digits avoid ties.
    const SCALE: f64 = 1_000.123_456_7;

    fn at(seconds: u64) -> Timestamp {
        Timestamp(ORIGIN_MS + seconds * 1_000)
    }

    /// Stores 20 minutes of a counter with resets and gaps, and returns it as promtool's input.
    fn store_series(store: &Store, number: u64) -> Value {
        let (id, group) = (number.to_string(), (number % 2).to_string());
        let labels = [("id", id.as_str()), ("rack", group.as_str())];
        let metric = Metric::new("m_total", &labels, MetricKind::Counter, 2).unwrap();
        let values: Vec<i64> = (0..=120_u64)
            .map(|row| match row % 30 {
                17 => MISSING,
                _ => (50_000 + (row % 47) * 100 * number + row * row % 89) as i64,
            })
            .collect();
        let text: Vec<String> = values
            .iter()
            .map(|&it| if it == MISSING { "_".to_owned() } else { metric.to_f64(it).to_string() })
            .collect();
        let times = (0..=120).map(|row| at(row * 10)).collect();
        let layout = vec![SeriesKey { metric, vm: None }].into();
        let batch = Batch::new(layout, Timestamp(ORIGIN_MS - 1), times, values).unwrap();
        store.append(Peer::Member(MemberId(number)), Tier::Raw, &batch).unwrap();
        let series = format!("m_total{{id={id:?},rack={group:?}}}");
        json!({ "series": series, "values": text.join(" ") })
    }

    /// Returns a promtool test that expects our result for the five minutes before `end_s`.
    fn expectation(store: &Store, query: &SeriesQuery, promql: &str, end_s: u64) -> Value {
        let range =
            QueryRange { start: UtcTime(at(end_s - 300)), end: UtcTime(at(end_s)), step_ms: None };
        let plan = QueryPlan::new(query.clone(), range).unwrap();
        let labels = |_: Peer, key: &SeriesKey| {
            Some(key.metric.labels.iter().cloned().collect::<SeriesLabels>())
        };
        let part = plan.evaluate(store, &store.sources(), &labels, &AtomicBool::new(false));
        let result = plan.merge(vec![part.unwrap()]).unwrap();
        assert!(!result.series.is_empty(), "{promql}");
        let samples: Vec<Value> = result
            .series
            .iter()
            .map(|series| {
                let pairs: Vec<_> =
                    series.labels.iter().map(|(k, v)| format!("{k}={v:?}")).collect();
                let value = (series.values[0].unwrap() * SCALE).round() as i64;
                json!({ "labels": format!("{{{}}}", pairs.join(",")), "value": value })
            })
            .collect();
        let expr = format!("round(({promql}) * {SCALE})");
        json!({ "expr": expr, "eval_time": format!("{end_s}s"), "exp_samples": samples })
    }

    #[test]
    fn query_results_equal_those_of_prometheus() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("store"), StoreOptions::default()).unwrap();
        let input: Vec<Value> = (1..=6).map(|number| store_series(&store, number)).collect();
        store.compact().unwrap();

        let mut cases = Vec::new();
        for (function, call) in [
            (WindowFunction::Last, "last_over_time("),
            (WindowFunction::Mean, "avg_over_time("),
            (WindowFunction::Min, "min_over_time("),
            (WindowFunction::Max, "max_over_time("),
            (WindowFunction::Sum, "sum_over_time("),
            (WindowFunction::Count, "count_over_time("),
            (WindowFunction::Rate, "rate("),
            (WindowFunction::Slope, "deriv("),
            (WindowFunction::Percentile, "quantile_over_time(0.95, "),
        ] {
            cases.push((SeriesQuery::new("m_total", function), format!("{call}m_total[5m])")));
        }
        let rate = SeriesQuery::new("m_total", WindowFunction::Rate);
        for (aggregation, call) in [
            (Aggregation::Sum, "sum("),
            (Aggregation::Mean, "avg("),
            (Aggregation::Min, "min("),
            (Aggregation::Max, "max("),
            (Aggregation::Count, "count("),
            (Aggregation::Percentile, "quantile(0.95, "),
        ] {
            let (aggregate, group_by) = (Some(aggregation), vec!["rack".to_owned()]);
            let query = SeriesQuery { aggregate, group_by, ..rate.clone() };
            cases.push((query, format!("{call}rate(m_total[5m])) by (rack)")));
        }
        let top =
            SeriesQuery { top: Some(2), matchers: vec!["id!=6".parse().unwrap()], ..rate.clone() };
        cases.push((top, "topk(2, rate(m_total{id!='6'}[5m]))".to_owned()));

        let mut tests = Vec::new();
        for (query, promql) in &cases {
            tests.extend([300, 604, 900, 1_200].map(|end| expectation(&store, query, promql, end)));
        }
        // The series end within this window. Prometheus extrapolates their 90 s of samples by 10 s
        // and 5 s, then divides by the whole window.
        tests.push(expectation(&store, &rate, "rate(m_total[5m]) * 300 / 105", 1_400));

        let file = dir.path().join("test.yml");
        let group = json!({ "interval": "10s", "input_series": input, "promql_expr_test": tests });
        let document = json!({ "evaluation_interval": "1s", "tests": [group] });
        std::fs::write(&file, format!("{document:#}")).unwrap();
        let output = promtool().unwrap().args(["test", "rules"]).arg(file).output().unwrap();
        let text = [output.stdout, output.stderr].concat();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&text));
    }
}
