//! `novacron alert`: lists and silences alerts, and tests receivers.

use std::time::Duration;

use clap::Subcommand;
use novacron_protocol::api::UtcTime;
use novacron_protocol::api::metrics::alert::{
    AlertList, AlertSeverity, AlertView, ReceiverTestResult, SilenceSpec, SilenceView,
};
use novacron_protocol::api::metrics::query::LabelMatcher;
use novacron_protocol::{Millis, Name};
use serde_json::json;
use uuid::Uuid;

use crate::client::ApiRequest;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table, Tone};
use crate::output::{self, age};

/// How long a member may wait for a receiver.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Subcommand)]
pub(crate) enum AlertCommand {
    /// List firing alerts, most severe first
    List,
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
        AlertCommand::List => {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fixture::invocation;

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
