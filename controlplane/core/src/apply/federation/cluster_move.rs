//! Advances the moves of VMs between clusters through their phases.

mod incoming;
mod outgoing;

use novacron_protocol::federation::migration::{DesiredMove, MigrationOwner};
use novacron_protocol::host::Connectivity;
use novacron_protocol::limits::CLUSTER_MOVES_MAX;
use novacron_protocol::migration::MigrationRole;
use novacron_protocol::vm::{CloudInit, DiskRetention, OnDrift, StopMode, TargetState};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{ClusterId, HostId, LogIndex, VmId};

use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::rejection::check_limit;
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::vm::Vm;
use crate::resources::vm::cluster_move::{
    MoveCommand, MoveEnd, MoveEvent, MoveKey, MovePhase, MoveReport,
};
use crate::state::State;

impl State {
    /// Whether `event` changes the move `key` in its present phase.
    pub(crate) fn move_expects(&self, key: MoveKey, event: &MoveEvent) -> bool {
        use {MoveEvent as E, MovePhase as P};
        let Some((vm, moving)) = self.cluster_move(key) else {
            let vm = self.vm(key.vm);
            return self.finished_move(key).is_some_and(|finished| match (finished.end, event) {
                (_, E::Unknown) | (MoveEnd::GivenUp, E::Arrived) => true,
                // While the VM moves again, the destination may have it because of that move.
                (MoveEnd::TakenBack, E::Arrived) => {
                    vm.is_none_or(|vm| vm.status.cluster_move.is_none())
                }
                (MoveEnd::KeptByBoth, E::Arrived) => vm.is_none(),
                _ => false,
            });
        };
        let is_outdated = self.host_of(vm).is_some_and(|host| !host.is_reconciled());
        !is_outdated
            && matches!(
                (&moving.phase, event),
                (P::Preparing(_), E::Prepared { .. } | E::Failed { .. })
                    | (P::Transferring(_) | P::Cancelling(_) | P::HandedOver { .. }, E::Arrived)
                    | (P::HandedOver { is_lost: false, .. }, E::Unknown)
                    | (P::Receiving { .. }, E::HandedOver | E::Unknown)
                    | (P::Receiving { .. } | P::Received, E::Withdrawn)
            )
    }

    fn check_move_count(&self) -> Result<(), Rejection> {
        let count = self.cluster_moves().count() + self.finished_moves.len();
        check_limit(count, CLUSTER_MOVES_MAX, "migrations between clusters")
    }

    /// Names a disk of `vm` that a move cannot copy, because it does not belong to the VM alone or
    /// is not on its host.
    fn unmovable_disk(&self, vm: &Vm) -> Option<String> {
        if let Some(disk) = vm.spec.disks.iter().find(|disk| disk.volume.is_some()) {
            return Some(format!("disk {} is an attached volume", disk.name));
        }
        let data = vm.spec.disks.iter().map(|disk| disk.pool.as_ref());
        let mut pools = data.chain([vm.spec.root.pool.as_ref()]).flatten();
        let shared = pools.find(|pool| self.is_shared_pool(Some(pool)))?;
        Some(format!("pool {shared} is shared, and only local pools are supported"))
    }
}

impl Transaction<'_> {
    pub(crate) fn execute_move(&mut self, command: &MoveCommand) -> ApplyResult {
        match command {
            MoveCommand::Start { vm, cluster, mappings, auto_converge, operation, expected } => {
                self.resources.vms.require_unchanged(*vm, *expected)?;
                self.start_move(*vm, *cluster, mappings, *auto_converge, *operation)
            }
            MoveCommand::Accept { key, offer } => self.accept_move(*key, offer),
            MoveCommand::Advance { key, event } => {
                if self.move_expects(*key, event) {
                    self.advance_move(*key, event);
                }
                Ok(Outcome::Done)
            }
            MoveCommand::Resolve { vm, owner, expected } => {
                self.resolve_move(*vm, *owner, *expected)
            }
        }
    }

    fn advance_move(&mut self, key: MoveKey, event: &MoveEvent) {
        let Some(phase) = self.cluster_move(key).map(|(_, moving)| moving.phase.clone()) else {
            match self.finished_moves.remove(&key.id) {
                Some(it) if it.end == MoveEnd::Arrived => _ = self.touch_host(it.host),
                Some(it) if it.end == MoveEnd::TakenBack && *event == MoveEvent::Arrived => {
                    self.report_second_owner(key.id, it);
                }
                _ => {}
            }
            return;
        };
        match (event, phase) {
            (MoveEvent::Prepared { host, address, warning }, _) => {
                self.begin_transfer(key.vm, *host, *address, warning.as_deref());
            }
            (MoveEvent::Failed { reason }, _) => self.abort_move(key.vm, reason),
            (MoveEvent::HandedOver, _) => self.set_move_phase(key.vm, Some(MovePhase::Received)),
            (MoveEvent::Arrived, _) => self.finish_outgoing(key.vm, DiskRetention::DetachedOnly),
            (MoveEvent::Withdrawn, _) => self.discard_incoming(key.vm, DiskRetention::All),
            (MoveEvent::Unknown, MovePhase::HandedOver { to, .. }) => {
                self.set_move_phase(key.vm, Some(MovePhase::HandedOver { to, is_lost: true }));
                self.emit_move(key.vm, EventKind::VmChanged, "is in doubt: it is unknown in");
            }
            (MoveEvent::Unknown, _) => self.discard_incoming(key.vm, DiskRetention::DetachedOnly),
        }
    }

    /// Advances a move in response to an agent's report.
    pub(crate) fn handle_move_report(&mut self, id: VmId, report: MoveReport) {
        match report {
            MoveReport::HandedOver(to) => {
                self.set_move_phase(id, Some(MovePhase::HandedOver { to, is_lost: false }));
                self.emit_move(id, EventKind::VmChanged, "was handed over to");
            }
            MoveReport::Aborted(reason) => self.abort_move(id, &reason),
            MoveReport::Arrived => self.finish_incoming(id),
        }
    }

    fn resolve_move(
        &mut self,
        id: VmId,
        owner: MigrationOwner,
        expected: Option<LogIndex>,
    ) -> ApplyResult {
        let vm = self.resources.vms.require_unchanged(id, expected)?;
        let moving = vm.status.cluster_move.as_ref();
        let moving = moving.ok_or_else(|| conflict!("{vm} is not migrating between clusters"))?;
        let is_connected = vm.status.host.is_some_and(|host| self.is_connected(host));
        let is_decided_here = match moving.phase {
            MovePhase::Preparing(_) => true,
            MovePhase::Transferring(_) | MovePhase::Cancelling(_) => is_connected,
            _ => false,
        };
        if is_decided_here {
            return Err(conflict!(
                "the migration of {vm} is not in doubt; cancel its operation or wait"
            ));
        }
        let is_unfinished =
            matches!(moving.phase, MovePhase::Transferring(_) | MovePhase::Cancelling(_));
        if owner == MigrationOwner::Peer
            && is_unfinished
            && let Some(host) =
                self.host_of(vm).filter(|it| it.status.connectivity != Connectivity::Down)
        {
            return Err(conflict!(
                "cannot give {vm} up: its transfer may be unfinished, and {host} may still run it; \
                 wait for the host, or run `novacron host confirm-down` if it is lost"
            ));
        }
        let has_failed_here = moving.phase == MovePhase::Received && vm.has_failed();
        let is_outgoing = moving.phase.kind().is_outgoing();
        let decision = match owner {
            MigrationOwner::Here => "was declared to belong here, not to",
            MigrationOwner::Peer => "was declared to belong to",
        };
        self.emit_move(id, EventKind::VmChanged, decision);
        match (is_outgoing, owner) {
            (true, MigrationOwner::Here) => self.take_back(id),
            (true, MigrationOwner::Peer) => self.give_up(id),
            (false, MigrationOwner::Here) if has_failed_here => self.keep_failed_arrival(id),
            (false, MigrationOwner::Here) => self.set_move_phase(id, Some(MovePhase::Received)),
            (false, MigrationOwner::Peer) => self.discard_incoming(id, DiskRetention::All),
        }
        Ok(Outcome::Done)
    }

    /// Ends the moves to the peer `cluster` that can end without it. Call this when it is removed.
    pub(crate) fn cancel_moves_with(&mut self, cluster: ClusterId) {
        let moves = self.cluster_moves().filter(|(_, moving)| moving.cluster == cluster);
        for id in Vec::from_iter(moves.map(|(vm, _)| vm.meta.id)) {
            self.cancel_move(id, "the peer was removed");
        }
        self.touch_foreign_hosts(cluster);
        let finished = self.finished_moves().filter(|(_, it)| it.cluster == cluster);
        for id in Vec::from_iter(finished.map(|(id, _)| *id)) {
            self.finished_moves.remove(&id);
        }
    }

    /// Sends a new desired state to the hosts that need the CA certificates of `cluster`. Call this
    /// whenever that peer is added or removed, or its certificates change.
    pub(crate) fn touch_foreign_hosts(&mut self, cluster: ClusterId) {
        let needs = |host: &HostId| self.foreign_clusters_on(*host).contains(&cluster);
        for host in Vec::from_iter(self.hosts().map(|host| host.meta.id).filter(needs)) {
            self.touch_host(host);
        }
    }

    /// Enters the next phase of a VM's move, or ends the move if `phase` is `None`.
    fn set_move_phase(&mut self, id: VmId, phase: Option<MovePhase>) {
        self.update_vm(id, |status| match (&mut status.cluster_move, phase) {
            (Some(moving), Some(phase)) => moving.phase = phase,
            (moving, _) => *moving = None,
        });
        self.touch(id);
    }

    /// Emits the event "VM web `what` cluster west".
    fn emit_move(&mut self, id: VmId, kind: EventKind, what: &str) {
        let Some(vm) = self.vm(id) else { return };
        let Some(moving) = &vm.status.cluster_move else { return };
        let message = format!("{vm} {what} cluster {}", moving.cluster_name);
        self.emit(kind, ResourceId::Vm(id), message);
    }

    /// Removes the record of a VM that belongs to the other cluster, and tells its host to remove
    /// its copy. The host trusts the cluster in `cluster_move` until it has done so.
    fn remove_copy(
        &mut self,
        id: VmId,
        retention: DiskRetention,
        cluster_move: Option<DesiredMove>,
    ) {
        let Some((host, vm)) = self.vm(id).and_then(|vm| Some((vm.status.host?, vm.desired())))
        else {
            return;
        };
        self.purge_vm(id);
        let mut leftover = DesiredVm {
            revision: self.touch_host(host),
            target: TargetState::Absent,
            stop_mode: StopMode::Force,
            migration_role: MigrationRole::Resident,
            action: None,
            ports: Vec::new(),
            retention,
            cluster_move,
            ..vm
        };
        leftover.spec.cloud_init = CloudInit::default();
        leftover.spec.on_drift = OnDrift::Reconcile;
        self.update_host(host, |status| status.leftovers.push(leftover));
    }
}
