//! Several runs of the same measurement, of which the median is told.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{cmp, panic, thread};

use serde_json::Value;

use super::system::System;
use crate::samples::median;

/// What a run came to: a metric, its value and its unit.
pub(super) type Figure = (&'static str, f64, &'static str);

/// One case that systems are compared in.
#[derive(Debug)]
pub(super) struct Cell<'a> {
    pub(super) case: Value,
    pub(super) systems: &'a [System],
    /// What its link carries; infinite where only the processors limit.
    pub(super) rate_mbps: f64,
    /// What a run counts as that came to nothing.
    pub(super) failed: &'a [Figure],
}

/// How often systems run, and how many at once.
#[derive(Debug, Clone, Copy)]
pub(super) struct Schedule {
    pub(super) runs: usize,
    pub(super) peer_runs: usize,
    /// The links that are in use at one time carry so much together, unless there is only one.
    pub(super) side_by_side_mbps: f64,
    /// A run is made up to so many times, until the machine has had its processors for all of it.
    pub(super) attempts: usize,
}

/// One attempt at a run.
#[derive(Debug)]
pub(super) struct Attempt {
    /// None when it has failed.
    pub(super) figures: Option<Vec<Figure>>,
    /// Time that the machine's own host took from its processors meanwhile. The link stands still then, too.
    pub(super) steal_percent: f64,
}

/// A run with no more steal than this is not made again.
const STEAL_PERCENT_MAX: f64 = 1.0;

/// A link slower than this costs the processors as much: each packet then wakes somebody.
const RATE_MBPS_MIN: f64 = 40.0;

impl Schedule {
    /// Makes every run of every system by `once`.
    pub(super) fn run(
        self,
        cell: &Cell<'_>,
        once: impl Fn(System, usize) -> Attempt + Sync,
    ) -> Medians {
        let (turns, taken) = (self.turns(cell.systems), AtomicUsize::new(0));
        let figures = |system, run| {
            let Attempt { figures, steal_percent } = self.least_disturbed(|| once(system, run));
            [figures.as_deref().unwrap_or(cell.failed), &[("steal", steal_percent, "%")]].concat()
        };
        let lane = || -> Vec<_> {
            let next = || turns.get(taken.fetch_add(1, Ordering::Relaxed));
            std::iter::from_fn(next).map(|&(system, run)| (system, figures(system, run))).collect()
        };
        thread::scope(|scope| {
            let lanes: Vec<_> =
                (0..self.lanes(cell.rate_mbps)).map(|_| scope.spawn(lane)).collect();
            let ended = lanes.into_iter().map(thread::ScopedJoinHandle::join);
            ended.flat_map(|runs| runs.unwrap_or_else(|why| panic::resume_unwind(why))).collect()
        })
    }

    /// Steal alone decides which attempt counts, never what it came to.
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

    /// Every run of every system, counted from 1, each run beginning with another system.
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

/// What was measured in each run, by system and metric.
#[derive(Debug)]
pub(crate) struct Medians {
    samples: BTreeMap<(System, &'static str), Metric>,
}

#[derive(Debug)]
struct Metric {
    values: Vec<f64>,
    unit: &'static str,
}

/// The median of some runs.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Median {
    pub(crate) system: System,
    pub(crate) metric: &'static str,
    pub(crate) value: f64,
    pub(crate) unit: &'static str,
    pub(crate) runs: usize,
}

impl FromIterator<(System, Vec<Figure>)> for Medians {
    fn from_iter<I: IntoIterator<Item = (System, Vec<Figure>)>>(runs: I) -> Self {
        let mut samples = BTreeMap::new();
        for (system, figures) in runs {
            for (metric, value, unit) in figures {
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
    fn every_run_is_made_once_and_one_that_fails_counts_as_nothing() {
        let systems = &[System::Novacron, System::TcpBbr];
        let failed = &[("goodput", 0.0, "Mbit/s")];
        let cell = Cell { case: Value::Null, systems, rate_mbps: 100.0, failed };
        let once = |_, run| Attempt {
            figures: (run > 1).then(|| vec![("goodput", run as f64, "Mbit/s")]),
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
                figures: None,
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
