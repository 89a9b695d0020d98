//! The admin API: HTTPS and JSON under `/api/v1`.
//!
//! ```text
//! server (TLS, HTTP, limits) -> routes -> middleware (request id, errors) -> auth (user, role)
//!     -> one handler per route -> Cluster::{read, propose}
//! ```
//! A handler either responds from one snapshot of the state, or proposes one command and
//! responds from the resulting state. Every error is a problem document (RFC 9457) whose
//! code is stable. Every route names the role it needs where it is declared, in [`routes`].

pub mod auth;
mod diff;
mod find;
pub mod http;
mod middleware;
mod random;
mod routes;
pub(crate) mod v1;

pub mod openapi;

use std::sync::Arc;

use axum::Router;
use novacron_controlplane_core::command::{Command, Envelope};
use novacron_controlplane_core::{Outcome, State};
use novacron_protocol::OperationId;
use novacron_protocol::api::ProblemCode;
use novacron_protocol::limits::CONSOLES_PER_MEMBER_MAX;
use novacron_transport::ClusterAuthority;
use tokio::sync::Semaphore;

use crate::backup::BackupSource;
use crate::blobs::BlobStore;
use crate::clock::Clock;
use crate::cluster::audit::Auditor;
use crate::cluster::{ClusterError, ClusterHandle, Consistency, StateView};
use crate::peers::PeerSessions;
use crate::telemetry::MetricStore;
use auth::authenticate::Caller;
use auth::rate_limit::LoginLimiter;
use find::Named;
use http::extract::QueryParams;
use http::problem::ApiError;
use middleware::RequestCounts;

pub use auth::bearer::BearerToken;
pub use http::server::serve;
pub(crate) use v1::cluster::counts;

/// Dependencies of the API, supplied by the member at startup.
#[derive(Debug, Clone)]
pub struct ApiContext {
    pub cluster: ClusterHandle,
    pub peers: PeerSessions,
    pub blobs: BlobStore,
    pub metrics: MetricStore,
    pub auditor: Auditor,
    pub clock: Clock,
    pub authority: Arc<ClusterAuthority>,
}

/// Builds the API router. Pass it to [`serve`].
pub fn router(context: ApiContext) -> Router {
    routes::build(&Arc::new(Api::new(context)))
}

/// State shared by all request handlers.
#[derive(Debug)]
pub(crate) struct Api {
    cluster: ClusterHandle,
    peers: PeerSessions,
    blobs: BlobStore,
    metrics: MetricStore,
    auditor: Auditor,
    clock: Clock,
    /// Fingerprint of the CA certificate, embedded in join tokens.
    ca_fingerprint: [u8; 32],
    backups: BackupSource,
    login_limiter: LoginLimiter,
    requests: RequestCounts,
    /// Limits the number of open consoles on this member.
    consoles: Arc<Semaphore>,
}

/// The axum state of every handler.
pub(crate) type SharedApi = Arc<Api>;

/// Result of a command that was committed and applied.
#[derive(Debug)]
pub(crate) struct AppliedChange {
    pub(crate) outcome: Outcome,
    /// This member's state after applying the command.
    pub(crate) state: Arc<State>,
}

impl Api {
    fn new(context: ApiContext) -> Self {
        Self {
            login_limiter: LoginLimiter::new(context.clock),
            requests: RequestCounts::default(),
            consoles: Arc::new(Semaphore::new(CONSOLES_PER_MEMBER_MAX)),
            ca_fingerprint: context.authority.fingerprint(),
            backups: BackupSource {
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

    pub(crate) async fn read(&self, consistency: Consistency) -> Result<StateView, ApiError> {
        self.cluster.read(consistency).await.map_err(|error| self.explain_leader(error))
    }

    /// Reads the state at the consistency level in `params`, and rejects any unconsumed parameter.
    pub(crate) async fn read_as(&self, mut params: QueryParams) -> Result<StateView, ApiError> {
        let consistency = params.consistency()?;
        params.finish()?;
        self.read(consistency).await
    }

    /// Generates the id for a new operation.
    pub(crate) fn new_operation(&self) -> OperationId {
        OperationId::from_uuid(random::uuid(self.clock.timestamp()))
    }

    /// Proposes a command on behalf of `caller` and waits until this member has applied it.
    pub(crate) async fn change(
        &self,
        caller: &Caller,
        command: Command,
    ) -> Result<AppliedChange, ApiError> {
        let mut envelope =
            Envelope::from_actor(self.clock.timestamp(), caller.actor.clone(), command);
        envelope.request = caller.request;
        let written = self.cluster.propose(envelope).await?;
        let outcome = written.applied?;
        let state = self.cluster.state_after(written.index).await.map_err(|error| {
            ApiError::from(error)
                .hint("the change was committed; read the result from another member")
        })?;
        Ok(AppliedChange { outcome, state })
    }

    /// Proposes a command for the object with the id or name `text`. An id needs no prior read,
    /// because the state machine checks that the object exists.
    pub(crate) async fn change_one<I: Named>(
        &self,
        caller: &Caller,
        text: &str,
        command: impl FnOnce(I) -> Command,
    ) -> Result<AppliedChange, ApiError> {
        if let Ok(id) = text.parse() {
            return self.change(caller, command(id)).await;
        }
        let state = self.read(Consistency::Linearizable).await?.state;
        // Check for a retry first: the original request may have deleted the object.
        match caller.request.and_then(|key| state.cached_response(&key)) {
            Some(applied) => Ok(AppliedChange { outcome: applied?, state }),
            None => self.change(caller, command(I::named(&state, text)?)).await,
        }
    }

    /// Converts a cluster error, adding the leader's address to `NotLeader`.
    fn explain_leader(&self, error: ClusterError) -> ApiError {
        let ClusterError::NotLeader { leader } = error else { return error.into() };
        let state = self.cluster.state();
        let hint = match leader.and_then(|id| state.member(id)) {
            Some(leader) => {
                format!("send the request to member {} at {}", leader.name, leader.addresses.api)
            }
            None => "no leader is known; try again".to_owned(),
        };
        ApiError::new(ProblemCode::NotLeader, "this member is not the leader").hint(hint)
    }
}
