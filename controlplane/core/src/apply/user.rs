//! Users and join tokens.

use novacron_protocol::limits::{TOKENS_MAX, USERS_MAX};
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{ClusterId, HostId, Name, TokenId, UserId};

use super::{ApplyContext, check_limit};
use crate::command::{Actor, NewMember, NewToken, NewUser};
use crate::outcome::{ApplyResult, Outcome, Rejection, RejectionCode};
use crate::resources::event::{EventKind, EventObject};
use crate::resources::member::Member;
use crate::resources::token::Token;
use crate::resources::user::{Role, User};
use crate::state::{ClusterIdentity, State};

impl State {
    pub(super) fn initialise(
        &mut self,
        context: &mut ApplyContext,
        cluster: ClusterId,
        name: &Name,
        member: &NewMember,
        admin: &NewUser,
    ) -> ApplyResult {
        self.cluster =
            Some(ClusterIdentity { id: cluster, name: name.clone(), created_at: self.clock });
        self.members.insert(member.id, Member::first(member, self.clock));
        self.last_member = member.id;
        let message = format!("cluster {name} initialised with member {}", member.id);
        self.emit(context, EventKind::ClusterInitialised, EventObject::Cluster, message);
        self.create_user(context, admin)
    }

    pub(super) fn create_user(&mut self, context: &mut ApplyContext, new: &NewUser) -> ApplyResult {
        check_limit(self.users.len(), USERS_MAX, "users")?;
        if self.users.values().any(|user| user.name == new.name) {
            let message = format!("there is a user {} already", new.name);
            return Err(Rejection::new(RejectionCode::NameTaken, message).on("name"));
        }
        self.users.insert(
            new.id,
            User {
                id: new.id,
                name: new.name.clone(),
                role: new.role,
                secret: new.secret,
                created_at: self.clock,
            },
        );
        let message = format!("user {} may act as {}", new.name, new.role);
        self.emit(context, EventKind::UserCreated, EventObject::User(new.id), message);
        Ok(Outcome::User(new.id))
    }

    pub(super) fn delete_user(&mut self, context: &mut ApplyContext, id: UserId) -> ApplyResult {
        let user = self.users.get(&id).ok_or_else(|| Rejection::not_found(format!("user {id}")))?;
        let admins = self.users.values().filter(|user| user.role == Role::Admin).count();
        if user.role == Role::Admin && admins == 1 {
            return Err(Rejection::conflict(
                "the last admin cannot be deleted: nobody could undo it",
            ));
        }
        let message = format!("user {} deleted", user.name);
        self.users.remove(&id);
        self.emit(context, EventKind::UserDeleted, EventObject::User(id), message);
        Ok(Outcome::Done)
    }

    pub(super) fn create_token(
        &mut self,
        context: &mut ApplyContext,
        new: &NewToken,
    ) -> ApplyResult {
        let message = match new.replaces {
            None => format!("join token made for {} use(s)", new.uses),
            Some(id) => {
                let old = self.members.get(&id).filter(|_| new.role == JoinRole::Member);
                let missing =
                    || Rejection::not_found(format!("member {id} to replace")).on("replaces");
                let old = old.ok_or_else(missing)?;
                format!("join token made for a member that takes the place of {}", old.name)
            }
        };
        self.insert_token(context, new)?;
        self.emit(context, EventKind::TokenCreated, EventObject::Token(new.id), message);
        Ok(Outcome::Token(new.id))
    }

    /// A token with which `host`, and no other, comes back under its id.
    pub(super) fn allow_return(
        &mut self,
        context: &mut ApplyContext,
        new: &NewToken,
        host: HostId,
    ) -> ApplyResult {
        if new.role != JoinRole::Host {
            return Err(Rejection::new(RejectionCode::Invalid, "only hosts come back").on("role"));
        }
        let known = self.hosts.get(&host);
        let known = known.ok_or_else(|| Rejection::not_found(format!("host {host}")).on("host"))?;
        let message = format!("join token made for host {} to come back", known.name);
        self.insert_token(context, new)?;
        self.returns.insert(new.id, host);
        self.emit(context, EventKind::TokenCreated, EventObject::Token(new.id), message);
        Ok(Outcome::Token(new.id))
    }

    fn insert_token(&mut self, context: &ApplyContext, new: &NewToken) -> Result<(), Rejection> {
        let clock = self.clock;
        if self.tokens.len() >= TOKENS_MAX {
            let useful = |token: &&Token| !token.is_expired(clock) && token.uses_left > 0;
            let kept = self.tokens.values().filter(useful);
            self.tokens = kept.map(|token| (token.id, token.clone())).collect();
            let returns = self.returns.iter().filter(|(token, _)| self.tokens.contains_key(*token));
            self.returns = returns.map(|(token, host)| (*token, *host)).collect();
        }
        check_limit(self.tokens.len(), TOKENS_MAX, "tokens")?;
        let created_by = match &context.actor {
            Actor::User { name, .. } => Some(name.clone()),
            _ => None,
        };
        self.tokens.insert(
            new.id,
            Token {
                id: new.id,
                role: new.role,
                secret: new.secret,
                created_at: clock,
                created_by,
                expires_at: new.expires_at,
                uses_left: new.uses,
                replaces: new.replaces,
            },
        );
        Ok(())
    }

    pub(super) fn revoke_token(&mut self, context: &mut ApplyContext, id: TokenId) -> ApplyResult {
        if self.tokens.remove(&id).is_none() {
            return Err(Rejection::not_found(format!("token {id}")));
        }
        self.returns.remove(&id);
        self.emit(context, EventKind::TokenRevoked, EventObject::Token(id), "join token revoked");
        Ok(Outcome::Done)
    }
}
