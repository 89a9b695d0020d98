//! `novacron metrics`: lists metrics and queries their history.

use std::collections::BTreeSet;

use clap::Subcommand;
use novacron_api::metrics::MetricNames;
use novacron_client::{Client, JsonResponse};
use novacron_protocol::metrics::{
    Aggregation, LabelMatcher, QueryResult, ResultSeries, SeriesQuery, WindowFunction,
};
use novacron_protocol::{Millis, UtcTime};

use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output;
use crate::output::sparkline::sparkline;
use crate::output::table::{Cell, Table};

const SPARKLINE_WIDTH: usize = 30;

#[derive(Debug, Subcommand)]
pub(crate) enum MetricsCommand {
    /// List the names of the metrics
    List,
    /// Query the history of one metric
    #[command(after_help = "Examples:
  novacron metrics query novacron_host_load1 --since 1d --step 1h --function max
  novacron metrics query novacron_vm_cpu_seconds_total --function rate --group-by project -A")]
    Query(Box<QueryArgs>),
}

#[derive(Debug, clap::Args)]
pub(crate) struct QueryArgs {
    /// Name of the metric
    metric: String,
    /// Select series by label: `a=b`, `a=b|c` or `a!=b` (repeatable)
    #[arg(long = "match", value_name = "MATCHER", value_delimiter = ',')]
    matchers: Vec<LabelMatcher>,
    /// Reduce each window's samples with last, mean, min, max, sum, count, rate, slope or
    /// percentile
    #[arg(long, default_value = "last")]
    function: WindowFunction,
    /// Compute each point from this much history [default: --step, or --since]
    #[arg(long, value_name = "DURATION")]
    window: Option<Millis>,
    /// Compute this percentile, from 0 to 100 [default: 95]
    #[arg(long)]
    percentile: Option<f64>,
    /// Combine series with sum, mean, min, max, count or percentile
    #[arg(long)]
    aggregate: Option<Aggregation>,
    /// Combine the series that share these labels
    #[arg(long, value_name = "LABELS", value_delimiter = ',')]
    group_by: Vec<String>,
    /// Show only this many series, with the highest means
    #[arg(long, value_name = "COUNT")]
    top: Option<u32>,
    /// Start this long before the end
    #[arg(long, value_name = "DURATION", default_value = "5m")]
    since: Millis,
    /// End at this UTC time, such as 2026-03-01T12:00:00Z [default: now]
    #[arg(long, value_name = "TIME")]
    until: Option<UtcTime>,
    /// Compute a point at this interval [default: one point, at the end]
    #[arg(long, value_name = "DURATION")]
    step: Option<Millis>,
    /// Include all projects that you may read
    #[arg(short = 'A', long)]
    all_projects: bool,
}

/// Runs queries over one time range, and collects their warnings so that each is printed once.
#[derive(Debug)]
pub(super) struct HistoryReader<'a> {
    client: &'a Client,
    since: Millis,
    /// End of the range. `None` uses the member's clock, which the samples' times follow.
    pub(super) until: Option<UtcTime>,
    pub(super) step: Option<Millis>,
    pub(super) all_projects: bool,
    warnings: BTreeSet<String>,
}

impl<'a> HistoryReader<'a> {
    pub(super) fn new(client: &'a Client, since: Millis) -> Self {
        Self {
            client,
            since,
            until: None,
            step: None,
            all_projects: false,
            warnings: BTreeSet::new(),
        }
    }

    pub(super) fn read(&mut self, query: &SeriesQuery) -> CliResult<JsonResponse<QueryResult>> {
        if self.since.0 == 0 {
            return Err(CliError::new("cannot query metrics: --since must be longer than 0s"));
        }
        let mut parameters = query.parameters();
        parameters.push(("since_ms", self.since.0.to_string()));
        parameters.extend(self.until.map(|until| ("end", until.to_string())));
        parameters.extend(self.step.map(|step| ("step_ms", step.0.to_string())));
        parameters.extend(self.all_projects.then(|| ("all_projects", "true".to_owned())));
        let pairs: Vec<String> = parameters
            .iter()
            .map(|(name, value)| format!("{name}={}", novacron_client::encode(value)))
            .collect();
        let response =
            self.client.get::<QueryResult>(&format!("/metrics/query?{}", pairs.join("&")))?;
        let result = &response.view;
        self.warnings.extend(result.warnings.iter().cloned());
        if result.partial {
            self.warnings.insert("the result is incomplete: some history is unavailable".into());
        }
        if result.approximate {
            self.warnings.insert("older values are estimated from hourly summaries".into());
        }
        Ok(response)
    }

    pub(super) fn print_warnings(self) {
        output::warn(self.warnings);
    }
}

pub(crate) fn run(invocation: &Invocation, command: MetricsCommand) -> CliResult {
    match command {
        MetricsCommand::List => list(invocation),
        MetricsCommand::Query(args) => query(invocation, *args),
    }
}

fn list(invocation: &Invocation) -> CliResult {
    let names = invocation.client()?.get::<MetricNames>("/metrics/names")?;
    invocation.output.show(&names.value, || {
        let mut table = Table::new(&["NAME", "DESCRIPTION"]);
        for metric in &names.view.items {
            table.row(vec![Cell::new(&metric.name), Cell::or_dash(metric.help.as_ref())]);
        }
        Ok(invocation.output.table_or(&table, "no metrics have been stored yet"))
    })
}

fn query(invocation: &Invocation, args: QueryArgs) -> CliResult {
    let uses_percentile = matches!(args.function, WindowFunction::Percentile)
        || matches!(args.aggregate, Some(Aggregation::Percentile));
    if args.percentile.is_some() && !uses_percentile {
        output::warn(["--percentile is ignored unless --function or --aggregate is `percentile`"]);
    }
    let mut reader = HistoryReader {
        until: args.until,
        step: args.step,
        all_projects: args.all_projects,
        ..HistoryReader::new(invocation.client()?, args.since)
    };
    let result = reader.read(&SeriesQuery {
        metric: args.metric,
        matchers: args.matchers,
        function: args.function,
        window_ms: args.window.map(|window| window.0),
        percentile: args.percentile,
        aggregate: args.aggregate,
        group_by: args.group_by,
        top: args.top,
    })?;
    reader.print_warnings();
    invocation.output.show(&result.value, || {
        let when_empty = "no samples match; check --match, --since and `novacron metrics list`";
        Ok(invocation.output.table_or(&table(&result.view), when_empty))
    })
}

fn table(result: &QueryResult) -> Table {
    let is_range = result.times_ms.len() > 1;
    let mut table = match is_range {
        true => Table::new(&["SERIES", ">LAST", ">MIN", ">MAX", "OVER TIME"]),
        false => Table::new(&["SERIES", ">VALUE"]),
    };
    let number = |value: Option<f64>| Cell::or_dash(value.map(|it| (it * 1e6).round() / 1e6));
    for series in &result.series {
        let labels: Vec<String> =
            series.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let mut row = vec![Cell::or_dash(Some(labels.join(","))), number(last_point(series))];
        if is_range {
            let present = || series.values.iter().flatten().copied();
            row.push(number(present().reduce(f64::min)));
            row.push(number(present().reduce(f64::max)));
            row.push(Cell::new(sparkline(&series.values, SPARKLINE_WIDTH)));
        }
        table.row(row);
    }
    table
}

/// Returns the value at the end of the range, or `None` if the series has a gap there.
pub(super) fn last_point(series: &ResultSeries) -> Option<f64> {
    series.values.last().copied().flatten()
}
