//! Permissions, roles and bindings.
//!
//! A permission is a [`Verb`] on an [`AccessKind`]. A role is a set of permissions, and a binding
//! gives a role to a user or group, in one project or cluster-wide.

use serde::{Deserialize, Serialize};
use strum::VariantArray;

use crate::Name;

/// The action that a permission allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum Verb {
    Read,
    /// Create or update an object, or perform an action such as `start`.
    Write,
    Delete,
    /// Access a guest: its consoles, commands, files and disk contents.
    Connect,
    /// Read a secret value, such as user-data.
    Reveal,
}

impl Verb {
    pub const ALL: &[Self] = Self::VARIANTS;
}

/// The objects or host power to which a permission applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum AccessKind {
    Vms,
    Images,
    Volumes,
    Secrets,
    Operations,
    Events,
    Bindings,
    Projects,
    Audit,
    /// Hosts. `reveal` reads their journals.
    Hosts,
    Members,
    Cluster,
    Ha,
    /// Host groups, scheduling policies, the rebalancer and capacity planning.
    Scheduling,
    Metrics,
    /// Alerts, alert rules and silences.
    Alerts,
    /// The destinations of alerts.
    Receivers,
    Users,
    Roles,
    JoinTokens,
    /// The CA, signing keys and encryption keys.
    Keys,
    /// Connecting a NIC to a named bridge, libvirt network or VLAN, or allowing it to spoof.
    HostBridges,
    /// Passing the host's CPU or PCI devices through to a guest, or dedicating resources to it.
    /// For the whole cluster, also offering a host's devices to projects.
    HostDevices,
    /// Adopting a host's unmanaged libvirt domains.
    Adoption,
    /// VM backups. `connect` reads their contents.
    Backups,
    Schedules,
    /// Backup repositories. `reveal` exports their keys.
    Repositories,
    /// Storage pools. Putting a disk in one depends on the pool's `projects` instead.
    Pools,
    /// Managed networks. Using one needs no permission, only a project that it allows.
    Networks,
    SecurityGroups,
    /// Rolling upgrades and reboots.
    Upgrades,
    /// Failure drills. `write` injects faults into members, hosts and VMs.
    Drills,
    /// Peer clusters and the tokens that admit them.
    Peers,
    /// Deleted and replaced data. `write` restores an entry, and `delete` purges one.
    Trash,
    /// Sites. `write` also moves hosts between them.
    Sites,
    /// Blueprints, their rollouts, and Git sources. `reveal` reads a blueprint's templates.
    Blueprints,
    /// Import sources. `write` also imports their VMs, which stops them there.
    Imports,
}

impl AccessKind {
    pub const ALL: &[Self] = Self::VARIANTS;

    /// The verbs that apply to this kind.
    pub const fn verbs(self) -> &'static [Verb] {
        use Verb::{Delete, Read, Reveal, Write};
        match self {
            Self::Vms => Verb::ALL,
            Self::Secrets | Self::Repositories | Self::Blueprints | Self::Hosts => {
                &[Read, Write, Delete, Reveal]
            }
            Self::Backups => &[Read, Write, Delete, Verb::Connect],
            Self::Keys => &[Read, Write, Reveal],
            Self::Images
            | Self::Volumes
            | Self::Bindings
            | Self::Projects
            | Self::Members
            | Self::Pools
            | Self::Schedules
            | Self::SecurityGroups
            | Self::Networks
            | Self::Scheduling
            | Self::Alerts
            | Self::Receivers
            | Self::Users
            | Self::Roles
            | Self::Peers
            | Self::Trash
            | Self::Sites
            | Self::Imports
            | Self::JoinTokens => &[Read, Write, Delete],
            Self::Operations | Self::Upgrades | Self::Ha | Self::Drills => &[Read, Write],
            Self::Events | Self::Audit | Self::Cluster | Self::Metrics => &[Read],
            Self::HostBridges | Self::HostDevices | Self::Adoption => &[Write],
        }
    }

    /// Whether this kind gives a VM access to host resources that projects do not isolate.
    pub const fn is_host_power(self) -> bool {
        matches!(self, Self::HostBridges | Self::HostDevices | Self::Adoption)
    }

    /// Whether a request for this kind acts in a project.
    pub const fn in_project(self) -> bool {
        self.is_host_power()
            || matches!(
                self,
                Self::Vms
                    | Self::Images
                    | Self::Volumes
                    | Self::Backups
                    | Self::Trash
                    | Self::Schedules
                    | Self::SecurityGroups
                    | Self::Secrets
                    | Self::Operations
                    | Self::Events
                    | Self::Bindings
                    | Self::Audit
            )
    }
}

/// Allows each of `verbs` on each of the `kinds` to which it applies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PermissionRule {
    pub verbs: Vec<Verb>,
    pub kinds: Vec<AccessKind>,
}

/// Restricts an API token to part of its user's permissions. The default has no restriction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct TokenScope {
    /// The only project in which the token works.
    pub project: Option<Name>,
    /// A role whose permissions the token cannot exceed.
    pub role: Option<Name>,
}
