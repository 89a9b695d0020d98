//! Handlers for `/hosts/{host}/domains`: listing and adopting unmanaged libvirt domains.

use axum::extract::Path;
use novacron_api::ProblemCode;
use novacron_api::host::{AdoptDomain, DomainView};
use novacron_api::vm::VmAccepted;
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::{NewVm, StartPolicy, VmCommand};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::vm::VmState;
use novacron_protocol::vm::unmanaged::UnmanagedDomain;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::{HostId, Name};

use crate::api::find;
use crate::api::http::problem::unexpected_response;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::{AppliedChange, RequestContext};
use crate::api::v1::vm::action::{accepted, accepted_with};

const DISPLAY_REPLACED: &str = "from its next start, the VM's display is available only through \
    `novacron vm vnc`, without SPICE features such as USB redirection";

/// List the libvirt domains on a host that this cluster does not manage.
#[utoipa::path(get, path = "/api/v1/hosts/{host}/domains", operation_id = "domains",
    responses((status = 200, description = "The unmanaged domains", body = Vec<DomainView>)))]
pub(crate) async fn list(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let host = find::host(&read.state, &ctx.target)?.meta.id;
    let domains = unmanaged_domains(&ctx, &read.state, host).await?;
    let views: Vec<DomainView> =
        domains.into_iter().map(|domain| view(&read.state, domain)).collect();
    Ok(ApiResponse::ok(&views).read_from(&read))
}

/// Adopt an unmanaged domain as a VM, without modifying its disks.
///
/// A running guest keeps running with its current definition until its next start. A domain with
/// blockers is rejected. So is one that would lose settings or devices, unless `force` is set.
#[utoipa::path(post, path = "/api/v1/hosts/{host}/domains/{domain}/adopt",
    operation_id = "adopt",
    params(("domain" = String, Path, description = "UUID or name")),
    request_body = AdoptDomain,
    responses((status = 202, description = "The adoption has started", body = VmAccepted)))]
pub(crate) async fn adopt(
    ctx: RequestContext,
    Path((_, domain)): Path<(String, String)>,
    Json(request): Json<AdoptDomain>,
) -> ApiResult {
    let read = ctx.read_latest().await?;
    ctx.caller.require(&read.state, Verb::Write, AccessKind::Vms, Some(ctx.project()))?;
    if let Some(outcome) = ctx.previous_outcome(&read.state)? {
        return accepted(&AppliedChange { outcome, state: read.state });
    }
    let host = find::host(&read.state, &ctx.target)?.meta.id;
    let domains = unmanaged_domains(&ctx, &read.state, host).await?;
    let is_requested = |it: &&UnmanagedDomain| it.name == domain || it.id.to_string() == domain;
    let found =
        domains.iter().find(is_requested).ok_or_else(|| find::missing("domain", &domain))?;
    let (id, name) = (found.id, name_for(found, request.name)?);
    if domains.iter().any(|other| other.id != id && other.name == name.as_str()) {
        let detail = format!("another domain on that host is called {name}");
        return Err(ApiError::new(ProblemCode::NameTaken, detail).hint("choose another name"));
    }
    let (operation, force) = (ctx.new_operation(), request.force);
    let command = |domain: UnmanagedDomain| {
        let spec = domain.adoption.map_err(|all| cannot_adopt(&domain.name, &all.join("; ")))?;
        ctx.caller.require_spec_powers(&read.state, None, &spec)?;
        if !force && !domain.dropped.is_empty() {
            let reason = format!("its next start would drop: {}", domain.dropped.join("; "));
            return Err(cannot_adopt(&domain.name, &reason).hint("use `--force` to accept this"));
        }
        let start = match domain.state {
            VmState::Running => StartPolicy::Start,
            _ => StartPolicy::LeaveStopped,
        };
        let vm = NewVm { id, name: name.clone(), spec, start, operation };
        Ok::<_, ApiError>(VmCommand::Adopt { host, vm })
    };
    // Validate the adoption with a dry run before asking the host's agent to take over the domain.
    ctx.submit(command(found.clone())?, true).await?;
    let request = CallRequest::Adopt { vm: id, name: name.clone() };
    let domain = match ctx.call_host(host, &request).await? {
        CallResponse::Domains(mut domains) if domains.len() == 1 => domains.remove(0),
        CallResponse::Rejected(CallRejection::Rejected(reason)) => {
            return Err(cannot_adopt(&found.name, &reason));
        }
        other => return Err(unexpected_response(&other)),
    };
    let dropped = domain.dropped.iter().map(|it| format!("dropped at the next start: {it}"));
    let has_display = domain.adoption.as_ref().is_ok_and(|spec| spec.display.is_some());
    let warnings = dropped.chain(has_display.then(|| DISPLAY_REPLACED.to_owned())).collect();
    accepted_with(&ctx.change(command(domain)?).await?, warnings)
}

fn name_for(domain: &UnmanagedDomain, wanted: Option<Name>) -> Result<Name, ApiError> {
    wanted
        .map_or_else(|| domain.name.parse(), Ok)
        .map_err(|error| ApiError::invalid("/name", error).hint("specify a valid name for the VM"))
}

fn cannot_adopt(domain: &str, reason: &str) -> ApiError {
    ApiError::new(ProblemCode::Conflict, format!("cannot adopt domain {domain}: {reason}"))
}

/// Asks a host for the domains that are not VMs of this cluster.
async fn unmanaged_domains(
    ctx: &RequestContext,
    state: &State,
    host: HostId,
) -> Result<Vec<UnmanagedDomain>, ApiError> {
    let request = CallRequest::Domains { known: state.vms_on(host).map(|vm| vm.meta.id).collect() };
    match ctx.call_host(host, &request).await? {
        CallResponse::Domains(domains) => Ok(domains),
        other => Err(unexpected_response(&other)),
    }
}

fn view(state: &State, domain: UnmanagedDomain) -> DomainView {
    let UnmanagedDomain {
        id,
        name,
        state: domain_state,
        cpus,
        memory,
        disks,
        dropped,
        adoption,
        ..
    } = domain;
    let mut blockers = adoption.err().unwrap_or_default();
    blockers.extend(state.vm(id).map(|_| "a VM of this cluster has the same id".to_owned()));
    DomainView { id, name, state: domain_state, cpus, memory, disks, blockers, dropped }
}
