//! Queries about migrations to and from other clusters.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use novacron_protocol::federation::migration::{ClusterMigrationView, DesiredMove};
use novacron_protocol::host::Connectivity;
use novacron_protocol::identity::pki::TrustBundle;
use novacron_protocol::migration::MigrationRole;
use novacron_protocol::network::NetworkPort;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{ClusterId, HostId, OperationId, VmId};

use crate::resources::vm::cluster_move::{ClusterMove, FinishedMove, MoveEnd, MoveKey, MovePhase};
use crate::resources::vm::{Vm, VmKey};
use crate::state::State;
use crate::store::name_with_id_suffix;

impl State {
    /// The VMs that are moving to or from other clusters, with their moves.
    pub fn cluster_moves(&self) -> impl Iterator<Item = (&Vm, &ClusterMove)> {
        let vms = self.resources.vms.with_key(&VmKey::ClusterMove);
        vms.filter_map(|vm| Some((vm, vm.status.cluster_move.as_deref()?)))
    }

    /// The moves that the other cluster has not yet confirmed to be over.
    pub fn finished_moves(&self) -> impl Iterator<Item = (&OperationId, &FinishedMove)> {
        self.finished_moves.iter()
    }

    /// Finds a move in progress and its VM.
    pub(crate) fn cluster_move(&self, key: MoveKey) -> Option<(&Vm, &ClusterMove)> {
        let vm = self.vm(key.vm)?;
        let moving = vm.status.cluster_move.as_deref()?;
        (moving.id == key.id && moving.cluster == key.cluster).then_some((vm, moving))
    }

    pub(crate) fn finished_move(&self, key: MoveKey) -> Option<&FinishedMove> {
        self.finished_moves.get(&key.id).filter(|it| it.vm == key.vm && it.cluster == key.cluster)
    }

    /// Describes the move of `vm` for the API.
    pub fn cluster_migration_view(&self, vm: &Vm) -> Option<ClusterMigrationView> {
        let moving = vm.status.cluster_move.as_ref()?;
        let cluster = moving.cluster_name.clone();
        let down = self.host_of(vm).filter(|it| it.status.connectivity == Connectivity::Down);
        let down = down.map(|host| format!("{host} is down"));
        let cause = match moving.phase {
            MovePhase::Preparing(_) => None,
            MovePhase::Received if vm.has_failed() => Some("the VM has failed here".to_owned()),
            MovePhase::Transferring(_) | MovePhase::Cancelling(_) | MovePhase::Received => down,
            _ if self.peer_cluster(moving.cluster).is_none() => {
                Some(format!("cluster {cluster} is no longer a peer"))
            }
            MovePhase::HandedOver { is_lost: true, .. } => {
                Some(format!("cluster {cluster} has no record of the migration"))
            }
            MovePhase::HandedOver { .. } | MovePhase::Receiving { .. } => None,
        };
        let problem = cause.map(|cause| format!("{cause}; see `novacron vm resolve-migration`"));
        Some(ClusterMigrationView { cluster, phase: moving.phase.kind(), problem })
    }

    /// The VMs whose moves are known to need an operator's decision.
    pub fn moves_in_doubt(&self) -> BTreeSet<VmId> {
        let has_problem =
            |vm: &&Vm| self.cluster_migration_view(vm).is_some_and(|it| it.problem.is_some());
        let stuck = self.cluster_moves().map(|(vm, _)| vm).filter(has_problem);
        let kept = self.finished_moves.values().filter(|it| it.end == MoveEnd::KeptByBoth);
        stuck.chain(kept.filter_map(|it| self.vm(it.vm))).map(|vm| vm.meta.id).collect()
    }

    /// Rebuilds a move from the record that an agent holds, after a restore of the control plane.
    pub(crate) fn move_of(&self, held: &DesiredVm) -> Option<Box<ClusterMove>> {
        let DesiredMove { id, cluster } = held.cluster_move?;
        let phase = match held.migration_role.clone() {
            MigrationRole::Resident => return None,
            MigrationRole::Source(to) => MovePhase::Transferring(to),
            MigrationRole::Cancelling(to) => MovePhase::Cancelling(to),
            MigrationRole::HandedOver(to) => MovePhase::HandedOver { to, is_lost: false },
            MigrationRole::Destination { attempt, from } => {
                MovePhase::Receiving { attempt, from, warning: None }
            }
            MigrationRole::Received => MovePhase::Received,
        };
        let cluster_name = match self.peer_cluster(cluster) {
            Some(peer) => peer.meta.name.clone(),
            None => name_with_id_suffix(&"peer".parse().ok()?, cluster.as_bytes()),
        };
        Some(Box::new(ClusterMove { id, cluster, cluster_name, phase, auto_converge: true }))
    }

    /// The other clusters with whose hosts `host` exchanges data.
    ///
    /// A cluster stays in this set until the source has removed its copy of a VM, because the hosts
    /// go on talking for a moment after the handover.
    pub(crate) fn foreign_clusters_on(&self, host: HostId) -> BTreeSet<ClusterId> {
        let moving = self.cluster_moves().filter(|(vm, _)| vm.status.host == Some(host));
        let moving = moving.filter(|(vm, _)| vm.may_be_in_other_cluster());
        let leftovers = self.host(host).into_iter().flat_map(|host| &host.status.leftovers);
        let arrived =
            self.finished_moves.values().filter(|it| it.end == MoveEnd::Arrived && it.host == host);
        (moving.map(|(_, moving)| moving.cluster))
            .chain(leftovers.filter_map(|vm| Some(vm.cluster_move?.cluster)))
            .chain(arrived.map(|finished| finished.cluster))
            .chain(self.recovery_clusters_on(host))
            .collect()
    }

    /// The CA certificates of the peers among [`Self::foreign_clusters_on`].
    pub(crate) fn foreign_trust_on(&self, host: HostId) -> BTreeMap<ClusterId, TrustBundle> {
        let trust = |cluster| Some((cluster, self.peer_cluster(cluster)?.trust()?.clone()));
        self.foreign_clusters_on(host).into_iter().filter_map(trust).collect()
    }

    /// Gives the NICs of a new `vm` those of their former `addresses` that are free on their
    /// networks. Each address comes with the slot of its NIC. Returns the other addresses.
    pub(crate) fn keep_addresses(&self, vm: &mut Vm, addresses: &[(u8, IpAddr)]) -> Vec<IpAddr> {
        let (mut wanted, mut lost) = (vm.clone(), Vec::new());
        for &(slot, address) in addresses {
            let mut candidate = wanted.clone();
            let nic = candidate.spec.networks.iter_mut().find(|nic| nic.slot == Some(slot));
            if let Some(nic) = nic.filter(|nic| !nic.addresses.contains(&address)) {
                nic.addresses.push(address);
            }
            let has_address = |ports: &Vec<NetworkPort>| {
                ports.iter().any(|port| port.slot == slot && port.addresses.contains(&address))
            };
            match self.plan_ports(&candidate, None).ok().filter(has_address) {
                Some(ports) => (wanted, vm.status.ports) = (candidate, ports),
                None => lost.push(address),
            }
        }
        *vm = vm.clone().measured();
        lost
    }
}
