//! Sets the cluster's time back, with the stored times that would otherwise stall work.
//!
//! The correction may itself come from a wrong clock. It therefore deletes no object, and leaves the
//! times of revocations and the dates of backups alone.

use novacron_protocol::{Millis, Timestamp, UtcTime};

use crate::apply::transaction::Transaction;
use crate::outcome::Outcome;
use crate::resources::backup::catalog::BackupSpec;
use crate::resources::event::EventKind;
use crate::resources::operation::OperationSpec;
use crate::state::State;

/// The cluster's time waits for a leader whose clock is less far behind.
const SKEW_MAX: Millis = Millis(60_000);

impl State {
    /// Whether the cluster's time is wrong, given that the leader's is `now`.
    pub(crate) fn is_ahead_of(&self, now: Timestamp) -> bool {
        #[cfg(feature = "planted")]
        if novacron_protocol::planted::is_injected(
            novacron_protocol::planted::InjectedBug::KeepFutureTime,
        ) {
            return false;
        }
        // A machine with an empty clock battery boots in a year before the cluster existed.
        self.clock > now + SKEW_MAX && self.cluster().is_some_and(|it| it.created_at <= now)
    }
}

impl Transaction<'_> {
    pub(crate) fn correct_time(&mut self, now: Timestamp) -> Outcome {
        if !self.is_ahead_of(now) {
            return Outcome::Done;
        }
        let wrong = std::mem::replace(&mut self.clock, now);
        self.clock_peak = self.clock_peak.max(Some(wrong));
        let operations = &self.resources.operations;
        for id in operations.ids_where(|it| it.is_open() && it.meta.created_at > now) {
            self.modify::<OperationSpec, _>(id, |spec, _| {
                spec.deadline = now + spec.kind.timeout();
            });
        }
        for id in self.resources.hosts.ids_where(|host| host.status.connectivity_since > now) {
            self.update_host(id, |status| status.connectivity_since = now);
        }
        for id in self.resources.vms.ids_where(|vm| vm.status.migrated_at > Some(now)) {
            self.update_vm(id, |status| status.migrated_at = Some(now));
        }
        for id in self.resources.backups.ids_where(|backup| backup.credible_time() > now) {
            self.modify::<BackupSpec, _>(id, |_, status| status.known_since = Some(now));
        }
        self.correct_schedule_times();
        let message =
            format!("the cluster's time was set back from {} to {}", UtcTime(wrong), UtcTime(now));
        self.audit_system("correct time", message.clone());
        self.emit(EventKind::ClusterTimeCorrected, None, message);
        Outcome::Done
    }
}
