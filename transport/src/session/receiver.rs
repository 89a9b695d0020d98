//! Accepts the peer's streams and dispatches their messages, calls and certificate updates.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::encoding::codec;
use novacron_protocol::limits::{COMMAND_BYTES_MAX, FRAME_BYTES_MAX, HELLO_BYTES_MAX};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::CallRequest;
use novacron_protocol::wire::hello::CertificateUpdate;
use novacron_transport_core::header::StreamHeader;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc};

use super::connection::PeerConnection;
use super::credentials::PeerCredentials;
use super::hedge::HedgeMerger;
use super::inbox::Inbox;
use super::reader::{FrameReader, ReadFailure, first_byte};
use crate::driver::{RecvStream, SendStream};
use crate::session::call::IncomingCall;

/// Maximum size of an RPC request in bytes. It fits the largest request, a Raft proposal forwarded
/// to the leader.
const REQUEST_BYTES_MAX: usize = COMMAND_BYTES_MAX + HELLO_BYTES_MAX;
/// Timeout for receiving a complete request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// State shared by the receiving tasks of one session.
#[derive(Debug)]
pub(crate) struct SessionReceiver {
    pub(crate) connection: Arc<PeerConnection>,
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) credentials: Arc<PeerCredentials>,
    pub(crate) calls_tx: mpsc::Sender<Box<IncomingCall>>,
    pub(crate) bodies: Arc<Semaphore>,
    /// Traffic classes for which the peer has opened a message stream. A second stream for a class
    /// is a protocol violation.
    pub(crate) opened: Mutex<BTreeSet<TrafficClass>>,
    pub(crate) merger: HedgeMerger,
}

impl SessionReceiver {
    /// Accepts the peer's streams and spawns a task for each, until the session ends. QUIC's stream
    /// limits bound the number of tasks.
    pub(crate) async fn run(self) {
        let this = Arc::new(self);
        tokio::spawn(Arc::clone(&this).copies());
        loop {
            tokio::select! {
                stream = this.connection.quic.accept_uni() => match stream {
                    Ok(stream) => tokio::spawn(Arc::clone(&this).uni_stream(stream)),
                    Err(_) => return,
                },
                streams = this.connection.quic.accept_bi(TrafficClass::Command) => match streams {
                    Ok((send, recv)) => tokio::spawn(Arc::clone(&this).call(send, recv)),
                    Err(_) => return,
                },
            };
        }
    }

    /// Receives the datagrams that carry redundant copies of urgent messages.
    async fn copies(self: Arc<Self>) {
        while let Ok(datagram) = self.connection.quic.datagram().await {
            let pushed = self.merger.push_datagram(&self.connection, &self.inbox, datagram);
            if pushed.await.is_err() {
                return;
            }
        }
    }

    async fn uni_stream(self: Arc<Self>, mut stream: RecvStream) {
        let Some(byte) = first_byte(&mut stream).await else { return };
        match StreamHeader::from_byte(byte) {
            Ok(StreamHeader::Messages(class)) => self.messages(class, stream).await,
            Ok(StreamHeader::CertificateUpdate) => Box::pin(self.certificate_update(stream)).await,
            Ok(StreamHeader::Call(_)) | Err(_) => {
                self.connection.protocol_violation(format_args!(
                    "unidirectional stream of unknown kind {byte:#04x}"
                ));
            }
        }
    }

    async fn messages(&self, class: TrafficClass, stream: RecvStream) {
        let first = self.opened.lock().insert(class);
        if !first {
            self.connection.protocol_violation(format_args!("a second {class} stream"));
            return;
        }
        let mut reader = FrameReader::new(stream, FRAME_BYTES_MAX);
        loop {
            match reader.frame().await {
                Ok(Some(frame)) => {
                    let pushed = if class.is_urgent() {
                        self.merger.push_stream(&self.inbox, class, frame).await
                    } else {
                        self.inbox.push(class, frame).await
                    };
                    if pushed.is_err() {
                        return;
                    }
                }
                Ok(None) => return,
                Err(failure) => return self.failed(&failure, class),
            }
        }
    }

    async fn certificate_update(&self, stream: RecvStream) {
        let mut reader = FrameReader::new(stream, HELLO_BYTES_MAX);
        let update = match reader.expect_frame().await {
            Ok(frame) => codec::decode::<CertificateUpdate>(&frame, HELLO_BYTES_MAX),
            Err(failure) => return self.failed(&failure, "certificate update"),
        };
        let taken = update.map_err(|error| error.to_string()).and_then(|update| {
            self.credentials
                .apply_update(&self.connection, &update)
                .map_err(|error| error.to_string())
        });
        if let Err(problem) = taken {
            self.connection.protocol_violation(format_args!("certificate update: {problem}"));
        }
    }

    async fn call(self: Arc<Self>, send: SendStream, mut recv: RecvStream) {
        let read = async {
            let byte = first_byte(&mut recv).await?;
            let Ok(StreamHeader::Call(class)) = StreamHeader::from_byte(byte) else {
                self.connection.protocol_violation(format_args!(
                    "bidirectional stream of unknown kind {byte:#04x}"
                ));
                return None;
            };
            let mut reader = FrameReader::new(recv, REQUEST_BYTES_MAX);
            let frame = match reader.expect_frame().await {
                Ok(frame) => frame,
                Err(failure) => {
                    self.failed(&failure, "request");
                    return None;
                }
            };
            match codec::decode::<CallRequest>(&frame, REQUEST_BYTES_MAX) {
                Ok(request) => Some((class, request, reader)),
                Err(error) => {
                    self.connection.protocol_violation(error);
                    None
                }
            }
        };
        // If the request does not arrive in time, return and drop the stream, which resets it.
        let Ok(Some((class, request, reader))) = tokio::time::timeout(REQUEST_TIMEOUT, read).await
        else {
            return;
        };
        let connection = Arc::clone(&self.connection);
        let bodies = Arc::clone(&self.bodies);
        let call = IncomingCall::new(class, request, reader, send, connection, bodies);
        // Ignore the error: `send` fails only if the session was dropped, and the undelivered RPC
        // then resets its stream.
        let _ = self.calls_tx.send(Box::new(call)).await;
    }

    fn failed(&self, failure: &ReadFailure, context: impl std::fmt::Display) {
        if failure.is_violation() {
            self.connection.protocol_violation(format_args!("{context}: {failure}"));
        }
    }
}
