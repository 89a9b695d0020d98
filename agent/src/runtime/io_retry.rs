//! Lets a guest that an I/O error has paused go on by itself once its storage works again.

use std::time::Duration;

use novacron_agent_core::HostReconciler;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::input::{LoopInput, with_reconciler};
use crate::hypervisor::workers::HypervisorWorkers;

const INTERVAL: Duration = Duration::from_secs(10);

/// Runs until the event loop has ended.
pub(super) async fn run(inputs_tx: mpsc::Sender<LoopInput>, workers: HypervisorWorkers) {
    let blocked = |core: &mut HostReconciler| core.blocked_guests();
    while let Some(vms) = with_reconciler(&inputs_tx, blocked).await {
        for vm in vms {
            if let Err(error) = workers.call(move |hypervisor| hypervisor.retry_io(vm)).await {
                tracing::debug!(%vm, %error, "cannot resume the guest after an I/O error");
            }
        }
        sleep(INTERVAL).await;
    }
}
