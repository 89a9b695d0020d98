//! Users of the API.

use serde::{Deserialize, Serialize};

use crate::UserId;
use crate::api::resource::{ResourceManifest, ResourceMeta};

/// Request body of `POST /users`.
pub type CreateUser = ResourceManifest<UserSpec>;

/// Settings of an API user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UserSpec {
    pub role: UserRole,
}

/// User roles. Each role includes the permissions of the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum UserRole {
    /// May read everything except secrets.
    Viewer,
    /// May manage VMs and images and cordon hosts.
    Operator,
    /// May manage users, tokens and members and remove hosts.
    Admin,
}

/// Response to `POST /users`, the only response that contains the bearer token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserCreated {
    #[serde(flatten)]
    pub user: UserView,
    /// Token for the `Authorization: Bearer` header.
    pub token: String,
}

/// An API user, without the bearer token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct UserView {
    #[serde(flatten)]
    pub meta: ResourceMeta<UserId>,
    pub spec: UserSpec,
}
