//! Rules for starting and finishing failure drills.

use novacron_protocol::cluster::drill::{BlastRadius, DrillFault, DrillOutcome, DrillResult};
use novacron_protocol::limits::DRILL_HOSTS_MAX;
use novacron_protocol::vm::{OnDrift, VmState};
use novacron_protocol::{MemberId, Name, ObjectId};

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::cluster::drill::{Drill, DrillSpec, DrillTargets};
use crate::resources::event::EventKind;
use crate::resources::host::Host;
use crate::resources::operation::{
    OperationKind, OperationSpec, OperationStatus, OperationSubject,
};
use crate::resources::vm::ObservedState;
use crate::resources::{ResourceId, ResourceKind};
use crate::state::State;
use crate::store::{DEFAULT_PROJECT, Manifest, Object, Spec as _};

impl Lifecycle for DrillSpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        let request = &new.spec.request;
        let refuse = |cause: String| conflict!("cannot {}: {cause}", request.fault);
        if let Some(other) = tx.resources.drills.iter().find(|it| it.is_running(tx.clock)) {
            return Err(refuse(format!(
                "drill {} is still running",
                other.spec.request.experiment
            )));
        }
        let targets = tx.drill_targets(&new.spec).map_err(refuse)?;
        let (BlastRadius { hosts, vms }, limit) = (targets.affected, request.blast_radius);
        if hosts > limit.hosts || vms > limit.vms {
            return Err(refuse(format!(
                "it would affect {hosts} host(s) and {vms} VM(s), but the blast radius is {} \
                 host(s) and {} VM(s)",
                limit.hosts, limit.vms
            )));
        }
        // Ids sort by their creation time.
        let oldest = tx.resources.drills.iter().next().map(|it| it.meta.id);
        if let Some(oldest) = oldest.filter(|_| tx.resources.drills.len() >= Self::LIMIT) {
            tx.resources.drills.remove(oldest);
        }
        let drill = Object { status: targets, ..tx.new_object(new.clone()) };
        let deadline = drill.deadline();
        tx.put(drill);
        if let Some(id) =
            tx.begin_procedure(OperationKind::RunDrill, OperationSubject::Drill(new.id))
        {
            tx.modify::<OperationSpec, _>(id, |operation, _| operation.deadline = deadline);
        }
        let (id, duration) = (ResourceId::Drill(new.id), request.duration_ms);
        let message =
            format!("drill {} started for {duration}: {}", request.experiment, request.fault);
        tx.emit(EventKind::Created(ResourceKind::Drill), id, message);
        Ok(Outcome::Stored(id))
    }

    fn update(tx: &mut Transaction<'_>, old: &Drill, new: &Manifest<Self>) -> ApplyResult {
        let name = &old.spec.request.experiment;
        match (&old.spec.result, &new.spec.result) {
            (Some(result), _) => {
                Err(conflict!("drill {name} has already ended: {}", result.reason))
            }
            (None, None) => Err(Rejection::invalid("result", "a drill can only be finished")),
            (None, Some(result)) => Ok(tx.finish_drill(old, new, result)),
        }
    }
}

impl Transaction<'_> {
    /// Records a drill as aborted. The member that proposes this has ended its fault.
    pub(crate) fn abort_drill(&mut self, id: ObjectId, reason: String) {
        let Some(drill) = self.resources.drills.get(id).cloned() else { return };
        let (mut new, result) =
            (Manifest::from(&drill), DrillResult { outcome: DrillOutcome::Aborted, reason });
        new.spec.result = Some(result.clone());
        self.finish_drill(&drill, &new, &result);
    }

    fn finish_drill(
        &mut self,
        old: &Drill,
        new: &Manifest<DrillSpec>,
        result: &DrillResult,
    ) -> Outcome {
        let (name, reason) = (&old.spec.request.experiment, result.reason.clone());
        let outcome = self.replace(old, new, format!("drill {name} {}: {reason}", result.outcome));
        let status = match result.outcome {
            DrillOutcome::Passed => OperationStatus::Done,
            DrillOutcome::Failed => OperationStatus::Failed { reason },
            DrillOutcome::Aborted => OperationStatus::Cancelled { reason },
        };
        self.end_operation_on(OperationSubject::Drill(old.meta.id), status);
        outcome
    }
}

impl State {
    /// Resolves the targets of a drill's fault, or explains why it cannot be injected now.
    fn drill_targets(&self, spec: &DrillSpec) -> Result<DrillTargets, String> {
        match &spec.request.fault {
            DrillFault::StopLeader {} => self.leader_target(spec.leader),
            DrillFault::IsolateHost { host } | DrillFault::DegradeLink { host, .. } => {
                self.host_targets(&[self.host_by_name(host).ok_or("there is no such host")?])
            }
            DrillFault::IsolateSite { site } => {
                let hosts: Vec<_> =
                    self.site_hosts(site.as_str()).filter_map(|id| self.host(id)).collect();
                match hosts.len() {
                    0 => Err(format!("no host has the label site={site}")),
                    1..=DRILL_HOSTS_MAX => self.host_targets(&hosts),
                    _ => Err(format!("it has more than {DRILL_HOSTS_MAX} hosts")),
                }
            }
            DrillFault::KillVm { vm, project } => {
                self.vm_target(project.as_ref().map_or(DEFAULT_PROJECT, Name::as_str), vm)
            }
        }
    }

    fn leader_target(&self, leader: Option<MemberId>) -> Result<DrillTargets, String> {
        let leader = leader.and_then(|id| self.member(id)).ok_or("there is no leader")?;
        let mut voters = self.voters_without(leader.meta.id);
        // A stopped member still counts towards the size of the quorum.
        voters.all += 1;
        if !voters.has_quorum() {
            let (left, all) = (voters.reachable, voters.all);
            return Err(format!("{left} of {all} voters would remain, which is not a quorum"));
        }
        Ok(DrillTargets { names: vec![leader.meta.name.clone()], ..DrillTargets::default() })
    }

    fn host_targets(&self, hosts: &[&Host]) -> Result<DrillTargets, String> {
        let mut targets = DrillTargets::default();
        for host in hosts {
            if !host.is_connected() {
                return Err(format!("{host} is not connected"));
            }
            targets.hosts.push(host.meta.id);
            targets.names.push(host.meta.name.clone());
            targets.affected.hosts += 1;
            targets.affected.vms += self.vms_on(host.meta.id).map(|_| 1).sum::<u32>();
        }
        Ok(targets)
    }

    fn vm_target(&self, project: &str, name: &Name) -> Result<DrillTargets, String> {
        let vm = self.resources.vms.by_name(project, name);
        let vm = vm.ok_or_else(|| format!("project {project} has no such VM"))?;
        let is_running =
            matches!(self.observed(vm), ObservedState::Known { state: VmState::Running, .. });
        let host = self.host_of(vm).filter(|host| is_running && host.is_connected());
        let host = host.ok_or("it is not running on a connected host")?;
        if self.open_operation_of(vm.meta.id).is_some() {
            return Err("it has an operation in progress".to_owned());
        }
        if vm.spec.on_drift == OnDrift::Adopt {
            return Err("it would stay stopped, because its `on_drift` is `adopt`".to_owned());
        }
        Ok(DrillTargets {
            hosts: vec![host.meta.id],
            vm: Some(vm.meta.id),
            names: vec![name.clone()],
            affected: BlastRadius { hosts: 0, vms: 1 },
        })
    }
}
