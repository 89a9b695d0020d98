//! Passes the requests of the admin socket and of the site page to the event loop.

use novacron_daemon::clock;
use novacron_protocol::VmId;
use novacron_protocol::wire::local::{LocalRequest, LocalResponse};
use tokio::sync::{mpsc, oneshot};

use super::input::{LoopInput, with_reconciler};

const STOPPING: &str = "the agent is stopping";

/// Makes requests on behalf of a person on site. Each has an `origin` for the audit log, such as
/// `with --local`.
#[derive(Debug, Clone)]
pub(super) struct LocalClient {
    pub(super) inputs_tx: mpsc::Sender<LoopInput>,
}

impl LocalClient {
    pub(super) async fn send(&self, request: LocalRequest, origin: &str) -> LocalResponse {
        let (response_tx, response_rx) = oneshot::channel();
        let input = LoopInput::Local { request, origin: origin.to_owned(), response_tx };
        // A failed send drops `response_tx`.
        let _ = self.inputs_tx.send(input).await;
        response_rx.await.unwrap_or_else(|_| LocalResponse::Rejected(STOPPING.to_owned()))
    }

    /// Keeps `message` for the cluster's audit log. Returns `None` if the agent is stopping.
    pub(super) async fn record(&self, vm: Option<VmId>, message: String) -> Option<()> {
        with_reconciler(&self.inputs_tx, move |core| {
            core.record_request(clock::since_boot(), vm, &message);
        })
        .await
    }
}
