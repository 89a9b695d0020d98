//! Handlers for a VM's serial console, VNC display, TCP ports, screenshot and guest agent information.
//!
//! Clients connect to a console over a WebSocket. This member relays the bytes unchanged between
//! the client and the VM's host, using the transport's `console` traffic class.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade, close_code};
use axum::http::StatusCode;
use axum::response::Response as HttpResponse;
use futures_util::{Sink, SinkExt as _, StreamExt as _};
use novacron_api::ProblemCode;
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::VmCommand;
use novacron_controlplane_core::resources::vm::{Vm, action};
use novacron_protocol::HostId;
use novacron_protocol::host::Connectivity;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::limits::{CONSOLE_TAIL_BYTES_MAX, SCREENSHOT_BYTES_MAX};
use novacron_protocol::scheduling::cloud::Capability;
use novacron_protocol::vm::{ConsoleKind, DisplayKind, GuestIdentity};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_transport::Channel;
use tokio::time::{Instant, interval_at, timeout};

use crate::api::auth::revocation::revoked;
use crate::api::find;
use crate::api::http::problem::unexpected_response;
use crate::api::http::{ApiError, ApiResponse, ApiResult, ShutdownSignal};
use crate::api::request::RequestContext;
use crate::peers::PeerError;

/// Maximum size of a WebSocket message from the client, large enough for pasted text.
const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// Interval between WebSocket pings, which detect clients that vanish without closing the
/// connection.
const PING_INTERVAL: Duration = Duration::from_secs(20);
const PINGS_UNANSWERED_MAX: u32 = 3;

/// A WebSocket close code and its text. RFC 6455 leaves the codes from 4000 to applications.
type CloseReason = (u16, &'static str);

const GUEST_CLOSED: CloseReason = (4000, "the VM stopped, restarted or migrated");
const PORT_CLOSED: CloseReason = (close_code::NORMAL, "");
const HOST_UNREACHABLE: CloseReason = (4001, "the VM's host became unreachable");
const ACCESS_REVOKED: CloseReason =
    (close_code::POLICY, "access was revoked, or this member has no leader");
const MEMBER_STOPPING: CloseReason =
    (close_code::RESTART, "this member is shutting down; reconnect");

/// Get the most recent output of a VM's serial console.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/console", operation_id = "console",
    params(("tail_bytes" = Option<u32>, Query,
        description = "Maximum number of bytes; the default and limit is 262144")),
    responses((status = 200, description = "The raw console output",
        body = Vec<u8>, content_type = "application/octet-stream")))]
pub(crate) async fn tail(mut ctx: RequestContext) -> ApiResult {
    let tail = ctx.params.number("tail_bytes", 1..=CONSOLE_TAIL_BYTES_MAX as u64)?;
    let read = ctx.read().await?;
    let vm = find::vm(&read.state, ctx.project(), &ctx.target)?;
    read.state.require_capability(vm, Capability::Console)?;
    let host = find::host_of(vm)?;
    let tail = tail.and_then(|tail| u32::try_from(tail).ok());
    let bytes_max = tail.unwrap_or(CONSOLE_TAIL_BYTES_MAX as u32);
    let request = CallRequest::ConsoleTail { vm: vm.meta.id, bytes_max };
    let (response, _) =
        ctx.api.peers.call(Peer::Host(host), TrafficClass::Console, &request).await?;
    let CallResponse::Console(bytes) = response else { return Err(unexpected_response(&response)) };
    Ok(ApiResponse::bytes(StatusCode::OK, "application/octet-stream", bytes).read_from(&read))
}

/// Connect to a VM's serial console.
///
/// Upgrades to a WebSocket (RFC 6455) whose binary messages carry terminal bytes. All clients see
/// the output and may type.
///
/// Close codes: 4000 if the VM stopped, restarted or migrated; 4001 if its host became unreachable;
/// 1012 if this member is shutting down; 1008 if access was revoked or cannot be confirmed.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/serial",
    params(("history" = Option<bool>, Query,
        description = "Send up to 32 KiB of earlier output as the first message, even if empty")),
    responses((status = 101, description = "The connection is upgraded to a WebSocket")))]
pub(crate) async fn serial(
    ctx: RequestContext,
    stopping: ShutdownSignal,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<HttpResponse, ApiError> {
    open(ctx, ConsoleKind::Serial, stopping, upgrade).await
}

/// Connect to a VM's VNC display.
///
/// Upgrades to a WebSocket (RFC 6455) whose binary messages carry the RFB protocol (RFC 6143). The
/// VM's `display` must be `vnc`. Several clients may connect. The close codes are those of the
/// serial console.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/vnc",
    responses((status = 101, description = "The connection is upgraded to a WebSocket")))]
pub(crate) async fn vnc(
    ctx: RequestContext,
    stopping: ShutdownSignal,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<HttpResponse, ApiError> {
    open(ctx, ConsoleKind::Vnc, stopping, upgrade).await
}

/// Connect to a TCP port of a VM.
///
/// Upgrades to a WebSocket (RFC 6455) whose binary messages carry the connection's bytes. An empty
/// message ends the client's direction. The VM's host connects to the guest, so it needs an IPv4
/// address on the guest's network, and the VM's security groups apply.
///
/// The close code is 1000 if the guest has closed the connection, and otherwise as for the serial console.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/tcp",
    params(("port" = Option<u16>, Query, minimum = 1, maximum = 65535, description = "The guest's port; the default is 22")),
    responses((status = 101, description = "The connection is upgraded to a WebSocket")))]
pub(crate) async fn tcp(
    mut ctx: RequestContext,
    stopping: ShutdownSignal,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<HttpResponse, ApiError> {
    let port = ctx.params.number("port", 1..=u16::MAX.into())?.and_then(|it| it.try_into().ok());
    open(ctx, ConsoleKind::Port(port.unwrap_or(22)), stopping, upgrade).await
}

/// Take a screenshot of a VM.
///
/// The VM must be running and its `display` must be `vnc`.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/screenshot",
    responses((status = 200, description = "The screenshot as a PNG image",
        body = Vec<u8>, content_type = "image/png")))]
pub(crate) async fn screenshot(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let vm = find::vm(&read.state, ctx.project(), &ctx.target)?;
    read.state.require_capability(vm, Capability::Console)?;
    let host = Peer::Host(host_of(&read.state, vm, ConsoleKind::Vnc)?);
    let request = CallRequest::Screenshot { vm: vm.meta.id };
    let png = match ctx.api.peers.call(host, TrafficClass::Console, &request).await? {
        (CallResponse::Screenshot, mut png) => png.read_to_end(SCREENSHOT_BYTES_MAX).await,
        (CallResponse::Rejected(CallRejection::Rejected(reason)), _) => {
            return Err(rejected_by_host(vm, &reason));
        }
        (other, _) => return Err(unexpected_response(&other)),
    };
    let png = png.map_err(PeerError::from)?.to_vec();
    ctx.change(VmCommand::RecordConsole { vm: vm.meta.id, port: ConsoleKind::Vnc }).await?;
    Ok(ApiResponse::bytes(StatusCode::OK, "image/png", png).read_from(&read))
}

/// Show information reported by the guest agent.
///
/// Requires `qemu-ga` in the guest. The guest controls these values, so treat them as untrusted.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/guest",
    responses((status = 200, description = "Host name, OS and IP addresses reported by the guest agent",
        body = GuestIdentity)))]
pub(crate) async fn guest(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let vm = find::vm(&read.state, ctx.project(), &ctx.target)?;
    read.state.require_capability(vm, Capability::GuestAgent)?;
    let host = host_of(&read.state, vm, ConsoleKind::Serial)?;
    match ctx.call_host(host, &CallRequest::Guest { vm: vm.meta.id }).await? {
        CallResponse::Guest(guest) => Ok(ApiResponse::ok(&guest).read_from(&read)),
        CallResponse::Rejected(CallRejection::Rejected(reason)) => {
            Err(rejected_by_host(vm, &reason))
        }
        other => Err(unexpected_response(&other)),
    }
}

/// Builds the error for a request that the VM's hypervisor rejected.
pub(super) fn rejected_by_host(vm: &Vm, reason: &str) -> ApiError {
    ApiError::new(ProblemCode::Conflict, format!("VM {}: {reason}", vm.meta.name))
}

async fn open(
    mut ctx: RequestContext,
    port: ConsoleKind,
    stopping: ShutdownSignal,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<HttpResponse, ApiError> {
    let upgrade = upgrade.map_err(|error| {
        ApiError::new(ProblemCode::InvalidHeader, error.body_text())
            .hint("this route requires a WebSocket; use `novacron vm console` or `novacron vm vnc`")
    })?;
    let wants_history = port == ConsoleKind::Serial && ctx.params.flag("history")?;
    let read = ctx.read_latest().await?;
    let vm = find::vm(&read.state, ctx.project(), &ctx.target)?;
    read.state.require_capability(vm, Capability::Console)?;
    let host = Peer::Host(host_of(&read.state, vm, port)?);
    let busy = |_| {
        ApiError::new(ProblemCode::TooManyRequests, "too many consoles are open on this member")
    };
    let user_permit = ctx.api.limits.admit_stream(ctx.caller.user)?;
    let permit = Arc::clone(&ctx.api.consoles).try_acquire_owned().map_err(busy)?;
    let request = CallRequest::Console { vm: vm.meta.id, port };
    let opened = ctx.api.peers.open_channel(host, TrafficClass::Console, &request);
    let (history, channel) = match opened.await? {
        (CallResponse::Done, channel) => (Vec::new(), channel),
        (CallResponse::Console(history), channel) => (history, channel),
        (CallResponse::Rejected(CallRejection::Rejected(reason)), _) => {
            // The failure tells the caller that the port is closed, so a scan must leave a trace.
            if matches!(port, ConsoleKind::Port(_)) {
                let action = format!("failed connection to the {port}");
                ctx.change(VmCommand::RecordGuestAccess { vm: vm.meta.id, action }).await?;
            }
            return Err(rejected_by_host(vm, &reason));
        }
        (CallResponse::Rejected(CallRejection::Busy), _) => {
            let detail = "too many consoles are open on the VM's host";
            return Err(ApiError::new(ProblemCode::TooManyRequests, detail));
        }
        (other, _) => return Err(unexpected_response(&other)),
    };
    ctx.change(VmCommand::RecordConsole { vm: vm.meta.id, port }).await?;
    let (cluster, caller) = (ctx.api.cluster.clone(), ctx.caller.clone());
    let revoked = revoked(cluster, ctx.api.clock, caller, Verb::Connect, AccessKind::Vms);
    Ok(upgrade.max_message_size(MESSAGE_BYTES_MAX).on_upgrade(async move |mut socket| {
        if wants_history && send(&mut socket, Message::Binary(history.into())).await.is_none() {
            return;
        }
        let reason = tokio::select! {
            reason = splice(&mut socket, channel, port) => reason,
            () = revoked => Some(ACCESS_REVOKED),
            () = stopping.cancelled() => Some(MEMBER_STOPPING),
        };
        if let Some((code, reason)) = reason {
            let close = CloseFrame { code, reason: reason.into() };
            // Ignore a failure to send the close frame: the client may already have disconnected.
            let _ = send(&mut socket, Message::Close(Some(close))).await;
        }
        drop((permit, user_permit));
    }))
}

/// Returns the VM's host, or an error if the host is unreachable or the console selected by `port`
/// (serial or VNC) is unavailable.
pub(super) fn host_of(state: &State, vm: &Vm, port: ConsoleKind) -> Result<HostId, ApiError> {
    let (name, status) = (&vm.meta.name, vm.display_status(&state.observed(vm)));
    let reject = |code, reason: &str| ApiError::new(code, format!("VM {name} {reason}"));
    match (vm.status.host.and_then(|host| state.host(host)), action::console_rejection(status)) {
        (Some(host), reason) if host.status.connectivity != Connectivity::Connected => {
            let failure = reject(ProblemCode::NotConnected, reason.unwrap_or("cannot be reached"));
            Err(failure.hint(format!("host {} is {}", host.meta.name, host.status.connectivity)))
        }
        (Some(_), None)
            if port == ConsoleKind::Vnc && vm.spec.platform().display != DisplayKind::Vnc =>
        {
            let failure = reject(ProblemCode::Conflict, "has no display");
            Err(failure.hint("set its display to `vnc` with `vm edit`"))
        }
        (Some(host), None) => Ok(host.meta.id),
        (_, reason) => {
            let failure = reject(ProblemCode::Conflict, reason.unwrap_or("has no host"));
            Err(failure.hint("`vm console --tail` prints the most recent console output"))
        }
    }
}

/// Relays bytes in both directions until one side closes. Returns the close reason, or `None` if
/// the client disconnected.
async fn splice(
    socket: &mut WebSocket,
    channel: Channel,
    port: ConsoleKind,
) -> Option<CloseReason> {
    let ((mut to_client, mut from_client), (mut output, input)) = (socket.split(), channel.split());
    let is_port = matches!(port, ConsoleKind::Port(_));
    let unanswered = AtomicU32::new(0);
    // Each direction has its own loop, because a client may stop reading while it is sending.
    let downstream = async {
        let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
        loop {
            let message = tokio::select! {
                chunk = output.chunk() => match chunk {
                    Ok(Some(chunk)) => Message::Binary(chunk),
                    Ok(None) => return Some(if is_port { PORT_CLOSED } else { GUEST_CLOSED }),
                    Err(_) => return Some(HOST_UNREACHABLE),
                },
                _ = pings.tick() => match unanswered.fetch_add(1, Ordering::Relaxed) {
                    PINGS_UNANSWERED_MAX => return None,
                    _ => Message::Ping(Default::default()),
                },
            };
            send(&mut to_client, message).await?;
        }
    };
    let upstream = async {
        let mut input = Some(input);
        loop {
            let message = from_client.next().await?.ok()?;
            unanswered.store(0, Ordering::Relaxed);
            let bytes = match message {
                Message::Binary(bytes) => bytes,
                Message::Text(text) => text.into(),
                // Ignore pings here, because the WebSocket library answers them automatically.
                Message::Ping(_) | Message::Pong(_) => continue,
                Message::Close(_) => {
                    // The next read sends the reply that completes the closing handshake.
                    let _ = timeout(PING_INTERVAL, from_client.next()).await;
                    return None;
                }
            };
            if let Some(input) = input.take_if(|_| is_port && bytes.is_empty()) {
                input.finish();
            } else if let Some(input) = &mut input
                && input.write(bytes).await.is_err()
            {
                return Some(HOST_UNREACHABLE);
            }
        }
    };
    tokio::select! {
        reason = downstream => reason,
        reason = upstream => reason,
    }
}

/// Sends a message. Returns `None` if the client disconnected or did not read within the ping
/// timeout.
async fn send(socket: &mut (impl Sink<Message> + Unpin), message: Message) -> Option<()> {
    timeout(PING_INTERVAL * PINGS_UNANSWERED_MAX, socket.send(message)).await.ok()?.ok()
}
