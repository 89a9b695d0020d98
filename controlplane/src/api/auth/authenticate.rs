//! Identifies the user of a request from its API token, access token or cookie.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, header};
use novacron_api::{IDEMPOTENCY_KEY_HEADER, ProblemCode};
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::RequestKey;
use novacron_controlplane_core::resources::identity::access::{Credential, Principal};
use novacron_controlplane_core::resources::identity::api_token::ApiTokenSpec;
use novacron_controlplane_core::resources::identity::login::LoginSpec;
use novacron_controlplane_core::state::credentials::CredentialError;
use novacron_protocol::limits::IDEMPOTENCY_KEY_LEN_MAX;
use novacron_protocol::{Digest, RequestId, UserId};

use super::bearer::{BearerToken, RefreshToken};
use super::cookies::{ACCESS_COOKIE, check_origin, cookie_value};
use super::jwt::{AccessTokenError, AccessTokenVerifier, install_provider};
use super::limits::{HashedLimiter, INVALID_TOKENS_PER_ADDRESS};
use crate::api::http::ApiError;
use crate::api::http::concurrency::network_of;
use crate::api::http::extract::bad_header;
use crate::api::http::server::ClientConnection;
use crate::clock::Clock;
use crate::cluster::{ClusterHandle, Consistency};

/// Verifies tokens against this member's copy of the state, and rate-limits failures.
#[derive(Debug)]
pub(crate) struct Authenticator {
    cluster: ClusterHandle,
    clock: Clock,
    access_tokens: AccessTokenVerifier,
    failures: HashedLimiter,
}

/// The reason why a request is not authenticated. Only the audit log gets it, so that a client
/// cannot probe for valid ids.
#[derive(Debug, thiserror::Error)]
enum AuthFailure {
    #[error("no bearer token")]
    Missing,
    #[error("the token has the wrong secret")]
    WrongSecret,
    #[error(transparent)]
    AccessToken(#[from] AccessTokenError),
    #[error(transparent)]
    Credential(#[from] CredentialError),
}

impl Authenticator {
    pub(crate) fn new(cluster: ClusterHandle, clock: Clock) -> Self {
        install_provider();
        let access_tokens = AccessTokenVerifier::default();
        Self {
            cluster,
            clock,
            access_tokens,
            failures: HashedLimiter::new(INVALID_TOKENS_PER_ADDRESS),
        }
    }

    /// Returns the request's user and marks its connection as authenticated.
    pub(crate) async fn authenticate(&self, parts: &Parts) -> Result<Arc<Principal>, ApiError> {
        let token = token_of(parts)?;
        let principal = self.verify(parts, |state| self.principal_of(state, token)).await?;
        if let Some(connection) = ClientConnection::of(parts) {
            connection.handle_authenticated();
        }
        Ok(Arc::new(principal))
    }

    /// Returns the user to whom a refresh token was issued, even if the token has been used.
    pub(crate) async fn authenticate_refresh(
        &self,
        parts: &Parts,
        token: &RefreshToken,
    ) -> Result<Principal, ApiError> {
        self.verify(parts, |state| {
            let login =
                state.store::<LoginSpec>().get(token.login).ok_or(CredentialError::Unknown)?;
            if !login.spec.refresh.family.matches(&token.digests().family) {
                return Err(AuthFailure::WrongSecret);
            }
            Ok(state.principal(Credential::Login(token.login), self.clock.timestamp())?)
        })
        .await
    }

    fn principal_of(&self, state: &State, token: Option<&str>) -> Result<Principal, AuthFailure> {
        let (text, now) = (token.ok_or(AuthFailure::Missing)?, self.clock.timestamp());
        let credential = if let Ok(token) = text.parse::<BearerToken>() {
            let stored =
                state.store::<ApiTokenSpec>().get(token.id).ok_or(CredentialError::Unknown)?;
            if !stored.spec.secret.matches(&token.secret.digest()) {
                return Err(AuthFailure::WrongSecret);
            }
            Credential::ApiToken(token.id)
        } else {
            Credential::Login(self.access_tokens.verify(state, text, now)?)
        };
        Ok(state.principal(credential, now)?)
    }

    async fn verify(
        &self,
        parts: &Parts,
        check: impl Fn(&State) -> Result<Principal, AuthFailure>,
    ) -> Result<Principal, ApiError> {
        let failure = match check(&self.cluster.state()) {
            Ok(principal) => return Ok(principal),
            Err(failure) => failure,
        };
        // Expiry is routine, and clients refresh their token only after a 401.
        if matches!(failure, AuthFailure::AccessToken(AccessTokenError::Expired)) {
            return Err(failure.into());
        }
        self.failures.check(network_of(client_address(parts))).map_err(|wait| {
            ApiError::new(ProblemCode::TooManyRequests, "too many failed logins from this address")
                .retry_after(wait)
                .audit_reason(failure.to_string())
        })?;
        match failure {
            // This member's copy of the state may lag behind the change that made the token valid.
            AuthFailure::AccessToken(AccessTokenError::UnknownKey)
            | AuthFailure::Credential(CredentialError::Unknown | CredentialError::Disabled) => {
                let latest = self.cluster.read(Consistency::Linearizable).await?;
                Ok(check(&latest.state)?)
            }
            _ => Err(failure.into()),
        }
    }
}

impl From<AuthFailure> for ApiError {
    fn from(failure: AuthFailure) -> Self {
        invalid_token(failure.to_string())
    }
}

/// Builds the 401 error for any unusable token. `reason` goes only to the audit log.
pub(crate) fn invalid_token(reason: impl Into<String>) -> ApiError {
    ApiError::new(ProblemCode::Unauthenticated, "the credential is missing, invalid or revoked")
        .hint("run `novacron login`, or send Authorization: Bearer with an API token")
        .audit_reason(reason)
}

/// Returns the address under which the request's failures are throttled.
pub(crate) fn client_address(parts: &Parts) -> IpAddr {
    ClientConnection::of(parts).map_or(Ipv4Addr::UNSPECIFIED.into(), |it| it.client.ip())
}

/// Returns the request's bearer token (RFC 6750 section 2.1), or else the token in its cookie.
fn token_of(parts: &Parts) -> Result<Option<&str>, ApiError> {
    let Some(value) = parts.headers.get(header::AUTHORIZATION) else {
        let token = cookie_value(&parts.headers, ACCESS_COOKIE);
        return token.map(|token| check_origin(parts).map(|()| token)).transpose();
    };
    let pair = value.to_str().ok().and_then(|value| value.split_once(' '));
    Ok(pair.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")).map(|(_, it)| it.trim()))
}

/// Validates and returns the `Idempotency-Key` header.
pub(crate) fn idempotency_key(headers: &HeaderMap) -> Result<Option<&str>, ApiError> {
    let Some(key) = headers.get(IDEMPOTENCY_KEY_HEADER) else { return Ok(None) };
    let key = key.to_str().ok().filter(|key| (1..=IDEMPOTENCY_KEY_LEN_MAX).contains(&key.len()));
    key.map(Some).ok_or_else(|| {
        let message = format!("must be 1 to {IDEMPOTENCY_KEY_LEN_MAX} printable ASCII characters");
        bad_header("Idempotency-Key", &message)
    })
}

/// Derives a request's idempotency key. Its id is a hash of the user id and the `Idempotency-Key`
/// header; its fingerprint is a hash of that header, the method, the URI and the body.
///
/// The fingerprint is stored but the header is not. A random header therefore stops a reader of the
/// Raft log from testing guesses of a password in the body.
pub(crate) fn request_key(
    user: UserId,
    parts: &Parts,
    body: &[u8],
) -> Result<Option<RequestKey>, ApiError> {
    let key = idempotency_key(&parts.headers)?.filter(|_| parts.method != Method::GET);
    let Some(key) = key.map(str::as_bytes) else { return Ok(None) };
    let name = Digest::of(&[b"novacron idempotency 1\0", &user.as_bytes()[..], key].concat());
    let id = *name.0.first_chunk::<16>().expect("a digest has 32 bytes");
    let path = parts.uri.path_and_query().map_or("", |path| path.as_str());
    let content = [key, parts.method.as_str().as_bytes(), path.as_bytes(), body].join(&0);
    Ok(Some(RequestKey {
        id: RequestId::from_uuid(uuid::Builder::from_custom_bytes(id).into_uuid()),
        fingerprint: Digest::of(&content),
    }))
}
