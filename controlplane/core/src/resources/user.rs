//! Users of the API and their roles.

use novacron_protocol::UserId;
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::limits::USERS_MAX;
use novacron_protocol::version::Version;
use serde::{Deserialize, Serialize};

use crate::store::{Object, Spec};

/// An API user.
pub type User = Object<UserSpec>;

/// The settings of a user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserSpec {
    /// Built-in role that applies to the whole cluster.
    pub role: Option<Role>,
    pub kind: UserKind,
    pub groups: Vec<String>,
    /// Whether all of the user's credentials are refused.
    pub disabled: bool,
}

impl UserSpec {
    /// Returns the spec of an enabled local user without groups.
    pub fn local(role: Option<Role>) -> Self {
        Self { role, kind: UserKind::Local, groups: Vec::new(), disabled: false }
    }

    pub(crate) fn is_enabled_admin(&self) -> bool {
        self.role == Some(Role::Admin) && !self.disabled
    }
}

/// How a user authenticates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserKind {
    /// With a password or API tokens.
    Local,
    /// Only with API tokens.
    Service,
    /// Only through an OIDC provider, which identifies the user by `subject`.
    Oidc { issuer: String, subject: String },
    /// Only with their password in an LDAP directory. `subject` is a search filter (RFC 4515) for
    /// the permanent id of their entry.
    Ldap { subject: String },
}

impl UserKind {
    /// Whether another system decides if the user exists.
    pub fn is_external(&self) -> bool {
        matches!(self, Self::Oidc { .. } | Self::Ldap { .. })
    }
}

/// The password of a local user, and the second factor of a local or LDAP user.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserStatus {
    /// Argon2id hash in the PHC string format.
    pub password: Option<Sealed>,
    pub totp: Option<TotpFactor>,
    /// Counts changes of the password and second factor. A member verifies them before it proposes
    /// a command, which names the revision that was verified.
    pub revision: u64,
}

impl UserStatus {
    /// Returns the second factor, if the user has confirmed it.
    pub fn confirmed_totp(&self) -> Option<&TotpFactor> {
        self.totp.as_ref().filter(|totp| totp.last_step.is_some())
    }
}

/// A user's source of time-based one-time passwords (RFC 6238).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TotpFactor {
    pub seed: Sealed,
    /// The 30-second time step of the last accepted code. `None` until the user confirms the seed.
    pub last_step: Option<u64>,
}

impl Spec for UserSpec {
    type Id = UserId;
    type Status = UserStatus;
    type Key = ();
    const NOUN: &str = "user";
    const LIMIT: usize = USERS_MAX;
    const SINCE: Version = Version::FIRST;
}

/// A user's permissions. Each role includes the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[derive(Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum Role {
    /// May read all data except secrets.
    Viewer,
    /// Has a viewer's permissions, and may also manage VMs and images and cordon hosts.
    Operator,
    /// Has an operator's permissions, and may also remove hosts and manage users, join tokens and
    /// control-plane members.
    Admin,
}
