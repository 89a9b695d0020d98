//! Drives rolling upgrades, reboots and system updates.
//!
//! The Raft log holds the plan and its phase. The leader repeatedly sends [`UpgradeController::requests`],
//! passes the responses to [`UpgradeController::handle_report`], and proposes the result of
//! [`UpgradeController::reconcile`]. A new leader repeats the observations of the current phase.
//!
//! Members of different releases must apply the log identically, so new commands and behaviour stay
//! disabled until an operator finalizes the upgrade, which raises [`State::version`].

mod health;
mod system;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use novacron_protocol::cluster::upgrade::{
    Upgrade, UpgradeNode, UpgradeNodeId, UpgradeNodeState as NodeState, UpgradePhase,
    UpgradeRequest,
};
use novacron_protocol::version::Version;
use novacron_protocol::vm::TargetState;
use novacron_protocol::wire::upgrade::{NodeAction, NodeReport, NodeRequest, UpdatePhase};
use novacron_protocol::{MemberId, ObjectId, Timestamp};

use self::health::NodeHistory;
use crate::command::{Command, UpgradeCommand, UpgradeProgress};
use crate::constraints::upgrade::closed_site;
use crate::resources::member::{Member, MemberRole};
use crate::state::State;

/// Time over which a wave's baseline is measured, unless its observation time is shorter.
const BASELINE_TIME: Duration = Duration::from_secs(10);
/// Time after which a missing updater stops the upgrade. It allows for a restart of the updater.
const UPDATER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a node may install or remove a package before its timeout starts.
const BUSY_MAX: Duration = Duration::from_secs(600);
/// The same for the updates of an operating system.
const SYSTEM_BUSY_MAX: Duration = Duration::from_secs(2 * 3600);
/// Minimum interval between log entries that only say what a phase waits for.
const NOTE_INTERVAL: Duration = Duration::from_secs(15);
/// Limits that keep a command within the size of a Raft entry.
const MARKS_MAX: usize = 100;
const REASON_CHARS_MAX: usize = 300;

/// Returns the newest protocol version that all members support, or `None` if one is unreachable.
///
/// `negotiated` returns the version agreed with a member.
pub fn common_version(
    state: &State,
    negotiated: impl Fn(MemberId) -> Option<Version>,
) -> Option<Version> {
    state.members().map(|member| negotiated(member.meta.id)).min()?
}

/// The leader's observations during one phase of an upgrade.
#[derive(Debug, Default)]
pub struct UpgradeController {
    step: Option<(ObjectId, u32)>,
    entered_at: Duration,
    noted_at: Duration,
    nodes: BTreeMap<UpgradeNodeId, NodeHistory>,
    /// Since when the updater of a node has not answered.
    updater_errors: BTreeMap<UpgradeNodeId, Duration>,
}

/// The state of one node in the current phase.
enum NodeResult {
    Ready,
    Waiting(String),
    /// The node leaves the phase in this state.
    Mark(NodeState, String),
    /// The upgrade cannot go on.
    Fatal(String),
}

impl UpgradeController {
    /// Returns the requests to send now. Call this before each round of reports. `at` is the wall-clock
    /// time, for the maintenance windows of sites.
    pub fn requests(
        &mut self,
        now: Duration,
        at: Timestamp,
        state: &State,
    ) -> Vec<(UpgradeNodeId, NodeRequest)> {
        let Some(upgrade) = state.upgrade() else { return Vec::new() };
        let step = Some((upgrade.id, upgrade.step));
        let awaits_window = window_delay(state, upgrade, at).is_some();
        if self.step != step || is_held(upgrade) || awaits_window {
            *self = Self { step, entered_at: now, noted_at: now, ..Self::default() };
        }
        if awaits_window {
            return Vec::new();
        }
        let request = |id, action| (id, NodeRequest { upgrade: upgrade.id, action });
        if upgrade.phase == UpgradePhase::ReplacingMembers {
            let ids = state.members().map(|member| UpgradeNodeId::Member(member.meta.id));
            return ids.map(|id| request(id, NodeAction::Report)).collect();
        }
        let is_staged = |node: &UpgradeNode| {
            let phase = self.nodes.get(&node.id).and_then(NodeHistory::phase);
            upgrade.phase == UpgradePhase::Staging && phase == Some(UpdatePhase::Staged)
        };
        let nodes = participants(upgrade).filter(|node| !is_staged(node));
        nodes.filter_map(|node| Some(request(node.id, action(state, upgrade, node)?))).collect()
    }

    /// Records a node's response. `state` is the one that was passed to [`Self::requests`].
    pub fn handle_report(
        &mut self,
        now: Duration,
        state: &State,
        node: UpgradeNodeId,
        report: NodeReport,
    ) {
        let Some(upgrade) = state.upgrade() else { return };
        let phase = report.update.as_ref().ok().map(|update| update.phase);
        let is_new = upgrade.version.as_ref() == Some(&report.version);
        let is_expected = match upgrade.phase {
            UpgradePhase::Installing if upgrade.request.reboot => {
                phase == Some(UpdatePhase::Rebooted)
            }
            // The observation begins once the VMs are back, because their start loads the host.
            UpgradePhase::Installing if upgrade.request.system => {
                matches!(phase, Some(UpdatePhase::Unconfirmed | UpdatePhase::Confirmed))
                    && upgrade
                        .wave_nodes()
                        .any(|it| it.id == node && system::defect(state, it).is_none())
            }
            UpgradePhase::Installing => is_new && phase == Some(UpdatePhase::Unconfirmed),
            UpgradePhase::ReplacingMembers => is_new,
            _ => true,
        };
        if phase.is_some() {
            self.updater_errors.remove(&node);
        } else {
            self.updater_errors.entry(node).or_insert(now);
        }
        self.nodes.entry(node).or_default().record(now, report, is_expected);
    }

    /// Returns the command to propose, if any. `at` and `state` are those passed to
    /// [`Self::requests`].
    pub fn reconcile(&mut self, now: Duration, at: Timestamp, state: &State) -> Option<Command> {
        let upgrade = state.upgrade().filter(|it| self.step == Some((it.id, it.step)))?;
        let delay = window_delay(state, upgrade, at);
        let is_too_soon = delay.is_none() && now < self.noted_at + NOTE_INTERVAL;
        let progress = delay.or_else(|| self.decide(now, state, upgrade))?;
        if let UpgradeProgress::Waiting(text) = &progress {
            if is_too_soon || upgrade.waiting_for.as_ref() == Some(text) {
                return None;
            }
            self.noted_at = now;
        }
        let (id, step) = (upgrade.id, upgrade.step);
        Some(Command::Upgrade(UpgradeCommand::Progress { id, step, progress }))
    }

    fn decide(&self, now: Duration, state: &State, upgrade: &Upgrade) -> Option<UpgradeProgress> {
        use UpgradePhase as Phase;
        if upgrade.phase.has_ended() || upgrade.phase == Phase::AwaitingFinalize || is_held(upgrade)
        {
            return None;
        }
        if upgrade.phase == Phase::ReplacingMembers {
            return Some(self.await_new_members(state, upgrade));
        }
        if upgrade.phase != Phase::RollingBack
            && let Some(reason) = excess_failure(upgrade)
        {
            return Some(UpgradeProgress::Fail(shorten(&reason)));
        }
        let (mut marks, mut waiting, silent) = (Vec::new(), None, NodeHistory::default());
        for node in participants(upgrade) {
            let history = self.nodes.get(&node.id).unwrap_or(&silent);
            match self.judge(now, state, upgrade, node, history) {
                NodeResult::Ready => {}
                NodeResult::Waiting(text) => _ = waiting.get_or_insert(format!("{node}: {text}")),
                NodeResult::Mark(to, reason) => marks.push((node.id, to, shorten(&reason))),
                NodeResult::Fatal(text) => {
                    return Some(UpgradeProgress::Fail(shorten(&format!("{node}: {text}"))));
                }
            }
        }
        if !marks.is_empty() {
            marks.truncate(MARKS_MAX);
            return Some(UpgradeProgress::Mark(marks));
        }
        if let Some(member) = blocking_member(state, upgrade) {
            waiting = Some(format!("{member} is unreachable; start or remove it"));
        }
        let sample =
            || health::sample(participants(upgrade).filter_map(|node| self.nodes.get(&node.id)));
        Some(match (waiting, upgrade.phase) {
            (Some(text), _) => UpgradeProgress::Waiting(shorten(&text)),
            (None, Phase::Preparing) if lacks_canary(upgrade) => UpgradeProgress::Fail(
                "no host of the first wave is reachable and healthy".to_owned(),
            ),
            (None, Phase::Preparing) => UpgradeProgress::Measured(sample()),
            // A host that has just booted is slower than before.
            (None, Phase::Installing) if upgrade.request.system => UpgradeProgress::Next,
            (None, Phase::Installing) => match health::regression(upgrade.baseline, sample()) {
                Some(text) => UpgradeProgress::Fail(format!("wave {}: {text}", upgrade.wave + 1)),
                None => UpgradeProgress::Next,
            },
            (None, _) => UpgradeProgress::Next,
        })
    }

    fn judge(
        &self,
        now: Duration,
        state: &State,
        upgrade: &Upgrade,
        node: &UpgradeNode,
        history: &NodeHistory,
    ) -> NodeResult {
        use NodeResult::{Fatal, Mark, Ready, Waiting};
        let exists = match node.id {
            UpgradeNodeId::Member(id) => state.member(id).is_some(),
            UpgradeNodeId::Host(id) => state.host(id).is_some(),
        };
        if !exists {
            return Mark(NodeState::Skipped, "removed from the cluster".to_owned());
        }
        let [observe, timeout] = [upgrade.request.observe_s, upgrade.request.timeout_s]
            .map(|seconds| Duration::from_secs(seconds.into()));
        let is_overdue = |since: Option<Duration>| now > since.unwrap_or(self.entered_at) + timeout;
        let is_silent = is_overdue(history.contacted_at);
        let busy_max = if upgrade.request.system { SYSTEM_BUSY_MAX } else { BUSY_MAX };
        let busy_at = history.busy_at.unwrap_or(self.entered_at).min(self.entered_at + busy_max);
        let phase = history.phase();
        if upgrade.request.system
            && let Some(result) =
                system::judge(state, upgrade, node, history, is_overdue(Some(busy_at)))
        {
            return result;
        }
        match upgrade.phase {
            UpgradePhase::Staging => {
                let error_at = self.updater_errors.get(&node.id);
                match phase {
                    Some(UpdatePhase::Staged) => Ready,
                    Some(_) if upgrade.request.reboot => Ready,
                    Some(UpdatePhase::Refused) => Fatal(history.problem()),
                    _ if is_silent && !node.is_member() => {
                        Mark(NodeState::Skipped, "unreachable".to_owned())
                    }
                    None if !upgrade.request.system
                        && error_at
                            .zip(history.contacted_at)
                            .is_some_and(|(since, at)| at >= *since + UPDATER_TIMEOUT) =>
                    {
                        Fatal(history.problem())
                    }
                    None if upgrade.request.system
                        && error_at.is_some_and(|at| is_overdue(Some(*at))) =>
                    {
                        Mark(NodeState::Skipped, history.problem())
                    }
                    _ => Waiting(history.problem()),
                }
            }
            UpgradePhase::Preparing if history.is_healthy_for(observe.min(BASELINE_TIME)) => Ready,
            UpgradePhase::Preparing if !node.is_member() && is_overdue(history.healthy_since) => {
                Mark(NodeState::Skipped, format!("not healthy beforehand: {}", history.problem()))
            }
            UpgradePhase::Draining => drain_result(state, upgrade, node),
            UpgradePhase::Installing | UpgradePhase::Confirming
                if matches!(phase, Some(UpdatePhase::RollingBack | UpdatePhase::RolledBack)) =>
            {
                Mark(NodeState::Failed, history.problem())
            }
            UpgradePhase::Installing => match &history.failure {
                Some(failure) => Mark(NodeState::Failed, failure.clone()),
                None if is_silent => Mark(NodeState::Failed, "it does not respond".to_owned()),
                None if history.is_healthy_for(observe) => Ready,
                None if history.healthy_since.is_some() => Waiting("being observed".to_owned()),
                None if is_overdue(Some(busy_at)) => Mark(NodeState::Failed, history.problem()),
                None => Waiting(history.problem()),
            },
            UpgradePhase::Confirming if phase == Some(UpdatePhase::Confirmed) => Ready,
            UpgradePhase::Confirming if is_overdue(None) => {
                Mark(NodeState::Failed, "it did not confirm the new version".to_owned())
            }
            UpgradePhase::RollingBack => {
                let is_back = history.latest.as_ref().is_some_and(|report| {
                    report.version == node.from && (report.check.is_ok() || !node.is_member())
                });
                // Twice the timeout leaves time for a node that rolls back by itself. The next
                // member always waits for this one, to keep the quorum.
                let is_lost = is_overdue(Some(busy_at + timeout));
                match is_back
                    && matches!(phase, Some(UpdatePhase::RolledBack | UpdatePhase::NotStarted))
                {
                    true => Ready,
                    false if is_lost && !node.is_member() => {
                        Mark(NodeState::RollbackFailed, history.problem())
                    }
                    false => Waiting(history.problem()),
                }
            }
            _ => Waiting(history.problem()),
        }
    }

    fn await_new_members(&self, state: &State, upgrade: &Upgrade) -> UpgradeProgress {
        let observe = Duration::from_secs(upgrade.request.observe_s.into());
        let old = state.members().find(|member| {
            let history = self.nodes.get(&UpgradeNodeId::Member(member.meta.id));
            member.status.role != MemberRole::Voter
                || !history.is_some_and(|it| it.is_healthy_for(observe))
        });
        old.map_or(UpgradeProgress::Next, |member| {
            UpgradeProgress::Waiting(format!(
                "{member} is not a healthy voter of the new version; replace it with `novacron \
                 member add --replace {}`",
                member.meta.name
            ))
        })
    }
}

fn is_held(upgrade: &Upgrade) -> bool {
    upgrade.paused && upgrade.phase == UpgradePhase::Preparing
}

/// Holds back the hosts of the next wave whose sites are outside their maintenance windows. The others
/// go first, because the windows of different sites may never coincide.
fn window_delay(state: &State, upgrade: &Upgrade, at: Timestamp) -> Option<UpgradeProgress> {
    // A drain can take hours, and a reboot must not follow it into the opening hours.
    if upgrade.phase == UpgradePhase::Draining && upgrade.request.system {
        let late = participants(upgrade).filter(|node| closed_site(state, node, at).is_some());
        let marks = Vec::from_iter(
            late.take(MARKS_MAX).map(|node| (node.id, NodeState::Pending, String::new())),
        );
        return (!marks.is_empty()).then_some(UpgradeProgress::Mark(marks));
    }
    if upgrade.phase != UpgradePhase::Preparing {
        return None;
    }
    let site = participants(upgrade).find_map(|node| closed_site(state, node, at))?;
    Some(match participants(upgrade).all(|node| closed_site(state, node, at).is_some()) {
        true => UpgradeProgress::Waiting(format!("site {site} is outside its maintenance windows")),
        false => UpgradeProgress::Postpone(at),
    })
}

/// Returns an unreachable member, if the next step could restart another and so cost the quorum. A
/// host may run a member too.
fn blocking_member<'a>(state: &'a State, upgrade: &Upgrade) -> Option<&'a Member> {
    let member = state.members().find(|member| {
        let is_in_wave = |it: &UpgradeNode| it.id == UpgradeNodeId::Member(member.meta.id);
        member.status.unreachable_since.is_some()
            && !(upgrade.phase == UpgradePhase::RollingBack && upgrade.wave_nodes().any(is_in_wave))
    })?;
    match upgrade.phase {
        UpgradePhase::Preparing | UpgradePhase::Draining => Some(member),
        UpgradePhase::RollingBack if participants(upgrade).any(UpgradeNode::is_member) => {
            Some(member)
        }
        _ => None,
    }
}

/// The nodes that take part in the current phase.
fn participants(upgrade: &Upgrade) -> impl Iterator<Item = &UpgradeNode> {
    let next = BTreeSet::from_iter(upgrade.next_nodes().iter().map(|node| node.id));
    upgrade.nodes.iter().filter(move |node| {
        let is_in_wave = node.wave == upgrade.wave && !is_held(upgrade);
        match upgrade.phase {
            UpgradePhase::Staging => node.state == NodeState::Pending,
            UpgradePhase::Preparing => is_in_wave && next.contains(&node.id),
            UpgradePhase::Draining => is_in_wave && node.state == NodeState::Draining,
            UpgradePhase::Installing | UpgradePhase::Confirming => {
                is_in_wave && node.state == NodeState::Installing
            }
            UpgradePhase::RollingBack => is_in_wave && upgrade.needs_rollback(node),
            _ => false,
        }
    })
}

fn action(state: &State, upgrade: &Upgrade, node: &UpgradeNode) -> Option<NodeAction> {
    Some(match (upgrade.phase, node.package) {
        (UpgradePhase::Staging, _) if upgrade.request.system => NodeAction::StageSystem,
        (UpgradePhase::Installing, _) if upgrade.request.system => {
            NodeAction::UpdateSystem { timeout_s: upgrade.request.timeout_s }
        }
        (UpgradePhase::Staging, Some(index)) => {
            let package = upgrade.request.packages.get(index as usize)?;
            let boot = state.image(package.image?)?.spec.boot.clone();
            NodeAction::Stage { package: boot, signature: package.signature.clone() }
        }
        (UpgradePhase::Installing, Some(_)) => {
            NodeAction::Install { timeout_s: upgrade.request.timeout_s }
        }
        (UpgradePhase::Installing, None) => NodeAction::Reboot,
        (UpgradePhase::Confirming, _) => NodeAction::Confirm,
        (UpgradePhase::RollingBack, _)
            if !node.is_member() || blocking_member(state, upgrade).is_none() =>
        {
            NodeAction::RollBack
        }
        _ => NodeAction::Report,
    })
}

fn has_upgraded_host(upgrade: &Upgrade) -> bool {
    upgrade.nodes.iter().any(|node| !node.is_member() && node.state == NodeState::Done)
}

/// Whether all hosts of the first wave were skipped. A larger wave must not go first, and the cause
/// may be the members' new version.
fn lacks_canary(upgrade: &Upgrade) -> bool {
    let is_skipped_host =
        |node: &UpgradeNode| !node.is_member() && node.state == NodeState::Skipped;
    !upgrade.request.reboots_hosts()
        && !has_upgraded_host(upgrade)
        && upgrade.wave_nodes().all(is_skipped_host)
}

/// Describes a failed node if the failures exceed the limit. No member may fail, and no host before
/// another has succeeded.
fn excess_failure(upgrade: &Upgrade) -> Option<String> {
    let failed = || upgrade.nodes.iter().filter(|node| upgrade.has_failed(node));
    let limit = if has_upgraded_host(upgrade) { upgrade.request.failures_max as usize } else { 0 };
    let node = failed().nth(limit)?;
    Some(format!("{node}: {}", node.reason.as_deref().unwrap_or_default()))
}

fn drain_result(state: &State, upgrade: &Upgrade, node: &UpgradeNode) -> NodeResult {
    let UpgradeNodeId::Host(id) = node.id else { return NodeResult::Ready };
    let Some(host) = state.host(id) else { return NodeResult::Ready };
    if host.status.drain.is_some() {
        return NodeResult::Waiting("its VMs are migrating".to_owned());
    }
    let UpgradeRequest { system, stop_vms, .. } = upgrade.request;
    let mut vms = state.vms_on(id).filter(|vm| !system || vm.status.target != TargetState::Stopped);
    let obstacle = match vms.next() {
        _ if stop_vms => return NodeResult::Ready,
        _ if host.spec.cordon.is_none() => "it was uncordoned".to_owned(),
        Some(_) => format!(
            "the drain left VMs on it; see `novacron host drain {} --dry-run`, or add --stop-vms",
            node.name
        ),
        None => return NodeResult::Ready,
    };
    if system {
        NodeResult::Mark(NodeState::Skipped, obstacle)
    } else {
        NodeResult::Fatal(obstacle)
    }
}

/// Bounds text that may come from a node.
fn shorten(text: &str) -> String {
    text.chars().take(REASON_CHARS_MAX).collect()
}
