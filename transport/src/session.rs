//! Sessions: mutually authenticated connections that carry messages and remote calls.
//!
//! ```text
//!   send ──> outbox ──> one stream per class ──> peer's inbox ──> recv
//!   call ──> a stream of its own ──────────────> peer's accept_call
//! ```
//!
//! The peer is identified by its certificate, and a monitor closes the session when that
//! certificate expires or is revoked. A stalled class or call never blocks another.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bincode::Encode;
use bytes::Bytes;
use novacron_protocol::encoding::codec;
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::version::Version;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{Bitrate, ClusterId};
use novacron_transport_core::header::StreamHeader;
use novacron_transport_core::pba::TypicalBandwidth;
use tokio::io::AsyncRead;
use tokio::sync::{Mutex, Semaphore, mpsc, watch};

use crate::close::CloseReason;
use crate::driver::config::BODIES_MAX;
use crate::driver::{RecvStream, SendStream};
use crate::pki::certificate::{PeerCertificate, Serial};
use crate::pki::identity::IdentityStore;
use crate::pki::revocation::RevokedSet;
use crate::session::body::Body;
use crate::session::call::IncomingCall;
use crate::session::channel::{Channel, ChannelReader, ChannelWriter};
use crate::stats::SessionStats;

pub mod body;
pub mod call;
pub mod channel;
pub(crate) mod connection;
mod credentials;
mod hedge;
mod inbox;
mod monitor;
mod outbox;
pub(crate) mod reader;
mod receiver;
pub(crate) mod writer;

use connection::PeerConnection;
use credentials::PeerCredentials;
use hedge::HedgeMerger;
use inbox::Inbox;
use monitor::CertificateMonitor;
use outbox::Outbox;
use reader::{FrameReader, ReadFailure};
use receiver::SessionReceiver;
use writer::framed;

/// Handle to a session. The session ends when either side closes it, it times out, or the last
/// clone is dropped.
#[derive(Debug, Clone)]
pub struct Session {
    shared: Arc<SessionShared>,
}

#[derive(Debug)]
struct SessionShared {
    id: u64,
    peer: Peer,
    version: Version,
    connection: Arc<PeerConnection>,
    credentials: Arc<PeerCredentials>,
    outbox: Outbox,
    inbox: Arc<Inbox>,
    /// Calls are boxed, because an empty channel already allocates 32 slots.
    calls_rx: Mutex<mpsc::Receiver<Box<IncomingCall>>>,
    bodies: Arc<Semaphore>,
    compression: CompressionCounters,
}

/// Bytes before and after compression, summed over both directions.
#[derive(Debug, Default)]
struct CompressionCounters {
    plain: AtomicU64,
    compressed: AtomicU64,
}

/// Why an operation on a session failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    /// One side closed the session deliberately. Reconnect unless the reason is permanent.
    #[error("the session was closed: {0}")]
    Closed(CloseReason),
    /// The network or the peer's process failed. Reconnect.
    #[error("the session was lost: {0}")]
    Lost(String),
    /// The class's send queue is full, and the message was dropped.
    #[error("the {0} queue is full")]
    QueueFull(TrafficClass),
    /// The message exceeds the maximum frame size and was not sent.
    #[error("the message cannot be sent: {0}")]
    TooLong(String),
    /// No response or progress within the deadline. The peer may or may not have processed the
    /// request.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// The peer dropped the call. It may or may not have processed the request.
    #[error("the peer sent no response")]
    NoResponse,
    /// A request or response body ended early, exceeded its size limit, or could not be read by its
    /// sender.
    #[error("body transfer failed: {0}")]
    BadBody(String),
}

/// The result of a session's handshake.
#[derive(Debug)]
pub(crate) struct SessionParams {
    pub(crate) connection: Arc<PeerConnection>,
    pub(crate) version: Version,
    pub(crate) theirs: PeerCertificate,
    pub(crate) identity: Arc<IdentityStore>,
    /// Serial number of the certificate that this side presented.
    pub(crate) presented: Serial,
    pub(crate) revoked: Arc<watch::Sender<RevokedSet>>,
}

/// Maximum calls queued for `accept_call`. Further calls are subject to backpressure.
const CALLS_WAITING_MAX: usize = 64;
/// Deadline of [`Session::call`].
pub const CALL_TIMEOUT: Duration = Duration::from_secs(10);

impl Session {
    /// Starts the tasks of a session; they end with its connection.
    pub(crate) fn start(params: SessionParams) -> Self {
        let SessionParams { connection, version, theirs, identity, presented, revoked } = params;
        let peer = theirs.peer;
        let credentials = PeerCredentials::new(Arc::clone(&identity), theirs);
        let inbox = Inbox::new(Arc::clone(&connection));
        let bodies = Arc::new(Semaphore::new(BODIES_MAX));
        let (calls_tx, calls_rx) = mpsc::channel(CALLS_WAITING_MAX);
        let receiver = SessionReceiver {
            connection: Arc::clone(&connection),
            inbox: Arc::clone(&inbox),
            credentials: Arc::clone(&credentials),
            calls_tx,
            bodies: Arc::clone(&bodies),
            opened: Default::default(),
            merger: HedgeMerger::default(),
        };
        let monitor = CertificateMonitor {
            connection: Arc::clone(&connection),
            credentials: Arc::clone(&credentials),
            identity,
            revoked,
            presented,
        };
        tokio::spawn(receiver.run());
        tokio::spawn(monitor.run());
        let outbox = Outbox::new(Arc::clone(&connection));
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let calls_rx = Mutex::new(calls_rx);
        let compression = CompressionCounters::default();
        Self {
            shared: Arc::new(SessionShared {
                id,
                peer,
                version,
                connection,
                credentials,
                outbox,
                inbox,
                calls_rx,
                bodies,
                compression,
            }),
        }
    }

    pub fn peer(&self) -> Peer {
        self.shared.peer
    }

    /// Returns the cluster of the peer. It is this node's own, unless the session is foreign.
    pub fn cluster(&self) -> ClusterId {
        self.certificate().cluster
    }

    /// Returns the peer's most recent certificate.
    pub fn certificate(&self) -> PeerCertificate {
        self.shared.credentials.current()
    }

    pub fn version(&self) -> Version {
        self.shared.version
    }

    /// Returns an ID that is unique within this process and higher for newer sessions.
    pub fn stable_id(&self) -> u64 {
        self.shared.id
    }

    /// Pings the peer whenever it has been quiet for `interval`.
    pub(crate) fn set_keep_alive(&self, interval: Duration) {
        self.shared.connection.quic.set_keep_alive(interval);
    }

    /// Whether this side may still write to a call or a channel, other than one for telemetry.
    pub(crate) fn has_channels(&self) -> bool {
        self.shared.connection.quic.has_channels()
    }

    /// Sends a ping now, so that the session ends if the peer is gone.
    pub fn ping(&self) {
        self.shared.connection.quic.ping();
    }

    /// Makes a low-priority session recover from loss and time out like any other.
    pub(crate) fn raise_priority(&self, response_timeout: Duration) {
        self.shared.connection.quic.raise_priority();
        self.shared.connection.quic.set_response_timeout(response_timeout);
    }

    /// Whether the session's packets travel inside another session, through a member.
    pub fn is_relayed(&self) -> bool {
        self.shared.connection.quic.is_relayed()
    }

    pub fn remote_addr(&self) -> SocketAddr {
        self.shared.connection.quic.remote_address()
    }

    /// Queues a message on its class's stream, waiting while the queue is full. Does not wait for
    /// delivery. If cancelled, the message is not sent.
    ///
    /// # Errors
    /// [`SessionError`] if the message is too large or the session has ended.
    pub async fn send<T: Encode>(
        &self,
        class: TrafficClass,
        message: &T,
    ) -> Result<(), SessionError> {
        let frame = framed(None, message)?;
        self.shared.outbox.send(class, frame).await
    }

    /// Queues a message without waiting.
    ///
    /// # Errors
    /// [`SessionError::QueueFull`] if it was dropped, otherwise as for [`Self::send`].
    pub fn try_send<T: Encode>(
        &self,
        class: TrafficClass,
        message: &T,
    ) -> Result<(), SessionError> {
        self.try_send_by(class, message, None)
    }

    /// Like [`Self::try_send`], with a deadline. As `due` approaches, the message overtakes data
    /// without a deadline.
    ///
    /// # Errors
    /// As for [`Self::try_send`].
    pub fn try_send_by<T: Encode>(
        &self,
        class: TrafficClass,
        message: &T,
        due: Option<Instant>,
    ) -> Result<(), SessionError> {
        self.shared.outbox.try_send(class, framed(None, message)?, due)
    }

    /// Receives the next message, most urgent class first. Messages received before the peer closed
    /// are still returned. Cancel-safe.
    ///
    /// # Errors
    /// The reason why the session ended.
    pub async fn recv(&self) -> Result<(TrafficClass, Bytes), SessionError> {
        self.shared.inbox.recv(&TrafficClass::ALL).await
    }

    /// Receives the next message of one class. Cancel-safe.
    ///
    /// # Errors
    /// The reason why the session ended.
    pub async fn recv_class(&self, class: TrafficClass) -> Result<Bytes, SessionError> {
        self.shared.inbox.recv(&[class]).await.map(|(_, frame)| frame)
    }

    /// Sends a request and waits up to 10 s for the response. The caller need not read the returned
    /// [`Body`].
    ///
    /// # Errors
    /// [`SessionError`] on a timeout, if the peer drops the call, or if the session ends.
    pub async fn call(
        &self,
        class: TrafficClass,
        request: &CallRequest,
    ) -> Result<(CallResponse, Body), SessionError> {
        self.call_within(class, request, CALL_TIMEOUT).await
    }

    /// Like [`Self::call`], with a custom timeout. Reading the response body is not covered by it.
    ///
    /// # Errors
    /// As for [`Self::call`].
    pub async fn call_within(
        &self,
        class: TrafficClass,
        request: &CallRequest,
        deadline: Duration,
    ) -> Result<(CallResponse, Body), SessionError> {
        self.call_inner(class, request, None::<tokio::io::Empty>, deadline).await
    }

    /// Sends a request followed by `body`. `deadline` covers both sending and waiting for the
    /// response.
    ///
    /// # Errors
    /// As for [`Self::call`], and [`SessionError::BadBody`] if reading `body` fails.
    pub async fn call_with_body(
        &self,
        class: TrafficClass,
        request: &CallRequest,
        body: impl AsyncRead + Send + Unpin,
        deadline: Duration,
    ) -> Result<(CallResponse, Body), SessionError> {
        self.call_inner(class, request, Some(body), deadline).await
    }

    /// Requests a bidirectional channel and waits up to 10 s for the response. The channel is
    /// usable only if the response accepts it.
    ///
    /// # Errors
    /// As for [`Self::call`].
    pub async fn open_channel(
        &self,
        class: TrafficClass,
        request: &CallRequest,
    ) -> Result<(CallResponse, Channel), SessionError> {
        let (writer, pending) = self.begin_channel(class, request).await?;
        let (response, reader) = pending.await?;
        Ok((response, Channel::new(reader, writer)))
    }

    /// Like [`Self::open_channel`], but returns the writer before the response arrives, saving a
    /// round trip.
    ///
    /// If the peer rejects the channel, data already written is discarded. Always await the
    /// returned future, because only the response gives the reason for a rejection.
    ///
    /// # Errors
    /// As for [`Self::call`].
    pub async fn begin_channel(
        &self,
        class: TrafficClass,
        request: &CallRequest,
    ) -> Result<
        (ChannelWriter, impl Future<Output = Result<(CallResponse, ChannelReader), SessionError>>),
        SessionError,
    > {
        let frame = framed(Some(StreamHeader::Call(class).to_byte()), request)?;
        let connection = &self.shared.connection;
        let due = tokio::time::Instant::now() + CALL_TIMEOUT;
        let late = |_| SessionError::Timeout(CALL_TIMEOUT);
        let begin = async {
            let (mut writer, recv) = self.open_stream(class).await?;
            connection.ignore_stopped(writer.write(frame).await)?;
            Ok::<_, SessionError>((ChannelWriter::new(writer, Arc::clone(connection)), recv))
        };
        let (writer, recv) = tokio::time::timeout_at(due, begin).await.map_err(late)??;
        let pending = async move {
            let received = tokio::time::timeout_at(due, self.read_response(recv)).await;
            let (response, body) = received.map_err(late)??;
            Ok((response, ChannelReader::new(body)))
        };
        Ok((writer, pending))
    }

    /// Makes `request` on behalf of the caller of `call`, and passes the bytes of both streams on
    /// unread, including the response. Returns when both directions have ended.
    ///
    /// # Errors
    /// [`SessionError`] if either side aborts its stream or loses its session.
    pub async fn forward(
        &self,
        call: IncomingCall,
        request: &CallRequest,
    ) -> Result<(), SessionError> {
        let (class, connection) = (call.class(), &self.shared.connection);
        let frame = framed(Some(StreamHeader::Call(class).to_byte()), request)?;
        let abandoned = call.abandoned();
        let (from_caller, to_caller) = call.into_channel().split();
        let passed = async {
            let (writer, recv) = self.open_stream(class).await?;
            let mut to_callee = ChannelWriter::new(writer, Arc::clone(connection));
            let body = Body::new(FrameReader::new(recv, FRAME_BYTES_MAX), Arc::clone(connection));
            to_callee.write(frame).await?;
            // The callee may respond without reading the rest of the request.
            let request = async { from_caller.copy_to(to_callee).await.or(Ok(())) };
            tokio::try_join!(request, ChannelReader::new(body).copy_to(to_caller)).map(drop)
        };
        // A finished response also counts as abandoned, while the caller may still be sending.
        tokio::pin!(passed);
        tokio::select! {
            passed = &mut passed => passed,
            () = abandoned => tokio::time::timeout(CALL_TIMEOUT, passed).await.unwrap_or(Ok(())),
        }
    }

    /// Waits for the next call from the peer. Cancel-safe.
    ///
    /// # Errors
    /// The reason why the session ended.
    pub async fn accept_call(&self) -> Result<IncomingCall, SessionError> {
        let mut calls_rx = self.shared.calls_rx.lock().await;
        tokio::select! {
            error = self.shared.connection.closed() => Err(error),
            call = calls_rx.recv() => match call {
                Some(call) => Ok(*call),
                None => Err(self.shared.connection.closed().await),
            },
        }
    }

    /// Waits until the session ends and returns the reason.
    pub async fn closed(&self) -> SessionError {
        self.shared.connection.closed().await
    }

    /// Returns why the session ended, or `None` if it is open.
    pub fn ended(&self) -> Option<SessionError> {
        self.shared.connection.ended()
    }

    /// Closes the session immediately, discarding queued data.
    pub fn close(&self, reason: CloseReason) {
        self.shared.connection.close(reason);
    }

    /// Caps the send rate, including headers and retransmissions, to within 2 % in every second.
    /// `None` removes the cap.
    pub fn set_rate_max(&self, rate: Option<Bitrate>) {
        self.shared.connection.quic.set_rate_max(rate);
    }

    /// Sets the historical bandwidth to the peer. The session's bandwidth forecast uses it when
    /// there are no recent measurements.
    pub fn set_typical_bandwidth(&self, typical: Option<TypicalBandwidth>) {
        self.shared.connection.quic.set_typical_bandwidth(typical);
    }

    /// Returns the session's traffic counters and current path estimates.
    pub fn stats(&self) -> SessionStats {
        self.shared.connection.quic.stats()
    }

    /// Records that `plain` bytes were transferred as `compressed` bytes. The caller reports this
    /// because compression happens above the session.
    pub fn count_compressed(&self, plain: u64, compressed: u64) {
        let compression = &self.shared.compression;
        compression.plain.fetch_add(plain, Ordering::Relaxed);
        compression.compressed.fetch_add(compressed, Ordering::Relaxed);
    }

    /// Returns uncompressed divided by compressed bytes, or `None` if no compressed data was
    /// transferred.
    pub fn compression_ratio(&self) -> Option<f64> {
        let compression = &self.shared.compression;
        let compressed = compression.compressed.load(Ordering::Relaxed);
        let plain = compression.plain.load(Ordering::Relaxed);
        (compressed > 0).then(|| plain as f64 / compressed as f64)
    }

    async fn call_inner(
        &self,
        class: TrafficClass,
        request: &CallRequest,
        body: Option<impl AsyncRead + Send + Unpin>,
        deadline: Duration,
    ) -> Result<(CallResponse, Body), SessionError> {
        let request = framed(Some(StreamHeader::Call(class).to_byte()), request)?;
        let exchange = async {
            let connection = &self.shared.connection;
            let (mut writer, recv) = self.open_stream(class).await?;
            // Do not treat `STOP_SENDING` as an error, because the peer may respond without reading
            // the whole request.
            match body {
                None => connection.ignore_stopped(writer.write_last(request).await)?,
                Some(body) => {
                    connection.ignore_stopped(writer.write(request).await)?;
                    let _permit = self.shared.bodies.acquire().await.expect("never closed");
                    body::send(&mut writer, body, connection).await?;
                    writer.finish();
                }
            }
            self.read_response(recv).await
        };
        tokio::time::timeout(deadline, exchange)
            .await
            .unwrap_or(Err(SessionError::Timeout(deadline)))
    }

    async fn open_stream(
        &self,
        class: TrafficClass,
    ) -> Result<(SendStream, RecvStream), SessionError> {
        let connection = &self.shared.connection;
        let opened = connection.quic.open_bi(class).await;
        opened.map_err(|error| connection.session_error(error))
    }

    async fn read_response(&self, recv: RecvStream) -> Result<(CallResponse, Body), SessionError> {
        let connection = &self.shared.connection;
        let mut reader = FrameReader::new(recv, FRAME_BYTES_MAX);
        let frame = reader.expect_frame().await.map_err(|failure| match failure {
            ReadFailure::Lost(error) => connection.session_error(error),
            ReadFailure::Reset => SessionError::NoResponse,
            ReadFailure::TooLong(_) | ReadFailure::Truncated => {
                connection.protocol_violation(failure)
            }
        })?;
        let response =
            codec::decode(&frame, FRAME_BYTES_MAX).map_err(|e| connection.protocol_violation(e))?;
        Ok((response, Body::new(reader, Arc::clone(connection))))
    }
}

impl Drop for SessionShared {
    fn drop(&mut self) {
        self.connection.close(CloseReason::Finished);
    }
}

static NEXT_ID: AtomicU64 = AtomicU64::new(1);
