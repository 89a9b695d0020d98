//! Turns the state from a backup into the state of a new cluster.
//!
//! The old cluster kept running after the backup, so its last log index, Raft term and
//! desired-state versions are unknown. The new cluster derives these counters from the current
//! time, which gives higher values than the old cluster could reach. Agents therefore prefer the
//! new cluster, even if old members still run.

use std::collections::BTreeSet;

use novacron_protocol::host::Connectivity;
use novacron_protocol::{Generation, ImageId, LogIndex, MemberId, Timestamp};

use crate::apply::lifecycle::Lifecycle as _;
use crate::apply::transaction::Transaction;
use crate::command::{NewMember, NewUser};
use crate::outcome::{Rejection, RejectionCode};
use crate::resources::actor::Actor;
use crate::resources::event::EventKind;
use crate::resources::image::ImageSpec;
use crate::resources::restore::RestoreInfo;
use crate::resources::user::UserSpec;
use crate::state::State;

/// Parameters of [`State::restored`].
#[derive(Debug, Clone)]
pub struct RestoreParams {
    pub at: Timestamp,
    /// The only member of the restored cluster, with the id from [`State::first_member_after`].
    pub member: NewMember,
    /// Administrator to create. Replaces any user of the same name.
    pub admin: NewUser,
    /// The images whose data is available after the restore.
    pub images: BTreeSet<ImageId>,
}

/// Converts the restore time `at` to microseconds since 1970. Log indexes and desired-state
/// versions resume from this value.
///
/// These counters grow by less than one per microsecond, so the old cluster cannot have reached the
/// value. JSON numbers represent the value exactly until the year 2255.
const fn count_from(at: Timestamp) -> u64 {
    at.0.saturating_mul(1000)
}

impl State {
    /// Returns the id for the first member of a cluster restored at time `at`. Using seconds since
    /// 1970 puts it above any id that the lost cluster assigned.
    pub fn first_member_after(&self, at: Timestamp) -> MemberId {
        MemberId((at.0 / 1000).max(self.last_member.0 + 1))
    }

    /// Turns a backup's state into a one-member cluster. Its Raft log resumes at a higher index
    /// than the old cluster could have reached.
    ///
    /// # Errors
    /// If the current time is not later than the backup's, or the administrator cannot be created.
    pub fn restored(mut self, params: &RestoreParams) -> Result<Self, Rejection> {
        let RestoreParams { at, member, admin, images } = params;
        if *at <= self.clock {
            let message = "cannot restore: this machine's clock is behind the backup; correct it";
            return Err(Rejection::new(RejectionCode::Invalid, message));
        }
        let from = self.applied;
        self.advance(LogIndex(count_from(*at).max(from.0 + 1)));
        self.clock = *at;
        let mut tx = Transaction::new(&mut self, &Actor::System);
        tx.set_only_member(member);
        let first_member = tx.last_member;
        for id in tx.resources.images.ids() {
            let holders = Vec::from_iter(images.contains(&id).then_some(first_member));
            tx.modify::<ImageSpec, _>(id, |_, status| status.holders = holders);
        }
        tx.start_resync(RestoreInfo { at: *at, from, first_member });
        let message = format!("cluster restored as of entry {from}, with member {first_member}");
        tx.emit(EventKind::ClusterRestored, None, message);
        tx.resources.users.remove_where(|user| user.meta.name == admin.name);
        UserSpec::create(&mut tx, admin)?;
        Ok(self)
    }
}

impl Transaction<'_> {
    /// Requires every host to report its VMs after a restore or recovery. Until it does, a host
    /// receives no desired state, because the restored data may be outdated.
    pub(crate) fn start_resync(&mut self, restore: RestoreInfo) {
        self.last_restore = Some(restore);
        for id in self.resources.vms.ids() {
            self.update_vm(id, |status| status.attempts = status.attempts.max(restore.attempts()));
        }
        let (lowest, now) = (Generation(self.applied.0), self.clock);
        for id in self.resources.hosts.ids() {
            self.update_host(id, |status| {
                status.needs_resync = true;
                status.generation = status.generation.next().max(lowest);
                status.accepted = Generation(0);
                // Deny the host an HA lease until it has received its new desired state. Its old
                // desired state may list VMs that now run elsewhere.
                status.fence = status.generation;
                if status.connectivity == Connectivity::Connected {
                    status.connectivity = Connectivity::Disconnected;
                    status.connectivity_since = now;
                }
            });
        }
    }
}
