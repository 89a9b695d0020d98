//! Forwards a request with `?cluster=NAME` to that peer, under the caller's identity.
//!
//! Both clusters authorize and audit the request. The peer's response is untrusted, because
//! browsers receive it from this cluster's origin.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use futures_util::{StreamExt as _, TryStreamExt as _};
use novacron_api::{
    CLUSTER_HEADER, IDEMPOTENCY_KEY_HEADER, INDEX_HEADER, PREFIX, Problem, ProblemCode,
    STALENESS_HEADER,
};
use novacron_controlplane_core::Actor;
use novacron_protocol::federation::peer::AUTO_CLUSTER;
use novacron_protocol::identity::access::Verb;
use novacron_protocol::identity::audit::RequestOrigin;
use novacron_protocol::limits::API_BODY_BYTES_MAX;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::federation::{
    FederationRequest, FederationResponse, ForwardedRequest, ForwardedUser,
};
use novacron_protocol::{ClusterId, Name};
use tokio_util::io::{ReaderStream, StreamReader};

use super::auth::authenticate::invalid_token;
use super::auth::authorize::RouteAccess;
use super::auth::caller::Caller;
use super::auth::revocation::{revocable_body, revoked_unless};
use crate::api::context::Api;
use crate::api::find;
use crate::api::http::extract::bad_param;
use crate::api::http::server::ClientConnection;
use crate::api::http::{ApiError, QueryParams, ShutdownSignal};
use crate::federation::ForwardedCaller;
use crate::federation::links::MESSAGE_CHARS_MAX;

/// Time for an upload and the head of the response. The session's idle timeout detects a dead peer
/// much earlier.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
const CHUNK_BYTES: usize = 64 << 10;
/// The request headers that the peer gets. Credentials and cookies never leave this cluster.
const REQUEST_HEADERS: [&str; 6] = [
    "accept",
    "content-length",
    "content-type",
    "if-match",
    "last-event-id",
    IDEMPOTENCY_KEY_HEADER,
];
/// The media types that a peer's response keeps. A browser runs none of them as code.
const MEDIA_TYPES: [&str; 5] =
    ["application/json", "application/x-tar", "image/png", "text/event-stream", "text/plain"];

/// Identifies the user of a request that a peer forwarded. The peer chooses the project.
pub(crate) fn identify(
    api: &Api,
    forwarded: &ForwardedCaller,
    origin: &RequestOrigin,
) -> Result<Caller, ApiError> {
    let ForwardedCaller { cluster, peer, user, .. } = forwarded;
    let principal = api.cluster.state().forwarded_principal(*cluster, user);
    let principal = principal.map_err(|error| invalid_token(error.to_string()))?;
    let actor = Actor::PeerCluster { name: peer.clone(), user: Some(user.name.clone()) };
    Ok(Caller { actor, ..Caller::new(principal.into(), user.project.clone(), origin.clone()) })
}

/// Fails with 403 unless a peer may send `params` to a route with this access rule.
pub(crate) fn check_forwarded(access: RouteAccess, params: &QueryParams) -> Result<(), ApiError> {
    let is_given = |name: &str| !params.clone().all(name).is_empty();
    let problem = if !access.in_project() {
        "a peer can make only requests in a project"
    } else if is_given("cluster") {
        "a peer's request cannot be forwarded again"
    } else if is_given("project") || is_given("all_projects") {
        "a peer's request can act only in its user's project"
    } else {
        return Ok(());
    };
    Err(ApiError::new(ProblemCode::Forbidden, problem))
}

/// Consumes the `cluster` parameter, and returns the name in it unless that is this cluster's.
/// Leaves `cluster=auto` to the handler.
pub(crate) fn take_target(
    api: &Api,
    access: RouteAccess,
    params: &mut QueryParams,
) -> Result<Option<Name>, ApiError> {
    let name: Option<Name> = params.peek("cluster")?;
    let Some(name) = name.filter(|name| name.as_str() != AUTO_CLUSTER) else { return Ok(None) };
    if access == RouteAccess::Authenticated {
        // The route may use the parameter itself, as a filter.
        return Ok(None);
    }
    params.all("cluster");
    if api.cluster.state().cluster().is_some_and(|own| own.name == name) {
        return Ok(None);
    }
    if !access.in_project() {
        return Err(bad_param("cluster", "only a request in a project can go to a peer")
            .hint("log in to that cluster, and send the request there"));
    }
    match params.clone().flag("all_projects")? {
        true => Err(bad_param("all_projects", "a peer can be asked about only one project")),
        false => Ok(Some(name)),
    }
}

/// Sends an authorized client request to the peer `name`.
pub(crate) async fn forward_request(
    api: &Api,
    caller: &Caller,
    access: RouteAccess,
    name: &Name,
    parts: Parts,
    body: Body,
) -> Result<Response, ApiError> {
    let peer = api.cluster.state().peer_cluster_named(name).map(|peer| peer.meta.id);
    let missing = || find::missing("peer", name).hint("list the peers with `novacron peer list`");
    let peer = peer.ok_or_else(missing)?;
    if parts.headers.contains_key(header::UPGRADE) {
        return Err(bad_param("cluster", "a console needs a connection to the VM's own cluster"));
    }
    let headers = REQUEST_HEADERS.iter().filter_map(|name| {
        Some(((*name).to_owned(), parts.headers.get(*name)?.to_str().ok()?.to_owned()))
    });
    let is_bulk = matches!(access, RouteAccess::Needs(Verb::Connect, _))
        || parts.uri.path().starts_with(&format!("{PREFIX}/blobs"));
    let outgoing = OutgoingRequest {
        method: parts.method.clone(),
        uri: parts.uri.path_and_query().map_or("", |it| it.as_str()).to_owned(),
        headers: headers.collect(),
        body,
        class: if is_bulk { TrafficClass::Bulk } else { TrafficClass::Command },
        stopping: ClientConnection::of(&parts).map(ClientConnection::stopping).unwrap_or_default(),
    };
    send(api, caller, peer, outgoing).await
}

/// An HTTP request for a peer.
pub(crate) struct OutgoingRequest {
    pub(crate) method: Method,
    /// The path and query. Its `cluster` and `project` parameters are dropped.
    pub(crate) uri: String,
    pub(crate) headers: Vec<(String, String)>,
    pub(crate) body: Body,
    pub(crate) class: TrafficClass,
    pub(crate) stopping: ShutdownSignal,
}

/// Runs `request` in the cluster `peer` as `caller`. The peer's problem document becomes the error.
pub(crate) async fn send(
    api: &Api,
    caller: &Caller,
    peer: ClusterId,
    request: OutgoingRequest,
) -> Result<Response, ApiError> {
    let OutgoingRequest { method, uri, headers, body, class, stopping } = request;
    let (state, links) = (api.cluster.state(), &api.federation.links);
    let name = state.peer_cluster(peer).map(|peer| peer.meta.name.clone());
    let name = name.ok_or_else(|| find::missing("peer", peer))?;
    let _ = caller.forwarded_to.set(name.clone());
    let permissions = state.permissions(&caller.principal, Some(&caller.project)).within_project();
    drop(state);
    let user = ForwardedUser {
        id: caller.user,
        name: caller.principal.name.clone(),
        project: caller.project.clone(),
        permissions: permissions.to_rules(),
    };
    let (method, uri) = (method.to_string(), without_routing(&uri));
    let request = FederationRequest::Api(ForwardedRequest { user, method, uri, headers });
    let received = match hyper::body::Body::is_end_stream(&body) {
        true => links.call_within(peer, class, request, RESPONSE_TIMEOUT).await?,
        false => {
            let body = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
            links.call_with_body(peer, class, request, body, RESPONSE_TIMEOUT).await?
        }
    };
    let (FederationResponse::Api { status, headers }, mut body) = received else {
        return Err(links.unexpected(peer).into());
    };
    let Some(status) = StatusCode::from_u16(status).ok().filter(StatusCode::is_success) else {
        let document = body.read_to_end(API_BODY_BYTES_MAX).await.unwrap_or_default();
        let failure = peer_error(&name, status, &headers, &document);
        return Err(failure.unwrap_or_else(|| links.unexpected(peer).into()));
    };
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    let kept = headers.iter().filter_map(|(name, value)| response_header(name, value));
    response.headers_mut().extend(kept.chain(header_pair(CLUSTER_HEADER, name.as_str())));
    if status != StatusCode::NO_CONTENT {
        // The peer cannot know when the user loses access here.
        let revoked =
            revoked_unless(api.cluster.clone(), api.clock, caller.clone(), move |state, it| {
                let held = state.permissions(&it.principal, Some(&it.project));
                permissions.first_missing_in(held).is_none()
            });
        let ended = async move {
            tokio::select! {
                () = revoked => {}
                () = stopping.cancelled() => {}
            }
        };
        *response.body_mut() =
            revocable_body(ReaderStream::with_capacity(body, CHUNK_BYTES).boxed(), ended);
    }
    Ok(response)
}

/// Removes the parameters that chose the peer and the project from a path and query.
fn without_routing(uri: &str) -> String {
    let (path, query) = uri.split_once('?').unwrap_or((uri, ""));
    let is_kept = |pair: &&str| {
        !matches!(pair.split('=').next(), Some("" | "cluster" | "project" | "all_projects"))
    };
    match query.split('&').filter(is_kept).collect::<Vec<_>>().join("&") {
        query if query.is_empty() => path.to_owned(),
        query => format!("{path}?{query}"),
    }
}

/// Converts a peer's error response. Returns `None` if it is malformed, or is a 401, which would
/// make the client discard a login that is valid here.
fn peer_error(
    peer: &Name,
    status: u16,
    headers: &[(String, String)],
    document: &[u8],
) -> Option<ApiError> {
    let mut problem: Problem = serde_json::from_slice(document).ok()?;
    if problem.status != status || !matches!(status, 400 | 402..=599) {
        return None;
    }
    problem.detail = format!("peer {peer}: {:.MESSAGE_CHARS_MAX$}", problem.detail);
    let retry_after = headers.iter().find(|(name, _)| name == "retry-after");
    let retry_after = retry_after.and_then(|(_, it)| it.parse::<u8>().ok());
    let retry_after = retry_after.map(|seconds| Duration::from_secs(seconds.into()));
    Some(ApiError { problem: Box::new(problem), retry_after, audit_reason: None })
}

/// Returns the header to pass on from a peer's response, if any.
fn response_header(name: &str, value: &str) -> Option<(HeaderName, HeaderValue)> {
    match name {
        "content-type" => {
            let is_safe = MEDIA_TYPES.contains(&value) || value == "text/plain; charset=utf-8";
            header_pair(name, if is_safe { value } else { "application/octet-stream" })
        }
        "location" if value.starts_with(PREFIX) => header_pair(name, value),
        "etag" if !value.starts_with("W/") => header_pair(name, value),
        INDEX_HEADER | STALENESS_HEADER => header_pair(name, value),
        _ => None,
    }
}

fn header_pair(name: &str, value: &str) -> Option<(HeaderName, HeaderValue)> {
    Some((name.parse().ok()?, value.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_cannot_set_cookies_redirect_or_serve_code() {
        let passed = |name, value| response_header(name, value).map(|(_, value)| value);
        assert_eq!(passed("set-cookie", "a=b"), None);
        assert_eq!(passed("location", "https://example.org/"), None);
        for media_type in ["text/html", "text/javascript", "text/plain, text/html"] {
            assert_eq!(passed("content-type", media_type).unwrap(), "application/octet-stream");
        }
        assert_eq!(passed("content-type", "application/json").unwrap(), "application/json");
    }

    #[test]
    fn a_peer_cannot_end_a_login_or_send_an_invalid_status() {
        let converts = |code, status| {
            let document = serde_json::to_vec(&Problem { status, ..Problem::new(code, "no") });
            peer_error(&"west".parse().unwrap(), status, &[], &document.unwrap()).is_some()
        };
        assert!(converts(ProblemCode::NotFound, 404));
        assert!(!converts(ProblemCode::Unauthenticated, 401));
        assert!(!converts(ProblemCode::NotFound, 302) && !converts(ProblemCode::NotFound, 7));
    }
}
