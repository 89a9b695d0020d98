//! Logins, and the keys that sign their access tokens.

use std::net::IpAddr;

use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::limits::{LOGINS_PER_USER_MAX, USERS_MAX};
use novacron_protocol::version::Version;
use novacron_protocol::{Digest, Millis, ObjectId, Timestamp, UserId};
use serde::{Deserialize, Serialize};

use super::access::Credential;
use crate::store::{Object, Spec};

/// Lifetime of an access token.
pub const ACCESS_TOKEN_TTL: Millis = Millis(10 * 60 * 1000);
/// Lifetime of a password login. Refreshing does not extend it.
pub const PASSWORD_LOGIN_TTL: Millis = Millis(30 * 24 * 3600 * 1000);
/// Lifetime of an OIDC or LDAP login, and thus the longest delay before a change at the provider applies.
pub const EXTERNAL_LOGIN_TTL: Millis = Millis(12 * 3600 * 1000);
/// Time in which a login code must be used.
pub const LOGIN_CODE_TTL: Millis = Millis(10 * 60 * 1000);
/// Longest lifetime of a login that began with a code.
pub const CODE_LOGIN_TTL: Millis = Millis(12 * 3600 * 1000);
/// Time for which a login may issue credentials after its user has proved their identity.
pub const CONFIRMATION_TTL: Millis = Millis(15 * 60 * 1000);

/// A stored login. Deleting it revokes its access and refresh tokens.
pub type Login = Object<LoginSpec>;

/// The user and lifetime of a login.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoginSpec {
    pub user: UserId,
    /// The groups that the OIDC provider or LDAP directory last reported for the user.
    pub groups: Vec<String>,
    pub address: Option<IpAddr>,
    pub expires_at: Timestamp,
    /// Hashes of the only refresh token that is valid now.
    pub refresh: RefreshDigests,
    /// The credential that created this login's code. The login has its permissions and ends with it.
    pub parent: Option<Credential>,
    /// Whether `refresh` holds the hashes of a login code that has not been used yet.
    pub is_unused_code: bool,
}

/// BLAKE3 hashes of the two secrets in a refresh token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefreshDigests {
    /// Shared by all refresh tokens of a login. Distinguishes a reused token from a forged one.
    pub family: Digest,
    /// Replaced by each refresh.
    pub single_use: Digest,
}

/// The latest refresh and confirmation of a login.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoginStatus {
    pub refreshed_at: Option<Timestamp>,
    /// Hash of that request's token and idempotency key, which identifies its retries.
    pub attempt: Option<Digest>,
    /// When the user last repeated their password, or started the login without one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirmed_at: Option<Timestamp>,
}

impl LoginStatus {
    /// Whether the login may issue credentials at time `now`.
    pub fn is_confirmed(&self, now: Timestamp) -> bool {
        self.confirmed_at.is_some_and(|at| now < at + CONFIRMATION_TTL)
    }
}

impl Spec for LoginSpec {
    type Id = ObjectId;
    type Status = LoginStatus;
    type Key = UserId;
    const NOUN: &str = "login";
    const LIMIT: usize = USERS_MAX * LOGINS_PER_USER_MAX;
    const SINCE: Version = Version::FIRST;
    const IS_NAMED: bool = false;

    fn keys(login: &Login) -> Vec<UserId> {
        vec![login.spec.user]
    }
}

/// The keys for access tokens. The cluster's first login creates the first key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessTokenKeys {
    pub current: Option<AccessTokenKey>,
    /// Replaced keys whose tokens may not have expired yet, oldest first.
    pub retired: Vec<RetiredTokenKey>,
}

/// An Ed25519 key pair that signs access tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessTokenKey {
    pub id: ObjectId,
    pub public: [u8; 32],
    /// The private key in PKCS #8 format.
    pub private: Sealed,
}

/// The public half of a replaced [`AccessTokenKey`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetiredTokenKey {
    pub id: ObjectId,
    pub public: [u8; 32],
    pub expires_at: Timestamp,
}

impl AccessTokenKeys {
    /// Returns the public key with this id, if its signatures are accepted at time `now`.
    pub fn public(&self, id: ObjectId, now: Timestamp) -> Option<&[u8; 32]> {
        let current = self.current.as_ref().filter(|key| key.id == id);
        let retired = || self.retired.iter().find(|key| key.id == id && now < key.expires_at);
        current.map(|key| &key.public).or_else(|| retired().map(|key| &key.public))
    }
}

/// Identifies an encrypted credential in the cluster state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CredentialSlot {
    Password(UserId),
    Totp(UserId),
    SigningKey,
}
