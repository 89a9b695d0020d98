//! Members and their part in Raft.
//!
//! The Raft configuration is changed by the leader's membership loop, through Raft's own entries;
//! applying one brings the roles here in line with it.

use novacron_protocol::version::Version;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{LogIndex, MemberId, Millis, Timestamp};

use super::Context;
use crate::command::Actor;
use crate::event::{EventKind, Object};
use crate::member::{Member, MemberRole};
use crate::operation::Subject;
use crate::outcome::{Applied, Outcome, Refusal};
use crate::state::State;

/// Who votes and who learns after a configuration entry, both sorted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Configuration {
    pub voters: Vec<MemberId>,
    pub learners: Vec<MemberId>,
}

impl State {
    /// Applies the Raft configuration entry at `index`. A member that was in the group and is in no
    /// part of the configuration any more is forgotten, and its key revoked.
    ///
    /// # Panics
    /// As [`State::apply`].
    pub fn apply_configuration(&mut self, index: LogIndex, configuration: &Configuration) {
        self.advance(index);
        let mut context = Context { actor: Actor::System, ordinal: 0 };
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
        // Of fewer voters fewer have to hold an image.
        let imports = self.open_operations().filter_map(|operation| match operation.subject {
            Subject::Image(image) => Some(image),
            _ => None,
        });
        for image in imports.collect::<Vec<_>>() {
            self.settle_image(&mut context, image);
        }
    }

    pub(super) fn remove_member(&mut self, context: &mut Context, id: MemberId) -> Applied {
        let left = self.voters_without(id);
        let member = self.member_mut(id)?;
        let name = member.name.clone();
        match member.role {
            MemberRole::Leaving => return Ok(Outcome::Member(id)),
            MemberRole::Voter if left.all == 0 => {
                return Err(Refusal::conflict("the last voter cannot be removed"));
            }
            MemberRole::Voter if !left.can_go_on() => {
                let message = format!(
                    "without member {name} only {} of {} voters are heard, and nothing could be \
                     changed any more",
                    left.heard, left.all
                );
                return Err(Refusal::conflict(message));
            }
            // The Raft group has nothing to say to it.
            MemberRole::Joining => {
                self.forget_member(id);
                let message = format!("member {name} is removed before it took part");
                self.emit(context, EventKind::MemberRemoved, Object::Member(id), message);
                return Ok(Outcome::Member(id));
            }
            MemberRole::Voter | MemberRole::Learner => member.role = MemberRole::Leaving,
        }
        let message = match context.actor {
            Actor::System => format!("member {name} was silent for too long: it is taken out"),
            _ => format!("member {name} is to be removed"),
        };
        self.emit(context, EventKind::MemberRoleChanged, Object::Member(id), message);
        Ok(Outcome::Member(id))
    }

    /// Members that are unknown or unchanged are passed over: the report may be older than the state.
    pub(super) fn note_silence(
        &mut self,
        context: &mut Context,
        members: &[(MemberId, Option<Timestamp>)],
    ) -> Applied {
        for (id, since) in members {
            let Some(member) = self.members.get_mut(id) else { continue };
            if member.silent_since.is_some() == since.is_some() {
                continue;
            }
            member.silent_since = *since;
            let (kind, what) = match since {
                Some(_) => (EventKind::MemberSilent, "is not heard any more"),
                None => (EventKind::MemberHeard, "is heard again"),
            };
            let message = format!("member {} {what}", member.name);
            self.emit(context, kind, Object::Member(*id), message);
        }
        Ok(Outcome::Done)
    }

    pub(super) fn set_autopilot(
        &mut self,
        context: &mut Context,
        remove_dead_after: Option<Millis>,
    ) -> Applied {
        if self.remove_dead_after == remove_dead_after {
            return Ok(Outcome::Done);
        }
        self.remove_dead_after = remove_dead_after;
        let message = match remove_dead_after {
            Some(span) => format!("members that are silent for {} s are taken out", span.0 / 1000),
            None => "no member is taken out unless somebody asks for it".to_owned(),
        };
        self.emit(context, EventKind::AutopilotChanged, Object::Cluster, message);
        Ok(Outcome::Done)
    }

    pub(super) fn upgrade(&mut self, context: &mut Context, to: Version) -> Outcome {
        if to > self.version {
            self.version = to;
            let message = format!("all members speak {to}; none can go back to an older release");
            self.emit(context, EventKind::ClusterUpgraded, Object::Cluster, message);
        }
        Outcome::Done
    }

    pub(super) fn transfer_lead(&mut self, context: &mut Context, to: Option<MemberId>) -> Applied {
        let Some(id) = to else {
            let message = "another member is asked to lead";
            self.emit(context, EventKind::LeadTransfer, Object::Cluster, message);
            return Ok(Outcome::Done);
        };
        let Member { name, role, silent_since, .. } = self.member_mut(id)?.clone();
        if role != MemberRole::Voter {
            return Err(Refusal::conflict(format!("member {name} is {role}: it cannot lead")));
        }
        if silent_since.is_some() {
            let message = format!("member {name} is not heard: it cannot take the lead");
            return Err(Refusal::conflict(message));
        }
        let message = format!("member {name} is asked to lead");
        self.emit(context, EventKind::LeadTransfer, Object::Member(id), message);
        Ok(Outcome::Member(id))
    }

    fn set_role(&mut self, context: &mut Context, id: MemberId, role: Option<MemberRole>) {
        let Some(member) = self.members.get_mut(&id) else { return };
        match (member.role, role) {
            // Not in the group yet, or not out of it.
            (MemberRole::Joining, None) | (MemberRole::Leaving, Some(_)) => {}
            (_, None) => {
                let message = format!("member {} left", member.name);
                self.forget_member(id);
                self.emit(context, EventKind::MemberRemoved, Object::Member(id), message);
            }
            (old, Some(new)) if old != new => {
                member.role = new;
                let message = format!("member {} is a {new} now", member.name);
                self.emit(context, EventKind::MemberRoleChanged, Object::Member(id), message);
            }
            (_, Some(_)) => {}
        }
    }

    /// Removes the last trace of a member but that it is refused from now on.
    pub(super) fn forget_member(&mut self, id: MemberId) {
        self.members.remove(&id);
        self.revoke(Peer::Member(id));
        let heirs: Vec<MemberId> = self.members.values().map(|member| member.id).collect();
        for heir in heirs {
            if let Some(member) = self.members.get_mut(&heir).filter(|m| m.replaces == Some(id)) {
                member.replaces = None;
            }
        }
    }

    fn member_mut(&mut self, id: MemberId) -> Result<&mut Member, Refusal> {
        self.members.get_mut(&id).ok_or_else(|| Refusal::not_found(format!("member {id}")))
    }
}
