//! Handlers for `/volumes`: disks that are not attached to a VM.
//!
//! Hosts own volumes and report them in their inventory. A change is sent to the host, and the
//! response waits until the replicated inventory reflects it, so that clients read their own
//! writes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use novacron_controlplane_core::State as Replicated;
use novacron_controlplane_core::command::Command;
use novacron_controlplane_core::resources::host::Host;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_protocol::api::volume::{CreateVolume, ResizeVolume, VolumeView};
use novacron_protocol::api::{Page, ProblemCode};
use novacron_protocol::limits::DISK_MAX;
use novacron_protocol::storage::volume::{Volume, VolumeRequest};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{ByteCount, HostId, Name, VolumeId};
use tokio::time::timeout;

use super::view;
use super::vm::unexpected_response;
use crate::api::auth::authenticate::Caller;
use crate::api::http::extract::{Json, QueryParams};
use crate::api::http::page::PageRequest;
use crate::api::http::problem::ApiError;
use crate::api::http::response::{ApiResponse, ApiResult};
use crate::api::{Api, SharedApi, find, random};
use crate::cluster::Consistency;

/// Time to wait for the host's inventory update. Hosts report immediately, but a leader election
/// may delay the commit.
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(5);

/// List detached volumes.
#[utoipa::path(get, path = "/api/v1/volumes", tag = "volumes", operation_id = "volumes",
    params(("host" = Option<String>, Query, description = "Only volumes on this host: id or name")),
    responses((status = 200, description = "A page of volumes", body = Page<VolumeView>)))]
pub(crate) async fn list(State(api): State<SharedApi>, mut params: QueryParams) -> ApiResult {
    let host = params.text("host")?;
    let page: PageRequest<VolumeId> = PageRequest::take(&mut params, format!("volumes {host:?}"))?;
    let read = api.read_as(params).await?;
    let state = &read.state;
    let host = host.map(|text| find::host(state, &text).map(|host| host.id)).transpose()?;
    let all = state.volumes();
    let wanted = all.values().filter(|(on, volume)| {
        host.is_none_or(|host| host == on.id) && page.after.is_none_or(|after| volume.id > after)
    });
    let named = |vm| Vm::volumes(vm).map(move |id| (id, vm));
    let users: BTreeMap<VolumeId, &Vm> = state.vms().flat_map(named).collect();
    let view = |(on, volume): &(&Host, &Volume)| view(on, volume, users.get(&volume.id).copied());
    let page = page.collect(wanted, |(_, volume)| volume.id, view);
    Ok(ApiResponse::ok(&page).read_from(&read))
}

/// Create an empty volume.
///
/// To attach it, set `volume` to its id in a disk of a VM spec.
#[utoipa::path(post, path = "/api/v1/volumes", tag = "volumes", operation_id = "create_volume",
    request_body = CreateVolume,
    responses((status = 201, description = "The volume", body = VolumeView)))]
pub(crate) async fn create(
    State(api): State<SharedApi>,
    caller: Caller,
    params: QueryParams,
    Json(request): Json<CreateVolume>,
) -> ApiResult {
    params.finish()?;
    check_size(request.size, ByteCount::mib(1))?;
    let state = api.read(Consistency::Linearizable).await?.state;
    let host = find::host(&state, &request.host)?;
    if let Some(previous) = caller.request.and_then(|key| state.cached_response(&key)) {
        previous?;
    }
    // Derive the id from the idempotency key, so that a retry refers to the same volume.
    let id = caller.request.map(|key| VolumeId::from_uuid(key.id.as_uuid()));
    let id = id.unwrap_or_else(|| VolumeId::from_uuid(random::uuid(api.clock.timestamp())));
    let CreateVolume { name, size, pool, .. } = request;
    let volume = Volume { id, name, size, pool };
    let (existing, user) = (state.volume(id), state.volume_user(id));
    if existing.is_some() || user.is_some() {
        // The volume may have been attached to a VM since the first request.
        let (host, existing) = existing.unwrap_or((host, &volume));
        return Ok(
            ApiResponse::json(StatusCode::CREATED, &view(host, existing, user)).after(&state)
        );
    }
    check_capacity(host, volume.pool.as_ref(), size)?;
    let description = format!("creation of volume {} ({size}) requested", volume.name);
    let order = VolumeRequest::Create(volume);
    let state =
        api.change_volume(&caller, host.id, description, order, |found| found.is_some()).await?;
    respond(&state, id, StatusCode::CREATED)
}

/// Grow a detached volume.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/resize", tag = "volumes",
    operation_id = "resize_volume",
    params(("volume" = String, Path, description = "Id")),
    request_body = ResizeVolume,
    responses((status = 200, description = "The volume", body = VolumeView)))]
pub(crate) async fn resize(
    State(api): State<SharedApi>,
    caller: Caller,
    Path(volume): Path<String>,
    params: QueryParams,
    Json(ResizeVolume { size }): Json<ResizeVolume>,
) -> ApiResult {
    params.finish()?;
    let state = api.read(Consistency::Linearizable).await?.state;
    let (host, known) = find::volume(&state, &volume)?;
    check_size(size, known.size)?;
    check_capacity(host, known.pool.as_ref(), size.saturating_sub(known.size))?;
    let description = format!("resize of volume {} to {size} requested", known.name);
    let order = VolumeRequest::Grow { id: known.id, size };
    let has_grown = |found: Option<&Volume>| found.is_none_or(|volume| volume.size >= size);
    let state = api.change_volume(&caller, host.id, description, order, has_grown).await?;
    respond(&state, known.id, StatusCode::OK)
}

/// Delete a detached volume and its data.
#[utoipa::path(delete, path = "/api/v1/volumes/{volume}", tag = "volumes",
    operation_id = "delete_volume",
    params(("volume" = String, Path, description = "Id")),
    responses((status = 204, description = "The volume was deleted")))]
pub(crate) async fn delete(
    State(api): State<SharedApi>,
    caller: Caller,
    Path(volume): Path<String>,
    params: QueryParams,
) -> ApiResult {
    params.finish()?;
    let state = api.read(Consistency::Linearizable).await?.state;
    let previous = caller.request.and_then(|key| state.cached_response(&key));
    let (host, known) = match find::volume(&state, &volume) {
        // A retry succeeds although the first request has deleted the volume.
        Err(_) if matches!(previous, Some(Ok(_))) => return Ok(ApiResponse::empty().after(&state)),
        found => found?,
    };
    let description = format!("deletion of volume {} requested", known.name);
    let order = VolumeRequest::Delete { id: known.id };
    let state =
        api.change_volume(&caller, host.id, description, order, |found| found.is_none()).await?;
    Ok(ApiResponse::empty().after(&state))
}

/// Checks that the pool on `host` has `additional` bytes free.
fn check_capacity(host: &Host, pool: Option<&Name>, additional: ByteCount) -> Result<(), ApiError> {
    let (name, infeasible) = (&host.name, |detail| ApiError::new(ProblemCode::Infeasible, detail));
    let location = pool.map(|pool| format!(" in pool {pool}")).unwrap_or_default();
    if let Some(pool) = pool.filter(|pool| host.disk_capacity(Some(pool)).is_none()) {
        return Err(
            infeasible(format!("host {name} has no pool {pool}")).on("/pool", "no such pool")
        );
    }
    let free = host.free_disk(pool, &host.allocated, None);
    if additional > free {
        let detail = format!("host {name} has {free} of disk free{location}");
        return Err(infeasible(detail).on("/size", "not enough free space"));
    }
    Ok(())
}

impl Api {
    /// Sends a volume request to its host, then waits until the state satisfies `is_applied`.
    async fn change_volume(
        &self,
        caller: &Caller,
        host: HostId,
        description: String,
        order: VolumeRequest,
        is_applied: impl Fn(Option<&Volume>) -> bool,
    ) -> Result<Arc<Replicated>, ApiError> {
        let (id, deleted) = match &order {
            VolumeRequest::Create(volume) => (volume.id, None),
            VolumeRequest::Grow { id, .. } => (*id, None),
            VolumeRequest::Delete { id } => (*id, Some(*id)),
        };
        // Commit the record first, so that no VM can attach a volume while it is being deleted.
        self.change(caller, Command::RecordVolume { host, description, deleted }).await?;
        let request = CallRequest::Volume(order);
        match self.peers.call(Peer::Host(host), TrafficClass::Command, &request).await? {
            (CallResponse::Done, _) => {}
            (CallResponse::Rejected(CallRejection::Rejected(reason)), _) => {
                return Err(ApiError::new(ProblemCode::Conflict, reason));
            }
            (other, _) => return Err(unexpected_response(&other)),
        }
        let mut states = self.cluster.watch();
        let applied = states
            .wait_for(|state| state.host(host).is_none_or(|host| is_applied(host.volume(id))));
        let state = timeout(INVENTORY_TIMEOUT, applied)
            .await
            .ok()
            .and_then(Result::ok)
            .map(|it| it.clone());
        Ok(state.unwrap_or_else(|| self.cluster.state()))
    }
}

fn check_size(size: ByteCount, min: ByteCount) -> Result<(), ApiError> {
    if (min..=DISK_MAX).contains(&size) {
        return Ok(());
    }
    let message = format!("must be {min} to {DISK_MAX}, not {size}");
    let failure = ApiError::new(ProblemCode::InvalidRequest, format!("/size: {message}"));
    Err(failure.on("/size", message))
}

fn respond(state: &Replicated, id: VolumeId, status: StatusCode) -> ApiResult {
    let (host, volume) = state.volume(id).ok_or_else(|| find::missing("volume", id))?;
    Ok(ApiResponse::json(status, &view(host, volume, state.volume_user(id))).after(state))
}

fn view(host: &Host, volume: &Volume, user: Option<&Vm>) -> VolumeView {
    VolumeView {
        id: volume.id,
        name: volume.name.clone(),
        size: volume.size,
        pool: volume.pool.clone(),
        host: view::host_ref(host),
        vm: user.map(view::vm_ref),
    }
}
