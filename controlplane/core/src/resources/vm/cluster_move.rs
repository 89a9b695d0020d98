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

use std::net::SocketAddr;

use novacron_protocol::federation::mapping::VmMappings;
use novacron_protocol::federation::migration::{
    ClusterMigrationPhase, DesiredMove, MigrationOwner, MoveOffer,
};
use novacron_protocol::migration::{MigrationOutcome, MigrationRole, MigrationTarget};
use novacron_protocol::vm::VmState;
use novacron_protocol::wire::desired::{DesiredVm, ObservedVm};
use novacron_protocol::{ClusterId, HostId, LogIndex, Name, OperationId, VmId};
use serde::{Deserialize, Serialize};

use crate::resources::vm::Vm;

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
