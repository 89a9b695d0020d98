//! The handler that lists a host's pending system updates.

use novacron_protocol::host::system::SystemReport;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;

use crate::api::find;
use crate::api::http::problem::unexpected_response;
use crate::api::http::{ApiResponse, ApiResult};
use crate::api::request::RequestContext;

/// List the pending updates of a host's operating system.
#[utoipa::path(get, path = "/api/v1/hosts/{host}/updates", operation_id = "updates",
    responses((status = 200, description = "The updates", body = SystemReport)))]
pub(crate) async fn list(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let host = Peer::Host(find::host(&read.state, &ctx.target)?.meta.id);
    match ctx.api.peers.call(host, TrafficClass::Console, &CallRequest::SystemUpdates).await?.0 {
        CallResponse::SystemUpdates(report) => Ok(ApiResponse::ok(&report).read_from(&read)),
        other => Err(unexpected_response(&other)),
    }
}
