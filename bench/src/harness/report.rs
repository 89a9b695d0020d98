//! Collects benchmark results and writes them as a text table and as JSON Lines.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use novacron_atomic_file::Fsync;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::harness::samples::{Samples, ms};

/// One measured value in a report.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ReportEntry {
    /// Name and parameters of the benchmark case.
    case: Map<String, Value>,
    /// `novacron`, or the name of a baseline system.
    system: String,
    metric: String,
    value: f64,
    unit: Cow<'static, str>,
    #[serde(skip)]
    goal: Option<Goal>,
}

/// Performance target for a measurement, as an upper or lower bound.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Goal {
    AtMost(f64),
    AtLeast(f64),
}

/// All results of a benchmark run, in measurement order.
#[derive(Debug, Default)]
pub(crate) struct Report {
    entries: Vec<ReportEntry>,
}

/// Adds the results of one system in one benchmark case to a report.
#[derive(Debug)]
pub(crate) struct Section<'a> {
    report: &'a mut Report,
    case: Map<String, Value>,
    system: String,
}

impl Report {
    /// Starts a report section for the results of `system`, such as NovaCron or etcd. `case` is a
    /// JSON object with the benchmark parameters. Its `name` field labels the rows of the results
    /// table.
    pub(crate) fn section(&mut self, system: &str, case: Value) -> Section<'_> {
        let case = match case {
            Value::Object(case) => case,
            other => Map::from_iter([("name".to_owned(), other)]),
        };
        Section { report: self, case, system: system.to_owned() }
    }

    /// Loads earlier benchmark results from `path`. A repeated measurement replaces its old result.
    pub(crate) fn resume(&mut self, path: &Path) -> Result<()> {
        let text = fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
        for line in text.lines() {
            let entry = serde_json::from_str(line);
            self.entries.push(entry.with_context(|| format!("read {}", path.display()))?);
        }
        Ok(())
    }

    /// Atomically writes the results as JSON Lines.
    pub(crate) fn write(&self, path: &Path) -> Result<()> {
        let mut text = String::new();
        for entry in &self.entries {
            text.push_str(&serde_json::to_string(entry).context("serialize a result")?);
            text.push('\n');
        }
        if let Some(dir) = path.parent() {
            fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
        }
        novacron_atomic_file::replace(path, text.as_bytes(), Fsync::No)
            .with_context(|| format!("write {}", path.display()))
    }

    pub(crate) fn table(&self) -> String {
        let mut table = row(["case", "system", "metric", "value", "unit", "goal"]);
        for entry in &self.entries {
            let goal = entry.goal.map(|goal| goal.describe(entry.value)).unwrap_or_default();
            table.push_str(&row([
                &label(&entry.case),
                &entry.system,
                &entry.metric,
                &number(entry.value),
                &entry.unit,
                &goal,
            ]));
        }
        table
    }
}

impl Goal {
    fn describe(self, value: f64) -> String {
        let (sign, bound, is_met) = match self {
            Self::AtMost(bound) => ("<=", bound, value <= bound),
            Self::AtLeast(bound) => (">=", bound, value >= bound),
        };
        format!("{sign} {} {}", number(bound), if is_met { "met" } else { "MISSED" })
    }
}

impl Section<'_> {
    pub(crate) fn add(&mut self, metric: &str, value: f64, unit: &'static str) {
        self.push(metric, value, unit, None);
    }

    /// Adds a measurement with a target upper bound.
    pub(crate) fn add_with_goal(
        &mut self,
        metric: &str,
        value: f64,
        unit: &'static str,
        goal: f64,
    ) {
        self.push(metric, value, unit, Some(Goal::AtMost(goal)));
    }

    /// Adds the p50, p99 and maximum in milliseconds, with an optional target for the p99.
    pub(crate) fn add_latency(
        &mut self,
        metric: &str,
        samples: &Samples,
        p99_goal_ms: Option<f64>,
    ) {
        self.add(&format!("{metric}_p50"), ms(samples.percentile(50)), "ms");
        self.push(
            &format!("{metric}_p99"),
            ms(samples.percentile(99)),
            "ms",
            p99_goal_ms.map(Goal::AtMost),
        );
        self.add(&format!("{metric}_max"), ms(samples.max()), "ms");
    }

    pub(crate) fn push(
        &mut self,
        metric: &str,
        value: f64,
        unit: &'static str,
        goal: Option<Goal>,
    ) {
        // Round to three decimals, which is below the noise of all measurements.
        let value = (value * 1000.0).round() / 1000.0;
        self.report.entries.retain(|entry| {
            entry.metric != metric
                || entry.system != self.system
                || !is_same_case(&entry.case, &self.case)
        });
        self.report.entries.push(ReportEntry {
            case: self.case.clone(),
            system: self.system.clone(),
            metric: metric.to_owned(),
            value,
            unit: unit.into(),
            goal,
        });
    }
}

/// Whether two benchmark cases have the same parameters, apart from the number of repetitions.
fn is_same_case(one: &Map<String, Value>, other: &Map<String, Value>) -> bool {
    let without_runs = |case: &Map<String, Value>| {
        let mut case = case.clone();
        case.remove("runs");
        case
    };
    without_runs(one) == without_runs(other)
}

/// Formats a benchmark case's name followed by its distinguishing parameters.
fn label(case: &Map<String, Value>) -> String {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let mut label = case.get("name").map(text).unwrap_or_default();
    for key in ["via", "state", "clients", "guest"] {
        if let Some(value) = case.get(key) {
            label.push(' ');
            label.push_str(&text(value));
        }
    }
    label
}

/// Formats a value with about three significant digits.
pub(crate) fn number(value: f64) -> String {
    match value {
        value if value.fract() == 0.0 => format!("{value:.0}"),
        value if value >= 100.0 => format!("{value:.0}"),
        value if value >= 10.0 => format!("{value:.1}"),
        value => format!("{value:.2}"),
    }
}

fn row(cells: [&str; 6]) -> String {
    let [case, system, metric, value, unit, goal] = cells;
    let mut row = String::new();
    let _ = write!(row, "{case:<28} {system:<14} {metric:<30} {value:>9} {unit:<10} {goal}");
    format!("{}\n", row.trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn report() -> Report {
        let mut report = Report::default();
        let mut section = report.section("novacron", json!({ "name": "create", "via": "any" }));
        section.add_with_goal("p99", 120.0, "ms", 100.0);
        section.add_with_goal("p50", 12.3456, "ms", 100.0);
        section.add("failed", 0.0, "requests");
        report
    }

    #[test]
    fn a_line_has_the_case_the_system_and_the_measurement() {
        let line: Value = serde_json::to_value(&report().entries[1]).unwrap();
        let expected = json!({
            "case": { "name": "create", "via": "any" },
            "system": "novacron", "metric": "p50", "value": 12.346, "unit": "ms",
        });
        assert_eq!(line, expected);
    }

    #[test]
    fn a_measurement_replaces_the_one_of_the_same_case() {
        let mut report = report();
        let case = json!({ "name": "create", "via": "any", "runs": 3 });
        report.section("novacron", case).add("failed", 1.0, "requests");
        report.section("etcd", json!({ "name": "create", "via": "any" })).add("p50", 5.0, "ms");
        let values: Vec<f64> = report.entries.iter().map(|entry| entry.value).collect();
        assert_eq!(values, [120.0, 12.346, 1.0, 5.0]);
    }

    #[test]
    fn the_table_says_which_goals_are_met() {
        let table = report().table();
        let lines: Vec<&str> = table.lines().collect();
        assert!(lines[1].ends_with("ms         <= 100 MISSED"), "{table}");
        assert!(lines[2].ends_with("<= 100 met"), "{table}");
        assert!(lines[3].ends_with("requests"), "{table}");
    }
}
