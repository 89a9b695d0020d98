//! The source side of a live migration.
//!
//! The agent migrates a VM in two steps. First, [`MigrationSource::migrate`] transfers the guest.
//! The guest is then shut off on this host and paused on the destination. The agent saves that
//! outcome in its on-disk journal. Second, [`MigrationSource::confirm`] tells the destination that
//! it now owns the VM.

use std::collections::BTreeMap;
use std::num::NonZeroU8;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, OptionFuture};
use novacron_agent_core::TaskOutcome;
use novacron_agent_core::migration::mirror::MirrorLag;
use novacron_agent_core::migration::source::{
    MigrationEnd, MigrationMode, MigrationStep, SourceMigration,
};
use novacron_protocol::federation::migration::DesiredMove;
use novacron_protocol::migration::{
    MigrationProgress, MigrationRole, MigrationTarget, downtime_max,
};
use novacron_protocol::site::transfer::{TransferClass, TransferDirection};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse, DestinationStatus};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{ByteCount, VmId};
use novacron_transport::{Links, Session};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use super::cache::MigrationCache;
use super::estimate::ConvergenceEstimator;
use super::snapshots::OutgoingSnapshots;
use super::socket_dir::SocketDir;
use super::source_tunnel::{CacheOffer, MigrationTunnel, TunnelStage};
use crate::blocking;
use crate::hypervisor::migrations::{
    GuestLocation, MIRROR_START_FAILED, MIRROR_START_TIMEOUT, MigrationDriver, MigrationRoute,
    SnapshotMetadata,
};
use crate::hypervisor::workers::HypervisorWorkers;
use crate::hypervisor::{HypervisorError, HypervisorResult};
use crate::replication::{ReplicaPin, SyncReplicator};
use crate::storage::images::ImageStore;
use crate::storage::layout::VmFiles;
use crate::transfers::{TransferSpec, Transfers};

/// Runs this host's outgoing migrations.
#[derive(Debug, Clone)]
pub(crate) struct MigrationSource {
    pub(super) workers: HypervisorWorkers,
    links: Arc<Links>,
    transfers: Transfers,
    pub(super) vms: VmFiles,
    pub(super) images: Arc<ImageStore>,
    migration_cache: MigrationCache,
    multifd: Option<NonZeroU8>,
    pub(crate) replicas: Option<SyncReplicator>,
    /// Outgoing migrations in progress.
    active: Arc<Mutex<BTreeMap<VmId, OutgoingMigration>>>,
}

/// State of one outgoing migration.
#[derive(Debug, Default)]
struct OutgoingMigration {
    /// The most recently polled progress.
    progress: Option<MigrationProgress>,
    /// Notified on each libvirt event for the domain.
    changed: Arc<Notify>,
    /// The session to the destination and the time at which the guest's downtime began. Set once
    /// the guest has been transferred.
    sent: Option<(Session, Instant)>,
}

/// Connection attempts before the destination counts as unreachable. Each takes up to 4 s.
const DIALS: u32 = 3;
/// How long the migration source retries a rejected prepare request. The destination rejects the
/// request until the control plane has told it about the migration.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for the destination to change the volumes of all disks.
const DISKS_TIMEOUT: Duration = Duration::from_secs(300);
const REPLICA_LOST: &str = "the connection to the replica was lost";
/// Delay between prepare requests to the migration destination. A short delay causes no busy loop,
/// because the destination holds each request for several seconds while it is not ready.
const PREPARE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Delay before each attempt to tell the migration destination that it owns the VM. If all attempts
/// fail, the control plane transfers the ownership.
const CONFIRM_DELAYS: [Duration; 5] = [
    Duration::ZERO,
    Duration::from_millis(50),
    Duration::from_millis(500),
    Duration::from_secs(2),
    Duration::from_secs(4),
];
/// Time allowed for sending the console history, after which it is discarded.
const CONSOLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for sending UEFI variables: 64 MiB at 10 Mbit/s.
const NVRAM_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval for polling progress and adjusting the downtime limit.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// Interval for checking whether a migration's disk mirror jobs have started. It is short because
/// the guest is paused during the wait.
const MIRROR_POLL: Duration = Duration::from_millis(2);
/// A migration counts as hung if libvirt reports no migration job for this many progress polls in a
/// row (one minute). The limit is needed because libvirt's migrate call may never return if the
/// libvirt daemon is killed.
const IDLE_POLLS_MAX: u32 = 120;
/// Time that the tunnel stays open after the switchover so that the libvirt daemons can disconnect,
/// which takes two round trips.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(10);

impl MigrationSource {
    pub(crate) fn new(
        workers: HypervisorWorkers,
        links: Arc<Links>,
        transfers: Transfers,
        vms: VmFiles,
        images: Arc<ImageStore>,
        migration_cache: MigrationCache,
        multifd: Option<NonZeroU8>,
    ) -> Self {
        let active = Arc::default();
        Self {
            workers,
            links,
            transfers,
            vms,
            images,
            migration_cache,
            multifd,
            replicas: None,
            active,
        }
    }

    /// Allows migrations to synchronous replicas.
    #[must_use]
    pub(crate) fn with_replicas(self, replicas: SyncReplicator) -> Self {
        Self { replicas: Some(replicas), ..self }
    }

    /// Migrates the VM `desired` to its destination host. If `cancellation` fires before the
    /// switchover, the VM stays on this host.
    pub(crate) async fn migrate(
        &self,
        desired: &DesiredVm,
        cancellation: CancellationToken,
    ) -> TaskOutcome {
        let to = match &desired.migration_role {
            MigrationRole::Source(to) => to,
            MigrationRole::Cancelling(to) => {
                cancellation.cancel();
                to
            }
            _ => return TaskOutcome::Rejected("the VM is not migrating".to_owned()),
        };
        if let Err(error) = self.workers.hypervisor().migrations() {
            return error.into_outcome();
        }
        let ended = self.run_attempt(desired, MigrationMode::of(desired), to, &cancellation).await;
        if ended != Ok(MigrationEnd::Completed) {
            let (vm, vms) = (desired.id, self.vms.clone());
            if let Err(error) = self.workers.call(move |it| vms.redefine_snapshots(vm, it)).await {
                tracing::warn!(%vm, %error, "cannot redefine snapshots; their next use will retry");
            }
            self.active.lock().remove(&vm);
        }
        tracing::info!(vm = %desired.id, attempt = to.attempt, to = %to.to, ?ended, "migration ended");
        match ended {
            Ok(MigrationEnd::Completed) => TaskOutcome::Done,
            Ok(MigrationEnd::Aborted { reason }) => TaskOutcome::Rejected(reason),
            // The guest may or may not have migrated, so return a retryable error. The retry first
            // checks the state of the libvirt domain.
            Err(HypervisorError::Refused(reason)) => TaskOutcome::Unavailable(reason),
            Err(error) => error.into_outcome(),
        }
    }

    /// Returns this host's migration cache.
    pub(crate) fn migration_cache(&self) -> &MigrationCache {
        &self.migration_cache
    }

    /// Returns the progress of the VM's outgoing migration.
    pub(crate) fn progress(&self, vm: VmId) -> Option<MigrationProgress> {
        self.active.lock().get(&vm)?.progress
    }

    /// Executes the steps of the migration state machine until it ends. Fails only if the local
    /// hypervisor does.
    async fn run_attempt(
        &self,
        desired: &DesiredVm,
        guest: MigrationMode,
        to: &MigrationTarget,
        cancellation: &CancellationToken,
    ) -> HypervisorResult<MigrationEnd> {
        let vm = desired.id;
        let mut migration = SourceMigration::new(guest);
        let mut tunnel: Option<(MigrationTunnel, ConvergenceEstimator)> = None;
        let (mut transfer, mut pin) = (None, None);
        loop {
            if cancellation.is_cancelled() {
                migration.handle_cancelled();
            }
            match migration.step().clone() {
                MigrationStep::Recover => {
                    // QEMU may be waiting for a write that the pin holds.
                    pin = None;
                    let here = self.workers.call_migration(move |it| it.reclaim(vm, guest));
                    migration.handle_recovered(here.await?);
                }
                MigrationStep::Prepare => {
                    let vms = self.vms.clone();
                    let snapshots = self.workers.call(move |it| vms.undefine_snapshots(vm, it));
                    let snapshots = snapshots.await.map_err(|error| error.to_string());
                    let prepare = Box::pin(async {
                        pin = self.pin_replica(desired).await?;
                        let open = async {
                            let opened = self.open_tunnel(desired, to, &mut transfer).await?;
                            let sent =
                                self.send_snapshots(desired, to, snapshots?, &opened.0).await;
                            sent.map(|()| opened)
                                .map_err(|why| format!("cannot send snapshots: {why}"))
                        };
                        // The pin holds the guest's writes from the moment that the replica is lost.
                        tokio::select! {
                            opened = open => opened,
                            Some(()) = OptionFuture::from(pin.as_ref().map(ReplicaPin::lost)) => Err(REPLICA_LOST.to_owned()),
                        }
                    });
                    match cancellation.run_until_cancelled(prepare).await {
                        None => {}
                        Some(Ok(opened)) => {
                            tunnel = Some(opened);
                            migration.handle_prepared(Ok(()));
                        }
                        Some(Err(reason)) => migration.handle_prepared(Err(reason)),
                    }
                }
                MigrationStep::Send => {
                    let tunnel = tunnel.take().expect("the prepare step precedes the send step");
                    // Dropping the tunnel keeps the guest from arriving on a replica that lacks a write.
                    let sent = tokio::select! {
                        sent = self.drive(vm, guest, tunnel, cancellation) => sent,
                        Some(()) = OptionFuture::from(pin.as_ref().map(ReplicaPin::lost)) => {
                            Err(HypervisorError::Refused(REPLICA_LOST.to_owned()))
                        }
                    };
                    migration.handle_sent(sent.map_err(|error| error.to_string()));
                }
                MigrationStep::End(end) => return Ok(end),
            }
        }
    }

    /// Waits until the replica that the destination will use, if any, has every write.
    async fn pin_replica(&self, desired: &DesiredVm) -> Result<Option<ReplicaPin>, String> {
        if !desired.migrates_to_replica {
            return Ok(None);
        }
        let replicas = self.replicas.as_ref().ok_or("this host has no synchronous replicas")?;
        let count = desired.spec.disks.len() + usize::from(desired.boot_disk().is_some());
        replicas.pin(desired.id, count).await.map(Some)
    }

    /// Waits until the migration destination is ready to receive the VM. Then opens the tunnel that
    /// carries the libvirt and QEMU connections to that host.
    async fn open_tunnel(
        &self,
        desired: &DesiredVm,
        to: &MigrationTarget,
        transfer: &mut Option<AbortOnDropHandle<()>>,
    ) -> Result<(MigrationTunnel, ConvergenceEstimator), String> {
        let vm = desired.id;
        let (vms, images, wanted) = (self.vms.clone(), Arc::clone(&self.images), desired.clone());
        let resolved = blocking::run(move || {
            vms.oversized_disks(&wanted)
                .and_then(|sizes| Ok((sizes, vms.domain_spec(&wanted, &images)?)))
        });
        let (sizes, spec) = resolved.await.map_err(|error| error.to_string())?;
        let session = self.dial_destination(desired, to).await?;
        let id = Uuid::new_v4().as_u128();
        let io = |error: std::io::Error| format!("cannot open a migration socket: {error}");
        let socket_dir = SocketDir::create(id).map_err(io)?;
        let active = Arc::clone(&self.active);
        let remaining = Box::new(move |_| {
            active.lock().get(&vm)?.progress.map(|it| it.disk_left + it.memory_left)
        });
        let upload =
            TransferSpec::new(TransferClass::Migration, TransferDirection::Upload, Some(vm));
        let (announced, estimator, response) = tokio::join!(
            self.transfers.begin_sending(&session, vm, TransferSpec { remaining, ..upload }),
            ConvergenceEstimator::begin(&self.workers, desired, session.clone()),
            prepare_destination(&session, vm, to, id)
        );
        *transfer = announced;
        let offer = response?;
        if desired.migrates_to_replica {
            prepare_destination_disks(
                &session,
                CallRequest::ShareReplica { vm, attempt: to.attempt },
            )
            .await?;
        } else if !sizes.is_empty() {
            prepare_destination_disks(
                &session,
                CallRequest::GrowDisks { vm, attempt: to.attempt, sizes },
            )
            .await?;
        }
        self.send_nvram(vm, to, &session).await?;
        let links = self.vms.linked_disk_paths(desired).map_err(|error| error.to_string())?;
        let dir = socket_dir.dir().to_owned();
        let route = MigrationRoute { dir, links, disks: spec.disks, multifd: self.multifd };
        let files =
            route.copied_disks().filter_map(|it| Some(it.location.file()?.to_owned())).collect();
        let entry = self.migration_cache.begin(vm, files);
        let tunnel =
            MigrationTunnel::open(session, (vm, to.attempt), socket_dir, route, entry, offer).await;
        Ok((tunnel.map_err(io)?, estimator))
    }

    /// Sends the UEFI variables of a VM. QEMU migrates them with memory, but writes them to the
    /// file only once the guest runs. Even a running guest may be stopped before it resumes.
    async fn send_nvram(
        &self,
        vm: VmId,
        to: &MigrationTarget,
        session: &Session,
    ) -> Result<(), String> {
        let lost = |why: &dyn std::fmt::Display| format!("cannot send UEFI variables: {why}");
        let Some(nvram) = self.vms.nvram(vm).map_err(|error| lost(&error))? else { return Ok(()) };
        let request = CallRequest::Nvram { vm, attempt: to.attempt };
        let sent =
            session.call_with_body(TrafficClass::Migration, &request, &*nvram, NVRAM_TIMEOUT).await;
        match sent.map_err(|error| lost(&error))? {
            (CallResponse::Done, _) => Ok(()),
            (CallResponse::Rejected(rejection), _) => Err(lost(&rejection)),
            _ => Err(lost(&"unexpected response from the destination")),
        }
    }

    /// Sends the snapshots that `metadata` describes, and reports them as disk progress.
    async fn send_snapshots(
        &self,
        desired: &DesiredVm,
        to: &MigrationTarget,
        metadata: Vec<SnapshotMetadata>,
        tunnel: &MigrationTunnel,
    ) -> std::io::Result<()> {
        if metadata.is_empty() {
            return Ok(());
        }
        let (vm, active) = (desired.id, Arc::clone(&self.active));
        active.lock().entry(vm).or_default();
        let progress = move |total, left| {
            let (disk_total, disk_left) = (ByteCount(total), ByteCount(left));
            let now = MigrationProgress { disk_total, disk_left, ..MigrationProgress::default() };
            active.lock().entry(vm).and_modify(|it| it.progress = Some(now));
        };
        let (vms, images) = (self.vms.clone(), Arc::clone(&self.images));
        let route = tunnel.route.clone();
        let snapshots = OutgoingSnapshots { vm: desired.clone(), metadata, route, vms, images };
        snapshots.send(&tunnel.session, to.attempt, progress).await
    }

    /// Notifies the task that is migrating `vm` of a libvirt event for that VM. Has no effect if
    /// `vm` is not migrating away.
    pub(crate) fn handle_domain_event(&self, vm: VmId) {
        if let Some(active) = self.active.lock().get(&vm) {
            active.changed.notify_one();
        }
    }

    /// Runs the libvirt migration through `tunnel` until the guest has moved to the destination
    /// host.
    async fn drive(
        &self,
        vm: VmId,
        guest: MigrationMode,
        (tunnel, estimator): (MigrationTunnel, ConvergenceEstimator),
        cancellation: &CancellationToken,
    ) -> HypervisorResult<()> {
        // Ignore errors: some hypervisors reject a downtime limit before the migration starts, and
        // begin with their default limit.
        let _ = self.workers.call_migration(move |it| it.allow_downtime(vm, downtime_max(0))).await;
        let (workers, route) = (self.workers.clone(), tunnel.route.clone());
        let mut sending = tokio::spawn(async move {
            workers.call_unlimited(move |it| it.migrations()?.send(vm, guest, &route)).await
        });
        let downtime = self.watch(vm, &mut sending, &tunnel, estimator, cancellation).await?;
        // The migration has completed and cannot be undone. If the agent crashes now, it learns of
        // the completion from libvirt after restarting.
        tunnel.handle_left();
        let since = Instant::now().checked_sub(downtime).unwrap_or_else(Instant::now);
        self.active.lock().entry(vm).or_default().sent = Some((tunnel.session.clone(), since));
        tokio::spawn(async move {
            if !sending.is_finished() {
                let _ = timeout(DISCONNECT_TIMEOUT, sending).await;
            }
            drop(tunnel);
        });
        Ok(())
    }

    /// Supervises a running migration until the guest has moved to the destination. Returns the
    /// guest's downtime so far.
    async fn watch(
        &self,
        vm: VmId,
        sending: &mut JoinHandle<HypervisorResult<Duration>>,
        tunnel: &MigrationTunnel,
        estimator: ConvergenceEstimator,
        cancellation: &CancellationToken,
    ) -> HypervisorResult<Duration> {
        let rejection = OnceLock::new();
        let left = async {
            self.begin_mirrors(vm, tunnel).await?;
            Ok(self.await_left(vm, tunnel).await)
        };
        // Detect the end of the migration independently of the progress polls. A poll can block for
        // about 200 ms while libvirt cleans up the QEMU process. Waiting for that poll would add to
        // the guest's downtime.
        tokio::select! {
            downtime = left => downtime,
            error = self.monitor_progress(vm, estimator, cancellation, &rejection) => Err(error),
            sent = sending => {
                let sent = sent.expect("the migration task is never aborted");
                sent.map_err(|error| rejection.into_inner().map_or(error, HypervisorError::Refused))
            }
        }
    }

    /// Opens the migration tunnel for disk data first, and then for memory. Some QEMU versions miss
    /// guest writes while disk mirrors start. On those versions, the guest is paused until the
    /// mirrors have started.
    async fn begin_mirrors(&self, vm: VmId, tunnel: &MigrationTunnel) -> HypervisorResult<()> {
        let started = Instant::now();
        tunnel.await_prepared().await;
        let prepare_ms = started.elapsed().as_millis();
        let paused_at = Instant::now();
        let mirrors = tunnel.route.copied_disks().count();
        let is_held =
            mirrors > 0 && self.workers.call_migration(move |it| it.hold_for_mirrors(vm)).await?;
        tunnel.enter(TunnelStage::Disks);
        if is_held {
            let released = async {
                let release = move |it: &dyn MigrationDriver| it.release_after_mirrors(vm, mirrors);
                while !self.workers.call_migration(release).await? {
                    sleep(MIRROR_POLL).await;
                }
                Ok::<(), HypervisorError>(())
            };
            timeout(MIRROR_START_TIMEOUT, released)
                .await
                .map_err(|_| HypervisorError::Refused(MIRROR_START_FAILED.to_owned()))??;
            let held_ms = paused_at.elapsed().as_millis();
            tracing::info!(%vm, prepare_ms, held_ms, "paused guest while disk mirrors started (workaround for QEMU issue 3273)");
        }
        tunnel.enter(TunnelStage::Memory);
        Ok(())
    }

    /// Waits until the guest has moved to the migration destination, and returns how long it has
    /// been paused.
    async fn await_left(&self, vm: VmId, tunnel: &MigrationTunnel) -> Duration {
        let changed = Arc::clone(&self.active.lock().entry(vm).or_default().changed);
        let mut halted: Option<Instant> = None;
        let mut end: Option<BoxFuture<'_, bool>> = None;
        loop {
            let poll = async {
                changed.notified().await;
                self.workers.call_migration(move |it| it.guest_location(vm)).await
            };
            tokio::select! {
                has_left = async { end.as_mut().expect("guarded by the branch condition").await }, if end.is_some() => {
                    end = None;
                    if has_left {
                        break;
                    }
                }
                seen = poll => match seen {
                    Ok(GuestLocation::Destination) => break,
                    Ok(GuestLocation::Switchover) if halted.is_none() => {
                        halted = Some(Instant::now());
                        let process = self.workers.call_migration(move |it| it.process(vm)).await;
                        end = process.ok().map(|process| tunnel.await_end(vm, process).boxed());
                    }
                    Ok(GuestLocation::Switchover) => {}
                    _ => (halted, end) = (None, None),
                },
            }
        }
        halted.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Polls a migration's progress until this future is dropped.
    ///
    /// Raises the downtime limit as the number of pre-copy iterations grows. Asks libvirt to abort
    /// the migration if `cancellation` fires or an error message is stored in `rejection`. Returns
    /// an error if libvirt stops reporting a migration job.
    async fn monitor_progress(
        &self,
        vm: VmId,
        mut estimator: ConvergenceEstimator,
        cancellation: &CancellationToken,
        rejection: &OnceLock<String>,
    ) -> HypervisorError {
        let (mut allowed, mut idle_polls) = (downtime_max(0), 0);
        while idle_polls <= IDLE_POLLS_MAX {
            sleep(PROGRESS_INTERVAL).await;
            if cancellation.is_cancelled() || rejection.get().is_some() {
                // libvirt cannot abort a migration before its job starts or after the switchover,
                // so ignore errors and retry on every poll.
                let _ = self.workers.call_migration(move |hypervisor| hypervisor.abort(vm)).await;
            }
            let seen = self.workers.call_migration(move |hypervisor| hypervisor.progress(vm)).await;
            let Ok(Some(progress)) = seen else {
                idle_polls += u32::from(seen.is_ok());
                continue;
            };
            idle_polls = 0;
            let progress = estimator.complete(&self.workers, progress).await;
            self.active.lock().entry(vm).or_default().progress = Some(progress);
            if let Some(reason) = estimator.check_convergence(&progress)
                && !self.may_auto_converge(vm).await
            {
                let _ = rejection.set(reason);
            }
            let lag = estimator.lag(&self.workers, &progress).await;
            if let Err(reason) = self.throttle_disk_writes(vm, lag).await {
                let _ = rejection.set(reason);
            }
            let next = downtime_max(progress.rounds);
            if next > allowed {
                allowed = next;
                let _ = self.workers.call_migration(move |it| it.allow_downtime(vm, allowed)).await;
            }
        }
        HypervisorError::Busy("the migration job disappeared without reporting a result".to_owned())
    }

    /// Slows the guest's disk writes if the migration's disk mirrors cannot keep up with them. Uses
    /// QEMU's write-blocking mode, in which each guest write waits until it has been mirrored.
    /// Fails if the mirrors are not catching up and this mode cannot be enabled.
    async fn throttle_disk_writes(&self, vm: VmId, lag: Option<MirrorLag>) -> Result<(), String> {
        let Some(lag) = lag else { return Ok(()) };
        // QEMU's write-blocking mode is set per disk mirror job. Request it on every call, because
        // the job for another disk may have started since the previous call.
        match (self.workers.call_migration(move |it| it.write_through(vm)).await, lag) {
            (Ok(()), MirrorLag::Started) => {
                tracing::info!(%vm, "disk mirror lags behind the guest; switched to write-blocking mode");
            }
            (Err(error), MirrorLag::Stalled) => {
                return Err(format!(
                    "the disk mirror does not catch up with the guest, and {error}; migrate \
                     the VM when it writes less or is stopped"
                ));
            }
            _ => {}
        }
        Ok(())
    }

    /// Asks the control plane whether the migration may heavily throttle the guest's vCPUs
    /// (auto-converge). Returns `true` if the control plane is unreachable.
    async fn may_auto_converge(&self, vm: VmId) -> bool {
        for (_, session) in self.links.sessions() {
            let result =
                session.call(TrafficClass::Command, &CallRequest::AutoConvergeAllowed { vm }).await;
            if let Ok((CallResponse::AutoConvergeAllowed(may_auto_converge), _)) = result {
                return may_auto_converge;
            }
        }
        true
    }

    /// Hands the VM over to the destination, which resumes it. If the destination is unreachable,
    /// the control plane completes the handover.
    pub(crate) async fn confirm(&self, desired: &DesiredVm) -> TaskOutcome {
        let vm = desired.id;
        let (MigrationRole::Source(to)
        | MigrationRole::Cancelling(to)
        | MigrationRole::HandedOver(to)) = &desired.migration_role
        else {
            return TaskOutcome::Done;
        };
        let (mut session, since) = self.active.lock().remove(&vm).and_then(|it| it.sent).unzip();
        let sent_bytes = session.as_ref().map(|session| session.stats().sent_bytes);
        let request = CallRequest::ConfirmMigration { vm, attempt: to.attempt };
        for pause in CONFIRM_DELAYS {
            sleep(pause).await;
            if session.as_ref().is_none_or(|session| session.ended().is_some()) {
                session = self.dial(desired, to).await.ok();
            }
            let Some(open) = &session else { continue };
            match open.call(TrafficClass::Lease, &request).await {
                Ok((CallResponse::Done, _)) => {
                    let downtime_ms = since.map(|since| since.elapsed().as_millis());
                    let to_host = to.to;
                    tracing::info!(%vm, to = %to_host, downtime_ms, sent_bytes, "VM is running on the destination");
                    self.send_console(vm, to, open).await;
                    return TaskOutcome::Done;
                }
                Ok((response, _)) => {
                    tracing::debug!(%vm, ?response, "handover was not accepted yet");
                }
                Err(error) => tracing::debug!(%vm, %error, "handover request failed"),
            }
        }
        tracing::warn!(%vm, to = %to.to, "cannot confirm handover; the control plane will complete it");
        TaskOutcome::Done
    }

    /// Copies the console log to the destination, on a best-effort basis.
    async fn send_console(&self, vm: VmId, to: &MigrationTarget, session: &Session) {
        let before = self.vms.console_tail(vm, u32::MAX).unwrap_or_default();
        let request = CallRequest::ConsoleHistory { vm, attempt: to.attempt };
        let sent =
            session.call_with_body(TrafficClass::Bulk, &request, &*before, CONSOLE_TIMEOUT).await;
        if let Err(error) = sent {
            tracing::debug!(%vm, %error, "cannot send console history");
        }
    }

    /// Connects to the destination at the start of a migration. A host of another cluster refuses
    /// the connection until its control plane has told it about the migration.
    async fn dial_destination(
        &self,
        desired: &DesiredVm,
        to: &MigrationTarget,
    ) -> Result<Session, String> {
        let until = Instant::now() + PREPARE_TIMEOUT;
        loop {
            let session = self.dial(desired, to).await;
            if session.is_ok() || desired.cluster_move.is_none() || Instant::now() >= until {
                return session;
            }
            sleep(PREPARE_RETRY_DELAY).await;
        }
    }

    pub(super) async fn dial(
        &self,
        desired: &DesiredVm,
        to: &MigrationTarget,
    ) -> Result<Session, String> {
        let (mut reason, host) = (String::new(), Some(Peer::Host(to.to)));
        for _ in 0..DIALS {
            let connected = match desired.cluster_move {
                Some(DesiredMove { cluster, .. }) => {
                    Box::pin(self.links.endpoint().connect_foreign(to.address, cluster, host, true))
                        .await
                }
                // The members relay only for a migration that they know of, and so for no dry run.
                None if desired.migration_role.is_resident() => {
                    Box::pin(self.links.endpoint().connect_for_bulk(to.address, host)).await
                }
                None => {
                    Box::pin(self.links.connect_host(to.to, to.address, TrafficClass::Migration))
                        .await
                }
            };
            match connected {
                Ok(session) => return Ok(session),
                Err(error) => reason = error.to_string(),
            }
        }
        Err(reason)
    }
}

async fn prepare_destination_disks(session: &Session, request: CallRequest) -> Result<(), String> {
    let sent =
        session.call_with_body(TrafficClass::Migration, &request, &[][..], DISKS_TIMEOUT).await;
    let cause = match sent {
        Ok((CallResponse::Done, _)) => return Ok(()),
        Ok((CallResponse::Rejected(rejection), _)) => rejection.to_string(),
        Ok(_) => "unexpected response".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(format!("cannot prepare the disks on the destination: {cause}"))
}

/// Waits until the migration destination is prepared, which may include downloading the VM's image.
/// If the destination has cached pages of the VM, returns a stream of their hashes.
async fn prepare_destination(
    session: &Session,
    vm: VmId,
    to: &MigrationTarget,
    socket_dir_id: u128,
) -> Result<Option<CacheOffer>, String> {
    let mut last_progress = Instant::now();
    loop {
        let request = CallRequest::PrepareMigration { vm, attempt: to.attempt, socket_dir_id };
        let (response, cache_offer) = tokio::join!(
            session.call(TrafficClass::Command, &request),
            CacheOffer::request(session, vm, to.attempt)
        );
        let rejection = match response {
            Ok((CallResponse::DestinationStatus(DestinationStatus::Ready), _)) => {
                return Ok(cache_offer);
            }
            Ok((CallResponse::DestinationStatus(DestinationStatus::Preparing), _)) => None,
            Ok((CallResponse::Rejected(rejection), _)) => Some(rejection.to_string()),
            Ok(_) => return Err("unexpected response from the destination".to_owned()),
            Err(error) if session.ended().is_some() => return Err(error.to_string()),
            Err(error) => Some(error.to_string()),
        };
        match rejection {
            None => last_progress = Instant::now(),
            Some(reason) if last_progress.elapsed() > PREPARE_TIMEOUT => return Err(reason),
            Some(_) => {}
        }
        sleep(PREPARE_RETRY_DELAY).await;
    }
}
