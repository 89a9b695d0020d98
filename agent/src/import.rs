//! Imports VMs from other hypervisors.
//!
//! Each import in the desired state has a thread, which carries out the control plane's orders and
//! resumes from the VM's files after an agent restart. The VM's reconciler waits for the cutover before
//! it starts the guest.

mod context;
mod disks;
mod job;
mod trial;

use std::collections::BTreeMap;
use std::sync::Arc;

use novacron_agent_core::{HostReconciler, TaskOutcome};
use novacron_protocol::VmId;
use novacron_protocol::import::source::{SourcePage, SourceQuery};
use novacron_protocol::vm::TargetState;
use novacron_protocol::wire::desired::DesiredVersion;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use self::context::{ImportContext, ImportInput};
pub(crate) use self::trial::test_domain;
use crate::storage::copy::DiskCopier;

/// The event loop's interface to this host's imports.
pub(crate) struct Importer {
    copier: DiskCopier,
    jobs: BTreeMap<VmId, Arc<ImportContext>>,
    changed: Arc<Notify>,
    /// The versions of the desired set and of the report when the jobs were last updated.
    synced: Option<(DesiredVersion, u64)>,
}

/// Describes one page of the VMs of a source. Blocks.
pub(crate) fn list_vms(query: &SourceQuery) -> Result<SourcePage, String> {
    let listed = context::open(&query.access).and_then(|it| it.list(&query.wanted, query.offset));
    listed.map_err(|error| error.to_string())
}

impl Importer {
    pub(crate) fn new(copier: DiskCopier) -> Self {
        // An agent that was killed has left its keys.
        let _ = crate::files::remove_all(context::SECRETS_DIR.as_ref());
        Self { copier, jobs: BTreeMap::new(), changed: Arc::default(), synced: None }
    }

    /// Starts and stops jobs to match the desired state, and passes their progress to `core`. A job holds
    /// its VM's `file_lock` for as long as it runs.
    pub(crate) fn sync(
        &mut self,
        core: &mut HostReconciler,
        mut file_lock: impl FnMut(VmId) -> Arc<Mutex<()>>,
    ) {
        let version = Some((core.desired().version(), core.report_version()));
        if std::mem::replace(&mut self.synced, version) != version {
            let mut obsolete = std::mem::take(&mut self.jobs);
            for (vm, _) in core.vms().filter(|(vm, _)| vm.target != TargetState::Absent) {
                let Some(import) = vm.import.as_deref() else { continue };
                let sources = &core.desired().import_sources;
                let access = sources.iter().find(|it| it.name == import.source).cloned();
                let input = ImportInput { vm: vm.clone(), import: import.clone(), access };
                let job = match obsolete.remove(&vm.id) {
                    Some(job) => {
                        *job.input.lock() = input;
                        job
                    }
                    None => self.start(input, file_lock(vm.id)),
                };
                self.jobs.insert(vm.id, job);
            }
            for (vm, job) in obsolete {
                job.stopped.cancel();
                core.handle_import(vm, None);
            }
        }
        for (vm, job) in &self.jobs {
            core.handle_import(*vm, Some(job.observed()));
        }
    }

    fn start(&self, input: ImportInput, lock: Arc<Mutex<()>>) -> Arc<ImportContext> {
        let job = Arc::new(ImportContext::new(input, &self.copier, &self.changed));
        let own = Arc::clone(&job);
        let spawned = std::thread::Builder::new().name("import".to_owned()).spawn(move || {
            let _files = lock.lock();
            job::run(&own);
        });
        if let Err(error) = spawned {
            job.report(|seen| {
                seen.error = Some(format!("cannot start a thread: {error}; restart the agent"));
            });
        }
        job
    }

    /// Completes when a job has progress to report.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Waits until the guest may use the disks of its import, or that import is withdrawn.
    pub(crate) fn usable_disks(
        &self,
        vm: VmId,
        cancellation: CancellationToken,
    ) -> impl Future<Output = TaskOutcome> + Send + use<> {
        let job = self.jobs.get(&vm).cloned();
        async move {
            let Some(job) = job else {
                return TaskOutcome::Unavailable("the import has not started".to_owned());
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
