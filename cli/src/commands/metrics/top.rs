//! `novacron top`: ranks VMs or hosts by resource usage.

use std::io::{self, IsTerminal as _};
use std::thread;
use std::time::Duration;

use clap::ValueEnum as _;
use novacron_protocol::Millis;
use novacron_protocol::metrics::{LabelMatcher, ResultSeries, SeriesLabels};
use serde_json::{Value, json};

use super::query::{HistoryReader, last_point};
use super::usage::{UsageMetric, UsagePanel, UsageSubject};
use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::OutputFormat;
use crate::output::table::{Cell, Table};

/// Pause between refreshes, equal to the agents' default sampling interval.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// Moves the cursor home and erases the screen (ECMA-48).
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";
/// Column titles: the name, then one for each [`UsageMetric`].
const TITLES: &[&str] =
    &["NAME", ">CPUS", ">MEMORY", ">DISK READ", ">DISK WRITE", ">RECEIVE", ">TRANSMIT"];

#[derive(Debug, clap::Args)]
pub(crate) struct TopArgs {
    /// Rank VMs or hosts
    #[arg(value_name = "KIND", default_value = "vms")]
    subject: UsageSubject,
    /// Sort by this resource
    #[arg(long, value_name = "RESOURCE", default_value = "cpu")]
    by: UsageMetric,
    /// Show totals for each host, site, project or `label_KEY`
    #[arg(long, value_name = "LABEL")]
    group_by: Option<String>,
    /// Select by label, such as `site=oslo` or `label_app=web|db` (repeatable)
    #[arg(long = "match", value_name = "MATCHER", value_delimiter = ',')]
    matchers: Vec<LabelMatcher>,
    /// Average over this much history
    #[arg(long, value_name = "DURATION", default_value = "1m")]
    since: Millis,
    /// Show at most this many rows
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=100))]
    limit: u32,
    /// Include all projects that you may read
    #[arg(short = 'A', long)]
    all_projects: bool,
    /// Print once instead of refreshing [default unless a table is printed to a terminal]
    #[arg(long)]
    once: bool,
}

pub(crate) fn run(invocation: &Invocation, args: &TopArgs) -> CliResult {
    let output = &invocation.output;
    let refreshes =
        !args.once && output.format == OutputFormat::Table && io::stdout().is_terminal();
    loop {
        let mut reader = HistoryReader::new(invocation.client()?, args.since);
        reader.all_projects = args.all_projects;
        let (value, table) = args.rank(&mut reader)?;
        if refreshes {
            output.text(CLEAR_SCREEN)?;
        }
        let when_empty = format!("no samples in the last {}; try a longer --since", args.since);
        output.show(&value, || Ok(output.table_or(&table, &when_empty)))?;
        reader.print_warnings();
        if !refreshes {
            return Ok(());
        }
        thread::sleep(REFRESH_INTERVAL);
    }
}

impl TopArgs {
    /// Queries the top rows of the sort column, then the other columns of only those rows.
    fn rank(&self, reader: &mut HistoryReader<'_>) -> CliResult<(Value, Table)> {
        let mut ranking = self.panel(self.by).query;
        ranking.top = Some(self.limit);
        let ranked = reader.read(&ranking)?.view.series;
        let mut columns = Vec::new();
        for &metric in UsageMetric::value_variants() {
            let mut panel = self.panel(metric);
            panel.query.matchers.extend(matcher_for(&ranking.group_by[0], &ranked));
            let series = match metric == self.by || ranked.is_empty() {
                true => ranked.clone(),
                false => reader.read(&panel.query)?.view.series,
            };
            columns.push((panel, series));
        }
        let (mut items, mut table) = (Vec::new(), Table::new(TITLES));
        for ResultSeries { labels, .. } in &ranked {
            let mut item = json!({ "labels": labels });
            let mut row = vec![Cell::or_dash(self.row_name(labels))];
            for (panel, series) in &columns {
                let value = series.iter().find(|it| it.labels == *labels).and_then(last_point);
                item[panel.key] = json!(value);
                row.push(Cell::or_dash(value.map(|value| panel.unit.text(value))));
            }
            items.push(item);
            table.row(row);
        }
        Ok((Value::Array(items), table))
    }

    /// Returns a column whose first grouping label identifies the row.
    fn panel(&self, metric: UsageMetric) -> UsagePanel {
        let mut panel = metric.panel(self.subject);
        panel.query.matchers.extend_from_slice(&self.matchers);
        panel.query.group_by = match (&self.group_by, self.subject) {
            (Some(label), _) => vec![label.clone()],
            (None, UsageSubject::Hosts) => vec!["host".to_owned()],
            (None, UsageSubject::Vms) => ["vm_id", "vm", "project"].map(str::to_owned).into(),
        };
        panel
    }

    fn row_name(&self, labels: &SeriesLabels) -> Option<String> {
        match (labels.get("project"), labels.get("vm")) {
            (Some(project), Some(vm)) if self.all_projects => Some(format!("{project}/{vm}")),
            // Hosts, groups and deleted VMs have a single label.
            (_, vm) => vm.or_else(|| labels.values().next()).cloned(),
        }
    }
}

/// Returns a matcher that selects `rows`, unless a value of `label` is missing or contains a
/// separator of the matcher syntax.
fn matcher_for(label: &str, rows: &[ResultSeries]) -> Option<LabelMatcher> {
    let value = |row: &ResultSeries| {
        row.labels.get(label).filter(|value| !value.contains([',', '|'])).cloned()
    };
    let values = rows.iter().map(value).collect::<Option<_>>()?;
    Some(LabelMatcher { label: label.to_owned(), values, negate: false })
}
