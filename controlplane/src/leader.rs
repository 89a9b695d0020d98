//! The leader's event loop. It processes agent messages, runs the controllers,
//! sends each host its desired state and updates the Raft membership.
//!
//! All decisions are made in `novacron-controlplane-core`; this loop only does the I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;
use novacron_controlplane_core::command::{ClusterCommand, VmCommand};
use novacron_controlplane_core::controllers::autopilot::Autopilot;
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::controllers::membership::MembershipStep;
use novacron_controlplane_core::controllers::site::ReleaseRequest;
use novacron_controlplane_core::resources::host::HostSpec;
use novacron_controlplane_core::store::Store;
use novacron_controlplane_core::{Command, Envelope, State};
use novacron_daemon::{Clock, trace};
use novacron_protocol::host::HostInventory;
use novacron_protocol::storage::replica::ObservedReplica;
use novacron_protocol::version::Version;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::agent::{Heartbeat, HostReport, ToAgent};
use novacron_protocol::wire::desired::DesiredSet;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::signed::SignedDesiredSet;
use novacron_protocol::wire::telemetry::trace::VmTrace;
use novacron_protocol::{Generation, HostId, LogIndex, MemberId, Term};
use novacron_transport::{ClusterAuthority, Session, SessionError};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tracing::Span;

use crate::audit::AuditArchive;
use crate::cluster::RaftStatus;
use crate::cluster::throttled_watch::ThrottledWatch;
use crate::peers::PeerSessions;
use crate::pki::AuthorityStore;
use crate::raft::RaftHandle;
use crate::secrets::{Keyring, KeyringError};
use crate::telemetry::query::QueryService;

/// Capacity of the leader's queue of agent messages. A full queue applies backpressure to the
/// agents.
pub const AGENT_QUEUE_MAX: usize = 4_096;
/// Maximum interval between reconciliation passes.
const RECONCILE_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Minimum interval between reconciliation passes that are triggered by cluster state changes.
const RECONCILE_INTERVAL_MIN: Duration = Duration::from_millis(2);
/// Time to wait for a controller's command to be applied. After a timeout, the next reconciliation
/// pass proposes the command again if it is still needed.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of desired sets signed per pass, so that a new leader keeps answering heartbeats.
const DESIRED_SETS_PER_PASS: usize = 512;

/// A message from an agent, with the host and session that it came from.
#[derive(Debug)]
pub struct AgentEvent {
    pub host: HostId,
    /// The [`Session::stable_id`] of the session that delivered the message.
    pub session: u64,
    pub message: AgentMessage,
}

/// The agent messages that the leader processes.
#[derive(Debug)]
pub enum AgentMessage {
    Heartbeat(Heartbeat),
    Inventory(Box<HostInventory>),
    Report(HostReport),
    Replicas(Vec<ObservedReplica>),
}

/// Dependencies of the leader's event loop.
#[derive(Debug)]
pub struct LeaderLoop {
    pub raft: RaftHandle,
    pub peers: PeerSessions,
    pub keyring: Keyring,
    pub audit: AuditArchive,
    pub clock: Clock,
    /// Provides the load forecasts for placement, once the metrics history is loaded.
    pub queries: Arc<OnceLock<QueryService>>,
    /// Provides the key that signs the desired state that is sent to each host's agent.
    pub authority: AuthorityStore,
    /// Time without messages after which a host is disconnected or a member unreachable.
    pub unreachable_after: Duration,
}

/// State of the leader's loop for one Raft term.
struct LeaderTerm<'a> {
    leader: &'a LeaderLoop,
    term: Term,
    fleet: FleetController,
    autopilot: Autopilot,
    /// For each host, the desired state that was last sent, as (session id, generation of the
    /// state).
    last_sent: BTreeMap<HostId, (u64, Generation)>,
    /// The host records at the latest pass.
    hosts: Store<HostSpec>,
    /// Hosts whose record or session has changed since they were last sent their desired state.
    outdated: BTreeSet<HostId>,
    /// The outdated hosts whose turn it is. Later changes wait, so that no host starves.
    sending: BTreeSet<HostId>,
    /// Hosts whose desired state could not be sent. They are tried again at `retry_at`.
    deferred: BTreeSet<HostId>,
    retry_at: Instant,
    /// Set when an agent's message requires the controllers to run. A heartbeat of a connected
    /// host does not set it.
    needs_reconcile: bool,
}

impl LeaderLoop {
    /// Runs the controllers whenever this member is the leader. Exits when Raft stops.
    pub async fn run(self, mut inbox: mpsc::Receiver<AgentEvent>) {
        let mut status = self.raft.status();
        while status.has_changed().is_ok() {
            let now = *status.borrow_and_update();
            if !now.ready {
                // Agents may send messages before this member is ready to act as leader, and do not
                // resend them. Keep the messages queued unless another member is known to be the
                // leader.
                let is_another = now.leader.is_some_and(|leader| leader != now.member);
                tokio::select! {
                    biased;
                    changed = status.changed() => if changed.is_err() {
                        return;
                    },
                    message = inbox.recv(), if is_another => if message.is_none() {
                        return;
                    },
                }
                continue;
            }
            let term = LeaderTerm {
                leader: &self,
                term: now.term,
                fleet: FleetController::new(self.clock.now(), self.unreachable_after),
                autopilot: Autopilot::new(self.clock.now(), self.unreachable_after),
                last_sent: BTreeMap::new(),
                hosts: Store::default(),
                outdated: BTreeSet::new(),
                sending: BTreeSet::new(),
                deferred: BTreeSet::new(),
                retry_at: Instant::now(),
                needs_reconcile: false,
            };
            term.run(&mut inbox, &mut status).await;
        }
    }

    /// Proposes commands concurrently so that they share an fsync, and waits until they are
    /// applied.
    async fn propose(&self, commands: Vec<Command>) {
        let raft = &self.raft;
        let proposals = commands.into_iter().filter_map(|command| {
            match Envelope::system(self.clock.timestamp(), command).encode() {
                Ok(bytes) => Some(timeout(PROPOSAL_TIMEOUT, raft.propose(bytes))),
                // Encoding should not fail, because controllers limit the size of their commands.
                // However, a command can contain data that a host reported. Log the error instead
                // of panicking, so that a host can never crash the leader.
                Err(error) => {
                    tracing::error!(%error, "cannot encode a controller command");
                    None
                }
            }
        });
        let mut last = LogIndex(0);
        for result in join_all(proposals).await {
            match result {
                Ok(Ok(written)) => {
                    last = last.max(written.index);
                    if let Err(rejection) = written.applied {
                        tracing::debug!(
                            %rejection,
                            "controller command rejected because the state changed"
                        );
                    }
                }
                Ok(Err(error)) => tracing::debug!(%error, "cannot propose a controller command"),
                Err(_) => tracing::debug!("controller proposal timed out"),
            }
        }
        let mut states = raft.state();
        let _ = timeout(PROPOSAL_TIMEOUT, states.wait_for(|state| state.applied() >= last)).await;
    }
}

impl LeaderTerm<'_> {
    async fn run(
        mut self,
        inbox: &mut mpsc::Receiver<AgentEvent>,
        status: &mut watch::Receiver<RaftStatus>,
    ) {
        let mut states = ThrottledWatch::new(self.leader.raft.state(), RECONCILE_INTERVAL_MIN);
        let mut progress = self.leader.raft.progress();
        while status.has_changed().is_ok() && self.is_current(*status.borrow_and_update()) {
            self.needs_reconcile = false;
            let state = states.current().clone();
            let commands = self.reconcile(&state);
            states.finish_pass();
            let spans = placement_spans(&state, &commands);
            self.handle_agents_during(self.leader.propose(commands), inbox).await;
            drop(spans);
            // A pass without commands has not waited for anything.
            tokio::task::yield_now().await;
            let reconcile_at = Instant::now() + self.idle_time();
            // Agent heartbeats alone do not trigger a reconciliation pass, because a thousand hosts
            // send a thousand heartbeats per second.
            while !self.needs_reconcile {
                tokio::select! {
                    () = sleep_until(reconcile_at) => break,
                    _ = states.changed() => break,
                    _ = progress.changed() => break,
                    _ = status.changed() => break,
                    message = inbox.recv() => match message {
                        Some(message) => self.handle_agent_event(message),
                        None => return,
                    },
                }
            }
            while let Ok(message) = inbox.try_recv() {
                self.handle_agent_event(message);
            }
        }
    }

    fn handle_agent_event(&mut self, event: AgentEvent) {
        let now = self.leader.clock.now();
        self.needs_reconcile |= !matches!(event.message, AgentMessage::Heartbeat(_));
        match event.message {
            AgentMessage::Heartbeat(heartbeat) => {
                self.fleet.handle_heartbeat(now, event.host);
                self.acknowledge(event.host, event.session, &heartbeat);
            }
            AgentMessage::Inventory(inventory) => {
                self.fleet.handle_inventory(now, event.host, *inventory);
            }
            AgentMessage::Report(report) => self.fleet.handle_report(now, event.host, report),
            AgentMessage::Replicas(replicas) => {
                self.fleet.handle_replicas(now, event.host, replicas);
            }
        }
    }

    /// Returns whether this member has been the Raft leader without interruption since this event
    /// loop started.
    fn is_current(&self, status: RaftStatus) -> bool {
        status.ready && status.term == self.term
    }

    /// Awaits `work` while handling agent messages, so that a slow Raft commit does not delay the
    /// answers to heartbeats.
    async fn handle_agents_during(
        &mut self,
        work: impl Future<Output = ()>,
        inbox: &mut mpsc::Receiver<AgentEvent>,
    ) {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                () = &mut work => return,
                Some(message) = inbox.recv() => self.handle_agent_event(message),
            }
        }
    }

    /// Answers a heartbeat on its own session. On another, the host may have rebooted and reset the
    /// clock to which the answer refers.
    fn acknowledge(&mut self, id: HostId, session: u64, heartbeat: &Heartbeat) {
        let state = self.leader.raft.state().borrow().clone();
        let Some(host) = state.host(id) else { return };
        self.needs_reconcile |= !host.is_connected();
        let live = self.leader.peers.session(Peer::Host(id)).filter(|it| it.stable_id() == session);
        if let Some(session) = live.filter(|_| state.acknowledges(host, heartbeat.generation)) {
            let answer =
                ToAgent::Acknowledged { sent: heartbeat.sent, stored: host.status.last_event };
            // The next heartbeat gets another answer.
            let _ = session.try_send(TrafficClass::Lease, &answer);
        }
    }

    /// Runs one reconciliation pass and returns the commands to propose.
    fn reconcile(&mut self, state: &State) -> Vec<Command> {
        let clock = &self.leader.clock;
        self.fleet.handle_locked_keys(self.leader.keyring.locked_keys(state));
        if let Some(queries) = self.leader.queries.get() {
            self.fleet.handle_forecasts(queries.forecasts());
        }
        self.send_desired_sets(state);
        self.leader.raft.step_membership_if(state, |step| self.keeps_data(state, step));
        self.autopilot.handle_group(clock.now(), &self.leader.raft.progress().borrow());
        let mut commands = self.fleet.reconcile(clock.now(), clock.timestamp(), state);
        for ReleaseRequest { voter, host, generation } in self.fleet.take_release_requests() {
            if let Some(session) = self.leader.peers.session(Peer::Host(voter)) {
                // The controller repeats its request.
                let _ =
                    session.try_send(TrafficClass::Lease, &ToAgent::Release { host, generation });
            }
        }
        if !clock.is_following() {
            // This member has not compared its clock with the others' yet.
            commands
                .retain(|it| !matches!(it, Command::Cluster(ClusterCommand::CorrectTime { .. })));
        }
        commands.extend(self.autopilot.reconcile(clock.now(), clock.timestamp(), state));
        commands
    }

    /// Whether a membership change keeps the root keys and audit records, which Raft does not copy.
    /// An unreachable member may always be removed.
    fn keeps_data(&self, state: &State, step: MembershipStep) -> bool {
        let LeaderLoop { raft, keyring, audit, .. } = self.leader;
        let progress = raft.progress();
        let may_vote = |new: MemberId| !keyring.awaits_root_keys(state, new);
        let may_leave = |old: MemberId| {
            let is_active = progress.borrow().iter().any(|it| it.member == old && it.is_active);
            !is_active || !audit.depends_on(old, state.audit(), self.term)
        };
        match step {
            MembershipStep::Promote(new) => may_vote(new),
            MembershipStep::Replace { old, new } => may_vote(new) && may_leave(old),
            MembershipStep::Remove(old) => may_leave(old),
            MembershipStep::AddLearner(_) | MembershipStep::TransferLeadership(_) => true,
        }
    }

    /// Returns the time until the next reconciliation pass is due, if no event triggers one
    /// earlier.
    fn idle_time(&self) -> Duration {
        let next = self.fleet.poll_timeout().unwrap_or(Duration::MAX);
        next.saturating_sub(self.leader.clock.now())
            .clamp(Duration::from_millis(10), RECONCILE_INTERVAL_MAX)
    }

    /// Sends each connected host its complete desired state, unless the current version was already
    /// sent over the same session.
    fn send_desired_sets(&mut self, state: &State) {
        let LeaderLoop { peers, authority, keyring, .. } = self.leader;
        let earlier = std::mem::replace(&mut self.hosts, state.store().clone());
        self.outdated.extend(self.hosts.changes_since(&earlier).map(|change| change.id));
        self.outdated.extend(peers.take_arrivals());
        if Instant::now() >= self.retry_at {
            self.retry_at = Instant::now() + RECONCILE_INTERVAL_MAX / 2;
            self.outdated.append(&mut self.deferred);
        }
        if self.sending.is_empty() {
            self.sending = std::mem::take(&mut self.outdated);
        }
        let mut attempts = 0;
        while attempts < DESIRED_SETS_PER_PASS
            && let Some(id) = self.sending.pop_first()
        {
            let Some((host, session)) = state.host(id).zip(peers.session(Peer::Host(id))) else {
                self.last_sent.remove(&id);
                continue;
            };
            let version = (session.stable_id(), host.status.generation);
            if self.last_sent.get(&id) == Some(&version) {
                continue;
            }
            attempts += 1;
            if send_desired_set(&session, &authority.current(), keyring, state, id) {
                self.last_sent.insert(id, version);
            } else {
                self.deferred.insert(id);
            }
        }
        self.needs_reconcile |= !self.sending.is_empty() || !self.outdated.is_empty();
    }
}

/// Starts a span for each placement that belongs to a traced operation.
fn placement_spans(state: &State, commands: &[Command]) -> Vec<Span> {
    let span_of = |command: &Command| {
        let Command::Vm(VmCommand::Place { vm, host }) = command else { return None };
        let span = trace::resume("place VM", state.open_operation_of(*vm)?.spec.trace);
        trace::set(&span, "novacron.host.id", host);
        Some(span)
    };
    commands.iter().filter_map(span_of).collect()
}

/// Tells an agent which VMs of `set` have a traced operation. The set itself cannot say so, because
/// an operation ends without a new generation of the set.
fn send_traces(session: &Session, state: &State, set: &DesiredSet) {
    let traces = set.vms.iter().filter_map(|vm| {
        let parent = state.open_operation_of(vm.id)?.spec.trace?;
        Some(VmTrace { vm: vm.id, revision: vm.revision, parent })
    });
    let traces: Vec<_> = traces.collect();
    if !traces.is_empty() {
        // Losing this message only shortens the traces.
        let _ = session.try_send(TrafficClass::Command, &ToAgent::Traces(traces));
    }
}

/// Signs a host's desired state and queues it for the host's agent. Returns `false` if the caller
/// should try again later.
fn send_desired_set(
    session: &Session,
    authority: &ClusterAuthority,
    keyring: &Keyring,
    state: &State,
    host: HostId,
) -> bool {
    let Some(mut set) = state.desired_set(host) else { return false };
    if session.version() < Version::FEDERATION {
        set.strip_federation();
    }
    // Never send a VM without its user-data: the guest would boot as a new, unconfigured instance.
    for vm in &mut set.vms {
        match keyring.open_vm(vm) {
            Ok(()) => {}
            Err(KeyringError::Locked(_)) => return false,
            Err(error) => {
                tracing::error!(
                    %host, vm = %vm.name, %error,
                    "cannot send the host's VM assignments; replace this VM's user-data"
                );
                return true;
            }
        }
    }
    let mut is_locked = false;
    set.standby.retain_mut(|vm| {
        let opened = keyring.open_vm(vm);
        is_locked |= matches!(opened, Err(KeyringError::Locked(_)));
        opened.is_ok()
    });
    if is_locked {
        return false;
    }
    for pool in &mut set.pools {
        match keyring.open_pool(pool) {
            Ok(()) => {}
            Err(KeyringError::Locked(_)) => return false,
            Err(error) => tracing::error!(pool = %pool.name, %error, "cannot read the key"),
        }
    }
    for peer in set.site.iter_mut().flat_map(|site| &mut site.peers) {
        match keyring.open_bmc(state, peer) {
            Ok(()) => {}
            Err(KeyringError::Locked(_)) => return false,
            Err(error) => tracing::error!(host = %peer.name, %error, "cannot read a BMC password"),
        }
    }
    for access in &mut set.repositories {
        match keyring.open_repository(access) {
            Ok(()) => {}
            Err(KeyringError::Locked(_)) => return false,
            Err(error) => tracing::error!(repository = %access.name, %error, "cannot read the key"),
        }
    }
    match set
        .encryption
        .as_deref_mut()
        .map_or(Ok(()), |it| keyring.open_encryption(state, host, it))
    {
        Ok(()) => {}
        Err(KeyringError::Locked(_)) => return false,
        Err(error) => tracing::error!(%host, %error, "cannot read the storage keys"),
    }
    match set.cloud.as_deref_mut().map_or(Ok(()), |cloud| keyring.open_cloud(cloud)) {
        Ok(()) => {}
        Err(KeyringError::Locked(_)) => return false,
        Err(error) => tracing::error!(%host, %error, "cannot read the cloud credentials"),
    }
    for access in &mut set.import_sources {
        match keyring.open_source(access) {
            Ok(()) => {}
            Err(KeyringError::Locked(_)) => return false,
            Err(error) => tracing::error!(%host, %error, "cannot read an import source's secret"),
        }
    }
    let mut signed = SignedDesiredSet::unsigned(&set);
    let text = signed.signing_input(host);
    signed.signature = match authority.sign_message(&text) {
        Ok(signature) => signature,
        Err(error) => {
            tracing::error!(%host, %error, "cannot sign the host's VM assignments");
            return false;
        }
    };
    send_traces(session, state, &set);
    match session.try_send(TrafficClass::Command, &ToAgent::Desired(signed)) {
        Ok(()) => true,
        Err(error @ SessionError::TooLong(_)) => {
            tracing::error!(%host, %error, "the host's VM assignments are too large to send");
            true
        }
        Err(error) => {
            tracing::debug!(%host, %error, "VM assignments not sent");
            false
        }
    }
}
