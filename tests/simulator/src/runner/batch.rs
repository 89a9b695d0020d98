//! Runs many seeds in parallel on all CPUs.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};

use crate::case::{CaseLimits, TestCase};
use crate::env::trace::TraceLog;
use crate::runner::run::{Failure, run};
use crate::world::RunSummary;

/// A test case with its result.
pub type CaseResult = (TestCase, Result<RunSummary, Failure>);

/// Runs `seeds` consecutive seeds from `first`, and passes each result to `on_result`.
pub fn run_seeds(
    first: u64,
    seeds: u64,
    limits: &CaseLimits,
    mut on_result: impl FnMut(CaseResult),
) {
    let next = AtomicU64::new(first);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        let (outcomes_tx, outcomes) = channel();
        for _ in 0..threads {
            let (outcomes_tx, next) = (outcomes_tx.clone(), &next);
            scope.spawn(move || work(next, first + seeds, limits, &outcomes_tx));
        }
        drop(outcomes_tx);
        outcomes.into_iter().for_each(&mut on_result);
    });
}

fn work(next: &AtomicU64, end: u64, limits: &CaseLimits, outcomes_tx: &Sender<CaseResult>) {
    loop {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if seed >= end {
            return;
        }
        let case = TestCase::new(seed, limits);
        let result = run(&case, TraceLog::default());
        if outcomes_tx.send((case, result)).is_err() {
            return;
        }
    }
}
