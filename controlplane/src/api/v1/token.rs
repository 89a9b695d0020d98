//! Handlers for `/tokens`: join tokens for hosts and members.

use std::net::SocketAddr;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use novacron_controlplane_core::command::{Command, NewToken};
use novacron_controlplane_core::resources::member::MemberRole;
use novacron_controlplane_core::{Outcome, State as Replicated};
use novacron_protocol::TokenId;
use novacron_protocol::api::token::{
    CreateToken, TOKEN_TTL_MAX, TOKEN_TTL_MIN, TOKEN_USES_MAX, TokenCreated, TokenView,
};
use novacron_protocol::api::{Page, ProblemCode};
use novacron_protocol::wire::join_token::{JoinRole, JoinToken};

use super::user::secret_already_returned;
use super::view;
use super::vm::unexpected_outcome;
use crate::api::auth::authenticate::Caller;
use crate::api::http::extract::{Json, QueryParams};
use crate::api::http::page::PageRequest;
use crate::api::http::problem::ApiError;
use crate::api::http::response::{ApiResponse, ApiResult};
use crate::api::{SharedApi, find, random};

/// List the join tokens, without their secrets.
#[utoipa::path(get, path = "/api/v1/tokens", tag = "tokens",
    responses((status = 200, description = "A page of join tokens", body = Page<TokenView>)))]
pub(crate) async fn list(State(api): State<SharedApi>, mut params: QueryParams) -> ApiResult {
    let page: PageRequest<TokenId> = PageRequest::take(&mut params, "tokens".to_owned())?;
    let read = api.read_as(params).await?;
    let now = api.clock.timestamp();
    let tokens = read.state.tokens().filter(|token| page.after.is_none_or(|at| token.id > at));
    let page = page.collect(tokens, |token| token.id, |token| view::token(&read.state, token, now));
    Ok(ApiResponse::ok(&page).read_from(&read))
}

/// Create a join token. The secret is returned only once.
#[utoipa::path(post, path = "/api/v1/tokens", tag = "tokens",
    request_body = CreateToken,
    responses((status = 201, description = "The token", body = TokenCreated)))]
pub(crate) async fn create(
    State(api): State<SharedApi>,
    caller: Caller,
    params: QueryParams,
    Json(request): Json<CreateToken>,
) -> ApiResult {
    params.finish()?;
    check(&request)?;
    let now = api.clock.timestamp();
    let (id, secret) = (TokenId::from_uuid(random::uuid(now)), random::secret());
    let token = NewToken {
        id,
        role: request.role,
        secret: secret.digest(),
        expires_at: now + request.ttl_ms,
        uses: request.uses,
        replaces: request.replaces,
    };
    let command = match request.host {
        Some(host) => Command::AllowReturn { token, host },
        None => Command::CreateToken(token),
    };
    let change = api.change(&caller, command).await?;
    match change.outcome {
        Outcome::Token(created) if created == id => {}
        Outcome::Token(_) => return Err(secret_already_returned("token")),
        outcome => return Err(unexpected_outcome(&outcome)),
    }
    let state = &change.state;
    let (token, cluster) = state
        .token(id)
        .zip(state.cluster())
        .ok_or_else(|| ApiError::new(ProblemCode::Conflict, "the token was revoked already"))?;
    let text = JoinToken {
        cluster: cluster.id,
        role: request.role,
        id,
        secret,
        ca_fingerprint: api.ca_fingerprint,
        members: addresses(state),
    };
    let body = TokenCreated { token: view::token(state, token, now), text: text.to_string() };
    Ok(ApiResponse::json(StatusCode::CREATED, &body).after(state))
}

/// Returns the member addresses to embed in a join token.
fn addresses(state: &Replicated) -> Vec<SocketAddr> {
    let settled = |role| matches!(role, MemberRole::Learner | MemberRole::Voter);
    let members = state.members().filter(|member| settled(member.role));
    members.map(|member| member.addresses.cluster).collect()
}

fn check(request: &CreateToken) -> Result<(), ApiError> {
    let mut errors = Vec::new();
    if !(TOKEN_TTL_MIN..=TOKEN_TTL_MAX).contains(&request.ttl_ms) {
        let message = format!("must be {} to {}", TOKEN_TTL_MIN.0, TOKEN_TTL_MAX.0);
        errors.push(("/ttl_ms", message));
    }
    if !(1..=TOKEN_USES_MAX).contains(&request.uses) {
        errors.push(("/uses", format!("must be 1 to {TOKEN_USES_MAX}")));
    }
    if request.host.is_some() && request.role != JoinRole::Host {
        errors.push(("/role", "must be host when `host` is set".to_owned()));
    }
    if request.host.is_some() && request.uses != 1 {
        errors.push(("/uses", "must be 1 when `host` is set".to_owned()));
    }
    if request.replaces.is_some() && request.role != JoinRole::Member {
        errors.push(("/role", "must be member when `replaces` is set".to_owned()));
    }
    if request.replaces.is_some() && request.uses != 1 {
        errors.push(("/uses", "must be 1 when `replaces` is set".to_owned()));
    }
    let Some((pointer, message)) = errors.first() else { return Ok(()) };
    let failure = ApiError::new(ProblemCode::InvalidRequest, format!("{pointer}: {message}"));
    Err(errors
        .into_iter()
        .fold(failure, |failure, (pointer, message)| failure.on(pointer, message)))
}

/// Revoke a join token. Hosts and members that already joined are not affected.
#[utoipa::path(delete, path = "/api/v1/tokens/{token}", tag = "tokens",
    params(("token" = TokenId, Path, description = "Id")),
    responses((status = 204, description = "The token was revoked")))]
pub(crate) async fn revoke(
    State(api): State<SharedApi>,
    caller: Caller,
    Path(token): Path<String>,
    params: QueryParams,
) -> ApiResult {
    params.finish()?;
    let token = find::token(&token)?;
    let change = api.change(&caller, Command::RevokeToken { token }).await?;
    Ok(ApiResponse::empty().after(&change.state))
}
