//! Invariant checks across two clusters. Each VM has exactly one owner and runs in at most one
//! cluster, and no migration or reservation is left at the end.

use std::collections::{BTreeMap, BTreeSet};

use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::federation::reservation::ReservationSpec;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_controlplane_core::resources::vm::cluster_move::{MoveEnd, MovePhase};
use novacron_protocol::vm::TargetState;
use novacron_protocol::{LogIndex, Millis, Timestamp, VmId};

use super::{HostChecks, Invariant, Violation};
use crate::machine::Machine;

/// Time within which a healthy leader removes an expired reservation.
const EXPIRY_DELAY_MAX: Millis = Millis(5_000);

/// A cluster's newest committed state, and its hosts.
#[derive(Debug, Clone, Copy)]
pub struct ClusterView<'a> {
    pub state: &'a State,
    pub hosts: &'a HostChecks,
    pub machines: &'a [Machine],
}

#[derive(Debug, Default)]
pub struct OwnerChecks {
    applied: [LogIndex; 2],
    /// The owner of each VM that has a host and is not being deleted.
    owners: BTreeMap<VmId, usize>,
    migrations: u64,
}

impl OwnerChecks {
    /// Number of changes of ownership.
    pub fn migrations(&self) -> u64 {
        self.migrations
    }

    /// Checks both clusters after an event.
    ///
    /// # Errors
    /// If a VM runs in both, or has two owners or none.
    pub fn observe(&mut self, clusters: [ClusterView<'_>; 2]) -> Result<(), Violation> {
        clusters[0].hosts.check_disjoint(clusters[1].hosts)?;
        let applied = clusters.map(|cluster| cluster.state.applied());
        if std::mem::replace(&mut self.applied, applied) == applied {
            return Ok(());
        }
        let listed = clusters.iter().flat_map(|it| it.state.vms()).map(|vm| vm.meta.id);
        for id in BTreeSet::from_iter(listed.chain(self.owners.keys().copied())) {
            let before = self.owners.remove(&id);
            let (side, vm) = match [0, 1].map(|side| clusters[side].owned(clusters[1 - side], id)) {
                [Some(vm), None] => (0, vm),
                [None, Some(vm)] => (1, vm),
                [None, None] if before.is_none() => continue,
                [None, None] => return Err(Invariant::OneOwner.violated(format!("{id} has none"))),
                [Some(one), Some(other)] => {
                    let records = [one, other]
                        .map(|vm| (vm.status.host, vm.status.target, &vm.status.cluster_move));
                    return Err(Invariant::OneOwner.violated(format!("{id} has two: {records:?}")));
                }
            };
            self.migrations += u64::from(before == Some(1 - side));
            if vm.status.host.is_some() && vm.status.target != TargetState::Absent {
                self.owners.insert(id, side);
            }
        }
        Ok(())
    }

    /// Checks both clusters at the end of a run, at the wall-clock time `now`.
    ///
    /// # Errors
    /// If an expired reservation is left, or a migration that does not wait for a lost host.
    pub fn conclude(clusters: [ClusterView<'_>; 2], now: Timestamp) -> Result<(), Violation> {
        let leak = |detail| Err(Invariant::NoLeaks.violated(detail));
        for ClusterView { state, .. } in clusters {
            let mut reservations = state.store::<ReservationSpec>().iter();
            if let Some(late) = reservations.find(|it| it.spec.expires_at + EXPIRY_DELAY_MAX < now)
            {
                return leak(format!("{late} has expired"));
            }
            let moving = state.cluster_moves().map(|(vm, _)| vm.meta.id);
            for vm in moving.chain(state.finished_moves().map(|(_, it)| it.vm)) {
                if !clusters.iter().any(|cluster| cluster.has_on_lost_host(vm)) {
                    let moves =
                        clusters.map(|it| it.state.vm(vm).map(|vm| &vm.status.cluster_move));
                    return leak(format!("the migration of {vm} has not ended: {moves:?}"));
                }
            }
        }
        Ok(())
    }
}

impl<'a> ClusterView<'a> {
    /// Returns the VM if this cluster may run it. Ownership passes when the source's agent journals
    /// the handover, and the control planes learn of that later.
    fn owned(self, peer: Self, id: VmId) -> Option<&'a Vm> {
        let vm = self.state.vm(id)?;
        let is_owned = match &vm.status.cluster_move {
            // A late offer can recreate the record of a migration that is over.
            Some(moving) if matches!(moving.phase, MovePhase::Receiving { .. }) => {
                let mut moves = peer.state.cluster_moves();
                let mut finished = peer.state.finished_moves();
                moves.any(|(source, it)| it.id == moving.id && peer.has_handed_over(source))
                    || finished.any(|(id, it)| *id == moving.id && it.end == MoveEnd::GivenUp)
            }
            _ => !self.has_handed_over(vm),
        };
        is_owned.then_some(vm)
    }

    fn has_handed_over(self, vm: &Vm) -> bool {
        match vm.status.cluster_move.as_ref().map(|moving| &moving.phase) {
            Some(MovePhase::HandedOver { .. }) => true,
            Some(MovePhase::Transferring(to) | MovePhase::Cancelling(to)) => {
                self.machines.iter().any(|it| it.has_handed_over(vm.meta.id, to.attempt))
            }
            _ => false,
        }
    }

    fn has_on_lost_host(self, vm: VmId) -> bool {
        let assigned = self.state.vm(vm).and_then(|vm| vm.status.host);
        let mut lost = self.state.hosts().filter(|host| !host.is_connected());
        lost.any(|host| Some(host.meta.id) == assigned || host.has_leftover(vm))
    }
}
