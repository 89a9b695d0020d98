//! Handlers for `/trash`.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::StatusCode;
use novacron_api::trash::{
    RestoreTrashEntry, TrashDestination, TrashEntryView, TrashRestore, TrashSettings, TrashState,
};
use novacron_api::{Page, ProblemCode};
use novacron_controlplane_core::command::{NewVm, StartPolicy, TrashCommand};
use novacron_controlplane_core::resources::trash::TrashEntry;
use novacron_controlplane_core::{Outcome, State};
use novacron_protocol::backup::catalog::BackupDisk;
use novacron_protocol::backup::restore::RestoreStart;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::storage::trash::TrashKind;
use novacron_protocol::{Labels, ObjectId, VmId};
use tokio::time::timeout;

use super::volume;
use crate::api::crud::handlers::ListQuery;
use crate::api::find;
use crate::api::http::extract::check_bounds;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json, OptionalJson};
use crate::api::request::{AppliedChange, RequestContext};
use crate::api::routes::{RouteGroup, routes};
use crate::api::v1::backup::restore::{drop_identity, drop_labels};
use crate::api::v1::view;

/// Time to wait for the manager of a shared pool, which follows a VM's deletion by a moment.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn group() -> RouteGroup {
    RouteGroup::new("trash", AccessKind::Trash)
        .with(routes![list, get, restore, purge, settings])
        .with(routes![configure].map(|route| route.needs(Verb::Write, AccessKind::Pools)))
}

/// List the entries of the trash.
#[utoipa::path(get, path = "/api/v1/trash",
    params(
        ("name_prefix" = Option<String>, Query, description = "Only entries whose name starts with this"),
        ("all_projects" = Option<bool>, Query, description = "Include every project that the caller may read"),
        ("limit" = Option<u32>, Query, description = "Maximum number of items per page"),
        ("page_token" = Option<String>, Query, description = "The `next_page_token` of the previous page"),
    ),
    responses((status = 200, description = "A page of entries", body = Page<TrashEntryView>)))]
async fn list(mut ctx: RequestContext) -> ApiResult {
    let query: ListQuery<ObjectId> = ListQuery::take(&mut ctx.params, "trash")?;
    let read = ctx.read().await?;
    let (state, pending) = (&read.state, Vec::from_iter(read.state.pending_trash()));
    let all = BTreeMap::from_iter(state.trash().entries().chain(&pending).map(|it| (it.id, it)));
    let wanted = all.into_values().filter(|entry| {
        query.matches(&entry.name, &Labels::default())
            && query.page.after.is_none_or(|after| entry.id > after)
            && (query.all_projects || entry.project == *ctx.project())
            && ctx.caller.may(state, Verb::Read, AccessKind::Trash, Some(&entry.project))
    });
    let page = query.page.collect(wanted, |entry| entry.id, |entry| entry_view(&ctx, state, entry));
    Ok(ApiResponse::ok(&page).read_from(&read))
}

/// Show an entry of the trash.
#[utoipa::path(get, path = "/api/v1/trash/{entry}",
    params(("entry" = String, Path, description = "Id")),
    responses((status = 200, description = "The entry", body = TrashEntryView)))]
async fn get(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let entry = find_entry(&ctx, &read.state)?;
    Ok(ApiResponse::ok(&entry_view(&ctx, &read.state, &entry)).read_from(&read))
}

/// Bring an entry back from the trash.
///
/// Also needs the permission to write VMs, volumes or backups.
#[utoipa::path(post, path = "/api/v1/trash/{entry}/restore",
    params(("entry" = String, Path, description = "Id")),
    request_body(content = Option<RestoreTrashEntry>),
    responses(
        (status = 200, description = "The volume or backup is back", body = TrashRestore),
        (status = 202, description = "The VM's operation has started", body = TrashRestore),
    ))]
async fn restore(
    ctx: RequestContext,
    OptionalJson(request): OptionalJson<RestoreTrashEntry>,
) -> ApiResult {
    let state = ctx.read_latest().await?.state;
    let entry = match (ctx.previous_outcome(&state)?, find_entry(&ctx, &state)) {
        // The host of a volume may not have received the first attempt.
        (Some(_), Ok(entry)) if entry.kind == TrashKind::Volume => entry,
        (Some(outcome), _) => return Ok(restored(&AppliedChange { outcome, state }, Vec::new())),
        (None, found) => found?,
    };
    let kind = match entry.kind {
        TrashKind::Volume => AccessKind::Volumes,
        TrashKind::Backup => AccessKind::Backups,
        _ => AccessKind::Vms,
    };
    ctx.caller.require(&state, Verb::Write, kind, Some(ctx.project()))?;
    let conflict = |detail: String| Err(ApiError::new(ProblemCode::Conflict, detail));
    match kind {
        _ if entry.is_purging => conflict(format!("{entry} is being purged")),
        AccessKind::Vms => restore_vm(&ctx, entry.vm, request).await,
        _ if request != RestoreTrashEntry::default() => {
            conflict(format!("{entry} can only come back as it was"))
        }
        AccessKind::Volumes => {
            let state = volume::restore(&ctx, &state, &entry).await?;
            Ok(restored(&AppliedChange { outcome: Outcome::Done, state }, Vec::new()))
        }
        _ => {
            let warning =
                "the backup is now protected, so that no prune removes it again".to_owned();
            Ok(restored(
                &ctx.change(TrashCommand::RestoreBackup { entry: entry.id }).await?,
                vec![warning],
            ))
        }
    }
}

async fn restore_vm(
    ctx: &RequestContext,
    vm: Option<VmId>,
    request: RestoreTrashEntry,
) -> ApiResult {
    let mut states = ctx.api.cluster.watch();
    let is_removed = |state: &State| {
        state.pools().all(|pool| vm.is_none_or(|vm| !pool.status.removals.contains_key(&vm)))
    };
    drop(timeout(REMOVAL_TIMEOUT, states.wait_for(|state| is_removed(state))).await);
    let (state, operation) = (ctx.api.cluster.state(), ctx.new_operation());
    let entry = find_entry(ctx, &state)?;
    let (start, restore_start) = match request.start {
        true => (StartPolicy::Start, RestoreStart::Start),
        false => (StartPolicy::LeaveStopped, RestoreStart::LeaveStopped),
    };
    let (id, spec, warnings) = match (request.to, state_of(&state, &entry)) {
        (TrashDestination::InPlace, _) | (TrashDestination::Original, TrashState::Deleting) => {
            if request.name.is_some() {
                return Err(ApiError::new(
                    ProblemCode::Conflict,
                    "the VM keeps its name; rename it afterwards",
                ));
            }
            let command = TrashCommand::RestoreInPlace { entry: entry.id, start, operation };
            return Ok(restored(&ctx.change(command).await?, Vec::new()));
        }
        // A SAN can take longer than clients wait for one response, so they are told to retry.
        (TrashDestination::Original, _) if !is_removed(&state) => {
            let detail = format!("the disks of {entry} are still being moved to the trash");
            return Err(
                ApiError::new(ProblemCode::Unavailable, detail).retry_after(Duration::from_secs(1))
            );
        }
        (TrashDestination::Original, _) => state.undeleted_spec(&entry)?,
        (TrashDestination::Copy, _) => {
            let (mut spec, mut warnings) = state.copied_spec(&entry)?;
            warnings.extend(drop_labels(&state, ctx.project(), &mut spec, restore_start)?);
            warnings.extend(drop_identity(&mut spec));
            (VmId::from_uuid(ctx.new_id()), spec, warnings)
        }
    };
    ctx.caller.require_spec_powers(&state, None, &spec)?;
    let vm = NewVm {
        id,
        name: request.name.unwrap_or(entry.name),
        spec: Box::new(spec),
        start,
        operation,
    };
    Ok(restored(&ctx.change(TrashCommand::RestoreVm { entry: entry.id, vm }).await?, warnings))
}

fn restored(
    AppliedChange { outcome, state }: &AppliedChange,
    warnings: Vec<String>,
) -> ApiResponse {
    let Outcome::Vm { operation: id, .. } = *outcome else {
        return ApiResponse::ok(&TrashRestore { operation: None, warnings }).after(state);
    };
    let operation = state.operation(id).map(|operation| view::operation(state, operation));
    ApiResponse::json(StatusCode::ACCEPTED, &TrashRestore { operation, warnings })
        .after(state)
        .follow(id)
}

/// Delete an entry of the trash for good.
///
/// A host that is unreachable frees the space when it returns.
#[utoipa::path(delete, path = "/api/v1/trash/{entry}",
    params(("entry" = String, Path, description = "Id")),
    responses((status = 204, description = "The entry can no longer be restored")))]
async fn purge(ctx: RequestContext) -> ApiResult {
    let mut state = ctx.read_latest().await?.state;
    if ctx.previous_outcome(&state)?.is_none() {
        state =
            ctx.change(TrashCommand::Purge { entry: find_entry(&ctx, &state)?.id }).await?.state;
    }
    Ok(ApiResponse::empty().after(&state))
}

/// Show how long the trash keeps deleted data.
#[utoipa::path(get, path = "/api/v1/trash-settings",
    responses((status = 200, description = "The settings", body = TrashSettings)))]
async fn settings(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    Ok(ApiResponse::ok(&TrashSettings { retention_ms: read.state.trash().retention() })
        .read_from(&read))
}

/// Set how long the trash keeps deleted data.
#[utoipa::path(put, path = "/api/v1/trash-settings",
    request_body(content = TrashSettings, example = json!({"retention_ms": 604_800_000})),
    responses((status = 200, description = "The settings", body = TrashSettings)))]
async fn configure(ctx: RequestContext, Json(settings): Json<TrashSettings>) -> ApiResult {
    check_bounds("", &settings)?;
    // A shorter time purges the entries of every project.
    ctx.caller.require(&ctx.api.cluster.state(), Verb::Delete, AccessKind::Trash, None)?;
    let change = ctx.change(TrashCommand::SetRetention(settings.retention_ms)).await?;
    Ok(ApiResponse::ok(&settings).after(&change.state))
}

fn find_entry(ctx: &RequestContext, state: &State) -> Result<TrashEntry, ApiError> {
    let by_id = |id| {
        state.trash().entry(id).cloned().or_else(|| state.pending_trash().find(|it| it.id == id))
    };
    let found = ctx.target.parse().ok().and_then(by_id).filter(|it| it.project == *ctx.project());
    found.ok_or_else(|| find::missing("trash entry", &ctx.target))
}

fn state_of(state: &State, entry: &TrashEntry) -> TrashState {
    match entry.vm.and_then(|vm| state.vm(vm)) {
        _ if entry.is_purging => TrashState::Purging,
        Some(vm) if vm.status.trash == Some(entry.id) => TrashState::Deleting,
        _ => TrashState::Stored,
    }
}

fn entry_view(ctx: &RequestContext, state: &State, entry: &TrashEntry) -> TrashEntryView {
    let vm = entry.vm.and_then(|vm| state.vm(vm)).filter(|vm| vm.meta.project == entry.project);
    let phase = state_of(state, entry);
    let host =
        if phase == TrashState::Deleting { vm.and_then(|vm| vm.status.host) } else { entry.host() };
    let disks = entry.disks().filter(|_| entry.kind != TrashKind::Volume);
    TrashEntryView {
        id: entry.id,
        kind: entry.kind,
        name: entry.name.clone(),
        project: entry.project.clone(),
        state: phase,
        vm: vm.map(view::vm_ref),
        host: host.and_then(|host| state.host(host)).map(view::host_ref),
        pools: entry.parts.keys().filter_map(|place| place.pool().cloned()).collect(),
        disks: disks.map(|(_, disk)| BackupDisk::new(disk.name.clone(), disk.size).name).collect(),
        size: entry.size(),
        since: entry.since.into(),
        expires_at: state
            .trash()
            .remaining(entry)
            .map(|left| (ctx.api.clock.timestamp() + left).into()),
    }
}
