//! Runs the reconciler's actions outside the event loop and reports their outcomes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use novacron_agent_core::disks::is_incoming;
use novacron_agent_core::{DomainInfo, DomainState};
use novacron_agent_core::{HostAction, TaskOutcome, VmTask};
use novacron_protocol::storage::missing::TPM_STATE;
use novacron_protocol::storage::trash::TrashUse;
use novacron_protocol::vm::rebuild::RebuildPhase;
use novacron_protocol::vm::{DiskOrigin, OneShotKind};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Digest, ObjectId, VmId};
use tokio_util::sync::CancellationToken;

use super::calls::HypervisorCalls;
use super::drift_check::{self, LiveState};
use super::journal_writer::JournalWriter;
use super::{saved_guest, snapshots};
use crate::backend::PoolDisk;
use crate::backup::restore::Restorer;
use crate::blocking;
use crate::control::uplink::{MemberBlobs, Uplink};
use crate::disk::{StorageError, StorageResult};
use crate::encryption;
use crate::hypervisor::{Hypervisor, HypervisorError};
use crate::import::Importer;
use crate::journal::signature::SignatureVerifier;
use crate::migration::MigrationSource;
use crate::network::client::NetworkClient;
use crate::replication::ReplicaStore;
use crate::storage::copy::DiskCopier;
use crate::storage::images::{BlobSource, ImageStore};
use crate::storage::layout::{VmFiles, lost_disk};

/// How long a start waits for the VM's networks before it is retried. A longer wait could outlast
/// the lease under which the start was decided.
const START_NETWORK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a live update, which may plug in a NIC, waits for the VM's networks.
const UPDATE_NETWORK_TIMEOUT: Duration = Duration::from_secs(30);

/// Dispatches the host reconciler's actions to worker threads and async tasks.
pub(super) struct Executor {
    pub(super) calls: HypervisorCalls,
    needs_images: bool,
    pub(super) images: Arc<ImageStore>,
    vms: VmFiles,
    blobs: Arc<MemberBlobs>,
    journal: JournalWriter,
    pub(super) outbound: MigrationSource,
    pub(super) restorer: Restorer,
    pub(super) importer: Importer,
    pub(super) network: NetworkClient,
    copier: DiskCopier,
    replica_store: ReplicaStore,
    /// Tokens for cancelling the tasks that are currently preparing a VM's disks or migrating a VM.
    in_flight: BTreeMap<VmId, CancellationToken>,
}

impl Executor {
    pub(super) fn new(
        calls: HypervisorCalls,
        copier: DiskCopier,
        replica_store: ReplicaStore,
        uplink: &Uplink,
        journal: JournalWriter,
        outbound: MigrationSource,
        restorer: Restorer,
    ) -> Self {
        Self {
            calls,
            needs_images: copier.hypervisor.needs_images(),
            images: Arc::clone(&copier.images),
            vms: copier.vms.clone(),
            importer: Importer::new(copier.clone()),
            copier,
            replica_store,
            blobs: Arc::new(uplink.blobs()),
            journal,
            outbound,
            restorer,
            network: NetworkClient::disabled(),
            in_flight: BTreeMap::new(),
        }
    }

    /// Starts an action that the host reconciler requested. If the action writes VM assignments to
    /// the journal, `signatures` supplies the control plane's signature to store with them.
    pub(super) fn perform(&mut self, action: HostAction, signatures: &mut SignatureVerifier) {
        match action {
            HostAction::WriteJournal(change) => {
                let signed =
                    change.desired.as_ref().and_then(|set| signatures.take(set.generation));
                self.journal.persist(change, signed);
            }
            HostAction::Observe => self.calls.poll_domains(),
            HostAction::Perform { vm, task } => self.begin(vm, task),
            HostAction::Abandon { vm } => {
                if let Some(task) = self.in_flight.get(&vm) {
                    task.cancel();
                }
            }
        }
    }

    /// Drops the cancellation token of the VM's finished task.
    pub(super) fn handle_task_done(&mut self, vm: VmId) {
        self.in_flight.remove(&vm);
    }

    /// Removes image files that are neither in `in_use` nor the backing file of a local disk.
    pub(super) fn collect(&self, mut in_use: Vec<Digest>) {
        let (images, vms) = (Arc::clone(&self.images), self.vms.clone());
        blocking::detach(move || {
            // If the backing files cannot be determined, remove no images.
            let collected = vms.bases().and_then(|bases| {
                in_use.extend(bases);
                images.collect(&in_use)
            });
            match collected {
                Ok(0) => {}
                Ok(files) => tracing::info!(files, "removed image files that no VM needs"),
                Err(error) => tracing::warn!(%error, "cannot remove unused image files"),
            }
        });
    }

    fn begin(&mut self, vm: VmId, task: VmTask) {
        match task {
            VmTask::Prepare(desired) if self.needs_images => self.prepare(desired),
            VmTask::Prepare(_) => self.calls.task(vm, |_| Ok(())),
            VmTask::Define(desired) => {
                let (vms, images) = (self.vms.clone(), Arc::clone(&self.images));
                let has_files = self.needs_images;
                self.calls.task_with_outcome(vm, move |hypervisor| {
                    let spec = vms.domain_spec(&desired, &images)?;
                    if saved_guest::validate(&vms, hypervisor, &desired)? {
                        // The saved definition stays, but its libvirt networks must be started.
                        for nic in spec.nics.iter().filter(|_| has_files) {
                            hypervisor.migrations()?.resolve_link(&nic.link)?;
                        }
                        return Ok(TaskOutcome::Skipped);
                    }
                    if has_files {
                        // Disks may have been added to or removed from the spec since the VM's
                        // files were created.
                        vms.release_detached(&desired)?;
                        vms.make_new_disks(&desired)?;
                        if let Err(error) = vms.record_epoch(&desired) {
                            tracing::warn!(%vm, %error, "cannot record the VM's epoch");
                        }
                    }
                    hypervisor.define(&spec)?;
                    if matches!(desired.origin, DiskOrigin::Trash(..))
                        && let Err(error) = vms.redefine_snapshots(vm, hypervisor)
                    {
                        tracing::warn!(%vm, %error, "cannot define the restored VM's snapshots");
                    }
                    if has_files {
                        drift_check::record(&vms, hypervisor, vm, LiveState::Settled);
                    }
                    Ok(TaskOutcome::Done)
                });
            }
            VmTask::Start => {
                let copier = self.copier.clone();
                let networks = self.network.ready(vm, START_NETWORK_TIMEOUT);
                self.calls.task_after(vm, networks, move |hypervisor| {
                    let _hold = copier.hold_to_start(vm)?;
                    copier.vms.clear_departed(vm).map_err(|error| {
                        HypervisorError::Refused(format!("cannot update the VM's files: {error}"))
                    })?;
                    copier.vms.prepare_tpm_dir(vm).map_err(|error| {
                        HypervisorError::Refused(format!("cannot encrypt the TPM state: {error}"))
                    })?;
                    let started = hypervisor.start(vm).map_err(retry_if_locked);
                    if let Err(error) = copier.vms.record_tpm(vm) {
                        tracing::warn!(%vm, %error, "cannot record that the TPM has state");
                    }
                    saved_guest::after_start(&copier.vms, hypervisor, vm, started)
                });
            }
            VmTask::Shutdown => self.calls.task(vm, move |hypervisor| hypervisor.shutdown(vm)),
            VmTask::Pause => self.calls.task(vm, move |hypervisor| hypervisor.pause(vm)),
            VmTask::Save(revision) => {
                let copier = self.copier.clone();
                self.calls.long_task(vm, move |hypervisor| {
                    let _hold = copier.hold(vm);
                    saved_guest::save(&copier.vms, hypervisor, vm, revision)
                });
            }
            VmTask::Action(action, desired) => self.run(&desired, action),
            VmTask::Destroy => self.calls.task(vm, move |hypervisor| hypervisor.destroy(vm)),
            VmTask::Migrate(desired) => self.migrate(desired),
            VmTask::MoveDisk(desired) => self.move_disk(desired),
            VmTask::CommitRebuild(desired) => {
                let (copier, has_files) = (self.copier.clone(), self.needs_images);
                self.calls.long_task(vm, move |_| {
                    let _hold = copier.hold(vm);
                    if has_files {
                        copier.vms.end_rebuild(&desired);
                    }
                    Ok(())
                });
            }
            VmTask::Confirm(desired) => {
                let outbound = self.outbound.clone();
                self.calls.spawn(vm, async move { Box::pin(outbound.confirm(&desired)).await });
            }
            VmTask::Resume => self.calls.task(vm, move |hypervisor| hypervisor.resume(vm)),
            VmTask::Remove(desired) => self.remove(desired),
        }
    }

    fn remove(&mut self, desired: Arc<DesiredVm>) {
        let (vm, copier, removed) = (desired.id, self.copier.clone(), Arc::clone(&desired));
        let undefine = move |hypervisor: &dyn Hypervisor| {
            let _hold = copier.hold(vm);
            if copier.vms.keeps_snapshots(&removed) {
                copier.vms.release_snapshots(vm, hypervisor)?;
            }
            hypervisor.undefine(vm)
        };
        let (vms, migration_cache) = (self.vms.clone(), self.outbound.migration_cache().clone());
        let (restore_lock, replica_store) =
            (self.restorer.file_lock(vm), self.replica_store.clone());
        // Deleting large disks is slow, so it runs without the timeout of hypervisor calls.
        let remove = move || {
            let _files = restore_lock.lock();
            migration_cache.salvage(vm, &vms.partial_disks(&desired));
            replica_store.keep_as_replica(&desired)?;
            vms.release_retained(&desired)?;
            Ok(vms.remove(vm)?)
        };
        self.calls.task_then(vm, undefine, remove);
    }

    /// Starts checking the domain of `vm` for changes made outside NovaCron.
    pub(super) fn compare(&self, vm: VmId) {
        if self.needs_images {
            let vms = self.vms.clone();
            self.calls.compare(vm, move |hypervisor| drift_check::changes(&vms, hypervisor, vm));
        } else if let Some(changes) = self.calls.cloud().map(|cloud| cloud.drift(vm)) {
            self.calls.compare(vm, move |_| Ok(changes));
        }
    }

    fn run(&self, desired: &Arc<DesiredVm>, action: OneShotKind) {
        let (vm, calls, copier) = (desired.id, &self.calls, self.copier.clone());
        match action {
            OneShotKind::Resume => calls.task(vm, move |hypervisor| hypervisor.resume(vm)),
            OneShotKind::Reset => calls.task(vm, move |hypervisor| hypervisor.reset(vm)),
            OneShotKind::LiveUpdate { complete } => {
                let (vms, images) = (self.vms.clone(), Arc::clone(&self.images));
                let (desired, has_files) = (Arc::clone(desired), self.needs_images);
                let media = Box::pin(self.fetch_media(Arc::clone(&desired)));
                let networks = self.network.ready(vm, UPDATE_NETWORK_TIMEOUT);
                let prepared = async move {
                    networks.await?;
                    media.await
                };
                calls.long_task_after(vm, prepared, move |hypervisor| {
                    let _hold = copier.hold(vm);
                    let spec = vms.domain_spec(&desired, &images)?;
                    if has_files {
                        vms.make_new_disks(&desired)?;
                        // Before changing the guest's devices, record on disk that a change is in
                        // progress. If the agent crashes midway, this record keeps it from
                        // mistaking its own change for one made outside NovaCron.
                        drift_check::record(&vms, hypervisor, vm, LiveState::Lagging);
                    }
                    let adjusted = hypervisor.adjust(&spec);
                    if complete && adjusted.is_ok() {
                        // Store the revision number of the VM's spec in the libvirt domain, so that
                        // snapshots include it. Errors can be ignored: snapshots then hold an older
                        // number, and a guest reverted to one is merely reported as running an
                        // older spec.
                        let _ =
                            hypervisor.snapshots().and_then(|driver| driver.record_revision(&spec));
                    }
                    if !has_files {
                        return adjusted;
                    }
                    let live =
                        if adjusted.is_ok() { LiveState::Settled } else { LiveState::Lagging };
                    drift_check::record(&vms, hypervisor, vm, live);
                    let grown = adjusted.and_then(|()| Ok(vms.grow_closed_disks(&desired)?));
                    grown.and(vms.release_detached(&desired).map_err(HypervisorError::from))
                });
            }
            OneShotKind::TakeSnapshot(name) => {
                let desired = Arc::clone(desired);
                calls.long_task(vm, move |hypervisor| {
                    let _hold = copier.hold(vm);
                    let taken = snapshots::take(&copier, hypervisor, &desired, &name);
                    copier.share_snapshots(&desired);
                    taken
                });
            }
            OneShotKind::Revert(name) => calls.revert(Arc::clone(desired), name, copier),
            OneShotKind::DeleteSnapshot(name) => {
                let desired = Arc::clone(desired);
                calls.long_task(vm, move |hypervisor| {
                    let _hold = copier.hold(vm);
                    copier.claim_disks(&desired)?;
                    let deleted = snapshots::delete(&copier.vms, hypervisor, vm, &name);
                    copier.share_snapshots(&desired);
                    deleted
                });
            }
        }
    }

    /// Downloads the images in the VM's CD drives that this host has not cached.
    fn fetch_media(
        &self,
        desired: Arc<DesiredVm>,
    ) -> impl Future<Output = Result<(), HypervisorError>> + Send + use<> {
        let (images, vms, blobs) =
            (Arc::clone(&self.images), self.vms.clone(), Arc::clone(&self.blobs));
        let is_needed = self.needs_images && !desired.media.is_empty();
        async move {
            if is_needed {
                vms.record_bases(&desired).await?;
                images.ensure_all(&desired, &*blobs).await?;
            }
            Ok(())
        }
    }

    fn prepare(&mut self, desired: Arc<DesiredVm>) {
        let (vm, cancellation) = (desired.id, CancellationToken::new());
        self.in_flight.insert(vm, cancellation.clone());
        let (images, vms, blobs) =
            (Arc::clone(&self.images), self.vms.clone(), Arc::clone(&self.blobs));
        let copier = self.copier.clone();
        let (replica_store, sync) = (self.replica_store.clone(), self.outbound.replicas.clone());
        let restored = self.restorer.usable_disks(&desired, cancellation.clone());
        let imported = self.importer.usable_disks(vm, cancellation.clone());
        self.calls.spawn(vm, async move {
            let holder = copier.clone();
            let _hold = blocking::run(move || holder.hold(vm)).await;
            let desired = match infer_disks_created(copier.clone(), desired).await {
                Ok(desired) => desired,
                Err(error) => return error.into_outcome(),
            };
            if let Err(error) = copier.load_shared_state(&desired).await {
                return HypervisorError::from(error).into_outcome();
            }
            // A restore or copy may be writing to the files in the other cases.
            if desired.origin == DiskOrigin::Image && encryption::is_required(vm) {
                let copier = copier.clone();
                let _ = blocking::run_long(move || encrypt_if_off(&copier, vm)).await;
            }
            let copied = match desired.origin {
                DiskOrigin::Image if desired.is_rebuilding() => {
                    Box::pin(exchange_root(copier, &*blobs, &desired, &cancellation)).await
                }
                DiskOrigin::Image => {
                    vms.run_blocking(&desired, |vms, vm| {
                        vms.finish_local_restore(vm).and_then(|()| check_disks(vms, vm))
                    })
                    .await
                }
                DiskOrigin::Recreated => Ok(TaskOutcome::Done),
                DiskOrigin::Backup => Ok(restored.await),
                // The conversion of the guest may need the drivers on a CD.
                DiskOrigin::Import => {
                    let media = async {
                        vms.record_bases(&desired).await?;
                        images.ensure_all(&desired, &*blobs).await
                    };
                    match Box::pin(cancellation.run_until_cancelled(media)).await {
                        Some(Ok(())) => Ok(imported.await),
                        Some(Err(error)) => Err(error),
                        None => Ok(TaskOutcome::Abandoned),
                    }
                }
                DiskOrigin::Trash(entry, mode) => {
                    let source = (entry, mode);
                    Box::pin(restore_from_trash(copier, &*blobs, &desired, source, &cancellation))
                        .await
                }
                DiskOrigin::Vm(source) if replica_store.is_from_peer(source) => {
                    let (vm, images) = (Arc::clone(&desired), Arc::clone(&images));
                    let copied = blocking::run(move || replica_store.copy_to(source, &vm, &images));
                    copied.await.map(|()| TaskOutcome::Done)
                }
                DiskOrigin::Vm(source) => copier.copy(&desired, source, &cancellation).await,
                DiskOrigin::Replica => {
                    let images = Arc::clone(&images);
                    vms.run_blocking(&desired, move |vms, vm| {
                        replica_store.promote(vm, &images).and_then(|()| check_disks(vms, vm))
                    })
                    .await
                }
            };
            let prepared = match copied {
                Ok(TaskOutcome::Done) => {
                    let opened = match sync.filter(|_| !is_incoming(&desired)) {
                        Some(sync) => cancellation.run_until_cancelled(sync.opened(&desired)).await,
                        None => Some(Ok(())),
                    };
                    match opened {
                        Some(Ok(())) => {
                            Box::pin(prepare(&vms, &images, &*blobs, &desired, &cancellation)).await
                        }
                        Some(Err(error)) => Err(error),
                        None => Ok(TaskOutcome::Abandoned),
                    }
                }
                other => other,
            };
            prepared.unwrap_or_else(|error| HypervisorError::from(error).into_outcome())
        });
    }

    fn move_disk(&mut self, desired: Arc<DesiredVm>) {
        let (vm, cancellation) = (desired.id, CancellationToken::new());
        self.in_flight.insert(vm, cancellation.clone());
        let (copier, has_files) = (self.copier.clone(), self.needs_images);
        let work = move || {
            let outcome = copier.move_disk(&desired, &|| cancellation.is_cancelled());
            if has_files {
                drift_check::record(&copier.vms, &*copier.hypervisor, vm, LiveState::Settled);
            }
            outcome
        };
        self.calls.spawn(vm, async move {
            let ended = blocking::run_long(work).await;
            ended.unwrap_or_else(|error| TaskOutcome::Unavailable(error.to_string()))
        });
    }

    fn migrate(&mut self, desired: Arc<DesiredVm>) {
        let (vm, cancellation) = (desired.id, CancellationToken::new());
        self.in_flight.insert(vm, cancellation.clone());
        let outbound = self.outbound.clone();
        let copier = self.copier.clone();
        self.calls.spawn(vm, async move {
            if let Err(error) = copier.load_shared_state(&desired).await {
                return TaskOutcome::Rejected(error.to_string());
            }
            let vms = copier.vms.clone();
            let tracked = Arc::clone(&desired);
            let hold = move || {
                let hold = copier.hold(vm);
                if let Err(error) = copier.stop_tracking(&tracked) {
                    tracing::warn!(%vm, %error, "cannot remove dirty bitmaps before a migration");
                }
                hold
            };
            let _hold = blocking::run_long(hold).await;
            let outcome = Box::pin(outbound.migrate(&desired, cancellation)).await;
            if outcome == TaskOutcome::Done
                && let Err(error) = blocking::run(move || vms.mark_departed(vm)).await
            {
                tracing::warn!(%vm, %error, "the migrated VM's old disks will be kept in the trash");
            }
            outcome
        });
    }
}

/// Encrypts the files that `vm` had before its policy asked for that, unless its guest is running.
fn encrypt_if_off(copier: &DiskCopier, vm: VmId) {
    let dirs = copier.vms.unencrypted_dirs(vm);
    let is_off =
        |all: Vec<DomainInfo>| all.iter().all(|it| it.id != vm || it.state == DomainState::Off);
    if !dirs.is_empty() && copier.hypervisor.domains().is_ok_and(is_off) {
        VmFiles::encrypt_existing(vm, &dirs);
    }
}

/// Retries a start soon if it failed on QEMU's image lock. After a failover, the former host
/// holds that lock until it stops the guest or the file server gives up on it.
fn retry_if_locked(error: HypervisorError) -> HypervisorError {
    match error {
        HypervisorError::Refused(text) if text.contains("another process using the image") => {
            let text = "waiting for another host or process to release its lock on a disk";
            HypervisorError::Busy(text.to_owned())
        }
        other => other,
    }
}

/// Reports all missing disks of `vm` at once, and before any image is downloaded.
fn check_disks(vms: &VmFiles, vm: &DesiredVm) -> StorageResult<TaskOutcome> {
    let missing = vms.missing_disks(vm)?;
    let lost_tpm = match vms.check_tpm_not_lost(vm) {
        Err(lost @ StorageError::Refused(_)) => Some(lost),
        other => other.map(|()| None)?,
    };
    let tpm = lost_tpm.as_ref().map(|_| TPM_STATE.clone());
    let disks = missing.iter().map(PoolDisk::name_or_root).chain(tpm).collect();
    let first = missing.first().map(lost_disk).or(lost_tpm);
    Ok(first.map_or(TaskOutcome::Done, |it| TaskOutcome::DisksMissing {
        disks,
        reason: it.to_string(),
    }))
}

/// Gives `vm` the root disk that it has in the current phase of its rebuild.
async fn exchange_root(
    copier: DiskCopier,
    blobs: &impl BlobSource,
    vm: &DesiredVm,
    cancellation: &CancellationToken,
) -> StorageResult<TaskOutcome> {
    let vms = copier.vms.clone();
    vms.record_bases(vm).await?;
    match cancellation.run_until_cancelled(copier.images.ensure_all(vm, blobs)).await {
        None => return Ok(TaskOutcome::Abandoned),
        Some(fetched) => fetched?,
    }
    let exchange = move |vms: &VmFiles, vm: &DesiredVm| {
        let DiskCopier { images, hypervisor, .. } = &copier;
        // A crash may have interrupted the two renames of an exchange.
        vms.finish_local_restore(vm)?;
        vms.install_restore(vm.id)?;
        let Some(rebuild) = &vm.rebuild else { return check_disks(vms, vm) };
        match rebuild.phase {
            RebuildPhase::Installing => match check_disks(vms, vm)? {
                TaskOutcome::Done => {
                    discard_saved_guest(vms, &**hypervisor, vm.id)?;
                    vms.install_new_root(vm, rebuild.id, images).map(|()| TaskOutcome::Done)
                }
                missing => Ok(missing),
            },
            RebuildPhase::RollingBack(_) => {
                discard_saved_guest(vms, &**hypervisor, vm.id)?;
                vms.return_previous_root(vm, rebuild.id, images)?;
                check_disks(vms, vm)
            }
            _ => check_disks(vms, vm),
        }
    };
    vms.run_blocking(vm, exchange).await
}

/// Keeps a guest that was saved at a host shutdown from continuing on another root disk.
fn discard_saved_guest(vms: &VmFiles, hypervisor: &dyn Hypervisor, vm: VmId) -> StorageResult<()> {
    let failed = |error: &dyn std::error::Error| {
        StorageError::Unavailable(format!("cannot discard the saved guest: {error}"))
    };
    if vms.saved_revision(vm).map_err(|error| failed(&error))?.is_some()
        && hypervisor.is_saved(vm).map_err(|error| failed(&error))?
    {
        hypervisor.discard_saved(vm).map_err(|error| failed(&error))?;
    }
    Ok(())
}

/// Takes the disks of `vm` from a trash entry, after downloading the image that its root disk needs.
async fn restore_from_trash(
    copier: DiskCopier,
    blobs: &impl BlobSource,
    vm: &Arc<DesiredVm>,
    source: (ObjectId, TrashUse),
    cancellation: &CancellationToken,
) -> StorageResult<TaskOutcome> {
    copier.vms.record_bases(vm).await?;
    match cancellation.run_until_cancelled(copier.images.ensure_all(vm, blobs)).await {
        None => return Ok(TaskOutcome::Abandoned),
        Some(fetched) => fetched?,
    }
    let (vm, cancellation) = (Arc::clone(vm), cancellation.clone());
    let done = blocking::run_long(move || {
        let DiskCopier { vms, images, hypervisor, .. } = &copier;
        match vms
            .restore_from_trash(&vm, source, images, &**hypervisor, &|| cancellation.is_cancelled())
        {
            Ok(()) => check_disks(vms, &vm),
            Err(_) if cancellation.is_cancelled() => Ok(TaskOutcome::Abandoned),
            Err(error) => Ok(error.into_outcome()),
        }
    });
    done.await.unwrap_or_else(|error| Ok(TaskOutcome::Unavailable(error.to_string())))
}

/// Downloads a VM's images and creates its disks.
///
/// `cancellation` stops only the download. Disk creation runs on a thread that cannot be
/// interrupted, so this function always waits for it. Returning early would let that thread race
/// with the next operation on the VM.
async fn prepare(
    vms: &VmFiles,
    images: &ImageStore,
    source: &impl BlobSource,
    desired: &DesiredVm,
    cancellation: &CancellationToken,
) -> StorageResult<TaskOutcome> {
    vms.record_bases(desired).await?;
    match cancellation.run_until_cancelled(images.ensure_all(desired, source)).await {
        None => return Ok(TaskOutcome::Abandoned),
        Some(fetched) => fetched?,
    }
    vms.make(desired, images).await?;
    Ok(TaskOutcome::Done)
}

/// Sets `disks_created` if the VM has a domain. The control plane sets it only with the VM's next
/// change, and the local record is lost together with the VM's directory.
async fn infer_disks_created(
    copier: DiskCopier,
    mut vm: Arc<DesiredVm>,
) -> Result<Arc<DesiredVm>, HypervisorError> {
    blocking::run(move || {
        if vm.migration_role.is_resident() && !vm.disks_created {
            match copier.hypervisor.definition(vm.id) {
                Ok(_) => Arc::make_mut(&mut vm).disks_created = true,
                Err(HypervisorError::NotFound) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(vm)
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use bytes::Bytes;
    use futures_util::FutureExt as _;

    use super::*;
    use crate::testing::{desired_vm, vm_files};

    /// A blob source for tests in which all images are cached.
    struct NoBlobs;

    impl BlobSource for NoBlobs {
        async fn fetch(&self, _: Digest, _: usize) -> StorageResult<Bytes> {
            unreachable!("all images are cached")
        }
    }

    #[test]
    fn cancelled_prepare_waits_for_its_disk_work() {
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build();
        let dir = tempfile::tempdir().unwrap();
        let vms = vm_files(dir.path());
        let images = ImageStore::open(dir.path().join("images")).unwrap();
        let mut vm = desired_vm(1);
        vm.spec.cloud_init.ssh_keys = vec!["ssh-ed25519 AAAA ann".to_owned()];
        std::fs::write(images.path(vm.boot.as_ref().unwrap().files[0].digest), "kernel").unwrap();
        let vm_dir = dir.path().join("vms").join(vm.id.to_string());
        let cancellation = CancellationToken::new();
        runtime.unwrap().block_on(async {
            let (start_tx, start_rx) = channel::<()>();
            blocking::detach(move || _ = start_rx.recv());
            let mut prepared = Box::pin(prepare(&vms, &images, &NoBlobs, &vm, &cancellation));
            assert!(
                prepared.as_mut().now_or_never().is_none(),
                "the backing files are being recorded"
            );
            // The test's Tokio runtime has one thread for blocking work. Keep that thread busy, so
            // that `prepare` cannot create the VM's files yet.
            let (busy_tx, busy_rx) = tokio::sync::oneshot::channel();
            let (release_tx, release_rx) = channel::<()>();
            let busy = blocking::run(move || {
                busy_tx.send(()).unwrap();
                release_rx.recv()
            });
            drop(start_tx);
            busy_rx.await.unwrap();
            assert!(prepared.as_mut().now_or_never().is_none());
            cancellation.cancel();
            assert!(
                prepared.as_mut().now_or_never().is_none(),
                "prepare must wait for its disk work"
            );
            drop(release_tx);
            assert_eq!(prepared.await, Ok(TaskOutcome::Done));
            assert!(vm_dir.join("seed.iso").exists());
            let _ = busy.await;
        });
    }
}
