//! Checks that all members have the same cluster state at the same Raft log index.
//!
//! Comparing whole states is slow, so it is done only periodically. At other indexes, the check
//! compares the events that applying the entry emitted.

use std::collections::BTreeMap;

use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::event::EventScope;
use novacron_protocol::LogIndex;

use super::{Invariant, Violation};
use crate::checks::recorder::hash;

/// Number of Raft entries between comparisons of the members' complete cluster states.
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

/// Hashes the cluster events emitted by the last applied Raft entry.
fn trace(state: &State) -> u64 {
    let before = LogIndex(state.applied().0.saturating_sub(1));
    let events = state.events().after(EventScope::Everything, before).into_iter().flatten();
    events.fold(state.clock().0, |trace, event| {
        trace.rotate_left(5) ^ hash(event.message.as_bytes()) ^ event.at.0
    })
}
