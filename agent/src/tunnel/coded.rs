//! Guests on their way: their memory and their disks shrink to a third or less, and most links are slower
//! than a processor that compresses.
//!
//! One direction is coded by HDE, which weighs link and processor against each other; what comes back is
//! only a few answers. Of a guest that was on the other host before, pages that are still there are named first:
//!
//! ```text
//! hypervisor ──> Intake: Scribe, Abridger ──> Sender ──> link ──> Receiver ──> Outlet: Restorer ──> hypervisor
//! ```

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{BufMut as _, Bytes, BytesMut};
use novacron_hde::delta::{Abridger, Index};
use novacron_hde::{Checks, Coded, Job, Link, Options, Piece, Receiver, Sender};
use novacron_protocol::wire::Class;
use novacron_transport::{Channel, ChannelReader, ChannelWriter, Session};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedReadHalf;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::outlet::Outlet;
use super::{PIECE_BYTES, carry_in, carry_out};
use crate::migration::{Keepsake, Scribe};

/// What a compressor may take: zstd 9 at most, for the guests that stay want the processor too.
const COMPRESSOR_BYTES: usize = 16 << 20;
/// Reads in a row before something is coded.
const READS_MAX: usize = 8;
/// Room for many reads, which bring little each when the hypervisor is no faster than this.
const ROOM_BYTES: usize = 1 << 20;
/// Before the link is looked at again, which has enough to do; sooner when half of that is done.
const PAUSE: Duration = Duration::from_millis(1);
/// Compressing less takes no longer than having another thread do it.
const QUICK_BYTES: usize = 16 << 10;
/// How much of a stream may be on its way before the hypervisor there has taken in what came before, beside what it takes
/// in during a round trip.
const AHEAD_BYTES: u64 = 4 << 20;
const AHEAD_BYTES_PER_S: f64 = 256e6;
/// How much of a guest's memory may wait here for the link, in its time. The hypervisor takes that for sent when it decides
/// to halt the guest, which then stands still for it. Less would let the link run dry while processors are busy.
const BACKLOG: Duration = Duration::from_millis(300);
/// Shorter blocks would hardly shrink.
const BACKLOG_BYTES_MIN: usize = 256 << 10;
/// How much faster the link is taken for with each look that finds it idle, up to 10 Gbyte/s.
const GROWTH: f64 = 1.25;
const BYTES_PER_S_MAX: f64 = 1e10;

/// What is known of a guest beyond its stream.
#[derive(Debug, Default)]
pub(crate) struct Past {
    /// Its pages that the other host has from before. The other end needs them to [`receive`].
    pub(crate) known: Option<Arc<Index>>,
    /// Takes down the stream, for when the guest comes back.
    pub(crate) scribe: Option<Scribe>,
    /// How many bytes of the stream the hypervisor there has taken in, where that bounds what is sent ahead.
    pub(crate) taken: Option<watch::Receiver<u64>>,
}

/// Carries bytes both ways, until both have ended or one has broken, those to the other machine coded: it
/// has to [`receive`] them. It may have yet to agree, and to say so by `from_there`.
pub(crate) async fn send(
    local: UnixStream,
    to_there: ChannelWriter,
    from_there: impl Future<Output = io::Result<ChannelReader>>,
    session: &Session,
    past: Past,
) -> io::Result<()> {
    let (from_here, to_here) = local.into_split();
    let intake = Intake::new(from_here, past, session.clone());
    let inwards = async { carry_in(from_there.await?, to_here).await };
    tokio::try_join!(code(intake, to_there, session), inwards).map(drop)
}

/// The other end of [`send`]. Fails with [`io::ErrorKind::InvalidData`] when what the sender refers to is not
/// what `keepsake` has. Counts in `taken` what went into `local`.
pub(crate) async fn receive(
    local: UnixStream,
    remote: Channel,
    keepsake: Option<Keepsake>,
    taken: watch::Sender<u64>,
) -> io::Result<()> {
    let (from_here, to_here) = local.into_split();
    let (from_there, to_there) = remote.split();
    let outlet = Outlet::new(to_here, keepsake, taken);
    tokio::try_join!(carry_out(from_here, to_there), expand(from_there, outlet)).map(drop)
}

async fn code(mut intake: Intake, mut there: ChannelWriter, session: &Session) -> io::Result<()> {
    let options = Options { compressor_bytes_max: COMPRESSOR_BYTES, ..Options::default() };
    let mut sender = Sender::new(Checks::PerBlock, options);
    let mut pace = Pace::default();
    there.write(sender.preamble()).await.map_err(io::Error::other)?;
    while !sender.is_ended() {
        let room_bytes = pace.backlog_bytes_max().saturating_sub(there.queued_bytes());
        intake.fill(&mut sender, room_bytes).await?;
        let link = pace.link(session, &there);
        let Some(job) = sender.poll_job(link) else {
            let _ = timeout(PAUSE, there.drained(link.queued_bytes / 2)).await;
            continue;
        };
        let (coded, took) = run(job).await?;
        for part in sender.handle_coded(coded, took) {
            there.write(part).await.map_err(io::Error::other)?;
        }
    }
    session.count_compressed(intake.content_bytes, sender.stats().wire_bytes);
    there.finish();
    Ok(())
}

/// What comes from the hypervisor here, as it is to be coded.
struct Intake {
    here: OwnedReadHalf,
    /// Where the next content goes.
    room: BytesMut,
    abridger: Option<Abridger>,
    scribe: Option<Scribe>,
    taken: Option<watch::Receiver<u64>>,
    session: Session,
    content_bytes: u64,
}

impl Intake {
    fn new(here: OwnedReadHalf, past: Past, session: Session) -> Self {
        let abridger = past.known.map(Abridger::new);
        let Past { scribe, taken, .. } = past;
        let room = BytesMut::new();
        Self { here, room, abridger, scribe, taken, session, content_bytes: 0 }
    }

    /// Whether the hypervisor there has yet to take in more than it should: the guest stands still for the last of it,
    /// and pages that are only named are so short that the link alone would hold all of them.
    fn is_ahead(&self) -> bool {
        let Some(taken) = &self.taken else { return false };
        let ahead = self.content_bytes.saturating_sub(*taken.borrow());
        ahead > AHEAD_BYTES && ahead > self.ahead_max()
    }

    fn ahead_max(&self) -> u64 {
        AHEAD_BYTES + (self.session.stats().rtt.as_secs_f64() * AHEAD_BYTES_PER_S) as u64
    }

    async fn await_taken(&mut self) {
        let (content_bytes, ahead_max) = (self.content_bytes, self.ahead_max());
        if let Some(taken) = &mut self.taken {
            // When nobody tells any more, the stream itself ends soon.
            let _ = taken.wait_for(|taken| content_bytes.saturating_sub(*taken) <= ahead_max).await;
        }
    }

    /// Takes what is there, of memory until `room_bytes` wait for coding; waits only when there is nothing to code.
    async fn fill(&mut self, sender: &mut Sender, room_bytes: usize) -> io::Result<()> {
        for _ in 0..READS_MAX {
            let is_backlog = self.taken.is_some() && sender.pending_bytes() >= room_bytes;
            // What was kept back may come along with what is read.
            if is_backlog || sender.wants() < 2 * PIECE_BYTES {
                break;
            }
            if self.is_ahead() {
                if !sender.is_empty() {
                    break;
                }
                self.await_taken().await;
            }
            if sender.is_empty() && self.wait().await? == Waited::InVain {
                return self.release(sender);
            }
            // Whoever keeps a piece keeps all of what it was cut from.
            if self.room.capacity() < PIECE_BYTES / 4 {
                match &self.scribe {
                    Some(scribe) => self.room = scribe.buffer(),
                    None => self.room.reserve(ROOM_BYTES),
                }
            }
            // While this reads, the hypervisor may write more than its socket holds.
            match self.here.try_read_buf(&mut (&mut self.room).limit(PIECE_BYTES)) {
                Ok(0) => {
                    self.release(sender)?;
                    sender.finish();
                    break;
                }
                Ok(_) => {
                    let content = self.room.split().freeze();
                    let content = self.pass(content).await?;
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

    /// Waits for content: not for long when some was kept back, for the other side may have to answer that.
    async fn wait(&self) -> io::Result<Waited> {
        let readable = self.here.readable();
        let ready = match self.abridger.as_ref().is_some_and(Abridger::holds) {
            true => timeout(PAUSE, readable).await,
            false => Ok(readable.await),
        };
        ready.map_or(Ok(Waited::InVain), |ready| ready.map(|()| Waited::ForContent))
    }

    /// Has `content` taken down, and abridged.
    async fn pass(&mut self, content: Bytes) -> io::Result<Bytes> {
        self.content_bytes += content.len() as u64;
        if let Some(scribe) = &mut self.scribe {
            scribe.note(&content);
        }
        let Some(mut abridger) = self.abridger.take() else { return Ok(content) };
        let is_quick = content.len() <= QUICK_BYTES;
        let work = move || (abridger.push(&content), abridger);
        let (abridged, abridger) = match is_quick {
            true => work(),
            false => spawn_blocking(work).await.map_err(io::Error::other)?,
        };
        self.abridger = Some(abridger);
        Ok(abridged)
    }

    /// Gives what was kept back.
    fn release(&mut self, sender: &mut Sender) -> io::Result<()> {
        let kept_back = self.abridger.as_mut().map(Abridger::release).unwrap_or_default();
        sender.push(kept_back).map_err(io::Error::other)
    }
}

/// What waiting for content came to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Waited {
    ForContent,
    InVain,
}

/// Codes a block, in another thread if that takes long; says how long.
async fn run(job: Job) -> io::Result<(Coded, Duration)> {
    let is_quick = job.content_len() <= QUICK_BYTES || !job.compresses();
    let work = move || {
        let began = Instant::now();
        let coded = job.run();
        (coded, began.elapsed())
    };
    if is_quick {
        return Ok(work());
    }
    spawn_blocking(work).await.map_err(io::Error::other)
}

/// How fast the link is.
#[derive(Debug, Default)]
struct Pace {
    bytes_per_s: f64,
}

impl Pace {
    fn backlog_bytes_max(&self) -> usize {
        BACKLOG_BYTES_MIN.max((self.bytes_per_s * BACKLOG.as_secs_f64()) as usize)
    }

    /// While nothing waits for the link it is faster than it could show so far.
    fn link(&mut self, session: &Session, there: &ChannelWriter) -> Link {
        let stats = session.stats();
        let shown = stats.path_bytes_per_s();
        self.bytes_per_s = match stats.classes[Class::Migration as usize].queued_bytes {
            0 => (self.bytes_per_s * GROWTH).clamp(shown, BYTES_PER_S_MAX.max(shown)),
            _ => shown,
        };
        // What others have waiting is no reason to hold this back: a disk begins with a short talk.
        Link { bytes_per_s: self.bytes_per_s, queued_bytes: there.queued_bytes() }
    }
}

async fn expand(mut there: ChannelReader, mut outlet: Outlet) -> io::Result<()> {
    let mut receiver = Receiver::new(u64::MAX);
    while let Some(chunk) = outlet.next(&mut there).await? {
        receiver.push(chunk);
        while let Some(piece) = receiver.poll().map_err(io::Error::other)? {
            match piece {
                Piece::Bytes(bytes) => outlet.put(bytes).await?,
                Piece::Fill { len, byte } => outlet.fill(len, byte).await?,
                Piece::Copy { .. } => unreachable!("there is no base, so none is referred to"),
            }
        }
    }
    receiver.finish().map_err(io::Error::other)?;
    outlet.finish().await
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use novacron_hde::delta::{PAGE_BYTES, Signature};
    use novacron_protocol::wire::call::{CallRefusal, Request, Response};
    use novacron_protocol::{Bitrate, ByteCount, ClusterId, Digest, HostId};
    use novacron_transport::{
        ClusterAuthority, Endpoint, EndpointOptions, IdentityStore, Incoming, KeyRequest, Peer,
    };
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::time::sleep;
    use uuid::Uuid;

    use super::*;
    use crate::migration::{Keepsakes, supplement};
    use crate::testing::vm_id;

    fn host_id(number: u128) -> HostId {
        HostId::from_uuid(Uuid::from_u128(number))
    }

    fn endpoint(authority: &ClusterAuthority, number: u128) -> Endpoint {
        let key = KeyRequest::generate().unwrap();
        let life = Duration::from_secs(3600);
        let signed = authority.sign_host(key.csr(), host_id(number), life).unwrap();
        let identity = key.into_identity(&signed, authority.certificate()).unwrap();
        let listen = ([127, 0, 0, 1], 0).into();
        let options = EndpointOptions::default();
        Endpoint::bind(listen, IdentityStore::new(identity), options).unwrap()
    }

    /// As a guest's memory: holes, text, noise.
    fn memory() -> Vec<u8> {
        let mut noise = vec![0; 3 << 20];
        blake3::Hasher::new().finalize_xof().fill(&mut noise);
        let text: Vec<u8> = (0..300_000_u32).flat_map(|n| n.to_string().into_bytes()).collect();
        [vec![0; 9 << 20], text, noise, vec![0; 12_345]].concat()
    }

    /// Two hosts: the first has dialled the second.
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
            let Some(Incoming::Session(accepted)) = accepted else { panic!("{accepted:?}") };
            Self { near: dialled.unwrap(), far: accepted, _endpoints: [near, far] }
        }

        async fn open_channel(&self) -> (Channel, Channel) {
            let request = Request::Blob { digest: Digest([0; 32]) };
            let (opened, agreed) =
                tokio::join!(self.near.open_channel(Class::Migration, &request), async {
                    let call = self.far.accept_call().await.unwrap();
                    call.open_channel(&Response::Done).await.unwrap()
                });
            (opened.unwrap().1, agreed)
        }

        /// Sends `stream`; gives what came, how many bytes that took, and how it ended.
        async fn carry(
            &self,
            stream: &[u8],
            past: Past,
            keepsake: Option<Keepsake>,
        ) -> (Vec<u8>, u64, io::Result<()>) {
            let (opened, agreed) = self.open_channel().await;
            let (from_there, to_there) = opened.split();
            let ((mut guest, sent), (mut arrived, received)) =
                (UnixStream::pair().unwrap(), UnixStream::pair().unwrap());
            let before = self.near.stats().sent_bytes;
            let mut found = Vec::new();
            let (_, _, received, _) = tokio::join!(
                async {
                    // Refused when the other end has given up.
                    let _ = guest.write_all(stream).await;
                    let _ = guest.shutdown().await;
                },
                send(sent, to_there, ready(Ok(from_there)), &self.near, past),
                receive(received, agreed, keepsake, watch::Sender::default()),
                async {
                    arrived.read_to_end(&mut found).await.unwrap();
                    let _ = arrived.shutdown().await;
                }
            );
            (found, self.near.stats().sent_bytes - before, received)
        }
    }

    #[tokio::test]
    async fn a_guest_arrives_as_it_was_in_fewer_bytes_and_is_answered_at_once() {
        let hosts = Hosts::connect().await;
        let (opened, agreed) = hosts.open_channel().await;
        let ((mut guest, sent), (mut arrived, received)) =
            (UnixStream::pair().unwrap(), UnixStream::pair().unwrap());
        let (from_there, to_there) = opened.split();
        let carried = async {
            let (from_there, past) = (ready(Ok(from_there)), Past::default());
            tokio::try_join!(
                send(sent, to_there, from_there, &hosts.near, past),
                receive(received, agreed, None, watch::Sender::default())
            )
        };
        let talk = async {
            // A few bytes, their answer, all of the guest, the end of both ways.
            let mut said = [0; 5];
            guest.write_all(b"hello").await.unwrap();
            arrived.read_exact(&mut said).await.unwrap();
            arrived.write_all(&said).await.unwrap();
            guest.read_exact(&mut said).await.unwrap();
            assert_eq!(&said, b"hello");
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
    async fn a_hypervisor_hears_that_the_other_host_does_not_agree() {
        let hosts = Hosts::connect().await;
        let (mut guest, sent) = UnixStream::pair().unwrap();
        guest.write_all(b"hello").await.unwrap();
        let request = Request::Blob { digest: Digest([0; 32]) };
        let (to_there, answer) =
            hosts.near.begin_channel(Class::Migration, &request).await.unwrap();
        let from_there = async {
            match answer.await {
                Ok((Response::Done, reader)) => Ok(reader),
                other => Err(io::Error::other(format!("{other:?}"))),
            }
        };
        let refused = async {
            let call = hosts.far.accept_call().await.unwrap();
            call.respond(&Response::Refused(CallRefusal::Busy)).await.unwrap();
        };
        let sending = send(sent, to_there, from_there, &hosts.near, Past::default());
        let (sent, ()) = tokio::join!(sending, refused);
        assert!(sent.is_err());
        assert_eq!(guest.read(&mut [0; 9]).await.unwrap_or_default(), 0, "its socket is open");
    }

    #[tokio::test]
    async fn little_of_a_guests_memory_waits_for_a_slow_link() {
        let hosts = Hosts::connect().await;
        hosts.near.set_rate_max(Some(Bitrate(10_000_000)));
        let (opened, agreed) = hosts.open_channel().await;
        let ((mut guest, sent), (mut arrived, received)) =
            (UnixStream::pair().unwrap(), UnixStream::pair().unwrap());
        let ((from_there, to_there), (taken_tx, taken)) = (opened.split(), watch::channel(0));
        let past = Past { taken: Some(taken), ..Past::default() };
        let (mut written, mut come) = (0, vec![0; 3 << 20]);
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
            end = send(sent, to_there, ready(Ok(from_there)), &hosts.near, past) => panic!("{end:?}"),
            end = receive(received, agreed, None, taken_tx) => panic!("{end:?}"),
            read = arrived.read_exact(&mut come) => read.map(drop).unwrap(),
        }
        let waiting = written - come.len();
        assert!(waiting < 2 << 20, "the guest would stand still for {waiting} bytes");
    }

    const GUEST_PAGES: usize = 2000;

    /// Pages of noise as QEMU sends them. Of each `changed`th the guest has written to one byte.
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

    /// What `keepsakes` has of a VM whose `stream` has left.
    async fn leave(hosts: &Hosts, keepsakes: &Keepsakes, stream: &[u8]) -> (Keepsake, Arc<Index>) {
        let draft = keepsakes.begin(vm_id(1), Vec::new()).unwrap();
        let past = Past { scribe: Some(draft.scribe()), ..Past::default() };
        let (arrived, sent, ended) = hosts.carry(stream, past, None).await;
        ended.unwrap();
        assert!(arrived == stream && sent > stream.len() as u64, "noise does not shrink");
        draft.keep();
        drop(draft);
        let deadline = Instant::now() + Duration::from_secs(60);
        let keepsake = loop {
            match keepsakes.find(vm_id(1)) {
                Ok(found) => break found,
                Err(error) => assert!(Instant::now() < deadline, "{error}"),
            }
            sleep(PAUSE).await;
        };
        let signature = keepsake.signature().unwrap();
        assert!(signature.len() < stream.len() / 400, "{} bytes of signature", signature.len());
        (keepsake, Arc::new(Index::new(Signature::decode(&signature).unwrap())))
    }

    #[tokio::test]
    async fn a_guest_that_comes_back_brings_only_what_has_changed() {
        let (hosts, dir) = (Hosts::connect().await, tempfile::tempdir().unwrap());
        let keepsakes = Keepsakes::open(dir.path().to_owned(), ByteCount::gib(1));
        let (keepsake, index) = leave(&hosts, &keepsakes, &pages(usize::MAX)).await;
        let changed = pages(20);
        let past = Past { known: Some(index), ..Past::default() };
        let (arrived, sent, ended) = hosts.carry(&changed, past, Some(keepsake)).await;
        ended.unwrap();
        assert!(arrived == changed, "{} of {} bytes", arrived.len(), changed.len());
        let share = sent as f64 / changed.len() as f64;
        assert!(share < 0.08, "{share} was sent, where 0.05 has changed");
    }

    #[tokio::test]
    async fn what_it_has_brought_does_not_travel_again() {
        let (hosts, dir) = (Hosts::connect().await, tempfile::tempdir().unwrap());
        let keepsakes = Keepsakes::open(dir.path().to_owned(), ByteCount::gib(1));
        let (keepsake, index) = leave(&hosts, &keepsakes, &pages(usize::MAX)).await;
        let (hashes, changed) = (keepsake.follow(), pages(2));
        let bring = async || {
            let past = Past { known: Some(Arc::clone(&index)), ..Past::default() };
            let (arrived, sent, ended) = hosts.carry(&changed, past, Some(keepsake.clone())).await;
            assert!(ended.is_ok() && arrived == changed, "{ended:?}");
            sent as f64 / changed.len() as f64
        };
        assert!(bring().await > 0.5);
        // Those so far, so that there is an end to wait for.
        let (_, hashes) = watch::channel(hashes.borrow().clone());
        let (opened, agreed) = hosts.open_channel().await;
        let ((heard, _), (_, told)) = (opened.split(), agreed.split());
        tokio::join!(supplement::tell(hashes, told), supplement::hear(heard, &index)).0.unwrap();
        let share = bring().await;
        assert!(share < 0.1, "{share} was sent again");
    }

    #[tokio::test]
    async fn a_keepsake_that_was_damaged_ends_the_migration_and_gives_the_guest_nothing_wrong() {
        let (hosts, dir) = (Hosts::connect().await, tempfile::tempdir().unwrap());
        let keepsakes = Keepsakes::open(dir.path().to_owned(), ByteCount::gib(1));
        let stream = pages(usize::MAX);
        let (keepsake, index) = leave(&hosts, &keepsakes, &stream).await;
        let file = dir.path().join(vm_id(1).to_string());
        let mut damaged = std::fs::read(&file).unwrap();
        damaged[GUEST_PAGES / 2 * PAGE_BYTES] ^= 1;
        std::fs::write(&file, damaged).unwrap();
        let past = Past { known: Some(index), ..Past::default() };
        let (arrived, _, ended) = hosts.carry(&stream, past, Some(keepsake)).await;
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert!(arrived.len() < stream.len() && stream.starts_with(&arrived));
    }
}
