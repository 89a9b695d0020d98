//! Roles, their bindings, and the resulting permissions.

use novacron_protocol::identity::access::PermissionRule;
use novacron_protocol::{Name, ObjectId};
use serde::{Deserialize, Serialize};

use crate::resource::ResourceMeta;

/// The permissions of a role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RoleInput {
    pub rules: Vec<PermissionRule>,
}

/// A built-in or custom role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RoleView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: RoleInput,
    /// Whether the role is predefined and cannot be changed.
    pub built_in: bool,
}

/// The user or group to which a binding gives a role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum BindingSubject {
    User {
        name: Name,
    },
    Group {
        /// Name of the group. Groups from an OIDC provider start with `oidc:`, and those from an
        /// LDAP directory with `ldap:`.
        name: String,
    },
}

/// The settings of a binding. They cannot change after its creation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BindingInput {
    pub subject: BindingSubject,
    pub role: Name,
    /// Whether the role applies to the cluster and all projects. Such a binding must be created in
    /// the project `default`.
    #[serde(default)]
    pub cluster_wide: bool,
    /// The site whose hosts, VMs, networks and storage the role may read and operate, in all
    /// projects. Such a binding is not `cluster_wide`, and must be created in the project `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<Name>,
}

/// The assignment of a role to a user or group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BindingView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: BindingInput,
}

/// Response to `GET /auth/can-i`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct AccessDecision {
    pub allowed: bool,
}

/// Response to `GET /auth/permissions`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PermissionsView {
    /// The caller's cluster-wide permissions.
    pub cluster: Vec<PermissionRule>,
    /// The caller's permissions in the requested project, including the cluster-wide ones.
    pub project: Vec<PermissionRule>,
    /// The caller's further permissions in single sites.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<SitePermissions>,
}

/// The permissions that bindings in one site grant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SitePermissions {
    pub site: Name,
    pub rules: Vec<PermissionRule>,
}
