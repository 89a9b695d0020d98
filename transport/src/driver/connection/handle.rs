//! The connection handle used by sessions and streams.

use std::any::Any;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use novacron_protocol::Bitrate;
use novacron_protocol::wire::TrafficClass;
use novacron_transport_core::fallback::PacketTransport;
use novacron_transport_core::pba::TypicalBandwidth;
use parking_lot::Mutex;
use quinn::{ConnectionError, Dir, Side, StreamId, VarInt};
use quinn_proto::ConnectionHandle;
use quinn_proto::crypto::ExportKeyingMaterialError;
use tokio::runtime;

use super::{ConnectionNotifiers, ConnectionOwner, ConnectionShared, ConnectionState, DriverTask};
use crate::driver::router::may_tunnel;
use crate::driver::tunnel::TunnelMode;
use crate::driver::tunnel_connector::TunnelConnector;
use crate::notify::wait_for;
use crate::stats::SessionStats;

/// Handle to a QUIC connection. The connection closes when all clones and streams are dropped.
#[derive(Debug, Clone)]
pub(crate) struct QuicConnection(Arc<ConnectionGuard>);

#[derive(Debug)]
struct ConnectionGuard {
    shared: Arc<ConnectionShared>,
}

/// A connection whose handshake is in progress. Dropping it aborts the handshake.
#[derive(Debug)]
pub(crate) struct Connecting(pub(in crate::driver) QuicConnection);

impl Connecting {
    /// Makes a low-priority connection send fewer redundant packets.
    pub(in crate::driver) fn with_low_priority(self, is_low_priority: bool) -> Self {
        if is_low_priority {
            let mut state = self.0.shared().lock();
            state.is_low_priority = true;
            state.hedge.assume_no_loss();
        }
        self
    }

    /// Waits for the end of the handshake.
    pub(crate) async fn established(self) -> Result<QuicConnection, ConnectionError> {
        let shared = self.0.shared();
        // A server rejects a client's certificate after the client has completed the handshake.
        // The client's first request reports that, even if the rejection has arrived by now.
        let ready = |it: &mut ConnectionState| {
            (it.connected && (it.error.is_none() || it.quic.side().is_client())).then_some(())
        };
        shared.wait(&shared.notifiers.connected, ready).await?;
        Ok(self.0)
    }
}

impl QuicConnection {
    /// Spawns the driver task for a new connection.
    pub(in crate::driver) fn start(
        quic: quinn_proto::Connection,
        handle: ConnectionHandle,
        endpoint: Arc<dyn ConnectionOwner>,
        connector: Option<TunnelConnector>,
    ) -> Self {
        let shared = Arc::new(ConnectionShared {
            handle,
            endpoint,
            state: Mutex::new(ConnectionState::new(Instant::now(), quic, connector)),
            notifiers: ConnectionNotifiers::default(),
            is_moved: false.into(),
        });
        DriverTask(Arc::clone(&shared)).spawn(&runtime::Handle::current());
        Self(Arc::new(ConnectionGuard { shared }))
    }

    pub(in crate::driver) fn shared(&self) -> &Arc<ConnectionShared> {
        &self.0.shared
    }

    /// Moves the driver task to `runtime`.
    pub(crate) fn move_to(&self, runtime: runtime::Handle) {
        self.shared().is_moved.store(true, std::sync::atomic::Ordering::Relaxed);
        self.shared().with(|state| state.moving_to = Some(runtime));
    }

    /// Schedules a redundant copy of an urgent message. If the path is losing packets, the copy is
    /// sent as a QUIC datagram, so the peer need not wait for a retransmission. `seq` is the
    /// message's sequence number within `class`.
    pub(crate) fn hedge(&self, class: TrafficClass, seq: u64, message: Bytes) {
        self.shared().with(|state| {
            let since = state.since(Instant::now());
            // The RTT and the packet loss decide whether and when the redundant copy is sent.
            // Update both values first, because they are not updated periodically while the path
            // has no loss.
            state.hedge.handle_srtt(state.quic.rtt());
            let lost_packets = state.quic.stats().path.lost_packets;
            state.hedge.handle_lost_packets(since, lost_packets);
            state.hedge.handle_sent(since, class, seq, message);
        });
    }

    /// Waits for the next datagram from the peer.
    pub(crate) async fn datagram(&self) -> Result<Bytes, ConnectionError> {
        let shared = self.shared();
        shared.wait(&shared.notifiers.datagram, |state| state.datagrams.pop_front()).await
    }

    /// Closes the connection immediately, discarding queued data.
    pub(crate) fn close(&self, code: VarInt, reason: &[u8]) {
        self.shared().close(code, Bytes::copy_from_slice(reason));
    }

    /// Waits until the connection is closed and returns the reason.
    pub(crate) async fn closed(&self) -> ConnectionError {
        wait_for(&self.shared().notifiers.closed, || self.close_reason()).await
    }

    /// Returns why the connection closed, or `None` if it is open.
    pub(crate) fn close_reason(&self) -> Option<ConnectionError> {
        self.shared().lock().error.clone()
    }

    pub(crate) fn remote_address(&self) -> SocketAddr {
        let remote = self.shared().lock().quic.remote_address();
        self.shared().endpoint.router().real_address(remote)
    }

    pub(crate) fn is_relayed(&self) -> bool {
        let remote = self.shared().lock().quic.remote_address();
        self.shared().endpoint.router().tunnel_mode(remote) == Some(TunnelMode::Relay)
    }

    pub(crate) fn side(&self) -> Side {
        self.shared().lock().quic.side()
    }

    pub(crate) fn stats(&self) -> SessionStats {
        let mut state = self.shared().lock();
        let (side, remote) = (state.quic.side(), state.quic.remote_address());
        let tunnel =
            self.shared().endpoint.router().tunnel(remote).filter(|_| may_tunnel(side, remote));
        state.stats(
            Instant::now(),
            if tunnel.is_some() { PacketTransport::Tunnel } else { PacketTransport::Udp },
        )
    }

    /// Returns the parameters negotiated by the TLS handshake.
    pub(crate) fn handshake_data(&self) -> Option<Box<dyn Any>> {
        self.shared().lock().quic.crypto_session().handshake_data()
    }

    /// Returns the certificate chain that the peer presented in the TLS handshake.
    pub(crate) fn peer_identity(&self) -> Option<Box<dyn Any>> {
        self.shared().lock().quic.crypto_session().peer_identity()
    }

    /// Exports keying material bound to this TLS session (RFC 5705).
    pub(crate) fn export_keying_material(
        &self,
        output: &mut [u8],
        label: &[u8],
        context: &[u8],
    ) -> Result<(), ExportKeyingMaterialError> {
        self.shared().lock().quic.crypto_session().export_keying_material(output, label, context)
    }

    /// Caps the send rate, including headers and retransmissions.
    pub(crate) fn set_rate_max(&self, rate: Option<Bitrate>) {
        // Waking the driver would send the data that waits for the next packet.
        if self.shared().lock().policy.site_cap != rate {
            self.shared().with(|state| state.set_rate_max(Instant::now(), rate));
        }
    }

    /// Pings the peer whenever it has been quiet for `interval`.
    pub(crate) fn set_keep_alive(&self, interval: Duration) {
        self.shared().with(|state| state.keep_alive.interval = Some(interval));
    }

    /// Ends the connection once the peer has left a packet unanswered for `timeout`.
    pub(crate) fn set_response_timeout(&self, timeout: Duration) {
        self.shared().with(|state| state.keep_alive.timeout = Some(timeout));
    }

    pub(crate) fn has_channels(&self) -> bool {
        self.shared().lock().outgoing.has_channels()
    }

    pub(crate) fn ping(&self) {
        self.shared().with(|state| state.quic.ping());
    }

    pub(crate) fn is_low_priority(&self) -> bool {
        self.shared().lock().is_low_priority
    }

    /// Ends the slower loss recovery of a low-priority connection.
    pub(crate) fn raise_priority(&self) {
        self.shared().with(|state| {
            state.is_low_priority = false;
            if let Some((fallback, _)) = &mut state.fallback {
                fallback.raise_priority();
            }
        });
    }

    /// Sets the historical bandwidth to the peer. The bandwidth forecast uses it when there are no
    /// recent measurements.
    pub(crate) fn set_typical_bandwidth(&self, typical: Option<TypicalBandwidth>) {
        self.shared().lock().forecast.set_typical(typical);
    }

    pub(crate) fn set_receive_window(&self, window: VarInt) {
        self.shared().with(|state| {
            state.quic.set_receive_window(window);
            state.inbound.set_bytes_max(usize::try_from(window.into_inner()).unwrap_or(usize::MAX));
        });
    }

    pub(crate) fn set_max_concurrent_streams(&self, dir: Dir, count: VarInt) {
        self.shared().with(|state| state.quic.set_max_concurrent_streams(dir, count));
    }

    pub(super) async fn open(
        &self,
        dir: Dir,
        class: TrafficClass,
    ) -> Result<StreamId, ConnectionError> {
        let credit = &self.shared().notifiers.stream_credit[dir as usize];
        // On a closed connection, `state.open` returns `None` and `wait` returns the connection
        // error.
        self.shared().wait(credit, |state| state.open(dir, class)).await
    }

    pub(super) async fn accept(&self, dir: Dir) -> Result<StreamId, ConnectionError> {
        let opened = &self.shared().notifiers.opened[dir as usize];
        let accepted = self.shared().wait(opened, |state| state.quic.streams().accept(dir)).await;
        // Wake the driver task, which may now have to send `MAX_STREAMS` so that the peer can open
        // another stream.
        self.shared().wake();
        accepted
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.shared.close(VarInt::from_u32(0), Bytes::new());
    }
}
