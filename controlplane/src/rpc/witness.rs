//! Answers a host's requests for the control plane's vote on a lease.
//!
//! A vote must be durable, so it goes through the Raft log. Any member can pass it on.

use std::sync::Arc;

use novacron_controlplane_core::command::SiteCommand;
use novacron_controlplane_core::{Actor, Command, Envelope, State};
use novacron_daemon::Clock;
use novacron_protocol::HostId;
use novacron_protocol::site::register::Proposal;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::agent::ToAgent;
use novacron_transport::Session;
use tokio::sync::Semaphore;

use crate::cluster::ClusterHandle;

/// Maximum number of one host's votes that wait for their commit. The host repeats further requests.
const PENDING_MAX: usize = 8;

/// The control plane as a voter, for one session.
#[derive(Debug)]
pub(super) struct Witness {
    cluster: ClusterHandle,
    clock: Clock,
    pending: Arc<Semaphore>,
}

impl Witness {
    pub(super) fn new(cluster: ClusterHandle, clock: Clock) -> Self {
        Self { cluster, clock, pending: Arc::new(Semaphore::new(PENDING_MAX)) }
    }

    /// Votes on a proposal of `host` in the background. Returns `false` if it has no say in it.
    pub(super) fn vote(&self, session: &Session, host: HostId, proposal: Box<Proposal>) -> bool {
        let (state, holder) = (self.cluster.state(), proposal.record.host);
        if !state.may_speak_of(host, holder) {
            return false;
        }
        // A repeated or outdated request needs no write.
        if state
            .witness_register(holder)
            .is_some_and(|it| !it.clone().vote(state.witness(), &proposal))
        {
            answer(session, &state, holder);
        } else if let Ok(permit) = Arc::clone(&self.pending).try_acquire_owned() {
            let command = Command::Site(SiteCommand::Vote { host, proposal });
            let envelope = Envelope::from_actor(self.clock.timestamp(), Actor::Host(host), command);
            let (cluster, session) = (self.cluster.clone(), session.clone());
            tokio::spawn(async move {
                if let Ok(written) = Box::pin(cluster.propose(envelope)).await
                    && let Ok(state) =
                        cluster.watch().wait_for(|it| it.applied() >= written.index).await
                {
                    answer(&session, &state, holder);
                }
                drop(permit);
            });
        }
        true
    }
}

fn answer(session: &Session, state: &State, holder: HostId) {
    if let Some(register) = state.witness_register(holder) {
        let (installation, register) = (state.witness().installation, register.clone().into());
        // The host repeats its request.
        let _ = session.try_send(TrafficClass::Lease, &ToAgent::Vote { installation, register });
    }
}
