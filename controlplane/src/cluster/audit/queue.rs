//! Audit entries that wait to be proposed.
//!
//! Refused and failed requests beyond a quota are only counted. Otherwise a client without any
//! permission could push older records out of the audit log's size limit within hours.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use novacron_controlplane_core::Actor;
use novacron_controlplane_core::audit::AuditEntry;
use novacron_protocol::Timestamp;
use novacron_protocol::identity::audit::AuditResult;

/// The period to which the quotas of individually recorded errors apply.
const WINDOW: Duration = Duration::from_secs(60);
const ERRORS_PER_ACTOR: u32 = 100;
/// Quota shared by all unauthenticated clients.
const ANONYMOUS_ERRORS: u32 = 300;
/// Maximum number of actors with their own count of omitted requests. Others share one count.
const COUNTS_MAX: usize = 32;
const ENTRIES_MAX: usize = 10_000;
/// Maximum number of entries in a proposal, which keeps it below the size limit of a command.
const BATCH_ENTRIES_MAX: usize = 128;

#[derive(Debug, Default)]
pub(super) struct AuditQueue {
    entries: VecDeque<AuditEntry>,
    window_start: Duration,
    errors: BTreeMap<Actor, u32>,
    anonymous_errors: u32,
    omitted: BTreeMap<Actor, u64>,
    /// Number of requests since startup that got no record of their own.
    pub(super) omitted_total: u64,
    /// Whether a task is proposing the entries.
    pub(super) is_draining: bool,
}

impl AuditQueue {
    /// Queues or counts an entry. `now` is the monotonic time.
    pub(super) fn push(&mut self, entry: AuditEntry, now: Duration) {
        self.end_window(now, entry.at);
        if self.entries.len() < ENTRIES_MAX
            && (entry.result == AuditResult::Success || self.charge(&entry.actor))
        {
            self.entries.push_back(entry);
            return;
        }
        let has_count = self.omitted.len() < COUNTS_MAX || self.omitted.contains_key(&entry.actor);
        *self.omitted.entry(if has_count { entry.actor } else { Actor::System }).or_default() += 1;
        self.omitted_total += 1;
    }

    /// Takes the next batch, which is empty while only counts are pending. Returns `None` and
    /// clears `is_draining` if nothing is pending.
    pub(super) fn take(&mut self, now: Duration, at: Timestamp) -> Option<Vec<AuditEntry>> {
        self.end_window(now, at);
        self.is_draining = !self.entries.is_empty() || !self.omitted.is_empty();
        let count = self.entries.len().min(BATCH_ENTRIES_MAX);
        self.is_draining.then(|| self.entries.drain(..count).collect())
    }

    pub(super) fn has_full_batch(&self) -> bool {
        self.entries.len() >= BATCH_ENTRIES_MAX
    }

    /// Uses one error of `actor`'s quota, or returns false if none is left.
    fn charge(&mut self, actor: &Actor) -> bool {
        let is_anonymous = !matches!(actor, Actor::User { .. });
        if is_anonymous && self.anonymous_errors == ANONYMOUS_ERRORS {
            return false;
        }
        let used = self.errors.entry(actor.clone()).or_default();
        if *used == ERRORS_PER_ACTOR {
            return false;
        }
        *used += 1;
        self.anonymous_errors += u32::from(is_anonymous);
        true
    }

    fn end_window(&mut self, now: Duration, at: Timestamp) {
        if now < self.window_start + WINDOW || self.entries.len() >= ENTRIES_MAX {
            return;
        }
        (self.window_start, self.anonymous_errors) = (now, 0);
        self.errors.clear();
        for (actor, count) in std::mem::take(&mut self.omitted) {
            let detail = format!("{count} more requests were not recorded individually");
            let entry = AuditEntry::system(at, "omit audit records", detail);
            self.entries.push_back(AuditEntry { actor, result: AuditResult::Denied, ..entry });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_counted_and_hides_no_other_client() {
        let at = Timestamp(1);
        let denial = |address: &str| AuditEntry {
            actor: Actor::Unknown { address: address.to_owned() },
            result: AuditResult::Denied,
            ..AuditEntry::system(at, "GET /", String::new())
        };
        let mut queue = AuditQueue::default();
        for _ in 0..1_000 {
            queue.push(denial("192.0.2.1"), Duration::ZERO);
        }
        queue.push(denial("192.0.2.2"), Duration::ZERO);
        assert_eq!(queue.take(Duration::ZERO, at).unwrap()[100..], [denial("192.0.2.2")]);
        assert_eq!(queue.take(WINDOW / 2, at), Some(Vec::new()));
        assert!(queue.take(WINDOW, at).unwrap()[0].detail.starts_with("900 more"));
        assert_eq!(queue.take(WINDOW, at), None);
    }
}
