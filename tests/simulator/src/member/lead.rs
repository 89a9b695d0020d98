//! What a leader does beside answering: the loop of `leader.rs`, in virtual time. All deciding is the
//! product's.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_controlplane::cluster::Written;
use novacron_controlplane::raft::{Handle, ProposeRefusal, ReadRefusal};
use novacron_controlplane_core::autopilot::Autopilot;
use novacron_controlplane_core::fleet::Fleet;
use novacron_controlplane_core::lease::Grant;
use novacron_controlplane_core::{Command, Envelope, State, upgrade};
use novacron_protocol::version::Version;
use novacron_protocol::wire::agent::{FromAgent, ToAgent};
use novacron_protocol::{Generation, HostId, LogIndex, Term, Timestamp};

use super::calls::Answer;

/// As the product's defaults.
const SILENCE_MAX: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_secs(1);
const PROPOSAL_PATIENCE: Duration = Duration::from_secs(5);
const CONFIRMATION_PATIENCE: Duration = Duration::from_secs(1);

/// One spell of leadership.
#[derive(Debug)]
pub(super) struct Lead {
    term: Term,
    fleet: Fleet,
    autopilot: Autopilot,
    /// Per host: the session and generation that it was last told.
    told: BTreeMap<HostId, (u64, Generation)>,
    proposals: Vec<Answer<Result<Written, ProposeRefusal>>>,
    /// Proposals are given up then.
    patient_until: Duration,
    /// Whether a majority follows still, for heartbeats that wait for an answer; given up then.
    confirmation: Option<(Answer<Result<LogIndex, ReadRefusal>>, Duration)>,
    /// The state that was acted on, and when to look again at the latest.
    acted_on: LogIndex,
    look_at: Duration,
}

/// What one step of a leader led to.
#[derive(Debug, Default)]
pub struct Led {
    /// What machines are to be told.
    pub words: Vec<(usize, ToAgent)>,
    /// The driver has something to do.
    pub has_asked: bool,
}

/// A machine that has a session with the leader.
#[derive(Debug, Clone, Copy)]
pub struct Connected {
    pub machine: usize,
    pub host: HostId,
    pub session: u64,
}

/// Whom a leader speaks with.
#[derive(Debug, Clone, Copy)]
pub struct Peers<'a> {
    pub hosts: &'a [Connected],
    /// By place: in which version, if it runs.
    pub members: &'a [Option<Version>],
}

impl Lead {
    /// `now` is the member's own clock.
    pub(super) fn new(term: Term, now: Duration) -> Self {
        Self {
            term,
            fleet: Fleet::new(now, SILENCE_MAX),
            autopilot: Autopilot::new(now, SILENCE_MAX),
            told: BTreeMap::new(),
            proposals: Vec::new(),
            patient_until: now,
            confirmation: None,
            acted_on: LogIndex(0),
            look_at: now,
        }
    }

    pub(super) fn term(&self) -> Term {
        self.term
    }

    pub(super) fn hear(&mut self, now: Duration, from: Connected, word: FromAgent) {
        let Connected { host, session, .. } = from;
        match word {
            FromAgent::Heartbeat(beat) => self.fleet.handle_heartbeat(now, host, session, &beat),
            FromAgent::Inventory(inventory) => self.fleet.handle_inventory(now, host, inventory),
            FromAgent::Report(report) => self.fleet.handle_report(now, host, report),
            // Samples, and what the transport wants to know.
            _ => return,
        }
        self.look_at = self.look_at.min(now);
    }

    /// Does what is due.
    pub(super) fn step(
        &mut self,
        now: Duration,
        at: Timestamp,
        handle: &Handle,
        peers: Peers<'_>,
    ) -> Led {
        let mut led = Led::default();
        self.give_leases(now, handle, peers.hosts, &mut led);
        self.act(now, at, handle, peers, &mut led);
        led
    }

    fn act(
        &mut self,
        now: Duration,
        at: Timestamp,
        handle: &Handle,
        peers: Peers<'_>,
        led: &mut Led,
    ) {
        let proposals = std::mem::take(&mut self.proposals).into_iter().map(Answer::poll);
        self.proposals = proposals.filter(Answer::is_pending).collect();
        if !self.proposals.is_empty() && now < self.patient_until {
            return;
        }
        let states = handle.state();
        if states.borrow().applied() == self.acted_on && now < self.look_at {
            return;
        }
        let state = states.borrow().clone();
        self.acted_on = state.applied();
        self.tell(&state, peers.hosts, led);
        handle.step_membership(&state);
        self.autopilot.handle_group(now, &handle.progress().borrow());
        let mut commands = self.fleet.reconcile(now, at, &state);
        commands.extend(self.autopilot.reconcile(now, at, &state));
        commands.extend(upgrade::reconcile(&state, |id| peers.members[id.0 as usize - 1]));
        self.propose(at, handle, commands);
        self.patient_until = now + PROPOSAL_PATIENCE;
        let next = self.fleet.poll_timeout(&state).unwrap_or(Duration::MAX);
        self.look_at = next.clamp(now + Duration::from_millis(10), now + LOOK_EVERY);
        led.has_asked = true;
    }

    /// Answers heartbeats, once a majority has confirmed that this member leads still.
    fn give_leases(
        &mut self,
        now: Duration,
        handle: &Handle,
        connected: &[Connected],
        led: &mut Led,
    ) {
        let leases = self.fleet.leases();
        if let Some((answer, until)) = self.confirmation.take() {
            let state = handle.state().borrow().clone();
            match answer.poll() {
                Answer::Ready(Ok(index)) if index <= state.applied() => {
                    for Grant { host, session, sent } in leases.handle_confirmed(&state) {
                        let machine =
                            connected.iter().find(|it| (it.host, it.session) == (host, session));
                        let lease = ToAgent::Lease { sent };
                        led.words.extend(machine.map(|connected| (connected.machine, lease)));
                    }
                }
                Answer::Ready(Err(_)) => leases.handle_unconfirmed(),
                _ if now >= until => leases.handle_unconfirmed(),
                answer => self.confirmation = Some((answer, until)),
            }
        }
        if leases.poll_confirmation() {
            let handle = handle.clone();
            let answer = Answer::of(async move { handle.confirmed_index().await });
            self.confirmation = Some((answer, now + CONFIRMATION_PATIENCE));
            led.has_asked = true;
        }
    }

    fn propose(&mut self, at: Timestamp, handle: &Handle, commands: Vec<Command>) {
        let proposals = commands.into_iter().map(|command| {
            let command = Envelope::system(at, command).encode().expect("the loops keep it short");
            let handle = handle.clone();
            Answer::of(async move { handle.propose(command).await })
        });
        self.proposals = proposals.collect();
    }

    /// The whole desired set, for each connected host that has not been told the newest.
    fn tell(&mut self, state: &State, connected: &[Connected], led: &mut Led) {
        for Connected { machine, host, session } in connected {
            let Some(set) = state.desired_set(*host) else { continue };
            let news = (*session, set.generation);
            if self.told.insert(*host, news) != Some(news) {
                led.words.push((*machine, ToAgent::Desired { set, seal: Vec::new() }));
            }
        }
    }
}
