//! The rules by which a system update differs from the upgrade of a package.

use novacron_protocol::cluster::upgrade::{
    Upgrade, UpgradeNode, UpgradeNodeId, UpgradeNodeState as NodeState, UpgradePhase,
};
use novacron_protocol::vm::TargetState;
use novacron_protocol::wire::upgrade::UpdatePhase;

use super::NodeResult::{self, Mark, Waiting};
use super::health::NodeHistory;
use crate::constraints::upgrade::is_serving;
use crate::state::State;

/// Judges a host, or returns `None` if the common rules apply. `is_overdue` tells whether its timeout has passed
/// since it was last busy.
pub(super) fn judge(
    state: &State,
    upgrade: &Upgrade,
    node: &UpgradeNode,
    history: &NodeHistory,
    is_overdue: bool,
) -> Option<NodeResult> {
    use UpgradePhase::{Confirming, Installing, RollingBack, Staging};
    let is_healthy = history.latest.as_ref().is_some_and(|report| report.check.is_ok());
    Some(match (upgrade.phase, history.phase()?) {
        (Staging, UpdatePhase::UpToDate) => Mark(NodeState::UpToDate, String::new()),
        (Staging, UpdatePhase::Downloading) if is_overdue => {
            Mark(NodeState::Skipped, "its download takes too long".to_owned())
        }
        // One site's broken mirror must not hold back the others.
        (Staging, UpdatePhase::Refused) => Mark(NodeState::Skipped, history.problem()),
        (Installing, UpdatePhase::Refused) => Mark(NodeState::Failed, history.problem()),
        (Installing | Confirming, UpdatePhase::RolledBack) if is_healthy => {
            Mark(NodeState::RolledBack, history.problem())
        }
        (Installing | Confirming, UpdatePhase::RollingBack | UpdatePhase::RolledBack)
            if !is_overdue =>
        {
            Waiting(history.problem())
        }
        (Installing, UpdatePhase::Unconfirmed | UpdatePhase::Confirmed) => {
            match defect(state, node)? {
                defect if is_overdue => Mark(NodeState::Failed, defect),
                defect => Waiting(defect),
            }
        }
        // The host is not from the image, and keeps its update.
        (RollingBack, UpdatePhase::Confirmed)
            if is_healthy && node.state == NodeState::Installing =>
        {
            Mark(NodeState::Done, history.problem())
        }
        (RollingBack, UpdatePhase::Confirmed | UpdatePhase::Refused) => {
            Mark(NodeState::RollbackFailed, history.problem())
        }
        _ => return None,
    })
}

/// Names something that worked on the host before its update, and does not now.
pub(super) fn defect(state: &State, node: &UpgradeNode) -> Option<String> {
    let UpgradeNodeId::Host(id) = node.id else { return None };
    if node.has_kvm && state.host(id)?.platform().is_some_and(|platform| !platform.kvm) {
        return Some("KVM no longer works".to_owned());
    }
    let mut vms = node.running_vms.iter().filter_map(|vm| state.vm(*vm));
    vms.find(|vm| vm.status.target == TargetState::Running && !is_serving(vm))
        .map(|vm| format!("{vm} does not run as before"))
}
