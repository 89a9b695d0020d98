//! Commands that change logins and credentials.

use std::net::IpAddr;

use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::version::Version;
use novacron_protocol::{Digest, Name, ObjectId, Timestamp, UserId};
use serde::{Deserialize, Serialize};

use crate::resources::identity::access::Credential;
use crate::resources::identity::login::{AccessTokenKey, RefreshDigests};
use crate::resources::user::UserSpec;
use crate::store::Manifest;

/// A change to logins or credentials.
///
/// A command with a `revision` is rejected unless that is the revision in the user's status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoginCommand {
    /// Creates a user together with their first credential.
    CreateUser {
        user: Box<Manifest<UserSpec>>,
        credential: FirstCredential,
        /// When the credential expires, if it is an API token.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expires_at: Option<Timestamp>,
    },
    /// Creates an administrator. Deletes any user of the same name, with all their credentials.
    RecoverAdmin(NewUser),
    /// Replaces a password hash, and ends all of the user's logins except `keep`.
    SetPassword {
        user: UserId,
        revision: u64,
        hash: Sealed,
        keep: Option<ObjectId>,
    },
    /// Stores a TOTP seed, which has no effect until it is confirmed.
    BeginTotp {
        user: UserId,
        seed: Sealed,
    },
    /// Enables TOTP, after the user has presented the code of time step `step`.
    ConfirmTotp {
        user: UserId,
        revision: u64,
        step: u64,
    },
    RemoveTotp {
        user: UserId,
        revision: u64,
    },
    Start(Box<NewLogin>),
    /// Replaces the single-use secret of a login's refresh token by `next`.
    ///
    /// If `presented` was used before, the login ends, unless `attempt` shows that this is a retry
    /// of the latest refresh (RFC 9700 section 4.14.2).
    Refresh {
        login: ObjectId,
        presented: RefreshDigests,
        next: Digest,
        attempt: Option<Digest>,
    },
    /// Stores the key that signs access tokens, unless the cluster has one.
    CreateKey(AccessTokenKey),
    /// Replaces the key that signs access tokens. Earlier tokens stay valid unless `immediate`.
    RotateKey {
        key: AccessTokenKey,
        immediate: bool,
    },
    /// Stores a one-time code that starts a login with the permissions of `parent`.
    CreateCode {
        login: ObjectId,
        parent: Credential,
        code: RefreshDigests,
    },
    /// Uses up a login code, and gives its login a first refresh token.
    RedeemCode {
        login: ObjectId,
        code: RefreshDigests,
        refresh: RefreshDigests,
        address: Option<IpAddr>,
    },
    /// Records that the user of a login has repeated their password.
    Confirm {
        login: ObjectId,
        revision: u64,
    },
}

impl LoginCommand {
    pub(super) fn version(&self) -> Version {
        match self {
            Self::CreateUser { .. }
            | Self::RecoverAdmin(_)
            | Self::SetPassword { .. }
            | Self::BeginTotp { .. }
            | Self::ConfirmTotp { .. }
            | Self::RemoveTotp { .. }
            | Self::Start(_)
            | Self::Refresh { .. }
            | Self::CreateKey(_)
            | Self::CreateCode { .. }
            | Self::RedeemCode { .. }
            | Self::Confirm { .. }
            | Self::RotateKey { .. } => Version::FIRST,
        }
    }

    /// Returns the encrypted value that this command stores, if any.
    pub fn sealed(&self) -> Option<&Sealed> {
        match self {
            Self::CreateUser { credential: FirstCredential::Password(sealed), .. }
            | Self::SetPassword { hash: sealed, .. }
            | Self::BeginTotp { seed: sealed, .. } => Some(sealed),
            Self::CreateKey(key) | Self::RotateKey { key, .. } => Some(&key.private),
            _ => None,
        }
    }
}

/// An administrator to create when a cluster is initialised, restored or recovered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewUser {
    pub id: UserId,
    pub name: Name,
    /// Hash of the secret of the user's first API token.
    pub secret: Digest,
}

/// The credential of a new user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FirstCredential {
    /// Hash of the secret of an API token. The token is named `initial` and has the user's UUID.
    ApiToken(Digest),
    /// An encrypted password hash.
    Password(Sealed),
}

/// A login whose user the proposing member has authenticated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewLogin {
    pub id: ObjectId,
    /// The user. For the first login of an OIDC or LDAP user, the id that the new user gets.
    pub user: UserId,
    pub proof: LoginProof,
    pub address: Option<IpAddr>,
    pub refresh: RefreshDigests,
}

/// The evidence of a user's identity that a member has verified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LoginProof {
    /// The password at this revision of the user's credentials, and the TOTP code of a time step.
    Password { revision: u64, totp_step: Option<u64> },
    /// The claims of an ID token.
    Oidc { issuer: String, subject: String, name: Name, groups: Vec<String> },
    /// An entry whose password the directory has accepted, and the second factor as for `Password`.
    Ldap { subject: String, name: Name, groups: Vec<String>, revision: u64, totp_step: Option<u64> },
}
