//! Moves the disks of a VM to another pool.
//!
//! Until the host reports, only it knows which copy of a moving disk is current. The VM therefore
//! cannot be edited, migrated or failed over during a move.

use novacron_protocol::backup::catalog::ROOT_DISK;
use novacron_protocol::limits::DISK_MOVES_PER_HOST_MAX;
use novacron_protocol::scheduling::cloud::Capability;
use novacron_protocol::storage::disk_move::{DiskMove, DiskMoveOutcome, DiskMovePhase, MoveDisks};
use novacron_protocol::{LogIndex, Name, OperationId, VmId};

use super::check_feasible;
use crate::apply::transaction::Transaction;
use crate::constraints;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::operation::{OperationKind, OperationStatus, OperationSubject};
use crate::resources::vm::Vm;
use crate::resources::vm::admission::VmRequest;
use crate::resources::vm::disk_move::DiskMoveQueue;

impl Transaction<'_> {
    pub(crate) fn move_disks(
        &mut self,
        id: VmId,
        request: &MoveDisks,
        operation: OperationId,
        expected: Option<LogIndex>,
    ) -> ApplyResult {
        let vm = self.resources.vms.require_unchanged(id, expected)?;
        self.require_capability(vm, Capability::Volumes)?;
        self.admit(vm, VmRequest::MoveDisks)?;
        if let Some(reason) = self.disk_move_rejection(vm) {
            return Err(conflict!("cannot move the disks of {vm}: it {reason}"));
        }
        let (disks, to) = (selected_disks(vm, request)?, request.pool.as_ref());
        let mut moved = vm.clone();
        for disk in &disks {
            moved.set_disk_pool(*disk, to);
        }
        self.check_spec(&vm.meta.project, &moved.spec)?;
        self.check_pools(&moved)?;
        if let Some(host) = self.host_of(vm) {
            if let Some(pool) = to.filter(|pool| !host.can_use_pool(pool)) {
                return Err(conflict!(
                    "cannot move the disks of {vm}: {host} cannot use pool {pool}"
                ));
            }
            let (moved, before) = (moved.measured(), vm.usage());
            let reasons = constraints::filter::reasons_against_growth(self, &moved, host, &before);
            check_feasible(vm, host, &reasons)?;
        }
        let mut moving = vm.clone();
        let waiting = disks.iter().skip(1).filter_map(|disk| disk.cloned()).collect();
        start_move(&mut moving, disks[0], to, waiting);
        self.begin_operation(operation, OperationKind::MoveDisks, OperationSubject::Vm(id))?;
        let message = format!("{moving}: {} accepted", OperationKind::MoveDisks);
        self.emit(EventKind::VmChanged, ResourceId::Vm(id), message);
        self.store_disk_move(moving);
        Ok(Outcome::Vm { vm: id, operation })
    }

    /// Returns why the disks of `vm` cannot move now, as a phrase that follows "it".
    fn disk_move_rejection(&self, vm: &Vm) -> Option<&'static str> {
        let neighbours = vm.status.host.into_iter().flat_map(|host| self.vms_on(host));
        let moves = neighbours.filter(|other| other.status.disk_move.is_some()).count();
        let has_snapshots = vm.status.seen.as_ref().is_some_and(|seen| seen.has_snapshots);
        let checks = [
            (vm.spec.replicate.is_some(), "is replicated; remove `replicate` first"),
            (has_snapshots, "has snapshots, which would be lost; delete them first"),
            (moves >= DISK_MOVES_PER_HOST_MAX, "must wait for other moves on its host"),
        ];
        checks.into_iter().find_map(|(fails, reason)| fails.then_some(reason))
    }

    /// Drops the waiting disks, and asks the host to give up the current one if it still can.
    pub(crate) fn cancel_disk_move(&mut self, id: VmId) {
        let moving = self.vm(id).filter(|vm| vm.status.disk_move.is_some());
        let Some(mut vm) = moving.cloned() else { return };
        if let Some(queue) = &mut vm.status.disk_move {
            queue.waiting.clear();
            if queue.current.phase == DiskMovePhase::Copying {
                queue.current.phase = DiskMovePhase::Cancelling;
            }
        }
        self.store_disk_move(vm);
    }

    /// Advances a move after its host has finished the current phase.
    pub(crate) fn handle_disk_move_outcome(&mut self, id: VmId, outcome: &DiskMoveOutcome) {
        let Some(mut vm) = self.vm(id).cloned() else { return };
        let Some(mut queue) = vm.status.disk_move.take() else { return };
        let (what, subject) = (queue.describe(), OperationSubject::Vm(id));
        let is_open =
            self.open_operation_of(id).is_some_and(|it| it.spec.kind == OperationKind::MoveDisks);
        let result = match (queue.current.phase, &outcome.error) {
            (DiskMovePhase::Cleanup, error) => {
                if let Some(error) = error {
                    let warning = format!("{vm} moved {what}, but the original remains: {error}");
                    self.warn_operation_on(subject, &warning);
                    self.emit(EventKind::VmDisksKept, ResourceId::Vm(id), warning);
                }
                if let Some((next, waiting)) = queue.waiting.split_first() {
                    start_move(&mut vm, Some(next), queue.current.to.as_ref(), waiting.to_vec());
                }
                queue.waiting.is_empty().then_some(OperationStatus::Done)
            }
            (_, Some(error)) => {
                Some(OperationStatus::Failed { reason: format!("cannot move {what}: {error}") })
            }
            (_, None) => {
                vm.set_disk_pool(queue.current.disk.as_ref(), queue.current.to.as_ref());
                queue.current.phase = DiskMovePhase::Cleanup;
                vm.status.disk_move = Some(queue);
                self.emit(EventKind::VmChanged, ResourceId::Vm(id), format!("{vm} moved {what}"));
                None
            }
        };
        self.store_disk_move(vm);
        if let Some(result) = result.filter(|_| is_open) {
            self.end_operation_on(subject, result);
        }
    }

    /// Ends the move of a VM whose host is permanently lost. Both copies of the disk stay. Returns
    /// whether the copy that the spec names may lack writes.
    pub(crate) fn abandon_disk_move(&mut self, id: VmId) -> bool {
        let Some(mut vm) = self.vm(id).cloned() else { return false };
        let Some(queue) = vm.status.disk_move.take() else { return false };
        let reason =
            format!("{vm} lost its host while moving {}; both copies are kept", queue.describe());
        self.store_disk_move(vm);
        self.emit(EventKind::VmDisksKept, ResourceId::Vm(id), reason.clone());
        if self.open_operation_of(id).is_some_and(|it| it.spec.kind == OperationKind::MoveDisks) {
            self.end_operation_on(OperationSubject::Vm(id), OperationStatus::Failed { reason });
        }
        queue.current.phase != DiskMovePhase::Cleanup
    }

    /// Stores `vm`, updates its reservation and sends it to its host.
    fn store_disk_move(&mut self, vm: Vm) {
        let (id, vm) = (vm.meta.id, vm.measured());
        if let Some((host, before)) = vm.status.host.zip(self.vm(id).map(Vm::usage)) {
            self.release(host, &before);
            self.reserve(host, &vm.usage());
        }
        self.put(vm);
        self.touch(id);
    }
}

/// Returns the disks that `request` moves: at least one, and the root disk (`None`) first.
fn selected_disks<'a>(vm: &'a Vm, request: &MoveDisks) -> Result<Vec<Option<&'a Name>>, Rejection> {
    let mut disks: Vec<_> = vm.named_disks().collect();
    if let Some(wanted) = &request.disk {
        let has_name =
            |name: Option<&Name>| name.map_or(ROOT_DISK, Name::as_str) == wanted.as_str();
        let found = disks.iter().rfind(|(name, ..)| has_name(*name)).copied();
        let missing = || Rejection::invalid("disk", format!("{vm} has no disk {wanted}"));
        disks = vec![found.ok_or_else(missing)?];
    }
    disks.retain(|(_, pool, _)| *pool != request.pool.as_ref());
    if disks.is_empty() {
        return Err(conflict!("cannot move the disks of {vm}: they are in that pool already"));
    }
    Ok(disks.into_iter().map(|(name, ..)| name).collect())
}

fn start_move(vm: &mut Vm, disk: Option<&Name>, to: Option<&Name>, waiting: Vec<Name>) {
    let from = vm.named_disks().find(|(name, ..)| *name == disk).and_then(|it| it.1.cloned());
    vm.status.attempts += 1;
    let (attempt, phase) = (vm.status.attempts, DiskMovePhase::Copying);
    let current = DiskMove { attempt, disk: disk.cloned(), from, to: to.cloned(), phase };
    vm.status.disk_move = Some(Box::new(DiskMoveQueue { current, waiting }));
}
