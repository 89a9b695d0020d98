//! Identifies the user of a request from its bearer token.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, header};
use novacron_controlplane_core::command::{Actor, RequestKey};
use novacron_controlplane_core::resources::user::User;
use novacron_protocol::api::{IDEMPOTENCY_KEY_HEADER, ProblemCode};
use novacron_protocol::limits::IDEMPOTENCY_KEY_LEN_MAX;
use novacron_protocol::{Digest, RequestId, UserId};

use super::bearer::BearerToken;
use super::rate_limit::LoginLimiter;
use crate::api::http::ApiError;
use crate::api::http::extract::bad_header;
use crate::api::http::server::ClientConnection;
use crate::clock::Clock;
use crate::cluster::audit::Auditor;
use crate::cluster::{ClusterHandle, Consistency};

/// An authenticated user that is authorized for the route.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    pub(crate) user: UserId,
    pub(crate) actor: Actor,
    /// Identifies retries of this request. Derived from the `Idempotency-Key` header.
    pub(crate) request: Option<RequestKey>,
}

/// Verifies bearer tokens, and rate-limits and audits failures.
#[derive(Debug)]
pub(crate) struct Authenticator {
    cluster: ClusterHandle,
    auditor: Auditor,
    login_limiter: LoginLimiter,
}

impl Authenticator {
    pub(crate) fn new(cluster: ClusterHandle, auditor: Auditor, clock: Clock) -> Self {
        Self { cluster, auditor, login_limiter: LoginLimiter::new(clock) }
    }

    /// Returns the request's user and marks its connection as authenticated.
    pub(crate) async fn authenticate(&self, parts: &Parts) -> Result<User, ApiError> {
        let connection = ClientConnection::of(parts);
        let address = connection.map(|connection| connection.client);
        let user = self.verify_token(&parts.headers, address).await.map_err(|denial| {
            let address = address.map_or_else(|| "?".to_owned(), |peer| peer.ip().to_string());
            self.audit(Actor::Unknown { address }, parts, denial.reason);
            denial.failure
        })?;
        if let Some(connection) = connection {
            connection.handle_authenticated();
        }
        Ok(user)
    }

    /// Records a denied request in the audit log.
    pub(crate) fn audit(&self, actor: Actor, parts: &Parts, reason: String) {
        self.auditor.record(actor, &format!("{} {}", parts.method, parts.uri.path()), reason);
    }

    async fn verify_token(
        &self,
        headers: &HeaderMap,
        address: Option<SocketAddr>,
    ) -> Result<User, AuthFailure> {
        let token = bearer_of(headers);
        if let Some(token) = &token
            && let Some(user) = self.cluster.state().user(token.user)
            && user.spec.secret.matches(&token.secret.digest())
        {
            return Ok(user.clone());
        }
        let ip = address.map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |address| address.ip());
        self.login_limiter.count_failure(ip).map_err(AuthFailure::too_many)?;
        let Some(token) = token else {
            return Err(AuthFailure::unauthenticated("no bearer token"));
        };
        if self.cluster.state().user(token.user).is_some() {
            return Err(AuthFailure::unauthenticated("wrong secret"));
        }
        // The user may be new and missing from this member's lagging copy of the state, so look
        // again with a linearizable read.
        let view = self.cluster.read(Consistency::Linearizable).await;
        let view = view.map_err(|error| AuthFailure {
            failure: error.into(),
            reason: "cannot look up the user: the cluster is unavailable".to_owned(),
        })?;
        match view.state.user(token.user) {
            Some(user) if user.spec.secret.matches(&token.secret.digest()) => Ok(user.clone()),
            Some(_) => Err(AuthFailure::unauthenticated("wrong secret")),
            None => Err(AuthFailure::unauthenticated("no such user")),
        }
    }
}

/// A failed authentication: the error for the client and the reason for the audit log.
struct AuthFailure {
    failure: ApiError,
    reason: String,
}

impl AuthFailure {
    /// Builds a 401 error. `reason` goes only to the audit log, so that a client cannot probe for
    /// valid user ids.
    fn unauthenticated(reason: &str) -> Self {
        let failure =
            ApiError::new(ProblemCode::Unauthenticated, "a valid bearer token is required")
                .hint("send Authorization: Bearer with the token from `novacron user create`");
        Self { failure, reason: reason.to_owned() }
    }

    fn too_many(wait: Duration) -> Self {
        let failure =
            ApiError::new(ProblemCode::TooManyRequests, "too many failed logins from this address")
                .retry_after(wait);
        Self { failure, reason: "too many failed logins".to_owned() }
    }
}

pub(crate) fn actor_of(user: &User) -> Actor {
    Actor::User { id: user.meta.id, name: user.meta.name.clone() }
}

/// Parses the request's bearer token (RFC 6750 section 2.1). Returns `None` if it is absent or
/// malformed.
fn bearer_of(headers: &HeaderMap) -> Option<BearerToken> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = value.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim().parse().ok())?
}

/// Derives a request's idempotency key. Its id is a hash of the user id and the `Idempotency-Key`
/// header; its fingerprint is a hash of the method, URI and body.
pub(crate) fn request_key(
    user: &User,
    parts: &Parts,
    body: &[u8],
) -> Result<Option<RequestKey>, ApiError> {
    let Some(key) = parts.headers.get(IDEMPOTENCY_KEY_HEADER) else { return Ok(None) };
    let invalid = || {
        let message = format!("must be 1 to {IDEMPOTENCY_KEY_LEN_MAX} printable ASCII characters");
        bad_header("Idempotency-Key", &message)
    };
    let key = key.to_str().map_err(|_| invalid())?;
    if key.is_empty() || key.len() > IDEMPOTENCY_KEY_LEN_MAX {
        return Err(invalid());
    }
    if parts.method == Method::GET {
        return Ok(None);
    }
    let name = Digest::of(
        &[b"novacron idempotency 1\0", &user.meta.id.as_bytes()[..], key.as_bytes()].concat(),
    );
    let id = *name.0.first_chunk::<16>().expect("a digest has 32 bytes");
    let path = parts.uri.path_and_query().map_or("", |path| path.as_str());
    let content = [parts.method.as_str().as_bytes(), path.as_bytes(), body].join(&0);
    Ok(Some(RequestKey {
        id: RequestId::from_uuid(uuid::Builder::from_custom_bytes(id).into_uuid()),
        fingerprint: Digest::of(&content),
    }))
}
