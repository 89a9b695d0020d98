//! State of a VM's migration to or from another cluster, called a move.
//!
//! | source phase | destination phase | may run the VM |
//! |---|---|---|
//! | `Preparing` | none, then `Receiving` | source |
//! | `Transferring`, `Cancelling` | `Receiving` | source, until its agent hands the VM over |
//! | `HandedOver` | `Receiving`, then `Received` | destination |
//! | none: the record is gone | none: an ordinary VM | destination |
//!
//! The destination stores an incoming VM like any other, so that it holds a name, addresses, quota
//! and capacity. Each cluster deletes an unused copy as a leftover of its host.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use novacron_protocol::federation::mapping::VmMappings;
use novacron_protocol::federation::migration::{
    ClusterMigrationPhase, ClusterMigrationView, DesiredMove, MigrationOwner, MoveOffer,
};
use novacron_protocol::host::Connectivity;
use novacron_protocol::identity::pki::TrustBundle;
use novacron_protocol::migration::{MigrationOutcome, MigrationRole, MigrationTarget};
use novacron_protocol::network::NetworkPort;
use novacron_protocol::vm::{DesiredVm, ObservedVm, VmState};
use novacron_protocol::{ClusterId, HostId, LogIndex, Name, OperationId, VmId};
use serde::{Deserialize, Serialize};

use crate::outcome::Rejection;
use crate::resources::vm::{Vm, VmKey};
use crate::state::State;
use crate::store::name_with_id_suffix;

/// A move in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMove {
    /// The source's operation, which identifies the move in both clusters.
    pub id: OperationId,
    /// The other cluster.
    pub cluster: ClusterId,
    /// Its name, for messages after it has been removed as a peer.
    pub cluster_name: Name,
    pub phase: MovePhase,
    /// Whether the guest's CPUs may be throttled so that the transfer converges.
    pub auto_converge: bool,
}

/// The phases of a move, as described by [`ClusterMigrationPhase`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MovePhase {
    Preparing(VmMappings),
    Transferring(MigrationTarget),
    Cancelling(MigrationTarget),
    /// `is_lost` is set if the destination has no record of the move.
    HandedOver {
        to: MigrationTarget,
        is_lost: bool,
    },
    /// `warning` tells the source's user how the guest will be affected.
    Receiving {
        attempt: u32,
        from: HostId,
        warning: Option<String>,
    },
    Received,
}

/// A move that has ended in this cluster, but perhaps not in the other. The record lets this
/// cluster answer correctly even after the VM has been deleted or has moved on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishedMove {
    pub vm: VmId,
    pub cluster: ClusterId,
    /// The destination host.
    pub host: HostId,
    pub end: MoveEnd,
}

/// How a [`FinishedMove`] ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveEnd {
    /// The VM has arrived in this cluster.
    Arrived,
    /// An operator of the source has left the VM to the destination.
    GivenUp,
    /// An operator of the source has kept the VM.
    TakenBack,
    /// An operator of the source has kept the VM, but the destination has it too. This lasts until
    /// one of the copies is deleted.
    KeptByBoth,
}

/// Identifies a move in a command. Such a command has no effect on any other move of the VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveKey {
    /// The other cluster.
    pub cluster: ClusterId,
    pub id: OperationId,
    pub vm: VmId,
}

/// Commands on moves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveCommand {
    /// Starts to move a VM to the peer `cluster`.
    Start {
        vm: VmId,
        cluster: ClusterId,
        mappings: VmMappings,
        auto_converge: bool,
        operation: OperationId,
        expected: Option<LogIndex>,
    },
    /// Validates a peer's VM and reserves a host for it.
    Accept { key: MoveKey, offer: Box<MoveOffer> },
    /// Records what the other cluster has said. Has no effect in a phase that does not expect it.
    Advance { key: MoveKey, event: MoveEvent },
    /// Ends a move by an operator's decision, without asking the other cluster.
    Resolve { vm: VmId, owner: MigrationOwner, expected: Option<LogIndex> },
}

/// A fact about the other cluster's side of a move. None of them is ever reversed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveEvent {
    Prepared {
        host: HostId,
        address: SocketAddr,
        warning: Option<String>,
    },
    /// The destination refused the VM or could not be reached.
    Failed {
        reason: String,
    },
    HandedOver,
    Arrived,
    /// An operator has kept the VM in the source.
    Withdrawn,
    /// The other cluster has no record of the move.
    Unknown,
}

/// What an agent's report says about a move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MoveReport {
    HandedOver(MigrationTarget),
    Aborted(String),
    Arrived,
}

impl MovePhase {
    pub const fn kind(&self) -> ClusterMigrationPhase {
        match self {
            Self::Preparing(_) => ClusterMigrationPhase::Preparing,
            Self::Transferring(_) => ClusterMigrationPhase::Transferring,
            Self::Cancelling(_) => ClusterMigrationPhase::Cancelling,
            Self::HandedOver { .. } => ClusterMigrationPhase::HandedOver,
            Self::Receiving { .. } => ClusterMigrationPhase::Receiving,
            Self::Received => ClusterMigrationPhase::Received,
        }
    }

    /// The destination of an outgoing move, once it is chosen.
    pub const fn target(&self) -> Option<&MigrationTarget> {
        match self {
            Self::Transferring(to) | Self::Cancelling(to) | Self::HandedOver { to, .. } => Some(to),
            Self::Preparing(_) | Self::Receiving { .. } | Self::Received => None,
        }
    }
}

impl ClusterMove {
    /// Adds the move to the desired state of its VM.
    pub(crate) fn desired(&self, vm: DesiredVm) -> DesiredVm {
        let migration_role = match &self.phase {
            MovePhase::Preparing(_) => return vm,
            MovePhase::Transferring(to) => MigrationRole::Source(to.clone()),
            MovePhase::Cancelling(to) => MigrationRole::Cancelling(to.clone()),
            MovePhase::HandedOver { to, .. } => MigrationRole::HandedOver(to.clone()),
            &MovePhase::Receiving { attempt, from, .. } => {
                MigrationRole::Destination { attempt, from }
            }
            MovePhase::Received => MigrationRole::Received,
        };
        let cluster_move = Some(DesiredMove { id: self.id, cluster: self.cluster });
        DesiredVm { migration_role, cluster_move, ..vm }
    }

    /// Describes the move, to follow "VM web is".
    pub fn describe(&self) -> String {
        let direction = if self.phase.kind().is_outgoing() { "to" } else { "from" };
        format!("migrating {direction} cluster {}", self.cluster_name)
    }
}

impl Vm {
    /// Fails while the VM is moving to or from another cluster.
    pub(crate) fn check_not_changing_cluster(&self) -> Result<(), Rejection> {
        let Some(moving) = &self.status.cluster_move else { return Ok(()) };
        let hint = match self.can_cancel_move() {
            true => "cancel the operation or wait",
            false => "wait, or see `novacron vm resolve-migration --help`",
        };
        Err(conflict!("{self} is {}; {hint}", moving.describe()))
    }

    pub(crate) fn can_cancel_move(&self) -> bool {
        let phase = self.status.cluster_move.as_ref().map(|moving| &moving.phase);
        matches!(phase, Some(MovePhase::Preparing(_) | MovePhase::Transferring(_)))
    }

    /// Whether the VM has a move that has got so far that it may run in the other cluster.
    pub(crate) fn may_be_in_other_cluster(&self) -> bool {
        let phase = self.status.cluster_move.as_ref().map(|moving| &moving.phase);
        phase.is_some_and(|phase| !matches!(phase, MovePhase::Preparing(_)))
    }

    /// Returns what the `report` of `host` says about the VM's move, if that is news.
    pub(crate) fn move_report(&self, host: HostId, report: &ObservedVm) -> Option<MoveReport> {
        let moving =
            self.status.cluster_move.as_ref().filter(|_| self.status.host == Some(host))?;
        let is_current = report.revision == self.status.revision;
        let is_running = report.state == VmState::Running;
        match &moving.phase {
            MovePhase::Transferring(to) | MovePhase::Cancelling(to) => {
                match report.migration_outcome.as_ref().filter(|it| it.attempt() == to.attempt)? {
                    MigrationOutcome::Completed { .. } => Some(MoveReport::HandedOver(to.clone())),
                    MigrationOutcome::Aborted { reason, .. } => {
                        Some(MoveReport::Aborted(reason.clone()))
                    }
                }
            }
            // Only a running guest proves the handover, because every guest arrives paused.
            MovePhase::Receiving { .. } => {
                (is_current && is_running).then_some(MoveReport::Arrived)
            }
            MovePhase::Received => {
                let has_arrived =
                    self.has_arrived(report.state) || self.has_stopped_while_paused(report.state);
                (is_current && has_arrived).then_some(MoveReport::Arrived)
            }
            MovePhase::Preparing(_) | MovePhase::HandedOver { .. } => None,
        }
    }
}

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
