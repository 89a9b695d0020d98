//! Chooses the hosts for a command before it enters the Raft log.

use std::cell::RefCell;
use std::collections::BTreeMap;

use novacron_protocol::HostId;

use crate::apply::HostPurpose;
use crate::command::Envelope;
use crate::resources::vm::Vm;
use crate::scheduler;
use crate::state::State;

/// Records in `envelope` the best hosts for its command, if it leaves any open.
///
/// The command runs on a copy of `state`, because it may create the VMs that need the hosts, and
/// each choice affects the next.
pub fn with_hosts(state: &State, envelope: Envelope) -> Envelope {
    if !envelope.command.needs_hosts() {
        return envelope;
    }
    let hosts = RefCell::new(BTreeMap::new());
    // A rejection is reported, and audited, when the entry is applied.
    let _ = state.clone().apply_with(state.applied().next(), &envelope, &|state, vm, purpose| {
        let host = best_host(state, vm, purpose)?;
        hosts.borrow_mut().insert(vm.meta.id, host);
        Some(host)
    });
    Envelope { hosts: Some(hosts.into_inner()), ..envelope }
}

pub(crate) fn best_host(state: &State, vm: &Vm, purpose: HostPurpose<'_>) -> Option<HostId> {
    match purpose {
        HostPurpose::Start { excluded } => scheduler::choose_except(state, vm, excluded),
        HostPurpose::Migration => scheduler::choose_move(state, vm),
        HostPurpose::Replica => scheduler::choose_replica(state, vm),
    }
}
