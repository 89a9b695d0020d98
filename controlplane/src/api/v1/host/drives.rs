//! Handlers for `/hosts/{host}/disks`.

use novacron_api::ProblemCode;
use novacron_protocol::storage::drive::{FormatDrives, HostDrives};
use novacron_protocol::storage::encryption::SiteEncryption;
use novacron_protocol::wire::call::{CallRequest, CallResponse};

use crate::api::find;
use crate::api::http::problem::unexpected_response;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;

/// List a host's drives with their SMART health, its RAID arrays and its thin pools.
///
/// The host checks them now, which wakes drives in standby and may take 35 s.
#[utoipa::path(get, path = "/api/v1/hosts/{host}/disks", operation_id = "disks",
    responses((status = 200, description = "The result of the check", body = HostDrives)))]
pub(crate) async fn list(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let host = find::host(&read.state, &ctx.target)?;
    if host.cloud().is_some() {
        let detail = format!("cannot list the drives of {host}: it is a cloud host");
        return Err(ApiError::new(ProblemCode::Conflict, detail));
    }
    match ctx.call_host(host.meta.id, &CallRequest::Drives).await? {
        CallResponse::Drives(drives) => Ok(ApiResponse::ok(&drives).read_from(&read)),
        other => Err(unexpected_response(&other)),
    }
}

/// Make the storage of an LVM-thin or ZFS pool on a host from whole drives, or that of a new SAN pool from its device.
///
/// A drive that is in use or offered to guests is refused, and so is one with a signature unless `erase` names it. The pool
/// becomes ready on the host shortly afterwards.
#[utoipa::path(post, path = "/api/v1/hosts/{host}/disks/format", operation_id = "format_disks",
    request_body(content = FormatDrives, example = json!({"pool": "fast", "drives": ["sdb", "sdc"]})),
    responses((status = 204, description = "The drives hold the pool")))]
pub(crate) async fn format(
    ctx: RequestContext,
    Json(mut request): Json<FormatDrives>,
) -> ApiResult {
    let state = ctx.read_latest().await?.state;
    let host = find::host(&state, &ctx.target)?;
    let Some(pool) = state.pool(&request.pool) else {
        return Err(ApiError::invalid("/pool", format!("there is no pool {}", request.pool)));
    };
    let backend = &pool.spec.settings.backend;
    if !backend.is_made_of_drives() && !backend.is_san() {
        let message = format!("{pool} cannot be made from drives: its type is {}", backend.kind());
        return Err(ApiError::invalid("/pool", message));
    }
    if let Some((field, message)) = request.first_error(backend) {
        return Err(ApiError::invalid(&format!("/{field}"), message));
    }
    let (drives, erase) = (request.drives.join(", "), request.erase.join(", "));
    let _ = ctx
        .caller
        .summary
        .set(format!("format [{drives:.1024}] of {host} for {pool}, erasing [{erase:.1024}]"));
    if host.pool_health(&request.pool).is_none() {
        let detail = format!("cannot format drives for {pool}: {host} does not have that pool");
        let hint = "check the pool's site and host labels";
        return Err(ApiError::new(ProblemCode::Conflict, detail).hint(hint));
    }
    if let Some(conflict) = state.initiator_conflict(pool, host) {
        let detail = format!("cannot format {pool} on {host}: {conflict}");
        return Err(ApiError::new(ProblemCode::Conflict, detail));
    }
    request.offered = host.offered_drives();
    request.encrypt |=
        backend.is_made_of_drives() && state.site_encryption(host) != SiteEncryption::Off;
    if request.encrypt && state.storage_master_key().is_none() {
        Box::pin(ctx.api.keyring.create_storage_key()).await?;
    }
    match ctx.call_host(host.meta.id, &CallRequest::FormatDrives(Box::new(request))).await? {
        CallResponse::Done => Ok(ApiResponse::empty()),
        other => Err(unexpected_response(&other)),
    }
}
