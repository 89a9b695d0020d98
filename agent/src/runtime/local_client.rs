//! Passes the requests of the admin socket and of the site page to the event loop.

use novacron_daemon::clock;
use novacron_protocol::VmId;
use novacron_protocol::vm::ConsoleKind;
use novacron_protocol::wire::local::{LocalRequest, LocalResponse, LocalVm};
use tokio::sync::{mpsc, oneshot};

use super::input::{LoopInput, with_reconciler};
use crate::control::rpc::{OpenConsole, RpcHandler};

const STOPPING: &str = "the agent is stopping";

/// Makes requests on behalf of a person on site. Each has an `origin` for the audit log, such as
/// `with --local`.
#[derive(Debug, Clone)]
pub(super) struct LocalClient {
    pub(super) inputs_tx: mpsc::Sender<LoopInput>,
    pub(super) consoles: RpcHandler,
}

impl LocalClient {
    pub(super) async fn send(&self, request: LocalRequest, origin: &str) -> LocalResponse {
        let (response_tx, response_rx) = oneshot::channel();
        let input = LoopInput::Local { request, origin: origin.to_owned(), response_tx };
        // A failed send drops `response_tx`.
        let _ = self.inputs_tx.send(input).await;
        response_rx.await.unwrap_or_else(|_| LocalResponse::Rejected(STOPPING.to_owned()))
    }

    /// Performs a [`LocalRequest::Attach`]. The error is a reason for [`LocalResponse::Rejected`].
    pub(super) async fn attach(
        &self,
        vm: String,
        kind: ConsoleKind,
        origin: &str,
    ) -> Result<(LocalVm, OpenConsole), String> {
        let found = match self.send(LocalRequest::Attach { vm, kind }, origin).await {
            LocalResponse::Vms(mut vms) => vms.pop(),
            LocalResponse::Rejected(reason) => return Err(reason),
            _ => None,
        };
        let vm = found.ok_or("this host has no such VM")?;
        let console = Box::pin(self.consoles.open_console(vm.id, kind)).await;
        let console =
            console.map_err(|error| format!("cannot open the {kind} of {}: {error}", vm.name))?;
        let message = format!("the {kind} of VM {} was opened {origin}", vm.name);
        self.record(Some(vm.id), message).await.ok_or(STOPPING)?;
        Ok((vm, console))
    }

    /// Keeps `message` for the cluster's audit log. Returns `None` if the agent is stopping.
    pub(super) async fn record(&self, vm: Option<VmId>, message: String) -> Option<()> {
        with_reconciler(&self.inputs_tx, move |core| {
            core.record_request(clock::since_boot(), vm, &message);
        })
        .await
    }
}
