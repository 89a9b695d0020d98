//! Simulates the leader's control loop in virtual time. The loop calls the production controllers
//! for all decisions, such as VM placement.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_controlplane::cluster::WriteResult;
use novacron_controlplane::raft::{ProposeRejection, RaftHandle};
use novacron_controlplane_core::command::ClusterCommand;
use novacron_controlplane_core::controllers::alert::AlertEvaluator;
use novacron_controlplane_core::controllers::autopilot::Autopilot;
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::controllers::site::ReleaseRequest;
use novacron_controlplane_core::controllers::{rebalance, upgrade};
use novacron_controlplane_core::{Command, State};
use novacron_protocol::version::Version;
use novacron_protocol::wire::agent::{FromAgent, ToAgent};
use novacron_protocol::wire::signed::SignedDesiredSet;
use novacron_protocol::{Generation, HostId, LogIndex, Term, Timestamp};

use super::calls::DriverResponse;
use super::scheduling::SchedulingControllers;
use crate::env::release;
use crate::witness;

/// Time without contact after which the leader considers a node unreachable. This value and the
/// timings below match the production defaults.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(10);
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);
const ALERT_INTERVAL: Duration = Duration::from_secs(15);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

type PendingWrite = DriverResponse<Result<WriteResult, ProposeRejection>>;

/// The controllers and pending proposals of a leader, kept for the duration of one Raft term.
#[derive(Debug)]
pub(super) struct LeaderTerm {
    term: Term,
    fleet: FleetController,
    autopilot: Autopilot,
    scheduling: SchedulingControllers,
    alerts: AlertEvaluator,
    evaluate_alerts_at: Duration,
    /// For each host, the last desired state that was sent, as (session id, version).
    sent_sets: BTreeMap<HostId, (u64, Generation)>,
    proposals: Vec<PendingWrite>,
    /// Deadline for the pending Raft proposals. The leader's control loop waits for them before it
    /// makes new decisions, but only until this time.
    proposal_deadline: Duration,
    /// The heartbeats and proposals that wait for an answer.
    requests: Vec<(AgentSession, FromAgent)>,
    /// The votes that wait for their commit, each with the holder of the lease.
    votes: Vec<(AgentSession, HostId, PendingWrite)>,
    /// Applied Raft index of the cluster state that the leader's control loop last processed.
    acted_on: LogIndex,
    reconcile_at: Duration,
}

/// The output of one iteration of the leader's control loop.
#[derive(Debug, Default)]
pub struct LeaderOutput {
    /// Outgoing messages, each with the index of the receiving host.
    pub messages: Vec<(usize, ToAgent)>,
    /// Whether the leader's control loop gave the Raft driver new work, so that the driver must run
    /// again.
    pub wakes_driver: bool,
}

/// Identifies a host and its agent's session with a member.
#[derive(Debug, Clone, Copy)]
pub struct AgentSession {
    pub machine: usize,
    pub host: HostId,
    pub session: u64,
}

/// The hosts and members connected to a leader.
#[derive(Debug, Clone, Copy)]
pub struct Peers<'a> {
    pub hosts: &'a [AgentSession],
    /// The protocol version negotiated with each member; `None` for a member that is not running.
    pub members: &'a [Option<Version>],
    /// Whether the rebalancer and the group controller run. They stop with the clients, so that the
    /// cluster can converge.
    pub runs_scheduling: bool,
}

impl LeaderTerm {
    /// Creates the control loop state for a member that has just become Raft leader in `term`.
    /// `now` is the time on the member's monotonic clock.
    pub(super) fn new(term: Term, now: Duration) -> Self {
        Self {
            term,
            fleet: FleetController::new(now, UNREACHABLE_AFTER),
            autopilot: Autopilot::new(now, UNREACHABLE_AFTER),
            scheduling: SchedulingControllers::new(now),
            alerts: AlertEvaluator::default(),
            evaluate_alerts_at: now + ALERT_INTERVAL,
            sent_sets: BTreeMap::new(),
            proposals: Vec::new(),
            proposal_deadline: now,
            requests: Vec::new(),
            votes: Vec::new(),
            acted_on: LogIndex(0),
            reconcile_at: now,
        }
    }

    pub(super) fn term(&self) -> Term {
        self.term
    }

    pub(super) fn receive(&mut self, now: Duration, from: AgentSession, message: FromAgent) {
        let host = from.host;
        match message {
            FromAgent::Heartbeat(_) | FromAgent::Propose(_) => {
                self.fleet.handle_heartbeat(now, host);
                self.requests.push((from, message));
            }
            FromAgent::Inventory(inventory) => self.fleet.handle_inventory(now, host, *inventory),
            FromAgent::Report(report) => self.fleet.handle_report(now, host, report),
            // Telemetry and transport messages are not simulated.
            _ => return,
        }
        self.reconcile_at = self.reconcile_at.min(now);
    }

    /// Runs one iteration of the leader's control loop. First answers the hosts. Then
    /// runs the controllers, such as VM placement, if they are due.
    pub(super) fn step(
        &mut self,
        now: Duration,
        at: Timestamp,
        handle: &RaftHandle,
        peers: Peers<'_>,
    ) -> LeaderOutput {
        let mut output = LeaderOutput::default();
        self.answer(at, handle, peers.hosts, &mut output);
        self.reconcile(now, at, handle, peers, &mut output);
        output
    }

    fn reconcile(
        &mut self,
        now: Duration,
        at: Timestamp,
        handle: &RaftHandle,
        peers: Peers<'_>,
        output: &mut LeaderOutput,
    ) {
        let proposals = std::mem::take(&mut self.proposals).into_iter().map(DriverResponse::poll);
        self.proposals = proposals.filter(DriverResponse::is_pending).collect();
        if !self.proposals.is_empty() && now < self.proposal_deadline {
            return;
        }
        let states = handle.state();
        if states.borrow().applied() == self.acted_on && now < self.reconcile_at {
            return;
        }
        let state = states.borrow().clone();
        self.acted_on = state.applied();
        self.send_desired_sets(&state, peers.hosts, output);
        handle.step_membership(&state);
        self.autopilot.handle_group(now, &handle.progress().borrow());
        let mut commands = self.fleet.reconcile(now, at, &state);
        for ReleaseRequest { voter, host, generation } in self.fleet.take_release_requests() {
            let voter = peers.hosts.iter().find(|it| it.host == voter);
            output
                .messages
                .extend(voter.map(|it| (it.machine, ToAgent::Release { host, generation })));
        }
        commands.extend(self.autopilot.reconcile(now, at, &state));
        // Stands for an operator who finalizes each upgrade at once.
        let version = upgrade::common_version(&state, |id| peers.members[id.0 as usize - 1]);
        let newer = version.filter(|version| *version > state.version());
        commands.extend(newer.map(|to| ClusterCommand::Upgrade { to }.into()));
        if peers.runs_scheduling {
            commands.extend(self.scheduling.reconcile(now, at, &state));
        } else {
            // No new plan starts, but the operation of the last one must end.
            commands.extend(rebalance::advance(&state, at));
        }
        if now >= self.evaluate_alerts_at {
            self.evaluate_alerts_at = now + ALERT_INTERVAL;
            // Alert rules get no metrics, so only unreachable hosts raise alerts.
            for rule in self.alerts.start_round(&state) {
                commands.extend(self.alerts.evaluate(now, at, &state, &rule, &[]));
            }
        }
        self.proposals = commands.into_iter().map(|command| propose(at, handle, command)).collect();
        self.proposal_deadline = now + PROPOSAL_TIMEOUT;
        let next = self.fleet.poll_timeout().unwrap_or(Duration::MAX);
        self.reconcile_at = next.clamp(now + Duration::from_millis(10), now + RECONCILE_INTERVAL);
        output.wakes_driver = true;
    }

    /// Acknowledges heartbeats, and votes as the witness.
    fn answer(
        &mut self,
        at: Timestamp,
        handle: &RaftHandle,
        connected: &[AgentSession],
        output: &mut LeaderOutput,
    ) {
        let (states, mut answers) = (handle.state(), Vec::new());
        for (from, holder, write) in std::mem::take(&mut self.votes) {
            match write.poll() {
                DriverResponse::Ready(Ok(_)) => {
                    answers.push((from, witness::answer(&states.borrow(), holder)));
                }
                DriverResponse::Ready(Err(_)) => {}
                write => self.votes.push((from, holder, write)),
            }
        }
        for (from, request) in std::mem::take(&mut self.requests) {
            match request {
                FromAgent::Heartbeat(beat) => answers
                    .push((from, witness::acknowledgement(&states.borrow(), from.host, &beat))),
                FromAgent::Propose(proposal) => {
                    let holder = proposal.record.host;
                    self.votes.push((
                        from,
                        holder,
                        propose(at, handle, witness::vote(from.host, proposal)),
                    ));
                    output.wakes_driver = true;
                }
                _ => {}
            }
        }
        answers.retain(|(to, _)| {
            connected.iter().any(|it| it.session == to.session && it.host == to.host)
        });
        output
            .messages
            .extend(answers.into_iter().filter_map(|(to, answer)| Some((to.machine, answer?))));
    }

    /// Sends each connected host its desired state, unless the latest version was already sent on
    /// the current session.
    fn send_desired_sets(
        &mut self,
        state: &State,
        connected: &[AgentSession],
        output: &mut LeaderOutput,
    ) {
        for AgentSession { machine, host, session } in connected {
            let Some(known) = state.host(*host) else { continue };
            let latest = (*session, known.status.generation);
            if self.sent_sets.insert(*host, latest) != Some(latest)
                && let Some(set) = state.desired_set(*host)
            {
                output
                    .messages
                    .push((*machine, ToAgent::Desired(SignedDesiredSet::unsigned(&set))));
            }
        }
    }
}

fn propose(at: Timestamp, handle: &RaftHandle, command: Command) -> PendingWrite {
    let command =
        release::envelope(at, command).encode().expect("controllers bound their command size");
    let handle = handle.clone();
    DriverResponse::of(async move { handle.propose(command).await })
}
