//! Handlers for `/vms/{vm}/snapshots`.

use axum::extract::Path;
use novacron_api::vm::{SnapshotView, TakeSnapshot, VmAccepted};
use novacron_controlplane_core::command::VmAction;
use novacron_protocol::Name;
use novacron_protocol::vm::VmSnapshot;
use novacron_protocol::wire::call::{CallRequest, CallResponse};

use crate::api::find;
use crate::api::http::problem::unexpected_response;
use crate::api::http::{ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::v1::vm::action::act;

/// List a VM's snapshots, oldest first.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/snapshots",
    operation_id = "list_snapshots",
    responses((status = 200, description = "The snapshots, as reported by the VM's host",
        body = Vec<SnapshotView>)))]
pub(crate) async fn list(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let vm = find::vm(&read.state, ctx.project(), &ctx.target)?;
    let (host, request) = (find::host_of(vm)?, CallRequest::Snapshots { vm: vm.meta.id });
    let response = ctx.call_host(host, &request).await?;
    let CallResponse::Snapshots(snapshots) = response else {
        return Err(unexpected_response(&response));
    };
    let view = |VmSnapshot { name, taken_at, state }: VmSnapshot| SnapshotView {
        name,
        taken_at: taken_at.into(),
        state,
    };
    let views: Vec<SnapshotView> = snapshots.into_iter().map(view).collect();
    Ok(ApiResponse::ok(&views).read_from(&read))
}

/// Take a snapshot of a VM's disks, and of its memory if it is running.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/snapshots",
    operation_id = "take_snapshot",
    request_body = TakeSnapshot,
    responses((status = 202, description = "The operation has started", body = VmAccepted)))]
pub(crate) async fn take(ctx: RequestContext, Json(request): Json<TakeSnapshot>) -> ApiResult {
    act(&ctx, VmAction::TakeSnapshot(request.name)).await
}

/// Revert a VM to a snapshot, discarding its current state.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/snapshots/{snapshot}/revert",
    operation_id = "revert_snapshot",
    params(("snapshot" = Name, Path, description = "Name of the snapshot")),
    responses((status = 202, description = "The operation has started", body = VmAccepted)))]
pub(crate) async fn revert(
    ctx: RequestContext,
    Path((_, snapshot)): Path<(String, String)>,
) -> ApiResult {
    let snapshot = snapshot.parse().map_err(|_| find::missing("snapshot", &snapshot))?;
    act(&ctx, VmAction::Revert(snapshot)).await
}

/// Delete a snapshot without changing the VM.
#[utoipa::path(delete, path = "/api/v1/vms/{vm}/snapshots/{snapshot}",
    operation_id = "delete_snapshot",
    params(("snapshot" = Name, Path, description = "Name of the snapshot")),
    responses((status = 202, description = "The operation has started", body = VmAccepted)))]
pub(crate) async fn delete(
    ctx: RequestContext,
    Path((_, snapshot)): Path<(String, String)>,
) -> ApiResult {
    let snapshot = snapshot.parse().map_err(|_| find::missing("snapshot", &snapshot))?;
    act(&ctx, VmAction::DeleteSnapshot(snapshot)).await
}
