//! Handler for `/hosts/{host}/drain`.

use axum::http::StatusCode;
use novacron_api::drain::{DrainAccepted, DrainAction, DrainHost, DrainPlan, PlannedVm};
use novacron_controlplane_core::command::HostCommand;
use novacron_controlplane_core::resources::host::{Host, HostSpec};
use novacron_controlplane_core::resources::vm::migration::MigrationReadiness;
use novacron_controlplane_core::scheduler::drain;
use novacron_controlplane_core::{Outcome, State};
use novacron_protocol::identity::access::{AccessKind, Verb};

use crate::api::find;
use crate::api::http::extract::check_bounds;
use crate::api::http::problem::unexpected_outcome;
use crate::api::http::{ApiResponse, ApiResult, OptionalJson};
use crate::api::request::RequestContext;
use crate::api::v1::view;
use crate::threads::run_blocking;

/// Cordon reason used when the request gives none.
const DEFAULT_REASON: &str = "drained by an operator";

/// Cordon a host and migrate all its VMs to other hosts.
///
/// Running VMs are live-migrated. The operation succeeds when the host is empty. It fails at the
/// first failed migration, or when only VMs that cannot migrate remain; repeat the request to
/// resume. The host stays cordoned until `uncordon`. With `dry_run=true` the response lists the
/// planned action for each VM.
#[utoipa::path(post, path = "/api/v1/hosts/{host}/drain",
    params(("dry_run" = Option<bool>, Query, description = "Return the plan without draining")),
    request_body(content = Option<DrainHost>),
    responses(
        (status = 202, description = "The drain has started", body = DrainAccepted),
        (status = 200, description = "The drain plan (dry run)", body = DrainPlan),
    ))]
pub(crate) async fn drain(
    mut ctx: RequestContext,
    OptionalJson(request): OptionalJson<DrainHost>,
) -> ApiResult {
    // The plan and the progress of a drain name the VMs and volumes of all projects.
    if !ctx.caller.may_at_target(&ctx.api.cluster.state(), Verb::Read, AccessKind::Vms) {
        for kind in [AccessKind::Vms, AccessKind::Volumes] {
            ctx.caller.require(&ctx.api.cluster.state(), Verb::Read, kind, None)?;
        }
    }
    let across_sites = request.across_sites;
    if across_sites {
        // A role in a site is not enough.
        ctx.caller.require(&ctx.api.cluster.state(), Verb::Write, AccessKind::Hosts, None)?;
    }
    let dry_run = ctx.params.flag("dry_run")?;
    check_bounds("", &request)?;
    let reason = request.reason.unwrap_or_else(|| DEFAULT_REASON.to_owned());
    let parallel = request.parallel;
    if dry_run {
        let read = ctx.read_latest().await?;
        let respond = move || {
            let host = find::host(&read.state, &ctx.target)?;
            let assumed = across_sites.then(|| {
                drain::assume_across_sites(&read.state, host.meta.id, ctx.new_operation())
            });
            let state: &State = assumed.as_ref().unwrap_or(&*read.state);
            Ok(ApiResponse::ok(&plan(state, host)).read_from(&read))
        };
        return run_blocking(respond).await;
    }
    let operation = ctx.new_operation();
    let parallel = parallel.unwrap_or(drain::ADAPTIVE_PARALLELISM);
    let command = |host| match across_sites {
        true => HostCommand::DrainAcrossSites { host, reason, parallel, operation }.into(),
        false => HostCommand::Drain { host, reason, parallel, operation }.into(),
    };
    let change = ctx.change_target::<HostSpec>(command).await?;
    let Outcome::Drain { host, operation } = change.outcome else {
        return Err(unexpected_outcome(&change.outcome));
    };
    let state = &change.state;
    let open = state.operation(operation).ok_or_else(|| find::missing("operation", operation))?;
    let host = state.host(host).ok_or_else(|| find::missing("host", host))?;
    let body =
        DrainAccepted { operation: view::operation(state, open), host: view::host(state, host) };
    Ok(ApiResponse::json(StatusCode::ACCEPTED, &body).after(state).follow(operation))
}

fn plan(state: &State, host: &Host) -> DrainPlan {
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
    let volumes = host.volumes().map(|volume| volume.name.clone()).collect();
    DrainPlan { vms: planned.collect(), volumes }
}
