//! What may be asked of a VM in which state, and why not.
//!
//! What lasts may be asked for at any time: the VM gets there when it can. What happens once needs a
//! VM that is known to be able to do it now, because nobody wants a reset to arrive an hour later.

use novacron_protocol::api::vm::VmStatus;
use novacron_protocol::vm::{ErrandTask, StopMode, Target};

use crate::command::VmAction;
use crate::operation::OperationKind;
use crate::vm::Vm;

const DELETING: &str = "is being deleted";
const UNHEARD: &str = "is on a host that is not heard; nobody knows what it does now";

/// What an action makes of a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Wish {
    pub(crate) kind: OperationKind,
    pub(crate) target: Target,
    pub(crate) stop_mode: StopMode,
    pub(crate) errand: Option<ErrandTask>,
}

impl Wish {
    pub(crate) fn of(action: &VmAction, vm: &Vm) -> Self {
        let (kind, target, stop_mode, errand) = match action {
            VmAction::Start => (OperationKind::StartVm, Target::Running, None, None),
            VmAction::Stop(mode) => (OperationKind::StopVm, Target::Stopped, Some(*mode), None),
            VmAction::Restart(mode) => {
                (OperationKind::RestartVm, Target::Running, Some(*mode), None)
            }
            VmAction::Delete | VmAction::DeleteAndKeepDisks => {
                (OperationKind::DeleteVm, Target::Absent, Some(StopMode::Force), None)
            }
            VmAction::Pause => (OperationKind::PauseVm, Target::Paused, None, None),
            VmAction::Resume => {
                (OperationKind::ResumeVm, Target::Running, None, Some(ErrandTask::Resume))
            }
            VmAction::Reset => (OperationKind::ResetVm, vm.target, None, Some(ErrandTask::Reset)),
            VmAction::TakeSnapshot(name) => {
                let task = ErrandTask::TakeSnapshot(name.clone());
                (OperationKind::TakeSnapshot, vm.target, None, Some(task))
            }
            VmAction::Revert(name) => {
                let task = ErrandTask::Revert(name.clone());
                (OperationKind::RevertVm, vm.target, None, Some(task))
            }
            VmAction::DeleteSnapshot(name) => {
                let task = ErrandTask::DeleteSnapshot(name.clone());
                (OperationKind::DeleteSnapshot, vm.target, None, Some(task))
            }
        };
        Self { kind, target, stop_mode: stop_mode.unwrap_or(vm.stop_mode), errand }
    }
}

/// Why `action` cannot be asked of a VM that should be `target` and is seen in `status`, as the rest of
/// a sentence that begins with the VM; `None` when it can.
pub fn refusal(action: &VmAction, target: Target, status: VmStatus) -> Option<&'static str> {
    use VmStatus::{Deleting, Failed, Paused, Stopped, Stopping};
    match (action, status) {
        (VmAction::Delete | VmAction::DeleteAndKeepDisks, _) => None,
        _ if target == Target::Absent || status == Deleting => Some(DELETING),
        (VmAction::Stop(_), _) => None,
        (VmAction::Start, Paused) => Some("is paused; resume it instead"),
        (VmAction::Start, _) => None,
        (VmAction::Restart(_), _) => match target {
            Target::Running => None,
            Target::Paused => Some("is paused; resume it first"),
            Target::Stopped | Target::Absent => Some("is stopped; start it instead"),
        },
        (VmAction::Resume, Paused) => None,
        (VmAction::Resume, _) if target == Target::Paused => None,
        (VmAction::Resume, _) => Some("is not paused"),
        (VmAction::Pause | VmAction::Reset, Stopped | Stopping | Failed) => Some("does not run"),
        _ => refusal_to_copy(target, status),
    }
}

/// The same for what needs its disks as they are now: a snapshot of them, or a clone.
pub fn refusal_to_copy(target: Target, status: VmStatus) -> Option<&'static str> {
    let status = if target == Target::Absent { VmStatus::Deleting } else { status };
    match status {
        VmStatus::Deleting => Some(DELETING),
        VmStatus::Unknown => Some(UNHEARD),
        VmStatus::Pending | VmStatus::Placed | VmStatus::Preparing => Some("has never run yet"),
        VmStatus::Running | VmStatus::Paused | VmStatus::Stopped => None,
        VmStatus::Failed => Some("has failed; what it does is not certain"),
        VmStatus::Stopping => Some("is just being stopped; wait for that"),
    }
}

/// The same for a change of its spec: another size, a disk more or less.
pub fn refusal_to_edit(target: Target) -> Option<&'static str> {
    (target == Target::Absent).then_some(DELETING)
}

/// The same for what needs a guest: its console, its screen, its agent.
pub fn refusal_to_talk(status: VmStatus) -> Option<&'static str> {
    match status {
        VmStatus::Deleting => Some(DELETING),
        VmStatus::Unknown => Some(UNHEARD),
        VmStatus::Pending | VmStatus::Placed | VmStatus::Preparing => Some("has never run yet"),
        VmStatus::Running | VmStatus::Paused | VmStatus::Stopping => None,
        VmStatus::Stopped => Some("is stopped; there is nobody to talk to"),
        VmStatus::Failed => Some("has failed; there is nobody to talk to"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::migration::Readiness;
    use std::fmt::Write as _;

    /// What a VM should be when it is seen so and nobody has asked for anything else.
    fn usual_target(status: VmStatus) -> Target {
        match status {
            VmStatus::Stopped | VmStatus::Stopping => Target::Stopped,
            VmStatus::Paused => Target::Paused,
            VmStatus::Deleting => Target::Absent,
            _ => Target::Running,
        }
    }

    /// Every verb in every state: a change here is a change of what people can do to their VMs.
    #[test]
    fn every_verb_is_taken_or_refused_as_printed_here() {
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
            ("delete", VmAction::Delete),
        ];
        let mut table = String::new();
        let mut line = |verb: &str, status: VmStatus, refusal: Option<String>| {
            let answer = refusal.map_or("done".to_owned(), |why| format!("refused: {why}"));
            writeln!(table, "{verb:<16}{status:<11}{answer}").unwrap();
        };
        let it = |why: &str| format!("it {why}");
        for (verb, action) in &actions {
            for status in VmStatus::ALL {
                line(verb, status, refusal(action, usual_target(status), status).map(it));
            }
        }
        for status in VmStatus::ALL {
            line("clone", status, refusal_to_copy(usual_target(status), status).map(it));
        }
        for status in VmStatus::ALL {
            let refusal = match Readiness::of(usual_target(status), status, "no such bus") {
                Readiness::Running | Readiness::Off => None,
                Readiness::Soon(why) | Readiness::Never(why) => Some(why),
            };
            line("migrate", status, refusal);
        }
        for status in VmStatus::ALL {
            line("edit", status, refusal_to_edit(usual_target(status)).map(it));
        }
        for status in VmStatus::ALL {
            line("console", status, refusal_to_talk(status).map(it));
        }
        insta::assert_snapshot!("verbs", table);
    }
}
