//! Describes an open operation: how far it is, and what cancelling it would do.

use novacron_protocol::cluster::upgrade::{Upgrade, UpgradeNodeState, UpgradePhase};
use novacron_protocol::identity::pki::CaPhase;
use novacron_protocol::import::batch::ImportState;
use novacron_protocol::import::job::ObservedImport;
use novacron_protocol::vm::VmState;
use novacron_protocol::vm::rebuild::RebuildPhase;
use novacron_protocol::wire::desired::ObservedVm;

use crate::constraints::{self, drain};
use crate::outcome::Rejection;
use crate::resources::import::BatchEntry;
use crate::resources::member::MemberRole;
use crate::resources::operation::{Operation, OperationKind, OperationSpec, OperationSubject};
use crate::resources::vm::{ObservedState, Vm};
use crate::state::State;

/// How far an open operation is, according to the replicated state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OperationStep {
    /// One word, such as `copying`.
    pub phase: String,
    /// The completed share of the work, if the state records it.
    pub percent: Option<u8>,
    /// Why the operation has not finished.
    pub detail: String,
}

/// What cancelling an operation does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CancelEffect {
    /// One or two sentences for a user who is about to cancel.
    pub text: &'static str,
    /// Whether a VM is deleted that its guest may have written to.
    pub deletes_vm: bool,
}

fn step(phase: &(impl ToString + ?Sized), detail: impl Into<String>) -> OperationStep {
    OperationStep { phase: phase.to_string(), percent: None, detail: detail.into() }
}

impl OperationStep {
    /// Sets the share of the work to `done` of `total` parts.
    #[must_use]
    pub fn with_parts(self, done: usize, total: usize) -> Self {
        let percent = (done.min(total) * 100).checked_div(total);
        Self { percent: percent.and_then(|percent| u8::try_from(percent).ok()), ..self }
    }
}

impl State {
    /// Describes what cancelling `operation` would do now.
    ///
    /// # Errors
    /// If the operation cannot be cancelled, or no longer.
    pub fn cancel_effect(&self, operation: &Operation) -> Result<CancelEffect, Rejection> {
        use OperationKind as Kind;
        if !operation.is_open() {
            return Err(conflict!("the operation has ended: {}", operation.status.state));
        }
        let OperationSpec { kind, subject, previous_target, .. } = operation.spec;
        let text = match (kind, subject) {
            _ if operation.status.queued.is_some() => {
                "The request does not run. Of the VM's later requests, only a stop still does."
            }
            (Kind::CreateVm | Kind::CloneVm, OperationSubject::Vm(vm)) => {
                self.resources.vms.require(vm)?.check_deletable()?;
                return Ok(CancelEffect { text: "This deletes the new VM.", deletes_vm: true });
            }
            (Kind::DeleteVm, OperationSubject::Vm(vm)) => {
                self.check_undoable(self.resources.vms.require(vm)?)?;
                "The VM stays. If its host has already deleted it, it comes back from the trash."
            }
            (Kind::MigrateVm, OperationSubject::Vm(vm)) => {
                if !self.vm(vm).is_some_and(|vm| vm.is_transferring() || vm.can_cancel_move()) {
                    return Err(conflict!(
                        "cannot cancel the migration: the switchover has happened; migrate the VM \
                         back instead",
                    ));
                }
                "The VM stays on its current host."
            }
            (Kind::FailOver | Kind::FailBack, OperationSubject::RecoveryPlan(plan)) => {
                if !self.resources.recovery_plans.require(plan)?.is_handing_over() {
                    return Err(conflict!(
                        "only the owner can cancel {kind}, until it has handed the VMs over"
                    ));
                }
                "The VMs stay in this cluster, and those that were stopped start again."
            }
            (Kind::StartVm, _) if previous_target.is_some() => {
                "The VM returns to its previous state."
            }
            (Kind::MoveDisks, _) => "The copy stops. Disks that have moved stay in the new pool.",
            (Kind::MoveVolume, _) => "The copy stops, and the volume stays in its pool.",
            (Kind::CreateBackup, _) => "The backup stops. Earlier backups are not affected.",
            (Kind::RestoreVm, _) => {
                "Unless the disks are already replaced, the VM keeps them. A new VM is deleted."
            }
            (Kind::RebuildVm, _) => {
                "Unless the new guest has passed its check, the VM keeps or gets back its root disk."
            }
            (Kind::ImportVm, _) => {
                "Unless the cutover has succeeded, the copy is deleted and the VM stays on its source."
            }
            (Kind::TestBackup | Kind::TestFailover, _) => "The test stops and its VMs are deleted.",
            (Kind::DrainHost | Kind::Rebalance, _) => {
                "No further migrations start. VMs that have moved stay where they are."
            }
            (Kind::Upgrade, _) => "The upgraded nodes return to their previous version.",
            (Kind::RebootHosts, _) => "No further hosts reboot.",
            (Kind::UpdateHosts, _) => {
                "No further hosts update. Those that are updating return to their previous system, if they can."
            }
            (Kind::RunDrill, _) => "The fault ends, and the drill is recorded as aborted.",
            (_, OperationSubject::Repository(_)) => "The task stops. Its completed steps stay.",
            _ => return Err(conflict!("{kind} cannot be cancelled; wait for it to finish")),
        };
        Ok(CancelEffect { text, deletes_vm: false })
    }

    /// Describes how far the open `operation` is.
    pub fn operation_step(&self, operation: &Operation) -> OperationStep {
        let found = self.step_of(operation);
        found.unwrap_or_else(|| step("ending", "its subject is gone"))
    }

    fn step_of(&self, operation: &Operation) -> Option<OperationStep> {
        if let Some(queued) = &operation.status.queued {
            let earlier = self.operation(*queued.after.first()?)?;
            let (kind, id) = (earlier.spec.kind, earlier.meta.id);
            return Some(step("queued", format!("{kind} {id} must end first")));
        }
        Some(match operation.spec.subject {
            OperationSubject::Vm(vm) if self.vm(vm).is_none() => {
                let pool = self.pool_removing(vm)?;
                step("waiting", format!("the manager of {pool} has not listed the volume yet"))
            }
            OperationSubject::Vm(vm) => self.vm_step(operation.spec.kind, self.vm(vm)?),
            OperationSubject::Backup(backup) => {
                let is_copy = operation.spec.kind == OperationKind::CreateBackup;
                step(if is_copy { "copying" } else { "deleting" }, self.backup_waits_for(backup))
            }
            OperationSubject::Repository(id) => {
                let running = self.maintenance_queue(id).next()?;
                let is_own = running.operation == operation.meta.id;
                step(
                    if is_own { "running" } else { "queued" },
                    format!("task {} is running", running.task),
                )
            }
            OperationSubject::Image(id) => {
                let voters =
                    self.members().filter(|member| member.status.role == MemberRole::Voter).count();
                step("replicating", "the image is being replicated to the members")
                    .with_parts(self.image(id)?.status.holders.len(), voters / 2 + 1)
            }
            OperationSubject::Host(id) => {
                let host = self.host(id)?;
                let total = host.status.drain.as_ref().map_or(0, |drain| drain.vms);
                let moved = total.saturating_sub(self.vms_on(id).count());
                step("migrating", drain::progress(self, host)).with_parts(moved, total)
            }
            OperationSubject::Upgrade => upgrade_step(self.upgrade()?),
            OperationSubject::Authority => {
                let phase = self.pki.trust.as_ref()?.epoch.phase;
                step(&phase, "not all nodes have completed the phase")
                    .with_parts(usize::from(phase == CaPhase::Reissue), 2)
            }
            OperationSubject::Rebalancer => {
                let plan = self.rebalancer.plan.as_ref()?;
                let started = plan.moves.iter().take(plan.started);
                let done = started.filter(|planned| {
                    self.vm(planned.vm.id).is_none_or(|vm| vm.status.migration.is_none())
                });
                let (done, total) = (done.count(), plan.moves.len());
                step("migrating", format!("{done} of {total} move(s) have ended"))
                    .with_parts(done, total)
            }
            OperationSubject::Drill(id) => {
                let fault = &self.resources.drills.get(id)?.spec.request.fault;
                step("running", format!("{fault}; its client has not reported a result"))
            }
            OperationSubject::RecoveryPlan(id) => {
                let plan = self.resources.recovery_plans.get(id)?;
                let problem = self.recovery_problem(plan);
                let waiting = plan.status.startup.len();
                let phase = match waiting {
                    0 => self.recovery_state(plan).to_string(),
                    _ => "starting".to_owned(),
                };
                let detail = problem.unwrap_or_else(|| format!("the plan's state is {phase}"));
                let total = if waiting == 0 { 0 } else { plan.status.members.len() };
                step(&phase, detail).with_parts(total.saturating_sub(waiting), total)
            }
            OperationSubject::Volume(_) => {
                let moving = operation.status.volume_move.as_ref()?;
                let host = self.host(moving.host)?;
                match (host.is_connected(), &moving.cancelled_by) {
                    (false, _) => {
                        step("waiting", format!("{host} is {}", host.status.connectivity))
                    }
                    (true, Some(_)) => step("cancelling", format!("{host} is ending the copy")),
                    (true, None) => step("copying", format!("{host} is copying the volume")),
                }
            }
        })
    }

    /// Describes how far the import of `vm` is.
    pub fn import_step_of(&self, vm: &Vm) -> OperationStep {
        self.vm_step(OperationKind::ImportVm, vm)
    }

    fn vm_step(&self, kind: OperationKind, vm: &Vm) -> OperationStep {
        let Some(host) = self.host_of(vm) else {
            let detail = match self.victims_of(vm.meta.id).next() {
                Some(victim) => format!("{victim} is being preempted to make room"),
                None if constraints::is_possible(self, vm) => "a host is being chosen".to_owned(),
                None => {
                    format!("no host can take the VM yet: {}", constraints::why_unplaced(self, vm))
                }
            };
            return step("scheduling", detail);
        };
        if let ObservedState::Known { reason, .. } = self.observed(vm)
            && reason == ObservedVm::AWAITS_STANDBY
        {
            return step("waiting", reason);
        }
        if let Some(migration) = vm.status.migration.as_ref().filter(|_| vm.is_transferring()) {
            let to = self.host_name(Some(migration.peer));
            return step("transferring", format!("the VM is migrating from {host} to host {to}"));
        }
        if let Some(moving) = &vm.status.cluster_move {
            let problem = self.cluster_migration_view(vm).and_then(|view| view.problem);
            let phase = moving.phase.kind();
            return step(
                &phase,
                problem.unwrap_or_else(|| format!("the VM is {} ({phase})", moving.describe())),
            );
        }
        if let Some(queue) = vm.status.disk_move.as_ref().filter(|_| host.is_connected()) {
            return step("copying", format!("{host} is moving {}", queue.describe()));
        }
        if let Some(progress) = self.restore_progress(vm)
            && host.is_connected()
            && (kind == OperationKind::RestoreVm || progress.error.is_some())
        {
            let percent = Some(progress.percent);
            return OperationStep {
                percent,
                ..step("restoring", format!("on {host}: {progress}"))
            };
        }
        if let Some(entry) = self.batch_entry(vm).filter(|_| host.is_connected()) {
            return import_step(entry, vm.import_progress());
        }
        if kind == OperationKind::RebuildVm && host.is_connected() {
            return rebuild_step(vm.rebuild_phase(), &host.to_string());
        }
        let detail = match self.observed(vm) {
            ObservedState::Unknown { .. } => {
                return step("waiting", format!("{host} is {}", host.status.connectivity));
            }
            ObservedState::Known { state: VmState::Preparing, reason, .. }
                if vm.source().is_some() && reason.is_empty() =>
            {
                return step("copying", format!("its disks are being copied on {host}"));
            }
            ObservedState::Known { state, reason, .. } if reason.is_empty() => {
                format!("the VM is {state} on {host}")
            }
            ObservedState::Known { state, reason, .. } => {
                format!("the VM is {state} on {host}: {reason}")
            }
            ObservedState::Absent => format!("{host} has not reported the VM yet"),
        };
        step("applying", detail)
    }
}

fn import_step(entry: &BatchEntry, seen: Option<&ObservedImport>) -> OperationStep {
    let is_copying = matches!(entry.state, ImportState::Copying | ImportState::CuttingOver);
    let detail = match seen.and_then(|seen| seen.error.as_ref()).filter(|_| entry.is_working()) {
        Some(error) => format!("retrying: {error}"),
        None if !entry.is_working() && !entry.pending.is_empty() => {
            "waiting for other VMs of the batch".to_owned()
        }
        None => entry.error.clone().unwrap_or_default(),
    };
    let percent = seen.map(|seen| seen.percent).filter(|_| is_copying);
    OperationStep { percent, ..step(&entry.state, detail) }
}

fn rebuild_step(phase: Option<&RebuildPhase>, host: &str) -> OperationStep {
    match phase {
        None => step("downloading", format!("{host} is downloading the image")),
        Some(RebuildPhase::Pending) => step("waiting", format!("{host} has not begun yet")),
        Some(RebuildPhase::Installing) => {
            step("installing", "the guest is shutting down to get its new root disk")
        }
        Some(RebuildPhase::Checking) => step("checking", "the guest has not passed its check yet"),
        Some(phase) => match phase.failure() {
            Some(reason) => step("rolling-back", reason),
            None => step("committing", "the previous root disk is moving to the trash"),
        },
    }
}

fn upgrade_step(upgrade: &Upgrade) -> OperationStep {
    use UpgradeNodeState::{Draining, Installing, Pending, RolledBack};
    let phase = match upgrade.phase {
        UpgradePhase::Preparing if upgrade.paused => "paused".to_owned(),
        UpgradePhase::Installing if upgrade.request.reboot => "rebooting".to_owned(),
        phase => phase.to_string(),
    };
    let mut detail = format!("wave {} of {}", upgrade.wave + 1, upgrade.wave_count());
    if let Some(text) = &upgrade.waiting_for {
        detail = format!("{detail}; waiting for {text}");
    }
    let nodes = upgrade.nodes.iter();
    let (done, left) = match upgrade.phase {
        UpgradePhase::RollingBack => {
            let done = nodes.clone().filter(|node| node.state == RolledBack).count();
            (done, nodes.filter(|node| upgrade.needs_rollback(node)).count())
        }
        _ => {
            let left =
                nodes.filter(|node| matches!(node.state, Pending | Draining | Installing)).count();
            (upgrade.nodes.len() - left, left)
        }
    };
    step(&phase, detail).with_parts(done, done + left)
}
