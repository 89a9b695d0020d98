//! Runs one test case. A panic counts as an invariant violation.

use std::cell::RefCell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;
use std::time::Duration;

use crate::case::{Scenario, TestCase};
use crate::checks::{Invariant, Violation};
use crate::data::DataWorld;
use crate::env::trace::TraceLog;
use crate::site::SiteWorld;
use crate::world::federation::Federation;
use crate::world::{RunSummary, World};

/// An invariant violation and its simulation time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    pub violation: Violation,
    pub at: Duration,
    /// The last events before the failure, if tracing was enabled.
    pub trace_log: Vec<String>,
}

thread_local! {
    /// The message of the last panic on this thread, or an empty string if there was none. `None`
    /// while the thread is not running a simulation.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Runs `case`. Pass [`TraceLog::enabled`] to record the events before a failure.
///
/// # Errors
/// The first invariant violation.
pub fn run(case: &TestCase, trace_log: TraceLog) -> Result<RunSummary, Failure> {
    static HOOK: Once = Once::new();
    HOOK.call_once(capture_panics);
    if case.scenario == Scenario::Data {
        let mut world = DataWorld::new(case.clone());
        let ended = catch_panic(|| world.run());
        return ended.map_err(|violation| Failure {
            at: world.now(),
            trace_log: world.events_behind(&violation),
            violation,
        });
    }
    if case.scenario == Scenario::Site {
        let mut world = SiteWorld::new(case.clone(), trace_log);
        let ended = catch_panic(|| world.run());
        return ended.map_err(|violation| Failure {
            violation,
            at: world.now(),
            trace_log: world.into_trace_log(),
        });
    }
    let create = |case| World::new(case, trace_log.clone());
    let (mut world, mut peer) = (create(case.clone()), case.peer().map(create));
    let ended = catch_panic(|| match &mut peer {
        Some(peer) => Federation::new([&mut world, peer]).run(),
        None => world.run(),
    });
    let violation = match ended {
        Ok(summary) => return Ok(summary),
        Err(violation) => violation,
    };
    let (at, mut trace_log) = (world.now(), world.into_trace_log());
    trace_log
        .extend(peer.into_iter().flat_map(World::into_trace_log).map(|it| format!("peer: {it}")));
    Err(Failure { violation, at, trace_log })
}

fn catch_panic(
    run: impl FnOnce() -> Result<RunSummary, Violation>,
) -> Result<RunSummary, Violation> {
    PANIC.set(Some(String::new()));
    let ended = panic::catch_unwind(AssertUnwindSafe(run));
    let panicked = PANIC.take().unwrap_or_default();
    ended.unwrap_or_else(|_| Err(Invariant::NoPanic.violated(panicked)))
}

/// Installs a hook that captures panics on simulation threads and prints all others.
fn capture_panics() {
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        let is_captured = PANIC.with_borrow_mut(|panic| match panic {
            Some(text) => {
                *text = info.to_string();
                true
            }
            None => false,
        });
        if !is_captured {
            report(info);
        }
    }));
}
