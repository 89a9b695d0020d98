//! Starts and ends operations. An operation tracks a long-running request, such as creating or
//! migrating a VM. Each operation ends exactly once.

use novacron_protocol::limits::{OPERATIONS_OPEN_MAX, OPERATIONS_RETAINED};
use novacron_protocol::vm::{OneShotKind, StopMode, TargetState, VmState};
use novacron_protocol::{OperationId, VmId};

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::constraints::{self, drain};
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::rejection::check_limit;
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::operation::{
    Operation, OperationKey, OperationKind, OperationProgress, OperationSpec, OperationStatus,
    OperationSubject,
};
use crate::resources::vm::ObservedState;
use crate::state::State;
use crate::store::{Manifest, default_project};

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
            let reason = format!("superseded by {kind} {id}");
            self.end_operation_on(subject, OperationStatus::Cancelled { reason });
        }
        self.insert_operation(id, kind, subject);
        Ok(())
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

    fn check_operation_id(&self, id: OperationId) -> Result<(), Rejection> {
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
            OperationSubject::Host(_) | OperationSubject::Repository(_) => Some(default_project()),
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
        let kind = operation.spec.kind;
        let mut message = format!("{kind} {status}");
        let warning = operation.status.warning.clone();
        if let Some(reason) = status.reason().or(warning.as_deref()) {
            message = format!("{message}: {reason}");
        }
        if let (OperationSubject::Vm(vm), OperationStatus::Failed { .. }) =
            (operation.spec.subject, &status)
        {
            self.drop_action(vm);
        }
        self.events.count_operation(kind, &status);
        let finished = OperationProgress { state: status, finished_at: Some(self.clock), warning };
        self.modify::<OperationSpec, _>(id, |_, progress| *progress = finished);
        self.emit(EventKind::OperationEnded, ResourceId::Operation(id), message);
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

    /// Cancels a running operation. A migration or drain stops, a VM being created or cloned is
    /// deleted, and a VM being started returns to its previous power state. Other operations cannot
    /// be cancelled.
    pub(crate) fn cancel_operation(&mut self, id: OperationId) -> ApplyResult {
        let operation = self.resources.operations.require(id)?;
        if !operation.is_open() {
            return Err(conflict!("the operation has ended: {}", operation.status.state));
        }
        let OperationSpec { kind, subject, previous_target, .. } = operation.spec;
        let reason = format!("cancelled by {}", self.actor);
        if let (OperationKind::MigrateVm, OperationSubject::Vm(vm)) = (kind, subject) {
            if !self.vm(vm).is_some_and(|vm| vm.is_transferring() || vm.can_cancel_move()) {
                return Err(conflict!(
                    "cannot cancel the migration: the switchover has happened; migrate the VM \
                     back instead",
                ));
            }
            self.stop_drain_for(vm, &format!("had its migration {reason}"));
            self.cancel_migration(vm);
            self.end_operation(id, OperationStatus::Cancelled { reason: reason.clone() });
            self.cancel_move(vm, &reason);
            return Ok(Outcome::Done);
        }
        if let (OperationKind::MoveDisks, OperationSubject::Vm(vm)) = (kind, subject) {
            self.cancel_disk_move(vm);
            self.end_operation(id, OperationStatus::Cancelled { reason });
            return Ok(Outcome::Done);
        }
        if let (OperationKind::CreateBackup, OperationSubject::Backup(backup)) = (kind, subject) {
            self.cancel_backup(backup, reason);
            return Ok(Outcome::Done);
        }
        if let OperationSubject::Repository(_) = subject {
            self.end_operation(id, OperationStatus::Cancelled { reason });
            return Ok(Outcome::Done);
        }
        if let OperationSubject::Host(host) = subject {
            self.cancel_drain(host, reason);
            return Ok(Outcome::Done);
        }
        let (vm, target, stop_mode) = match (kind, subject, previous_target) {
            (OperationKind::CreateVm | OperationKind::CloneVm, OperationSubject::Vm(vm), _) => {
                self.resources.vms.require(vm)?.check_deletable()?;
                self.keep_unreported_writes(vm);
                (vm, TargetState::Absent, StopMode::Force)
            }
            (OperationKind::RestoreVm | OperationKind::TestBackup, OperationSubject::Vm(vm), _) => {
                return self.cancel_restore(vm, reason);
            }
            (OperationKind::StartVm, OperationSubject::Vm(vm), Some(before)) => {
                (vm, before, StopMode::Graceful)
            }
            _ => {
                return Err(conflict!("{kind} cannot be cancelled; wait for it to finish"));
            }
        };
        self.update_vm(vm, |status| status.action = None);
        self.end_operation(id, OperationStatus::Cancelled { reason });
        self.retarget(vm, target, stop_mode);
        Ok(Outcome::Done)
    }

    /// Fails the listed operations whose deadlines have passed. Each error message explains why the
    /// operation had not finished.
    pub(crate) fn expire_operations(&mut self, operations: &[OperationId]) -> ApplyResult {
        for id in operations {
            let Some(operation) = self.operation(*id) else { continue };
            if operation.is_open() && operation.spec.deadline <= self.clock {
                let reason = format!("timed out: {}", self.waits_for(operation));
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
        self.keep_unreported_writes(id);
        self.retarget(id, TargetState::Absent, StopMode::Force);
    }

    /// Makes the deletion of a new VM keep its disks if its host was unreachable at any time since
    /// the VM was created. The guest may have run without the host being able to report it.
    fn keep_unreported_writes(&mut self, id: VmId) {
        let Some(vm) = self.vm(id) else { return };
        let since = self.host_of(vm).map(|host| host.status.connectivity_since);
        if !self.is_reachable(id) || since > Some(vm.meta.created_at) {
            self.update_vm(id, |status| status.keeps_disks = true);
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

    fn open_operation_count(&self) -> usize {
        self.resources.operations.ids_with_key(&OperationKey::Open).len()
    }
}

impl State {
    /// Describes for users why an open operation has not finished.
    pub fn waits_for(&self, operation: &Operation) -> String {
        let vm = match operation.spec.subject {
            OperationSubject::Backup(backup) => return self.backup_waits_for(backup),
            OperationSubject::Repository(id) => {
                let running = self.maintenance_queue(id).next();
                return running
                    .map(|it| format!("task {} is running", it.task))
                    .unwrap_or_default();
            }
            OperationSubject::Image(_) => {
                return "the image is being replicated to the members".to_owned();
            }
            OperationSubject::Host(host) => {
                let host = self.host(host);
                return host.map_or("the host is gone".to_owned(), |it| drain::progress(self, it));
            }
            OperationSubject::Vm(vm) => match self.vm(vm) {
                Some(vm) => vm,
                None => return "the VM is gone".to_owned(),
            },
        };
        let Some(host) = self.host_of(vm) else {
            if let Some(victim) = self.victims_of(vm.meta.id).next() {
                return format!("{victim} is being preempted to make room");
            }
            return match constraints::is_possible(self, vm) {
                true => "a host is being chosen".to_owned(),
                false => {
                    format!("no host can take the VM yet: {}", constraints::why_unplaced(self, vm))
                }
            };
        };
        if let Some(migration) = vm.status.migration.as_ref().filter(|_| vm.is_transferring()) {
            let to = self.host_name(Some(migration.peer));
            return format!("the VM is migrating from {host} to host {to}");
        }
        if let Some(moving) = &vm.status.cluster_move {
            let problem = self.cluster_migration_view(vm).and_then(|view| view.problem);
            let phase = moving.phase.kind();
            return problem.unwrap_or_else(|| format!("the VM is {} ({phase})", moving.describe()));
        }
        if let Some(queue) = vm.status.disk_move.as_ref().filter(|_| host.is_connected()) {
            return format!("{host} is moving {}", queue.describe());
        }
        if let Some(progress) = self.restore_progress(vm)
            && self.is_connected(host.meta.id)
            && (operation.spec.kind == OperationKind::RestoreVm || progress.error.is_some())
        {
            return format!("on {host}: {progress}");
        }
        match self.observed(vm) {
            ObservedState::Unknown { .. } => {
                format!("{host} is {}", host.status.connectivity)
            }
            ObservedState::Known { state: VmState::Preparing, reason, .. }
                if vm.source().is_some() && reason.is_empty() =>
            {
                format!("its disks are being copied on {host}")
            }
            ObservedState::Known { state, reason, .. } if reason.is_empty() => {
                format!("the VM is {state} on {host}")
            }
            ObservedState::Known { state, reason, .. } => {
                format!("the VM is {state} on {host}: {reason}")
            }
            ObservedState::Absent => {
                format!("{host} has not reported the VM yet")
            }
        }
    }
}
