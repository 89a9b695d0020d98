//! Turns the state from a backup into the state of a new cluster.
//!
//! The lost members advanced log indexes, terms and generations by an unknown amount after the
//! backup. All counters therefore resume at a value derived from the current time, which exceeds
//! any they reached. Agents then prefer the restored members to any old ones that still run.

use std::collections::BTreeSet;

use novacron_protocol::host::Connectivity;
use novacron_protocol::{Generation, ImageId, LogIndex, MemberId, Timestamp, VmId};

use super::ApplyContext;
use crate::command::{Actor, NewMember, NewUser};
use crate::outcome::{Rejection, RejectionCode};
use crate::resources::event::{EventKind, EventObject};
use crate::resources::member::Member;
use crate::resources::restore::RestoreInfo;
use crate::state::State;

/// Parameters of [`State::restored`].
#[derive(Debug, Clone)]
pub struct RestoreParams {
    pub at: Timestamp,
    /// The only member of the restored cluster, with the id from [`State::first_member_after`].
    pub member: NewMember,
    /// Administrator to create. Replaces any user of the same name.
    pub admin: NewUser,
    /// Images that the member holds.
    pub images: BTreeSet<ImageId>,
}

/// The value at which counters resume: microseconds since 1970. Counters grow slower than that, and
/// the value is exact as a JSON number until the year 2255.
const fn count_from(at: Timestamp) -> u64 {
    at.0.saturating_mul(1000)
}

impl State {
    /// The member id for a restore at time `at`: seconds since 1970, which exceeds any id that the
    /// lost members assigned.
    pub fn first_member_after(&self, at: Timestamp) -> MemberId {
        MemberId((at.0 / 1000).max(self.last_member.0 + 1))
    }

    /// Returns this state with a single new member, at a log index above all lost entries.
    ///
    /// # Errors
    /// If the clock is behind the backup, or the administrator cannot be created.
    pub fn restored(mut self, params: &RestoreParams) -> Result<Self, Rejection> {
        let RestoreParams { at, member, admin, images } = params;
        if *at <= self.clock {
            let message = "cannot restore: this machine's clock is behind the backup; correct the clock first";
            return Err(Rejection::new(RejectionCode::Invalid, message));
        }
        let from = self.applied;
        self.advance(LogIndex(count_from(*at).max(from.0 + 1)));
        self.clock = *at;
        self.replace_members(member);
        self.reset_image_holders(images);
        self.start_resync(RestoreInfo { at: *at, from, first_member: member.id });
        let mut context = ApplyContext { actor: Actor::System, ordinal: 0 };
        let message = format!("cluster restored as of entry {from}, with member {}", member.id);
        self.emit(&mut context, EventKind::ClusterRestored, EventObject::Cluster, message);
        let known = self.users.values().find(|user| user.name == admin.name).map(|user| user.id);
        if let Some(known) = known {
            self.users.remove(&known);
        }
        self.create_user(&mut context, admin)?;
        Ok(self)
    }

    fn replace_members(&mut self, new: &NewMember) {
        self.members = [(new.id, Member::first(new, self.clock))].into_iter().collect();
        self.last_member = new.id;
    }

    fn reset_image_holders(&mut self, held: &BTreeSet<ImageId>) {
        let ids: Vec<ImageId> = self.images.keys().copied().collect();
        for id in ids {
            if let Some(image) = self.images.get_mut(&id) {
                image.holders =
                    held.contains(&id).then_some(self.last_member).into_iter().collect();
                image.changed = self.applied;
            }
        }
    }

    /// Marks all hosts for resync. A host gets no desired set until it has reported its VMs.
    pub(super) fn start_resync(&mut self, restore: RestoreInfo) {
        self.last_restore = Some(restore);
        let ids: Vec<VmId> = self.vms.keys().copied().collect();
        for id in ids {
            if let Some(vm) = self.vms.get_mut(&id) {
                vm.attempts = vm.attempts.max(restore.attempts());
            }
        }
        let ids: Vec<_> = self.hosts.keys().copied().collect();
        for id in ids {
            let Some(host) = self.hosts.get_mut(&id) else { continue };
            host.needs_resync = true;
            host.generation = host.generation.next().max(Generation(self.applied.0));
            host.accepted = Generation(0);
            // The host's old set may list VMs that now run elsewhere, so it gets no lease with that
            // set.
            host.fence = host.generation;
            host.changed = self.applied;
            if host.connectivity == Connectivity::Connected {
                host.connectivity = Connectivity::Disconnected;
                host.connectivity_since = self.clock;
            }
        }
    }
}
