//! A session's packets through TCP.
//!
//! ```text
//!   u16 length (big-endian) | packet | u16 length | packet | ...
//! ```
//!
//! The packets are QUIC's own, encrypted and authenticated from end to end; TLS around them is what
//! networks that block UDP let pass. A tunnel is one more way of the same connection, so streams, classes and
//! scheduling stay as they are. Little waits in it: what is not sent yet stays with the scheduler.

use std::io::{self, IoSlice, Write as _};
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;

/// ALPN name of a tunnel.
pub(super) const ALPN_TUNNEL: &[u8] = b"novacron-tunnel/1";

/// A session says something every few seconds, and is lost after ten without. What is silent for so
/// long carries none: its peer has vanished, or never was one.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// A peer that takes nothing for so long has vanished; the kernel would go on for a quarter of an hour.
const STALL_MAX: Duration = Duration::from_secs(30);
/// Longest packet; a longer one is a violation. TCP carries any, and each packet takes time of the processor's, however
/// short it is. The pacer lets two of these pass at once, and could not hold one much longer.
pub(crate) const PACKET_BYTES_MAX: u16 = 32_000;

/// What is around packets in TCP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wrap {
    Tls,
    Plain,
}

impl Wrap {
    /// Bytes that wait to be written, those in the kernel that have not been sent, and those read at once. The burst
    /// that crosses the bound is still taken. One fills it: what waits longer belongs to the scheduler. Where no link
    /// is slow, that costs less time than going to and fro for each burst.
    pub(super) const fn queue_bytes_max(self) -> usize {
        match self {
            Self::Tls => 64 << 10,
            Self::Plain => 256 << 10,
        }
    }
}

/// The writing end's queue and the tunnel's life.
#[derive(Debug)]
pub(super) struct Tunnel {
    peer: SocketAddr,
    wrap: Wrap,
    queue: Mutex<Queue>,
    /// Something waits to be written, or the tunnel is closed.
    filled: Notify,
    /// There is room again, or the tunnel is closed.
    emptied: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    bytes: BytesMut,
    /// The writer is busy with what was here.
    is_written: bool,
    /// Takes packets at once while nothing is before them, where there is no TLS around them.
    direct: Option<std::net::TcpStream>,
    closed: bool,
}

/// A TCP connection, open and through with what comes before packets.
pub(super) enum Stream {
    Tls(Box<dyn Duplex>),
    Plain(TcpStream),
}

pub(super) trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Duplex for S {}

impl Tunnel {
    pub(super) fn new(peer: SocketAddr, wrap: Wrap) -> Self {
        Self { peer, wrap, queue: Mutex::default(), filled: Notify::new(), emptied: Notify::new() }
    }

    /// The other end of the TCP connection.
    pub(super) fn peer(&self) -> SocketAddr {
        self.peer
    }

    pub(super) fn is_express(&self) -> bool {
        self.wrap == Wrap::Plain
    }

    /// Packets of `mtu` bytes that one [`Self::try_send`] should bring.
    pub(super) fn packets_max(&self, mtu: u16) -> usize {
        self.wrap.queue_bytes_max() / usize::from(mtu)
    }

    /// Sends or queues packets of `segment_bytes` each, or says `WouldBlock`. A closed tunnel loses them, as
    /// a network does.
    pub(super) fn try_send(&self, packets: &[u8], segment_bytes: usize) -> io::Result<()> {
        let mut queue = self.lock();
        if queue.closed {
            return Ok(());
        }
        if queue.bytes.len() >= self.wrap.queue_bytes_max() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        queue.take(packets, segment_bytes.max(1));
        if !queue.bytes.is_empty() {
            drop(queue);
            self.filled.notify_one();
        }
        Ok(())
    }

    /// Waits until [`Self::try_send`] may take more.
    pub(super) async fn writable(&self) {
        loop {
            let mut emptied = std::pin::pin!(self.emptied.notified());
            emptied.as_mut().enable();
            if self.has_room() {
                return;
            }
            emptied.await;
        }
    }

    pub(super) fn close(&self) {
        let mut queue = self.lock();
        queue.closed = true;
        queue.direct = None;
        drop(queue);
        self.filled.notify_one();
        self.emptied.notify_waiters();
    }

    /// Carries packets both ways until either end closes; `arrived` takes those of the peer.
    pub(super) async fn carry(
        &self,
        stream: Stream,
        arrived: impl FnMut(Vec<BytesMut>),
    ) -> io::Result<()> {
        match stream {
            Stream::Tls(stream) => self.carry_through(stream, arrived).await,
            Stream::Plain(stream) => {
                let direct = stream.as_fd().try_clone_to_owned()?;
                self.lock().direct = Some(direct.into());
                self.carry_through(stream, arrived).await
            }
        }
    }

    async fn carry_through(
        &self,
        stream: impl Duplex,
        arrived: impl FnMut(Vec<BytesMut>),
    ) -> io::Result<()> {
        let (read, write) = tokio::io::split(stream);
        let carried = tokio::select! {
            written = self.write(write) => written,
            read = Self::read(read, self.wrap.queue_bytes_max(), SILENCE_MAX, arrived) => read,
        };
        self.close();
        carried
    }

    async fn write(&self, mut stream: impl AsyncWrite + Unpin) -> io::Result<()> {
        loop {
            self.filled.notified().await;
            loop {
                let waiting: Bytes = {
                    let mut queue = self.lock();
                    if queue.closed {
                        return Ok(());
                    }
                    queue.is_written = !queue.bytes.is_empty();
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
        silence_max: Duration,
        mut arrived: impl FnMut(Vec<BytesMut>),
    ) -> io::Result<()> {
        let mut buffer = BytesMut::with_capacity(read_bytes);
        loop {
            let read = tokio::time::timeout(silence_max, stream.read_buf(&mut buffer)).await;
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

    fn has_room(&self) -> bool {
        let queue = self.lock();
        queue.closed || queue.bytes.len() < self.wrap.queue_bytes_max()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Queue {
    /// Takes packets of `segment_bytes` each, and writes them if nothing is before them.
    fn take(&mut self, packets: &[u8], segment_bytes: usize) {
        let packets = packets.chunks(segment_bytes);
        let length = |packet: &[u8]| {
            u16::try_from(packet.len()).expect("a packet is shorter than 64 KiB").to_be_bytes()
        };
        let framed: Vec<_> = packets.map(|packet| (length(packet), packet)).collect();
        let slices = framed.iter().flat_map(|(length, packet)| [&length[..], packet]);
        let mut written = 0;
        let is_first = self.bytes.is_empty() && !self.is_written;
        if let Some(direct) = self.direct.as_mut().filter(|_| is_first) {
            let slices: Vec<_> = slices.clone().map(IoSlice::new).collect();
            // What it does not take waits for the writer, who also learns what is wrong.
            written = direct.write_vectored(&slices).unwrap_or(0);
        }
        for slice in slices {
            let skipped = written.min(slice.len());
            written -= skipped;
            self.bytes.extend_from_slice(&slice[skipped..]);
        }
    }
}

/// Sets a TCP connection up to delay nothing and to hoard nothing.
pub(super) fn prepare(stream: &TcpStream, wrap: Wrap) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = socket2::SockRef::from(stream);
    // Where the kernel has it: it does not take each loss for congestion.
    let _ = socket.set_tcp_congestion(b"bbr");
    socket.set_tcp_user_timeout(Some(STALL_MAX))?;
    socket.set_tcp_notsent_lowat(wrap.queue_bytes_max() as u32)
}

/// Takes the first packet off `buffer` if it is whole.
fn next_packet(buffer: &mut BytesMut) -> io::Result<Option<BytesMut>> {
    let Some(header) = buffer.first_chunk::<2>() else { return Ok(None) };
    let length = usize::from(u16::from_be_bytes(*header));
    if length == 0 || length > usize::from(PACKET_BYTES_MAX) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("a packet of {length} bytes; at most {PACKET_BYTES_MAX} are allowed"),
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
            let tunnel = Tunnel::new(([127, 0, 0, 1], 1).into(), Wrap::Tls);
            for packet in &packets {
                tunnel.try_send(packet, packet.len()).unwrap();
            }
            let sent = tunnel.lock().bytes.split().freeze();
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
    async fn an_express_keeps_the_order_also_when_its_socket_is_full() {
        const COUNT: u32 = 20_000;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (near, far) = tokio::join!(TcpStream::connect(address), listener.accept());
        let (near, far) = (Stream::Plain(near.unwrap()), Stream::Plain(far.unwrap().0));
        let [sender, receiver] = [(); 2].map(|()| Tunnel::new(address, Wrap::Plain));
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
            ended = sender.carry(near, |_| ()) => panic!("{ended:?}"),
            ended = receiver.carry(far, arrive) => panic!("{ended:?}"),
            () = sent => {}
        }
        assert!(arrived.into_iter().eq((0..COUNT).map(|number| Some(number.to_be_bytes()))));
    }

    #[tokio::test]
    async fn a_silent_tunnel_ends() {
        let (silent, _peer) = tokio::io::duplex(64);
        let ended = Tunnel::read(silent, 64, Duration::from_millis(1), |_| ()).await;
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn a_full_tunnel_takes_no_more_until_it_was_emptied() {
        let tunnel = Tunnel::new(([127, 0, 0, 1], 1).into(), Wrap::Tls);
        let burst = vec![0; Wrap::Tls.queue_bytes_max()];
        tunnel.try_send(&burst, 1_200).unwrap();
        let refused = tunnel.try_send(&burst, 1_200).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::WouldBlock);
        tunnel.lock().bytes.clear();
        tunnel.try_send(&burst, 1_200).unwrap();
    }
}
