//! Handlers for `/vms/{vm}/snapshots`.

use axum::extract::{Path, State};
use novacron_controlplane_core::command::VmAction;
use novacron_protocol::Name;
use novacron_protocol::api::vm::{SnapshotView, TakeSnapshot, VmAccepted};
use novacron_protocol::vm::VmSnapshot;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;

use super::{VmRequest, host_of, unexpected_response};
use crate::api::http::extract::{Json, QueryParams};
use crate::api::http::response::{ApiResponse, ApiResult};
use crate::api::{SharedApi, find};

/// List a VM's snapshots, oldest first.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/snapshots", tag = "snapshots",
    params(("vm" = String, Path, description = "Id or name")),
    responses((status = 200, description = "The snapshots, as reported by the VM's host", body = Vec<SnapshotView>)))]
pub(crate) async fn list(
    State(api): State<SharedApi>,
    Path(vm): Path<String>,
    params: QueryParams,
) -> ApiResult {
    let read = api.read_as(params).await?;
    let vm = find::vm(&read.state, &vm)?;
    let (host, request) = (host_of(vm)?, CallRequest::Snapshots { vm: vm.id });
    let (response, _) = api.peers.call(Peer::Host(host), TrafficClass::Command, &request).await?;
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
#[utoipa::path(post, path = "/api/v1/vms/{vm}/snapshots", tag = "snapshots",
    params(("vm" = String, Path, description = "Id or name")),
    request_body = TakeSnapshot,
    responses((status = 202, description = "It is under way", body = VmAccepted)))]
pub(crate) async fn take(vm: VmRequest, Json(request): Json<TakeSnapshot>) -> ApiResult {
    vm.act(VmAction::TakeSnapshot(request.name)).await
}

/// Revert a VM to a snapshot, discarding its current state.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/snapshots/{snapshot}/revert", tag = "snapshots",
    params(
        ("vm" = String, Path, description = "Id or name"),
        ("snapshot" = Name, Path, description = "Name of the snapshot"),
    ),
    responses((status = 202, description = "It is under way", body = VmAccepted)))]
pub(crate) async fn revert(
    vm: VmRequest,
    Path((_, snapshot)): Path<(String, String)>,
) -> ApiResult {
    let snapshot = snapshot.parse().map_err(|_| find::missing("snapshot", &snapshot))?;
    vm.act(VmAction::Revert(snapshot)).await
}

/// Delete a snapshot without changing the VM.
#[utoipa::path(delete, path = "/api/v1/vms/{vm}/snapshots/{snapshot}", tag = "snapshots",
    params(
        ("vm" = String, Path, description = "Id or name"),
        ("snapshot" = Name, Path, description = "Name of the snapshot"),
    ),
    responses((status = 202, description = "It is under way", body = VmAccepted)))]
pub(crate) async fn delete(
    vm: VmRequest,
    Path((_, snapshot)): Path<(String, String)>,
) -> ApiResult {
    let snapshot = snapshot.parse().map_err(|_| find::missing("snapshot", &snapshot))?;
    vm.act(VmAction::DeleteSnapshot(snapshot)).await
}
