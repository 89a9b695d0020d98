//! Proposes the steps of preemptions: stop the victims, place the preemptor, restart the victims.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use novacron_protocol::{HostId, LogIndex, VmId};

use crate::command::{Command, VmCommand};
use crate::constraints::{self, preemption};
use crate::controllers::locked_keys::LockedKeys;
use crate::resources::vm::{Vm, VmKey};
use crate::scheduler;
use crate::state::State;

/// Minimum time between two passes, because a search for victims visits every host.
const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of VMs for which one pass searches victims.
const SEARCHES_PER_PASS: usize = 8;
/// Maximum number of preempted VMs that one pass starts.
const RESTARTS_PER_PASS: usize = 64;

/// The leader's controller for preemptions. It is idle while the state does not change.
#[derive(Debug, Default)]
pub(crate) struct PreemptionController {
    next_pass: Duration,
    is_due: bool,
    /// The pending VMs that the current round has yet to examine, highest priority last.
    queue: Vec<VmId>,
    /// The log index at which the current round began. `None` once the round has proposed a
    /// command, which may get lost.
    examined: Option<LogIndex>,
}

impl PreemptionController {
    /// Returns the commands to propose. `state` must include the placements that precede them.
    pub(crate) fn reconcile(
        &mut self,
        now: Duration,
        state: &State,
        locked_keys: &LockedKeys,
        withheld: &BTreeSet<HostId>,
    ) -> Vec<Command> {
        let pending = || state.resources.vms.with_key(&VmKey::PendingPreemptor);
        self.is_due = (self.examined != Some(state.applied) || !self.queue.is_empty())
            && pending().chain(state.preempted()).next().is_some();
        if !self.is_due || now < self.next_pass {
            return Vec::new();
        }
        self.next_pass = now + INTERVAL;
        if self.queue.is_empty() {
            let mut vms: Vec<&Vm> =
                pending().filter(|vm| !locked_keys.are_needed_by(&vm.spec)).collect();
            vms.sort_by_key(|vm| (vm.spec.priority, Reverse(vm.meta.id)));
            self.queue = vms.iter().map(|vm| vm.meta.id).collect();
            self.examined = Some(state.applied);
        }
        // A host has one preemption at a time, so that two preemptors never count on the same room.
        let mut busy = withheld.clone();
        let mut commands = handovers(state, &mut busy);
        let queued = std::iter::from_fn(|| self.queue.pop()).filter_map(|id| state.vm(id));
        for vm in queued.filter(|vm| preemption::may_preempt(state, vm)).take(SEARCHES_PER_PASS) {
            if let Some((host, victims)) = scheduler::victims::choose(state, vm, &busy)
                && !constraints::is_possible(state, vm)
            {
                busy.insert(host);
                commands.push(VmCommand::Preempt { vm: vm.meta.id, host, victims }.into());
            }
        }
        commands.extend(restarts(state, busy));
        // A key is unlocked without a log entry, so the VMs that wait for one are examined again.
        if !commands.is_empty() || !locked_keys.0.is_empty() {
            self.examined = None;
        }
        commands
    }

    /// The time of the next pass, if it may have work.
    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        self.is_due.then_some(self.next_pass)
    }
}

/// Finishes the preemptions whose victims are all off. Adds the hosts of all preemptions to `busy`.
fn handovers(state: &State, busy: &mut BTreeSet<HostId>) -> Vec<Command> {
    let mut all_off = BTreeMap::new();
    for victim in state.preempted() {
        if let Some((vm, host)) = victim.preemptor().zip(victim.status.host) {
            *all_off.entry((vm, host)).or_insert(true) &= victim.is_confirmed_off();
            busy.insert(host);
        }
    }
    all_off.retain(|_, is_off| *is_off);
    all_off.into_keys().map(|(vm, host)| VmCommand::FinishPreemption { vm, host }.into()).collect()
}

/// Starts the preempted VM of highest priority that fits, on each host that is not `busy`.
fn restarts(state: &State, mut busy: BTreeSet<HostId>) -> Vec<Command> {
    let is_waiting = |vm: &&Vm| {
        vm.is_released()
            && vm.restarts_after_preemption()
            && vm.status.migration.is_none()
            && state.open_operation_of(vm.meta.id).is_none()
    };
    let mut waiting: Vec<&Vm> = state.preempted().filter(is_waiting).collect();
    waiting.sort_by_key(|vm| Reverse(vm.spec.priority));
    let restart = |vm: &Vm| {
        let host =
            state.host_of(vm).filter(|host| host.is_schedulable() && host.is_reconciled())?;
        let fits = preemption::reasons_against_restart(state, vm).is_empty();
        (fits && busy.insert(host.meta.id))
            .then(|| VmCommand::RestartPreempted { vm: vm.meta.id }.into())
    };
    waiting.into_iter().filter_map(restart).take(RESTARTS_PER_PASS).collect()
}
