//! Reads a VM usage trace and turns it into the rows that hosts would send.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{Batch, Layout, MISSING, Metric, MetricKind, SeriesKey};
use novacron_protocol::{Timestamp, VmId};

use crate::scale::host_id;

/// Retention of raw samples in every system. At most one day less is replayed.
pub(super) const RETENTION_DAYS: usize = 15;
pub(super) const STEP_MS: u64 = 300_000;
const STEPS_PER_DAY: usize = 288;
/// The gauge by which the benchmark's query ranks VMs.
pub(super) const CPU_METRIC: &str = "novacron_vm_cpu_milli";
const CPU_COLUMN: &str = "cpu_milli";

/// A CSV trace with the columns `vm`, `step` and one integer per metric.
#[derive(Debug)]
pub(crate) struct UsageTrace {
    columns: Vec<String>,
    /// Values by VM, column and step; [`MISSING`] where the file has no line.
    vms: Vec<Vec<Vec<i64>>>,
    steps: usize,
}

/// A trace with the ids and times under which it is stored.
#[derive(Debug)]
pub(super) struct Replay {
    pub(super) metrics: Vec<Arc<Metric>>,
    pub(super) hosts: Vec<ReplayHost>,
    pub(super) steps: usize,
    /// Time of the last step.
    pub(super) end: Timestamp,
}

#[derive(Debug)]
pub(super) struct ReplayHost {
    pub(super) number: u32,
    /// One value per step for each series.
    pub(super) series: BTreeMap<SeriesKey, Vec<i64>>,
    layout: Layout,
}

impl UsageTrace {
    /// Reads the first `days` of a trace from a file or a data directory.
    pub(crate) fn load(path: &Path, days: usize) -> Result<Self> {
        let path = if path.is_dir() { path.join("usage/bitbrains.csv.zst") } else { path.into() };
        let read = || {
            let mut bytes = fs::read(&path)?;
            if path.extension().is_some_and(|extension| extension == "zst") {
                bytes = zstd::decode_all(&bytes[..])?;
            }
            Self::parse(&String::from_utf8(bytes)?, days * STEPS_PER_DAY)
        };
        read().with_context(|| format!("read {}", path.display()))
    }

    /// Returns the values of the column `name` for each VM, by step.
    pub(crate) fn column(&self, name: &str) -> Result<impl Iterator<Item = &[i64]>> {
        let at = self.columns.iter().position(|column| column == name);
        let at = at.with_context(|| format!("the trace has no column {name}"))?;
        Ok(self.vms.iter().map(move |vm| &vm[at][..self.steps]))
    }

    fn parse(text: &str, steps_max: usize) -> Result<Self> {
        let mut lines = text.lines();
        let header = lines.next().and_then(|header| header.strip_prefix("vm,step,"));
        let header = header.context("the header must start with `vm,step,`")?;
        let columns: Vec<String> = header.split(',').map(str::to_owned).collect();
        ensure!(columns.iter().any(|name| name == CPU_COLUMN), "no column {CPU_COLUMN}");
        let (mut vms, mut steps) = (BTreeMap::new(), 0_usize);
        for (number, line) in (2_u64..).zip(lines) {
            let fields: Result<Vec<i64>, _> = line.split(',').map(str::parse).collect();
            let Ok([vm, step, values @ ..]) = fields.as_deref() else {
                bail!("line {number} must contain only integers")
            };
            ensure!(values.len() == columns.len(), "line {number} has the wrong number of columns");
            let step = usize::try_from(*step)
                .with_context(|| format!("line {number} has a negative step"))?;
            if step < steps_max {
                steps = steps.max(step + 1);
                let empty = || vec![vec![MISSING; steps_max]; columns.len()];
                for (column, value) in vms.entry(*vm).or_insert_with(empty).iter_mut().zip(values) {
                    column[step] = *value;
                }
            }
        }
        ensure!(steps > 0, "the trace has no samples");
        Ok(Self { columns, vms: vms.into_values().collect(), steps })
    }

    pub(super) fn vm_count(&self) -> usize {
        self.vms.len()
    }

    /// Assigns the trace's VMs to the ids in `placement`, which is keyed by host number. The last
    /// step is at or just before `now`. With `as_counters`, CPU usage and rates are accumulated.
    pub(super) fn replay(
        &self,
        placement: &BTreeMap<u32, Vec<VmId>>,
        now: Timestamp,
        as_counters: bool,
    ) -> Result<Replay> {
        let metric = |column: &String| {
            let is_rate = column == CPU_COLUMN || column.ends_with("_per_s");
            let (name, kind) = match as_counters && is_rate {
                true => {
                    (format!("{}_total", column.trim_end_matches("_per_s")), MetricKind::Counter)
                }
                false => (column.clone(), MetricKind::Gauge),
            };
            Metric::new(&format!("novacron_vm_{name}"), &[], kind, 0)
        };
        let metrics = self.columns.iter().map(metric).collect::<Result<Vec<_>, _>>()?;
        let (mut vms, mut hosts) = (self.vms.iter(), Vec::new());
        for (&number, ids) in placement {
            let mut series = BTreeMap::new();
            for (&id, columns) in ids.iter().zip(&mut vms) {
                for (metric, values) in metrics.iter().zip(columns) {
                    let mut values = values[..self.steps].to_vec();
                    if metric.kind == MetricKind::Counter {
                        accumulate(&mut values);
                    }
                    series.insert(SeriesKey { metric: Arc::clone(metric), vm: Some(id) }, values);
                }
            }
            hosts.push(ReplayHost { number, layout: series.keys().cloned().collect(), series });
        }
        Ok(Replay { metrics, hosts, steps: self.steps, end: Timestamp(now.0 / STEP_MS * STEP_MS) })
    }
}

/// Replaces rates per second with running totals.
fn accumulate(values: &mut [i64]) {
    let mut total = 0;
    for value in values.iter_mut().filter(|value| **value != MISSING) {
        total += *value * (STEP_MS / 1000) as i64;
        *value = total;
    }
}

impl Replay {
    /// Length of the window that ends at `end` and contains every sample.
    pub(super) fn range_ms(&self) -> u64 {
        self.steps as u64 * STEP_MS
    }

    pub(super) fn row(&self, host: &ReplayHost, step: usize) -> Result<Batch> {
        let after = self.end.0 - self.range_ms() + step as u64 * STEP_MS;
        let values = host.series.values().map(|values| values[step]).collect();
        let times = vec![Timestamp(after + STEP_MS)];
        Ok(Batch::new(Arc::clone(&host.layout), Timestamp(after), times, values)?)
    }

    pub(super) fn samples(&self) -> usize {
        let series = self.hosts.iter().flat_map(|host| host.series.values());
        series.map(|values| present(values).count()).sum()
    }

    /// Returns the ten highest means of [`CPU_METRIC`] in descending order, or none for counters.
    pub(super) fn top_means(&self) -> Vec<f64> {
        let series = self.hosts.iter().flat_map(|host| &host.series);
        let mut means: Vec<f64> = series
            .filter(|(key, _)| key.metric.name == CPU_METRIC)
            .map(|(_, values)| present(values).sum::<i64>() as f64 / present(values).count() as f64)
            .collect();
        means.sort_by(|one, other| other.total_cmp(one));
        means.truncate(10);
        means
    }
}

impl ReplayHost {
    pub(super) fn source(&self) -> Peer {
        Peer::Host(host_id(self.number))
    }
}

fn present(values: &[i64]) -> impl Iterator<Item = i64> {
    values.iter().copied().filter(|value| *value != MISSING)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replay(as_counters: bool) -> Replay {
        let text = "vm,step,cpu_milli,cpus\n7,0,10,2\n7,2,30,2\n9,1,50,4\n9,3,1,4\n";
        let vm = |number| vec![VmId::from_uuid(uuid::Uuid::from_u128(number))];
        let placement = BTreeMap::from([(1, vm(1)), (2, vm(2))]);
        let trace = UsageTrace::parse(text, 3).unwrap();
        trace.replay(&placement, Timestamp(10 * STEP_MS + 5), as_counters).unwrap()
    }

    #[test]
    fn missing_lines_are_gaps_and_the_last_row_ends_the_range() {
        let replay = replay(false);
        assert_eq!((replay.samples(), replay.top_means()), (6, vec![50.0, 20.0]));
        assert_eq!(replay.row(&replay.hosts[0], 1).unwrap().values(), [MISSING; 2]);
        assert_eq!(replay.row(&replay.hosts[0], 2).unwrap().times(), [Timestamp(10 * STEP_MS)]);
    }

    #[test]
    fn only_rates_become_counters() {
        let replay = replay(true);
        assert_eq!(replay.row(&replay.hosts[0], 2).unwrap().values(), [40 * 300, 2]);
    }

    #[test]
    fn a_malformed_line_is_named() {
        for line in ["1,0", "1,0,x", "1,-1,5", "1,0,5,6"] {
            let error = UsageTrace::parse(&format!("vm,step,cpu_milli\n{line}"), 3).unwrap_err();
            assert!(error.to_string().starts_with("line 2 "), "{error}");
        }
    }
}
