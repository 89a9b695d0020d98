//! Builds the state of a new cluster from a backup.
//!
//! Agents recognize newer instructions by three counters: the Raft term, the log index and the
//! version of their host's desired state. The old cluster kept incrementing these counters after
//! the backup, so their final values are unknown.
//!
//! The new cluster derives the counters from the current time, which gives higher values than the
//! old cluster could reach. Agents therefore follow the new cluster, even if parts of the old one
//! still run.

use std::collections::BTreeSet;

use novacron_protocol::host::Connectivity;
use novacron_protocol::{Generation, ImageId, LogIndex, MemberId, Timestamp};

use crate::apply::transaction::Transaction;
use crate::command::{NewMember, NewUser};
use crate::outcome::{Rejection, RejectionCode};
use crate::resources::actor::Actor;
use crate::resources::event::EventKind;
use crate::resources::image::ImageSpec;
use crate::resources::operation::{OperationStatus, OperationSubject};
use crate::resources::restore::{RecoveryMode, RestoreInfo};
use crate::state::State;

/// Parameters of [`State::restored`].
#[derive(Debug, Clone)]
pub struct RestoreParams {
    pub at: Timestamp,
    /// Whether an admin has confirmed `at`, so that a later time in the backup must be wrong.
    pub trusts_clock: bool,
    /// The only control-plane member of the restored cluster. Its id must come from
    /// [`State::first_member_after`].
    pub member: NewMember,
    /// Administrator to create. Replaces any user of the same name.
    pub admin: NewUser,
    /// The images whose data is available after the restore.
    pub images: BTreeSet<ImageId>,
}

/// Returns the first Raft log index of a cluster that is restored from a backup at time `at`. The
/// version numbers of the hosts' desired states start at the same value.
///
/// The value is `at` in microseconds since 1970. The old cluster incremented these counters less
/// than once per microsecond, so it cannot have reached this value. The value fits in a JSON number
/// without rounding until the year 2255.
const fn count_from(at: Timestamp) -> u64 {
    at.0.saturating_mul(1000)
}

impl State {
    /// Returns the id for the first control-plane member of a cluster that is restored from a
    /// backup at time `at`. The id is at least `at` in seconds since 1970, so it exceeds every id
    /// that the old cluster assigned.
    pub fn first_member_after(&self, at: Timestamp) -> MemberId {
        MemberId((at.0 / 1000).max(self.last_member.0 + 1))
    }

    /// Converts the state read from a backup into the state of a new cluster with one Raft member.
    /// The new Raft log starts at a higher index than the old cluster could have reached.
    ///
    /// # Errors
    /// If the current time is neither later than the time of the backup nor trusted, or the
    /// administrator account cannot be created.
    pub fn restored(mut self, params: &RestoreParams) -> Result<Self, Rejection> {
        let RestoreParams { at, trusts_clock, member, admin, images } = params;
        if *at <= self.clock && !trusts_clock {
            let message = "this machine's clock is behind the backup's time; set the clock, or pass \
                           --trust-clock if the cluster's clock was ahead";
            return Err(Rejection::new(RejectionCode::Invalid, message));
        }
        let from = self.applied;
        self.advance(LogIndex(count_from(*at).max(from.0 + 1)));
        self.recovery_mode = Some(RecoveryMode { state_at: self.clock, ..RecoveryMode::default() });
        let mut tx = Transaction::new(&mut self, &Actor::System);
        tx.correct_time(*at);
        tx.clock = *at;
        tx.set_only_member(member);
        // A user may have restored and protected one of them since.
        tx.forget_trashed_backups(None);
        let first_member = tx.last_member;
        for id in tx.resources.images.ids() {
            let holders = Vec::from_iter(images.contains(&id).then_some(first_member));
            tx.modify::<ImageSpec, _>(id, |_, status| status.holders = holders);
        }
        tx.start_resync(from, first_member);
        let message = format!("cluster restored as of entry {from}, with member {first_member}");
        tx.emit(EventKind::ClusterRestored, None, message);
        // The queues hold at least the task that wrote this backup.
        for id in tx.resources.repositories.ids() {
            tx.cancel_maintenance(id, "the cluster was restored");
        }
        tx.audit_restore();
        // A login may have been revoked since the backup.
        tx.resources.logins.remove_where(|_| true);
        tx.replace_admin(admin)?;
        Ok(self)
    }
}

impl Transaction<'_> {
    /// Requires every host to report its VMs after a restore or recovery. Until it does, a host
    /// receives no desired state, because the restored data may be outdated.
    pub(crate) fn start_resync(&mut self, from: LogIndex, first_member: MemberId) {
        let first_generation = Generation(self.applied.0);
        let restore = RestoreInfo { at: self.clock, from, first_member, first_generation };
        self.last_restore = Some(restore);
        self.storage_keys.restores += u32::from(self.storage_keys.master.is_some());
        // The nodes may have moved on since. Those with an unconfirmed package roll back.
        self.upgrade = None;
        let interrupted = OperationStatus::of(Some("the cluster was restored".to_owned()));
        self.end_operation_on(OperationSubject::Upgrade, interrupted);
        if !self.pki.trust.as_ref().is_some_and(|trust| trust.is_rotating()) {
            self.end_operation_on(OperationSubject::Authority, OperationStatus::Done);
        }
        self.end_rebalance(Some("the cluster was restored".to_owned()));
        self.suspend_blueprints();
        for id in self.resources.vms.ids() {
            self.cancel_queue(id, "the cluster was restored");
            self.update_vm(id, |status| status.attempts = status.attempts.max(restore.attempts()));
        }
        // Their hosts may have reported them to the old cluster. A scan finds those that are complete.
        for id in
            self.resources.backups.ids_where(|it| it.status.job.is_some() && !self.is_from_0_2)
        {
            self.expire_backup(id, "the cluster was restored");
        }
        let (now, is_from_0_2) = (self.clock, self.is_from_0_2);
        for id in self.resources.hosts.ids() {
            // A recovery from the loss of quorum needs no acceptance, but may have missed failovers too.
            let is_held = self.host(id).is_some_and(|host| {
                host.cloud().is_none()
                    && (self.recovery_mode.is_some()
                        || !self.site_voters(host.site_name()).is_empty())
            });
            self.update_host(id, |status| {
                status.needs_resync = true;
                status.recovery = is_held.then(Box::default);
                status.generation = status.generation.next().max(first_generation);
                status.accepted = Generation(0);
                if is_from_0_2 {
                    status.fence = status.generation;
                }
                if status.connectivity == Connectivity::Connected {
                    status.connectivity = Connectivity::Disconnected;
                    status.connectivity_since = now;
                }
            });
        }
    }
}
