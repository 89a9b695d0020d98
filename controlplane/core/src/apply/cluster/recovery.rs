//! Forces a new single-member cluster after the permanent loss of quorum.
//!
//! Entries missing from the survivor's log are lost, although agents, clients and other members may
//! have seen them. The log therefore resumes at a much higher index, the hosts resync, and every
//! other possible member id is revoked. An old member learns of its revocation when it contacts the
//! new cluster.

use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{LogIndex, MemberId};

use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::member::{MemberRole, MemberStatus};
use crate::resources::restore::RestoreInfo;

/// After recovery from quorum loss, new member ids start above the next multiple of this value, to
/// skip ids that lost Raft log entries may have assigned.
const MEMBER_IDS: u64 = 100;

impl Transaction<'_> {
    pub(crate) fn recover(&mut self, survivor: MemberId, last: LogIndex) -> ApplyResult {
        let name = self.resources.members.require(survivor)?.meta.name.clone();
        let lost = self.revoke_other_members(survivor).join(", ");
        // Delete all join tokens for control-plane members, because a lost Raft log entry may have
        // used them up.
        self.resources.tokens.remove_where(|token| token.spec.role == JoinRole::Member);
        let first_member = self.last_restore.map(|before| before.first_member).unwrap_or_default();
        self.start_resync(RestoreInfo { at: self.clock, from: last, first_member });
        let message = format!(
            "cluster recovered from member {name} at entry {last}; later entries are lost. \
             Revoked members: {lost}"
        );
        self.emit(EventKind::ClusterRecovered, ResourceId::Member(survivor), message);
        Ok(Outcome::Member(survivor))
    }

    /// Makes `survivor` the only voter, and returns the names of the removed members.
    fn revoke_other_members(&mut self, survivor: MemberId) -> Vec<String> {
        let others = self.members().filter(|member| member.meta.id != survivor);
        let names = others.map(|member| member.meta.name.to_string()).collect();
        let next = MemberId((self.last_member.0 / MEMBER_IDS + 1) * MEMBER_IDS);
        // Member ids from before the last restore from backup are already rejected, so they need no
        // revocation.
        let first = self.last_restore.map_or(1, |restore| restore.first_member.0.max(1));
        for id in (first..=next.0).map(MemberId).filter(|id| *id != survivor) {
            self.resources.members.remove(id);
            self.revoke(Peer::Member(id));
        }
        self.last_member = next;
        let voter = MemberStatus { role: MemberRole::Voter, ..MemberStatus::default() };
        self.update_member(survivor, |status| *status = voter);
        names
    }
}
