//! `novacron alert`: lists and silences alerts, and tests receivers.

use std::time::Duration;

use clap::Subcommand;
use novacron_api::alert::{
    AlertList, AlertRuleView, ReceiverTestResult, ReceiverView, SilenceView,
};
use novacron_client::ApiRequest;
use novacron_protocol::metrics::alert::{AlertSeverity, AlertView, ReceiverTarget, SilenceSpec};
use novacron_protocol::metrics::query::LabelMatcher;
use novacron_protocol::{Millis, Name, UtcTime};
use serde_json::json;
use uuid::Uuid;

use crate::commands::federation::view as federated;
use crate::commands::federation::view::ClusterScope;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{self, age};

/// How long a member may wait for a receiver.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Subcommand)]
pub(crate) enum AlertCommand {
    /// List firing alerts, most severe first
    List(ClusterScope),
    /// Hold back notifications for matching alerts
    #[command(after_help = "Examples:
  novacron alert silence host=h1 --for 2h --comment 'new disks'
  novacron alert silence site=oslo --start 2027-01-03T02:00:00Z --for 1h --repeat-days 7
  novacron get silences")]
    Silence(SilenceArgs),
    /// Send a test alert to a receiver
    Test {
        /// Name of the receiver
        receiver: Name,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct SilenceArgs {
    /// Conditions that an alert must all satisfy, such as alertname=host-cpu or site!=oslo
    #[arg(required = true, value_delimiter = ',')]
    matchers: Vec<LabelMatcher>,
    /// End the silence after this duration
    #[arg(long = "for", default_value = "2h")]
    duration: Millis,
    /// Start at this UTC time instead of now
    #[arg(long)]
    start: Option<UtcTime>,
    /// Repeat the silence at this interval, as a maintenance window
    #[arg(long)]
    repeat_days: Option<u16>,
    /// Record the reason for the silence
    #[arg(long)]
    comment: Option<String>,
    /// Use this name instead of a generated one
    #[arg(long)]
    name: Option<Name>,
}

pub(crate) fn run(invocation: &Invocation, command: AlertCommand) -> CliResult {
    let client = invocation.client()?;
    match command {
        AlertCommand::List(scope) if scope.all_clusters => federated::alerts(invocation),
        AlertCommand::List(_) => {
            let alerts = client.get::<AlertList>("/alerts")?;
            invocation.output.print(&alerts.value["items"], list(invocation, &alerts.view.items))
        }
        AlertCommand::Silence(args) => silence(invocation, args),
        AlertCommand::Test { receiver } => {
            let request = ApiRequest::post_empty(&format!("/receivers/{receiver}/test"));
            let response = client.execute(&request.extend_timeout(DELIVERY_TIMEOUT))?;
            let result = response.json::<ReceiverTestResult>()?;
            if let Some(error) = &result.view.error {
                return Err(CliError::new(format!("cannot notify receiver {receiver}: {error}")));
            }
            invocation
                .output
                .print(&result.value, format!("receiver {receiver} accepted the test alert\n"))
        }
    }
}

fn silence(invocation: &Invocation, args: SilenceArgs) -> CliResult {
    let SilenceArgs { matchers, duration, start, repeat_days, comment, name } = args;
    let name = match name {
        Some(name) => name.to_string(),
        None => format!("silence-{:08x}", Uuid::new_v4().as_fields().0),
    };
    let starts_at = start.unwrap_or(UtcTime(invocation.now));
    let (ends_at, comment) = (UtcTime(starts_at.0 + duration), comment.unwrap_or_default());
    if repeat_days.is_none() && ends_at < UtcTime(invocation.now) {
        output::warn(["the silence ends in the past, so it has no effect"]);
    }
    if matchers.iter().any(|matcher| matcher.label == "rule") {
        output::warn(["to silence the alerts of a rule, match `alertname` instead of `rule`"]);
    }
    let spec = SilenceSpec { matchers, starts_at, ends_at, repeat_days, comment };
    let body = json!({ "name": name, "spec": spec });
    let created = invocation.client()?.post::<SilenceView>("/silences", &body)?;
    let repeats = repeat_days.map_or(String::new(), |days| format!(", and repeats every {days}d"));
    let text = format!("silence {name} lasts from {starts_at} to {ends_at}{repeats}\n");
    invocation.output.print(&created.value, text)
}

fn list(invocation: &Invocation, alerts: &[AlertView]) -> String {
    let mut table = Table::new(&["RULE", "SEVERITY", "STATE", ">AGE", "SUBJECT", "SUMMARY"]);
    for AlertView { alert, silenced } in alerts {
        let tone = match alert.severity {
            AlertSeverity::Info => Tone::Plain,
            AlertSeverity::Warning => Tone::Warn,
            AlertSeverity::Critical => Tone::Bad,
        };
        table.row(vec![
            Cell::new(&alert.rule),
            Cell::toned(alert.severity, tone),
            if *silenced { Cell::dim("silenced") } else { Cell::new("firing") },
            Cell::new(age::since(alert.started_at, invocation.now)),
            Cell::new(alert.subject()),
            Cell::new(&alert.summary),
        ]);
    }
    invocation.output.table_or(&table, "no alerts")
}

/// Renders `get alert-rules`, sorted by name.
pub(crate) fn rule_table(invocation: &Invocation, rules: &[AlertRuleView]) -> String {
    let mut sorted: Vec<&AlertRuleView> = rules.iter().collect();
    sorted.sort_by_key(|&rule| rule.meta.name.as_str());
    let mut table = Table::new(&["NAME", "STATE", "SEVERITY", "ORIGIN", "SUMMARY"]);
    for AlertRuleView { meta, spec, built_in } in sorted {
        table.row(vec![
            Cell::new(&meta.name),
            if spec.disabled { Cell::dim("disabled") } else { Cell::new("enabled") },
            Cell::new(spec.severity),
            Cell::new(if *built_in { "built-in" } else { "custom" }),
            Cell::new(&spec.summary),
        ]);
    }
    invocation.output.table_or(&table, "no alert-rules")
}

/// Renders `get silences`.
pub(crate) fn silence_table(invocation: &Invocation, silences: &[SilenceView]) -> String {
    let mut table = Table::new(&["NAME", "STATE", "MATCHERS", "END", "REPEAT", "COMMENT"]);
    for SilenceView { meta, spec, active } in silences {
        let state = if *active {
            Cell::new("active")
        } else if spec.repeat_days.is_some() || spec.ends_at > UtcTime(invocation.now) {
            Cell::new("scheduled")
        } else {
            Cell::dim("expired")
        };
        table.row(vec![
            Cell::new(&meta.name),
            state,
            matcher_cell(&spec.matchers),
            Cell::new(spec.ends_at),
            Cell::or_dash(spec.repeat_days.map(|days| format!("{days}d"))),
            Cell::or_dash(Some(&spec.comment)),
        ]);
    }
    invocation.output.table_or(&table, "no silences")
}

/// Renders `get receivers`.
pub(crate) fn receiver_table(invocation: &Invocation, receivers: &[ReceiverView]) -> String {
    let mut table = Table::new(&["NAME", "TYPE", "MATCHERS", ">PENDING", ">DROPPED", "ERROR"]);
    for receiver in receivers {
        let kind = match receiver.spec.target {
            ReceiverTarget::Webhook { .. } => "webhook",
            ReceiverTarget::Alertmanager { .. } => "alertmanager",
            ReceiverTarget::Smtp { .. } => "smtp",
        };
        table.row(vec![
            Cell::new(&receiver.meta.name),
            Cell::new(kind),
            matcher_cell(&receiver.spec.matchers),
            Cell::new(receiver.pending),
            Cell::new(receiver.dropped),
            Cell::or_dash(receiver.error.as_ref()),
        ]);
    }
    invocation.output.table_or(&table, "no receivers")
}

fn matcher_cell(matchers: &[LabelMatcher]) -> Cell {
    let texts: Vec<String> = matchers.iter().map(ToString::to_string).collect();
    Cell::or_dash(Some(texts.join(",")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fixture::invocation;

    fn view<T: serde::de::DeserializeOwned>(name: &str, spec: &serde_json::Value) -> T {
        let value = json!({
            "id": Uuid::new_v4().to_string(), "project": "default", "name": name, "labels": {},
            "created_at": "2020-01-01T00:00:00Z", "etag": 1, "spec": spec,
            "built_in": false, "active": false, "pending": 2, "dropped": 0, "error": "refused",
        });
        serde_json::from_value(value).unwrap()
    }

    fn first_row(text: &str) -> Vec<&str> {
        text.lines().nth(1).unwrap().split_whitespace().collect()
    }

    #[test]
    fn rules_are_sorted_by_name() {
        let spec = json!({ "condition": { "type": "host-unreachable" }, "summary": "Gone" });
        let text = rule_table(&invocation(), &[view("r2", &spec), view("r1", &spec)]);
        assert_eq!(first_row(&text), ["r1", "enabled", "warning", "custom", "Gone"]);
    }

    #[test]
    fn silences_show_their_state_and_matchers() {
        let spec = json!({
            "matchers": [{ "label": "host", "values": ["h1"] }],
            "starts_at": "2020-01-01T00:00:00Z", "ends_at": "2020-01-02T00:00:00Z",
        });
        let text = silence_table(&invocation(), &[view("work", &spec)]);
        assert_eq!(first_row(&text)[..3], ["work", "expired", "host=h1"]);
    }

    #[test]
    fn receivers_show_their_failure() {
        let spec = json!({ "target": { "type": "webhook", "url": "https://example.org" } });
        let text = receiver_table(&invocation(), &[view("chat", &spec)]);
        assert_eq!(first_row(&text), ["chat", "webhook", "-", "2", "0", "refused"]);
    }

    #[test]
    fn list_marks_silenced_alerts_and_names_the_vm() {
        let alert = json!({
            "rule": "vm-steal", "severity": "warning", "labels": { "vm": "web", "vm_id": "7" },
            "summary": "Slow", "started_at": "2026-11-21T08:37:00.000Z", "silenced": true,
        });
        let text = list(&invocation(), &[serde_json::from_value(alert).unwrap()]);
        let row: Vec<_> = text.lines().nth(1).unwrap().split_whitespace().collect();
        assert_eq!(row, ["vm-steal", "warning", "silenced", "3m", "vm=web", "Slow"]);
    }
}
