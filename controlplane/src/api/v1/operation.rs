//! Handlers for `/operations`, which track long-running requests.

use std::time::Duration;

use novacron_api::Page;
use novacron_api::operation::{OperationStatus, OperationView, WAIT_MS_MAX};
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::OperationCommand;
use novacron_controlplane_core::resources::operation::{
    Operation, OperationSpec, OperationSubject,
};
use novacron_protocol::OperationId;
use novacron_protocol::identity::access::AccessKind;

use super::backup::catalog;
use super::view;
use super::vm::migration;
use crate::api::context::{Api, SharedApi};
use crate::api::crud::handlers::{ListQuery, respond_with_target};
use crate::api::crud::{self, ApiKind};
use crate::api::http::{ApiResponse, ApiResult, ShutdownSignal};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};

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
    Ok(query.respond(&ctx, &read, read.state.operations().rev().filter(wanted)))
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
    if let (true, OperationSubject::Vm(vm)) =
        (operation.spec.kind.is_migration(), operation.spec.subject)
        && let Some(vm) = read.state.vm(vm).filter(|_| operation.is_open())
        && let Some(progress) = migration::progress(&ctx.api, vm).await
    {
        let reason = body.reason.unwrap_or_default();
        body.reason = Some(format!("{reason}: {}", migration::describe_progress(&progress)));
    }
    if let OperationSubject::Backup(id) = operation.spec.subject
        && let Some(backup) = read.state.backup(id)
        && let Some(progress) = catalog::progress(&ctx.api, backup).await
    {
        body.reason = Some(progress.to_string());
    }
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

/// Cancel a VM creation, start, migration or backup, or a host drain.
///
/// Cancelling a creation deletes the VM. Cancelling a start restores the previous target state. A
/// migration can be cancelled until switchover. A cancelled drain starts no further migrations.
#[utoipa::path(post, path = "/api/v1/operations/{operation}/cancel",
    params(("operation" = OperationId, Path, description = "Id")),
    responses((status = 200, description = "The operation", body = OperationView)))]
async fn cancel(ctx: RequestContext) -> ApiResult {
    let command = |operation| OperationCommand::Cancel { operation }.into();
    let change = ctx.change_target::<OperationSpec>(command).await?;
    respond_with_target::<OperationSpec>(&ctx, &change.state)
}
