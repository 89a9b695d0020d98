//! The running agent: one event loop that owns the core, and what it hands work to.
//!
//! ```text
//!   members ──words──┐                        ┌──> pool: hypervisor calls ──┐
//!   links  ──events──┼──> event loop ─actions─┼──> prepare tasks ───────────┼──inputs──> event loop
//!   timers ──────────┘    (core::Host)        └──> journal writes ──────────┘
//! ```
//! The loop never blocks. Losing members, one or all, is only a link event: VMs go on. Starting and
//! stopping the agent touches no VM: the core begins with a look.

mod calls;
mod copies;
mod definitions;
mod executor;
mod keeper;
mod lease;
mod orders;
mod reporter;
mod samples;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use novacron_agent_core::telemetry::{VmCounters, VmRates};
use novacron_agent_core::{Acceptance, Action, DesiredRefusal, Domain, Host, Outcome, rendezvous};
use novacron_daemon::{Clock, clock, systemd};
use novacron_protocol::api::local::{LocalAnswer, LocalRequest};
use novacron_protocol::host::{HostInventory, HostSummary, HypervisorHealth};
use novacron_protocol::vm::DesiredSet;
use novacron_protocol::volume::Volume;
use novacron_protocol::wire::agent::{Heartbeat, ToAgent};
use novacron_protocol::wire::call::Held;
use novacron_protocol::wire::hello::{HelloRefusal, Peer};
use novacron_protocol::wire::join::MemberAddress;
use novacron_protocol::wire::telemetry::Batch;
use novacron_protocol::{ByteCount, HostId, MemberId, Millis, Name, VmId};
use novacron_transport::identity::IdentityError;
use novacron_transport::renew::keep_renewed;
use novacron_transport::{ConnectError, Identity, IdentityStore, LinkEvent};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::{MissedTickBehavior, interval};

use crate::config::Config;
use crate::copier::Copier;
use crate::disk_capacity::{self, DiskGauge, DiskRoom};
use crate::hypervisor::{self, About, EventSink, HypervisorError, HypervisorEvent, Networks};
use crate::images::ImageStore;
use crate::inquiry::{Ask, Inquiries};
use crate::journal::{self, JournalError, JournalStore};
use crate::link::{self, CappedLink};
use crate::local;
use crate::members::{MembersError, MembersFile, own_address};
use crate::metrics::HostSampler;
use crate::migration::{Arrivals, Asked, Departures, Keepsakes};
use crate::pool::Pool;
use crate::replicas::{Replicator, Shelf};
use crate::seals::Seals;
use crate::uplink::{Uplink, Word};
use crate::vm_files::{self, VmFiles, make_dir};
use calls::{Calls, Question};
use copies::Copies;
use definitions::Turns;
use executor::Executor;
use keeper::Keeper;
use lease::LeaseHolder;
use reporter::{Hearing, Reporter};
use samples::SampleSender;

/// Why an agent cannot start, or cannot go on.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("the identity in {0} is a member's, not a host's")]
    NotAHost(String),
    #[error(transparent)]
    Members(#[from] MembersError),
    #[error(transparent)]
    Journal(#[from] JournalError),
    #[error(transparent)]
    Hypervisor(#[from] HypervisorError),
    #[error("{what}: {source}")]
    Io { what: String, source: std::io::Error },
    #[error("{0}")]
    Config(String),
}

/// Something that work which was handed out came to.
#[derive(Debug)]
pub(crate) enum Input {
    Persisted(Result<(), JournalError>),
    Observed(Result<Vec<Domain>, HypervisorError>),
    TaskDone {
        vm: VmId,
        outcome: Outcome,
    },
    Hypervisor(HypervisorEvent),
    About(Result<(About, DiskRoom), HypervisorError>),
    Counters(Result<BTreeMap<VmId, VmCounters>, HypervisorError>),
    /// Parts of a domain's definition that somebody else has changed.
    Compared {
        vm: VmId,
        changes: Result<Vec<String>, HypervisorError>,
    },
    Supplies(Result<Option<Networks>, HypervisorError>, Option<DiskRoom>),
    /// The agent of the host `from` asks about a VM that comes from there.
    Asked {
        vm: VmId,
        from: HostId,
        attempt: u32,
        asked: Asked,
    },
    /// Somebody on the host asks.
    Local {
        request: LocalRequest,
        answer_tx: oneshot::Sender<LocalAnswer>,
    },
    /// Asks whether the loop turns.
    Alive(oneshot::Sender<()>),
}

/// Inputs that wait for the loop. At the bound whoever did the work waits; only a hypervisor's
/// event is dropped, which the next look makes up for.
const INPUTS_MAX: usize = 1024;
/// Inputs taken in one turn, so that many of them cost one report.
const INPUTS_PER_TURN: usize = 64;
/// How often files that nobody needs are looked for, and the inventory is asked for anew. An image
/// whose last VM went is kept so long: often the next VM wants it again.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(3600);
/// How often it is looked for bridges, networks and room on disks: whoever makes them wants to use them.
const SUPPLIES_INTERVAL: Duration = Duration::from_secs(30);

/// Runs the agent until `stop` comes, or until it cannot go on.
pub async fn run(config: Config, stop: impl Future<Output = ()>) -> Result<(), RunError> {
    let io = |what: &Path, source| RunError::Io { what: what.display().to_string(), source };
    let data_dir = config.data_dir.clone();
    make_dir(&data_dir).map_err(|error| io(&data_dir, error))?;
    let identity = Identity::load(&data_dir)?;
    let Peer::Host(host_id) = identity.peer() else {
        return Err(RunError::NotAHost(data_dir.display().to_string()));
    };
    let identity = IdentityStore::new(identity);
    let members = MembersFile::open(&data_dir)?;
    let seals = Seals::new(host_id, identity.current());
    let (journal, found) =
        JournalStore::open(&data_dir.join(journal::DIR), |set, seal| seals.fits(set, seal))?;
    let (images_dir, vms_dir) = (config.images_dir(), config.vms_dir());
    make_dir(&images_dir).map_err(|error| io(&images_dir, error))?;
    let images = ImageStore::open(images_dir.clone()).map_err(|error| io(&images_dir, error))?;
    let images = Arc::new(images);
    let vms = VmFiles::open(&data_dir, vms_dir.clone(), config.pools.clone())
        .map_err(|error| io(&vms_dir, error))?;

    let door =
        local::listen(&data_dir).map_err(|error| io(&data_dir.join(local::SOCKET), error))?;
    let (inputs_tx, inputs_rx) = mpsc::channel(INPUTS_MAX);
    let (asks_tx, asks_rx) = mpsc::channel(1);
    let sink = sink(inputs_tx.clone());
    let (uri, bridge) = (&config.hypervisor, config.bridge.clone());
    let hypervisor = hypervisor::open(uri, config.acceleration, bridge, &data_dir, sink)?;
    let pool = Pool::start(&hypervisor).map_err(|error| io(Path::new("threads"), error))?;
    let pool = Arc::new(pool);
    let inquiries = Inquiries::new(vms.clone(), Arc::clone(&pool), asks_tx);
    let (uplink, links_rx, words_rx) =
        Uplink::start(Arc::clone(&identity), config.port, members.list(), inquiries)
            .map_err(|error| io(Path::new("UDP socket"), error))?;

    let needs_images = hypervisor.needs_images();
    let arriving = Arc::clone(&images);
    let keepsakes = Keepsakes::open(config.keepsakes_dir(), config.keepsakes);
    let (kept, comers_tx) = (keepsakes.clone(), inputs_tx.clone());
    let (wall, (jobs_tx, jobs_rx)) = (Clock::start(), watch::channel(BTreeMap::new()));
    let shelf = Shelf::open(vms.clone(), wall);
    let arrivals = Arrivals::new(&hypervisor, vms.clone(), arriving, kept, comers_tx);
    uplink.receive(arrivals, shelf.clone());
    let copier = Copier::new(&hypervisor, vms.clone(), Arc::clone(&images));
    let replicator = Replicator::new(copier.clone(), uplink.endpoint().clone(), wall, jobs_rx);
    let copies = Copies::new(shelf.clone(), jobs_tx, replicator.troubles());
    let unmounted = shelf.clone();
    let (files, ours, kept) = (vms, images, keepsakes.clone());
    let departures =
        Departures::new(&hypervisor, &pool, &uplink, files.clone(), ours, kept, config.multifd);
    let threads = |error| io(Path::new("threads"), error);
    let slow = Pool::start(&hypervisor).map_err(threads)?;
    let calls = Calls::new(pool, slow, inputs_tx.clone());
    let journal = Keeper::start(journal, inputs_tx.clone()).map_err(threads)?;
    let executor = Executor::new(calls, copier, shelf, &uplink, journal, departures);
    let name = config.host_name().map_err(RunError::Config)?;
    let mut lease =
        LeaseHolder::open(&config, needs_images).map_err(|error| io(&data_dir, error))?;
    let mut core = Host::new(clock::since_boot(), found);
    core.await_word(clock::since_boot());
    if let Some(answered) = lease.answered() {
        core.handle_lease(clock::since_boot(), answered);
    }
    // The last agent may have ended between its journal and this.
    lease.guard(&core).map_err(unguarded)?;
    tracing::info!(host = %host_id, %name, generation = %core.generation(), "agent starts");
    let disk_dirs = Arc::clone(files.dirs());
    let mut agent = Agent {
        host_id,
        core,
        lease,
        seals,
        volumes_rx: files.volumes().watch(),
        disk_dirs_rx: files.dirs().watch(),
        gauge: DiskGauge::new(files.clone(), config.keepsakes_dir()),
        files,
        sampler: HostSampler::new(vms_dir),
        rates: VmRates::default(),
        reporter: Reporter::default(),
        samples: SampleSender::default(),
        link: config.link_caps.clone().map(|caps| CappedLink::open(&data_dir, caps)),
        about: None,
        inventory: None,
        described: false,
        name,
        failures: BTreeMap::new(),
        clock: Clock::start(),
        config,
        executor,
        turns: Turns::default(),
        keepsakes: keepsakes.clone(),
        members,
        taking: BTreeMap::new(),
        asks_rx,
        copies,
    };
    systemd::ready("running");
    let alive = || alive(inputs_tx.clone());
    let ended = tokio::select! {
        ended = agent.turn(&uplink, inputs_rx, links_rx, words_rx) => ended,
        () = stop => Ok(()),
        () = local::serve(door, inputs_tx.clone()) => Ok(()),
        () = systemd::feed_watchdog(alive) => Ok(()),
        () = keepsakes.look_after(async |vms| uplink.existing(vms).await) => Ok(()),
        () = replicator.run() => Ok(()),
        () = unmounted.look_after() => Ok(()),
        () = disk_dirs.look_after() => Ok(()),
        () = keep_renewed(identity, &data_dir, async |csr| uplink.renew(csr).await) => Ok(()),
    };
    systemd::stopping();
    tracing::info!("agent stops; its VMs run on");
    if let Some(link) = &agent.link {
        link.save();
    }
    uplink.close().await;
    ended
}

fn unguarded(source: std::io::Error) -> RunError {
    RunError::Io { what: "cannot note which VMs need a lease".to_owned(), source }
}

/// What the event loop owns.
struct Agent {
    host_id: HostId,
    core: Host,
    lease: LeaseHolder,
    seals: Seals,
    files: VmFiles,
    gauge: DiskGauge,
    sampler: HostSampler,
    rates: VmRates,
    reporter: Reporter,
    samples: SampleSender,
    /// `None` where the operator has set no caps.
    link: Option<CappedLink>,
    /// `None` before the hypervisor has described itself.
    inventory: Option<HostInventory>,
    /// Whether the hypervisor was asked to, since it answers.
    described: bool,
    /// What the hypervisor said of itself last.
    about: Option<About>,
    name: Name,
    /// The last failed dial of each member, to be told once.
    failures: BTreeMap<MemberId, String>,
    clock: Clock,
    config: Config,
    executor: Executor,
    turns: Turns,
    keepsakes: Keepsakes,
    members: MembersFile,
    /// VMs that were given to this host and are being resumed, and who waits for that.
    taking: BTreeMap<VmId, oneshot::Sender<bool>>,
    asks_rx: mpsc::Receiver<Ask>,
    /// Disks of this host that no VM has.
    volumes_rx: watch::Receiver<Vec<Volume>>,
    /// Directories for disks whose file systems are there.
    disk_dirs_rx: watch::Receiver<Vec<PathBuf>>,
    copies: Copies,
}

impl Agent {
    /// The event loop; ends only with an error.
    async fn turn(
        &mut self,
        uplink: &Uplink,
        mut inputs_rx: mpsc::Receiver<Input>,
        mut links_rx: mpsc::Receiver<LinkEvent>,
        mut words_rx: mpsc::Receiver<Word>,
    ) -> Result<(), RunError> {
        let mut heartbeats = ticks(self.config.heartbeat_interval());
        let mut samples = ticks(self.config.metrics_interval());
        let mut upkeep = ticks(UPKEEP_INTERVAL);
        let mut supplies = ticks(SUPPLIES_INTERVAL);
        let mut link_turns = ticks(link::TURN);
        loop {
            self.act();
            let replicas = self.copies.look(&self.core);
            let inventory = self.inventory.as_ref();
            if self.reporter.tell(uplink, &self.core, inventory, replicas) == Hearing::New {
                self.reporter.beat(uplink, self.heartbeat());
            }
            let timeout = self.core.poll_timeout();
            tokio::select! {
                Some(input) = inputs_rx.recv() => {
                    self.handle_input(input, uplink)?;
                    for _ in 1..INPUTS_PER_TURN {
                        let Ok(input) = inputs_rx.try_recv() else { break };
                        self.handle_input(input, uplink)?;
                    }
                }
                Some(event) = links_rx.recv() => self.handle_link(event, uplink),
                Some(word) = words_rx.recv() => self.handle_word(word, uplink),
                Some(ask) = self.asks_rx.recv() => match ask {
                    Ask::Held(answer_tx) => drop(answer_tx.send(self.held())),
                    Ask::Owns(vm, answer_tx) => {
                        let is_certain = self.core.held().is_some();
                        let _ = answer_tx.send(is_certain.then(|| self.core.owns(vm)));
                    }
                },
                Ok(()) = self.volumes_rx.changed() => {
                    if let Some(inventory) = &mut self.inventory {
                        inventory.volumes = self.volumes_rx.borrow_and_update().clone();
                    }
                }
                Ok(()) = self.disk_dirs_rx.changed(), if !self.executor.calls.is_describing() => {
                    self.describe();
                }
                () = sleep_until(timeout) => self.core.handle_timeout(clock::since_boot()),
                () = self.reporter.rested() => {}
                () = self.copies.changed() => {}
                _ = heartbeats.tick() => {
                    // A machine that slept has lost time that no timer has seen.
                    self.core.handle_timeout(clock::since_boot());
                    self.reporter.beat(uplink, self.heartbeat());
                }
                _ = samples.tick() => self.begin_sample(uplink),
                _ = upkeep.tick() => self.keep_up(),
                _ = supplies.tick(), if self.inventory.is_some() => {
                    let gauge = self.gauge.clone();
                    self.executor.calls.look_at_supplies(move || gauge.read());
                }
                _ = link_turns.tick(), if self.link.is_some() => self.turn_link(uplink),
            }
        }
    }

    fn act(&mut self) {
        while let Some(action) = self.core.poll_action() {
            if let Action::Perform { vm, task } = &action {
                tracing::debug!(%vm, task = task.as_str(), "begins");
            }
            self.executor.perform(action, &mut self.seals);
        }
        for vm in self.turns.take() {
            if self.core.begin_comparison(vm) {
                self.executor.compare(vm);
            }
        }
    }

    fn handle_input(&mut self, input: Input, uplink: &Uplink) -> Result<(), RunError> {
        let now = clock::since_boot();
        match input {
            Input::Persisted(result) => {
                result?;
                self.core.handle_persisted(now);
                // Before anything is done for it: the guard must know first.
                self.lease.guard(&self.core).map_err(unguarded)?;
            }
            Input::Observed(Ok(domains)) => {
                let back = self.core.hypervisor() == HypervisorHealth::Unreachable;
                self.core.handle_observed(now, &domains);
                let ids: Vec<VmId> = self.core.vms().map(|(vm, _)| vm.id).collect();
                self.turns.handle_look(&ids);
                if back || !self.described {
                    tracing::info!(domains = domains.len(), "the hypervisor answers");
                    self.described = true;
                    self.describe();
                }
            }
            Input::Observed(Err(error)) => {
                self.note_lost(&error);
                self.core.handle_unobserved(now);
            }
            Input::TaskDone { vm, outcome } => self.handle_task_done(now, vm, outcome),
            Input::Hypervisor(HypervisorEvent::Domain(vm)) => {
                self.executor.departures.handle_domain_event(vm);
                self.core.handle_domain_event(now, vm);
            }
            Input::Hypervisor(HypervisorEvent::Changed(vm)) => self.turns.want(vm),
            Input::Hypervisor(HypervisorEvent::Lost) => self.core.handle_hypervisor_lost(now),
            Input::About(about) => self.handle_about(about, uplink),
            Input::Compared { vm, changes: Ok(changes) } => {
                self.core.handle_compared(now, vm, &changes);
            }
            Input::Compared { vm, changes: Err(error) } => {
                tracing::debug!(%vm, %error, "its definition was not compared");
            }
            Input::Counters(counters) => self.handle_counters(now, counters, uplink),
            Input::Supplies(networks, room) => {
                // What it had stands as long as the hypervisor is silent.
                if let (Ok(networks), Some(about)) = (networks, &mut self.about) {
                    about.networks = networks;
                }
                if let Some(room) = room {
                    self.take_inventory(room, uplink);
                }
            }
            Input::Asked { vm, from, attempt, asked } => match asked {
                Asked::Arrive { answer_tx } => {
                    let opening = self.core.handle_arrive(now, vm, from, attempt);
                    let cards = self.core.vm(vm).map(|(desired, _)| vm_files::cards(desired));
                    // Who asked may have gone.
                    let _ = answer_tx.send((opening, cards.unwrap_or_default()));
                }
                Asked::TakeOver { answer_tx } => {
                    let taken = self.core.handle_taken(now, vm, from, attempt);
                    if taken && !self.core.is_settled(vm) {
                        // Answered when the guest runs, or was ended.
                        self.taking.insert(vm, answer_tx);
                    } else {
                        let _ = answer_tx.send(taken);
                    }
                }
            },
            Input::Local { request, answer_tx } => {
                let calls = &self.executor.calls;
                orders::handle(&mut self.core, &self.files, calls, now, request, answer_tx);
            }
            Input::Alive(answer) => drop(answer.send(())),
        }
        Ok(())
    }

    fn handle_task_done(&mut self, now: Duration, vm: VmId, outcome: Outcome) {
        self.executor.handle_task_done(vm);
        if let Some(answer_tx) = self.taking.remove(&vm) {
            let _ = answer_tx.send(outcome == Outcome::Done);
        }
        match &outcome {
            Outcome::Refused(reason) => tracing::warn!(%vm, reason, "a VM's task failed"),
            other => tracing::debug!(%vm, outcome = ?other, "ends"),
        }
        self.core.handle_task_done(now, vm, outcome);
    }

    fn describe(&mut self) {
        let (files, gauge) = (self.files.clone(), self.gauge.clone());
        self.executor.calls.describe(move || {
            files.volumes().look_again();
            gauge.read()
        });
    }

    fn handle_about(&mut self, about: Result<(About, DiskRoom), HypervisorError>, uplink: &Uplink) {
        self.executor.calls.handle_described();
        match about {
            Ok((about, room)) => {
                self.about = Some(about);
                self.take_inventory(room, uplink);
            }
            Err(error) => {
                self.described = false;
                tracing::warn!(%error, "the hypervisor does not describe itself");
            }
        }
    }

    fn turn_link(&mut self, uplink: &Uplink) {
        if let Some(link) = &mut self.link {
            link.turn(self.clock.timestamp(), &uplink.sessions());
        }
    }

    /// Begins a sample of the host and its VMs: of the host alone where the hypervisor is silent.
    fn begin_sample(&mut self, uplink: &Uplink) {
        let is_there = self.core.hypervisor() == HypervisorHealth::Ready;
        if !is_there || self.executor.calls.count() == Question::Unanswered {
            self.tell_sample(BTreeMap::new(), uplink);
        }
    }

    fn handle_counters(
        &mut self,
        now: Duration,
        counters: Result<BTreeMap<VmId, VmCounters>, HypervisorError>,
        uplink: &Uplink,
    ) {
        self.executor.calls.handle_counted();
        let counters = counters.unwrap_or_else(|error| {
            if matches!(error, HypervisorError::Unreachable(_)) {
                self.note_lost(&error);
                self.core.handle_hypervisor_lost(now);
            }
            BTreeMap::new()
        });
        self.tell_sample(counters, uplink);
    }

    /// Tells a member what the host and its VMs, counted as in `counters`, use.
    fn tell_sample(&mut self, mut counters: BTreeMap<VmId, VmCounters>, uplink: &Uplink) {
        let now = clock::since_boot();
        counters.retain(|vm, _| self.core.owns(*vm));
        let host = self.sampler.handle_sample(now);
        let vms = self.rates.handle_counters(now, counters);
        let batch = Batch { at: self.clock.timestamp(), host, vms };
        let taker = rendezvous::choose(self.host_id, uplink.connected());
        if let Some(session) = taker.and_then(|member| uplink.session(member)) {
            self.samples.send(&session, self.config.metrics_interval(), batch);
        }
    }

    fn handle_link(&mut self, event: LinkEvent, uplink: &Uplink) {
        match event {
            LinkEvent::Up(member, session) => {
                tracing::info!(%member, addr = %session.remote_addr(), "connected");
                self.failures.remove(&member);
                uplink.serve(member, session, self.executor.departures.clone());
                // Before the first connection there may have been no way to any member.
                if let Some(inventory) = &mut self.inventory {
                    inventory.address = inventory.address.or_else(|| {
                        own_address(self.members.list())
                            .map(|ip| (ip, uplink.endpoint().local_addr().port()).into())
                    });
                }
                self.core.handle_member_connected(clock::since_boot());
            }
            LinkEvent::Down(member, error) => {
                tracing::warn!(%member, %error, "disconnected; VMs run on");
            }
            LinkEvent::Failed(member, ConnectError::Another { found, .. }) => {
                self.follow(member, found, uplink);
            }
            LinkEvent::Failed(
                member,
                ConnectError::Refused { refusal: HelloRefusal::Revoked, .. },
            ) => {
                let text = "this host was removed from the cluster: no VM is started here any more";
                if self.failures.insert(member, text.to_owned()).as_deref() != Some(text) {
                    tracing::error!(%member, "{text}");
                }
                self.core.handle_dismissed(clock::since_boot());
                // Guests' memory is none of its business any more.
                let keepsakes = self.keepsakes.clone();
                drop(spawn_blocking(move || keepsakes.forget_all()));
            }
            LinkEvent::Failed(member, error) => {
                let text = error.to_string();
                if self.failures.get(&member) != Some(&text) {
                    tracing::warn!(%member, error = text, "cannot connect; trying again");
                    self.failures.insert(member, text);
                }
            }
        }
    }

    /// At a member's address is another one now: a control plane that was restored from a backup has
    /// new members at old addresses. Whether they lead is for them to say.
    fn follow(&mut self, member: MemberId, found: MemberId, uplink: &Uplink) {
        tracing::info!(%member, %found, "another member is at its address");
        let mut members = self.members.list().to_vec();
        members.retain(|known| known.id != found);
        for known in members.iter_mut().filter(|known| known.id == member) {
            known.id = found;
        }
        self.take_members(&members, uplink);
    }

    fn take_members(&mut self, members: &[MemberAddress], uplink: &Uplink) {
        match self.members.replace(members) {
            Ok(true) => uplink.set_members(self.members.list()),
            Ok(false) => {}
            Err(error) => tracing::error!(%error, "cannot keep the list of members"),
        }
    }

    fn handle_word(&mut self, word: Word, uplink: &Uplink) {
        let from = word.from;
        match word.message {
            ToAgent::Leadership { term, leader } => {
                if self.reporter.handle_leadership(term, leader) {
                    tracing::info!(%term, leader = leader.map(|leader| leader.0), "leadership changed");
                }
            }
            ToAgent::Members(members) => {
                // A follower may lag behind; the leader's word stands once there is a leader.
                if self.reporter.leader().is_some_and(|leader| leader != from) {
                    return;
                }
                self.take_members(&members, uplink);
            }
            ToAgent::Desired { set, seal } => self.handle_desired(from, set, seal),
            ToAgent::Lease { sent } => {
                let (now, sent) = (clock::since_boot(), Duration::from(sent));
                // A member of an older release may answer a heartbeat from before a reboot.
                if sent > now {
                    return;
                }
                match self.lease.renew(sent) {
                    true => self.core.handle_lease(now, sent),
                    false => self.core.handle_heard(now, sent),
                }
            }
        }
    }

    fn handle_desired(&mut self, from: MemberId, set: DesiredSet, seal: Vec<u8>) {
        if !self.seals.admit(&set, seal) {
            tracing::error!(member = %from, "refused a desired set that the cluster has not signed");
            return;
        }
        let (generation, vms) = (set.generation, set.vms.len());
        match self.core.handle_desired(clock::since_boot(), set) {
            Ok(Acceptance::Accepted) => tracing::info!(%generation, vms, "a new desired set"),
            Ok(Acceptance::Unchanged) => {}
            Err(refusal @ DesiredRefusal::Stale { .. }) => {
                tracing::debug!(member = %from, "{refusal}");
            }
            Err(refusal) => tracing::error!(member = %from, "refused a desired set: {refusal}"),
        }
    }

    /// What the control plane had told this host last, for one that has forgotten.
    fn held(&self) -> Option<Box<Held>> {
        let (desired, states) = self.core.held()?;
        let (inventory, desired) = (self.inventory.clone()?, desired.clone());
        Some(Box::new(Held { inventory, desired, states }))
    }

    fn heartbeat(&self) -> Heartbeat {
        let sample = self.sampler.latest();
        let running = self.core.running();
        let summary = HostSummary {
            cpu_busy_permille: sample.cpu_busy_permille,
            memory_used: ByteCount(sample.memory_used_bytes),
            disk_used: ByteCount(sample.disk_used_bytes),
            vms_running: u32::try_from(running).unwrap_or(u32::MAX),
        };
        let (generation, hypervisor) = (self.core.generation(), self.core.hypervisor());
        Heartbeat { sent: Millis::from(clock::since_boot()), generation, hypervisor, summary }
    }

    fn take_inventory(&mut self, DiskRoom { disk, pools }: DiskRoom, uplink: &Uplink) {
        let Some(about) = self.about.clone() else { return };
        let about = About { disk: about.disk.or(Some(disk)), pools, ..about };
        self.inventory = Some(self.inventory_of(about, uplink.endpoint().local_addr().port()));
    }

    fn inventory_of(&self, about: About, port: u16) -> HostInventory {
        let (mut capacity, mut pools) = (self.config.capacity(&about), self.config.rooms(&about));
        if let Some(said) = &self.inventory {
            capacity.disk = disk_capacity::steady(said.capacity.disk, capacity.disk);
            let said = said.pools();
            for (name, room) in &mut pools {
                if let Some(said) = said.get(name) {
                    room.disk = disk_capacity::steady(said.disk, room.disk);
                }
            }
        }
        let seen = || own_address(self.members.list()).map(|ip| (ip, port).into());
        HostInventory {
            name: self.name.clone(),
            agent_version: env!("CARGO_PKG_VERSION").to_owned(),
            capacity,
            hypervisor: about.description,
            labels: self.config.all_labels(&pools, about.networks.as_ref()),
            address: self.config.advertise.or_else(seen),
            volumes: self.volumes_rx.borrow().clone(),
        }
    }

    fn keep_up(&mut self) {
        self.describe();
        self.executor.collect(self.core.files_in_use());
        // What was still being signed when its VM came back, and notes of VMs that the control plane took over.
        let home = self.core.vms().filter(|(vm, _)| vm.motion.is_home()).map(|(vm, _)| vm.id);
        let (home, keepsakes, files) =
            (home.collect::<Vec<_>>(), self.keepsakes.clone(), self.files.clone());
        drop(spawn_blocking(move || {
            for vm in home {
                keepsakes.forget(vm);
                let _ = files.note_arrived(vm);
            }
        }));
    }

    fn note_lost(&self, error: &HypervisorError) {
        if self.core.hypervisor() == HypervisorHealth::Ready {
            tracing::warn!(%error, "VMs run on, nothing can be changed");
        }
    }
}

fn sink(inputs_tx: mpsc::Sender<Input>) -> EventSink {
    Arc::new(move |event| {
        // When the loop has this much to do already, it looks again soon anyway.
        let _ = inputs_tx.try_send(Input::Hypervisor(event));
    })
}

/// Comes back when the event loop has taken this in.
async fn alive(inputs_tx: mpsc::Sender<Input>) {
    let (answer_tx, answer_rx) = oneshot::channel();
    if inputs_tx.send(Input::Alive(answer_tx)).await.is_ok() {
        let _ = answer_rx.await;
    }
}

fn ticks(period: Duration) -> tokio::time::Interval {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// Waits until so long after the machine's boot.
async fn sleep_until(at: Option<Duration>) {
    match at {
        Some(at) => tokio::time::sleep(at.saturating_sub(clock::since_boot())).await,
        None => std::future::pending().await,
    }
}
