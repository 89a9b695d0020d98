//! The source cluster's side of a move.

use std::net::SocketAddr;

use novacron_protocol::federation::mapping::VmMappings;
use novacron_protocol::federation::migration::DesiredMove;
use novacron_protocol::migration::MigrationTarget;
use novacron_protocol::vm::{DiskRetention, StopMode, TargetState};
use novacron_protocol::{ClusterId, HostId, OperationId, VmId};

use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::operation::{OperationKind, OperationStatus, OperationSubject};
use crate::resources::vm::Vm;
use crate::resources::vm::admission::VmRequest;
use crate::resources::vm::cluster_move::{ClusterMove, FinishedMove, MoveEnd, MovePhase};

impl Transaction<'_> {
    pub(super) fn start_move(
        &mut self,
        id: VmId,
        cluster: ClusterId,
        mappings: &VmMappings,
        auto_converge: bool,
        operation: OperationId,
    ) -> ApplyResult {
        let vm = self.resources.vms.require(id)?;
        let peer = self.peer_cluster(cluster);
        let peer = peer.ok_or_else(|| Rejection::not_found(format!("peer {cluster}")))?;
        let cluster_name = peer.meta.name.clone();
        let refusal = |cause| format!("cannot migrate {vm} to cluster {cluster_name}: {cause}");
        if !peer.grants(&vm.meta.project) {
            let cause = format!("project {} is not shared with it", vm.meta.project);
            return Err(conflict!("{}", refusal(cause)));
        }
        if let Some(cause) = mappings.error().or_else(|| mappings.unused(&vm.spec)) {
            return Err(Rejection::invalid("mappings", refusal(cause)));
        }
        self.check_migratable(vm, VmRequest::MigrateToPeer)?;
        if let Some(cause) = self.move_blocker(vm) {
            return Err(conflict!("{}", refusal(cause)));
        }
        self.check_move_count()?;
        self.begin_operation(operation, OperationKind::MigrateVm, OperationSubject::Vm(id))?;
        let phase = MovePhase::Preparing(mappings.clone());
        let moving = ClusterMove { id: operation, cluster, cluster_name, phase, auto_converge };
        self.update_vm(id, |status| {
            status.attempts += 1;
            status.cluster_move = Some(Box::new(moving));
        });
        self.emit_move(id, EventKind::VmMigrating, "is migrating to");
        Ok(Outcome::Vm { vm: id, operation })
    }

    /// Returns why `vm` cannot leave this cluster, although it could migrate within it.
    fn move_blocker(&self, vm: &Vm) -> Option<String> {
        let (id, status) = (vm.meta.id, &vm.status);
        let blockers = [
            (status.group.is_some(), "it belongs to an instance group"),
            (!vm.spec.dedicated.is_empty(), "it has dedicated resources; remove them first"),
            (self.recovery_plan_of(id).is_some(), "it belongs to a recovery plan"),
            (
                self.former_plan_of(vm).is_some(),
                "a peer has not confirmed that it left a recovery plan",
            ),
            (!status.detached.is_empty(), "its guest has not released a detached disk"),
            // The destination can validate only the spec, so the guest must match it.
            (vm.needs_restart(), "it has changes that need a restart; restart it first"),
        ];
        let blocker = blockers.into_iter().find(|(applies, _)| *applies);
        blocker.map(|(_, cause)| cause.to_owned()).or_else(|| self.unmovable_disk(vm))
    }

    /// Tells the VM's host to send it to the destination host `to`.
    pub(super) fn begin_transfer(
        &mut self,
        id: VmId,
        to: HostId,
        address: SocketAddr,
        warning: Option<&str>,
    ) {
        let Some(attempt) = self.vm(id).map(|vm| vm.status.attempts) else { return };
        self.update_vm(id, |status| {
            // A stopped VM is sent as a paused guest, which cannot respond to an ACPI shutdown.
            if status.target == TargetState::Stopped {
                status.stop_mode = StopMode::Force;
            }
        });
        let target = MigrationTarget { attempt, to, address };
        self.set_move_phase(id, Some(MovePhase::Transferring(target)));
        if let Some(warning) = warning {
            self.warn_operation_on(OperationSubject::Vm(id), warning);
        }
    }

    /// Stops an outgoing move, if possible. Once the transfer has begun, only the VM's host knows
    /// whether it is too late.
    pub(crate) fn cancel_move(&mut self, id: VmId, reason: &str) {
        let moving = self.vm(id).and_then(|vm| vm.status.cluster_move.as_ref());
        match moving.map(|moving| moving.phase.clone()) {
            Some(MovePhase::Preparing(_)) => self.abort_move(id, reason),
            Some(MovePhase::Transferring(to)) => {
                self.set_move_phase(id, Some(MovePhase::Cancelling(to)));
            }
            _ => {}
        }
    }

    /// Forgets a move that cannot complete. The destination learns of that when it next asks.
    pub(super) fn abort_move(&mut self, id: VmId, reason: &str) {
        let Some(moving) = self.vm(id).and_then(|vm| vm.status.cluster_move.clone()) else {
            return;
        };
        let reason = format!("migration to cluster {} aborted: {reason}", moving.cluster_name);
        self.end_operation(moving.id, OperationStatus::Failed { reason });
        self.set_move_phase(id, None);
    }

    /// Removes a VM that now belongs to the destination.
    pub(super) fn finish_outgoing(&mut self, id: VmId, retention: DiskRetention) {
        let Some(moving) = self.vm(id).and_then(|vm| vm.status.cluster_move.clone()) else {
            return;
        };
        if self.open_operation_of(id).is_some_and(|open| open.spec.kind == OperationKind::StopVm) {
            let reason = format!(
                "the VM had already left for cluster {}; stop it there",
                moving.cluster_name
            );
            self.end_operation_on(OperationSubject::Vm(id), OperationStatus::Failed { reason });
        }
        self.emit_move(id, EventKind::VmMigrated, "migrated to");
        let desired = DesiredMove { id: moving.id, cluster: moving.cluster };
        self.remove_copy(id, retention, Some(desired));
    }

    /// Keeps a VM whose move is in doubt. It stays stopped, because its disks lack whatever the
    /// guest has written in the destination.
    pub(super) fn take_back(&mut self, id: VmId) {
        self.remember_decision(id, MoveEnd::TakenBack);
        self.update_vm(id, |status| status.target = TargetState::Stopped);
        self.abort_move(id, "an operator kept the VM in this cluster, where it is stopped");
    }

    /// Records that the destination also has a VM that an operator took back, unless it is gone from
    /// here. Either copy may have newer data, so neither is removed.
    pub(super) fn report_second_owner(&mut self, id: OperationId, finished: FinishedMove) {
        let (Some(vm), Some(peer)) = (self.vm(finished.vm), self.peer_cluster(finished.cluster))
        else {
            return;
        };
        let message = format!(
            "{vm} was kept here, but has also arrived in cluster {}; delete one of the two copies",
            peer.meta.name
        );
        self.emit(EventKind::VmChanged, ResourceId::Vm(finished.vm), message);
        self.finished_moves.insert(id, FinishedMove { end: MoveEnd::KeptByBoth, ..finished });
    }

    /// Leaves a VM whose move is in doubt to the destination.
    pub(super) fn give_up(&mut self, id: VmId) {
        self.remember_decision(id, MoveEnd::GivenUp);
        let warning = "the destination has not confirmed the VM; its disks are kept in the trash";
        self.warn_operation_on(OperationSubject::Vm(id), warning);
        self.finish_outgoing(id, DiskRetention::All);
    }

    /// Records an operator's decision, so that the destination is told when it is reachable.
    fn remember_decision(&mut self, id: VmId, end: MoveEnd) {
        let moving = self.vm(id).and_then(|vm| vm.status.cluster_move.clone());
        if let Some(moving) = moving.filter(|it| self.peer_cluster(it.cluster).is_some())
            && let Some(to) = moving.phase.target()
        {
            let finished = FinishedMove { vm: id, cluster: moving.cluster, host: to.to, end };
            self.finished_moves.insert(moving.id, finished);
        }
    }
}
