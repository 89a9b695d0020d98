//! Handlers for `/operations`, which track long-running requests.

use std::time::Duration;

use axum::extract::{Path, State};
use novacron_controlplane_core::command::Command;
use novacron_controlplane_core::resources::operation::{Operation, OperationSubject};
use novacron_protocol::OperationId;
use novacron_protocol::api::Page;
use novacron_protocol::api::operation::{OperationStatus, OperationView, WAIT_MS_MAX};

use super::view;
use super::vm::migration;
use crate::api::auth::authenticate::Caller;
use crate::api::http::extract::{QueryParams, bad_param};
use crate::api::http::page::PageRequest;
use crate::api::http::problem::ApiError;
use crate::api::http::response::{ApiResponse, ApiResult};
use crate::api::http::server::ShutdownSignal;
use crate::api::{SharedApi, find};

/// List operations, newest first.
#[utoipa::path(get, path = "/api/v1/operations", tag = "operations",
    params(("status" = Option<OperationStatus>, Query, description = "Filter by status")),
    responses((status = 200, description = "A page of operations", body = Page<OperationView>)))]
pub(crate) async fn list(State(api): State<SharedApi>, mut params: QueryParams) -> ApiResult {
    let status = params.text("status")?;
    if let Some(status) = &status
        && !STATUSES.contains(&status.as_str())
    {
        let names = STATUSES.join(", ");
        return Err(bad_param("status", format!("must be one of {names}")));
    }
    let list = format!("operations {status:?}");
    let page: PageRequest<OperationId> = PageRequest::take(&mut params, list)?;
    let read = api.read_as(params).await?;
    let wanted = |operation: &&Operation| {
        page.after.is_none_or(|after| operation.id < after)
            && status.as_ref().is_none_or(|status| operation.status.as_str() == status)
    };
    let operations = read.state.operations().rev().filter(wanted);
    let page = page.collect(
        operations,
        |operation| operation.id,
        |operation| view::operation(&read.state, operation),
    );
    Ok(ApiResponse::ok(&page).read_from(&read))
}

const STATUSES: [&str; 4] = [
    OperationStatus::Running.as_str(),
    OperationStatus::Done.as_str(),
    OperationStatus::Failed.as_str(),
    OperationStatus::Cancelled.as_str(),
];

/// Show an operation.
///
/// With `wait_ms` the request blocks until the operation finishes or the time elapses.
#[utoipa::path(get, path = "/api/v1/operations/{operation}", tag = "operations",
    params(
        ("operation" = OperationId, Path, description = "Id"),
        ("wait_ms" = Option<u64>, Query, description = "Milliseconds to wait for completion, up to 30000"),
    ),
    responses((status = 200, description = "The operation", body = OperationView)))]
pub(crate) async fn show(
    State(api): State<SharedApi>,
    Path(operation): Path<String>,
    mut params: QueryParams,
    stopping: ShutdownSignal,
) -> ApiResult {
    let wait = params.number("wait_ms", 0..=u64::MAX)?.unwrap_or(0).min(WAIT_MS_MAX);
    let mut read = api.read_as(params).await?;
    let id = find::operation(&read.state, &operation)?.id;
    if wait > 0 {
        wait_for_end(&api, id, Duration::from_millis(wait), &stopping).await;
        read.state = api.cluster.state();
    }
    let operation = find::operation(&read.state, &operation)?;
    let mut body = view::operation(&read.state, operation);
    if let (true, OperationSubject::Vm(vm)) = (operation.kind.is_migration(), operation.subject)
        && let Some(vm) = read.state.vm(vm).filter(|_| operation.is_open())
        && let Some(progress) = migration::progress(&api, vm).await
    {
        let reason = body.reason.unwrap_or_default();
        body.reason = Some(format!("{reason}: {}", migration::describe_progress(&progress)));
    }
    Ok(ApiResponse::ok(&body).etag(operation.changed).read_from(&read))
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

/// Cancel a VM creation, start or migration, or a host drain.
///
/// Cancelling a creation deletes the VM. Cancelling a start restores the previous target state. A
/// migration can be cancelled until switchover. A cancelled drain starts no further migrations.
#[utoipa::path(post, path = "/api/v1/operations/{operation}/cancel", tag = "operations",
    params(("operation" = OperationId, Path, description = "Id")),
    responses((status = 200, description = "The operation", body = OperationView)))]
pub(crate) async fn cancel(
    State(api): State<SharedApi>,
    caller: Caller,
    Path(operation): Path<String>,
    params: QueryParams,
) -> ApiResult {
    params.finish()?;
    let id: OperationId =
        operation.parse().map_err(|_| -> ApiError { find::missing("operation", &operation) })?;
    let change = api.change(&caller, Command::CancelOperation { operation: id }).await?;
    let operation = find::operation(&change.state, &operation)?;
    Ok(ApiResponse::ok(&view::operation(&change.state, operation)).after(&change.state))
}
