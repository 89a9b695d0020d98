//! Turns the state from a backup into the state of a new cluster.
//!
//! The lost members advanced log indexes, terms and generations by an unknown amount after the
//! backup. All counters therefore resume at a value derived from the current time, which exceeds
//! any they reached. Agents then prefer the restored members to any old ones that still run.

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
    /// Images whose data the restored control-plane member stores.
    pub images: BTreeSet<ImageId>,
}

/// Returns the value at which log indexes and generations resume after a restore at time `at`:
/// microseconds since 1970. They grow by less than one per microsecond, so the lost cluster cannot
/// have reached this value. It is exact as a JSON number until the year 2255.
const fn count_from(at: Timestamp) -> u64 {
    at.0.saturating_mul(1000)
}

impl State {
    /// Returns the id for the first member of a cluster restored at time `at`. Using seconds since
    /// 1970 puts it above any id that the lost cluster assigned.
    pub fn first_member_after(&self, at: Timestamp) -> MemberId {
        MemberId((at.0 / 1000).max(self.last_member.0 + 1))
    }

    /// Turns a backup's state into a one-member cluster whose log resumes above all lost entries.
    ///
    /// # Errors
    /// If the clock is behind the backup, or the administrator cannot be created.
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
                // The desired state stored on the host may list VMs that now run elsewhere, so deny
                // the host an HA lease until it has received the new generation.
                status.fence = status.generation;
                if status.connectivity == Connectivity::Connected {
                    status.connectivity = Connectivity::Disconnected;
                    status.connectivity_since = now;
                }
            });
        }
    }
}
