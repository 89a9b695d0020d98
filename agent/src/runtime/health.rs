//! Runs the commands of health checks through the guest agents.

use std::sync::Arc;
use std::time::Duration;

use novacron_agent_core::vm::HealthProbe;
use novacron_protocol::vm::guest_access::{GuestBytes, GuestCommand, GuestRequest, GuestResponse};
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, sleep};

use super::input::LoopInput;
use crate::hypervisor::workers::HypervisorWorkers;

/// Time that a command may run.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Runs health checks in the background.
#[derive(Clone)]
pub(super) struct HealthProber {
    /// The lock lets one call run at a time, so that hung guests cannot occupy all of libvirt's
    /// workers. It is fair, and is not held while a command runs.
    workers: Arc<Mutex<HypervisorWorkers>>,
    inputs_tx: mpsc::Sender<LoopInput>,
}

impl HealthProber {
    pub(super) fn new(workers: HypervisorWorkers, inputs_tx: mpsc::Sender<LoopInput>) -> Self {
        Self { workers: Arc::new(Mutex::new(workers)), inputs_tx }
    }

    /// Runs `probe`, and sends [`LoopInput::Probed`].
    pub(super) fn start(&self, probe: HealthProbe) {
        let prober = self.clone();
        tokio::spawn(async move {
            let result = prober.run(&probe).await;
            let _ = prober.inputs_tx.send(LoopInput::Probed(probe, result)).await;
        });
    }

    /// The error never quotes the command's output, which needs the permission to connect to the guest.
    async fn run(&self, probe: &HealthProbe) -> Result<(), String> {
        let Some((program, args)) = probe.command.split_first() else { return Ok(()) };
        let (program, args, stdin) = (program.clone(), args.to_vec(), GuestBytes::default());
        let mut request = GuestRequest::Exec(GuestCommand { program, args, stdin });
        let (vm, mut deadline) = (probe.vm, None);
        loop {
            // Only a poll after the deadline proves a timeout, however long the calls have queued.
            let is_last = deadline.is_some_and(|deadline| Instant::now() >= deadline);
            let workers = self.workers.lock().await;
            let response = workers.call(move |it| it.guest()?.access_guest(vm, request)).await;
            drop(workers);
            let process = match response {
                Ok(GuestResponse::Process(process)) => process,
                Ok(_) => return Err("the guest agent gave an unexpected response".to_owned()),
                Err(error) => return Err(format!("the check cannot run: {error}")),
            };
            match process.exit_code {
                Some(0) => return Ok(()),
                Some(code) => return Err(format!("the check exits with {code}")),
                None if is_last => return Err("the check times out".to_owned()),
                None => request = GuestRequest::Poll { pid: process.pid },
            }
            deadline.get_or_insert_with(|| Instant::now() + COMMAND_TIMEOUT);
            sleep(POLL_INTERVAL).await;
        }
    }
}
