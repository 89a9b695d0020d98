//! Runs the upgrade controller on the leader, and answers its requests on every member.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use novacron_controlplane_core::Envelope;
use novacron_controlplane_core::controllers::upgrade::UpgradeController;
use novacron_daemon::Clock;
use novacron_daemon::upgrade::UpgradeHandler;
use novacron_protocol::storage::image::ImageBoot;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::upgrade::{NodeReport, NodeRequest, UpgradeComponent};

use super::{LeaderTask, TaskRuns};
use crate::blobs::BlobStore;
use crate::cluster::{ClusterError, ClusterHandle, Consistency};
use crate::peers::PeerSessions;
use crate::telemetry::export::RequestCounts;

const TICK: Duration = Duration::from_millis(500);
/// A system update takes hours, often on metered uplinks.
const SYSTEM_TICK: Duration = Duration::from_secs(3);
/// Timeout for one node's report. Shorter than any upgrade's timeout, so that a dead node does not
/// delay the requests that keep the others from rolling back.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of nodes that are asked at once.
const CONCURRENT_CALLS_MAX: usize = 1024;

/// This member's part in upgrades.
#[derive(Debug, Clone)]
pub struct UpgradeService {
    cluster: ClusterHandle,
    peers: PeerSessions,
    blobs: BlobStore,
    requests: Arc<RequestCounts>,
    clock: Clock,
    handler: UpgradeHandler,
}

impl LeaderTask for UpgradeService {
    const NAME: &str = "upgrades";

    fn cluster(&self) -> &ClusterHandle {
        &self.cluster
    }

    async fn lead(&self, runs: &TaskRuns) {
        let mut controller = UpgradeController::default();
        loop {
            let is_system = self.cluster.state().open_upgrade().is_some_and(|it| it.request.system);
            tokio::time::sleep(if is_system { SYSTEM_TICK } else { TICK }).await;
            runs.record(self.step(&mut controller).await);
        }
    }
}

impl UpgradeService {
    pub fn new(
        cluster: ClusterHandle,
        peers: PeerSessions,
        blobs: BlobStore,
        requests: Arc<RequestCounts>,
        clock: Clock,
    ) -> Self {
        let handler =
            UpgradeHandler::new(UpgradeComponent::ControlPlane, novacron_daemon::version());
        Self { cluster, peers, blobs, requests, clock, handler }
    }

    /// Polls the nodes of the open upgrade, if there is one, and records its progress.
    async fn step(&self, controller: &mut UpgradeController) -> Result<(), ClusterError> {
        if self.cluster.state().open_upgrade().is_none() {
            return Ok(());
        }
        // A deposed leader must not install what its successor has rolled back.
        let (state, clock) =
            (self.cluster.read(Consistency::Linearizable).await?.state, self.clock);
        if !self.cluster.status().ready {
            return Ok(());
        }
        let at = clock.timestamp();
        let calls = controller.requests(clock.now(), at, &state).into_iter().map(|(node, it)| {
            let this = self.clone();
            async move { (node, this.ask(node.into(), it).await) }
        });
        let mut reports =
            stream::iter(Vec::from_iter(calls)).buffer_unordered(CONCURRENT_CALLS_MAX);
        while let Some((node, report)) = reports.next().await {
            if let Some(report) = report {
                controller.handle_report(clock.now(), &state, node, report);
            }
        }
        let Some(command) = controller.reconcile(clock.now(), at, &state) else { return Ok(()) };
        self.cluster.propose(Envelope::system(clock.timestamp(), command)).await.map(drop)
    }

    /// Sends `request` to a node, which may be this member. Returns `None` if it does not answer.
    pub(crate) async fn ask(&self, node: Peer, request: NodeRequest) -> Option<NodeReport> {
        if node == Peer::Member(self.cluster.status().member) {
            return Some(Box::pin(self.handle(request)).await);
        }
        let (session, request) = (self.peers.session(node)?, CallRequest::Upgrade(request.into()));
        match Box::pin(session.call_within(TrafficClass::Command, &request, CALL_TIMEOUT)).await {
            Ok((CallResponse::Upgrade(report), _)) => Some(*report),
            _ => None,
        }
    }

    /// Handles a request for this member. Its health check is a linearizable read.
    pub(crate) async fn handle(&self, request: NodeRequest) -> NodeReport {
        let check = async {
            let read = Box::pin(self.cluster.read(Consistency::Linearizable)).await;
            read.map(drop).map_err(|error| error.to_string())
        };
        let blobs = self.blobs.clone();
        let fetch = |package: ImageBoot| async move {
            blobs.read_image(package.image).await.map_err(|error| error.to_string())
        };
        let mut report = self.handler.handle(request, fetch, check).await;
        for (class, count) in self.requests.iter() {
            report.requests += count;
            report.errors += if class == 5 { count } else { 0 };
        }
        report
    }
}
