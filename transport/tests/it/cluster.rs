//! Clusters, identities and sessions for tests.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::wire::call::CallRequest;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{ClusterId, Digest, HostId, MemberId};
use novacron_transport::{
    ClusterAuthority, Endpoint, EndpointOptions, Identity, IdentityStore, IncomingPeer, KeyRequest,
    RejectedPeer, Session,
};

pub(crate) const DAY: Duration = Duration::from_secs(86_400);

/// A test that waits longer than this has failed.
const DEADLINE: Duration = Duration::from_secs(60);

/// Awaits `future`, and panics after [`DEADLINE`].
pub(crate) async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, future).await.expect("timed out")
}

/// Waits until `condition` holds.
pub(crate) async fn until(mut condition: impl FnMut() -> bool) {
    soon(async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    })
    .await;
}

pub(crate) struct Cluster {
    pub(crate) authority: ClusterAuthority,
}

impl Cluster {
    pub(crate) fn new() -> Self {
        Self::numbered(1)
    }

    pub(crate) fn numbered(number: u32) -> Self {
        let id: ClusterId =
            format!("{number:08x}-0000-7000-8000-000000000000").parse().expect("a UUID");
        Self { authority: ClusterAuthority::create(id).unwrap() }
    }

    pub(crate) fn member(&self, number: u64) -> Identity {
        self.member_for(number, DAY)
    }

    pub(crate) fn member_for(&self, number: u64, ttl: Duration) -> Identity {
        let request = KeyRequest::generate().unwrap();
        let signed = self.authority.sign_member(request.csr(), MemberId(number), &[], ttl);
        request.into_identity(&signed.unwrap(), self.authority.certificate()).unwrap()
    }

    pub(crate) fn host(&self, number: u32) -> Identity {
        self.host_for(number, DAY)
    }

    pub(crate) fn host_for(&self, number: u32, ttl: Duration) -> Identity {
        let request = KeyRequest::generate().unwrap();
        let signed = self.authority.sign_host(request.csr(), host_id(number), ttl).unwrap();
        request.into_identity(&signed, self.authority.certificate()).unwrap()
    }
}

/// Returns an RPC request for tests in which the request's content does not matter.
pub(crate) fn any_request() -> CallRequest {
    CallRequest::Blob { digest: Digest([1; 32]) }
}

pub(crate) fn host_id(number: u32) -> HostId {
    format!("00000000-0000-7000-8000-{number:012x}").parse().expect("a UUID")
}

pub(crate) fn member(number: u64) -> Option<Peer> {
    Some(Peer::Member(MemberId(number)))
}

pub(crate) fn endpoint(identity: Identity) -> Endpoint {
    endpoint_of(&IdentityStore::new(identity), EndpointOptions::default())
}

pub(crate) fn endpoint_of(store: &Arc<IdentityStore>, options: EndpointOptions) -> Endpoint {
    let listen = "127.0.0.1:0".parse().expect("an address");
    Endpoint::bind(listen, Arc::clone(store), options).unwrap()
}

pub(crate) async fn accept_session(endpoint: &Endpoint) -> Session {
    match admitted(endpoint).await {
        IncomingPeer::Session(session) => session,
        other => panic!("expected a session, not {other:?}"),
    }
}

/// Returns the next accepted connection, skipping rejected ones.
pub(crate) async fn admitted(endpoint: &Endpoint) -> IncomingPeer {
    loop {
        match soon(endpoint.accept()).await.expect("the endpoint is open") {
            IncomingPeer::Rejected(_) | IncomingPeer::WrongClock(_) => {}
            incoming => return incoming,
        }
    }
}

/// Returns the next inbound connection, which must have been rejected.
pub(crate) async fn next_rejected(endpoint: &Endpoint) -> RejectedPeer {
    match soon(endpoint.accept()).await {
        Some(IncomingPeer::Rejected(refused)) => refused,
        other => panic!("expected a rejection, not {other:?}"),
    }
}

/// Both ends of a session between a host and a control-plane member.
pub(crate) struct SessionPair {
    pub(crate) host: Session,
    pub(crate) member: Session,
    pub(crate) host_endpoint: Endpoint,
    pub(crate) member_endpoint: Endpoint,
}

impl SessionPair {
    pub(crate) async fn new() -> Self {
        let cluster = Cluster::new();
        Self::between(endpoint(cluster.host(1)), endpoint(cluster.member(1))).await
    }

    pub(crate) async fn between(host_endpoint: Endpoint, member_endpoint: Endpoint) -> Self {
        let addr = member_endpoint.local_addr();
        let (host, member) =
            tokio::join!(host_endpoint.connect(addr, member(1)), accept_session(&member_endpoint));
        Self { host: host.unwrap(), member, host_endpoint, member_endpoint }
    }
}
