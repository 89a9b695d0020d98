//! What the leader does beside answering: hears agents and gives them leases, proposes what the fleet
//! needs, tells agents what they should have, keeps the Raft group in line with the state.
//!
//! All deciding is in `novacron-controlplane-core`; this loop carries events in and commands out.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use novacron_controlplane_core::autopilot::Autopilot;
use novacron_controlplane_core::fleet::Fleet;
use novacron_controlplane_core::lease::Grant;
use novacron_controlplane_core::{Command, Envelope, State, upgrade};
use novacron_daemon::Clock;
use novacron_protocol::api::UtcTime;
use novacron_protocol::host::{Connectivity, HostInventory};
use novacron_protocol::replica::ObservedReplica;
use novacron_protocol::version::{SUPPORTED, Version};
use novacron_protocol::wire::Class;
use novacron_protocol::wire::agent::{Heartbeat, Report, ToAgent};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{Generation, HostId, LogIndex, MemberId, Millis, Term, Timestamp};
use novacron_transport::{ClusterAuthority, Session, SessionError};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use crate::cluster::Status;
use crate::peers::Peers;
use crate::raft::Handle;
use crate::throttled_watch::ThrottledWatch;

/// Words of agents that may wait for the leader; beyond it sessions wait, and their agents with them.
pub const HEARD_QUEUE_MAX: usize = 4_096;
/// Longest pause between two looks at the whole.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Shortest pause between two, when only the state has changed.
const LOOK_PAUSE: Duration = Duration::from_millis(2);
/// A proposal that takes longer is given up; the next look proposes it again.
const PROPOSAL_PATIENCE: Duration = Duration::from_secs(5);

/// A majority that has not confirmed the lead after this long is asked anew: several round trips
/// between members on different continents.
const CONFIRMATION_PATIENCE: Duration = Duration::from_secs(1);

/// So far may the cluster's time be ahead of the leader's clock before that is told.
const SKEW_MAX: Millis = Millis(60_000);

/// What an agent said.
#[derive(Debug)]
pub struct Heard {
    pub host: HostId,
    /// The [`Session::stable_id`] of what brought it.
    pub session: u64,
    pub word: Word,
}

#[derive(Debug)]
pub enum Word {
    Heartbeat(Heartbeat),
    Inventory(HostInventory),
    Report(Report),
    Replicas(Vec<ObservedReplica>),
}

/// The handles that the leader's loops need.
#[derive(Debug)]
pub struct Leader {
    pub raft: Handle,
    pub peers: Peers,
    pub clock: Clock,
    /// Signs what hosts keep on their disks.
    pub authority: Arc<ClusterAuthority>,
    /// Silence after which a host is called disconnected, and a member silent.
    pub silence_max: Duration,
}

/// One spell of leadership, which is one term of Raft's.
struct Spell<'a> {
    leader: &'a Leader,
    term: Term,
    fleet: Fleet,
    autopilot: Autopilot,
    /// Per host: the session and generation that it was last told.
    told: BTreeMap<HostId, (u64, Generation)>,
    /// Asks a majority whether it follows still; one at a time.
    confirming: JoinSet<bool>,
    /// Whether an agent has said something that may call for more than a lease.
    has_news: bool,
}

impl Leader {
    /// Leads whenever this member is the leader, until its Raft ends.
    pub async fn run(self, mut heard: mpsc::Receiver<Heard>) {
        let mut status = self.raft.status();
        while status.has_changed().is_ok() {
            let now = *status.borrow_and_update();
            if !now.ready {
                // An agent speaks to us because it was told that we lead, maybe before we may act
                // on it, and says nothing twice: its words wait until it is known who leads.
                let is_another = now.leader.is_some_and(|leader| leader != now.member);
                tokio::select! {
                    biased;
                    changed = status.changed() => if changed.is_err() {
                        return;
                    },
                    word = heard.recv(), if is_another => if word.is_none() {
                        return;
                    },
                }
                continue;
            }
            let spell = Spell {
                leader: &self,
                term: now.term,
                fleet: Fleet::new(self.clock.now(), self.silence_max),
                autopilot: Autopilot::new(self.clock.now(), self.silence_max),
                told: BTreeMap::new(),
                confirming: JoinSet::new(),
                has_news: false,
            };
            spell.run(&mut heard, &mut status).await;
        }
    }

    /// The newest version that a member and this one speak.
    fn version_of(&self, member: MemberId) -> Option<Version> {
        match member == self.raft.status().borrow().member {
            true => Some(SUPPORTED.newest),
            false => self.peers.session(Peer::Member(member)).map(|session| session.version()),
        }
    }

    /// Proposes all at once, so that they share a flush, and waits until they show in the state.
    async fn propose(&self, commands: Vec<Command>) {
        let raft = &self.raft;
        let proposals = commands.into_iter().filter_map(|command| {
            match Envelope::system(self.clock.timestamp(), command).encode() {
                Ok(bytes) => Some(timeout(PROPOSAL_PATIENCE, raft.propose(bytes))),
                // The loops' own bounds keep commands short. If they do not, no host may end its leader.
                Err(error) => {
                    tracing::error!(%error, "a command of the leader's own is not proposed");
                    None
                }
            }
        });
        let mut last = LogIndex(0);
        for result in join_all(proposals).await {
            match result {
                Ok(Ok(written)) => {
                    last = last.max(written.index);
                    if let Err(refusal) = written.applied {
                        tracing::debug!(%refusal, "the state has moved on");
                    }
                }
                Ok(Err(error)) => tracing::debug!(%error, "not proposed"),
                Err(_) => tracing::debug!("a proposal takes long"),
            }
        }
        let mut shown = raft.state();
        let _ = timeout(PROPOSAL_PATIENCE, shown.wait_for(|state| state.applied() >= last)).await;
    }
}

impl Spell<'_> {
    async fn run(
        mut self,
        heard: &mut mpsc::Receiver<Heard>,
        status: &mut watch::Receiver<Status>,
    ) {
        let mut states = ThrottledWatch::new(self.leader.raft.state(), LOOK_PAUSE);
        let mut progress = self.leader.raft.progress();
        check_clock(self.leader.clock.timestamp(), states.look().clock());
        while status.has_changed().is_ok() && self.lasts(*status.borrow_and_update()) {
            self.has_news = false;
            let state = states.look().clone();
            let commands = self.work(&state);
            states.rest();
            self.hear_during(self.leader.propose(commands), heard).await;
            let look_at = Instant::now() + self.idle_time(&state);
            // A thousand hosts beat a thousand times a second: that they do is no reason to look at all.
            while !self.has_news {
                self.confirm();
                tokio::select! {
                    () = sleep_until(look_at) => break,
                    _ = states.changed() => break,
                    _ = progress.changed() => break,
                    _ = status.changed() => break,
                    Some(confirmed) = self.confirming.join_next() => {
                        self.give_leases(confirmed.unwrap_or(false));
                    }
                    word = heard.recv() => match word {
                        Some(word) => self.hear(word),
                        None => return,
                    },
                }
            }
            while let Ok(word) = heard.try_recv() {
                self.hear(word);
            }
        }
    }

    fn hear(&mut self, heard: Heard) {
        let now = self.leader.clock.now();
        let is_connected = |state: &State| {
            let host = state.host(heard.host);
            host.is_none_or(|host| host.connectivity == Connectivity::Connected)
        };
        let is_beat = matches!(heard.word, Word::Heartbeat(_));
        self.has_news |= !is_beat || !is_connected(&self.leader.raft.state().borrow());
        match heard.word {
            Word::Heartbeat(heartbeat) => {
                self.fleet.handle_heartbeat(now, heard.host, heard.session, &heartbeat);
            }
            Word::Inventory(inventory) => self.fleet.handle_inventory(now, heard.host, inventory),
            Word::Report(report) => self.fleet.handle_report(now, heard.host, report),
            Word::Replicas(replicas) => self.fleet.handle_replicas(now, heard.host, replicas),
        }
    }

    /// Whoever led in between has given leases that this spell knows nothing of.
    fn lasts(&self, status: Status) -> bool {
        status.ready && status.term == self.term
    }

    /// Waits for `work`, and hears agents meanwhile: no lease waits for a slow disk.
    async fn hear_during(
        &mut self,
        work: impl Future<Output = ()>,
        heard: &mut mpsc::Receiver<Heard>,
    ) {
        let mut work = std::pin::pin!(work);
        loop {
            self.confirm();
            tokio::select! {
                () = &mut work => return,
                Some(word) = heard.recv() => self.hear(word),
                Some(confirmed) = self.confirming.join_next() => {
                    self.give_leases(confirmed.unwrap_or(false));
                }
            }
        }
    }

    /// Begins to have the lead confirmed, if heartbeats wait for that.
    fn confirm(&mut self) {
        if self.fleet.leases().poll_confirmation() {
            self.confirming.spawn(confirmed(self.leader.raft.clone()));
        }
    }

    /// Answers the heartbeats that the last confirmation covers.
    fn give_leases(&mut self, confirmed: bool) {
        if !confirmed || !self.lasts(*self.leader.raft.status().borrow()) {
            self.fleet.leases().handle_unconfirmed();
            return;
        }
        let state = self.leader.raft.state().borrow().clone();
        for Grant { host, session, sent } in self.fleet.leases().handle_confirmed(&state) {
            let live = self.leader.peers.session(Peer::Host(host));
            let Some(session) = live.filter(|live| live.stable_id() == session) else { continue };
            if let Err(error) = session.try_send(Class::Lease, &ToAgent::Lease { sent }) {
                tracing::debug!(%host, %error, "a lease was not sent");
            }
        }
    }

    /// Does all that is to be done now, but for the commands that it gives.
    fn work(&mut self, state: &State) -> Vec<Command> {
        let clock = &self.leader.clock;
        self.tell_agents(state);
        self.leader.raft.step_membership(state);
        self.autopilot.handle_group(clock.now(), &self.leader.raft.progress().borrow());
        let mut commands = self.fleet.reconcile(clock.now(), clock.timestamp(), state);
        commands.extend(self.autopilot.reconcile(clock.now(), clock.timestamp(), state));
        commands.extend(upgrade::reconcile(state, |member| self.leader.version_of(member)));
        commands
    }

    /// How long until there is more to do without anything happening.
    fn idle_time(&self, state: &State) -> Duration {
        let next = self.fleet.poll_timeout(state).unwrap_or(Duration::MAX);
        next.saturating_sub(self.leader.clock.now()).clamp(Duration::from_millis(10), LOOK_EVERY)
    }

    /// Sends the whole desired set to each connected host that has not been told the newest.
    fn tell_agents(&mut self, state: &State) {
        for session in self.leader.peers.sessions() {
            let Peer::Host(id) = session.peer() else { continue };
            let Some(host) = state.host(id) else { continue };
            let told = (session.stable_id(), host.generation);
            if self.told.get(&id) == Some(&told) {
                continue;
            }
            if tell(&session, &self.leader.authority, state, id) {
                self.told.insert(id, told);
            }
        }
        self.told.retain(|id, _| state.host(*id).is_some());
    }
}

/// The leader stamps all commands, and the cluster's time never goes back: one leader whose clock was
/// ahead is felt until the others' have come as far.
fn check_clock(here: Timestamp, cluster: Timestamp) {
    if cluster - here > SKEW_MAX {
        let (here, cluster) = (UtcTime(here), UtcTime(cluster));
        tracing::error!(
            %here, %cluster,
            "this machine's clock is behind the cluster's time; set the clocks of all members right. \
             Until this one is there, join tokens count as expired and operations do not time out"
        );
    }
}

/// Whether a majority followed this member after the call, and it has applied all that was committed
/// before.
async fn confirmed(raft: Handle) -> bool {
    let confirmed = async {
        let index = raft.confirmed_index().await.ok()?;
        raft.state().wait_for(|state| state.applied() >= index).await.ok().map(drop)
    };
    timeout(CONFIRMATION_PATIENCE, confirmed).await.ok().flatten().is_some()
}

/// Whether the set is on its way; a full queue is tried again at the next look.
fn tell(session: &Session, authority: &ClusterAuthority, state: &State, host: HostId) -> bool {
    let Some(set) = state.desired_set(host) else { return false };
    let text = set.sealed_text(host).expect("a plain value always encodes");
    let seal = match authority.seal(&text) {
        Ok(seal) => seal,
        Err(error) => {
            tracing::error!(%host, %error, "cannot sign what the host should have");
            return false;
        }
    };
    match session.try_send(Class::Command, &ToAgent::Desired { set, seal }) {
        Ok(()) => true,
        Err(error @ SessionError::TooLong(_)) => {
            tracing::error!(%host, %error, "the host cannot be told what it should have");
            true
        }
        Err(error) => {
            tracing::debug!(%host, %error, "desired set not sent");
            false
        }
    }
}
