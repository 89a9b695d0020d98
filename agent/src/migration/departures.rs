//! Sends VMs to other hosts, and gives them away.
//!
//! Two tasks of a VM's owner: [`Departures::leave`] has the guest end here and wait, whole, on the other
//! host; [`Departures::tell`] gives the VM away, after the journal has that it left.

use std::collections::BTreeMap;
use std::num::NonZeroU8;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use novacron_agent_core::Outcome;
use novacron_agent_core::vm::journey::{End, Guest, Journey, Step};
use novacron_agent_core::vm::mirror::Lag;
use novacron_protocol::VmId;
use novacron_protocol::migration::{Departure, MigrationProgress, Motion, downtime_max};
use novacron_protocol::version::MULTIFD;
use novacron_protocol::vm::{DesiredVm, Target};
use novacron_protocol::wire::Class;
use novacron_protocol::wire::call::{Arrival, Request, Response};
use novacron_protocol::wire::hello::Peer;
use novacron_transport::{Endpoint, Links, Session};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::keepsakes::Keepsakes;
use super::outlook::Outlook;
use super::room::Room;
use super::way::{Kept, Stage, Way};
use super::{ask, ask_for_hours, cards, places};
use crate::hypervisor::migrations::{BEGUN_WITHIN, NOT_BEGUN, Route, Whereabouts};
use crate::hypervisor::{DiskKind, Hypervisor, HypervisorError};
use crate::images::{ImageStore, blocking};
use crate::pool::Pool;
use crate::uplink::Uplink;
use crate::vm_files::VmFiles;

/// The sending side of this host.
#[derive(Debug, Clone)]
pub(crate) struct Departures {
    hypervisor: Arc<dyn Hypervisor>,
    pub(super) pool: Arc<Pool>,
    endpoint: Endpoint,
    links: Arc<Links>,
    pub(super) vms: VmFiles,
    pub(super) images: Arc<ImageStore>,
    keepsakes: Keepsakes,
    multifd: Option<NonZeroU8>,
    /// Guests on their way.
    moving: Arc<Mutex<BTreeMap<VmId, Moving>>>,
}

/// What is known of a guest on its way.
#[derive(Debug, Default)]
struct Moving {
    /// As seen last.
    progress: Option<MigrationProgress>,
    /// The hypervisor has something to say of it.
    changed: Arc<Notify>,
    /// The guest has been sent on this session, and stands still since then.
    sent: Option<(Session, Instant)>,
}

/// Dials before the other host counts as out of reach; each takes up to 4 s.
const DIALS: u32 = 3;
/// How long the other host may not have heard yet that the VM comes, or fail to make room for it.
const EXPECTED_WITHIN: Duration = Duration::from_secs(30);
/// Pause between two questions whether there is room, each of which the other host answers when there is, or after
/// seconds.
const ROOM_PAUSE: Duration = Duration::from_millis(100);
/// Pauses before the other host is told once more that the VM is its own. After the last the control
/// plane tells it.
const TELL_PAUSES: [Duration; 5] = [
    Duration::ZERO,
    Duration::from_millis(50),
    Duration::from_millis(500),
    Duration::from_secs(2),
    Duration::from_secs(4),
];
/// What a guest wrote to its console on this host is dropped when it takes longer to send.
const CONSOLE_WITHIN: Duration = Duration::from_secs(5);
/// 64 MiB at 10 Mbit/s.
const NVRAM_WITHIN: Duration = Duration::from_secs(60);
/// How often progress is asked for, and the downtime judged anew.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// Between two looks while a guest stands still for its mirrors.
const HELD_PAUSE: Duration = Duration::from_millis(2);
/// Looks in a row, a minute of them, that find no migration under way: then the call that waits for it
/// has missed its end. libvirt's client does so when its daemon is killed at the wrong moment.
const IDLE_LOOKS_MAX: u32 = 120;
/// How long the hypervisors may take leave of each other after the guest has left, a matter of two round trips.
const FAREWELL_WITHIN: Duration = Duration::from_secs(10);

impl Departures {
    pub(crate) fn new(
        hypervisor: &Arc<dyn Hypervisor>,
        pool: &Arc<Pool>,
        uplink: &Uplink,
        vms: VmFiles,
        images: Arc<ImageStore>,
        keepsakes: Keepsakes,
        multifd: Option<NonZeroU8>,
    ) -> Self {
        let (hypervisor, pool) = (Arc::clone(hypervisor), Arc::clone(pool));
        let (endpoint, links) = (uplink.endpoint().clone(), uplink.links());
        Self {
            hypervisor,
            pool,
            endpoint,
            links,
            vms,
            images,
            keepsakes,
            multifd,
            moving: Arc::default(),
        }
    }

    /// Has `desired` leave, or finds out that it stays. A VM that is `called_off` in time stays.
    pub(crate) async fn leave(
        &self,
        desired: &DesiredVm,
        called_off: CancellationToken,
    ) -> Outcome {
        let to = match &desired.motion {
            Motion::Leaving(to) => to,
            Motion::Recalled(to) => {
                called_off.cancel();
                to
            }
            _ => return Outcome::Refused("the VM is not on its way".to_owned()),
        };
        if self.hypervisor.migrations().is_none() {
            return Outcome::Refused("the host's hypervisor does not migrate".to_owned());
        }
        let ended = self.travel(desired, Guest::of(desired), to, &called_off).await;
        if ended != Ok(End::Left) {
            self.moving().remove(&desired.id);
        }
        tracing::info!(vm = %desired.id, attempt = to.attempt, to = %to.to, ?ended, "migration ended");
        match ended {
            Ok(End::Left) => Outcome::Done,
            Ok(End::Stayed { reason }) => Outcome::Refused(reason),
            // What is true is found out by the next try, which begins by looking.
            Err(HypervisorError::Refused(reason)) => Outcome::Unavailable(reason),
            Err(error) => error.into_outcome(),
        }
    }

    /// What this host keeps of guests that were on their way.
    pub(crate) fn keepsakes(&self) -> &Keepsakes {
        &self.keepsakes
    }

    /// How far the migration of a VM is that leaves this host.
    pub(crate) fn progress(&self, vm: VmId) -> Option<MigrationProgress> {
        self.moving().get(&vm)?.progress
    }

    /// Does what the journey says until it has ended. Fails with the hypervisor here.
    async fn travel(
        &self,
        desired: &DesiredVm,
        guest: Guest,
        to: &Departure,
        called_off: &CancellationToken,
    ) -> Result<End, HypervisorError> {
        let vm = desired.id;
        let mut journey = Journey::new(guest);
        let mut way: Option<(Way, Outlook)> = None;
        loop {
            if called_off.is_cancelled() {
                journey.handle_called_off();
            }
            match journey.step().clone() {
                Step::Reclaim => {
                    let here = ask(&self.pool, move |it| it.reclaim(vm, guest));
                    journey.handle_reclaimed(here.await?);
                }
                Step::AskRoom => {
                    match called_off.run_until_cancelled(self.open_way(desired, to)).await {
                        None => {}
                        Some(Ok(opened)) => {
                            way = Some(opened);
                            journey.handle_room(Ok(()));
                        }
                        Some(Err(reason)) => journey.handle_room(Err(reason)),
                    }
                }
                Step::Send => {
                    let way = way.take().expect("a journey asks for room before");
                    let sent = self.drive(vm, guest, way, called_off).await;
                    journey.handle_sent(sent.map_err(|error| error.to_string()));
                }
                Step::End(end) => return Ok(end),
            }
        }
    }

    /// Waits until the other host has room, and opens a way there.
    async fn open_way(
        &self,
        desired: &DesiredVm,
        to: &Departure,
    ) -> Result<(Way, Outlook), String> {
        let vm = desired.id;
        let (vms, images, wanted) = (self.vms.clone(), Arc::clone(&self.images), desired.clone());
        let spec = blocking(move || vms.domain_spec(&wanted, &images)).await;
        let spec = spec.map_err(|error| error.to_string())?;
        let session = self.dial(to).await?;
        let id = Uuid::new_v4().as_u128();
        let io = |error: std::io::Error| format!("cannot listen for the hypervisor: {error}");
        let room = Room::make(id).map_err(io)?;
        let (outlook, answer) = tokio::join!(
            Outlook::begin(&self.pool, desired, session.clone()),
            ask_room(&session, vm, to, id)
        );
        let (theirs, kept) = answer?;
        if desired.target != Target::Running {
            self.send_nvram(vm, to, &session).await?;
        }
        let mut places = places::pair(&self.vms.places(vm, &self.images), &theirs);
        places.extend(self.vms.moves(desired, &theirs).map_err(|error| error.to_string())?);
        let multifd = self.multifd.filter(|_| session.version() >= MULTIFD);
        let (dir, cards) = (room.dir().to_owned(), cards::moves(&spec.cards, &theirs));
        let route = Route { dir, places, cards, disks: spec.disks, multifd };
        let own = route.disks.iter().filter(|disk| disk.kind == DiskKind::Own);
        let draft = self.keepsakes.begin(vm, own.map(|disk| disk.path.clone()).collect());
        let way = Way::open(session, (vm, to.attempt), room, route, draft, kept).await;
        Ok((way.map_err(io)?, outlook))
    }

    /// QEMU sends the variables of a UEFI with the guest's memory, and writes them to their file once the guest
    /// executes. One that is off or paused may be ended before.
    async fn send_nvram(&self, vm: VmId, to: &Departure, session: &Session) -> Result<(), String> {
        let lost = |why: &dyn std::fmt::Display| format!("cannot send its UEFI's variables: {why}");
        let Some(nvram) = self.vms.nvram(vm).map_err(|error| lost(&error))? else { return Ok(()) };
        let request = Request::Nvram { vm, attempt: to.attempt };
        let sent = session.call_with_body(Class::Migration, &request, &*nvram, NVRAM_WITHIN).await;
        match sent.map_err(|error| lost(&error))? {
            (Response::Done, _) => Ok(()),
            (Response::Refused(refusal), _) => Err(lost(&refusal)),
            _ => Err(lost(&"the other host's answer makes no sense")),
        }
    }

    /// The hypervisor has something to say of `vm`.
    pub(crate) fn handle_domain_event(&self, vm: VmId) {
        if let Some(moving) = self.moving().get(&vm) {
            moving.changed.notify_one();
        }
    }

    /// Has the hypervisor send the guest by `way`, until it has left.
    async fn drive(
        &self,
        vm: VmId,
        guest: Guest,
        (way, outlook): (Way, Outlook),
        called_off: &CancellationToken,
    ) -> Result<(), HypervisorError> {
        // Not every hypervisor can be told before it begins; then it keeps its own bound at first.
        let _ = ask(&self.pool, move |it| it.allow_downtime(vm, downtime_max(0))).await;
        let (hypervisor, route) = (Arc::clone(&self.hypervisor), way.route.clone());
        let mut sending = tokio::spawn(async move {
            ask_for_hours(&hypervisor, move |it| it.send(vm, guest, &route)).await
        });
        let downtime = self.watch(vm, &mut sending, &way, outlook, called_off).await?;
        // Its end here is final: whoever asks from now on, also after a crash, hears that it was sent.
        way.handle_left();
        let since = Instant::now().checked_sub(downtime).unwrap_or_else(Instant::now);
        self.moving().entry(vm).or_default().sent = Some((way.session.clone(), since));
        tokio::spawn(async move {
            if !sending.is_finished() {
                let _ = timeout(FAREWELL_WITHIN, sending).await;
            }
            drop(way);
        });
        Ok(())
    }

    /// Watches a guest that is being sent. Gives for how long it has stood still when it has left.
    async fn watch(
        &self,
        vm: VmId,
        sending: &mut JoinHandle<Result<Duration, HypervisorError>>,
        way: &Way,
        outlook: Outlook,
        called_off: &CancellationToken,
    ) -> Result<Duration, HypervisorError> {
        let refusal = OnceLock::new();
        let left = async {
            self.begin_mirrors(vm, way).await?;
            Ok(self.await_left(vm, way).await)
        };
        // Beside each other: libvirt says nothing of a guest while it ends its process, and that takes a fifth of a
        // second.
        tokio::select! {
            stood_still = left => stood_still,
            error = self.steer(vm, outlook, called_off, &refusal) => Err(error),
            sent = sending => {
                let sent = sent.expect("nobody aborts it");
                sent.map_err(|error| refusal.into_inner().map_or(error, HypervisorError::Refused))
            }
        }
    }

    /// Opens the way step by step, so that nothing is missed of what the guest writes while its disks set out.
    async fn begin_mirrors(&self, vm: VmId, way: &Way) -> Result<(), HypervisorError> {
        way.await_prepared().await;
        let held = Instant::now();
        let mirrors = ask(&self.pool, move |it| it.hold_for_mirrors(vm)).await?;
        way.enter(Stage::Disks);
        if mirrors > 0 {
            let released = async {
                while !ask(&self.pool, move |it| it.release_after_mirrors(vm, mirrors)).await? {
                    sleep(HELD_PAUSE).await;
                }
                Ok::<(), HypervisorError>(())
            };
            timeout(BEGUN_WITHIN, released)
                .await
                .map_err(|_| HypervisorError::Refused(NOT_BEGUN.to_owned()))??;
            let held_ms = held.elapsed().as_millis();
            tracing::info!(%vm, held_ms, "it stood still while its disks set out, as its QEMU needs it");
        }
        way.enter(Stage::Memory);
        Ok(())
    }

    /// Waits until a guest has left, and gives for how long it has stood still.
    async fn await_left(&self, vm: VmId, way: &Way) -> Duration {
        let changed = Arc::clone(&self.moving().entry(vm).or_default().changed);
        let mut halted: Option<Instant> = None;
        let mut end: Option<BoxFuture<'_, bool>> = None;
        loop {
            let look = async {
                changed.notified().await;
                ask(&self.pool, move |it| it.whereabouts(vm)).await
            };
            tokio::select! {
                has_left = async { end.as_mut().expect("it was looked at").await }, if end.is_some() => {
                    end = None;
                    if has_left {
                        break;
                    }
                }
                seen = look => match seen {
                    Ok(Whereabouts::Left) => break,
                    Ok(Whereabouts::Halted) if halted.is_none() => {
                        halted = Some(Instant::now());
                        let process = ask(&self.pool, move |it| it.process(vm)).await;
                        end = process.ok().map(|process| way.await_end(vm, process).boxed());
                    }
                    Ok(Whereabouts::Halted) => {}
                    _ => (halted, end) = (None, None),
                },
            }
        }
        halted.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Looks how far a guest is, and allows it the downtime that it needs. Has one stay that is `called_off`, or
    /// for which there is a `refusal`. Ends only when nobody sends it any more.
    async fn steer(
        &self,
        vm: VmId,
        mut outlook: Outlook,
        called_off: &CancellationToken,
        refusal: &OnceLock<String>,
    ) -> HypervisorError {
        let (mut allowed, mut idle_looks) = (downtime_max(0), 0);
        while idle_looks <= IDLE_LOOKS_MAX {
            sleep(LOOK_INTERVAL).await;
            if called_off.is_cancelled() || refusal.get().is_some() {
                // Fails before it has begun and when it is too late; tried until it has ended.
                let _ = ask(&self.pool, move |hypervisor| hypervisor.abort(vm)).await;
            }
            let seen = ask(&self.pool, move |hypervisor| hypervisor.progress(vm)).await;
            let Ok(Some(progress)) = seen else {
                idle_looks += u32::from(seen.is_ok());
                continue;
            };
            idle_looks = 0;
            let progress = outlook.complete(&self.pool, progress).await;
            self.moving().entry(vm).or_default().progress = Some(progress);
            if let Some(reason) = outlook.judge(&progress)
                && !self.may_slow(vm).await
            {
                let _ = refusal.set(reason);
            }
            let lag = outlook.lag(&self.pool, &progress).await;
            if let Err(reason) = self.help_mirror(vm, lag).await {
                let _ = refusal.set(reason);
            }
            let next = downtime_max(progress.rounds);
            if next > allowed {
                allowed = next;
                let _ = ask(&self.pool, move |it| it.allow_downtime(vm, allowed)).await;
            }
        }
        HypervisorError::Busy("the guest is sent no more, and nobody said why".to_owned())
    }

    /// Has a guest write through whose disks would arrive late otherwise, or never. Fails with why it has to stay.
    async fn help_mirror(&self, vm: VmId, lag: Option<Lag>) -> Result<(), String> {
        let Some(lag) = lag else { return Ok(()) };
        // Each time, for the mirror of another disk may have begun since.
        match (ask(&self.pool, move |it| it.write_through(vm)).await, lag) {
            (Ok(()), Lag::Begins) => {
                tracing::info!(%vm, "it writes much to its disks: each write waits for the other host");
            }
            (Err(error), Lag::Stays) => {
                return Err(format!(
                    "the copy of its disks does not catch up with the guest, and {error}; send it when it writes less, or is off"
                ));
            }
            _ => {}
        }
        Ok(())
    }

    /// Whether the guest may be slowed down as much as it takes. When no member says no, it may.
    async fn may_slow(&self, vm: VmId) -> bool {
        for (_, session) in self.links.sessions() {
            let asked = session.call(Class::Command, &Request::MaySlow { vm }).await;
            if let Ok((Response::MaySlow(may_slow), _)) = asked {
                return may_slow;
            }
        }
        true
    }

    /// Tells the other host that the VM is its own; done when it runs there. Where that cannot be told,
    /// the control plane does it.
    pub(crate) async fn tell(&self, desired: &DesiredVm) -> Outcome {
        let vm = desired.id;
        let (Motion::Leaving(to) | Motion::Recalled(to) | Motion::Given(to)) = &desired.motion
        else {
            return Outcome::Done;
        };
        let (mut session, since) = self.moving().remove(&vm).and_then(|it| it.sent).unzip();
        let sent_bytes = session.as_ref().map(|session| session.stats().sent_bytes);
        let request = Request::TakeOver { vm, attempt: to.attempt };
        for pause in TELL_PAUSES {
            sleep(pause).await;
            if session.as_ref().is_none_or(|session| session.ended().is_some()) {
                session = self.dial(to).await.ok();
            }
            let Some(open) = &session else { continue };
            match open.call(Class::Lease, &request).await {
                Ok((Response::Done, _)) => {
                    let downtime_ms = since.map(|since| since.elapsed().as_millis());
                    let to_host = to.to;
                    tracing::info!(%vm, to = %to_host, downtime_ms, sent_bytes, "the VM runs on the other host");
                    self.send_console(vm, to, open).await;
                    return Outcome::Done;
                }
                Ok((answer, _)) => tracing::debug!(%vm, ?answer, "the VM was not taken yet"),
                Err(error) => tracing::debug!(%vm, %error, "the VM was not taken yet"),
            }
        }
        tracing::warn!(%vm, to = %to.to, "the control plane has to say that the VM is that host's");
        Outcome::Done
    }

    /// People find the console whole on the other host. It is only for them: it may fail.
    async fn send_console(&self, vm: VmId, to: &Departure, session: &Session) {
        let before = self.vms.console_tail(vm, u32::MAX).unwrap_or_default();
        let request = Request::ConsoleHistory { vm, attempt: to.attempt };
        let sent = session.call_with_body(Class::Bulk, &request, &*before, CONSOLE_WITHIN).await;
        if let Err(error) = sent {
            tracing::debug!(%vm, %error, "the console's history was not sent");
        }
    }

    fn moving(&self) -> MutexGuard<'_, BTreeMap<VmId, Moving>> {
        self.moving.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) async fn dial(&self, to: &Departure) -> Result<Session, String> {
        let mut reason = String::new();
        for _ in 0..DIALS {
            match self.endpoint.connect_for_bulk(to.address, Some(Peer::Host(to.to))).await {
                Ok(session) => return Ok(session),
                Err(error) => reason = error.to_string(),
            }
        }
        Err(reason)
    }
}

/// Waits until the other host has room, however long it fetches the VM's image. Gives the places there, and what
/// it has of the VM.
async fn ask_room(
    session: &Session,
    vm: VmId,
    to: &Departure,
    room: u128,
) -> Result<(Vec<(String, String)>, Option<Kept>), String> {
    let mut at_work = Instant::now();
    loop {
        let request = Request::Arrive { vm, attempt: to.attempt, room };
        let (answer, kept) = tokio::join!(
            session.call(Class::Command, &request),
            Kept::ask(session, vm, to.attempt)
        );
        let refusal = match answer {
            Ok((Response::Arrival(Arrival::Ready(places)), _)) => return Ok((places, kept)),
            Ok((Response::Arrival(Arrival::NotYet), _)) => None,
            Ok((Response::Refused(refusal), _)) => Some(refusal.to_string()),
            Ok(_) => return Err("the other host's answer makes no sense".to_owned()),
            Err(error) if session.ended().is_some() => return Err(error.to_string()),
            Err(error) => Some(error.to_string()),
        };
        match refusal {
            None => at_work = Instant::now(),
            Some(reason) if at_work.elapsed() > EXPECTED_WITHIN => return Err(reason),
            Some(_) => {}
        }
        sleep(ROOM_PAUSE).await;
    }
}
