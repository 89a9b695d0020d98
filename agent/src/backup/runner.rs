//! Runs this host's backups: queues them, retries them after an interruption, and reports them.
//!
//! A backup needs only the journaled desired state and a way to its repository.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use novacron_agent_core::HostReconciler;
use novacron_daemon::Clock;
use novacron_protocol::backup::catalog::{
    BackupMetadata, BackupOrigin, BackupOutcome, BackupProgress, BackupReport, BackupStatistics,
    DesiredBackup,
};
use novacron_protocol::backup::keys::StoredManifest;
use novacron_protocol::identity::project::DEFAULT_PROJECT;
use novacron_protocol::limits::TEXT_LEN_MAX;
use novacron_protocol::site::transfer::{TransferClass, TransferDirection};
use novacron_protocol::vm::TargetState;
use novacron_protocol::wire::desired::{DesiredSet, DesiredVm};
use novacron_protocol::{ByteCount, Name, ObjectId, VmId};
use novacron_repository::Progress;
use novacron_repository::access::StoreClient;
use novacron_transport::Links;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::attempt::{AttemptError, BackupAttempt, StoredBackup};
use super::job_log::JobLog;
use super::outbox::ReportOutbox;
use crate::blocking;
use crate::storage::copy::DiskCopier;
use crate::transfers::{TransferSpec, Transfers};

/// Number of backups that transfer data at once, which bounds the agent's memory.
const TRANSFERS_MAX: usize = 2;
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// A backup fails once its attempts have stored nothing for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(3600);

/// A handle to this host's backups.
#[derive(Clone, derive_more::Debug)]
#[debug("BackupRunner {{ .. }}")]
pub(crate) struct BackupRunner(Arc<RunnerState>);

struct RunnerState {
    copier: DiskCopier,
    client: StoreClient,
    uplink: Transfers,
    clock: Clock,
    log: JobLog,
    outbox: ReportOutbox,
    transfers: Semaphore,
    assignment: Mutex<BackupAssignment>,
    activities: Mutex<BTreeMap<ObjectId, BackupActivity>>,
}

/// The part of the event loop's state that backups need.
#[derive(Default)]
struct BackupAssignment {
    /// Has only its generation while the host uses no repository.
    desired: DesiredSet,
    /// The VMs that are to stay on this host.
    vms: BTreeSet<VmId>,
    /// The [`HostReconciler::report_version`] from which `ready` was computed.
    version: Option<u64>,
    /// The VMs whose disks are complete and belong to this host.
    ready: BTreeSet<VmId>,
    /// The manual backups that were started. Removing one cancels it.
    requested: BTreeMap<ObjectId, DropGuard>,
}

enum BackupActivity {
    Waiting(String),
    Transferring(Arc<Progress>),
}

impl BackupRunner {
    pub(crate) fn new(
        dir: &Path,
        copier: DiskCopier,
        client: StoreClient,
        uplink: Transfers,
        clock: Clock,
    ) -> Self {
        let log = JobLog(dir.to_owned());
        Self(Arc::new(RunnerState {
            copier,
            client,
            uplink,
            clock,
            outbox: ReportOutbox::new(log.clone()),
            log,
            transfers: Semaphore::new(TRANSFERS_MAX),
            assignment: Mutex::default(),
            activities: Mutex::default(),
        }))
    }

    /// Continues the work of the previous agent process. Blocks, so call it at startup.
    pub(crate) fn recover(&self, core: &HostReconciler) {
        self.sync(core);
        for (request, outcome) in self.0.log.load() {
            match outcome {
                Some(outcome) => self.0.outbox.push(BackupReport { request, outcome }),
                None => drop(tokio::spawn(self.clone().execute(request, CancellationToken::new()))),
            }
        }
    }

    /// Reports results to the control plane. Never returns.
    pub(crate) async fn report(&self, links: Arc<Links>) {
        self.0.outbox.deliver(&links).await;
    }

    /// Follows the host's state, and starts and cancels the backups that the control plane wants.
    pub(crate) fn sync(&self, core: &HostReconciler) {
        self.0.outbox.withhold(core.unconfirmed_takeovers().collect());
        let (mut known, desired) = (self.0.assignment.lock(), core.desired());
        let DesiredSet { generation, local_changes, .. } = *desired;
        let is_idle = desired.repositories.is_empty();
        if known.desired.version() != desired.version() {
            known.version = None;
            let staying = desired.vms.iter().filter(|vm| vm.target != TargetState::Absent);
            let before = std::mem::replace(&mut known.vms, staying.map(|vm| vm.id).collect());
            if !before.is_subset(&known.vms) {
                let (log, vms) = (self.0.log.clone(), known.vms.clone());
                blocking::detach(move || log.retain_latest(&vms));
            }
            known.desired = match is_idle {
                true => DesiredSet { generation, local_changes, ..DesiredSet::default() },
                false => desired.clone(),
            };
            known.requested.retain(|id, _| desired.backups.iter().any(|it| it.manifest == *id));
            for request in &desired.backups {
                known.requested.entry(request.manifest).or_insert_with(|| {
                    let cancel = CancellationToken::new();
                    tokio::spawn(self.clone().execute(request.clone(), cancel.clone()));
                    cancel.drop_guard()
                });
            }
        }
        if !is_idle && known.version != Some(core.report_version()) {
            known.version = Some(core.report_version());
            known.ready =
                desired.vms.iter().map(|vm| vm.id).filter(|vm| core.may_back_up(*vm)).collect();
        }
    }

    /// Makes backup `manifest` for a schedule. Dropping the future cancels the backup.
    pub(crate) async fn back_up(
        &self,
        manifest: ObjectId,
        vm: VmId,
        repository: ObjectId,
        schedule: Name,
    ) -> BackupOutcome {
        let names = self.0.assignment.lock().vm(vm).map(|it| (it.name.clone(), it.project.clone()));
        let Some((vm_name, project)) = names else { return failed(&AttemptError::VmGone) };
        let project = project.unwrap_or_else(|| DEFAULT_PROJECT.parse().expect("a valid name"));
        let started_at = self.0.clock.timestamp();
        let origin = BackupOrigin {
            vm,
            vm_name,
            project,
            schedule: Some(schedule),
            started_at,
            is_volume: false,
        };
        let request = DesiredBackup {
            manifest,
            repository,
            origin,
            parent: None,
            parent_sequence: None,
            full: false,
        };
        let cancel = CancellationToken::new();
        let _guard = cancel.clone().drop_guard();
        tokio::spawn(self.clone().execute(request, cancel)).await.unwrap_or_else(|it| failed(&it))
    }

    /// Returns the progress of a backup that has not finished.
    pub(crate) fn progress(&self, manifest: ObjectId) -> Option<BackupProgress> {
        Some(match self.0.activities.lock().get(&manifest)? {
            BackupActivity::Waiting(reason) => {
                BackupProgress { waiting: Some(reason.clone()), ..BackupProgress::default() }
            }
            BackupActivity::Transferring(it) => BackupProgress {
                percent: (it.done_bytes() * 100 / it.total_bytes().max(1)).min(100) as u8,
                read: ByteCount(it.read_bytes()),
                stored: ByteCount(it.stored_bytes()),
                waiting: None,
            },
        })
    }

    async fn execute(self, request: DesiredBackup, cancel: CancellationToken) -> BackupOutcome {
        let (backup, vm) = (request.manifest, &request.origin.vm_name);
        self.save(&request, None).await;
        let outcome = match self.retry(&request, &cancel).await {
            Ok((metadata, stored_manifest, statistics)) => {
                let BackupStatistics { read, stored, full_read, .. } = &statistics;
                tracing::info!(%vm, %backup, %read, %stored, full_read, "backup complete");
                BackupOutcome::Complete {
                    metadata: Box::new(metadata),
                    statistics,
                    stored: stored_manifest,
                }
            }
            Err(error) => {
                tracing::warn!(%vm, %backup, %error, "backup failed");
                failed(&error)
            }
        };
        self.0.activities.lock().remove(&backup);
        self.save(&request, Some(&outcome)).await;
        self.0.outbox.push(BackupReport { request, outcome: outcome.clone() });
        outcome
    }

    /// Saves a scheduled backup. A manual one stays in the desired state until it is reported.
    async fn save(&self, request: &DesiredBackup, outcome: Option<&BackupOutcome>) {
        if request.origin.schedule.is_some() {
            let (log, job) = (self.0.log.clone(), (request.clone(), outcome.cloned()));
            blocking::run(move || log.save(&job)).await;
        }
    }

    /// Repeats attempts until one succeeds. Each captures a new instant, so that an outage does not
    /// fill the scratch space, and reuses the data that earlier attempts have stored.
    async fn retry(
        &self,
        request: &DesiredBackup,
        cancel: &CancellationToken,
    ) -> Result<(BackupMetadata, StoredManifest, BackupStatistics), AttemptError> {
        let (started, mut statistics) = (Instant::now(), BackupStatistics::default());
        let (mut stalled_since, mut delay) = (None, RETRY_DELAY_MIN);
        let rollbacks = self.0.assignment.lock().vm(request.origin.vm).map(|vm| vm.rollbacks);
        loop {
            let progress = Arc::new(Progress::default());
            let result = self.attempt(request, rollbacks, cancel, &progress).await;
            statistics.read += ByteCount(progress.read_bytes());
            statistics.stored += ByteCount(progress.stored_bytes());
            let error = match result {
                Ok(StoredBackup { metadata, manifest, full_read, .. }) => {
                    let duration_ms = started.elapsed().into();
                    return Ok((
                        metadata,
                        manifest,
                        BackupStatistics { duration_ms, full_read, ..statistics },
                    ));
                }
                Err(_) if cancel.is_cancelled() => return Err(AttemptError::Cancelled),
                Err(error) => error,
            };
            if progress.stored_bytes() > 0 {
                stalled_since = None;
            }
            let stalled = stalled_since.get_or_insert_with(Instant::now).elapsed();
            if !error.is_transient() || stalled > STALL_TIMEOUT {
                return Err(error);
            }
            if matches!(error, AttemptError::VmBusy) {
                // Checking the VM again takes no I/O, so there is no reason to back off.
                delay = RETRY_DELAY_MIN;
            } else {
                tracing::info!(vm = %request.origin.vm_name, %error, "backup interrupted");
            }
            self.set_activity(request, BackupActivity::Waiting(format!("will retry: {error}")));
            cancel.run_until_cancelled(sleep(delay)).await.ok_or(error)?;
            delay = (delay * 2).min(RETRY_DELAY_MAX);
        }
    }

    /// Makes one attempt, unless the VM's number of `rollbacks` has changed since the request.
    async fn attempt(
        &self,
        request: &DesiredBackup,
        rollbacks: Option<u32>,
        cancel: &CancellationToken,
        progress: &Arc<Progress>,
    ) -> Result<StoredBackup, AttemptError> {
        self.set_activity(request, BackupActivity::Waiting("queued behind other backups".into()));
        let permit = cancel.run_until_cancelled(self.0.transfers.acquire()).await;
        let _permit = permit.ok_or(AttemptError::Cancelled)?;
        let attempt = self.prepare(request, cancel, Arc::clone(progress))?;
        if rollbacks.zip(attempt.vm.as_ref()).is_some_and(|(it, vm)| it != vm.rollbacks) {
            return Err(AttemptError::DataReplaced);
        }
        self.set_activity(request, BackupActivity::Transferring(Arc::clone(progress)));
        let (log, counters) = (self.0.log.clone(), Arc::clone(progress));
        let mut work = pin!(blocking::run_long(move || {
            let stored = attempt.run(log.latest(&attempt.request), &counters);
            stored.inspect(|it| {
                if it.is_latest {
                    log.set_latest(&attempt.request);
                }
            })
        }));
        if let Some(result) = cancel.run_until_cancelled(&mut work).await {
            return result?;
        }
        // Wait for the thread, which may still write the manifest.
        progress.cancel();
        work.await?
    }

    fn prepare(
        &self,
        request: &DesiredBackup,
        cancel: &CancellationToken,
        progress: Arc<Progress>,
    ) -> Result<BackupAttempt, AttemptError> {
        let known = self.0.assignment.lock();
        let access = known.desired.repositories.iter().find(|it| it.id == request.repository);
        let access = access.and_then(|it| it.for_backups_of(&request.origin.project));
        let access = access.ok_or(AttemptError::NoRepository)?;
        let vm = match known.vm(request.origin.vm) {
            _ if request.origin.is_volume => None,
            None => return Err(AttemptError::VmGone),
            Some(vm) if !known.ready.contains(&vm.id) => return Err(AttemptError::VmBusy),
            vm => vm.cloned(),
        };
        let remaining = Box::new(move |moved: ByteCount| {
            Some(ByteCount(progress.estimated_bytes()?).saturating_sub(moved))
        });
        let spec = TransferSpec::new(
            TransferClass::Backup,
            TransferDirection::Upload,
            Some(request.origin.vm),
        );
        let client = self.0.uplink.pace_client(&self.0.client, TransferSpec { remaining, ..spec });
        let copier = self.0.copier.clone();
        let (request, cancel) = (request.clone(), cancel.clone());
        Ok(BackupAttempt { request, vm, access, copier, client, cancel })
    }

    fn set_activity(&self, request: &DesiredBackup, activity: BackupActivity) {
        self.0.activities.lock().insert(request.manifest, activity);
    }
}

impl BackupAssignment {
    fn vm(&self, id: VmId) -> Option<&DesiredVm> {
        self.desired.vms.iter().find(|vm| vm.id == id && vm.target != TargetState::Absent)
    }
}

fn failed(error: &impl fmt::Display) -> BackupOutcome {
    let mut reason = error.to_string();
    while reason.len() > TEXT_LEN_MAX {
        reason.pop();
    }
    BackupOutcome::Failed { reason }
}
