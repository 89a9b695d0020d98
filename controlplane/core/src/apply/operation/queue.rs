//! Keeps a request from overtaking an earlier snapshot, revert or backup of its VM.
//!
//! A queued request is an open operation that names the operations before it. When they have ended,
//! it is checked and executed as if it had just arrived, so hosts know nothing of the queue.

use std::collections::BTreeSet;

use novacron_protocol::limits::{OPERATIONS_OPEN_MAX, QUEUED_REQUESTS_MAX};
use novacron_protocol::{OperationId, VmId};
use strum::IntoEnumIterator as _;

use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome};
use crate::rejection::check_limit;
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::operation::{
    Operation, OperationKey, OperationKind, OperationSpec, OperationStatus, OperationSubject,
};
use crate::resources::request::{QueuedRequest, QueuedWork, VmAction};
use crate::resources::vm::admission::{Admission, VmActivity, VmRequest};

impl Transaction<'_> {
    /// Accepts `work` for which the admission table has answered [`Admission::Queue`].
    pub(crate) fn enqueue(
        &mut self,
        vm: VmId,
        operation: OperationId,
        kind: OperationKind,
        work: QueuedWork,
    ) -> ApplyResult {
        check_limit(self.queued_for(vm).count(), QUEUED_REQUESTS_MAX, "queued requests per VM")?;
        check_limit(self.open_operation_count(), OPERATIONS_OPEN_MAX, "open operations")?;
        self.check_operation_id(operation)?;
        let message = format!("{}: {kind} queued", self.resources.vms.require(vm)?);
        let request = match &work {
            QueuedWork::Action(action) => action.request(),
            QueuedWork::RestoreInPlace { .. } => VmRequest::Restore,
        };
        let queuing = VmActivity::iter().filter(|it| self.answer(*it, request) == Admission::Queue);
        let after = BTreeSet::from_iter(queuing.flat_map(|it| self.operations_of(vm, it)));
        let deadlines = after.iter().filter_map(|id| Some(self.operation(*id)?.spec.deadline));
        let deadline = deadlines.max().unwrap_or(self.clock) + kind.timeout();
        if work == QueuedWork::Action(VmAction::Delete { keep_disks: true, purge: false }) {
            // An earlier deletion would leave no disks to keep.
            for earlier in self.queued_deletions(vm) {
                self.modify::<OperationSpec, _>(earlier, |_, status| {
                    status.queued.iter_mut().for_each(|queued| queued.work = work.clone());
                });
            }
        }
        self.insert_operation(operation, kind, OperationSubject::Vm(vm));
        self.modify::<OperationSpec, _>(operation, |spec, status| {
            (spec.deadline, status.queued) =
                (deadline, Some(Box::new(QueuedRequest { work, after })));
        });
        self.emit(EventKind::VmChanged, ResourceId::Vm(vm), message);
        Ok(Outcome::Vm { vm, operation })
    }

    pub(crate) fn queued_deletions(&self, vm: VmId) -> Vec<OperationId> {
        let deletions = self.queued_for(vm).filter(|it| it.spec.kind == OperationKind::DeleteVm);
        deletions.map(|operation| operation.meta.id).collect()
    }

    /// Cancels all queued requests of a VM.
    pub(crate) fn cancel_queue(&mut self, vm: VmId, reason: &str) {
        for id in Vec::from_iter(self.queued_for(vm).map(|operation| operation.meta.id)) {
            self.end_operation(id, OperationStatus::Cancelled { reason: reason.to_owned() });
        }
    }

    /// Starts or fails the requests that waited for the operations that this command has ended.
    pub(crate) fn advance_queues(&mut self) {
        while let Some(ended) = self.awaited.pop() {
            let key = OperationKey::After(ended.meta.id);
            let waiting = self.resources.operations.with_key(&key).map(|it| it.meta.id);
            for id in Vec::from_iter(waiting) {
                self.release_request(id, &ended);
            }
        }
    }

    fn release_request(&mut self, id: OperationId, ended: &Operation) {
        let queued = self.modify::<OperationSpec, _>(id, |_, status| {
            status.queued.as_mut()?.after.remove(&ended.meta.id);
            status.queued.clone()
        });
        let Some(queued) = queued.flatten() else { return };
        // Any other request would destroy, copy or run on data that its user did not mean.
        let is_stop = matches!(queued.work, QueuedWork::Action(VmAction::Stop(_)));
        if ended.status.state != OperationStatus::Done && !is_stop {
            let (kind, earlier) = (ended.spec.kind, ended.meta.id);
            let reason =
                format!("not started, because the earlier {kind} {earlier} did not succeed");
            self.end_operation(id, OperationStatus::Failed { reason });
        } else if queued.after.is_empty() {
            self.start_request(id, &queued.work);
        }
    }

    fn start_request(&mut self, id: OperationId, work: &QueuedWork) {
        let Some(waiting) = self.operation(id).cloned() else { return };
        let OperationSubject::Vm(vm) = waiting.spec.subject else { return };
        // The request creates its operation again, with a new deadline.
        self.resources.operations.remove(id);
        self.is_dequeuing = true;
        let started = match work {
            QueuedWork::Action(action) => self.set_target(vm, action, id, None),
            QueuedWork::RestoreInPlace { backup, disks, start } => {
                self.restore_in_place(*backup, disks, *start, id)
            }
        };
        self.is_dequeuing = false;
        if let Err(rejection) = started {
            self.put(waiting);
            self.end_operation(id, OperationStatus::Failed { reason: rejection.message });
        } else if let Some(mut running) = self.operation(id).cloned() {
            running.meta = waiting.meta;
            (running.spec.actor, running.spec.trace) = (waiting.spec.actor, waiting.spec.trace);
            self.put(running);
        }
    }
}
