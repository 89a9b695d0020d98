//! Authenticates and authorizes a request, and reads its body within size and time limits.
//!
//! Runs before every handler, so a [`Caller`] has always passed the route's access check.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, header};
use futures_util::StreamExt as _;
use novacron_controlplane_core::command::{Actor, RequestKey};
use novacron_controlplane_core::resources::user::{Role, User};
use novacron_protocol::api::{IDEMPOTENCY_KEY_HEADER, ProblemCode};
use novacron_protocol::limits::{API_BODY_BYTES_MAX, IDEMPOTENCY_KEY_LEN_MAX};
use novacron_protocol::{ByteCount, Digest, RequestId, UserId};

use super::bearer::BearerToken;
use crate::api::http::extract::{BufferedBody, bad_header};
use crate::api::http::problem::ApiError;
use crate::api::http::server::ClientConnection;
use crate::api::{Api, SharedApi};
use crate::cluster::Consistency;

/// Access requirement of a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AccessRule {
    /// Anybody: says nothing that is not public.
    Public,
    /// Users of at least this role; the body is read whole before the handler.
    Role(Role),
    /// The same, but the handler reads the body as it comes.
    RoleStreamed(Role),
}

impl AccessRule {
    /// The role that is needed; `None` lets everybody in.
    pub(crate) const fn role(self) -> Option<Role> {
        match self {
            Self::Public => None,
            Self::Role(role) | Self::RoleStreamed(role) => Some(role),
        }
    }
}

/// An authenticated user that is authorized for the route.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    pub(crate) user: UserId,
    pub(crate) actor: Actor,
    /// Identifies retries of this request. Derived from the `Idempotency-Key` header.
    pub(crate) request: Option<RequestKey>,
}

/// Timeout for reading a buffered body. At the 1 MiB size limit this requires 35 kB/s.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

impl FromRequestParts<SharedApi> for Caller {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &SharedApi) -> Result<Self, ApiError> {
        let caller = parts.extensions.get::<Self>().cloned();
        caller.ok_or_else(|| ApiError::internal("a public route tried to extract the caller"))
    }
}

impl Api {
    /// Checks access and stores the caller and the buffered body in the request's extensions.
    /// Returns the unread part of the body.
    pub(crate) async fn admit(
        self: &SharedApi,
        rule: AccessRule,
        parts: &mut Parts,
        body: Body,
    ) -> Result<Body, ApiError> {
        let Some(role) = rule.role() else { return Ok(body) };
        let user = self.check(role, parts).await?;
        check_precondition(parts)?;
        let mut caller = Caller { user: user.id, actor: actor_of(&user), request: None };
        if let AccessRule::RoleStreamed(_) = rule {
            parts.extensions.insert(caller);
            return Ok(body);
        }
        let whole = read_whole(body).await?;
        caller.request = request_key(&user, parts, &whole)?;
        if !whole.is_empty() {
            parts.extensions.insert(BufferedBody(whole));
        }
        parts.extensions.insert(caller);
        Ok(Body::empty())
    }

    /// Returns the authenticated user if their role is sufficient.
    async fn check(self: &SharedApi, role: Role, parts: &Parts) -> Result<User, ApiError> {
        let connection = ClientConnection::of(parts);
        let address = connection.map(|connection| connection.client);
        let action = || format!("{} {}", parts.method, parts.uri.path());
        let user = match self.authenticate(&parts.headers, address).await {
            Ok(user) => user,
            Err(denial) => {
                let address = address.map_or_else(|| "?".to_owned(), |peer| peer.ip().to_string());
                self.auditor.record(Actor::Unknown { address }, &action(), denial.reason);
                return Err(denial.failure);
            }
        };
        if let Some(connection) = connection {
            connection.handle_authenticated();
        }
        if user.role < role {
            let detail = format!("user {} is {}; this needs {role}", user.name, user.role);
            self.auditor.record(actor_of(&user), &action(), detail.clone());
            return Err(ApiError::new(ProblemCode::Forbidden, detail)
                .hint(format!("use the token of a user with the role {role}")));
        }
        Ok(user)
    }

    async fn authenticate(
        &self,
        headers: &HeaderMap,
        address: Option<SocketAddr>,
    ) -> Result<User, AuthFailure> {
        let token = bearer_of(headers);
        if let Some(token) = &token
            && let Some(user) = self.cluster.state().user(token.user)
            && user.secret.matches(&token.secret.digest())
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
        // This replica may lag behind the member that created the user.
        let view = self.cluster.read(Consistency::Linearizable).await;
        let view = view.map_err(|error| AuthFailure {
            failure: error.into(),
            reason: "cannot look up the user: the cluster is unavailable".to_owned(),
        })?;
        match view.state.user(token.user) {
            Some(user) if user.secret.matches(&token.secret.digest()) => Ok(user.clone()),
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
    /// The client gets the same error for every reason, so it cannot probe for user ids.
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

fn actor_of(user: &User) -> Actor {
    Actor::User { id: user.id, name: user.name.clone() }
}

/// Parses the request's bearer token (RFC 6750 section 2.1). Returns `None` if it is absent or
/// malformed.
fn bearer_of(headers: &HeaderMap) -> Option<BearerToken> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = value.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim().parse().ok())?
}

/// Buffers the request body, within size and time limits.
async fn read_whole(body: Body) -> Result<Bytes, ApiError> {
    if body.is_end_stream() {
        return Ok(Bytes::new());
    }
    let read = tokio::time::timeout(BODY_TIMEOUT, read_body(body, API_BODY_BYTES_MAX));
    let slow = |_| ApiError::new(ProblemCode::RequestTimeout, "timed out reading the request body");
    read.await.map_err(slow)?
}

async fn read_body(body: Body, max: usize) -> Result<Bytes, ApiError> {
    let mut stream = body.into_data_stream();
    let mut bytes = Vec::new();
    while let Some(chunk) = stream.next().await {
        let chunk = chunk.map_err(|error| {
            ApiError::new(
                ProblemCode::RequestTimeout,
                format!("cannot read the request body: {error}"),
            )
        })?;
        if bytes.len() + chunk.len() > max {
            return Err(too_large(max));
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes.into())
}

/// Builds the error for a request body larger than `max` bytes.
pub(crate) fn too_large(max: usize) -> ApiError {
    let limit = ByteCount(max as u64);
    let mut failure = ApiError::new(
        ProblemCode::BodyTooLarge,
        format!("the request body exceeds the limit of {limit}"),
    );
    failure.problem.limit = Some(limit);
    failure
}

/// Rejects `If-Match` on routes that would ignore it (RFC 9110 section 13.1.1).
fn check_precondition(parts: &Parts) -> Result<(), ApiError> {
    let supported = parts.method == Method::GET || parts.uri.path().starts_with("/api/v1/vms/");
    match parts.headers.contains_key(header::IF_MATCH) && !supported {
        true => Err(bad_header("If-Match", "is not supported on this route")),
        false => Ok(()),
    }
}

/// Derives the idempotency key. The id hashes the user and the header; the fingerprint hashes the
/// method, URI and body.
fn request_key(user: &User, parts: &Parts, body: &[u8]) -> Result<Option<RequestKey>, ApiError> {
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
        &[b"novacron idempotency 1\0", &user.id.as_bytes()[..], key.as_bytes()].concat(),
    );
    let id = *name.0.first_chunk::<16>().expect("a digest has 32 bytes");
    let path = parts.uri.path_and_query().map_or("", |path| path.as_str());
    let content = [parts.method.as_str().as_bytes(), path.as_bytes(), body].join(&0);
    Ok(Some(RequestKey {
        id: RequestId::from_uuid(uuid::Builder::from_custom_bytes(id).into_uuid()),
        fingerprint: Digest::of(&content),
    }))
}
