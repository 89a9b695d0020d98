//! Forces a new single-member cluster after the permanent loss of quorum.
//!
//! The surviving member may lack Raft log entries that other nodes and clients have already seen.
//! Recovery takes three precautions:
//!
//! - The log resumes at a much higher index, so that no index is reused.
//! - The VMs are imported again from the hosts.
//! - All other member ids are revoked, including ids that the lost entries may have assigned. An
//!   old member learns of its revocation when it contacts the new cluster.

use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{LogIndex, MemberId};

use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::member::{MemberRole, MemberStatus};

/// Recovery from quorum loss advances the member id counter to the next multiple of this value.
/// This skips ids that may have been assigned in lost Raft log entries.
const MEMBER_IDS: u64 = 100;

impl Transaction<'_> {
    pub(crate) fn recover(&mut self, survivor: MemberId, last: LogIndex) -> ApplyResult {
        let name = self.resources.members.require(survivor)?.meta.name.clone();
        let lost = self.revoke_other_members(survivor).join(", ");
        // Delete all tokens that let control-plane members join. The lost Raft log entries may have
        // recorded that a token was used up. Keeping such a token would allow it to be used again.
        self.resources.tokens.remove_where(|token| token.spec.role == JoinRole::Member);
        self.resources.peer_tokens.remove_where(|_| true);
        // The lost entries may also have revoked logins.
        self.resources.logins.remove_where(|_| true);
        let first_member = self.last_restore.map(|before| before.first_member).unwrap_or_default();
        self.start_resync(last, first_member);
        let message = format!(
            "cluster recovered from member {name} at entry {last}; later entries are lost. \
             Revoked members: {lost}"
        );
        self.audit_system("recover cluster", message.clone());
        self.emit(EventKind::ClusterRecovered, ResourceId::Member(survivor), message);
        Ok(Outcome::Member(survivor))
    }

    /// Makes `survivor` the only voter, and returns the names of the removed members.
    fn revoke_other_members(&mut self, survivor: MemberId) -> Vec<String> {
        let others = self.members().filter(|member| member.meta.id != survivor);
        let names = others.map(|member| member.meta.name.to_string()).collect();
        let next = MemberId((self.last_member.0 / MEMBER_IDS + 1) * MEMBER_IDS);
        // If this cluster was restored from a backup, its member ids start at `first_member`. Lower
        // ids are already invalid, so they need not be revoked.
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
