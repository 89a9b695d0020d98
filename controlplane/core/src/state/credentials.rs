//! Queries on logins, API tokens and other credentials.

use novacron_protocol::identity::access::TokenScope;
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::{Name, Timestamp, UserId};

use super::State;
use crate::resources::identity::access::{Credential, Permissions, Principal};
use crate::resources::identity::api_token::ApiToken;
use crate::resources::identity::login::{AccessTokenKeys, CredentialSlot, Login};
use crate::resources::user::UserKind;
use crate::store::{DEFAULT_PROJECT, name_with_id_suffix};

/// The reason why a login or API token authenticates nobody.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CredentialError {
    #[error("the credential is unknown or revoked")]
    Unknown,
    #[error("the credential has expired")]
    Expired,
    #[error("the user is disabled")]
    Disabled,
}

impl State {
    /// Returns the identity that `credential` has at time `now`. The caller must have verified
    /// that the client holds the credential.
    ///
    /// # Errors
    /// If the credential is unknown or expired, or its user is disabled.
    pub fn principal(
        &self,
        credential: Credential,
        now: Timestamp,
    ) -> Result<Principal, CredentialError> {
        let (user, mut groups, scope, expires_at) = match credential {
            Credential::Login(id) => {
                let login = &self.resources.logins.get(id).ok_or(CredentialError::Unknown)?.spec;
                if let Some(parent) = login.parent {
                    if login.expires_at <= now {
                        return Err(CredentialError::Expired);
                    }
                    // A parent has no parent, so this recursion is one level deep.
                    let parent = self.principal(parent, now)?;
                    let expires_at = parent.expires_at.into_iter().chain([login.expires_at]).min();
                    return Ok(Principal { credential, expires_at, ..parent });
                }
                (login.user, login.groups.clone(), TokenScope::default(), Some(login.expires_at))
            }
            Credential::ApiToken(id) => {
                let token = self.resources.api_tokens.get(id).ok_or(CredentialError::Unknown)?;
                (token.spec.user, Vec::new(), token.spec.scope.clone(), token.spec.expires_at)
            }
            Credential::Peer(cluster) => return self.peer_principal(cluster),
            Credential::Delegated(user) => (user, Vec::new(), TokenScope::default(), None),
        };
        if expires_at.is_some_and(|at| at <= now) {
            return Err(CredentialError::Expired);
        }
        let stored = self.user(user).ok_or(CredentialError::Unknown)?;
        if stored.spec.disabled {
            return Err(CredentialError::Disabled);
        }
        groups.extend_from_slice(&stored.spec.groups);
        Ok(Principal {
            user,
            name: stored.meta.name.clone(),
            groups,
            scope,
            credential,
            expires_at,
            token_expires_at: expires_at.filter(|_| matches!(credential, Credential::ApiToken(_))),
            delegated: Permissions::NONE,
        })
    }

    /// Returns the id and name of an OIDC or LDAP user. A new user gets `new_id` and the `preferred` name,
    /// with a suffix if that is taken.
    ///
    /// Matches users by `kind` only, because a provider may let users choose names.
    pub fn external_user(
        &self,
        kind: &UserKind,
        new_id: UserId,
        preferred: &Name,
    ) -> (UserId, Name) {
        if let Some(user) = self.users().find(|user| user.spec.kind == *kind) {
            return (user.meta.id, user.meta.name.clone());
        }
        match self.resources.users.by_name(DEFAULT_PROJECT, preferred) {
            Some(_) => (new_id, name_with_id_suffix(preferred, new_id.as_bytes())),
            None => (new_id, preferred.clone()),
        }
    }

    /// A user's logins, including expired ones that have not been removed yet.
    pub fn logins_of(&self, user: UserId) -> impl Iterator<Item = &Login> {
        self.resources.logins.with_key(&user)
    }

    /// A user's API tokens, including expired ones that have not been removed yet.
    pub fn api_tokens_of(&self, user: UserId) -> impl Iterator<Item = &ApiToken> {
        self.resources.api_tokens.with_key(&user)
    }

    pub fn access_token_keys(&self) -> &AccessTokenKeys {
        &self.access_token_keys
    }

    /// All password hashes and TOTP seeds, and the private key that signs access tokens.
    pub fn sealed_credentials(&self) -> impl Iterator<Item = (CredentialSlot, &Sealed)> {
        let of_users = self.users().flat_map(|user| {
            let (id, status) = (user.meta.id, &user.status);
            let password = status.password.as_ref().map(|it| (CredentialSlot::Password(id), it));
            let seed = status.totp.as_ref().map(|it| (CredentialSlot::Totp(id), &it.seed));
            password.into_iter().chain(seed)
        });
        let key = self.access_token_keys.current.as_ref();
        of_users.chain(key.map(|key| (CredentialSlot::SigningKey, &key.private)))
    }
}
