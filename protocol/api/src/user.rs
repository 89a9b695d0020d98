//! Users of the API.

use novacron_protocol::{Labels, Name, UserId};
use serde::{Deserialize, Serialize};

use crate::resource::ResourceMeta;

/// Request body of `POST /users`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateUser {
    pub name: Name,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    pub spec: UserSpec,
    /// Password of a local user. Without one, the user gets an API token named `initial`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(min_length = 12, max_length = 256)]
    pub password: Option<String>,
}

impl CreateUser {
    /// Creates a request without labels or password.
    pub fn new(name: Name, spec: UserSpec) -> Self {
        Self { name, labels: Labels::default(), spec, password: None }
    }
}

/// Settings of an API user.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UserSpec {
    /// Built-in role that applies to the whole cluster. Bindings grant further permissions.
    #[serde(default)]
    pub role: Option<UserRole>,
    /// How the user authenticates. An update cannot change it.
    #[serde(default)]
    pub kind: UserKind,
    /// Groups whose bindings apply to the user.
    #[serde(default)]
    pub groups: Vec<Name>,
    /// Whether all of the user's credentials are refused.
    #[serde(default)]
    pub disabled: bool,
}

/// How a user authenticates.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema)]
#[strum(serialize_all = "kebab-case")]
pub enum UserKind {
    /// A person with a password, API tokens or both.
    #[default]
    Local,
    /// A service account, which has only API tokens.
    Service,
    /// A person who logs in at the OIDC provider. Only their first login can create this user.
    Oidc,
    /// A person in the LDAP directory. Only their first login can create this user.
    Ldap,
}

/// Built-in roles. Each role includes the permissions of the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum UserRole {
    /// May read everything except secrets.
    Viewer,
    /// May manage VMs and images and cordon hosts.
    Operator,
    /// May manage users, tokens and members and remove hosts.
    Admin,
}

/// Response to `POST /users`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct UserCreated {
    #[serde(flatten)]
    pub user: UserView,
    /// The user's first API token, returned only once. Absent if the user has a password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// An API user, without credentials.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct UserView {
    #[serde(flatten)]
    pub meta: ResourceMeta<UserId>,
    pub spec: UserSpec,
    #[serde(default)]
    pub has_password: bool,
    /// Whether a password login also needs a TOTP code.
    #[serde(default)]
    pub has_totp: bool,
}

/// Implements `Debug` without printing any field, for types that hold credentials.
macro_rules! redacted_debug {
    ($($name:ident),+) => {$(
        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($name)).finish_non_exhaustive()
            }
        }
    )+};
}
pub(crate) use redacted_debug;

redacted_debug!(CreateUser, UserCreated);
