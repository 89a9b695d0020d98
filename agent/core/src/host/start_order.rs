//! Orders the start of VMs after a host boot.
//!
//! The sequence consists of the VMs with a `start_order` that should be running when the agent
//! starts. A VM waits while one with a lower number is still in the sequence.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_protocol::vm::{TargetState, VmState};
use novacron_protocol::wire::desired::{DesiredSet, DesiredVm};
use novacron_protocol::{Generation, VmId};

use crate::vm::VmReconciler;

/// How long a VM that neither starts nor fails may delay later VMs.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// The VMs that have yet to start, or whose `start_delay_s` has not passed.
#[derive(Debug)]
pub(super) struct StartSequence(BTreeMap<VmId, PendingStart>);

#[derive(Debug)]
struct PendingStart {
    order: u16,
    revision: Generation,
    was_off: bool,
    has_started: bool,
    /// When the VM leaves the sequence. `None` until it is the VM's turn.
    deadline: Option<Duration>,
}

impl StartSequence {
    pub(super) fn new(desired: &DesiredSet) -> Self {
        let mut sequence = Self(BTreeMap::new());
        sequence.extend(&desired.vms);
        sequence
    }

    /// Adds the VMs that have a `start_order`.
    pub(super) fn extend<'a>(&mut self, vms: impl IntoIterator<Item = &'a DesiredVm>) {
        let pending = |vm: &DesiredVm| {
            let (order, revision) = (vm.spec.start_order?, vm.revision);
            Some((
                vm.id,
                PendingStart {
                    order,
                    revision,
                    was_off: false,
                    has_started: false,
                    deadline: None,
                },
            ))
        };
        self.0.extend(vms.into_iter().filter_map(pending));
    }

    /// Updates the sequence from the VMs' current states. Returns the `start_order` whose turn it
    /// is, or `None` once the sequence has ended.
    pub(super) fn advance<'a>(
        &mut self,
        now: Duration,
        reconciler: impl Fn(VmId) -> Option<&'a VmReconciler>,
    ) -> Option<u16> {
        self.0.retain(|vm, pending| reconciler(*vm).is_some_and(|vm| pending.update(now, vm)));
        self.expire(now);
        let turn = self.0.values().map(|pending| pending.order).min()?;
        for pending in self.0.values_mut().filter(|pending| pending.order == turn) {
            pending.deadline.get_or_insert(now + START_TIMEOUT);
        }
        Some(turn)
    }

    /// Returns whether `vm` must wait while the VMs with the `start_order` of `turn` start.
    pub(super) fn must_wait(&self, vm: VmId, turn: Option<u16>) -> bool {
        self.0.get(&vm).is_some_and(|pending| Some(pending.order) > turn)
    }

    pub(super) fn expire(&mut self, now: Duration) {
        self.0.retain(|_, pending| pending.deadline.is_none_or(|deadline| deadline > now));
    }

    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        self.0.values().filter_map(|pending| pending.deadline).min()
    }
}

impl PendingStart {
    /// Records the state of `vm`, and returns whether it stays in the sequence.
    fn update(&mut self, now: Duration, vm: &VmReconciler) -> bool {
        let desired = vm.desired();
        // A new revision is a request made since the boot, which should not wait.
        if desired.target != TargetState::Running || desired.revision != self.revision {
            return false;
        }
        self.was_off |= vm.state().is_halted();
        match vm.observed().state {
            VmState::Failed => false,
            VmState::Running if !self.has_started => {
                self.has_started = true;
                self.deadline = Some(now + Duration::from_secs(desired.spec.start_delay_s.into()));
                // A guest that was already running when the agent started needs no delay.
                self.was_off
            }
            _ => true,
        }
    }
}
