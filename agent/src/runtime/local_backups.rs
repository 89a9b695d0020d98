//! Lists and restores backups for people on site.

use std::pin::pin;
use std::time::Duration;

use novacron_agent_core::HostReconciler;
use novacron_daemon::clock;
use novacron_protocol::backup::restore::ObservedRestore;
use novacron_protocol::wire::local::{LocalBackup, LocalBackups, LocalResponse};
use novacron_protocol::{ObjectId, OperationId, UtcTime, VmId};
use novacron_repository::access::StoreClient;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use uuid::Uuid;

use super::input::{LoopInput, with_reconciler};
use super::local_vms;
use crate::backup::restore::local::LocalRestore;
use crate::backup::search::{self, BackupSource, FoundBackup, SearchResult, SearchScope};
use crate::blocking;
use crate::storage::copy::DiskCopier;

/// Shorter than the time that the admin socket and the site page allow for a request.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(3);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const NO_REPOSITORY: &str = "a host knows only the repositories of its VMs' backup schedules";

/// Runs the restores that are requested on this host.
#[derive(Clone, derive_more::Debug)]
#[debug("LocalBackupService {{ .. }}")]
pub(super) struct LocalBackupService {
    pub(super) inputs_tx: mpsc::Sender<LoopInput>,
    pub(super) copier: DiskCopier,
    pub(super) client: StoreClient,
}

impl LocalBackupService {
    /// Completes or undoes the restores that the previous agent process left. Blocks, so call it at
    /// startup, before a backup or replication can read the disks.
    pub(super) fn recover(&self, core: &HostReconciler) {
        for (vm, _) in core.vms() {
            if let Err(error) = self.copier.vms.finish_local_restore(vm) {
                tracing::warn!(vm = %vm.id, %error, "cannot finish an interrupted restore");
            }
        }
    }

    /// Restores `backup` to the VM that it was taken of. `origin` names the requester.
    pub(super) fn restore(
        &self,
        core: &HostReconciler,
        backup: ObjectId,
        origin: &str,
        response_tx: oneshot::Sender<LocalResponse>,
    ) {
        let sources = search::sources(core.desired(), core.vms().map(|(vm, _)| vm));
        let (service, origin) = (self.clone(), origin.to_owned());
        tokio::spawn(async move {
            let mut found = service.find(sources, SearchScope::Only(backup)).await;
            let Some(backup) = found.backups.pop() else {
                found.problems.insert(0, format!("found no backup {backup} of a VM of this host"));
                let _ = response_tx.send(LocalResponse::Rejected(found.problems.join("; ")));
                return;
            };
            let (inputs_tx, backup) = (service.inputs_tx.clone(), Box::new(backup));
            let begun = with_reconciler(&inputs_tx, move |core| {
                // A requester that has given up would not learn that the disks are replaced.
                if !response_tx.is_closed() {
                    let _ = response_tx.send(service.begin(core, &backup, &origin));
                }
            });
            let _ = begun.await;
        });
    }

    fn begin(self, core: &mut HostReconciler, backup: &FoundBackup, origin: &str) -> LocalResponse {
        let (vm, id) = (backup.metadata.origin.vm, OperationId::from_uuid(Uuid::new_v4()));
        let Some((desired, seen)) = core.vm(vm).map(|it| it.0.clone()).zip(core.observed_vm(vm))
        else {
            return LocalResponse::Rejected("the backup's VM has left this host".to_owned());
        };
        let name = &desired.name;
        let refuse = |cause: String| {
            LocalResponse::Rejected(format!("cannot restore VM {name} in place: {cause}"))
        };
        let job = match LocalRestore::new(id, (&*desired, seen.has_snapshots), backup, &self.copier)
        {
            Ok(job) => job,
            Err(error) => return refuse(error.to_string()),
        };
        if let Err(rejection) = core.begin_local_restore(vm, id) {
            return refuse(rejection.to_string());
        }
        let at = UtcTime(backup.metadata.taken_at);
        let subject = format!("restore of VM {name} from backup {} of {at}", backup.id);
        tracing::info!(%vm, backup = %backup.id, "restoring a backup on local request");
        core.record_request(
            clock::since_boot(),
            Some(vm),
            &format!("a {subject} was requested {origin}"),
        );
        tokio::spawn(self.run(job, (vm, id), subject));
        LocalResponse::Vms(Vec::from_iter(local_vms::find(core, &vm.to_string())))
    }

    async fn run(self, job: LocalRestore, (vm, id): (VmId, OperationId), subject: String) {
        let (own, client) = (job.clone(), self.client);
        let mut work = pin!(blocking::run_long(move || own.run(&client)));
        let error = loop {
            match timeout(PROGRESS_INTERVAL, &mut work).await {
                Ok(Ok(result)) => break result.err().map(|error| error.to_string()),
                Ok(Err(error)) => break Some(error.to_string()),
                Err(_) => {}
            }
            let seen =
                ObservedRestore { id, percent: job.percent(), has_ended: false, error: None };
            let reported = with_reconciler(&self.inputs_tx, move |core| {
                core.handle_local_restore(clock::since_boot(), vm, seen);
            });
            let _ = reported.await;
        };
        tracing::info!(%vm, ?error, "local restore ended");
        let percent = if error.is_none() { 100 } else { job.percent() };
        let reported = with_reconciler(&self.inputs_tx, move |core| {
            let now = clock::since_boot();
            match &error {
                None => core.record_restore(now, vm, &format!("the {subject} is complete")),
                Some(why) => {
                    core.record_request(now, Some(vm), &format!("the {subject} failed: {why}"));
                }
            }
            core.handle_local_restore(
                now,
                vm,
                ObservedRestore { id, percent, has_ended: true, error },
            );
        });
        let _ = reported.await;
    }

    /// Lists the backups of `vm`. Returns at once, and responds later.
    pub(super) fn list(
        &self,
        core: &HostReconciler,
        vm: VmId,
        response_tx: oneshot::Sender<LocalResponse>,
    ) {
        let sources = search::sources(core.desired(), core.vm(vm).map(|(vm, _)| &**vm));
        let service = self.clone();
        tokio::spawn(async move {
            let SearchResult { backups, problems } =
                service.find(sources, SearchScope::After(None)).await;
            let item = |FoundBackup { id, access, metadata, .. }| LocalBackup {
                id,
                repository: access.name,
                taken_at: UtcTime(metadata.taken_at),
                consistency: metadata.consistency,
            };
            let items = backups.into_iter().map(item).collect();
            let _ = response_tx.send(LocalResponse::Backups(LocalBackups { items, problems }));
        });
    }

    async fn find(&self, sources: Vec<BackupSource>, scope: SearchScope) -> SearchResult {
        let failed =
            |problem: String| SearchResult { backups: Vec::new(), problems: vec![problem] };
        if sources.is_empty() {
            return failed(NO_REPOSITORY.to_owned());
        }
        let client = self.client.clone();
        let found =
            blocking::run_long(move || search::search(sources, scope, &client, SEARCH_TIME_MAX))
                .await;
        found.unwrap_or_else(|error| failed(error.to_string()))
    }
}
