//! Takes in VMs from other hosts.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use novacron_agent_core::Opening;
use novacron_protocol::limits::{CONSOLE_TAIL_BYTES_MAX, NVRAM_BYTES_MAX};
use novacron_protocol::migration::MigrationSocket;
use novacron_protocol::wire::call::{Arrival, CallRefusal, Request, Response};
use novacron_protocol::{HostId, VmId};
use novacron_transport::{IncomingCall, SessionError};
use rustix::net::sockopt::set_socket_send_buffer_size;
use tokio::net::UnixStream;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::keepsakes::{Keepsake, Keepsakes};
use super::room::Room;
use super::{cards, migrations_of, supplement};
use crate::hypervisor::{CardLink, DomainCard, Hypervisor, HypervisorError};
use crate::images::ImageStore;
use crate::pool;
use crate::runtime::Input;
use crate::tunnel;
use crate::vm_files::VmFiles;

/// The receiving side of this host.
#[derive(Debug, Clone)]
pub(crate) struct Arrivals {
    hypervisor: Arc<dyn Hypervisor>,
    vms: VmFiles,
    images: Arc<ImageStore>,
    keepsakes: Keepsakes,
    inputs_tx: mpsc::Sender<Input>,
    rooms: Arc<Mutex<BTreeMap<VmId, Reception>>>,
    /// One more of them is open.
    opened: Arc<Notify>,
}

/// Who sends a VM, and by which try.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Sender {
    host: HostId,
    attempt: u32,
}

/// What is open for a VM that comes.
#[derive(Debug)]
struct Reception {
    from: Sender,
    /// A migration does not outlive the session that it goes through.
    session_id: u64,
    room: Room,
    /// What the sender knows that this host has of the VM.
    keepsake: Option<Keepsake>,
    /// How many bytes of the guest's memory the hypervisor has taken in, by their connection. Each is held back
    /// on its own: one may have to wait for what another has yet to bring.
    taken: BTreeMap<MigrationSocket, watch::Sender<u64>>,
}

/// What another host's agent asks the event loop.
#[derive(Debug)]
pub(crate) enum Asked {
    /// To send the VM. The answer has its cards, too.
    Arrive { answer_tx: oneshot::Sender<(Opening, Vec<DomainCard>)> },
    /// To take the VM for its own.
    TakeOver { answer_tx: oneshot::Sender<bool> },
}

/// How long an answer may wait until there is room. The other host waits 10 s for it, and asks again.
const ROOM_WITHIN: Duration = Duration::from_secs(5);
/// The same for one that waits until a keepsake is written.
const KEEPSAKE_WITHIN: Duration = Duration::from_secs(8);
/// Pause between two looks whether all of a guest is here, which stands still meanwhile.
const WHOLE_PAUSE: Duration = Duration::from_millis(2);
/// What a hypervisor takes in of a guest, or the time that passes, before the sender hears of it.
const TAKEN_BYTES: u64 = 1 << 20;
const TAKEN_PAUSE: Duration = Duration::from_millis(2);
/// Pause between two looks whether there is room.
const ROOM_PAUSE: Duration = Duration::from_millis(10);
/// What may wait for the hypervisor here, as far as `net.core.wmem_max` allows: a whole write to a disk, so that neither
/// wakes the other for each fifth of one.
const SOCKET_BYTES: usize = 1 << 20;

impl Arrivals {
    pub(crate) fn new(
        hypervisor: &Arc<dyn Hypervisor>,
        vms: VmFiles,
        images: Arc<ImageStore>,
        keepsakes: Keepsakes,
        inputs_tx: mpsc::Sender<Input>,
    ) -> Self {
        if hypervisor.migrations().is_some() {
            // What came when the agent ended has not arrived.
            Room::remove_all();
        }
        let hypervisor = Arc::clone(hypervisor);
        let (rooms, opened) = Default::default();
        Self { hypervisor, vms, images, keepsakes, inputs_tx, rooms, opened }
    }

    /// Closes what was open for VMs that came through a session which has ended.
    pub(crate) fn close(&self, session_id: u64) {
        self.rooms().retain(|_, reception| reception.session_id != session_id);
    }

    /// Answers the agent of `host`, which asks through the session `session_id`.
    pub(crate) async fn answer(
        &self,
        host: HostId,
        session_id: u64,
        mut call: IncomingCall,
    ) -> Result<(), SessionError> {
        let response = match *call.request() {
            Request::Arrive { vm, attempt, room } => {
                self.arrive(vm, Sender { host, attempt }, session_id, room).await
            }
            Request::TakeOver { vm, attempt } => self.take_over(vm, Sender { host, attempt }).await,
            Request::MigrationSocket { vm, attempt, socket } => {
                return self.carry(call, vm, Sender { host, attempt }, socket, None).await;
            }
            Request::AbridgedSocket { vm, attempt, socket } => {
                let from = Sender { host, attempt };
                match self.keepsake(vm, from) {
                    None => unavailable("nothing is kept of this VM".to_owned()),
                    kept => return self.carry(call, vm, from, socket, kept).await,
                }
            }
            Request::Arrived { vm, attempt } => {
                match self.reception(vm, Sender { host, attempt }, |_| ()) {
                    Some(()) => self.await_whole(vm).await,
                    None => unavailable("nobody expects this VM".to_owned()),
                }
            }
            Request::Taken { vm, attempt } => {
                return tell_taken(
                    call,
                    self.taken(vm, Sender { host, attempt }, MigrationSocket::Memory),
                )
                .await;
            }
            Request::MultifdTaken { vm, attempt, number } => {
                let socket = MigrationSocket::Multifd(number);
                return tell_taken(call, self.taken(vm, Sender { host, attempt }, socket)).await;
            }
            Request::Keepsake { vm, attempt } => {
                match self.find_keepsake(vm, Sender { host, attempt }).await {
                    Some(signature) => {
                        let signature_len = signature.len() as u64;
                        let response = Response::Keepsake { signature_len };
                        return call.respond_with_bytes(&response, signature.into()).await;
                    }
                    None => unavailable("nothing is kept of this VM".to_owned()),
                }
            }
            Request::Supplement { vm, attempt } => {
                match self.keepsake(vm, Sender { host, attempt }).map(|kept| kept.follow()) {
                    Some(hashes) => {
                        let (_, there) = call.open_channel(&Response::Done).await?.split();
                        return supplement::tell(hashes, there).await;
                    }
                    None => unavailable("nothing is kept of this VM".to_owned()),
                }
            }
            Request::ConsoleHistory { vm, attempt } => {
                let before = call.body().read_to_end(CONSOLE_TAIL_BYTES_MAX).await?;
                self.keep_console(vm, Sender { host, attempt }, &before)
            }
            Request::Nvram { vm, attempt } => {
                let nvram = call.body().read_to_end(NVRAM_BYTES_MAX).await?;
                let kept = self.reception(vm, Sender { host, attempt }, |_| ());
                match kept.map(|()| self.vms.keep_nvram(vm, &nvram)) {
                    Some(Ok(())) => Response::Done,
                    Some(Err(error)) => unavailable(error.to_string()),
                    None => unavailable("nobody expects this VM".to_owned()),
                }
            }
            Request::Noise => {
                while call.body().chunk().await?.is_some() {}
                Response::Done
            }
            _ => Response::Refused(CallRefusal::Forbidden("a host may not ask this".to_owned())),
        };
        call.respond(&response).await
    }

    async fn arrive(&self, vm: VmId, from: Sender, session_id: u64, room: u128) -> Response {
        let cards = match self.await_opening(vm, from).await {
            Some((Opening::Ready, cards)) => cards,
            Some((Opening::NotYet, _)) => return Response::Arrival(Arrival::NotYet),
            Some((Opening::Hindered(why), _)) => {
                return unavailable(format!("its new host cannot make room for it: {why}"));
            }
            Some((Opening::Unexpected, _)) => {
                return unavailable(
                    "the control plane has not told this host of the VM".to_owned(),
                );
            }
            None => return unavailable("the agent stops".to_owned()),
        };
        let mut places = self.vms.places(vm, &self.images);
        match self.plug(cards).await {
            Ok(default) => places.extend(default.as_ref().and_then(cards::place)),
            Err(error) => return unavailable(format!("its new host cannot connect it: {error}")),
        }
        // It asks again for the same room when it has not heard the answer. It may have heard of the
        // keepsake, and refer to it.
        let before = self.rooms().remove(&vm).filter(|before| before.from == from);
        let keepsake = before.and_then(|before| before.keepsake);
        let room = match Room::make(room) {
            Ok(room) => room,
            Err(error) => return unavailable(format!("cannot make room for its sockets: {error}")),
        };
        let taken = BTreeMap::new();
        self.rooms().insert(vm, Reception { from, session_id, room, keepsake, taken });
        self.opened.notify_waiters();
        // Without the note what comes is lost with a migration that breaks off.
        let _ = self.vms.note_arriving(vm);
        Response::Arrival(Arrival::Ready(places))
    }

    /// Has what `cards` will be plugged into carry traffic. Gives this host's default, if one of them wishes for that.
    async fn plug(&self, cards: Vec<DomainCard>) -> Result<Option<CardLink>, HypervisorError> {
        let hypervisor = Arc::clone(&self.hypervisor);
        let plugged = pool::apart(move || {
            let mut default = None;
            for card in cards {
                let link = migrations_of(&*hypervisor)?.plug(&card.link)?;
                if card.link == CardLink::HostDefault {
                    default = Some(link);
                }
            }
            Ok(default)
        });
        plugged.await?
    }

    /// Asks the event loop until there is room, or the other host wants to hear something.
    async fn await_opening(&self, vm: VmId, from: Sender) -> Option<(Opening, Vec<DomainCard>)> {
        let until = Instant::now() + ROOM_WITHIN;
        loop {
            let (answer_tx, answer_rx) = oneshot::channel();
            match self.put(vm, from, Asked::Arrive { answer_tx }, answer_rx).await {
                // The desired set that names the VM may be on its way here.
                Some((opening, _)) if opening != Opening::Ready && Instant::now() < until => {
                    sleep(ROOM_PAUSE).await;
                }
                opening => return opening,
            }
        }
    }

    /// Waits until all of a guest is here, which is a matter of milliseconds once it has halted there.
    async fn await_whole(&self, vm: VmId) -> Response {
        let hypervisor = Arc::clone(&self.hypervisor);
        let looked = pool::apart(move || {
            let until = std::time::Instant::now() + ROOM_WITHIN;
            while !migrations_of(&*hypervisor)?.has_arrived(vm)? {
                if std::time::Instant::now() > until {
                    return Err(HypervisorError::Busy("not all of it is here".to_owned()));
                }
                std::thread::sleep(WHOLE_PAUSE);
            }
            Ok(())
        });
        match looked.await.and_then(|looked| looked) {
            Ok(()) => Response::Done,
            Err(error) => unavailable(error.to_string()),
        }
    }

    async fn take_over(&self, vm: VmId, from: Sender) -> Response {
        let (answer_tx, answer_rx) = oneshot::channel();
        match self.put(vm, from, Asked::TakeOver { answer_tx }, answer_rx).await {
            Some(true) => {
                // The whole guest is here.
                self.forget_keepsake(vm);
                let _ = self.vms.note_arrived(vm);
                Response::Done
            }
            Some(false) => unavailable("the VM is not expected".to_owned()),
            None => unavailable("the agent stops".to_owned()),
        }
    }

    /// The last that is heard of a migration: the room is closed.
    fn keep_console(&self, vm: VmId, from: Sender, before: &[u8]) -> Response {
        if self.reception(vm, from, |_| ()).is_none() {
            return unavailable("nobody expects this VM".to_owned());
        }
        self.rooms().remove(&vm);
        match self.vms.keep_console(vm, before) {
            Ok(()) => Response::Done,
            Err(error) => unavailable(error.to_string()),
        }
    }

    /// Carries one of the hypervisor's sockets until it is closed. What comes may refer to `kept`.
    async fn carry(
        &self,
        call: IncomingCall,
        vm: VmId,
        from: Sender,
        socket: MigrationSocket,
        kept: Option<Keepsake>,
    ) -> Result<(), SessionError> {
        let local = match self.connect(vm, from, socket).await {
            Ok(local) => local,
            Err(error) => return call.respond(&unavailable(error.to_string())).await,
        };
        let remote = call.open_channel(&Response::Done).await?;
        let taken = self.taken(vm, from, socket).unwrap_or_default();
        let _syncing = (socket == MigrationSocket::Disks).then(|| {
            AbortOnDropHandle::new(tokio::spawn(write_behind(
                self.vms.clone(),
                vm,
                taken.subscribe(),
            )))
        });
        let ended = match socket.is_coded() {
            true => tunnel::receive(local, remote, kept, taken).await,
            false => tunnel::carry(local, remote).await,
        };
        match &ended {
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                tracing::warn!(%vm, %error, "what was kept of it is of no use: the next try goes without");
                self.forget_keepsake(vm);
            }
            Err(error) if socket.is_coded() => {
                tracing::info!(%vm, socket = socket.as_str(), %error, "what came of it broke off");
            }
            _ => tracing::debug!(%vm, socket = socket.as_str(), ?ended, "a socket was closed"),
        }
        Ok(())
    }

    /// Counts what the hypervisor takes in through `socket`.
    fn taken(&self, vm: VmId, from: Sender, socket: MigrationSocket) -> Option<watch::Sender<u64>> {
        self.reception(vm, from, |reception| reception.taken.entry(socket).or_default().clone())
    }

    fn keepsake(&self, vm: VmId, from: Sender) -> Option<Keepsake> {
        self.reception(vm, from, |reception| reception.keepsake.clone()).flatten()
    }

    /// The signature of what is kept of `vm`, which its streams may refer to from now on. The other host asks
    /// for it along with the room.
    async fn find_keepsake(&self, vm: VmId, from: Sender) -> Option<Vec<u8>> {
        let asked = Instant::now();
        timeout(ROOM_WITHIN, self.await_reception(vm, from)).await.ok()?;
        // Of a guest that has only just left. After that all of it travels.
        let _ = timeout_at(asked + KEEPSAKE_WITHIN, self.keepsakes.finished(vm)).await;
        let keepsakes = self.keepsakes.clone();
        let found = spawn_blocking(move || keepsakes.find(vm)).await.ok()?.ok()?;
        // Who asks again may have heard of what the first has gained.
        let first = self.reception(vm, from, |it| it.keepsake.get_or_insert(found).clone())?;
        spawn_blocking(move || first.signature()).await.ok()?.ok()
    }

    async fn await_reception(&self, vm: VmId, from: Sender) {
        loop {
            let opened = self.opened.notified();
            if self.reception(vm, from, |_| ()).is_some() {
                return;
            }
            opened.await;
        }
    }

    /// Removes what is kept of `vm`, aside: that takes a while.
    fn forget_keepsake(&self, vm: VmId) {
        let keepsakes = self.keepsakes.clone();
        drop(spawn_blocking(move || keepsakes.forget(vm)));
    }

    /// Looks at what is open for `vm`; `None` when it does not come from there.
    fn reception<T>(
        &self,
        vm: VmId,
        from: Sender,
        look: impl FnOnce(&mut Reception) -> T,
    ) -> Option<T> {
        self.rooms().get_mut(&vm).filter(|reception| reception.from == from).map(look)
    }

    /// Connects to one of the sockets that the hypervisor here has for this VM.
    async fn connect(
        &self,
        vm: VmId,
        from: Sender,
        socket: MigrationSocket,
    ) -> std::io::Result<UnixStream> {
        let path = self.reception(vm, from, |reception| match socket {
            MigrationSocket::Control => None,
            _ => Some(reception.room.socket(socket)),
        });
        let path = path.ok_or_else(|| std::io::Error::other("nobody expects this VM"))?;
        let path = match path {
            Some(path) => path,
            None => match self.hypervisor.migrations() {
                Some(migrations) => migrations.control_socket(),
                None => return Err(std::io::Error::other("the hypervisor here does not migrate")),
            },
        };
        let local = UnixStream::connect(path).await?;
        set_socket_send_buffer_size(&local, SOCKET_BYTES)?;
        Ok(local)
    }

    /// Puts a question to the event loop; `None` when that has ended.
    async fn put<T>(
        &self,
        vm: VmId,
        from: Sender,
        asked: Asked,
        answer_rx: oneshot::Receiver<T>,
    ) -> Option<T> {
        let Sender { host: from, attempt } = from;
        self.inputs_tx.send(Input::Asked { vm, from, attempt, asked }).await.ok()?;
        answer_rx.await.ok()
    }

    fn rooms(&self) -> std::sync::MutexGuard<'_, BTreeMap<VmId, Reception>> {
        self.rooms.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Tells the sender of a guest how much of it was taken in, until that has ended.
async fn tell_taken(
    call: IncomingCall,
    taken: Option<watch::Sender<u64>>,
) -> Result<(), SessionError> {
    let Some(mut taken) = taken.map(|taken| taken.subscribe()) else {
        return call.respond(&unavailable("nobody expects this VM".to_owned())).await;
    };
    // The question may have come after all that the sender dares to send.
    taken.mark_changed();
    let (_, mut to_there) = call.open_channel(&Response::Done).await?.split();
    let mut told = 0;
    while taken.changed().await.is_ok() {
        let much = taken.wait_for(|taken| *taken >= told + TAKEN_BYTES);
        let _ = timeout(TAKEN_PAUSE, much).await;
        told = *taken.borrow_and_update();
        to_there.write(Bytes::copy_from_slice(&told.to_be_bytes())).await?;
    }
    to_there.finish();
    Ok(())
}

/// Has disks written out while more of them comes. The hypervisor would do so after the last of it, with the link idle.
/// What is written leaves the page cache, which other guests need.
async fn write_behind(vms: VmFiles, vm: VmId, mut taken: watch::Receiver<u64>) {
    const UNSYNCED_BYTES: u64 = 16 << 20;
    let mut synced = 0;
    while taken.wait_for(|taken| taken.abs_diff(synced) >= UNSYNCED_BYTES).await.is_ok() {
        synced = *taken.borrow();
        let vms = vms.clone();
        // The hypervisor's own sync hears of every failure too, and that one counts.
        let _ = spawn_blocking(move || vms.write_out_disks(vm)).await;
    }
}

fn unavailable(reason: String) -> Response {
    Response::Refused(CallRefusal::Unavailable(reason))
}

#[cfg(test)]
mod tests {
    use novacron_protocol::ByteCount;
    use uuid::Uuid;

    use super::*;
    use crate::hypervisor::simulated::Simulated;
    use crate::hypervisor::testing::recorded;
    use crate::testing::{vm_files, vm_id};

    #[tokio::test(start_paused = true)]
    async fn a_question_for_room_is_answered_when_there_is_some() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let simulated = Simulated::open("sim://", dir.path(), recorded().0).unwrap();
        let hypervisor: Arc<dyn Hypervisor> = Arc::new(simulated);
        let (inputs_tx, mut inputs_rx) = mpsc::channel(1);
        let arrivals = Arrivals::new(
            &hypervisor,
            vm_files(dir.path()),
            Arc::new(ImageStore::open(path("images")).unwrap()),
            Keepsakes::open(path("keepsakes"), ByteCount::ZERO),
            inputs_tx,
        );
        let from = Sender { host: HostId::from_uuid(Uuid::from_u128(1)), attempt: 1 };
        let mut openings = [Opening::Unexpected, Opening::NotYet, Opening::Ready].into_iter();
        let event_loop = async {
            while let Some(Input::Asked { asked: Asked::Arrive { answer_tx }, .. }) =
                inputs_rx.recv().await
            {
                answer_tx.send((openings.next().unwrap_or(Opening::NotYet), Vec::new())).unwrap();
            }
        };
        let questions = async {
            assert_eq!(
                arrivals.await_opening(vm_id(1), from).await,
                Some((Opening::Ready, vec![]))
            );
            let began = Instant::now();
            assert_eq!(
                arrivals.await_opening(vm_id(1), from).await,
                Some((Opening::NotYet, vec![]))
            );
            assert!(began.elapsed() < 2 * ROOM_WITHIN, "the other host waits no longer");
        };
        tokio::select! {
            () = questions => {}
            () = event_loop => panic!("the questions have not ended"),
        }
    }
}
