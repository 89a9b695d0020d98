//! What somebody did to a VM past its agent, on its way to be what the VM should be ([`OnDrift::Adopt`]).
//!
//! It becomes an order on the host, as if it had been given with `novacron --local`: journalled, and taken over by the
//! control plane once that is heard. Until then the VM's owner takes no step.

use std::time::Duration;

use novacron_protocol::migration::Motion;
use novacron_protocol::vm::{DesiredVm, OnDrift, Target};

use super::Ending;
use super::transition::State;

/// How long a VM has to stay as it was found. `virsh destroy` with a `virsh start` after it is no wish that it be off.
const SETTLED_AFTER: Duration = Duration::from_secs(2);

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Drift {
    /// What the VM was found to be, and when that is to be ordered.
    found: Option<(Target, Duration)>,
    /// The last order. It may be on its way to the disk yet, and the VM's next revision may only say it again.
    ordered: Option<Target>,
}

impl Drift {
    /// A VM that nothing was being done to has come into `state`.
    pub(super) fn handle_change(
        &mut self,
        now: Duration,
        desired: &DesiredVm,
        state: State,
        ending: Ending,
    ) {
        let wanted = self.ordered.unwrap_or(desired.target);
        let found = match (state, ending) {
            _ if !is_adopted(desired) => None,
            (State::On, _) => Some(Target::Running),
            // It is being started.
            (State::Held, _) if wanted == Target::Stopped => Some(Target::Running),
            (State::Paused, _) => Some(Target::Paused),
            (State::Off, Ending::PoweredOff | Ending::ForcedOff | Ending::Saved) => {
                Some(Target::Stopped)
            }
            _ => None,
        };
        let found = found.filter(|found| *found != wanted);
        self.found = found.map(|found| (found, now + SETTLED_AFTER));
    }

    /// Whatever is asked of the VM is newer than what was found.
    pub(super) fn handle_desired(&mut self, before: &DesiredVm, next: &DesiredVm) {
        if before.revision == next.revision {
            // An order has come into force.
            self.found.take_if(|(found, _)| *found == next.target);
            return;
        }
        let is_echo = self.ordered.take().is_some()
            && *next == DesiredVm { revision: next.revision, ..before.clone() };
        if !is_echo {
            self.forget();
        }
    }

    pub(super) fn forget(&mut self) {
        *self = Self::default();
    }

    pub(super) fn is_pending(&self) -> bool {
        self.found.is_some()
    }

    /// What is to be ordered. Says so again while that has no effect: a new revision voids an order.
    pub(super) fn poll_order(&mut self, now: Duration) -> Option<Target> {
        let (target, due) = self.found.as_mut().filter(|(_, due)| *due <= now)?;
        *due = now + SETTLED_AFTER;
        self.ordered = Some(*target);
        self.ordered
    }

    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        self.found.map(|(_, due)| due)
    }
}

/// Nobody on one host decides on a VM that is between two.
fn is_adopted(desired: &DesiredVm) -> bool {
    desired.spec.on_drift == OnDrift::Adopt
        && desired.motion == Motion::Here
        && desired.target != Target::Absent
}
