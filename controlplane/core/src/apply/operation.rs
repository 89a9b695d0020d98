//! Lifecycle of operations: each starts with a command and ends exactly once.

use novacron_protocol::host::Connectivity;
use novacron_protocol::limits::{OPERATIONS_OPEN_MAX, OPERATIONS_RETAINED};
use novacron_protocol::vm::{OneShotKind, StopMode, TargetState, VmState};
use novacron_protocol::{OperationId, VmId};

use super::{ApplyContext, check_limit};
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::event::{EventKind, EventObject};
use crate::resources::operation::{Operation, OperationKind, OperationStatus, OperationSubject};
use crate::resources::vm::Vm;
use crate::scheduler;
use crate::scheduler::drain;
use crate::state::State;

impl State {
    /// Starts an operation, which supersedes any open operation on the same subject.
    pub(super) fn begin_operation(
        &mut self,
        context: &mut ApplyContext,
        id: OperationId,
        kind: OperationKind,
        subject: OperationSubject,
    ) -> Result<(), Rejection> {
        let supersedes =
            matches!(subject, OperationSubject::Vm(vm) if self.index.open_by_vm.contains_key(&vm));
        if !supersedes {
            check_limit(self.index.open.len(), OPERATIONS_OPEN_MAX, "open operations")?;
        }
        if self.operations.contains_key(&id) {
            return Err(Rejection::conflict(format!("operation {id} exists already")));
        }
        let reason = format!("superseded by {kind} {id}");
        self.end_operations_of(context, subject, &OperationStatus::Cancelled { reason });
        let previous_target = match subject {
            OperationSubject::Vm(vm) => self.vms.get(&vm).map(|vm| vm.target),
            OperationSubject::Image(_) | OperationSubject::Host(_) => None,
        };
        let operation = Operation {
            id,
            kind,
            subject,
            previous_target,
            actor: context.actor.clone(),
            status: OperationStatus::Running,
            created_at: self.clock,
            deadline: self.clock + kind.timeout(),
            finished_at: None,
            changed: self.applied,
        };
        self.operations.insert(id, operation);
        self.index.insert_open(id, subject);
        Ok(())
    }

    pub(super) fn end_operations_of(
        &mut self,
        context: &mut ApplyContext,
        subject: OperationSubject,
        status: &OperationStatus,
    ) {
        let open: Vec<OperationId> = match subject {
            OperationSubject::Vm(vm) => {
                self.index.open_by_vm.get(&vm).copied().into_iter().collect()
            }
            OperationSubject::Image(_) | OperationSubject::Host(_) => {
                let of_subject = |operation: &&Operation| operation.subject == subject;
                self.open_operations().filter(of_subject).map(|operation| operation.id).collect()
            }
        };
        for id in open {
            self.end_operation(context, id, status.clone());
        }
    }

    /// Ends an operation. Has no effect if the operation has already ended.
    pub(super) fn end_operation(
        &mut self,
        context: &mut ApplyContext,
        id: OperationId,
        status: OperationStatus,
    ) {
        let (applied, clock) = (self.applied, self.clock);
        let Some(operation) = self.operations.get_mut(&id).filter(|entry| entry.is_open()) else {
            return;
        };
        operation.status = status;
        operation.finished_at = Some(clock);
        operation.changed = applied;
        let (subject, kind) = (operation.subject, operation.kind);
        let has_failed = matches!(operation.status, OperationStatus::Failed { .. });
        let mut message = format!("{kind} {}", operation.status.as_str());
        if let Some(reason) = operation.status.reason() {
            message = format!("{message}: {reason}");
        }
        self.index.open.remove(&id);
        if let OperationSubject::Vm(vm) = subject {
            self.index.open_by_vm.remove(&vm);
            if has_failed {
                self.drop_action(vm);
            }
        }
        self.finished.insert((applied, id));
        self.emit(context, EventKind::OperationEnded, EventObject::Operation(id), message);
        self.prune_operations();
    }

    /// Withdraws a VM's pending one-shot action, so that a reconnecting host does not run it after
    /// it was reported as failed. Spec edits are persistent and stay.
    fn drop_action(&mut self, id: VmId) {
        let applied = self.applied;
        let Some(vm) = self.vms.get_mut(&id) else { return };
        let is_over = vm.seen.as_ref().is_some_and(|seen| seen.actions >= vm.actions);
        if is_over || matches!(vm.action, None | Some(OneShotKind::LiveUpdate { .. })) {
            return;
        }
        vm.action = None;
        vm.changed = applied;
        if let Some(host) = vm.host {
            self.touch(id, host);
        }
    }

    /// Cancels an operation and restores the previous target, if the kind of operation allows it.
    pub(super) fn cancel_operation(
        &mut self,
        context: &mut ApplyContext,
        id: OperationId,
    ) -> ApplyResult {
        let operation = self
            .operations
            .get(&id)
            .ok_or_else(|| Rejection::not_found(format!("operation {id}")))?;
        if !operation.is_open() {
            let message = format!("the operation has ended: {}", operation.status.as_str());
            return Err(Rejection::conflict(message));
        }
        if let (true, OperationSubject::Vm(vm)) = (operation.kind.is_migration(), operation.subject)
        {
            if !self.vms.get(&vm).is_some_and(Vm::is_transferring) {
                return Err(Rejection::conflict(
                    "cannot cancel the migration: the switchover has happened; migrate the VM \
                 back instead",
                ));
            }
            self.stop_drain_for(vm, &format!("had its migration cancelled by {}", context.actor));
            self.cancel_migration(vm);
            let reason = format!("cancelled by {}", context.actor);
            self.end_operation(context, id, OperationStatus::Cancelled { reason });
            return Ok(Outcome::Done);
        }
        if let OperationSubject::Host(host) = operation.subject {
            let reason = format!("cancelled by {}", context.actor);
            self.cancel_drain(context, host, reason);
            return Ok(Outcome::Done);
        }
        let (vm, target, stop_mode) =
            match (operation.kind, operation.subject, operation.previous_target) {
                (OperationKind::CreateVm | OperationKind::CloneVm, OperationSubject::Vm(vm), _) => {
                    (vm, TargetState::Absent, StopMode::Force)
                }
                (OperationKind::StartVm, OperationSubject::Vm(vm), Some(before)) => {
                    (vm, before, StopMode::Graceful)
                }
                (kind, ..) => {
                    let message = format!("{kind} cannot be cancelled; wait for it to finish");
                    return Err(Rejection::conflict(message));
                }
            };
        if let Some(vm) = self.vms.get_mut(&vm) {
            vm.action = None;
        }
        let reason = format!("cancelled by {}", context.actor);
        self.end_operation(context, id, OperationStatus::Cancelled { reason });
        self.retarget(context, vm, target, stop_mode);
        Ok(Outcome::Done)
    }

    /// Fails each of `operations` whose deadline has passed, and records why it was waiting.
    pub(super) fn expire_operations(
        &mut self,
        context: &mut ApplyContext,
        operations: &[OperationId],
    ) -> ApplyResult {
        for id in operations {
            let Some(operation) = self.operations.get(id) else { continue };
            if operation.is_open() && operation.deadline <= self.clock {
                let reason = format!("timed out: {}", self.waits_for(operation));
                let (kind, subject) = (operation.kind, operation.subject);
                match (kind, subject) {
                    (kind, OperationSubject::Vm(vm)) if kind.is_migration() => {
                        self.stop_drain_for(vm, "did not migrate in time");
                        self.cancel_migration(vm);
                    }
                    (_, OperationSubject::Host(host)) => drop(self.take_drain(host)),
                    _ => {}
                }
                self.end_operation(context, *id, OperationStatus::Failed { reason });
                match (kind, subject) {
                    // On an unreachable host the clone may have succeeded and be running, so it is
                    // kept.
                    (OperationKind::CloneVm, OperationSubject::Vm(vm)) if self.is_reachable(vm) => {
                        self.retarget(context, vm, TargetState::Absent, StopMode::Force);
                    }
                    _ => {}
                }
            }
        }
        Ok(Outcome::Done)
    }

    /// Whether a VM is unplaced or on a connected host.
    fn is_reachable(&self, vm: VmId) -> bool {
        let host = self.vms.get(&vm).and_then(|vm| self.hosts.get(&vm.host?));
        host.is_none_or(|host| host.connectivity == Connectivity::Connected)
    }

    /// Describes for users why an open operation has not finished.
    pub fn waits_for(&self, operation: &Operation) -> String {
        let vm = match operation.subject {
            OperationSubject::Image(_) => {
                return "the image is being replicated to the members".to_owned();
            }
            OperationSubject::Host(host) => {
                let host = self.hosts.get(&host);
                return host.map_or("the host is gone".to_owned(), |it| drain::progress(self, it));
            }
            OperationSubject::Vm(vm) => match self.vms.get(&vm) {
                Some(vm) => vm,
                None => return "the VM is gone".to_owned(),
            },
        };
        let Some(host) = vm.host.and_then(|host| self.hosts.get(&host)) else {
            return match scheduler::is_possible(self, vm) {
                true => "a host is being chosen".to_owned(),
                false => {
                    format!("no host can take the VM yet: {}", scheduler::why_unplaced(self, vm))
                }
            };
        };
        if let Some(migration) = vm.migration.as_ref().filter(|_| vm.is_transferring()) {
            let to = self.hosts.get(&migration.peer).map(|host| &host.name);
            let to = to.map_or_else(|| "?".to_owned(), ToString::to_string);
            return format!("the VM is migrating from host {} to host {to}", host.name);
        }
        match self.observed(vm) {
            crate::resources::vm::ObservedState::Unknown { .. } => {
                format!("host {} is {}", host.name, host.connectivity)
            }
            crate::resources::vm::ObservedState::Known {
                state: VmState::Preparing,
                reason,
                ..
            } if vm.source().is_some() && reason.is_empty() => {
                format!("its disks are being copied on host {}", host.name)
            }
            crate::resources::vm::ObservedState::Known { state, reason, .. }
                if reason.is_empty() =>
            {
                format!("the VM is {state} on host {}", host.name)
            }
            crate::resources::vm::ObservedState::Known { state, reason, .. } => {
                format!("the VM is {state} on host {}: {reason}", host.name)
            }
            crate::resources::vm::ObservedState::Absent => {
                format!("host {} has not reported the VM yet", host.name)
            }
        }
    }

    fn prune_operations(&mut self) {
        while self.finished.len() > OPERATIONS_RETAINED {
            let Some(oldest) = self.finished.get_min().copied() else { return };
            self.finished.remove(&oldest);
            self.operations.remove(&oldest.1);
        }
    }
}
