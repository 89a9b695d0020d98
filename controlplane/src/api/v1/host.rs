//! Handlers for `/hosts`.

pub(crate) mod domain;
pub(crate) mod drain;

use axum::extract::{Path, State};
use novacron_controlplane_core::Outcome;
use novacron_controlplane_core::command::{Command, FailoverScope};
use novacron_protocol::HostId;
use novacron_protocol::api::host::{ConfirmDown, CordonHost, HostView, LostVms};
use novacron_protocol::api::{Page, ProblemCode};
use novacron_protocol::limits::TEXT_LEN_MAX;

use super::view;
use super::vm::unexpected_outcome;
use crate::api::auth::authenticate::Caller;
use crate::api::http::extract::{Json, QueryParams};
use crate::api::http::page::PageRequest;
use crate::api::http::problem::ApiError;
use crate::api::http::response::{ApiResponse, ApiResult};
use crate::api::{AppliedChange, SharedApi, find};

/// List the hosts.
#[utoipa::path(get, path = "/api/v1/hosts", tag = "hosts",
    responses((status = 200, description = "A page of hosts", body = Page<HostView>)))]
pub(crate) async fn list(State(api): State<SharedApi>, mut params: QueryParams) -> ApiResult {
    let page: PageRequest<HostId> = PageRequest::take(&mut params, "hosts".to_owned())?;
    let read = api.read_as(params).await?;
    let hosts = read.state.hosts().filter(|host| page.after.is_none_or(|after| host.id > after));
    let page = page.collect(hosts, |host| host.id, view::host);
    Ok(ApiResponse::ok(&page).read_from(&read))
}

/// Show a host.
#[utoipa::path(get, path = "/api/v1/hosts/{host}", tag = "hosts",
    params(("host" = String, Path, description = "Id or name")),
    responses((status = 200, description = "The host", body = HostView)))]
pub(crate) async fn show(
    State(api): State<SharedApi>,
    Path(host): Path<String>,
    params: QueryParams,
) -> ApiResult {
    let read = api.read_as(params).await?;
    let host = find::host(&read.state, &host)?;
    Ok(ApiResponse::ok(&view::host(host)).etag(host.changed).read_from(&read))
}

/// Cordon a host, so that no new VMs are placed on it.
#[utoipa::path(post, path = "/api/v1/hosts/{host}/cordon", tag = "hosts",
    params(("host" = String, Path, description = "Id or name")),
    request_body = CordonHost,
    responses((status = 200, description = "The host", body = HostView)))]
pub(crate) async fn cordon(
    State(api): State<SharedApi>,
    caller: Caller,
    Path(host): Path<String>,
    params: QueryParams,
    Json(request): Json<CordonHost>,
) -> ApiResult {
    params.finish()?;
    check_reason(&request.reason)?;
    let command = |host| Command::Cordon { host, reason: request.reason };
    respond(&api.change_one(&caller, &host, command).await?)
}

/// Uncordon a host, so that VMs can be placed on it again.
#[utoipa::path(post, path = "/api/v1/hosts/{host}/uncordon", tag = "hosts",
    params(("host" = String, Path, description = "Id or name")),
    responses((status = 200, description = "The host", body = HostView)))]
pub(crate) async fn uncordon(
    State(api): State<SharedApi>,
    caller: Caller,
    Path(host): Path<String>,
    params: QueryParams,
) -> ApiResult {
    params.finish()?;
    respond(&api.change_one(&caller, &host, |host| Command::Uncordon { host }).await?)
}

/// Confirm that an unreachable host is powered off, so that its VMs fail over without waiting for
/// the lease to expire.
#[utoipa::path(post, path = "/api/v1/hosts/{host}/confirm-down", tag = "hosts",
    params(("host" = String, Path, description = "Id or name")),
    request_body = ConfirmDown,
    responses((status = 200, description = "The host", body = HostView)))]
pub(crate) async fn confirm_down(
    State(api): State<SharedApi>,
    caller: Caller,
    Path(host): Path<String>,
    params: QueryParams,
    Json(request): Json<ConfirmDown>,
) -> ApiResult {
    params.finish()?;
    let vms = match request.vms {
        LostVms::Protected => FailoverScope::Protected,
        LostVms::All => FailoverScope::All,
    };
    respond(&api.change_one(&caller, &host, |host| Command::ConfirmDown { host, vms }).await?)
}

/// Remove a host that has no VMs, and revoke its certificate.
///
/// With `lost=true` an unreachable host is removed even if it has VMs. VMs with `ha: restart` are
/// restarted on other hosts; the others stay stopped until they are started or deleted.
#[utoipa::path(delete, path = "/api/v1/hosts/{host}", tag = "hosts",
    params(("host" = String, Path, description = "Id or name"),
        ("lost" = Option<bool>, Query, description = "The host is permanently lost")),
    responses((status = 204, description = "The host was removed")))]
pub(crate) async fn remove(
    State(api): State<SharedApi>,
    caller: Caller,
    Path(host): Path<String>,
    mut params: QueryParams,
) -> ApiResult {
    let is_lost = params.flag("lost")?;
    params.finish()?;
    let command = |host| match is_lost {
        true => Command::RemoveLostHost { host },
        false => Command::RemoveHost { host },
    };
    let change = api.change_one(&caller, &host, command).await?;
    Ok(ApiResponse::empty().after(&change.state))
}

fn respond(change: &AppliedChange) -> ApiResult {
    let Outcome::Host(id) = change.outcome else { return Err(unexpected_outcome(&change.outcome)) };
    let state = &change.state;
    let host = state.host(id).ok_or_else(|| find::missing("host", id))?;
    Ok(ApiResponse::ok(&view::host(host)).etag(host.changed).after(state))
}

pub(crate) fn check_reason(reason: &str) -> Result<(), ApiError> {
    let is_printable = reason.chars().all(|c| !c.is_control());
    if (1..=TEXT_LEN_MAX).contains(&reason.len()) && is_printable {
        return Ok(());
    }
    let message = format!("must be 1 to {TEXT_LEN_MAX} bytes without control characters");
    let failure = ApiError::new(ProblemCode::InvalidRequest, format!("/reason: {message}"));
    Err(failure.on("/reason", message))
}
