//! The actions that schedules perform on a VM.

use std::sync::Arc;
use std::time::Duration;

use novacron_agent_core::{HostReconciler, TaskOutcome};
use novacron_daemon::clock;
use novacron_protocol::backup::catalog::BackupOutcome;
use novacron_protocol::schedule::{AttemptError, AttemptResult, DesiredSchedule, ScheduleAction};
use novacron_protocol::vm::guest_access::{GuestBytes, GuestCommand, GuestRequest, GuestResponse};
use novacron_protocol::vm::{DiskOrigin, OneShotKind, StopMode, TargetState, VmState};
use novacron_protocol::wire::desired::{DesiredVm, ObservedVm};
use novacron_protocol::{Name, ObjectId, Timestamp, UtcTime, VmId};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::backup::runner::BackupRunner;
use crate::hypervisor::workers::HypervisorWorkers;
use crate::runtime::input::{LoopInput, with_reconciler};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the guest agent may fail to answer while a command runs.
const GUEST_OUTAGE_MAX: Duration = Duration::from_secs(60);

/// Performs actions through the reconciler, so that they exclude the VM's other tasks.
#[derive(Clone)]
pub(crate) struct VmActions {
    pub(crate) inputs_tx: mpsc::Sender<LoopInput>,
    pub(crate) workers: HypervisorWorkers,
    pub(crate) backups: BackupRunner,
}

/// The reconciler's knowledge of a VM.
struct VmCondition {
    desired: Arc<DesiredVm>,
    observed: ObservedVm,
    is_settled: bool,
}

impl VmActions {
    /// Makes one attempt. The caller enforces the timeout by dropping the future.
    pub(super) async fn perform(
        self,
        schedule: DesiredSchedule,
        vm: VmId,
        now: Timestamp,
    ) -> AttemptResult {
        use ScheduleAction::{Backup, Command, Restart, Snapshot, Start, Stop};
        let skip = |reason: &str| Err(AttemptError::Skipped(format!("the VM {reason}")));
        let desired = self.condition(vm).await?.desired;
        let has_disks = desired.boot.as_ref().is_none_or(|boot| boot.disk().is_some())
            || !desired.spec.disks.is_empty();
        match (&schedule.settings.action, desired.target) {
            _ if desired.origin != DiskOrigin::Image => skip("is being cloned or restored"),
            _ if desired.is_rebuilding() => skip("is being rebuilt"),
            (Backup { .. } | Snapshot { .. }, _) if self.workers.hypervisor().cloud().is_some() => {
                Err(AttemptError::failed("a cloud host supports neither backups nor snapshots"))
            }
            (Backup { .. } | Snapshot { .. }, _) if !has_disks => skip("has no disk"),
            (Backup { .. }, _) => Box::pin(self.back_up(&schedule, vm)).await,
            (Snapshot { keep }, _) => self.snapshot(&schedule.name, vm, *keep, now).await,
            (Stop, TargetState::Stopped) => skip("is stopped"),
            (Stop, _) => self.set_power(vm, TargetState::Stopped).await,
            (Start, _) if desired.preempted => skip("was preempted"),
            (Start, TargetState::Stopped) => self.set_power(vm, TargetState::Running).await,
            (Start, TargetState::Running) => self.reach(vm, TargetState::Running).await,
            (Restart, TargetState::Running) => self.restart(vm).await,
            (Command { command }, TargetState::Running) => self.run_command(vm, command).await,
            (Start | Restart | Command { .. }, target) => skip(&format!("is {target}")),
            (other, _) => Err(AttemptError::Failed(format!("an agent cannot run {other}"))),
        }
    }

    /// Runs `call` in the event loop.
    pub(super) async fn with_reconciler<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut HostReconciler) -> T + Send + 'static,
    ) -> Result<T, AttemptError> {
        with_reconciler(&self.inputs_tx, call)
            .await
            .ok_or_else(|| AttemptError::failed("the agent is stopping"))
    }

    async fn condition(&self, vm: VmId) -> Result<VmCondition, AttemptError> {
        let read = self.with_reconciler(move |core| {
            let (desired, observed) = (Arc::clone(core.vm(vm)?.0), core.observed_vm(vm)?);
            Some(VmCondition { desired, observed, is_settled: core.is_settled(vm) })
        });
        read.await?.ok_or_else(|| AttemptError::failed("the VM has left the host"))
    }

    async fn back_up(&self, schedule: &DesiredSchedule, vm: VmId) -> AttemptResult {
        let repository =
            schedule.repository.ok_or_else(|| AttemptError::failed("no repository"))?;
        let id = ObjectId::from_uuid(Uuid::now_v7());
        match self.backups.back_up(id, vm, repository, schedule.name.clone()).await {
            BackupOutcome::Complete { statistics, .. } => {
                Ok(format!("backup {id}: read {}, stored {}", statistics.read, statistics.stored))
            }
            BackupOutcome::Failed { reason } => Err(AttemptError::Failed(reason)),
        }
    }

    /// Sets the power state by a local override, which the control plane adopts when it can.
    async fn set_power(&self, vm: VmId, target: TargetState) -> AttemptResult {
        let set = self.with_reconciler(move |core| {
            core.handle_override(clock::since_boot(), vm, target, StopMode::Graceful)
        });
        set.await?.map_err(AttemptError::failed)?;
        self.reach(vm, target).await
    }

    async fn restart(&self, vm: VmId) -> AttemptResult {
        loop {
            self.reach(vm, TargetState::Running).await?;
            if self.with_reconciler(move |core| core.begin_scheduled_restart(vm)).await? {
                return self.reach(vm, TargetState::Running).await;
            }
        }
    }

    /// Waits until the VM has reached `target`, or has failed to.
    async fn reach(&self, vm: VmId, target: TargetState) -> AttemptResult {
        loop {
            sleep(POLL_INTERVAL).await;
            let VmCondition { observed, is_settled, .. } = self.condition(vm).await?;
            if is_settled && target.is_met_by(observed.state) {
                let note = if observed.forced_off { ObservedVm::FORCED_OFF } else { "" };
                return Ok(format!("the VM is {target}\n{note}").trim_end().to_owned());
            }
            // A stop ends a failure to start, so wait for it in any case.
            if observed.state == VmState::Failed && target == TargetState::Running {
                return Err(AttemptError::Failed(observed.reason));
            }
        }
    }

    /// Deletes old snapshots only after the new one exists.
    async fn snapshot(&self, schedule: &Name, vm: VmId, keep: u32, at: Timestamp) -> AttemptResult {
        let name: Name = snapshot_name(schedule, at).parse().map_err(AttemptError::failed)?;
        self.run_action(vm, OneShotKind::TakeSnapshot(name.clone())).await?;
        let all = self.workers.call(move |it| it.snapshots()?.list(vm)).await;
        let all = all.map_err(AttemptError::failed)?.into_iter().map(|snapshot| snapshot.name);
        let mut output = format!("took snapshot {name}");
        for old in expired(schedule, &name, all, keep) {
            output = format!("{output}; deleted {old}");
            self.run_action(vm, OneShotKind::DeleteSnapshot(old)).await?;
        }
        Ok(output)
    }

    async fn run_action(&self, vm: VmId, kind: OneShotKind) -> Result<(), AttemptError> {
        loop {
            let (outcome_tx, outcome_rx) = oneshot::channel();
            let input = LoopInput::ScheduledAction { vm, kind: kind.clone(), outcome_tx };
            self.inputs_tx.send(input).await.map_err(AttemptError::failed)?;
            match outcome_rx.await {
                Ok(TaskOutcome::Done) => return Ok(()),
                Ok(TaskOutcome::Rejected(reason) | TaskOutcome::Unavailable(reason)) => {
                    return Err(AttemptError::Failed(reason));
                }
                Ok(_) => return Err(AttemptError::failed("lost the hypervisor or the domain")),
                Err(_busy) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn run_command(&self, vm: VmId, command: &[String]) -> AttemptResult {
        let (program, args) = command.split_first().ok_or_else(|| AttemptError::failed("empty"))?;
        let (program, args, stdin) = (program.clone(), args.to_vec(), GuestBytes::default());
        let mut request = GuestRequest::Exec(GuestCommand { program, args, stdin });
        loop {
            let is_poll = matches!(request, GuestRequest::Poll { .. });
            let (sent, started) = (request.clone(), Instant::now());
            let call = || {
                let sent = sent.clone();
                self.workers.call(move |it| it.guest()?.access_guest(vm, sent))
            };
            let mut response = call().await;
            // A snapshot or backup of the same VM makes the guest agent unavailable for a while.
            while is_poll && response.is_err() && started.elapsed() < GUEST_OUTAGE_MAX {
                sleep(POLL_INTERVAL).await;
                response = call().await;
            }
            let GuestResponse::Process(process) = response.map_err(AttemptError::failed)? else {
                return Err(AttemptError::failed("unexpected response from the guest agent"));
            };
            let bytes = [process.stdout.0, process.stderr.0].concat();
            let output = String::from_utf8_lossy(&bytes).trim_end().to_owned();
            match process.exit_code {
                Some(0) => return Ok(output),
                Some(code) => {
                    let output = format!("{output}\nexit status {code}");
                    return Err(AttemptError::failed(output.trim_start()));
                }
                None => request = GuestRequest::Poll { pid: process.pid },
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Formats a name such as `auto-hourly-20250301-120000`, with the time in UTC.
fn snapshot_name(schedule: &Name, at: Timestamp) -> String {
    let digits: String = UtcTime(at).to_string().chars().filter(char::is_ascii_digit).collect();
    format!("auto-{schedule}-{}-{}", &digits[..8], &digits[8..14])
}

/// Selects the snapshots of `schedule` beyond its newest `keep`. `taken` counts as the newest, even
/// if the clock has gone back.
fn expired(
    schedule: &Name,
    taken: &Name,
    all: impl Iterator<Item = String>,
    keep: u32,
) -> Vec<Name> {
    let prefix = format!("auto-{schedule}-");
    let is_time = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "0") == "00000000-000000";
    let own =
        all.filter(|it| it != taken.as_str() && it.strip_prefix(&prefix).is_some_and(is_time));
    let mut older: Vec<Name> = own.filter_map(|name| name.parse().ok()).collect();
    older.sort_unstable();
    older.truncate((older.len() + 1).saturating_sub(keep as usize));
    older
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_deletes_only_the_oldest_snapshots_of_its_own_schedule() {
        let name = |text: &str| text.parse::<Name>().unwrap();
        let of = |schedule, day: u64| snapshot_name(&name(schedule), Timestamp(day * 86_400_000));
        let all = [of("a", 3), of("a", 2), of("a", 1), of("a-1", 0), "auto-a-manual".to_owned()];
        let deleted = expired(&name("a"), &name(&of("a", 1)), all.into_iter(), 2);
        assert_eq!(deleted, [name("auto-a-19700103-000000")]);
    }
}
