//! Tunnels QUIC packets through a TCP connection.
//!
//! ```text
//!   u16 length (big-endian) | packet | u16 length | packet | ...
//! ```
//!
//! QUIC already encrypts and authenticates the packets. A tunnel adds TLS only to pass firewalls.
//! To QUIC, a tunnel is another path of the same connection, so streams and their scheduling are
//! unaffected.
//!
//! A tunnel's buffers are small. Unsent data thus waits in the stream scheduler, where urgent data
//! can still overtake it.

use std::io::{self, IoSlice, Write as _};
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::{Sink, Stream};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio_util::io::{CopyToBytes, SinkWriter, StreamReader};

use crate::notify::wait_for;

/// ALPN protocol name of a TLS connection that tunnels QUIC packets over TCP.
pub(super) const ALPN_TUNNEL: &[u8] = b"novacron-tunnel/1";

/// Magic bytes with which a client starts a plain TCP tunnel (the fast path).
pub(super) const FAST_PATH_PREAMBLE: &[u8; 19] = b"novacron-fasttcp/1\n";
/// Timeout for the TCP and TLS handshakes.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// A tunnel idle for this long is closed. A live session sends a packet at least twice as often.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// `TCP_USER_TIMEOUT` for unacknowledged data. The kernel's default is about 15 minutes.
const STALL_MAX: Duration = Duration::from_secs(30);
/// Maximum size of a QUIC packet in a TCP tunnel. Larger packets save CPU time. The size is limited
/// because the pacer must be able to send two packets at once.
pub(crate) const PACKET_BYTES_MAX: u16 = 32_000;

/// Whether a tunnel uses TLS (the fallback for blocked UDP) or plain TCP (the fast path).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TunnelMode {
    Tls,
    Plain,
    /// Like `Tls`, in a channel of another session.
    Relay,
}

impl TunnelMode {
    /// Returns the size in bytes of each of a TCP tunnel's three buffers: our send queue, the
    /// kernel's unsent data and our read buffer. The send queue may exceed this size by one batch
    /// of packets.
    ///
    /// A TLS tunnel buffers one batch. A plain TCP tunnel buffers more, so that its tasks wake less
    /// often.
    pub(super) const fn queue_bytes_max(self) -> usize {
        match self {
            Self::Tls | Self::Relay => 64 << 10,
            Self::Plain => 256 << 10,
        }
    }
}

/// The send queue and lifecycle of one TCP tunnel.
#[derive(Debug)]
pub(super) struct Tunnel {
    peer: SocketAddr,
    mode: TunnelMode,
    queue: Mutex<TunnelQueue>,
    /// Notified when data is queued or the tunnel closes.
    filled: Notify,
    /// Notified when the queue has space or the tunnel closes.
    emptied: Notify,
}

#[derive(Debug, Default)]
struct TunnelQueue {
    bytes: BytesMut,
    /// Whether the writer task is still sending data that it took from the queue.
    is_writing: bool,
    /// Second handle to the TCP socket, used to bypass the writer task while the queue is empty.
    /// `None` for TLS tunnels.
    direct: Option<std::net::TcpStream>,
    closed: bool,
}

/// An established TCP connection, ready to carry packets.
pub(super) enum TunnelStream {
    Tls(Box<dyn Duplex>),
    Plain(TcpStream),
}

/// A reliable stream of messages that can carry a session's packets, such as a WebSocket.
#[derive(derive_more::Debug)]
#[debug("TunnelPipe({next_hop})")]
pub struct TunnelPipe {
    pub(super) stream: Box<dyn Duplex>,
    pub(super) next_hop: SocketAddr,
    pub(super) mode: TunnelMode,
}

impl TunnelPipe {
    /// Joins the two directions of a connection with `next_hop`. Message boundaries have no meaning.
    pub fn new(
        next_hop: SocketAddr,
        received: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
        sent: impl Sink<Bytes, Error = io::Error> + Send + 'static,
    ) -> Self {
        let reader = StreamReader::new(Box::pin(received));
        let writer = SinkWriter::new(CopyToBytes::new(Box::pin(sent)));
        Self { stream: Box::new(tokio::io::join(reader, writer)), next_hop, mode: TunnelMode::Tls }
    }

    /// Marks the pipe as a channel of another session.
    pub(crate) fn relayed(self) -> Self {
        Self { mode: TunnelMode::Relay, ..self }
    }
}

pub(super) trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Duplex for S {}

impl Tunnel {
    pub(super) fn new(peer: SocketAddr, mode: TunnelMode) -> Self {
        Self { peer, mode, queue: Mutex::default(), filled: Notify::new(), emptied: Notify::new() }
    }

    /// The other end of the TCP connection.
    pub(super) fn peer(&self) -> SocketAddr {
        self.peer
    }

    pub(super) const fn mode(&self) -> TunnelMode {
        self.mode
    }

    /// Returns how many packets of `mtu` bytes to pass to one [`Self::try_send`].
    pub(super) fn packets_max(&self, mtu: u16) -> usize {
        self.mode.queue_bytes_max() / usize::from(mtu)
    }

    /// Sends `packets` through the TCP tunnel. `packets` is a concatenation of QUIC packets of
    /// `segment_bytes` each.
    ///
    /// Returns `WouldBlock` if the send queue is full. If the tunnel is closed, drops the packets
    /// and returns `Ok`.
    pub(super) fn try_send(&self, packets: &[u8], segment_bytes: usize) -> io::Result<()> {
        let mut queue = self.queue.lock();
        if queue.closed {
            return Ok(());
        }
        if queue.bytes.len() >= self.mode.queue_bytes_max() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        queue.push(packets, segment_bytes.max(1));
        if !queue.bytes.is_empty() {
            drop(queue);
            self.filled.notify_one();
        }
        Ok(())
    }

    /// Waits until the tunnel's send queue has space.
    pub(super) async fn writable(&self) {
        wait_for(&self.emptied, || self.has_space().then_some(())).await;
    }

    pub(super) fn close(&self) {
        let mut queue = self.queue.lock();
        queue.closed = true;
        queue.direct = None;
        drop(queue);
        self.filled.notify_one();
        self.emptied.notify_waiters();
    }

    /// Forwards packets in both directions until either side closes. Received packets go to
    /// `arrived`.
    pub(super) async fn run(
        &self,
        stream: TunnelStream,
        arrived: impl FnMut(Vec<BytesMut>),
    ) -> io::Result<()> {
        match stream {
            TunnelStream::Tls(stream) => self.run_on(stream, arrived).await,
            TunnelStream::Plain(stream) => {
                let direct = stream.as_fd().try_clone_to_owned()?;
                self.queue.lock().direct = Some(direct.into());
                self.run_on(stream, arrived).await
            }
        }
    }

    async fn run_on(
        &self,
        stream: impl Duplex,
        arrived: impl FnMut(Vec<BytesMut>),
    ) -> io::Result<()> {
        let (read, write) = tokio::io::split(stream);
        let carried = tokio::select! {
            written = self.write(write) => written,
            read = Self::read(read, self.mode.queue_bytes_max(), IDLE_TIMEOUT, arrived) => read,
        };
        self.close();
        carried
    }

    async fn write(&self, mut stream: impl AsyncWrite + Unpin) -> io::Result<()> {
        loop {
            self.filled.notified().await;
            loop {
                let waiting: Bytes = {
                    let mut queue = self.queue.lock();
                    if queue.closed {
                        return Ok(());
                    }
                    queue.is_writing = !queue.bytes.is_empty();
                    queue.bytes.split().freeze()
                };
                if waiting.is_empty() {
                    break;
                }
                self.emptied.notify_waiters();
                stream.write_all(&waiting).await?;
                stream.flush().await?;
            }
        }
    }

    async fn read(
        mut stream: impl AsyncRead + Unpin,
        read_bytes: usize,
        idle_timeout: Duration,
        mut arrived: impl FnMut(Vec<BytesMut>),
    ) -> io::Result<()> {
        let mut buffer = BytesMut::with_capacity(read_bytes);
        loop {
            let read = tokio::time::timeout(idle_timeout, stream.read_buf(&mut buffer)).await;
            if read.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?? == 0 {
                return Ok(());
            }
            let mut packets = Vec::new();
            while let Some(packet) = next_packet(&mut buffer)? {
                packets.push(packet);
            }
            if !packets.is_empty() {
                arrived(packets);
            }
            buffer.reserve(read_bytes);
        }
    }

    fn has_space(&self) -> bool {
        let queue = self.queue.lock();
        queue.closed || queue.bytes.len() < self.mode.queue_bytes_max()
    }
}

impl TunnelQueue {
    /// Splits `packets` every `segment_bytes` bytes and prefixes each packet with its length. A
    /// plain TCP tunnel without a backlog writes the result straight to the socket. All unwritten
    /// bytes are queued.
    fn push(&mut self, packets: &[u8], segment_bytes: usize) {
        let packets = packets.chunks(segment_bytes);
        let length = |packet: &[u8]| {
            u16::try_from(packet.len()).expect("a packet is shorter than 64 KiB").to_be_bytes()
        };
        let framed: Vec<_> = packets.map(|packet| (length(packet), packet)).collect();
        let slices = framed.iter().flat_map(|(length, packet)| [&length[..], packet]);
        let mut written = 0;
        let is_first = self.bytes.is_empty() && !self.is_writing;
        if let Some(direct) = self.direct.as_mut().filter(|_| is_first) {
            let slices: Vec<_> = slices.clone().map(IoSlice::new).collect();
            // Ignore write errors here. Unwritten bytes are queued for the writer task, which
            // reports any error.
            written = direct.write_vectored(&slices).unwrap_or(0);
        }
        for slice in slices {
            let skipped = written.min(slice.len());
            written -= skipped;
            self.bytes.extend_from_slice(&slice[skipped..]);
        }
    }
}

/// Configures a TCP socket for low latency and little buffering.
pub(crate) fn configure_socket(stream: &TcpStream, mode: TunnelMode) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = socket2::SockRef::from(stream);
    // Prefer BBR if available, because it does not treat every loss as congestion.
    let _ = socket.set_tcp_congestion(b"bbr");
    socket.set_tcp_user_timeout(Some(STALL_MAX))?;
    socket.set_tcp_notsent_lowat(mode.queue_bytes_max() as u32)
}

/// Removes the first packet from `buffer` if it is complete.
fn next_packet(buffer: &mut BytesMut) -> io::Result<Option<BytesMut>> {
    let Some(header) = buffer.first_chunk::<2>() else { return Ok(None) };
    let length = usize::from(u16::from_be_bytes(*header));
    if length == 0 || length > usize::from(PACKET_BYTES_MAX) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("invalid packet length {length}; the maximum is {PACKET_BYTES_MAX}"),
        ));
    }
    if buffer.len() < 2 + length {
        return Ok(None);
    }
    buffer.advance(2);
    Ok(Some(buffer.split_to(length)))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;
    use tokio::net::TcpListener;

    use super::*;

    proptest! {
        #[test]
        fn packets_arrive_as_they_were_sent(
            packets in prop::collection::vec(prop::collection::vec(any::<u8>(), 1..1_500), 0..9),
            cut in 1..64_usize,
        ) {
            let tunnel = Tunnel::new(([127, 0, 0, 1], 1).into(), TunnelMode::Tls);
            for packet in &packets {
                tunnel.try_send(packet, packet.len()).unwrap();
            }
            let sent = tunnel.queue.lock().bytes.split().freeze();
            let (mut buffer, mut arrived) = (BytesMut::new(), Vec::new());
            for piece in sent.chunks(cut) {
                buffer.extend_from_slice(piece);
                while let Some(packet) = next_packet(&mut buffer).unwrap() {
                    arrived.push(packet.to_vec());
                }
            }
            prop_assert_eq!(arrived, packets);
        }

        #[test]
        fn hostile_bytes_are_packets_or_an_error(bytes in prop::collection::vec(any::<u8>(), 0..4_096)) {
            let mut buffer = BytesMut::from(&bytes[..]);
            while let Ok(Some(packet)) = next_packet(&mut buffer) {
                prop_assert!(!packet.is_empty() && packet.len() <= usize::from(PACKET_BYTES_MAX));
            }
        }
    }

    #[tokio::test]
    async fn fast_path_preserves_order_when_socket_is_full() {
        const COUNT: u32 = 20_000;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (near, far) = tokio::join!(TcpStream::connect(address), listener.accept());
        let (near, far) = (TunnelStream::Plain(near.unwrap()), TunnelStream::Plain(far.unwrap().0));
        let [sender, receiver] = [(); 2].map(|()| Tunnel::new(address, TunnelMode::Plain));
        let (mut arrived, all) = (Vec::new(), Notify::new());
        let arrive = |packets: Vec<BytesMut>| {
            arrived.extend(packets.iter().map(|packet| packet[..].first_chunk().copied()));
            if arrived.len() == COUNT as usize {
                all.notify_one();
            }
        };
        let sent = async {
            for number in 0..COUNT {
                let packet = number.to_be_bytes().repeat(1_000);
                while sender.try_send(&packet, packet.len()).is_err() {
                    sender.writable().await;
                }
            }
            all.notified().await;
        };
        tokio::select! {
            ended = sender.run(near, |_| ()) => panic!("{ended:?}"),
            ended = receiver.run(far, arrive) => panic!("{ended:?}"),
            () = sent => {}
        }
        assert!(arrived.into_iter().eq((0..COUNT).map(|number| Some(number.to_be_bytes()))));
    }

    #[tokio::test]
    async fn idle_tunnel_times_out() {
        let (silent, _peer) = tokio::io::duplex(64);
        let ended = Tunnel::read(silent, 64, Duration::from_millis(1), |_| ()).await;
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn full_tunnel_returns_would_block_until_drained() {
        let tunnel = Tunnel::new(([127, 0, 0, 1], 1).into(), TunnelMode::Tls);
        let burst = vec![0; TunnelMode::Tls.queue_bytes_max()];
        tunnel.try_send(&burst, 1_200).unwrap();
        let refused = tunnel.try_send(&burst, 1_200).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::WouldBlock);
        tunnel.queue.lock().bytes.clear();
        tunnel.try_send(&burst, 1_200).unwrap();
    }
}
