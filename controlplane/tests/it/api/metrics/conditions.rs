//! Every kind of alert condition and every built-in rule, evaluated on stored samples.

use std::fs;
use std::time::Duration;

use novacron_controlplane::telemetry::query::{QueryScope, QueryService};
use novacron_controlplane_core::command::HostCommand;
use novacron_controlplane_core::controllers::alert::{AlertEvaluator, queries};
use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::VmState;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{
    BatchBuilder, Metric, MetricKind, SeriesKey, Tier, TimeSpan, catalog,
};
use novacron_protocol::{ByteCount, HostId, Timestamp, VmId};
use serde_json::json;

use crate::api::fixture::{TestMember, eventually};

const HOUR: u64 = 60;
const DAY: u64 = 24 * HOUR;
const WEEK: u64 = 7 * DAY;

/// A metric's name without `novacron_`, its labels, and its value. NaN is a gap.
type Sample = (&'static str, &'static [(&'static str, &'static str)], f64);

/// A member with one host and VM. Times are in minutes after the next midnight.
struct RuleLab {
    member: TestMember,
    host: HostId,
    vm: VmId,
    midnight: u64,
}

impl RuleLab {
    fn start() -> Self {
        let member = TestMember::start();
        let (host, vm) = (member.host("h1"), member.create_vm("web", member.image("tiny")));
        member.run_vm(vm, host, VmState::Running);
        eventually(|| member.telemetry.readers().pop());
        let midnight = (member.clock.timestamp().0 / 60_000).next_multiple_of(DAY);
        Self { member, host, vm, midnight }
    }

    fn time(&self, minute: u64) -> Timestamp {
        Timestamp((self.midnight + minute) * 60_000)
    }

    /// Stores a row. A host's metrics must have the names and labels that agents use.
    fn store(&self, source: Peer, minute: u64, samples: &[Sample]) {
        let mut row = BatchBuilder::default();
        for &(name, labels, value) in samples {
            let vm = name.starts_with("vm_").then_some(self.vm);
            let name = format!("novacron_{name}");
            if source == Peer::Host(self.host) {
                let names: Vec<&str> = labels.iter().map(|label| label.0).collect();
                assert_eq!(names, catalog::find(&name).unwrap().labels, "{name}");
            }
            let kind =
                if name.ends_with("_total") { MetricKind::Counter } else { MetricKind::Gauge };
            let metric = Metric::new(&name, labels, kind, 2).unwrap();
            let value = metric.quantize(value);
            row.push(SeriesKey { metric, vm }, value);
        }
        let row = row.finish(TimeSpan { after: self.time(minute - 1), through: self.time(minute) });
        self.member.telemetry.store.append(source, Tier::Raw, &row.unwrap()).unwrap();
    }

    /// Stores the 20 minutes up to `end`, within the limits of all built-in rules or beyond them.
    fn store_period(&self, end: u64, is_healthy: bool) {
        let pick = |healthy: f64, failing: f64| if is_healthy { healthy } else { failing };
        for minute in 1..=20_u64 {
            let (at, n) = (end - 20 + minute, minute as f64);
            let host: &[Sample] = &[
                ("host_cpus", &[], if minute > 10 { pick(1.0, f64::NAN) } else { 1.0 }),
                ("host_cpu_seconds_total", &[("mode", "user")], n * pick(53.0, 55.0)),
                ("host_cpu_seconds_total", &[("mode", "idle")], n * pick(7.0, 5.0)),
                ("host_memory_used_bytes", &[], pick(94.0, 96.0)),
                ("host_memory_size_bytes", &[], 100.0),
                (
                    "host_pressure_seconds_total",
                    &[("resource", "io"), ("kind", "full")],
                    n * pick(5.0, 7.0),
                ),
                ("host_filesystem_avail_bytes", &[("mountpoint", "/")], pick(1500.0, 1400.0) - n),
                ("host_pool_avail_bytes", &[("pool", "fast")], pick(1500.0, 1400.0) - n),
                ("host_pool_size_bytes", &[("pool", "fast")], 29_000.0),
                ("agent_clock_offset_seconds", &[], pick(-4.0, -6.0)),
                ("link_loss_ratio", &[("member", "1")], pick(0.04, 0.06)),
                ("link_rtt_seconds", &[("member", "1")], pick(0.9, 1.1)),
                ("link_quota_used_ratio", &[], pick(0.79, 0.81)),
                ("link_interface_failed", &[("interface", "eth0")], pick(0.0, 1.0)),
                ("link_late_transfers", &[], pick(0.0, 1.0)),
                ("vm_cpus", &[], 2.0),
                ("vm_cpu_steal_seconds_total", &[], n * pick(11.0, 13.0)),
            ];
            self.store(Peer::Host(self.host), at, host);
            let member: &[Sample] = &[
                ("member_leader_changes_total", &[], n * pick(0.2, 0.3)),
                ("member_requests_total", &[("status", "2xx")], n * 100.0),
                ("member_requests_total", &[("status", "5xx")], n * pick(1.0, 2.0)),
                ("member_telemetry_errors_total", &[("reason", "clock")], pick(9.0, n)),
                ("member_telemetry_errors_total", &[("reason", "evicted-blocks")], n),
                ("member_peer_up", &[("peer", "m2")], pick(1.0, 0.0)),
                ("member_state_diverged", &[("peer", "m2")], pick(0.0, 1.0)),
                ("member_receiver_up", &[("receiver", "chat")], pick(1.0, 0.0)),
                ("member_peer_cluster_up", &[("peer_cluster", "west")], pick(1.0, 0.0)),
                ("member_recovery_plan_healthy", &[("plan", "default/shop")], pick(1.0, 0.0)),
                ("member_migration_in_doubt", &[("migration", "default/web")], pick(0.0, 1.0)),
                ("member_disk_avail_bytes", &[], pick(2.2e9, 2.1e9)),
                ("member_export_lag_seconds", &[("receiver", "main")], pick(899.0, 901.0)),
            ];
            self.store(Peer::Member(self.member.telemetry.own()), at, member);
        }
    }

    /// Evaluates all rules without their delays, and lists the rule of each firing alert.
    fn firing_at(&self, minute: u64) -> Vec<String> {
        let (member, at) = (&self.member, self.time(minute));
        let service = QueryService::new(member.telemetry.clone());
        let mut evaluator = AlertEvaluator::default();
        for mut rule in evaluator.start_round(&member.state()) {
            rule.spec.for_ms = 0;
            let mut results = Vec::new();
            for (query, range) in queries(&rule.spec.condition, at) {
                let result = member.runtime.block_on(service.run(&query, &range, &QueryScope::All));
                results.push(result.unwrap());
            }
            let command = evaluator.evaluate(Duration::ZERO, at, &member.state(), &rule, &results);
            if let Some(command) = command {
                member.propose(command);
            }
        }
        member.state().alerts().map(|firing| firing.alert.rule.to_string()).collect()
    }
}

#[test]
fn built_in_rules_fire_beyond_their_limits_and_resolve_within_them() {
    let lab = RuleLab::start();
    let rules = lab.member.state().alert_rules();
    let mut names: Vec<String> = rules.iter().map(|rule| rule.meta.name.to_string()).collect();
    names.retain(|name| {
        !["host-unreachable", "rule-failure", "not-as-desired"].contains(&name.as_str())
    });
    names.retain(|name| {
        !name.starts_with("backup-") && name != "schedule-failed" && name != "pool-unhealthy"
    });
    names.sort_unstable();
    lab.store_period(DAY, false);
    assert_eq!(lab.firing_at(DAY), names);
    lab.store_period(2 * DAY, true);
    assert_eq!(lab.firing_at(2 * DAY).join(" "), "");

    let hosts = vec![(lab.host, Connectivity::Disconnected)];
    lab.member.propose(HostCommand::SetConnectivity { hosts }.into());
    assert_eq!(lab.firing_at(2 * DAY + HOUR), ["host-unreachable"]);
}

#[test]
fn weekly_peak_is_no_deviation_after_earlier_weeks_are_rolled_up() {
    let lab = RuleLab::start();
    let query = json!({ "metric": "novacron_host_load1", "function": "mean" });
    let condition = json!({ "type": "deviation", "query": query, "factor": 3, "change_min": 5 });
    let spec = json!({ "condition": condition, "summary": "Unusual" });
    lab.member.post("/alert-rules", json!({ "name": "load", "spec": spec })).expect(201);
    // The load rises at 01:00 each week, and in the last week again at 02:00.
    let (source, today) = (Peer::Host(lab.host), 4 * WEEK);
    for week in 0..=4 {
        for minute in (10..=3 * HOUR).step_by(10) {
            let peak = if week == 4 && minute > 2 * HOUR { 300.0 } else { 100.0 };
            let load = if minute > HOUR { peak } else { 10.0 };
            lab.store(source, week * WEEK + minute, &[("host_load1", &[], load)]);
        }
    }
    let store = &lab.member.telemetry.store;
    while store.maintain(lab.time(today + 3 * HOUR), ByteCount::ZERO).unwrap() {}
    assert!(!store.coverage(source, Tier::Hourly).spans().is_empty());

    for minute in [HOUR + 55, 2 * HOUR + 5] {
        assert_eq!(lab.firing_at(today + minute).join(" "), "");
    }
    assert_eq!(lab.firing_at(today + 3 * HOUR + 5), ["load"]);
    let alerts = lab.member.get("/alerts").expect(200).json;
    assert_eq!(alerts["items"][0]["summary"], "Unusual (300 instead of the usual 100)");
}

#[test]
fn damaged_history_is_a_rule_failure() {
    let lab = RuleLab::start();
    lab.store_period(DAY, true);
    lab.member.telemetry.store.compact().unwrap();
    let dir = lab.member.data.join(format!("telemetry/v1/host-{}", lab.host));
    for file in fs::read_dir(dir).unwrap() {
        let path = file.unwrap().path();
        fs::write(&path, vec![0_u8; fs::read(&path).unwrap().len()]).unwrap();
    }
    assert_eq!(lab.firing_at(DAY), ["rule-failure"]);
}
