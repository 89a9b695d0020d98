//! Sessions that come in: newcomers, agents, other members.

use std::sync::Arc;

use bytes::Bytes;
use novacron_controlplane_core::Actor;
use novacron_hde::telemetry::{BatchDecoder, BatchError};
use novacron_protocol::codec;
use novacron_protocol::limits::{FRAME_BYTES_MAX, RECORD_BYTES_MAX};
use novacron_protocol::wire::Class;
use novacron_protocol::wire::agent::{FromAgent, ToAgent};
use novacron_protocol::wire::call::{CallRefusal, Request, Response};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::join::MemberAddress;
use novacron_protocol::wire::member::FromMember;
use novacron_protocol::wire::raft::Message;
use novacron_protocol::{HostId, MemberId, Term};
use novacron_transport::{CloseReason, Endpoint, Incoming, IncomingCall, Session, SessionError};
use tokio::runtime::Handle as Runtime;
use tokio::sync::{Semaphore, mpsc, watch};

use crate::admission::{Admission, addresses};
use crate::audit::Auditor;
use crate::blobs::BlobStore;
use crate::cluster::Cluster;
use crate::leader::{Heard, Word};
use crate::mesh::Mesh;
use crate::peers::Peers;
use crate::raft::{Handle, SnapshotRefusal};
use crate::site_days::SiteDays;
use crate::snapshot_travel::Arrivals;
use crate::telemetry::MetricStore;

/// Joins that are answered at once; more wait. Each is a replicated command.
const JOINS_AT_ONCE: usize = 16;
/// Calls of one peer that are answered at once; more wait.
const CALLS_AT_ONCE: usize = 64;

/// What answering peers needs.
#[derive(Debug)]
pub struct Sessions {
    pub cluster: Cluster,
    pub raft: Handle,
    pub peers: Peers,
    pub admission: Admission,
    pub auditor: Auditor,
    pub blobs: BlobStore,
    pub metrics: MetricStore,
    pub heard: mpsc::Sender<Heard>,
    pub arrivals: Arrivals,
    pub briefing: watch::Receiver<Briefing>,
    pub site_days: SiteDays,
    pub mesh: Mesh,
    /// Where Raft's messages and proposals are taken in, and where all else is.
    pub raft_runtime: Runtime,
    pub runtime: Runtime,
}

/// What every agent is told, at connect and on change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Briefing {
    leadership: (Term, Option<MemberId>),
    members: Vec<MemberAddress>,
}

impl Briefing {
    /// Follows the cluster, so that sessions wake only for what concerns them.
    pub fn follow(cluster: Cluster) -> watch::Receiver<Self> {
        let (briefing_tx, briefing) = watch::channel(Self::default());
        tokio::spawn(async move {
            let (mut status, mut states) = (cluster.watch_status(), cluster.watch_throttled());
            loop {
                let now = *status.borrow_and_update();
                let members = addresses(&states.look());
                let next = Self { leadership: (now.term, now.leader), members };
                briefing_tx.send_if_modified(|current| {
                    let changed = *current != next;
                    *current = next;
                    changed
                });
                let goes_on = tokio::select! {
                    changed = status.changed() => changed.is_ok(),
                    goes_on = states.changed() => goes_on,
                };
                if !goes_on {
                    return;
                }
            }
        });
        briefing
    }
}

impl Sessions {
    /// Serves whoever comes in until the endpoint closes.
    pub async fn run(self: Arc<Self>, endpoint: Endpoint) {
        let joins = Arc::new(Semaphore::new(JOINS_AT_ONCE));
        while let Some(incoming) = endpoint.accept().await {
            match incoming {
                Incoming::Session(session) => {
                    let runtime = match session.peer() {
                        Peer::Member(_) => &self.raft_runtime,
                        Peer::Host(_) => &self.runtime,
                    };
                    runtime.spawn(Arc::clone(&self).serve(session));
                }
                Incoming::Refused(refused) => {
                    let actor = Actor::Unknown { address: refused.from.ip().to_string() };
                    self.auditor.record(actor, "session", refused.reason.to_string());
                }
                Incoming::Join(exchange) => {
                    let (admission, joins) = (self.admission.clone(), Arc::clone(&joins));
                    tokio::spawn(async move {
                        if let Ok(_turn) = joins.acquire().await {
                            admission.handle(exchange).await;
                        }
                    });
                }
            }
        }
    }

    /// Takes a session that this member has dialled to another.
    pub fn handle_dialled(self: &Arc<Self>, id: MemberId, session: Session) {
        self.peers.insert(session.clone());
        let this = Arc::clone(self);
        self.raft_runtime.spawn(async move { this.hear_member(&session, id).await });
    }

    async fn serve(self: Arc<Self>, session: Session) {
        let peer = session.peer();
        tracing::debug!(%peer, addr = %session.remote_addr(), "session up");
        let calls = self.serve_calls(&session);
        let end = match peer {
            Peer::Member(id) => {
                self.mesh.handle_accepted(id, &session);
                let end = tokio::select! {
                    end = self.hear_member(&session, id) => end,
                    end = calls => end,
                };
                self.mesh.handle_ended(&session);
                end
            }
            Peer::Host(id) => {
                self.peers.insert(session.clone());
                let mut site = self.site_days.of(id);
                let end = tokio::select! {
                    end = self.hear_agent(&session, id) => end,
                    end = self.brief_agent(&session) => end,
                    end = calls => end,
                    never = site.follow(&session) => match never {},
                };
                self.peers.remove(&session);
                site.save().await;
                end
            }
        };
        tracing::debug!(%peer, %end, "session ended");
    }

    async fn hear_member(&self, session: &Session, id: MemberId) -> SessionError {
        // It would get a vote for entries that it cannot read.
        let (speaks, needed) = (session.version(), self.cluster.state().version());
        if speaks < needed {
            let detail = format!("member {id} speaks {speaks}, the cluster {needed}: upgrade it");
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
                    return violation(session, "a member speaks in another's name");
                }
                Err(error) => return violation(session, &error.to_string()),
            }
        }
    }

    async fn hear_agent(&self, session: &Session, host: HostId) -> SessionError {
        let mut samples = BatchDecoder::default();
        loop {
            let bytes = match session.recv().await {
                Ok((_, bytes)) => bytes,
                Err(end) => return end,
            };
            let word = match FromAgent::open(&bytes) {
                Ok(FromAgent::Telemetry(batch)) => {
                    self.metrics.push(host, batch);
                    continue;
                }
                Ok(FromAgent::CodedTelemetry(message)) => match samples.decode(&message) {
                    Ok(batch) => {
                        let plain = codec::encode(&batch).map_or(0, |plain| plain.len());
                        session.count_compressed(plain as u64, message.len() as u64);
                        self.metrics.push(host, batch);
                        continue;
                    }
                    // The agent gave one up that did not fit its queue.
                    Err(BatchError::OutOfStep) => continue,
                    Err(error) => return violation(session, &error.to_string()),
                },
                Ok(FromAgent::RateMax(rate)) => {
                    session.set_rate_max(rate);
                    continue;
                }
                Ok(FromAgent::Heartbeat(heartbeat)) => Word::Heartbeat(heartbeat),
                Ok(FromAgent::Inventory(inventory)) => Word::Inventory(inventory),
                Ok(FromAgent::Report(report)) => Word::Report(report),
                Ok(FromAgent::Replicas(replicas)) => Word::Replicas(replicas),
                Err(error) => return violation(session, &error.to_string()),
            };
            if self.heard.send(Heard { host, session: session.stable_id(), word }).await.is_err() {
                return session.closed().await;
            }
        }
    }

    /// Keeps an agent informed of who leads and where the members are.
    async fn brief_agent(&self, session: &Session) -> SessionError {
        let mut briefing = self.briefing.clone();
        let mut told = Briefing::default();
        loop {
            let now = briefing.borrow_and_update().clone();
            if told.leadership != now.leadership {
                let (term, leader) = now.leadership;
                let word = ToAgent::Leadership { term, leader };
                if let Err(end) = session.send(Class::Command, &word).await {
                    return end;
                }
            }
            if told.members != now.members {
                let word = ToAgent::Members(now.members.clone());
                if let Err(end) = session.send(Class::Command, &word).await {
                    return end;
                }
            }
            told = now;
            if briefing.changed().await.is_err() {
                return session.closed().await;
            }
        }
    }

    async fn serve_calls(self: &Arc<Self>, session: &Session) -> SessionError {
        let turns = Arc::new(Semaphore::new(CALLS_AT_ONCE));
        loop {
            let turn = Arc::clone(&turns).acquire_owned().await;
            match session.accept_call().await {
                Ok(call) => {
                    let (sessions, session) = (Arc::clone(self), session.clone());
                    let runtime = match (call.request(), session.peer()) {
                        (Request::Propose { .. }, Peer::Member(_)) => &self.raft_runtime,
                        _ => &self.runtime,
                    };
                    runtime.spawn(async move {
                        let peer = session.peer();
                        if let Err(error) = sessions.answer(&session, call).await {
                            tracing::debug!(%peer, %error, "call not answered");
                        }
                        drop(turn);
                    });
                }
                Err(end) => return end,
            }
        }
    }

    async fn answer(&self, session: &Session, mut call: IncomingCall) -> Result<(), SessionError> {
        let peer = session.peer();
        if let (Request::Propose { commands }, Peer::Member(_)) = (call.request(), peer) {
            let proposed = self.cluster.answer_proposals(commands).await;
            return call.respond(&Response::Proposed(proposed)).await;
        }
        let response = match (call.request().clone(), peer) {
            (Request::RenewCertificate { csr }, _) => self.renew(peer, &csr),
            (Request::Blob { digest }, _) => return self.blobs.answer(session, call, digest).await,
            (Request::CodedBlob { digest, signature }, _) => {
                let bytes_per_s = session.stats().path_bytes_per_s();
                let blobs = &self.blobs;
                return blobs.answer_coded(session, call, digest, &signature, bytes_per_s).await;
            }
            (Request::Existing { mut vms }, Peer::Host(_)) => {
                let state = self.cluster.state();
                vms.retain(|vm| state.vm(*vm).is_some());
                Response::Existing(vms)
            }
            (Request::MaySlow { vm }, Peer::Host(_)) => {
                Response::MaySlow(self.cluster.state().may_slow(vm))
            }
            (Request::TransferLead { to }, Peer::Member(_)) => match self.cluster.hand_over(to) {
                Ok(()) => Response::Done,
                Err(why) => refuse(CallRefusal::Unavailable(why.to_owned())),
            },
            (Request::Metrics { host, since }, Peer::Member(_)) => {
                Response::Metrics(self.metrics.range(host, since))
            }
            (Request::SnapshotPart { digest }, Peer::Member(_)) => {
                Response::SnapshotPart { len: self.arrivals.len_of(digest) }
            }
            (Request::InstallSnapshot { message, state_len, digest, from }, Peer::Member(id)) => {
                match self.check_snapshot(id, &message, state_len) {
                    Ok(len) => {
                        let state = self.arrivals.receive(digest, len, from, call.body()).await;
                        self.install(*message, state).await
                    }
                    Err(why) => refuse(CallRefusal::Rejected(why.to_owned())),
                }
            }
            _ => refuse(CallRefusal::Forbidden(format!("{peer} may not ask this"))),
        };
        call.respond(&response).await
    }

    fn renew(&self, peer: Peer, csr: &[u8]) -> Response {
        let signed = match peer {
            Peer::Host(host) => self.admission.renew_host(csr, host),
            Peer::Member(member) => self.admission.renew_member(csr, member),
        };
        match signed {
            Ok(certificate) => Response::Certificate { certificate },
            Err(detail) => refuse(CallRefusal::Rejected(detail)),
        }
    }

    /// Whether it is worth hearing the rest of a snapshot, and how long that is as a whole.
    fn check_snapshot(
        &self,
        from: MemberId,
        message: &Message,
        state_len: u64,
    ) -> Result<usize, &'static str> {
        let len = usize::try_from(state_len).unwrap_or(usize::MAX);
        if message.from != from || message.snapshot.is_none() || len > RECORD_BYTES_MAX {
            return Err("not a snapshot this member can take");
        }
        if message.term < self.cluster.watch_status().borrow().term {
            return Err("it is from a leader that is none any more");
        }
        Ok(len)
    }

    async fn install(&self, message: Message, state: Result<Bytes, SessionError>) -> Response {
        let state = match state {
            Ok(state) => state,
            Err(error) => return refuse(CallRefusal::Rejected(error.to_string())),
        };
        match self.raft.handle_snapshot(message, state).await {
            Ok(()) => Response::Done,
            Err(refusal @ SnapshotRefusal::Unusable(_)) => {
                refuse(CallRefusal::Rejected(refusal.to_string()))
            }
            Err(refusal) => refuse(CallRefusal::Unavailable(refusal.to_string())),
        }
    }
}

fn refuse(refusal: CallRefusal) -> Response {
    Response::Refused(refusal)
}

fn violation(session: &Session, detail: &str) -> SessionError {
    let reason = CloseReason::Violation(detail.to_owned());
    tracing::warn!(peer = %session.peer(), %detail, "session closed");
    session.close(reason.clone());
    SessionError::Closed(reason)
}
