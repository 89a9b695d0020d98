//! Roles, their bindings to users and groups, and the identity of a caller.

mod host_powers;
mod permissions;

use novacron_protocol::identity::access::{AccessKind, PermissionRule, TokenScope};
use novacron_protocol::limits::{BINDINGS_MAX, ROLES_MAX};
use novacron_protocol::version::Version;
use novacron_protocol::{ClusterId, Name, ObjectId, Timestamp, UserId};
use serde::{Deserialize, Serialize};

use crate::store::{Object, Spec};

pub use self::host_powers::added_host_powers;
pub use self::permissions::{BuiltInRole, Permissions};

/// A role that an administrator has defined.
pub type CustomRole = Object<RoleSpec>;

/// The permissions of a custom role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoleSpec {
    pub rules: Vec<PermissionRule>,
}

impl Spec for RoleSpec {
    type Id = ObjectId;
    type Status = ();
    type Key = ();
    const NOUN: &str = "role";
    const LIMIT: usize = ROLES_MAX;
    const SINCE: Version = Version::FIRST;

    fn version(&self) -> Version {
        let mut kinds = self.rules.iter().flat_map(|rule| &rule.kinds);
        let is_new = kinds.any(|kind| {
            use AccessKind::{Blueprints, Imports, Peers, Sites};
            matches!(kind, Peers | Sites | Blueprints | Imports)
        });
        if is_new { Version::FEDERATION } else { Self::SINCE }
    }
}

/// The assignment of a role to a user or group.
pub type Binding = Object<BindingSpec>;

/// The user or group to which a binding gives a role.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Subject {
    User(UserId),
    Group(String),
}

/// The immutable settings of a binding.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BindingSpec {
    pub subject: Subject,
    pub role: Name,
    /// Whether the role applies to the cluster and all projects instead of the binding's project.
    pub cluster_wide: bool,
    /// The site for whose objects the role applies instead, in all projects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<Name>,
}

impl BindingSpec {
    /// Whether the binding belongs to the cluster instead of a project.
    pub fn is_of_cluster(&self) -> bool {
        self.cluster_wide || self.site.is_some()
    }
}

/// Index keys of bindings. A project of `None` stands for cluster-wide.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum BindingKey {
    Grant(Subject, Option<Name>),
    Subject(Subject),
    Scope(Option<Name>),
    /// A binding in a site has this key instead of `Grant`, and `Site` instead of `Scope`.
    SiteGrant(Subject, String),
    Site(Name),
}

impl Spec for BindingSpec {
    type Id = ObjectId;
    type Status = ();
    type Key = BindingKey;
    const NOUN: &str = "binding";
    const LIMIT: usize = BINDINGS_MAX;
    const SINCE: Version = Version::FIRST;
    const IN_PROJECT: bool = true;

    fn project(binding: &Binding) -> Option<&Name> {
        binding.applies_in()
    }

    fn version(&self) -> Version {
        if self.site.is_some() { Version::FEDERATION } else { Self::SINCE }
    }

    fn keys(binding: &Binding) -> Vec<BindingKey> {
        let (subject, project) = (binding.spec.subject.clone(), binding.applies_in().cloned());
        if let Some(site) = &binding.spec.site {
            return vec![
                BindingKey::SiteGrant(subject.clone(), site.to_string()),
                BindingKey::Subject(subject),
                BindingKey::Site(site.clone()),
            ];
        }
        vec![
            BindingKey::Grant(subject.clone(), project.clone()),
            BindingKey::Subject(subject),
            BindingKey::Scope(project),
        ]
    }
}

impl Binding {
    /// The project in which the role applies, or `None` if it applies cluster-wide or in a site.
    pub fn applies_in(&self) -> Option<&Name> {
        (!self.spec.is_of_cluster()).then_some(&self.meta.project)
    }
}

/// What authenticated a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Credential {
    Login(ObjectId),
    ApiToken(ObjectId),
    /// The certificate of a peer cluster that forwarded the request.
    Peer(ClusterId),
    /// None: a member applies a blueprint or Git source that names this user.
    Delegated(UserId),
}

/// An authenticated user. Permissions are looked up in the state for each request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Principal {
    pub user: UserId,
    pub name: Name,
    pub groups: Vec<String>,
    pub scope: TokenScope,
    pub credential: Credential,
    /// When the presented token expires.
    pub expires_at: Option<Timestamp>,
    /// When the API token expires that is the credential, or that created its login code.
    pub token_expires_at: Option<Timestamp>,
    /// For a user of a peer: the permissions that the peer says they have in `scope.project`.
    pub delegated: Permissions,
}
