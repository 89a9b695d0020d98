//! `/vms`: list, create, act, explain, console.

use axum::extract::{FromRequestParts, Path, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use novacron_controlplane_core::command::{
    Command, Envelope, NewClone, NewVm, StartPolicy, VmAction,
};
use novacron_controlplane_core::selection::Trait;
use novacron_controlplane_core::vm::Vm;
use novacron_controlplane_core::{Outcome, State as Replicated};
use novacron_protocol::api::vm::{
    CloneVm, CreateVm, Explanation, StartChoice, StopVm, VmAccepted, VmDryRun, VmPlan, VmStatus,
    VmView,
};
use novacron_protocol::api::{Page, ProblemCode};
use novacron_protocol::limits::{CONSOLE_TAIL_BYTES_MAX, PAGE_LIMIT_DEFAULT};
use novacron_protocol::vm::{StopMode, VmSpec, VmState};
use novacron_protocol::wire::Class;
use novacron_protocol::wire::call::{CallRefusal, Request, Response};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{HostId, Labels, VmId};
use serde::Deserialize;

use super::access::Caller;
use super::answer::{Answer, Reply};
use super::explanation;
use super::failure::Failure;
use super::input::{IfMatch, Json, OptionalJson, Params, bad_param};
use super::page::PageRequest;
use super::{Change, Shared, difference, find, random, view};
use crate::cluster::{Consistency, View};

/// What a list of VMs is narrowed to.
#[derive(Debug)]
struct Filter {
    host: Option<String>,
    state: Option<VmStatus>,
    labels: Labels,
    name_prefix: String,
}

impl Filter {
    fn take(params: &mut Params) -> Result<Self, Failure> {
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

    /// The list's name in page tokens.
    fn list(&self) -> String {
        format!("vms {:?} {:?} {} {:?}", self.host, self.state, self.labels, self.name_prefix)
    }

    /// What all wanted VMs have in common, for finding them without looking at each.
    fn traits(&self, host: Option<HostId>) -> Vec<Trait<'_>> {
        let standing = self.state.map(|status| match status {
            VmStatus::Unknown => Trait::Unheard,
            VmStatus::Pending => Trait::Unplaced,
            VmStatus::Placed => Trait::Standing(None),
            VmStatus::Deleting => Trait::Standing(Some(VmState::Absent)),
            VmStatus::Preparing => Trait::Standing(Some(VmState::Preparing)),
            VmStatus::Stopped => Trait::Standing(Some(VmState::Stopped)),
            VmStatus::Running => Trait::Standing(Some(VmState::Running)),
            VmStatus::Paused => Trait::Standing(Some(VmState::Paused)),
            VmStatus::Stopping => Trait::Standing(Some(VmState::Stopping)),
            VmStatus::Failed => Trait::Standing(Some(VmState::Failed)),
        });
        let labels = self.labels.iter().map(|(key, value)| Trait::Label(key, value));
        let name = Trait::NamePrefix(&self.name_prefix);
        host.map(Trait::Host).into_iter().chain(standing).chain(labels).chain([name]).collect()
    }

    fn takes(&self, state: &Replicated, host: Option<HostId>, vm: &Vm) -> bool {
        (host.is_none() || vm.host == host)
            && vm.name.as_str().starts_with(&self.name_prefix)
            && self.labels.first_missing_in(&vm.spec.labels).is_none()
            && self.state.is_none_or(|wanted| vm.status(&state.observed(vm)) == wanted)
    }
}

/// The VM that a path names, and who changes it, as of which version. Takes no parameters.
pub(super) struct NamedVm {
    pub(super) api: Shared,
    pub(super) caller: Caller,
    pub(super) name: String,
    expected: IfMatch,
}

impl FromRequestParts<Shared> for NamedVm {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, api: &Shared) -> Result<Self, Failure> {
        #[derive(Deserialize)]
        struct Place {
            vm: String,
        }
        let place: Result<Path<Place>, _> = Path::from_request_parts(parts, api).await;
        let unreadable = |_| Failure::new(ProblemCode::InvalidParameter, "the path cannot be read");
        let name = place.map_err(unreadable)?.0.vm;
        Params::from_request_parts(parts, api).await?.finish()?;
        let caller = Caller::from_request_parts(parts, api).await?;
        let expected = IfMatch::from_request_parts(parts, api).await?;
        Ok(Self { api: api.clone(), caller, name, expected })
    }
}

impl NamedVm {
    pub(super) async fn act(self, action: VmAction) -> Reply {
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
            description = "Only VMs with this label, `key=value`; may come more than once"),
        ("name_prefix" = Option<String>, Query, description = "Only VMs whose names begin so"),
    ),
    responses((status = 200, description = "A page of VMs", body = Page<VmView>)))]
pub(crate) async fn list(State(api): State<Shared>, mut params: Params) -> Reply {
    let filter = Filter::take(&mut params)?;
    let page: PageRequest<VmId> = PageRequest::take(&mut params, filter.list())?;
    let read = api.read_as(params).await?;
    let state = &read.state;
    let host = match &filter.host {
        Some(text) => Some(find::host(state, text)?.id),
        None => None,
    };
    let vms = state.vms_like(&filter.traits(host), page.after);
    let vms = vms.filter(|vm| filter.takes(state, host, vm));
    let page = page.cut(vms, |vm| vm.id, |vm| view::vm(state, vm));
    Ok(Answer::ok(&page).read_from(&read))
}

/// Create a VM.
///
/// The operation ends when the VM is what it should be on some host. With `dry_run=true` nothing
/// changes: the answer says where the VM would go now, and why.
#[utoipa::path(post, path = "/api/v1/vms", tag = "vms",
    params(("dry_run" = Option<bool>, Query, description = "Only say what would happen")),
    request_body = CreateVm,
    responses(
        (status = 202, description = "It is under way", body = VmAccepted),
        (status = 200, description = "What would happen", body = VmDryRun),
    ))]
pub(crate) async fn create(
    State(api): State<Shared>,
    caller: Caller,
    mut params: Params,
    Json(request): Json<CreateVm>,
) -> Reply {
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
        let (state, vm) =
            rehearse(&api, &caller, &read, command).map_err(|e| e.map_pointers(spec_pointer))?;
        let vm = state.vm(vm).ok_or_else(|| find::missing("VM", vm))?;
        let explanation = explanation::explain(&state, vm, PAGE_LIMIT_DEFAULT as usize);
        let best = explanation.hosts.first().filter(|best| best.score.is_some());
        let answer = VmDryRun { host: best.map(|best| best.host.clone()), explanation };
        return Ok(Answer::ok(&answer).read_from(&read));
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

/// Make a VM like another one, beside it on its host.
///
/// Its disks begin as what those of the other hold at one moment, and are its own from then on; a guest
/// that runs there runs on. It has an id, a name, network addresses and a cloud-init instance of its own.
/// When it cannot be made, nothing of it stays.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/clone", tag = "vms", operation_id = "clone",
    params(("vm" = String, Path, description = "Id or name of the VM that is copied")),
    request_body = CloneVm,
    responses((status = 202, description = "It is under way", body = VmAccepted)))]
pub(crate) async fn clone(vm: NamedVm, Json(request): Json<CloneVm>) -> Reply {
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

/// Change what a VM should have.
///
/// The body is the whole spec. A running guest goes on as it is where a change needs a restart; it
/// counts from the VM's next start on. With `dry_run=true` nothing changes: the answer names each
/// field that would, and when that would count.
#[utoipa::path(put, path = "/api/v1/vms/{vm}/spec", tag = "vms",
    params(
        ("vm" = String, Path, description = "Id or name"),
        ("dry_run" = Option<bool>, Query, description = "Only say what would change"),
    ),
    request_body = VmSpec,
    responses(
        (status = 202, description = "It is under way", body = VmAccepted),
        (status = 200, description = "What would change", body = VmPlan),
    ))]
pub(crate) async fn edit(
    State(api): State<Shared>,
    caller: Caller,
    Path(vm): Path<String>,
    mut params: Params,
    expected: IfMatch,
    Json(spec): Json<VmSpec>,
) -> Reply {
    let dry_run = params.flag("dry_run")?;
    params.finish()?;
    check_spec(&spec, "")?;
    let read = api.read(Consistency::Linearizable).await?;
    let vm = find::vm(&read.state, &vm)?;
    let changes = difference::between(&vm.spec, &spec);
    let command = Command::SetSpec {
        vm: vm.id,
        spec: Box::new(spec),
        operation: api.new_operation(),
        expected: expected.0,
    };
    if dry_run {
        rehearse(&api, &caller, &read, command).map_err(|e| e.map_pointers(str::to_owned))?;
        return Ok(Answer::ok(&VmPlan { changes }).read_from(&read));
    }
    let change = api.change(&caller, command).await.map_err(|e| e.map_pointers(str::to_owned))?;
    accepted(&change)
}

/// Applies a command on a VM to a copy of the state, which is to be thrown away.
pub(super) fn rehearse(
    api: &Shared,
    caller: &Caller,
    read: &View,
    command: Command,
) -> Result<(Replicated, VmId), Failure> {
    let mut state = Replicated::clone(&read.state);
    let envelope = Envelope::from_actor(api.clock.timestamp(), caller.actor.clone(), command);
    match state.apply(state.applied().next(), &envelope)? {
        Outcome::Vm { vm, .. } => Ok((state, vm)),
        outcome => Err(unexpected(&outcome)),
    }
}

/// Names every field that is out of bounds, not only the first. `place` is where the spec is in the
/// body.
fn check_spec(spec: &VmSpec, place: &str) -> Result<(), Failure> {
    let errors = spec.errors();
    let Some(first) = errors.first() else { return Ok(()) };
    let detail = format!("{place}/{}: {}", first.field, first.message);
    let failure = Failure::new(ProblemCode::InvalidRequest, detail);
    Err(errors.into_iter().fold(failure, |failure, error| {
        failure.on(format!("{place}/{}", error.field), error.message)
    }))
}

/// Where a field of the command is in the request for a new VM.
fn spec_pointer(field: &str) -> String {
    if field == "/name" { field.to_owned() } else { format!("/spec{field}") }
}

/// Show a VM.
#[utoipa::path(get, path = "/api/v1/vms/{vm}", tag = "vms",
    params(("vm" = String, Path, description = "Id or name")),
    responses((status = 200, description = "The VM", body = VmView)))]
pub(crate) async fn show(
    State(api): State<Shared>,
    Path(vm): Path<String>,
    params: Params,
) -> Reply {
    let read = api.read_as(params).await?;
    let vm = find::vm(&read.state, &vm)?;
    Ok(Answer::ok(&view::vm(&read.state, vm)).etag(vm.changed).read_from(&read))
}

/// Delete a VM, its disks and its domain.
///
/// With `keep_disks=true` its disks stay on its host as volumes. Those that were volumes before do so in any
/// case.
#[utoipa::path(delete, path = "/api/v1/vms/{vm}", tag = "vms",
    params(
        ("vm" = String, Path, description = "Id or name"),
        ("keep_disks" = Option<bool>, Query, description = "Its disks become volumes"),
    ),
    responses((status = 202, description = "It is under way", body = VmAccepted)))]
pub(crate) async fn delete(
    State(api): State<Shared>,
    caller: Caller,
    Path(name): Path<String>,
    mut params: Params,
    expected: IfMatch,
) -> Reply {
    let action = match params.flag("keep_disks")? {
        true => VmAction::DeleteAndKeepDisks,
        false => VmAction::Delete,
    };
    params.finish()?;
    NamedVm { api, caller, name, expected }.act(action).await
}

/// Start a VM.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/start", tag = "vms",
    params(("vm" = String, Path, description = "Id or name")),
    responses((status = 202, description = "It is under way", body = VmAccepted)))]
pub(crate) async fn start(vm: NamedVm) -> Reply {
    vm.act(VmAction::Start).await
}

/// Stop a VM.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/stop", tag = "vms",
    params(("vm" = String, Path, description = "Id or name")),
    request_body(content = Option<StopVm>),
    responses((status = 202, description = "It is under way", body = VmAccepted)))]
pub(crate) async fn stop(vm: NamedVm, OptionalJson(request): OptionalJson<StopVm>) -> Reply {
    vm.act(VmAction::Stop(stop_mode(request)?)).await
}

/// Restart a running VM.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/restart", tag = "vms",
    params(("vm" = String, Path, description = "Id or name")),
    request_body(content = Option<StopVm>),
    responses((status = 202, description = "It is under way", body = VmAccepted)))]
pub(crate) async fn restart(vm: NamedVm, OptionalJson(request): OptionalJson<StopVm>) -> Reply {
    vm.act(VmAction::Restart(stop_mode(request)?)).await
}

fn stop_mode(request: StopVm) -> Result<StopMode, Failure> {
    request.stop_mode().map_err(|message| {
        let detail = format!("/within_ms: {message}");
        Failure::new(ProblemCode::InvalidRequest, detail).on("/within_ms", message)
    })
}

/// Pause a VM: it stays in memory and does not execute.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/pause", tag = "vms",
    params(("vm" = String, Path, description = "Id or name")),
    responses((status = 202, description = "It is under way", body = VmAccepted)))]
pub(crate) async fn pause(vm: NamedVm) -> Reply {
    vm.act(VmAction::Pause).await
}

/// Let a paused VM go on, whoever has paused it.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/resume", tag = "vms",
    params(("vm" = String, Path, description = "Id or name")),
    responses((status = 202, description = "It is under way", body = VmAccepted)))]
pub(crate) async fn resume(vm: NamedVm) -> Reply {
    vm.act(VmAction::Resume).await
}

/// Press a VM's reset button.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/reset", tag = "vms",
    params(("vm" = String, Path, description = "Id or name")),
    responses((status = 202, description = "It is under way", body = VmAccepted)))]
pub(crate) async fn reset(vm: NamedVm) -> Reply {
    vm.act(VmAction::Reset).await
}

pub(super) fn accepted(change: &Change) -> Reply {
    let Outcome::Vm { vm, operation } = change.outcome else {
        return Err(unexpected(&change.outcome));
    };
    let vm = change.state.vm(vm);
    let open = change.state.operation(operation);
    // Gone only when 10,000 others have ended since a request that is now repeated.
    let open = open.ok_or_else(|| find::missing("operation", operation))?;
    let body = VmAccepted {
        operation: view::operation(&change.state, open),
        vm: vm.map(|vm| view::vm(&change.state, vm)),
    };
    let answer = Answer::json(StatusCode::ACCEPTED, &body).after(&change.state).follow(operation);
    Ok(match vm {
        Some(vm) => answer.etag(vm.changed),
        None => answer,
    })
}

/// Explain why a VM is where it is, or why it waits.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/explain", tag = "vms",
    params(
        ("vm" = String, Path, description = "Id or name"),
        ("limit" = Option<u32>, Query, description = "Most hosts to speak of, 1 to 1000"),
    ),
    responses((status = 200, description = "Reasons for and against", body = Explanation)))]
pub(crate) async fn explain(
    State(api): State<Shared>,
    Path(vm): Path<String>,
    mut params: Params,
) -> Reply {
    let limit = params.limit()?;
    let read = api.read_as(params).await?;
    let vm = find::vm(&read.state, &vm)?;
    Ok(Answer::ok(&explanation::explain(&read.state, vm, limit)).read_from(&read))
}

/// Show the newest part of a VM's serial console.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/console", tag = "vms",
    params(
        ("vm" = String, Path, description = "Id or name"),
        ("tail_bytes" = Option<u32>, Query, description = "Most bytes, up to 262144, the default"),
    ),
    responses((status = 200, description = "The bytes as the guest wrote them",
        body = Vec<u8>, content_type = "application/octet-stream")))]
pub(crate) async fn console(
    State(api): State<Shared>,
    Path(vm): Path<String>,
    mut params: Params,
) -> Reply {
    let tail = params.number("tail_bytes", 1..=CONSOLE_TAIL_BYTES_MAX as u64)?;
    let read = api.read_as(params).await?;
    let vm = find::vm(&read.state, &vm)?;
    let host = host_of(vm)?;
    let tail = tail.and_then(|tail| u32::try_from(tail).ok());
    let bytes_max = tail.unwrap_or(CONSOLE_TAIL_BYTES_MAX as u32);
    let request = Request::ConsoleTail { vm: vm.id, bytes_max };
    let (response, _) = api.peers.call(Peer::Host(host), Class::Console, &request).await?;
    let bytes = console_bytes(response)?;
    Ok(Answer::bytes(StatusCode::OK, "application/octet-stream", bytes).read_from(&read))
}

/// The host that can be asked about a VM.
pub(super) fn host_of(vm: &Vm) -> Result<HostId, Failure> {
    vm.host.ok_or_else(|| {
        let detail = format!("VM {} is not placed on a host yet", vm.name);
        Failure::new(ProblemCode::Conflict, detail).hint("see why with `vm explain`")
    })
}

fn console_bytes(response: Response) -> Result<Vec<u8>, Failure> {
    match response {
        Response::Console(bytes) => Ok(bytes),
        other => Err(no_answer(&other)),
    }
}

/// An answer of a host that is not the one asked for.
pub(super) fn no_answer(response: &Response) -> Failure {
    match response {
        Response::Refused(CallRefusal::NotFound(detail)) => {
            Failure::new(ProblemCode::NotFound, detail)
        }
        Response::Refused(refusal @ CallRefusal::Unavailable(_)) => {
            Failure::new(ProblemCode::Unavailable, format!("the host: {refusal}"))
        }
        Response::Refused(refusal @ CallRefusal::Busy) => {
            let detail = format!("the host: {refusal}");
            Failure::new(ProblemCode::TooManyRequests, detail).hint("try again in a moment")
        }
        Response::Refused(refusal) => {
            Failure::new(ProblemCode::BadAnswer, format!("the host: {refusal}"))
        }
        _ => Failure::new(ProblemCode::BadAnswer, "the host's answer makes no sense"),
    }
}

/// An outcome that the command cannot have.
pub(crate) fn unexpected(outcome: &Outcome) -> Failure {
    Failure::internal(format!("unexpected outcome {outcome:?}"))
}
