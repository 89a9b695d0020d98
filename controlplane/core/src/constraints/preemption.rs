//! Which VMs may be stopped so that a VM of higher priority fits.
//!
//! Both sides opt in, and both must be in one project, because any project can choose any priority.

use novacron_protocol::vm::TargetState;
use novacron_protocol::{HostId, VmId};

use super::dedicated;
use super::filter::{self, FilterReason};
use crate::resources::vm::admission::VmRequest;
use crate::resources::vm::preemption::{Preemption, PreemptionPhase};
use crate::resources::vm::{Vm, VmKey};
use crate::state::State;

/// Whether `vm` is waiting for a host and may start a preemption now. Victims on an unreachable
/// host may never confirm their stop, so they do not prevent another attempt.
pub(crate) fn may_preempt(state: &State, vm: &Vm) -> bool {
    let is_reachable = |victim: &Vm| victim.status.host.is_some_and(|it| state.is_connected(it));
    vm.spec.placement.preempt
        && vm.status.host.is_none()
        && vm.status.target == TargetState::Running
        && !state.victims_of(vm.meta.id).any(is_reachable)
}

/// Whether `victim` may be stopped for `vm`.
pub(crate) fn is_candidate(state: &State, vm: &Vm, victim: &Vm) -> bool {
    victim.spec.placement.preemptible
        && victim.meta.project == vm.meta.project
        && victim.spec.priority < vm.spec.priority
        && matches!(victim.status.target, TargetState::Running | TargetState::Stopped)
        && !victim.has_failed()
        && state.refusal(victim, VmRequest::Preempt).is_none()
}

/// Returns a copy of `state` in which the `victims` have released their resources.
pub(crate) fn without(state: &State, victims: impl IntoIterator<Item = VmId>) -> State {
    let mut plan = state.clone();
    for victim in victims {
        plan.release_victim(victim);
    }
    plan
}

/// Whether `host` can take the unplaced `vm`.
pub(crate) fn fits(state: &State, vm: &Vm, host: HostId) -> bool {
    state.host(host).is_some_and(|host| filter::reasons_against(state, vm, host).is_empty())
}

/// Returns every reason why the preempted `vm` cannot have its resources back on its host.
pub(crate) fn reasons_against_restart(state: &State, vm: &Vm) -> Vec<FilterReason> {
    let Some(host) = state.host_of(vm) else { return Vec::new() };
    let restarted = vm.without_preemption();
    let mut reasons = filter::reasons_against_growth(state, &restarted, host, &vm.usage());
    reasons.extend(dedicated::shortage(state, &restarted, host).map(FilterReason::Dedicated));
    reasons
}

impl State {
    /// The VMs that are stopping or stopped because of a preemption.
    pub fn preempted(&self) -> impl Iterator<Item = &Vm> {
        self.resources.vms.with_key(&VmKey::Preempted)
    }

    /// The VMs that are stopping to make room for `preemptor`.
    pub(crate) fn victims_of(&self, preemptor: VmId) -> impl Iterator<Item = &Vm> {
        self.resources.vms.with_key(&VmKey::VictimOf(preemptor))
    }

    /// Releases all resources of a VM except its disks.
    pub(crate) fn release_victim(&mut self, id: VmId) {
        let restarts = self.vm(id).is_some_and(Vm::restarts_after_preemption);
        self.set_preemption(id, Some(Preemption { phase: PreemptionPhase::Released, restarts }));
    }

    /// Sets the preemption of a VM that is not migrating, and updates its reservation to match.
    pub(crate) fn set_preemption(&mut self, id: VmId, preemption: Option<Preemption>) {
        let Some(mut vm) = self.vm(id).cloned() else { return };
        let (before, was_released) = (vm.usage(), vm.is_released());
        vm.status.preemption = preemption.map(Box::new);
        let (after, host) =
            (vm.usage(), vm.status.host.filter(|_| was_released != vm.is_released()));
        self.resources.vms.put(self.applied, vm);
        if let Some(host) = host {
            self.release(host, &before);
            self.reserve(host, &after);
            self.assign_dedicated(id, host);
        }
    }
}
