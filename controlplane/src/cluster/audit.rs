//! Records denied API and join requests as audit events.
//!
//! Every audit event is a Raft write, so each member records at most one per second. Further
//! denials are only counted, and the next event reports the count.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use novacron_controlplane_core::command::ClusterCommand;
use novacron_controlplane_core::{Actor, Envelope};
use novacron_daemon::Clock;

use crate::cluster::ClusterHandle;

/// Minimum interval between two audit events about denied requests. Each event costs a Raft write.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);
/// Time to wait for an audit event to commit. If the event is lost, the denied request still
/// appears in this member's log output.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of characters in the description of a denied request. The limit is needed because
/// the client controls the URL path in that description.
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

    /// Returns the number of requests denied since startup, including denials that got no audit
    /// event because of rate limiting.
    pub fn denials(&self) -> u64 {
        self.locked().total
    }

    fn locked(&self) -> std::sync::MutexGuard<'_, AuditThrottle> {
        self.throttle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl AuditThrottle {
    /// Counts a denied request. If the rate limit allows an audit event now, returns the number of
    /// denials left unrecorded since the previous event.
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
