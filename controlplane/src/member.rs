//! The composition root: everything a running member consists of, and how it ends.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use novacron_controlplane_core::State;
use novacron_daemon::{Clock, systemd};
use novacron_protocol::MemberId;
use novacron_protocol::wire::call::CallRefusal;
use novacron_protocol::wire::hello::{HelloRefusal, Peer};
use novacron_transport::identity::IdentityError;
use novacron_transport::renew::{RenewError, keep_renewed};
use novacron_transport::{
    AuthorityError, CloseReason, ClusterAuthority, ConnectError, Endpoint, EndpointOptions,
    Identity, IdentityStore, LinkEvent, Links, RevokedSet, Session, Tcp,
};
use tokio::net::TcpListener;
use tokio::runtime::Handle as Runtime;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

use crate::admission::{Admission, addresses};
use crate::api::{self, ApiContext};
use crate::audit::Auditor;
use crate::backup::{Backups, keep_backups};
use crate::blobs::{self, BlobError, BlobStore};
use crate::bootstrap::{self, BootstrapError};
use crate::cluster::Cluster;
use crate::config::Config;
use crate::leader::{HEARD_QUEUE_MAX, Leader};
use crate::mesh::Mesh;
use crate::peers::Peers;
use crate::raft::{Driver, DriverError, DriverOptions, Handle, Pair, SegmentStore, StoreError};
use crate::recall::recall;
use crate::removal::{self, Removed};
use crate::sessions::{Briefing, Sessions};
use crate::site_days::SiteDays;
use crate::snapshot_travel::Arrivals;
use crate::telemetry::{self, MetricStore};
use crate::threads;

/// Between two snapshots in a burst of writes (decision 31); set by hand.
const SNAPSHOT_PAUSE: Duration = Duration::from_secs(5);
/// Entries kept behind a snapshot, for members that are a little late.
const KEEP_ENTRIES: u64 = 2_000;
/// How long Raft may take to end: it waits for another leader for a second.
const RAFT_END: Duration = Duration::from_secs(2);

/// How Raft ended.
type DriverEnd = JoinHandle<Result<(), DriverError>>;

/// Why a member does not run, or no longer.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    #[error("{0}; run `novacron-controlplane init` or `join` first")]
    NoIdentity(IdentityError),
    #[error("the identity in the data directory is a host's, not a member's")]
    NotAMember,
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Driver(#[from] DriverError),
    #[error("cannot open the image store: {0}")]
    Blobs(#[from] BlobError),
    #[error("cannot make a directory for what links usually carry: {0}")]
    SiteDays(std::io::Error),
    #[error("cannot listen on {addr}: {source}")]
    Listen { addr: std::net::SocketAddr, source: std::io::Error },
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
    #[error(transparent)]
    Removed(#[from] Removed),
    /// A panic says why itself, where it happens.
    #[error("the Raft thread panicked; why stands above")]
    Panicked,
}

/// Runs the member whose things are in `config.data_dir` until it is told to stop.
pub async fn run(config: Config) -> Result<(), MemberError> {
    let clock = Clock::start();
    let dir = config.data_dir.clone();
    removal::check(&dir)?;
    let identity = Identity::load(&dir).map_err(MemberError::NoIdentity)?;
    let Peer::Member(own) = identity.peer() else { return Err(MemberError::NotAMember) };
    let authority = Arc::new(ClusterAuthority::load(&dir)?);
    let identity = IdentityStore::new(identity);
    // Raft and all that carries its messages share a runtime: between a packet and its answer nobody has to be woken.
    let pair = Pair::start().map_err(MemberError::Thread)?;
    let raft_runtime = pair.runtime().clone();
    let api_runtime = threads::for_api().map_err(MemberError::Thread)?;
    let endpoint = bind(&config, &identity, &raft_runtime)?;
    let listener = TcpListener::bind(config.api_listen)
        .await
        .map_err(|source| MemberError::Listen { addr: config.api_listen, source })?;

    let peers = Peers::default();
    let mesh = Mesh::new(own, peers.clone());
    let (raft, mut driver_end) = start_driver(&config, own, &mesh, &pair)?;
    let cluster = Cluster::new(raft.clone(), peers.clone(), clock);
    let auditor = Auditor::new(cluster.clone(), clock);
    let admission = Admission::new(
        cluster.clone(),
        Arc::clone(&authority),
        config.certificate_life(),
        auditor.clone(),
        clock,
    );
    let blobs = BlobStore::open(&dir)?;
    let metrics = MetricStore::new(clock);
    let site_days = SiteDays::open(&dir, clock).map_err(MemberError::SiteDays)?;
    let (heard_tx, heard) = mpsc::channel(HEARD_QUEUE_MAX);

    let leader = Leader {
        raft: raft.clone(),
        peers: peers.clone(),
        clock,
        authority: Arc::clone(&authority),
        silence_max: Duration::from_millis(config.agents.disconnect_after_ms),
    };
    tokio::spawn(leader.run(heard));
    let sessions = Arc::new(Sessions {
        cluster: cluster.clone(),
        raft: raft.clone(),
        peers: peers.clone(),
        admission: admission.clone(),
        auditor: auditor.clone(),
        blobs: blobs.clone(),
        metrics: metrics.clone(),
        heard: heard_tx,
        arrivals: Arrivals::default(),
        briefing: Briefing::follow(cluster.clone()),
        site_days: site_days.clone(),
        mesh,
        runtime: Runtime::current(),
        raft_runtime,
    });
    tokio::spawn(Arc::clone(&sessions).run(endpoint.clone()));
    let contacts = bootstrap::contacts(&dir)?;
    let contacts = contacts.into_iter().map(|member| (member.id, member.cluster)).collect();
    let links = keep_links(endpoint.clone(), sessions, own, contacts);
    let links = tokio::spawn(links);
    tokio::spawn(keep_revoked(endpoint.clone(), cluster.clone()));
    tokio::spawn(telemetry::sweep(metrics.clone(), cluster.clone()));
    tokio::spawn(site_days.sweep(cluster.clone()));
    tokio::spawn(recall(cluster.clone(), peers.clone(), clock));
    tokio::spawn(renew(Arc::clone(&identity), dir.clone(), admission, own));
    tokio::spawn(blobs::replicate(blobs.clone(), cluster.clone(), peers.clone(), clock));

    if let Some(schedule) = &config.backup {
        let backups = Backups {
            cluster: cluster.clone(),
            blobs: blobs.clone(),
            authority: Arc::clone(&authority),
            clock,
        };
        tokio::spawn(keep_backups(backups, schedule.clone()));
    }

    let context =
        ApiContext { cluster: cluster.clone(), peers, blobs, metrics, auditor, clock, authority };
    let (stop_api, api_stopped) = oneshot::channel::<()>();
    let shutdown = async {
        let _ = api_stopped.await;
    };
    let tls = Arc::clone(&identity);
    let router = api::router(context);
    let api = api_runtime.spawn(api::serve(
        listener,
        move || tls.https_server_config(),
        router,
        shutdown,
    ));

    systemd::ready(&format!("member {own} at {}", endpoint.local_addr()));
    tracing::info!(member = %own, quic = %endpoint.local_addr(), api = %config.api_listen, "member runs");
    let end = tokio::select! {
        () = systemd::stop_requested() => {
            tracing::info!("stopping");
            None
        }
        () = systemd::feed_watchdog(|| std::future::ready(())) => None,
        end = &mut driver_end => Some(end),
        by = refused(links) => {
            tracing::error!(%by, "this member was removed from the cluster: it ends for good");
            if let Err(error) = removal::note(&dir, by) {
                tracing::error!(%error, "cannot note that; do not start it again");
            }
            None
        }
    };
    systemd::stopping();
    raft.stop();
    let _ = stop_api.send(());
    let _ = api.await;
    // The lead is handed over by messages: sessions stay until the driver has ended.
    let end = match end {
        Some(end) => Ok(end),
        None => tokio::time::timeout(RAFT_END, driver_end).await,
    };
    endpoint.close(CloseReason::ShuttingDown).await;
    removal::check(&dir)?;
    match end {
        Ok(Ok(ended)) => Ok(ended?),
        Ok(Err(_)) => Err(MemberError::Panicked),
        Err(_) => {
            tracing::warn!("Raft takes long to end");
            Ok(())
        }
    }
}

fn bind(
    config: &Config,
    identity: &Arc<IdentityStore>,
    raft_runtime: &Runtime,
) -> Result<Endpoint, MemberError> {
    let options = EndpointOptions {
        software: concat!("novacron-controlplane ", env!("CARGO_PKG_VERSION")).into(),
        tcp: Tcp::Served,
        members_runtime: Some(raft_runtime.clone()),
        ..EndpointOptions::default()
    };
    Endpoint::bind(config.listen, Arc::clone(identity), options)
        .map_err(|source| MemberError::Listen { addr: config.listen, source })
}

fn start_driver(
    config: &Config,
    own: MemberId,
    mesh: &Mesh,
    pair: &Pair,
) -> Result<(Handle, DriverEnd), MemberError> {
    let store = SegmentStore::open(&bootstrap::log_path(&config.data_dir))?;
    let options = DriverOptions {
        member: own,
        tick: config.tick(),
        election_ticks: config.raft.election_ticks as usize,
        heartbeat_ticks: config.raft.heartbeat_ticks as usize,
        read_lease: Duration::from_millis(config.raft.read_lease_ms),
        snapshot_every: config.raft.snapshot_every,
        snapshot_pause: SNAPSHOT_PAUSE,
        keep_entries: KEEP_ENTRIES,
        nonce: rand::random(),
    };
    let (driver, handle) = Driver::open(pair, options, Box::new(store), mesh.clone())?;
    Ok((handle, pair.runtime().spawn(driver.run())))
}

/// Waits until another member says that this one was removed; gives that other.
async fn refused(links: JoinHandle<Option<MemberId>>) -> MemberId {
    match links.await {
        Ok(Some(by)) => by,
        _ => std::future::pending().await,
    }
}

/// Keeps a dialled session to each other member; calls leave by these. Ends when
/// one of them refuses this member for good.
async fn keep_links(
    endpoint: Endpoint,
    sessions: Arc<Sessions>,
    own: MemberId,
    contacts: Vec<(MemberId, std::net::SocketAddr)>,
) -> Option<MemberId> {
    let (links, mut events) = Links::new(endpoint);
    links.set_members(&contacts);
    let mut states = sessions.cluster.watch_throttled();
    let mut known = contacts;
    let mut up: BTreeMap<MemberId, Session> = BTreeMap::new();
    loop {
        let members: Vec<_> = addresses(&states.look())
            .into_iter()
            .filter(|member| member.id != own)
            .map(|member| (member.id, member.cluster))
            .collect();
        if !members.is_empty() && members != known {
            links.set_members(&members);
            known = members;
        }
        tokio::select! {
            goes_on = states.changed() => goes_on.then_some(())?,
            event = events.recv() => match event? {
                LinkEvent::Failed(by, error) if is_removal(&error) => return Some(by),
                event => handle_link(event, &sessions, &mut up),
            },
        }
    }
}

fn handle_link(event: LinkEvent, sessions: &Arc<Sessions>, up: &mut BTreeMap<MemberId, Session>) {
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
        LinkEvent::Failed(id, ConnectError::Another { addr, found }) => {
            tracing::error!(
                member = %id, %addr, %found,
                "another member is at its address; if the cluster was restored from a backup, this \
                 member is of the lost one: stop it"
            );
        }
        LinkEvent::Failed(id, error) => tracing::debug!(member = %id, %error, "cannot connect"),
    }
}

fn is_removal(error: &ConnectError) -> bool {
    matches!(error, ConnectError::Refused { refusal: HelloRefusal::Revoked, .. })
}

async fn keep_revoked(endpoint: Endpoint, cluster: Cluster) {
    let mut states = cluster.watch_throttled();
    let mut current = RevokedSet::default();
    loop {
        let revoked = revoked_in(&states.look());
        if revoked != current {
            endpoint.set_revoked(revoked.clone());
            current = revoked;
        }
        if !states.changed().await {
            return;
        }
    }
}

fn revoked_in(state: &State) -> RevokedSet {
    RevokedSet {
        peers: state.revoked().copied().collect(),
        replaced: state.returned().map(|(host, at)| (Peer::Host(host), at)).collect(),
        first_member: state.restoration().map(|from| from.first_member).unwrap_or_default(),
        ..RevokedSet::default()
    }
}

/// A member signs its own new certificates.
async fn renew(
    identity: Arc<IdentityStore>,
    dir: impl AsRef<Path>,
    admission: Admission,
    own: MemberId,
) {
    let refused = |detail| RenewError::Refused(CallRefusal::Rejected(detail));
    let ask = |csr: Vec<u8>| std::future::ready(admission.renew_member(&csr, own).map_err(refused));
    keep_renewed(identity, dir.as_ref(), ask).await;
}
