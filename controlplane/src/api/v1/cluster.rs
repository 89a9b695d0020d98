//! Handlers for `/cluster` and the health checks.

pub(crate) mod backup;
pub(crate) mod dwcp;
pub(crate) mod ha;
pub(crate) mod prometheus;

use axum::extract::State;
use novacron_controlplane_core::State as Replicated;
use novacron_controlplane_core::resources::member::MemberRole;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_protocol::api::ProblemCode;
use novacron_protocol::api::cluster::{ClusterCounts, ClusterView, HealthStatus, ProtocolVersions};
use novacron_protocol::api::vm::VmStatus;
use novacron_protocol::host::Connectivity;
use novacron_protocol::version::SUPPORTED;

use super::view;
use crate::api::http::extract::QueryParams;
use crate::api::http::problem::ApiError;
use crate::api::http::response::{ApiResponse, ApiResult};
use crate::api::http::server::ShutdownSignal;
use crate::api::{SharedApi, find};

/// Show the cluster as this member sees it.
#[utoipa::path(get, path = "/api/v1/cluster", tag = "cluster",
    responses((status = 200, description = "The cluster", body = ClusterView)))]
pub(crate) async fn show(State(api): State<SharedApi>, params: QueryParams) -> ApiResult {
    let read = api.read_as(params).await?;
    let (state, status) = (&read.state, api.cluster.status());
    let cluster = state.cluster().ok_or_else(|| not_ready("the cluster is not initialised"))?;
    let this = state.member(status.member);
    let view = ClusterView {
        id: cluster.id,
        name: cluster.name.clone(),
        created_at: cluster.created_at.into(),
        leader: status.leader.and_then(|id| state.member(id)).map(view::member_ref),
        term: status.term,
        member: view::member_ref(this.ok_or_else(|| find::missing("member", status.member))?),
        committed: status.committed,
        applied: state.applied(),
        counts: counts(state),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        protocol: Some(ProtocolVersions { cluster: state.version().0, member: SUPPORTED.newest.0 }),
    };
    Ok(ApiResponse::ok(&view).read_from(&read))
}

pub(crate) fn counts(state: &Replicated) -> ClusterCounts {
    let running = |vm: &&Vm| vm.status(&state.observed(vm)) == VmStatus::Running;
    let connected = state.hosts().filter(|host| host.connectivity == Connectivity::Connected);
    ClusterCounts {
        members: count(state.members()),
        voters: count(state.members().filter(|member| member.role == MemberRole::Voter)),
        hosts: count(state.hosts()),
        hosts_connected: count(connected),
        vms: count(state.vms()),
        vms_running: count(state.vms().filter(running)),
        images: count(state.images()),
        operations_open: count(state.open_operations()),
    }
}

pub(crate) fn count<T>(items: impl Iterator<Item = T>) -> u32 {
    u32::try_from(items.count()).unwrap_or(u32::MAX)
}

/// Check that the member process is alive.
#[utoipa::path(get, path = "/health", tag = "about", security(()),
    responses((status = 200, description = "The member is alive", body = HealthStatus)))]
pub(crate) async fn health() -> ApiResponse {
    ApiResponse::ok(&HealthStatus { status: "ok".to_owned() })
}

/// Check that the member can serve requests: it knows the leader and has the cluster state.
#[utoipa::path(get, path = "/health/ready", tag = "about", security(()),
    responses((status = 200, description = "The member is ready", body = HealthStatus)))]
pub(crate) async fn ready(State(api): State<SharedApi>, stopping: ShutdownSignal) -> ApiResult {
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
