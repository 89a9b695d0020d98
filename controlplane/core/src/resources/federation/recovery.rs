//! Recovery plans: the stored state, the commands, and what hosts and the peer are told.
//!
//! [`novacron_protocol::federation::recovery`] explains epochs and reports. Only the owner has VM
//! records. The standby cluster has definitions and replicas, which cannot run.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::encoding::tagged;
use novacron_protocol::federation::recovery::{
    OwnerReport, OwnershipClaim, PeerReplica, PlanReport, PlanSide, PlanVm, RecoveryPlanSpec,
    RecoveryState, StandbyReport,
};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::limits::{RECOVERY_CLAIMS_MAX, RECOVERY_PLANS_MAX, TEXT_LEN_MAX};
use novacron_protocol::storage::replica::{
    DesiredReplica, ObservedReplica, ReplicaFile, ReplicaStatus, ReplicationSide,
};
use novacron_protocol::version::Version;
use novacron_protocol::vm::{TargetState, VmSpec};
use novacron_protocol::{
    ByteCount, ClusterId, Generation, HostId, LogIndex, Name, ObjectId, Timestamp, VmId,
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::command::{Command, FederationCommand};
use crate::resources::host::{HostKey, ResourceUsage};
use crate::resources::vm::replica::Replica;
use crate::resources::vm::{Vm, VmKey};
use crate::state::State;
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

impl From<RecoveryCommand> for Command {
    fn from(command: RecoveryCommand) -> Self {
        FederationCommand::Recovery(command).into()
    }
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
    /// Describes a replica that is more than two replication intervals old at the time `now`.
    pub fn overdue_replica(&self, now: Timestamp) -> Option<String> {
        self.status.members.iter().find_map(|member| {
            let (name, interval) = (&member.vm.name, member.vm.spec.replicate?.0);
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

    fn replica_host(&self) -> Option<HostId> {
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

impl State {
    pub fn recovery_plans(&self) -> impl Iterator<Item = &RecoveryPlan> {
        self.resources.recovery_plans.iter()
    }

    /// The plan that has the VM, whether this cluster owns the VM or stores its replica.
    pub fn recovery_plan_of(&self, vm: VmId) -> Option<&RecoveryPlan> {
        self.resources.recovery_plans.with_key(&RecoveryPlanKey::Vm(vm)).next()
    }

    /// Whether the plan's peer may have VMs in the plan's project.
    pub fn is_plan_granted(&self, plan: &RecoveryPlan) -> bool {
        self.peer_allows(plan.status.cluster, Verb::Write, AccessKind::Vms, &plan.meta.project)
    }

    /// The VM of `member`, unless it is missing or being deleted.
    pub(crate) fn plan_vm(&self, plan: &RecoveryPlan, member: &PlanMember) -> Option<&Vm> {
        let vm = self.vm(member.vm.id).filter(|vm| vm.meta.project == plan.meta.project)?;
        let is_owned = plan.status.is_owner() && member.replica.is_none();
        (is_owned && vm.status.target != TargetState::Absent).then_some(vm)
    }

    /// The VMs that have a claim in `plan` and are not being deleted, each with the claim's epoch.
    pub(crate) fn claimed_vms(&self, plan: &RecoveryPlan) -> impl Iterator<Item = (&Vm, u32)> {
        let vms = self.resources.vms.with_key(&VmKey::Claim(plan.meta.id));
        vms.filter(|vm| {
            vm.meta.project == plan.meta.project && vm.status.target != TargetState::Absent
        })
        .filter_map(|vm| {
            Some((vm, vm.status.claim.filter(|it| it.peer == plan.status.cluster)?.epoch))
        })
    }

    /// The plan that `vm` has left, until the peer confirms that it has not taken the VM over.
    pub(crate) fn former_plan_of(&self, vm: &Vm) -> Option<&RecoveryPlan> {
        let plan = self.resources.recovery_plans.get(vm.status.claim?.plan)?;
        plan.status.progress.former.contains(&vm.meta.id).then_some(plan)
    }

    /// Builds [`PlanReport::claims`]. Beyond the limit, it omits the oldest claims.
    pub(crate) fn plan_claims(&self, plan: &RecoveryPlan) -> BTreeMap<VmId, u32> {
        let RecoveryPlanStatus { progress, epoch, .. } = &plan.status;
        let stored = self.claimed_vms(plan).map(|(vm, epoch)| (vm.meta.id, epoch));
        let mut claims =
            Vec::from_iter(stored.chain(progress.taken.iter().map(|vm| (*vm, *epoch))));
        claims.sort_by_key(|(_, epoch)| Reverse(*epoch));
        claims.into_iter().take(RECOVERY_CLAIMS_MAX).rev().collect()
    }

    /// Names a host that has not reported since a restore. It may have VMs of any plan.
    pub(crate) fn resync_problem(&self) -> Option<String> {
        let host = self.hosts_with(&HostKey::NeedsResync).next()?;
        Some(format!(
            "{host} has not reported its VMs since the control plane was restored; connect or \
             remove the host"
        ))
    }

    /// The members of plans whose replicas are on `host`.
    pub(crate) fn plan_replicas_on(&self, host: HostId) -> impl Iterator<Item = &PlanMember> {
        let plans = self.resources.recovery_plans.with_key(&RecoveryPlanKey::ReplicaHost(host));
        let members = plans.flat_map(|plan| &plan.status.members);
        members.filter(move |member| member.replica_host() == Some(host))
    }

    /// Tells the host of this cluster that sends or stores the replica of `member` what to do.
    pub(crate) fn plan_entry(
        &self,
        plan: &RecoveryPlan,
        member: &PlanMember,
    ) -> Option<(HostId, DesiredReplica)> {
        let (vm, cluster) = (member.vm.id, plan.status.cluster);
        if let Some(replica) = &member.replica {
            let (from, disks) = (member.vm.host, member.disks.clone());
            let side = ReplicationSide::PeerReceiver { cluster, from, disks };
            return Some((replica.host, DesiredReplica { vm, side }));
        }
        let status = &self.plan_vm(plan, member)?.status;
        let PeerReplica { host: to, address, .. } = member.remote?;
        let request = plan.status.progress.request;
        let side = ReplicationSide::PeerSender { cluster, to, address, request };
        let host = status.host.filter(|_| member.disks_epoch == Some(status.epoch))?;
        Some((host, DesiredReplica { vm, side }))
    }

    /// The replicas that `host` sends to peer clusters or stores for them.
    pub(crate) fn plan_entries_on(&self, host: HostId) -> Vec<DesiredReplica> {
        if self.resources.recovery_plans.is_empty() {
            return Vec::new();
        }
        let stored = self.plan_replicas_on(host).map(|member| member.vm.id);
        let vms: BTreeSet<VmId> = self.vms_on(host).map(|vm| vm.meta.id).chain(stored).collect();
        vms.into_iter().filter_map(|vm| self.plan_entry_on(host, vm)).collect()
    }

    fn plan_entry_on(&self, host: HostId, vm: VmId) -> Option<DesiredReplica> {
        let plan = self.recovery_plan_of(vm)?;
        let (its_host, entry) = self.plan_entry(plan, plan.status.member(vm)?)?;
        (its_host == host).then_some(entry)
    }

    /// The peer clusters with whose hosts `host` exchanges replicas.
    pub(crate) fn recovery_clusters_on(&self, host: HostId) -> impl Iterator<Item = ClusterId> {
        self.plan_entries_on(host).into_iter().filter_map(|entry| match entry.side {
            ReplicationSide::PeerSender { cluster, .. }
            | ReplicationSide::PeerReceiver { cluster, .. } => Some(cluster),
            _ => None,
        })
    }

    /// If the `report` of `host` is about a replica of a plan, returns the plan and the updated
    /// member.
    pub(crate) fn observed_member(
        &self,
        host: HostId,
        report: &ObservedReplica,
    ) -> Option<(&RecoveryPlan, PlanMember)> {
        self.plan_entry_on(host, report.vm)?;
        let plan = self.recovery_plan_of(report.vm)?;
        let mut member = plan.status.member(report.vm)?.clone();
        match (&report.status, &mut member.replica) {
            (ReplicaStatus::Receiver(at), Some(replica)) => replica.at = *at,
            (ReplicaStatus::Sender(error), None) => member.error.clone_from(error),
            (ReplicaStatus::Synced(request), None) => {
                (member.synced, member.error) = (*request, String::new());
            }
            _ => {}
        }
        Some((plan, member))
    }

    /// Describes what keeps a plan from being ready or from making progress.
    pub fn recovery_problem(&self, plan: &RecoveryPlan) -> Option<String> {
        let (progress, peer) = (&plan.status.progress, &plan.spec.peer);
        if !self.is_plan_granted(plan) {
            let project = &plan.meta.project;
            return Some(format!("peer {peer} is gone, or may not write VMs in project {project}"));
        }
        let mut members = plan.status.members.iter().filter(|_| plan.status.is_owner());
        self.resync_problem()
            .or_else(|| progress.problem.clone())
            .or_else(|| members.find_map(|member| self.member_problem(plan, member)))
            .or_else(|| progress.peer_problem.as_ref().map(|text| format!("peer {peer}: {text}")))
            .or_else(|| progress.blocker.clone())
    }

    /// Describes why the owner cannot replicate the VM of `member`.
    pub(crate) fn member_problem(
        &self,
        plan: &RecoveryPlan,
        member: &PlanMember,
    ) -> Option<String> {
        let name = &member.vm.name;
        if member.replica.is_some() {
            return Some(format!(
                "VM {name} has no complete replica here; remove it from the plan"
            ));
        }
        let Some(vm) = self.plan_vm(plan, member) else {
            return Some(format!(
                "VM {name} no longer exists; remove it from the plan, or force a failover to \
                 start it from its replica"
            ));
        };
        if vm.status.host.is_none() {
            Some(format!("{vm} has no host; `novacron vm explain {name}` shows why"))
        } else if member.disks_epoch.is_some_and(|epoch| epoch != vm.status.epoch) {
            Some(format!(
                "{vm} lost its disks with its host, so its replica is no longer updated; force a \
                 failover to use the replica, or remove the VM from the plan to discard it"
            ))
        } else {
            (!member.error.is_empty()).then(|| format!("cannot replicate {vm}: {}", member.error))
        }
    }

    pub fn recovery_state(&self, plan: &RecoveryPlan) -> RecoveryState {
        match plan.status.progress.phase {
            Some(phase) => phase,
            None if !plan.status.startup.is_empty() => RecoveryState::Starting,
            None if self.is_plan_ready(plan) => RecoveryState::Ready,
            None => RecoveryState::Syncing,
        }
    }

    /// Whether the standby cluster has the current definitions and all requested replicas, and could
    /// start the VMs.
    pub(crate) fn is_plan_ready(&self, plan: &RecoveryPlan) -> bool {
        let RecoveryPlanStatus { progress, members, .. } = &plan.status;
        let is_synced =
            |it: &PlanMember| it.replica_at().is_some() && it.synced == progress.request;
        progress.accepted == Some(progress.revision)
            && members.iter().all(is_synced)
            && self.recovery_problem(plan).is_none()
    }

    /// Whether `plan` has no problem, and a recent replica of each VM at the time `now`.
    pub fn is_plan_healthy(&self, plan: &RecoveryPlan, now: Timestamp) -> bool {
        plan.status.members.iter().all(|member| member.replica_at().is_some())
            && plan.overdue_replica(now).is_none()
            && self.recovery_problem(plan).is_none()
    }

    /// Builds this cluster's report on `plan`. Its user-data is still encrypted.
    pub fn plan_report(&self, plan: &RecoveryPlan) -> PlanReport {
        let RecoveryPlanStatus { progress, members, epoch, .. } = &plan.status;
        let side = if plan.status.is_owner() {
            PlanSide::Owner(OwnerReport {
                revision: progress.revision,
                vms: members.iter().map(|member| member.vm.clone()).collect(),
                removed: progress.former.clone(),
                state: self.recovery_state(plan),
            })
        } else {
            let replicas = members.iter().filter_map(|member| {
                let Replica { host, at, .. } = *member.replica.as_ref()?;
                Some((member.vm.id, PeerReplica { host, address: self.host(host)?.address()?, at }))
            });
            PlanSide::Standby(StandbyReport {
                accepted: progress.accepted,
                replicas: replicas.collect(),
                problem: self
                    .resync_problem()
                    .or_else(|| progress.problem.clone())
                    .or_else(|| progress.blocker.clone())
                    .map(|it| one_line(&it)),
            })
        };
        PlanReport {
            plan: plan.meta.id,
            project: plan.meta.project.clone(),
            name: plan.meta.name.clone(),
            epoch: *epoch,
            sequence: (self.clock, self.applied),
            mappings: plan.spec.mappings.clone(),
            claims: self.plan_claims(plan),
            side,
        }
    }
}

/// Limits a text that crosses between clusters to [`TEXT_LEN_MAX`] printable bytes.
pub fn one_line(text: &str) -> String {
    let fitting = text.char_indices().take_while(|(at, it)| at + it.len_utf8() <= TEXT_LEN_MAX);
    fitting.map(|(_, it)| it).filter(|it| !it.is_control()).collect()
}
