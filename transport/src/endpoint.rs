//! A transport endpoint: opens sessions, and accepts sessions and join requests.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use novacron_protocol::identity::pki::TrustBundle;
use novacron_protocol::version::{SUPPORTED, VersionRange};
use novacron_protocol::wire::fault::PacketFault;
use novacron_protocol::wire::hello::{HelloRejection, Peer};
use novacron_protocol::{ClusterId, DialAddress, HostId, MemberId, ObjectId};
use quinn::VarInt;
use tokio::runtime;
use tokio::sync::{Mutex, mpsc, watch};

use crate::close::CloseReason;
use crate::dns::ResolveError;
use crate::driver::fault::FAULT_START_DELAY;
use crate::driver::{self, DialPurpose, IndirectRoute, TunnelPipe, config};
use crate::pki::certificate::PeerCertificate;
use crate::pki::identity::IdentityStore;
use crate::pki::revocation::RevokedSet;
use crate::pki::tls::{self, ExpectedServer};
use crate::session::connection::EndpointClosing;
use crate::session::{Session, SessionParams};
use crate::web::WebError;

mod accept;
pub(crate) mod dial;
mod hello;
mod join_exchange;
pub(crate) mod reach;
mod session_limit;

use accept::Acceptor;
use dial::{DialTarget, QUIET_IDLE_TIMEOUT, SessionTimers};
pub use join_exchange::{JoinError, JoinExchange};

/// Configuration of an [`Endpoint`].
#[derive(Debug, Clone)]
pub struct EndpointOptions {
    pub versions: VersionRange,
    /// Software name and version sent to peers, for example `novacron-agent 0.1.0`.
    pub software: String,
    /// Timeout for establishing a session.
    pub connect_timeout: Duration,
    /// Idle timeout of sessions opened by this endpoint. It applies to both sides.
    pub idle_timeout: Duration,
    pub tcp: TcpListen,
    /// Tokio runtime for receiving packets and for sessions with control-plane members. A separate
    /// runtime keeps sessions with VM hosts from delaying Raft messages. `None` uses the runtime
    /// that calls [`Endpoint::bind`].
    pub members_runtime: Option<runtime::Handle>,
}

/// Whether the endpoint also listens on TCP, on its UDP port number. TCP serves peers whose network
/// blocks UDP, and [bulk sessions](Endpoint::connect_for_bulk).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TcpListen {
    Disabled,
    /// Logs a warning and continues if the TCP port is in use.
    Enabled,
}

impl Default for EndpointOptions {
    fn default() -> Self {
        Self {
            versions: SUPPORTED,
            software: concat!("novacron ", env!("CARGO_PKG_VERSION")).into(),
            connect_timeout: Duration::from_secs(4),
            idle_timeout: Duration::from_secs(10),
            tcp: TcpListen::Disabled,
            members_runtime: None,
        }
    }
}

/// Why a session could not be established.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    #[error(transparent)]
    Unresolved(#[from] ResolveError),
    /// The peer did not respond, or the connection broke. Retry later.
    #[error("cannot reach {addr}: {detail}")]
    Unreachable { addr: SocketAddr, detail: String },
    /// The member does not answer directly, and a proxy or a captive portal is in the way.
    #[error(transparent)]
    Blocked(WebError),
    /// The peer's certificate is invalid or belongs to an unexpected identity.
    #[error("cannot authenticate {addr}: {detail}")]
    Untrusted { addr: SocketAddr, detail: String },
    /// Another member of this cluster responded at this address. To connect to it, retry with
    /// `found` as the expected peer.
    #[error("found unexpected member {found} at {addr}")]
    WrongMember { addr: SocketAddr, found: MemberId },
    /// The peer does not accept our certificate.
    #[error("{addr} does not accept our certificate: {detail}")]
    NotAccepted { addr: SocketAddr, detail: String },
    /// The peer authenticated us but rejected the session.
    #[error("{addr} rejected the session: {rejection}")]
    Rejected { addr: SocketAddr, rejection: HelloRejection },
    #[error("protocol violation by {addr}: {detail}")]
    Violation { addr: SocketAddr, detail: String },
}

impl ConnectError {
    /// Whether the peer has not been reached, so that another route may work.
    pub(crate) fn may_be_blocked(&self) -> bool {
        matches!(self, Self::Unresolved(_) | Self::Unreachable { .. })
    }
}

/// Result of an inbound handshake: a session, a request to join the cluster, or a rejection.
#[derive(Debug)]
pub enum IncomingPeer {
    Session(Session),
    Join(JoinExchange),
    /// A rejected connection, reported for the audit log. These reports are dropped under load.
    Rejected(RejectedPeer),
    /// A client took our certificate for expired or not yet valid, and gave up before it was
    /// authenticated. Its clock is wrong, or ours was. These reports are dropped under load.
    WrongClock(SocketAddr),
    /// A session with a node of [another cluster](Endpoint::set_foreign_trust). Its
    /// [`Session::peer`] identifies a node only within [`Session::cluster`].
    Foreign(Session),
}

/// A connection that was rejected during its handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RejectedPeer {
    pub from: SocketAddr,
    pub reason: CloseReason,
}

/// Handle to a bound socket. All its sessions close when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Endpoint {
    shared: Arc<EndpointInner>,
}

#[derive(Debug)]
struct EndpointInner {
    core: Arc<EndpointContext>,
    incoming_rx: Mutex<mpsc::Receiver<IncomingPeer>>,
}

/// Endpoint state shared by the code that opens sessions and the task that accepts them.
#[derive(Debug)]
struct EndpointContext {
    quic: driver::QuicEndpoint,
    local_addr: SocketAddr,
    identity: Arc<IdentityStore>,
    options: EndpointOptions,
    revoked: Arc<watch::Sender<RevokedSet>>,
    closing: EndpointClosing,
}

/// Maximum connections waiting for [`Endpoint::accept`]. Further handshakes block, and are
/// eventually refused.
const INCOMING_WAITING_MAX: usize = 64;
/// Idle timeout of a session for large transfers to a peer outside the LAN. It lets the session
/// survive a 30 s network outage, with time left to recover.
const FAR_BULK_IDLE_TIMEOUT: Duration = Duration::from_secs(45);
/// Time for which the peer of a low-priority session may leave a packet unanswered.
const LOW_PRIORITY_RESPONSE_TIMEOUT: Duration = Duration::from_secs(40);
/// How long a closing endpoint waits for its connections to drain.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the request to end a fault is sent, and the pause after each copy.
const END_FAULT_COPIES: usize = 4;
const END_FAULT_PAUSE: Duration = Duration::from_millis(50);

impl Endpoint {
    /// Binds `listen` (port 0 picks one). Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// If the UDP socket cannot be bound.
    pub fn bind(
        listen: SocketAddr,
        identity: Arc<IdentityStore>,
        options: EndpointOptions,
    ) -> std::io::Result<Self> {
        let entered = options.members_runtime.as_ref().map(runtime::Handle::enter);
        let quic = driver::QuicEndpoint::new(
            config::endpoint_config(&identity.current()),
            // Let each client choose the idle timeout. QUIC uses the lower of both sides' values,
            // so the server advertises the longest timeout that a client may need.
            Some(config::server_config(&identity, options.idle_timeout.max(QUIET_IDLE_TIMEOUT))),
            config::socket(listen)?,
        )?;
        drop(entered);
        if options.members_runtime.is_some() {
            quic.process_packets_here();
        }
        if options.tcp == TcpListen::Enabled {
            serve_tcp(&quic, &identity)?;
        }
        let core = Arc::new(EndpointContext {
            local_addr: quic.local_addr()?,
            quic,
            identity,
            options,
            revoked: Arc::new(watch::Sender::default()),
            closing: Arc::new(OnceLock::new()),
        });
        let (incoming_tx, incoming_rx) = mpsc::channel(INCOMING_WAITING_MAX);
        tokio::spawn(Acceptor::new(Arc::clone(&core), incoming_tx).run());
        Ok(Self { shared: Arc::new(EndpointInner { core, incoming_rx: Mutex::new(incoming_rx) }) })
    }

    pub fn local_addr(&self) -> SocketAddr {
        self.shared.core.local_addr
    }

    /// Opens a session with the peer `expected` at `addr`. `None` accepts any member of the
    /// cluster.
    ///
    /// # Errors
    /// [`ConnectError`] if the peer is unreachable, fails authentication or rejects the session.
    pub async fn connect(
        &self,
        addr: SocketAddr,
        expected: Option<Peer>,
    ) -> Result<Session, ConnectError> {
        let core = &self.shared.core;
        let expected = core.expect(expected);
        let timers = SessionTimers::fixed(core.options.idle_timeout);
        dial::session(core, DialTarget::direct(addr), expected, DialPurpose::Site, timers).await
    }

    /// Opens a session with `member`, trying each IP address of `address` in turn.
    ///
    /// `last` is where the member was reached before. It is dialled if the DNS lookup fails or is
    /// slow, so that a DNS outage does not prevent reconnecting. A host also tries the member's
    /// [web port](crate::web).
    ///
    /// # Errors
    /// As for [`Self::connect`]. A peer's refusal takes precedence over an unreachable address.
    pub async fn connect_member(
        &self,
        member: MemberId,
        address: &DialAddress,
        last: Option<SocketAddr>,
    ) -> Result<Session, ConnectError> {
        self.connect_member_for(DialPurpose::General, member, address, last).await
    }

    pub(crate) async fn connect_member_for(
        &self,
        purpose: DialPurpose,
        member: MemberId,
        address: &DialAddress,
        last: Option<SocketAddr>,
    ) -> Result<Session, ConnectError> {
        let (core, expected) = (&self.shared.core, Some(Peer::Member(member)));
        let timeout = match purpose {
            DialPurpose::LowPriority => LOW_PRIORITY_RESPONSE_TIMEOUT,
            DialPurpose::General | DialPurpose::Site | DialPurpose::Bulk => {
                core.options.idle_timeout
            }
        };
        let is_host = self.is_host();
        let timers =
            if is_host { SessionTimers::quiet(timeout) } else { SessionTimers::fixed(timeout) };
        let connect = |target| dial::session(core, target, core.expect(expected), purpose, timers);
        match is_host {
            true => Box::pin(reach::by_any_route(address, last, connect)).await,
            false => Box::pin(reach::directly(address, last, &Default::default(), connect)).await,
        }
    }

    pub(crate) fn is_host(&self) -> bool {
        matches!(self.identity().current().peer(), Peer::Host(_))
    }

    pub(crate) fn response_timeout(&self) -> Duration {
        self.shared.core.options.idle_timeout
    }

    /// Opens a session with `host` on `route`. It never tries UDP, because the host's address may
    /// belong to another machine in this network.
    pub(crate) async fn connect_relayed(
        &self,
        host: HostId,
        route: IndirectRoute,
    ) -> Result<Session, ConnectError> {
        let (core, timers) = (&self.shared.core, SessionTimers::fixed(FAR_BULK_IDLE_TIMEOUT));
        let (target, expected) =
            (DialTarget::indirect(route, None), core.expect(Some(Peer::Host(host))));
        dial::session(core, target, expected, DialPurpose::General, timers).await
    }

    /// Accepts sessions through `pipe` until it ends. They are authenticated like any other.
    pub fn serve_pipe(&self, pipe: TunnelPipe) {
        self.shared.core.quic.serve_pipe(pipe);
    }

    /// Opens a dedicated session for a large transfer, such as a migration.
    ///
    /// If the peer accepts TCP within LAN latency, the session uses the TCP fast path, which halves
    /// the CPU time. Otherwise the session gets an idle timeout long enough to survive a 30 s
    /// outage.
    ///
    /// # Errors
    /// As for [`Self::connect`].
    pub async fn connect_for_bulk(
        &self,
        addr: SocketAddr,
        expected: Option<Peer>,
    ) -> Result<Session, ConnectError> {
        let core = &self.shared.core;
        let (purpose, idle_timeout) = core.bulk_settings(addr).await;
        let (target, timers) = (DialTarget::direct(addr), SessionTimers::fixed(idle_timeout));
        dial::session(core, target, core.expect(expected), purpose, timers).await
    }

    /// Opens a session with the node `expected` of another trusted cluster. `None` accepts any of
    /// its members. With `bulk`, the session is set up as in [`Self::connect_for_bulk`].
    ///
    /// # Errors
    /// As for [`Self::connect`]. Members accept only members, and hosts only hosts.
    pub async fn connect_foreign(
        &self,
        addr: SocketAddr,
        cluster: ClusterId,
        expected: Option<Peer>,
        bulk: bool,
    ) -> Result<Session, ConnectError> {
        let core = &self.shared.core;
        let (purpose, idle_timeout) = match bulk {
            true => core.bulk_settings(addr).await,
            false => (DialPurpose::General, core.options.idle_timeout),
        };
        let store = Arc::clone(&core.identity);
        let expected = ExpectedServer::Foreign { store, cluster, peer: expected };
        let (target, timers) = (DialTarget::direct(addr), SessionTimers::fixed(idle_timeout));
        dial::session(core, target, expected, purpose, timers).await
    }

    /// Replaces the CAs of the other clusters with which sessions are allowed, as in SPIFFE
    /// federation. Live sessions with any other cluster close immediately.
    pub fn set_foreign_trust(&self, mut bundles: BTreeMap<ClusterId, TrustBundle>) {
        let identity = &self.shared.core.identity;
        bundles.remove(&identity.current().cluster());
        identity.foreign.send_if_modified(|current| {
            let is_changed = *current != bundles;
            *current = bundles;
            is_changed
        });
    }

    /// Waits for the next inbound connection, or returns `None` after [`Self::close`]. Cancel-safe.
    /// If it is never called, new peers are refused once a short queue fills.
    pub async fn accept(&self) -> Option<IncomingPeer> {
        self.shared.incoming_rx.lock().await.recv().await
    }

    /// Replaces the revocation list. Live sessions of revoked peers close immediately.
    pub fn set_revoked(&self, revoked: RevokedSet) {
        self.shared.core.revoked.send_replace(revoked);
    }

    /// Drops or delays this endpoint's packets for a failure drill, replacing any earlier fault.
    /// The fault begins after [`FAULT_START_DELAY`] and expires by itself.
    pub fn start_fault(&self, fault: PacketFault) {
        let PacketFault { drill, duration, loss_percent, delay, .. } = &fault;
        tracing::warn!(%drill, %duration, loss_percent, %delay, "injecting a fault");
        self.shared.core.quic.faults().start(Instant::now() + FAULT_START_DELAY, fault);
    }

    /// Returns whether a fault from [`Self::start_fault`] is in effect.
    pub fn has_fault(&self) -> bool {
        self.shared.core.quic.faults().is_active(Instant::now())
    }

    /// Ends the fault of `drill` on this endpoint and on those at `nodes`, even if they are
    /// isolated. The request travels over UDP and is not acknowledged.
    pub async fn end_fault(&self, drill: ObjectId, nodes: &[SocketAddr]) {
        for _ in 0..END_FAULT_COPIES {
            self.shared.core.quic.end_fault(drill, nodes);
            tokio::time::sleep(END_FAULT_PAUSE).await;
        }
    }

    pub fn identity(&self) -> &Arc<IdentityStore> {
        &self.shared.core.identity
    }

    /// Closes all sessions with `reason`, and waits briefly for the close to reach the peers.
    pub async fn close(&self, reason: CloseReason) {
        self.shared.core.close(reason);
        let idle = self.shared.core.quic.wait_idle();
        // Limit the wait, because an unreachable peer never confirms the close. Such a peer ends
        // its session when its idle timeout expires.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, idle).await;
    }
}

/// Listens for TCP tunnels. A bind failure is only logged, because UDP still works.
fn serve_tcp(quic: &driver::QuicEndpoint, identity: &Arc<IdentityStore>) -> std::io::Result<()> {
    let addr = quic.local_addr()?;
    match std::net::TcpListener::bind(addr) {
        Ok(listener) => quic.serve_tunnels(listener, tls::server(identity)),
        Err(error) => {
            tracing::warn!(%addr, "cannot listen on TCP; peers whose network blocks UDP cannot connect: {error}");
            Ok(())
        }
    }
}

impl EndpointContext {
    /// Describes a node of this cluster. `None` is any member.
    fn expect(&self, peer: Option<Peer>) -> ExpectedServer {
        match peer {
            Some(Peer::Host(host)) => ExpectedServer::Host(Arc::clone(&self.identity), host),
            Some(peer) => ExpectedServer::Peer(self.identity.current(), peer),
            None => ExpectedServer::AnyMember(self.identity.current()),
        }
    }

    /// Returns the purpose and idle timeout of a session for a large transfer to `addr`.
    async fn bulk_settings(&self, addr: SocketAddr) -> (DialPurpose, Duration) {
        match dial::is_near(addr).await {
            true => (DialPurpose::Bulk, self.options.idle_timeout),
            false => (DialPurpose::General, FAR_BULK_IDLE_TIMEOUT),
        }
    }

    /// Whether this cluster has revoked `theirs`. Its list says nothing about other clusters, whose
    /// members have the same ids.
    fn is_revoked(&self, theirs: &PeerCertificate) -> bool {
        !self.is_foreign(theirs) && self.revoked.borrow().covers(theirs)
    }

    fn is_foreign(&self, theirs: &PeerCertificate) -> bool {
        theirs.cluster != self.identity.current().cluster()
    }

    fn start_session(&self, params: SessionParams) -> Session {
        if self.is_foreign(&params.theirs) {
            return Session::start(params);
        }
        let (Some(runtime), Peer::Member(_)) = (&self.options.members_runtime, params.theirs.peer)
        else {
            return Session::start(params);
        };
        let _entered = runtime.enter();
        params.connection.quic.move_to(runtime.clone());
        Session::start(params)
    }

    fn close(&self, reason: CloseReason) {
        let reason = self.closing.get_or_init(|| reason);
        self.quic.close(VarInt::from_u32(reason.code()), reason.text().as_bytes());
    }
}

impl Drop for EndpointInner {
    fn drop(&mut self) {
        self.core.close(CloseReason::Finished);
    }
}
