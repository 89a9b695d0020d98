//! Handlers that tell callers their own permissions.

pub(crate) mod binding;
pub(crate) mod role;

use novacron_api::identity::access::{AccessDecision, PermissionsView, SitePermissions};
use novacron_protocol::identity::access::{AccessKind, Verb};

use crate::api::http::extract::bad_param;
use crate::api::http::{ApiResponse, ApiResult};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};

pub(crate) fn group() -> RouteGroup {
    RouteGroup::authenticated("auth").with(routes![can_i, permissions])
}

/// Check whether the caller has a permission.
#[utoipa::path(get, path = "/api/v1/auth/can-i",
    params(
        ("verb" = Verb, Query, description = "The action"),
        ("kind" = AccessKind, Query, description = "The kind of object, or a host power"),
        ("project" = Option<novacron_protocol::Name>, Query, description = "The project to check"),
        ("site" = Option<novacron_protocol::Name>, Query,
            description = "Also count the caller's roles in this site"),
    ),
    responses((status = 200, description = "The decision", body = AccessDecision)))]
async fn can_i(mut ctx: RequestContext) -> ApiResult {
    let required = |name| bad_param(name, "is required");
    let verb = ctx.params.choice("verb", Verb::ALL)?.ok_or_else(|| required("verb"))?;
    let kind = ctx.params.choice("kind", AccessKind::ALL)?.ok_or_else(|| required("kind"))?;
    let site = ctx.params.one::<novacron_protocol::Name>("site")?;
    let read = ctx.read().await?;
    let held =
        site.and_then(|site| read.state.permissions_by_site(&ctx.caller.principal).remove(&site));
    let in_project = ctx.caller.may(&read.state, verb, kind, Some(ctx.project()))
        && (!kind.in_project() || read.state.project(ctx.project().as_str()).is_some());
    let allowed = in_project || held.is_some_and(|held| held.contains(verb, kind));
    Ok(ApiResponse::ok(&AccessDecision { allowed }).read_from(&read))
}

/// List the caller's permissions.
#[utoipa::path(get, path = "/api/v1/auth/permissions",
    params(
        ("project" = Option<novacron_protocol::Name>, Query, description = "The project to check"),
    ),
    responses((status = 200, description = "The permissions", body = PermissionsView)))]
async fn permissions(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let (state, who) = (&read.state, &ctx.caller.principal);
    let project = match state.sees_project(who, ctx.project()) {
        true => state.permissions(who, Some(ctx.project())).within_project().to_rules(),
        false => Vec::new(),
    };
    let cluster = state.permissions(who, None).to_rules();
    let sites = state.permissions_by_site(who).into_iter();
    let sites =
        sites.map(|(site, held)| SitePermissions { site, rules: held.to_rules() }).collect();
    Ok(ApiResponse::ok(&PermissionsView { cluster, project, sites }).read_from(&read))
}
