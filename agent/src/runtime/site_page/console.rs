//! Relays a guest's console over a WebSocket, with the messages and close codes of the members' API.

use std::time::Duration;

use axum::extract::ws::{CloseFrame, Message, WebSocket, close_code};
use bytes::Bytes;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::time::{Instant, interval_at, timeout};

use crate::control::rpc::OpenConsole;

/// Interval between pings, which detect a client that has vanished.
const PING_INTERVAL: Duration = Duration::from_secs(20);
const PINGS_UNANSWERED_MAX: u32 = 3;
const READ_BYTES: usize = 32 << 10;

/// A WebSocket close code and its text.
type CloseReason = (u16, &'static str);

const GUEST_CLOSED: CloseReason = (4000, "the VM stopped, restarted or migrated");
const REVOKED: CloseReason = (close_code::POLICY, "the credential was revoked");

/// Relays bytes until one side closes or `revoked` completes. A console's history goes first.
pub(super) async fn relay(
    mut socket: WebSocket,
    console: OpenConsole,
    revoked: impl Future<Output = ()>,
) {
    let OpenConsole { socket: guest, history, permit } = console;
    let reason = tokio::select! {
        reason = splice(&mut socket, guest, history) => reason,
        () = revoked => Some(REVOKED),
    };
    drop(permit);
    if let Some((code, reason)) = reason {
        let close = CloseFrame { code, reason: reason.into() };
        // The client may already have disconnected.
        let _ = send(&mut socket, Message::Close(Some(close))).await;
    }
}

/// Returns `None` if the client disconnected.
async fn splice(
    socket: &mut WebSocket,
    mut guest: UnixStream,
    history: Option<Vec<u8>>,
) -> Option<CloseReason> {
    if let Some(history) = history {
        send(socket, Message::Binary(history.into())).await?;
    }
    let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    let (mut buffer, mut unanswered) = (vec![0; READ_BYTES], 0);
    loop {
        tokio::select! {
            read = guest.read(&mut buffer) => {
                let Ok(len @ 1..) = read else { return Some(GUEST_CLOSED) };
                send(socket, Message::Binary(Bytes::copy_from_slice(&buffer[..len]))).await?;
            }
            message = socket.recv() => {
                unanswered = 0;
                // The WebSocket library answers pings and close frames.
                if let Message::Binary(bytes) = message?.ok()?
                    && guest.write_all(&bytes).await.is_err()
                {
                    return Some(GUEST_CLOSED);
                }
            }
            _ = pings.tick() => {
                if unanswered == PINGS_UNANSWERED_MAX {
                    return None;
                }
                unanswered += 1;
                send(socket, Message::Ping(Bytes::new())).await?;
            }
        }
    }
}

/// Returns `None` if the client disconnected or has stopped reading.
async fn send(socket: &mut WebSocket, message: Message) -> Option<()> {
    timeout(PING_INTERVAL * PINGS_UNANSWERED_MAX, socket.send(message)).await.ok()?.ok()
}
