//! `novacron vm metrics` and `novacron host metrics`: charts of resource usage over time.

use clap::ValueEnum as _;
use novacron_api::host::HostView;
use novacron_api::vm::VmView;
use novacron_protocol::metrics::{LabelMatcher, ResultSeries};
use novacron_protocol::{Millis, UtcTime};
use serde_json::{Map, Value};

use super::query::{HistoryReader, last_point};
use super::usage::{DisplayUnit, UsageMetric, UsagePanel, UsageSubject};
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::resolve;

/// Points per chart. With the axis labels, a chart fits in 80 columns.
const POINTS: u64 = 60;
const HEIGHT_LINES: u32 = 4;
/// Shortest window of a point. A rate needs at least two samples in each window.
const WINDOW_MIN: Millis = Millis(60_000);

#[derive(Debug, clap::Args)]
pub(crate) struct ChartArgs {
    /// Show this much history, such as 30m or 7d
    #[arg(long, value_name = "DURATION", default_value = "1h")]
    since: Millis,
    /// End at this UTC time, such as 2026-03-01T12:00:00Z [default: now]
    #[arg(long, value_name = "TIME")]
    until: Option<UtcTime>,
}

pub(crate) fn host(invocation: &Invocation, host: &str, args: &ChartArgs) -> CliResult {
    let name = resolve::find::<HostView>(invocation.client()?, host)?.view.meta.name;
    let mut panels = common_panels(UsageSubject::Hosts);
    panels.push(UsagePanel::new(
        "load",
        "Load average",
        DisplayUnit::Number,
        "novacron_host_load1",
    ));
    let metric = "novacron_host_pool_avail_bytes";
    let mut pool =
        UsagePanel::new("pool_free", "Free in the default pool", DisplayUnit::Bytes, metric);
    pool.query.matchers.push(LabelMatcher::is("pool", "default"));
    panels.push(pool);
    show(invocation, name.as_str(), &LabelMatcher::is("host", name.as_str()), panels, args)
}

pub(crate) fn vm(invocation: &Invocation, vm: &str, args: &ChartArgs) -> CliResult {
    let vm = resolve::find::<VmView>(invocation.client()?, vm)?.view.meta;
    let mut panels = common_panels(UsageSubject::Vms);
    let metric = "novacron_vm_memory_rss_bytes";
    panels.push(UsagePanel::new("rss", "QEMU's memory on the host", DisplayUnit::Bytes, metric));
    show(invocation, vm.name.as_str(), &LabelMatcher::is("vm_id", vm.id), panels, args)
}

fn common_panels(subject: UsageSubject) -> Vec<UsagePanel> {
    UsageMetric::value_variants().iter().map(|metric| metric.panel(subject)).collect()
}

fn show(
    invocation: &Invocation,
    name: &str,
    matcher: &LabelMatcher,
    panels: Vec<UsagePanel>,
    args: &ChartArgs,
) -> CliResult {
    let step = Millis((args.since.0 / POINTS).max(1));
    let window = Millis(step.0.max(WINDOW_MIN.0));
    // A point covers the time before it, so the first point is one step after the start.
    let mut reader = HistoryReader::new(invocation.client()?, Millis(step.0 * (POINTS - 1)));
    reader.step = Some(step);
    reader.until = args.until;
    let end = args.until.map_or_else(|| "now".to_owned(), |until| until.to_string());
    let period = format!("{} until {end}", args.since);
    let mut text = format!("{name}: {period}; each point is the mean of {window}\n");
    let (mut results, mut has_samples) = (Map::new(), false);
    for mut panel in panels {
        panel.query.matchers.push(matcher.clone());
        panel.query.window_ms = Some(window.0);
        let result = reader.read(&panel.query)?;
        let chart = result.view.series.first().and_then(|series| draw(&panel, series));
        has_samples |= chart.is_some();
        text.push('\n');
        text.push_str(&chart.unwrap_or_else(|| format!("{}: no samples\n", panel.title)));
        results.insert(panel.key.to_owned(), result.value);
    }
    reader.print_warnings();
    invocation.output.show(&Value::Object(results), || {
        has_samples.then_some(text).ok_or_else(|| {
            CliError::new(format!("{name} has no metrics for the period of {period}"))
                .hint("only running VMs and agents are sampled; try a longer --since")
        })
    })
}

/// Draws a title line and a chart. Returns `None` if the series has no values.
pub(super) fn draw(panel: &UsagePanel, series: &ResultSeries) -> Option<String> {
    let UsagePanel { title, unit, .. } = panel;
    let max = series.values.iter().flatten().copied().reduce(f64::max)?;
    let (divisor, suffix) = unit.axis(max);
    let points = series.values.iter().map(|value| value.map_or(f64::NAN, |it| it / divisor));
    // NaN draws a gap. The extra series starts the axis at zero, so that noise stays small.
    let config = rasciigraph::Config::default().with_height(HEIGHT_LINES);
    let plot = rasciigraph::plot_many(vec![vec![0.0], points.collect()], config);
    let last = last_point(series).map_or_else(|| "-".to_owned(), |last| unit.text(last));
    let heading = format!("{title}{suffix}: last {last}, max {}\n", unit.text(max));
    Some(plot.lines().fold(heading, |text, line| text + line.trim_end() + "\n"))
}
