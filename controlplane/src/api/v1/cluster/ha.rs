//! Handlers for `/ha`: arming and disarming automatic failover.

use axum::extract::State;
use novacron_controlplane_core::State as Replicated;
use novacron_controlplane_core::command::Command;
use novacron_protocol::api::ha::{DisarmHa, HaView};

use crate::api::SharedApi;
use crate::api::auth::authenticate::Caller;
use crate::api::http::extract::{Json, QueryParams};
use crate::api::http::response::{ApiResponse, ApiResult};
use crate::api::v1::host::check_reason;
use crate::api::v1::view;

/// Show whether automatic failover is armed.
#[utoipa::path(get, path = "/api/v1/ha", tag = "ha",
    responses((status = 200, description = "The HA state", body = HaView)))]
pub(crate) async fn show(State(api): State<SharedApi>, params: QueryParams) -> ApiResult {
    let read = api.read_as(params).await?;
    Ok(ApiResponse::ok(&view::ha(&read.state)).read_from(&read))
}

/// Disarm automatic failover, for example during network maintenance.
///
/// While HA is disarmed, VMs are not restarted on other hosts and hosts do not self-fence. A host
/// that is already partitioned does not learn of the change.
#[utoipa::path(post, path = "/api/v1/ha/disarm", tag = "ha",
    request_body = DisarmHa,
    responses((status = 200, description = "The HA state", body = HaView)))]
pub(crate) async fn disarm(
    State(api): State<SharedApi>,
    caller: Caller,
    params: QueryParams,
    Json(request): Json<DisarmHa>,
) -> ApiResult {
    params.finish()?;
    check_reason(&request.reason)?;
    let change = api.change(&caller, Command::Disarm { reason: request.reason }).await?;
    Ok(respond(&change.state))
}

/// Arm automatic failover.
///
/// A partitioned host's VMs do not fail over until the host has learned of the change or an
/// operator confirms that it is down.
#[utoipa::path(post, path = "/api/v1/ha/arm", tag = "ha",
    responses((status = 200, description = "The HA state", body = HaView)))]
pub(crate) async fn arm(
    State(api): State<SharedApi>,
    caller: Caller,
    params: QueryParams,
) -> ApiResult {
    params.finish()?;
    let change = api.change(&caller, Command::Arm).await?;
    Ok(respond(&change.state))
}

fn respond(state: &Replicated) -> ApiResponse {
    ApiResponse::ok(&view::ha(state)).after(state)
}
