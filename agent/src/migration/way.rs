//! A way to another host's hypervisor, open for as long as one guest leaves by it.

use std::fs::{Permissions, set_permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use novacron_hde::delta::{Index, Signature};
use novacron_hde::limits::SIGNATURE_BYTES_MAX;
use novacron_protocol::VmId;
use novacron_protocol::migration::MigrationSocket;
use novacron_protocol::version::SUPPLEMENT;
use novacron_protocol::wire::Class;
use novacron_protocol::wire::call::{Request, Response};
use novacron_transport::{Body, ChannelReader, Session};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::io::AsyncWriteExt as _;
use tokio::net::unix::OwnedWriteHalf;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::keepsakes::{Draft, supplement};
use super::replies::Replies;
use super::room::Room;
use crate::hypervisor::migrations::Route;
use crate::pool;
use crate::tunnel::{self, Past};

/// Closed when it is dropped.
pub(super) struct Way {
    pub(super) session: Session,
    pub(super) route: Route,
    attempt: u32,
    draft: Option<Draft>,
    /// The hypervisors' own connection has ended.
    is_control_lost: Arc<AtomicBool>,
    stage: watch::Sender<Stage>,
    /// Removed with what is in it.
    _room: Room,
    _tunnels: JoinSet<()>,
}

/// How far a way is open, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// The hypervisors talk.
    Talk,
    /// The other one says that it is prepared. The one here has not heard it, for then it begins with the disks.
    Prepared,
    /// Disks pass. Memory waits, so the guest cannot leave.
    Disks,
    Memory,
}

/// What carries the hypervisor's connections to the other host.
#[derive(Clone)]
struct Carrier {
    session: Session,
    vm: VmId,
    attempt: u32,
    draft: Option<Draft>,
    is_control_lost: Arc<AtomicBool>,
    stage: watch::Sender<Stage>,
    /// The first connection for memory has come to the hypervisor there.
    is_memory_open: watch::Sender<bool>,
    /// The guest's pages that the other host has from before, once it has said so.
    known: watch::Receiver<Option<Arc<Index>>>,
}

/// The other host has something of the guest, and is about to say what.
pub(super) struct Kept {
    signature_len: usize,
    signature: Body,
}

/// How long the other host may take to say what it has of the guest, which runs meanwhile. At 10 Mbit/s the
/// longest signature comes through, and spares hours.
const KNOWN_WITHIN: Duration = Duration::from_secs(30);
/// A signature that comes through while the hypervisors get to know each other, that of 256 MiB.
const SHORT_BYTES: usize = 512 << 10;

impl Way {
    /// Takes in the hypervisor's connections to `room`. Memory that it sends goes into `draft`, too.
    pub(super) async fn open(
        session: Session,
        (vm, attempt): (VmId, u32),
        room: Room,
        route: Route,
        draft: Option<Draft>,
        kept: Option<Kept>,
    ) -> io::Result<Self> {
        let (known_tx, known) = watch::channel(None);
        let mut tunnels = JoinSet::new();
        if let Some(kept) = kept {
            let is_short = kept.signature_len <= SHORT_BYTES;
            let read = async move { drop(known_tx.send_replace(kept.read(vm).await)) };
            // A guest stands still when QEMU waits for a disk's connection, so that never waits for this.
            if is_short {
                tunnels.spawn(read);
            } else {
                let _ = timeout(KNOWN_WITHIN, read).await;
            }
        }
        let is_control_lost = Arc::new(AtomicBool::new(false));
        let stage = watch::Sender::new(Stage::Talk);
        let carrier = Carrier {
            session: session.clone(),
            vm,
            attempt,
            draft: draft.clone(),
            is_control_lost: Arc::clone(&is_control_lost),
            stage: stage.clone(),
            is_memory_open: watch::Sender::default(),
            known,
        };
        if session.version() >= SUPPLEMENT {
            tunnels.spawn(carrier.clone().hear_supplement());
        }
        for socket in MigrationSocket::ALL {
            let path = room.socket(socket);
            let listener = UnixListener::bind(&path)?;
            set_permissions(&path, Permissions::from_mode(0o666))?;
            tunnels.spawn(carrier.clone().serve(socket, listener));
        }
        Ok(Self {
            session,
            route,
            attempt,
            draft,
            is_control_lost,
            stage,
            _room: room,
            _tunnels: tunnels,
        })
    }

    /// Waits for [`Stage::Prepared`], which lasts until the next is entered.
    pub(super) async fn await_prepared(&self) {
        reached(&self.stage, Stage::Prepared).await;
    }

    pub(super) fn enter(&self, stage: Stage) {
        self.stage.send_replace(stage);
    }

    /// Waits for the end of a guest that has halted to be sent, which is that of its `process`. Says whether it has
    /// left: the other host has all of it, and no word of that was lost, without which the hypervisor here would
    /// have let it run on. The hypervisor itself finds out a fifth of a second later.
    pub(super) async fn await_end(&self, vm: VmId, process: OwnedFd) -> bool {
        let request = Request::Arrived { vm, attempt: self.attempt };
        let arrived = self.session.call(Class::Command, &request);
        let (ended, arrived) = tokio::join!(pool::apart(move || has_ended(&process)), arrived);
        ended.unwrap_or(false)
            && matches!(arrived, Ok((Response::Done, _)))
            && !self.is_control_lost.load(Ordering::Relaxed)
    }

    /// The guest has left by it.
    pub(super) fn handle_left(&self) {
        if let Some(draft) = &self.draft {
            draft.keep();
        }
    }
}

async fn reached(now: &watch::Sender<Stage>, stage: Stage) {
    let _ = now.subscribe().wait_for(|now| *now >= stage).await;
}

/// Waits for the end of a process, up to a time after which it has not left.
fn has_ended(process: &OwnedFd) -> bool {
    let within = Timespec { tv_sec: 10, tv_nsec: 0 };
    let ended = poll(&mut [PollFd::new(process, PollFlags::IN)], Some(&within));
    ended.is_ok_and(|ended| ended > 0)
}

impl Carrier {
    async fn serve(self, socket: MigrationSocket, listener: UnixListener) {
        let mut carried = JoinSet::new();
        let mut accepted = 0_u8;
        while let Ok((local, _)) = listener.accept().await {
            let socket = match (socket, accepted) {
                (MigrationSocket::Memory, 1..) => MigrationSocket::Multifd(accepted),
                _ => socket,
            };
            accepted = accepted.saturating_add(1);
            let carrier = self.clone();
            carried.spawn(async move {
                let ended = carrier.carry(socket, local).await;
                let (vm, name) = (carrier.vm, socket.as_str());
                match &ended {
                    // The hypervisor says only that it did.
                    Err(error) if socket.is_coded() => {
                        tracing::info!(%vm, socket = name, %error, "what is sent of it broke off");
                    }
                    _ => tracing::debug!(%vm, socket = name, ?ended, "a socket was closed"),
                }
            });
        }
    }

    /// Carries one connection until it ends.
    async fn carry(&self, socket: MigrationSocket, local: UnixStream) -> io::Result<()> {
        let Self { session, vm, attempt, .. } = self;
        let (vm, attempt) = (*vm, *attempt);
        if socket.is_coded() && *self.stage.borrow() < Stage::Disks {
            return Err(io::Error::other(
                "the hypervisor sends before the other one was heard to be prepared",
            ));
        }
        if socket.is_memory() {
            reached(&self.stage, Stage::Memory).await;
        }
        if matches!(socket, MigrationSocket::Multifd(_)) {
            // QEMU before 8.0 tells its connections apart by their order.
            let _ = self.is_memory_open.subscribe().wait_for(|is_open| *is_open).await;
        }
        // Few bytes, and the guest stands still for the last of them.
        let class = if socket.is_coded() { Class::Migration } else { Class::Command };
        let known = self.known.borrow().clone().filter(|_| socket.is_coded());
        let request = match known {
            Some(_) => Request::AbridgedSocket { vm, attempt, socket },
            None => Request::MigrationSocket { vm, attempt, socket },
        };
        let (to_there, answer) =
            session.begin_channel(class, &request).await.map_err(io::Error::other)?;
        let from_there = async {
            let answer = answer.await;
            if socket == MigrationSocket::Memory {
                self.is_memory_open.send_replace(true);
            }
            match answer {
                Ok((Response::Done, reader)) => Ok(reader),
                Ok((answer, _)) => Err(io::Error::other(format!("{answer:?}"))),
                Err(error) => Err(io::Error::other(error)),
            }
        };
        if !socket.is_coded() {
            let (from_here, to_here) = local.into_split();
            let inwards = async { self.carry_replies(from_there.await?, to_here).await };
            let ended = tokio::try_join!(tunnel::carry_out(from_here, to_there), inwards).map(drop);
            self.is_control_lost.store(true, Ordering::Relaxed);
            return ended;
        }
        let scribe = self.draft.as_ref().filter(|_| socket.is_memory()).map(Draft::scribe);
        let (taken_tx, taken) = watch::channel(0);
        // A disk's connection has an answer to each write.
        let taken = socket.is_memory().then_some(taken);
        let _hearing = taken.is_some().then(|| {
            AbortOnDropHandle::new(tokio::spawn(self.clone().hear_taken(socket, taken_tx)))
        });
        tunnel::send(local, to_there, from_there, session, Past { known, scribe, taken }).await
    }

    /// Passes on what the other hypervisor says, but for a moment not that it is prepared.
    async fn carry_replies(
        &self,
        mut there: ChannelReader,
        mut here: OwnedWriteHalf,
    ) -> io::Result<()> {
        let mut replies = Replies::default();
        while let Some(chunk) = there.chunk().await.map_err(io::Error::other)? {
            if *self.stage.borrow() == Stage::Talk && replies.push(&chunk) {
                self.stage.send_replace(Stage::Prepared);
                reached(&self.stage, Stage::Disks).await;
            }
            here.write_all(&chunk).await?;
        }
        here.shutdown().await
    }

    /// Hears which pages the other host gains, if it has any from before.
    async fn hear_supplement(mut self) {
        let known = self.known.wait_for(Option::is_some).await.map(|known| known.clone());
        let Ok(Some(known)) = known else { return };
        let request = Request::Supplement { vm: self.vm, attempt: self.attempt };
        if let Ok((Response::Done, told)) =
            self.session.open_channel(Class::Migration, &request).await
        {
            let (told, _) = told.split();
            supplement::hear(told, &known).await;
        }
    }

    /// Hears how much of the guest's memory the hypervisor there has taken in through `socket`.
    async fn hear_taken(self, socket: MigrationSocket, taken_tx: watch::Sender<u64>) {
        let Self { vm, attempt, .. } = self;
        let request = match socket {
            MigrationSocket::Multifd(number) => Request::MultifdTaken { vm, attempt, number },
            _ => Request::Taken { vm, attempt },
        };
        if let Ok((Response::Done, told)) =
            self.session.open_channel(Class::Command, &request).await
        {
            let (mut told, _) = told.split();
            let mut number = BytesMut::new();
            while let Ok(Some(chunk)) = told.chunk().await {
                number.extend_from_slice(&chunk);
                while number.len() >= size_of::<u64>() {
                    taken_tx.send_replace(number.get_u64());
                }
            }
        }
        // Without it nothing holds the stream back.
        taken_tx.send_replace(u64::MAX);
    }
}

impl Kept {
    /// Asks the other host, which answers when it has room for the guest. Without an answer all of it is sent.
    pub(super) async fn ask(session: &Session, vm: VmId, attempt: u32) -> Option<Self> {
        let asked = session.call(Class::Migration, &Request::Keepsake { vm, attempt }).await;
        let (Response::Keepsake { signature_len }, signature) = asked.ok()? else { return None };
        let signature_len = usize::try_from(signature_len).ok()?;
        (signature_len <= SIGNATURE_BYTES_MAX).then_some(Self { signature_len, signature })
    }

    async fn read(mut self, vm: VmId) -> Option<Arc<Index>> {
        let signature = self.signature.read_exactly(self.signature_len).await.ok()?;
        let index =
            pool::apart(move || Signature::decode(&signature).map(Index::new)).await.ok()?;
        match index {
            Ok(index) => Some(Arc::new(index)),
            Err(error) => {
                tracing::warn!(%vm, %error, "the other host says in no known way what it has of it");
                None
            }
        }
    }
}
