//! The source end of the tunnel that carries one migration's libvirt and QEMU connections.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use novacron_hde::delta::{BaseSignature, ChunkIndex};
use novacron_hde::limits::SIGNATURE_BYTES_MAX;
use novacron_protocol::VmId;
use novacron_protocol::migration::MigrationSocket;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_transport::{Body, ChannelReader, Session};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::io::AsyncWriteExt as _;
use tokio::net::unix::OwnedWriteHalf;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::cache::{PendingEntry, extension};
use super::gateway::rpc::Message;
use super::socket_dir::SocketDir;
use crate::blocking;
use crate::hypervisor::migrations::MigrationRoute;
use crate::migration::tunnel::{self, StreamContext};

/// Carries the libvirt and QEMU connections of one migration to the destination host. Dropping it
/// closes the connections.
pub(super) struct MigrationTunnel {
    pub(super) session: Session,
    pub(super) route: MigrationRoute,
    forwarder: SocketForwarder,
    /// Guard that removes the socket directory when the tunnel is dropped.
    _socket_dir: SocketDir,
    _tunnels: JoinSet<()>,
}

/// A migration tunnel starts forwarding its connections in stages: first libvirt's control
/// connection, then disk data, then guest memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TunnelStage {
    /// Only the libvirt control connection is forwarded.
    Negotiating,
    /// The tunnel has received the destination's reply to libvirt's Prepare call and is withholding
    /// it. The source's libvirt starts mirroring disks as soon as it gets this reply. The delay
    /// lets the agent pause the guest first.
    Prepared,
    /// The migration tunnel forwards disk data but not yet guest memory. The migration therefore
    /// cannot complete in this stage.
    Disks,
    Memory,
}

/// Forwards connections from this host's libvirt and QEMU to the migration destination.
#[derive(Clone)]
struct SocketForwarder {
    session: Session,
    vm: VmId,
    attempt: u32,
    pending_entry: Option<PendingEntry>,
    /// Set once the connection between the libvirt daemons has ended.
    is_control_lost: Arc<AtomicBool>,
    stage: watch::Sender<TunnelStage>,
    /// Whether QEMU's main migration connection (as opposed to a multifd connection) has reached
    /// the destination's QEMU.
    is_memory_open: watch::Sender<bool>,
    /// Index of the pages in the destination's migration cache; `None` until their hashes have
    /// arrived.
    known: watch::Receiver<Option<Arc<ChunkIndex>>>,
}

/// A response in which the migration destination lists the VM's pages that it has cached, so that
/// the source can skip them. The response body holds the page hashes and has not been read yet.
pub(super) struct CacheOffer {
    signature_len: usize,
    signature: Body,
}

/// Timeout for receiving the hashes of the destination's cached pages. It allows for the largest
/// hash list at 10 Mbit/s. The wait is worthwhile: the guest keeps running, and on such a slow link
/// the cache saves hours.
const SIGNATURE_TIMEOUT: Duration = Duration::from_secs(30);
/// The migration destination sends a list of hashes of the pages that it has cached. A list up to
/// this size is read in the background while libvirt sets up the migration. A larger list is read
/// before the migration starts. This size corresponds to 256 MiB of pages.
const SMALL_SIGNATURE_BYTES: usize = 512 << 10;

impl MigrationTunnel {
    /// Opens a migration tunnel, which listens for libvirt and QEMU connections in `socket_dir`.
    /// The guest memory that it sends is also cached in `pending_entry`, to speed up a later
    /// migration back to this host.
    pub(super) async fn open(
        session: Session,
        (vm, attempt): (VmId, u32),
        socket_dir: SocketDir,
        route: MigrationRoute,
        pending_entry: Option<PendingEntry>,
        offer: Option<CacheOffer>,
    ) -> io::Result<Self> {
        let (known_tx, known) = watch::channel(None);
        let mut tunnels = JoinSet::new();
        if let Some(offer) = offer {
            let is_short = offer.signature_len <= SMALL_SIGNATURE_BYTES;
            let read = async move { drop(known_tx.send_replace(offer.read(vm).await)) };
            // The destination sends the hashes of its cached pages. If that list is large, read it
            // before starting the migration. Otherwise QEMU's disk connection would have to wait
            // for the list, and the guest stalls until that connection is open.
            if is_short {
                tunnels.spawn(read);
            } else {
                let _ = timeout(SIGNATURE_TIMEOUT, read).await;
            }
        }
        let forwarder = SocketForwarder {
            session: session.clone(),
            vm,
            attempt,
            pending_entry,
            is_control_lost: Arc::default(),
            stage: watch::Sender::new(TunnelStage::Negotiating),
            is_memory_open: watch::Sender::default(),
            known,
        };
        tunnels.spawn(forwarder.clone().receive_extension());
        for socket in MigrationSocket::ALL {
            let listener = socket_dir.listen(socket)?;
            tunnels.spawn(forwarder.clone().serve(socket, listener));
        }
        Ok(Self { session, route, forwarder, _socket_dir: socket_dir, _tunnels: tunnels })
    }

    /// Waits until the migration destination has replied to libvirt's Prepare call. The tunnel
    /// withholds that reply from the local libvirt until [`Self::enter`] is called.
    pub(super) async fn await_prepared(&self) {
        reached(&self.forwarder.stage, TunnelStage::Prepared).await;
    }

    pub(super) fn enter(&self, stage: TunnelStage) {
        self.forwarder.stage.send_replace(stage);
    }

    /// Waits for the source QEMU `process` to exit after the switchover, and returns whether the
    /// migration is known to have completed. This detects completion about 200 ms before libvirt
    /// reports it.
    ///
    /// The exit alone is not proof: libvirt may have aborted the migration and resumed the guest
    /// before QEMU died. The destination must therefore also confirm that it has the whole guest,
    /// and the two libvirt daemons must still be connected.
    pub(super) async fn await_end(&self, vm: VmId, process: OwnedFd) -> bool {
        let request = CallRequest::AwaitTransfer { vm, attempt: self.forwarder.attempt };
        let arrived = self.session.call(TrafficClass::Command, &request);
        let (ended, arrived) =
            tokio::join!(blocking::run_long(move || has_ended(&process)), arrived);
        ended.unwrap_or(false)
            && matches!(arrived, Ok((CallResponse::Done, _)))
            && !self.forwarder.is_control_lost.load(Ordering::Relaxed)
    }

    /// Commits the guest pages that this host cached while sending the VM. Call this once the
    /// migration has completed.
    pub(super) fn handle_left(&self) {
        if let Some(pending_entry) = &self.forwarder.pending_entry {
            pending_entry.commit();
        }
    }
}

async fn reached(now: &watch::Sender<TunnelStage>, stage: TunnelStage) {
    let _ = now.subscribe().wait_for(|now| *now >= stage).await;
}

/// Waits up to 10 s for a process to exit.
fn has_ended(process: &OwnedFd) -> bool {
    let within = Timespec { tv_sec: 10, tv_nsec: 0 };
    let ended = poll(&mut [PollFd::new(process, PollFlags::IN)], Some(&within));
    ended.is_ok_and(|ended| ended > 0)
}

impl SocketForwarder {
    async fn serve(self, socket: MigrationSocket, listener: UnixListener) {
        let mut carried = JoinSet::new();
        let mut accepted = 0_u8;
        while let Ok((local, _)) = listener.accept().await {
            let socket = match (socket, accepted) {
                (MigrationSocket::Memory, 1..) => MigrationSocket::Multifd(accepted),
                _ => socket,
            };
            accepted = accepted.saturating_add(1);
            let forwarder = self.clone();
            carried.spawn(async move {
                let ended = forwarder.carry(socket, local).await;
                let (vm, name) = (forwarder.vm, socket.as_str());
                match &ended {
                    // Log the cause, because QEMU reports only a broken connection.
                    Err(error) if socket.is_compressed() => {
                        tracing::info!(%vm, socket = name, %error, "outgoing migration stream failed");
                    }
                    _ => tracing::debug!(%vm, socket = name, ?ended, "migration socket closed"),
                }
            });
        }
    }

    /// Forwards one libvirt or QEMU connection to the migration destination until the connection
    /// closes.
    async fn carry(&self, socket: MigrationSocket, local: UnixStream) -> io::Result<()> {
        let Self { session, vm, attempt, .. } = self;
        let (vm, attempt) = (*vm, *attempt);
        if socket.is_compressed() && *self.stage.borrow() < TunnelStage::Disks {
            return Err(io::Error::other(
                "the hypervisor sent data before the destination's Prepare reply",
            ));
        }
        if socket.is_memory() {
            reached(&self.stage, TunnelStage::Memory).await;
        }
        if matches!(socket, MigrationSocket::Multifd(_)) {
            // Open multifd connections only after the main memory connection, because QEMU before
            // 8.0 identifies them by arrival order.
            let _ = self.is_memory_open.subscribe().wait_for(|is_open| *is_open).await;
        }
        // libvirt's control messages are small, and delaying them adds to downtime, so they get a
        // higher priority than guest data.
        let class =
            if socket.is_compressed() { TrafficClass::Migration } else { TrafficClass::Command };
        let known = self.known.borrow().clone().filter(|_| socket.is_compressed());
        let request = match known {
            Some(_) => CallRequest::DeduplicatedSocket { vm, attempt, socket },
            None => CallRequest::MigrationSocket { vm, attempt, socket },
        };
        let (to_remote, response) =
            session.begin_channel(class, &request).await.map_err(io::Error::other)?;
        let from_remote = async {
            let response = response.await;
            if socket == MigrationSocket::Memory {
                self.is_memory_open.send_replace(true);
            }
            match response {
                Ok((CallResponse::Done, reader)) => Ok(reader),
                Ok((response, _)) => Err(io::Error::other(format!("{response:?}"))),
                Err(error) => Err(io::Error::other(error)),
            }
        };
        if !socket.is_compressed() {
            let (from_local, to_local) = local.into_split();
            let inwards = async { self.carry_replies(from_remote.await?, to_local).await };
            let ended =
                tokio::try_join!(tunnel::forward_out(from_local, to_remote), inwards).map(drop);
            self.is_control_lost.store(true, Ordering::Relaxed);
            return ended;
        }
        let cache_writer = self
            .pending_entry
            .as_ref()
            .filter(|_| socket.is_memory())
            .map(PendingEntry::cache_writer);
        let (consumed_tx, consumed) = watch::channel(0);
        // Disk streams need no extra flow control, because NBD acknowledges each write.
        let consumed = socket.is_memory().then_some(consumed);
        let _flow_control = consumed.is_some().then(|| {
            AbortOnDropHandle::new(tokio::spawn(self.clone().receive_consumed(socket, consumed_tx)))
        });
        tunnel::send(
            local,
            to_remote,
            from_remote,
            session,
            StreamContext { known, cache_writer, consumed },
        )
        .await
    }

    /// Forwards replies from the migration destination's libvirt to the local libvirt. The reply to
    /// the Prepare call makes libvirt start mirroring disks, so it is withheld until the tunnel
    /// enters [`TunnelStage::Disks`].
    async fn carry_replies(
        &self,
        remote: ChannelReader,
        mut local: OwnedWriteHalf,
    ) -> io::Result<()> {
        let mut remote = tunnel::reader(remote);
        while let Some(reply) = Message::read(&mut remote).await? {
            if *self.stage.borrow() == TunnelStage::Negotiating && reply.is_prepared() {
                self.stage.send_replace(TunnelStage::Prepared);
                reached(&self.stage, TunnelStage::Disks).await;
            }
            local.write_all(&reply.encode()).await?;
        }
        local.shutdown().await
    }

    /// Receives the hashes of the pages that the destination caches during this migration. If such
    /// a page occurs again, the source can send a short reference instead. Applies only if the
    /// destination offered cached pages for this VM.
    async fn receive_extension(mut self) {
        let known = self.known.wait_for(Option::is_some).await.map(|known| known.clone());
        let Ok(Some(known)) = known else { return };
        let request = CallRequest::CacheExtension { vm: self.vm, attempt: self.attempt };
        if let Ok((CallResponse::Done, channel)) =
            self.session.open_channel(TrafficClass::Migration, &request).await
        {
            let (channel, _) = channel.split();
            extension::receive_hashes(channel, &known).await;
        }
    }

    /// Receives flow-control updates for the memory stream on `socket`. Each update is the total
    /// number of bytes that the destination's QEMU has read.
    async fn receive_consumed(self, socket: MigrationSocket, consumed_tx: watch::Sender<u64>) {
        let Self { vm, attempt, .. } = self;
        let request = match socket {
            MigrationSocket::Multifd(number) => {
                CallRequest::MultifdConsumed { vm, attempt, number }
            }
            _ => CallRequest::MemoryConsumed { vm, attempt },
        };
        if let Ok((CallResponse::Done, channel)) =
            self.session.open_channel(TrafficClass::Command, &request).await
        {
            let (mut channel, _) = channel.split();
            let mut number = BytesMut::new();
            while let Ok(Some(chunk)) = channel.chunk().await {
                number.extend_from_slice(&chunk);
                while number.len() >= size_of::<u64>() {
                    consumed_tx.send_replace(number.get_u64());
                }
            }
        }
        // The migration destination no longer reports how many bytes its QEMU has read. Disable
        // flow control, or the sender would wait forever for the next report.
        consumed_tx.send_replace(u64::MAX);
    }
}

impl CacheOffer {
    /// Asks the migration destination for the hashes of the VM's pages that it has cached. The
    /// response arrives once the destination is ready to receive the VM. Returns `None` if no
    /// hashes are available; the source must then send every page.
    pub(super) async fn request(session: &Session, vm: VmId, attempt: u32) -> Option<Self> {
        let result = session
            .call(TrafficClass::Migration, &CallRequest::MigrationCache { vm, attempt })
            .await;
        let (CallResponse::DeltaSignature { signature_len }, signature) = result.ok()? else {
            return None;
        };
        let signature_len = usize::try_from(signature_len).ok()?;
        (signature_len <= SIGNATURE_BYTES_MAX).then_some(Self { signature_len, signature })
    }

    async fn read(mut self, vm: VmId) -> Option<Arc<ChunkIndex>> {
        let signature = self.signature.read_exactly(self.signature_len).await.ok()?;
        let index =
            blocking::run_long(move || BaseSignature::decode(&signature).map(ChunkIndex::new))
                .await
                .ok()?;
        match index {
            Ok(index) => Some(Arc::new(index)),
            Err(error) => {
                tracing::warn!(%vm, %error, "cannot decode the destination's migration cache signature");
                None
            }
        }
    }
}
