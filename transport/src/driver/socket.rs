//! A UDP socket with segmentation offload in both directions.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;

use quinn::udp::{self, RecvMeta, Transmit, UdpSocketState};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// Maximum UDP payload of one system call.
pub(super) const BURST_BYTES_MAX: usize = 65_507;
/// Maximum packets per system call, at 1,472 bytes each.
pub(super) const SEGMENTS_MAX: usize = 44;
/// Size of a receive buffer: the largest batch that the kernel coalesces (GRO).
const RECEIVE_BYTES: usize = 64 << 10;
/// Number of receive buffers filled per system call. With more, packets would be evicted from the
/// CPU cache before they are decrypted.
const RECEIVE_BATCH: usize = 4;

/// A bound UDP socket with GSO and GRO.
#[derive(Debug)]
pub(super) struct OffloadSocket {
    io: UdpSocket,
    offload: UdpSocketState,
}

impl OffloadSocket {
    pub(super) fn new(socket: std::net::UdpSocket) -> io::Result<Self> {
        let offload = UdpSocketState::new((&socket).into())?;
        socket.set_nonblocking(true)?;
        Ok(Self { io: UdpSocket::from_std(socket)?, offload })
    }

    pub(super) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.io.local_addr()
    }

    /// Returns whether packets may be fragmented, which rules out path MTU discovery.
    pub(super) fn may_fragment(&self) -> bool {
        self.offload.may_fragment()
    }

    /// Returns how many packets of `mtu` bytes fit in one [`Self::try_send`].
    pub(super) fn segments_max(&self, mtu: u16) -> usize {
        self.offload.max_gso_segments().min(SEGMENTS_MAX).min(BURST_BYTES_MAX / usize::from(mtu))
    }

    /// Sends a burst or returns `WouldBlock`. Other errors count as packet loss, which QUIC
    /// recovers from.
    pub(super) fn try_send(
        &self,
        transmit: &quinn_proto::Transmit,
        bytes: &[u8],
    ) -> io::Result<()> {
        let transmit = Transmit {
            destination: transmit.destination,
            ecn: transmit.ecn.and_then(|ecn| udp::EcnCodepoint::from_bits(ecn as u8)),
            contents: &bytes[..transmit.size],
            segment_size: transmit.segment_size,
            src_ip: transmit.src_ip,
        };
        self.io.try_io(Interest::WRITABLE, || self.offload.send((&self.io).into(), &transmit))
    }

    pub(super) async fn writable(&self) -> io::Result<()> {
        self.io.writable().await
    }

    /// Waits for packets and receives one batch.
    pub(super) async fn receive(&self, buffers: &mut RecvBatch) -> io::Result<()> {
        self.io.async_io(Interest::READABLE, || self.receive_now(buffers)).await
    }

    /// Receives one batch without waiting, or returns `WouldBlock`.
    pub(super) fn try_receive(&self, buffers: &mut RecvBatch) -> io::Result<()> {
        self.io.try_io(Interest::READABLE, || self.receive_now(buffers))
    }

    fn receive_now(&self, buffers: &mut RecvBatch) -> io::Result<()> {
        buffers.filled = 0;
        let mut chunks = buffers.bytes.chunks_mut(RECEIVE_BYTES).map(IoSliceMut::new);
        let mut slices: [IoSliceMut<'_>; RECEIVE_BATCH] =
            std::array::from_fn(|_| chunks.next().expect("there are as many chunks as slices"));
        buffers.filled = self.offload.recv((&self.io).into(), &mut slices, &mut buffers.metas)?;
        Ok(())
    }
}

/// Buffers filled by one receive call.
pub(super) struct RecvBatch {
    bytes: Box<[u8]>,
    metas: [RecvMeta; RECEIVE_BATCH],
    filled: usize,
}

impl RecvBatch {
    pub(super) fn new() -> Self {
        Self {
            bytes: vec![0; RECEIVE_BYTES * RECEIVE_BATCH].into(),
            metas: [RecvMeta::default(); RECEIVE_BATCH],
            filled: 0,
        }
    }

    /// Iterates over the filled receive buffers. The kernel may concatenate several packets from
    /// one sender in a buffer (GRO). Each packet is `meta.stride` bytes long, except that the last
    /// may be shorter.
    pub(super) fn runs(&self) -> impl Iterator<Item = (&RecvMeta, &[u8])> {
        let buffers = self.bytes.chunks(RECEIVE_BYTES);
        self.metas
            .iter()
            .zip(buffers)
            .take(self.filled)
            .map(|(meta, bytes)| (meta, &bytes[..meta.len]))
    }
}
