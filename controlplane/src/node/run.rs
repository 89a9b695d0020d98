//! The composition root: starts a member's components and shuts them down.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use novacron_daemon::trace::SpanBatches;
use novacron_daemon::{Clock, systemd};
use novacron_protocol::limits::PEERS_MAX;
use novacron_protocol::wire::call::CallRejection;
use novacron_protocol::wire::hello::{HelloRejection, Peer};
use novacron_protocol::{DialAddress, MemberId, Millis};
use novacron_transport::pki::identity::IdentityError;
use novacron_transport::renew::{RenewError, keep_renewed};
use novacron_transport::{
    AuthorityError, CloseReason, ClusterAuthority, ConnectError, Endpoint, EndpointOptions,
    Identity, IdentityStore, LinkEvent, Links, RevokedSet, Session, TcpListen,
};
use tokio::net::TcpListener;
use tokio::runtime::Handle as Runtime;
use tokio::sync::{SetOnce, mpsc, oneshot};
use tokio::task::JoinHandle;

use crate::api::auth::ldap::{Directory, DirectoryError};
use crate::api::auth::oidc::{OidcError, OidcProvider};
use crate::api::{self, ApiContext};
use crate::audit::{AuditArchive, AuditError, AuditMaintenance, forward_to_syslog};
use crate::backup::BackupSource;
use crate::blobs::{self, BlobError, BlobStore};
use crate::cluster::ClusterHandle;
use crate::cluster::audit::Auditor;
use crate::config::Config;
use crate::federation::{Federation, FederationContext};
use crate::leader::{AGENT_QUEUE_MAX, LeaderLoop};
use crate::node::bootstrap::{self, BootstrapError};
use crate::node::formation::{Formation, FormationError};
use crate::node::recover_admin::AdminRecovery;
use crate::node::removal::{self, MemberRemoved};
use crate::peers::PeerSessions;
use crate::pki::{AuthorityStore, RotationTracker, TrustInstaller};
use crate::raft::net::mesh::RaftMesh;
use crate::raft::net::snapshot_transfer::SnapshotReceiver;
use crate::raft::{Driver, DriverError, DriverOptions, RaftHandle, SegmentStore, StoreError};
use crate::rpc::admission::{Admission, addresses, revoked_in};
use crate::rpc::authority::HostAuthorizer;
use crate::rpc::bandwidth_profile::BandwidthProfiles;
use crate::rpc::repository_relay::RepositoryRelay;
use crate::rpc::sessions::{ClusterInfo, MetricsServices, SessionServer};
use crate::rpc::site_links::SiteLinks;
use crate::secrets::identity_files;
use crate::secrets::{Keyring, KeyringError};
use crate::site_queues::SiteQueues;
use crate::tasks::LeaderTasks;
use crate::tasks::alert::AlertService;
use crate::tasks::blueprint::BlueprintService;
use crate::tasks::forecast::ForecastService;
use crate::tasks::git::GitService;
use crate::tasks::group::GroupService;
use crate::tasks::key_rotation::KeyRotation;
use crate::tasks::maintenance::MaintenanceContext;
use crate::tasks::power_saving::PowerSaver;
use crate::tasks::rebalance::RebalanceService;
use crate::tasks::resync::HostResyncer;
use crate::tasks::schedule::ClusterActions;
use crate::tasks::trash::TrashTimer;
use crate::tasks::upgrade::UpgradeService;
use crate::tasks::volume_move::VolumeMover;
use crate::telemetry::Telemetry;
use crate::telemetry::alert::AlertSender;
use crate::telemetry::export::{ExportError, Exporter};
use crate::telemetry::query::QueryService;
use crate::telemetry::spans::SpanForwarder;
use crate::threads;
use crate::tls::{self, CertificateError};
use crate::waiting::WaitingMachines;

/// Minimum interval between Raft snapshots, so that a burst of writes does not cause constant
/// snapshotting. The value is hand-tuned.
const SNAPSHOT_PAUSE: Duration = Duration::from_secs(5);
/// Number of log entries that compaction keeps before the snapshot index. A slightly lagging member
/// can catch up from them without a snapshot transfer.
const KEEP_ENTRIES: u64 = 2_000;
/// Timeout for Raft shutdown, which waits up to a second for a leadership transfer.
const RAFT_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// The Raft driver's task.
type DriverTask = JoinHandle<Result<(), DriverError>>;

/// Error that prevents a member from starting or continuing.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    #[error("{0}; run `novacron-controlplane init` or `join` first")]
    NoIdentity(IdentityError),
    #[error("the identity in the data directory belongs to a host, not a member")]
    NotAMember,
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    #[error(transparent)]
    Formation(#[from] FormationError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Driver(#[from] DriverError),
    #[error(transparent)]
    Keyring(#[from] KeyringError),
    #[error(transparent)]
    Audit(#[from] AuditError),
    #[error(transparent)]
    Oidc(#[from] OidcError),
    #[error(transparent)]
    Ldap(#[from] DirectoryError),
    #[error(transparent)]
    Export(#[from] ExportError),
    #[error("cannot open the image store: {0}")]
    Blobs(#[from] BlobError),
    #[error("cannot create the bandwidth profile directory: {0}")]
    BandwidthProfiles(std::io::Error),
    #[error("cannot listen on {addr}: {source}")]
    Listen { addr: std::net::SocketAddr, source: std::io::Error },
    #[error("cannot load the API certificate: {0}")]
    Certificate(#[from] CertificateError),
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
    #[error(transparent)]
    Removed(#[from] MemberRemoved),
    /// The Raft driver panicked. The panic message has already been printed.
    #[error("the Raft thread panicked; see the panic message above")]
    Panicked,
}

/// Runs the member in `config.data_dir` until it receives a stop signal.
///
/// # Errors
/// [`MemberError`] if startup fails, Raft fails, or the member is removed from the cluster.
pub async fn run(config: Config) -> Result<(), MemberError> {
    let clock = Clock::start();
    let dir = config.data_dir.clone();
    removal::check(&dir)?;
    let formation = Formation::start(&config).await?;
    if let Some(formation) = &formation {
        tokio::select! {
            enrolled = Box::pin(formation.enrol(&config, clock)) => enrolled?,
            () = systemd::stop_requested() => return Ok(()),
        }
    }
    let identity = Identity::load(&dir).map_err(MemberError::NoIdentity)?;
    let Peer::Member(own) = identity.peer() else { return Err(MemberError::NotAMember) };
    let authority = AuthorityStore::new(ClusterAuthority::load(&dir)?);
    let identity = IdentityStore::new(identity);
    let oidc = config.oidc.clone().map(|oidc| OidcProvider::new(oidc, clock)).transpose()?;
    let ldap = config.ldap.clone().map(Directory::new).transpose()?;
    let instance = config.member_name().map_or_else(|_| own.to_string(), |name| name.to_string());
    let own_spans = SpanBatches::take("novacron-controlplane", &instance);
    let spans = SpanForwarder::start(config.traces.as_ref(), own_spans)?;
    // Open the Raft log before writing any file. If the log is locked or has an unsupported format,
    // startup then fails without changing the data directory.
    let store = SegmentStore::open(&bootstrap::log_path(&dir))?;
    Box::pin(identity_files::protect(&config)).await?;
    // Run Raft and the QUIC connections to other members on the same thread. An incoming Raft
    // message can then be handled without waking another thread.
    let raft_runtime = threads::start_runtime("raft", 1).map_err(MemberError::Thread)?;
    let api_runtime = threads::for_api().map_err(MemberError::Thread)?;
    let tls = tls::start(&config, &identity.https_server_config(), clock)?;
    let endpoint = bind(&config, &identity, &raft_runtime)?;
    let listener = TcpListener::bind(config.api_listen)
        .await
        .map_err(|source| MemberError::Listen { addr: config.api_listen, source })?;
    let tunnel_listener = match config.tunnel_listen {
        Some(addr) => Some(
            TcpListener::bind(addr).await.map_err(|source| MemberError::Listen { addr, source })?,
        ),
        None => None,
    };

    let (peers, site_queues) = (PeerSessions::default(), SiteQueues::default());
    let mesh = RaftMesh::new(own, peers.clone());
    let (raft, mut driver_task) = start_driver(&config, own, store, &mesh, &raft_runtime)?;
    let cluster = ClusterHandle::new(raft.clone(), peers.clone(), clock);
    let keyring = Keyring::new(&config, cluster.clone(), peers.clone(), clock)?;
    tokio::spawn(keyring.clone().run());
    let audit = start_audit(&config, &cluster, &peers, clock)?;
    let auditor = Auditor::new(cluster.clone(), clock);
    let waiting = WaitingMachines::default();
    let admission = Admission {
        waiting: waiting.clone(),
        cluster: cluster.clone(),
        authority: authority.clone(),
        certificate_ttl: config.certificate_ttl(),
        grace: Millis(config.certificates.grace_s.saturating_mul(1000)),
        auditor: auditor.clone(),
        clock,
    };
    let blobs = BlobStore::open(&dir)?;
    let bandwidth_profiles =
        BandwidthProfiles::open(&dir, clock).map_err(MemberError::BandwidthProfiles)?;
    let (agent_events_tx, agent_events) = mpsc::channel(AGENT_QUEUE_MAX);

    let leader_queries = Arc::new(OnceLock::new());
    let leader = LeaderLoop {
        queries: Arc::clone(&leader_queries),
        audit: audit.clone(),
        keyring: keyring.clone(),
        raft: raft.clone(),
        peers: peers.clone(),
        clock,
        authority: authority.clone(),
        unreachable_after: Duration::from_millis(config.agents.disconnect_after_ms),
    };
    tokio::spawn(leader.run(agent_events));
    let (requests, tasks) = (Arc::default(), LeaderTasks::default());
    let upgrades = UpgradeService::new(
        cluster.clone(),
        peers.clone(),
        blobs.clone(),
        Arc::clone(&requests),
        clock,
    );
    tokio::spawn(tasks.clone().run(upgrades.clone()));
    tokio::spawn(tasks.clone().run(KeyRotation::new(
        &config,
        cluster.clone(),
        keyring.clone(),
        clock,
    )));
    let drill_endpoint = config.chaos.enabled.then(|| endpoint.clone());
    let (foreign_sessions_tx, foreign_sessions) = mpsc::channel(PEERS_MAX);
    let sessions = Arc::new(SessionServer {
        foreign_sessions: foreign_sessions_tx,
        drill_endpoint: drill_endpoint.clone(),
        upgrades,
        keyring: keyring.clone(),
        cluster: cluster.clone(),
        raft: raft.clone(),
        peers: peers.clone(),
        admission: admission.clone(),
        identity: Arc::clone(&identity),
        auditor: auditor.clone(),
        authorizer: HostAuthorizer::new(cluster.clone(), blobs.clone(), auditor.clone()),
        repositories: RepositoryRelay::new(cluster.clone(), keyring.clone(), auditor.clone()),
        audit: audit.clone(),
        blobs: blobs.clone(),
        metrics: SetOnce::new(),
        spans: spans.clone(),
        agent_events: agent_events_tx,
        snapshot_receiver: SnapshotReceiver::default(),
        cluster_info: ClusterInfo::follow(cluster.clone(), peers.clone()),
        bandwidth_profiles: bandwidth_profiles.clone(),
        site_links: SiteLinks::default(),
        site_queues: site_queues.clone(),
        mesh,
        runtime: Runtime::current(),
        raft_runtime,
    });
    tokio::spawn(Arc::clone(&sessions).run(endpoint.clone()));
    if let Some(formation) = formation {
        formation.admit_with(own, admission.clone());
    }
    let contacts = bootstrap::contacts(&dir)?;
    let contacts = contacts.into_iter().map(|member| (member.id, member.cluster)).collect();
    let links = maintain_links(endpoint.clone(), Arc::clone(&sessions), own, contacts);
    let links = tokio::spawn(links);
    tokio::spawn(sync_revocations(endpoint.clone(), cluster.clone()));

    // Loading the metrics history can take seconds, for which hosts that need a lease cannot wait.
    let telemetry = Telemetry::open(&config, cluster.clone(), peers.clone(), clock);
    let queries = QueryService::new(telemetry.clone());
    let (remote_write, otlp) = (&config.telemetry.remote_write, &config.telemetry.otlp_metrics);
    let exporter = Exporter::start(telemetry.clone(), remote_write, otlp, &dir)?;
    let _ = leader_queries.set(queries.clone());
    let _ = sessions.metrics.set(MetricsServices {
        telemetry: telemetry.clone(),
        queries: queries.clone(),
        exporter: exporter.clone(),
    });
    tokio::spawn(telemetry.clone().run());
    let alerts = AlertService {
        sender: AlertSender { cluster: cluster.clone(), keyring: keyring.clone(), clock },
        queries: queries.clone(),
        interval: Duration::from_millis(config.alerts.interval_ms),
    };
    tokio::spawn(tasks.clone().run(alerts));
    let groups = GroupService {
        cluster: cluster.clone(),
        peers: peers.clone(),
        queries: queries.clone(),
        clock,
    };
    tokio::spawn(tasks.clone().run(groups));
    let actions = ClusterActions { cluster: cluster.clone(), keyring: keyring.clone(), clock };
    tokio::spawn(tasks.clone().run(actions));
    let forecasts = ForecastService {
        telemetry: telemetry.clone(),
        queries: queries.clone(),
        step: Millis(config.telemetry.forecast_step_ms),
    };
    tokio::spawn(tasks.clone().run(forecasts));
    let rebalancer = RebalanceService {
        cluster: cluster.clone(),
        queries: queries.clone(),
        peers: peers.clone(),
        keyring: keyring.clone(),
        clock,
    };
    tokio::spawn(tasks.clone().run(rebalancer));
    let power_saver = PowerSaver {
        cluster: cluster.clone(),
        peers: peers.clone(),
        keyring: keyring.clone(),
        clock,
    };
    tokio::spawn(tasks.clone().run(power_saver));
    tokio::spawn(bandwidth_profiles.sweep(cluster.clone()));
    let resyncer = HostResyncer {
        cluster: cluster.clone(),
        peers: peers.clone(),
        keyring: keyring.clone(),
        clock,
    };
    tokio::spawn(tasks.clone().run(resyncer));
    tokio::spawn(tasks.clone().run(TrashTimer { cluster: cluster.clone(), clock }));
    tokio::spawn(tasks.clone().run(VolumeMover {
        cluster: cluster.clone(),
        peers: peers.clone(),
        clock,
    }));
    let installer = TrustInstaller {
        authority: authority.clone(),
        identity: Arc::clone(&identity),
        keyring: keyring.clone(),
        data_dir: dir.clone(),
    };
    tokio::spawn(installer.run(cluster.clone()));
    let tracker = RotationTracker {
        cluster: cluster.clone(),
        peers: peers.clone(),
        authority: authority.clone(),
        identity: Arc::clone(&identity),
        clock,
    };
    tokio::spawn(tracker.run());
    tokio::spawn(renew(Arc::clone(&identity), dir.clone(), admission, own));
    tokio::spawn(blobs::replicate(blobs.clone(), cluster.clone(), peers.clone(), clock));

    let recovery = AdminRecovery {
        config: config.clone(),
        member: own,
        cluster: cluster.clone(),
        authority: authority.clone(),
        clock,
    };
    recovery.start();

    tokio::spawn(tasks.clone().run(MaintenanceContext {
        source: BackupSource {
            keyring: keyring.clone(),
            cluster: cluster.clone(),
            blobs: blobs.clone(),
            authority: authority.clone(),
            clock,
        },
        peers: peers.clone(),
        scratch_dir: dir.clone(),
    }));

    let federation = Federation::new(FederationContext {
        cluster: cluster.clone(),
        endpoint: endpoint.clone(),
        peers: peers.clone(),
        keyring: keyring.clone(),
        blobs: blobs.clone(),
        auditor: auditor.clone(),
        queries: queries.clone(),
        clock,
    });
    let cluster_links = federation.links.clone();
    let reaches_cluster = move |peer| cluster_links.status(peer).reachable;
    exporter.sample_member(telemetry.clone(), Arc::clone(&requests), reaches_cluster);
    let context = ApiContext {
        site_queues,
        waiting,
        tasks: tasks.clone(),
        federation: federation.clone(),
        drill_endpoint,
        requests,
        keyring: keyring.clone(),
        cluster: cluster.clone(),
        peers,
        blobs,
        limits: config.limits,
        telemetry: telemetry.clone(),
        queries: queries.clone(),
        exporter: exporter.clone(),
        spans,
        oidc,
        ldap,
        auditor,
        audit,
        clock,
        authority,
    };
    let (stop_api, api_stopped) = oneshot::channel::<()>();
    let shutdown = async {
        let _ = api_stopped.await;
    };
    let router = api::router(context);
    federation.start(&tasks, router.clone(), foreign_sessions);
    let blueprints = BlueprintService {
        cluster: cluster.clone(),
        keyring: keyring.clone(),
        router: router.clone(),
        clock,
    };
    api_runtime.spawn(tasks.clone().run(blueprints));
    let git = GitService {
        cluster: cluster.clone(),
        keyring: keyring.clone(),
        router: router.clone(),
        clock,
    };
    api_runtime.spawn(tasks.clone().run(git));
    let tunnels = api::tunnel_router(endpoint.clone());
    if let Some(listener) = tunnel_listener {
        let (tls, never) = (Arc::clone(&tls), std::future::pending());
        api_runtime.spawn(api::serve(listener, tls, tunnels.clone(), config.limits, never));
    }
    let api = api_runtime.spawn(api::serve(
        listener,
        tls,
        router.merge(tunnels),
        config.limits,
        shutdown,
    ));

    systemd::ready(&format!("member {own} at {}", endpoint.local_addr()));
    tracing::info!(
        member = %own, quic = %endpoint.local_addr(), api = %config.api_listen,
        "member started"
    );
    let end = tokio::select! {
        () = systemd::stop_requested() => {
            tracing::info!("stopping");
            None
        }
        () = systemd::feed_watchdog(|| std::future::ready(())) => None,
        end = &mut driver_task => Some(end),
        by = wait_for_removal(links) => {
            tracing::error!(%by, "this member was removed from the cluster; shutting down");
            if let Err(error) = removal::write_marker(&dir, by) {
                tracing::error!(%error, "cannot record the removal; do not restart this member");
            }
            None
        }
    };
    systemd::stopping();
    raft.stop();
    let _ = stop_api.send(());
    let _ = api.await;
    // Keep sessions open until the driver exits, because leadership transfer needs them.
    let end = match end {
        Some(end) => Ok(end),
        None => tokio::time::timeout(RAFT_SHUTDOWN_TIMEOUT, driver_task).await,
    };
    endpoint.close(CloseReason::ShuttingDown).await;
    telemetry.flush().await;
    exporter.save().await;
    removal::check(&dir)?;
    match end {
        Ok(Ok(ended)) => Ok(ended?),
        Ok(Err(_)) => Err(MemberError::Panicked),
        Err(_) => {
            tracing::warn!("timed out waiting for Raft to stop");
            Ok(())
        }
    }
}

/// Opens the audit archive and starts the tasks that maintain and forward it.
fn start_audit(
    config: &Config,
    cluster: &ClusterHandle,
    peers: &PeerSessions,
    clock: Clock,
) -> Result<AuditArchive, AuditError> {
    let archive = AuditArchive::open(&config.data_dir)?;
    if let Some(server) = config.audit.syslog.clone() {
        tokio::spawn(forward_to_syslog(archive.clone(), cluster.clone(), clock, server));
    }
    let (cluster, peers, retention) = (cluster.clone(), peers.clone(), config.audit.retention());
    let maintenance =
        AuditMaintenance { archive: archive.clone(), cluster, peers, clock, retention };
    tokio::spawn(maintenance.run(config.data_dir.clone()));
    Ok(archive)
}

fn bind(
    config: &Config,
    identity: &Arc<IdentityStore>,
    raft_runtime: &Runtime,
) -> Result<Endpoint, MemberError> {
    let options = EndpointOptions {
        software: format!("novacron-controlplane {}", novacron_daemon::version()),
        tcp: TcpListen::Enabled,
        members_runtime: Some(raft_runtime.clone()),
        ..EndpointOptions::default()
    };
    Endpoint::bind(config.listen, Arc::clone(identity), options)
        .map_err(|source| MemberError::Listen { addr: config.listen, source })
}

fn start_driver(
    config: &Config,
    own: MemberId,
    store: SegmentStore,
    mesh: &RaftMesh,
    runtime: &tokio::runtime::Handle,
) -> Result<(RaftHandle, DriverTask), MemberError> {
    let options = DriverOptions {
        member: own,
        tick: config.tick(),
        election_ticks: config.raft.election_ticks as usize,
        heartbeat_ticks: config.raft.heartbeat_ticks as usize,
        snapshot_every: config.raft.snapshot_every,
        snapshot_pause: SNAPSHOT_PAUSE,
        keep_entries: KEEP_ENTRIES,
        nonce: rand::random(),
    };
    let (driver, handle) = Driver::open(options, Box::new(store), mesh.clone())?;
    Ok((handle, runtime.spawn(driver.run())))
}

/// Waits until a peer reports that this member was removed, and returns that peer.
async fn wait_for_removal(links: JoinHandle<Option<MemberId>>) -> MemberId {
    match links.await {
        Ok(Some(by)) => by,
        _ => std::future::pending().await,
    }
}

/// Maintains an outbound session to each other member. If a peer reports that this member has been
/// revoked, returns that peer's id.
async fn maintain_links(
    endpoint: Endpoint,
    sessions: Arc<SessionServer>,
    own: MemberId,
    contacts: Vec<(MemberId, DialAddress)>,
) -> Option<MemberId> {
    let (links, mut events) = Links::new(endpoint);
    links.set_members(&contacts);
    let mut states = sessions.cluster.watch_throttled();
    let mut known = contacts;
    let mut up: BTreeMap<MemberId, Session> = BTreeMap::new();
    loop {
        let members: Vec<_> = addresses(&states.current())
            .into_iter()
            .filter(|member| member.id != own)
            .map(|member| (member.id, member.cluster))
            .collect();
        if !members.is_empty() && members != known {
            links.set_members(&members);
            known = members;
        }
        tokio::select! {
            is_running = states.changed() => is_running.then_some(())?,
            event = events.recv() => match event? {
                LinkEvent::Failed(by, error) if is_removal(&error) => return Some(by),
                event => handle_link(event, &sessions, &mut up),
            },
        }
    }
}

fn handle_link(
    event: LinkEvent,
    sessions: &Arc<SessionServer>,
    up: &mut BTreeMap<MemberId, Session>,
) {
    match event {
        LinkEvent::Up(id, session) => {
            tracing::info!(member = %id, "connected");
            sessions.handle_dialled(id, session.clone());
            up.insert(id, session);
        }
        LinkEvent::Down(id, reason) => {
            tracing::info!(member = %id, %reason, "disconnected");
            if let Some(session) = up.remove(&id) {
                sessions.peers.remove(&session);
            }
        }
        LinkEvent::Failed(id, ConnectError::WrongMember { addr, found }) => {
            tracing::error!(
                member = %id, %addr, %found,
                "found a different member at this peer's address; if the cluster was restored \
                 from a backup, this member belongs to the old control plane and must be \
                 stopped"
            );
        }
        LinkEvent::Failed(id, ConnectError::Unresolved(error)) => {
            tracing::warn!(member = %id, %error, "cannot connect");
        }
        LinkEvent::Failed(id, error) => tracing::debug!(member = %id, %error, "cannot connect"),
    }
}

fn is_removal(error: &ConnectError) -> bool {
    matches!(error, ConnectError::Rejected { rejection: HelloRejection::Revoked, .. })
}

async fn sync_revocations(endpoint: Endpoint, cluster: ClusterHandle) {
    let mut states = cluster.watch_throttled();
    let mut current = RevokedSet::default();
    loop {
        let revoked = revoked_in(&states.current());
        if revoked != current {
            endpoint.set_revoked(revoked.clone());
            current = revoked;
        }
        if !states.changed().await {
            return;
        }
    }
}

/// Renews this member's certificate, signing it with the local copy of the CA.
async fn renew(
    identity: Arc<IdentityStore>,
    dir: impl AsRef<Path>,
    admission: Admission,
    own: MemberId,
) {
    let rejected = |detail| RenewError::Rejected(CallRejection::Rejected(detail));
    let sign =
        |csr: Vec<u8>| std::future::ready(admission.renew_member(&csr, own).map_err(rejected));
    keep_renewed(identity, dir.as_ref(), sign).await;
}
