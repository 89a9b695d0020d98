//! Rules for which user actions a VM accepts in each state.
//!
//! A request such as start or stop only sets the desired power state, and may take effect later. An
//! action that runs once, such as a reset, is accepted only if the VM's state allows it now.
//! Otherwise a reset could run long after the user expected it.

use novacron_protocol::vm::{OneShotKind, StopMode, TargetState, VmStatus};

use super::Vm;
use super::admission::VmRequest;
use crate::resources::operation::OperationKind;
pub use crate::resources::request::VmAction;

const DELETING: &str = "is being deleted";
const UNREACHABLE: &str = "is on an unreachable host, so its state is unknown";

impl VmAction {
    pub(crate) const fn request(&self) -> VmRequest {
        match self {
            Self::Start => VmRequest::Start,
            Self::Stop(StopMode::Force) => VmRequest::ForceStop,
            Self::Stop(_) => VmRequest::Stop,
            Self::Restart(_) => VmRequest::Restart,
            Self::Delete { .. } => VmRequest::Delete,
            Self::Pause => VmRequest::Pause,
            Self::Resume => VmRequest::Resume,
            Self::Reset => VmRequest::Reset,
            Self::TakeSnapshot(_) => VmRequest::TakeSnapshot,
            Self::Revert(_) => VmRequest::Revert,
            Self::DeleteSnapshot(_) => VmRequest::DeleteSnapshot,
        }
    }

    /// Whether the action asks for the power state that a VM is meant to have, and has.
    pub(crate) const fn keeps_power_state(&self, target: TargetState, status: VmStatus) -> bool {
        matches!(
            (self, target, status),
            (Self::Start, TargetState::Running, VmStatus::Running)
                | (Self::Pause, TargetState::Paused, VmStatus::Paused)
                // A stopped VM migrates as a paused domain.
                | (Self::Stop(_), TargetState::Stopped, VmStatus::Stopped | VmStatus::Paused)
        )
    }
}

/// The operation and desired state that result from a [`VmAction`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ActionIntent {
    pub(crate) kind: OperationKind,
    pub(crate) target: TargetState,
    pub(crate) stop_mode: StopMode,
    pub(crate) one_shot: Option<OneShotKind>,
}

impl ActionIntent {
    pub(crate) fn of(action: &VmAction, vm: &Vm) -> Self {
        let (kind, target, stop_mode, one_shot) = match action {
            VmAction::Start => (OperationKind::StartVm, TargetState::Running, None, None),
            VmAction::Stop(mode) => {
                (OperationKind::StopVm, TargetState::Stopped, Some(*mode), None)
            }
            VmAction::Restart(mode) => {
                (OperationKind::RestartVm, TargetState::Running, Some(*mode), None)
            }
            VmAction::Delete { .. } => {
                (OperationKind::DeleteVm, TargetState::Absent, Some(StopMode::Force), None)
            }
            VmAction::Pause => (OperationKind::PauseVm, TargetState::Paused, None, None),
            VmAction::Resume => {
                (OperationKind::ResumeVm, TargetState::Running, None, Some(OneShotKind::Resume))
            }
            VmAction::Reset => {
                (OperationKind::ResetVm, vm.status.target, None, Some(OneShotKind::Reset))
            }
            VmAction::TakeSnapshot(name) => {
                let task = OneShotKind::TakeSnapshot(name.clone());
                (OperationKind::TakeSnapshot, vm.status.target, None, Some(task))
            }
            VmAction::Revert(name) => {
                let task = OneShotKind::Revert(name.clone());
                (OperationKind::RevertVm, vm.status.target, None, Some(task))
            }
            VmAction::DeleteSnapshot(name) => {
                let task = OneShotKind::DeleteSnapshot(name.clone());
                (OperationKind::DeleteSnapshot, vm.status.target, None, Some(task))
            }
        };
        Self { kind, target, stop_mode: stop_mode.unwrap_or(vm.status.stop_mode), one_shot }
    }
}

/// Returns why a VM's power state does not allow `request`, as a phrase such as "is not paused".
/// `target` is the desired power state.
pub(crate) fn rejection(
    request: VmRequest,
    target: TargetState,
    status: VmStatus,
) -> Option<&'static str> {
    use VmRequest as R;
    use VmStatus::{Deleting, Failed, Paused, Stopped, Stopping};
    match (request, status) {
        (R::Delete | R::PlaceReplica, _) => None,
        _ if target == TargetState::Absent || status == Deleting => Some(DELETING),
        (R::Start, Paused) => Some("is paused; resume it instead"),
        (R::Restart, _) => match target {
            TargetState::Running => None,
            TargetState::Paused => Some("is paused; resume it first"),
            TargetState::Stopped | TargetState::Absent => Some("is stopped; start it instead"),
        },
        (R::Resume, _) if status != Paused && target != TargetState::Paused => {
            Some("is not paused")
        }
        (R::Rebuild, _) if target == TargetState::Paused => Some("is paused; resume it first"),
        // Another image may be the remedy.
        (R::Rebuild, Failed) => None,
        (R::Pause | R::Reset, Stopped | Stopping | Failed) => Some("is not running"),
        (R::Pause | R::Reset | R::Clone | R::MoveDisks | R::Rebuild, _)
        | (R::TakeSnapshot | R::Revert | R::DeleteSnapshot, _) => copy_rejection(status),
        _ => None,
    }
}

/// The reason why a VM cannot be snapshotted or cloned, if any.
fn copy_rejection(status: VmStatus) -> Option<&'static str> {
    match status {
        VmStatus::Deleting => Some(DELETING),
        VmStatus::Unknown => Some(UNREACHABLE),
        VmStatus::Pending | VmStatus::Placed | VmStatus::Preparing => {
            Some("has not been created yet")
        }
        VmStatus::Running | VmStatus::Paused | VmStatus::Stopped => None,
        VmStatus::Failed => Some("has failed, so its state is uncertain"),
        VmStatus::Stopping => Some("is stopping; wait until it has stopped"),
    }
}

/// The reason why a VM's console, display or guest agent is unavailable, if any.
pub fn console_rejection(status: VmStatus) -> Option<&'static str> {
    match status {
        VmStatus::Deleting => Some(DELETING),
        VmStatus::Unknown => Some(UNREACHABLE),
        VmStatus::Pending | VmStatus::Placed | VmStatus::Preparing => {
            Some("has not been created yet")
        }
        VmStatus::Running | VmStatus::Paused | VmStatus::Stopping => None,
        VmStatus::Stopped => Some("is stopped; start it first"),
        VmStatus::Failed => Some("has failed and is not running"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::vm::migration::MigrationReadiness;
    use std::fmt::Write as _;

    fn usual_target(status: VmStatus) -> TargetState {
        match status {
            VmStatus::Stopped | VmStatus::Stopping => TargetState::Stopped,
            VmStatus::Paused => TargetState::Paused,
            VmStatus::Deleting => TargetState::Absent,
            _ => TargetState::Running,
        }
    }

    /// Builds a table of the actions allowed in each VM state and compares it with a snapshot file,
    /// so that rule changes show up in review.
    #[test]
    fn action_table_matches_snapshot() {
        let name = || "s".parse().expect("a name");
        let actions = [
            ("start", VmAction::Start),
            ("stop", VmAction::Stop(StopMode::Graceful)),
            ("restart", VmAction::Restart(StopMode::Graceful)),
            ("pause", VmAction::Pause),
            ("resume", VmAction::Resume),
            ("reset", VmAction::Reset),
            ("snapshot", VmAction::TakeSnapshot(name())),
            ("revert", VmAction::Revert(name())),
            ("delete-snapshot", VmAction::DeleteSnapshot(name())),
            ("delete", VmAction::Delete { keep_disks: false, purge: false }),
        ];
        let mut table = String::new();
        let mut line = |verb: &str, status: VmStatus, rejection: Option<String>| {
            let answer = rejection.map_or("done".to_owned(), |why| format!("refused: {why}"));
            writeln!(table, "{verb:<16}{status:<11}{answer}").unwrap();
        };
        let it = |why: &str| format!("it {why}");
        for (verb, action) in &actions {
            for status in VmStatus::ALL {
                line(
                    verb,
                    status,
                    rejection(action.request(), usual_target(status), status).map(it),
                );
            }
        }
        for status in VmStatus::ALL {
            line(
                "clone",
                status,
                rejection(VmRequest::Clone, usual_target(status), status).map(it),
            );
        }
        for status in VmStatus::ALL {
            let rejection =
                match MigrationReadiness::of(usual_target(status), status, "no such bus") {
                    MigrationReadiness::Running | MigrationReadiness::Off => None,
                    MigrationReadiness::NotYet(why) | MigrationReadiness::Blocked(why) => Some(why),
                };
            line("migrate", status, rejection);
        }
        for status in VmStatus::ALL {
            line("edit", status, rejection(VmRequest::Edit, usual_target(status), status).map(it));
        }
        for status in VmStatus::ALL {
            line("console", status, console_rejection(status).map(it));
        }
        insta::assert_snapshot!("verbs", table);
    }
}
