//! Finds the best host without an index, in time proportional to the number of hosts.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use novacron_protocol::HostId;

use super::score::HostScorer;
use crate::constraints::filter::reasons_against_with;
use crate::constraints::platform;
use crate::resources::host::Host;
use crate::state::State;

/// Returns the best host on which the VM of `scorer` can start, other than the `excluded` ones.
pub(super) fn best_start(
    state: &State,
    scorer: &HostScorer<'_>,
    excluded: &BTreeSet<HostId>,
) -> Option<HostId> {
    best(state, scorer, |host| {
        !excluded.contains(&host.meta.id)
            && reasons_against_with(state, scorer.vm, host, &scorer.rules).is_empty()
    })
}

/// Returns the highest-scoring feasible host. Hosts that offer the VM's pinned hardware come first,
/// and ties go to the lowest id.
pub(super) fn best(
    state: &State,
    scorer: &HostScorer<'_>,
    is_feasible: impl Fn(&Host) -> bool,
) -> Option<HostId> {
    // A host is filtered and scored exactly only when its bound reaches the top of the heap.
    let bound = |host: &Host| {
        let changes_pin = !platform::keeps_pin(scorer.vm, host);
        Reverse((changes_pin, scorer.penalty_min(host), host.meta.id, false))
    };
    let allowed = state.hosts().filter(|host| scorer.rules.allows(host));
    let mut heap: BinaryHeap<_> = allowed.map(bound).collect();
    while let Some(Reverse((changes_pin, _, id, is_exact))) = heap.pop() {
        if is_exact {
            return Some(id);
        }
        if let Some(host) = state.host(id).filter(|host| is_feasible(host)) {
            let penalty = scorer.score(host, &host.status.allocated).penalty;
            heap.push(Reverse((changes_pin, penalty, id, true)));
        }
    }
    None
}
