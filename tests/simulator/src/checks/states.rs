//! Checks that all members have the same state at the same index.
//!
//! Full comparisons are slow, so they are periodic. In between, only the events of each entry are
//! compared.

use std::collections::BTreeMap;

use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::event::EventScope;
use novacron_protocol::LogIndex;

use super::{Invariant, Violation};
use crate::checks::recorder::hash;

/// Number of entries between full comparisons.
const FULL_COMPARISON_INTERVAL: u64 = 64;

#[derive(Debug, Default)]
pub(super) struct StateChecks {
    traces: BTreeMap<LogIndex, u64>,
    whole: BTreeMap<LogIndex, State>,
}

impl StateChecks {
    pub(super) fn observe(&mut self, node: usize, state: &State) -> Result<(), Violation> {
        let index = state.applied();
        let trace = trace(state);
        let is_same = *self.traces.entry(index).or_insert(trace) == trace
            && (!index.0.is_multiple_of(FULL_COMPARISON_INTERVAL)
                || self.whole.entry(index).or_insert_with(|| state.clone()) == state);
        if is_same {
            return Ok(());
        }
        let detail =
            format!("the state of member {} at {index} differs from other members", node + 1);
        Err(Invariant::StatesAreEqual.violated(detail))
    }
}

/// A hash of the events of the last applied entry.
fn trace(state: &State) -> u64 {
    let before = LogIndex(state.applied().0.saturating_sub(1));
    let events = state.events().after(EventScope::Everything, before).into_iter().flatten();
    events.fold(state.clock().0, |trace, event| {
        trace.rotate_left(5) ^ hash(event.message.as_bytes()) ^ event.at.0
    })
}
