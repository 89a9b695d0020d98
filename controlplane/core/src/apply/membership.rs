//! Member commands and Raft configuration entries.
//!
//! The membership controller changes the Raft configuration. Applying a configuration entry updates
//! the member roles to match.

use novacron_protocol::version::Version;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{LogIndex, MemberId, Millis, Timestamp};

use super::ApplyContext;
use crate::command::Actor;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::event::{EventKind, EventObject};
use crate::resources::member::{Member, MemberRole};
use crate::resources::operation::OperationSubject;
use crate::state::State;

/// Sorted voters and learners after a Raft configuration entry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RaftConfiguration {
    pub voters: Vec<MemberId>,
    pub learners: Vec<MemberId>,
}

impl State {
    /// Applies the Raft configuration entry at `index`. Members that left the group are deleted and
    /// their certificates revoked.
    ///
    /// # Panics
    /// If entries arrive out of order.
    pub fn apply_configuration(&mut self, index: LogIndex, configuration: &RaftConfiguration) {
        self.advance(index);
        let mut context = ApplyContext { actor: Actor::System, ordinal: 0 };
        let ids: Vec<MemberId> = self.members.keys().copied().collect();
        for id in ids {
            let role = if configuration.voters.contains(&id) {
                Some(MemberRole::Voter)
            } else if configuration.learners.contains(&id) {
                Some(MemberRole::Learner)
            } else {
                None
            };
            self.set_role(&mut context, id, role);
        }
        // With fewer voters, a pending image import may now have a majority of holders.
        let imports = self.open_operations().filter_map(|operation| match operation.subject {
            OperationSubject::Image(image) => Some(image),
            _ => None,
        });
        for image in imports.collect::<Vec<_>>() {
            self.finish_import_if_safe(&mut context, image);
        }
    }

    pub(super) fn remove_member(
        &mut self,
        context: &mut ApplyContext,
        id: MemberId,
    ) -> ApplyResult {
        let remaining = self.voters_without(id);
        let member = self.member_mut(id)?;
        let name = member.name.clone();
        match member.role {
            MemberRole::Leaving => return Ok(Outcome::Member(id)),
            MemberRole::Voter if remaining.all == 0 => {
                return Err(Rejection::conflict("the last voter cannot be removed"));
            }
            MemberRole::Voter if !remaining.has_quorum() => {
                let message = format!(
                    "cannot remove member {name}: only {} of {} remaining voters are \
                     reachable, which is no quorum",
                    remaining.reachable, remaining.all
                );
                return Err(Rejection::conflict(message));
            }
            // The member is not in the Raft group yet, so no configuration change is needed.
            MemberRole::Joining => {
                self.purge_member(id);
                let message = format!("member {name} removed before it joined the Raft group");
                self.emit(context, EventKind::MemberRemoved, EventObject::Member(id), message);
                return Ok(Outcome::Member(id));
            }
            MemberRole::Voter | MemberRole::Learner => member.role = MemberRole::Leaving,
        }
        let message = match context.actor {
            Actor::System => {
                format!("autopilot is removing member {name}: unreachable for too long")
            }
            _ => format!("member {name} is being removed"),
        };
        self.emit(context, EventKind::MemberRoleChanged, EventObject::Member(id), message);
        Ok(Outcome::Member(id))
    }

    /// Records member reachability. Unknown or unchanged members are skipped, because the report
    /// may be stale.
    pub(super) fn set_reachability(
        &mut self,
        context: &mut ApplyContext,
        members: &[(MemberId, Option<Timestamp>)],
    ) -> ApplyResult {
        for (id, since) in members {
            let Some(member) = self.members.get_mut(id) else { continue };
            if member.unreachable_since.is_some() == since.is_some() {
                continue;
            }
            member.unreachable_since = *since;
            let (kind, change) = match since {
                Some(_) => (EventKind::MemberUnreachable, "is unreachable"),
                None => (EventKind::MemberReachable, "is reachable again"),
            };
            let message = format!("member {} {change}", member.name);
            self.emit(context, kind, EventObject::Member(*id), message);
        }
        Ok(Outcome::Done)
    }

    pub(super) fn set_autopilot(
        &mut self,
        context: &mut ApplyContext,
        remove_dead_after: Option<Millis>,
    ) -> ApplyResult {
        if self.remove_dead_after == remove_dead_after {
            return Ok(Outcome::Done);
        }
        self.remove_dead_after = remove_dead_after;
        let message = match remove_dead_after {
            Some(span) => {
                format!("autopilot removes members that are unreachable for {} s", span.0 / 1000)
            }
            None => "autopilot does not remove unreachable members".to_owned(),
        };
        self.emit(context, EventKind::AutopilotChanged, EventObject::Cluster, message);
        Ok(Outcome::Done)
    }

    pub(super) fn upgrade(&mut self, context: &mut ApplyContext, to: Version) -> Outcome {
        if to > self.version {
            self.version = to;
            let message = format!("cluster upgraded to {to}; members can no longer be downgraded");
            self.emit(context, EventKind::ClusterUpgraded, EventObject::Cluster, message);
        }
        Outcome::Done
    }

    pub(super) fn transfer_leadership(
        &mut self,
        context: &mut ApplyContext,
        to: Option<MemberId>,
    ) -> ApplyResult {
        let Some(id) = to else {
            let message = "leadership transfer requested";
            self.emit(context, EventKind::LeadershipTransfer, EventObject::Cluster, message);
            return Ok(Outcome::Done);
        };
        let Member { name, role, unreachable_since, .. } = self.member_mut(id)?.clone();
        if role != MemberRole::Voter {
            return Err(Rejection::conflict(format!(
                "cannot transfer leadership to member {name}: its role is {role}"
            )));
        }
        if unreachable_since.is_some() {
            let message = format!("cannot transfer leadership to member {name}: it is unreachable");
            return Err(Rejection::conflict(message));
        }
        let message = format!("leadership transfer to member {name} requested");
        self.emit(context, EventKind::LeadershipTransfer, EventObject::Member(id), message);
        Ok(Outcome::Member(id))
    }

    fn set_role(&mut self, context: &mut ApplyContext, id: MemberId, role: Option<MemberRole>) {
        let Some(member) = self.members.get_mut(&id) else { return };
        match (member.role, role) {
            // The configuration change that adds or removes this member is still pending.
            (MemberRole::Joining, None) | (MemberRole::Leaving, Some(_)) => {}
            (_, None) => {
                let message = format!("member {} left", member.name);
                self.purge_member(id);
                self.emit(context, EventKind::MemberRemoved, EventObject::Member(id), message);
            }
            (old, Some(new)) if old != new => {
                member.role = new;
                let message = format!("member {} is a {new} now", member.name);
                self.emit(context, EventKind::MemberRoleChanged, EventObject::Member(id), message);
            }
            (_, Some(_)) => {}
        }
    }

    /// Deletes a member and revokes its certificates.
    pub(super) fn purge_member(&mut self, id: MemberId) {
        self.members.remove(&id);
        self.revoke(Peer::Member(id));
        let others: Vec<MemberId> = self.members.values().map(|member| member.id).collect();
        for other in others {
            if let Some(member) = self.members.get_mut(&other).filter(|m| m.replaces == Some(id)) {
                member.replaces = None;
            }
        }
    }

    fn member_mut(&mut self, id: MemberId) -> Result<&mut Member, Rejection> {
        self.members.get_mut(&id).ok_or_else(|| Rejection::not_found(format!("member {id}")))
    }
}
