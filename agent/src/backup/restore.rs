//! Restores VMs from backups and runs boot tests.
//!
//! Each restore in the desired state has a thread, which resumes from the VM's files after an agent
//! restart. The VM's reconciler waits for that thread before it starts the guest.

mod context;
mod image;
mod job;
mod later;
mod live;
pub(crate) mod local;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use context::{JobContext, JobInput};
use novacron_agent_core::{HostReconciler, TaskOutcome};
use novacron_daemon::clock;
use novacron_protocol::site::transfer::{TransferClass, TransferDirection};
use novacron_protocol::vm::TargetState;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Generation, VmId};
use novacron_repository::access::StoreClient;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::search;
use crate::storage::copy::DiskCopier;
use crate::transfers::{TransferSpec, Transfers};

/// The event loop's interface to this host's restores.
pub(crate) struct Restorer {
    copier: DiskCopier,
    client: StoreClient,
    transfers: Transfers,
    jobs: BTreeMap<VmId, Arc<JobContext>>,
    file_locks: BTreeMap<VmId, Weak<Mutex<()>>>,
    changed: Arc<Notify>,
    /// The generation and report version of the reconciler when the jobs were last updated.
    synced: Option<(Generation, u64)>,
}

impl Restorer {
    pub(crate) fn new(copier: DiskCopier, client: StoreClient, transfers: Transfers) -> Self {
        let (jobs, file_locks) = (BTreeMap::new(), BTreeMap::new());
        Self { copier, client, transfers, jobs, file_locks, changed: Arc::default(), synced: None }
    }

    /// Starts and stops jobs to match the desired state, and passes their progress to `core`.
    pub(crate) fn sync(&mut self, core: &mut HostReconciler) {
        for (vm, job) in &self.jobs {
            if let Some(message) = job.later.lock().unreported.take() {
                core.record_restore(clock::since_boot(), *vm, &message);
            }
        }
        let version = Some((core.generation(), core.report_version()));
        if std::mem::replace(&mut self.synced, version) != version {
            let mut obsolete = std::mem::take(&mut self.jobs);
            for (vm, _) in core.vms().filter(|(vm, _)| vm.target != TargetState::Absent) {
                // Both restores would write the same files.
                let restore = vm.restore.as_deref().filter(|_| !core.is_restoring_locally(vm.id));
                let Some(restore) = restore else { continue };
                let all = &core.desired().repositories;
                let access = all.iter().find(|it| it.id == restore.repository).cloned();
                let sources = search::sources(core.desired(), [vm]);
                let input = JobInput { vm: vm.clone(), access, sources };
                let job =
                    match obsolete.get(&vm.id).filter(|it| it.restore.id == restore.id).cloned() {
                        Some(job) => {
                            obsolete.remove(&vm.id);
                            *job.input.lock() = input;
                            job
                        }
                        None => {
                            self.start(JobContext::new(restore, input, &self.copier, &self.changed))
                        }
                    };
                self.jobs.insert(vm.id, job);
            }
            for (vm, job) in obsolete {
                job.stopped.cancel();
                core.handle_restore(vm, None);
            }
        }
        for (vm, job) in &self.jobs {
            core.handle_restore(*vm, Some(job.observed()));
        }
    }

    fn start(&mut self, context: JobContext) -> Arc<JobContext> {
        let job = Arc::new(context);
        let (own, lock) = (Arc::clone(&job), self.file_lock(job.vm));
        let spec =
            TransferSpec::new(TransferClass::Restore, TransferDirection::Download, Some(job.vm));
        let client = self.transfers.pace_client(&self.client, spec);
        let spawned = std::thread::Builder::new().name("restore".to_owned()).spawn(move || {
            let _files = lock.lock();
            job::run(&own, &client);
        });
        if let Err(error) = spawned {
            job.report(false, Some(format!("cannot start a thread: {error}; restart the agent")));
        }
        job
    }

    /// Returns the lock that a restore holds while it may change the files of `vm`.
    pub(crate) fn file_lock(&mut self, vm: VmId) -> Arc<Mutex<()>> {
        self.file_locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = self.file_locks.get(&vm).and_then(Weak::upgrade).unwrap_or_default();
        self.file_locks.insert(vm, Arc::downgrade(&lock));
        lock
    }

    /// Completes when a job has progress to report.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Waits until the guest may use the disks of its restore, or that restore is withdrawn.
    pub(crate) fn usable_disks(
        &self,
        vm: &DesiredVm,
        cancellation: CancellationToken,
    ) -> impl Future<Output = TaskOutcome> + Send + use<> {
        let job = self.jobs.get(&vm.id).cloned();
        async move {
            let Some(job) = job else {
                return TaskOutcome::Unavailable("the restore has not started".to_owned());
            };
            let mut usable_rx = job.is_usable.subscribe();
            let usable = async { usable_rx.wait_for(|is_usable| *is_usable).await.is_ok() };
            tokio::select! {
                biased;
                () = cancellation.cancelled() => TaskOutcome::Abandoned,
                () = job.stopped.cancelled() => TaskOutcome::Abandoned,
                true = usable => TaskOutcome::Done,
            }
        }
    }
}
