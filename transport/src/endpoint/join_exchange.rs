//! The member's side of the join protocol.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::encoding::codec;
use novacron_protocol::limits::HELLO_BYTES_MAX;
use novacron_protocol::wire::join::{AdmissionRequest, JoinResponse};

use crate::close::CloseReason;
use crate::dns::ResolveError;
use crate::driver::SendStream;
use crate::session::SessionError;
use crate::session::connection::PeerConnection;
use crate::session::writer::framed;

/// Why a join request got no response. A rejection is a response, not an error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    #[error(transparent)]
    Unresolved(#[from] ResolveError),
    /// The member did not respond. Retry, possibly with another member.
    #[error("cannot reach {addr}: {detail}")]
    Unreachable { addr: SocketAddr, detail: String },
    /// The member does not answer directly, and a proxy or a captive portal is in the way.
    #[error(transparent)]
    Blocked(crate::web::WebError),
    /// The server does not belong to the token's cluster. Do not retry.
    #[error("{addr} does not belong to the token's cluster: {detail}")]
    WrongCluster { addr: SocketAddr, detail: String },
    #[error("protocol violation by {addr}: {detail}")]
    Violation { addr: SocketAddr, detail: String },
}

/// A join request awaiting its response. Dropping it closes the connection, and the joining node
/// retries.
#[derive(Debug)]
pub struct JoinExchange {
    request: AdmissionRequest,
    writer: SendStream,
    connection: Arc<PeerConnection>,
}

/// How long a member waits for its response to be delivered.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

impl JoinExchange {
    /// Reads the join request from a new connection.
    pub(crate) async fn receive(connection: Arc<PeerConnection>) -> Result<Self, SessionError> {
        let (send, frame) = connection.accept_first_request().await?;
        let request = codec::decode(&frame, HELLO_BYTES_MAX)
            .map_err(|error| connection.protocol_violation(error))?;
        Ok(Self { request, writer: send, connection })
    }

    pub fn request(&self) -> &AdmissionRequest {
        &self.request
    }

    pub fn remote_addr(&self) -> SocketAddr {
        self.connection.quic.remote_address()
    }

    /// Sends the response and waits for its delivery.
    ///
    /// # Errors
    /// [`JoinError`] if the response is too large or the joining node is unreachable.
    pub async fn respond(mut self, respond: &JoinResponse) -> Result<(), JoinError> {
        let addr = self.remote_addr();
        let frame = framed(None, respond)
            .map_err(|error| JoinError::Violation { addr, detail: error.to_string() })?;
        let gone = |detail: &str| JoinError::Unreachable { addr, detail: detail.into() };
        self.writer.write_last(frame).await.map_err(|error| gone(&error.to_string()))?;
        tokio::time::timeout(RESPONSE_TIMEOUT, self.writer.stopped())
            .await
            .map_err(|_| gone("the joining node did not acknowledge the response"))
    }
}

impl Drop for JoinExchange {
    fn drop(&mut self) {
        self.connection.close(CloseReason::Finished);
    }
}
