//! Rolling upgrades of members and hosts, and rolling reboots and system updates of hosts.

use std::collections::BTreeSet;
use std::ops::Not;

use serde::{Deserialize, Serialize};

use crate::wire::hello::Peer;
use crate::{HostId, ImageId, Labels, MemberId, Name, ObjectId, UtcTime, VmId};

/// Packages are uploaded as images whose names start with this. They are deleted with the upgrade.
pub const PACKAGE_IMAGE_PREFIX: &str = "upgrade-package-";

/// Request to upgrade nodes or to reboot hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct UpgradeRequest {
    /// The packages of one version. Members or hosts without a package are left out.
    pub packages: Vec<UpgradePackage>,
    /// Drain and reboot the hosts one at a time, instead of installing packages.
    pub reboot: bool,
    /// Update the hosts' operating systems and reboot them, one host per site at a time, instead of installing
    /// packages. `waves` are then shares of the sites.
    #[serde(skip_serializing_if = "Not::not")]
    pub system: bool,
    /// Reboot a host even if VMs cannot leave it. They shut down with it, and start again.
    #[serde(skip_serializing_if = "Not::not")]
    pub stop_vms: bool,
    /// Wait until an operator has replaced all members with new ones, instead of upgrading them.
    pub replace_members: bool,
    /// Include only the hosts that have all these labels, or whose site has them.
    pub selector: Labels,
    /// The cumulative share of the hosts in each wave, in percent. The last value is 100.
    pub waves: Vec<u8>,
    /// Time for which the nodes of a wave must be healthy, in seconds.
    pub observe_s: u32,
    /// Time for which a node may be unreachable or unhealthy after its restart, in seconds.
    pub timeout_s: u32,
    /// Number of hosts that may fail after the first wave without a rollback of all nodes.
    pub failures_max: u32,
    /// Start without a control-plane backup from the last hour.
    pub skip_backup: bool,
}

impl Default for UpgradeRequest {
    fn default() -> Self {
        Self {
            packages: Vec::new(),
            reboot: false,
            system: false,
            stop_vms: false,
            replace_members: false,
            selector: Labels::default(),
            waves: vec![5, 25, 50, 100],
            observe_s: 60,
            timeout_s: 60,
            failures_max: 0,
            skip_backup: false,
        }
    }
}

impl UpgradeRequest {
    pub fn reboots_hosts(&self) -> bool {
        self.reboot || self.system
    }
}

/// A signed package.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpgradePackage {
    /// The image whose only file is the package. A plan does not need it.
    #[serde(default)]
    pub image: Option<ImageId>,
    /// The content of the package's `.minisig` file.
    pub signature: String,
}

/// An upgrade or a rolling reboot, with its progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Upgrade {
    pub id: ObjectId,
    pub request: UpgradeRequest,
    /// The version to install; `null` for a reboot or a system update.
    pub version: Option<String>,
    pub started_at: UtcTime,
    pub phase: UpgradePhase,
    /// Counts the phase changes, so that a repeated or outdated decision has no effect.
    pub step: u32,
    /// Index of the current wave, from 0.
    pub wave: u32,
    /// Whether the next wave waits for `resume`.
    pub paused: bool,
    /// All nodes in the order of their waves.
    pub nodes: Vec<UpgradeNode>,
    /// The health of the current wave before its upgrade.
    pub baseline: HealthSample,
    /// Why the upgrade was refused, rolled back or stopped.
    pub failure: Option<String>,
    /// What delays the current phase, if it takes long.
    pub waiting_for: Option<String>,
}

/// The phases of an upgrade. `preparing` to `confirming` repeat for each wave.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display, strum::VariantArray, utoipa::ToSchema)]
#[strum(serialize_all = "kebab-case")]
pub enum UpgradePhase {
    /// All nodes download and verify their package.
    Staging,
    /// An operator replaces the members.
    ReplacingMembers,
    /// The wave's baseline is measured. A paused upgrade waits here.
    Preparing,
    /// The VMs leave the hosts that are about to reboot.
    Draining,
    /// The wave's nodes install their package or reboot, and must pass the health gate.
    Installing,
    /// The wave's nodes are told to keep the new version.
    Confirming,
    /// All waves are done. The upgrade can be finalized or rolled back.
    AwaitingFinalize,
    RollingBack,
    RolledBack,
    /// The upgrade ended before it installed anything, or a rolling reboot or system update ended early.
    Stopped,
    /// The upgrade was finalized, or all hosts have rebooted.
    Done,
}

/// A member or a host in an upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct UpgradeNode {
    pub id: UpgradeNodeId,
    pub name: Name,
    pub site: Option<String>,
    /// The version that the node ran when the upgrade started.
    pub from: String,
    /// Index of the node's package in the request; `null` for a reboot.
    pub package: Option<u32>,
    /// Index of the node's wave, from 0.
    pub wave: u32,
    pub state: UpgradeNodeState,
    /// Why the node was skipped or failed.
    pub reason: Option<String>,
    /// Whether the host also runs a member, and so has its system updated alone.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub has_member: bool,
    /// Whether the host had KVM before its system update.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub has_kvm: bool,
    /// The VMs that must run again after the host's system update. Empty at other times.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub running_vms: Vec<VmId>,
}

/// Identifies a member or a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema)]
pub enum UpgradeNodeId {
    Member(MemberId),
    Host(HostId),
}

/// The result of an upgrade for one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display, strum::VariantArray, utoipa::ToSchema)]
#[strum(serialize_all = "kebab-case")]
pub enum UpgradeNodeState {
    Pending,
    /// The node was told to install its package or to reboot.
    Installing,
    Done,
    /// The node was unreachable before its turn, and is unchanged.
    Skipped,
    Failed,
    RolledBack,
    /// The node did not confirm its rollback, so its version is unknown.
    RollbackFailed,
    /// The host's VMs are leaving before its reboot.
    Draining,
    /// The host's operating system needed no update.
    UpToDate,
}

/// The error rate and latency of a group of nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HealthSample {
    /// Number of health checks and API requests.
    pub requests: u64,
    /// Those of `requests` that failed.
    pub errors: u64,
    /// Median duration of the successful health checks, in microseconds.
    pub latency_us: u32,
}

impl UpgradePhase {
    /// Whether the upgrade is over, so that another may start.
    pub fn has_ended(self) -> bool {
        matches!(self, Self::RolledBack | Self::Stopped | Self::Done)
    }
}

impl Upgrade {
    /// The nodes of the current wave.
    pub fn wave_nodes(&self) -> impl Iterator<Item = &UpgradeNode> {
        self.nodes.iter().filter(|node| node.wave == self.wave)
    }

    pub fn wave_count(&self) -> u32 {
        self.nodes.last().map_or(0, |node| node.wave + 1)
    }

    /// The pending nodes of the current wave that go next. In a system update, that is one host of each site.
    pub fn next_nodes(&self) -> Vec<&UpgradeNode> {
        let mut pending = self.wave_nodes().filter(|node| node.state == UpgradeNodeState::Pending);
        if !self.request.system {
            return pending.collect();
        }
        let (Some(first), mut sites) = (pending.next(), BTreeSet::new()) else { return Vec::new() };
        let hosts = std::iter::once(first).chain(pending);
        let hosts =
            Vec::from_iter(hosts.filter(|node| !node.has_member && sites.insert(&node.site)));
        // A site that lacks a host may need the members as its witness.
        if hosts.is_empty() { vec![first] } else { hosts }
    }

    /// Whether a rollback concerns `node`. A system update that was confirmed stays.
    pub fn needs_rollback(&self, node: &UpgradeNode) -> bool {
        use UpgradeNodeState::{Done, Failed, Installing};
        matches!(node.state, Installing | Failed) || (node.state == Done && !self.request.system)
    }

    /// Whether `node` went wrong by itself.
    pub fn has_failed(&self, node: &UpgradeNode) -> bool {
        node.state == UpgradeNodeState::Failed
            || (node.state == UpgradeNodeState::RolledBack && self.request.system)
    }
}

impl UpgradeNode {
    pub fn is_member(&self) -> bool {
        matches!(self.id, UpgradeNodeId::Member(_))
    }
}

impl std::fmt::Display for UpgradeNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", if self.is_member() { "member" } else { "host" }, self.name)
    }
}

impl From<UpgradeNodeId> for Peer {
    fn from(id: UpgradeNodeId) -> Self {
        match id {
            UpgradeNodeId::Member(id) => Self::Member(id),
            UpgradeNodeId::Host(id) => Self::Host(id),
        }
    }
}
