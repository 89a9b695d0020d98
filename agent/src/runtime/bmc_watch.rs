//! Asks the BMCs of silent peers whether they are off, and checks beforehand that they would answer.
//! It never switches any power.

use std::collections::BTreeSet;
use std::time::Duration;

use novacron_agent_core::HostReconciler;
use novacron_daemon::clock;
use novacron_protocol::HostId;
use novacron_protocol::power::{BmcAccess, HostPower};
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::input::{LoopInput, with_reconciler};
use crate::blocking;
use crate::power::bmc;

const INTERVAL: Duration = Duration::from_secs(3);

/// Runs until the event loop has ended.
pub(super) async fn run(inputs_tx: mpsc::Sender<LoopInput>) {
    // A probe that times out must not delay a takeover.
    tokio::join!(ask_about_silent_peers(inputs_tx.clone()), probe(inputs_tx));
}

async fn probe(inputs_tx: mpsc::Sender<LoopInput>) {
    let due = |core: &mut HostReconciler| core.bmc_to_probe(clock::since_boot());
    while let Some(bmc) = with_reconciler(&inputs_tx, due).await {
        if let Some((peer, access)) = bmc {
            let reading = read_power(access.clone()).await;
            if let Err(error) = &reading {
                tracing::warn!(host = %peer, %error, "the probe of a peer's BMC failed");
            }
            let has_answered = reading.is_ok();
            let note = move |core: &mut HostReconciler| {
                core.handle_bmc_probe(clock::since_boot(), access, has_answered);
            };
            with_reconciler(&inputs_tx, note).await;
        }
        sleep(INTERVAL).await;
    }
}

async fn ask_about_silent_peers(inputs_tx: mpsc::Sender<LoopInput>) {
    let due = |core: &mut HostReconciler| core.bmcs_to_ask(clock::since_boot());
    // The peers whose BMC's failure is in the log already.
    let mut failing = BTreeSet::<HostId>::new();
    while let Some(bmcs) = with_reconciler(&inputs_tx, due).await {
        let logged = std::mem::take(&mut failing);
        for (peer, access) in bmcs {
            let asked_at = clock::since_boot();
            match read_power(access).await {
                Ok(HostPower::Off) => {
                    let take_over = move |core: &mut HostReconciler| {
                        core.handle_peer_off(clock::since_boot(), peer, asked_at).len()
                    };
                    if let Some(vms @ 1..) = with_reconciler(&inputs_tx, take_over).await {
                        tracing::warn!(host = %peer, vms, "taking over from a host that is off");
                    }
                }
                Ok(HostPower::On) => tracing::debug!(host = %peer, "a silent host has power"),
                Err(error) => {
                    if !logged.contains(&peer) {
                        tracing::warn!(host = %peer, %error, "cannot ask the BMC of a silent host");
                    }
                    failing.insert(peer);
                }
            }
        }
        sleep(INTERVAL).await;
    }
}

async fn read_power(access: BmcAccess) -> std::io::Result<HostPower> {
    let read = blocking::run_long(move || bmc::apply(&access, None)).await;
    read.map_err(std::io::Error::other)?.map_err(std::io::Error::other)
}
