//! Schedules a guest's health checks, and derives its health from their results.

use std::time::Duration;

use novacron_protocol::VmId;
use novacron_protocol::vm::{GuestHealth, HealthCheck};

use super::VmReconciler;
use super::retry::shorten_reason;
use super::transition::VmPhase;

const INTERVAL: Duration = Duration::from_secs(10);
/// Interval until the guest has been healthy, for which a rebuild or rollout may be waiting.
const STARTUP_INTERVAL: Duration = Duration::from_secs(2);

/// A health check to run in a guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthProbe {
    pub vm: VmId,
    /// The program and its arguments. If this is empty, the check passes.
    pub command: Vec<String>,
    series: u64,
}

#[derive(Debug, Default)]
pub(super) struct HealthTracker {
    /// Counts the restarts of the checks, so that a result from before the latest one is ignored.
    series: u64,
    health: GuestHealth,
    /// The time of the first result.
    started_at: Option<Duration>,
    /// The latest result, and since when all results have agreed with it.
    trend: Option<(Result<(), String>, Duration)>,
    /// `Duration::MAX` while a probe runs.
    due_at: Duration,
}

impl HealthTracker {
    /// Forgets all results.
    pub(super) fn restart(&mut self) {
        *self = Self { series: self.series + 1, ..Self::default() };
    }

    pub(super) fn health(&self) -> &GuestHealth {
        &self.health
    }

    /// The reason why the latest check has failed, if it has.
    pub(super) fn failure(&self) -> Option<&str> {
        self.trend.as_ref()?.0.as_ref().err().map(String::as_str)
    }

    fn record(&mut self, now: Duration, check: &HealthCheck, result: Result<(), String>) {
        let agreeing = self.trend.take().filter(|(last, _)| last.is_ok() == result.is_ok());
        let since = agreeing.map_or(now, |(_, since)| since);
        let started_at = *self.started_at.get_or_insert(now);
        let has_lasted = |since, seconds: u32| now >= since + Duration::from_secs(seconds.into());
        let is_unhealthy = match self.health {
            GuestHealth::Starting => has_lasted(started_at, check.startup_timeout_s),
            GuestHealth::Healthy => has_lasted(since, check.unhealthy_after_s),
            // The first reason stays, because every change costs a Raft entry.
            GuestHealth::Unhealthy { .. } => false,
        };
        match &result {
            Ok(()) if has_lasted(since, check.ready_after_s) => self.health = GuestHealth::Healthy,
            Err(reason) if is_unhealthy => {
                self.health = GuestHealth::Unhealthy { reason: reason.clone() };
            }
            _ => {}
        }
        self.trend = Some((result, since));
        let is_starting = self.health == GuestHealth::Starting;
        self.due_at = now + if is_starting { STARTUP_INTERVAL } else { INTERVAL };
    }
}

impl VmReconciler {
    /// Returns the probe that is due, if any. A VM has one at a time.
    pub(crate) fn poll_probe(&mut self, now: Duration) -> Option<HealthProbe> {
        let is_due = self.state == VmPhase::On && self.health.due_at <= now;
        let check = self.desired.spec.health.as_ref().filter(|_| is_due)?;
        self.health.due_at = Duration::MAX;
        let (vm, command) = (self.desired.id, check.command.clone());
        Some(HealthProbe { vm, command, series: self.health.series })
    }

    /// Records the result of `probe`. Returns whether the guest's health has changed.
    pub(crate) fn handle_probe(
        &mut self,
        now: Duration,
        probe: &HealthProbe,
        result: Result<(), String>,
    ) -> bool {
        let is_current = probe.series == self.health.series;
        let Some(check) = self.desired.spec.health.as_ref().filter(|_| is_current) else {
            return false;
        };
        let before = self.health.health.clone();
        self.health.record(now, check, result.map_err(shorten_reason));
        self.health.health != before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the health after each result. They are 10 s apart, and `+` is a pass.
    fn healths(results: &str) -> String {
        let check = HealthCheck {
            ready_after_s: 10,
            unhealthy_after_s: 20,
            startup_timeout_s: 30,
            ..HealthCheck::default()
        };
        let mut tracker = HealthTracker::default();
        let record = |(at, result)| {
            let result = if result == '+' { Ok(()) } else { Err("no".to_owned()) };
            tracker.record(INTERVAL * at, &check, result);
            tracker.health.to_string().remove(0)
        };
        (0..).zip(results.chars()).map(record).collect()
    }

    #[test]
    fn health_changes_only_after_results_have_agreed_for_long_enough() {
        assert_eq!(healths("-++--+---+-++"), "sshhhhhhuuuuh");
    }

    #[test]
    fn flapping_guest_is_unhealthy_after_its_startup_timeout() {
        assert_eq!(healths("+-+-"), "sssu");
    }
}
