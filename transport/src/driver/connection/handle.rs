//! The handles of a connection: what sessions and streams do with it.

use std::any::Any;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use bytes::Bytes;
use novacron_protocol::Bitrate;
use novacron_protocol::wire::Class;
use novacron_transport_core::pba::Usual;
use quinn::{ConnectionError, Dir, Side, StreamId, VarInt};
use quinn_proto::ConnectionHandle;
use quinn_proto::crypto::ExportKeyingMaterialError;
use tokio::runtime;

use super::{News, Shared, State, Task};
use crate::driver::endpoint::{self, Way};
use crate::driver::stream::{RecvStream, SendStream};
use crate::driver::tunnels::Dialler;
use crate::stats::SessionStats;

/// A connection. Clones, and its streams, are handles to the same one; it is closed when the last is
/// dropped.
#[derive(Debug, Clone)]
pub(crate) struct Connection(Arc<Handle>);

#[derive(Debug)]
struct Handle {
    shared: Arc<Shared>,
}

/// A dialled or accepted connection whose handshake has not ended. Dropped, it is given up.
#[derive(Debug)]
pub(crate) struct Connecting(pub(in crate::driver) Connection);

impl Connecting {
    /// Waits for the end of the handshake.
    pub(crate) async fn established(self) -> Result<Connection, ConnectionError> {
        self.0
            .shared()
            .wait(
                |news| &news.connected,
                |state| match &state.error {
                    Some(error) => Some(Err(error.clone())),
                    None => state.connected.then_some(Ok(())),
                },
            )
            .await?;
        Ok(self.0)
    }
}

impl Connection {
    /// Starts to drive a connection.
    pub(in crate::driver) fn start(
        quic: quinn_proto::Connection,
        handle: ConnectionHandle,
        endpoint: Arc<endpoint::Shared>,
        dialler: Option<Dialler>,
    ) -> Self {
        let shared = Arc::new(Shared {
            handle,
            endpoint,
            state: Mutex::new(State::new(Instant::now(), quic, dialler)),
            news: News::default(),
        });
        Task(Arc::clone(&shared)).spawn(&runtime::Handle::current());
        Self(Arc::new(Handle { shared }))
    }

    pub(in crate::driver) fn shared(&self) -> &Arc<Shared> {
        &self.0.shared
    }

    /// Has it driven on `runtime` from now on.
    pub(crate) fn move_to(&self, runtime: runtime::Handle) {
        self.shared().with(|state| state.moving_to = Some(runtime));
    }

    /// Opens a stream of `class` to the peer; waits while the peer allows no more.
    pub(crate) async fn open_uni(&self, class: Class) -> Result<SendStream, ConnectionError> {
        let id = self.open(Dir::Uni, class).await?;
        Ok(SendStream::new(self.clone(), id))
    }

    /// Opens a stream in both directions, this side's of `class`.
    pub(crate) async fn open_bi(
        &self,
        class: Class,
    ) -> Result<(SendStream, RecvStream), ConnectionError> {
        let id = self.open(Dir::Bi, class).await?;
        Ok((SendStream::new(self.clone(), id), RecvStream::new(self.clone(), id)))
    }

    /// The next stream that the peer opens to us.
    pub(crate) async fn accept_uni(&self) -> Result<RecvStream, ConnectionError> {
        Ok(RecvStream::new(self.clone(), self.accept(Dir::Uni).await?))
    }

    /// The next stream in both directions; what is written to it has `class` until told otherwise.
    pub(crate) async fn accept_bi(
        &self,
        class: Class,
    ) -> Result<(SendStream, RecvStream), ConnectionError> {
        let id = self.accept(Dir::Bi).await?;
        self.shared().lock().outgoing.open(id, class);
        Ok((SendStream::new(self.clone(), id), RecvStream::new(self.clone(), id)))
    }

    /// A message was written to its class's stream as its `seq`-th. Where packets get lost it is
    /// sent once more, in a datagram.
    pub(crate) fn repeat(&self, class: Class, seq: u64, message: Bytes) {
        self.shared().with(|state| {
            let since = state.since(Instant::now());
            // Asked for here and not when a copy is due: on a calm path none ever is.
            state.hedge.handle_srtt(state.quic.rtt());
            let lost_packets = state.quic.stats().path.lost_packets;
            state.hedge.handle_lost_packets(since, lost_packets);
            state.hedge.handle_sent(since, class, seq, message);
        });
    }

    /// The next datagram of the peer's.
    pub(crate) async fn datagram(&self) -> Result<Bytes, ConnectionError> {
        self.shared()
            .wait(
                |news| &news.datagram,
                |state| match state.datagrams.pop_front() {
                    Some(datagram) => Some(Ok(datagram)),
                    None => state.error.clone().map(Err),
                },
            )
            .await
    }

    /// Ends the connection at once; what waits is lost.
    pub(crate) fn close(&self, code: VarInt, reason: &[u8]) {
        self.shared().close(code, Bytes::copy_from_slice(reason));
    }

    /// Waits for the end.
    pub(crate) async fn closed(&self) -> ConnectionError {
        self.shared().wait(|news| &news.closed, |state| state.error.clone()).await
    }

    /// Why the connection is over, if it is.
    pub(crate) fn close_reason(&self) -> Option<ConnectionError> {
        self.shared().lock().error.clone()
    }

    pub(crate) fn remote_address(&self) -> SocketAddr {
        let remote = self.shared().lock().quic.remote_address();
        self.shared().endpoint.ways.real_address(remote)
    }

    pub(crate) fn side(&self) -> Side {
        self.shared().lock().quic.side()
    }

    pub(crate) fn stats(&self) -> SessionStats {
        let mut state = self.shared().lock();
        let tunnel = self.shared().endpoint.ways.tunnel(state.quic.remote_address());
        state.stats(Instant::now(), if tunnel.is_some() { Way::Tunnel } else { Way::Udp })
    }

    /// What the TLS handshake has agreed on.
    pub(crate) fn handshake_data(&self) -> Option<Box<dyn Any>> {
        self.shared().lock().quic.crypto_session().handshake_data()
    }

    /// The peer's certificates.
    pub(crate) fn peer_identity(&self) -> Option<Box<dyn Any>> {
        self.shared().lock().quic.crypto_session().peer_identity()
    }

    /// Keying material of this very TLS session (RFC 5705).
    pub(crate) fn export_keying_material(
        &self,
        output: &mut [u8],
        label: &[u8],
        context: &[u8],
    ) -> Result<(), ExportKeyingMaterialError> {
        self.shared().lock().quic.crypto_session().export_keying_material(output, label, context)
    }

    /// Most that may leave from now on, headers and repetitions included.
    pub(crate) fn set_rate_max(&self, rate: Option<Bitrate>) {
        self.shared().with(|state| state.set_rate_max(Instant::now(), rate));
    }

    /// What the path usually carries.
    pub(crate) fn set_usual(&self, usual: Option<Usual>) {
        self.shared().lock().forecast.handle_usual(usual);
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

    async fn open(&self, dir: Dir, class: Class) -> Result<StreamId, ConnectionError> {
        self.shared()
            .wait(
                |news| &news.room[dir as usize],
                |state| match &state.error {
                    Some(error) => Some(Err(error.clone())),
                    None => state.open(dir, class).map(Ok),
                },
            )
            .await
    }

    async fn accept(&self, dir: Dir) -> Result<StreamId, ConnectionError> {
        let accepted = self
            .shared()
            .wait(
                |news| &news.opened[dir as usize],
                |state| match state.quic.streams().accept(dir) {
                    Some(id) => Some(Ok(id)),
                    None => state.error.clone().map(Err),
                },
            )
            .await;
        // The peer may open another one.
        self.shared().wake();
        accepted
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.close(VarInt::from_u32(0), Bytes::new());
    }
}
