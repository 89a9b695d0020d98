//! The admin API: HTTPS and JSON under `/api/v1`.
//!
//! ```text
//! server (TLS, HTTP, limits) -> routes -> exchange (request id, problems) -> access (who, may they; the body)
//!     -> one handler per route -> Cluster::{read, propose}
//! ```
//! A handler reads one [`View`] of the state and answers from it, or proposes one command and
//! answers from the state after it. Everything wrong is answered with a problem (RFC 9457), whose
//! code is stable. Every route names the role it needs where it is declared, in [`routes`].

mod access;
mod answer;
mod backup;
mod blob;
mod body;
mod cluster;
mod console;
mod difference;
mod domain;
mod drain;
mod dwcp;
mod event;
mod exchange;
mod explanation;
mod failure;
mod find;
mod guard;
mod ha;
mod host;
mod image;
mod input;
mod member;
mod metrics;
mod migration;
mod operation;
mod page;
mod prometheus;
mod random;
mod routes;
mod snapshot;
mod token;
mod user;
mod view;
mod vm;
mod volume;

pub mod bearer;
pub mod cork;
pub mod openapi;
pub mod server;

use std::sync::Arc;

use axum::Router;
use novacron_controlplane_core::command::{Command, Envelope};
use novacron_controlplane_core::{Outcome, State};
use novacron_protocol::OperationId;
use novacron_protocol::api::ProblemCode;
use novacron_protocol::limits::CONSOLES_PER_MEMBER_MAX;
use novacron_transport::ClusterAuthority;
use tokio::sync::Semaphore;

use crate::audit::Auditor;
use crate::backup::Backups;
use crate::blobs::BlobStore;
use crate::clock::Clock;
use crate::cluster::{Cluster, ClusterError, Consistency, View};
use crate::peers::Peers;
use crate::telemetry::MetricStore;
use access::Caller;
use exchange::RequestCounts;
use failure::Failure;
use find::Named;
use guard::Guard;
use input::Params;

pub use bearer::BearerToken;
pub(crate) use cluster::counts;
pub use server::serve;

/// The handles that the API works with.
#[derive(Debug, Clone)]
pub struct ApiContext {
    pub cluster: Cluster,
    pub peers: Peers,
    pub blobs: BlobStore,
    pub metrics: MetricStore,
    pub auditor: Auditor,
    pub clock: Clock,
    pub authority: Arc<ClusterAuthority>,
}

/// The whole API as one service, to be served by [`serve`].
pub fn router(context: ApiContext) -> Router {
    routes::build(&Arc::new(Api::new(context)))
}

/// What handlers share.
#[derive(Debug)]
pub(crate) struct Api {
    cluster: Cluster,
    peers: Peers,
    blobs: BlobStore,
    metrics: MetricStore,
    auditor: Auditor,
    clock: Clock,
    /// Goes into join tokens.
    ca_fingerprint: [u8; 32],
    backups: Backups,
    guard: Guard,
    requests: RequestCounts,
    /// One for each console that may be open.
    consoles: Arc<Semaphore>,
}

/// How every handler gets at it.
pub(crate) type Shared = Arc<Api>;

/// A command that was done.
#[derive(Debug)]
pub(crate) struct Change {
    pub(crate) outcome: Outcome,
    /// This member's state after it.
    pub(crate) state: Arc<State>,
}

impl Api {
    fn new(context: ApiContext) -> Self {
        Self {
            guard: Guard::new(context.clock),
            requests: RequestCounts::default(),
            consoles: Arc::new(Semaphore::new(CONSOLES_PER_MEMBER_MAX)),
            ca_fingerprint: context.authority.fingerprint(),
            backups: Backups {
                cluster: context.cluster.clone(),
                blobs: context.blobs.clone(),
                authority: context.authority,
                clock: context.clock,
            },
            cluster: context.cluster,
            peers: context.peers,
            blobs: context.blobs,
            metrics: context.metrics,
            auditor: context.auditor,
            clock: context.clock,
        }
    }

    pub(crate) async fn read(&self, consistency: Consistency) -> Result<View, Failure> {
        self.cluster.read(consistency).await.map_err(|error| self.explain_leader(error))
    }

    /// Reads as fresh a state as `params` ask for, which ask for nothing else that was not taken yet.
    pub(crate) async fn read_as(&self, mut params: Params) -> Result<View, Failure> {
        let consistency = params.consistency()?;
        params.finish()?;
        self.read(consistency).await
    }

    /// The id of an operation that is about to begin.
    pub(crate) fn new_operation(&self) -> OperationId {
        OperationId::from_uuid(random::uuid(self.clock.timestamp()))
    }

    /// Does a command on behalf of `caller`.
    pub(crate) async fn change(
        &self,
        caller: &Caller,
        command: Command,
    ) -> Result<Change, Failure> {
        let mut envelope =
            Envelope::from_actor(self.clock.timestamp(), caller.actor.clone(), command);
        envelope.request = caller.request;
        let written = self.cluster.propose(envelope).await?;
        let outcome = written.applied?;
        let state =
            self.cluster.state_after(written.index).await.map_err(|error| {
                Failure::from(error).hint("it is done; another member can show it")
            })?;
        Ok(Change { outcome, state })
    }

    /// Does a command to the thing that `text` names. An id needs no look: whether there is such a thing
    /// is decided where the change is made.
    pub(crate) async fn change_one<I: Named>(
        &self,
        caller: &Caller,
        text: &str,
        command: impl FnOnce(I) -> Command,
    ) -> Result<Change, Failure> {
        if let Ok(id) = text.parse() {
            return self.change(caller, command(id)).await;
        }
        let state = self.read(Consistency::Linearizable).await?.state;
        // What a repeat names may be gone since the first time.
        match caller.request.and_then(|key| state.answer_to(&key)) {
            Some(applied) => Ok(Change { outcome: applied?, state }),
            None => self.change(caller, command(I::named(&state, text)?)).await,
        }
    }

    /// Says where the leader is, to a client that insists on it.
    fn explain_leader(&self, error: ClusterError) -> Failure {
        let ClusterError::NotLeader { leader } = error else { return error.into() };
        let state = self.cluster.state();
        let hint = match leader.and_then(|id| state.member(id)) {
            Some(leader) => format!("ask member {} at {}", leader.name, leader.addresses.api),
            None => "no leader is known; try again".to_owned(),
        };
        Failure::new(ProblemCode::NotLeader, "this member is not the leader").hint(hint)
    }
}
