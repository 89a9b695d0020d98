//! Work with peer clusters: the links to them, and the requests that they send.
//!
//! Nothing else in a member waits for this module, so a dead peer cannot slow the cluster down.

mod cluster_move;
pub(crate) mod image;
pub mod links;
mod monitor;
mod recovery;
mod serve;
pub(crate) mod summary;

use axum::Router;
use novacron_controlplane_core::resources::federation::peer::PeerCluster;
use novacron_controlplane_core::{Actor, Command, Envelope, Outcome, RejectionCode};
use novacron_daemon::Clock;
use novacron_protocol::Name;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::identity::project::unless_default;
use novacron_protocol::wire::call::CallRejection;
use novacron_transport::{Endpoint, Session};
use tokio::sync::mpsc;

use crate::blobs::BlobStore;
use crate::cluster::audit::Auditor;
use crate::cluster::{ClusterError, ClusterHandle};
use crate::peers::PeerSessions;
use crate::secrets::Keyring;
use crate::tasks::LeaderTasks;
use crate::telemetry::query::QueryService;

pub use self::links::{LinkStatus, PeerLinkError, PeerLinks};
pub(crate) use self::serve::ForwardedCaller;
pub use self::serve::PeerReply;

/// The member's components that [`Federation`] uses.
#[derive(Debug)]
pub struct FederationContext {
    pub cluster: ClusterHandle,
    pub endpoint: Endpoint,
    pub peers: PeerSessions,
    pub keyring: Keyring,
    pub blobs: BlobStore,
    pub auditor: Auditor,
    pub queries: QueryService,
    pub clock: Clock,
}

/// Handle to everything that involves peer clusters. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Federation {
    pub cluster: ClusterHandle,
    pub links: PeerLinks,
    /// The sessions with this cluster's own hosts and members.
    pub peers: PeerSessions,
    pub keyring: Keyring,
    pub blobs: BlobStore,
    pub auditor: Auditor,
    pub queries: QueryService,
    pub clock: Clock,
    pub(crate) summaries: summary::PeerSummaries,
}

impl Federation {
    pub fn new(context: FederationContext) -> Self {
        let FederationContext { cluster, endpoint, peers, keyring, blobs, auditor, queries, clock } =
            context;
        Self {
            links: PeerLinks::new(endpoint, cluster.clone(), clock),
            summaries: summary::PeerSummaries::default(),
            cluster,
            peers,
            keyring,
            blobs,
            auditor,
            queries,
            clock,
        }
    }

    /// Starts the background tasks. They serve the foreign sessions from `sessions`, and pass
    /// forwarded API requests to `router`. Must be called inside a tokio runtime.
    pub fn start(&self, tasks: &LeaderTasks, router: Router, sessions: mpsc::Receiver<Session>) {
        tokio::spawn(self.clone().serve(router, sessions));
        tokio::spawn(monitor::run(self.links.clone(), self.cluster.clone()));
        tokio::spawn(self.clone().follow_summaries());
        tokio::spawn(tasks.clone().run(recovery::RecoveryPlans(self.clone())));
        tokio::spawn(tasks.clone().run(cluster_move::ClusterMoves(self.clone())));
    }

    /// Commits a command in `project`, and waits until this member has applied it.
    ///
    /// # Errors
    /// [`CallRejection::Unavailable`] if the outcome is unknown. Any other error is a rejection by
    /// the state machine.
    pub async fn propose(
        &self,
        actor: Actor,
        project: Option<Name>,
        command: impl Into<Command>,
    ) -> Result<Outcome, CallRejection> {
        let unavailable = |error: ClusterError| CallRejection::Unavailable(error.to_string());
        let envelope = Envelope {
            project: project.as_ref().and_then(unless_default),
            ..Envelope::from_actor(self.clock.timestamp(), actor, command.into())
        };
        let written = Box::pin(self.cluster.propose(envelope)).await.map_err(unavailable)?;
        self.cluster.state_after(written.index).await.map_err(unavailable)?;
        written.applied.map_err(|rejection| match rejection.code {
            RejectionCode::NotFound => CallRejection::NotFound(rejection.message),
            _ => CallRejection::Rejected(rejection.message),
        })
    }

    /// Checks that `peer` has a permission in `project`.
    ///
    /// # Errors
    /// [`CallRejection::Forbidden`], which does not reveal whether the project exists.
    pub fn require(
        &self,
        peer: &PeerCluster,
        verb: Verb,
        kind: AccessKind,
        project: &Name,
    ) -> Result<(), CallRejection> {
        if self.cluster.state().peer_allows(peer.meta.id, verb, kind, project) {
            return Ok(());
        }
        let detail = format!("{peer} lacks the permission `{verb} {kind}` in project {project}");
        Err(CallRejection::Forbidden(detail))
    }
}
