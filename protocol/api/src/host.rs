//! Hypervisor hosts.

use novacron_protocol::host::{Connectivity, HostCpu, HostNetworks, HostPlatform, ResourceAmounts};
use novacron_protocol::network::interface::{HostInterface, InterfacesState, ObservedLink};
use novacron_protocol::power::BmcSettings;
use novacron_protocol::scheduling::cloud::{CloudOffer, SecretRef};
use novacron_protocol::scheduling::dedicated::DedicatedPoolView;
use novacron_protocol::scheduling::device::NamedDevice;
use novacron_protocol::scheduling::rules::Taint;
use novacron_protocol::scheduling::usb::UsbDevice;
use novacron_protocol::vm::VmState;
use novacron_protocol::vm::unmanaged::UnmanagedDisk;
use novacron_protocol::{ByteCount, HostId, Labels, Name, OperationId, UtcTime, VcpuCount, VmId};
use serde::{Deserialize, Serialize};

use crate::resource::ResourceMeta;

/// Host settings that operators can change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HostSpec {
    /// Why the host is cordoned; `null` if it accepts new VMs.
    pub cordon: Option<String>,
    /// Taints that a VM must tolerate to be placed on the host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 16)]
    pub taints: Vec<Taint>,
    /// The host's site, which becomes its label `site`. Unchanged if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<Name>,
    /// The host's labels other than `site`. Unchanged if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub labels: Option<Labels>,
    /// The projects whose VMs the host may run or replicate; empty for all. Unchanged if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub projects: Option<Vec<Name>>,
    /// The devices that the host offers to projects. Unchanged if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 64)]
    pub devices: Option<Vec<NamedDevice>>,
    /// The bonds, VLANs and bridges that the host makes. Unchanged if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(max_items = 16)]
    pub interfaces: Option<Vec<HostInterface>>,
}

/// The network interfaces of a host, as it last reported them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct InterfacesView {
    pub state: InterfacesState,
    /// The cause, if they are `degraded` or `failed`.
    pub reason: Option<String>,
    /// The interfaces that NovaCron has made. They differ from the spec while a change is not in effect.
    pub applied: Vec<HostInterface>,
    /// Up to 48 NICs, bonds, VLANs and bridges, including those of the operating system.
    pub links: Vec<ObservedLink>,
}

/// Request body of `POST /hosts/{host}/rename`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RenameHost {
    /// The new name.
    pub name: Name,
}

/// Request body of `POST /hosts/{host}/cordon`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CordonHost {
    /// Human-readable reason for the cordon: 1 to 1,024 bytes without control characters.
    pub reason: String,
}

/// Request body of `POST /hosts/{host}/confirm-down`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ConfirmDown {
    /// The VMs to recreate from their images on other hosts. Their old disks are deleted if the
    /// failed host reconnects.
    #[serde(default)]
    pub vms: LostVms,
}

/// Selects the VMs to restart after their host has failed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum LostVms {
    /// Restarts only the VMs that are configured for high availability.
    #[default]
    Protected,
    All,
}

/// Response of `POST /hosts/{host}/revoke`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HostRevocation {
    pub host: HostView,
    /// What the host had access to when it was revoked, and still exists.
    pub exposed: Vec<ExposedObject>,
    /// Number of further objects, which the caller may not read.
    pub omitted: u64,
}

/// An object whose data or credentials a revoked host may hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ExposedObject {
    /// Singular name of its kind, such as `vm`.
    pub kind: String,
    /// `null` if the cluster owns it.
    pub project: Option<Name>,
    /// Its name, or the id of a join token.
    pub name: String,
    /// What an admin must do if the host was stolen or compromised.
    pub advice: String,
}

/// A libvirt domain that this cluster does not manage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DomainView {
    /// UUID of the domain.
    pub id: VmId,
    /// Domain name in libvirt; arbitrary text.
    pub name: String,
    pub state: VmState,
    pub cpus: VcpuCount,
    pub memory: ByteCount,
    pub disks: Vec<UnmanagedDisk>,
    /// Reasons why the domain cannot be adopted; empty if it can.
    pub blockers: Vec<String>,
    /// Settings and devices that the VM would lose at its next start. Adoption then needs `force`.
    pub dropped: Vec<String>,
}

/// Request body of `POST /hosts/{host}/domains/{domain}/adopt`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AdoptDomain {
    /// Name of the new VM. Defaults to the domain name.
    #[serde(default)]
    pub name: Option<Name>,
    /// Whether to adopt a domain that would lose settings or devices.
    #[serde(default)]
    pub force: bool,
}

/// A storage pool: a directory for VM disks on a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PoolView {
    pub name: Name,
    /// Allocatable size of the pool's file system, which other pools may share.
    pub capacity: ByteCount,
    pub free: ByteCount,
}

/// A hypervisor host. Its labels are those of its spec, and its site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HostView {
    #[serde(flatten)]
    pub meta: ResourceMeta<HostId>,
    pub spec: HostSpec,
    /// The labels in the agent's configuration. They have no effect until an admin assigns them.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub reported_labels: Labels,
    pub connectivity: Connectivity,
    pub connectivity_since: UtcTime,
    /// When the host was revoked. Absent unless it is locked out now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revoked_at: Option<UtcTime>,
    /// Software version of the agent. This field, `hypervisor` and `capacity` are `null` until the
    /// agent first connects.
    pub agent_version: Option<String>,
    pub hypervisor: Option<String>,
    /// The drain operation in progress, if any.
    #[serde(default)]
    pub drain: Option<OperationId>,
    /// Resources that the scheduler may allocate.
    pub capacity: Option<ResourceAmounts>,
    /// Total resources allocated to the host's VMs.
    pub allocated: ResourceAmounts,
    pub free: ResourceAmounts,
    /// The host's named storage pools.
    #[serde(default)]
    pub pools: Vec<PoolView>,
    /// CPUs for pinning, hugepages and device pools. They are not part of `capacity`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dedicated: Vec<DedicatedPoolView>,
    /// The USB devices that are plugged in, without hubs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub usb_devices: Vec<UsbDevice>,
    /// The paths of the offered drives and serial ports that do not exist on the host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_devices: Vec<String>,
    /// Absent unless the host's network service runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interfaces: Option<InterfacesView>,
    /// The host's bridges and libvirt networks; `null` if the agent cannot list them.
    pub networks: Option<HostNetworks>,
    /// The host's physical CPUs; `null` until the agent first connects.
    pub cpu: Option<HostCpu>,
    /// The virtual CPUs, machine types and firmware that the host offers, if it reports them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<HostPlatform>,
    /// What a cloud host offers. Absent for other hosts, and until the agent first connects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cloud: Option<CloudOffer>,
    /// The secret that holds the credentials of a cloud host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<SecretRef>,
    /// The host's BMC, without its password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bmc: Option<BmcSettings>,
    /// Whether the host is a witness host, which only votes and runs no VMs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_witness: bool,
    /// Whether the host can encrypt the VMs in its default directory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_encrypt: bool,
    /// Whether the host's keys are sealed to a TPM.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_sealed_keys: bool,
    /// The operating system and its pending updates. Absent if the host has no `novacron-updater`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub system: Option<novacron_protocol::host::system::SystemSummary>,
    /// Number of VMs placed on the host.
    pub vms: u32,
}
