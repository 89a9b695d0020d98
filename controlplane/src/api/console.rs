//! `/vms/{vm}/serial` and `/vms/{vm}/vnc`: a guest's console and screen, live, over a WebSocket;
//! `/vms/{vm}/screenshot`: the screen as it is now; `/vms/{vm}/guest`: what the guest says of itself.
//!
//! The member only copies: from the WebSocket to a channel of class `console` to the VM's host, and
//! back. Bytes are as the guest and the terminal, or the VNC viewer, wrote them.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::Path;
use axum::extract::State;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade, close_code};
use axum::http::StatusCode;
use axum::response::Response as HttpResponse;
use novacron_controlplane_core::State as Replicated;
use novacron_controlplane_core::command::Command;
use novacron_controlplane_core::verb;
use novacron_controlplane_core::vm::Vm;
use novacron_protocol::api::ProblemCode;
use novacron_protocol::host::Connectivity;
use novacron_protocol::limits::SCREENSHOT_BYTES_MAX;
use novacron_protocol::vm::{Display, GuestIdentity, Port};
use novacron_protocol::wire::Class;
use novacron_protocol::wire::call::{CallRefusal, Request, Response};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{HostId, UserId};
use novacron_transport::Channel;
use tokio::sync::watch;
use tokio::time::{Instant, interval_at, timeout};

use super::Shared;
use super::access::Caller;
use super::answer::{Answer, Reply};
use super::failure::Failure;
use super::find;
use super::input::Params;
use super::server::Stopping;
use super::vm::{NamedVm, no_answer};
use crate::cluster::Consistency;
use crate::peers::PeerError;

/// Largest message that a client may send: what somebody pastes.
const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// How often a client has to give a sign of life, and after how many such times without one it is
/// taken to be gone: a laptop that was closed says no goodbye.
const PING_EVERY: Duration = Duration::from_secs(20);
const PINGS_UNANSWERED_MAX: u32 = 3;

const LOST: &str = "the VM's host is not heard any more";

/// Talk to a guest over its serial console.
///
/// The answer is a WebSocket (RFC 6455) whose binary messages are a terminal's bytes. A console has one
/// user: whoever opens it takes it from whoever had it.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/serial", tag = "vms",
    params(("vm" = String, Path, description = "Id or name")),
    responses((status = 101, description = "The WebSocket")))]
pub(crate) async fn serial(
    vm: NamedVm,
    stopping: Stopping,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<HttpResponse, Failure> {
    open(vm, Port::Serial, stopping, upgrade).await
}

/// See a guest's screen, and use its keyboard and mouse.
///
/// The answer is a WebSocket (RFC 6455) whose binary messages are the RFB protocol (RFC 6143), which VNC
/// viewers speak. The VM needs the display `vnc`.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/vnc", tag = "vms",
    params(("vm" = String, Path, description = "Id or name")),
    responses((status = 101, description = "The WebSocket")))]
pub(crate) async fn vnc(
    vm: NamedVm,
    stopping: Stopping,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<HttpResponse, Failure> {
    open(vm, Port::Vnc, stopping, upgrade).await
}

/// Show a guest's screen as it is now.
///
/// The VM runs and has the display `vnc`.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/screenshot", tag = "vms",
    params(("vm" = String, Path, description = "Id or name")),
    responses((status = 200, description = "A picture", body = Vec<u8>, content_type = "image/png")))]
pub(crate) async fn screenshot(
    State(api): State<Shared>,
    caller: Caller,
    Path(vm): Path<String>,
    params: Params,
) -> Reply {
    let read = api.read_as(params).await?;
    let vm = find::vm(&read.state, &vm)?;
    let host = Peer::Host(host_of(&read.state, vm, Port::Vnc)?);
    let request = Request::Screenshot { vm: vm.id };
    let png = match api.peers.call(host, Class::Console, &request).await? {
        (Response::Picture, mut png) => png.read_to_end(SCREENSHOT_BYTES_MAX).await,
        (Response::Refused(CallRefusal::Rejected(why)), _) => return Err(refused(vm, &why)),
        (other, _) => return Err(no_answer(&other)),
    };
    let png = png.map_err(PeerError::from)?.to_vec();
    api.change(&caller, Command::RecordConsole { vm: vm.id, port: Port::Vnc }).await?;
    Ok(Answer::bytes(StatusCode::OK, "image/png", png).read_from(&read))
}

/// Show what a guest says of itself, which may be anything.
///
/// It needs the agent `qemu-ga` in the guest.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/guest", tag = "vms",
    params(("vm" = String, Path, description = "Id or name")),
    responses((status = 200, description = "Its words", body = GuestIdentity)))]
pub(crate) async fn guest(
    State(api): State<Shared>,
    Path(vm): Path<String>,
    params: Params,
) -> Reply {
    let read = api.read_as(params).await?;
    let vm = find::vm(&read.state, &vm)?;
    let host = Peer::Host(host_of(&read.state, vm, Port::Serial)?);
    match api.peers.call(host, Class::Command, &Request::Guest { vm: vm.id }).await? {
        (Response::Guest(guest), _) => Ok(Answer::ok(&guest).read_from(&read)),
        (Response::Refused(CallRefusal::Rejected(why)), _) => Err(refused(vm, &why)),
        (other, _) => Err(no_answer(&other)),
    }
}

/// The hypervisor does not do that to a guest.
fn refused(vm: &Vm, why: &str) -> Failure {
    Failure::new(ProblemCode::Conflict, format!("VM {}: {why}", vm.name))
}

async fn open(
    NamedVm { api, caller, name, .. }: NamedVm,
    port: Port,
    stopping: Stopping,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<HttpResponse, Failure> {
    let upgrade = upgrade.map_err(|error| {
        Failure::new(ProblemCode::InvalidHeader, error.body_text())
            .hint("this is a WebSocket; `novacron vm console` and `vm vnc` open one")
    })?;
    let read = api.read(Consistency::Linearizable).await?;
    let vm = find::vm(&read.state, &name)?;
    let host = Peer::Host(host_of(&read.state, vm, port)?);
    let busy = |_| Failure::new(ProblemCode::TooManyRequests, "too many consoles are open here");
    let turn = Arc::clone(&api.consoles).try_acquire_owned().map_err(busy)?;
    let session = api.peers.session(host).ok_or(PeerError::NotConnected(host))?;
    let request = Request::Console { vm: vm.id, port };
    let opened = session.open_channel(Class::Console, &request).await;
    let channel = match opened.map_err(PeerError::from)? {
        (Response::Done, channel) => channel,
        (Response::Refused(CallRefusal::Rejected(why)), _) => return Err(refused(vm, &why)),
        (Response::Refused(CallRefusal::Busy), _) => {
            let detail = "too many consoles are open on the VM's host";
            return Err(Failure::new(ProblemCode::TooManyRequests, detail));
        }
        (other, _) => return Err(no_answer(&other)),
    };
    api.change(&caller, Command::RecordConsole { vm: vm.id, port }).await?;
    let (states, user) = (api.cluster.watch(), caller.user);
    Ok(upgrade.max_message_size(MESSAGE_BYTES_MAX).on_upgrade(async move |mut socket| {
        let reason = tokio::select! {
            reason = splice(&mut socket, channel) => reason,
            () = deleted(states, user) => Some("the user was deleted"),
            () = stopping.cancelled() => Some("this member stops; connect again"),
        };
        if let Some(reason) = reason {
            let close = CloseFrame { code: close_code::AWAY, reason: reason.into() };
            // The client may be gone.
            let _ = send(&mut socket, Message::Close(Some(close))).await;
        }
        drop(turn);
    }))
}

/// Returns when there is no such user any more.
async fn deleted(mut states: watch::Receiver<Arc<Replicated>>, user: UserId) {
    let _ = states.wait_for(|state| state.user(user).is_none()).await;
}

/// The host on which there is somebody to talk to.
fn host_of(state: &Replicated, vm: &Vm, port: Port) -> Result<HostId, Failure> {
    let (name, status) = (&vm.name, vm.status(&state.observed(vm)));
    let refuse = |code, why: &str| Failure::new(code, format!("VM {name} {why}"));
    match (vm.host.and_then(|host| state.host(host)), verb::refusal_to_talk(status)) {
        (Some(host), why) if host.connectivity != Connectivity::Connected => {
            let failure = refuse(ProblemCode::NotConnected, why.unwrap_or("cannot be reached"));
            Err(failure.hint(format!("host {} is {}", host.name, host.connectivity)))
        }
        (Some(_), None) if port == Port::Vnc && vm.spec.display != Display::Vnc => {
            let failure = refuse(ProblemCode::Conflict, "has no screen");
            Err(failure.hint("set its display to `vnc` with `vm edit`"))
        }
        (Some(host), None) => Ok(host.id),
        (_, why) => {
            let failure = refuse(ProblemCode::Conflict, why.unwrap_or("has no host"));
            Err(failure.hint("`vm console --tail` prints what it wrote last"))
        }
    }
}

/// Copies both ways until one side ends; why, unless the client has.
async fn splice(socket: &mut WebSocket, channel: Channel) -> Option<&'static str> {
    let (mut shown, mut typed) = channel.split();
    let mut pings = interval_at(Instant::now() + PING_EVERY, PING_EVERY);
    let mut unanswered = 0;
    loop {
        tokio::select! {
            chunk = shown.chunk() => match chunk {
                Ok(Some(chunk)) => send(socket, Message::Binary(chunk)).await?,
                Ok(None) => return Some("the guest is off, or somebody else has opened it"),
                Err(_) => return Some(LOST),
            },
            message = socket.recv() => {
                unanswered = 0;
                let bytes = match message?.ok()? {
                    Message::Binary(bytes) => bytes,
                    Message::Text(text) => text.into(),
                    // The library answers pings.
                    Message::Ping(_) | Message::Pong(_) => continue,
                    Message::Close(_) => return None,
                };
                if typed.write(bytes).await.is_err() {
                    return Some(LOST);
                }
            }
            _ = pings.tick() => {
                if unanswered == PINGS_UNANSWERED_MAX {
                    return None;
                }
                unanswered += 1;
                send(socket, Message::Ping(Default::default())).await?;
            }
        }
    }
}

/// `None` when the client is gone, or has taken nothing for as long as one that says nothing may.
async fn send(socket: &mut WebSocket, message: Message) -> Option<()> {
    timeout(PING_EVERY * PINGS_UNANSWERED_MAX, socket.send(message)).await.ok()?.ok()
}
