//! Handler for `/hosts/{host}/disks`.

use novacron_api::ProblemCode;
use novacron_protocol::storage::drive::HostDrives;
use novacron_protocol::wire::call::{CallRequest, CallResponse};

use crate::api::find;
use crate::api::http::problem::unexpected_response;
use crate::api::http::{ApiError, ApiResponse, ApiResult};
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
