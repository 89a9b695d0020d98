//! Handlers for `/hosts/{host}/domains`: listing and adopting unmanaged libvirt domains.

use axum::extract::{Path, State};
use novacron_controlplane_core::State as Replicated;
use novacron_controlplane_core::command::{Command, NewVm, StartPolicy};
use novacron_protocol::api::ProblemCode;
use novacron_protocol::api::host::{AdoptDomain, DomainView};
use novacron_protocol::api::vm::VmAccepted;
use novacron_protocol::vm::VmState;
use novacron_protocol::vm::unmanaged::UnmanagedDomain;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{HostId, Name};

use crate::api::auth::authenticate::Caller;
use crate::api::http::extract::{Json, QueryParams};
use crate::api::http::problem::ApiError;
use crate::api::http::response::{ApiResponse, ApiResult};
use crate::api::v1::vm::{accepted, apply_dry_run, unexpected_response};
use crate::api::{Api, AppliedChange, SharedApi, find};
use crate::cluster::Consistency;

/// List the libvirt domains on a host that this cluster does not manage.
#[utoipa::path(get, path = "/api/v1/hosts/{host}/domains", tag = "hosts", operation_id = "domains",
    params(("host" = String, Path, description = "Id or name")),
    responses((status = 200, description = "The unmanaged domains", body = Vec<DomainView>)))]
pub(crate) async fn list(
    State(api): State<SharedApi>,
    Path(host): Path<String>,
    params: QueryParams,
) -> ApiResult {
    let read = api.read_as(params).await?;
    let host = find::host(&read.state, &host)?.id;
    let domains = api.unmanaged_domains(&read.state, host).await?;
    let views: Vec<DomainView> =
        domains.into_iter().map(|domain| view(&read.state, domain)).collect();
    Ok(ApiResponse::ok(&views).read_from(&read))
}

/// Adopt an unmanaged domain as a VM, without modifying its disks.
///
/// A running guest keeps running with its current definition until its next start. A domain with
/// unsupported features is rejected, and the error lists them.
#[utoipa::path(post, path = "/api/v1/hosts/{host}/domains/{domain}/adopt", tag = "hosts",
    operation_id = "adopt",
    params(
        ("host" = String, Path, description = "Id or name"),
        ("domain" = String, Path, description = "UUID or name"),
    ),
    request_body = AdoptDomain,
    responses((status = 202, description = "The adoption has started", body = VmAccepted)))]
pub(crate) async fn adopt(
    State(api): State<SharedApi>,
    caller: Caller,
    Path((host, domain)): Path<(String, String)>,
    params: QueryParams,
    Json(request): Json<AdoptDomain>,
) -> ApiResult {
    params.finish()?;
    let read = api.read(Consistency::Linearizable).await?;
    if let Some(applied) = caller.request.and_then(|key| read.state.cached_response(&key)) {
        return accepted(&AppliedChange { outcome: applied?, state: read.state });
    }
    let host = find::host(&read.state, &host)?.id;
    let domains = api.unmanaged_domains(&read.state, host).await?;
    let is_requested = |it: &&UnmanagedDomain| it.name == domain || it.id.to_string() == domain;
    let found =
        domains.iter().find(is_requested).ok_or_else(|| find::missing("domain", &domain))?;
    let (id, name) = (found.id, name_for(found, request.name)?);
    if domains.iter().any(|other| other.id != id && other.name == name.as_str()) {
        let detail = format!("another domain on that host is called {name}");
        return Err(ApiError::new(ProblemCode::NameTaken, detail).hint("choose another name"));
    }
    let operation = api.new_operation();
    let command = |domain: UnmanagedDomain| {
        let spec = domain.adoption.map_err(|blockers| {
            let blockers = blockers.join("; ");
            cannot_adopt(&domain.name, &format!("unsupported features: {blockers}"))
        })?;
        let start = match domain.state {
            VmState::Running => StartPolicy::Start,
            _ => StartPolicy::LeaveStopped,
        };
        let vm = NewVm { id, name: name.clone(), spec, start, operation };
        Ok::<_, ApiError>(Command::AdoptVm { host, vm })
    };
    // Validate with a dry run before the host makes any change.
    apply_dry_run(&api, &caller, &read, command(found.clone())?)?;
    let request = CallRequest::Adopt { vm: id, name: name.clone() };
    let domain = match api.peers.call(Peer::Host(host), TrafficClass::Command, &request).await? {
        (CallResponse::Domains(mut domains), _) if domains.len() == 1 => domains.remove(0),
        (CallResponse::Rejected(CallRejection::Rejected(reason)), _) => {
            return Err(cannot_adopt(&found.name, &reason));
        }
        (other, _) => return Err(unexpected_response(&other)),
    };
    accepted(&api.change(&caller, command(domain)?).await?)
}

fn name_for(domain: &UnmanagedDomain, wanted: Option<Name>) -> Result<Name, ApiError> {
    wanted.map_or_else(|| domain.name.parse(), Ok).map_err(|error| {
        let failure = ApiError::new(ProblemCode::InvalidRequest, format!("/name: {error}"));
        failure.on("/name", error.to_string()).hint("specify a valid name for the VM")
    })
}

fn cannot_adopt(domain: &str, reason: &str) -> ApiError {
    ApiError::new(ProblemCode::Conflict, format!("cannot adopt domain {domain}: {reason}"))
}

impl Api {
    /// Asks a host for the domains that are not VMs of this cluster.
    async fn unmanaged_domains(
        &self,
        state: &Replicated,
        host: HostId,
    ) -> Result<Vec<UnmanagedDomain>, ApiError> {
        let request = CallRequest::Domains { known: state.vms_on(host).map(|vm| vm.id).collect() };
        match self.peers.call(Peer::Host(host), TrafficClass::Command, &request).await? {
            (CallResponse::Domains(domains), _) => Ok(domains),
            (other, _) => Err(unexpected_response(&other)),
        }
    }
}

fn view(state: &Replicated, domain: UnmanagedDomain) -> DomainView {
    let UnmanagedDomain { id, name, state: domain_state, cpus, memory, disks, adoption } = domain;
    let mut blockers = adoption.err().unwrap_or_default();
    blockers.extend(state.vm(id).map(|vm| format!("VM {} has the same id", vm.name)));
    DomainView { id, name, state: domain_state, cpus, memory, disks, blockers }
}
