//! Accepts inbound sessions and join requests.
//!
//! An unauthenticated client is limited to a small receive window and must send its single request
//! within ten seconds. The limits are raised only after a valid hello message from a peer with a
//! cluster certificate.

use std::mem::discriminant;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::version::{ALPN_FOREIGN, ALPN_JOIN, ALPN_SESSION, Version};
use novacron_protocol::wire::hello::{HelloResponse, Peer};
use quinn::TransportErrorCode;
use quinn::crypto::rustls::HandshakeData;
use rustls::AlertDescription;
use rustls_pki_types::CertificateDer;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

use super::join_exchange::JoinExchange;
use super::session_limit::{SessionLimiter, sessions_max};
use super::{EndpointContext, IncomingPeer, LOW_PRIORITY_RESPONSE_TIMEOUT, RejectedPeer, hello};
use crate::close::CloseReason;
use crate::driver;
use crate::driver::config::{CALLS_MAX, HOST_CALLS_MAX, raise_limits};
use crate::pki::certificate::PeerCertificate;
use crate::session::connection::PeerConnection;
use crate::session::writer::framed;
use crate::session::{SessionError, SessionParams};

/// Maximum concurrent handshakes. Further clients are refused and retry.
const HANDSHAKES_MAX: usize = 512;
/// Above this many concurrent handshakes, clients must first validate their address (QUIC Retry).
const UNVALIDATED_HANDSHAKES_MAX: usize = 128;
/// Low-priority clients are refused while this many recent handshakes are in progress. Accepting
/// more would make all of them slow, until clients time out and the work is wasted.
const RECENT_HANDSHAKES_MAX: usize = 32;
/// Time after which a handshake no longer counts as recent, so that clients on broken links do not
/// keep others out.
const RECENT_HANDSHAKE_AGE: Duration = Duration::from_secs(1);
/// Time limit for the TLS handshake and the first frame.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait for a rejected client to receive our response before we close the connection.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Task that accepts an endpoint's inbound connections and runs their handshakes.
#[derive(Debug)]
pub(super) struct Acceptor {
    core: Arc<EndpointContext>,
    limiter: SessionLimiter,
    incoming_tx: mpsc::Sender<IncomingPeer>,
    handshakes: Arc<Semaphore>,
}

impl Acceptor {
    pub(super) fn new(core: Arc<EndpointContext>, incoming_tx: mpsc::Sender<IncomingPeer>) -> Self {
        let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
        Self { core, limiter: SessionLimiter::default(), incoming_tx, handshakes }
    }

    /// Accepts connections and spawns a handshake task for each, until the endpoint is closed.
    pub(super) async fn run(self) {
        let this = Arc::new(self);
        let recent = Arc::new(Semaphore::new(RECENT_HANDSHAKES_MAX));
        while let Some(incoming) = this.core.quic.accept().await {
            let slot = Arc::clone(&recent).try_acquire_owned();
            if slot.is_err() && incoming.is_low_priority() {
                continue;
            }
            let in_progress = HANDSHAKES_MAX - this.handshakes.available_permits();
            if in_progress > UNVALIDATED_HANDSHAKES_MAX && incoming.may_retry() {
                incoming.retry();
                continue;
            }
            let Ok(permit) = Arc::clone(&this.handshakes).try_acquire_owned() else {
                // Too many handshakes are in progress. Dropping `incoming` refuses the connection.
                continue;
            };
            let this = Arc::clone(&this);
            tokio::spawn(async move {
                let from = incoming.remote_address();
                let mut handshake = pin!(timeout(HANDSHAKE_TIMEOUT, this.admit(incoming)));
                let early = timeout(RECENT_HANDSHAKE_AGE, &mut handshake).await;
                drop(slot);
                let admitted = match early {
                    Ok(admitted) => admitted,
                    Err(_) => handshake.await,
                };
                match admitted {
                    // Ignore the error: `send` fails only if the endpoint was dropped, which also
                    // closes the connection.
                    Ok(Ok(incoming)) => drop(this.incoming_tx.send(incoming).await),
                    // The client gave up, which is not a rejection to audit.
                    Ok(Err(SessionError::Closed(CloseReason::Finished))) => {}
                    Ok(Err(error)) => {
                        tracing::info!(%from, "rejected connection: {error}");
                        if let SessionError::Closed(reason) = error {
                            // The rejection is reported only for the audit log, so drop the report
                            // if the accept queue is full.
                            let refused = IncomingPeer::Rejected(RejectedPeer { from, reason });
                            let _ = this.incoming_tx.try_send(refused);
                        }
                    }
                    Err(_) => tracing::info!(%from, "rejected connection: handshake timed out"),
                }
                drop(permit);
            });
        }
    }

    async fn admit(&self, incoming: driver::Incoming) -> Result<IncomingPeer, SessionError> {
        let lost = |error: quinn::ConnectionError| SessionError::Lost(error.to_string());
        let presented = self.core.identity.current().serial();
        let from = incoming.remote_address();
        let quic = match incoming.accept().map_err(lost)?.established().await {
            Ok(quic) => quic,
            // TLS rejected the client, usually for its certificate.
            Err(quinn::ConnectionError::TransportError(error)) => {
                return Err(SessionError::Closed(CloseReason::Violation(error.to_string())));
            }
            Err(quinn::ConnectionError::ConnectionClosed(close))
                if close.error_code
                    == TransportErrorCode::crypto(AlertDescription::CertificateExpired.into()) =>
            {
                let _ = self.incoming_tx.try_send(IncomingPeer::WrongClock(from));
                return Err(SessionError::Lost(
                    "the client's clock is outside the validity of our certificate".to_owned(),
                ));
            }
            Err(error) => return Err(lost(error)),
        };
        let connection = PeerConnection::new(quic, Arc::clone(&self.core.closing));
        match alpn(&connection.quic).as_deref() {
            Some(ALPN_JOIN) => JoinExchange::receive(connection).await.map(IncomingPeer::Join),
            Some(protocol @ (ALPN_SESSION | ALPN_FOREIGN)) => {
                let Some(theirs) = peer_certificate(&connection.quic) else {
                    return Err(reject(&connection, CloseReason::NoCertificate));
                };
                let own = self.core.identity.current().peer();
                let is_foreign = self.core.is_foreign(&theirs);
                let is_same_role = discriminant(&own) == discriminant(&theirs.peer);
                if is_foreign != (protocol == ALPN_FOREIGN) || (is_foreign && !is_same_role) {
                    return Err(reject(&connection, CloseReason::WrongCluster));
                }
                let version = self.exchange_hello(&connection, &theirs).await?;
                let calls_max = match (own, theirs.peer) {
                    (Peer::Member(_), Peer::Host(_)) => {
                        // The session's idle timeout is too long for a caller to wait for.
                        connection.quic.set_response_timeout(
                            match connection.quic.is_low_priority() {
                                true => LOW_PRIORITY_RESPONSE_TIMEOUT,
                                false => self.core.options.idle_timeout,
                            },
                        );
                        HOST_CALLS_MAX
                    }
                    _ => CALLS_MAX,
                };
                raise_limits(&connection.quic, calls_max);
                self.limiter.register(&theirs, &connection, sessions_max(own, theirs.peer));
                let identity = Arc::clone(&self.core.identity);
                let revoked = Arc::clone(&self.core.revoked);
                let params =
                    SessionParams { connection, version, theirs, identity, presented, revoked };
                let kind = if is_foreign { IncomingPeer::Foreign } else { IncomingPeer::Session };
                Ok(kind(self.core.start_session(params)))
            }
            _ => Err(connection.protocol_violation("unknown ALPN protocol")),
        }
    }

    /// Reads the client's hello, responds, and returns the negotiated version.
    async fn exchange_hello(
        &self,
        connection: &PeerConnection,
        theirs: &PeerCertificate,
    ) -> Result<Version, SessionError> {
        let (mut send, frame) = connection.accept_first_request().await?;
        let fixed = hello::decode_fixed_fields(&frame)
            .map_err(|error| connection.protocol_violation(error))?;
        // The hello must name the cluster of the certificate, which TLS has verified.
        let ours = (self.core.options.versions, theirs.cluster);
        let negotiated = hello::negotiate(fixed, ours, || self.core.is_revoked(theirs));
        let response = match &negotiated {
            Ok(version) => HelloResponse::Welcome {
                version: *version,
                software: self.core.options.software.clone(),
            },
            Err(rejection) => HelloResponse::Rejected(rejection.clone()),
        };
        let gone = |_| connection.ended().unwrap_or(SessionError::NoResponse);
        send.write_last(framed(None, &response)?).await.map_err(gone)?;
        match negotiated {
            Ok(version) => Ok(version),
            Err(rejection) => {
                // Wait for the response to be delivered, because closing would discard it.
                let _ = timeout(REJECTION_TIMEOUT, send.stopped()).await;
                tracing::info!(peer = %theirs.peer, %rejection, "rejected session");
                Err(reject(connection, CloseReason::from(&rejection)))
            }
        }
    }
}

fn reject(connection: &PeerConnection, reason: CloseReason) -> SessionError {
    connection.close(reason.clone());
    SessionError::Closed(reason)
}

fn alpn(quic: &driver::QuicConnection) -> Option<Vec<u8>> {
    quic.handshake_data()?.downcast::<HandshakeData>().ok()?.protocol
}

/// Returns the peer's certificate, which TLS has verified. A joining node has none.
pub(super) fn peer_certificate(quic: &driver::QuicConnection) -> Option<PeerCertificate> {
    let chain = quic.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    PeerCertificate::from_der(chain.first()?).ok()
}
