//! Handlers for `/ha`: arming and disarming automatic failover.

use novacron_api::ha::{DisarmHa, HaView};
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::ClusterCommand;
use novacron_protocol::identity::access::AccessKind;

use crate::api::http::extract::check_bounds;
use crate::api::http::{ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::api::v1::view;

pub(crate) fn group() -> RouteGroup {
    RouteGroup::new("ha", AccessKind::Ha).with(routes![show, disarm, arm])
}

/// Show whether automatic failover is armed.
#[utoipa::path(get, path = "/api/v1/ha",
    responses((status = 200, description = "The HA state", body = HaView)))]
pub(crate) async fn show(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    Ok(ApiResponse::ok(&view::ha(&read.state)).read_from(&read))
}

/// Disarm automatic failover, for example during network maintenance.
///
/// While HA is disarmed, VMs are not restarted on other hosts and hosts do not self-fence. A host
/// that is already partitioned does not learn of the change.
#[utoipa::path(post, path = "/api/v1/ha/disarm",
    request_body = DisarmHa,
    responses((status = 200, description = "The HA state", body = HaView)))]
pub(crate) async fn disarm(ctx: RequestContext, Json(request): Json<DisarmHa>) -> ApiResult {
    check_bounds("", &request)?;
    let change = ctx.change(ClusterCommand::Disarm { reason: request.reason }).await?;
    Ok(respond(&change.state))
}

/// Arm automatic failover.
///
/// A host that is partitioned at this time does not learn that it must self-fence. Its VMs
/// therefore cannot fail over until the host reconnects or an operator confirms that it is down.
#[utoipa::path(post, path = "/api/v1/ha/arm",
    responses((status = 200, description = "The HA state", body = HaView)))]
pub(crate) async fn arm(ctx: RequestContext) -> ApiResult {
    let change = ctx.change(ClusterCommand::Arm).await?;
    Ok(respond(&change.state))
}

fn respond(state: &State) -> ApiResponse {
    ApiResponse::ok(&view::ha(state)).after(state)
}
