//! The host of a command that leaves the choice open.
//!
//! Releases rank hosts differently, so the proposing member chooses, and records its choice in the
//! log entry. Applying the entry only checks that the host still meets the hard constraints.

use novacron_protocol::HostId;

use crate::apply::transaction::{HostPurpose, Transaction};
use crate::constraints::filter;
use crate::constraints::rules::RuleSet;
use crate::resources::host::Host;
use crate::resources::vm::Vm;
use crate::state::State;

impl Transaction<'_> {
    /// Returns the preferred host if it suits `vm` in `state`. If an earlier entry has made it
    /// unsuitable since the proposal, returns the suitable host with the lowest id.
    pub(crate) fn choose_host(
        &self,
        state: &State,
        vm: &Vm,
        purpose: HostPurpose<'_>,
    ) -> Option<HostId> {
        let rules = RuleSet::new(state, vm);
        let suits = |host: &&Host| match purpose {
            HostPurpose::Start { excluded } => {
                !excluded.contains(&host.meta.id)
                    && !state.may_run_already(vm)
                    && filter::reasons_against_with(state, vm, host, &rules).is_empty()
            }
            HostPurpose::Migration => {
                filter::reasons_against_move_with(state, vm, host, &rules).is_empty()
            }
            HostPurpose::Replica => filter::reasons_against_replica(state, vm, host).is_empty(),
        };
        let preferred = (self.preference)(state, vm, purpose).and_then(|id| state.host(id));
        preferred.into_iter().chain(state.hosts()).find(suits).map(|host| host.meta.id)
    }
}
