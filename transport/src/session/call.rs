//! Remote calls: one request and one response on a dedicated bidirectional stream.

use std::sync::Arc;

use bytes::Bytes;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use tokio::io::AsyncRead;
use tokio::sync::Semaphore;

use crate::driver::SendStream;
use crate::session::SessionError;
use crate::session::body::{self, Body};
use crate::session::channel::{Channel, ChannelReader, ChannelWriter};
use crate::session::connection::PeerConnection;
use crate::session::reader::FrameReader;
use crate::session::writer::framed;

/// A request from the peer. If it is dropped without a response, the caller gets
/// [`SessionError::NoResponse`].
#[derive(Debug)]
pub struct IncomingCall {
    class: TrafficClass,
    request: CallRequest,
    body: Body,
    stream: SendStream,
    connection: Arc<PeerConnection>,
    bodies: Arc<Semaphore>,
}

impl IncomingCall {
    pub(crate) fn new(
        class: TrafficClass,
        request: CallRequest,
        reader: FrameReader,
        mut stream: SendStream,
        connection: Arc<PeerConnection>,
        bodies: Arc<Semaphore>,
    ) -> Self {
        let body = Body::new(reader, Arc::clone(&connection));
        stream.set_class(class);
        Self { class, request, body, stream, connection, bodies }
    }

    pub fn class(&self) -> TrafficClass {
        self.class
    }

    pub fn request(&self) -> &CallRequest {
        &self.request
    }

    /// Returns the request body, for example a snapshot.
    pub fn body(&mut self) -> &mut Body {
        &mut self.body
    }

    /// Resolves when the caller cancels the call.
    pub fn abandoned(&self) -> impl Future<Output = ()> + Send + 'static {
        self.stream.stopped()
    }

    /// Queues the response, without waiting for its delivery.
    ///
    /// # Errors
    /// [`SessionError`] if the response is too large or the session has ended.
    pub async fn respond(mut self, response: &CallResponse) -> Result<(), SessionError> {
        let written = self.stream.write_last(framed(None, response)?).await;
        self.connection.ignore_stopped(written)
    }

    /// Sends the response followed by `body`. Waits while too many bodies are being sent to this
    /// peer.
    ///
    /// # Errors
    /// As for [`Self::respond`], and if reading `body` fails or the peer stalls. The peer then sees
    /// an aborted body.
    pub async fn respond_with_body(
        mut self,
        response: &CallResponse,
        body: impl AsyncRead + Send + Unpin,
    ) -> Result<(), SessionError> {
        self.write_response(response).await?;
        let _permit = self.bodies.acquire().await.expect("the semaphore is never closed");
        body::send(&mut self.stream, body, &self.connection).await?;
        self.stream.finish();
        Ok(())
    }

    /// Sends the response followed by an in-memory body.
    ///
    /// # Errors
    /// As for [`Self::respond_with_body`].
    pub async fn respond_with_bytes(
        self,
        response: &CallResponse,
        body: Bytes,
    ) -> Result<(), SessionError> {
        self.respond_with_body(response, std::io::Cursor::new(body)).await
    }

    /// Sends the response and turns the stream into a bidirectional [`Channel`].
    ///
    /// # Errors
    /// As for [`Self::respond`].
    pub async fn open_channel(mut self, response: &CallResponse) -> Result<Channel, SessionError> {
        self.write_response(response).await?;
        Ok(self.into_channel())
    }

    pub(super) fn into_channel(self) -> Channel {
        Channel::new(
            ChannelReader::new(self.body),
            ChannelWriter::new(self.stream, self.connection),
        )
    }

    /// Writes the response and leaves the stream open.
    async fn write_response(&mut self, response: &CallResponse) -> Result<(), SessionError> {
        let written = self.stream.write(framed(None, response)?).await;
        self.connection.ignore_stopped(written)
    }
}
