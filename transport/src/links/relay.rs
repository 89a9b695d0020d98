//! Sessions between hosts that cannot reach each other, through a member that both are connected to.
//!
//! The member passes on the packets of an ordinary session between the two hosts, so it can neither
//! read nor change the data. If it fails, the session continues through another member.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::HostId;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use tokio::time::timeout;

use super::Links;
use crate::driver::{IndirectRoute, TunnelPipe};
use crate::{ConnectError, Session};

/// Time for which only the direct way is tried. It covers a slow handshake and the fallback to TCP.
const HEAD_START: Duration = Duration::from_secs(3);

impl Links {
    /// Opens a session for a large transfer to `host`: at `addr` if it answers there, and otherwise
    /// through a member, in traffic class `class`.
    ///
    /// # Errors
    /// As for [`Endpoint::connect`](crate::Endpoint::connect).
    pub async fn connect_host(
        self: &Arc<Self>,
        host: HostId,
        addr: SocketAddr,
        class: TrafficClass,
    ) -> Result<Session, ConnectError> {
        let mut direct = pin!(self.endpoint.connect_for_bulk(addr, Some(Peer::Host(host))));
        let direct_error = match timeout(HEAD_START, &mut direct).await {
            // Another site can use the same subnet, so a stranger may answer.
            Ok(Err(
                error @ (ConnectError::Unreachable { .. } | ConnectError::Untrusted { .. }),
            )) => Some(error),
            Ok(connected) => return connected,
            Err(_) => None,
        };
        let links = Arc::clone(self);
        let relayed = async {
            let route =
                IndirectRoute::open(move || Arc::clone(&links).open_relay(host, class)).await?;
            self.endpoint.connect_relayed(host, route).await.map_err(|error| error.to_string())
        };
        let relay_error = match Box::pin(relayed).await {
            Ok(session) => {
                tracing::info!(%host, via = %session.remote_addr(), "reaching the host through a member");
                return Ok(session);
            }
            Err(error) => error,
        };
        let connected = match direct_error {
            Some(error) => Err(error),
            None => direct.await,
        };
        connected.map_err(|error| match error {
            ConnectError::Unreachable { addr, detail } => ConnectError::Unreachable {
                addr,
                detail: format!("{detail}; no relay: {relay_error}"),
            },
            other => other,
        })
    }

    /// Asks the members in turn, the leader last, because it has the most to do.
    async fn open_relay(
        self: Arc<Self>,
        to: HostId,
        class: TrafficClass,
    ) -> Result<TunnelPipe, String> {
        let (mut sessions, leader) = (self.sessions(), self.facts_tx.borrow().pacing.leader);
        // A member that has just failed must not come first each time.
        let first = rand::random_range(0..sessions.len().max(1));
        sessions.rotate_left(first);
        sessions.sort_by_key(|(member, _)| Some(*member) == leader);
        let (mut failure, request) =
            ("no member is connected".to_owned(), CallRequest::Relay { to });
        for (_, session) in sessions {
            failure = match timeout(HEAD_START, session.open_channel(class, &request)).await {
                Ok(Ok((CallResponse::Done, channel))) => return Ok(channel.into_pipe()),
                Ok(Ok((CallResponse::Rejected(rejection), _))) => rejection.to_string(),
                Ok(Ok(_)) | Err(_) => "the host does not answer the members".to_owned(),
                Ok(Err(error)) => error.to_string(),
            };
        }
        Err(failure)
    }
}
