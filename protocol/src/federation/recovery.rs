//! Recovery plans: groups of VMs that are replicated to a peer cluster and can fail over to it.
//!
//! Both clusters store the plan. Its *epoch* counts the changes of ownership: the cluster that
//! created the plan owns the VMs in even epochs, and the peer in odd ones. Two clusters that agree
//! on the epoch therefore agree on the owner, and otherwise the higher epoch wins.
//!
//! Each VM of a plan also has an [`OwnershipClaim`], which decides between two copies of that VM.
//!
//! Each cluster sends the other a [`PlanReport`] with its whole side of the plan. A lost report is
//! replaced by the next one, a late one is ignored, and a repeated one is idempotent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use strum::{Display, VariantArray};

use super::mapping::VmMappings;
use crate::limits::{RECOVERY_CLAIMS_MAX, RECOVERY_PLAN_VMS_MAX, START_DELAY_S_MAX, TEXT_LEN_MAX};
use crate::storage::missing::DiskIds;
use crate::vm::{PlatformPin, VmSpec};
use crate::{Bounded as _, ClusterId, HostId, LogIndex, Name, ObjectId, Timestamp, VmId};

/// The VMs that fail over together, and how they are adapted to the peer cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RecoveryPlanSpec {
    /// Name of the other cluster. It cannot be changed.
    pub peer: Name,
    /// The VMs in start order. They stop in reverse order. Each needs `replicate` in its spec.
    #[serde(default)]
    pub vms: Vec<RecoveryStep>,
    /// The peer's networks and pools for those of this cluster.
    #[serde(default)]
    pub mappings: VmMappings,
}

/// A VM in a recovery plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RecoveryStep {
    pub name: Name,
    /// Seconds for which this VM runs before the next one starts, at most 600.
    #[serde(default)]
    pub delay_s: u16,
}

impl RecoveryPlanSpec {
    /// Returns the path and the problem of the first invalid field.
    pub fn error(&self) -> Option<(String, String)> {
        if let Some(breach) = self.first_breach() {
            return Some(breach);
        }
        for (at, step) in self.vms.iter().enumerate() {
            if self.vms[..at].iter().any(|other| other.name == step.name) {
                return Some((
                    format!("vms/{at}/name"),
                    format!("VM {} is listed twice", step.name),
                ));
            }
        }
        let is_reversible = self.mappings.inverted().inverted() == self.mappings;
        let ambiguous = "two names map to the same one, so a failback would be ambiguous";
        (!is_reversible).then(|| ("mappings".to_owned(), ambiguous.to_owned()))
    }
}

/// What a recovery plan is doing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, PartialOrd, Ord)]
#[serde(rename_all = "kebab-case")]
#[derive(Display, VariantArray, utoipa::ToSchema)]
#[strum(serialize_all = "kebab-case")]
pub enum RecoveryState {
    /// A replica is missing or was requested, or the plan has a problem.
    #[default]
    Syncing,
    /// The standby cluster could start all VMs from their replicas.
    Ready,
    /// The owner is stopping the VMs for a planned failover or failback.
    Stopping,
    /// The owner is sending the last changes of the stopped VMs.
    FinalSync,
    /// The VMs, or their test copies, are being started in order.
    Starting,
    /// The plan is deleted once the peer has dropped its replicas.
    Deleting,
}

/// The epoch of a recovery plan in which a cluster added a VM to the plan, or took it over.
///
/// If both clusters have the VM, the one with the lower epoch removes its copy. The VM's host stores
/// the claim, so it survives a restore of the control plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnershipClaim {
    pub plan: ObjectId,
    /// The plan's other cluster.
    pub peer: ClusterId,
    pub epoch: u32,
    /// The VM's own `epoch` when replication began. With another one, the VM has lost those disks.
    pub disks_epoch: Option<u64>,
}

/// One cluster's side of a recovery plan, for the other cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanReport {
    pub plan: ObjectId,
    pub project: Name,
    pub name: Name,
    pub epoch: u32,
    /// Orders the reports of one epoch. It begins with the sender's clock, because a restore of
    /// its control plane may set the log index back.
    pub sequence: (Timestamp, LogIndex),
    /// The receiver's networks and pools for those of the sender.
    pub mappings: VmMappings,
    /// The sender's VMs, each with the epoch of its [`OwnershipClaim`].
    pub claims: BTreeMap<VmId, u32>,
    pub side: PlanSide,
}

/// The part of a [`PlanReport`] that depends on the sender's role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PlanSide {
    Owner(OwnerReport),
    Standby(StandbyReport),
}

/// What the standby cluster needs to start the VMs without their owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerReport {
    /// Changes whenever `vms` or [`PlanReport::mappings`] do.
    pub revision: LogIndex,
    pub vms: Vec<PlanVm>,
    /// The VMs that a user removed from the plan. Only their replicas may be deleted.
    pub removed: BTreeSet<VmId>,
    pub state: RecoveryState,
    /// Why the latest failover or failback did not start all VMs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_failure: Option<String>,
}

/// The definition of a VM in a recovery plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanVm {
    pub id: VmId,
    pub name: Name,
    /// Its user-data is plain text between the clusters, and encrypted within each.
    pub spec: VmSpec,
    pub pin: Option<PlatformPin>,
    #[serde(default, skip_serializing_if = "crate::encoding::tagged::is_default")]
    pub disk_ids: DiskIds,
    /// Whether the VM starts after a failover.
    pub starts: bool,
    pub delay_s: u16,
    /// The owner's host that sends the replica.
    pub host: Option<HostId>,
}

/// Where the standby cluster stores the replicas, and whether it could start the VMs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyReport {
    /// The [`OwnerReport::revision`] that the sender has accepted completely.
    pub accepted: Option<LogIndex>,
    pub replicas: BTreeMap<VmId, PeerReplica>,
    pub problem: Option<String>,
}

/// A VM's replica in the peer cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerReplica {
    pub host: HostId,
    pub address: SocketAddr,
    /// The time of the replica's data. `None` until it is complete.
    pub at: Option<Timestamp>,
}

impl PlanReport {
    /// Whether the report keeps to the limits of a plan. VM specs are checked one by one later.
    pub fn is_bounded(&self) -> bool {
        let is_small = match &self.side {
            PlanSide::Owner(owner) => {
                let ids: BTreeSet<VmId> = owner.vms.iter().map(|vm| vm.id).collect();
                ids.len() == owner.vms.len()
                    && ids.len().max(owner.removed.len()) <= RECOVERY_PLAN_VMS_MAX
                    && owner.vms.iter().all(|vm| vm.delay_s <= START_DELAY_S_MAX)
            }
            PlanSide::Standby(standby) => {
                standby.replicas.len() <= RECOVERY_PLAN_VMS_MAX
                    && standby.problem.as_ref().is_none_or(|text| text.len() <= TEXT_LEN_MAX)
            }
        };
        is_small
            && self.claims.len() <= RECOVERY_CLAIMS_MAX
            && self.mappings.error().is_none()
            && self.epoch < u32::MAX - 1
    }

    /// The VM definitions in the report.
    pub fn vms(&self) -> &[PlanVm] {
        match &self.side {
            PlanSide::Owner(owner) => &owner.vms,
            PlanSide::Standby(_) => &[],
        }
    }

    /// The VM definitions in the report, whose user-data must be encrypted or decrypted.
    pub fn vms_mut(&mut self) -> &mut [PlanVm] {
        match &mut self.side {
            PlanSide::Owner(owner) => &mut owner.vms,
            PlanSide::Standby(_) => &mut [],
        }
    }
}
