//! Queries about recovery plans.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::federation::recovery::{
    OwnerReport, PeerReplica, PlanReport, PlanSide, RecoveryState, StandbyReport,
};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::limits::RECOVERY_CLAIMS_MAX;
use novacron_protocol::storage::replica::{
    DesiredReplica, ObservedReplica, ReplicaStatus, ReplicationSide,
};
use novacron_protocol::vm::TargetState;
use novacron_protocol::{ClusterId, HostId, Timestamp, VmId};

use crate::resources::federation::recovery::{
    PlanMember, RecoveryPlan, RecoveryPlanKey, RecoveryPlanStatus, one_line,
};
use crate::resources::host::HostKey;
use crate::resources::operation::{OperationKind, OperationStatus, OperationSubject};
use crate::resources::vm::replica::Replica;
use crate::resources::vm::{Vm, VmKey};
use crate::state::State;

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

    fn start_failure(&self, plan: &RecoveryPlan) -> Option<String> {
        let latest = self.latest_operation_on(OperationSubject::RecoveryPlan(plan.meta.id))?;
        let OperationStatus::Failed { reason } = &latest.status.state else { return None };
        matches!(latest.spec.kind, OperationKind::FailOver | OperationKind::FailBack)
            .then(|| one_line(reason))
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
                start_failure: self.start_failure(plan),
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
            // The peer ignores a report whose sequence goes back.
            sequence: (self.clock.max(self.clock_peak.unwrap_or_default()), self.applied),
            mappings: plan.spec.mappings.clone(),
            claims: self.plan_claims(plan),
            side,
        }
    }
}
