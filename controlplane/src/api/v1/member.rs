//! Handlers for `/members`, leadership transfer and autopilot.

use novacron_api::ProblemCode;
use novacron_api::member::{
    AutopilotSettings, LeadershipTransferred, MemberRole, MemberView, TransferLeadership,
};
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::ClusterCommand;
use novacron_controlplane_core::resources::member::{
    Member, MemberRole as CoreMemberRole, MemberSpec,
};
use novacron_protocol::MemberId;
use novacron_protocol::identity::access::AccessKind;

use super::view;
use crate::api::context::Api;
use crate::api::crud::{self, ApiKind};
use crate::api::find;
use crate::api::http::extract::check_bounds;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json, OptionalJson};
use crate::api::request::RequestContext;
use crate::api::routes::{Route, RouteGroup, routes};

pub(super) fn group() -> RouteGroup {
    crud::group::<MemberSpec>()
        .with([crud::list::<MemberSpec>(), crud::get::<MemberSpec>()])
        .with(routes![delete].map(Route::conditional))
        .with(routes![transfer_leadership, autopilot, set_autopilot])
}

impl ApiKind for MemberSpec {
    const PLURAL: &'static str = "members";
    const ACCESS: AccessKind = AccessKind::Members;
    type View = MemberView;

    fn view(api: &Api, _: &State, member: &Member) -> MemberView {
        MemberView {
            meta: view::meta(&member.meta),
            role: match member.status.role {
                CoreMemberRole::Joining => MemberRole::Joining,
                CoreMemberRole::Learner => MemberRole::Learner,
                CoreMemberRole::Voter => MemberRole::Voter,
                CoreMemberRole::Leaving => MemberRole::Leaving,
            },
            leader: api.cluster.status().leader == Some(member.meta.id),
            cluster_address: member.spec.addresses.cluster.clone(),
            api_address: member.spec.addresses.api.clone(),
            unreachable_since: member.status.unreachable_since.map(Into::into),
            replaces: member.status.replaces,
        }
    }
}

/// Remove a member from the cluster.
///
/// Rejected if the remaining members would lack a quorum. The response is sent once the removal is
/// committed; the leader then changes the Raft configuration.
#[utoipa::path(delete, path = "/api/v1/members/{member}",
    responses((status = 204, description = "The member is leaving")))]
async fn delete(ctx: RequestContext) -> ApiResult {
    crud::handlers::delete::<MemberSpec>(ctx).await.map_err(|e| hint_on_conflict(e, REPLACE_HINT))
}

fn hint_on_conflict(failure: ApiError, hint: &str) -> ApiError {
    if failure.problem.is(ProblemCode::Conflict) { failure.hint(hint) } else { failure }
}

const REPLACE_HINT: &str = "restart any unreachable members and try again. To replace a member, \
                            run `novacron member add --replace NAME`";

const TRANSFER_HINT: &str = "`novacron member transfer` without a name picks an eligible member";

/// Transfer Raft leadership to another member.
///
/// Writes that arrive during the transfer wait for the new leader.
#[utoipa::path(post, path = "/api/v1/cluster/leadership",
    request_body = TransferLeadership,
    responses((status = 200, description = "The previous and the new leader",
        body = LeadershipTransferred)))]
async fn transfer_leadership(
    ctx: RequestContext,
    OptionalJson(request): OptionalJson<TransferLeadership>,
) -> ApiResult {
    if request.to.is_none() && ctx.read_latest().await?.state.members().count() == 1 {
        let detail = "cannot transfer leadership: the cluster has only one member";
        return Err(ApiError::new(ProblemCode::Conflict, detail));
    }
    let change = ctx.change(ClusterCommand::TransferLeadership { to: request.to }).await;
    let change = change.map_err(|failure| hint_on_conflict(failure, TRANSFER_HINT))?;
    let (before, started_at) = (ctx.api.cluster.status().leader, ctx.api.clock.now());
    let leader = ctx.api.cluster.transfer_leadership(request.to).await?;
    let took = ctx.api.clock.now().saturating_sub(started_at);
    let member = |id: MemberId| {
        let member = change.state.member(id).map(view::member_ref);
        member.ok_or_else(|| find::missing("member", id))
    };
    let (from, to) = (member(before.unwrap_or(leader))?, member(leader)?);
    let body = LeadershipTransferred { from, to, took_ms: took.into() };
    Ok(ApiResponse::ok(&body).after(&change.state))
}

/// Show the policy for removing dead members automatically.
#[utoipa::path(get, path = "/api/v1/cluster/autopilot",
    responses((status = 200, description = "The policy", body = AutopilotSettings)))]
async fn autopilot(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let body = AutopilotSettings { remove_dead_after_ms: read.state.remove_dead_after() };
    Ok(ApiResponse::ok(&body).read_from(&read))
}

/// Set the policy for removing dead members automatically.
#[utoipa::path(put, path = "/api/v1/cluster/autopilot",
    request_body = AutopilotSettings,
    responses((status = 200, description = "The new policy", body = AutopilotSettings)))]
async fn set_autopilot(ctx: RequestContext, Json(request): Json<AutopilotSettings>) -> ApiResult {
    let remove_dead_after = request.remove_dead_after_ms;
    check_bounds("", &request)?;
    let change = ctx.change(ClusterCommand::SetAutopilot { remove_dead_after }).await?;
    let body = AutopilotSettings { remove_dead_after_ms: change.state.remove_dead_after() };
    Ok(ApiResponse::ok(&body).after(&change.state))
}
