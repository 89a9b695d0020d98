//! Applies Raft log entries that concern control-plane members.
//!
//! This module does not initiate Raft membership changes; a controller on the leader does. When
//! such a change is committed, this module updates each member's recorded role, such as voter or
//! learner.

use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::join::MemberAddresses;
use novacron_protocol::{LogIndex, MemberId, Millis, Timestamp};

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::command::NewMember;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::ResourceId;
use crate::resources::actor::Actor;
use crate::resources::event::EventKind;
use crate::resources::member::{Member, MemberRole, MemberSpec, MemberStatus};
use crate::resources::operation::OperationSubject;
use crate::state::State;
use crate::store::Manifest;

/// The voters and learners of a Raft configuration, each sorted by id.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftConfiguration {
    pub voters: Vec<MemberId>,
    pub learners: Vec<MemberId>,
}

impl Lifecycle for MemberSpec {
    fn create(_: &mut Transaction<'_>, _: &Manifest<Self>) -> ApplyResult {
        Err(Rejection::unsupported("cannot create a member directly; use a join token"))
    }

    fn update(tx: &mut Transaction<'_>, old: &Member, new: &Manifest<Self>) -> ApplyResult {
        tx.relabel(old, new)
    }

    fn delete(tx: &mut Transaction<'_>, member: &Member) -> ApplyResult {
        tx.remove_member(member)
    }
}

impl State {
    /// Applies the Raft configuration entry at `index`. Members that left the group are deleted and
    /// their certificates revoked.
    ///
    /// # Panics
    /// If entries arrive out of order.
    pub fn apply_configuration(&mut self, index: LogIndex, configuration: &RaftConfiguration) {
        self.advance(index);
        let mut tx = Transaction::new(self, &Actor::System);
        for id in tx.resources.members.ids() {
            let role = if configuration.voters.contains(&id) {
                Some(MemberRole::Voter)
            } else if configuration.learners.contains(&id) {
                Some(MemberRole::Learner)
            } else {
                None
            };
            tx.set_role(id, role);
        }
        // An image import completes when a majority of the voters store the image, so removing a
        // voter may complete a pending import.
        let imports = tx.open_operations().filter_map(|operation| match operation.spec.subject {
            OperationSubject::Image(image) => Some(image),
            _ => None,
        });
        for image in imports.collect::<Vec<_>>() {
            tx.finish_import_if_safe(image);
        }
    }
}

impl Transaction<'_> {
    /// Marks a member as leaving. The membership controller then removes it from the Raft group.
    fn remove_member(&mut self, member: &Member) -> ApplyResult {
        let (id, name) = (member.meta.id, &member.meta.name);
        let remaining = self.voters_without(id);
        match member.status.role {
            MemberRole::Leaving => return Ok(Outcome::Done),
            MemberRole::Voter if remaining.all == 0 => {
                return Err(conflict!("the last voter cannot be removed"));
            }
            MemberRole::Voter if !remaining.has_quorum() => {
                return Err(conflict!(
                    "cannot remove member {name}: only {} of {} remaining voters are \
                     reachable, too few for a quorum",
                    remaining.reachable,
                    remaining.all
                ));
            }
            // The member is not in the Raft group yet, so no configuration change is needed.
            MemberRole::Joining => {
                self.purge_member(id);
                let message = format!("member {name} removed before it joined the Raft group");
                self.emit(EventKind::MemberRemoved, ResourceId::Member(id), message);
                return Ok(Outcome::Done);
            }
            MemberRole::Voter | MemberRole::Learner => {
                self.update_member(id, |status| status.role = MemberRole::Leaving);
            }
        }
        let message = match self.actor {
            Actor::System => {
                format!("autopilot is removing member {name}: unreachable for too long")
            }
            _ => format!("member {name} is being removed"),
        };
        self.emit(EventKind::MemberRoleChanged, ResourceId::Member(id), message);
        Ok(Outcome::Done)
    }

    /// Records which control-plane members are reachable. Skips members that were removed after the
    /// command was proposed, and members whose reachability is unchanged.
    pub(crate) fn set_reachability(
        &mut self,
        members: &[(MemberId, Option<Timestamp>)],
    ) -> ApplyResult {
        for (id, since) in members {
            let Some(member) = self.member(*id) else { continue };
            if member.status.unreachable_since.is_some() == since.is_some() {
                continue;
            }
            let (kind, change) = match since {
                Some(_) => (EventKind::MemberUnreachable, "is unreachable"),
                None => (EventKind::MemberReachable, "is reachable again"),
            };
            let message = format!("{member} {change}");
            self.update_member(*id, |status| status.unreachable_since = *since);
            self.emit(kind, ResourceId::Member(*id), message);
        }
        Ok(Outcome::Done)
    }

    pub(crate) fn set_member_addresses(
        &mut self,
        id: MemberId,
        addresses: &MemberAddresses,
    ) -> ApplyResult {
        let member = self.resources.members.require(id)?;
        if let Some(other) = self.members().find(|other| other.meta.id != id) {
            return Err(conflict!(
                "the cluster also has {other}; use `novacron member add --replace`"
            ));
        }
        let message =
            format!("{member} moved to {}, and its API to {}", addresses.cluster, addresses.api);
        self.modify::<MemberSpec, _>(id, |spec, _| spec.addresses = addresses.clone());
        self.audit_system("set member address", message);
        Ok(Outcome::Member(id))
    }

    pub(crate) fn set_autopilot(&mut self, remove_dead_after: Option<Millis>) -> ApplyResult {
        if self.remove_dead_after == remove_dead_after {
            return Ok(Outcome::Done);
        }
        self.remove_dead_after = remove_dead_after;
        let message = match remove_dead_after {
            Some(span) => {
                format!("autopilot removes members that are unreachable for {} s", span.0 / 1000)
            }
            None => "automatic removal of unreachable members turned off".to_owned(),
        };
        self.emit(EventKind::AutopilotChanged, None, message);
        Ok(Outcome::Done)
    }

    pub(crate) fn transfer_leadership(&mut self, to: Option<MemberId>) -> ApplyResult {
        let Some(id) = to else {
            let message = "leadership transfer requested";
            self.emit(EventKind::LeadershipTransfer, None, message);
            return Ok(Outcome::Done);
        };
        let member = self.resources.members.require(id)?;
        let (name, role) = (&member.meta.name, member.status.role);
        if role != MemberRole::Voter {
            return Err(conflict!(
                "cannot transfer leadership to member {name}: its role is {role}"
            ));
        }
        if member.status.unreachable_since.is_some() {
            return Err(conflict!(
                "cannot transfer leadership to member {name}: it is unreachable"
            ));
        }
        let message = format!("leadership transfer to member {name} requested");
        self.emit(EventKind::LeadershipTransfer, ResourceId::Member(id), message);
        Ok(Outcome::Member(id))
    }

    fn set_role(&mut self, id: MemberId, role: Option<MemberRole>) {
        let Some(member) = self.member(id) else { return };
        match (member.status.role, role) {
            // Raft has not yet added this joining member or removed this leaving member. Keep the
            // member's role until then.
            (MemberRole::Joining, None) | (MemberRole::Leaving, Some(_)) => {}
            (_, None) => {
                let message = format!("{member} left");
                self.purge_member(id);
                self.emit(EventKind::MemberRemoved, ResourceId::Member(id), message);
            }
            (old, Some(new)) if old != new => {
                let message = format!("{member} is a {new} now");
                self.update_member(id, |status| status.role = new);
                self.emit(EventKind::MemberRoleChanged, ResourceId::Member(id), message);
            }
            (_, Some(_)) => {}
        }
    }

    /// Deletes a member and revokes its certificates.
    pub(crate) fn purge_member(&mut self, id: MemberId) {
        self.resources.members.remove(id);
        self.revoke(Peer::Member(id));
        for other in self.resources.members.ids_where(|member| member.status.replaces == Some(id)) {
            self.update_member(other, |status| status.replaces = None);
        }
    }

    /// Replaces all control-plane members with a single Raft voter, described by `manifest`.
    pub(crate) fn set_only_member(&mut self, manifest: &NewMember) {
        self.resources.members.remove_where(|_| true);
        let mut member = self.new_object(manifest.clone());
        member.status.role = MemberRole::Voter;
        self.put(member);
        self.last_member = manifest.id;
    }

    pub(crate) fn update_member(&mut self, id: MemberId, change: impl FnOnce(&mut MemberStatus)) {
        self.modify::<MemberSpec, _>(id, |_, status| change(status));
    }
}
