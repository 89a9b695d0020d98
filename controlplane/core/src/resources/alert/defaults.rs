//! The built-in alert rules. They are not stored, so a new release can improve them.

use novacron_protocol::metrics::alert::AlertSeverity::{self, Critical, Warning};
use novacron_protocol::metrics::alert::{AlertCondition, AlertRuleSpec};
use novacron_protocol::metrics::query::WindowFunction::{self, Last, Mean, Rate};
use novacron_protocol::metrics::query::{Aggregation, LabelMatcher, SeriesQuery};

const MINUTE_MS: u64 = 60_000;

/// Name, severity, minutes before firing, summary and condition.
type Row = (&'static str, AlertSeverity, u64, &'static str, AlertCondition);

/// Returns the name and settings of each built-in rule.
pub(crate) fn built_in_rules() -> impl Iterator<Item = (&'static str, AlertRuleSpec)> {
    let rows = load_rules()
        .into_iter()
        .chain(storage_rules())
        .chain(cluster_rules())
        .chain(member_rules())
        .chain(federation_rules());
    rows.map(|(name, severity, minutes, summary, condition)| {
        let (for_ms, summary) = (minutes * MINUTE_MS, summary.to_owned());
        (name, AlertRuleSpec { condition, for_ms, severity, summary, disabled: false })
    })
}

fn load_rules() -> Vec<Row> {
    let cpu = sum_by(query("host_cpu_seconds_total", Rate), &["host", "site"]);
    let cpu = above(only(cpu.clone(), &["mode!=idle|iowait"]), Some(cpu), 0.9);
    let size = query("host_memory_size_bytes", Last);
    let memory = above(query("host_memory_used_bytes", Mean), Some(size), 0.95);
    let stalls = query("host_pressure_seconds_total", Rate);
    let stalls = above(only(stalls, &["resource=memory|io", "kind=full"]), None, 0.1);
    let steal = above(query("vm_cpu_steal_seconds_total", Rate), Some(query("vm_cpus", Last)), 0.1);
    vec![
        ("host-cpu", Warning, 15, "The host's CPUs are saturated", cpu),
        ("host-memory", Warning, 15, "The host is low on memory", memory),
        ("host-pressure", Warning, 15, "The host's tasks are stalled on memory or I/O", stalls),
        ("vm-steal", Warning, 15, "The VM is waiting for host CPUs", steal),
    ]
}

fn storage_rules() -> Vec<Row> {
    let avail = |kind: &str| query(&format!("host_{kind}_avail_bytes"), Last);
    let forecast = |kind: &str| AlertCondition::Forecast {
        query: over(avail(kind), 6 * 60),
        zero_within_ms: 24 * 60 * MINUTE_MS,
    };
    let low = AlertCondition::Threshold {
        query: avail("pool"),
        divide_by: Some(query("host_pool_size_bytes", Last)),
        above: None,
        below: Some(0.05),
    };
    vec![
        ("disk-filling", Warning, 60, "The file system is filling up", forecast("filesystem")),
        ("pool-filling", Warning, 60, "The storage pool is filling up", forecast("pool")),
        ("pool-full", Critical, 5, "The storage pool is almost full", low),
        (
            "pool-unhealthy",
            Critical,
            1,
            "The storage pool is failing",
            AlertCondition::PoolUnhealthy,
        ),
        ("backup-failed", Warning, 0, "The VM's backup failed", AlertCondition::BackupFailed),
        ("backup-overdue", Critical, 0, "The VM is past its RPO", AlertCondition::BackupOverdue),
        ("schedule-failed", Warning, 0, "The schedule is failing", AlertCondition::ScheduleFailed),
    ]
}

fn cluster_rules() -> Vec<Row> {
    let silent = AlertCondition::Absence { query: over(query("host_cpus", Last), 10) };
    let clock = AlertCondition::Threshold {
        query: query("agent_clock_offset_seconds", Last),
        divide_by: None,
        above: Some(5.0),
        below: Some(-5.0),
    };
    let worst_link = |metric: &str| SeriesQuery {
        aggregate: Some(Aggregation::Max),
        ..sum_by(query(metric, Mean), &["host", "site"])
    };
    let loss = above(worst_link("link_loss_ratio"), None, 0.05);
    let rtt = above(worst_link("link_rtt_seconds"), None, 1.0);
    let quota = SeriesQuery { function: Last, ..worst_link("link_quota_used_ratio") };
    let quota = above(quota, None, 0.8);
    let late = above(worst_link("link_late_transfers"), None, 0.5);
    let failed = above(worst_link("link_interface_failed"), None, 0.5);
    let changes = over(query("member_leader_changes_total", Rate), 15);
    let changes = SeriesQuery { aggregate: Some(Aggregation::Max), ..changes };
    let changes = above(changes, None, 3.5 / 900.0);
    let total = sum_by(over(query("member_requests_total", Rate), 60), &[]);
    let errors = only(total.clone(), &["status=5xx"]);
    let burn = AlertCondition::BurnRate { errors, total, objective: 0.999, factor: 14.4 };
    // Eviction is routine once the history has reached its size limit.
    let lost = only(query("member_telemetry_errors_total", Rate), &["reason!=evicted-blocks"]);
    let lost = above(over(lost, 15), None, 0.0);
    let lag = above(query("member_export_lag_seconds", Last), None, 900.0);
    vec![
        ("host-unreachable", Critical, 1, "Contact is lost", AlertCondition::HostUnreachable),
        ("not-as-desired", Warning, 10, "A resource needs attention", AlertCondition::NotAsDesired),
        ("host-metrics-absent", Warning, 5, "The host is connected but sends no metrics", silent),
        ("host-clock", Warning, 10, "The host's clock is wrong", clock),
        ("link-loss", Warning, 15, "The host's DWCP link is losing packets", loss),
        ("link-rtt", Warning, 15, "The host's DWCP link has a long round-trip time", rtt),
        ("link-quota", Warning, 0, "The site's monthly data quota is running out", quota),
        (
            "link-deadline",
            Warning,
            5,
            "The uplink is too slow for a replica, backup or upgrade",
            late,
        ),
        ("link-failed", Warning, 2, "One of the host's uplinks has failed", failed),
        ("leader-changes", Warning, 10, "The Raft leader changes often", changes),
        ("api-errors", Critical, 2, "The API is using up its error budget", burn),
        ("telemetry-errors", Warning, 5, "The member is discarding samples", lost),
        ("export-lag", Warning, 15, "The export of metrics is behind", lag),
        ("rule-failure", Warning, 15, "Cannot evaluate alert rules", AlertCondition::RuleFailure),
    ]
}

fn member_rules() -> Vec<Row> {
    let (peer, receiver) = (down("member_peer_up", "peer"), down("member_receiver_up", "receiver"));
    // Members stop storing samples, including this one, with less than 1 GiB free.
    let disk = below(query("member_disk_avail_bytes", Last), f64::from(2_u32 << 30));
    let diverged = above(over(query("member_state_diverged", Last), 1), None, 0.0);
    vec![
        ("member-diverged", Critical, 0, "Two members hold different states", diverged),
        ("member-unreachable", Critical, 5, "No other member is connected to the member", peer),
        ("member-disk", Warning, 5, "The member is low on disk space", disk),
        ("receiver-failing", Warning, 15, "Cannot deliver alerts to the receiver", receiver),
    ]
}

fn federation_rules() -> Vec<Row> {
    let peer = down("member_peer_cluster_up", "peer_cluster");
    let plan = down("member_recovery_plan_healthy", "plan");
    let in_doubt = SeriesQuery {
        aggregate: Some(Aggregation::Max),
        ..sum_by(over(query("member_migration_in_doubt", Last), 1), &["migration"])
    };
    let in_doubt = above(in_doubt, None, 0.0);
    vec![
        ("peer-unreachable", Warning, 5, "No member reaches the peer cluster", peer),
        ("recovery-plan-unhealthy", Warning, 15, "The plan has a problem or an old replica", plan),
        ("migration-in-doubt", Critical, 2, "The VM's migration needs an operator", in_doubt),
    ]
}

/// Fires for each value of `label` for which all members report `metric` as zero.
fn down(metric: &str, label: &str) -> AlertCondition {
    below(sum_by(over(query(metric, Last), 1), &[label]), 1.0)
}

fn query(metric: &str, function: WindowFunction) -> SeriesQuery {
    SeriesQuery { metric: format!("novacron_{metric}"), function, ..SeriesQuery::default() }
}

fn over(query: SeriesQuery, minutes: u64) -> SeriesQuery {
    SeriesQuery { window_ms: Some(minutes * MINUTE_MS), ..query }
}

fn only(query: SeriesQuery, matchers: &[&str]) -> SeriesQuery {
    let parse = |text: &&str| text.parse::<LabelMatcher>().expect("built-in matchers are valid");
    SeriesQuery { matchers: matchers.iter().map(parse).collect(), ..query }
}

fn sum_by(query: SeriesQuery, labels: &[&str]) -> SeriesQuery {
    let group_by = labels.iter().map(|&label| label.to_owned()).collect();
    SeriesQuery { aggregate: Some(Aggregation::Sum), group_by, ..query }
}

fn above(query: SeriesQuery, divide_by: Option<SeriesQuery>, limit: f64) -> AlertCondition {
    AlertCondition::Threshold { query, divide_by, above: Some(limit), below: None }
}

fn below(query: SeriesQuery, limit: f64) -> AlertCondition {
    AlertCondition::Threshold { query, divide_by: None, above: None, below: Some(limit) }
}
