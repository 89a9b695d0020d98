//! A host's backups, restores and schedules.

use std::collections::{BTreeMap, BTreeSet};

use novacron_agent_core::HostReconciler;
use novacron_agent_core::schedule::{HostJobs, JobId};
use novacron_protocol::backup::catalog::{
    BackupOrigin, BackupOutcome, BackupReport, DesiredBackup,
};
use novacron_protocol::backup::restore::{ObservedRestore, RestorePurpose};
use novacron_protocol::identity::project::DEFAULT_PROJECT;
use novacron_protocol::schedule::{AttemptError, AttemptStatus, CronTimes, DesiredSchedule};
use novacron_protocol::vm::TargetState;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Generation, ObjectId, OperationId, Timestamp, VmId};

use super::DataWorld;
use super::files::HostFiles;
use super::ledger::Ledger;
use super::repository::{self, Repository};
use crate::env::rng::SimRng;
use crate::machine::Hypervisor;

#[derive(Debug, Default)]
pub(super) struct HostBackups {
    pub(super) jobs: HostJobs,
    pub(super) outbox: Vec<BackupReport>,
    running: Vec<RunningBackup>,
    /// The last backup that this host made of each VM.
    latest: BTreeMap<VmId, ObjectId>,
    process: ProcessState,
}

/// In-memory state, which is lost when the agent stops.
#[derive(Debug, Default)]
struct ProcessState {
    generation: Generation,
    schedules: BTreeMap<ObjectId, (DesiredSchedule, CronTimes)>,
    attempts: BTreeMap<JobId, AttemptStatus>,
    requested: BTreeSet<ObjectId>,
    ended_restores: BTreeMap<VmId, OperationId>,
}

#[derive(Debug)]
struct RunningBackup {
    request: DesiredBackup,
    /// The VM's count when the agent learned of the request.
    rollbacks: Option<u32>,
    job: Option<JobId>,
}

impl HostBackups {
    pub(super) fn handle_stopped(&mut self) {
        self.process = ProcessState::default();
        self.running.retain(|it| it.job.is_some());
        self.outbox.retain(|it| it.request.origin.schedule.is_some());
    }

    fn follow(&mut self, core: &HostReconciler) {
        let (set, process) = (core.desired(), &mut self.process);
        if std::mem::replace(&mut process.generation, set.generation) == set.generation {
            return;
        }
        let parsed =
            set.schedules.iter().map(|it| (it.id, (it.clone(), repository::TIMES.clone())));
        process.schedules = parsed.collect();
        self.latest.retain(|vm, _| staying(core, *vm).is_some());
        process.requested.retain(|id| set.backups.iter().any(|it| it.manifest == *id));
        self.running
            .retain(|it| it.job.is_some() || process.requested.contains(&it.request.manifest));
        for request in set.backups.iter().filter(|it| process.requested.insert(it.manifest)) {
            let rollbacks = staying(core, request.origin.vm).map(|vm| vm.rollbacks);
            self.running.push(RunningBackup { request: request.clone(), rollbacks, job: None });
        }
    }

    fn run_schedules(&mut self, core: &HostReconciler, at: Timestamp, rng: &mut SimRng) {
        let ProcessState { schedules, attempts, .. } = &mut self.process;
        let status = |job| attempts.get(&job).cloned().unwrap_or(AttemptStatus::Absent);
        for (job, _) in
            self.jobs.step(at, schedules, |vm| core.may_run_schedules(vm), status).starts
        {
            let Some((vm, _)) = core.vm(job.1) else { continue };
            let origin = BackupOrigin {
                vm: vm.id,
                vm_name: vm.name.clone(),
                project: DEFAULT_PROJECT.parse().expect("the name is valid"),
                schedule: Some(schedules[&job.0].0.name.clone()),
                started_at: at,
                is_volume: false,
            };
            let (manifest, repository) = (ObjectId::from_uuid(rng.uuid()), repository::id());
            let request = DesiredBackup {
                manifest,
                repository,
                origin,
                parent: None,
                parent_sequence: None,
                full: false,
            };
            self.running.push(RunningBackup {
                request,
                rollbacks: Some(vm.rollbacks),
                job: Some(job),
            });
            attempts.insert(job, AttemptStatus::Running);
        }
    }

    /// Makes one attempt at each restore in the desired state.
    pub(super) fn restore(
        &mut self,
        core: &mut HostReconciler,
        hypervisor: &Hypervisor,
        files: &mut HostFiles,
        repository: &Repository,
        ledger: &mut Ledger,
    ) {
        let (ended, mut reports) = (&mut self.process.ended_restores, Vec::new());
        ended.retain(|vm, id| {
            staying(core, *vm).and_then(|vm| vm.restore.as_ref()).is_some_and(|it| it.id == *id)
        });
        for (vm, _) in core.vms().filter(|(vm, _)| !ended.contains_key(&vm.id)) {
            let restore = vm.restore.as_ref().filter(|_| vm.target != TargetState::Absent);
            let report = restore.map(|restore| {
                let error = match repository.content(restore.manifest) {
                    _ if files.has_restored(vm.id, restore) => None,
                    _ if restore.cancelled => Some("the restore was cancelled"),
                    _ if hypervisor.is_on(vm.id) => Some("the disk is in use"),
                    None => Some("the backup is not in the repository"),
                    Some(content) => {
                        files.restore(vm, restore, content, ledger);
                        None
                    }
                };
                let has_ended = error.is_none() || restore.purpose != RestorePurpose::Recovery;
                ObservedRestore {
                    id: restore.id,
                    percent: 0,
                    has_ended,
                    error: error.map(str::to_owned),
                }
            });
            reports.push((vm.id, report));
        }
        for (vm, report) in reports {
            ended.extend(report.iter().filter(|it| it.has_ended).map(|it| (vm, it.id)));
            core.handle_restore(vm, report);
        }
    }
}

impl DataWorld {
    pub(super) fn step_backups(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        let (files, backups) = (&host.files, &mut host.backups);
        let (Some(core), at) = (host.machine.core(), host.clock.timestamp(self.ledger.now)) else {
            return;
        };
        backups.follow(core);
        if !self.rng.chance(200) {
            return;
        }
        backups.run_schedules(core, at, &mut self.rng);
        for backup in std::mem::take(&mut backups.running) {
            let id = backup.request.origin.vm;
            let result = match (staying(core, id), files.content(id)) {
                (None, _) => Err("the VM has left the host"),
                _ if !core.may_back_up(id) => {
                    backups.running.push(backup);
                    continue;
                }
                (Some(vm), _) if backup.rollbacks.is_some_and(|it| it != vm.rollbacks) => {
                    Err("the data was replaced")
                }
                (_, None) => Err("the disk is missing"),
                (Some(vm), Some(content)) => {
                    let latest = backups.latest.get(&id).copied();
                    if self.repository.content(backup.request.manifest).is_none() {
                        backups.latest.insert(id, backup.request.manifest);
                    }
                    Ok(self.repository.store(
                        &backup.request,
                        vm,
                        latest,
                        (content, at),
                        &mut self.ledger,
                    ))
                }
            };
            let status = AttemptStatus::Finished(
                result.as_ref().map(|_| String::new()).map_err(AttemptError::failed),
            );
            backups.process.attempts.extend(backup.job.map(|job| (job, status)));
            let outcome =
                result.unwrap_or_else(|reason| BackupOutcome::Failed { reason: reason.to_owned() });
            backups.outbox.push(BackupReport { request: backup.request, outcome });
        }
    }
}

fn staying(core: &HostReconciler, id: VmId) -> Option<&DesiredVm> {
    core.desired().vms.iter().find(|vm| vm.id == id && vm.target != TargetState::Absent)
}
