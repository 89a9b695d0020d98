//! Compressed tunnels for migration memory and disk streams.
//!
//! The source first replaces pages that the destination has cached with references. `novacron_hde`
//! then compresses the stream, at a level adapted to the link and CPU speed. Replies from the
//! destination are not compressed.
//!
//! Compression pays off because guest data typically shrinks to a third or less, and the compressor
//! is faster than most links.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{BufMut as _, Bytes, BytesMut};
use novacron_hde::delta::{ChunkIndex, Deduplicator};
use novacron_hde::{
    DecodedPiece, EncodeJob, EncodedBlock, EncoderOptions, IntegrityMode, LinkEstimate,
    StreamDecoder, StreamEncoder,
};
use novacron_protocol::wire::TrafficClass;
use novacron_transport::{Channel, ChannelReader, ChannelWriter, Session};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedReadHalf;
use tokio::sync::watch;
use tokio::time::timeout;

use super::sink::SocketSink;
use super::{PIECE_BYTES, forward_in, forward_out};
use crate::blocking;
use crate::migration::cache::{CacheEntry, CacheWriter};

/// Compressor memory limit. It allows at most zstd level 9, leaving CPU time for other guests.
const COMPRESSOR_BYTES: usize = 16 << 20;
/// Maximum consecutive reads from QEMU's socket before the buffered data is compressed.
const READS_MAX: usize = 8;
/// Size of the buffer for reading migration data from QEMU. Many small reads share one buffer.
const READ_BUFFER_BYTES: usize = 1 << 20;
/// Maximum wait before checking again whether a busy link can take more migration data.
const PAUSE: Duration = Duration::from_millis(1);
/// Largest block of migration data that is compressed or deduplicated directly in the async task.
/// For such small blocks, switching to a worker thread would take longer than the work itself.
const QUICK_BYTES: usize = 16 << 10;
/// Base size of a memory stream's flow-control window. The window limits the bytes that were sent
/// but not yet read by the destination's QEMU. Its size is `AHEAD_BYTES + RTT * AHEAD_BYTES_PER_S`.
const AHEAD_BYTES: u64 = 4 << 20;
const AHEAD_BYTES_PER_S: f64 = 256e6;
/// Limit on the guest memory queued at the migration source, expressed as the time needed to send
/// it.
///
/// QEMU treats queued data as already sent. The queue therefore drains while the guest is paused,
/// and a longer queue adds downtime. A shorter queue would run empty when the host's CPUs are busy.
const BACKLOG: Duration = Duration::from_millis(300);
/// Minimum capacity in bytes of the queue of outgoing guest memory. A smaller queue would produce
/// small blocks, which compress poorly.
const BACKLOG_BYTES_MIN: usize = 256 << 10;
/// An empty migration send queue suggests that the network is faster than estimated. The bandwidth
/// estimate is then multiplied by this factor.
const GROWTH: f64 = 1.25;
const BYTES_PER_S_MAX: f64 = 1e10;

/// State for sending one memory or disk stream of a migration: page caching, page deduplication and
/// flow control.
#[derive(Debug, Default)]
pub(crate) struct StreamContext {
    /// Index of the pages in the destination's migration cache.
    pub(crate) known: Option<Arc<ChunkIndex>>,
    /// Caches the outgoing guest pages on this host, to speed up a later migration of the VM back
    /// to this host.
    pub(crate) cache_writer: Option<CacheWriter>,
    /// Number of bytes of this migration stream that the destination's QEMU has read. `None` if the
    /// stream needs no flow control.
    pub(crate) consumed: Option<watch::Receiver<u64>>,
}

/// Compresses the migration data read from `local` and sends it to the destination host, which runs
/// [`receive`]. Replies are written to `local` unchanged.
///
/// Sending starts without waiting for the destination to accept the channel. Once it has accepted,
/// `from_remote` yields the reader for its replies.
pub(crate) async fn send(
    local: UnixStream,
    to_remote: ChannelWriter,
    from_remote: impl Future<Output = io::Result<ChannelReader>>,
    session: &Session,
    context: StreamContext,
) -> io::Result<()> {
    let (from_local, to_local) = local.into_split();
    let reader = StreamReader::new(from_local, context, session.clone());
    let inwards = async { forward_in(from_remote.await?, to_local).await };
    tokio::try_join!(compress(reader, to_remote, session), inwards).map(drop)
}

/// Receives the migration data produced by [`send`], decompresses it and writes it to `local`.
/// Keeps the number of bytes written in `consumed`.
///
/// The source may send a reference in place of a page that this host has cached in `cache_entry`.
/// Fails with [`io::ErrorKind::InvalidData`] if the cached page does not match the reference.
pub(crate) async fn receive(
    local: UnixStream,
    remote: Channel,
    cache_entry: Option<CacheEntry>,
    consumed: watch::Sender<u64>,
) -> io::Result<()> {
    let (from_local, to_local) = local.into_split();
    let (from_remote, to_remote) = remote.split();
    let sink = SocketSink::new(to_local, cache_entry, consumed);
    tokio::try_join!(forward_out(from_local, to_remote), decompress(from_remote, sink)).map(drop)
}

async fn compress(
    mut reader: StreamReader,
    mut remote: ChannelWriter,
    session: &Session,
) -> io::Result<()> {
    let options =
        EncoderOptions { compressor_bytes_max: COMPRESSOR_BYTES, ..EncoderOptions::default() };
    let mut sender = StreamEncoder::new(IntegrityMode::PerBlock, options);
    let mut rate = RateEstimate::default();
    remote.write(sender.preamble()).await.map_err(io::Error::other)?;
    while !sender.is_ended() {
        let backlog_bytes = rate.backlog_bytes_max().saturating_sub(remote.queued_bytes());
        reader.fill(&mut sender, backlog_bytes).await?;
        let link = rate.link(session, &remote);
        let Some(job) = sender.poll_job(link) else {
            let _ = timeout(PAUSE, remote.drained(link.queued_bytes / 2)).await;
            continue;
        };
        let (coded, took) = run(job).await;
        for part in sender.handle_encoded(coded, took) {
            remote.write(part).await.map_err(io::Error::other)?;
        }
    }
    session.count_compressed(reader.content_bytes, sender.stats().wire_bytes);
    remote.finish();
    Ok(())
}

/// Reads migration data from the local QEMU, and deduplicates its pages before compression.
struct StreamReader {
    local: OwnedReadHalf,
    /// Buffer for the next read.
    buffer: BytesMut,
    deduplicator: Option<Deduplicator>,
    cache_writer: Option<CacheWriter>,
    consumed: Option<watch::Receiver<u64>>,
    session: Session,
    content_bytes: u64,
}

impl StreamReader {
    fn new(local: OwnedReadHalf, context: StreamContext, session: Session) -> Self {
        let deduplicator = context.known.map(Deduplicator::new);
        let StreamContext { cache_writer, consumed, .. } = context;
        let buffer = BytesMut::new();
        Self { local, buffer, deduplicator, cache_writer, consumed, session, content_bytes: 0 }
    }

    /// Whether the memory stream's flow-control window is exhausted.
    ///
    /// Flow control is needed because cached pages are sent as tiny references. They can arrive
    /// faster than the destination's QEMU loads the pages, and the resulting backlog would add to
    /// downtime.
    fn is_ahead(&self) -> bool {
        let Some(consumed) = &self.consumed else { return false };
        let ahead = self.content_bytes.saturating_sub(*consumed.borrow());
        ahead > AHEAD_BYTES && ahead > self.ahead_max()
    }

    fn ahead_max(&self) -> u64 {
        AHEAD_BYTES + (self.session.stats().rtt.as_secs_f64() * AHEAD_BYTES_PER_S) as u64
    }

    async fn await_consumed(&mut self) {
        let (content_bytes, ahead_max) = (self.content_bytes, self.ahead_max());
        if let Some(consumed) = &mut self.consumed {
            // The wait fails if the task that receives flow-control updates has ended. Ignore that
            // error, because it occurs only when the transfer of guest memory is about to end.
            let _ = consumed
                .wait_for(|consumed| content_bytes.saturating_sub(*consumed) <= ahead_max)
                .await;
        }
    }

    /// Reads migration data from QEMU and passes it to the compressor (`sender`). When reading
    /// guest memory, stops once the compressor has `backlog_bytes` queued. Waits for QEMU only if
    /// the compressor has no data left.
    async fn fill(&mut self, sender: &mut StreamEncoder, backlog_bytes: usize) -> io::Result<()> {
        for _ in 0..READS_MAX {
            let is_backlog = self.consumed.is_some() && sender.pending_bytes() >= backlog_bytes;
            // Read from QEMU only if the compressor has room for twice the read size. Page
            // deduplication can output leftover bytes of the previous read along with the new data.
            if is_backlog || sender.input_capacity() < 2 * PIECE_BYTES {
                break;
            }
            if self.is_ahead() {
                if !sender.is_empty() {
                    break;
                }
                self.await_consumed().await;
            }
            if sender.is_empty() && self.wait().await? == WaitResult::TimedOut {
                return self.release(sender);
            }
            // Replace the read buffer only when it is nearly full, because any slice still in use
            // keeps the whole allocation alive.
            if self.buffer.capacity() < PIECE_BYTES / 4 {
                match &self.cache_writer {
                    Some(cache_writer) => self.buffer = cache_writer.buffer(),
                    None => self.buffer.reserve(READ_BUFFER_BYTES),
                }
            }
            // Cap the size of the read. QEMU can refill the socket during the system call, so one
            // read could otherwise return more than the encoder can accept.
            match self.local.try_read_buf(&mut (&mut self.buffer).limit(PIECE_BYTES)) {
                Ok(0) => {
                    self.release(sender)?;
                    sender.finish();
                    break;
                }
                Ok(_) => {
                    let content = self.buffer.split().freeze();
                    let content = self.deduplicate(content).await;
                    sender.push(content).map_err(io::Error::other)?;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    if !sender.is_empty() {
                        break;
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Waits for more migration data from QEMU.
    ///
    /// Page deduplication may be withholding bytes that were read earlier. QEMU might send no more
    /// until the destination replies to those bytes. The wait then uses a short timeout, so that
    /// the caller can flush them and avoid a deadlock.
    async fn wait(&self) -> io::Result<WaitResult> {
        let readable = self.local.readable();
        let ready = match self.deduplicator.as_ref().is_some_and(Deduplicator::has_buffered) {
            true => timeout(PAUSE, readable).await,
            false => Ok(readable.await),
        };
        ready.map_or(Ok(WaitResult::TimedOut), |ready| ready.map(|()| WaitResult::Readable))
    }

    /// Replaces the pages in `content` that the migration destination already has with short
    /// references. Also saves `content` in this host's cache of migrated pages, if caching is
    /// enabled.
    async fn deduplicate(&mut self, content: Bytes) -> Bytes {
        self.content_bytes += content.len() as u64;
        if let Some(cache_writer) = &mut self.cache_writer {
            cache_writer.record(&content);
        }
        let Some(mut deduplicator) = self.deduplicator.take() else { return content };
        let is_quick = content.len() <= QUICK_BYTES;
        let work = move || (deduplicator.push(&content), deduplicator);
        let (deduplicated, deduplicator) =
            if is_quick { work() } else { blocking::run(work).await };
        self.deduplicator = Some(deduplicator);
        deduplicated
    }

    /// Flushes the migration data that page deduplication is still withholding, and passes it to
    /// the compressor (`sender`).
    fn release(&mut self, sender: &mut StreamEncoder) -> io::Result<()> {
        let withheld = self.deduplicator.as_mut().map(Deduplicator::flush).unwrap_or_default();
        sender.push(withheld).map_err(io::Error::other)
    }
}

/// Result of waiting for stream data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WaitResult {
    Readable,
    TimedOut,
}

/// Compresses a block, on a blocking thread if it is large, and returns the time taken.
async fn run(job: EncodeJob) -> (EncodedBlock, Duration) {
    let is_quick = job.content_len() <= QUICK_BYTES || !job.compresses();
    let work = move || {
        let began = Instant::now();
        let coded = job.run();
        (coded, began.elapsed())
    };
    if is_quick { work() } else { blocking::run(work).await }
}

/// Estimate of the link's speed.
#[derive(Debug, Default)]
struct RateEstimate {
    bytes_per_s: f64,
}

impl RateEstimate {
    fn backlog_bytes_max(&self) -> usize {
        BACKLOG_BYTES_MIN.max((self.bytes_per_s * BACKLOG.as_secs_f64()) as usize)
    }

    /// Updates and returns the estimated bandwidth to the migration destination. An empty send
    /// queue suggests spare bandwidth, so the estimate is then raised. Otherwise the transport's
    /// measured rate is used.
    fn link(&mut self, session: &Session, remote: &ChannelWriter) -> LinkEstimate {
        let stats = session.stats();
        let measured = stats.path_bytes_per_s();
        self.bytes_per_s = match stats.classes[TrafficClass::Migration as usize].queued_bytes {
            0 => (self.bytes_per_s * GROWTH).clamp(measured, BYTES_PER_S_MAX.max(measured)),
            _ => measured,
        };
        // Report only this stream's send queue to the compressor, which pauses while the queue is
        // long. Counting all migration streams would let their bulk data delay this stream's small
        // messages, such as an NBD handshake.
        LinkEstimate { bytes_per_s: self.bytes_per_s, queued_bytes: remote.queued_bytes() }
    }
}

async fn decompress(mut remote: ChannelReader, mut sink: SocketSink) -> io::Result<()> {
    let mut receiver = StreamDecoder::new(u64::MAX);
    while let Some(chunk) = sink.next(&mut remote).await? {
        receiver.push(chunk);
        while let Some(piece) = receiver.poll().map_err(io::Error::other)? {
            match piece {
                DecodedPiece::Bytes(bytes) => sink.put(bytes).await?,
                DecodedPiece::Fill { len, byte } => sink.fill(len, byte).await?,
                DecodedPiece::Copy { .. } => {
                    unreachable!("a stream without a base has no copy instructions")
                }
            }
        }
    }
    receiver.finish().map_err(io::Error::other)?;
    sink.finish().await
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use novacron_hde::delta::{BaseSignature, PAGE_BYTES};
    use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
    use novacron_protocol::{Bitrate, ByteCount, ClusterId, Digest, HostId};
    use novacron_transport::{
        ClusterAuthority, Endpoint, EndpointOptions, IdentityStore, IncomingPeer, KeyRequest, Peer,
    };
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::time::sleep;
    use uuid::Uuid;

    use super::*;
    use crate::migration::cache::{MigrationCache, extension};
    use crate::testing::vm_id;

    fn host_id(number: u128) -> HostId {
        HostId::from_uuid(Uuid::from_u128(number))
    }

    fn endpoint(authority: &ClusterAuthority, number: u128) -> Endpoint {
        let key = KeyRequest::generate().unwrap();
        let validity = Duration::from_secs(3600);
        let signed = authority.sign_host(key.csr(), host_id(number), validity).unwrap();
        let identity = key.into_identity(&signed, authority.certificate()).unwrap();
        let listen = ([127, 0, 0, 1], 0).into();
        let options = EndpointOptions::default();
        Endpoint::bind(listen, IdentityStore::new(identity), options).unwrap()
    }

    /// Returns data that resembles guest memory: zeros, text and random bytes.
    fn memory() -> Vec<u8> {
        let mut noise = vec![0; 3 << 20];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        let text: Vec<u8> = (0..300_000_u32).flat_map(|n| n.to_string().into_bytes()).collect();
        [vec![0; 9 << 20], text, noise, vec![0; 12_345]].concat()
    }

    /// Test fixture with both ends of a session between a migration source and its destination.
    struct Hosts {
        near: Session,
        far: Session,
        _endpoints: [Endpoint; 2],
    }

    impl Hosts {
        async fn connect() -> Self {
            let cluster = ClusterId::from_uuid(Uuid::from_u128(7));
            let authority = ClusterAuthority::create(cluster).unwrap();
            let (near, far) = (endpoint(&authority, 1), endpoint(&authority, 2));
            let other = Some(Peer::Host(host_id(2)));
            let (dialled, accepted) =
                tokio::join!(near.connect(far.local_addr(), other), far.accept());
            let Some(IncomingPeer::Session(accepted)) = accepted else { panic!("{accepted:?}") };
            Self { near: dialled.unwrap(), far: accepted, _endpoints: [near, far] }
        }

        async fn open_channel(&self) -> (Channel, Channel) {
            let request = CallRequest::Blob { digest: Digest([0; 32]) };
            let (opened, agreed) =
                tokio::join!(self.near.open_channel(TrafficClass::Migration, &request), async {
                    let call = self.far.accept_call().await.unwrap();
                    call.open_channel(&CallResponse::Done).await.unwrap()
                });
            (opened.unwrap().1, agreed)
        }

        /// Sends `stream` through a compressed migration tunnel. Returns the data that arrived, the
        /// number of bytes sent over the network, and whether the receiving end succeeded.
        async fn carry(
            &self,
            stream: &[u8],
            context: StreamContext,
            cache_entry: Option<CacheEntry>,
        ) -> (Vec<u8>, u64, io::Result<()>) {
            let (opened, agreed) = self.open_channel().await;
            let (from_remote, to_remote) = opened.split();
            let ((mut guest, sent), (mut arrived, received)) =
                (UnixStream::pair().unwrap(), UnixStream::pair().unwrap());
            let before = self.near.stats().sent_bytes;
            let mut found = Vec::new();
            let (_, _, received, _) = tokio::join!(
                async {
                    // Ignore write errors, which occur if the tunnel's receiving end has failed.
                    let _ = guest.write_all(stream).await;
                    let _ = guest.shutdown().await;
                },
                send(sent, to_remote, ready(Ok(from_remote)), &self.near, context),
                receive(received, agreed, cache_entry, watch::Sender::default()),
                async {
                    arrived.read_to_end(&mut found).await.unwrap();
                    let _ = arrived.shutdown().await;
                }
            );
            (found, self.near.stats().sent_bytes - before, received)
        }
    }

    #[tokio::test]
    async fn stream_is_compressed_intact_and_replies_are_not_delayed() {
        let hosts = Hosts::connect().await;
        let (opened, agreed) = hosts.open_channel().await;
        let ((mut guest, sent), (mut arrived, received)) =
            (UnixStream::pair().unwrap(), UnixStream::pair().unwrap());
        let (from_remote, to_remote) = opened.split();
        let carried = async {
            let (from_remote, context) = (ready(Ok(from_remote)), StreamContext::default());
            tokio::try_join!(
                send(sent, to_remote, from_remote, &hosts.near, context),
                receive(received, agreed, None, watch::Sender::default())
            )
        };
        let talk = async {
            // Act as QEMU at both ends of the tunnel: echo a short message, transfer fake guest
            // memory, then close both sockets.
            let mut echoed = [0; 5];
            guest.write_all(b"hello").await.unwrap();
            arrived.read_exact(&mut echoed).await.unwrap();
            arrived.write_all(&echoed).await.unwrap();
            guest.read_exact(&mut echoed).await.unwrap();
            assert_eq!(&echoed, b"hello");
            let (memory, mut found) = (memory(), Vec::new());
            let (written, read) = tokio::join!(
                async {
                    guest.write_all(&memory).await?;
                    guest.shutdown().await
                },
                arrived.read_to_end(&mut found)
            );
            written.and(read).unwrap();
            assert!(found == memory, "{} of {} bytes", found.len(), memory.len());
            arrived.shutdown().await.unwrap();
            memory.len()
        };
        let (carried, len) = tokio::join!(carried, talk);
        carried.unwrap();
        let sent = hosts.near.stats().sent_bytes;
        assert!(sent < len as u64 / 2, "{sent} bytes for {len}");
    }

    #[tokio::test]
    async fn rejected_channel_closes_the_local_socket() {
        let hosts = Hosts::connect().await;
        let (mut guest, sent) = UnixStream::pair().unwrap();
        guest.write_all(b"hello").await.unwrap();
        let request = CallRequest::Blob { digest: Digest([0; 32]) };
        let (to_remote, response) =
            hosts.near.begin_channel(TrafficClass::Migration, &request).await.unwrap();
        let from_remote = async {
            match response.await {
                Ok((CallResponse::Done, reader)) => Ok(reader),
                other => Err(io::Error::other(format!("{other:?}"))),
            }
        };
        let refused = async {
            let call = hosts.far.accept_call().await.unwrap();
            call.respond(&CallResponse::Rejected(CallRejection::Busy)).await.unwrap();
        };
        let sending = send(sent, to_remote, from_remote, &hosts.near, StreamContext::default());
        let (sent, ()) = tokio::join!(sending, refused);
        assert!(sent.is_err());
        assert_eq!(guest.read(&mut [0; 9]).await.unwrap_or_default(), 0, "its socket is open");
    }

    #[tokio::test]
    async fn memory_backlog_is_bounded_on_a_slow_link() {
        let hosts = Hosts::connect().await;
        hosts.near.set_rate_max(Some(Bitrate(10_000_000)));
        let (opened, agreed) = hosts.open_channel().await;
        let ((mut guest, sent), (mut arrived, received)) =
            (UnixStream::pair().unwrap(), UnixStream::pair().unwrap());
        let ((from_remote, to_remote), (consumed_tx, consumed)) =
            (opened.split(), watch::channel(0));
        let context = StreamContext { consumed: Some(consumed), ..StreamContext::default() };
        let (mut written, mut output) = (0, vec![0; 3 << 20]);
        let write = async {
            let (mut noise, mut page) = (blake3::Hasher::new().finalize_xof(), [0; PAGE_BYTES]);
            loop {
                noise.fill(&mut page);
                guest.write_all(&page).await.unwrap();
                written += PAGE_BYTES;
            }
        };
        tokio::select! {
            () = write => unreachable!(),
            end = send(sent, to_remote, ready(Ok(from_remote)), &hosts.near, context) => panic!("{end:?}"),
            end = receive(received, agreed, None, consumed_tx) => panic!("{end:?}"),
            read = arrived.read_exact(&mut output) => read.map(drop).unwrap(),
        }
        let waiting = written - output.len();
        assert!(waiting < 2 << 20, "{waiting} queued bytes would add to downtime");
    }

    const GUEST_PAGES: usize = 2000;

    /// Returns a fixed sequence of pseudorandom pages in QEMU's stream format. One byte is altered
    /// in each page whose index is a multiple of `changed`.
    fn pages(changed: usize) -> Vec<u8> {
        let mut pages = vec![0; GUEST_PAGES * PAGE_BYTES];
        blake3::Hasher::new().finalize_xof().fill(&mut pages);
        let mut stream = Vec::new();
        for (at, page) in pages.chunks_mut(PAGE_BYTES).enumerate() {
            page[0] ^= u8::from(at % changed == 0);
            stream.extend_from_slice(&((at * PAGE_BYTES) as u64 | 0x28).to_be_bytes());
            stream.extend_from_slice(page);
        }
        stream
    }

    /// Simulates a VM migrating away, with `stream` as its memory. Returns the pages that the
    /// source host cached, and an index of their hashes.
    async fn leave(
        hosts: &Hosts,
        migration_cache: &MigrationCache,
        stream: &[u8],
    ) -> (CacheEntry, Arc<ChunkIndex>) {
        let pending = migration_cache.begin(vm_id(1), Vec::new()).unwrap();
        let context = StreamContext {
            cache_writer: Some(pending.cache_writer()),
            ..StreamContext::default()
        };
        let (arrived, sent, ended) = hosts.carry(stream, context, None).await;
        ended.unwrap();
        assert!(arrived == stream && sent > stream.len() as u64, "noise does not shrink");
        pending.commit();
        drop(pending);
        let deadline = Instant::now() + Duration::from_secs(60);
        let cache_entry = loop {
            match migration_cache.find(vm_id(1)) {
                Ok(found) => break found,
                Err(error) => assert!(Instant::now() < deadline, "{error}"),
            }
            sleep(PAUSE).await;
        };
        let signature = cache_entry.signature().unwrap();
        assert!(signature.len() < stream.len() / 400, "{} bytes of signature", signature.len());
        (cache_entry, Arc::new(ChunkIndex::new(BaseSignature::decode(&signature).unwrap())))
    }

    #[tokio::test]
    async fn migration_back_sends_only_changed_pages() {
        let (hosts, dir) = (Hosts::connect().await, tempfile::tempdir().unwrap());
        let migration_cache = MigrationCache::open(dir.path().to_owned(), ByteCount::gib(1));
        let (cache_entry, index) = leave(&hosts, &migration_cache, &pages(usize::MAX)).await;
        let changed = pages(20);
        let context = StreamContext { known: Some(index), ..StreamContext::default() };
        let (arrived, sent, ended) = hosts.carry(&changed, context, Some(cache_entry)).await;
        ended.unwrap();
        assert!(arrived == changed, "{} of {} bytes", arrived.len(), changed.len());
        let share = sent as f64 / changed.len() as f64;
        assert!(share < 0.08, "{share} was sent, where 0.05 has changed");
    }

    #[tokio::test]
    async fn pages_in_the_cache_extension_are_not_resent() {
        let (hosts, dir) = (Hosts::connect().await, tempfile::tempdir().unwrap());
        let migration_cache = MigrationCache::open(dir.path().to_owned(), ByteCount::gib(1));
        let (cache_entry, index) = leave(&hosts, &migration_cache, &pages(usize::MAX)).await;
        let (hashes, changed) = (cache_entry.follow(), pages(2));
        let bring = async || {
            let context =
                StreamContext { known: Some(Arc::clone(&index)), ..StreamContext::default() };
            let (arrived, sent, ended) =
                hosts.carry(&changed, context, Some(cache_entry.clone())).await;
            assert!(ended.is_ok() && arrived == changed, "{ended:?}");
            sent as f64 / changed.len() as f64
        };
        assert!(bring().await > 0.5);
        // Copy the page hashes into an already closed watch channel, so that `send_hashes` sends
        // them once and returns instead of waiting for more.
        let (_, hashes) = watch::channel(hashes.borrow().clone());
        let (opened, agreed) = hosts.open_channel().await;
        let ((receiving, _), (_, sending)) = (opened.split(), agreed.split());
        tokio::join!(
            extension::send_hashes(hashes, sending),
            extension::receive_hashes(receiving, &index)
        )
        .0
        .unwrap();
        let share = bring().await;
        assert!(share < 0.1, "{share} was sent again");
    }

    #[tokio::test]
    async fn corrupt_cache_entry_fails_without_corrupting_the_guest() {
        let (hosts, dir) = (Hosts::connect().await, tempfile::tempdir().unwrap());
        let migration_cache = MigrationCache::open(dir.path().to_owned(), ByteCount::gib(1));
        let stream = pages(usize::MAX);
        let (cache_entry, index) = leave(&hosts, &migration_cache, &stream).await;
        let file = dir.path().join(vm_id(1).to_string());
        let mut damaged = std::fs::read(&file).unwrap();
        damaged[GUEST_PAGES / 2 * PAGE_BYTES] ^= 1;
        std::fs::write(&file, damaged).unwrap();
        let context = StreamContext { known: Some(index), ..StreamContext::default() };
        let (arrived, _, ended) = hosts.carry(&stream, context, Some(cache_entry)).await;
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert!(arrived.len() < stream.len() && stream.starts_with(&arrived));
    }
}
