//! Handlers for `/volumes`: disks that are not attached to a VM.
//!
//! Hosts own volumes and report them in their inventory. The volumes of a shared pool belong to the
//! pool's manager.
//!
//! A change is sent to the host, and the
//! response waits until the replicated inventory reflects it, so that clients read their own
//! writes. Volumes are not stored objects, so they have no labels and no ETag.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use novacron_api::resource::{ResourceManifest, UpdatePlan};
use novacron_api::volume::{CreateVolume, MoveVolume, ResizeVolume, VolumeSpec, VolumeView};
use novacron_api::{Page, ProblemCode};
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::{HostCommand, OperationCommand};
use novacron_controlplane_core::resources::host::Host;
use novacron_controlplane_core::resources::operation::OperationSubject;
use novacron_controlplane_core::resources::trash::TrashEntry;
use novacron_controlplane_core::store::default_project;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::identity::project::unless_default;
use novacron_protocol::limits::DISK_MAX;
use novacron_protocol::storage::pool::PoolHealth;
use novacron_protocol::storage::volume::{Volume, VolumeRequest};
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::{ByteCount, HostId, Labels, Millis, Name, VolumeId};
use tokio::time::timeout;

use crate::api::crud::handlers::{ListQuery, check_unchanged};
use crate::api::http::problem::unexpected_response;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::api::v1::view;
use crate::api::{diff, find};

pub(crate) fn group() -> RouteGroup {
    RouteGroup::kind("volume", "volumes", AccessKind::Volumes).with(routes![
        list,
        get,
        create,
        update,
        delete,
        resize,
        move_to_pool
    ])
}

/// Time to wait for a volume change to appear in the host's replicated inventory. Hosts report
/// changes immediately, but a leader election may delay the commit.
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(5);

/// List detached volumes.
#[utoipa::path(get, path = "/api/v1/volumes",
    params(("host" = Option<String>, Query, description = "Only volumes on this host: id or name")),
    responses((status = 200, description = "A page of volumes", body = Page<VolumeView>)))]
async fn list(mut ctx: RequestContext) -> ApiResult {
    let host = ctx.params.text("host")?;
    let query: ListQuery<VolumeId> =
        ListQuery::take(&mut ctx.params, &format!("volumes {host:?}"))?;
    let read = ctx.read().await?;
    let state = &read.state;
    let host = find::host_id(state, host.as_deref())?;
    let all = state.volumes();
    let wanted = all.values().filter(|(on, volume)| {
        host.is_none_or(|host| host == on.meta.id && on.volume(volume.id).is_some())
            && query.matches(&volume.name, &Labels::default())
            && query.page.after.is_none_or(|after| volume.id > after)
            && (query.all_projects || volume.is_in(ctx.project()))
            && ctx.caller.may(state, Verb::Read, AccessKind::Volumes, Some(&project_of(volume)))
    });
    let view = |(on, volume): &(&Host, &Volume)| view(state, on, volume);
    let page = query.page.collect(wanted, |(_, volume)| volume.id, view);
    Ok(ApiResponse::ok(&page).read_from(&read))
}

/// Show a detached volume.
#[utoipa::path(get, path = "/api/v1/volumes/{volume}",
    responses((status = 200, description = "The volume", body = VolumeView)))]
async fn get(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let (_, volume) = find::volume(&read.state, ctx.project(), &ctx.target)?;
    Ok(respond(&read.state, volume.id, StatusCode::OK)?.read_from(&read))
}

/// Create an empty volume.
///
/// To attach it, set `volume` to its id in a disk of a VM spec.
#[utoipa::path(post, path = "/api/v1/volumes",
    params(("dry_run" = Option<bool>, Query, description = "Validate the request only")),
    request_body = ResourceManifest<VolumeSpec>,
    responses(
        (status = 201, description = "The volume", body = VolumeView),
        (status = 200, description = "The volume (dry run)", body = VolumeView),
    ))]
async fn create(mut ctx: RequestContext, Json(request): Json<CreateVolume>) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    let CreateVolume { name, labels, spec: VolumeSpec { size, host, pool } } = request;
    check_unlabelled(&labels)?;
    let size = check_size("/spec/size", size, ByteCount::mib(1))?;
    let state = ctx.read_latest().await?.state;
    let host = host_for(&state, host.as_deref(), pool.as_ref())?;
    ctx.previous_outcome(&state)?;
    // Derive the id from the idempotency key, so that a retry refers to the same volume.
    let id = ctx.caller.request.map(|key| VolumeId::from_uuid(key.id.as_uuid()));
    let id = id.unwrap_or_else(|| VolumeId::from_uuid(ctx.new_id()));
    let volume = Volume { id, name, size, pool, project: unless_default(ctx.project()) };
    let (existing, user) = (state.volume(id), state.volume_user(id));
    if existing.is_some_and(|(_, it)| !it.is_in(ctx.project()))
        || user.is_some_and(|vm| vm.meta.project != *ctx.project())
    {
        let detail = "this idempotency key was used for another request";
        return Err(ApiError::new(ProblemCode::IdempotencyKeyReused, detail));
    }
    if existing.is_some() || user.is_some() {
        // The volume id is already known, so this request is a retry. Report success, even if the
        // volume has since been attached to a VM.
        let (host, existing) = existing.unwrap_or((host, &volume));
        return Ok(
            ApiResponse::json(StatusCode::CREATED, &view(&state, host, existing)).after(&state)
        );
    }
    check_capacity(&ctx, host, volume.pool.as_ref(), size).map_err(|e| e.with_spec_at("/spec"))?;
    if dry_run {
        check_quota(&ctx, host.meta.id, id, size).await?;
        return Ok(ApiResponse::ok(&view(&state, host, &volume)).after(&state));
    }
    let description = format!("creation of volume {} ({size}) requested", volume.name);
    let request = VolumeRequest::Create(volume);
    let state =
        change_volume(&ctx, host.meta.id, description, request, |found| found.is_some()).await?;
    respond(&state, id, StatusCode::CREATED)
}

/// Update a detached volume from a manifest. Only the size can change, and only upwards.
///
/// With `dry_run=true` the response is an `UpdatePlan` that lists the changes.
#[utoipa::path(put, path = "/api/v1/volumes/{volume}",
    params(("dry_run" = Option<bool>, Query, description = "Validate the request only")),
    request_body = ResourceManifest<VolumeSpec>,
    responses((status = 200, description = "The volume", body = VolumeView)))]
async fn update(mut ctx: RequestContext, Json(body): Json<CreateVolume>) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    let state = ctx.read_latest().await?.state;
    let ((host, known), size) = (find::volume(&state, ctx.project(), &ctx.target)?, body.spec.size);
    check_unlabelled(&body.labels)?;
    check_unchanged("/name", &known.name, &body.name)?;
    check_unchanged("/spec/pool", &known.pool, &body.spec.pool)?;
    let wanted = host_for(&state, body.spec.host.as_deref(), known.pool.as_ref())?;
    check_unchanged("/spec/host", &host.meta.id, &wanted.meta.id)?;
    let size = check_size("/spec/size", size, known.size)?;
    let growth = size.saturating_sub(known.size);
    check_capacity(&ctx, host, known.pool.as_ref(), growth).map_err(|e| e.with_spec_at("/spec"))?;
    if dry_run {
        check_quota(&ctx, host.meta.id, known.id, size).await?;
        let changes = diff::between("size", &known.size, &size);
        return Ok(ApiResponse::ok(&UpdatePlan { changes, warnings: Vec::new() }).after(&state));
    }
    grow(&ctx, host, known, size).await
}

/// Grow a detached volume.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/resize",
    params(("volume" = String, Path, description = "Id")),
    request_body = ResizeVolume,
    responses((status = 200, description = "The volume", body = VolumeView)))]
async fn resize(ctx: RequestContext, Json(ResizeVolume { size }): Json<ResizeVolume>) -> ApiResult {
    let state = ctx.read_latest().await?.state;
    let (host, known) = by_id(&state, ctx.project(), &ctx.target)?;
    let size = check_size("/size", size, known.size)?;
    check_capacity(&ctx, host, known.pool.as_ref(), size.saturating_sub(known.size))?;
    grow(&ctx, host, known, size).await
}

async fn grow(ctx: &RequestContext, host: &Host, known: &Volume, size: ByteCount) -> ApiResult {
    let description = format!("resize of volume {} to {size} requested", known.name);
    let request = VolumeRequest::Grow { id: known.id, size };
    let has_grown = |found: Option<&Volume>| found.is_none_or(|volume| volume.size >= size);
    let state = change_volume(ctx, host.meta.id, description, request, has_grown).await?;
    respond(&state, known.id, StatusCode::OK)
}

/// Move a detached volume to another pool.
///
/// The response names the operation that copies the volume. Until that ends, the volume cannot be
/// attached, resized or deleted.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/move", operation_id = "move",
    params(("volume" = String, Path, description = "Id")),
    request_body = MoveVolume,
    responses(
        (status = 200, description = "The volume has moved", body = VolumeView),
        (status = 202, description = "The volume is being copied", body = VolumeView),
    ))]
async fn move_to_pool(ctx: RequestContext, Json(body): Json<MoveVolume>) -> ApiResult {
    let state = ctx.read_latest().await?.state;
    let (owner, known) = by_id(&state, ctx.project(), &ctx.target)?;
    let (volume, to) = (known.id, body.pool);
    let host = body.host.map_or(Ok(owner), |host| find::host(&state, &host))?;
    let is_here = host.meta.id == owner.meta.id || state.is_shared_pool(to.as_ref());
    if known.pool == to && is_here {
        return respond(&state, volume, StatusCode::OK);
    }
    if ctx.previous_outcome(&state)?.is_some() {
        // A client may wait by repeating its request, and must then learn of a failure.
        let latest = state.latest_operation_on(OperationSubject::Volume(volume));
        if let Some(reason) = latest.and_then(|operation| operation.status.state.reason()) {
            return Err(ApiError::new(ProblemCode::Conflict, reason.to_owned()));
        }
    } else if state.volume_move(volume).is_none_or(|moving| moving.to != to) {
        let command = OperationCommand::MoveVolume { volume, host: host.meta.id, to: to.clone() };
        ctx.submit(command, true).await?;
        check_capacity(&ctx, host, to.as_ref(), known.size)?;
    }
    let change =
        ctx.change(OperationCommand::MoveVolume { volume, host: host.meta.id, to }).await?;
    respond(&change.state, volume, StatusCode::ACCEPTED)
}

/// Delete a detached volume, and move it to the trash.
#[utoipa::path(delete, path = "/api/v1/volumes/{volume}",
    params(
        ("volume" = String, Path, description = "Id"),
        ("purge" = Option<bool>, Query, description = "Skip the trash; needs `delete trash`"),
    ),
    responses((status = 204, description = "The volume was deleted")))]
async fn delete(mut ctx: RequestContext) -> ApiResult {
    let purge = ctx.purge_flag()?;
    let state = ctx.read_latest().await?.state;
    let previous = ctx.previous_outcome(&state);
    let (host, known) = match by_id(&state, ctx.project(), &ctx.target) {
        // A retried delete request succeeds even though the original request has already removed
        // the volume.
        Err(_) if matches!(previous, Ok(Some(_))) => return Ok(ApiResponse::empty().after(&state)),
        found => found?,
    };
    let description = format!("deletion of volume {} requested", known.name);
    let request = match purge || state.trash().retention() == Millis::ZERO {
        true => VolumeRequest::Delete { id: known.id },
        false => VolumeRequest::Trash { id: known.id },
    };
    let state =
        change_volume(&ctx, host.meta.id, description, request, |found| found.is_none()).await?;
    Ok(ApiResponse::empty().after(&state))
}

/// Brings the volume of `entry` back from the trash.
pub(super) async fn restore(
    ctx: &RequestContext,
    state: &State,
    entry: &TrashEntry,
) -> Result<Arc<State>, ApiError> {
    let host = entry.parts.keys().find_map(|place| state.trash_host(place));
    let (host, (pool, disk)) = host.zip(entry.disks().next()).ok_or_else(|| {
        ApiError::new(ProblemCode::Infeasible, format!("no host can reach {entry}"))
    })?;
    check_capacity(ctx, host, pool, disk.size)?;
    let request = VolumeRequest::Restore(Volume {
        id: VolumeId::from_uuid(entry.id.as_uuid()),
        name: entry.name.clone(),
        size: disk.size,
        pool: pool.cloned(),
        project: unless_default(&entry.project),
    });
    let description = format!("restore of {entry} from the trash requested");
    change_volume(ctx, host.meta.id, description, request, |found| found.is_some()).await
}

/// Finds the host that manages a volume in `pool`. That is `host`, unless the pool is shared.
fn host_for<'a>(
    state: &'a State,
    host: Option<&str>,
    pool: Option<&Name>,
) -> Result<&'a Host, ApiError> {
    let missing = |name| ApiError::invalid("/spec/pool", format!("there is no pool {name}"));
    let pool = pool.map(|name| state.pool(name).ok_or_else(|| missing(name))).transpose()?;
    match (pool.filter(|pool| pool.is_shared()), host) {
        (Some(pool), _) => state.pool_manager(pool).ok_or_else(|| {
            ApiError::new(ProblemCode::Infeasible, format!("no host can use {pool}"))
        }),
        (None, Some(host)) => find::host(state, host),
        (None, None) => {
            Err(ApiError::invalid("/spec/host", "is required unless the pool is shared"))
        }
    }
}

/// Checks that the pool on `host` has `additional` bytes free for the request's project.
fn check_capacity(
    ctx: &RequestContext,
    host: &Host,
    pool: Option<&Name>,
    additional: ByteCount,
) -> Result<(), ApiError> {
    let (name, infeasible) =
        (&host.meta.name, |detail| ApiError::new(ProblemCode::Infeasible, detail));
    let location = pool.map(|pool| format!(" in pool {pool}")).unwrap_or_default();
    let state = ctx.api.cluster.state();
    state.check_volume_host(host, pool, ctx.project())?;
    if let Some(pool) = pool {
        state.check_pool_space(ctx.project(), pool, additional)?;
        if state.is_shared_pool(Some(pool)) {
            let is_ready = host.pool_health(pool) == Some(PoolHealth::Ready);
            let error = || infeasible(format!("no host can use pool {pool}"));
            return is_ready.then_some(()).ok_or_else(error);
        }
    }
    if let Some(pool) = pool.filter(|pool| host.disk_capacity(Some(pool)).is_none()) {
        return Err(
            infeasible(format!("host {name} has no pool {pool}")).on("/pool", "no such pool")
        );
    }
    let free = host.free_disk(pool, &host.status.allocated, None);
    if additional > free {
        let detail = match ctx.sees_hosts(&state) {
            true => format!("host {name} has {free} of disk free{location}"),
            false => format!("host {name} has too little free disk{location}"),
        };
        return Err(infeasible(detail).on("/size", "not enough free space"));
    }
    Ok(())
}

/// Checks that the project's quota allows `volume` to have `size`, without reserving it.
async fn check_quota(
    ctx: &RequestContext,
    host: HostId,
    volume: VolumeId,
    size: ByteCount,
) -> Result<(), ApiError> {
    let (description, reserved) = (String::new(), Some((volume, size)));
    let command = HostCommand::RecordVolume { host, description, deleted: None, reserved };
    ctx.submit(command, true).await.map(drop)
}

/// Asks `host` to change or create a volume. Then waits up to `INVENTORY_TIMEOUT` for the
/// change to appear in the cluster state. The `is_applied` callback checks whether the recorded
/// volume reflects the change.
async fn change_volume(
    ctx: &RequestContext,
    host: HostId,
    description: String,
    request: VolumeRequest,
    is_applied: impl Fn(Option<&Volume>) -> bool,
) -> Result<Arc<State>, ApiError> {
    let (id, deleted, size) = match &request {
        VolumeRequest::Create(volume) | VolumeRequest::Restore(volume) => {
            (volume.id, None, Some(volume.size))
        }
        VolumeRequest::Grow { id, size } => (*id, None, Some(*size)),
        VolumeRequest::Move { id, .. } => (*id, None, None),
        VolumeRequest::Delete { id } | VolumeRequest::Trash { id } => (*id, Some(*id), None),
    };
    // A request that cannot reach the host must not hold quota.
    let state = ctx.api.cluster.state();
    if let Some(absent) = state.host(host).filter(|it| size.is_some() && !it.is_connected()) {
        return Err(ApiError::new(ProblemCode::Unavailable, format!("{absent} is not connected")));
    }
    drop(state);
    // Record the volume change in the cluster state before asking the host to make it. If the
    // change is a deletion, this stops VMs from attaching the volume in the meantime.
    let reserved = size.map(|size| (id, size));
    let command = HostCommand::RecordVolume { host, description, deleted, reserved };
    // A retry must pass the quota again, because its first reservation may have ended.
    let reserves_again =
        size.is_some() && ctx.previous_outcome(&ctx.api.cluster.state())?.is_some();
    ctx.change_with_key(command.into(), ctx.caller.request.filter(|_| !reserves_again)).await?;
    let request = CallRequest::Volume(request);
    match ctx.call_host(host, &request).await? {
        CallResponse::Done => {}
        CallResponse::Rejected(CallRejection::Rejected(reason)) => {
            return Err(ApiError::new(ProblemCode::Conflict, reason));
        }
        other => return Err(unexpected_response(&other)),
    }
    let mut states = ctx.api.cluster.watch();
    let applied = states.wait_for(|state| {
        state.host(host).is_none_or(|host| is_applied(state.volume_from(host, id)))
    });
    let state =
        timeout(INVENTORY_TIMEOUT, applied).await.ok().and_then(Result::ok).map(|it| it.clone());
    Ok(state.unwrap_or_else(|| ctx.api.cluster.state()))
}

/// Rounds `size` up to whole sectors and checks its range.
fn check_size(pointer: &str, size: ByteCount, min: ByteCount) -> Result<ByteCount, ApiError> {
    let size = size.round_up(ByteCount::SECTOR);
    match (min..=DISK_MAX).contains(&size) {
        true => Ok(size),
        false => {
            Err(ApiError::invalid(pointer, format!("must be {min} to {DISK_MAX}, not {size}")))
        }
    }
}

fn check_unlabelled(labels: &Labels) -> Result<(), ApiError> {
    let error = || ApiError::invalid("/labels", "volumes cannot have labels");
    labels.is_empty().then_some(()).ok_or_else(error)
}

fn by_id<'a>(
    state: &'a State,
    project: &Name,
    text: &str,
) -> Result<(&'a Host, &'a Volume), ApiError> {
    text.parse()
        .ok()
        .and_then(|id| state.volume_in(project, id))
        .ok_or_else(|| find::missing("volume", text))
}

fn respond(state: &State, id: VolumeId, status: StatusCode) -> ApiResult {
    let (host, volume) = state.volume(id).ok_or_else(|| find::missing("volume", id))?;
    Ok(ApiResponse::json(status, &view(state, host, volume)).after(state))
}

fn project_of(volume: &Volume) -> Name {
    volume.project.clone().unwrap_or_else(default_project)
}

fn view(state: &State, host: &Host, volume: &Volume) -> VolumeView {
    let is_local = |pool: &Name| host.status.pools.get(pool).is_some_and(|it| !it.is_shared);
    let host = volume.pool.as_ref().is_none_or(is_local).then_some(host);
    VolumeView {
        id: volume.id,
        name: volume.name.clone(),
        project: project_of(volume),
        labels: Labels::default(),
        spec: VolumeSpec {
            size: volume.size,
            host: host.map(|host| host.meta.name.to_string()),
            pool: volume.pool.clone(),
        },
        host: host.map(view::host_ref),
        vm: state.volume_user(volume.id).map(view::vm_ref),
        operation: view::latest_operation(state, OperationSubject::Volume(volume.id)),
    }
}
