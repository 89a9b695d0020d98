//! Starts and ends operations. An operation tracks a long-running request, such as creating or
//! migrating a VM. Each operation ends exactly once.

mod queue;
mod step;

use novacron_protocol::limits::{OPERATIONS_OPEN_MAX, OPERATIONS_RETAINED};
use novacron_protocol::vm::{OneShotKind, StopMode, TargetState};
use novacron_protocol::{ObjectId, OperationId, VmId};
use uuid::Builder;

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::command::{RebalanceCommand, StartPolicy, UpgradeCommand};
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::rejection::check_limit;
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::federation::recovery::RecoveryCommand;
use crate::resources::operation::{
    OperationKey, OperationKind, OperationProgress, OperationSpec, OperationStatus,
    OperationSubject,
};
use crate::resources::vm::StoredVmStatus;
use crate::store::{Manifest, default_project};

pub use self::step::{CancelEffect, OperationStep};

impl Lifecycle for OperationSpec {
    const UNSUPPORTED: Option<&str> =
        Some("operations cannot be created, updated or deleted, only cancelled");
}

impl Transaction<'_> {
    /// Starts a long-running operation, and cancels any unfinished operation on the same VM, host
    /// or image.
    pub(crate) fn begin_operation(
        &mut self,
        id: OperationId,
        kind: OperationKind,
        subject: OperationSubject,
    ) -> Result<(), Rejection> {
        // The operations on a repository form a queue.
        let supersedes = !matches!(subject, OperationSubject::Repository(_));
        if !supersedes || self.open_operation_on(subject).is_none() {
            check_limit(self.open_operation_count(), OPERATIONS_OPEN_MAX, "open operations")?;
        }
        self.check_operation_id(id)?;
        if supersedes {
            let mut reason = format!("superseded by {kind} {id}");
            let open = self.open_operation_on(subject).map(|open| open.spec.kind);
            if !self.is_from_0_2 && open == Some(OperationKind::EditVm) {
                reason.push_str("; the change to the spec stays");
            }
            let fills_disks =
                |it| matches!(it, OperationKind::RestoreVm | OperationKind::RecoverVm);
            if open.is_some_and(fills_disks)
                && !fills_disks(kind)
                && kind != OperationKind::DeleteVm
                && !self.is_from_0_2
            {
                reason.push_str("; the disks are still replaced");
            }
            self.end_operation_on(subject, OperationStatus::Cancelled { reason });
        }
        self.insert_operation(id, kind, subject);
        Ok(())
    }

    /// Starts the operation of a procedure that has its own state machine, such as an upgrade, and
    /// cancels the previous one on `subject`. The id is derived from the log entry.
    pub(crate) fn begin_procedure(
        &mut self,
        kind: OperationKind,
        subject: OperationSubject,
    ) -> Option<OperationId> {
        if self.is_from_0_2 {
            return None;
        }
        // Ids sort by time and then by log index. The UUID's version overwrites earlier bytes.
        let mut counter = [0; 10];
        counter[3..9].copy_from_slice(&self.applied.0.to_be_bytes()[2..]);
        let ids = (0..=u8::MAX).map(|ordinal| {
            counter[9] = ordinal;
            OperationId::from_uuid(
                Builder::from_unix_timestamp_millis(self.clock.0, &counter).into_uuid(),
            )
        });
        let id = { ids }.find(|id| self.operation(*id).is_none())?;
        let reason = format!("superseded by {kind} {id}");
        self.end_operation_on(subject, OperationStatus::Cancelled { reason });
        self.insert_operation(id, kind, subject);
        Some(id)
    }

    /// The status of an operation that the actor of this command cancels.
    pub(crate) fn cancelled(&self) -> OperationStatus {
        OperationStatus::Cancelled { reason: format!("cancelled by {}", self.actor) }
    }

    /// Records an operation that had nothing to do, and leaves the open one on `subject` alone.
    pub(crate) fn record_no_op(
        &mut self,
        id: OperationId,
        kind: OperationKind,
        subject: OperationSubject,
    ) -> Result<(), Rejection> {
        self.check_operation_id(id)?;
        self.insert_operation(id, kind, subject);
        self.end_operation(id, OperationStatus::Done);
        Ok(())
    }

    pub(crate) fn check_operation_id(&self, id: OperationId) -> Result<(), Rejection> {
        self.operation(id).map_or(Ok(()), |_| Err(conflict!("operation {id} already exists")))
    }

    fn insert_operation(
        &mut self,
        id: OperationId,
        kind: OperationKind,
        subject: OperationSubject,
    ) {
        let previous_target = match subject {
            OperationSubject::Vm(vm) => self.vm(vm).map(|vm| vm.status.target),
            _ => None,
        };
        let (actor, deadline) = (self.actor.clone(), self.clock + kind.timeout());
        let trace = self.trace;
        let spec = OperationSpec { kind, subject, previous_target, actor, deadline, trace };
        let project = match subject {
            OperationSubject::Vm(vm) => self.project_of(ResourceId::Vm(vm)).cloned(),
            OperationSubject::Backup(id) => self.project_of(ResourceId::Backup(id)).cloned(),
            OperationSubject::Image(image) => self.project_of(ResourceId::Image(image)).cloned(),
            OperationSubject::RecoveryPlan(id) => {
                self.project_of(ResourceId::RecoveryPlan(id)).cloned()
            }
            OperationSubject::Volume(_) => None,
            _ => Some(default_project()),
        };
        // A VM or image that is being created is not stored yet.
        let project = project.unwrap_or_else(|| self.target_project());
        self.put(self.new_object(Manifest { project, ..Manifest::unnamed(id, spec) }));
    }

    /// Attaches a warning to the open operation on `subject`, if there is one.
    pub(crate) fn warn_operation_on(&mut self, subject: OperationSubject, warning: &str) {
        if let Some(id) = self.open_operation_on(subject).map(|operation| operation.meta.id) {
            self.modify::<OperationSpec, _>(id, |_, it| it.warning = Some(warning.to_owned()));
        }
    }

    pub(crate) fn end_operation_on(&mut self, subject: OperationSubject, status: OperationStatus) {
        if let Some(operation) = self.open_operation_on(subject) {
            self.end_operation(operation.meta.id, status);
        }
    }

    /// Ends an operation. Has no effect if the operation has already ended.
    pub(crate) fn end_operation(&mut self, id: OperationId, status: OperationStatus) {
        let Some(operation) = self.operation(id).filter(|it| it.is_open()) else { return };
        let OperationSpec { kind, subject, .. } = operation.spec;
        let mut message = format!("{kind} {status}");
        let warning = operation.status.warning.clone();
        if let Some(reason) = status.reason().or(warning.as_deref()) {
            message = format!("{message}: {reason}");
        }
        if let (OperationSubject::Vm(vm), OperationStatus::Failed { .. }) = (subject, &status)
            && operation.status.queued.is_none()
        {
            self.drop_action(vm);
        }
        if let (OperationKind::RebuildVm, OperationSubject::Vm(vm)) = (kind, subject) {
            self.drop_next_image(vm);
        }
        self.events.count_operation(kind, &status);
        let finished_at = Some(self.clock);
        let finished = OperationProgress {
            state: status,
            finished_at,
            warning,
            ..OperationProgress::default()
        };
        self.modify::<OperationSpec, _>(id, |_, progress| *progress = finished);
        self.emit(EventKind::OperationEnded, ResourceId::Operation(id), message);
        if self.resources.operations.with_key(&OperationKey::After(id)).next().is_some() {
            let ended = self.operation(id).cloned();
            self.awaited.extend(ended);
        }
        self.prune_operations();
    }

    /// Cancels an action, such as a reset, that the VM's host has not yet reported as done.
    /// Otherwise a disconnected host could run the action later, after the user was told that it
    /// failed.
    ///
    /// An action that applies a spec change (`LiveUpdate`) is not cancelled.
    fn drop_action(&mut self, id: VmId) {
        let Some(vm) = self.vm(id) else { return };
        let is_over = vm.status.seen.as_ref().is_some_and(|seen| seen.actions >= vm.status.actions);
        if is_over || matches!(vm.status.action, None | Some(OneShotKind::LiveUpdate { .. })) {
            return;
        }
        self.update_vm(id, |status| status.action = None);
        self.touch(id);
    }

    /// Cancels a running operation, with the effect that [`crate::State::cancel_effect`] describes.
    pub(crate) fn cancel_operation(&mut self, id: OperationId) -> ApplyResult {
        use OperationSubject as Subject;
        let operation = self.resources.operations.require(id)?;
        self.cancel_effect(operation)?;
        let OperationSpec { kind, subject, previous_target, .. } = operation.spec;
        let (reason, cancelled) = (format!("cancelled by {}", self.actor), self.cancelled());
        match (kind, subject) {
            _ if operation.status.queued.is_some() => self.end_operation(id, cancelled),
            (OperationKind::MigrateVm, Subject::Vm(vm)) => {
                self.stop_drain_for(vm, &format!("had its migration {reason}"));
                self.cancel_migration(vm);
                self.end_operation(id, cancelled);
                self.cancel_move(vm, &reason);
            }
            (OperationKind::MoveDisks, Subject::Vm(vm)) => {
                self.cancel_disk_move(vm);
                self.end_operation(id, cancelled);
            }
            (OperationKind::RestoreVm | OperationKind::TestBackup, Subject::Vm(vm)) => {
                return self.cancel_restore(vm, reason);
            }
            (OperationKind::RebuildVm, Subject::Vm(vm)) => {
                if !self.cancel_rebuild(vm) {
                    self.end_operation(id, cancelled);
                }
            }
            (OperationKind::ImportVm, Subject::Vm(vm)) => self.withdraw_import(vm),
            (OperationKind::DeleteVm, Subject::Vm(vm)) => {
                self.end_operation(id, cancelled);
                self.undo_deletion(vm, StartPolicy::LeaveStopped);
            }
            (_, Subject::Vm(vm)) => {
                let before = previous_target.filter(|_| kind == OperationKind::StartVm);
                if before.is_none() {
                    self.keep_unreported_writes(vm, Some(id));
                }
                self.update_vm(vm, |status| status.action = None);
                self.end_operation(id, cancelled);
                match before {
                    Some(before) => self.retarget(vm, before, StopMode::Graceful),
                    None => self.retarget(vm, TargetState::Absent, StopMode::Force),
                }
            }
            (_, Subject::Backup(backup)) => self.cancel_backup(backup, reason),
            (_, Subject::Host(host)) => self.cancel_drain(host, reason),
            (_, Subject::Upgrade) => return self.execute_upgrade(&UpgradeCommand::RollBack),
            (_, Subject::Rebalancer) => return self.execute_rebalance(&RebalanceCommand::Cancel),
            (_, Subject::Drill(drill)) => self.abort_drill(drill, reason),
            (OperationKind::TestFailover, Subject::RecoveryPlan(plan)) => {
                return self.execute_recovery(&RecoveryCommand::EndTest { plan });
            }
            (_, Subject::RecoveryPlan(plan)) => {
                return self.execute_recovery(&RecoveryCommand::Cancel { plan });
            }
            (_, Subject::Volume(_)) => self.cancel_volume_move(id),
            (_, Subject::Repository(_) | Subject::Image(_) | Subject::Authority) => {
                self.end_operation(id, cancelled);
            }
        }
        Ok(Outcome::Done)
    }

    /// Fails the listed operations whose deadlines have passed. Each error message explains why the
    /// operation had not finished.
    pub(crate) fn expire_operations(&mut self, operations: &[OperationId]) -> ApplyResult {
        for id in operations {
            let Some(operation) = self.operation(*id) else { continue };
            let has_begun = operation.is_open() && operation.status.queued.is_none();
            if has_begun && operation.spec.deadline <= self.clock {
                let mut reason = format!("timed out: {}", self.operation_step(operation).detail);
                let (kind, subject) = (operation.spec.kind, operation.spec.subject);
                match (kind, subject) {
                    (kind, OperationSubject::Vm(vm)) if kind.is_migration() => {
                        self.stop_drain_for(vm, "did not migrate in time");
                        self.cancel_migration(vm);
                        self.cancel_move(vm, &reason);
                    }
                    (OperationKind::MoveDisks, OperationSubject::Vm(vm)) => {
                        self.cancel_disk_move(vm);
                    }
                    (OperationKind::DeleteVm, OperationSubject::Vm(vm)) if !self.is_from_0_2 => {
                        reason.push_str("; the host will still delete the VM");
                        if self.vm(vm).is_some_and(|vm| vm.status.trash.is_some()) {
                            reason.push_str(", unless you run `novacron trash restore`");
                        }
                    }
                    (OperationKind::RecoverVm, OperationSubject::Vm(vm))
                        if self.vm(vm).is_some_and(|vm| vm.trash_source().is_some()) =>
                    {
                        reason.push_str("; the host will still restore the VM");
                    }
                    (OperationKind::RecoverVm, OperationSubject::Vm(vm)) => {
                        self.update_vm(vm, StoredVmStatus::withdraw_recreation);
                        self.touch(vm);
                    }
                    (OperationKind::RebuildVm, OperationSubject::Vm(vm)) => {
                        self.cancel_rebuild(vm);
                    }
                    (_, OperationSubject::Backup(backup)) => self.expire_backup(backup, &reason),
                    (OperationKind::TestBackup, OperationSubject::Vm(vm)) => {
                        self.expire_boot_test(vm, &reason);
                    }
                    (_, OperationSubject::Host(host)) => drop(self.take_drain(host)),
                    _ => {}
                }
                self.end_operation(*id, OperationStatus::Failed { reason });
                match (kind, subject) {
                    // Cloning timed out, so delete the incomplete clone. Do so only if its host is
                    // reachable: an unreachable host may have finished the clone without being able
                    // to report it.
                    (OperationKind::CloneVm, OperationSubject::Vm(vm)) if self.is_reachable(vm) => {
                        self.abandon_clone(vm);
                    }
                    _ => {}
                }
            }
        }
        Ok(Outcome::Done)
    }

    /// Deletes a clone that failed or timed out.
    pub(crate) fn abandon_clone(&mut self, id: VmId) {
        self.keep_unreported_writes(id, None);
        self.retarget(id, TargetState::Absent, StopMode::Force);
    }

    /// Makes the deletion of a new VM keep its disks if its host was unreachable at any time since
    /// the VM was created. The guest may have run without the host being able to report it.
    fn keep_unreported_writes(&mut self, id: VmId, cancelled: Option<OperationId>) {
        let Some(vm) = self.vm(id) else { return };
        let since = self.host_of(vm).map(|host| host.status.connectivity_since);
        if !self.is_reachable(id) || since > Some(vm.meta.created_at) {
            self.update_vm(id, |status| status.keeps_disks = true);
        } else if let Some(operation) = cancelled
            && self.uses_trash(false)
            && !self.is_on_cloud_host(vm)
        {
            self.update_vm(id, |status| {
                status.trash = Some(ObjectId::from_uuid(operation.as_uuid()));
            });
        }
    }

    /// Returns false only if the VM is assigned to a host that is not connected to the control
    /// plane.
    fn is_reachable(&self, vm: VmId) -> bool {
        self.vm(vm).and_then(|vm| vm.status.host).is_none_or(|host| self.is_connected(host))
    }

    /// Deletes the oldest finished operations until at most [`OPERATIONS_RETAINED`] of them remain.
    fn prune_operations(&mut self) {
        while self.resources.operations.len() - self.open_operation_count() > OPERATIONS_RETAINED {
            let Some(oldest) = self.finished_operations().next().map(|it| it.meta.id) else {
                return;
            };
            self.resources.operations.remove(oldest);
        }
    }

    pub(crate) fn open_operation_count(&self) -> usize {
        self.resources.operations.ids_with_key(&OperationKey::Open).len()
    }
}
