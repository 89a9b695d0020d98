//! `/api-tokens`: named credentials with an optional scope and expiry.

use axum::http::StatusCode;
use novacron_api::identity::api_token::{ApiTokenCreated, ApiTokenView, CreateApiToken};
use novacron_api::{Page, ProblemCode};
use novacron_controlplane_core::command::Manifest;
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::identity::api_token::{ApiToken, ApiTokenSpec};
use novacron_controlplane_core::{Command, Outcome, State};
use novacron_protocol::identity::access::Verb;
use novacron_protocol::{Name, ObjectId};

use super::issuer::require_confirmed;
use super::owner::{OwnerQuery, find_owner, may_revoke};
use crate::api::auth::bearer::BearerToken;
use crate::api::crud::handlers::secret_already_returned;
use crate::api::find;
use crate::api::http::extract::check_bounds;
use crate::api::http::page::PageRequest;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};

pub(crate) fn group() -> RouteGroup {
    RouteGroup::authenticated("api-tokens").with(routes![list, create, revoke])
}

fn view(state: &State, token: &ApiToken) -> ApiTokenView {
    let user = state.user(token.spec.user).expect("API tokens are deleted with their user");
    ApiTokenView {
        id: token.meta.id,
        name: token.spec.name.clone(),
        user: user.meta.name.clone(),
        scope: token.spec.scope.clone(),
        created_at: token.meta.created_at.into(),
        expires_at: token.spec.expires_at.map(Into::into),
    }
}

/// List API tokens.
///
/// An expired token is listed until its user gets another one. Listing other users' tokens needs
/// the permission `read users`.
#[utoipa::path(get, path = "/api/v1/api-tokens",
    params(
        ("user" = Option<String>, Query, description = "Id or name of a user; by default the caller"),
        ("all_users" = Option<bool>, Query, description = "Without `user`, select every user"),
        ("limit" = Option<u32>, Query, minimum = 1, maximum = 1000, description = "Page size"),
        ("page_token" = Option<String>, Query,
            description = "The `next_page_token` of the previous page"),
    ),
    responses((status = 200, description = "A page of API tokens", body = Page<ApiTokenView>)))]
async fn list(mut ctx: RequestContext) -> ApiResult {
    let query = OwnerQuery::take(&mut ctx)?;
    let page = PageRequest::<ObjectId>::take(&mut ctx.params, format!("api-tokens {query:?}"))?;
    let read = ctx.read().await?;
    let owner = query.resolve(&ctx, &read.state)?;
    let tokens = read.state.store::<ApiTokenSpec>().after(page.after);
    let tokens = tokens.filter(|token| owner.is_none_or(|user| user == token.spec.user));
    let page = page.collect(tokens, |token| token.meta.id, |token| view(&read.state, token));
    Ok(ApiResponse::ok(&page).read_from(&read))
}

/// Create an API token.
///
/// The token has those permissions of its user that its scope allows. Creating a token for another
/// user needs the permission `write users`.
#[utoipa::path(post, path = "/api/v1/api-tokens",
    request_body(content = CreateApiToken, example = json!({ "name": "example" })),
    responses((status = 201, description = "The new token", body = ApiTokenCreated)))]
async fn create(ctx: RequestContext, Json(body): Json<CreateApiToken>) -> ApiResult {
    check_bounds("", &body)?;
    let CreateApiToken { name, user, scope, ttl_ms } = body;
    let (principal, state) = (&ctx.caller.principal, ctx.read_latest().await?.state);
    let user = find_owner(&ctx, &state, user.as_ref().map(Name::as_str), Verb::Write)?.meta.id;
    if let Some(project) = &scope.project
        && !state.sees_project(principal, project)
    {
        return Err(find::missing("project", project));
    }
    let expires_at = ttl_ms.map(|ttl| ctx.api.clock.timestamp() + ttl);
    if let Some(limit) = principal.token_expires_at
        && expires_at.is_none_or(|at| at > limit)
    {
        let detail = "an API token cannot create a token that expires later than itself";
        return Err(ApiError::new(ProblemCode::Forbidden, detail));
    }
    require_confirmed(&ctx, "create an API token").await?;
    let token = BearerToken::generate(ctx.new_id());
    let spec = ApiTokenSpec { user, name, secret: token.secret.digest(), scope, expires_at };
    let change = ctx.change(Command::create(Manifest::unnamed(token.id, spec))).await?;
    if change.outcome != Outcome::Stored(ResourceId::ApiToken(token.id)) {
        return Err(secret_already_returned("API token"));
    }
    let view = view(&change.state, change.state.store::<ApiTokenSpec>().require(token.id)?);
    let created = ApiTokenCreated { view, token: token.to_string() };
    Ok(ApiResponse::json(StatusCode::CREATED, &created).after(&change.state))
}

/// Revoke an API token.
///
/// Closes its consoles and streams. Revoking another user's token needs the permission
/// `delete users`.
#[utoipa::path(delete, path = "/api/v1/api-tokens/{api_token}",
    params(("user" = Option<String>, Query,
        description = "The user of a token that is given by name; by default the caller")),
    responses((status = 204, description = "The token was revoked")))]
async fn revoke(mut ctx: RequestContext) -> ApiResult {
    let user = ctx.params.text("user")?;
    let state = ctx.read_latest().await?.state;
    if ctx.previous_outcome(&state)?.is_some() {
        return Ok(ApiResponse::empty().after(&state));
    }
    let user = find_owner(&ctx, &state, user.as_deref(), Verb::Delete)?.meta.id;
    let by_id = ctx.target.parse().ok().and_then(|id| state.store::<ApiTokenSpec>().get(id));
    let token = by_id
        .filter(|token| may_revoke(&ctx, &state, token.spec.user))
        .or_else(|| state.api_tokens_of(user).find(|it| it.spec.name.as_str() == ctx.target))
        .ok_or_else(|| find::missing("API token", &ctx.target))?;
    let change = ctx.change(Command::delete::<ApiTokenSpec>(token.meta.id, None)).await?;
    Ok(ApiResponse::empty().after(&change.state))
}
