//! Handler for `/hosts/{host}/drain`.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use novacron_controlplane_core::command::Command;
use novacron_controlplane_core::resources::host::Host;
use novacron_controlplane_core::resources::vm::migration::MigrationReadiness;
use novacron_controlplane_core::scheduler::drain;
use novacron_controlplane_core::{Outcome, State as Replicated};
use novacron_protocol::api::ProblemCode;
use novacron_protocol::api::drain::{DrainAccepted, DrainAction, DrainHost, DrainPlan, PlannedVm};
use novacron_protocol::limits::DRAIN_PARALLEL_MAX;

use super::check_reason;
use crate::api::auth::authenticate::Caller;
use crate::api::http::extract::{OptionalJson, QueryParams};
use crate::api::http::problem::ApiError;
use crate::api::http::response::{ApiResponse, ApiResult};
use crate::api::v1::view;
use crate::api::v1::vm::unexpected_outcome;
use crate::api::{SharedApi, find};
use crate::cluster::Consistency;
use crate::threads::run_blocking;

/// Cordon reason used when the request gives none.
const DEFAULT_REASON: &str = "drained by an operator";

/// Cordon a host and migrate all its VMs to other hosts.
///
/// Running VMs are live-migrated. The operation succeeds when the host is empty. It fails at the
/// first failed migration, or when only VMs that cannot migrate remain; repeat the request to
/// resume. The host stays cordoned until `uncordon`. With `dry_run=true` the response lists the
/// planned action for each VM.
#[utoipa::path(post, path = "/api/v1/hosts/{host}/drain", tag = "hosts",
    params(
        ("host" = String, Path, description = "Id or name"),
        ("dry_run" = Option<bool>, Query, description = "Return the plan without draining"),
    ),
    request_body(content = Option<DrainHost>),
    responses(
        (status = 202, description = "The drain has started", body = DrainAccepted),
        (status = 200, description = "The drain plan (dry run)", body = DrainPlan),
    ))]
pub(crate) async fn drain(
    State(api): State<SharedApi>,
    caller: Caller,
    Path(host): Path<String>,
    mut params: QueryParams,
    OptionalJson(request): OptionalJson<DrainHost>,
) -> ApiResult {
    let dry_run = params.flag("dry_run")?;
    params.finish()?;
    let reason = request.reason.unwrap_or_else(|| DEFAULT_REASON.to_owned());
    check_reason(&reason)?;
    let parallel = request.parallel;
    if let Some(found) = parallel.filter(|it| !(1..=DRAIN_PARALLEL_MAX).contains(it)) {
        let message = format!("must be 1 to {DRAIN_PARALLEL_MAX}, not {found}");
        let failure = ApiError::new(ProblemCode::InvalidRequest, format!("/parallel: {message}"));
        return Err(failure.on("/parallel", message));
    }
    if dry_run {
        let read = api.read(Consistency::Linearizable).await?;
        let respond = move || {
            let host = find::host(&read.state, &host)?;
            Ok(ApiResponse::ok(&plan(&read.state, host)).read_from(&read))
        };
        return run_blocking(respond).await;
    }
    let operation = api.new_operation();
    let command = |host| Command::DrainHost {
        host,
        reason,
        parallel: parallel.unwrap_or(drain::ADAPTIVE_PARALLELISM),
        operation,
    };
    let change = api.change_one(&caller, &host, command).await?;
    let Outcome::Drain { host, operation } = change.outcome else {
        return Err(unexpected_outcome(&change.outcome));
    };
    let state = &change.state;
    let open = state.operation(operation).ok_or_else(|| find::missing("operation", operation))?;
    let host = state.host(host).ok_or_else(|| find::missing("host", host))?;
    let body = DrainAccepted { operation: view::operation(state, open), host: view::host(host) };
    Ok(ApiResponse::json(StatusCode::ACCEPTED, &body).after(state).follow(operation))
}

fn plan(state: &Replicated, host: &Host) -> DrainPlan {
    let planned = drain::plan(state, host).map(|(vm, action)| {
        let (action, to, reason) = match action {
            drain::DrainAction::Migrate(to) => {
                let is_off = vm.readiness(&state.observed(vm)) == MigrationReadiness::Off;
                let mode = if is_off { DrainAction::Cold } else { DrainAction::Live };
                (mode, state.host(to).map(view::host_ref), None)
            }
            drain::DrainAction::Wait(reason) => (DrainAction::Later, None, Some(reason)),
            drain::DrainAction::Blocked(reason) => (DrainAction::Stays, None, Some(reason)),
        };
        PlannedVm { vm: view::vm_ref(vm), action, to, reason }
    });
    let volumes = host.inventory.iter().flat_map(|inventory| &inventory.volumes);
    let volumes = volumes.map(|volume| volume.name.clone()).collect();
    DrainPlan { vms: planned.collect(), volumes }
}
