//! Serves inbound sessions from agents, other members and joining nodes.

use std::sync::Arc;

use bytes::Bytes;
use novacron_controlplane_core::command::{BackupCommand, ScheduleCommand, VmCommand};
use novacron_controlplane_core::resources::host::HostSpec;
use novacron_controlplane_core::scheduler::drain;
use novacron_controlplane_core::{Actor, Command, Envelope};
use novacron_daemon::clock;
use novacron_protocol::backup::catalog::BackupReport;
use novacron_protocol::encoding::codec;
use novacron_protocol::limits::{FRAME_BYTES_MAX, RECORD_BYTES_MAX};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::agent::{FromAgent, ReconnectWindow, ToAgent};
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::fault::NodeFault;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::join::MemberAddress;
use novacron_protocol::wire::member::FromMember;
use novacron_protocol::wire::raft::RaftMessage;
use novacron_protocol::wire::telemetry::{TelemetryRequest, TelemetryResponse};
use novacron_protocol::{HostId, MemberId, Millis, Term, VmId};
use novacron_repository::access::StepServer;
use novacron_transport::{
    CloseReason, Endpoint, IdentityStore, IncomingCall, IncomingPeer, PeerCertificate, Session,
    SessionError,
};
use tokio::runtime::Handle as Runtime;
use tokio::sync::{Semaphore, SetOnce, mpsc, watch};

use crate::audit::AuditArchive;
use crate::blobs::BlobStore;
use crate::cluster::ClusterHandle;
use crate::cluster::Consistency;
use crate::cluster::audit::Auditor;
use crate::leader::{AgentEvent, AgentMessage};
use crate::peers::PeerSessions;
use crate::pki::prepare_host;
use crate::raft::net::mesh::RaftMesh;
use crate::raft::net::snapshot_transfer::SnapshotReceiver;
use crate::raft::{RaftHandle, SnapshotRejection};
use crate::rpc::admission::{Admission, addresses};
use crate::rpc::authority::{AllowedImages, HostAuthorizer};
use crate::rpc::bandwidth_profile::BandwidthProfiles;
use crate::rpc::forwarding;
use crate::rpc::repository_relay::RepositoryRelay;
use crate::rpc::site_links::SiteLinks;
use crate::rpc::witness::Witness;
use crate::secrets::Keyring;
use crate::site_queues::SiteQueues;
use crate::tasks::upgrade::UpgradeService;
use crate::telemetry::Telemetry;
use crate::telemetry::export::Exporter;
use crate::telemetry::query::QueryService;
use crate::telemetry::spans::SpanForwarder;

/// Maximum number of requests to join the cluster that are handled concurrently. Each join writes a
/// Raft log entry.
const CONCURRENT_JOINS_MAX: usize = 16;
/// Maximum concurrent RPCs per peer.
const CONCURRENT_CALLS_MAX: usize = 64;

/// Dispatches the messages and RPCs of all sessions.
#[derive(Debug)]
pub struct SessionServer {
    pub cluster: ClusterHandle,
    pub raft: RaftHandle,
    pub peers: PeerSessions,
    pub keyring: Keyring,
    pub admission: Admission,
    pub identity: Arc<IdentityStore>,
    pub auditor: Auditor,
    pub authorizer: HostAuthorizer,
    pub repositories: RepositoryRelay,
    pub audit: AuditArchive,
    pub blobs: BlobStore,
    pub upgrades: UpgradeService,
    /// Set once the metrics history is loaded. Only calls about metrics wait for that.
    pub metrics: SetOnce<MetricsServices>,
    pub spans: SpanForwarder,
    pub agent_events: mpsc::Sender<AgentEvent>,
    /// Receives the sessions of peer clusters, which no handler here may serve.
    pub foreign_sessions: mpsc::Sender<Session>,
    pub snapshot_receiver: SnapshotReceiver,
    pub cluster_info: watch::Receiver<ClusterInfo>,
    pub bandwidth_profiles: BandwidthProfiles,
    pub site_links: SiteLinks,
    pub site_queues: SiteQueues,
    pub mesh: RaftMesh,
    /// This member's endpoint, if failure drills are enabled.
    pub drill_endpoint: Option<Endpoint>,
    /// The tokio runtime for Raft messages and forwarded proposals. All other tasks run on
    /// `self.runtime`.
    pub raft_runtime: Runtime,
    pub runtime: Runtime,
}

/// The components that need the metrics history.
#[derive(Debug)]
pub struct MetricsServices {
    pub telemetry: Telemetry,
    pub queries: QueryService,
    pub exporter: Exporter,
}

/// The leader and member addresses, sent to each agent on connect and on change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterInfo {
    leadership: (Term, Option<MemberId>),
    members: Vec<MemberAddress>,
    window: ReconnectWindow,
}

impl ClusterInfo {
    /// Spawns a task that publishes the leader and member addresses on a separate watch channel, so
    /// that agent sessions are not woken by other cluster state changes.
    pub fn follow(cluster: ClusterHandle, peers: PeerSessions) -> watch::Receiver<Self> {
        let (cluster_info_tx, cluster_info) = watch::channel(Self::default());
        tokio::spawn(async move {
            let (mut status, mut states) = (cluster.watch_status(), cluster.watch_throttled());
            loop {
                let now = *status.borrow_and_update();
                peers.set_leader(now.leader);
                let members = addresses(&states.current());
                let hosts = cluster.state().store::<HostSpec>().len();
                let window = ReconnectWindow::for_fleet(hosts);
                let next = Self { leadership: (now.term, now.leader), members, window };
                cluster_info_tx.send_if_modified(|current| {
                    let changed = *current != next;
                    *current = next;
                    changed
                });
                let is_running = tokio::select! {
                    changed = status.changed() => changed.is_ok(),
                    is_running = states.changed() => is_running,
                };
                if !is_running {
                    return;
                }
            }
        });
        cluster_info
    }
}

impl SessionServer {
    /// Accepts and serves sessions until the endpoint closes.
    pub async fn run(self: Arc<Self>, endpoint: Endpoint) {
        let joins = Arc::new(Semaphore::new(CONCURRENT_JOINS_MAX));
        self.runtime.spawn(forwarding::ping_lost_hosts(self.cluster.clone(), self.peers.clone()));
        while let Some(incoming) = endpoint.accept().await {
            match incoming {
                IncomingPeer::Session(session) => {
                    let runtime = match session.peer() {
                        Peer::Member(_) => &self.raft_runtime,
                        Peer::Host(_) => &self.runtime,
                    };
                    runtime.spawn(Arc::clone(&self).serve(session));
                }
                // A full queue drops the session, and the peer reconnects.
                IncomingPeer::Foreign(session) => drop(self.foreign_sessions.try_send(session)),
                IncomingPeer::WrongClock(from) => {
                    self.peers.record_wrong_clock(from.ip().to_canonical());
                }
                IncomingPeer::Rejected(rejected) => {
                    let actor = Actor::Unknown { address: rejected.from.ip().to_string() };
                    self.auditor.record(actor, "session", rejected.reason.to_string());
                }
                IncomingPeer::Join(exchange) => {
                    let (admission, joins) = (self.admission.clone(), Arc::clone(&joins));
                    tokio::spawn(async move {
                        if let Ok(_permit) = joins.acquire().await {
                            admission.handle(exchange).await;
                        }
                    });
                }
            }
        }
    }

    /// Registers an outbound session to another member and receives its Raft messages.
    pub fn handle_dialled(self: &Arc<Self>, id: MemberId, session: Session) {
        self.peers.insert(session.clone());
        let this = Arc::clone(self);
        self.raft_runtime.spawn(async move { this.receive_from_member(&session, id).await });
    }

    async fn serve(self: Arc<Self>, session: Session) {
        let peer = session.peer();
        tracing::debug!(%peer, addr = %session.remote_addr(), "session up");
        let calls = self.serve_calls(&session);
        let end = match peer {
            Peer::Member(id) => {
                self.mesh.handle_accepted(id, &session);
                let end = tokio::select! {
                    end = self.receive_from_member(&session, id) => end,
                    end = calls => end,
                };
                self.mesh.handle_ended(&session);
                end
            }
            Peer::Host(id) => {
                if let Err(error) = Box::pin(prepare_host(&session, self.cluster.state())).await {
                    tracing::info!(%peer, %error, "cannot send the CA certificates");
                    return session.close(CloseReason::Finished);
                }
                self.peers.insert(session.clone());
                let mut profile = self.bandwidth_profiles.of(id);
                let end = tokio::select! {
                    end = self.receive_from_agent(&session, id) => end,
                    end = self.send_cluster_info(&session) => end,
                    end = calls => end,
                    never = profile.follow(&session) => match never {},
                };
                self.peers.remove(&session);
                profile.save().await;
                end
            }
        };
        tracing::debug!(%peer, %end, "session ended");
    }

    async fn receive_from_member(&self, session: &Session, id: MemberId) -> SessionError {
        // Disconnect a member whose protocol version is older than the cluster's. It would
        // acknowledge Raft log entries that it is unable to apply.
        let (version, needed) = (session.version(), self.cluster.state().version());
        if version < needed {
            let detail = format!(
                "member {id} supports protocol {version}, but the cluster requires {needed}: \
             upgrade it"
            );
            tracing::error!("{detail}");
            session.close(CloseReason::Version(detail));
            return session.closed().await;
        }
        loop {
            let bytes = match session.recv().await {
                Ok((_, bytes)) => bytes,
                Err(end) => return end,
            };
            match codec::decode::<FromMember>(&bytes, FRAME_BYTES_MAX) {
                Ok(FromMember::Raft(message)) if message.from == id => {
                    self.raft.handle_message(message);
                }
                Ok(FromMember::Raft(_)) => {
                    return violation(
                        session,
                        "the Raft message's sender does not match the session's identity",
                    );
                }
                Err(error) => return violation(session, &error.to_string()),
            }
        }
    }

    async fn receive_from_agent(&self, session: &Session, host: HostId) -> SessionError {
        let witness = Witness::new(self.cluster.clone(), self.admission.clock);
        loop {
            let bytes = match session.recv().await {
                Ok((_, bytes)) => bytes,
                Err(end) => return end,
            };
            let message = FromAgent::from_frame(&bytes);
            if let Ok(message) = &message {
                self.authorizer.audit_report(host, message);
            }
            let agent_message = match message {
                Ok(FromAgent::RateMax(rate)) => {
                    session.set_rate_max(rate);
                    continue;
                }
                Ok(FromAgent::LinkDemand(demand)) => {
                    let (now, state) = (clock::since_boot(), self.cluster.state());
                    if self.cluster.status().ready
                        && let Some(grant) = self.site_links.grant(now, &state, host, demand)
                    {
                        // A host that gets no response falls back to an equal share.
                        let _ = session.try_send(TrafficClass::Command, &ToAgent::LinkGrant(grant));
                    }
                    continue;
                }
                Ok(FromAgent::Transfers(reports)) => {
                    let time = (clock::since_boot(), self.admission.clock.timestamp());
                    let orders =
                        self.site_queues.handle_report(time, &self.cluster.state(), host, reports);
                    // Without orders, a host's transfers share the uplink equally.
                    if !orders.is_empty() {
                        let _ = session
                            .try_send(TrafficClass::Command, &ToAgent::TransferOrders(orders));
                    }
                    continue;
                }
                Ok(FromAgent::Propose(proposal)) => {
                    if !witness.vote(session, host, proposal) {
                        let reason = "it asked for a vote on the lease of a host outside its site";
                        self.auditor.record(Actor::Host(host), "vote", reason.to_owned());
                    }
                    continue;
                }
                Ok(FromAgent::Heartbeat(heartbeat)) => AgentMessage::Heartbeat(heartbeat),
                Ok(FromAgent::Inventory(inventory)) => AgentMessage::Inventory(inventory),
                Ok(FromAgent::Report(report)) => AgentMessage::Report(report),
                Ok(FromAgent::Replicas(replicas)) => AgentMessage::Replicas(replicas),
                Err(error) => return violation(session, &error.to_string()),
            };
            if self
                .agent_events
                .send(AgentEvent { host, session: session.stable_id(), message: agent_message })
                .await
                .is_err()
            {
                return session.closed().await;
            }
        }
    }

    /// Notifies an agent whenever the Raft leader or the list of member addresses changes.
    async fn send_cluster_info(&self, session: &Session) -> SessionError {
        let mut cluster_info = self.cluster_info.clone();
        // The agent may remember the window of a larger fleet, so even an empty one is sent.
        let window = ReconnectWindow(Millis(u64::MAX));
        let mut sent = ClusterInfo { window, ..ClusterInfo::default() };
        loop {
            let now = cluster_info.borrow_and_update().clone();
            let (term, leader) = now.leadership;
            let changes = [
                (sent.leadership != now.leadership).then_some(ToAgent::Leadership { term, leader }),
                (sent.members != now.members).then(|| ToAgent::Members(now.members.clone())),
                (sent.window != now.window).then_some(ToAgent::Reconnect(now.window)),
            ];
            for message in Vec::from_iter(changes.into_iter().flatten()) {
                if let Err(end) = Box::pin(session.send(TrafficClass::Command, &message)).await {
                    return end;
                }
            }
            sent = now;
            if cluster_info.changed().await.is_err() {
                return session.closed().await;
            }
        }
    }

    async fn serve_calls(self: &Arc<Self>, session: &Session) -> SessionError {
        let permits = Arc::new(Semaphore::new(CONCURRENT_CALLS_MAX));
        let images = Arc::new(AllowedImages::default());
        loop {
            let permit = Arc::clone(&permits).acquire_owned().await;
            match session.accept_call().await {
                Ok(call) => {
                    let call = Box::new(call);
                    let (sessions, session) = (Arc::clone(self), session.clone());
                    let images = Arc::clone(&images);
                    let runtime = match (call.request(), session.peer()) {
                        (CallRequest::Propose { .. }, Peer::Member(_)) => &self.raft_runtime,
                        _ => &self.runtime,
                    };
                    // A forwarded console lasts long, and must not hold up the member's proposals.
                    let permit =
                        (!matches!(call.request(), CallRequest::Forward { .. })).then_some(permit);
                    runtime.spawn(async move {
                        let peer = session.peer();
                        if let Err(error) = sessions.dispatch_call(&session, call, &images).await {
                            tracing::debug!(%peer, %error, "cannot respond to an RPC");
                        }
                        drop(permit);
                    });
                }
                Err(end) => return end,
            }
        }
    }

    /// Serves a call. Each host keeps a telemetry call open, which must not hold the memory that
    /// the other kinds of calls need.
    async fn dispatch_call(
        &self,
        session: &Session,
        call: Box<IncomingCall>,
        images: &AllowedImages,
    ) -> Result<(), SessionError> {
        if let Peer::Host(host) = session.peer()
            && let Err(rejection) =
                Box::pin(self.authorizer.authorize(host, call.request(), images)).await
        {
            return Box::pin(call.respond(&reject(rejection))).await;
        }
        match (call.request(), session.peer()) {
            (CallRequest::Telemetry(TelemetryRequest::Push), Peer::Host(host)) => {
                let telemetry = &self.metrics.wait().await.telemetry;
                Box::pin(telemetry.serve_push(session, host, *call)).await
            }
            (&CallRequest::Relay { to }, Peer::Host(host)) => {
                let is_local = forwarding::is_within_site(&self.cluster.state(), host, to);
                Box::pin(forwarding::relay(&self.peers, *call, to, is_local)).await
            }
            (&CallRequest::Forward { host, ref request }, Peer::Member(_)) => {
                let request = request.clone();
                Box::pin(forwarding::forward(&self.peers, *call, host, &request)).await
            }
            _ => Box::pin(self.handle_call(session, *call)).await,
        }
    }

    async fn handle_call(
        &self,
        session: &Session,
        mut call: IncomingCall,
    ) -> Result<(), SessionError> {
        let peer = session.peer();
        if let (CallRequest::Propose { commands }, Peer::Member(_)) = (call.request(), peer) {
            let proposed = self.cluster.propose_forwarded(commands).await;
            return call.respond(&CallResponse::Proposed(proposed)).await;
        }
        let response = match (call.request().clone(), peer) {
            (CallRequest::RenewCertificate { csr }, _) => self.renew(&session.certificate(), &csr),
            (CallRequest::Maintenance(step), Peer::Member(_)) => {
                // Members receive only probes, which are quick and can be repeated.
                CallResponse::Maintenance(StepServer::default().handle(&step).await)
            }
            (CallRequest::Trust { install: None }, Peer::Member(_)) => {
                CallResponse::Trust(self.identity.saved_status())
            }
            (CallRequest::Blob { digest }, _) => {
                return self.blobs.serve(session, call, digest).await;
            }
            (CallRequest::DeltaBlob { digest, signature }, _) => {
                let bytes_per_s = session.stats().path_bytes_per_s();
                let blobs = &self.blobs;
                return blobs.serve_encoded(session, call, digest, &signature, bytes_per_s).await;
            }
            (CallRequest::ExistingVms { mut vms }, Peer::Host(_)) => {
                let state = self.cluster.state();
                vms.retain(|vm| state.vm(*vm).is_some());
                CallResponse::ExistingVms(vms)
            }
            (CallRequest::RecordBackup(report), Peer::Host(host)) => {
                self.record_backup(host, report).await.map_or_else(reject, |()| CallResponse::Done)
            }
            (CallRequest::RepositoryObject(request), Peer::Host(host)) => {
                return Box::pin(self.repositories.serve(host, *request, call)).await;
            }
            (CallRequest::RepositoryKey { repository, scope }, Peer::Host(host)) => {
                Box::pin(self.repositories.key(host, repository, scope)).await
            }
            (CallRequest::StorageKeys, Peer::Host(host)) => {
                // A member that lags would say that there are none.
                let keys = match self.cluster.read(Consistency::Linearizable).await {
                    Ok(read) => self.keyring.storage_keys(&read.state, host),
                    Err(error) => Err(error.into()),
                };
                keys.map_or_else(
                    |it| reject(CallRejection::Unavailable(it.to_string())),
                    CallResponse::Keys,
                )
            }
            (CallRequest::ScheduleRuns(reports), Peer::Host(host)) => {
                let command = Command::Schedule(ScheduleCommand::Report { host, reports });
                self.commit_report(host, command).await.map_or_else(reject, |()| CallResponse::Done)
            }
            (CallRequest::Evacuate { vm }, Peer::Host(host)) => {
                self.evacuate(host, vm).await.map_or_else(reject, |()| CallResponse::Done)
            }
            (CallRequest::SitePeers { image }, Peer::Host(host)) => {
                CallResponse::SitePeers(self.cluster.state().site_peers(host, image))
            }
            (CallRequest::AutoConvergeAllowed { vm }, Peer::Host(_)) => {
                CallResponse::AutoConvergeAllowed(self.cluster.state().auto_converges(vm))
            }
            (CallRequest::TransferLeadership { to }, Peer::Member(_)) => {
                match self.cluster.start_leadership_transfer(to) {
                    Ok(()) => CallResponse::Done,
                    Err(reason) => reject(CallRejection::Unavailable(reason.to_owned())),
                }
            }
            (CallRequest::Upgrade(request), Peer::Member(_)) => {
                CallResponse::Upgrade(Box::pin(self.upgrades.handle(*request)).await.into())
            }
            (CallRequest::InjectFault(NodeFault::Packets(fault)), Peer::Member(_)) => {
                match &self.drill_endpoint {
                    Some(endpoint) => {
                        endpoint.start_fault(fault);
                        CallResponse::Done
                    }
                    None => reject(CallRejection::Forbidden("failure drills are disabled".into())),
                }
            }
            (CallRequest::Keys, Peer::Member(_)) => self.keyring.serve_keys().await,
            (CallRequest::StoreRootKeys(roots), Peer::Member(_)) => {
                self.keyring.store_roots(roots).await
            }
            (CallRequest::Telemetry(request), _) => {
                return Box::pin(self.handle_telemetry(session, call, request)).await;
            }
            (CallRequest::SiteQueue { site }, Peer::Member(_)) => CallResponse::SiteQueue(
                self.site_queues.describe(clock::since_boot(), &self.cluster.state(), &site),
            ),
            (CallRequest::WaitingMachines, Peer::Member(_)) => {
                CallResponse::WaitingMachines(self.admission.waiting.list())
            }
            (CallRequest::StateDigests, Peer::Member(_)) => {
                CallResponse::StateDigests(self.raft.metrics().digests.list())
            }
            (CallRequest::AuditProgress, Peer::Member(_)) => {
                CallResponse::AuditProgress { through: self.audit.stored() }
            }
            (CallRequest::AuditBlock { number }, Peer::Member(_)) => self.audit.serve(number).await,
            (CallRequest::SnapshotOffset { digest }, Peer::Member(_)) => {
                CallResponse::SnapshotOffset { len: self.snapshot_receiver.len_of(digest) }
            }
            (
                CallRequest::InstallSnapshot { message, state_len, digest, from },
                Peer::Member(id),
            ) => match self.check_snapshot(id, &message, state_len) {
                Ok(len) => {
                    let state =
                        self.snapshot_receiver.receive(digest, len, from, call.body()).await;
                    self.install(*message, state).await
                }
                Err(reason) => reject(CallRejection::Rejected(reason.to_owned())),
            },
            _ => reject(forbidden(peer)),
        };
        call.respond(&response).await
    }

    async fn handle_telemetry(
        &self,
        session: &Session,
        call: IncomingCall,
        request: TelemetryRequest,
    ) -> Result<(), SessionError> {
        let MetricsServices { telemetry, queries, exporter } = self.metrics.wait().await;
        let peer = session.peer();
        let body = match (request, peer) {
            (TelemetryRequest::Spans(spans), _) => self.spans.serve(spans).await,
            (TelemetryRequest::Push, _) | (_, Peer::Host(_)) => Err(forbidden(peer)),
            (TelemetryRequest::Relay, _) => return telemetry.serve_relay(peer, call).await,
            (TelemetryRequest::Status, _) => return call.respond(&telemetry.serve_status()).await,
            (TelemetryRequest::Inventory, _) => {
                telemetry.serve_inventory().await.map_err(CallRejection::from)
            }
            (TelemetryRequest::Fetch { source, tier, span }, _) => {
                telemetry.serve_fetch(source, tier, span).await.map_err(CallRejection::from)
            }
            (TelemetryRequest::Query(query), _) => tokio::select! {
                result = queries.serve(query) => result,
                () = call.abandoned() => return Ok(()),
            },
            (TelemetryRequest::Exported(progress), _) => exporter.serve(progress).await,
        };
        let accepted = CallResponse::Telemetry(TelemetryResponse::Body);
        match body {
            Ok(body) => call.respond_with_bytes(&accepted, body.into()).await,
            Err(rejection) => call.respond(&reject(rejection)).await,
        }
    }

    /// Commits the result of a VM backup. The host retries unless the answer is `Rejected`.
    async fn record_backup(
        &self,
        host: HostId,
        report: Box<BackupReport>,
    ) -> Result<(), CallRejection> {
        report.check().map_err(|error| CallRejection::Rejected(error.to_string()))?;
        self.commit_report(host, BackupCommand::Record { host, report }.into()).await
    }

    async fn evacuate(&self, host: HostId, id: VmId) -> Result<(), CallRejection> {
        let state = self.cluster.state();
        let (vm, to) = drain::evacuation(&state, host, id).map_err(CallRejection::Rejected)?;
        let operation = drain::operation_id(host, vm, self.admission.clock.timestamp());
        let command = VmCommand::Migrate {
            vm: id,
            to: Some(to),
            auto_converge: true,
            operation,
            expected: None,
        };
        self.commit_report(host, command.into()).await
    }

    async fn commit_report(&self, host: HostId, command: Command) -> Result<(), CallRejection> {
        let envelope =
            Envelope::from_actor(self.admission.clock.timestamp(), Actor::Host(host), command);
        let written = self.cluster.propose(envelope).await;
        let written = written.map_err(|error| CallRejection::Unavailable(error.to_string()))?;
        written.applied.map(drop).map_err(|rejection| CallRejection::Rejected(rejection.message))
    }

    fn renew(&self, old: &PeerCertificate, csr: &[u8]) -> CallResponse {
        let signed = match old.peer {
            Peer::Host(host) => self.admission.renew_host(csr, host, old.enrolment),
            Peer::Member(member) => self.admission.renew_member(csr, member),
        };
        match signed {
            Ok(certificate) => CallResponse::Certificate { certificate },
            Err(detail) => reject(CallRejection::Rejected(detail)),
        }
    }

    /// Validates a snapshot's header before its body is read, and returns its total length.
    fn check_snapshot(
        &self,
        from: MemberId,
        message: &RaftMessage,
        state_len: u64,
    ) -> Result<usize, &'static str> {
        let len = usize::try_from(state_len).unwrap_or(usize::MAX);
        if message.from != from || message.snapshot.is_none() || len > RECORD_BYTES_MAX {
            return Err("invalid snapshot header");
        }
        if message.term < self.cluster.watch_status().borrow().term {
            return Err("the snapshot is from an earlier term");
        }
        Ok(len)
    }

    async fn install(
        &self,
        message: RaftMessage,
        state: Result<Bytes, SessionError>,
    ) -> CallResponse {
        let state = match state {
            Ok(state) => state,
            Err(error) => return reject(CallRejection::Rejected(error.to_string())),
        };
        match self.raft.handle_snapshot(message, state).await {
            Ok(()) => CallResponse::Done,
            Err(rejection @ SnapshotRejection::Unusable(_)) => {
                reject(CallRejection::Rejected(rejection.to_string()))
            }
            Err(rejection) => reject(CallRejection::Unavailable(rejection.to_string())),
        }
    }
}

fn forbidden(peer: Peer) -> CallRejection {
    CallRejection::Forbidden(format!("{peer} is not allowed to make this request"))
}

fn reject(rejection: CallRejection) -> CallResponse {
    CallResponse::Rejected(rejection)
}

fn violation(session: &Session, detail: &str) -> SessionError {
    let reason = CloseReason::Violation(detail.to_owned());
    tracing::warn!(peer = %session.peer(), %detail, "session closed");
    session.close(reason.clone());
    SessionError::Closed(reason)
}
