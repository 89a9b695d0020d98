//! The destination side of a live migration.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use novacron_agent_core::DestinationReadiness;
use novacron_protocol::limits::{CONSOLE_TAIL_BYTES_MAX, NVRAM_BYTES_MAX};
use novacron_protocol::migration::MigrationSocket;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse, DestinationStatus};
use novacron_protocol::{HostId, VmId};
use novacron_transport::{IncomingCall, SessionError};
use rustix::net::sockopt::set_socket_send_buffer_size;
use tokio::net::UnixStream;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::cache::{CacheEntry, MigrationCache, extension};
use super::socket_dir::SocketDir;
use crate::blocking;
use crate::hypervisor::workers::HypervisorWorkers;
use crate::hypervisor::{DomainNic, HypervisorError, NicLink, nic_mapping};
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

/// The source host and attempt number of a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct SourceAttempt {
    host: HostId,
    attempt: u32,
}

/// State of one incoming migration.
#[derive(Debug)]
struct IncomingMigration {
    from: SourceAttempt,
    /// The session that carries the migration; the state is dropped when it ends.
    session_id: u64,
    socket_dir: SocketDir,
    /// The cache entry whose signature was sent to the source.
    cache_entry: Option<CacheEntry>,
    /// Bytes delivered to QEMU per socket. Flow control is per socket, because QEMU may stall one
    /// connection while it waits for data on another.
    consumed: BTreeMap<MigrationSocket, watch::Sender<u64>>,
}

/// A request from the source host `from` that the event loop must decide.
#[derive(Debug)]
pub(crate) struct MigrationRequest {
    pub(crate) vm: VmId,
    pub(crate) from: HostId,
    pub(crate) attempt: u32,
    pub(crate) query: MigrationQuery,
}

/// The kind of a [`MigrationRequest`], with the channel for its response.
#[derive(Debug)]
pub(crate) enum MigrationQuery {
    /// Asks whether this host is ready to receive the VM. The response includes the VM's NICs.
    Prepare { response_tx: oneshot::Sender<(DestinationReadiness, Vec<DomainNic>)> },
    /// Hands ownership of the VM to this host.
    HandOver { response_tx: oneshot::Sender<bool> },
}

/// How long a response may wait for this host to become ready. The source times out after 10 s and
/// retries.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a response may wait for the VM's cache entry to be written.
const CACHE_WRITE_TIMEOUT: Duration = Duration::from_secs(8);
/// Polling interval for the guest's arrival; short because it adds to downtime.
const ARRIVAL_POLL: Duration = Duration::from_millis(2);
/// Consumption is reported to the source after this many bytes, or after [`ACK_DELAY`].
const ACK_BYTES: u64 = 1 << 20;
const ACK_DELAY: Duration = Duration::from_millis(2);
/// Polling interval while this host prepares for the VM.
const PREPARE_POLL: Duration = Duration::from_millis(10);
/// Send buffer towards QEMU, capped by `net.core.wmem_max`. It holds a whole disk write, which
/// avoids five wakeups per write.
const SOCKET_BYTES: usize = 1 << 20;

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
        self.incoming().retain(|_, migration| migration.session_id != session_id);
    }

    /// Handles a migration RPC from the agent of `host` on session `session_id`.
    pub(crate) async fn handle(
        &self,
        host: HostId,
        session_id: u64,
        mut call: IncomingCall,
    ) -> Result<(), SessionError> {
        let response = match *call.request() {
            CallRequest::PrepareMigration { vm, attempt, socket_dir_id: socket_dir } => {
                self.prepare(vm, SourceAttempt { host, attempt }, session_id, socket_dir).await
            }
            CallRequest::ConfirmMigration { vm, attempt } => {
                self.take_over(vm, SourceAttempt { host, attempt }).await
            }
            CallRequest::MigrationSocket { vm, attempt, socket } => {
                return self.carry(call, vm, SourceAttempt { host, attempt }, socket, None).await;
            }
            CallRequest::DeduplicatedSocket { vm, attempt, socket } => {
                let from = SourceAttempt { host, attempt };
                match self.cache_entry(vm, from) {
                    None => unavailable("the migration cache has no entry for this VM".to_owned()),
                    cached => return self.carry(call, vm, from, socket, cached).await,
                }
            }
            CallRequest::AwaitTransfer { vm, attempt } => {
                match self.with_migration(vm, SourceAttempt { host, attempt }, |_| ()) {
                    Some(()) => self.await_arrived(vm).await,
                    None => unavailable("the destination does not expect this VM".to_owned()),
                }
            }
            CallRequest::MemoryConsumed { vm, attempt } => {
                return report_consumed(
                    call,
                    self.consumed(vm, SourceAttempt { host, attempt }, MigrationSocket::Memory),
                )
                .await;
            }
            CallRequest::MultifdConsumed { vm, attempt, number } => {
                let socket = MigrationSocket::Multifd(number);
                return report_consumed(
                    call,
                    self.consumed(vm, SourceAttempt { host, attempt }, socket),
                )
                .await;
            }
            CallRequest::MigrationCache { vm, attempt } => {
                match self.find_cache_entry(vm, SourceAttempt { host, attempt }).await {
                    Some(signature) => {
                        let signature_len = signature.len() as u64;
                        let response = CallResponse::DeltaSignature { signature_len };
                        return call.respond_with_bytes(&response, signature.into()).await;
                    }
                    None => unavailable("the migration cache has no entry for this VM".to_owned()),
                }
            }
            CallRequest::CacheExtension { vm, attempt } => {
                match self
                    .cache_entry(vm, SourceAttempt { host, attempt })
                    .map(|cached| cached.follow())
                {
                    Some(hashes) => {
                        let (_, there) = call.open_channel(&CallResponse::Done).await?.split();
                        return extension::send_hashes(hashes, there).await;
                    }
                    None => unavailable("the migration cache has no entry for this VM".to_owned()),
                }
            }
            CallRequest::ConsoleHistory { vm, attempt } => {
                let before = call.body().read_to_end(CONSOLE_TAIL_BYTES_MAX).await?;
                self.save_console_history(vm, SourceAttempt { host, attempt }, &before)
            }
            CallRequest::Nvram { vm, attempt } => {
                let nvram = call.body().read_to_end(NVRAM_BYTES_MAX).await?;
                let expected = self.with_migration(vm, SourceAttempt { host, attempt }, |_| ());
                match expected.map(|()| self.vms.save_nvram(vm, &nvram)) {
                    Some(Ok(())) => CallResponse::Done,
                    Some(Err(error)) => unavailable(error.to_string()),
                    None => unavailable("the destination does not expect this VM".to_owned()),
                }
            }
            CallRequest::BandwidthProbe => {
                while call.body().chunk().await?.is_some() {}
                CallResponse::Done
            }
            _ => CallResponse::Rejected(CallRejection::Forbidden(
                "hosts may not make this request".to_owned(),
            )),
        };
        call.respond(&response).await
    }

    async fn prepare(
        &self,
        vm: VmId,
        from: SourceAttempt,
        session_id: u64,
        socket_dir: u128,
    ) -> CallResponse {
        let nics = match self.await_ready(vm, from).await {
            Some((DestinationReadiness::Ready, nics)) => nics,
            Some((DestinationReadiness::Preparing, _)) => {
                return CallResponse::DestinationStatus(DestinationStatus::Preparing);
            }
            Some((DestinationReadiness::Failed(why), _)) => {
                return unavailable(format!("the destination cannot prepare for the VM: {why}"));
            }
            Some((DestinationReadiness::Unexpected, _)) => {
                return unavailable(
                    "the control plane has not assigned the VM to the destination".to_owned(),
                );
            }
            None => return unavailable("the agent is stopping".to_owned()),
        };
        let mut places = self.vms.migration_paths(vm, &self.images);
        match self.resolve_links(nics).await {
            Ok(default) => {
                places.extend(default.as_ref().and_then(nic_mapping::default_link_entry))
            }
            Err(error) => {
                return unavailable(format!(
                    "the destination cannot attach the VM's NICs: {error}"
                ));
            }
        }
        // The source repeats the request if the response was lost. Keep the cache entry, because
        // the source may already have its signature.
        let before = self.incoming().remove(&vm).filter(|before| before.from == from);
        let cache_entry = before.and_then(|before| before.cache_entry);
        let socket_dir = match SocketDir::create(socket_dir) {
            Ok(socket_dir) => socket_dir,
            Err(error) => {
                return unavailable(format!(
                    "cannot create the migration socket directory: {error}"
                ));
            }
        };
        let consumed = BTreeMap::new();
        self.incoming()
            .insert(vm, IncomingMigration { from, session_id, socket_dir, cache_entry, consumed });
        self.opened.notify_waiters();
        // Best effort: the marker only lets a retry reuse the disk data of an aborted migration.
        let _ = self.vms.mark_arriving(vm);
        CallResponse::DestinationStatus(DestinationStatus::Ready(places))
    }

    /// Activates the networks of `nics`. Returns this host's default link if any NIC uses it.
    async fn resolve_links(
        &self,
        nics: Vec<DomainNic>,
    ) -> Result<Option<NicLink>, HypervisorError> {
        let resolved = self.workers.call_unlimited(move |hypervisor| {
            let mut default = None;
            for nic in nics {
                let link = hypervisor.migrations()?.resolve_link(&nic.link)?;
                if nic.link == NicLink::HostDefault {
                    default = Some(link);
                }
            }
            Ok(default)
        });
        resolved.await
    }

    /// Polls the event loop until this host is ready for the VM, or [`PREPARE_TIMEOUT`] expires.
    async fn await_ready(
        &self,
        vm: VmId,
        from: SourceAttempt,
    ) -> Option<(DestinationReadiness, Vec<DomainNic>)> {
        let until = Instant::now() + PREPARE_TIMEOUT;
        loop {
            let (response_tx, response_rx) = oneshot::channel();
            match self
                .query_loop(vm, from, MigrationQuery::Prepare { response_tx }, response_rx)
                .await
            {
                // The desired set that assigns the VM may still be in flight.
                Some((readiness, _))
                    if readiness != DestinationReadiness::Ready && Instant::now() < until =>
                {
                    sleep(PREPARE_POLL).await;
                }
                readiness => return readiness,
            }
        }
    }

    /// Waits until the guest has fully arrived, normally milliseconds after it paused on the
    /// source.
    async fn await_arrived(&self, vm: VmId) -> CallResponse {
        let polled = self.workers.call_unlimited(move |hypervisor| {
            let until = std::time::Instant::now() + PREPARE_TIMEOUT;
            while !hypervisor.migrations()?.has_arrived(vm)? {
                if std::time::Instant::now() > until {
                    return Err(HypervisorError::Busy(
                        "the guest has not fully arrived".to_owned(),
                    ));
                }
                std::thread::sleep(ARRIVAL_POLL);
            }
            Ok(())
        });
        match polled.await {
            Ok(()) => CallResponse::Done,
            Err(error) => unavailable(error.to_string()),
        }
    }

    async fn take_over(&self, vm: VmId, from: SourceAttempt) -> CallResponse {
        let (response_tx, response_rx) = oneshot::channel();
        match self.query_loop(vm, from, MigrationQuery::HandOver { response_tx }, response_rx).await
        {
            Some(true) => {
                // The migration is complete, so the cached pages are obsolete.
                self.forget_cache_entry(vm);
                let _ = self.vms.mark_arrived(vm);
                CallResponse::Done
            }
            Some(false) => unavailable("the destination does not expect this VM".to_owned()),
            None => unavailable("the agent is stopping".to_owned()),
        }
    }

    /// Saves the console history, which is the last message of a migration, and drops the
    /// migration's state.
    fn save_console_history(&self, vm: VmId, from: SourceAttempt, before: &[u8]) -> CallResponse {
        if self.with_migration(vm, from, |_| ()).is_none() {
            return unavailable("the destination does not expect this VM".to_owned());
        }
        self.incoming().remove(&vm);
        match self.vms.save_console_history(vm, before) {
            Ok(()) => CallResponse::Done,
            Err(error) => unavailable(error.to_string()),
        }
    }

    /// Tunnels one hypervisor socket until it closes. The stream may reference pages in `cached`.
    async fn carry(
        &self,
        call: IncomingCall,
        vm: VmId,
        from: SourceAttempt,
        socket: MigrationSocket,
        cached: Option<CacheEntry>,
    ) -> Result<(), SessionError> {
        let local = match self.connect(vm, from, socket).await {
            Ok(local) => local,
            Err(error) => return call.respond(&unavailable(error.to_string())).await,
        };
        let remote = call.open_channel(&CallResponse::Done).await?;
        let consumed = self.consumed(vm, from, socket).unwrap_or_default();
        let _syncing = (socket == MigrationSocket::Disks).then(|| {
            AbortOnDropHandle::new(tokio::spawn(write_behind(
                self.vms.clone(),
                vm,
                consumed.subscribe(),
            )))
        });
        let ended = match socket.is_compressed() {
            true => tunnel::receive(local, remote, cached, consumed).await,
            false => tunnel::forward(local, remote).await,
        };
        match &ended {
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                tracing::warn!(%vm, %error, "migration cache entry is corrupt; the next attempt will not use it");
                self.forget_cache_entry(vm);
            }
            Err(error) if socket.is_compressed() => {
                tracing::info!(%vm, socket = socket.as_str(), %error, "incoming migration stream failed");
            }
            _ => tracing::debug!(%vm, socket = socket.as_str(), ?ended, "migration socket closed"),
        }
        Ok(())
    }

    /// Returns the counter of bytes delivered to QEMU through `socket`.
    fn consumed(
        &self,
        vm: VmId,
        from: SourceAttempt,
        socket: MigrationSocket,
    ) -> Option<watch::Sender<u64>> {
        self.with_migration(vm, from, |migration| {
            migration.consumed.entry(socket).or_default().clone()
        })
    }

    fn cache_entry(&self, vm: VmId, from: SourceAttempt) -> Option<CacheEntry> {
        self.with_migration(vm, from, |migration| migration.cache_entry.clone()).flatten()
    }

    /// Returns the signature of the VM's cache entry, which migration streams may then reference.
    /// The source sends this request in parallel with the prepare request.
    async fn find_cache_entry(&self, vm: VmId, from: SourceAttempt) -> Option<Vec<u8>> {
        let started = Instant::now();
        timeout(PREPARE_TIMEOUT, self.await_prepared(vm, from)).await.ok()?;
        // The entry of a VM that just left may still be being written. On timeout, all pages are
        // sent.
        let _ = timeout_at(started + CACHE_WRITE_TIMEOUT, self.migration_cache.finished(vm)).await;
        let migration_cache = self.migration_cache.clone();
        let found = blocking::run(move || migration_cache.find(vm)).await.ok()?;
        // Keep the first entry on a repeated request, because the source may reference its
        // extension.
        let first =
            self.with_migration(vm, from, |it| it.cache_entry.get_or_insert(found).clone())?;
        blocking::run(move || first.signature()).await.ok()
    }

    async fn await_prepared(&self, vm: VmId, from: SourceAttempt) {
        loop {
            let opened = self.opened.notified();
            if self.with_migration(vm, from, |_| ()).is_some() {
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

    /// Runs `access` on the incoming migration of `vm`. Returns `None` unless it comes from `from`.
    fn with_migration<T>(
        &self,
        vm: VmId,
        from: SourceAttempt,
        access: impl FnOnce(&mut IncomingMigration) -> T,
    ) -> Option<T> {
        self.incoming().get_mut(&vm).filter(|migration| migration.from == from).map(access)
    }

    /// Connects to the local libvirt or QEMU socket for this migration.
    async fn connect(
        &self,
        vm: VmId,
        from: SourceAttempt,
        socket: MigrationSocket,
    ) -> std::io::Result<UnixStream> {
        let path = self.with_migration(vm, from, |migration| match socket {
            MigrationSocket::Control => None,
            _ => Some(migration.socket_dir.socket(socket)),
        });
        let path =
            path.ok_or_else(|| std::io::Error::other("the destination does not expect this VM"))?;
        let path = match path {
            Some(path) => path,
            None => self
                .workers
                .hypervisor()
                .migrations()
                .map_err(std::io::Error::other)?
                .control_socket(),
        };
        let local = UnixStream::connect(path).await?;
        set_socket_send_buffer_size(&local, SOCKET_BYTES)?;
        Ok(local)
    }

    /// Sends a query to the event loop. Returns `None` if the agent is stopping.
    async fn query_loop<T>(
        &self,
        vm: VmId,
        from: SourceAttempt,
        query: MigrationQuery,
        response_rx: oneshot::Receiver<T>,
    ) -> Option<T> {
        let SourceAttempt { host: from, attempt } = from;
        self.requests_tx.send(MigrationRequest { vm, from, attempt, query }).await.ok()?;
        response_rx.await.ok()
    }

    fn incoming(&self) -> std::sync::MutexGuard<'_, BTreeMap<VmId, IncomingMigration>> {
        self.incoming.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Streams the count of consumed bytes to the source, for flow control, until the migration ends.
async fn report_consumed(
    call: IncomingCall,
    consumed: Option<watch::Sender<u64>>,
) -> Result<(), SessionError> {
    let Some(mut consumed) = consumed.map(|consumed| consumed.subscribe()) else {
        return call
            .respond(&unavailable("the destination does not expect this VM".to_owned()))
            .await;
    };
    // Report immediately, because the source may already have exhausted its window.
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

/// Flushes incoming disk data during the transfer; QEMU would otherwise flush at the end, with the
/// link idle. Flushed data is dropped from the page cache.
async fn write_behind(vms: VmFiles, vm: VmId, mut consumed: watch::Receiver<u64>) {
    const UNSYNCED_BYTES: u64 = 16 << 20;
    let mut synced = 0;
    while consumed.wait_for(|consumed| consumed.abs_diff(synced) >= UNSYNCED_BYTES).await.is_ok() {
        synced = *consumed.borrow();
        let vms = vms.clone();
        // Errors are ignored here because QEMU's final fsync reports them too.
        let _ = blocking::run(move || vms.write_out_disks(vm)).await;
    }
}

fn unavailable(reason: String) -> CallResponse {
    CallResponse::Rejected(CallRejection::Unavailable(reason))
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
        let from = SourceAttempt { host: HostId::from_uuid(Uuid::from_u128(1)), attempt: 1 };
        let mut states = [
            DestinationReadiness::Unexpected,
            DestinationReadiness::Preparing,
            DestinationReadiness::Ready,
        ]
        .into_iter();
        let event_loop = async {
            while let Some(MigrationRequest {
                query: MigrationQuery::Prepare { response_tx },
                ..
            }) = requests_rx.recv().await
            {
                response_tx
                    .send((states.next().unwrap_or(DestinationReadiness::Preparing), Vec::new()))
                    .unwrap();
            }
        };
        let requests = async {
            assert_eq!(
                inbound.await_ready(vm_id(1), from).await,
                Some((DestinationReadiness::Ready, vec![]))
            );
            let began = Instant::now();
            assert_eq!(
                inbound.await_ready(vm_id(1), from).await,
                Some((DestinationReadiness::Preparing, vec![]))
            );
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
