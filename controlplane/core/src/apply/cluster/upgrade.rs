//! Starts, advances, rolls back and finalizes upgrades.

mod reboot;

use std::sync::Arc;

use novacron_protocol::cluster::upgrade::{
    PACKAGE_IMAGE_PREFIX, Upgrade, UpgradeNodeState as NodeState, UpgradePhase, UpgradeRequest,
};
use novacron_protocol::version::Version;
use novacron_protocol::wire::upgrade::PACKAGE_BYTES_MAX;
use novacron_protocol::{Millis, ObjectId};

use crate::apply::lifecycle::Lifecycle as _;
use crate::apply::transaction::Transaction;
use crate::command::{MemberRelease, UpgradeCommand, UpgradeProgress};
use crate::constraints::upgrade::{closed_site, plan};
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::event::EventKind;
use crate::resources::image::ImageSpec;
use crate::resources::operation::{OperationKind, OperationStatus, OperationSubject};

/// Maximum age of the control-plane backup that must precede an upgrade.
const BACKUP_AGE_MAX: Millis = Millis(3600 * 1000);

impl Transaction<'_> {
    pub(crate) fn execute_upgrade(&mut self, command: &UpgradeCommand) -> ApplyResult {
        let mut upgrade = match (command, self.open_upgrade()) {
            (UpgradeCommand::Start { id, request, members }, None) => {
                self.start_upgrade(*id, request, members)?
            }
            (UpgradeCommand::Start { .. }, Some(Upgrade { phase, .. })) => {
                return Err(conflict!(
                    "cannot start: the previous upgrade is {phase}; finalize it or roll it back"
                ));
            }
            (_, None) => return Err(conflict!("no upgrade is in progress")),
            (_, Some(upgrade)) => upgrade.clone(),
        };
        match command {
            UpgradeCommand::Start { request, .. } => {
                let kind = if request.reboot {
                    OperationKind::RebootHosts
                } else if request.system {
                    OperationKind::UpdateHosts
                } else {
                    OperationKind::Upgrade
                };
                self.begin_procedure(kind, OperationSubject::Upgrade);
            }
            UpgradeCommand::SetPaused(paused) => {
                upgrade.paused = *paused;
                let message = if *paused { "upgrade paused" } else { "upgrade resumed" };
                self.emit(EventKind::UpgradeProgressed, None, message);
            }
            UpgradeCommand::RollBack if upgrade.phase == UpgradePhase::RollingBack => {}
            UpgradeCommand::RollBack => {
                self.end_operation_on(OperationSubject::Upgrade, self.cancelled());
                self.fail_upgrade(&mut upgrade, "an operator requested it".to_owned());
            }
            UpgradeCommand::Progress { id, step, progress } => {
                if (*id, *step) != (upgrade.id, upgrade.step) {
                    return Err(conflict!("the upgrade has moved on"));
                }
                self.progress_upgrade(&mut upgrade, progress);
            }
        }
        self.store_upgrade(upgrade);
        Ok(Outcome::Done)
    }

    /// Ends the upgrade, if there is one, and raises the cluster version to `to`.
    pub(crate) fn finalize_upgrade(&mut self, to: Version) -> ApplyResult {
        if let Some(mut upgrade) = self.open_upgrade().cloned() {
            if upgrade.phase != UpgradePhase::AwaitingFinalize {
                return Err(conflict!("cannot finalize: the upgrade is still {}", upgrade.phase));
            }
            enter(&mut upgrade, UpgradePhase::Done);
            self.emit(EventKind::UpgradeFinished, None, "upgrade finalized");
            self.store_upgrade(upgrade);
        }
        if to > self.version {
            self.version = to;
            let message = format!("cluster upgraded to {to}; members can no longer be downgraded");
            self.emit(EventKind::ClusterUpgraded, None, message);
        }
        Ok(Outcome::Done)
    }

    fn start_upgrade(
        &mut self,
        id: ObjectId,
        request: &UpgradeRequest,
        members: &[MemberRelease],
    ) -> Result<Upgrade, Rejection> {
        let upgrade = plan(self, id, request, members)?;
        for package in &request.packages {
            let is_package = package.image.and_then(|id| self.image(id)).is_some_and(|image| {
                let (name, ImageSpec { boot, size }) = (image.meta.name.as_str(), &image.spec);
                name.starts_with(PACKAGE_IMAGE_PREFIX)
                    && boot.files.len() == 1
                    && size.0 <= PACKAGE_BYTES_MAX
            });
            if !is_package {
                let message = format!(
                    "cannot upgrade: each package must be an image of one file, with a name that \
                     starts with `{PACKAGE_IMAGE_PREFIX}`"
                );
                return Err(Rejection::invalid("packages", message));
            }
        }
        let has_backup = self.events.iter().any(|event| {
            event.kind == EventKind::ClusterBackedUp && self.clock - event.at <= BACKUP_AGE_MAX
        });
        if !has_backup && !request.skip_backup && !request.reboots_hosts() {
            return Err(conflict!("cannot upgrade: take a control-plane backup first"));
        }
        let nodes = upgrade.nodes.len();
        let message = match &upgrade.version {
            Some(version) => format!("upgrade of {nodes} node(s) to {version} started"),
            None if request.system => format!("system update of {nodes} host(s) started"),
            None => format!("rolling reboot of {nodes} host(s) started"),
        };
        self.emit(EventKind::UpgradeStarted, None, message);
        Ok(upgrade)
    }

    fn progress_upgrade(&mut self, upgrade: &mut Upgrade, progress: &UpgradeProgress) {
        use UpgradePhase as Phase;
        let UpgradeRequest { reboot: is_reboot, system: is_system, .. } = upgrade.request;
        match (progress, upgrade.phase) {
            (UpgradeProgress::Waiting(text), _) => upgrade.waiting_for = Some(text.clone()),
            (UpgradeProgress::Fail(reason), _) => self.fail_upgrade(upgrade, reason.clone()),
            (UpgradeProgress::Mark(marks), _) => {
                for (id, state, reason) in marks {
                    if let Some(node) = upgrade.nodes.iter_mut().find(|node| node.id == *id) {
                        let was_chosen = !matches!(node.state, NodeState::Pending);
                        (node.state, node.reason) =
                            (*state, Some(reason.clone()).filter(|it| !it.is_empty()));
                        node.running_vms.clear();
                        // A host that failed after its reboot stays cordoned.
                        if was_chosen
                            && !matches!(state, NodeState::Failed | NodeState::RollbackFailed)
                        {
                            self.end_reboot_cordon(*id);
                        }
                    }
                }
                // Other hosts of the same sites take their places, and need their own time.
                if is_system && upgrade.phase == Phase::Preparing {
                    enter(upgrade, Phase::Preparing);
                }
            }
            // The decision may have been made just before the pause.
            (UpgradeProgress::Measured(_), _) if upgrade.paused => {}
            (UpgradeProgress::Measured(baseline), _) => {
                upgrade.baseline = *baseline;
                match upgrade.request.reboots_hosts() && !upgrade.next_nodes().is_empty() {
                    true => self.drain_for_reboot(upgrade),
                    false => self.install_wave(upgrade, NodeState::Pending),
                }
            }
            (UpgradeProgress::Next, Phase::Staging) if is_system => {
                self.advance_system_update(upgrade);
            }
            (UpgradeProgress::Next, Phase::Staging) if upgrade.request.replace_members => {
                enter(upgrade, Phase::ReplacingMembers);
            }
            (UpgradeProgress::Next, Phase::Staging | Phase::ReplacingMembers) => {
                enter(upgrade, Phase::Preparing);
            }
            (UpgradeProgress::Next, Phase::Draining) => {
                self.install_wave(upgrade, NodeState::Draining);
            }
            (UpgradeProgress::Next, Phase::Installing) if !is_reboot => {
                enter(upgrade, Phase::Confirming);
            }
            (UpgradeProgress::Next, Phase::Installing | Phase::Confirming) => {
                self.finish_wave(upgrade);
            }
            (UpgradeProgress::Next, Phase::RollingBack) => {
                for from in [NodeState::Installing, NodeState::Failed, NodeState::Done] {
                    if from != NodeState::Done || !is_system {
                        self.release_wave(upgrade, from, NodeState::RolledBack);
                    }
                }
                self.roll_back_next_wave(upgrade);
            }
            (UpgradeProgress::Postpone(at), Phase::Preparing) => {
                let wave = upgrade.wave;
                for node in &mut upgrade.nodes {
                    if node.wave > wave
                        || (node.wave == wave && closed_site(self, node, *at).is_some())
                    {
                        node.wave += 1;
                    }
                }
                upgrade.nodes.sort_by_key(|node| node.wave);
                enter(upgrade, Phase::Preparing);
            }
            (UpgradeProgress::Next | UpgradeProgress::Postpone(_), _) => {}
        }
    }

    fn install_wave(&mut self, upgrade: &mut Upgrade, from: NodeState) {
        let count = set_wave_state(upgrade, from, NodeState::Installing);
        let (wave, waves) = (upgrade.wave + 1, upgrade.wave_count());
        let message = format!("wave {wave} of {waves} started with {count} node(s)");
        self.emit(EventKind::UpgradeProgressed, None, message);
        enter(upgrade, UpgradePhase::Installing);
    }

    fn finish_wave(&mut self, upgrade: &mut Upgrade) {
        self.release_wave(upgrade, NodeState::Installing, NodeState::Done);
        if upgrade.request.system {
            self.advance_system_update(upgrade);
        } else if upgrade.nodes.iter().any(|node| node.state == NodeState::Pending) {
            upgrade.wave += 1;
            enter(upgrade, UpgradePhase::Preparing);
        } else if upgrade.request.reboot {
            enter(upgrade, UpgradePhase::Done);
            self.emit(EventKind::UpgradeFinished, None, "rolling reboot finished");
        } else {
            enter(upgrade, UpgradePhase::AwaitingFinalize);
            let message = "all waves are done; finalize the upgrade or roll it back";
            self.emit(EventKind::UpgradeProgressed, None, message);
        }
    }

    fn fail_upgrade(&mut self, upgrade: &mut Upgrade, reason: String) {
        if upgrade.phase == UpgradePhase::RollingBack {
            return;
        }
        self.release_wave(upgrade, NodeState::Draining, NodeState::Pending);
        if upgrade.request.reboot || !upgrade.nodes.iter().any(|node| upgrade.needs_rollback(node))
        {
            enter(upgrade, UpgradePhase::Stopped);
            self.emit(EventKind::UpgradeFailed, None, format!("upgrade stopped: {reason}"));
        } else {
            self.emit(EventKind::UpgradeFailed, None, format!("upgrade rolls back: {reason}"));
            self.roll_back_next_wave(upgrade);
        }
        upgrade.failure = Some(reason);
    }

    fn roll_back_next_wave(&mut self, upgrade: &mut Upgrade) {
        if let Some(last) = upgrade.nodes.iter().rfind(|node| upgrade.needs_rollback(node)) {
            upgrade.wave = last.wave;
            enter(upgrade, UpgradePhase::RollingBack);
        } else {
            // The hosts of earlier waves keep a system update.
            let phase = if upgrade.request.system {
                UpgradePhase::Stopped
            } else {
                UpgradePhase::RolledBack
            };
            enter(upgrade, phase);
            self.emit(EventKind::UpgradeProgressed, None, "the rollback has ended");
        }
    }

    /// Ends the operation once `upgrade` needs an operator or has ended. A rollback that begins
    /// after that gets an operation of its own.
    fn settle_upgrade(&mut self, upgrade: &Upgrade) {
        let subject = OperationSubject::Upgrade;
        let open = self.open_operation_on(subject).map(|operation| operation.spec.kind);
        if upgrade.phase.has_ended() || upgrade.phase == UpgradePhase::AwaitingFinalize {
            let lost = upgrade.nodes.iter().find(|node| node.state == NodeState::RollbackFailed);
            let cause =
                upgrade.failure.clone().filter(|_| open != Some(OperationKind::RollBackUpgrade));
            let failure = lost.map(|node| format!("cannot roll back {node}")).or(cause);
            self.end_operation_on(subject, OperationStatus::of(failure));
        } else if upgrade.phase == UpgradePhase::RollingBack && open.is_none() {
            self.begin_procedure(OperationKind::RollBackUpgrade, subject);
        }
    }

    /// Stores `upgrade`, and deletes its packages if it has ended.
    fn store_upgrade(&mut self, upgrade: Upgrade) {
        self.settle_upgrade(&upgrade);
        let packages = upgrade.request.packages.iter().filter(|_| upgrade.phase.has_ended());
        let images: Vec<_> = packages.filter_map(|it| self.image(it.image?).cloned()).collect();
        self.upgrade = Some(Arc::new(upgrade));
        for image in images {
            // An image that a VM uses stays.
            let _ = ImageSpec::delete(self, &image);
        }
    }
}

fn enter(upgrade: &mut Upgrade, phase: UpgradePhase) {
    (upgrade.phase, upgrade.waiting_for) = (phase, None);
    upgrade.step += 1;
}

/// Moves the current wave's nodes from one state to another, and returns their number.
fn set_wave_state(upgrade: &mut Upgrade, from: NodeState, to: NodeState) -> usize {
    let wave = upgrade.wave;
    let nodes = upgrade.nodes.iter_mut().filter(|node| node.wave == wave && node.state == from);
    nodes.fold(0, |count, node| {
        node.state = to;
        count + 1
    })
}
