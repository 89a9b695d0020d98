//! Stops VMs for one of higher priority, hands over their resources, and starts them again.
//!
//! Victims keep their reservations until all of them are off. One log entry then releases the
//! resources and places the preemptor, so the host is never overcommitted and no other VM can take
//! the room in between.

use novacron_protocol::limits::PREEMPTION_VICTIMS_MAX;
use novacron_protocol::vm::{StopMode, TargetState};
use novacron_protocol::{HostId, VmId};

use crate::apply::transaction::Transaction;
use crate::constraints::{self, preemption};
use crate::outcome::{ApplyResult, Outcome, Rejection, RejectionCode};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::vm::Vm;
use crate::resources::vm::action::VmAction;
use crate::resources::vm::admission::VmRequest;
use crate::resources::vm::preemption::{Preemption, PreemptionPhase};

impl Transaction<'_> {
    pub(crate) fn preempt(&mut self, id: VmId, host: HostId, victims: &[VmId]) -> ApplyResult {
        let vm = self.resources.vms.require(id)?;
        let is_candidate = |victim: &VmId| {
            let victim = self.vm(*victim).filter(|victim| victim.status.host == Some(host));
            victim.is_some_and(|victim| preemption::is_candidate(self, vm, victim))
        };
        let is_valid = victims.len() <= PREEMPTION_VICTIMS_MAX
            && preemption::may_preempt(self, vm)
            && victims.iter().all(is_candidate)
            && !preemption::fits(self, vm, host)
            && preemption::fits(&preemption::without(self, victims.iter().copied()), vm, host);
        if !is_valid {
            return Err(conflict!("the preemption plan for {vm} is outdated"));
        }
        let cause = format!("{vm} with priority {}", vm.spec.priority);
        for &victim in victims {
            let Some(vm) = self.vm(victim) else { continue };
            let restarts = vm.status.target == TargetState::Running;
            let message = format!("{vm} is preempted by {cause}; its disks are kept");
            self.emit(EventKind::VmPreempted, ResourceId::Vm(victim), message);
            self.retarget(victim, TargetState::Stopped, StopMode::Graceful);
            self.update_vm(victim, |status| {
                let phase = PreemptionPhase::Stopping { preemptor: id, revision: status.revision };
                status.preemption = Some(Box::new(Preemption { phase, restarts }));
                status.action = None;
            });
        }
        Ok(Outcome::Done)
    }

    pub(crate) fn finish_preemption(&mut self, id: VmId, host: HostId) -> ApplyResult {
        let victims = || self.victims_of(id).filter(|victim| victim.status.host == Some(host));
        if let Some(victim) = victims().find(|victim| !victim.is_confirmed_off()) {
            return Err(conflict!("{victim} has not stopped yet"));
        }
        let victims: Vec<VmId> = victims().map(|victim| victim.meta.id).collect();
        for victim in victims {
            self.release_victim(victim);
            self.touch(victim);
        }
        self.vacated.push(host);
        // The preemptor may have been deleted, edited or placed elsewhere while the victims stopped.
        match self.vm(id).filter(|vm| vm.status.host.is_none()) {
            Some(vm) if preemption::fits(self, vm, host) => self.place(id, host),
            _ => Ok(Outcome::Done),
        }
    }

    pub(crate) fn restart_preempted(&mut self, id: VmId) -> ApplyResult {
        let vm = self.resources.vms.require(id)?;
        if !vm.restarts_after_preemption() {
            return Err(conflict!("{vm} is not waiting to start after a preemption"));
        }
        self.check_room_to_restart(vm)?;
        let message = format!("{vm} is starting again after its preemption");
        self.emit(EventKind::VmChanged, ResourceId::Vm(id), message);
        self.update_preemption(id, &VmAction::Start);
        self.retarget(id, TargetState::Running, StopMode::Graceful);
        Ok(Outcome::Done)
    }

    /// Checks that a preempted VM can have its resources back.
    pub(crate) fn check_room_to_restart(&self, vm: &Vm) -> Result<(), Rejection> {
        self.admit(vm, VmRequest::EndPreemption)?;
        let reasons = preemption::reasons_against_restart(self, vm);
        if reasons.is_empty() {
            return Ok(());
        }
        let reasons = constraints::describe(vm, &reasons);
        let message = format!(
            "cannot start {vm}: it was preempted, and its host has no room: {reasons}; migrate it \
             to another host"
        );
        Err(Rejection::new(RejectionCode::Infeasible, message))
    }

    /// Updates the preemption of a VM for an accepted `action`.
    pub(crate) fn update_preemption(&mut self, id: VmId, action: &VmAction) {
        let current = self.vm(id).and_then(|vm| vm.status.preemption.as_deref().copied());
        match (current, action) {
            (Some(_), VmAction::Start) => {
                self.set_preemption(id, None);
                self.update_vm(id, |status| status.action = None);
            }
            (Some(current), VmAction::Stop(_) | VmAction::Delete { .. }) => {
                let stays_off = Box::new(Preemption { restarts: false, ..current });
                self.update_vm(id, |status| status.preemption = Some(stays_off));
            }
            _ => {}
        }
    }
}
