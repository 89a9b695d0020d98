//! Derives an instance's health from its state and its probes over time.

use std::time::Duration;

use novacron_protocol::group::InstanceHealth::{
    self, Healthy, Starting, Terminating, Unhealthy, Unreachable,
};
use novacron_protocol::vm::{TargetState, VmStatus};

use crate::command::GroupCommand;
use crate::resources::scheduling::group::InstanceGroup;
use crate::state::group::GroupInstance;

/// Pause between two probes of an instance.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// How often the startup timeout doubles, so that a broken template creates few VMs and volumes.
const BACKOFF_DOUBLINGS_MAX: u32 = 6;

/// The result of running a health check command in a guest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ProbeResult {
    /// The command exited with this status.
    Exited(i64),
    TimedOut,
    /// The guest agent did not respond, or could not start the command.
    NotRun,
    /// The host could not be asked, which says nothing about the guest.
    #[default]
    Unknown,
}

/// The recent health checks of one instance.
#[derive(Debug, Default)]
pub(super) struct HealthTracker {
    /// The health that all checks since the given time have indicated.
    trend: Option<(InstanceHealth, Duration)>,
    probe: ProbeResult,
    /// `Duration::MAX` while a probe runs.
    next_probe_at: Duration,
}

impl HealthTracker {
    /// Returns whether a probe is due, and if so records that it runs.
    pub(super) fn start_probe(&mut self, now: Duration, instance: &GroupInstance<'_>) -> bool {
        let is_due = is_checked(instance)
            && instance.status == VmStatus::Running
            && now >= self.next_probe_at;
        if is_due {
            self.next_probe_at = Duration::MAX;
        }
        is_due
    }

    pub(super) fn handle_probe(&mut self, now: Duration, result: ProbeResult) {
        (self.probe, self.next_probe_at) = (result, now + PROBE_INTERVAL);
    }

    /// Returns a command if the checks have contradicted the recorded health for long enough.
    pub(super) fn evaluate(
        &mut self,
        now: Duration,
        group: &InstanceGroup,
        instance: &GroupInstance<'_>,
    ) -> Option<GroupCommand> {
        let (vm, expected) = (instance.vm.meta.id, instance.vm.meta.generation);
        if !is_checked(instance) {
            // An agent prepares a failed VM again at each retry, which must not reset the timeout.
            let is_retry = instance.status == VmStatus::Preparing;
            self.trend = self.trend.filter(|(trend, _)| is_retry && *trend == Unhealthy);
            self.probe = ProbeResult::Unknown;
            return (instance.health == Unreachable).then(|| {
                let reason = "it is no longer on a disconnected host".to_owned();
                GroupCommand::SetHealth { vm, health: Starting, reason, expected }
            });
        }
        let check = &group.spec.health;
        let (health, reason) = self.check(instance.status, !check.command.is_empty())?;
        let since = self.trend.filter(|(trend, _)| *trend == health).map_or(now, |(_, at)| at);
        self.trend = Some((health, since));
        let delay_s = match (instance.health, health) {
            (_, Healthy) => check.ready_after_s,
            (Starting, Unhealthy) => {
                check.startup_timeout_s << group.status.failed_starts.min(BACKOFF_DOUBLINGS_MAX)
            }
            _ => check.unhealthy_after_s,
        };
        (health != instance.health && now >= since + Duration::from_secs(delay_s.into()))
            .then_some(GroupCommand::SetHealth { vm, health, reason, expected })
    }

    /// Returns the health that the latest observations indicate, and why.
    fn check(&mut self, status: VmStatus, has_command: bool) -> Option<(InstanceHealth, String)> {
        if status != VmStatus::Running || !has_command {
            self.probe = ProbeResult::Unknown;
        }
        Some(match status {
            VmStatus::Unknown => (Unreachable, "its host is disconnected".to_owned()),
            VmStatus::Running if !has_command => (Healthy, "it is running".to_owned()),
            VmStatus::Running => match self.probe {
                ProbeResult::Exited(0) => (Healthy, "the health check passes".to_owned()),
                ProbeResult::Exited(code) => (Unhealthy, format!("the check exits with {code}")),
                ProbeResult::TimedOut => (Unhealthy, "the health check times out".to_owned()),
                ProbeResult::NotRun => (Unhealthy, "the guest agent cannot run the check".into()),
                ProbeResult::Unknown => return None,
            },
            _ => (Unhealthy, format!("its state is {status}")),
        })
    }
}

/// Whether health checks apply. A replacement would not help an instance that waits for a host or
/// an image, and is not wanted for one that was stopped, paused or preempted.
fn is_checked(instance: &GroupInstance<'_>) -> bool {
    match instance.status {
        _ if instance.health == Terminating => false,
        VmStatus::Unknown => true,
        _ if instance.vm.status.preemption.is_some() => false,
        VmStatus::Pending | VmStatus::Placed | VmStatus::Preparing => false,
        _ => instance.vm.status.target == TargetState::Running && !instance.vm.is_transferring(),
    }
}
