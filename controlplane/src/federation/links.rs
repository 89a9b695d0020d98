//! This member's outbound sessions with peer clusters: one per peer, to any of its members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use novacron_controlplane_core::State;
use novacron_daemon::Clock;
use novacron_protocol::federation::peer::PeerContact;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::federation::{FederationRequest, FederationResponse};
use novacron_protocol::{ClusterId, DialAddress, Name, Timestamp};
use novacron_transport::{Body, ConnectError, Endpoint, Session, SessionError, dns};
use parking_lot::Mutex;
use rand::seq::SliceRandom as _;
use tokio::io::AsyncRead;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::ClusterHandle;
use crate::rpc::admission::addresses;

/// Maximum length of a peer's error message, which may end up in an event.
pub(crate) const MESSAGE_CHARS_MAX: usize = 1_024;
/// Timeout of [`PeerLinks::call`].
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between attempts to reach the members of one peer, as in RFC 8305.
const DIAL_STAGGER: Duration = Duration::from_millis(250);
/// Pause after a peer refuses our certificate. It doubles up to the maximum, because the peer
/// writes an audit record for every refusal.
const REFUSED_PAUSE_MIN: Duration = Duration::from_millis(250);
const REFUSED_PAUSE_MAX: Duration = Duration::from_secs(300);

/// Makes RPCs to peer clusters. Cheap to clone.
#[derive(Debug, Clone)]
pub struct PeerLinks {
    endpoint: Endpoint,
    cluster: ClusterHandle,
    clock: Clock,
    links: Arc<Mutex<BTreeMap<ClusterId, Arc<Link>>>>,
}

#[derive(Debug, Default)]
struct Link {
    session: Mutex<Option<Session>>,
    /// Held while dialling, so that concurrent calls share one attempt.
    dialling: tokio::sync::Mutex<()>,
    failure: Mutex<Option<DialFailure>>,
    status: Mutex<LinkStatus>,
    /// Notified when the peer connects to this member.
    contacted: Notify,
}

#[derive(Debug, Clone)]
struct DialFailure {
    detail: String,
    at: Instant,
    pause: Duration,
}

/// The result of this member's latest check of a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkStatus {
    pub reachable: bool,
    /// The smoothed round-trip time, while the peer is reachable.
    pub rtt: Option<Duration>,
    pub last_seen: Option<Timestamp>,
    pub error: Option<String>,
}

/// Error from an RPC to a peer cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerLinkError {
    #[error("cluster {0} is not a peer")]
    Unknown(ClusterId),
    /// The peer may or may not have processed the request.
    #[error("cannot reach peer {peer}: {detail}")]
    Unreachable { peer: Name, detail: String },
    #[error("peer {peer}: {rejection}")]
    Rejected { peer: Name, rejection: CallRejection },
}

impl PeerLinks {
    pub(super) fn new(endpoint: Endpoint, cluster: ClusterHandle, clock: Clock) -> Self {
        Self { endpoint, cluster, clock, links: Arc::default() }
    }

    /// Sends a request in the `command` class, and waits up to 10 s for the response.
    ///
    /// # Errors
    /// See [`PeerLinkError`].
    pub async fn call(
        &self,
        peer: ClusterId,
        request: FederationRequest,
    ) -> Result<FederationResponse, PeerLinkError> {
        Ok(self.call_within(peer, TrafficClass::Command, request, CALL_TIMEOUT).await?.0)
    }

    /// Sends a request. `limit` covers connecting and the response, but not reading its body.
    ///
    /// # Errors
    /// See [`PeerLinkError`].
    pub async fn call_within(
        &self,
        peer: ClusterId,
        class: TrafficClass,
        request: FederationRequest,
        limit: Duration,
    ) -> Result<(FederationResponse, Body), PeerLinkError> {
        Box::pin(self.exchange(peer, class, request, None::<tokio::io::Empty>, limit)).await
    }

    /// Like [`Self::call_within`], and sends `body` after the request.
    ///
    /// # Errors
    /// See [`PeerLinkError`].
    pub async fn call_with_body(
        &self,
        peer: ClusterId,
        class: TrafficClass,
        request: FederationRequest,
        body: impl AsyncRead + Send + Unpin,
        limit: Duration,
    ) -> Result<(FederationResponse, Body), PeerLinkError> {
        Box::pin(self.exchange(peer, class, request, Some(body), limit)).await
    }

    /// Returns the result of the latest check of `peer`, without waiting.
    pub fn status(&self, peer: ClusterId) -> LinkStatus {
        self.links.lock().get(&peer).map(|link| link.status.lock().clone()).unwrap_or_default()
    }

    /// Builds the error for a response of the wrong kind.
    pub fn unexpected(&self, peer: ClusterId) -> PeerLinkError {
        self.unreachable(peer, "it sent an unexpected response")
    }

    /// Returns what peers need to reach and authenticate this cluster.
    pub(crate) fn own_contact(&self) -> PeerContact {
        let members = addresses(&self.cluster.state()).into_iter();
        PeerContact {
            trust: self.endpoint.identity().current().trust().clone(),
            addresses: members.map(|member| member.cluster).collect(),
        }
    }

    /// Makes the endpoint trust exactly the peers in the current state, and drops other links.
    pub(crate) fn sync_trust(&self) {
        // The state is read under the lock, so that a slower caller cannot restore a removed peer.
        let mut links = self.links.lock();
        let state = self.cluster.state();
        links.retain(|peer, _| state.peer_cluster(*peer).is_some());
        let bundles =
            state.peer_clusters().filter_map(|it| Some((it.meta.id, it.trust()?.clone())));
        self.endpoint.set_foreign_trust(bundles.collect());
    }

    /// Ends the pause after a refusal by `peer`, and has the link checked now.
    pub(crate) fn retry_now(&self, peer: ClusterId) {
        let link = self.link(peer);
        *link.failure.lock() = None;
        link.contacted.notify_one();
    }

    /// Waits for `pause`, or until [`Self::retry_now`].
    pub(super) async fn pause(&self, peer: ClusterId, pause: Duration) {
        let link = self.link(peer);
        let _ = timeout(pause, link.contacted.notified()).await;
    }

    /// Records the result of a check, and returns whether the peer's reachability has changed.
    pub(super) fn record(&self, peer: ClusterId, error: Option<&PeerLinkError>) -> bool {
        let link = self.link(peer);
        let mut session = link.session.lock();
        // Another member of the peer may still have a leader.
        if let Some(PeerLinkError::Rejected { rejection: CallRejection::Unavailable(_), .. }) =
            error
        {
            *session = None;
        }
        let (reachable, mut status) = (error.is_none(), link.status.lock());
        let is_changed = status.reachable != reachable || (!reachable && status.error.is_none());
        *status = LinkStatus {
            reachable,
            rtt: session.as_ref().filter(|_| reachable).map(|it| it.stats().rtt),
            last_seen: if reachable { Some(self.clock.timestamp()) } else { status.last_seen },
            error: error.map(ToString::to_string),
        };
        is_changed
    }

    async fn exchange(
        &self,
        peer: ClusterId,
        class: TrafficClass,
        request: FederationRequest,
        body: Option<impl AsyncRead + Send + Unpin>,
        limit: Duration,
    ) -> Result<(FederationResponse, Body), PeerLinkError> {
        let request = CallRequest::Federation(Box::new(request));
        let exchange = async {
            let session = self.session(peer).await?;
            let received = match body {
                Some(body) => session.call_with_body(class, &request, body, limit).await,
                None => session.call_within(class, &request, limit).await,
            };
            received.map_err(|error| self.unreachable(peer, error))
        };
        let late = |_| self.unreachable(peer, SessionError::Timeout(limit));
        match timeout(limit, exchange).await.map_err(late)?? {
            (CallResponse::Federation(response), body) => Ok((*response, body)),
            (CallResponse::Rejected(rejection), _) => {
                let peer = name_of(&self.cluster.state(), peer)?;
                Err(PeerLinkError::Rejected { peer, rejection: shortened(rejection) })
            }
            _ => Err(self.unexpected(peer)),
        }
    }

    /// Returns the open session with `peer`, or opens one.
    async fn session(&self, peer: ClusterId) -> Result<Session, PeerLinkError> {
        let known = self.cluster.state().peer_cluster(peer).map(|it| it.status.addresses.clone());
        let members = known.ok_or(PeerLinkError::Unknown(peer))?;
        let (link, asked_at) = (self.link(peer), Instant::now());
        let open = || link.session.lock().clone().filter(|session| session.ended().is_none());
        if let Some(session) = open() {
            return Ok(session);
        }
        let _dialling = link.dialling.lock().await;
        if let Some(session) = open() {
            return Ok(session);
        }
        let earlier = link.failure.lock().clone();
        if let Some(failure) = earlier.as_ref().filter(|it| asked_at < it.at + it.pause) {
            return Err(self.unreachable(peer, &failure.detail));
        }
        self.sync_trust();
        let (detail, pause) = match Box::pin(self.dial(peer, members)).await {
            Ok(session) => {
                *link.failure.lock() = None;
                *link.session.lock() = Some(session.clone());
                return Ok(session);
            }
            Err(Some(error @ ConnectError::NotAccepted { .. })) => {
                let doubled = earlier.map_or(Duration::ZERO, |it| it.pause * 2);
                let detail = format!("it may have removed this cluster from its peers: {error}");
                (detail, doubled.clamp(REFUSED_PAUSE_MIN, REFUSED_PAUSE_MAX))
            }
            Err(Some(error)) => (error.to_string(), Duration::ZERO),
            Err(None) => ("it has no address".to_owned(), Duration::ZERO),
        };
        let error = self.unreachable(peer, &detail);
        *link.failure.lock() = Some(DialFailure { detail, at: Instant::now(), pause });
        Err(error)
    }

    /// Connects to the first of `members` that answers, in random order. A refusal takes precedence
    /// over other errors.
    async fn dial(
        &self,
        peer: ClusterId,
        mut members: Vec<DialAddress>,
    ) -> Result<Session, Option<ConnectError>> {
        members.shuffle(&mut rand::rng());
        let mut attempts = FuturesUnordered::new();
        for (turn, member) in (0_u32..).zip(members) {
            attempts.push(self.dial_member(peer, member, DIAL_STAGGER * turn));
        }
        let mut failure = None;
        while let Some(attempt) = attempts.next().await {
            match attempt {
                Ok(session) => return Ok(session),
                Err(_) if matches!(failure, Some(ConnectError::NotAccepted { .. })) => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    async fn dial_member(
        &self,
        peer: ClusterId,
        member: DialAddress,
        delay: Duration,
    ) -> Result<Session, Option<ConnectError>> {
        sleep(delay).await;
        let mut failure = None;
        for addr in dns::resolve(&member).await.map_err(ConnectError::from)? {
            match Box::pin(self.endpoint.connect_foreign(addr, peer, None, false)).await {
                Ok(session) => return Ok(session),
                Err(error) => failure = Some(error),
            }
        }
        Err(failure)
    }

    fn link(&self, peer: ClusterId) -> Arc<Link> {
        Arc::clone(self.links.lock().entry(peer).or_default())
    }

    fn unreachable(&self, peer: ClusterId, detail: impl std::fmt::Display) -> PeerLinkError {
        match name_of(&self.cluster.state(), peer) {
            Ok(peer) => PeerLinkError::Unreachable { peer, detail: detail.to_string() },
            Err(unknown) => unknown,
        }
    }
}

fn name_of(state: &State, peer: ClusterId) -> Result<Name, PeerLinkError> {
    state.peer_cluster(peer).map(|it| it.meta.name.clone()).ok_or(PeerLinkError::Unknown(peer))
}

fn shortened(mut rejection: CallRejection) -> CallRejection {
    use CallRejection::{Forbidden, NotFound, Rejected, Unavailable};
    if let NotFound(text) | Forbidden(text) | Unavailable(text) | Rejected(text) = &mut rejection {
        *text = text.chars().take(MESSAGE_CHARS_MAX).collect();
    }
    rejection
}
