//! Recovery plans: the stored state, the commands, and what hosts and the peer are told.
//!
//! [`novacron_protocol::federation::recovery`] explains epochs and reports. Only the owner has VM
//! records. The standby cluster has definitions and replicas, which cannot run.

use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::encoding::tagged;
use novacron_protocol::federation::recovery::{
    OwnershipClaim, PeerReplica, PlanReport, PlanVm, RecoveryPlanSpec, RecoveryState,
};
use novacron_protocol::limits::{RECOVERY_PLANS_MAX, TEXT_LEN_MAX};
use novacron_protocol::storage::replica::ReplicaFile;
use novacron_protocol::version::Version;
use novacron_protocol::vm::VmSpec;
use novacron_protocol::{
    ByteCount, ClusterId, Generation, HostId, LogIndex, Name, ObjectId, Timestamp, VmId,
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::resources::host::ResourceUsage;
use crate::resources::vm::replica::Replica;
use crate::store::{Object, Spec};

/// A recovery plan.
pub type RecoveryPlan = Object<RecoveryPlanSpec>;

impl Spec for RecoveryPlanSpec {
    type Id = ObjectId;
    type Status = RecoveryPlanStatus;
    type Key = RecoveryPlanKey;
    const NOUN: &str = "recovery plan";
    const LIMIT: usize = RECOVERY_PLANS_MAX;
    const SINCE: Version = Version::FEDERATION;
    const IN_PROJECT: bool = true;

    fn keys(plan: &RecoveryPlan) -> Vec<RecoveryPlanKey> {
        let members = plan.status.members.iter();
        let hosts: BTreeSet<HostId> =
            members.clone().filter_map(PlanMember::replica_host).collect();
        let vms = members.map(|member| RecoveryPlanKey::Vm(member.vm.id));
        vms.chain(hosts.into_iter().map(RecoveryPlanKey::ReplicaHost)).collect()
    }
}

/// The secondary indexes of recovery plans.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecoveryPlanKey {
    Vm(VmId),
    ReplicaHost(HostId),
}

/// This cluster's side of a recovery plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecoveryPlanStatus {
    /// The other cluster.
    pub cluster: ClusterId,
    /// Whether this cluster created the plan, and so owns its VMs in even epochs.
    pub is_home: bool,
    pub epoch: u32,
    /// The VMs in start order.
    pub members: Vec<PlanMember>,
    /// The VMs that have yet to start, in order.
    pub startup: Vec<StartStep>,
    /// The copies of a test failover, by the id of the original.
    pub test_vms: BTreeMap<VmId, VmId>,
    /// The rest, which starts anew in each epoch.
    pub progress: PlanProgress,
}

/// The state of a recovery plan that is valid for one epoch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PlanProgress {
    /// The planned failover or deletion that the owner is working on. On the standby cluster, what
    /// the owner last reported to be doing.
    pub phase: Option<RecoveryState>,
    /// Whether a planned failover waits for a first copy, before it stops any VM.
    pub awaits_first_copy: bool,
    /// The owner's version of the definitions and mappings.
    pub revision: LogIndex,
    /// The owner's revision that the standby cluster has accepted completely.
    pub accepted: Option<LogIndex>,
    /// The sequence of the peer's latest report.
    pub received: Option<(Timestamp, LogIndex)>,
    /// Identifies the latest request for an immediate copy. Zero if there was none.
    pub request: u64,
    /// The VMs that this cluster took over by force. It claims them even while they do not exist here.
    pub taken: BTreeSet<VmId>,
    /// The peer's latest [`PlanReport::claims`].
    pub peer_claims: BTreeMap<VmId, u32>,
    /// VMs that have left the plan, but that the standby cluster may still take over.
    pub former: BTreeSet<VmId>,
    /// Why this cluster cannot accept a definition, or create a VM that it took over.
    pub problem: Option<String>,
    /// Why the standby cluster could not start the VMs now.
    pub blocker: Option<String>,
    /// The problem that the peer reported, or its reason for refusing a report.
    pub peer_problem: Option<String>,
}

/// A VM of a recovery plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanMember {
    /// The definition, with the networks and pools of this cluster.
    pub vm: PlanVm,
    /// The replica in this cluster. The owner has one only until it has created the VM.
    pub replica: Option<Replica>,
    /// The pool and virtual size of each disk of that replica.
    pub disks: Vec<(ReplicaFile, ByteCount)>,
    /// The replica in the peer cluster.
    pub remote: Option<PeerReplica>,
    /// See [`OwnershipClaim::disks_epoch`].
    pub disks_epoch: Option<u64>,
    /// The last [`PlanProgress::request`] that the VM's host has served.
    pub synced: u64,
    /// The VM's revision when the final copy was requested.
    pub stopped_at: Generation,
    /// The error of the last replication, or empty.
    pub error: String,
}

/// A VM that a plan has yet to start, or to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartStep {
    pub vm: VmId,
    pub delay_s: u16,
    /// When the VM was told to start.
    pub since: Option<Timestamp>,
}

/// A command on a recovery plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryCommand {
    /// Begins a planned failover on the owner or, with `force`, takes over on the standby cluster.
    FailOver { plan: ObjectId, is_failback: bool, force: bool },
    /// Cancels a planned failover, and starts the VMs that it stopped.
    Cancel { plan: ObjectId },
    /// Replicates all VMs now.
    Sync { plan: ObjectId },
    /// Starts copies of the replicas as new VMs. `ids` has an id for each.
    StartTest { plan: ObjectId, ids: Vec<VmId>, network: Option<Name> },
    /// Deletes the VMs of a test.
    EndTest { plan: ObjectId },
    /// Deletes a plan and this cluster's replicas without waiting for the peer.
    ForceDelete { plan: ObjectId, expected: Option<LogIndex> },
    /// Takes the next steps of a plan.
    Advance { plan: ObjectId },
    /// Applies a report of the peer `from`. The outcome is `Done` if this cluster has no such plan
    /// afterwards.
    Receive { from: ClusterId, report: Box<PlanReport> },
    /// Records that the peer does not have the plan.
    RecordAbsence { plan: ObjectId },
    /// Records why the peer refused a report.
    RecordRefusal { plan: ObjectId, reason: String },
}

impl Default for RecoveryPlanStatus {
    fn default() -> Self {
        Self {
            cluster: ClusterId::from_uuid(Uuid::nil()),
            is_home: false,
            epoch: 0,
            members: Vec::new(),
            startup: Vec::new(),
            test_vms: BTreeMap::new(),
            progress: PlanProgress::default(),
        }
    }
}

impl RecoveryPlanStatus {
    /// Whether the VMs are away from the cluster that created the plan.
    pub fn is_failed_over(&self) -> bool {
        self.epoch % 2 == 1
    }

    pub fn is_owner(&self) -> bool {
        self.is_home != self.is_failed_over()
    }

    pub fn member(&self, vm: VmId) -> Option<&PlanMember> {
        self.members.iter().find(|member| member.vm.id == vm)
    }

    pub(crate) fn specs(&self) -> impl Iterator<Item = &VmSpec> {
        self.members.iter().map(|member| &member.vm.spec)
    }

    pub(crate) fn member_mut(&mut self, vm: VmId) -> Option<&mut PlanMember> {
        self.members.iter_mut().find(|member| member.vm.id == vm)
    }
}

impl RecoveryPlan {
    /// Whether the owner, which may be the peer, is making a planned failover or failback.
    pub(crate) fn is_changing_owner(&self) -> bool {
        matches!(
            self.status.progress.phase,
            Some(RecoveryState::Stopping | RecoveryState::FinalSync)
        )
    }

    /// Whether this cluster is the owner, and is making a planned failover or failback.
    pub(crate) fn is_handing_over(&self) -> bool {
        self.status.is_owner() && self.is_changing_owner()
    }

    /// Describes a replica that is more than two replication intervals old at the time `now`.
    pub fn overdue_replica(&self, now: Timestamp) -> Option<String> {
        self.status.members.iter().find_map(|member| {
            let (name, interval) = (&member.vm.name, member.vm.spec.replicate?.interval()?);
            (now > member.replica_at()? + interval + interval).then(|| {
                format!(
                    "the replica of VM {name} is older than twice its interval of {interval}; \
                     check both hosts and the link between them"
                )
            })
        })
    }

    /// The claim of a VM that joins the plan, or is taken over, now.
    pub(crate) fn new_claim(&self) -> OwnershipClaim {
        let RecoveryPlanStatus { cluster: peer, epoch, .. } = self.status;
        OwnershipClaim { plan: self.meta.id, peer, epoch, disks_epoch: None }
    }
}

impl PlanMember {
    pub(crate) fn new(vm: PlanVm) -> Self {
        Self {
            vm,
            replica: None,
            disks: Vec::new(),
            remote: None,
            disks_epoch: None,
            synced: 0,
            stopped_at: Generation(0),
            error: String::new(),
        }
    }

    /// The time of the data in the VM's replica, in whichever cluster that is.
    pub fn replica_at(&self) -> Option<Timestamp> {
        self.complete_replica().and_then(|it| it.at).or(self.remote.and_then(|it| it.at))
    }

    pub(crate) fn complete_replica(&self) -> Option<&Replica> {
        self.replica.as_ref().filter(|replica| replica.at.is_some())
    }

    pub(crate) fn replica_host(&self) -> Option<HostId> {
        self.replica.as_ref().map(|replica| replica.host)
    }

    /// The host of the replica in this cluster, and the resources reserved there.
    pub(crate) fn reservation(&self) -> Option<(HostId, ResourceUsage)> {
        /// Encoded size of a `PeerReceiver` entry, beyond a local replica's and its disks.
        const ENTRY_BYTES: usize = 128;
        let replica = self.replica.as_ref()?;
        let mut usage = replica.usage();
        usage.desired_set_bytes +=
            ByteCount((ENTRY_BYTES + tagged::encoded_len(&self.disks)) as u64);
        Some((replica.host, usage))
    }
}

/// Limits a text that crosses between clusters to [`TEXT_LEN_MAX`] printable bytes.
pub fn one_line(text: &str) -> String {
    let fitting = text.char_indices().take_while(|(at, it)| at + it.len_utf8() <= TEXT_LEN_MAX);
    fitting.map(|(_, it)| it).filter(|it| !it.is_control()).collect()
}
