//! The agent's part in an upgrade: downloading its package, and its health check.

use std::sync::Arc;

use novacron_daemon::upgrade::system_report;
use novacron_protocol::storage::image::ImageBoot;
use novacron_protocol::wire::call::{CallRejection, CallResponse};
use novacron_protocol::wire::upgrade::{NodeReport, NodeRequest};

use super::{LoopQuery, RpcHandler};
use crate::storage::images::{BlobSource, ImageStore};

impl RpcHandler {
    /// Handles a request of the leader. Packages come from `source`, like images.
    pub(crate) async fn handle_upgrade(
        &self,
        request: NodeRequest,
        source: impl BlobSource + 'static,
    ) -> NodeReport {
        let images = Arc::clone(&self.copier.images);
        let fetch = |package| fetch_package(images, package, source);
        self.upgrades.handle(request, fetch, self.check_health()).await
    }

    /// Succeeds if the event loop runs and the hypervisor lists its domains.
    async fn check_health(&self) -> Result<(), String> {
        self.call(|hypervisor| hypervisor.domains()).await.map_err(|error| error.to_string())?;
        self.query_loop(LoopQuery::HostState).await.map(drop).map_err(|error| error.to_string())
    }
}

pub(super) fn list_system_updates() -> CallResponse {
    let cause = "cannot list the host's updates: it needs apt and the package novacron-updater";
    match system_report() {
        Some(report) => CallResponse::SystemUpdates(Box::new(report)),
        None => CallResponse::Rejected(CallRejection::Rejected(cause.to_owned())),
    }
}

async fn fetch_package(
    images: Arc<ImageStore>,
    package: ImageBoot,
    source: impl BlobSource,
) -> Result<Vec<u8>, String> {
    let digest = package.files.first().ok_or("the package's image has no file")?.digest;
    images.keep_package(digest);
    Box::pin(images.ensure(&package, &source)).await.map_err(|error| error.to_string())?;
    tokio::fs::read(images.path(digest)).await.map_err(|error| error.to_string())
}
