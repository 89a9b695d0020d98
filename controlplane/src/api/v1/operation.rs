//! Handlers for `/operations`, which track long-running requests.

mod progress;

use std::time::Duration;

use futures_util::future::join_all;
use novacron_api::Page;
use novacron_api::operation::{OperationStatus, OperationView, WAIT_MS_MAX};
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::OperationCommand;
use novacron_controlplane_core::resources::operation::{
    Operation, OperationKind, OperationSpec, OperationSubject,
};
use novacron_controlplane_core::store::Spec as _;
use novacron_protocol::OperationId;
use novacron_protocol::identity::access::{AccessKind, Verb};

use super::cluster::drill;
use super::view;
use crate::api::context::{Api, SharedApi};
use crate::api::crud::handlers::{ListQuery, respond_with_target};
use crate::api::crud::{self, ApiKind};
use crate::api::http::{ApiError, ApiResponse, ApiResult, ShutdownSignal};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};

/// Maximum number of running operations in a page for which hosts are asked for their progress.
const MEASURED_MAX: usize = 32;

pub(super) fn group() -> RouteGroup {
    crud::group::<OperationSpec>().with(routes![list, get, cancel])
}

impl ApiKind for OperationSpec {
    const PLURAL: &'static str = "operations";
    const ACCESS: AccessKind = AccessKind::Operations;
    type View = OperationView;

    fn view(_: &Api, state: &State, operation: &Operation) -> OperationView {
        view::operation(state, operation)
    }
}

/// List operations, newest first.
#[utoipa::path(get, path = "/api/v1/operations",
    params(("status" = Option<OperationStatus>, Query, description = "Filter by status")),
    responses((status = 200, description = "A page of operations", body = Page<OperationView>)))]
async fn list(mut ctx: RequestContext) -> ApiResult {
    use OperationStatus::{Cancelled, Done, Failed, Running};
    let status = ctx.params.choice("status", &[Running, Done, Failed, Cancelled])?;
    let query = ListQuery::take(&mut ctx.params, &format!("operations {status:?}"))?;
    let read = ctx.read().await?;
    let wanted = |operation: &&Operation| {
        query.page.after.is_none_or(|after| operation.meta.id < after)
            && status.is_none_or(|status| view::operation_status(operation) == status)
    };
    let mut page = query.page_of(&ctx, &read, read.state.operations().rev().filter(wanted));
    let running = page.items.iter_mut().filter(|view| view.status == Running).take(MEASURED_MAX);
    join_all(running.map(|view| progress::measure(&ctx, &read.state, view))).await;
    Ok(ApiResponse::ok(&page).read_from(&read))
}

/// Show an operation.
///
/// With `wait_ms` the request blocks until the operation finishes or the time elapses.
#[utoipa::path(get, path = "/api/v1/operations/{operation}",
    params(
        ("operation" = OperationId, Path, description = "Id"),
        ("wait_ms" = Option<u64>, Query,
            description = "Milliseconds to wait for completion, up to 30000"),
    ),
    responses((status = 200, description = "The operation", body = OperationView)))]
async fn get(mut ctx: RequestContext, stopping: ShutdownSignal) -> ApiResult {
    let wait = ctx.params.number("wait_ms", 0..=u64::MAX)?.unwrap_or(0).min(WAIT_MS_MAX);
    let mut read = ctx.read().await?;
    let id = ctx.find::<OperationSpec>(&read.state)?.meta.id;
    if wait > 0 {
        wait_for_end(&ctx.api, id, Duration::from_millis(wait), &stopping).await;
        read.state = ctx.api.cluster.state();
    }
    let operation = ctx.find::<OperationSpec>(&read.state)?;
    let mut body = view::operation(&read.state, operation);
    progress::measure(&ctx, &read.state, &mut body).await;
    Ok(ApiResponse::ok(&body).etag(operation.meta.generation).read_from(&read))
}

/// Waits until the operation finishes or is evicted, `wait` elapses, or the server stops.
async fn wait_for_end(api: &SharedApi, id: OperationId, wait: Duration, stopping: &ShutdownSignal) {
    let mut states = api.cluster.watch();
    let ended = states.wait_for(|state| state.operation(id).is_none_or(|entry| !entry.is_open()));
    tokio::select! {
        _ = tokio::time::timeout(wait, ended) => {}
        () = stopping.cancelled() => {}
    }
}

/// Cancel a running operation.
///
/// The operation's `cancel` field tells whether that is possible, and with what effect. A restore or
/// the move of a volume keeps running until its host has confirmed the cancellation.
#[utoipa::path(post, path = "/api/v1/operations/{operation}/cancel",
    params(("operation" = OperationId, Path, description = "Id")),
    responses((status = 200, description = "The operation", body = OperationView)))]
async fn cancel(ctx: RequestContext) -> ApiResult {
    let state = ctx.read_latest().await?.state;
    let operation = ctx.find::<OperationSpec>(&state)?;
    authorize_cancel(&ctx, &state, operation)?;
    if let (true, OperationSubject::Drill(id)) = (operation.is_open(), operation.spec.subject) {
        drill::abort(&ctx.api, &state, id).await?;
    }
    let command = |operation| OperationCommand::Cancel { operation }.into();
    let change = ctx.change_target::<OperationSpec>(command).await?;
    respond_with_target::<OperationSpec>(&ctx, &change.state)
}

/// Requires the permission that would start or undo the same work, such as deleting the new VM.
fn authorize_cancel(
    ctx: &RequestContext,
    state: &State,
    operation: &Operation,
) -> Result<(), ApiError> {
    use OperationKind::{CloneVm, CreateVm, TestFailover};
    let kind = match operation.spec.subject {
        OperationSubject::Vm(_) => AccessKind::Vms,
        OperationSubject::Image(_) => AccessKind::Images,
        OperationSubject::Host(_) => AccessKind::Hosts,
        OperationSubject::Backup(_) => AccessKind::Backups,
        OperationSubject::Repository(_) => AccessKind::Repositories,
        OperationSubject::Upgrade => AccessKind::Upgrades,
        OperationSubject::Authority => AccessKind::Keys,
        OperationSubject::Rebalancer => AccessKind::Scheduling,
        OperationSubject::Drill(_) => AccessKind::Drills,
        OperationSubject::Volume(_) => AccessKind::Volumes,
        OperationSubject::RecoveryPlan(_) => ctx.refuse_peers().map(|()| AccessKind::Vms)?,
    };
    let deletes = matches!(operation.spec.kind, CreateVm | CloneVm | TestFailover);
    ctx.caller.require(
        state,
        if deletes { Verb::Delete } else { Verb::Write },
        kind,
        OperationSpec::project(operation),
    )
}
