//! Rules for which user actions a VM accepts in each state.
//!
//! A request such as start or stop only sets the desired power state, and may take effect later. An
//! action that runs once, such as a reset, is accepted only if the VM can perform it now. If a
//! reset were queued instead, it could run long after the user expected it.

use novacron_protocol::Name;
use novacron_protocol::api::vm::VmStatus;
use novacron_protocol::vm::{OneShotKind, StopMode, TargetState};
use serde::{Deserialize, Serialize};

use super::Vm;
use crate::resources::operation::OperationKind;

const DELETING: &str = "is being deleted";
const UNREACHABLE: &str = "is on an unreachable host, so its state is unknown";

/// An action that a user requests on an existing VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VmAction {
    Start,
    Stop(StopMode),
    Restart(StopMode),
    Delete { keep_disks: bool },
    Pause,
    Resume,
    Reset,
    TakeSnapshot(Name),
    Revert(Name),
    DeleteSnapshot(Name),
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

/// Returns the reason why `action` is not allowed, or `None` if it is allowed. `target` is the VM's
/// desired power state. The reason is a phrase such as "is not paused", to be printed after the
/// VM's name.
pub fn rejection(action: &VmAction, target: TargetState, status: VmStatus) -> Option<&'static str> {
    use VmStatus::{Deleting, Failed, Paused, Stopped, Stopping};
    match (action, status) {
        (VmAction::Delete { .. }, _) => None,
        _ if target == TargetState::Absent || status == Deleting => Some(DELETING),
        (VmAction::Stop(_), _) => None,
        (VmAction::Start, Paused) => Some("is paused; resume it instead"),
        (VmAction::Start, _) => None,
        (VmAction::Restart(_), _) => match target {
            TargetState::Running => None,
            TargetState::Paused => Some("is paused; resume it first"),
            TargetState::Stopped | TargetState::Absent => Some("is stopped; start it instead"),
        },
        (VmAction::Resume, Paused) => None,
        (VmAction::Resume, _) if target == TargetState::Paused => None,
        (VmAction::Resume, _) => Some("is not paused"),
        (VmAction::Pause | VmAction::Reset, Stopped | Stopping | Failed) => Some("is not running"),
        _ => copy_rejection(target, status),
    }
}

/// The reason why a VM cannot be snapshotted or cloned, if any.
pub fn copy_rejection(target: TargetState, status: VmStatus) -> Option<&'static str> {
    let status = if target == TargetState::Absent { VmStatus::Deleting } else { status };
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

/// The reason why a VM's spec cannot be edited, if any.
pub fn edit_rejection(target: TargetState) -> Option<&'static str> {
    (target == TargetState::Absent).then_some(DELETING)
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
            ("delete", VmAction::Delete { keep_disks: false }),
        ];
        let mut table = String::new();
        let mut line = |verb: &str, status: VmStatus, rejection: Option<String>| {
            let answer = rejection.map_or("done".to_owned(), |why| format!("refused: {why}"));
            writeln!(table, "{verb:<16}{status:<11}{answer}").unwrap();
        };
        let it = |why: &str| format!("it {why}");
        for (verb, action) in &actions {
            for status in VmStatus::ALL {
                line(verb, status, rejection(action, usual_target(status), status).map(it));
            }
        }
        for status in VmStatus::ALL {
            line("clone", status, copy_rejection(usual_target(status), status).map(it));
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
            line("edit", status, edit_rejection(usual_target(status)).map(it));
        }
        for status in VmStatus::ALL {
            line("console", status, console_rejection(status).map(it));
        }
        insta::assert_snapshot!("verbs", table);
    }
}
