//! Handlers for `/vms/{vm}/migrate`, `/vms/{vm}/migration` and `/vms/{vm}/move-disks`.

use novacron_api::ProblemCode;
use novacron_api::migration::{MigrateVm, MigrationPlan, MigrationView, ResolveMigration};
use novacron_api::vm::{PlacementExplanation, VmAccepted};
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::VmCommand;
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_controlplane_core::resources::vm::cluster_move::{MoveCommand, MovePhase};
use novacron_controlplane_core::resources::vm::migration::Phase;
use novacron_protocol::Name;
use novacron_protocol::federation::migration::MigrationOwner;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::migration::{MigrationProgress, MigrationRole, diverges};
use novacron_protocol::storage::disk_move::MoveDisks;
use novacron_protocol::vm::VmSpec;
use novacron_protocol::wire::call::{CallRequest, CallResponse};

use crate::api::context::SharedApi;
use crate::api::find;
use crate::api::http::problem::unexpected_response;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json, OptionalJson};
use crate::api::request::RequestContext;
use crate::api::v1::view;
use crate::api::v1::vm::action::accepted;
use crate::api::v1::vm::explain::explain_move;

/// Migrate a VM to another host or cluster, live if it is running.
///
/// The operation completes when the VM is on the destination in its previous power state. If the
/// migration fails or is cancelled before switchover, the VM keeps running on the source. With
/// `dry_run=true` the link bandwidth and dirty rate are measured for a few seconds and the response
/// is an estimate.
///
/// With `to_cluster`, the VM keeps its id and name. Once the operation is done, only that peer has
/// the VM.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/migrate", operation_id = "migrate",
    params(("dry_run" = Option<bool>, Query,
        description = "Estimate the migration without starting it")),
    request_body(content = Option<MigrateVm>),
    responses(
        (status = 202, description = "The migration has started", body = VmAccepted),
        (status = 200, description = "The migration estimate (dry run)", body = MigrationPlan),
    ))]
pub(crate) async fn start(
    mut ctx: RequestContext,
    OptionalJson(request): OptionalJson<MigrateVm>,
) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    let read = ctx.read_latest().await?;
    let vm = find::vm(&read.state, ctx.project(), &ctx.target)?.meta.id;
    let to = find::host_id(&read.state, request.to.as_deref())?;
    if ctx.caller.by_site.is_some() {
        let is_own = |host| {
            ctx.caller.may_in_site_of(
                &read.state,
                Verb::Write,
                AccessKind::Vms,
                ResourceId::Host(host),
            )
        };
        if let Some(name) = request.to.as_deref().filter(|_| !to.is_some_and(is_own)) {
            return Err(find::missing("host", name));
        }
        if request.to_cluster.is_some() {
            ctx.caller.require(&read.state, Verb::Write, AccessKind::Vms, Some(ctx.project()))?;
        }
    }
    // The destination may not be chosen yet, so every host must be able to get its desired state.
    // Members share their keys, so this member's locked keys stand for the leader's.
    if !ctx.api.keyring.locked_keys(&read.state).withheld_hosts(&read.state).is_empty() {
        let detail = "cannot migrate VMs while the encryption key is unavailable";
        return Err(ApiError::new(ProblemCode::Unavailable, detail)
            .hint("see this member's log for the cause"));
    }
    if let Some(peer) = &request.to_cluster {
        if dry_run || to.is_some() {
            return Err(ApiError::invalid(
                "/to_cluster",
                "cannot be combined with `to` or a dry run",
            ));
        }
        let command = move_command(&ctx, &read.state, peer, &request)?;
        return accepted(&ctx.submit(command, false).await?);
    }
    if !request.mappings.is_empty() {
        return Err(ApiError::invalid("/mappings", "can be set only together with `to_cluster`"));
    }
    let (operation, auto_converge) = (ctx.new_operation(), request.auto_converge);
    let command = VmCommand::Migrate { vm, to, auto_converge, operation, expected: ctx.expected };
    let change = ctx.submit(command, dry_run).await?;
    if !dry_run {
        return accepted(&change);
    }
    let vm = change.state.store().require(vm)?;
    Ok(ApiResponse::ok(&plan(&ctx, &change.state, vm).await?).read_from(&read))
}

/// Builds the command that migrates the request's VM to the cluster `peer`.
fn move_command(
    ctx: &RequestContext,
    state: &State,
    peer: &Name,
    request: &MigrateVm,
) -> Result<MoveCommand, ApiError> {
    ctx.refuse_peers()?;
    // The VM leaves this cluster, and whoever administers the peer can read its data.
    for verb in [Verb::Connect, Verb::Delete] {
        ctx.caller.require(state, verb, AccessKind::Vms, Some(ctx.project()))?;
    }
    let vm = find::vm(state, ctx.project(), &ctx.target)?;
    let missing = || ApiError::invalid("/to_cluster", format!("there is no peer {peer}"));
    let cluster = state.peer_cluster_named(peer).ok_or_else(missing)?.meta.id;
    let mappings = request.mappings.clone();
    if let Some(error) = mappings.error() {
        return Err(ApiError::invalid("/mappings", error));
    }
    // The peer checks the grant of this cluster, not the permissions of the user.
    let mut mapped = vm.spec.clone();
    mappings.apply(&mut mapped);
    ctx.caller.require_spec_powers(state, Some(&vm.spec), &mapped)?;
    let (vm, auto_converge) = (vm.meta.id, request.auto_converge);
    let (operation, expected) = (ctx.new_operation(), ctx.expected);
    Ok(MoveCommand::Start { vm, cluster, mappings, auto_converge, operation, expected })
}

/// Decide which cluster owns a VM whose migration between clusters is in doubt.
///
/// The other cluster need not agree. If it is running the VM and the owner is `here`, the VM can run
/// twice. A source that keeps the VM leaves it stopped. A cluster that gives the VM up keeps its
/// disks in the trash.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/migration/resolve",
    operation_id = "resolve_migration",
    request_body = ResolveMigration,
    responses((status = 204, description = "The decision is recorded")))]
pub(crate) async fn resolve(
    ctx: RequestContext,
    Json(request): Json<ResolveMigration>,
) -> ApiResult {
    ctx.refuse_peers()?;
    let (owner, expected) = (request.owner, ctx.expected);
    let state = ctx.api.cluster.state();
    let moving = find::vm(&state, ctx.project(), &ctx.target).ok();
    // Before the handover, only the source knows whether the disks are complete.
    if let Some(moving) = moving.and_then(|vm| vm.status.cluster_move.as_ref())
        && owner == MigrationOwner::Here
        && matches!(moving.phase, MovePhase::Receiving { .. })
        && ctx.api.federation.links.status(moving.cluster).reachable
    {
        let detail = format!("cannot take the VM: cluster {} is reachable", moving.cluster_name);
        return Err(ApiError::new(ProblemCode::Conflict, detail)
            .hint("wait, or resolve the migration in that cluster"));
    }
    ctx.change_target::<VmSpec>(|vm| MoveCommand::Resolve { vm, owner, expected }.into()).await?;
    Ok(ApiResponse::empty())
}

/// Move a VM's disks to another pool, live if it is running.
///
/// The VM stays on its host. Disks move one after the other, and those that have moved stay in the
/// new pool if the operation fails or is cancelled.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/move-disks", operation_id = "move_disks",
    request_body = MoveDisks,
    responses((status = 202, description = "The move has started", body = VmAccepted)))]
pub(crate) async fn move_disks(ctx: RequestContext, Json(request): Json<MoveDisks>) -> ApiResult {
    let read = ctx.read_latest().await?;
    let vm = find::vm(&read.state, ctx.project(), &ctx.target)?.meta.id;
    let (operation, expected) = (ctx.new_operation(), ctx.expected);
    accepted(&ctx.submit(VmCommand::MoveDisks { vm, request, operation, expected }, false).await?)
}

/// Asks the VM's host for an estimate of the migration.
///
/// `state` must be a temporary copy of the cluster state to which the migrate command has been
/// applied. This function reads the chosen destination host from that copy.
async fn plan(ctx: &RequestContext, state: &State, vm: &Vm) -> Result<MigrationPlan, ApiError> {
    let (Some(migration), Some(host)) = (view::migration(state, vm), vm.status.host) else {
        let detail = format!("cannot migrate VM {}: it is not placed on a host yet", vm.meta.name);
        return Err(ApiError::new(ProblemCode::Conflict, detail));
    };
    let MigrationRole::Source(to) = vm.desired_on(host).migration_role else {
        let detail = format!("VM {} is already migrating", vm.meta.name);
        return Err(ApiError::new(ProblemCode::Conflict, detail));
    };
    let request = CallRequest::ProbeMigration { vm: vm.meta.id, to };
    let progress = match ctx.call_host(host, &request).await? {
        CallResponse::Migration(Some(progress)) => progress,
        other => return Err(unexpected_response(&other)),
    };
    Ok(MigrationPlan {
        from: migration.from,
        to: migration.to,
        progress,
        forecast: progress.forecast(),
        non_convergent: diverges(progress.dirty_rate, progress.bandwidth),
    })
}

/// List the hosts that a VM could migrate to, best first, and why the others cannot take it.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/migration/candidates",
    operation_id = "migration_candidates",
    params(("limit" = Option<u32>, Query,
        description = "Maximum number of hosts to list, 1 to 1000")),
    responses((status = 200, description = "The scheduler's evaluation of each other host",
        body = PlacementExplanation)))]
pub(crate) async fn candidates(mut ctx: RequestContext) -> ApiResult {
    let limit = ctx.params.limit()?;
    let read = ctx.read().await?;
    let vm = find::vm(&read.state, ctx.project(), &ctx.target)?;
    let explained = explain_move(&read.state, vm, limit, ctx.sees_hosts(&read.state));
    Ok(ApiResponse::ok(&explained).read_from(&read))
}

/// Show the progress of a VM's migration.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/migration", operation_id = "migration",
    responses((status = 200, description = "The migration", body = MigrationView),
        (status = 204, description = "The VM is not migrating")))]
pub(crate) async fn show(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let vm = find::vm(&read.state, ctx.project(), &ctx.target)?;
    let Some(mut migration) = view::migration(&read.state, vm) else {
        return Ok(ApiResponse::empty().read_from(&read));
    };
    migration.progress = progress(&ctx.api, vm).await;
    migration.forecast = migration.progress.and_then(|progress| progress.forecast());
    Ok(ApiResponse::ok(&migration).read_from(&read))
}

/// Queries the source host for migration progress. Returns `None` on timeout or outside the
/// transfer phase.
pub(crate) async fn progress(api: &SharedApi, vm: &Vm) -> Option<MigrationProgress> {
    let is_transferring = vm
        .status
        .migration
        .as_ref()
        .is_some_and(|migration| migration.phase == Phase::Transferring);
    let moving = vm.status.cluster_move.as_ref();
    let is_leaving = moving.is_some_and(|it| matches!(it.phase, MovePhase::Transferring(_)));
    let host = vm.status.host.filter(|_| is_transferring || is_leaving)?;
    match api.progress(host, CallRequest::Migration { vm: vm.meta.id }).await? {
        CallResponse::Migration(progress) => progress,
        _ => None,
    }
}

/// Formats migration progress for an operation's status line.
pub(crate) fn describe_progress(progress: &MigrationProgress) -> String {
    match progress.forecast() {
        Some(forecast) => format!("{}; {forecast}", describe_counters(progress)),
        None => describe_counters(progress),
    }
}

fn describe_counters(progress: &MigrationProgress) -> String {
    if progress.disk_left.0 > 0 && progress.rounds == 0 {
        return format!("{} of {} disk left", progress.disk_left, progress.disk_total);
    }
    format!(
        "{} of {} memory left, bandwidth {}, dirty rate {}, round {}, expected downtime {} ms",
        progress.memory_left,
        progress.memory_total,
        progress.bandwidth,
        progress.dirty_rate,
        progress.rounds,
        progress.downtime_expected.0
    )
}
