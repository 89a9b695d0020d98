//! Handlers for `/upgrade`: rolling upgrades and reboots.

use novacron_api::ProblemCode;
use novacron_api::cluster::UpgradeView;
use novacron_controlplane_core::command::{ClusterCommand, MemberRelease, UpgradeCommand};
use novacron_controlplane_core::constraints::upgrade;
use novacron_controlplane_core::controllers::upgrade::common_version;
use novacron_controlplane_core::resources::operation::OperationSubject;
use novacron_controlplane_core::{Command, State};
use novacron_protocol::ObjectId;
use novacron_protocol::cluster::upgrade::UpgradeRequest;
use novacron_protocol::identity::access::AccessKind;
use novacron_protocol::version::SUPPORTED;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::upgrade::{NodeAction, NodeRequest};

use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::api::v1::view;
use crate::tasks::upgrade::UpgradeService;

pub(crate) fn group() -> RouteGroup {
    RouteGroup::new("upgrade", AccessKind::Upgrades)
        .with(routes![show, plan, start, pause, resume, rollback, finalize])
}

/// Show the current or latest upgrade.
#[utoipa::path(get, path = "/api/v1/upgrade",
    responses((status = 200, description = "The upgrade", body = UpgradeView)))]
pub(crate) async fn show(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    Ok(respond(&read.state).read_from(&read))
}

/// List the nodes and waves that an upgrade would have, without starting it.
#[utoipa::path(post, path = "/api/v1/upgrade/plan",
    request_body = UpgradeRequest,
    responses((status = 200, description = "The planned upgrade", body = UpgradeView)))]
pub(crate) async fn plan(ctx: RequestContext, Json(request): Json<UpgradeRequest>) -> ApiResult {
    let (read, id) = (ctx.read_latest().await?, ObjectId::from_uuid(ctx.new_id()));
    let members = member_releases(&ctx, &read.state, id).await?;
    let upgrade = Some(upgrade::plan(&read.state, id, &request, &members)?);
    Ok(ApiResponse::ok(&UpgradeView { upgrade, operation: None }))
}

/// Start an upgrade, a rolling reboot or a system update.
///
/// Upload each package as an image first. Every node verifies its package with its own release keys
/// before any node installs one.
#[utoipa::path(post, path = "/api/v1/upgrade/start",
    request_body = UpgradeRequest,
    responses((status = 200, description = "The upgrade", body = UpgradeView)))]
pub(crate) async fn start(ctx: RequestContext, Json(request): Json<UpgradeRequest>) -> ApiResult {
    let (read, id) = (ctx.read_latest().await?, ObjectId::from_uuid(ctx.new_id()));
    if ctx.previous_outcome(&read.state)?.is_some() {
        return Ok(respond(&read.state).after(&read.state));
    }
    let members = member_releases(&ctx, &read.state, id).await?;
    // Planning first keeps an oversized request out of the Raft log.
    upgrade::plan(&read.state, id, &request, &members)?;
    change(&ctx, Command::Upgrade(UpgradeCommand::Start { id, request, members })).await
}

/// Hold the upgrade before its next wave. The current wave runs to its end.
#[utoipa::path(post, path = "/api/v1/upgrade/pause",
    responses((status = 200, description = "The upgrade", body = UpgradeView)))]
pub(crate) async fn pause(ctx: RequestContext) -> ApiResult {
    change(&ctx, Command::Upgrade(UpgradeCommand::SetPaused(true))).await
}

/// Continue a paused upgrade.
#[utoipa::path(post, path = "/api/v1/upgrade/resume",
    responses((status = 200, description = "The upgrade", body = UpgradeView)))]
pub(crate) async fn resume(ctx: RequestContext) -> ApiResult {
    change(&ctx, Command::Upgrade(UpgradeCommand::SetPaused(false))).await
}

/// Restore the previous version on all upgraded nodes, or stop a rolling reboot or a system update.
#[utoipa::path(post, path = "/api/v1/upgrade/rollback",
    responses((status = 200, description = "The upgrade", body = UpgradeView)))]
pub(crate) async fn rollback(ctx: RequestContext) -> ApiResult {
    change(&ctx, Command::Upgrade(UpgradeCommand::RollBack)).await
}

/// Finalize an upgrade, also one made by other means. It cannot be rolled back afterwards.
///
/// The cluster switches to the newest protocol version and formats that all members support.
#[utoipa::path(post, path = "/api/v1/upgrade/finalize",
    responses((status = 200, description = "The upgrade", body = UpgradeView)))]
pub(crate) async fn finalize(ctx: RequestContext) -> ApiResult {
    let (read, own) = (ctx.read_latest().await?, ctx.api.cluster.status().member);
    let to = common_version(&read.state, |member| match member == own {
        true => Some(SUPPORTED.newest),
        false => ctx.api.peers.session(Peer::Member(member)).map(|session| session.version()),
    });
    let to = to.ok_or_else(|| {
        ApiError::new(ProblemCode::Conflict, "cannot finalize: a member is unreachable")
            .hint("start or remove it; `novacron member health` names it")
    })?;
    change(&ctx, ClusterCommand::Upgrade { to }.into()).await
}

/// Asks all members for their software. The leader comes last, to cause only one leader change.
async fn member_releases(
    ctx: &RequestContext,
    state: &State,
    upgrade: ObjectId,
) -> Result<Vec<MemberRelease>, ApiError> {
    let api = &ctx.api;
    let (cluster, peers, blobs) = (api.cluster.clone(), api.peers.clone(), api.blobs.clone());
    let service = UpgradeService::new(cluster, peers, blobs, api.requests.clone(), api.clock);
    let mut releases = Vec::new();
    for member in state.members() {
        let (id, request) = (member.meta.id, NodeRequest { upgrade, action: NodeAction::Report });
        let report = service.ask(Peer::Member(id), request).await.ok_or_else(|| {
            ApiError::new(ProblemCode::Conflict, format!("cannot upgrade: {member} is unreachable"))
                .hint("start it, or remove it with `novacron member delete`")
        })?;
        releases.push(MemberRelease {
            id,
            version: report.version,
            architecture: report.architecture,
        });
    }
    let leader = api.cluster.status().leader;
    releases.sort_by_key(|release| Some(release.id) == leader);
    Ok(releases)
}

async fn change(ctx: &RequestContext, command: Command) -> ApiResult {
    let change = ctx.change(command).await?;
    Ok(respond(&change.state).after(&change.state))
}

fn respond(state: &State) -> ApiResponse {
    let operation = view::latest_operation(state, OperationSubject::Upgrade);
    ApiResponse::ok(&UpgradeView { upgrade: state.upgrade().cloned(), operation })
}
