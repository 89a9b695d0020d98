//! A QUIC connection that remembers why this side closed it.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use novacron_protocol::limits::HELLO_BYTES_MAX;
use novacron_protocol::wire::TrafficClass;
use quinn::{ConnectionError, VarInt};

use super::SessionError;
use super::reader::FrameReader;
use crate::close::CloseReason;
use crate::driver::{self, SendStream, WriteError};

/// Why a whole endpoint was closed; shared by its connections.
pub(crate) type EndpointClosing = Arc<OnceLock<CloseReason>>;

/// A QUIC connection whose failures are reported as [`SessionError`]s.
#[derive(Debug)]
pub(crate) struct PeerConnection {
    pub(crate) quic: driver::QuicConnection,
    reason: OnceLock<CloseReason>,
    endpoint: EndpointClosing,
}

impl PeerConnection {
    pub(crate) fn new(quic: driver::QuicConnection, endpoint: EndpointClosing) -> Arc<Self> {
        Arc::new(Self { quic, reason: OnceLock::new(), endpoint })
    }

    /// Reads the client's hello or join request, and returns it with the stream for the response.
    pub(crate) async fn accept_first_request(&self) -> Result<(SendStream, Bytes), SessionError> {
        let opened = self.quic.accept_bi(TrafficClass::Command).await;
        let (send, recv) = opened.map_err(|error| self.session_error(error))?;
        let frame = FrameReader::new(recv, HELLO_BYTES_MAX).expect_frame().await;
        Ok((send, frame.map_err(|failure| self.protocol_violation(failure))?))
    }

    /// Closes the connection immediately. Only the first reason is recorded.
    pub(crate) fn close(&self, reason: CloseReason) {
        let reason = self.reason.get_or_init(|| reason);
        self.quic.close(VarInt::from_u32(reason.code()), reason.text().as_bytes());
    }

    /// Closes the connection because the peer violated the protocol.
    pub(crate) fn protocol_violation(&self, detail: impl std::fmt::Display) -> SessionError {
        let detail = detail.to_string();
        tracing::warn!(peer = %self.quic.remote_address(), "closing session after protocol violation: {detail}");
        self.close(CloseReason::Violation(detail));
        self.ended().unwrap_or(SessionError::Closed(CloseReason::Finished))
    }

    /// Whether this side ended the connection.
    pub(crate) fn closed_here(&self) -> bool {
        matches!(self.quic.close_reason(), Some(ConnectionError::LocallyClosed))
    }

    /// Returns why the connection ended, or `None` if it is open.
    pub(crate) fn ended(&self) -> Option<SessionError> {
        self.quic.close_reason().map(|error| self.session_error(error))
    }

    /// Waits until the connection ends and returns the reason.
    pub(crate) async fn closed(&self) -> SessionError {
        let error = self.quic.closed().await;
        self.session_error(error)
    }

    /// Converts a write result, treating a peer that stopped reading as success.
    pub(crate) fn ignore_stopped(
        &self,
        written: Result<(), WriteError>,
    ) -> Result<(), SessionError> {
        match written {
            Ok(()) | Err(WriteError::Stopped) => Ok(()),
            Err(WriteError::ConnectionLost(error)) => Err(self.session_error(error)),
        }
    }

    pub(crate) fn session_error(&self, error: ConnectionError) -> SessionError {
        match error {
            ConnectionError::LocallyClosed => {
                let reason = self.reason.get().or_else(|| self.endpoint.get());
                SessionError::Closed(reason.cloned().unwrap_or(CloseReason::Finished))
            }
            ConnectionError::ApplicationClosed(close) => SessionError::Closed(
                CloseReason::from_wire(close.error_code.into_inner(), &close.reason),
            ),
            ConnectionError::TimedOut => SessionError::Lost("the peer timed out".into()),
            ConnectionError::Reset => SessionError::Lost("the peer was restarted".into()),
            other => SessionError::Lost(other.to_string()),
        }
    }
}
