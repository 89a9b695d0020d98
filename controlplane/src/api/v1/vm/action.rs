//! Handlers that change a VM's power state, or recover, rebuild or delete it.

use axum::http::StatusCode;
use novacron_api::vm::{RebuildVm, RecoverVm, VmAccepted};
use novacron_controlplane_core::Outcome;
use novacron_controlplane_core::command::{VmAction, VmCommand};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::storage::missing::DiskSource;
use novacron_protocol::vm::{StopMode, VmSpec};
use novacron_protocol::wire::local::StopVm;

use crate::api::find;
use crate::api::http::problem::unexpected_outcome;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json, OptionalJson};
use crate::api::request::{AppliedChange, RequestContext};
use crate::api::v1::view;

/// Starts an operation that performs `action` on the VM in the request's path.
pub(super) async fn act(ctx: &RequestContext, action: VmAction) -> ApiResult {
    let (operation, expected) = (ctx.new_operation(), ctx.expected);
    let command = |vm| VmCommand::SetTarget { vm, action, operation, expected }.into();
    accepted(&ctx.change_target::<VmSpec>(command).await?)
}

/// Builds the 202 response for a command that started a VM operation.
pub(crate) fn accepted(change: &AppliedChange) -> ApiResult {
    accepted_with(change, Vec::new())
}

/// Like [`accepted`], with warnings about the request.
pub(crate) fn accepted_with(change: &AppliedChange, warnings: Vec<String>) -> ApiResult {
    let Outcome::Vm { vm, operation } = change.outcome else {
        return Err(unexpected_outcome(&change.outcome));
    };
    let vm = change.state.vm(vm);
    let open = change.state.operation(operation);
    // The operation can be missing only if this request is a very late retry. A retry refers to the
    // operation that the first attempt started, and the cluster keeps only the latest 10,000
    // finished operations.
    let open = open.ok_or_else(|| find::missing("operation", operation))?;
    let body = VmAccepted {
        operation: view::operation(&change.state, open),
        vm: vm.map(|vm| view::vm(&change.state, vm)),
        warnings,
    };
    let response =
        ApiResponse::json(StatusCode::ACCEPTED, &body).after(&change.state).follow(operation);
    Ok(match vm {
        Some(vm) => response.etag(vm.meta.generation),
        None => response,
    })
}

/// Delete a VM, and move it to the trash.
///
/// The trash entry has the id of the operation.
/// With `keep_disks=true` the disks remain on the host as volumes. Disks that were attached from
/// volumes are always kept. A VM with `delete_protection` cannot be deleted.
#[utoipa::path(delete, path = "/api/v1/vms/{vm}",
    params(
        ("keep_disks" = Option<bool>, Query, description = "Keep the VM's disks as volumes"),
        ("purge" = Option<bool>, Query, description = "Skip the trash; needs `delete trash`"),
    ),
    responses((status = 202, description = "The operation has started", body = VmAccepted)))]
pub(crate) async fn delete(mut ctx: RequestContext) -> ApiResult {
    let keep_disks = ctx.params.flag("keep_disks")?;
    let purge = ctx.purge_flag()? && !keep_disks;
    act(&ctx, VmAction::Delete { keep_disks, purge }).await
}

/// Replace a VM's missing disks from its replica or its latest backup, or with empty disks.
///
/// The VM's `missing_disks` lists the choices. A backup also needs the permission `connect backups`.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/recover",
    request_body(content = RecoverVm, example = json!({"from": "backup"})),
    responses((status = 202, description = "The operation has started", body = VmAccepted)))]
pub(crate) async fn recover(ctx: RequestContext, Json(request): Json<RecoverVm>) -> ApiResult {
    let (from, operation, expected) = (request.from, Some(ctx.new_operation()), ctx.expected);
    if from == DiskSource::Backup {
        let state = ctx.read_latest().await?.state;
        ctx.caller.require(&state, Verb::Connect, AccessKind::Backups, Some(ctx.project()))?;
    }
    let command = |vm| VmCommand::Recover { vm, from, operation, expected }.into();
    accepted(&ctx.change_target::<VmSpec>(command).await?)
}

/// Replace a VM's root disk by a new one from an image.
///
/// The VM keeps its data disks, addresses and firmware state. It runs on while its host downloads the
/// image, and then restarts. Unless it passes its health check, the host brings the previous root disk
/// back. The disk that the VM does not keep moves to the trash. Also needs the permission `delete vms`.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/rebuild",
    request_body = RebuildVm,
    responses((status = 202, description = "The operation has started", body = VmAccepted)))]
pub(crate) async fn rebuild(ctx: RequestContext, Json(request): Json<RebuildVm>) -> ApiResult {
    let state = ctx.api.cluster.state();
    let allowed = ctx.caller.require(&state, Verb::Delete, AccessKind::Vms, Some(ctx.project()));
    allowed.map_err(|error| error.hint("a rebuild discards the VM's root disk"))?;
    let (image, operation, expected) = (request.image, ctx.new_operation(), ctx.expected);
    let command = |vm| VmCommand::Rebuild { vm, image, operation, expected }.into();
    accepted(&ctx.change_target::<VmSpec>(command).await?)
}

/// Start a VM.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/start",
    responses((status = 202, description = "The operation has started", body = VmAccepted)))]
pub(crate) async fn start(ctx: RequestContext) -> ApiResult {
    act(&ctx, VmAction::Start).await
}

/// Stop a VM.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/stop",
    request_body(content = Option<StopVm>),
    responses((status = 202, description = "The operation has started", body = VmAccepted)))]
pub(crate) async fn stop(
    ctx: RequestContext,
    OptionalJson(request): OptionalJson<StopVm>,
) -> ApiResult {
    act(&ctx, VmAction::Stop(stop_mode(request)?)).await
}

/// Restart a running VM.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/restart",
    request_body(content = Option<StopVm>),
    responses((status = 202, description = "The operation has started", body = VmAccepted)))]
pub(crate) async fn restart(
    ctx: RequestContext,
    OptionalJson(request): OptionalJson<StopVm>,
) -> ApiResult {
    act(&ctx, VmAction::Restart(stop_mode(request)?)).await
}

fn stop_mode(request: StopVm) -> Result<StopMode, ApiError> {
    request.stop_mode().map_err(|message| ApiError::invalid("/within_ms", message))
}

/// Pause a VM's vCPUs, keeping it in memory.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/pause",
    responses((status = 202, description = "The operation has started", body = VmAccepted)))]
pub(crate) async fn pause(ctx: RequestContext) -> ApiResult {
    act(&ctx, VmAction::Pause).await
}

/// Resume a paused VM, even if it was paused outside NovaCron.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/resume",
    responses((status = 202, description = "The operation has started", body = VmAccepted)))]
pub(crate) async fn resume(ctx: RequestContext) -> ApiResult {
    act(&ctx, VmAction::Resume).await
}

/// Hard-reset a VM.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/reset",
    responses((status = 202, description = "The operation has started", body = VmAccepted)))]
pub(crate) async fn reset(ctx: RequestContext) -> ApiResult {
    act(&ctx, VmAction::Reset).await
}
