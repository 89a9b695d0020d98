//! Watches the site's UPS, and takes the machine down after its guests.

use std::io;
use std::time::Duration;

use novacron_agent_core::HostReconciler;
use novacron_agent_core::ups::UpsReading;
use novacron_daemon::{clock, systemd};
use novacron_protocol::power::UpsSettings;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::input::{LoopInput, with_reconciler};
use crate::blocking;
use crate::power::metrics::POWER_METRICS;
use crate::power::ups;

const INTERVAL: Duration = Duration::from_secs(3);

/// Completes once the reconciler has begun a shutdown because of the returned UPS.
pub(super) async fn outage(inputs_tx: mpsc::Sender<LoopInput>) -> UpsSettings {
    let mut last = UpsReading::OnLine;
    loop {
        if let Some(Some(settings)) = with_reconciler(&inputs_tx, HostReconciler::poll_ups).await {
            let reading = ups::read(&settings).await;
            POWER_METRICS.lock().set_ups(Some(&reading));
            if reading != last {
                tracing::warn!(ups = %settings, ?reading, "the state of the UPS has changed");
                last.clone_from(&reading);
            }
            let handle =
                move |core: &mut HostReconciler| core.handle_ups(clock::since_boot(), reading);
            if with_reconciler(&inputs_tx, handle).await == Some(true) {
                return settings;
            }
        } else {
            POWER_METRICS.lock().set_ups(None);
        }
        sleep(INTERVAL).await;
    }
}

/// Powers the machine off. If the power is back, it reboots instead, because the UPS would not cut
/// and restore its output, and nothing would switch the machine on again.
pub(super) async fn halt(settings: &UpsSettings) -> io::Result<()> {
    let verb = if ups::read(settings).await == UpsReading::OnLine { "reboot" } else { "poweroff" };
    tracing::warn!(verb, "taking the machine down");
    blocking::run_long(move || systemd::stop_machine(verb)).await.map_err(io::Error::other)?
}
