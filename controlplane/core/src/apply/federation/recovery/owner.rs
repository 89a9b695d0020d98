//! The side of a recovery plan that runs the VMs: edits, planned failover, and giving the VMs up.

use std::collections::BTreeSet;

use novacron_protocol::federation::mapping::VmMappings;
use novacron_protocol::federation::recovery::{
    OwnershipClaim, PlanVm, RecoveryPlanSpec, RecoveryState, StandbyReport,
};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::limits::{RECOVERY_PLAN_BYTES_MAX, RECOVERY_PLAN_VMS_MAX};
use novacron_protocol::scheduling::cloud::Capability;
use novacron_protocol::vm::{DiskOrigin, HaPolicy, TargetState, VmSpec};
use novacron_protocol::{ByteCount, Name, ObjectId, VmId};

use super::startup_of;
use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::federation::recovery::{PlanMember, PlanProgress, RecoveryPlan, one_line};
use crate::resources::operation::{OperationKind, OperationSubject};
use crate::resources::vm::Vm;
use crate::resources::vm::replica::ReplicaSet;
use crate::store::Manifest;

impl Lifecycle for RecoveryPlanSpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        let (name, project) = (&new.spec.peer, &new.project);
        let cluster = tx.peer_cluster_named(name).map(|peer| peer.meta.id);
        let cluster =
            cluster.filter(|id| tx.peer_allows(*id, Verb::Write, AccessKind::Vms, project));
        let Some(cluster) = cluster else {
            let message =
                format!("there is no peer {name} that may write VMs in project {project}");
            return Err(Rejection::invalid("peer", message));
        };
        tx.resources.recovery_plans.check_new(new)?;
        let members = tx.resolve_members(new, &[])?;
        let outcome = tx.create(new, format!("recovery plan {} created", new.name))?;
        tx.edit_plan(new.id, |RecoveryPlan { status, .. }| {
            (status.cluster, status.is_home, status.members) = (cluster, true, members);
        });
        tx.claim_added_vms(new.id, &[]);
        tx.advance_plan(new.id);
        Ok(outcome)
    }

    fn update(tx: &mut Transaction<'_>, old: &RecoveryPlan, new: &Manifest<Self>) -> ApplyResult {
        if old.spec == new.spec {
            return tx.relabel(old, new);
        }
        check_idle_owner(old, "change")?;
        if old.spec.peer != new.spec.peer {
            return Err(Rejection::invalid(
                "peer",
                "the peer of a recovery plan cannot be changed",
            ));
        }
        let members = tx.resolve_members(new, &old.status.members)?;
        let kept: BTreeSet<VmId> = members.iter().map(|member| member.vm.id).collect();
        let ids = old.status.members.iter().map(|member| member.vm.id);
        let ids = ids.chain(old.status.progress.former.iter().copied());
        let former: BTreeSet<VmId> = ids.filter(|vm| !kept.contains(vm)).collect();
        if former.len() > RECOVERY_PLAN_VMS_MAX {
            return Err(conflict!(
                "cannot change {old}: its peer has not confirmed earlier changes"
            ));
        }
        let outcome = tx.replace(old, new, format!("{old} updated"));
        tx.drop_members(new.id, |vm| !kept.contains(&vm));
        let revision = tx.applied;
        tx.edit_plan(new.id, |RecoveryPlan { status, .. }| {
            (status.members, status.progress.former) = (members, former);
            status.progress.revision = revision;
        });
        tx.claim_added_vms(new.id, &old.status.members);
        tx.advance_plan(new.id);
        Ok(outcome)
    }

    /// Keeps the plan until the peer has answered, because the peer may have taken the VMs over.
    fn delete(tx: &mut Transaction<'_>, plan: &RecoveryPlan) -> ApplyResult {
        let (id, status) = (plan.meta.id, &plan.status);
        let PlanProgress { former, taken, phase, .. } = &status.progress;
        if status.is_owner() && *phase == Some(RecoveryState::Deleting) {
            return Ok(Outcome::Done);
        }
        check_idle_owner(plan, "delete")?;
        if let Some(problem) = tx.resync_problem() {
            return Err(conflict!("cannot delete {plan}: {problem}"));
        }
        if status.members.is_empty() && former.is_empty() && taken.is_empty() {
            tx.remove_plan(id);
        } else {
            tx.edit_progress(id, |progress| progress.phase = Some(RecoveryState::Deleting));
            tx.record_request(plan, "deletion");
        }
        Ok(Outcome::Done)
    }
}

impl Transaction<'_> {
    /// Fails if `vm` is in a recovery plan and the plan cannot have it with `spec`. `None` stands
    /// for the VM's deletion.
    pub(crate) fn check_plan_allows(
        &self,
        vm: &Vm,
        spec: Option<&VmSpec>,
    ) -> Result<(), Rejection> {
        let Some(plan) = self.recovery_plan_of(vm.meta.id) else { return Ok(()) };
        let Some(spec) = spec else {
            return Err(conflict!("cannot delete {vm}: remove it from {plan} first"));
        };
        let others = plan.status.members.iter().filter(|member| member.vm.id != vm.meta.id);
        check_size(others.map(|member| &member.vm.spec).chain([spec]))?;
        check_reversible(&plan.spec.mappings, &vm.meta.name, spec)?;
        unfit_reason(spec)
            .map_or(Ok(()), |reason| Err(conflict!("{vm} is in {plan}, and {reason}")))
    }

    /// Finds the VMs that the spec of `plan` names. Those among the `known` members keep their state.
    fn resolve_members(
        &self,
        plan: &Manifest<RecoveryPlanSpec>,
        known: &[PlanMember],
    ) -> Result<Vec<PlanMember>, Rejection> {
        if let Some((field, message)) = plan.spec.error() {
            return Err(Rejection::invalid(&field, message));
        }
        let mut members = Vec::new();
        for (at, step) in plan.spec.vms.iter().enumerate() {
            let invalid = |message: String| Rejection::invalid(&format!("vms/{at}/name"), message);
            if let Some(member) = known.iter().find(|member| member.vm.name == step.name) {
                let vm = PlanVm { delay_s: step.delay_s, ..member.vm.clone() };
                members.push(PlanMember { vm, ..member.clone() });
                continue;
            }
            let vm = self.resources.vms.by_name(plan.project.as_str(), &step.name);
            let vm = vm.filter(|vm| vm.status.target != TargetState::Absent);
            let vm = vm.ok_or_else(|| invalid(format!("there is no VM {}", step.name)))?;
            if let Some(other) = self.recovery_plan_of(vm.meta.id) {
                return Err(invalid(format!("{vm} is already in {other}")));
            }
            if let Some(other) = self.former_plan_of(vm).filter(|it| it.meta.id != plan.id) {
                return Err(invalid(format!(
                    "the peer of {other} has not confirmed that {vm} left it"
                )));
            }
            let reason = unfit_reason(&vm.spec)
                .or(vm.status.group.as_ref().map(|_| "must not belong to an instance group"))
                .or(vm.status.cluster_move.as_ref().map(|_| "must not be moving between clusters"));
            if let Some(reason) = reason {
                return Err(invalid(format!("to be in a recovery plan, {vm} {reason}")));
            }
            self.require_capability(vm, Capability::Backup)?;
            members.push(PlanMember::new(definition_of(vm, step.delay_s)));
        }
        check_size(members.iter().map(|member| &member.vm.spec))?;
        for PlanMember { vm, .. } in &members {
            check_reversible(&plan.spec.mappings, &vm.name, &vm.spec)?;
        }
        Ok(members)
    }

    pub(super) fn request_sync(&mut self, plan: &RecoveryPlan) -> Result<(), Rejection> {
        check_idle_owner(plan, "sync")?;
        let request = self.applied.0;
        self.edit_progress(plan.meta.id, |progress| progress.request = request);
        self.record_request(plan, "sync");
        self.begin_procedure(
            OperationKind::SyncReplicas,
            OperationSubject::RecoveryPlan(plan.meta.id),
        );
        Ok(())
    }

    /// Begins a planned failover, unless one is in progress.
    pub(super) fn begin_failover(&mut self, plan: &RecoveryPlan) -> Result<(), Rejection> {
        if plan.is_handing_over() {
            return Ok(());
        }
        let action = if plan.status.is_failed_over() { "failback" } else { "failover" };
        check_idle_owner(plan, &format!("begin the {action} of"))?;
        if self.recovery_state(plan) != RecoveryState::Ready {
            let state = || format!("it is {}", self.recovery_state(plan));
            let cause = self.recovery_problem(plan).unwrap_or_else(state);
            return Err(conflict!("cannot begin the {action} of {plan}: {cause}"));
        }
        // The first copy proves that replication still works, and shortens the final one.
        let request = self.applied.0;
        self.edit_progress(plan.meta.id, |progress| {
            progress.phase = Some(RecoveryState::Stopping);
            (progress.request, progress.awaits_first_copy) = (request, true);
        });
        self.record_request(plan, action);
        Ok(())
    }

    pub(super) fn cancel_failover(&mut self, plan: &RecoveryPlan) -> Result<(), Rejection> {
        if !plan.is_handing_over() {
            return Err(conflict!("cannot cancel: this cluster is not handing {plan} over"));
        }
        let is_stopped = |member: &&PlanMember| {
            self.plan_vm(plan, member).is_some_and(|vm| vm.status.target == TargetState::Stopped)
        };
        let startup = startup_of(plan.status.members.iter().filter(is_stopped));
        self.edit_plan(plan.meta.id, |RecoveryPlan { status, .. }| {
            (status.progress.phase, status.startup) = (None, startup);
        });
        self.record_request(plan, "cancellation");
        self.end_operation_on(OperationSubject::RecoveryPlan(plan.meta.id), self.cancelled());
        Ok(())
    }

    pub(super) fn record_request(&mut self, plan: &RecoveryPlan, action: &str) {
        let (object, message) =
            (ResourceId::RecoveryPlan(plan.meta.id), format!("{plan}: {action} accepted"));
        self.emit(EventKind::RecoveryRequested, object, message);
    }

    pub(super) fn accept_replicas(&mut self, id: ObjectId, report: &StandbyReport) {
        let applied = self.applied.0;
        self.edit_plan(id, |RecoveryPlan { status, .. }| {
            let progress = &mut status.progress;
            for member in &mut status.members {
                let remote = report.replicas.get(&member.vm.id).copied();
                // A copy on another host does not serve the request.
                if member.remote.map(|it| it.host) != remote.map(|it| it.host)
                    && progress.request != 0
                {
                    progress.request = applied;
                }
                member.remote = remote;
            }
            progress.accepted = report.accepted;
            progress.peer_problem = report.problem.as_deref().map(one_line);
        });
    }

    pub(super) fn advance_owner(&mut self, id: ObjectId) {
        self.create_recovered_vms(id);
        let Some(plan) = self.recovery_plan(id).cloned() else { return };
        let PlanProgress { accepted, revision, mut former, .. } = plan.status.progress.clone();
        if accepted == Some(revision) {
            former.retain(|vm| !self.release_claim(id, *vm));
            self.edit_progress(id, |progress| progress.former = former);
        }
        plan.status.members.iter().for_each(|member| self.refresh_member(&plan, member));
        if let Some(plan) = self.recovery_plan(id).filter(|plan| plan.is_handing_over()).cloned() {
            self.advance_failover(&plan);
        }
    }

    /// Copies the changes of a VM to its member. A missing VM keeps its last definition, because
    /// its replica may be all that is left of it.
    fn refresh_member(&mut self, plan: &RecoveryPlan, member: &PlanMember) {
        let Some(vm) = self.plan_vm(plan, member) else { return };
        let (id, mut new) = (vm.meta.id, member.clone());
        let claim = vm.status.claim.unwrap_or_else(|| plan.new_claim());
        if claim.plan != plan.meta.id {
            // The VM has moved to another plan since the backup that lists it in this one.
            return self.drop_members(plan.meta.id, |vm| vm == id);
        }
        new.vm = definition_of(vm, member.vm.delay_s);
        let is_stopping = plan.is_handing_over() && !plan.status.progress.awaits_first_copy;
        if is_stopping || plan.status.startup.iter().any(|step| step.vm == id) {
            new.vm.starts = member.vm.starts;
        }
        new.disks_epoch =
            claim.disks_epoch.or(member.disks_epoch).or(vm.status.host.map(|_| vm.status.epoch));
        // The peer's replica replaces any within this cluster, which is no longer updated.
        let is_safe = new.replica_at().is_some()
            && vm.status.origin == DiskOrigin::Image
            && vm.status.host.is_some_and(|host| self.is_connected(host));
        if is_safe {
            self.change_replicas(id, ReplicaSet::remove_all);
        }
        self.set_claim(id, Some(OwnershipClaim { disks_epoch: new.disks_epoch, ..claim }));
        if new != *member {
            self.edit_member(plan.meta.id, id, |member| *member = new);
        }
    }

    /// Stops the VMs in reverse order, requests a final copy, and then hands the VMs over. Returns to
    /// stopping if anything changes a VM in between.
    fn advance_failover(&mut self, plan: &RecoveryPlan) {
        let (id, members) = (plan.meta.id, &plan.status.members);
        if plan.status.progress.awaits_first_copy && !self.is_plan_ready(plan) {
            return;
        }
        self.edit_progress(id, |progress| progress.awaits_first_copy = false);
        let vms: Option<Vec<&Vm>> = members.iter().map(|it| self.plan_vm(plan, it)).collect();
        let Some(vms) = vms.filter(|_| self.resync_problem().is_none()) else { return };
        let is_at_rest = |vm: &Vm| {
            vm.is_confirmed_off()
                && vm.status.origin == DiskOrigin::Image
                && vm.status.migration.is_none()
                && self.open_operation_of(vm.meta.id).is_none()
                && self.queued_for(vm.meta.id).next().is_none()
        };
        if let Some(vm) = vms.iter().rfind(|vm| !is_at_rest(vm)) {
            let (vm, target) = (vm.meta.id, vm.status.target);
            if target != TargetState::Stopped {
                self.set_power(vm, TargetState::Stopped);
            }
            return self
                .edit_progress(id, |progress| progress.phase = Some(RecoveryState::Stopping));
        }
        let revisions: Vec<_> = vms.iter().map(|vm| vm.status.revision).collect();
        let is_requested = plan.status.progress.phase == Some(RecoveryState::FinalSync)
            && members.iter().map(|member| &member.stopped_at).eq(&revisions);
        if !is_requested {
            let request = self.applied.0;
            self.edit_plan(id, |RecoveryPlan { status, .. }| {
                status.progress.phase = Some(RecoveryState::FinalSync);
                status.progress.request = request;
                status.members.iter_mut().zip(revisions).for_each(|(it, at)| it.stopped_at = at);
            });
        } else if self.is_plan_ready(plan) {
            let epoch = plan.status.epoch + 1;
            let claims = members.iter().map(|member| (member.vm.id, epoch)).collect();
            self.become_standby(id, epoch);
            self.edit_progress(id, |progress| progress.peer_claims = claims);
            self.reconcile_claims(id);
        }
    }

    /// Makes this cluster the standby of `epoch`. Its VMs leave the plan, and stay here unless the
    /// peer claims them.
    pub(super) fn become_standby(&mut self, id: ObjectId, epoch: u32) {
        self.drop_members(id, |_| true);
        self.edit_plan(id, |RecoveryPlan { status, .. }| {
            let phase = Some(RecoveryState::Starting);
            (status.epoch, status.progress) = (epoch, PlanProgress { phase, ..<_>::default() });
        });
    }
}

pub(super) fn definition_of(vm: &Vm, delay_s: u16) -> PlanVm {
    PlanVm {
        id: vm.meta.id,
        name: vm.meta.name.clone(),
        spec: vm.spec.clone(),
        pin: vm.status.pin.clone(),
        disk_ids: vm.status.disk_ids.clone(),
        starts: vm.status.target != TargetState::Stopped,
        delay_s,
        host: vm.status.host,
    }
}

/// Completes "the VM ..." with what a VM with `spec` lacks to be in a plan.
pub(super) fn unfit_reason(spec: &VmSpec) -> Option<&'static str> {
    match (spec.replicate, spec.ha) {
        (None, _) => Some("needs `replicate` in its spec"),
        _ if spec.is_synchronous() => Some("needs an interval for `replicate`, not `sync`"),
        (_, HaPolicy::None) => None,
        _ => Some("must have `ha = \"none\"`, because its only replica is in the peer cluster"),
    }
}

/// Checks that a failback returns the VM to its networks and pools.
fn check_reversible(mappings: &VmMappings, vm: &Name, spec: &VmSpec) -> Result<(), Rejection> {
    let Some(target) = mappings.ambiguous(spec) else { return Ok(()) };
    Err(conflict!(
        "a failback would move VM {vm} off {target}, because the recovery plan maps another name \
         to it; map {target} too"
    ))
}

/// Checks that the specs of a plan's VMs fit in one report.
fn check_size<'a>(specs: impl Iterator<Item = &'a VmSpec>) -> Result<(), Rejection> {
    let size = ByteCount(specs.map(|spec| spec.encoded_len_max() as u64).sum());
    if size > RECOVERY_PLAN_BYTES_MAX {
        return Err(conflict!(
            "the specs and user-data of a recovery plan may have {RECOVERY_PLAN_BYTES_MAX}, not \
             {size}; split the plan"
        ));
    }
    Ok(())
}

fn check_idle_owner(plan: &RecoveryPlan, action: &str) -> Result<(), Rejection> {
    if !plan.status.is_owner() {
        let peer = &plan.spec.peer;
        return Err(conflict!("cannot {action} {plan} here: its owner is cluster {peer}"));
    }
    match plan.status.progress.phase {
        Some(phase) => Err(conflict!("cannot {action} {plan}: its state is {phase}")),
        None => Ok(()),
    }
}
