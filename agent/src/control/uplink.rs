//! Sessions to the control-plane members and to other agents. Messages go to the event loop and
//! RPCs to their handlers.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use novacron_hde::delta::{self, BaseSignature, Chunking};
use novacron_protocol::encoding::codec;
use novacron_protocol::limits::{FRAME_BYTES_MAX, SITE_PEERS_MAX};
use novacron_protocol::site::transfer::{TransferClass, TransferDirection};
use novacron_protocol::storage::image::ImageChunk;
use novacron_protocol::vm::ConsoleKind;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::agent::ToAgent;
use novacron_protocol::wire::authority::Recipient;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::fault::NodeFault;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::join::MemberAddress;
use novacron_protocol::{
    ByteCount, ClusterId, DialAddress, Digest, HostId, ImageId, MemberId, VmId,
};
use novacron_transport::dns::wildcard_for;
use novacron_transport::renew::{self, RenewError};
use novacron_transport::uplinks::Uplinks;
use novacron_transport::{
    Body, CloseReason, Endpoint, EndpointOptions, IdentityStore, IncomingPeer, LinkEvent, Links,
    Session, SessionError, TcpListen,
};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio_util::task::TaskTracker;
use uuid::Uuid;

use crate::blocking;
use crate::control::rpc::RpcHandler;
use crate::control::site_peers::SitePeers;
use crate::control::trust::TrustHandler;
use crate::disk::{StorageError, StorageResult};
use crate::host_keys::HostKeys;
use crate::migration::{MigrationDestination, MigrationSource};
use crate::replication::{ReplicaSource, ReplicaStore};
use crate::route::own_address;
use crate::storage::images::{BlobSource, FetchedChunk, ImageStore, stored_max};
use crate::transfers::{Transfer, TransferSpec, Transfers};

/// The agent's network endpoint and its sessions to all members.
#[derive(Debug)]
pub struct Uplink {
    endpoint: Endpoint,
    links: Arc<Links>,
    transfers: Transfers,
    trust: TrustHandler,
    rpc_handler: RpcHandler,
    messages_tx: mpsc::Sender<ControlMessage>,
}

/// A message received from a control-plane member.
#[derive(Debug)]
pub struct ControlMessage {
    pub from: MemberId,
    pub message: ToAgent,
}

/// Capacity of the queue that carries control-plane messages to the agent's event loop. While the
/// queue is full, the agent reads no further messages from the control plane.
const MESSAGES_MAX: usize = 64;
/// Maximum concurrent RPCs per member; further ones wait in its session.
const CONCURRENT_CALLS_MAX: usize = 8;
/// Timeout after which an image blob is requested from another control-plane member. It allows for
/// 1 MiB at 150 kbit/s.
const BLOB_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for closing sessions gracefully at shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

impl Uplink {
    /// Uses `endpoint` for the sessions; [`Self::set_members`] connects to the members. Also returns two
    /// receivers: one for connection state changes, and one for messages from the members.
    pub fn start(
        endpoint: Endpoint,
        data_dir: &Path,
        rpc_handler: RpcHandler,
    ) -> (Self, mpsc::Receiver<LinkEvent>, mpsc::Receiver<ControlMessage>) {
        let identity = Arc::clone(endpoint.identity());
        let (links, links_rx) = Links::new(endpoint.clone());
        let (messages_tx, messages_rx) = mpsc::channel(MESSAGES_MAX);
        let trust = TrustHandler { identity, data_dir: data_dir.to_owned() };
        let uplink = Self {
            endpoint,
            links: Arc::new(links),
            transfers: Transfers::default(),
            trust,
            rpc_handler,
            messages_tx,
        };
        (uplink, links_rx, messages_rx)
    }

    pub fn set_members(&self, members: &[MemberAddress]) {
        let members: Vec<_> =
            members.iter().map(|member| (member.id, member.cluster.clone())).collect();
        self.links.set_members(&members);
    }

    pub fn session(&self, member: MemberId) -> Option<Session> {
        self.links.session(member)
    }

    /// Returns the local address from which this host reaches the members. A member with a DNS name
    /// counts only while it is connected, because a lookup could block.
    pub fn own_address(&self) -> Option<SocketAddr> {
        let (members, sessions) = (self.links.addresses(), self.sessions());
        let literals = members.iter().filter_map(DialAddress::literal);
        let mut members = literals.chain(sessions.iter().map(Session::remote_addr));
        let ip = match Uplinks::get() {
            Some(uplinks) => members.find_map(|member| uplinks.own_address(member)),
            None => own_address(members),
        }?;
        Some((ip, self.endpoint.local_addr().port()).into())
    }

    /// Serves a member's messages and RPCs until its session ends.
    pub(crate) fn serve(&self, member: MemberId, session: Session, outbound: MigrationSource) {
        tokio::spawn(receive_messages(member, session.clone(), self.messages_tx.clone()));
        tokio::spawn(serve_member(
            session,
            self.trust.clone(),
            self.rpc_handler.clone(),
            outbound,
            self.blobs(),
        ));
    }

    /// Accepts sessions from other agents until the endpoint closes.
    pub(crate) fn receive(
        &self,
        inbound: MigrationDestination,
        replica_store: ReplicaStore,
        images: Arc<ImageStore>,
        site_peers: SitePeers,
        keys: HostKeys,
    ) {
        let (endpoint, transfers) = (self.endpoint.clone(), self.transfers.clone());
        tokio::spawn(async move {
            while let Some(incoming) = endpoint.accept().await {
                let (cluster, session) = match incoming {
                    IncomingPeer::Session(session) => (None, session),
                    IncomingPeer::Foreign(session) => (Some(session.cluster()), session),
                    _ => continue,
                };
                if let Peer::Host(host) = session.peer() {
                    if cluster.is_none() {
                        tokio::spawn(site_peers.clone().receive(host, session.clone()));
                    }
                    tokio::spawn(serve_host(
                        (host, cluster),
                        session,
                        transfers.clone(),
                        inbound.clone(),
                        replica_store.clone(),
                        Arc::clone(&images),
                        keys.clone(),
                    ));
                }
            }
        });
    }

    pub(crate) fn transfers(&self) -> &Transfers {
        &self.transfers
    }

    /// Returns the endpoint shared by all sessions.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Returns the manager of this agent's connections to the control-plane members.
    pub(crate) fn links(&self) -> Arc<Links> {
        Arc::clone(&self.links)
    }

    /// Returns the agent's open connections to control-plane members.
    pub fn sessions(&self) -> Vec<Session> {
        self.links.sessions().into_iter().map(|(_, session)| session).collect()
    }

    /// Returns a client that downloads VM image data from the connected control-plane members.
    pub fn blobs(&self) -> MemberBlobs {
        MemberBlobs {
            endpoint: self.endpoint.clone(),
            links: Arc::clone(&self.links),
            transfers: self.transfers.clone(),
            class: TransferClass::Image,
            next_member: Arc::default(),
        }
    }

    /// Requests a new certificate from any connected member, or re-enrols if the current one has
    /// expired or this host missed a CA rotation.
    ///
    /// # Errors
    /// If no member is connected or all of them fail.
    pub async fn renew(&self, csr: Vec<u8>) -> Result<Vec<u8>, RenewError> {
        renew(&self.endpoint, &self.links, csr).await
    }

    /// Returns those of `vms` that still exist in the cluster, or `None` if no member responds.
    pub async fn existing(&self, vms: Vec<VmId>) -> Option<Vec<VmId>> {
        let (_, session) = self.links.sessions().into_iter().next()?;
        match session.call(TrafficClass::Bulk, &CallRequest::ExistingVms { vms }).await {
            Ok((CallResponse::ExistingVms(vms), _)) => Some(vms),
            _ => None,
        }
    }

    /// Closes all sessions, notifying the peers of the shutdown.
    pub async fn close(&self) {
        let close = self.endpoint.close(CloseReason::ShuttingDown);
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, close).await;
    }
}

/// Binds the agent's network endpoint, with an address that can reach `members`.
///
/// # Errors
/// If no UDP port can be bound.
pub fn bind(
    identity: &Arc<IdentityStore>,
    port: u16,
    members: &[MemberAddress],
) -> std::io::Result<Endpoint> {
    let software = format!("novacron-agent {}", novacron_daemon::version());
    let options =
        EndpointOptions { software, tcp: TcpListen::Enabled, ..EndpointOptions::default() };
    let wildcard = wildcard_for(members.iter().map(|member| &member.cluster));
    let bind = |port| Endpoint::bind((wildcard, port).into(), identity.clone(), options.clone());
    bind(port).or_else(|error| match error.kind() {
        ErrorKind::AddrInUse => {
            tracing::warn!(port, "port is in use; listening on a random port instead");
            bind(0)
        }
        _ => Err(error),
    })
}

/// See [`Uplink::renew`].
pub(super) async fn renew(
    endpoint: &Endpoint,
    links: &Links,
    csr: Vec<u8>,
) -> Result<Vec<u8>, RenewError> {
    let identity = endpoint.identity();
    let missed_rotation = identity.needs_reissue() && links.sessions().is_empty();
    if missed_rotation || renew::has_expired(&identity.current()) {
        return renew::reenrol(identity, &links.addresses(), csr).await;
    }
    let mut failure = RenewError::NoSession;
    for (_, session) in links.sessions() {
        match renew::request_certificate(&session, csr.clone()).await {
            Ok(certificate) => return Ok(certificate),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Fetches image blobs from the connected members.
#[derive(Debug, Clone)]
pub struct MemberBlobs {
    endpoint: Endpoint,
    links: Arc<Links>,
    transfers: Transfers,
    class: TransferClass,
    /// Round-robin counter that selects the first member to ask for a blob. Rotating spreads the
    /// load and lets a retry avoid a member whose copy is corrupt.
    next_member: Arc<AtomicUsize>,
}

impl MemberBlobs {
    /// Like [`Self::try_connected`], but a metered host also tries the followers.
    async fn try_members<T, F>(&self, fetch: impl Fn(Session) -> F) -> StorageResult<T>
    where
        F: Future<Output = Result<T, String>>,
    {
        match self.try_connected(&fetch).await {
            Err(error) if !self.links.reach_followers().await => Err(error),
            Err(_) => self.try_connected(&fetch).await,
            fetched => fetched,
        }
    }

    /// Calls `fetch` for one connected control-plane member after another, until a call succeeds.
    /// The member to try first is chosen round-robin.
    async fn try_connected<T, F>(&self, fetch: impl Fn(Session) -> F) -> StorageResult<T>
    where
        F: Future<Output = Result<T, String>>,
    {
        let mut sessions = self.links.sessions();
        if sessions.is_empty() {
            let text = "no member is connected to fetch the image from";
            return Err(StorageError::Unavailable(text.to_owned()));
        }
        let first = self.next_member.fetch_add(1, Ordering::Relaxed) % sessions.len();
        sessions.rotate_left(first);
        let mut failure = String::new();
        for (member, session) in sessions {
            failure = match tokio::time::timeout(BLOB_TIMEOUT, fetch(session)).await {
                Ok(Ok(blob)) => return Ok(blob),
                Ok(Err(text)) => format!("member {member}: {text}"),
                Err(_) => format!("member {member}: no blob within {BLOB_TIMEOUT:?}"),
            };
        }
        Err(StorageError::Unavailable(format!("cannot fetch the image: {failure}")))
    }
}

impl BlobSource for MemberBlobs {
    fn begin_transfer(&self, size: ByteCount) -> Option<Transfer> {
        let spec = TransferSpec::new(self.class, TransferDirection::Download, None);
        Some(self.transfers.begin(spec.of_size(size)))
    }

    fn is_deferred(&self) -> bool {
        self.transfers.defers_downloads()
    }

    async fn fetch(&self, digest: Digest, max: usize) -> StorageResult<Bytes> {
        self.try_members(|session| async move { fetch(&session, digest, max).await }).await
    }

    async fn fetch_delta(&self, chunk: ImageChunk, base: Bytes) -> StorageResult<FetchedChunk> {
        self.try_members(|session| fetch_delta(session, chunk, base.clone())).await
    }

    async fn site_peers(&self, image: ImageId) -> JoinSet<Option<Session>> {
        let list = |session: Session| async move {
            match session.call(TrafficClass::Command, &CallRequest::SitePeers { image }).await {
                Ok((CallResponse::SitePeers(peers), _)) => Ok(peers),
                _ => Err("no list of site peers".to_owned()),
            }
        };
        let peers = self.try_members(list).await.unwrap_or_default();
        let mut sessions = JoinSet::new();
        for (host, address) in peers.into_iter().take(SITE_PEERS_MAX) {
            let endpoint = self.endpoint.clone();
            sessions.spawn(async move {
                let connected =
                    Box::pin(endpoint.connect_for_bulk(address, Some(Peer::Host(host)))).await;
                connected
                    .inspect_err(|error| tracing::warn!(%host, %error, "cannot reach site peer"))
                    .ok()
            });
        }
        sessions
    }
}

/// Downloads one chunk of a VM image from a control-plane member. `base` is similar data that this
/// host already has. The member sends either the compressed chunk or its differences from `base`,
/// whichever is smaller.
async fn fetch_delta(
    session: Session,
    chunk: ImageChunk,
    base: Bytes,
) -> Result<FetchedChunk, String> {
    let max = stored_max(chunk);
    let text = |error: SessionError| error.to_string();
    let signature = signature_of(base.clone()).await;
    let request = CallRequest::DeltaBlob { digest: chunk.digest, signature };
    let (response, mut body) = session.call(TrafficClass::Bulk, &request).await.map_err(text)?;
    let coded = match response {
        CallResponse::DeltaBlob { delta_len } => match usize::try_from(delta_len) {
            Ok(len) if len <= max => body.read_exactly(len).await.map_err(text)?,
            _ => return Err(format!("delta of {delta_len} bytes exceeds the limit of {max}")),
        },
        other => return stored(other, body, max).await.map(FetchedChunk::Stored),
    };
    let rebuild = move || delta::decode_once(coded, base, chunk.digest, chunk.len as usize);
    match blocking::run(rebuild).await {
        Ok(content) => Ok(FetchedChunk::Content(content)),
        Err(error) => {
            tracing::warn!(%error, "cannot apply blob delta; fetching the full blob");
            fetch(&session, chunk.digest, max).await.map(FetchedChunk::Stored)
        }
    }
}

/// Computes the block hashes of the local data `base`, so that a control-plane member can send only
/// the differences from it.
async fn signature_of(base: Bytes) -> Vec<u8> {
    let key = Uuid::new_v4().as_u64_pair().0;
    let sign =
        move || BaseSignature::of(base.clone(), Chunking::disk(base.len() as u64), key).encode();
    blocking::run(sign).await
}

async fn fetch(session: &Session, digest: Digest, max: usize) -> Result<Bytes, String> {
    let call = session.call(TrafficClass::Bulk, &CallRequest::Blob { digest }).await;
    let (response, body) = call.map_err(|error| error.to_string())?;
    stored(response, body, max).await
}

async fn stored(response: CallResponse, mut body: Body, max: usize) -> Result<Bytes, String> {
    match response {
        CallResponse::Blob { stored_len } => match usize::try_from(stored_len) {
            Ok(len) if len <= max => {
                body.read_exactly(len).await.map_err(|error| error.to_string())
            }
            _ => Err(format!("blob of {stored_len} bytes exceeds the limit of {max}")),
        },
        CallResponse::Rejected(rejection) => Err(rejection.to_string()),
        _ => Err("unexpected response to a blob request".to_owned()),
    }
}

async fn receive_messages(
    member: MemberId,
    session: Session,
    messages_tx: mpsc::Sender<ControlMessage>,
) {
    loop {
        // A receive error means that the session has closed. There is no need to report it here,
        // because the event loop gets a separate `LinkEvent`.
        let Ok((_, bytes)) = session.recv().await else { return };
        match codec::decode::<ToAgent>(&bytes, FRAME_BYTES_MAX) {
            Ok(message) => {
                if messages_tx.send(ControlMessage { from: member, message }).await.is_err() {
                    return;
                }
            }
            Err(error) => {
                tracing::warn!(%member, %error, "cannot decode message from member");
                session.close(CloseReason::Violation(error.to_string()));
                return;
            }
        }
    }
}

/// Serves migration, image and disk replication RPCs from the agent of another host. `cluster` is
/// set if that host belongs to another cluster.
///
/// This function does not limit concurrent RPCs; only the transport does. Migration RPCs stay open
/// for a long time, so they would use up a lower limit and block other RPCs.
async fn serve_host(
    (host, cluster): (HostId, Option<ClusterId>),
    session: Session,
    transfers: Transfers,
    inbound: MigrationDestination,
    replica_store: ReplicaStore,
    images: Arc<ImageStore>,
    keys: HostKeys,
) {
    let (id, calls) = (session.stable_id(), TaskTracker::new());
    while let Ok(call) = session.accept_call().await {
        let (inbound, replica_store) = (inbound.clone(), replica_store.clone());
        let (images, keys) = (Arc::clone(&images), keys.clone());
        let (session, transfers) = (session.clone(), transfers.clone());
        calls.spawn(async move {
            let sent = match *call.request() {
                ref request if request.authority().recipient != Recipient::Hosts => {
                    tracing::warn!(%host, request = request.authority().message, "refused a request of another host");
                    let reason = "hosts are not allowed to make this request".to_owned();
                    call.respond(&CallResponse::Rejected(CallRejection::Forbidden(reason))).await
                }
                CallRequest::UnlockKey if cluster.is_none() => call.respond(&keys.answer(host)).await,
                CallRequest::ImageChunk { file, index, ticket } if cluster.is_none() => {
                    images.serve_chunk(call, file, index, ticket).await
                }
                CallRequest::ShareUplink { ref site, class, vm } => {
                    let site = cluster.is_none().then(|| site.clone());
                    transfers.serve_receiving((&session, call), site, (class, vm)).await
                }
                CallRequest::Replica { .. }
                | CallRequest::ReplicaBase { .. }
                | CallRequest::ReplicaFile { .. }
                | CallRequest::ConnectReplica(_)
                | CallRequest::CommitReplica { .. } => {
                    let peer = |cluster| ReplicaSource::Peer(cluster, host);
                    replica_store
                        .handle(cluster.map_or(ReplicaSource::Local(host), peer), call)
                        .await
                }
                _ => inbound.handle(host, cluster, id, call).await,
            };
            if let Err(error) = sent {
                tracing::debug!(%host, %error, "cannot send RPC response");
            }
        });
    }
    inbound.close(id);
    // An RPC that is still running may register a new incoming migration after the cleanup above.
    // Wait for all RPCs of this session, then clean up again.
    calls.close();
    calls.wait().await;
    inbound.close(id);
}

async fn serve_member(
    session: Session,
    trust: TrustHandler,
    rpc_handler: RpcHandler,
    outbound: MigrationSource,
    blobs: MemberBlobs,
) {
    let at_once = Arc::new(Semaphore::new(CONCURRENT_CALLS_MAX));
    while let Ok(call) = session.accept_call().await {
        let permit = Arc::clone(&at_once).acquire_owned().await;
        // A guest can delay such a call, and the host's limit on consoles covers it.
        let is_slow =
            matches!(call.request(), CallRequest::Console { port: ConsoleKind::Port(_), .. });
        let permit = (!is_slow).then_some(permit);
        let (trust, blobs) = (trust.clone(), blobs.clone());
        let (rpc_handler, outbound) = (rpc_handler.clone(), outbound.clone());
        tokio::spawn(async move {
            if let CallRequest::Trust { install } = call.request() {
                let install = install.clone();
                // The member repeats the request if the response is lost.
                let _ = call.respond(&trust.handle(install).await).await;
            } else if let CallRequest::InjectFault(NodeFault::Packets(fault)) = call.request() {
                blobs.endpoint.start_fault(fault.clone());
                // The member aborts the drill if the response is lost.
                let _ = call.respond(&CallResponse::Done).await;
            } else if let CallRequest::Relayed = call.request() {
                // The other host asks again if the channel fails.
                if let Ok(channel) = call.open_channel(&CallResponse::Done).await {
                    blobs.endpoint.serve_pipe(channel.into_pipe());
                }
            } else if let CallRequest::Upgrade(request) = call.request() {
                let blobs = MemberBlobs { class: TransferClass::Upgrade, ..blobs };
                let report = Box::pin(rpc_handler.handle_upgrade(*request.clone(), blobs)).await;
                let _ = call.respond(&CallResponse::Upgrade(report.into())).await;
            } else {
                rpc_handler.handle(call, &outbound).await;
            }
            drop(permit);
        });
    }
}
