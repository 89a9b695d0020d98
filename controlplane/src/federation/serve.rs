//! Serves the requests of peer clusters.
//!
//! TLS has authenticated the cluster. Each handler must check what that peer may do.

use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::Request;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use novacron_controlplane_core::command::PeerCommand;
use novacron_controlplane_core::resources::federation::peer::PeerCluster;
use novacron_protocol::federation::peer::PeerContact;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::federation::{
    FederationRequest, FederationResponse, ForwardedRequest, ForwardedUser,
};
use novacron_protocol::{ClusterId, Digest, Name};
use novacron_transport::pki::trust::check_contact;
use novacron_transport::{CloseReason, IncomingCall, Session, SessionError};
use tokio::sync::mpsc;

use super::Federation;

/// A member that has had no leader for this long asks peers to use another member.
const LEADERLESS_MAX: Duration = Duration::from_secs(5);

/// The response to a peer's request, and the bytes that follow it.
#[derive(Debug)]
pub struct PeerReply {
    response: FederationResponse,
    body: Option<Bytes>,
}

impl From<FederationResponse> for PeerReply {
    fn from(response: FederationResponse) -> Self {
        Self { response, body: None }
    }
}

/// Extension of an API request that a peer forwarded. It takes the place of a bearer token.
#[derive(Debug, Clone)]
pub(crate) struct ForwardedCaller {
    pub(crate) cluster: ClusterId,
    /// This cluster's name for the peer.
    pub(crate) peer: Name,
    pub(crate) user: ForwardedUser,
    pub(crate) address: std::net::IpAddr,
}

impl Federation {
    pub(super) async fn serve(self, router: Router, mut sessions: mpsc::Receiver<Session>) {
        while let Some(session) = sessions.recv().await {
            self.links.retry_now(session.cluster());
            tokio::spawn(self.clone().serve_session(router.clone(), session));
        }
    }

    /// The transport limits the number of concurrent calls of a session.
    async fn serve_session(self, router: Router, session: Session) {
        while let Ok(call) = session.accept_call().await {
            let (this, router, session) = (self.clone(), router.clone(), session.clone());
            tokio::spawn(async move {
                if let Err(error) = Box::pin(this.serve_call(router, &session, call)).await {
                    tracing::debug!(peer = %session.cluster(), %error, "cannot respond to a peer");
                }
            });
        }
    }

    async fn serve_call(
        &self,
        router: Router,
        session: &Session,
        mut call: IncomingCall,
    ) -> Result<(), SessionError> {
        // The endpoint learns of a removal slightly later than the state.
        let Some(peer) = self.cluster.state().peer_cluster(session.cluster()).cloned() else {
            session.close(CloseReason::WrongCluster);
            return Ok(());
        };
        let request = match call.request() {
            CallRequest::Federation(request) => Some(FederationRequest::clone(request)),
            _ => None,
        };
        let reply = match request {
            Some(FederationRequest::Api(request)) => {
                return Box::pin(serve_api(router, &peer, session, request, call)).await;
            }
            Some(request) => Box::pin(self.dispatch(&peer, request, &mut call)).await,
            None => Err(CallRejection::Forbidden(format!("{peer} cannot make this request"))),
        };
        match reply {
            Ok(PeerReply { response, body }) => {
                let response = CallResponse::Federation(Box::new(response));
                match body {
                    Some(body) => call.respond_with_bytes(&response, body).await,
                    None => call.respond(&response).await,
                }
            }
            Err(rejection) => {
                if let CallRejection::Forbidden(reason) = &rejection {
                    self.auditor.record(peer.actor(), "peer request", reason.clone());
                }
                call.respond(&CallResponse::Rejected(rejection)).await
            }
        }
    }

    async fn dispatch(
        &self,
        peer: &PeerCluster,
        request: FederationRequest,
        call: &mut IncomingCall,
    ) -> Result<PeerReply, CallRejection> {
        use FederationRequest as R;
        Ok(match request {
            R::Ping => self.serve_ping(peer)?.into(),
            R::Announce(contact) => self.serve_announce(peer, contact).await?.into(),
            R::Image(it) => self.serve_image(peer, it, call.body()).await?.into(),
            R::Move(request) => Box::pin(self.serve_move(peer, request)).await?.into(),
            R::Recovery(report) => self.serve_recovery(peer, report).await?.into(),
            R::Summary(request) => self.serve_summary(peer, request).await?.into(),
            R::Api(_) => return Err(CallRejection::Rejected("not an RPC".to_owned())),
        })
    }

    fn serve_ping(&self, peer: &PeerCluster) -> Result<FederationResponse, CallRejection> {
        let status = self.cluster.status();
        if status.leader.is_none() && status.leader_last_seen.elapsed() > LEADERLESS_MAX {
            return Err(CallRejection::Unavailable("the cluster has no leader".to_owned()));
        }
        let known = peer.contact().map_or(Digest([0; 32]), |contact| contact.digest());
        Ok(FederationResponse::Pong { known })
    }

    async fn serve_announce(
        &self,
        peer: &PeerCluster,
        contact: PeerContact,
    ) -> Result<FederationResponse, CallRejection> {
        let invalid = |error| CallRejection::Rejected(format!("invalid announcement: {error}"));
        check_contact(peer.meta.id, &contact).map_err(invalid)?;
        if peer.contact().as_ref() != Some(&contact) {
            let command = PeerCommand::Refresh { peer: peer.meta.id, contact };
            self.propose(peer.actor(), None, command).await?;
        }
        Ok(FederationResponse::Done)
    }
}

/// Runs a forwarded request through the API's router, which authorizes and audits it, and streams
/// the response back.
async fn serve_api(
    router: Router,
    peer: &PeerCluster,
    session: &Session,
    forwarded: ForwardedRequest,
    mut call: IncomingCall,
) -> Result<(), SessionError> {
    let ForwardedRequest { user, method, uri, headers } = forwarded;
    let (cluster, address) = (peer.meta.id, session.remote_addr().ip());
    let caller = ForwardedCaller { cluster, peer: peer.meta.name.clone(), user, address };
    let head = Request::builder().method(method.as_str()).uri(uri).extension(caller);
    let head = headers.into_iter().fold(head, |head, (name, value)| head.header(name, value));
    let (chunks_tx, mut chunks) = mpsc::channel(1);
    let body = Body::from_stream(stream::poll_fn(move |context| chunks.poll_recv(context)));
    let Ok(request) = head.body(body) else {
        let rejection = CallRejection::Rejected("malformed HTTP request".to_owned());
        return call.respond(&CallResponse::Rejected(rejection)).await;
    };
    let mut abandoned = Box::pin(call.abandoned());
    let upload = async {
        while let Some(chunk) = call.body().chunk().await.transpose() {
            let is_broken = chunk.is_err();
            if chunks_tx.send(chunk).await.is_err() || is_broken {
                break;
            }
        }
        drop(chunks_tx);
        std::future::pending::<()>().await;
    };
    let handled = TowerToHyperService::new(router).call(request);
    let Ok(response) = tokio::select! {
        response = handled => response,
        () = upload => return Ok(()),
        () = &mut abandoned => return Ok(()),
    };
    let (head, body) = response.into_parts();
    let headers = head.headers.iter().filter_map(|(name, value)| {
        Some((name.as_str().to_owned(), value.to_str().ok()?.to_owned()))
    });
    let head = FederationResponse::Api { status: head.status.as_u16(), headers: headers.collect() };
    // A channel has no stall timeout, which an idle event stream would exceed.
    let (reader, mut writer) =
        call.open_channel(&CallResponse::Federation(Box::new(head))).await?.split();
    drop(reader);
    let mut body = body.into_data_stream().take_until(abandoned);
    while let Some(chunk) = body.next().await {
        // Dropping the writer aborts the stream, so the peer cannot take it for complete.
        writer.write(chunk.map_err(|error| SessionError::BadBody(error.to_string()))?).await?;
    }
    writer.finish();
    Ok(())
}
