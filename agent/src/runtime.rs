//! The running agent: one event loop that owns the reconciler and dispatches its actions.
//!
//! The loop handles control-plane messages, connection events and timers. It never blocks:
//! hypervisor calls, image downloads and journal writes run in the background and send their
//! results to the loop. VMs keep running when the control plane is unreachable and when the agent
//! restarts.

mod admin_requests;
pub mod admin_socket;
mod bmc_watch;
mod calls;
pub mod check;
mod drift_check;
mod event_loop;
mod executor;
mod health;
mod input;
mod io_retry;
mod journal_writer;
mod lease;
mod local_backups;
mod local_client;
mod local_vms;
mod replica_tracker;
mod reporter;
mod saved_guest;
mod schedules;
mod shutdown;
mod site_page;
mod snapshots;
mod standby;
mod traces;
mod ups_watch;
mod usb_watch;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use calls::HypervisorCalls;
use drift_check::DriftCheckQueue;
use executor::Executor;
use input::LoopInput;
use journal_writer::JournalWriter;
use lease::LeaseHolder;
use local_client::LocalClient;
use novacron_agent_core::heartbeat::HeartbeatTimer;
use novacron_agent_core::site::SiteOptions;
use novacron_agent_core::{HostReconciler, TaskOutcome};
use novacron_daemon::trace::SpanBatches;
use novacron_daemon::{Clock, clock, systemd};
use novacron_protocol::host::HostInventory;
use novacron_protocol::scheduling::device::DeviceReport;
use novacron_protocol::site::credential::DesiredCredential;
use novacron_protocol::site::lease::WITH_WATCHDOG;
use novacron_protocol::storage::drive::HostDrives;
use novacron_protocol::storage::pool::PoolReport;
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::site::SiteMessage;
use novacron_protocol::{Generation, HostId, MemberId, Millis, Name, VmId};
use novacron_repository::access::{StepServer, StoreClient};
use novacron_transport::pki::identity::IdentityError;
use novacron_transport::renew::keep_renewed;
use novacron_transport::uplinks::Uplinks;
use novacron_transport::{AllMembersGuard, Identity, IdentityStore};
use replica_tracker::ReplicationTracker;
use reporter::Reporter;
use schedules::{ScheduleRunner, VmActions};
use shutdown::ShutdownDriver;
use site_page::SitePage;
use standby::StandbyStock;
use tokio::sync::{mpsc, oneshot, watch};
use traces::TaskTraces;
use uuid::Uuid;

use crate::backup::restore::Restorer;
use crate::backup::runner::BackupRunner;
use crate::config::Config;
use crate::control::bandwidth_caps::CappedLink;
use crate::control::diagnosis::UplinkDiagnosis;
use crate::control::members::{MembersError, MembersFile};
use crate::control::repository_link::RepositoryLink;
use crate::control::rpc::{LoopQuery, RpcHandler};
use crate::control::site_peers::SitePeers;
use crate::control::unlock;
use crate::control::uplink::{self, Uplink};
use crate::files::make_dir;
use crate::host_keys::{HostKeyError, HostKeys};
use crate::hypervisor::witness::NoHypervisor;
use crate::hypervisor::workers::HypervisorWorkers;
use crate::hypervisor::{self, EventSink, HostInfo, Hypervisor, HypervisorError, HypervisorResult};
use crate::journal::signature::SignatureVerifier;
use crate::journal::{self, JournalError, JournalStore};
use crate::migration::{MigrationCache, MigrationDestination, MigrationRequest, MigrationSource};
use crate::replication::{ReplicaStore, Replicator, SyncReplicator};
use crate::storage::capacity::DiskGauge;
use crate::storage::copy::DiskCopier;
use crate::storage::images::ImageStore;
use crate::storage::layout::VmFiles;
use crate::storage::monitor::PoolMonitor;
use crate::storage::trash::{self, TrashParts};
use crate::telemetry::collect::{AssignedVms, Collector, SharedUsage};
use crate::telemetry::sender::SampleSender;
use crate::transfers::throttle::LinkThrottle;

/// A fatal error at startup or in the event loop.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("the identity in {0} belongs to a control-plane member, not a host")]
    NotAHost(String),
    #[error(
        "cannot run as a witness host: this host has VMs or replicas, or is a standby host; unset \
         `witness`, and move them away first"
    )]
    NotEmpty,
    #[error(transparent)]
    Keys(#[from] HostKeyError),
    #[error(transparent)]
    Members(#[from] MembersError),
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error(transparent)]
    Hypervisor(#[from] HypervisorError),
    #[error("{context}: {source}")]
    Io { context: String, source: std::io::Error },
    #[error("{0}")]
    Config(String),
}

/// Capacity of the event loop's input queue. When it is full, workers wait and hypervisor events
/// are dropped; the next hypervisor poll detects the missed changes.
const INPUTS_MAX: usize = 1024;

/// Runs the agent until `stop` completes.
///
/// # Errors
/// If the data directory, identity or journal is unusable, or a journal or lease write fails.
pub async fn run(config: Config, stop: impl Future<Output = ()>) -> Result<(), RunError> {
    let open = |config: &Config, _: HostId, events: EventSink| {
        if config.witness {
            let driver: Arc<dyn Hypervisor> = Arc::new(NoHypervisor);
            return Ok(driver);
        }
        let (uri, bridge) = (&config.hypervisor, config.bridge.clone());
        hypervisor::open(uri, config.acceleration, bridge, &config.data_dir, events)
    };
    Box::pin(run_with(config, open, stop)).await
}

/// Like [`run`], with the driver that `open` returns for this host.
///
/// # Errors
/// As for [`run`], or if `open` fails.
pub async fn run_with(
    config: Config,
    open: impl FnOnce(&Config, HostId, EventSink) -> HypervisorResult<Arc<dyn Hypervisor>>,
    stop: impl Future<Output = ()>,
) -> Result<(), RunError> {
    let io =
        |context: &Path, source| RunError::Io { context: context.display().to_string(), source };
    let data_dir = config.data_dir.clone();
    make_dir(&data_dir).map_err(|error| io(&data_dir, error))?;
    let keys = HostKeys::open(&config)?;
    let identity = Identity::load(&data_dir)?;
    let Peer::Host(host_id) = identity.peer() else {
        return Err(RunError::NotAHost(data_dir.display().to_string()));
    };
    keys.record_host(host_id).map_err(HostKeyError::from)?;
    let identity = IdentityStore::new(identity);
    Uplinks::install(&config.uplinks);
    let members = MembersFile::open(&data_dir)?;
    let bind = || {
        uplink::bind(&identity, config.port, members.list())
            .map_err(|error| io(Path::new("UDP socket"), error))
    };
    let (mut stop, mut endpoint) = (Box::pin(stop), None);
    // Without their keys, encrypted disks would seem to be lost.
    if keys.is_locked()
        || !keys.has_storage_keys() && VmFiles::has_encrypted_files(&config.vms_dir())
    {
        let status = "locked; waiting for the control plane or another host of the site";
        tracing::warn!("this host is {status}");
        systemd::ready(status);
        tokio::select! {
            () = Box::pin(unlock::wait(&keys, endpoint.insert(bind()?), members.list(), &data_dir)) => {}
            () = systemd::feed_watchdog(async || {}) => {}
            () = &mut stop => return Ok(()),
        }
    }
    keys.load()?;
    let signatures = SignatureVerifier::new(host_id, Arc::clone(&identity));
    let (journal, found) = JournalStore::open(&data_dir.join(journal::DIR), |set| {
        signatures.is_valid_in_journal(set)
    })?;
    // An empty journal must not end a strict policy.
    if found.desired.generation > Generation(0) {
        keys.follow(found.desired.encryption.as_deref(), found.desired.site.as_deref());
    }
    // Without a hypervisor, the agent would report running guests as gone.
    let assigned = &found.desired;
    let is_unused =
        assigned.vms.is_empty() && assigned.replicas.is_empty() && assigned.standby.is_empty();
    if config.witness && !is_unused {
        return Err(RunError::NotEmpty);
    }
    let (images_dir, vms_dir) = (config.images_dir(), config.vms_dir());
    make_dir(&images_dir).map_err(|error| io(&images_dir, error))?;
    let images = ImageStore::open(images_dir.clone()).map_err(|error| io(&images_dir, error))?;
    let images = Arc::new(images);
    let files = VmFiles::open(&data_dir, vms_dir.clone())
        .map_err(|error| io(&vms_dir, error))?
        .with_private_dir(images_dir.clone())
        .with_topology(config.topology().map_err(|error| RunError::Config(error.to_string()))?);
    let epochs = files
        .resident_epochs()
        .inspect_err(|error| tracing::warn!(%error, "cannot read the epochs of this host's VMs"))
        .unwrap_or_default();
    files.dirs().configure(&found.desired.pools);
    files.trash().handle_desired(&found.desired);
    let trash = files.trash().clone();

    let throttle = Arc::new(LinkThrottle::default());
    let repository_link = Arc::new(RepositoryLink::new());
    let members_link = Arc::clone(&repository_link);
    let store_client = StoreClient { throttle: Some(throttle.hook()), members: Some(members_link) };
    let admin_socket = admin_socket::listen(&data_dir)
        .map_err(|error| io(&data_dir.join(admin_socket::SOCKET), error))?;
    let (inputs_tx, inputs_rx) = mpsc::channel(INPUTS_MAX);
    let (queries_tx, queries_rx) = mpsc::channel(1);
    let hypervisor = open(&config, host_id, sink(inputs_tx.clone()))?;
    let workers = HypervisorWorkers::new(&hypervisor);
    let copier = DiskCopier::new(&hypervisor, files.clone(), Arc::clone(&images));
    copier.end_stale_captures();
    let pools = PoolMonitor::new(copier.clone());
    let rpc_handler = RpcHandler::new(copier.clone(), workers.clone(), queries_tx)
        .with_maintenance(StepServer::new(store_client.clone()));
    let drives = rpc_handler.drives.clone();
    let local_client = LocalClient { inputs_tx: inputs_tx.clone(), consoles: rpc_handler.clone() };
    let (uplink, links_rx, messages_rx) =
        Uplink::start(endpoint.map_or_else(bind, Ok)?, &data_dir, rpc_handler);
    repository_link.connect(&uplink.links());

    let needs_images = hypervisor.needs_images();
    let migration_cache =
        MigrationCache::open(config.migration_cache_dir(), config.migration_cache);
    let (migrations_tx, migrations_rx) = mpsc::channel(1);
    let (wall, (jobs_tx, jobs_rx)) = (Clock::start(), watch::channel(BTreeMap::new()));
    let backups = BackupRunner::new(
        &data_dir.join("backups"),
        copier.clone(),
        store_client.clone(),
        uplink.transfers().clone(),
        wall,
    );
    let replica_store = ReplicaStore::open(files.clone(), wall);
    let inbound = MigrationDestination::new(
        workers.clone(),
        files.clone(),
        Arc::clone(&images),
        migration_cache.clone(),
        migrations_tx,
    );
    let (site_peers, site_rx) = SitePeers::new(uplink.endpoint().clone());
    site_peers.sync(&found.desired);
    uplink.receive(
        inbound,
        replica_store.clone(),
        Arc::clone(&images),
        site_peers.clone(),
        keys.clone(),
    );
    let downloads = needs_images.then(|| (Arc::clone(&images), uplink.blobs()));
    let stock = StandbyStock::start(downloads, replica_store.watch());
    let replicator = Replicator::new(
        copier.clone(),
        uplink.links(),
        uplink.transfers().clone(),
        wall,
        jobs_rx.clone(),
    );
    let ((core_calls_tx, core_calls_rx), (sync_vms_tx, sync_vms_rx)) =
        (mpsc::channel(1), watch::channel(Vec::new()));
    let sync = SyncReplicator::new(files.clone(), uplink.links(), wall, core_calls_tx);
    let shutdown = ShutdownDriver {
        replica_store: replica_store.clone(),
        inputs_tx: inputs_tx.clone(),
        links: uplink.links(),
        jobs_rx,
        statuses_rx: replicator.statuses(),
    };
    let outage = Box::pin(ups_watch::outage(inputs_tx.clone()));
    let stop = async move {
        let ups = tokio::select! {
            () = stop => None,
            ups = outage => Some(ups),
        };
        let Some(ups) = ups else {
            // The instances of a cloud host do not depend on this machine.
            Box::pin(shutdown.run(needs_images)).await;
            return Ok(());
        };
        Box::pin(shutdown.finish(false)).await;
        let context = "cannot power the machine off".to_owned();
        Box::pin(ups_watch::halt(&ups)).await.map_err(|source| RunError::Io { context, source })
    };
    let replication = ReplicationTracker::new(
        replica_store.clone(),
        jobs_tx,
        replicator.statuses(),
        (sync_vms_tx, sync.statuses()),
    );
    let outbound = MigrationSource::new(
        workers.clone(),
        uplink.links(),
        uplink.transfers().clone(),
        files.clone(),
        images,
        migration_cache.clone(),
        config.multifd,
    )
    .with_replicas(sync.clone());
    let threads = |error| io(Path::new("threads"), error);
    let calls = HypervisorCalls::new(workers, inputs_tx.clone());
    let journal = JournalWriter::start(journal, inputs_tx.clone()).map_err(threads)?;
    let restorer = Restorer::new(copier.clone(), store_client.clone(), uplink.transfers().clone());
    let local_backups = local_backups::LocalBackupService {
        inputs_tx: inputs_tx.clone(),
        copier: copier.clone(),
        client: store_client.clone(),
    };
    let mut executor =
        Executor::new(calls, copier, replica_store.clone(), &uplink, journal, outbound, restorer);
    if needs_images {
        executor.network.enable(&data_dir, uplink.links());
    }
    let name = config.host_name().map_err(RunError::Config)?;
    if let Some(spans) = SpanBatches::take("novacron-agent", name.as_str()) {
        tokio::spawn(traces::upload(spans, uplink.links()));
    }
    let mut lease =
        LeaseHolder::open(&config, host_id, needs_images).map_err(|error| io(&data_dir, error))?;
    let options = SiteOptions {
        inherited: lease.held(),
        lease_min: if config.watchdog.is_some() { WITH_WATCHDOG } else { Millis::ZERO },
        heartbeat_interval: config.heartbeat_interval(),
        ..SiteOptions::new(host_id, Uuid::new_v4().as_u64_pair().1, wall.timestamp())
    };
    let mut core = HostReconciler::new(clock::since_boot(), found, options);
    core.await_desired_set(clock::since_boot());
    core.handle_resident_epochs(epochs);
    // The lease file lists the VMs to kill if this host's lease expires. Rebuild that list from the
    // agent's saved state. The previous agent process may have exited between saving its state and
    // updating the list.
    lease.sync_protected(&core).map_err(lease_file_error)?;
    local_backups.recover(&core);
    backups.recover(&core);
    tracing::info!(host = %host_id, %name, generation = %core.generation(), "agent starting");
    let storage_pools = Arc::clone(files.dirs());
    let samples = SampleSender::start(&data_dir, config.telemetry, &uplink, host_id, wall);
    let collector = Collector::new(
        config.metrics_interval(),
        &hypervisor,
        sink(inputs_tx.clone()),
        Arc::clone(&storage_pools),
        uplink.links(),
        uplink.transfers().clone(),
        wall,
    )
    .with_drives(drives.clone());
    let actions = VmActions {
        inputs_tx: inputs_tx.clone(),
        workers: HypervisorWorkers::new(&hypervisor),
        backups: backups.clone(),
    };
    let schedules = ScheduleRunner::open(&data_dir, actions, uplink.links(), wall);
    let (credentials_tx, credentials_rx) = watch::channel(site_page::credentials(core.desired()));
    let page = config.site_page.map(|address| SitePage {
        address,
        data_dir: data_dir.clone(),
        host: name.clone(),
        client: local_client.clone(),
        credentials_rx,
    });
    let _page = page.map(SitePage::start).transpose().map_err(threads)?;
    let (usb_tx, usb_rx) = watch::channel(DeviceReport::default());
    let usb = usb_watch::run(inputs_tx.clone(), HypervisorWorkers::new(&hypervisor), usb_tx);
    let has_hardware = config.has_hardware();
    let mut agent = Agent {
        core,
        lease,
        signatures,
        keys,
        volumes_rx: files.volumes().watch(),
        trash_rx: trash.watch(),
        drives_rx: drives.watch(),
        pool_reports_rx: pools.watch(),
        pools,
        mounts_rx: files.dirs().watch(),
        gauge: DiskGauge::new(files.clone(), config.migration_cache_dir()),
        files,
        usb_rx,
        usage: collector.usage(),
        reporter: Reporter::default(),
        heartbeat_timer: HeartbeatTimer::default(),
        leader_search: None,
        samples: samples.clone(),
        link: None,
        throttle,
        site_peers,
        site_rx,
        credentials_tx,
        stock,
        host_info: None,
        inventory: None,
        described: false,
        name,
        failures: BTreeMap::new(),
        diagnosis: UplinkDiagnosis::new(clock::since_boot()),
        clock: Clock::start(),
        config,
        executor,
        traces: TaskTraces::default(),
        drift_checks: DriftCheckQueue::default(),
        migration_cache: migration_cache.clone(),
        members,
        handovers: BTreeMap::new(),
        trusted_at: None,
        scheduled_actions: BTreeMap::new(),
        queries_rx,
        migrations_rx,
        replication,
        local_backups,
        backups: backups.clone(),
    };
    uplink.links().set_pacing(agent.pacing());
    uplink.set_members(agent.members.list());
    systemd::ready("running");
    let alive = || alive(inputs_tx.clone());
    let ended = tokio::select! {
        ended = agent.run_loop(&uplink, inputs_rx, links_rx, messages_rx) => ended,
        ended = stop => ended,
        () = admin_socket::serve(admin_socket, local_client) => Ok(()),
        () = systemd::feed_watchdog(alive) => Ok(()),
        () = migration_cache.run_cleanup(async |vms| uplink.existing(vms).await) => Ok(()),
        () = Box::pin(collector.run(samples, || assigned_vms(inputs_tx.clone()))) => Ok(()),
        () = Box::pin(bmc_watch::run(inputs_tx.clone())) => Ok(()),
        () = Box::pin(io_retry::run(inputs_tx.clone(), HypervisorWorkers::new(&hypervisor))) => Ok(()),
        () = Box::pin(usb), if has_hardware => Ok(()),
        () = replicator.run() => Ok(()),
        () = Box::pin(sync.run(sync_vms_rx)) => Ok(()),
        () = Box::pin(input::forward_calls(core_calls_rx, inputs_tx.clone())) => Ok(()),
        () = Box::pin(backups.report(uplink.links())) => Ok(()),
        () = Box::pin(schedules.run()) => Ok(()),
        () = replica_store.monitor_mounts() => Ok(()),
        () = storage_pools.monitor() => Ok(()),
        () = Box::pin(drives.run(hypervisor.cloud().is_none())) => Ok(()),
        () = trash.maintain(None, trash::DIRECTORY_INTERVAL) => Ok(()),
        () = keep_renewed(identity, &data_dir, async |csr| uplink.renew(csr).await) => Ok(()),
    };
    systemd::stopping();
    tracing::info!(running_vms = agent.core.running(), "agent stopping");
    if let Some(link) = &agent.link {
        link.save();
    }
    uplink.close().await;
    ended
}

fn lease_file_error(source: std::io::Error) -> RunError {
    RunError::Io { context: "cannot write lease file".to_owned(), source }
}

/// State owned by the event loop.
struct Agent {
    core: HostReconciler,
    lease: LeaseHolder,
    signatures: SignatureVerifier,
    keys: HostKeys,
    files: VmFiles,
    gauge: DiskGauge,
    drives_rx: watch::Receiver<HostDrives>,
    usb_rx: watch::Receiver<DeviceReport>,
    usage: SharedUsage,
    reporter: Reporter,
    heartbeat_timer: HeartbeatTimer,
    leader_search: Option<AllMembersGuard>,
    samples: SampleSender,
    site_peers: SitePeers,
    site_rx: mpsc::Receiver<(HostId, SiteMessage)>,
    /// The credentials that the site page accepts.
    credentials_tx: watch::Sender<Vec<DesiredCredential>>,
    stock: StandbyStock,
    throttle: Arc<LinkThrottle>,
    /// The generation of the desired state whose site and foreign clusters the endpoint trusts.
    trusted_at: Option<Generation>,
    /// Limits the bandwidth used between this host and the control plane. `None` until a limit is
    /// configured.
    link: Option<CappedLink>,
    /// Description of this host's resources, reported to the control plane. `None` until the
    /// hypervisor has supplied the host's details.
    inventory: Option<HostInventory>,
    /// Whether the hypervisor has been asked for host information. Reset if the request fails, so
    /// that it is repeated.
    described: bool,
    /// The latest host information from the hypervisor.
    host_info: Option<HostInfo>,
    name: Name,
    /// The last connection error per member, to avoid logging it repeatedly.
    failures: BTreeMap<MemberId, String>,
    diagnosis: UplinkDiagnosis,
    clock: Clock,
    config: Config,
    executor: Executor,
    traces: TaskTraces,
    drift_checks: DriftCheckQueue,
    migration_cache: MigrationCache,
    members: MembersFile,
    /// VMs that have migrated to this host but are not resumed yet. Each has a channel for sending
    /// the result to the waiting migration source.
    handovers: BTreeMap<VmId, oneshot::Sender<bool>>,
    /// The schedules that wait for the outcome of a VM's task.
    scheduled_actions: BTreeMap<VmId, oneshot::Sender<TaskOutcome>>,
    queries_rx: mpsc::Receiver<LoopQuery>,
    migrations_rx: mpsc::Receiver<MigrationRequest>,
    /// This host's detached volumes.
    volumes_rx: watch::Receiver<Vec<Volume>>,
    trash_rx: watch::Receiver<TrashParts>,
    pools: PoolMonitor,
    pool_reports_rx: watch::Receiver<Vec<PoolReport>>,
    /// The local pools that are mounted.
    mounts_rx: watch::Receiver<BTreeSet<Option<Name>>>,
    replication: ReplicationTracker,
    local_backups: local_backups::LocalBackupService,
    backups: BackupRunner,
}

fn sink(inputs_tx: mpsc::Sender<LoopInput>) -> EventSink {
    Arc::new(move |event| {
        // Dropping a hypervisor event on a full queue is safe, because the next hypervisor poll
        // sees the change.
        let _ = inputs_tx.try_send(LoopInput::Hypervisor(event));
    })
}

/// Asks the event loop which VMs to sample.
async fn assigned_vms(inputs_tx: mpsc::Sender<LoopInput>) -> Option<AssignedVms> {
    let (response_tx, response_rx) = oneshot::channel();
    inputs_tx.send(LoopInput::AssignedVms(response_tx)).await.ok()?;
    response_rx.await.ok()?
}

/// Completes once the event loop has handled a liveness probe.
async fn alive(inputs_tx: mpsc::Sender<LoopInput>) {
    let (response_tx, response_rx) = oneshot::channel();
    if inputs_tx.send(LoopInput::Alive(response_tx)).await.is_ok() {
        let _ = response_rx.await;
    }
}
