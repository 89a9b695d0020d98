//! `/hosts/{host}/drain`.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use novacron_controlplane_core::command::Command;
use novacron_controlplane_core::drain::{self, Outlook};
use novacron_controlplane_core::host::Host;
use novacron_controlplane_core::migration::Readiness;
use novacron_controlplane_core::{Outcome, State as Replicated};
use novacron_protocol::api::ProblemCode;
use novacron_protocol::api::drain::{DrainAccepted, DrainHost, DrainPlan, PlannedVm, VmOutlook};
use novacron_protocol::limits::DRAIN_PARALLEL_MAX;

use super::access::Caller;
use super::answer::{Answer, Reply};
use super::failure::Failure;
use super::host::check_reason;
use super::input::{OptionalJson, Params};
use super::vm::unexpected;
use super::{Shared, find, view};
use crate::cluster::Consistency;
use crate::threads::aside;

/// Why a host takes no VMs, when nobody says.
const REASON: &str = "drained by an operator";

/// Send all VMs of a host to others, and place nothing new there.
///
/// Those that run go on running. The operation ends when nothing is left on the host. It fails, after
/// all that can leave have left, when some cannot, and at the first migration that fails; the same
/// request goes on from there. The host takes VMs again after `uncordon`. With `dry_run=true` nothing
/// changes: the answer says what would become of each VM.
#[utoipa::path(post, path = "/api/v1/hosts/{host}/drain", tag = "hosts",
    params(
        ("host" = String, Path, description = "Id or name"),
        ("dry_run" = Option<bool>, Query, description = "Only say what would happen"),
    ),
    request_body(content = Option<DrainHost>),
    responses(
        (status = 202, description = "It is under way", body = DrainAccepted),
        (status = 200, description = "What would happen", body = DrainPlan),
    ))]
pub(crate) async fn drain(
    State(api): State<Shared>,
    caller: Caller,
    Path(host): Path<String>,
    mut params: Params,
    OptionalJson(request): OptionalJson<DrainHost>,
) -> Reply {
    let dry_run = params.flag("dry_run")?;
    params.finish()?;
    let reason = request.reason.unwrap_or_else(|| REASON.to_owned());
    check_reason(&reason)?;
    let parallel = request.parallel;
    if let Some(found) = parallel.filter(|it| !(1..=DRAIN_PARALLEL_MAX).contains(it)) {
        let message = format!("must be 1 to {DRAIN_PARALLEL_MAX}, not {found}");
        let failure = Failure::new(ProblemCode::InvalidRequest, format!("/parallel: {message}"));
        return Err(failure.on("/parallel", message));
    }
    if dry_run {
        let read = api.read(Consistency::Linearizable).await?;
        let answer = move || {
            let host = find::host(&read.state, &host)?;
            Ok(Answer::ok(&plan(&read.state, host)).read_from(&read))
        };
        return aside(answer).await;
    }
    let operation = api.new_operation();
    let command = |host| Command::DrainHost {
        host,
        reason,
        parallel: parallel.unwrap_or(drain::BY_PACE),
        operation,
    };
    let change = api.change_one(&caller, &host, command).await?;
    let Outcome::Drain { host, operation } = change.outcome else {
        return Err(unexpected(&change.outcome));
    };
    let state = &change.state;
    let open = state.operation(operation).ok_or_else(|| find::missing("operation", operation))?;
    let host = state.host(host).ok_or_else(|| find::missing("host", host))?;
    let body = DrainAccepted { operation: view::operation(state, open), host: view::host(host) };
    Ok(Answer::json(StatusCode::ACCEPTED, &body).after(state).follow(operation))
}

fn plan(state: &Replicated, host: &Host) -> DrainPlan {
    let planned = drain::plan(state, host).map(|(vm, outlook)| {
        let (outlook, to, reason) = match outlook {
            Outlook::Goes(to) => {
                let is_off = vm.readiness(&state.observed(vm)) == Readiness::Off;
                let how = if is_off { VmOutlook::Cold } else { VmOutlook::Live };
                (how, state.host(to).map(view::host_ref), None)
            }
            Outlook::Waits(reason) => (VmOutlook::Later, None, Some(reason)),
            Outlook::Stays(reason) => (VmOutlook::Stays, None, Some(reason)),
        };
        PlannedVm { vm: view::vm_ref(vm), outlook, to, reason }
    });
    let volumes = host.inventory.iter().flat_map(|inventory| &inventory.volumes);
    let volumes = volumes.map(|volume| volume.name.clone()).collect();
    DrainPlan { vms: planned.collect(), volumes }
}
