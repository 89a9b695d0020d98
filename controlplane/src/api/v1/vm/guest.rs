//! Handlers that run commands and transfer files through a VM's guest agent.

use novacron_api::ProblemCode;
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::VmCommand;
use novacron_controlplane_core::resources::event::{EventKind, EventScope};
use novacron_protocol::Millis;
use novacron_protocol::limits::{
    GUEST_ARGS_BYTES_MAX, GUEST_CHUNK_BYTES_MAX, GUEST_STDIN_BYTES_MAX, TEXT_LEN_MAX,
};
use novacron_protocol::scheduling::cloud::Capability;
use novacron_protocol::types::bound::{Limited as _, line};
use novacron_protocol::vm::ConsoleKind;
use novacron_protocol::vm::guest_access::{
    GuestCommand, GuestFileChunk, GuestProcess, GuestRequest, GuestResponse,
};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;

use super::console::{host_of, rejected_by_host};
use crate::api::find;
use crate::api::http::extract::check_bounds;
use crate::api::http::problem::unexpected_response;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;

/// A user's accesses to one file share an audit event for this long, so that the chunks of a large
/// file do not evict other events.
const AUDIT_INTERVAL: Millis = Millis(60_000);
/// Number of recent audit events that are searched for an earlier access to a file.
const AUDIT_LOOKBACK: usize = 64;

/// Start a program in a guest.
///
/// Requires `qemu-ga` in the guest, and runs with its privileges. A repeated idempotency key gets
/// status 409, because the program may already have run.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/exec", request_body = GuestCommand,
    responses((status = 200, description = "The process has started", body = GuestProcess)))]
pub(crate) async fn exec(ctx: RequestContext, Json(command): Json<GuestCommand>) -> ApiResult {
    check_bounds("", &command)?;
    // Allow five bytes per argument for its encoded length.
    let args_bytes: usize = command.args.iter().map(|arg| arg.len() + 5).sum();
    check_size("/args", args_bytes, GUEST_ARGS_BYTES_MAX)?;
    check_size("/stdin", command.stdin.0.len(), GUEST_STDIN_BYTES_MAX)?;
    let state = ctx.read_latest().await?.state;
    if ctx.previous_outcome(&state)?.is_some() {
        let detail = "an earlier attempt of this request may have started the program";
        return Err(ApiError::new(ProblemCode::Conflict, detail)
            .hint("check the guest before you run the program again"));
    }
    forward(&ctx, &state, GuestRequest::Exec(command)).await
}

/// Get the status and output of a program in a guest.
///
/// The guest agent returns the result of a finished process only once.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/exec", operation_id = "exec_status",
    params(("pid" = u64, Query, description = "Process id in the guest")),
    responses((status = 200, description = "The process", body = GuestProcess)))]
pub(crate) async fn poll(mut ctx: RequestContext) -> ApiResult {
    let pid = ctx.params.number("pid", 0..=u64::MAX)?;
    let pid = pid.ok_or_else(|| ApiError::invalid("/pid", "is required"))?;
    let state = ctx.read().await?.state;
    forward(&ctx, &state, GuestRequest::Poll { pid }).await
}

/// Read part of a file in a guest.
///
/// Returns 256 KiB, or less at the end of the file. Requires `qemu-ga` in the guest.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/file", operation_id = "read_file",
    params(
        ("path" = String, Query, description = "Absolute path in the guest"),
        ("offset" = Option<u64>, Query, description = "Position in the file, in bytes"),
    ),
    responses((status = 200, description = "The data", body = GuestFileChunk)))]
pub(crate) async fn read(mut ctx: RequestContext) -> ApiResult {
    let path = ctx.params.text("path")?.unwrap_or_default();
    let offset = ctx.params.number("offset", 0..=u64::MAX)?.unwrap_or(0);
    check_file(&path)?;
    let state = ctx.read().await?.state;
    // A repeated request reads again, so its idempotency key must not skip the audit event.
    ctx.caller.request = None;
    forward(&ctx, &state, GuestRequest::Read { path, offset }).await
}

/// Write part of a file in a guest.
///
/// A write at offset 0 first creates or truncates the file. Requires `qemu-ga` in the guest.
#[utoipa::path(put, path = "/api/v1/vms/{vm}/file", operation_id = "write_file",
    request_body = GuestFileChunk,
    responses((status = 204, description = "The data is written")))]
pub(crate) async fn write(mut ctx: RequestContext, Json(chunk): Json<GuestFileChunk>) -> ApiResult {
    check_file(&chunk.path)?;
    check_size("/data", chunk.data.0.len(), GUEST_CHUNK_BYTES_MAX)?;
    let state = ctx.read_latest().await?.state;
    // A repeated request writes again, so its idempotency key must not skip the audit event.
    ctx.caller.request = None;
    forward(&ctx, &state, GuestRequest::Write(chunk)).await
}

/// Records `request` in the audit log, then sends it to the VM's host.
async fn forward(ctx: &RequestContext, state: &State, request: GuestRequest) -> ApiResult {
    let vm = find::vm(state, ctx.project(), &ctx.target)?;
    state.require_capability(vm, Capability::GuestAgent)?;
    let host = Peer::Host(host_of(state, vm, ConsoleKind::Serial)?);
    let unless_audited =
        |action: String| (!is_audited(ctx, state, &format!("{vm}: {action}"))).then_some(action);
    let action = match &request {
        // Arguments are left out, because they may hold secrets.
        GuestRequest::Exec(command) => Some(format!("request to run {}", command.program)),
        GuestRequest::Poll { .. } => None,
        GuestRequest::Read { path, .. } => unless_audited(format!("request to read {path}")),
        GuestRequest::Write(chunk) => unless_audited(format!("request to write {}", chunk.path)),
    };
    if let Some(action) = action {
        ctx.change(VmCommand::RecordGuestAccess { vm: vm.meta.id, action }).await?;
    }
    let request = CallRequest::GuestAccess { vm: vm.meta.id, request };
    match ctx.api.peers.call(host, TrafficClass::Console, &request).await?.0 {
        CallResponse::GuestAccess(response) => Ok(match response {
            GuestResponse::Process(process) => ApiResponse::ok(&process),
            GuestResponse::Read(chunk) => ApiResponse::ok(&chunk),
            GuestResponse::Written => ApiResponse::empty(),
        }),
        CallResponse::Rejected(CallRejection::Rejected(why)) => Err(rejected_by_host(vm, &why)),
        other => Err(unexpected_response(&other)),
    }
}

/// Returns whether the caller caused a guest access event with `message` within [`AUDIT_INTERVAL`].
fn is_audited(ctx: &RequestContext, state: &State, message: &str) -> bool {
    let (events, now) = (state.events(), ctx.api.clock.timestamp());
    let since = events.before_newest(EventScope::Audit, AUDIT_LOOKBACK);
    events.after(EventScope::Audit, since).into_iter().flatten().any(|event| {
        event.kind == EventKind::VmGuestAccessed
            && event.actor == ctx.caller.actor
            && event.message == message
            && now - event.at < AUDIT_INTERVAL
    })
}

fn check_file(path: &str) -> Result<(), ApiError> {
    if !path.starts_with(['/', '\\']) && path.get(1..2) != Some(":") {
        return Err(ApiError::invalid("/path", "must be an absolute path"));
    }
    path.breach(&line(1, TEXT_LEN_MAX))
        .map_or(Ok(()), |message| Err(ApiError::invalid("/path", message)))
}

fn check_size(pointer: &str, bytes: usize, max: usize) -> Result<(), ApiError> {
    if bytes > max {
        let message = format!("must be at most {max} bytes");
        return Err(ApiError::invalid(pointer, message));
    }
    Ok(())
}
