//! Handlers for `/tokens`: join tokens for hosts and members.

use axum::http::StatusCode;
use novacron_api::ProblemCode;
use novacron_api::token::{CreateToken, TokenCreated, TokenView};
use novacron_controlplane_core::command::{Command, Manifest};
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::member::MemberRole;
use novacron_controlplane_core::resources::token::{Token, TokenSpec};
use novacron_controlplane_core::{Outcome, State};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::site::SITE_LABEL;
use novacron_protocol::wire::join_token::{JoinRole, JoinToken};
use novacron_protocol::{DialAddress, TokenId};

use super::identity::issuer::{limited_expiry, require_confirmed};
use super::view;
use crate::api::context::Api;
use crate::api::crud::handlers::secret_already_returned;
use crate::api::crud::{self, ApiKind};
use crate::api::http::extract::check_bounds;
use crate::api::http::problem::check_fields;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::random;

pub(super) fn group() -> RouteGroup {
    crud::group::<TokenSpec>()
        .with([crud::list::<TokenSpec>(), crud::get::<TokenSpec>(), crud::delete::<TokenSpec>()])
        .with(routes![create])
}

impl ApiKind for TokenSpec {
    const PLURAL: &'static str = "tokens";
    const ACCESS: AccessKind = AccessKind::JoinTokens;
    type View = TokenView;

    fn view(api: &Api, _: &State, token: &Token) -> TokenView {
        TokenView {
            meta: view::meta(&token.meta),
            role: token.spec.role,
            expires_at: token.spec.expires_at.into(),
            uses_left: token.uses_left(),
            host: token.spec.host,
            replaces: token.spec.replaces,
            site: token.spec.site.clone(),
            host_labels: token.spec.host_labels.clone(),
            projects: token.spec.projects.clone(),
            claim: token.spec.claim.clone(),
            valid: token.is_usable(api.clock.timestamp()),
        }
    }
}

/// Create a join token. The secret is returned only once.
///
/// It expires no later than the API token that makes this request, if any. A token for a member
/// also needs the permission `reveal keys`.
#[utoipa::path(post, path = "/api/v1/tokens",
    request_body = CreateToken,
    responses((status = 201, description = "The token", body = TokenCreated)))]
async fn create(ctx: RequestContext, Json(request): Json<CreateToken>) -> ApiResult {
    check(&request)?;
    let CreateToken { role, ttl_ms, uses, host, replaces, site, host_labels, projects } = request;
    if role == JoinRole::Member {
        // A member receives the CA key and the whole state.
        ctx.caller.require(&ctx.api.cluster.state(), Verb::Reveal, AccessKind::Keys, None)?;
    }
    require_confirmed(&ctx, "create a join token").await?;
    let (id, secret) = (TokenId::from_uuid(ctx.new_id()), random::secret());
    let expires_at = limited_expiry(&ctx, ttl_ms);
    let spec = TokenSpec {
        role,
        secret: secret.digest(),
        expires_at,
        uses,
        replaces,
        host,
        site,
        host_labels,
        projects,
        claim: None,
    };
    let change = ctx.change(Command::create(Manifest::unnamed(id, spec))).await?;
    if change.outcome != Outcome::Stored(ResourceId::Token(id)) {
        return Err(secret_already_returned("token"));
    }
    let state = &change.state;
    let (token, cluster) = state
        .token(id)
        .zip(state.cluster())
        .ok_or_else(|| ApiError::new(ProblemCode::Conflict, "the token was revoked already"))?;
    let text = JoinToken {
        cluster: cluster.id,
        role,
        id,
        secret,
        ca_fingerprint: ctx.api.authority.current().fingerprint(),
        members: addresses(state),
    };
    let body =
        TokenCreated { token: TokenSpec::view(&ctx.api, state, token), text: text.to_string() };
    Ok(ApiResponse::json(StatusCode::CREATED, &body).after(state))
}

/// Returns the member addresses to embed in a join token or an installer.
pub(super) fn addresses(state: &State) -> Vec<DialAddress> {
    let settled = |role| matches!(role, MemberRole::Learner | MemberRole::Voter);
    let members = state.members().filter(|member| settled(member.status.role));
    members.map(|member| member.spec.addresses.cluster.clone()).collect()
}

fn check(request: &CreateToken) -> Result<(), ApiError> {
    check_bounds("", request)?;
    let mut errors = Vec::new();
    if request.host.is_some() && request.role != JoinRole::Host {
        errors.push(("/role", "must be `host` when the `host` field is set".to_owned()));
    }
    if request.host.is_some() && request.uses != 1 {
        errors.push(("/uses", "must be 1 when `host` is set".to_owned()));
    }
    if request.replaces.is_some() && request.role != JoinRole::Member {
        errors.push(("/role", "must be `member` when `replaces` is set".to_owned()));
    }
    if request.replaces.is_some() && request.uses != 1 {
        errors.push(("/uses", "must be 1 when `replaces` is set".to_owned()));
    }
    if request.host_labels.value(SITE_LABEL).is_some() {
        errors.push(("/host_labels", "must not contain `site`; set the field `site`".to_owned()));
    }
    check_fields(errors)
}
