//! Gives the hosts of imported VMs their orders, and acts on their answers.

use novacron_protocol::import::batch::{ImportBatchSpec, ImportState};
use novacron_protocol::import::job::{ImportOrder, ImportStep, ObservedImport};
use novacron_protocol::vm::{DiskOrigin, StopMode, TargetState, VmSpec, VmState};
use novacron_protocol::wire::desired::{DesiredVm, ObservedVm};
use novacron_protocol::{Millis, ObjectId, OperationId, VmId};

use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::import::BatchEntry;
use crate::resources::operation::{OperationKind, OperationStatus, OperationSubject};
use crate::resources::vm::Vm;

/// Time after which a repeated deletion no longer waits for a host that has not cancelled the import.
const CANCEL_WAIT: Millis = Millis(10 * 60_000);

impl Transaction<'_> {
    /// Begins every step of the batch that may begin.
    pub(super) fn advance_batch(&mut self, id: ObjectId) {
        let next = |tx: &Self| tx.resources.import_batches.get(id)?.next_entry().cloned();
        while let Some(BatchEntry { vm, pending, is_source_running, .. }) = next(self) {
            let step = pending[0];
            let has_import = self.import_step(vm).is_some();
            let state = match step {
                _ if !has_import => ImportState::Cancelled,
                ImportStep::Copy => ImportState::Copying,
                ImportStep::Test => ImportState::Testing,
                _ => ImportState::CuttingOver,
            };
            self.modify::<ImportBatchSpec, _>(id, |_, status| {
                for entry in status.entries.iter_mut().filter(|entry| entry.vm == vm) {
                    (entry.state, _) = (state, entry.pending.remove(0));
                }
            });
            self.order_import(vm, step);
            // The host holds the start back until it has the disks, and then needs no uplink for it.
            if has_import && step == ImportStep::Cutover && is_source_running {
                self.retarget(vm, TargetState::Running, StopMode::Graceful);
            }
        }
    }

    pub(super) fn update_entry(&mut self, vm: VmId, change: impl FnOnce(&mut BatchEntry)) {
        let Some(batch) = self.batch_of(vm) else { return };
        self.modify::<ImportBatchSpec, _>(batch, |_, status| {
            status.entries.iter_mut().find(|entry| entry.vm == vm).map(change)
        });
    }

    fn batch_of(&self, vm: VmId) -> Option<ObjectId> {
        Some(self.vm(vm)?.status.import.as_ref()?.batch)
    }

    fn import_step(&self, vm: VmId) -> Option<ImportStep> {
        Some(self.vm(vm)?.status.import.as_ref()?.order.step)
    }

    fn order_import(&mut self, id: VmId, step: ImportStep) {
        // A host that has outlived a restore of the control plane may have answered later numbers.
        let unused = self.first_unused_action();
        self.update_vm(id, |status| {
            if let Some(import) = &mut status.import {
                import.order = ImportOrder { number: import.order.number.max(unused) + 1, step };
            }
        });
        self.touch(id);
    }

    /// Gives an import up, unless its cutover has succeeded. Only the host knows that.
    pub(crate) fn cancel_import(&mut self, id: VmId) {
        use ImportStep::{Cancel, Release, Revert};
        match self.import_step(id) {
            None | Some(Cancel | Release | Revert) => return,
            Some(ImportStep::Cutover) => self.halt_cutovers(id),
            Some(_) => {}
        }
        self.update_entry(id, |it| (it.state, it.pending) = (ImportState::Cancelling, Vec::new()));
        match self.vm(id).and_then(|vm| vm.status.host) {
            Some(_) => self.order_import(id, Cancel),
            None => self.discard_import(id, false),
        }
    }

    /// Like [`Self::cancel_import`], for a request that does not advance the batch itself.
    pub(crate) fn withdraw_import(&mut self, id: VmId) {
        let batch = self.batch_of(id);
        self.cancel_import(id);
        batch.into_iter().for_each(|batch| self.advance_batch(batch));
    }

    /// Turns the deletion of a VM into the cancellation of its import, so that the host first leaves the
    /// source as it was. If the host has been asked to and cannot, the VM is deleted without that.
    pub(crate) fn delete_import(&mut self, id: VmId, operation: OperationId) -> ApplyResult {
        let (vm, step) = (self.resources.vms.require(id)?, self.import_step(id));
        if step == Some(ImportStep::Release) {
            return Err(conflict!("cannot delete {vm}: its import is ending; try again shortly"));
        }
        let is_overdue = self.open_operation_of(id).is_some_and(|open| {
            open.spec.kind == OperationKind::DeleteVm
                && open.meta.created_at + CANCEL_WAIT <= self.clock
        });
        let is_stuck = is_overdue
            || !vm.status.host.is_some_and(|host| self.is_connected(host))
            || vm.import_progress().is_some_and(|seen| seen.error.is_some());
        self.begin_operation(operation, OperationKind::DeleteVm, OperationSubject::Vm(id))?;
        match is_stuck && matches!(step, Some(ImportStep::Cancel | ImportStep::Revert)) {
            true => _ = self.abandon_import(id, "the VM was deleted"),
            false => self.withdraw_import(id),
        }
        Ok(Outcome::Vm { vm: id, operation })
    }

    /// Ends an import without its host, which may leave the source's guest off or with snapshots. Returns
    /// whether the VM is now being deleted.
    pub(crate) fn abandon_import(&mut self, id: VmId, reason: &str) -> bool {
        let Some((step, batch)) = self.import_step(id).zip(self.batch_of(id)) else { return false };
        let advice = "check the power state and the snapshots of the VM on the source";
        self.update_entry(id, |entry| entry.warning = Some(format!("{reason}; {advice}")));
        self.halt_cutovers(id);
        match step {
            ImportStep::Release => self.finish_import(id),
            _ => self.discard_import(id, true),
        }
        self.advance_batch(batch);
        step != ImportStep::Release
    }

    /// Makes a batch agree with the record of one of its VMs, which a host has reported after the control
    /// plane was restored.
    pub(crate) fn resync_batch_entry(&mut self, held: &DesiredVm) {
        let state = match held.import.as_ref().map(|import| import.order.step) {
            None if held.target == TargetState::Absent => ImportState::Cancelled,
            None => ImportState::Done,
            Some(ImportStep::Wait) => ImportState::Ready,
            Some(ImportStep::Copy) => ImportState::Copying,
            Some(ImportStep::Test) => ImportState::Testing,
            Some(ImportStep::Cutover | ImportStep::Release) => ImportState::CuttingOver,
            Some(ImportStep::Cancel | ImportStep::Revert) => ImportState::Cancelling,
        };
        self.halt_cutovers(held.id);
        self.update_entry(held.id, |entry| (entry.state, entry.pending) = (state, Vec::new()));
    }

    /// Acts on a current `report` about a VM that is being imported. Returns whether it is about one.
    pub(crate) fn observe_import(&mut self, report: &ObservedVm) -> bool {
        let id = report.id;
        let Some((step, batch)) = self.import_step(id).zip(self.batch_of(id)) else { return false };
        let answer = self.vm(id).and_then(Vm::import_progress).filter(|seen| seen.has_ended);
        let Some(answer) = answer.filter(|_| step != ImportStep::Wait).cloned() else {
            return true;
        };
        self.update_entry(id, |entry| {
            entry.is_source_running = answer.is_source_running;
            entry.warning = answer.warning.clone().or(entry.warning.take());
            entry.downtime = answer.downtime;
        });
        match (step, &answer.error) {
            (ImportStep::Release, _) => self.finish_import(id),
            // The guest has run after all, and may have writes that the source lacks.
            (ImportStep::Revert, _) if answer.is_switched => {
                self.update_entry(id, |it| (it.state, it.error) = (ImportState::CuttingOver, None));
                self.order_import(id, ImportStep::Release);
                self.retarget(id, TargetState::Running, StopMode::Graceful);
            }
            (ImportStep::Revert, _) => self.discard_import(id, true),
            _ if answer.is_switched => self.await_start(report, step, &answer),
            (ImportStep::Cancel, _) => self.discard_import(id, false),
            (_, Some(error)) => self.fail_step(id, step, error),
            (_, None) => {
                self.update_entry(id, |entry| {
                    entry.state = ImportState::Ready;
                    entry.is_tested |= step == ImportStep::Test;
                });
                self.order_import(id, ImportStep::Wait);
            }
        }
        self.advance_batch(batch);
        true
    }

    /// Follows a VM that has its disks until it is in the power state that it had on the source.
    fn await_start(&mut self, report: &ObservedVm, step: ImportStep, answer: &ObservedImport) {
        let Some((id, target)) = self.vm(report.id).map(|vm| (vm.meta.id, vm.status.target)) else {
            return;
        };
        self.update_entry(id, |entry| entry.state = ImportState::CuttingOver);
        if answer.is_source_running && target != TargetState::Running {
            self.retarget(id, TargetState::Running, StopMode::Graceful);
        } else if target.is_met_by(report.state) {
            self.order_import(id, ImportStep::Release);
        } else if report.state == VmState::Failed || step == ImportStep::Cancel {
            let error =
                format!("the VM did not start here, and was {}: {}", report.state, report.reason);
            self.fail_step(id, ImportStep::Cutover, &error);
            self.update_entry(id, |entry| entry.state = ImportState::Cancelling);
            self.order_import(id, ImportStep::Revert);
        }
    }

    fn fail_step(&mut self, id: VmId, step: ImportStep, error: &str) {
        let Some(vm) = self.vm(id) else { return };
        let name = match step {
            ImportStep::Copy => "copy",
            ImportStep::Test => "boot test",
            _ => "cutover",
        };
        let error = format!("the {name} failed: {error}");
        let message = format!("cannot import {vm}: {error}");
        let was_awaited =
            self.batch_entry(vm).is_some_and(|it| it.pending.contains(&ImportStep::Cutover));
        self.emit(EventKind::ImportFailed, ResourceId::Vm(id), message);
        if was_awaited || step == ImportStep::Cutover {
            self.halt_cutovers(id);
        }
        self.update_entry(id, |entry| {
            (entry.state, entry.pending, entry.error) =
                (ImportState::Failed, Vec::new(), Some(error));
            entry.is_tested &= step != ImportStep::Test;
        });
        self.order_import(id, ImportStep::Wait);
        self.retarget(id, TargetState::Stopped, StopMode::Graceful);
    }

    /// Withdraws the cutovers in the batch of `vm` that have not begun. They may depend on that VM.
    fn halt_cutovers(&mut self, vm: VmId) {
        let Some(batch) = self.batch_of(vm) else { return };
        self.modify::<ImportBatchSpec, _>(batch, |_, status| {
            for entry in &mut status.entries {
                entry.pending.retain(|step| *step != ImportStep::Cutover);
            }
        });
    }

    fn finish_import(&mut self, id: VmId) {
        let Some(vm) = self.vm(id) else { return };
        let message = format!("{vm} imported");
        let status = match self.open_operation_of(id).map(|open| open.spec.kind) {
            Some(OperationKind::DeleteVm) => {
                let reason = "the cutover had already happened, so the VM was kept".to_owned();
                OperationStatus::Failed { reason }
            }
            _ => OperationStatus::Done,
        };
        self.emit(EventKind::ImportChanged, ResourceId::Vm(id), message);
        self.end_operation_on(OperationSubject::Vm(id), status);
        self.end_import(id, ImportState::Done);
        self.touch(id);
    }

    /// Deletes the VM of an import that was given up. Disks on which it `may_have_run` go to the trash.
    fn discard_import(&mut self, id: VmId, may_have_run: bool) {
        let Some(vm) = self.vm(id) else { return };
        let Some(operation) = vm.status.import.as_ref().map(|import| import.id) else { return };
        let status = match self.batch_entry(vm).and_then(|entry| entry.error.clone()) {
            Some(reason) if may_have_run => OperationStatus::Failed { reason },
            _ => OperationStatus::Cancelled { reason: "the import was given up".to_owned() },
        };
        let entry = (may_have_run && self.uses_trash(false)).then_some(operation.as_uuid());
        self.end_operation(operation, status);
        self.update_entry(id, |it| (it.state, it.pending) = (ImportState::Cancelled, Vec::new()));
        self.modify::<VmSpec, _>(id, |spec, status| {
            // The setting came from the source, and would keep the disks as volumes.
            spec.delete_protection = false;
            (status.origin, status.import) = (DiskOrigin::Image, None);
            status.trash = entry.map(ObjectId::from_uuid);
        });
        self.retarget(id, TargetState::Absent, StopMode::Force);
    }

    pub(crate) fn end_import(&mut self, id: VmId, state: ImportState) {
        let Some(batch) = self.batch_of(id) else { return };
        self.update_entry(id, |entry| (entry.state, entry.pending) = (state, Vec::new()));
        self.update_vm(id, |status| {
            (status.origin, status.import, status.disks_created) = (DiskOrigin::Image, None, true);
        });
        self.advance_batch(batch);
    }
}
