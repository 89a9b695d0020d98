//! Rules for starting, refreshing and ending logins, and for their signing keys.

use std::net::IpAddr;

use novacron_protocol::limits::LOGINS_PER_USER_MAX;
use novacron_protocol::{Digest, Name, ObjectId, Timestamp, UserId};

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::command::{LoginCommand, LoginProof, NewLogin};
use crate::outcome::{ApplyResult, Outcome, Rejection, RejectionCode};
use crate::resources::event::EventKind;
use crate::resources::identity::access::Credential;
use crate::resources::identity::login::{
    ACCESS_TOKEN_TTL, AccessTokenKey, CODE_LOGIN_TTL, EXTERNAL_LOGIN_TTL, LOGIN_CODE_TTL, Login,
    LoginSpec, PASSWORD_LOGIN_TTL, RefreshDigests, RetiredTokenKey,
};
use crate::resources::user::{User, UserKind, UserSpec};
use crate::resources::{ResourceId, ResourceKind};
use crate::store::Manifest;

/// Maximum number of replaced signing keys that still verify access tokens.
const RETIRED_KEYS_MAX: usize = 8;
/// Maximum number of login codes, used or not, that one credential has at a time.
const CODES_PER_PARENT_MAX: usize = 16;

impl Lifecycle for LoginSpec {
    fn create(_: &mut Transaction<'_>, _: &Manifest<Self>) -> ApplyResult {
        Err(Rejection::unsupported("a login is created only by logging in"))
    }

    fn update(tx: &mut Transaction<'_>, old: &Login, new: &Manifest<Self>) -> ApplyResult {
        tx.relabel(old, new)
    }

    fn delete(tx: &mut Transaction<'_>, login: &Login) -> ApplyResult {
        let message = format!("login of {} ended", tx.resources.users.require(login.spec.user)?);
        tx.end_login(login.meta.id, message);
        Ok(Outcome::Done)
    }
}

impl Transaction<'_> {
    pub(crate) fn execute_login(&mut self, command: &LoginCommand) -> ApplyResult {
        use LoginCommand as C;
        if let Some(sealed) = command.sealed() {
            self.check_sealed(sealed)?;
        }
        match command {
            C::CreateUser { user, credential, expires_at } => {
                self.create_user(user, credential, *expires_at)
            }
            C::RecoverAdmin(admin) => self.replace_admin(admin),
            C::SetPassword { user, revision, hash, keep } => {
                self.set_password(*user, *revision, hash, *keep)
            }
            C::BeginTotp { user, seed } => self.begin_totp(*user, seed),
            C::ConfirmTotp { user, revision, step } => self.confirm_totp(*user, *revision, *step),
            C::RemoveTotp { user, revision } => self.remove_totp(*user, *revision),
            C::Start(new) => self.start_login(new),
            C::Refresh { login, presented, next, attempt } => {
                self.refresh_login(*login, presented, *next, *attempt)
            }
            C::CreateCode { login, parent, code } => self.create_code(*login, *parent, *code),
            C::RedeemCode { login, code, refresh, address } => {
                self.redeem_code(*login, code, *refresh, *address)
            }
            C::Confirm { login, revision } => self.confirm_login(*login, *revision),
            C::CreateKey(key) => {
                self.access_token_keys.current.get_or_insert_with(|| key.clone());
                Ok(Outcome::Done)
            }
            C::RotateKey { key, immediate } => Ok(self.rotate_access_token_key(key, *immediate)),
        }
    }

    fn start_login(&mut self, new: &NewLogin) -> ApplyResult {
        let NewLogin { id, address, refresh, .. } = *new;
        if self.resources.logins.get(id).is_some() {
            return Err(conflict!("login id {id} is in use"));
        }
        let (user, groups, ttl) = match &new.proof {
            LoginProof::Password { revision, totp_step } => {
                self.accept_password(new.user, *revision, *totp_step)?;
                (new.user, Vec::new(), PASSWORD_LOGIN_TTL)
            }
            LoginProof::Oidc { issuer, subject, name, groups } => {
                let kind = UserKind::Oidc { issuer: issuer.clone(), subject: subject.clone() };
                let user = self.admit_external_user(new.user, kind, name, groups)?;
                (user, groups.clone(), EXTERNAL_LOGIN_TTL)
            }
            LoginProof::Ldap { subject, name, groups, revision, totp_step } => {
                let kind = UserKind::Ldap { subject: subject.clone() };
                let (known, _) = self.external_user(&kind, new.user, name);
                if self.user(known).is_some() {
                    self.accept_password(known, *revision, *totp_step)?;
                }
                let user = self.admit_external_user(new.user, kind, name, groups)?;
                (user, groups.clone(), EXTERNAL_LOGIN_TTL)
            }
        };
        self.prune_logins(user);
        let message = format!("{} logged in", self.resources.users.require(user)?);
        let spec = LoginSpec {
            user,
            groups,
            address,
            expires_at: self.clock + ttl,
            refresh,
            parent: None,
            is_unused_code: false,
        };
        let outcome = self.create(&Manifest::unnamed(id, spec), message)?;
        // An OIDC user has no password to repeat.
        if matches!(new.proof, LoginProof::Oidc { .. }) {
            self.set_confirmed(id, Some(self.clock));
        }
        Ok(outcome)
    }

    fn confirm_login(&mut self, id: ObjectId, revision: u64) -> ApplyResult {
        let user = self.resources.logins.require(id)?.spec.user;
        check_enabled(self.password_user(user, Some(revision))?)?;
        self.set_confirmed(id, Some(self.clock));
        Ok(Outcome::Stored(ResourceId::Login(id)))
    }

    fn set_confirmed(&mut self, id: ObjectId, at: Option<Timestamp>) {
        self.modify::<LoginSpec, _>(id, |_, status| status.confirmed_at = at);
    }

    fn create_code(
        &mut self,
        id: ObjectId,
        parent: Credential,
        code: RefreshDigests,
    ) -> ApplyResult {
        let now = self.clock;
        let creator = self.principal(parent, now).map_err(|error| conflict!("{error}"))?;
        let confirmed_at = match parent {
            Credential::Login(login) => {
                let login = self.resources.logins.require(login)?;
                if login.spec.parent.is_some() {
                    return Err(conflict!(
                        "a login that began with a code cannot create another code"
                    ));
                }
                // Otherwise a stolen login could confirm itself by way of a code.
                login.status.confirmed_at
            }
            Credential::ApiToken(_) | Credential::Peer(_) | Credential::Delegated(_) => Some(now),
        };
        let (user, name) = (creator.user, creator.name);
        let (active, mut removed): (Vec<&Login>, Vec<&Login>) = self
            .logins_of(user)
            .partition(|login| self.principal(Credential::Login(login.meta.id), now).is_ok());
        // A restricted token must not be able to end the user's other logins.
        let own = active.iter().copied().filter(|login| login.spec.parent == Some(parent));
        if own.clone().count() >= CODES_PER_PARENT_MAX || active.len() >= LOGINS_PER_USER_MAX {
            let oldest = own.min_by_key(|login| login.meta.generation);
            removed.push(oldest.ok_or_else(|| conflict!("user {name} has too many logins"))?);
        }
        let removed: Vec<ObjectId> = removed.iter().map(|login| login.meta.id).collect();
        self.remove_logins(user, |login| removed.contains(&login.meta.id));
        let spec = LoginSpec {
            user,
            groups: Vec::new(),
            address: None,
            expires_at: now + LOGIN_CODE_TTL,
            refresh: code,
            parent: Some(parent),
            is_unused_code: true,
        };
        let outcome =
            self.create(&Manifest::unnamed(id, spec), format!("user {name} created a login code"))?;
        self.set_confirmed(id, confirmed_at);
        Ok(outcome)
    }

    fn redeem_code(
        &mut self,
        id: ObjectId,
        code: &RefreshDigests,
        refresh: RefreshDigests,
        address: Option<IpAddr>,
    ) -> ApplyResult {
        let (login, now) = (&self.resources.logins.require(id)?.spec, self.clock);
        if !login.is_unused_code
            || !login.refresh.single_use.matches(&code.single_use)
            || self.principal(Credential::Login(id), now).is_err()
        {
            return Err(conflict!("the login code is invalid, used or expired"));
        }
        self.modify::<LoginSpec, _>(id, |spec, _| {
            spec.is_unused_code = false;
            spec.refresh = refresh;
            spec.address = address;
            spec.expires_at = now + CODE_LOGIN_TTL;
        });
        Ok(Outcome::Stored(ResourceId::Login(id)))
    }

    /// Checks that verified credentials are still current, and consumes the TOTP code.
    fn accept_password(
        &mut self,
        id: UserId,
        revision: u64,
        step: Option<u64>,
    ) -> Result<(), Rejection> {
        let user = self.password_user(id, Some(revision))?;
        check_enabled(user)?;
        let Some(mut totp) = user.status.confirmed_totp().cloned() else { return Ok(()) };
        if step <= totp.last_step {
            return Err(conflict!("{user} needs an unused TOTP code; wait for the next one"));
        }
        totp.last_step = step;
        self.modify::<UserSpec, _>(id, |_, status| status.totp = Some(totp));
        Ok(())
    }

    /// Finds or creates the user of `kind`, and stores their current groups.
    fn admit_external_user(
        &mut self,
        id: UserId,
        kind: UserKind,
        name: &Name,
        groups: &[String],
    ) -> Result<UserId, Rejection> {
        let (id, name) = self.external_user(&kind, id, name);
        if let Some(user) = self.user(id).filter(|user| user.spec.kind == kind) {
            check_enabled(user)?;
            // The user's other logins must not keep a group that the provider has withdrawn.
            for other in self.resources.logins.ids_with_key(&id) {
                self.modify::<LoginSpec, _>(other, |spec, _| spec.groups = groups.to_vec());
            }
            return Ok(id);
        }
        let spec = UserSpec { kind, ..UserSpec::local(None) };
        UserSpec::create(self, &Manifest::new(id, name, spec)).map(|_| id)
    }

    /// Removes a user's expired logins and, at the limit, the least recently refreshed one.
    fn prune_logins(&mut self, user: UserId) {
        let now = self.clock;
        self.remove_logins(user, |login| login.spec.expires_at <= now);
        if self.logins_of(user).count() >= LOGINS_PER_USER_MAX {
            let last_used = |it: &&Login| it.status.refreshed_at.unwrap_or(it.meta.created_at);
            let oldest = self.logins_of(user).min_by_key(last_used).map(|login| login.meta.id);
            self.remove_logins(user, |login| Some(login.meta.id) == oldest);
        }
    }

    fn refresh_login(
        &mut self,
        id: ObjectId,
        presented: &RefreshDigests,
        next: Digest,
        attempt: Option<Digest>,
    ) -> ApplyResult {
        let (login, now) = (self.resources.logins.require(id)?, self.clock);
        if !login.spec.refresh.family.matches(&presented.family)
            || login.spec.is_unused_code
            || login.spec.expires_at <= now
        {
            return Err(Rejection::not_found(login));
        }
        let is_retry = attempt.is_some() && attempt == login.status.attempt;
        if !is_retry && !login.spec.refresh.single_use.matches(&presented.single_use) {
            let user = self.resources.users.require(login.spec.user)?;
            let message = format!("login of {user} ended: its refresh token was reused");
            self.end_login(id, message.clone());
            return Err(Rejection::new(RejectionCode::TokenUsedUp, message));
        }
        self.modify::<LoginSpec, _>(id, |spec, status| {
            spec.refresh.single_use = next;
            (status.refreshed_at, status.attempt) = (Some(now), attempt);
        });
        Ok(Outcome::Stored(ResourceId::Login(id)))
    }

    fn end_login(&mut self, id: ObjectId, message: String) {
        self.emit(EventKind::Deleted(ResourceKind::Login), ResourceId::Login(id), message);
        self.resources.logins.remove(id);
    }

    /// Removes the matching logins of a user, without events.
    pub(crate) fn remove_logins(&mut self, user: UserId, matches: impl Fn(&Login) -> bool) {
        let matching = self.logins_of(user).filter(|login| matches(login));
        for id in matching.map(|login| login.meta.id).collect::<Vec<_>>() {
            self.resources.logins.remove(id);
        }
    }

    fn rotate_access_token_key(&mut self, key: &AccessTokenKey, immediate: bool) -> Outcome {
        let now = self.clock;
        let keys = &mut self.access_token_keys;
        if let Some(AccessTokenKey { id, public, .. }) = keys.current.replace(key.clone()) {
            keys.retired.push(RetiredTokenKey { id, public, expires_at: now + ACCESS_TOKEN_TTL });
        }
        keys.retired.retain(|key| !immediate && now < key.expires_at);
        if keys.retired.len() > RETIRED_KEYS_MAX {
            keys.retired.remove(0);
        }
        self.emit(EventKind::LoginKeyRotated, None, "signing key of access tokens rotated");
        Outcome::Done
    }
}

fn check_enabled(user: &User) -> Result<(), Rejection> {
    if user.spec.disabled { Err(conflict!("{user} is disabled")) } else { Ok(()) }
}
