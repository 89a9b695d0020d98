//! Records denied API and join requests as audit events.
//!
//! Audit events are replicated, so they are rate-limited to one per second and member. Each event
//! includes the number of denials suppressed before it.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use novacron_controlplane_core::command::ClusterCommand;
use novacron_controlplane_core::{Actor, Envelope};
use novacron_daemon::Clock;

use crate::cluster::ClusterHandle;

/// Minimum interval between audit events.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);
/// An audit event that is not committed within this time is dropped; the log line remains.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of the recorded action, which contains a client-supplied path.
const ACTION_CHARS_MAX: usize = 200;

/// Records denied requests in the background.
#[derive(Debug, Clone)]
pub struct Auditor {
    cluster: ClusterHandle,
    clock: Clock,
    throttle: Arc<Mutex<AuditThrottle>>,
}

#[derive(Debug, Default)]
struct AuditThrottle {
    recorded_at: Option<Duration>,
    suppressed: u64,
    total: u64,
}

impl Auditor {
    pub fn new(cluster: ClusterHandle, clock: Clock) -> Self {
        Self { cluster, clock, throttle: Arc::default() }
    }

    /// Records that `actor` was denied `action`.
    pub fn record(&self, actor: Actor, action: &str, reason: String) {
        tracing::info!("{actor}: {action} denied: {reason}");
        let Some(suppressed) = self.locked().try_acquire(self.clock.now()) else { return };
        let reason = match suppressed {
            0 => reason,
            more => format!("{reason}; {more} earlier denials were not recorded"),
        };
        let action = action.chars().take(ACTION_CHARS_MAX).collect();
        let command = ClusterCommand::RecordRejection { request: action, reason }.into();
        let envelope = Envelope::from_actor(self.clock.timestamp(), actor, command);
        let cluster = self.cluster.clone();
        tokio::spawn(async move {
            let recorded = tokio::time::timeout(RECORD_TIMEOUT, cluster.propose(envelope));
            if !matches!(recorded.await, Ok(Ok(_))) {
                tracing::warn!("cannot commit the audit event for a denied request");
            }
        });
    }

    /// Returns the number of denials since startup, including suppressed ones.
    pub fn denials(&self) -> u64 {
        self.locked().total
    }

    fn locked(&self) -> std::sync::MutexGuard<'_, AuditThrottle> {
        self.throttle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl AuditThrottle {
    /// Returns the number of suppressed denials if an event may be recorded now.
    fn try_acquire(&mut self, now: Duration) -> Option<u64> {
        self.total += 1;
        if self.recorded_at.is_some_and(|at| now < at + RECORD_INTERVAL) {
            self.suppressed += 1;
            return None;
        }
        self.recorded_at = Some(now);
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_is_throttled_to_one_event_per_second() {
        const SECOND: Duration = Duration::from_secs(1);
        let mut throttle = AuditThrottle::default();
        assert_eq!(throttle.try_acquire(SECOND), Some(0));
        assert_eq!(throttle.try_acquire(SECOND), None);
        assert_eq!(throttle.try_acquire(SECOND + SECOND / 2), None);
        assert_eq!(throttle.try_acquire(2 * SECOND), Some(2));
        assert_eq!(throttle.total, 4);
    }
}
