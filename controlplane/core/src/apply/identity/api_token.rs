//! Rules for creating and revoking API tokens.

use novacron_protocol::identity::access::TokenScope;
use novacron_protocol::limits::API_TOKENS_PER_USER_MAX;
use novacron_protocol::{Digest, ObjectId, Timestamp, UserId};

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome, Rejection, RejectionCode};
use crate::resources::event::EventKind;
use crate::resources::identity::api_token::{ApiToken, ApiTokenSpec};
use crate::resources::{ResourceId, ResourceKind};
use crate::state::State;
use crate::store::Manifest;

impl Lifecycle for ApiTokenSpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        let (Self { name, scope, .. }, now) = (&new.spec, tx.clock);
        let user = tx.resources.users.require(new.spec.user)?;
        // A token would keep working after the provider has removed the user.
        if user.spec.kind.is_external() {
            return Err(conflict!("external {user} cannot have API tokens; use a service account"));
        }
        if let Some(project) = &scope.project
            && State::project(tx, project.as_str()).is_none()
        {
            return Err(Rejection::not_found(format!("project {project}")));
        }
        if let Some(role) = &scope.role
            && tx.role_permissions(role).is_none()
        {
            return Err(Rejection::not_found(format!("role {role}")));
        }
        let valid: Vec<_> =
            tx.api_tokens_of(user.meta.id).filter(|it| !it.spec.is_expired(now)).collect();
        if valid.iter().any(|token| token.spec.name == *name) {
            let message = format!("{user} already has an API token named {name}");
            return Err(Rejection::new(RejectionCode::NameTaken, message).on("name"));
        }
        if valid.len() >= API_TOKENS_PER_USER_MAX {
            let message = format!("{user} already has {API_TOKENS_PER_USER_MAX} API tokens");
            return Err(Rejection::new(RejectionCode::LimitReached, message));
        }
        let message = format!("API token {name} of {user} created");
        let outcome = tx.create(new, message)?;
        tx.remove_api_tokens(new.spec.user, |it| it.meta.id != new.id && it.spec.is_expired(now));
        Ok(outcome)
    }

    fn update(tx: &mut Transaction<'_>, old: &ApiToken, new: &Manifest<Self>) -> ApplyResult {
        tx.relabel(old, new)
    }

    fn delete(tx: &mut Transaction<'_>, token: &ApiToken) -> ApplyResult {
        let (id, user) = (token.meta.id, tx.resources.users.require(token.spec.user)?);
        let has_all_rights =
            |it: &ApiToken| it.spec.scope == TokenScope::default() && !it.spec.is_expired(tx.clock);
        if user.status.password.is_none()
            && has_all_rights(token)
            && !tx.api_tokens_of(user.meta.id).any(|it| it.meta.id != id && has_all_rights(it))
        {
            tx.check_not_last_admin(user, "left without a password or unscoped API token")?;
        }
        let message = format!("API token {} of {user} revoked", token.spec.name);
        tx.emit(EventKind::Deleted(ResourceKind::ApiToken), ResourceId::ApiToken(id), message);
        tx.resources.api_tokens.remove(id);
        Ok(Outcome::Done)
    }
}

impl Transaction<'_> {
    /// Stores the first API token of a new user.
    pub(crate) fn put_initial_token(
        &mut self,
        user: UserId,
        secret: Digest,
        expires_at: Option<Timestamp>,
    ) {
        let name = "initial".parse().expect("the name is valid");
        let spec = ApiTokenSpec { user, name, secret, scope: TokenScope::default(), expires_at };
        let id = ObjectId::from_uuid(user.as_uuid());
        self.put(self.new_object(Manifest::unnamed(id, spec)));
    }

    /// Removes the matching API tokens of a user, without events.
    pub(crate) fn remove_api_tokens(&mut self, user: UserId, matches: impl Fn(&ApiToken) -> bool) {
        let matching = self.api_tokens_of(user).filter(|token| matches(token));
        for id in matching.map(|token| token.meta.id).collect::<Vec<_>>() {
            self.resources.api_tokens.remove(id);
        }
    }
}
