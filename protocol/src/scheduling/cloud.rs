//! Cloud hosts: what a cloud account offers, which VMs may use it, and its credentials.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::cost::{CostEstimate, Money, Prices};
use crate::identity::secret::Sealed;
use crate::{ByteCount, ImageId, LocalName, Name, VcpuCount};

/// Maximum number of instance types, of images, of projects and of stray instances in
/// a [`CloudOffer`].
pub const OFFER_ENTRIES_MAX: usize = 256;
/// Maximum size in bytes of a secret that holds the credentials of a cloud host.
pub const CREDENTIALS_BYTES_MAX: usize = 8 << 10;

/// When a VM may be placed on a cloud host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display, strum::EnumString)]
#[strum(serialize_all = "kebab-case")]
pub enum CloudPolicy {
    /// The VM runs only on the cluster's own hosts.
    #[default]
    Never,
    /// The VM goes to a cloud host if none of the cluster's own hosts can take it.
    Overflow,
    /// The VM runs only on a cloud host.
    Explicit,
}

/// A feature that a cloud driver may lack. Every driver creates, starts, stops and deletes VMs.
///
/// `clone`, `migration`, `backup` and `volumes` need disks that the agent can read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum Capability {
    /// Changing the CPUs and memory of a VM, which takes effect at its next start.
    Resize,
    /// Passing cloud-init settings to a new VM.
    UserData,
    Pause,
    Reset,
    Snapshots,
    Console,
    GuestAgent,
    Clone,
    Migration,
    Backup,
    /// Creating volumes, and keeping, moving or exporting the disks of a VM.
    Volumes,
}

/// A size of VM that a cloud sells.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct InstanceType {
    pub name: LocalName,
    pub cpus: VcpuCount,
    pub memory: ByteCount,
    /// Price per hour, without disks.
    pub hourly: Money,
}

/// What a cloud host can run, as its agent declares.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CloudOffer {
    /// The driver, such as `ec2`.
    pub provider: Name,
    pub region: Name,
    pub capabilities: BTreeSet<Capability>,
    /// The projects whose VMs may use the host.
    pub projects: BTreeSet<Name>,
    pub instance_types: Vec<InstanceType>,
    /// Hourly price of one GiB of disk.
    pub disk_gib_hour: Money,
    /// The cloud's image for each name of a NovaCron image.
    #[schema(value_type = BTreeMap<String, String>)]
    pub images: BTreeMap<Name, LocalName>,
    /// Maximum total size of a VM's cloud-init settings.
    pub user_data_max: ByteCount,
    /// Why the agent cannot list the account's instances. The host then gets no new VMs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The ids of instances that have this host's tag but belong to no VM; at most 256.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stray_instances: Vec<LocalName>,
}

impl CloudOffer {
    /// Returns the cheapest instance type with at least `cpus` and `memory`. Ties go to the first.
    pub fn instance_type(&self, cpus: VcpuCount, memory: ByteCount) -> Option<&InstanceType> {
        let fitting =
            self.instance_types.iter().filter(|it| it.cpus >= cpus && it.memory >= memory);
        fitting.min_by_key(|it| it.hourly)
    }

    /// Returns the hourly price of an instance of `instance_type` with `disk`.
    pub fn hourly(&self, instance_type: &InstanceType, disk: ByteCount) -> Money {
        let prices = Prices { disk_gib_hour: self.disk_gib_hour, ..Prices::default() };
        let disk = prices.hourly(VcpuCount(0), ByteCount::ZERO, disk, 0);
        Money::from_micros(u128::from(instance_type.hourly.micros()) + u128::from(disk.micros()))
    }

    /// Returns the length of the longest list, which [`OFFER_ENTRIES_MAX`] limits.
    pub fn longest_list(&self) -> usize {
        let configured = self.instance_types.len().max(self.images.len()).max(self.projects.len());
        configured.max(self.stray_instances.len())
    }
}

/// Names a secret of a project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SecretRef {
    pub project: Name,
    pub name: Name,
}

/// The text of the secret that gives access to a cloud account. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("CloudCredentials(..)")]
pub struct CloudCredentials(pub String);

/// The part of a desired set that only a cloud host gets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredCloud {
    /// `None` until a member has decrypted `sealed`.
    pub credentials: Option<CloudCredentials>,
    /// The project of the secret, and its encrypted value. It is never sent to a host.
    pub sealed: Option<(Name, Sealed)>,
    /// The names of the images of the host's VMs.
    pub images: BTreeMap<ImageId, Name>,
}

/// The price of a VM in one host group or on one cloud host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CostOption {
    /// Name of the host group or cloud host; `null` for the own hosts that are in no group.
    pub name: Option<Name>,
    /// The cloud's instance type; `null` for own hosts.
    pub instance_type: Option<InstanceType>,
    /// `null` if the hosts have no prices.
    pub cost: Option<CostEstimate>,
    /// Whether a connected, uncordoned host has the free CPUs, memory and disk space.
    pub has_room: bool,
}

#[cfg(test)]
mod tests {
    use crate::vm::VmSpec;

    #[test]
    fn vm_that_may_use_the_cloud_is_refused_with_each_unsupported_field() {
        let fields = |cloud: &str, extra: &str| {
            let json = format!(
                r#"{{"cpus": 1, "memory": "1GiB", "placement": {{"cloud": "{cloud}"}}, {extra}}}"#
            );
            let spec = serde_json::from_str::<VmSpec>(&json).unwrap();
            let errors = spec.normalized(None, true).unwrap().errors();
            Vec::from_iter(errors.into_iter().map(|error| error.field))
        };
        let extra = r#""tpm": true, "networks": [{"vlan": 7, "bridge": "br0"}],
            "cloud_init": {"network_config": "version: 2"}"#;
        assert_eq!(fields("overflow", extra), ["tpm", "networks", "cloud_init/network_config"]);
        assert_eq!(fields("never", extra), Vec::<String>::new());
        let supported = r#""disk": "20GiB", "priority": 3, "cloud_init": {"user_data": "x"}"#;
        assert_eq!(fields("explicit", supported), Vec::<String>::new());
        let include = r##""cloud_init": {"hostname": "www", "user_data": "#include http://a/"}"##;
        assert_eq!(fields("explicit", include), ["cloud_init/user_data"]);
        assert_eq!(fields("never", include), Vec::<String>::new());
    }
}
