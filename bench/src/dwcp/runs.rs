//! Schedules repeated runs of a measurement and computes their medians.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{cmp, panic, thread};

use serde_json::Value;

use super::system::System;
use crate::harness::samples::median;

/// One measured value: (metric name, value, unit).
pub(super) type Measurement = (&'static str, f64, &'static str);

/// One benchmark scenario, such as goodput on a given link, and the transports to compare in that
/// scenario.
#[derive(Debug)]
pub(super) struct ComparisonCase<'a> {
    pub(super) case: Value,
    pub(super) systems: &'a [System],
    /// Link rate in Mbit/s. The higher the rate, the fewer benchmark runs execute in parallel.
    /// CPU-bound cases set it to infinity, so that each run executes alone.
    pub(super) rate_mbps: f64,
    /// Values to record in place of measurements when a run fails, such as zero goodput.
    pub(super) failed: &'a [Measurement],
}

/// Settings for how often each benchmark measurement is repeated and how many run in parallel.
#[derive(Debug, Clone, Copy)]
pub(super) struct Schedule {
    pub(super) runs: usize,
    pub(super) peer_runs: usize,
    /// Maximum combined rate of the emulated links that run in parallel, in Mbit/s. A faster link
    /// runs alone.
    pub(super) side_by_side_mbps: f64,
    /// Maximum attempts for a run disturbed by CPU steal.
    pub(super) attempts: usize,
}

/// Result of one attempt at a benchmark run.
#[derive(Debug)]
pub(super) struct Attempt {
    /// The measured values, or `None` if the benchmark attempt failed.
    pub(super) measurements: Option<Vec<Measurement>>,
    /// CPU steal time during the attempt. Steal also stalls the emulated link.
    pub(super) steal_percent: f64,
}

/// Percentage of CPU steal time above which a benchmark run is repeated.
const STEAL_PERCENT_MAX: f64 = 1.0;

/// The benchmark estimates an emulated link's CPU cost from its rate, to decide how many links to
/// run in parallel. This is the lowest rate used in that estimate. Slower links are no cheaper,
/// because the emulator handles their packets one by one instead of in batches.
const RATE_MBPS_MIN: f64 = 40.0;

impl Schedule {
    /// Measures each transport in the benchmark case `cell` repeatedly. `once` performs a single
    /// run.
    pub(super) fn run(
        self,
        cell: &ComparisonCase<'_>,
        once: impl Fn(System, usize) -> Attempt + Sync,
    ) -> Medians {
        let (turns, taken) = (self.turns(cell.systems), AtomicUsize::new(0));
        let measurements = |system, run| {
            let Attempt { measurements, steal_percent } =
                self.least_disturbed(|| once(system, run));
            [measurements.as_deref().unwrap_or(cell.failed), &[("steal", steal_percent, "%")]]
                .concat()
        };
        let lane = || -> Vec<_> {
            let next = || turns.get(taken.fetch_add(1, Ordering::Relaxed));
            std::iter::from_fn(next)
                .map(|&(system, run)| (system, measurements(system, run)))
                .collect()
        };
        thread::scope(|scope| {
            let lanes: Vec<_> =
                (0..self.lanes(cell.rate_mbps)).map(|_| scope.spawn(lane)).collect();
            let ended = lanes.into_iter().map(thread::ScopedJoinHandle::join);
            ended.flat_map(|runs| runs.unwrap_or_else(|why| panic::resume_unwind(why))).collect()
        })
    }

    /// Retries a measurement while CPU steal time is high, and returns the attempt with the least
    /// steal. The measured values do not affect the choice, so retries add no bias.
    fn least_disturbed(self, attempt: impl Fn() -> Attempt) -> Attempt {
        let mut least = attempt();
        for _ in 1..self.attempts {
            if least.steal_percent <= STEAL_PERCENT_MAX {
                break;
            }
            least = cmp::min_by(least, attempt(), |one, other| {
                one.steal_percent.total_cmp(&other.steal_percent)
            });
        }
        least
    }

    /// Lists all (system, run number) pairs, rotating which system goes first. Runs start at 1.
    fn turns(self, systems: &[System]) -> Vec<(System, usize)> {
        let runs_of = |system| if system == System::Novacron { self.runs } else { self.peer_runs };
        let turn = |run: usize| {
            let turn = systems.iter().cycle().skip(run - 1).take(systems.len());
            turn.filter(move |system| run <= runs_of(**system)).map(move |system| (*system, run))
        };
        (1..=self.runs.max(self.peer_runs)).flat_map(turn).collect()
    }

    fn lanes(self, rate_mbps: f64) -> usize {
        ((self.side_by_side_mbps / rate_mbps.max(RATE_MBPS_MIN)) as usize).max(1)
    }
}

/// The measured values from all repetitions of a benchmark, grouped by transport and metric.
#[derive(Debug)]
pub(crate) struct Medians {
    samples: BTreeMap<(System, &'static str), Metric>,
}

#[derive(Debug)]
struct Metric {
    values: Vec<f64>,
    unit: &'static str,
}

/// The median of one metric, such as goodput, for one transport over all repetitions of a
/// benchmark.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Median {
    pub(crate) system: System,
    pub(crate) metric: &'static str,
    pub(crate) value: f64,
    pub(crate) unit: &'static str,
    pub(crate) runs: usize,
}

impl FromIterator<(System, Vec<Measurement>)> for Medians {
    fn from_iter<I: IntoIterator<Item = (System, Vec<Measurement>)>>(runs: I) -> Self {
        let mut samples = BTreeMap::new();
        for (system, measurements) in runs {
            for (metric, value, unit) in measurements {
                let empty = || Metric { values: Vec::new(), unit };
                samples.entry((system, metric)).or_insert_with(empty).values.push(value);
            }
        }
        Self { samples }
    }
}

impl Medians {
    pub(super) fn all(&self) -> Vec<Median> {
        let median = |(&(system, metric), samples): (&(System, &'static str), &Metric)| Median {
            system,
            metric,
            value: median(&samples.values),
            unit: samples.unit,
            runs: samples.values.len(),
        };
        self.samples.iter().map(median).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCHEDULE: Schedule =
        Schedule { runs: 3, peer_runs: 2, side_by_side_mbps: 500.0, attempts: 3 };

    #[test]
    fn failed_run_counts_as_zero() {
        let systems = &[System::Novacron, System::TcpBbr];
        let failed = &[("goodput", 0.0, "Mbit/s")];
        let cell = ComparisonCase { case: Value::Null, systems, rate_mbps: 100.0, failed };
        let once = |_, run| Attempt {
            measurements: (run > 1).then(|| vec![("goodput", run as f64, "Mbit/s")]),
            steal_percent: 0.0,
        };
        let mut medians = SCHEDULE.run(&cell, once).all();
        medians.retain(|median| median.metric == "goodput");
        let found: Vec<_> = medians.iter().map(|it| (it.system, it.value, it.runs)).collect();
        assert_eq!(found, [(System::Novacron, 2.0, 3), (System::TcpBbr, 0.0, 2)]);
    }

    #[test]
    fn a_run_is_made_again_for_steal_and_never_for_having_failed() {
        let counted = |steals: [f64; 4]| {
            let made = AtomicUsize::new(0);
            let attempt = || Attempt {
                measurements: None,
                steal_percent: steals[made.fetch_add(1, Ordering::Relaxed)],
            };
            (SCHEDULE.least_disturbed(attempt).steal_percent, made.into_inner())
        };
        assert_eq!(counted([0.5, 0.0, 0.0, 0.0]), (0.5, 1));
        assert_eq!(counted([20.0, 0.5, 0.0, 0.0]), (0.5, 2));
        assert_eq!(counted([20.0, 5.0, 9.0, 0.0]), (5.0, 3));
    }

    #[test]
    fn the_faster_a_link_the_fewer_run_side_by_side() {
        let lanes = [1.0, 20.0, 100.0, 500.0, f64::INFINITY].map(|rate| SCHEDULE.lanes(rate));
        assert_eq!(lanes, [12, 12, 5, 1, 1]);
    }
}
