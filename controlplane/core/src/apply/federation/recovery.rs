//! Recovery plans: the commands that both clusters apply, and the changes of ownership.
//!
//! The epoch rises in two ways only. The owner raises it after it has stopped the VMs and sent their
//! last changes, and gives them up in the same log entry. The standby cluster raises it when an
//! operator forces a failover. Everything else follows from the peer's reports and, after a restore
//! of the control plane, from the claims that hosts report.

mod claims;
mod operation;
mod owner;
mod standby;

use novacron_protocol::federation::recovery::{
    PlanReport, PlanSide, RecoveryPlanSpec, RecoveryState, RecoveryStep,
};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::identity::project::unless_default;
use novacron_protocol::storage::replica::ObservedReplica;
use novacron_protocol::vm::{StopMode, TargetState, VmState};
use novacron_protocol::{ClusterId, HostId, Millis, Name, ObjectId, Timestamp, VmId};

use crate::apply::transaction::Transaction;
use crate::audit::AuditEntry;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::ResourceId;
use crate::resources::actor::Actor;
use crate::resources::event::EventKind;
use crate::resources::federation::recovery::{
    PlanMember, PlanProgress, RecoveryCommand, RecoveryPlan, StartStep, one_line,
};
use crate::resources::operation::{OperationStatus, OperationSubject};
use crate::resources::vm::VmKey;
use crate::state::State;
use crate::store::Manifest;

/// How long the VMs of a plan wait for an earlier one that does not start.
const START_TIMEOUT: Millis = Millis(10 * 60_000);

impl State {
    /// Returns the commands that the plans need at the time `now`.
    pub fn due_recovery_steps(&self, now: Timestamp) -> Vec<RecoveryCommand> {
        let is_due = |plan: &ObjectId| {
            let mut scratch = self.clone();
            scratch.clock = scratch.clock.max(now);
            let mut tx = Transaction::new(&mut scratch, &Actor::System);
            tx.advance_plan(*plan);
            !tx.changed.is_empty()
        };
        let plans = self.recovery_plans().map(|plan| plan.meta.id);
        plans.filter(is_due).map(|plan| RecoveryCommand::Advance { plan }).collect()
    }
}

impl Transaction<'_> {
    pub(crate) fn execute_recovery(&mut self, command: &RecoveryCommand) -> ApplyResult {
        use RecoveryCommand as C;
        let id = match command {
            C::Receive { from, report } => return self.receive_report(*from, report),
            C::FailOver { plan, .. }
            | C::Cancel { plan }
            | C::Sync { plan }
            | C::StartTest { plan, .. }
            | C::EndTest { plan }
            | C::ForceDelete { plan, .. }
            | C::Advance { plan }
            | C::RecordAbsence { plan }
            | C::RecordRefusal { plan, .. } => *plan,
        };
        let plan = self.resources.recovery_plans.require(id)?.clone();
        match command {
            C::FailOver { is_failback, .. } if *is_failback != plan.status.is_failed_over() => {
                let state = if *is_failback { "is not" } else { "is already" };
                return Err(conflict!("{plan} {state} failed over"));
            }
            C::FailOver { force: true, .. } => self.force_failover(&plan)?,
            C::FailOver { force: false, .. } => self.begin_failover(&plan)?,
            C::Cancel { .. } => self.cancel_failover(&plan)?,
            C::Sync { .. } => self.request_sync(&plan)?,
            C::StartTest { ids, network, .. } => self.start_test(&plan, ids, network.as_ref())?,
            C::EndTest { .. } => self.end_test(&plan)?,
            C::ForceDelete { expected, .. } => {
                self.resources.recovery_plans.require_unchanged(id, *expected)?;
                self.remove_plan(id);
            }
            C::RecordAbsence { .. } => self.record_absence(&plan),
            C::RecordRefusal { reason, .. } => {
                self.edit_progress(id, |it| it.peer_problem = Some(one_line(reason)));
            }
            C::Advance { .. } | C::Receive { .. } => {}
        }
        self.advance_plan(id);
        Ok(Outcome::Stored(ResourceId::RecoveryPlan(id)))
    }

    /// Records a host's `report` if it is about a replica of a plan, and returns whether it is.
    pub(crate) fn observe_plan_replica(&mut self, host: HostId, report: &ObservedReplica) -> bool {
        let Some((plan, member)) = self.observed_member(host, report) else { return false };
        let id = plan.meta.id;
        self.edit_member(id, report.vm, |known| *known = member);
        true
    }

    /// Updates the plans that remain from an earlier peering with `cluster`, under any name.
    pub(super) fn rename_plan_peer(&mut self, cluster: ClusterId, name: &Name) {
        let plans = self.recovery_plans().filter(|plan| plan.status.cluster == cluster);
        for id in Vec::from_iter(plans.map(|plan| plan.meta.id)) {
            self.edit_plan(id, |plan| plan.spec.peer.clone_from(name));
        }
    }

    fn receive_report(&mut self, from: ClusterId, report: &PlanReport) -> ApplyResult {
        let (id, project) = (report.plan, &report.project);
        let peer = self.peer_cluster(from);
        let peer = peer.filter(|_| self.peer_allows(from, Verb::Write, AccessKind::Vms, project));
        let peer = peer.ok_or_else(|| conflict!("the peer may not write VMs in {project}"))?;
        if !report.is_bounded() {
            return Err(Rejection::unsupported("the report exceeds the limits of a recovery plan"));
        }
        let owner = match &report.side {
            PlanSide::Owner(owner) => Some(owner),
            PlanSide::Standby(_) => None,
        };
        let is_home = owner.is_some() == (report.epoch % 2 == 1);
        if self.recovery_plan(id).is_none() {
            // A restore may have removed the plan, although this cluster has some of its VMs.
            let has_claims = self.resources.vms.with_key(&VmKey::Claim(id)).next().is_some();
            if owner.is_none_or(|owner| owner.state == RecoveryState::Deleting) {
                match self.resync_problem() {
                    Some(problem) if owner.is_none() => return Err(conflict!("{problem}")),
                    None if !has_claims => return Ok(Outcome::Done),
                    _ => {}
                }
            }
            let (peer, vms, mappings) =
                (peer.meta.name.clone(), Vec::new(), report.mappings.inverted());
            let message = format!("recovery plan {} created by peer {peer}", report.name);
            let new =
                Manifest::new(id, report.name.clone(), RecoveryPlanSpec { peer, vms, mappings });
            self.create(&Manifest { project: project.clone(), ..new }, message)?;
            self.edit_plan(id, |RecoveryPlan { status, .. }| {
                (status.cluster, status.is_home, status.epoch) = (from, is_home, report.epoch);
            });
        }
        let plan = self.resources.recovery_plans.require(id)?;
        let status = &plan.status;
        if (status.cluster, status.is_home, &plan.meta.project) != (from, is_home, project) {
            return Err(conflict!("recovery plan id {id} is in use"));
        }
        self.apply_report(report)
    }

    fn apply_report(&mut self, report: &PlanReport) -> ApplyResult {
        let id = report.plan;
        self.reconcile_claims(id);
        let plan = self.resources.recovery_plans.require(id)?.clone();
        let status = &plan.status;
        let stored = Ok(Outcome::Stored(ResourceId::RecoveryPlan(id)));
        // The latest report may be applied again, which retries the definitions that were refused.
        if (report.epoch, Some(report.sequence)) < (status.epoch, status.progress.received) {
            return stored;
        }
        if report.epoch > status.epoch {
            match (status.is_owner(), &report.side) {
                (true, PlanSide::Owner(_)) => self.become_standby(id, report.epoch),
                (false, PlanSide::Standby(_)) => self.take_over(&plan, report.epoch),
                _ => self.skip_to_epoch(&plan, report.epoch),
            }
        }
        self.edit_progress(id, |progress| {
            (progress.received, progress.peer_problem) = (Some(report.sequence), None);
            progress.peer_claims.clone_from(&report.claims);
        });
        self.reconcile_claims(id);
        match &report.side {
            PlanSide::Owner(owner) if owner.state == RecoveryState::Deleting => {
                if self.resync_problem().is_none() {
                    self.retain_forgotten_replicas(id, owner);
                    self.remove_plan(id);
                    return Ok(Outcome::Done);
                }
            }
            PlanSide::Owner(owner) => self.accept_definitions(id, owner, &report.mappings),
            PlanSide::Standby(standby) => self.accept_replicas(id, standby),
        }
        self.advance_plan(id);
        stored
    }

    /// Enters a later epoch in which this cluster has the same role. A restore undid those between.
    fn skip_to_epoch(&mut self, plan: &RecoveryPlan, epoch: u32) {
        self.edit_plan(plan.meta.id, |RecoveryPlan { status, .. }| {
            let request = status.progress.request;
            (status.epoch, status.progress) = (epoch, PlanProgress { request, ..<_>::default() });
        });
    }

    fn record_absence(&mut self, plan: &RecoveryPlan) {
        let status = &plan.status;
        let has_data = status.members.iter().any(|member| member.complete_replica().is_some());
        match (status.is_owner(), status.progress.phase) {
            (true, Some(RecoveryState::Deleting)) => self.remove_plan(plan.meta.id),
            (true, _) => {}
            // The owner may have been rebuilt, which makes these replicas the only copies.
            (false, _) if has_data => self.edit_progress(plan.meta.id, |progress| {
                let text =
                    "it no longer has this plan; force a failover, or delete it with --force";
                progress.peer_problem = Some(text.to_owned());
            }),
            (false, _) => self.remove_plan(plan.meta.id),
        }
    }

    fn advance_plan(&mut self, id: ObjectId) {
        self.reconcile_claims(id);
        let Some(plan) = self.recovery_plan(id) else { return };
        if !self.is_plan_granted(plan) {
            self.edit_plan(id, |RecoveryPlan { status, .. }| {
                status.progress.accepted = None;
                for member in &mut status.members {
                    member.remote = None;
                    member.vm.host.take_if(|_| member.replica.is_some());
                }
            });
        }
        match self.recovery_plan(id).is_some_and(|plan| plan.status.is_owner()) {
            true => self.advance_owner(id),
            false => self.advance_standby(id),
        }
        self.advance_startup(id);
        self.settle_plan_operation(id);
    }

    /// Starts the next VMs, once those before them have run for their delays.
    fn advance_startup(&mut self, id: ObjectId) {
        let first = |tx: &Self| tx.recovery_plan(id)?.status.startup.first().copied();
        while let Some(StartStep { vm, delay_s, since }) = first(self) {
            let known = self.vm(vm).filter(|vm| vm.status.target != TargetState::Absent);
            if let Some(known) = known {
                if self.is_record_outdated(known) {
                    return;
                }
                let now = self.clock;
                let Some(since) = since else {
                    self.set_power(vm, TargetState::Running);
                    return self.edit_plan(id, |plan| plan.status.startup[0].since = Some(now));
                };
                let delay = Millis(u64::from(delay_s) * 1_000);
                let seen = known.status.seen.as_ref();
                let running =
                    seen.filter(|seen| seen.state == VmState::Running && seen.at >= since);
                let is_over = running.is_some_and(|seen| now >= seen.at + delay)
                    || known.status.target != TargetState::Running
                    || known.has_failed()
                    || now >= since + delay + START_TIMEOUT;
                if !is_over {
                    return;
                }
            }
            self.edit_plan(id, |plan| _ = plan.status.startup.remove(0));
        }
    }

    /// Sets the power state of a VM, in place of any operation on it. Deleting forces it off.
    fn set_power(&mut self, vm: VmId, target: TargetState) {
        let reason = "superseded by a recovery plan".to_owned();
        self.cancel_queue(vm, &reason);
        self.end_operation_on(OperationSubject::Vm(vm), OperationStatus::Cancelled { reason });
        self.update_vm(vm, |status| status.action = None);
        let is_removal = target == TargetState::Absent;
        self.retarget(vm, target, if is_removal { StopMode::Force } else { StopMode::Graceful });
    }

    /// Records a change of ownership in the event log and the audit log.
    fn record_ownership(&mut self, plan: &RecoveryPlan, kind: EventKind, message: String) {
        let (object, project) = (ResourceId::RecoveryPlan(plan.meta.id), plan.meta.project.clone());
        let entry = AuditEntry::system(self.clock, &kind.to_string(), message.clone());
        let actor = self.actor.clone();
        self.audit.append(AuditEntry {
            actor,
            project: Some(project),
            object: Some(object),
            ..entry
        });
        self.emit(kind, object, message);
    }

    fn remove_plan(&mut self, id: ObjectId) {
        self.drop_members(id, |_| true);
        if let Some(plan) = self.recovery_plan(id).cloned() {
            let claimed = self.resources.vms.with_key(&VmKey::Claim(id));
            for vm in Vec::from_iter(claimed.map(|vm| vm.meta.id)) {
                self.release_claim(id, vm);
            }
            let reason = "the plan was deleted".to_owned();
            self.end_operation_on(
                OperationSubject::RecoveryPlan(id),
                OperationStatus::Cancelled { reason },
            );
            self.delete(&plan);
        }
    }

    /// Removes the members that `is_dropped` selects. On the owner, a replica is the only copy of
    /// its VM, so its host keeps the disks.
    fn drop_members(&mut self, id: ObjectId, is_dropped: impl Fn(VmId) -> bool) {
        let Some(plan) = self.recovery_plan(id).cloned() else { return };
        if plan.status.is_owner() {
            self.retain_replicas(&plan, &is_dropped);
        }
        self.edit_plan(id, |RecoveryPlan { status, .. }| {
            status.members.retain(|member| !is_dropped(member.vm.id));
            status.startup.retain(|step| !is_dropped(step.vm));
        });
    }

    /// Makes the hosts keep the disks of the selected replicas once those leave `plan`.
    fn retain_replicas(&mut self, plan: &RecoveryPlan, is_selected: impl Fn(VmId) -> bool) {
        for member in plan.status.members.iter().filter(|member| is_selected(member.vm.id)) {
            if let Some(replica) = member.complete_replica() {
                let (vm, project) = (member.vm.id, unless_default(&plan.meta.project));
                self.update_host(replica.host, |it| it.retained_replicas.insert(vm, project));
            }
        }
    }

    fn recovery_plan(&self, id: ObjectId) -> Option<&RecoveryPlan> {
        self.resources.recovery_plans.get(id)
    }

    fn edit_progress(&mut self, id: ObjectId, change: impl FnOnce(&mut PlanProgress)) {
        self.edit_plan(id, |plan| change(&mut plan.status.progress));
    }

    fn edit_member(&mut self, id: ObjectId, vm: VmId, change: impl FnOnce(&mut PlanMember)) {
        self.edit_plan(id, |plan| plan.status.member_mut(vm).map_or((), change));
    }

    /// Changes a plan, and keeps its spec, its revision, the space reserved for its replicas and the
    /// hosts' desired sets in step. Only a new spec changes the plan's generation.
    fn edit_plan(&mut self, id: ObjectId, change: impl FnOnce(&mut RecoveryPlan)) {
        let Some(old) = self.recovery_plan(id).cloned() else { return };
        let mut new = old.clone();
        change(&mut new);
        if new == old {
            return;
        }
        let step =
            |it: &PlanMember| RecoveryStep { name: it.vm.name.clone(), delay_s: it.vm.delay_s };
        new.spec.vms = new.status.members.iter().map(step).collect();
        let [before, after] = [&old, &new].map(|plan| plan.status.members.iter());
        let is_redefined = old.spec != new.spec
            || old.status.epoch != new.status.epoch
            || before.clone().map(|it| &it.vm).ne(after.clone().map(|it| &it.vm));
        let reserved = [before, after]
            .map(|members| members.filter_map(PlanMember::reservation).collect::<Vec<_>>());
        if reserved[0] != reserved[1] {
            reserved[0].iter().for_each(|(host, usage)| self.release(*host, usage));
            reserved[1].iter().for_each(|(host, usage)| self.reserve(*host, usage));
        }
        let [before, after] = [&old, &new].map(|plan| {
            let members = plan.status.members.iter();
            members.filter_map(|member| self.plan_entry(plan, member)).collect::<Vec<_>>()
        });
        for entry in before.iter().chain(&after) {
            if before.contains(entry) != after.contains(entry) {
                self.touch_host(entry.0);
            }
        }
        if is_redefined && new.status.is_owner() {
            new.status.progress.revision = self.applied;
        }
        let generation = if old.spec == new.spec { old.meta.generation } else { self.applied };
        self.changed.push(ResourceId::RecoveryPlan(id));
        self.resources.recovery_plans.put(generation, new);
    }
}

/// The steps that start those of `members` that were running.
fn startup_of<'a>(members: impl IntoIterator<Item = &'a PlanMember>) -> Vec<StartStep> {
    let vms = members.into_iter().map(|member| &member.vm).filter(|vm| vm.starts);
    vms.map(|vm| StartStep { vm: vm.id, delay_s: vm.delay_s, since: None }).collect()
}
