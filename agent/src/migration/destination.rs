//! The destination side of a live migration.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use novacron_agent_core::DestinationReadiness;
use novacron_agent_core::disks::is_incoming;
use novacron_protocol::limits::{CONSOLE_TAIL_BYTES_MAX, NVRAM_BYTES_MAX};
use novacron_protocol::migration::MigrationSocket;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse, DestinationStatus};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{ClusterId, HostId, VmId};
use novacron_transport::{IncomingCall, SessionError};
use parking_lot::Mutex;
use rustix::net::sockopt::set_socket_send_buffer_size;
use tokio::net::UnixStream;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::cache::{CacheEntry, MigrationCache, extension};
use super::file_gate::FileGate;
use super::gateway::MigrationGateway;
use super::snapshots::IncomingSnapshots;
use super::socket_dir::SocketDir;
use crate::blocking;
use crate::disk::StorageResult;
use crate::hypervisor::incoming::IncomingDomain;
use crate::hypervisor::workers::HypervisorWorkers;
use crate::hypervisor::{HypervisorError, HypervisorResult};
use crate::migration::tunnel;
use crate::storage::images::ImageStore;
use crate::storage::layout::VmFiles;

/// Serves the RPCs and tunnels of incoming migrations.
#[derive(Debug, Clone)]
pub(crate) struct MigrationDestination {
    workers: HypervisorWorkers,
    vms: VmFiles,
    images: Arc<ImageStore>,
    migration_cache: MigrationCache,
    requests_tx: mpsc::Sender<MigrationRequest>,
    incoming: Arc<Mutex<BTreeMap<VmId, IncomingMigration>>>,
    /// Notified whenever an incoming migration has been prepared.
    opened: Arc<Notify>,
}

/// Identifies one migration attempt: the VM, its source host and the attempt number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SourceAttempt {
    pub(crate) vm: VmId,
    pub(crate) host: HostId,
    /// The cluster of `host`, if that is not this host's.
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) attempt: u32,
}

/// State of one incoming migration.
#[derive(Debug)]
struct IncomingMigration {
    from: SourceAttempt,
    /// Id of the session that carries the migration. The migration is forgotten when that session
    /// ends.
    session_id: u64,
    socket_dir: SocketDir,
    domain: IncomingDomain,
    /// Closes when QEMU starts, at the handover, or when the migration is forgotten.
    gate: FileGate,
    /// The VM's migration cache entry, whose page hashes were sent to the migration source.
    cache_entry: Option<CacheEntry>,
    /// Bytes delivered to QEMU per socket. Flow control is per socket, because QEMU may stall one
    /// connection while it waits for data on another.
    consumed: BTreeMap<MigrationSocket, watch::Sender<u64>>,
}

impl Drop for IncomingMigration {
    fn drop(&mut self) {
        self.gate.close();
    }
}

/// A request from the source host of an incoming migration. The RPC handler forwards it to the
/// agent's event loop, which decides the response.
pub(crate) type MigrationRequest = (SourceAttempt, MigrationQuery);

/// The kind of a [`MigrationRequest`], with the channel for its response.
#[derive(Debug)]
pub(crate) enum MigrationQuery {
    /// Asks whether this host is ready for the VM.
    Prepare(oneshot::Sender<DestinationReadiness>),
    /// Asks for the desired state of the VM.
    Desired(oneshot::Sender<Option<Arc<DesiredVm>>>),
    /// Hands ownership of the VM to this host.
    HandOver(oneshot::Sender<bool>),
}

/// Maximum time that the migration destination delays its response to a prepare request while it is
/// not ready. Must be shorter than the source's request timeout of 10 s.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the source's request for cached page hashes may wait while the VM's migration cache
/// entry is still being written.
const CACHE_WRITE_TIMEOUT: Duration = Duration::from_secs(8);
/// Interval for polling whether the migrating guest has fully arrived. It is short because the
/// delay adds to downtime.
const ARRIVAL_POLL: Duration = Duration::from_millis(2);
/// For flow control, the migration destination acknowledges the data that it has passed to QEMU. It
/// sends an acknowledgement after this many bytes or after [`ACK_DELAY`], whichever comes first.
const ACK_BYTES: u64 = 1 << 20;
const ACK_DELAY: Duration = Duration::from_millis(2);
/// Polling interval while this host prepares for the VM.
const PREPARE_POLL: Duration = Duration::from_millis(10);
/// Send buffer size of the socket to QEMU, in bytes. The kernel caps it at `net.core.wmem_max`.
///
/// One write request of the disk mirror fits in this buffer. With the default size, the agent would
/// wake up five times to forward each request.
const SOCKET_BYTES: usize = 1 << 20;

const UNEXPECTED: &str = "the destination does not expect this VM";
const NOT_CACHED: &str = "the migration cache has no entry for this VM";
const STOPPING: &str = "the agent is stopping";

impl MigrationDestination {
    pub(crate) fn new(
        workers: HypervisorWorkers,
        vms: VmFiles,
        images: Arc<ImageStore>,
        migration_cache: MigrationCache,
        requests_tx: mpsc::Sender<MigrationRequest>,
    ) -> Self {
        if workers.hypervisor().migrations().is_ok() {
            // Migrations do not survive an agent restart, so their socket directories are stale.
            SocketDir::remove_all();
        }
        let (incoming, opened) = Default::default();
        Self { workers, vms, images, migration_cache, requests_tx, incoming, opened }
    }

    /// Drops the incoming migrations of a session that has ended.
    pub(crate) fn close(&self, session_id: u64) {
        self.incoming.lock().retain(|_, migration| migration.session_id != session_id);
    }

    /// Handles a migration RPC from the agent of `host` on session `session_id`. `cluster` is set if
    /// `host` belongs to another cluster.
    pub(crate) async fn handle(
        &self,
        host: HostId,
        cluster: Option<ClusterId>,
        session_id: u64,
        mut call: IncomingCall,
    ) -> Result<(), SessionError> {
        let from = |vm, attempt| SourceAttempt { vm, host, cluster, attempt };
        let response = match *call.request() {
            CallRequest::PrepareMigration { vm, attempt, socket_dir_id } => {
                let status = self.prepare(from(vm, attempt), session_id, socket_dir_id).await;
                status.map_or_else(unavailable, CallResponse::DestinationStatus)
            }
            CallRequest::ConfirmMigration { vm, attempt } => {
                self.take_over(from(vm, attempt)).await
            }
            CallRequest::MigrationSocket { vm, attempt, socket: MigrationSocket::Control } => {
                return self.relay_control(call, from(vm, attempt)).await;
            }
            CallRequest::MigrationSocket { vm, attempt, socket } => {
                return self.forward(call, from(vm, attempt), socket, None).await;
            }
            CallRequest::DeduplicatedSocket { vm, attempt, socket } => {
                match self.cache_entry(from(vm, attempt)) {
                    None => unavailable(NOT_CACHED),
                    cached => return self.forward(call, from(vm, attempt), socket, cached).await,
                }
            }
            CallRequest::AwaitTransfer { vm, attempt } if self.expects(from(vm, attempt)) => {
                done(self.await_arrived(vm).await)
            }
            CallRequest::AwaitTransfer { .. } => unavailable(UNEXPECTED),
            CallRequest::SnapshotData { vm, attempt } => {
                return self.receive_snapshots(call, from(vm, attempt)).await;
            }
            CallRequest::MemoryConsumed { vm, attempt } => {
                let consumed = self.consumed(from(vm, attempt), MigrationSocket::Memory);
                return report_consumed(call, consumed).await;
            }
            CallRequest::MultifdConsumed { vm, attempt, number } => {
                let consumed = self.consumed(from(vm, attempt), MigrationSocket::Multifd(number));
                return report_consumed(call, consumed).await;
            }
            CallRequest::MigrationCache { vm, attempt } => {
                if let Some(signature) = self.find_cache_entry(from(vm, attempt)).await {
                    let signature_len = signature.len() as u64;
                    let response = CallResponse::DeltaSignature { signature_len };
                    return call.respond_with_bytes(&response, signature.into()).await;
                }
                unavailable(NOT_CACHED)
            }
            CallRequest::CacheExtension { vm, attempt } => {
                // Do not hold on to the `CacheEntry` while sending its page hashes. `send_hashes`
                // runs until every clone of the entry is dropped, so it would never return.
                let hashes = self.cache_entry(from(vm, attempt)).map(|cached| cached.follow());
                if let Some(hashes) = hashes {
                    let (_, writer) = call.open_channel(&CallResponse::Done).await?.split();
                    return extension::send_hashes(hashes, writer).await;
                }
                unavailable(NOT_CACHED)
            }
            CallRequest::ConsoleHistory { vm, attempt } => {
                let before = call.body().read_to_end(CONSOLE_TAIL_BYTES_MAX).await?;
                self.finish(from(vm, attempt), &before).await
            }
            CallRequest::Nvram { vm, attempt } => {
                let nvram = call.body().read_to_end(NVRAM_BYTES_MAX).await?;
                match self.awaited(from(vm, attempt)).await {
                    Some((_, gate)) => done(gate.write(|| self.vms.save_nvram(vm, &nvram))),
                    None => unavailable(UNEXPECTED),
                }
            }
            CallRequest::GrowDisks { vm, attempt, ref sizes } => {
                let sizes = sizes.clone();
                self.change_disks(from(vm, attempt), move |vms, vm| {
                    vms.grow_to_rounded_sizes(vm, &sizes)
                })
                .await
            }
            CallRequest::ShareReplica { vm, attempt } if cluster.is_none() => {
                self.change_disks(from(vm, attempt), VmFiles::share_replica).await
            }
            CallRequest::BandwidthProbe => {
                while call.body().chunk().await?.is_some() {}
                CallResponse::Done
            }
            _ => CallResponse::Rejected(CallRejection::Forbidden(
                "hosts are not allowed to make this request".to_owned(),
            )),
        };
        call.respond(&response).await
    }

    /// Applies `change` to the disks of a VM that has yet to arrive.
    async fn change_disks(
        &self,
        from: SourceAttempt,
        change: impl FnOnce(&VmFiles, &DesiredVm) -> StorageResult<()> + Send + 'static,
    ) -> CallResponse {
        let Some((desired, gate)) = self.awaited(from).await else {
            return unavailable(UNEXPECTED);
        };
        let vms = self.vms.clone();
        let change = move || gate.write(|| change(&vms, &desired).map_err(io::Error::other));
        done(blocking::run_long(change).await.map_err(io::Error::other).flatten())
    }

    async fn prepare(
        &self,
        from: SourceAttempt,
        session_id: u64,
        socket_dir: u128,
    ) -> Result<DestinationStatus, String> {
        let vm = from.vm;
        match self.await_ready(from).await.ok_or(STOPPING)? {
            DestinationReadiness::Ready => {}
            DestinationReadiness::Preparing => return Ok(DestinationStatus::Preparing),
            DestinationReadiness::Failed(why) => {
                return Err(format!("the destination cannot prepare for the VM: {why}"));
            }
            DestinationReadiness::Unexpected => {
                return Err("the control plane has not assigned the VM to the destination".into());
            }
        }
        let domain = self.incoming_domain(from).await?;
        // The migration source repeats its prepare request if the response is lost. Keep the VM's
        // cached pages open across such a retry, because the source may send references to them.
        let before = self.incoming.lock().remove(&vm).filter(|before| before.from == from);
        let cache_entry = before.and_then(|mut before| before.cache_entry.take());
        let socket_dir = SocketDir::create(socket_dir)
            .map_err(|error| format!("cannot create the migration socket directory: {error}"))?;
        let (consumed, gate) = Default::default();
        let migration =
            IncomingMigration { from, session_id, socket_dir, domain, gate, cache_entry, consumed };
        self.incoming.lock().insert(vm, migration);
        self.opened.notify_waiters();
        // Mark the VM's disks as partly received, so that a retry can reuse their data if this
        // migration aborts. This is only an optimization, so ignore errors.
        let _ = self.vms.mark_arriving(vm);
        Ok(DestinationStatus::Ready)
    }

    /// Lists this host's resources for the VM, and activates its networks.
    async fn incoming_domain(&self, from: SourceAttempt) -> Result<IncomingDomain, String> {
        let desired = self.query_loop(from, MigrationQuery::Desired).await;
        let desired = desired.ok_or(STOPPING)?.ok_or(UNEXPECTED)?;
        let (vms, images) = (self.vms.clone(), Arc::clone(&self.images));
        let domain = blocking::run(move || vms.incoming_domain(&desired, &images)).await;
        let mut domain = domain.map_err(|error| error.to_string())?;
        let resolved = self.workers.call_unlimited(move |hypervisor| {
            for nic in &mut domain.spec.nics {
                nic.link = hypervisor.migrations()?.resolve_link(&nic.link)?;
            }
            Ok(domain)
        });
        resolved
            .await
            .map_err(|error| format!("the destination cannot attach the VM's NICs: {error}"))
    }

    /// Returns the VM and the gate to its files, if it has yet to arrive from this source. The control
    /// plane can complete a handover without the source's word.
    async fn awaited(&self, from: SourceAttempt) -> Option<(Arc<DesiredVm>, FileGate)> {
        let desired = self.query_loop(from, MigrationQuery::Desired).await??;
        Some(desired)
            .filter(|it| is_incoming(it))
            .zip(self.with_migration(from, |it| it.gate.clone()))
    }

    /// Polls the event loop until this host is ready for the VM, or [`PREPARE_TIMEOUT`] expires.
    async fn await_ready(&self, from: SourceAttempt) -> Option<DestinationReadiness> {
        let until = Instant::now() + PREPARE_TIMEOUT;
        loop {
            let status = self.query_loop(from, MigrationQuery::Prepare).await?;
            // Keep waiting even if this host does not expect the migration. The control plane's
            // announcement of it may still be on its way.
            if status == DestinationReadiness::Ready || Instant::now() >= until {
                return Some(status);
            }
            sleep(PREPARE_POLL).await;
        }
    }

    /// Waits until the guest has fully arrived, normally milliseconds after it paused on the
    /// source.
    async fn await_arrived(&self, vm: VmId) -> HypervisorResult<()> {
        let polled = self.workers.call_unlimited(move |hypervisor| {
            let until = std::time::Instant::now() + PREPARE_TIMEOUT;
            while !hypervisor.migrations()?.has_arrived(vm)? {
                if std::time::Instant::now() > until {
                    return Err(HypervisorError::Busy(
                        "the incoming migration has not finished".into(),
                    ));
                }
                std::thread::sleep(ARRIVAL_POLL);
            }
            Ok(())
        });
        polled.await
    }

    async fn take_over(&self, from: SourceAttempt) -> CallResponse {
        let vm = from.vm;
        self.with_migration(from, |migration| migration.gate.close());
        match self.query_loop(from, MigrationQuery::HandOver).await {
            Some(true) => {
                // The VM is now on this host, so the pages that were cached to speed up its
                // migration are no longer needed.
                self.forget_cache_entry(vm);
                let _ = self.vms.mark_arrived(vm);
                CallResponse::Done
            }
            Some(false) => unavailable(UNEXPECTED),
            None => unavailable(STOPPING),
        }
    }

    /// Saves the guest's earlier serial console output, received from the migration source. This is
    /// the source's last request and comes after the guest's downtime, so it also redefines the
    /// VM's snapshots and removes the record of the incoming migration.
    async fn finish(&self, from: SourceAttempt, before: &[u8]) -> CallResponse {
        if !self.expects(from) {
            return unavailable(UNEXPECTED);
        }
        let (vm, vms) = (from.vm, self.vms.clone());
        self.incoming.lock().remove(&vm);
        let saved = vms.save_console_history(vm, before);
        if let Err(error) = self.workers.call_migration(move |it| it.activate_disks(vm)).await {
            tracing::debug!(%vm, %error, "the disks stay inactive until the guest runs");
        }
        if let Err(error) = self.workers.call(move |it| vms.redefine_snapshots(vm, it)).await {
            tracing::warn!(%vm, %error, "cannot redefine snapshots; their next use will retry");
        }
        done(saved)
    }

    async fn receive_snapshots(
        &self,
        call: IncomingCall,
        from: SourceAttempt,
    ) -> Result<(), SessionError> {
        let domain = self.with_migration(from, |migration| migration.domain.clone());
        let Some(((desired, gate), domain)) = self.awaited(from).await.zip(domain) else {
            return call.respond(&unavailable(UNEXPECTED)).await;
        };
        let remote = call.open_channel(&CallResponse::Done).await?;
        let (vms, images, base) =
            (self.vms.clone(), Arc::clone(&self.images), desired.boot_disk().cloned());
        if let Err(error) =
            (IncomingSnapshots { domain, base, vms, images, gate }).receive(remote).await
        {
            tracing::info!(vm = %from.vm, %error, "incoming snapshot stream failed");
        }
        Ok(())
    }

    /// Serves the connection of the source's libvirt daemon until it closes.
    async fn relay_control(
        &self,
        call: IncomingCall,
        from: SourceAttempt,
    ) -> Result<(), SessionError> {
        let connected = async {
            let gateway = self.with_migration(from, |it| MigrationGateway {
                domain: it.domain.clone(),
                socket_dir: it.socket_dir.dir().to_owned(),
            });
            let gateway = gateway.ok_or_else(|| io::Error::other(UNEXPECTED))?;
            let driver = self.workers.hypervisor().migrations().map_err(io::Error::other)?;
            io::Result::Ok((Box::new(gateway), UnixStream::connect(driver.control_socket()).await?))
        };
        let (gateway, libvirtd) = match connected.await {
            Ok(connected) => connected,
            Err(error) => return call.respond(&unavailable(error)).await,
        };
        let remote = call.open_channel(&CallResponse::Done).await?;
        let may_start = async { self.awaited(from).await.is_some_and(|(_, gate)| gate.close()) };
        let ended = gateway.relay(remote, libvirtd, may_start).await;
        tracing::debug!(vm = %from.vm, ?ended, "migration control connection closed");
        Ok(())
    }

    /// Whether `from` is the migration attempt that this host has prepared for.
    fn expects(&self, from: SourceAttempt) -> bool {
        self.with_migration(from, |_| ()).is_some()
    }

    /// Forwards migration data between the source host and one socket of QEMU, until
    /// the connection closes. If a page is already in the cache entry `cached`, the source may send
    /// a reference instead of the page.
    async fn forward(
        &self,
        call: IncomingCall,
        from: SourceAttempt,
        socket: MigrationSocket,
        cached: Option<CacheEntry>,
    ) -> Result<(), SessionError> {
        let vm = from.vm;
        let local = match self.connect(from, socket).await {
            Ok(local) => local,
            Err(error) => return call.respond(&unavailable(error)).await,
        };
        let remote = call.open_channel(&CallResponse::Done).await?;
        let consumed = self.consumed(from, socket).unwrap_or_default();
        let _syncing = (socket == MigrationSocket::Disks).then(|| {
            let flush = write_behind(self.vms.clone(), vm, consumed.subscribe());
            AbortOnDropHandle::new(tokio::spawn(flush))
        });
        let ended = tunnel::receive(local, remote, cached, consumed).await;
        match &ended {
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                tracing::warn!(%vm, %error, "migration cache entry is corrupt; the next attempt will not use it");
                self.forget_cache_entry(vm);
            }
            Err(error) => {
                tracing::info!(%vm, socket = socket.as_str(), %error, "incoming migration stream failed");
            }
            Ok(()) => tracing::debug!(%vm, socket = socket.as_str(), "migration socket closed"),
        }
        Ok(())
    }

    /// Returns the counter of bytes delivered to QEMU through `socket`.
    fn consumed(&self, from: SourceAttempt, socket: MigrationSocket) -> Option<watch::Sender<u64>> {
        self.with_migration(from, |migration| migration.consumed.entry(socket).or_default().clone())
    }

    fn cache_entry(&self, from: SourceAttempt) -> Option<CacheEntry> {
        self.with_migration(from, |migration| migration.cache_entry.clone()).flatten()
    }

    /// Returns the hashes of the VM's cached pages, so that the migration source can send
    /// references instead of those pages. The source requests the hashes in parallel with its
    /// prepare request.
    async fn find_cache_entry(&self, from: SourceAttempt) -> Option<Vec<u8>> {
        let (vm, started) = (from.vm, Instant::now());
        timeout(PREPARE_TIMEOUT, self.await_prepared(from)).await.ok()?;
        // If the VM left this host only moments ago and is already migrating back, its cache file
        // may be unfinished. Wait for the file. If the wait times out, the migration proceeds
        // without it.
        let _ = timeout_at(started + CACHE_WRITE_TIMEOUT, self.migration_cache.finished(vm)).await;
        let migration_cache = self.migration_cache.clone();
        let found = blocking::run(move || migration_cache.find(vm)).await.ok()?;
        // If the migration source repeats this request, keep using the cache entry that is already
        // open. Pages may have been added to that entry, and the source may refer to them. A newly
        // opened entry would lack those pages.
        let first = self.with_migration(from, |it| it.cache_entry.get_or_insert(found).clone())?;
        blocking::run(move || first.signature()).await.ok()
    }

    async fn await_prepared(&self, from: SourceAttempt) {
        loop {
            let opened = self.opened.notified();
            if self.expects(from) {
                return;
            }
            opened.await;
        }
    }

    /// Deletes the VM's cache entry in the background.
    fn forget_cache_entry(&self, vm: VmId) {
        let migration_cache = self.migration_cache.clone();
        blocking::detach(move || migration_cache.remove(vm));
    }

    /// Calls `access` with this host's record of the incoming migration that `from` identifies.
    /// Returns `None` if there is no such record.
    fn with_migration<T>(
        &self,
        from: SourceAttempt,
        access: impl FnOnce(&mut IncomingMigration) -> T,
    ) -> Option<T> {
        self.incoming
            .lock()
            .get_mut(&from.vm)
            .filter(|migration| migration.from == from)
            .map(access)
    }

    /// Connects to QEMU's socket for this migration.
    async fn connect(
        &self,
        from: SourceAttempt,
        socket: MigrationSocket,
    ) -> io::Result<UnixStream> {
        let path = self.with_migration(from, |migration| migration.socket_dir.socket(socket));
        let path = path.ok_or_else(|| io::Error::other(UNEXPECTED))?;
        if socket == MigrationSocket::Memory {
            // QEMU has opened its disks by now, and the guest still runs on the source.
            let recorded =
                self.workers.call_unlimited(move |it| it.block()?.record_writers(from.vm));
            recorded.await.map_err(io::Error::other)?;
        }
        let local = UnixStream::connect(path).await?;
        set_socket_send_buffer_size(&local, SOCKET_BYTES)?;
        Ok(local)
    }

    /// Sends a query to the event loop. Returns `None` if the agent is stopping.
    async fn query_loop<T>(
        &self,
        from: SourceAttempt,
        query: fn(oneshot::Sender<T>) -> MigrationQuery,
    ) -> Option<T> {
        let (response_tx, response_rx) = oneshot::channel();
        self.requests_tx.send((from, query(response_tx))).await.ok()?;
        response_rx.await.ok()
    }
}

/// Sends flow-control updates to the migration source until the migration ends. Each update is the
/// total number of bytes that this host has written to one QEMU socket.
async fn report_consumed(
    call: IncomingCall,
    consumed: Option<watch::Sender<u64>>,
) -> Result<(), SessionError> {
    let Some(mut consumed) = consumed.map(|consumed| consumed.subscribe()) else {
        return call.respond(&unavailable(UNEXPECTED)).await;
    };
    // Send a flow-control update immediately, because the migration source may already be blocked
    // waiting for one.
    consumed.mark_changed();
    let (_, mut writer) = call.open_channel(&CallResponse::Done).await?.split();
    let mut reported = 0;
    while consumed.changed().await.is_ok() {
        let threshold = consumed.wait_for(|consumed| *consumed >= reported + ACK_BYTES);
        let _ = timeout(ACK_DELAY, threshold).await;
        reported = *consumed.borrow_and_update();
        writer.write(Bytes::copy_from_slice(&reported.to_be_bytes())).await?;
    }
    writer.finish();
    Ok(())
}

/// Periodically flushes the VM's disk files during an incoming migration, and drops the flushed
/// data from the kernel's page cache. Otherwise QEMU would flush all data at the end, which would
/// prolong the migration.
async fn write_behind(vms: VmFiles, vm: VmId, mut consumed: watch::Receiver<u64>) {
    const UNSYNCED_BYTES: u64 = 16 << 20;
    let mut synced = 0;
    while consumed.wait_for(|consumed| consumed.abs_diff(synced) >= UNSYNCED_BYTES).await.is_ok() {
        synced = *consumed.borrow();
        let vms = vms.clone();
        // Ignore flush errors, because QEMU's own fsync at the end of the migration reports them.
        let _ = blocking::run(move || vms.write_out_disks(vm)).await;
    }
}

fn done(result: Result<(), impl ToString>) -> CallResponse {
    result.map_or_else(unavailable, |()| CallResponse::Done)
}

fn unavailable(reason: impl ToString) -> CallResponse {
    CallResponse::Rejected(CallRejection::Unavailable(reason.to_string()))
}

#[cfg(test)]
mod tests {
    use novacron_protocol::ByteCount;
    use uuid::Uuid;

    use super::*;
    use crate::hypervisor::testing::recorded;
    use crate::hypervisor::{Hypervisor, Simulated};
    use crate::testing::{vm_files, vm_id};

    #[tokio::test(start_paused = true)]
    async fn prepare_request_waits_until_destination_is_ready() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let simulated = Simulated::open("sim://", dir.path(), recorded().0).unwrap();
        let hypervisor: Arc<dyn Hypervisor> = Arc::new(simulated);
        let (requests_tx, mut requests_rx) = mpsc::channel(1);
        let inbound = MigrationDestination::new(
            HypervisorWorkers::new(&hypervisor),
            vm_files(dir.path()),
            Arc::new(ImageStore::open(path("images")).unwrap()),
            MigrationCache::open(path("migration-cache"), ByteCount::ZERO),
            requests_tx,
        );
        let from = SourceAttempt {
            vm: vm_id(1),
            host: HostId::from_uuid(Uuid::from_u128(1)),
            cluster: None,
            attempt: 1,
        };
        let mut states = [
            DestinationReadiness::Unexpected,
            DestinationReadiness::Preparing,
            DestinationReadiness::Ready,
        ]
        .into_iter();
        let event_loop = async {
            while let Some((_, MigrationQuery::Prepare(response_tx))) = requests_rx.recv().await {
                response_tx.send(states.next().unwrap_or(DestinationReadiness::Preparing)).unwrap();
            }
        };
        let requests = async {
            assert_eq!(inbound.await_ready(from).await, Some(DestinationReadiness::Ready));
            let began = Instant::now();
            assert_eq!(inbound.await_ready(from).await, Some(DestinationReadiness::Preparing));
            assert!(
                began.elapsed() < 2 * PREPARE_TIMEOUT,
                "the response must precede the source's timeout"
            );
        };
        tokio::select! {
            () = requests => {}
            () = event_loop => panic!("the event loop ended early"),
        }
    }
}
