//! The inputs that workers and callbacks send to the event loop.

use std::net::IpAddr;

use novacron_agent_core::vm::HealthProbe;
use novacron_agent_core::{DomainInfo, HostReconciler, TaskOutcome};
use novacron_protocol::VmId;
use novacron_protocol::host::HostNetworks;
use novacron_protocol::vm::OneShotKind;
use novacron_protocol::wire::local::{LocalRequest, LocalResponse};
use tokio::sync::{mpsc, oneshot};

use crate::hypervisor::{HostInfo, HypervisorEvent, HypervisorResult};
use crate::journal::JournalError;
use crate::replication::CoreCall;
use crate::storage::capacity::DiskCapacity;
use crate::telemetry::collect::AssignedVms;

/// An event or task result delivered to the event loop.
#[derive(Debug)]
pub(crate) enum LoopInput {
    Persisted(Result<(), JournalError>),
    Observed(HypervisorResult<Vec<DomainInfo>>),
    TaskDone {
        vm: VmId,
        outcome: TaskOutcome,
    },
    Hypervisor(HypervisorEvent),
    HostInfo(HypervisorResult<(HostInfo, DiskCapacity)>),
    /// Asks which VMs to sample. The response is `None` while the hypervisor is not ready.
    AssignedVms(oneshot::Sender<Option<AssignedVms>>),
    /// The IP addresses of a running guest.
    Addresses(VmId, Vec<IpAddr>),
    /// Whether a guest has passed a health check, or else why not.
    Probed(HealthProbe, Result<(), String>),
    /// Result of a drift check: the parts of the domain that were changed outside NovaCron.
    Compared {
        vm: VmId,
        changes: HypervisorResult<Vec<String>>,
    },
    InventoryRefresh(HypervisorResult<Option<HostNetworks>>, Option<DiskCapacity>),
    /// A request on the admin socket or the site page.
    Local {
        request: LocalRequest,
        /// Who made the request, for the audit log.
        origin: String,
        response_tx: oneshot::Sender<LocalResponse>,
    },
    Reconciler(ReconcilerCall),
    /// Asks for an action on behalf of a schedule. `outcome_tx` is dropped if the VM is busy.
    ScheduledAction {
        vm: VmId,
        kind: OneShotKind,
        outcome_tx: oneshot::Sender<TaskOutcome>,
    },
    /// A liveness probe for the systemd watchdog.
    Alive(oneshot::Sender<()>),
}

/// A function that the event loop calls with the reconciler.
#[derive(derive_more::Debug)]
#[debug("ReconcilerCall")]
pub(crate) struct ReconcilerCall(pub(crate) CoreCall);

/// Has the event loop run `call`. Returns `None` if the loop has ended.
pub(super) async fn with_reconciler<T: Send + 'static>(
    inputs_tx: &mpsc::Sender<LoopInput>,
    call: impl FnOnce(&mut HostReconciler) -> T + Send + 'static,
) -> Option<T> {
    let (result_tx, result_rx) = oneshot::channel();
    let call = ReconcilerCall(Box::new(move |core| drop(result_tx.send(call(core)))));
    inputs_tx.send(LoopInput::Reconciler(call)).await.ok()?;
    result_rx.await.ok()
}

/// Passes on the calls of a component that does not know the event loop.
pub(super) async fn forward_calls(
    mut calls_rx: mpsc::Receiver<CoreCall>,
    inputs_tx: mpsc::Sender<LoopInput>,
) {
    while let Some(call) = calls_rx.recv().await {
        let _ = inputs_tx.send(LoopInput::Reconciler(ReconcilerCall(call))).await;
    }
}
