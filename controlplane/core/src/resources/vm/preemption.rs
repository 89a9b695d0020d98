//! The state of a VM that was stopped to make room for one of higher priority.

use novacron_protocol::vm::{TargetState, VmState};
use novacron_protocol::{Generation, VmId};
use serde::{Deserialize, Serialize};

use super::Vm;

/// The preemption of a VM. It lasts until the VM starts again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preemption {
    pub phase: PreemptionPhase,
    /// Whether the VM starts again when its host has room. A user's stop request clears this.
    pub restarts: bool,
}

/// The phases of a preemption, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PreemptionPhase {
    /// The guest was told to shut down in `revision`, and its resources are still reserved.
    Stopping { preemptor: VmId, revision: Generation },
    /// The VM reserves only its disks.
    Released,
}

impl Vm {
    /// Whether a preemption has taken away the VM's CPUs, memory and devices.
    pub fn is_released(&self) -> bool {
        self.status.preemption.as_ref().is_some_and(|it| it.phase == PreemptionPhase::Released)
    }

    /// Returns a copy that needs its CPUs, memory and devices again.
    pub(crate) fn without_preemption(&self) -> Self {
        let mut vm = self.clone();
        vm.status.preemption = None;
        vm
    }

    /// Whether the VM is preempted and will start again when its host has room.
    pub(crate) fn restarts_after_preemption(&self) -> bool {
        self.status.preemption.as_ref().is_some_and(|it| it.restarts)
    }

    /// The VM that is waiting for the resources of this one.
    pub(crate) fn preemptor(&self) -> Option<VmId> {
        match self.status.preemption.as_ref()?.phase {
            PreemptionPhase::Stopping { preemptor, .. } => Some(preemptor),
            PreemptionPhase::Released => None,
        }
    }

    /// Whether the host has confirmed that the guest is off and will stay off.
    pub(crate) fn is_confirmed_off(&self) -> bool {
        let since = match self.status.preemption.as_ref().map(|it| it.phase) {
            Some(PreemptionPhase::Stopping { revision, .. }) => revision,
            _ => self.status.revision,
        };
        let seen = self.status.seen.as_ref();
        self.status.target == TargetState::Stopped
            && seen.is_some_and(|seen| seen.state == VmState::Stopped && seen.revision >= since)
    }
}
