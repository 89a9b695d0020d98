//! Handlers for `/members`, leadership transfer and autopilot.

use axum::extract::{Path, State};
use novacron_controlplane_core::command::Command;
use novacron_protocol::MemberId;
use novacron_protocol::api::member::{
    AutopilotSettings, DEAD_AFTER_MAX, DEAD_AFTER_MIN, LeadershipTransferred, MemberView,
    TransferLeadership,
};
use novacron_protocol::api::{Page, ProblemCode};

use super::view;
use crate::api::auth::authenticate::Caller;
use crate::api::http::extract::{Json, OptionalJson, QueryParams};
use crate::api::http::page::PageRequest;
use crate::api::http::problem::ApiError;
use crate::api::http::response::{ApiResponse, ApiResult};
use crate::api::{SharedApi, find};

/// List the members.
#[utoipa::path(get, path = "/api/v1/members", tag = "members",
    responses((status = 200, description = "A page of members", body = Page<MemberView>)))]
pub(crate) async fn list(State(api): State<SharedApi>, mut params: QueryParams) -> ApiResult {
    let page: PageRequest<MemberId> = PageRequest::take(&mut params, "members".to_owned())?;
    let read = api.read_as(params).await?;
    let leader = api.cluster.status().leader;
    let members = read.state.members().filter(|member| page.after.is_none_or(|at| member.id > at));
    let page = page.collect(members, |member| member.id, |member| view::member(member, leader));
    Ok(ApiResponse::ok(&page).read_from(&read))
}

/// Show a member.
#[utoipa::path(get, path = "/api/v1/members/{member}", tag = "members",
    params(("member" = String, Path, description = "Id or name")),
    responses((status = 200, description = "The member", body = MemberView)))]
pub(crate) async fn show(
    State(api): State<SharedApi>,
    Path(member): Path<String>,
    params: QueryParams,
) -> ApiResult {
    let read = api.read_as(params).await?;
    let member = find::member(&read.state, &member)?;
    Ok(ApiResponse::ok(&view::member(member, api.cluster.status().leader)).read_from(&read))
}

/// Remove a member from the cluster.
///
/// Rejected if the remaining members would lack a quorum. The response is sent once the removal is
/// committed; the leader then changes the Raft configuration.
#[utoipa::path(delete, path = "/api/v1/members/{member}", tag = "members",
    params(("member" = String, Path, description = "Id or name")),
    responses((status = 204, description = "The member is leaving")))]
pub(crate) async fn remove(
    State(api): State<SharedApi>,
    caller: Caller,
    Path(member): Path<String>,
    params: QueryParams,
) -> ApiResult {
    params.finish()?;
    let change = api.change_one(&caller, &member, |member| Command::RemoveMember { member }).await;
    let change = change.map_err(|failure| hint_on_conflict(failure, REPLACE_HINT))?;
    Ok(ApiResponse::empty().after(&change.state))
}

fn hint_on_conflict(failure: ApiError, hint: &str) -> ApiError {
    if failure.problem.is(ProblemCode::Conflict) { failure.hint(hint) } else { failure }
}

const REPLACE_HINT: &str = "replace the member with `novacron member add --replace NAME`, and start or replace \
 unreachable members";

const TRANSFER_HINT: &str = "`novacron member transfer` without a name picks an eligible member";

/// Transfer Raft leadership to another member.
///
/// Writes that arrive during the transfer wait for the new leader.
#[utoipa::path(post, path = "/api/v1/cluster/leadership", tag = "members",
    request_body = TransferLeadership,
    responses((status = 200, description = "The previous and the new leader", body = LeadershipTransferred)))]
pub(crate) async fn transfer_leadership(
    State(api): State<SharedApi>,
    caller: Caller,
    params: QueryParams,
    OptionalJson(request): OptionalJson<TransferLeadership>,
) -> ApiResult {
    params.finish()?;
    let change = api.change(&caller, Command::TransferLeadership { to: request.to }).await;
    let change = change.map_err(|failure| hint_on_conflict(failure, TRANSFER_HINT))?;
    let (before, started_at) = (api.cluster.status().leader, api.clock.now());
    let leader = api.cluster.transfer_leadership(request.to).await?;
    let took = api.clock.now().saturating_sub(started_at);
    let member = |id: MemberId| {
        let member = change.state.member(id).map(view::member_ref);
        member.ok_or_else(|| find::missing("member", id))
    };
    let (from, to) = (member(before.unwrap_or(leader))?, member(leader)?);
    let body = LeadershipTransferred { from, to, took_ms: took.into() };
    Ok(ApiResponse::ok(&body).after(&change.state))
}

/// Show the policy for removing dead members automatically.
#[utoipa::path(get, path = "/api/v1/cluster/autopilot", tag = "members",
    responses((status = 200, description = "The policy", body = AutopilotSettings)))]
pub(crate) async fn autopilot(State(api): State<SharedApi>, params: QueryParams) -> ApiResult {
    let read = api.read_as(params).await?;
    let body = AutopilotSettings { remove_dead_after_ms: read.state.remove_dead_after() };
    Ok(ApiResponse::ok(&body).read_from(&read))
}

/// Set the policy for removing dead members automatically.
#[utoipa::path(put, path = "/api/v1/cluster/autopilot", tag = "members",
    request_body = AutopilotSettings,
    responses((status = 200, description = "The new policy", body = AutopilotSettings)))]
pub(crate) async fn set_autopilot(
    State(api): State<SharedApi>,
    caller: Caller,
    params: QueryParams,
    Json(request): Json<AutopilotSettings>,
) -> ApiResult {
    params.finish()?;
    let remove_dead_after = request.remove_dead_after_ms;
    if remove_dead_after.is_some_and(|span| !(DEAD_AFTER_MIN..=DEAD_AFTER_MAX).contains(&span)) {
        let message = format!("must be {} to {}, or null", DEAD_AFTER_MIN.0, DEAD_AFTER_MAX.0);
        let detail = format!("/remove_dead_after_ms: {message}");
        let failure = ApiError::new(ProblemCode::InvalidRequest, detail);
        return Err(failure.on("/remove_dead_after_ms", message));
    }
    let change = api.change(&caller, Command::SetAutopilot { remove_dead_after }).await?;
    let body = AutopilotSettings { remove_dead_after_ms: change.state.remove_dead_after() };
    Ok(ApiResponse::ok(&body).after(&change.state))
}
