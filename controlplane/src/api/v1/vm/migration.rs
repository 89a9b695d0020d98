//! Handlers for `/vms/{vm}/migrate` and `/vms/{vm}/migration`.

use std::time::Duration;

use axum::extract::{Path, State};
use novacron_controlplane_core::State as Replicated;
use novacron_controlplane_core::command::Command;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_controlplane_core::resources::vm::migration::Phase;
use novacron_protocol::api::ProblemCode;
use novacron_protocol::api::migration::{MigrateVm, MigrationPlan, MigrationView};
use novacron_protocol::api::vm::VmAccepted;
use novacron_protocol::migration::{MigrationProgress, MigrationRole, diverges};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;

use super::{accepted, apply_dry_run, unexpected_response};
use crate::api::auth::authenticate::Caller;
use crate::api::http::extract::{IfMatch, OptionalJson, QueryParams};
use crate::api::http::problem::ApiError;
use crate::api::http::response::{ApiResponse, ApiResult};
use crate::api::v1::view;
use crate::api::{SharedApi, find};
use crate::cluster::Consistency;

/// Migration progress is omitted if the source host does not respond within this time.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);

/// Migrate a VM to another host, live if it is running.
///
/// The operation completes when the VM is on the destination in its previous power state. If the
/// migration fails or is cancelled before switchover, the VM keeps running on the source. With
/// `dry_run=true` the link bandwidth and dirty rate are measured for two seconds and the response
/// is an estimate.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/migrate", tag = "vms", operation_id = "migrate",
    params(
        ("vm" = String, Path, description = "Id or name"),
        ("dry_run" = Option<bool>, Query, description = "Estimate the migration without starting it"),
    ),
    request_body(content = Option<MigrateVm>),
    responses(
        (status = 202, description = "The migration has started", body = VmAccepted),
        (status = 200, description = "The migration estimate (dry run)", body = MigrationPlan),
    ))]
pub(crate) async fn start(
    State(api): State<SharedApi>,
    caller: Caller,
    Path(vm): Path<String>,
    mut params: QueryParams,
    expected: IfMatch,
    OptionalJson(request): OptionalJson<MigrateVm>,
) -> ApiResult {
    let dry_run = params.flag("dry_run")?;
    params.finish()?;
    let read = api.read(Consistency::Linearizable).await?;
    let vm = find::vm(&read.state, &vm)?.id;
    let to = match &request.to {
        Some(host) => Some(find::host(&read.state, host)?.id),
        None => None,
    };
    let operation = api.new_operation();
    let expected = expected.0;
    let command = match request.auto_converge {
        true => Command::MigrateSlowedVm { vm, to, operation, expected },
        false => Command::MigrateVm { vm, to, operation, expected },
    };
    if dry_run {
        let (state, vm) = apply_dry_run(&api, &caller, &read, command)?;
        let vm = state.vm(vm).ok_or_else(|| find::missing("VM", vm))?;
        return Ok(ApiResponse::ok(&plan(&api, &state, vm).await?).read_from(&read));
    }
    accepted(&api.change(&caller, command).await?)
}

/// Asks the source host for a migration estimate. `state` must already contain the dry-run
/// migration.
async fn plan(api: &SharedApi, state: &Replicated, vm: &Vm) -> Result<MigrationPlan, ApiError> {
    let (Some(migration), Some(host)) = (view::migration(state, vm), vm.host) else {
        let detail = format!("cannot migrate VM {}: it is not placed on a host yet", vm.name);
        return Err(ApiError::new(ProblemCode::Conflict, detail));
    };
    let MigrationRole::Source(to) = vm.desired_on(host).migration_role else {
        let detail = format!("VM {} is already migrating", vm.name);
        return Err(ApiError::new(ProblemCode::Conflict, detail));
    };
    let request = CallRequest::ProbeMigration { vm: vm.id, to };
    let progress = match api.peers.call(Peer::Host(host), TrafficClass::Command, &request).await? {
        (CallResponse::Migration(Some(progress)), _) => progress,
        (other, _) => return Err(unexpected_response(&other)),
    };
    Ok(MigrationPlan {
        from: migration.from,
        to: migration.to,
        progress,
        forecast: progress.forecast(),
        non_convergent: diverges(progress.dirty_rate, progress.bandwidth),
    })
}

/// Show the progress of a VM's migration.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/migration", tag = "vms", operation_id = "migration",
    params(("vm" = String, Path, description = "Id or name")),
    responses((status = 200, description = "The migration", body = MigrationView)))]
pub(crate) async fn show(
    State(api): State<SharedApi>,
    Path(vm): Path<String>,
    params: QueryParams,
) -> ApiResult {
    let read = api.read_as(params).await?;
    let vm = find::vm(&read.state, &vm)?;
    let missing = || {
        let detail = format!("VM {} is not migrating", vm.name);
        ApiError::new(ProblemCode::NotFound, detail)
    };
    let mut migration = view::migration(&read.state, vm).ok_or_else(missing)?;
    migration.progress = progress(&api, vm).await;
    migration.forecast = migration.progress.and_then(|progress| progress.forecast());
    Ok(ApiResponse::ok(&migration).read_from(&read))
}

/// Queries the source host for migration progress. Returns `None` on timeout or outside the
/// transfer phase.
pub(crate) async fn progress(api: &SharedApi, vm: &Vm) -> Option<MigrationProgress> {
    let is_transferring =
        vm.migration.as_ref().is_some_and(|migration| migration.phase == Phase::Transferring);
    let host = vm.host.filter(|_| is_transferring)?;
    let request = CallRequest::Migration { vm: vm.id };
    let call = api.peers.call(Peer::Host(host), TrafficClass::Command, &request);
    match tokio::time::timeout(PROGRESS_TIMEOUT, call).await {
        Ok(Ok((CallResponse::Migration(progress), _))) => progress,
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
