//! Renders saved results as Markdown tables and SVG plots.
//!
//! The only input is the results file, so the report can be regenerated without measuring again.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::{Map, Value};

use super::commands::PERCENTILES;
use super::record::{ResultRecord, format_value, label};
use super::system::System;
use super::targets;
use crate::harness::chart::{self, BarGroup, Curve};
use crate::harness::report::number;

/// Definition of a table that shows one metric of one experiment.
struct Topic {
    title: &'static str,
    case: &'static str,
    metric: &'static str,
    better: Better,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Better {
    More,
    Less,
}

const TOPICS: [Topic; 18] = [
    topic("Goodput, Mbit/s", "goodput", "goodput", Better::More),
    topic("Goodput, % of the maximum for 1500-byte packets", "goodput", "share", Better::More),
    topic("RTT during the transfer, p95, ms", "goodput", "rtt_p95", Better::Less),
    topic("Goodput on links with large queues, Mbit/s", "queueing", "goodput", Better::More),
    topic("RTT on links with large queues, p95, ms", "queueing", "rtt_p95", Better::Less),
    topic(
        "One-way command latency on an idle link, p99, ms",
        "command",
        "idle_one_way_p99",
        Better::Less,
    ),
    topic(
        "One-way command latency during bulk transfer, p99, ms",
        "command",
        "one_way_p99",
        Better::Less,
    ),
    topic(
        "Round-trip command latency during bulk transfer, p99, ms",
        "command",
        "round_trip_p99",
        Better::Less,
    ),
    topic("Bulk goodput without commands, Mbit/s", "command", "bulk_alone", Better::More),
    topic("Bulk goodput with commands, Mbit/s", "command", "bulk_beside", Better::More),
    topic("Utilization of the slower direction", "both directions", "share", Better::More),
    topic("Fairness, Jain's index", "fairness", "jain", Better::More),
    topic(
        "Total goodput of each transport's flows on a shared link, Mbit/s",
        "fairness",
        "goodput",
        Better::More,
    ),
    topic(
        "Time for a new flow to reach its fair share, s",
        "late joiner",
        "time_to_share",
        Better::Less,
    ),
    topic("Goodput on bandwidth traces, % of link capacity", "trace", "share", Better::More),
    topic(
        "One-way command latency on bandwidth traces, p99, ms",
        "trace",
        "one_way_p99",
        Better::Less,
    ),
    topic("Loopback goodput at MTU 1500, Mbit/s", "loopback", "goodput", Better::More),
    topic("Loopback CPU time of both ends at MTU 1500, s/GB", "loopback", "cpu", Better::Less),
];

const fn topic(
    title: &'static str,
    case: &'static str,
    metric: &'static str,
    better: Better,
) -> Topic {
    Topic { title, case, metric, better }
}

/// Results loaded from a JSON Lines file.
#[derive(Debug)]
pub(super) struct SavedResults {
    records: Vec<ResultRecord>,
}

impl SavedResults {
    pub(super) fn read(path: &Path) -> Result<Self> {
        let text = fs::read_to_string(path)
            .with_context(|| format!("read {}; measure first", path.display()))?;
        Self::parse(&text)
    }

    fn parse(text: &str) -> Result<Self> {
        let record = |line| serde_json::from_str(line).with_context(|| format!("read `{line}`"));
        Ok(Self { records: text.lines().map(record).collect::<Result<_>>()? })
    }

    /// Writes all plots that have data to `dir` and returns their file names.
    pub(super) fn plot(&self, dir: &Path) -> Result<Vec<String>> {
        fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
        let mut names = Vec::new();
        for (name, svg) in self.plots()? {
            let path = dir.join(&name);
            fs::write(&path, svg).with_context(|| format!("write {}", path.display()))?;
            names.push(name);
        }
        Ok(names)
    }

    /// Renders the table of performance targets and whether each is met.
    pub(super) fn targets(&self) -> String {
        targets::table(&self.records)
    }

    /// Renders the Markdown report: plots, then tables.
    pub(super) fn page(&self, plots: &[String]) -> String {
        let mut page = String::new();
        if let Some(machine) = self.records.iter().find_map(|record| record.case.get("machine")) {
            let _ = writeln!(page, "Machine: {}.", format_value(machine));
        }
        for plot in plots {
            let title = plot.trim_end_matches(".svg").replace('-', " ");
            let _ = writeln!(page, "\n![{title}]({plot})");
        }
        let _ = writeln!(page, "\n### Targets\n\n{}", self.targets());
        for topic in &TOPICS {
            if let Some(table) = self.table(topic) {
                let _ = writeln!(page, "\n### {}\n\n{table}", topic.title);
            }
        }
        page
    }

    fn table(&self, topic: &Topic) -> Option<String> {
        let records = self.of(topic.case, topic.metric);
        let systems = systems(&records);
        let cases = cases(&records);
        if cases.is_empty() {
            return None;
        }
        let mut table =
            format!("| path | {} | ratio to best baseline |\n|---|", systems.join(" | "));
        table.push_str(&"--:|".repeat(systems.len() + 1));
        for case in cases {
            let value = |system: &str| {
                let mut found = records.iter().filter(|r| label(&r.case) == case);
                found.find(|record| record.system == system).map(|record| record.value)
            };
            let peers = systems.iter().filter(|system| *system != OURS).filter_map(|s| value(s));
            let best = match topic.better {
                Better::More => peers.max_by(f64::total_cmp),
                Better::Less => peers.filter(|value| *value > 0.0).min_by(f64::total_cmp),
            };
            let cell = |system: &String| match value(system) {
                Some(value) if Some(value) == best => format!("**{}**", number(value)),
                Some(value) => number(value),
                None => String::new(),
            };
            let cells: Vec<String> = systems.iter().map(cell).collect();
            let ratio = value(OURS).zip(best).map(|(ours, best)| format!("{:.2} x", ours / best));
            let _ = write!(
                table,
                "\n| {case} | {} | {} |",
                cells.join(" | "),
                ratio.unwrap_or_default()
            );
        }
        Some(table)
    }

    fn plots(&self) -> Result<Vec<(String, String)>> {
        let mut plots = Vec::new();
        for rate in self.rates("goodput") {
            let groups =
                self.groups("goodput", "share", |case| case.get("rate_mbps") == Some(&rate));
            let title = format!("Goodput at {} Mbit/s, % of link capacity", format_value(&rate));
            plots.push((
                format!("goodput-{}.svg", format_value(&rate)),
                chart::bars(&title, "%", &groups)?,
            ));
        }
        let queueing = self.groups("queueing", "rtt_p95", |_| true);
        if !queueing.is_empty() {
            let title = "RTT during a bulk transfer, p95";
            plots.push(("queueing.svg".to_owned(), chart::bars(title, "ms", &queueing)?));
        }
        for (number, case) in cases(&self.of("command", "one_way_p50")).iter().enumerate() {
            let title = format!("One-way command latency during bulk transfer: {case}");
            let svg = chart::latency_cdf(&title, &self.curves(case))?;
            plots.push((format!("command-{}.svg", number + 1), svg));
        }
        let loopback = self.groups("loopback", "goodput", |case| case.get("class").is_none());
        if !loopback.is_empty() {
            let title = "Loopback at MTU 1500, encrypted";
            plots.push(("loopback.svg".to_owned(), chart::bars(title, "Mbit/s", &loopback)?));
        }
        Ok(plots)
    }

    fn rates(&self, case: &str) -> Vec<Value> {
        let mut rates: Vec<Value> = Vec::new();
        for record in self.of(case, "share") {
            if let Some(rate) = record.case.get("rate_mbps")
                && !rates.contains(rate)
            {
                rates.push(rate.clone());
            }
        }
        rates
    }

    fn groups(
        &self,
        case: &str,
        metric: &str,
        wanted: impl Fn(&Map<String, Value>) -> bool,
    ) -> Vec<BarGroup> {
        let mut records = self.of(case, metric);
        records.retain(|record| wanted(&record.case));
        let order = systems(&records);
        let group = |label: &String| {
            let here = records.iter().filter(|record| self::label(&record.case) == *label);
            let mut bars: Vec<(String, f64)> =
                here.map(|record| (record.system.clone(), record.value)).collect();
            bars.sort_by_key(|(name, _)| order.iter().position(|system| system == name));
            BarGroup { label: label.clone(), bars }
        };
        let mut groups: Vec<BarGroup> = cases(&records).iter().map(group).collect();
        let labels: Vec<String> = groups.iter().map(|group| group.label.clone()).collect();
        groups.iter_mut().for_each(|group| group.label = distinct_parts(&group.label, &labels));
        groups
    }

    fn curves(&self, case: &str) -> Vec<Curve> {
        let all = self.of("command", "one_way_p50");
        let curve = |system: String| {
            let point = |&(percent, metric): &(usize, &str)| {
                let records = self.of("command", metric);
                let of_system = |r: &&&ResultRecord| label(&r.case) == case && r.system == system;
                records.iter().find(of_system).map(|record| (record.value, percent as f64))
            };
            let points = PERCENTILES.iter().filter_map(point).collect();
            Curve { label: system.clone(), points }
        };
        systems(&all).into_iter().map(curve).collect()
    }

    fn of(&self, case: &str, metric: &str) -> Vec<&ResultRecord> {
        self.records.iter().filter(|record| record.is(case, metric)).collect()
    }
}

/// Lists the systems in `records` in display order, NovaCron first.
fn systems(records: &[&ResultRecord]) -> Vec<String> {
    let found: BTreeSet<&str> = records.iter().map(|record| record.system.as_str()).collect();
    let known = System::ALL.iter().map(|system| system.as_str());
    known.filter(|system| found.contains(system)).map(str::to_owned).collect()
}

/// Lists the distinct case labels in `records`.
fn cases(records: &[&ResultRecord]) -> Vec<String> {
    let mut cases: Vec<String> = Vec::new();
    for record in records {
        let label = label(&record.case);
        if !cases.contains(&label) {
            cases.push(label);
        }
    }
    cases
}

const OURS: &str = "novacron";

/// Shortens a comma-separated chart `label` by removing the parts that every label in `all`
/// contains.
fn distinct_parts(label: &str, all: &[String]) -> String {
    let is_shared = |part: &&str| {
        all.len() > 1 && all.iter().all(|other| other.split(", ").any(|theirs| theirs == *part))
    };
    label.split(", ").filter(|part| !is_shared(part)).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINES: &str = r#"{"case":{"name":"goodput","rate_mbps":100.0,"rtt_ms":150,"loss_percent":1.0,"buffer_bdp":1.0,"runs":5},"system":"novacron","metric":"goodput","value":95.0,"unit":"Mbit/s"}
{"case":{"name":"goodput","rate_mbps":100.0,"rtt_ms":150,"loss_percent":1.0,"buffer_bdp":1.0,"runs":5},"system":"tcp-bbr","metric":"goodput","value":90.0,"unit":"Mbit/s"}
{"case":{"name":"goodput","rate_mbps":100.0,"rtt_ms":150,"loss_percent":1.0,"buffer_bdp":1.0,"runs":5},"system":"tcp-bbr","metric":"share","value":93.0,"unit":"%"}
"#;

    #[test]
    fn a_table_has_a_row_for_each_path_and_the_ratio() {
        let page = SavedResults::parse(LINES).unwrap().page(&[]);
        let row = "| 100 Mbit/s, 150 ms, loss 1 %, buffer 1 BDP | 95 | **90** | 1.06 x |";
        assert!(page.contains(row), "{page}");
        assert!(!page.contains("Loopback"), "{page}");
    }

    #[test]
    fn there_is_a_plot_for_each_rate() {
        let plots = SavedResults::parse(LINES).unwrap().plots().unwrap();
        assert_eq!(
            plots.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>(),
            ["goodput-100.svg"]
        );
    }
}
