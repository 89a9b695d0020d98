//! Writes audit records for requests that propose no command, such as denied ones.
//!
//! Denials also appear as events. Every event is a Raft write, so each member emits at most one per
//! second, with the number of denials since the previous one.

mod queue;

use std::sync::Arc;
use std::time::Duration;

use novacron_controlplane_core::audit::AuditEntry;
use novacron_controlplane_core::command::{AuditCommand, ClusterCommand};
use novacron_controlplane_core::{Actor, Command, Envelope};
use novacron_daemon::Clock;
use novacron_protocol::identity::audit::{AuditResult, bounded};
use parking_lot::{Mutex, MutexGuard};

use self::queue::AuditQueue;
use crate::cluster::{ClusterError, ClusterHandle, fresh_key, unavailable};

/// Time for which audit entries are collected into one proposal.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before proposing a batch of audit entries again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Minimum interval between two audit events about denied requests. Each event costs a Raft write.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);
/// Time to wait for an audit event to commit. If the event is lost, the denied request still
/// appears in this member's log output.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of characters in the description of a denied request. The limit is needed because
/// the client controls the URL path in that description.
const ACTION_CHARS_MAX: usize = 200;

/// Appends records to the audit log. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Auditor {
    cluster: ClusterHandle,
    clock: Clock,
    throttle: Arc<Mutex<AuditThrottle>>,
    queue: Arc<Mutex<AuditQueue>>,
}

#[derive(Debug, Default)]
struct AuditThrottle {
    recorded_at: Option<Duration>,
    suppressed: u64,
    total: u64,
}

impl Auditor {
    pub fn new(cluster: ClusterHandle, clock: Clock) -> Self {
        Self { cluster, clock, throttle: Arc::default(), queue: Arc::default() }
    }

    /// Records `entry` in the background. It is lost if this member stops before it is committed.
    pub fn submit(&self, mut entry: AuditEntry) {
        entry.origin.action = bounded(entry.origin.action);
        entry.detail = bounded(entry.detail);
        let mut queue = self.queue();
        queue.push(entry, self.clock.now());
        if !std::mem::replace(&mut queue.is_draining, true) {
            tokio::spawn(self.clone().drain());
        }
    }

    /// Records `entry` and waits until it is committed.
    ///
    /// # Errors
    /// If the cluster is unavailable or the audit log is full.
    pub async fn commit(&self, entry: AuditEntry) -> Result<(), ClusterError> {
        let written = self.cluster.propose(self.envelope(vec![entry])).await?;
        written.applied.map(drop).map_err(|rejection| unavailable(rejection.message))
    }

    /// Returns the number of requests since startup that were counted instead of recorded.
    pub fn omitted(&self) -> u64 {
        self.queue().omitted_total
    }

    /// Proposes queued entries until none is left.
    async fn drain(self) {
        loop {
            if !self.queue().has_full_batch() {
                tokio::time::sleep(BATCH_INTERVAL).await;
            }
            let batch = self.queue().take(self.clock.now(), self.clock.timestamp());
            let Some(batch) = batch else { return };
            if !batch.is_empty() {
                self.commit_with_retries(batch).await;
            }
        }
    }

    async fn commit_with_retries(&self, batch: Vec<AuditEntry>) {
        let mut envelope = self.envelope(batch).once(fresh_key());
        loop {
            match self.cluster.propose(envelope.clone()).await {
                Ok(written) if written.applied.is_ok() => return,
                // The same idempotency key would only return the same rejection.
                Ok(_) => envelope.request = Some(fresh_key()),
                Err(error) => tracing::warn!(%error, "cannot commit audit records; will retry"),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    fn envelope(&self, entries: Vec<AuditEntry>) -> Envelope {
        Envelope::system(self.clock.timestamp(), Command::Audit(AuditCommand::Append(entries)))
    }

    fn queue(&self) -> MutexGuard<'_, AuditQueue> {
        self.queue.lock()
    }

    /// Records that the node `actor` was denied `action`, such as a join.
    pub fn record(&self, actor: Actor, action: &str, reason: String) {
        let entry = AuditEntry::system(self.clock.timestamp(), action, reason.clone());
        self.submit(AuditEntry { actor: actor.clone(), result: AuditResult::Denied, ..entry });
        self.emit_denial(actor, action, reason);
    }

    /// Logs and counts a denial, and emits an event unless one was emitted in the last second.
    pub(crate) fn emit_denial(&self, actor: Actor, action: &str, reason: String) {
        tracing::info!("{actor}: {action} denied: {reason}");
        let Some(suppressed) = self.locked().try_acquire(self.clock.now()) else { return };
        let reason = match suppressed {
            0 => reason,
            more => format!("{reason}; {more} earlier denials have no event"),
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

    fn locked(&self) -> MutexGuard<'_, AuditThrottle> {
        self.throttle.lock()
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
