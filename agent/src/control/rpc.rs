//! Handlers for RPCs from control-plane members.

mod backup_files;
mod export;
mod guest_port;
mod logs;
mod power;
mod serial;
mod upgrade;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use novacron_daemon::upgrade::UpgradeHandler;
use novacron_protocol::backup::catalog::BackupProgress;
use novacron_protocol::limits::{CONSOLES_PER_HOST_MAX, EXPORTS_PER_HOST_MAX};
use novacron_protocol::migration::{MigrationProgress, MigrationTarget};
use novacron_protocol::storage::volume::VolumeRequest;
use novacron_protocol::vm::ConsoleKind;
use novacron_protocol::vm::unmanaged::UnmanagedDomain;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse, HostState};
use novacron_protocol::wire::fault::NodeFault;
use novacron_protocol::wire::upgrade::UpgradeComponent;
use novacron_protocol::{Name, ObjectId, VmId, VolumeId};
use novacron_repository::access::StepServer;
use novacron_transport::{IncomingCall, SessionError};
use tokio::net::UnixStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::timeout;
use uuid::Uuid;

use self::serial::SerialConsoles;
use crate::backup::files::OpenDisks;
use crate::disk::StorageError;
use crate::drives::monitor::DriveMonitor;
use crate::hypervisor::workers::{CALL_TIMEOUT, DriverCall, HypervisorWorkers};
use crate::hypervisor::{Hypervisor, HypervisorError};
use crate::migration::{MigrationSource, tunnel};
use crate::storage::copy::DiskCopier;
use crate::storage::layout::VmFiles;
use crate::{blocking, import};

/// Handles control-plane RPCs by using this host's VM files, its hypervisor and the agent's event
/// loop.
#[derive(Debug, Clone)]
pub struct RpcHandler {
    vms: VmFiles,
    copier: DiskCopier,
    workers: HypervisorWorkers,
    queries_tx: mpsc::Sender<LoopQuery>,
    /// Limits the number of open consoles.
    consoles: Arc<Semaphore>,
    serial: Arc<SerialConsoles>,
    slow_calls: Arc<Semaphore>,
    exports: Arc<Semaphore>,
    file_readers: Arc<Semaphore>,
    open_disks: OpenDisks,
    maintenance: StepServer,
    upgrades: UpgradeHandler,
    pub(crate) drives: DriveMonitor,
}

/// One viewer's connection to a guest's console or display.
#[derive(Debug)]
pub(crate) struct OpenConsole {
    pub(crate) socket: UnixStream,
    /// The earlier output of a serial console.
    pub(crate) history: Option<Vec<u8>>,
    /// Counts the console as open.
    pub(crate) permit: OwnedSemaphorePermit,
}

/// A query to the event loop. The response is `None` until the agent has listed the host's domains.
#[derive(Debug)]
pub enum LoopQuery {
    /// Requests the desired and observed state of the VMs assigned to this host.
    HostState(oneshot::Sender<Option<Box<HostState>>>),
    /// Asks whether the agent manages a VM.
    Owns(VmId, oneshot::Sender<Option<bool>>),
    /// Requests the progress of the backup with this manifest id.
    BackupProgress(ObjectId, oneshot::Sender<Option<BackupProgress>>),
}

/// Limit on concurrent libvirt calls that can hang on an unresponsive guest or disk. libvirtd
/// serves five calls per client at once, so a limit of two leaves three for VM lifecycle
/// operations.
const SLOW_CALLS_MAX: usize = 2;
/// How long an RPC may wait for one of the [`SLOW_CALLS_MAX`] slots for slow hypervisor calls.
/// After this time, the RPC is rejected as busy.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Amount of earlier output that a new viewer of a serial console receives.
const SERIAL_HISTORY_BYTES: u32 = 32 << 10;
const NOT_SYNCED: &str = "the agent has not listed this host's domains yet";

impl RpcHandler {
    pub fn new(
        copier: DiskCopier,
        workers: HypervisorWorkers,
        queries_tx: mpsc::Sender<LoopQuery>,
    ) -> Self {
        let consoles = Arc::new(Semaphore::new(CONSOLES_PER_HOST_MAX));
        let slow_calls = Arc::new(Semaphore::new(SLOW_CALLS_MAX));
        let exports = Arc::new(Semaphore::new(EXPORTS_PER_HOST_MAX));
        Self {
            vms: copier.vms.clone(),
            copier,
            workers,
            queries_tx,
            consoles,
            serial: Arc::default(),
            slow_calls,
            exports,
            file_readers: Arc::new(Semaphore::new(backup_files::FILE_READERS_MAX)),
            open_disks: OpenDisks::default(),
            maintenance: StepServer::default(),
            upgrades: UpgradeHandler::new(UpgradeComponent::Agent, novacron_daemon::version()),
            drives: DriveMonitor::default(),
        }
    }

    /// Replaces the default server for repository maintenance, which has no bandwidth limit.
    #[must_use]
    pub(crate) fn with_maintenance(self, maintenance: StepServer) -> Self {
        Self { maintenance, ..self }
    }

    pub(crate) async fn handle(&self, call: IncomingCall, outbound: &MigrationSource) {
        let sent = match *call.request() {
            CallRequest::Console { vm, port } => self.connect(call, vm, port).await,
            CallRequest::Export { vm, ref only } => {
                let only = only.clone();
                self.export(call, vm, only).await
            }
            CallRequest::BackupFiles(ref request) => {
                let request = request.clone();
                self.backup_files(call, request).await
            }
            CallRequest::Screenshot { vm } => {
                let take =
                    move |hypervisor: &dyn Hypervisor| match hypervisor.guest()?.screenshot(vm) {
                        // A VM that is being imported has no domain but that of its boot test.
                        Err(HypervisorError::NotFound) => {
                            hypervisor.guest()?.screenshot(import::test_domain(vm))
                        }
                        other => other,
                    };
                match self.call_slow(take).await {
                    Ok(png) => call.respond_with_bytes(&CallResponse::Screenshot, png.into()).await,
                    Err(rejection) => call.respond(&CallResponse::Rejected(rejection)).await,
                }
            }
            _ => {
                let response = self.respond_to(call.request(), outbound).await;
                call.respond(&response).await
            }
        };
        if let Err(error) = sent {
            tracing::debug!(%error, "cannot send RPC response");
        }
    }

    async fn respond_to(&self, request: &CallRequest, outbound: &MigrationSource) -> CallResponse {
        match *request {
            CallRequest::ConsoleTail { vm, bytes_max } => self.console_tail(vm, bytes_max).await,
            CallRequest::Migration { vm } => CallResponse::Migration(outbound.progress(vm)),
            CallRequest::ProbeMigration { vm, ref to } => {
                let probed = self.probe(vm, to, outbound).await;
                probed.map_or_else(CallResponse::Rejected, |it| CallResponse::Migration(Some(it)))
            }
            CallRequest::BackupProgress { manifest } => {
                let query = |response_tx| LoopQuery::BackupProgress(manifest, response_tx);
                CallResponse::BackupProgress(self.query_loop(query).await.ok())
            }
            CallRequest::CopyProgress(id) => {
                CallResponse::CopyProgress(self.vms.dirs().copies.progress(id.as_uuid()))
            }
            CallRequest::Maintenance(ref step) => {
                CallResponse::Maintenance(self.maintenance.handle(step).await)
            }
            CallRequest::InjectFault(NodeFault::KillVm(vm)) => {
                self.kill(vm).await.map_or_else(CallResponse::Rejected, |()| CallResponse::Done)
            }
            CallRequest::Power { ref bmc, action } => power::handle(bmc, action).await,
            CallRequest::Journal(ref query) => logs::handle(query).await,
            CallRequest::SystemUpdates => upgrade::list_system_updates(),
            CallRequest::Drives => CallResponse::Drives(Box::new(self.drives.list().await)),
            CallRequest::FormatDrives(ref request) => {
                let (dirs, request) = (Arc::clone(self.vms.dirs()), request.clone());
                tracing::info!(pool = %request.pool, drives = ?request.drives, erase = ?request.erase, "formatting drives");
                let rejected = |text| CallResponse::Rejected(CallRejection::Rejected(text));
                match blocking::run_long(move || dirs.format(&request)).await {
                    Ok(done) => {
                        done.map_or_else(|it| rejected(it.to_string()), |()| CallResponse::Done)
                    }
                    Err(error) => rejected(error.to_string()),
                }
            }
            CallRequest::SourceVms(ref query) => {
                let query = query.clone();
                let listed = blocking::run_long(move || import::list_vms(&query)).await;
                match listed.unwrap_or_else(|error| Err(error.to_string())) {
                    Ok(page) => CallResponse::SourceVms(Box::new(page)),
                    Err(text) => CallResponse::Rejected(CallRejection::Rejected(text)),
                }
            }
            CallRequest::ShutDownHost => power::shut_down().await,
            CallRequest::HostState => self.host_state().await,
            CallRequest::Snapshots { vm } => {
                let vms = self.vms.clone();
                let result = self.call(move |hypervisor| vms.list_snapshots(vm, hypervisor)).await;
                result.map_or_else(CallResponse::Rejected, CallResponse::Snapshots)
            }
            CallRequest::Volume(ref order) => self.apply_request(order.clone()).await,
            CallRequest::GuestAccess { vm, ref request } => {
                let request = request.clone();
                let result = self.call_slow(move |it| it.guest()?.access_guest(vm, request)).await;
                result.map_or_else(CallResponse::Rejected, CallResponse::GuestAccess)
            }
            CallRequest::Guest { vm } => {
                let result =
                    self.call_slow(move |hypervisor| hypervisor.guest()?.identity(vm)).await;
                result.map_or_else(CallResponse::Rejected, CallResponse::Guest)
            }
            CallRequest::Adopt { vm, ref name } => {
                let adopted = self.adopt(vm, name.clone()).await;
                adopted.map_or_else(CallResponse::Rejected, |domain| {
                    CallResponse::Domains(vec![domain])
                })
            }
            CallRequest::Domains { ref known } => {
                let known: BTreeSet<VmId> = known.iter().copied().collect();
                let is_unmanaged = move |id| !known.contains(&id);
                let result = self
                    .call_slow(move |hypervisor| hypervisor.unmanaged_domains(&is_unmanaged))
                    .await;
                result.map_or_else(CallResponse::Rejected, CallResponse::Domains)
            }
            _ => {
                let text = "agents do not support this request".to_owned();
                CallResponse::Rejected(CallRejection::Rejected(text))
            }
        }
    }

    /// Connects the caller to a guest's console or display. A separate task serves the session.
    async fn connect(
        &self,
        call: IncomingCall,
        vm: VmId,
        port: ConsoleKind,
    ) -> Result<(), SessionError> {
        match self.open_console(vm, port).await {
            Ok(OpenConsole { socket: local, history, permit }) => {
                let response = history.map_or(CallResponse::Done, CallResponse::Console);
                let remote = call.open_channel(&response).await?;
                tokio::spawn(async move {
                    let ended = tunnel::forward(local, remote).await;
                    tracing::debug!(%vm, %port, ?ended, "a console was closed");
                    drop(permit);
                });
                Ok(())
            }
            Err(rejection) => call.respond(&CallResponse::Rejected(rejection)).await,
        }
    }

    /// Opens a guest's console or display for one more viewer.
    pub(crate) async fn open_console(
        &self,
        vm: VmId,
        port: ConsoleKind,
    ) -> Result<OpenConsole, CallRejection> {
        let Ok(permit) = Arc::clone(&self.consoles).try_acquire_owned() else {
            return Err(CallRejection::Busy);
        };
        if let ConsoleKind::Port(port) = port {
            let socket = Box::pin(self.open_guest_port(vm, port)).await?;
            return Ok(OpenConsole { socket, history: None, permit });
        }
        if port == ConsoleKind::Vnc {
            let socket = self.open_port(vm, port).await?;
            return Ok(OpenConsole { socket, history: None, permit });
        }
        let socket = self.serial.join(vm, Box::pin(self.open_port(vm, port))).await?;
        // Reading the log after joining can repeat a few bytes, but loses none.
        let history = match self.console_tail(vm, SERIAL_HISTORY_BYTES).await {
            CallResponse::Console(history) => history,
            _ => Vec::new(),
        };
        Ok(OpenConsole { socket, history: Some(history), permit })
    }

    async fn open_port(&self, vm: VmId, port: ConsoleKind) -> Result<UnixStream, CallRejection> {
        let socket = self.call(move |hypervisor| hypervisor.guest()?.open_port(vm, port)).await?;
        let adopted = socket.set_nonblocking(true).and_then(|()| UnixStream::from_std(socket));
        adopted.map_err(|error| CallRejection::Unavailable(error.to_string()))
    }

    /// Runs a hypervisor call on a worker thread.
    async fn call<T: Send + 'static>(
        &self,
        operation: impl DriverCall<T>,
    ) -> Result<T, CallRejection> {
        self.workers.call(operation).await.map_err(rejection_of)
    }

    /// Runs a hypervisor call that may hang, for example on an unresponsive guest or disk. At most
    /// [`SLOW_CALLS_MAX`] such calls run at once, so that libvirt can still start and stop VMs.
    async fn call_slow<T: Send + 'static>(
        &self,
        operation: impl DriverCall<T>,
    ) -> Result<T, CallRejection> {
        let permit = timeout(PERMIT_TIMEOUT, Arc::clone(&self.slow_calls).acquire_owned()).await;
        let Ok(Ok(permit)) = permit else { return Err(CallRejection::Busy) };
        let call = self.workers.call_unlimited(move |hypervisor| {
            let _permit = permit;
            operation(hypervisor)
        });
        let result = timeout(CALL_TIMEOUT, call).await.unwrap_or(Err(HypervisorError::TimedOut));
        result.map_err(rejection_of)
    }

    /// Prepares to bring an existing libvirt domain under NovaCron's management. Creates links to
    /// the domain's disk files in the new VM's directory. The links are harmless if NovaCron never
    /// takes the domain over.
    async fn adopt(&self, vm: VmId, name: Name) -> Result<UnmanagedDomain, CallRejection> {
        if self.query_loop(|response_tx| LoopQuery::Owns(vm, response_tx)).await? {
            return Err(CallRejection::Rejected(
                "the domain is already a VM of this host".to_owned(),
            ));
        }
        let found = self.call_slow(move |hypervisor| {
            let found = hypervisor.unmanaged_domains(&|id| id == vm)?;
            let is_renamed = found.iter().any(|domain| domain.name != name.as_str());
            if is_renamed && !hypervisor.snapshots()?.list(vm)?.is_empty() {
                let text = "the domain has snapshots, so libvirt cannot rename it";
                return Err(HypervisorError::Refused(text.to_owned()));
            }
            Ok((found, hypervisor.definition(vm)?))
        });
        let (found, definition) = found.await?;
        let Some(mut domain) = found.into_iter().next() else {
            return Err(CallRejection::NotFound(
                "the domain no longer exists on this host".to_owned(),
            ));
        };
        let spec = match &mut domain.adoption {
            Ok(spec) => spec,
            Err(blockers) => return Err(CallRejection::Rejected(blockers.join("; "))),
        };
        for disk in &mut spec.disks {
            // Make each disk of the adopted domain a volume. Unlike ordinary disks, volumes survive
            // deletion of the VM and are never replaced by an empty disk when missing.
            disk.volume = Some(VolumeId::from_uuid(Uuid::now_v7()));
        }
        let files = spec.disks.iter().zip(&domain.disks);
        let files: Vec<_> = files.map(|(disk, at)| (disk.name.clone(), at.clone())).collect();
        let (vms, nvram) = (self.vms.clone(), domain.nvram.clone());
        let linked = blocking::run(move || {
            let saved = vms.save_definition(vm, &definition);
            saved.map_err(|error| {
                StorageError::Refused(format!(
                    "cannot save the original domain definition: {error}"
                ))
            })?;
            vms.link_disks(vm, &files)?;
            vms.link_nvram(vm, nvram.as_deref())
        })
        .await;
        linked.map_err(|error| CallRejection::Rejected(error.to_string()))?;
        Ok(domain)
    }

    /// Forces a VM off for a failure drill. The reconciler is not told, and has to notice.
    async fn kill(&self, vm: VmId) -> Result<(), CallRejection> {
        if !self.query_loop(|response_tx| LoopQuery::Owns(vm, response_tx)).await? {
            return Err(CallRejection::NotFound("the host has no such VM".to_owned()));
        }
        tracing::warn!(%vm, "killing the VM for a failure drill");
        self.call(move |hypervisor| hypervisor.destroy(vm)).await
    }

    async fn apply_request(&self, order: VolumeRequest) -> CallResponse {
        let vms = self.vms.clone();
        let done = if let VolumeRequest::Move { id, from, to, is_cancelled } = order {
            let ended = vms.volumes().await_move(id, [from, to], is_cancelled).await;
            let Some(done) = ended else { return CallResponse::InProgress };
            done
        } else {
            let done = blocking::run_long(move || vms.volumes().apply_request(&order)).await;
            done.unwrap_or_else(|error| Err(StorageError::Unavailable(error.to_string())))
        };
        done.map_or_else(
            |error| CallResponse::Rejected(CallRejection::Rejected(error.to_string())),
            |()| CallResponse::Done,
        )
    }

    async fn probe(
        &self,
        vm: VmId,
        to: &MigrationTarget,
        outbound: &MigrationSource,
    ) -> Result<MigrationProgress, CallRejection> {
        let host_state = self.query_loop(LoopQuery::HostState).await?;
        let desired = host_state.desired.vms.iter().find(|it| it.id == vm);
        let desired =
            desired.ok_or_else(|| CallRejection::NotFound("the host has no such VM".to_owned()))?;
        outbound.probe(desired, to).await.map_err(CallRejection::Unavailable)
    }

    async fn host_state(&self) -> CallResponse {
        self.query_loop(LoopQuery::HostState)
            .await
            .map_or_else(CallResponse::Rejected, CallResponse::HostState)
    }

    async fn query_loop<T>(
        &self,
        query: impl FnOnce(oneshot::Sender<Option<T>>) -> LoopQuery,
    ) -> Result<T, CallRejection> {
        let (response_tx, response_rx) = oneshot::channel();
        // The send fails only while the agent is shutting down.
        let _ = self.queries_tx.send(query(response_tx)).await;
        let response = response_rx.await.ok().flatten();
        response.ok_or_else(|| CallRejection::Unavailable(NOT_SYNCED.to_owned()))
    }

    async fn console_tail(&self, vm: VmId, bytes_max: u32) -> CallResponse {
        let vms = self.vms.clone();
        let read = blocking::run(move || vms.console_tail(vm, bytes_max)).await;
        match read {
            Ok(tail) => CallResponse::Console(tail),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                let text = "the VM has no console output on this host";
                CallResponse::Rejected(CallRejection::NotFound(text.to_owned()))
            }
            Err(error) => CallResponse::Rejected(CallRejection::Unavailable(error.to_string())),
        }
    }
}

fn rejection_of(error: HypervisorError) -> CallRejection {
    match error {
        HypervisorError::NotFound => {
            CallRejection::NotFound("the VM has no domain on this host".to_owned())
        }
        HypervisorError::Unreachable(_) | HypervisorError::Busy(_) | HypervisorError::TimedOut => {
            CallRejection::Unavailable(error.to_string())
        }
        HypervisorError::Refused(text) => CallRejection::Rejected(text),
    }
}
