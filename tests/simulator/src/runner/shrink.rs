//! Shrinks a failed test case to a shorter run with fewer faults and clients.

use std::time::{Duration, Instant};

use crate::case::TestCase;
use crate::checks::Invariant;
use crate::env::trace::TraceLog;
use crate::runner::run::{Failure, run};

/// Searches for a smaller test case that violates the same invariant as `failure`. The search stops
/// after the wall-clock time `budget`.
pub fn shrink(case: &TestCase, failure: &Failure, budget: Duration) -> TestCase {
    let mut search = Search {
        rule: failure.violation.invariant,
        best: case.clone(),
        until: Instant::now() + budget,
    };
    search.shorten(failure.at);
    search.drop_faults();
    search.drop_clients();
    search.best
}

struct Search {
    rule: Invariant,
    best: TestCase,
    until: Instant,
}

impl Search {
    /// Runs `case`, and keeps it as the smallest failing test case if it violates the same
    /// invariant as the original failure. Returns whether it was kept.
    fn try_case(&mut self, case: TestCase) -> bool {
        if Instant::now() >= self.until || case == self.best {
            return false;
        }
        let fails = run(&case, TraceLog::default())
            .is_err_and(|failure| failure.violation.invariant == self.rule);
        if fails {
            self.best = case;
        }
        fails
    }

    fn shorten(&mut self, failed_at: Duration) {
        // To shorten a failing simulation, first try to end it soon after the invariant violation.
        // Leave time for the fault-free periods at the start and end of every run.
        let shortest = self.best.with_length(Duration::ZERO).length;
        if self.try_case(self.best.with_length(failed_at + shortest)) {
            return;
        }
        while self.try_case(self.best.with_length(self.best.length / 2)) {}
    }

    /// Removes faults that are not needed to reproduce the failure. Tries to omit half of the
    /// faults at a time, then a quarter, and so on down to single faults.
    fn drop_faults(&mut self) {
        let mut size = self.best.faults.len().div_ceil(2);
        while size > 0 {
            let mut at = 0;
            while at < self.best.faults.len() {
                let mut smaller = TestCase { is_altered: true, ..self.best.clone() };
                smaller.faults.drain(at..(at + size).min(smaller.faults.len()));
                if !self.try_case(smaller) {
                    at += size;
                }
            }
            size /= 2;
        }
    }

    fn drop_clients(&mut self) {
        while self.best.clients > 1 {
            let clients = self.best.clients - 1;
            let fewer = TestCase { clients, is_altered: true, ..self.best.clone() };
            if !self.try_case(fewer) {
                return;
            }
        }
    }
}
