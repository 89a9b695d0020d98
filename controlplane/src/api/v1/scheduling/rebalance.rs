//! Handlers for `/rebalancer`: its settings and plans.

use std::sync::Arc;

use novacron_api::ProblemCode;
use novacron_api::scheduling::rebalance::{ApplyRebalance, RebalancerView};
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::RebalanceCommand;
use novacron_controlplane_core::resources::operation::OperationSubject;
use novacron_controlplane_core::scheduler::rebalance::{self, PlanInputs};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::scheduling::rebalance::{RebalancePlan, RebalancerSettings};

use crate::api::http::extract::check_bounds;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json, OptionalJson};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::api::v1::view;
use crate::threads::run_blocking;

pub(crate) fn group() -> RouteGroup {
    RouteGroup::new("rebalancer", AccessKind::Scheduling)
        .with(routes![show, configure, plan, apply, cancel])
}

/// Show the rebalancer's settings and its plan in progress.
#[utoipa::path(get, path = "/api/v1/rebalancer",
    responses((status = 200, description = "The rebalancer", body = RebalancerView)))]
pub(crate) async fn show(mut ctx: RequestContext) -> ApiResult {
    authorize(&ctx)?;
    let read = ctx.read().await?;
    Ok(respond(&ctx, &read.state).read_from(&read))
}

/// Replace the rebalancer's settings. A change ends the plan in progress.
#[utoipa::path(put, path = "/api/v1/rebalancer",
    request_body = RebalancerSettings,
    responses((status = 200, description = "The rebalancer", body = RebalancerView)))]
pub(crate) async fn configure(
    ctx: RequestContext,
    Json(settings): Json<RebalancerSettings>,
) -> ApiResult {
    authorize(&ctx)?;
    check_bounds("", &settings)?;
    change(&ctx, RebalanceCommand::Configure(settings)).await
}

/// List the migrations that the rebalancer recommends now, with their gain and cost.
#[utoipa::path(get, path = "/api/v1/rebalancer/plan",
    responses((status = 200, description = "The plan", body = RebalancePlan)))]
pub(crate) async fn plan(mut ctx: RequestContext) -> ApiResult {
    authorize(&ctx)?;
    let read = ctx.read().await?;
    Ok(ApiResponse::ok(&current_plan(&ctx, &read.state).await).read_from(&read))
}

/// Start the recommended migrations, also outside the time windows.
///
/// Each move becomes an ordinary migration with its own operation. The first failure ends the plan.
#[utoipa::path(post, path = "/api/v1/rebalancer/apply",
    request_body(content = Option<ApplyRebalance>),
    responses((status = 200, description = "The rebalancer", body = RebalancerView)))]
pub(crate) async fn apply(
    ctx: RequestContext,
    OptionalJson(request): OptionalJson<ApplyRebalance>,
) -> ApiResult {
    authorize(&ctx)?;
    let read = ctx.read_latest().await?;
    if ctx.previous_outcome(&read.state)?.is_some() {
        return Ok(respond(&ctx, &read.state).after(&read.state));
    }
    let plan = current_plan(&ctx, &read.state).await;
    let cause = if plan.moves.is_empty() {
        plan.notes.first().map_or("no move is recommended", String::as_str)
    } else if request.moves.is_some_and(|moves| moves != plan.reviewed()) {
        "the plan has changed; review it again"
    } else {
        return change(&ctx, RebalanceCommand::Start { moves: plan.moves, is_automatic: false })
            .await;
    };
    Err(ApiError::new(ProblemCode::Conflict, format!("cannot rebalance: {cause}")))
}

/// Drop the remaining moves of the plan in progress. Migrations that have started continue.
#[utoipa::path(post, path = "/api/v1/rebalancer/cancel",
    responses((status = 200, description = "The rebalancer", body = RebalancerView)))]
pub(crate) async fn cancel(ctx: RequestContext) -> ApiResult {
    authorize(&ctx)?;
    change(&ctx, RebalanceCommand::Cancel).await
}

/// Plans name hosts and the VMs of all projects.
fn authorize(ctx: &RequestContext) -> Result<(), ApiError> {
    for kind in [AccessKind::Hosts, AccessKind::Vms] {
        ctx.caller.require(&ctx.api.cluster.state(), Verb::Read, kind, None)?;
    }
    Ok(())
}

async fn current_plan(ctx: &RequestContext, state: &Arc<State>) -> RebalancePlan {
    let turn = Arc::clone(&ctx.api.what_if).lock_owned().await;
    let forecasts = ctx.api.queries.leader_forecasts().await;
    let (state, peers, at) = (Arc::clone(state), ctx.api.peers.clone(), ctx.api.clock.timestamp());
    run_blocking(move || {
        let _turn = turn;
        let bandwidth = &|host| peers.predicted_bandwidth(host);
        rebalance::plan(&state, &PlanInputs { at, forecasts: &forecasts, bandwidth })
    })
    .await
}

async fn change(ctx: &RequestContext, command: RebalanceCommand) -> ApiResult {
    let change = ctx.change(command).await?;
    Ok(respond(ctx, &change.state).after(&change.state))
}

fn respond(ctx: &RequestContext, state: &State) -> ApiResponse {
    let rebalancer = state.rebalancer();
    let moves = rebalancer.plan.as_ref().and_then(|it| it.moves.split_at_checked(it.started));
    let (started, queued) = moves.unwrap_or_default();
    let budget = rebalancer.budget(ctx.api.clock.timestamp());
    ApiResponse::ok(&RebalancerView {
        settings: rebalancer.settings.clone(),
        started: started.to_vec(),
        queued: queued.to_vec(),
        stopped_because: rebalancer.stopped_because.clone(),
        moves_left: budget.moves,
        bytes_left: budget.bytes,
        operation: view::latest_operation(state, OperationSubject::Rebalancer),
    })
}
