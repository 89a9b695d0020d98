//! Handlers for `/vms`.

pub(crate) mod console;
pub(crate) mod explain;
pub(crate) mod migration;
pub(crate) mod snapshot;

use axum::extract::{FromRequestParts, Path, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use novacron_controlplane_core::command::{
    Command, Envelope, NewClone, NewVm, StartPolicy, VmAction,
};
use novacron_controlplane_core::resources::vm::Vm;
use novacron_controlplane_core::state::selection::VmFilter;
use novacron_controlplane_core::{Outcome, State as Replicated};
use novacron_protocol::api::vm::{
    CloneVm, CreateVm, PlacementExplanation, StartChoice, StopVm, VmAccepted, VmDryRun, VmPlan,
    VmStatus, VmView,
};
use novacron_protocol::api::{Page, ProblemCode};
use novacron_protocol::limits::{CONSOLE_TAIL_BYTES_MAX, PAGE_LIMIT_DEFAULT};
use novacron_protocol::vm::{StopMode, VmSpec, VmState};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{HostId, Labels, VmId};
use serde::Deserialize;

use super::view;
use crate::api::auth::authenticate::Caller;
use crate::api::http::extract::{IfMatch, Json, OptionalJson, QueryParams, bad_param};
use crate::api::http::page::PageRequest;
use crate::api::http::problem::ApiError;
use crate::api::http::response::{ApiResponse, ApiResult};
use crate::api::{AppliedChange, SharedApi, diff, find, random};
use crate::cluster::{Consistency, StateView};

/// Filters of a VM list request.
#[derive(Debug)]
struct VmQuery {
    host: Option<String>,
    state: Option<VmStatus>,
    labels: Labels,
    name_prefix: String,
}

impl VmQuery {
    fn take(params: &mut QueryParams) -> Result<Self, ApiError> {
        let state = params.text("state")?;
        let state = state.map(|text| {
            VmStatus::ALL.into_iter().find(|status| status.as_str() == text).ok_or_else(|| {
                let names = VmStatus::ALL.map(VmStatus::as_str).join(", ");
                bad_param("state", format!("must be one of {names}"))
            })
        });
        let labels = params.all("label");
        let labels = Labels::from_pairs(labels.iter().map(String::as_str))
            .map_err(|error| bad_param("label", error))?;
        Ok(Self {
            host: params.text("host")?,
            state: state.transpose()?,
            labels,
            name_prefix: params.text("name_prefix")?.unwrap_or_default(),
        })
    }

    /// Identifies this list and its filters in page tokens.
    fn list(&self) -> String {
        format!("vms {:?} {:?} {} {:?}", self.host, self.state, self.labels, self.name_prefix)
    }

    /// Returns index keys that every matching VM has, to avoid a full scan.
    fn index_keys(&self, host: Option<HostId>) -> Vec<VmFilter<'_>> {
        let by_state = self.state.map(|status| match status {
            VmStatus::Unknown => VmFilter::Unreachable,
            VmStatus::Pending => VmFilter::Unplaced,
            VmStatus::Placed => VmFilter::State(None),
            VmStatus::Deleting => VmFilter::State(Some(VmState::Absent)),
            VmStatus::Preparing => VmFilter::State(Some(VmState::Preparing)),
            VmStatus::Stopped => VmFilter::State(Some(VmState::Stopped)),
            VmStatus::Running => VmFilter::State(Some(VmState::Running)),
            VmStatus::Paused => VmFilter::State(Some(VmState::Paused)),
            VmStatus::Stopping => VmFilter::State(Some(VmState::Stopping)),
            VmStatus::Failed => VmFilter::State(Some(VmState::Failed)),
        });
        let labels = self.labels.iter().map(|(key, value)| VmFilter::Label(key, value));
        let name = VmFilter::NamePrefix(&self.name_prefix);
        host.map(VmFilter::Host).into_iter().chain(by_state).chain(labels).chain([name]).collect()
    }

    fn matches(&self, state: &Replicated, host: Option<HostId>, vm: &Vm) -> bool {
        (host.is_none() || vm.host == host)
            && vm.name.as_str().starts_with(&self.name_prefix)
            && self.labels.first_missing_in(&vm.spec.labels).is_none()
            && self.state.is_none_or(|wanted| vm.status(&state.observed(vm)) == wanted)
    }
}

/// Extractor for a request on one VM: its id or name, the caller and `If-Match`. Rejects query
/// parameters.
pub(crate) struct VmRequest {
    pub(crate) api: SharedApi,
    pub(crate) caller: Caller,
    pub(crate) name: String,
    expected: IfMatch,
}

impl FromRequestParts<SharedApi> for VmRequest {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &SharedApi) -> Result<Self, ApiError> {
        #[derive(Deserialize)]
        struct VmPath {
            vm: String,
        }
        let path: Result<Path<VmPath>, _> = Path::from_request_parts(parts, api).await;
        let unreadable =
            |_| ApiError::new(ProblemCode::InvalidParameter, "cannot parse the request path");
        let name = path.map_err(unreadable)?.0.vm;
        QueryParams::from_request_parts(parts, api).await?.finish()?;
        let caller = Caller::from_request_parts(parts, api).await?;
        let expected = IfMatch::from_request_parts(parts, api).await?;
        Ok(Self { api: api.clone(), caller, name, expected })
    }
}

impl VmRequest {
    pub(crate) async fn act(self, action: VmAction) -> ApiResult {
        let operation = self.api.new_operation();
        let expected = self.expected.0;
        let command = |vm| Command::SetTarget { vm, action, operation, expected };
        accepted(&self.api.change_one(&self.caller, &self.name, command).await?)
    }
}

/// List the VMs.
#[utoipa::path(get, path = "/api/v1/vms", tag = "vms",
    params(
        ("host" = Option<String>, Query, description = "Only VMs placed on this host: id or name"),
        ("state" = Option<VmStatus>, Query, description = "Only VMs in this state"),
        ("label" = Option<Vec<String>>, Query, explode = true,
            description = "Only VMs with this label, as `key=value`; repeatable"),
        ("name_prefix" = Option<String>, Query, description = "Only VMs whose name starts with this prefix"),
    ),
    responses((status = 200, description = "A page of VMs", body = Page<VmView>)))]
pub(crate) async fn list(State(api): State<SharedApi>, mut params: QueryParams) -> ApiResult {
    let filter = VmQuery::take(&mut params)?;
    let page: PageRequest<VmId> = PageRequest::take(&mut params, filter.list())?;
    let read = api.read_as(params).await?;
    let state = &read.state;
    let host = match &filter.host {
        Some(text) => Some(find::host(state, text)?.id),
        None => None,
    };
    let vms = state.vms_like(&filter.index_keys(host), page.after);
    let vms = vms.filter(|vm| filter.matches(state, host, vm));
    let page = page.collect(vms, |vm| vm.id, |vm| view::vm(state, vm));
    Ok(ApiResponse::ok(&page).read_from(&read))
}

/// Create a VM.
///
/// The operation completes when the VM reaches its target state on a host. With `dry_run=true` the
/// response explains where the VM would be placed.
#[utoipa::path(post, path = "/api/v1/vms", tag = "vms",
    params(("dry_run" = Option<bool>, Query, description = "Explain the placement without creating the VM")),
    request_body = CreateVm,
    responses(
        (status = 202, description = "It is under way", body = VmAccepted),
        (status = 200, description = "The placement (dry run)", body = VmDryRun),
    ))]
pub(crate) async fn create(
    State(api): State<SharedApi>,
    caller: Caller,
    mut params: QueryParams,
    Json(request): Json<CreateVm>,
) -> ApiResult {
    let dry_run = params.flag("dry_run")?;
    params.finish()?;
    check_spec(&request.spec, "/spec")?;
    let command = Command::CreateVm(NewVm {
        id: VmId::from_uuid(random::uuid(api.clock.timestamp())),
        name: request.name,
        spec: Box::new(request.spec),
        start: start_policy(request.start),
        operation: api.new_operation(),
    });
    if dry_run {
        let read = api.read(Consistency::Linearizable).await?;
        let (state, vm) = apply_dry_run(&api, &caller, &read, command)
            .map_err(|e| e.map_pointers(spec_pointer))?;
        let vm = state.vm(vm).ok_or_else(|| find::missing("VM", vm))?;
        let explanation = explain::explain(&state, vm, PAGE_LIMIT_DEFAULT as usize);
        let best = explanation.hosts.first().filter(|best| best.score.is_some());
        let response = VmDryRun { host: best.map(|best| best.host.clone()), explanation };
        return Ok(ApiResponse::ok(&response).read_from(&read));
    }
    let change = api.change(&caller, command).await.map_err(|e| e.map_pointers(spec_pointer))?;
    accepted(&change)
}

const fn start_policy(choice: StartChoice) -> StartPolicy {
    match choice {
        StartChoice::Start => StartPolicy::Start,
        StartChoice::LeaveStopped => StartPolicy::LeaveStopped,
    }
}

/// Clone a VM on the same host.
///
/// The clone's disks are an independent point-in-time copy, and the source keeps running. The clone
/// gets its own id, name, MAC addresses and cloud-init instance id. A failed clone is deleted.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/clone", tag = "vms", operation_id = "clone",
    params(("vm" = String, Path, description = "Id or name of the source VM")),
    request_body = CloneVm,
    responses((status = 202, description = "It is under way", body = VmAccepted)))]
pub(crate) async fn clone(vm: VmRequest, Json(request): Json<CloneVm>) -> ApiResult {
    let new = NewClone {
        id: VmId::from_uuid(random::uuid(vm.api.clock.timestamp())),
        name: request.name,
        start: start_policy(request.start),
        operation: vm.api.new_operation(),
    };
    let expected = vm.expected.0;
    let command = |source| Command::CloneVm { source, new, expected };
    accepted(&vm.api.change_one(&vm.caller, &vm.name, command).await?)
}

/// Replace a VM's spec.
///
/// Changes that need a restart take effect at the VM's next start. With `dry_run=true` the response
/// lists each changed field and when it would take effect.
#[utoipa::path(put, path = "/api/v1/vms/{vm}/spec", tag = "vms",
    params(
        ("vm" = String, Path, description = "Id or name"),
        ("dry_run" = Option<bool>, Query, description = "List the changes without applying them"),
    ),
    request_body = VmSpec,
    responses(
        (status = 202, description = "It is under way", body = VmAccepted),
        (status = 200, description = "The changes (dry run)", body = VmPlan),
    ))]
pub(crate) async fn edit(
    State(api): State<SharedApi>,
    caller: Caller,
    Path(vm): Path<String>,
    mut params: QueryParams,
    expected: IfMatch,
    Json(spec): Json<VmSpec>,
) -> ApiResult {
    let dry_run = params.flag("dry_run")?;
    params.finish()?;
    check_spec(&spec, "")?;
    let read = api.read(Consistency::Linearizable).await?;
    let vm = find::vm(&read.state, &vm)?;
    let changes = diff::between(&vm.spec, &spec);
    let command = Command::SetSpec {
        vm: vm.id,
        spec: Box::new(spec),
        operation: api.new_operation(),
        expected: expected.0,
    };
    if dry_run {
        apply_dry_run(&api, &caller, &read, command).map_err(|e| e.map_pointers(str::to_owned))?;
        return Ok(ApiResponse::ok(&VmPlan { changes }).read_from(&read));
    }
    let change = api.change(&caller, command).await.map_err(|e| e.map_pointers(str::to_owned))?;
    accepted(&change)
}

/// Applies a VM command to a temporary copy of the state.
pub(crate) fn apply_dry_run(
    api: &SharedApi,
    caller: &Caller,
    read: &StateView,
    command: Command,
) -> Result<(Replicated, VmId), ApiError> {
    let mut state = Replicated::clone(&read.state);
    let envelope = Envelope::from_actor(api.clock.timestamp(), caller.actor.clone(), command);
    match state.apply(state.applied().next(), &envelope)? {
        Outcome::Vm { vm, .. } => Ok((state, vm)),
        outcome => Err(unexpected_outcome(&outcome)),
    }
}

/// Validates a spec and reports all invalid fields. `prefix` is the JSON pointer of the spec in the
/// request body.
fn check_spec(spec: &VmSpec, prefix: &str) -> Result<(), ApiError> {
    let errors = spec.errors();
    let Some(first) = errors.first() else { return Ok(()) };
    let detail = format!("{prefix}/{}: {}", first.field, first.message);
    let failure = ApiError::new(ProblemCode::InvalidRequest, detail);
    Err(errors.into_iter().fold(failure, |failure, error| {
        failure.on(format!("{prefix}/{}", error.field), error.message)
    }))
}

/// Maps a command field to its JSON pointer in a create request.
fn spec_pointer(field: &str) -> String {
    if field == "/name" { field.to_owned() } else { format!("/spec{field}") }
}

/// Show a VM.
#[utoipa::path(get, path = "/api/v1/vms/{vm}", tag = "vms",
    params(("vm" = String, Path, description = "Id or name")),
    responses((status = 200, description = "The VM", body = VmView)))]
pub(crate) async fn show(
    State(api): State<SharedApi>,
    Path(vm): Path<String>,
    params: QueryParams,
) -> ApiResult {
    let read = api.read_as(params).await?;
    let vm = find::vm(&read.state, &vm)?;
    Ok(ApiResponse::ok(&view::vm(&read.state, vm)).etag(vm.changed).read_from(&read))
}

/// Delete a VM, its disks and its libvirt domain.
///
/// With `keep_disks=true` the disks remain on the host as volumes. Disks that were attached from
/// volumes are always kept.
#[utoipa::path(delete, path = "/api/v1/vms/{vm}", tag = "vms",
    params(
        ("vm" = String, Path, description = "Id or name"),
        ("keep_disks" = Option<bool>, Query, description = "Keep the VM's disks as volumes"),
    ),
    responses((status = 202, description = "It is under way", body = VmAccepted)))]
pub(crate) async fn delete(
    State(api): State<SharedApi>,
    caller: Caller,
    Path(name): Path<String>,
    mut params: QueryParams,
    expected: IfMatch,
) -> ApiResult {
    let action = match params.flag("keep_disks")? {
        true => VmAction::DeleteAndKeepDisks,
        false => VmAction::Delete,
    };
    params.finish()?;
    VmRequest { api, caller, name, expected }.act(action).await
}

/// Start a VM.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/start", tag = "vms",
    params(("vm" = String, Path, description = "Id or name")),
    responses((status = 202, description = "It is under way", body = VmAccepted)))]
pub(crate) async fn start(vm: VmRequest) -> ApiResult {
    vm.act(VmAction::Start).await
}

/// Stop a VM.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/stop", tag = "vms",
    params(("vm" = String, Path, description = "Id or name")),
    request_body(content = Option<StopVm>),
    responses((status = 202, description = "It is under way", body = VmAccepted)))]
pub(crate) async fn stop(vm: VmRequest, OptionalJson(request): OptionalJson<StopVm>) -> ApiResult {
    vm.act(VmAction::Stop(stop_mode(request)?)).await
}

/// Restart a running VM.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/restart", tag = "vms",
    params(("vm" = String, Path, description = "Id or name")),
    request_body(content = Option<StopVm>),
    responses((status = 202, description = "It is under way", body = VmAccepted)))]
pub(crate) async fn restart(
    vm: VmRequest,
    OptionalJson(request): OptionalJson<StopVm>,
) -> ApiResult {
    vm.act(VmAction::Restart(stop_mode(request)?)).await
}

fn stop_mode(request: StopVm) -> Result<StopMode, ApiError> {
    request.stop_mode().map_err(|message| {
        let detail = format!("/within_ms: {message}");
        ApiError::new(ProblemCode::InvalidRequest, detail).on("/within_ms", message)
    })
}

/// Pause a VM's vCPUs, keeping it in memory.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/pause", tag = "vms",
    params(("vm" = String, Path, description = "Id or name")),
    responses((status = 202, description = "It is under way", body = VmAccepted)))]
pub(crate) async fn pause(vm: VmRequest) -> ApiResult {
    vm.act(VmAction::Pause).await
}

/// Resume a paused VM, even if it was paused outside NovaCron.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/resume", tag = "vms",
    params(("vm" = String, Path, description = "Id or name")),
    responses((status = 202, description = "It is under way", body = VmAccepted)))]
pub(crate) async fn resume(vm: VmRequest) -> ApiResult {
    vm.act(VmAction::Resume).await
}

/// Hard-reset a VM.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/reset", tag = "vms",
    params(("vm" = String, Path, description = "Id or name")),
    responses((status = 202, description = "It is under way", body = VmAccepted)))]
pub(crate) async fn reset(vm: VmRequest) -> ApiResult {
    vm.act(VmAction::Reset).await
}

pub(crate) fn accepted(change: &AppliedChange) -> ApiResult {
    let Outcome::Vm { vm, operation } = change.outcome else {
        return Err(unexpected_outcome(&change.outcome));
    };
    let vm = change.state.vm(vm);
    let open = change.state.operation(operation);
    // The operation is missing only if this is a retry and 10,000 newer operations have evicted it.
    let open = open.ok_or_else(|| find::missing("operation", operation))?;
    let body = VmAccepted {
        operation: view::operation(&change.state, open),
        vm: vm.map(|vm| view::vm(&change.state, vm)),
    };
    let response =
        ApiResponse::json(StatusCode::ACCEPTED, &body).after(&change.state).follow(operation);
    Ok(match vm {
        Some(vm) => response.etag(vm.changed),
        None => response,
    })
}

/// Explain a VM's placement, or why it is pending.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/explain", tag = "vms",
    params(
        ("vm" = String, Path, description = "Id or name"),
        ("limit" = Option<u32>, Query, description = "Maximum number of hosts to list, 1 to 1000"),
    ),
    responses((status = 200, description = "The scheduler's evaluation of each host", body = PlacementExplanation)))]
pub(crate) async fn explain(
    State(api): State<SharedApi>,
    Path(vm): Path<String>,
    mut params: QueryParams,
) -> ApiResult {
    let limit = params.limit()?;
    let read = api.read_as(params).await?;
    let vm = find::vm(&read.state, &vm)?;
    Ok(ApiResponse::ok(&explain::explain(&read.state, vm, limit)).read_from(&read))
}

/// Get the most recent output of a VM's serial console.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/console", tag = "vms",
    params(
        ("vm" = String, Path, description = "Id or name"),
        ("tail_bytes" = Option<u32>, Query, description = "Maximum number of bytes; the default and limit is 262144"),
    ),
    responses((status = 200, description = "The raw console output",
        body = Vec<u8>, content_type = "application/octet-stream")))]
pub(crate) async fn console(
    State(api): State<SharedApi>,
    Path(vm): Path<String>,
    mut params: QueryParams,
) -> ApiResult {
    let tail = params.number("tail_bytes", 1..=CONSOLE_TAIL_BYTES_MAX as u64)?;
    let read = api.read_as(params).await?;
    let vm = find::vm(&read.state, &vm)?;
    let host = host_of(vm)?;
    let tail = tail.and_then(|tail| u32::try_from(tail).ok());
    let bytes_max = tail.unwrap_or(CONSOLE_TAIL_BYTES_MAX as u32);
    let request = CallRequest::ConsoleTail { vm: vm.id, bytes_max };
    let (response, _) = api.peers.call(Peer::Host(host), TrafficClass::Console, &request).await?;
    let bytes = console_bytes(response)?;
    Ok(ApiResponse::bytes(StatusCode::OK, "application/octet-stream", bytes).read_from(&read))
}

/// Returns the VM's host, or an error if the VM is not placed.
pub(crate) fn host_of(vm: &Vm) -> Result<HostId, ApiError> {
    vm.host.ok_or_else(|| {
        let detail = format!("VM {} is not placed on a host yet", vm.name);
        ApiError::new(ProblemCode::Conflict, detail).hint("see why with `vm explain`")
    })
}

fn console_bytes(response: CallResponse) -> Result<Vec<u8>, ApiError> {
    match response {
        CallResponse::Console(bytes) => Ok(bytes),
        other => Err(unexpected_response(&other)),
    }
}

/// Converts a host's rejection or unexpected RPC response to an API error.
pub(crate) fn unexpected_response(response: &CallResponse) -> ApiError {
    match response {
        CallResponse::Rejected(CallRejection::NotFound(detail)) => {
            ApiError::new(ProblemCode::NotFound, detail)
        }
        CallResponse::Rejected(rejection @ CallRejection::Unavailable(_)) => {
            ApiError::new(ProblemCode::Unavailable, format!("host error: {rejection}"))
        }
        CallResponse::Rejected(rejection @ CallRejection::Busy) => {
            let detail = format!("host error: {rejection}");
            ApiError::new(ProblemCode::TooManyRequests, detail).hint("try again in a moment")
        }
        CallResponse::Rejected(rejection) => {
            ApiError::new(ProblemCode::BadGateway, format!("host error: {rejection}"))
        }
        _ => ApiError::new(ProblemCode::BadGateway, "the host sent an unexpected response"),
    }
}

/// Builds the internal error for an outcome that does not match its command.
pub(crate) fn unexpected_outcome(outcome: &Outcome) -> ApiError {
    ApiError::internal(format!("unexpected outcome {outcome:?}"))
}
