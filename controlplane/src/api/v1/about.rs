//! Handlers for health checks and API discovery.

use axum::extract::State;
use axum::http::StatusCode;
use novacron_api::ProblemCode;
use novacron_api::cluster::HealthStatus;
use novacron_api::resource::KindInfo;

use crate::api::context::SharedApi;
use crate::api::http::{ApiError, ApiResponse, ApiResult, ShutdownSignal};
use crate::api::routes::{RouteGroup, routes};

pub(super) fn health_group() -> RouteGroup {
    RouteGroup::public("about").with(routes![health, ready])
}

pub(super) fn group() -> RouteGroup {
    RouteGroup::authenticated("about").with(routes![openapi, kinds])
}

/// Get the OpenAPI document.
#[utoipa::path(get, path = "/api/v1/openapi.json",
    responses((status = 200, description = "The OpenAPI 3.1 document", body = Object)))]
async fn openapi(State(api): State<SharedApi>) -> ApiResponse {
    ApiResponse::bytes(StatusCode::OK, "application/json", api.openapi.as_bytes().to_vec())
}

/// List the resource kinds in dependency order, such as images before VMs.
#[utoipa::path(get, path = "/api/v1/kinds",
    responses((status = 200, description = "The kinds and their verbs", body = Vec<KindInfo>)))]
async fn kinds(State(api): State<SharedApi>) -> ApiResponse {
    ApiResponse::ok(&api.kinds)
}

/// Check that the member process is alive.
#[utoipa::path(get, path = "/health",
    responses((status = 200, description = "The member is alive", body = HealthStatus)))]
async fn health() -> ApiResponse {
    ApiResponse::ok(&HealthStatus { status: "ok".to_owned() })
}

/// Check that the member can serve requests: it knows the leader and has the cluster state.
#[utoipa::path(get, path = "/health/ready",
    responses((status = 200, description = "The member is ready", body = HealthStatus)))]
async fn ready(State(api): State<SharedApi>, stopping: ShutdownSignal) -> ApiResult {
    if stopping.is_cancelled() {
        return Err(not_ready("this member is stopping"));
    }
    if api.cluster.status().leader.is_none() {
        return Err(not_ready("no leader is known"));
    }
    if api.cluster.state().cluster().is_none() {
        return Err(not_ready("this member has not caught up yet"));
    }
    Ok(ApiResponse::ok(&HealthStatus { status: "ok".to_owned() }))
}

fn not_ready(detail: &str) -> ApiError {
    ApiError::new(ProblemCode::NotReady, detail)
}
