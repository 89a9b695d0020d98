//! Rules for users, their passwords and their second factors.

use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::{ObjectId, Timestamp, UserId};

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::command::{FirstCredential, NewUser};
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::event::EventKind;
use crate::resources::user::{Role, TotpFactor, User, UserKind, UserSpec, UserStatus};
use crate::resources::{ResourceId, ResourceKind};
use crate::store::{DEFAULT_PROJECT, Manifest};

impl Lifecycle for UserSpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        let role = new.spec.role.map(|role| format!(" with role {role}")).unwrap_or_default();
        tx.create(new, format!("user {} created{role}", new.name))
    }

    fn update(tx: &mut Transaction<'_>, old: &User, new: &Manifest<Self>) -> ApplyResult {
        if new.spec.kind != old.spec.kind {
            return Err(Rejection::invalid("kind", format!("cannot change the kind of {old}")));
        }
        if !new.spec.is_enabled_admin() {
            tx.check_not_last_admin(old, if new.spec.disabled { "disabled" } else { "demoted" })?;
        }
        let summary = if new.spec.disabled {
            tx.remove_logins(new.id, |_| true);
            tx.revoke_tokens_issued_by(old)?;
            "it is disabled".to_owned()
        } else if let Some(role) = new.spec.role {
            format!("its role is {role}")
        } else {
            "it has no built-in role".to_owned()
        };
        Ok(tx.replace(old, new, format!("user {} updated; {summary}", new.name)))
    }

    fn delete(tx: &mut Transaction<'_>, user: &User) -> ApplyResult {
        tx.check_not_last_admin(user, "deleted")?;
        tx.revoke_tokens_issued_by(user)?;
        Ok(tx.delete_user(user))
    }
}

impl Transaction<'_> {
    pub(super) fn create_user(
        &mut self,
        new: &Manifest<UserSpec>,
        credential: &FirstCredential,
        expires_at: Option<Timestamp>,
    ) -> ApplyResult {
        let outcome = UserSpec::create(self, new)?;
        match credential {
            FirstCredential::ApiToken(secret) => {
                self.put_initial_token(new.id, *secret, expires_at);
            }
            FirstCredential::Password(hash) => {
                self.modify::<UserSpec, _>(new.id, |_, it| it.password = Some(hash.clone()));
            }
        }
        Ok(outcome)
    }

    /// Creates an administrator with one API token, in place of any user of the same name.
    pub(super) fn replace_admin(&mut self, admin: &NewUser) -> ApplyResult {
        let NewUser { id, name, secret } = admin;
        if self.user(*id).is_some_and(|user| user.meta.name != *name) {
            return Err(conflict!("user id {id} is in use"));
        }
        if let Some(old) = self.resources.users.by_name(DEFAULT_PROJECT, name).cloned() {
            self.delete_user(&old);
        }
        let manifest = Manifest::new(*id, name.clone(), UserSpec::local(Some(Role::Admin)));
        self.create_user(&manifest, &FirstCredential::ApiToken(*secret), None)
    }

    fn delete_user(&mut self, user: &User) -> Outcome {
        self.remove_logins(user.meta.id, |_| true);
        self.remove_api_tokens(user.meta.id, |_| true);
        self.remove_bindings_of(user.meta.id);
        self.delete(user)
    }

    pub(super) fn check_not_last_admin(&self, user: &User, change: &str) -> Result<(), Rejection> {
        let is_admin = |user: &&User| user.spec.is_enabled_admin();
        if is_admin(&user) && self.users().filter(is_admin).count() == 1 {
            return Err(conflict!("the last admin cannot be {change}; create another admin first"));
        }
        Ok(())
    }

    pub(super) fn set_password(
        &mut self,
        id: UserId,
        revision: u64,
        hash: &Sealed,
        keep: Option<ObjectId>,
    ) -> ApplyResult {
        let user = self.password_user(id, Some(revision))?;
        if user.spec.kind != UserKind::Local {
            return Err(conflict!("the password of {user} can be changed only in the directory"));
        }
        let message = format!("password of {user} set");
        self.remove_logins(id, |login| Some(login.meta.id) != keep);
        Ok(self.change_credentials(id, message, |status| status.password = Some(hash.clone())))
    }

    pub(super) fn begin_totp(&mut self, id: UserId, seed: &Sealed) -> ApplyResult {
        let user = self.password_user(id, None)?;
        if user.status.confirmed_totp().is_some() {
            return Err(conflict!("{user} already uses TOTP; remove it first"));
        }
        let message = format!("TOTP enrolment of {user} started");
        let totp = TotpFactor { seed: seed.clone(), last_step: None };
        Ok(self.change_credentials(id, message, |status| status.totp = Some(totp)))
    }

    pub(super) fn confirm_totp(&mut self, id: UserId, revision: u64, step: u64) -> ApplyResult {
        let user = self.password_user(id, Some(revision))?;
        let Some(TotpFactor { seed, last_step: None }) = user.status.totp.clone() else {
            return Err(conflict!("{user} has no TOTP enrolment to confirm"));
        };
        let message = format!("TOTP enabled for {user}");
        let totp = TotpFactor { seed, last_step: Some(step) };
        Ok(self.change_credentials(id, message, |status| status.totp = Some(totp)))
    }

    pub(super) fn remove_totp(&mut self, id: UserId, revision: u64) -> ApplyResult {
        let user = self.password_user(id, Some(revision))?;
        if user.status.totp.is_none() {
            return Ok(Outcome::Done);
        }
        let message = format!("TOTP removed from {user}");
        Ok(self.change_credentials(id, message, |status| status.totp = None))
    }

    /// Returns a local or LDAP user, if their credentials still have the given revision.
    pub(super) fn password_user(
        &self,
        id: UserId,
        revision: Option<u64>,
    ) -> Result<&User, Rejection> {
        let user = self.resources.users.require(id)?;
        if !matches!(user.spec.kind, UserKind::Local | UserKind::Ldap { .. }) {
            return Err(conflict!(
                "{user} does not log in with a password, so has none and no TOTP"
            ));
        }
        if revision.is_some_and(|revision| revision != user.status.revision) {
            return Err(conflict!("the credentials of {user} changed during the request"));
        }
        Ok(user)
    }

    fn change_credentials(
        &mut self,
        id: UserId,
        message: String,
        change: impl FnOnce(&mut UserStatus),
    ) -> Outcome {
        self.modify::<UserSpec, _>(id, |_, status| {
            change(status);
            status.revision += 1;
        });
        self.emit(EventKind::Updated(ResourceKind::User), ResourceId::User(id), message);
        Outcome::Done
    }
}
