//! Hypervisor hosts and their resource accounting.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use novacron_protocol::encoding::tagged::is_default;
use novacron_protocol::host::{
    Connectivity, HostCapacity, HostInventory, HostPlatform, PoolCapacity,
};
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::limits::HOSTS_MAX;
use novacron_protocol::network::interface::HostInterface;
use novacron_protocol::power::BmcSettings;
use novacron_protocol::scheduling::cloud::{CloudOffer, SecretRef};
use novacron_protocol::scheduling::device::NamedDevice;
use novacron_protocol::scheduling::rules::{FailureDomain, Taint};
use novacron_protocol::site::register::VoterId;
use novacron_protocol::site::{DEFAULT_SITE, SITE_LABEL};
use novacron_protocol::storage::pool::{LockSupport, PoolHealth, PoolReport};
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::version::Version;
use novacron_protocol::vm::{VmSpec, VmState};
use novacron_protocol::wire::desired::{DesiredVm, ObservedVm};
use novacron_protocol::wire::site::{DesiredSite, EventNumber, LeaseReport};
use novacron_protocol::{
    ByteCount, Digest, Generation, HostId, Labels, Name, ObjectId, OperationId, Timestamp,
    VcpuCount, VmId, VolumeId,
};
use serde::{Deserialize, Serialize};

use crate::resources::ResourceId;
use crate::resources::restore::HostRecovery;
use crate::store::{Object, Spec};

/// The cordon of a host that reboots. Other cordons stay after the reboot.
pub(crate) const REBOOT_CORDON: &str = "rolling reboot";
/// The cordon of an empty host that the leader has powered off, and will power on again.
pub const POWER_SAVING_CORDON: &str = "powered off to save energy";

/// A hypervisor host. Its labels come from its spec, never from its agent.
pub type Host = Object<HostSpec>;

/// The settings of a host that operators control.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostSpec {
    /// Why the host is cordoned (closed to new VMs), or `None` if it is not.
    pub cordon: Option<String>,
    /// Taints that a VM must tolerate to be placed on the host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub taints: Vec<Taint>,
    /// The secret that the agent of a cloud host receives.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<SecretRef>,
    /// The site to which an admin has assigned the host. It becomes the label `site`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<Name>,
    /// The labels that an admin has assigned. With `None`, a host keeps those that release 0.2.0 took
    /// from its agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub labels: Option<Labels>,
    /// The projects whose VMs the host may run or replicate. Empty for all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub projects: Vec<Name>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bmc: Option<Box<HostBmc>>,
    /// The devices that the host offers to projects.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<NamedDevice>,
    /// The host's bonds, VLANs and bridges, sorted by name; `None` until an admin sets them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interfaces: Option<Vec<HostInterface>>,
}

/// A host's baseboard management controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostBmc {
    pub settings: BmcSettings,
    pub password: Sealed,
}

impl HostSpec {
    /// Whether the host may get the VMs of `project`.
    pub fn admits(&self, project: &Name) -> bool {
        self.projects.is_empty() || self.projects.contains(project)
    }

    /// Returns the device called `name`, if the VMs of `project` may use it.
    pub fn device_for(&self, project: &Name, name: &Name) -> Option<&NamedDevice> {
        self.devices.iter().find(|it| it.name == *name && it.projects.contains(project))
    }
}

impl Spec for HostSpec {
    type Id = HostId;
    type Status = HostStatus;
    type Key = HostKey;
    const NOUN: &str = "host";
    const LIMIT: usize = HOSTS_MAX;
    const SINCE: Version = Version::FIRST;

    fn version(&self) -> Version {
        if self.devices.is_empty() && self.interfaces.is_none() {
            Self::SINCE
        } else {
            Version::FEDERATION
        }
    }

    fn keys(host: &Host) -> Vec<HostKey> {
        let keys = [
            (!host.is_connected()).then_some(HostKey::Unreachable),
            host.is_revoked().then_some(HostKey::Revoked),
            host.spec.cordon.is_some().then_some(HostKey::Cordoned),
            host.status.drain.is_some().then_some(HostKey::Draining),
            host.cloud().is_some().then_some(HostKey::Cloud),
            host.status.needs_resync.then_some(HostKey::NeedsResync),
            host.domain(FailureDomain::Rack).map(|id| HostKey::Domain(FailureDomain::Rack, id)),
            host.domain(FailureDomain::Site).map(|id| HostKey::Domain(FailureDomain::Site, id)),
            host.status.group.map(|group| HostKey::Group(group.id)),
            host.cloud().is_none().then(|| HostKey::Site(host.status.location.site())),
            host.status
                .inventory
                .as_ref()
                .and_then(|it| it.platform.clone())
                .map(HostKey::Platform),
        ];
        let leftovers = host.status.leftovers.iter().map(|vm| HostKey::Leftover(vm.id));
        let pools = host.status.pools.values().flat_map(|pool| {
            let health = host.is_connected().then_some(HostKey::Pool(pool.id, pool.health));
            health
                .into_iter()
                .chain((pool.locks == LockSupport::Broken).then_some(HostKey::BrokenLocks(pool.id)))
        });
        let peers = host.status.site.iter().flat_map(|site| &site.peers);
        let site =
            peers.map(|it| HostKey::Peer(it.id)).chain(host.lease_voters().map(HostKey::Voter));
        keys.into_iter().flatten().chain(leftovers).chain(pools).chain(site).collect()
    }
}

/// The secondary indexes of hosts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum HostKey {
    Platform(Arc<HostPlatform>),
    /// Indexes the hosts that are joining, disconnected or down.
    Unreachable,
    Revoked,
    Cordoned,
    Draining,
    NeedsResync,
    Cloud,
    /// Indexes hosts by the VMs of which they still have an old copy.
    Leftover(VmId),
    /// Indexes hosts by rack and by site.
    Domain(FailureDomain, DomainId),
    Group(ObjectId),
    /// Indexes connected hosts by each of their storage pools and its health.
    Pool(ObjectId, PoolHealth),
    /// Indexes hosts by the shared pools in which they do not see the locks of other hosts.
    BrokenLocks(ObjectId),
    /// Indexes hosts other than cloud hosts by their site, which may be the default one.
    Site(u64),
    /// Indexes hosts by each peer in their view of the site.
    Peer(HostId),
    /// Indexes hosts by each other host that votes on their lease.
    Voter(HostId),
}

/// Identifies one host, rack or site among the failure domains of its kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DomainId(pub(crate) u128);

impl DomainId {
    pub(crate) const MAX: Self = Self(u128::MAX);
}

impl From<HostId> for DomainId {
    fn from(host: HostId) -> Self {
        Self(u128::from_be_bytes(*host.as_bytes()))
    }
}

/// Hashes of the names of a host's site and rack, which the scheduler compares instead of labels.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostLocation {
    site: Option<u64>,
    rack: Option<u64>,
}

impl HostLocation {
    /// Reads the labels `site` and `rack`. Racks of the same name in two sites are distinct.
    pub(crate) fn of(labels: &Labels) -> Self {
        let site = labels.value(SITE_LABEL);
        let rack = labels.value("rack").map(|rack| format!("{} {rack}", site.unwrap_or_default()));
        Self { site: site.map(Self::hash), rack: rack.as_deref().map(Self::hash) }
    }

    pub(crate) fn hash(name: &str) -> u64 {
        let digest = Digest::of(name.as_bytes());
        u64::from_le_bytes(*digest.0.first_chunk().expect("a digest has 32 bytes"))
    }

    /// The hash of the site's name, also of the default site's.
    fn site(self) -> u64 {
        static DEFAULT: LazyLock<u64> = LazyLock::new(|| HostLocation::hash(DEFAULT_SITE));
        self.site.unwrap_or(*DEFAULT)
    }
}

/// A host's group, with a copy of its overcommit so that the capacity needs no lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostGrouping {
    pub id: ObjectId,
    pub cpu_percent: Option<u32>,
    pub memory_percent: Option<u32>,
}

/// The state of a storage pool on one host, derived from the pool and the host's inventory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPool {
    pub id: ObjectId,
    pub is_shared: bool,
    /// `false` if the host's labels no longer match, and it keeps the pool only for existing disks.
    pub is_selected: bool,
    pub health: PoolHealth,
    /// The latest conclusive test of locks. A manager passes when another host sees its lock.
    pub locks: LockSupport,
    /// Whether the pool has a passphrase.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_encrypted: bool,
}

/// The control plane's record of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostStatus {
    /// The agent's latest inventory. `None` until the agent first connects.
    pub inventory: Option<HostInventory>,
    pub location: HostLocation,
    pub group: Option<HostGrouping>,
    pub connectivity: Connectivity,
    pub connectivity_since: Timestamp,
    /// Version number of the desired state sent to this host's agent. It increases with every
    /// change.
    pub generation: Generation,
    /// The newest generation of the host's desired state that its agent has persisted.
    pub accepted: Generation,
    /// Minimum version of the desired state that this host needs for a lease. An older one lists
    /// VMs that have failed over without a vote of its site.
    pub fence: Generation,
    /// Whether an operator confirmed that the host is off and asked to fail over all its VMs,
    /// including non-HA VMs.
    pub given_up: bool,
    /// VMs that failed over from this host to another. Their outdated copies are still on this
    /// host, and its agent must stop or remove them.
    pub leftovers: Vec<DesiredVm>,
    /// VMs whose unused disk replicas this host has yet to set aside, each with the project of
    /// the trash entry. `None` is the default project.
    pub retained_replicas: BTreeMap<VmId, Option<Name>>,
    /// BLAKE3 hash of the public key with which the host joined. `None` if the cluster was restored
    /// from a backup that predates the join, or the host is revoked.
    pub key: Option<Digest>,
    /// Set from the revocation of all the host's certificates until it rejoins.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revoked_at: Option<Timestamp>,
    /// The resources whose data or credentials the host may have held when it was revoked.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exposed: Vec<ResourceId>,
    /// CPUs, memory and disk space reserved for the VMs and disk replicas on this host.
    pub allocated: ResourceUsage,
    /// Whether the host has yet to report its VMs after a control-plane restore. It receives no
    /// desired state until then.
    pub needs_resync: bool,
    /// Set from a restore until the host's site has left recovery mode.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Box<HostRecovery>>,
    /// Whether the host has rejoined since its last inventory, and so may have lost its volumes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub may_be_reinstalled: bool,
    pub drain: Option<Drain>,
    /// Volumes that were deleted but still appear in the agent's last report. VMs cannot attach
    /// them.
    pub deleted: Vec<VolumeId>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub pools: BTreeMap<Name, HostPool>,
    /// The host's view of its site, as it is in its desired state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<Arc<DesiredSite>>,
    /// What the host last reported about its lease.
    #[serde(skip_serializing_if = "is_default")]
    pub lease: LeaseReport,
    /// The last event that was stored of those that the host keeps for the control plane.
    #[serde(skip_serializing_if = "is_default")]
    pub last_event: EventNumber,
}

impl Default for HostStatus {
    fn default() -> Self {
        Self {
            inventory: None,
            location: HostLocation::default(),
            group: None,
            connectivity: Connectivity::Joining,
            connectivity_since: Timestamp(0),
            generation: Generation(0),
            accepted: Generation(0),
            fence: Generation(0),
            given_up: false,
            leftovers: Vec::new(),
            retained_replicas: BTreeMap::new(),
            key: None,
            revoked_at: None,
            exposed: Vec::new(),
            allocated: ResourceUsage::default(),
            needs_resync: false,
            recovery: None,
            may_be_reinstalled: false,
            drain: None,
            deleted: Vec::new(),
            pools: BTreeMap::new(),
            site: None,
            lease: LeaseReport::default(),
            last_event: EventNumber::default(),
        }
    }
}

/// A host drain in progress, which migrates all VMs off the host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    pub operation: OperationId,
    /// Maximum number of concurrent migrations. With 0, the limit is chosen automatically from how
    /// long migrations take.
    pub parallel: u32,
    /// The number of VMs that the host had when the drain began.
    #[serde(default)]
    pub vms: usize,
    /// The first migration failure of this drain.
    pub failure: Option<String>,
    /// Whether a VM that fits nowhere in the host's site may go to another site.
    #[serde(default, skip_serializing_if = "is_default")]
    pub across_sites: bool,
}

/// Host resources allocated to VMs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceUsage {
    pub vms: u32,
    pub cpus: VcpuCount,
    pub memory: ByteCount,
    /// Number of PCI devices from all device pools.
    pub devices: u32,
    /// Disk space outside of named storage pools.
    pub disk: ByteCount,
    /// Disk space by storage pool.
    pub pools: BTreeMap<Name, ByteCount>,
    /// Number of bytes that the VMs' definitions occupy in the message that tells the host which
    /// VMs to run. This is a limited resource, because the message must fit in one protocol frame.
    pub desired_set_bytes: ByteCount,
}

impl Host {
    /// The links in `/dev/disk/by-id` of the drives that the host offers to guests.
    pub fn offered_drives(&self) -> Vec<String> {
        self.spec.devices.iter().filter_map(|it| it.source.drive()).map(str::to_owned).collect()
    }

    pub fn is_connected(&self) -> bool {
        self.status.connectivity == Connectivity::Connected
    }

    pub fn is_revoked(&self) -> bool {
        self.status.revoked_at.is_some()
    }

    /// The labels in the agent's configuration. They have no effect until an admin assigns them.
    pub fn reported_labels(&self) -> Labels {
        self.status.inventory.as_ref().map(|it| it.labels.clone()).unwrap_or_default()
    }

    pub fn is_shutting_down(&self) -> bool {
        self.status.inventory.as_ref().is_some_and(|inventory| inventory.is_shutting_down)
    }

    /// Whether the host has no hypervisor, and only votes on the leases of its site.
    pub fn is_witness(&self) -> bool {
        self.status.inventory.as_ref().is_some_and(|inventory| inventory.is_witness)
    }

    /// Whether the host is up, and expected to stay up.
    pub(crate) fn is_in_service(&self) -> bool {
        self.is_connected()
            && !self.is_revoked()
            && self.spec.cordon.is_none()
            && !self.is_shutting_down()
    }

    /// Whether the host accepts further VMs, if it has room for them.
    pub fn is_schedulable(&self) -> bool {
        self.is_in_service() && !self.is_witness()
    }

    /// Whether this host has reported that it no longer has `vm`, which the records still assign to it.
    pub(crate) fn has_disowned(&self, vm: VmId) -> bool {
        self.status.recovery.as_ref().is_some_and(|it| it.departed.contains(&vm))
    }

    /// The other hosts that vote on this host's lease, by its last report.
    pub fn lease_voters(&self) -> impl Iterator<Item = HostId> {
        self.status.lease.voters.iter().filter_map(|voter| match voter {
            VoterId::Host(host) => Some(*host),
            VoterId::Witness => None,
        })
    }

    /// The address at which other hosts reach this host's agent.
    pub fn address(&self) -> Option<std::net::SocketAddr> {
        self.status.inventory.as_ref()?.address
    }

    /// The virtual CPUs, machine types and firmware that this host offers, if it reports them.
    pub fn platform(&self) -> Option<&HostPlatform> {
        self.status.inventory.as_ref()?.platform.as_deref()
    }

    /// What the host offers if it is a cloud host.
    pub fn cloud(&self) -> Option<&CloudOffer> {
        self.status.inventory.as_ref()?.cloud.as_deref()
    }

    /// The host's failure domain of one kind, or `None` if it lacks the label `rack` or `site`.
    pub fn domain(&self, topology: FailureDomain) -> Option<DomainId> {
        match topology {
            FailureDomain::Host => Some(self.meta.id.into()),
            FailureDomain::Rack => Some(DomainId(self.status.location.rack?.into())),
            FailureDomain::Site => Some(DomainId(self.status.location.site?.into())),
        }
    }

    /// The resources that the scheduler may allocate, including the overcommit of the host's group.
    pub fn capacity(&self) -> HostCapacity {
        self.capacity_in(self.status.group)
    }

    /// The capacity that the host has as a member of `group`.
    pub(crate) fn capacity_in(&self, group: Option<HostGrouping>) -> HostCapacity {
        let Some(inventory) = &self.status.inventory else { return HostCapacity::default() };
        let mut capacity = inventory.capacity;
        // The capacity of a cloud host is a spending limit, which must not be overcommitted.
        let group = group.filter(|_| inventory.cloud.is_none());
        if let Some(percent) = group.and_then(|group| group.cpu_percent) {
            let threads = match inventory.cpu.threads {
                0 => capacity.cpus.0,
                threads => threads.saturating_sub(inventory.dedicated.cpu_count()),
            };
            capacity.cpus = VcpuCount(threads.saturating_mul(percent) / 100);
        }
        if let Some(percent) = group.and_then(|group| group.memory_percent) {
            capacity.memory = ByteCount(capacity.memory.0.saturating_mul(percent.into()) / 100);
        }
        capacity
    }

    /// Capacity of the file system of `pool`, or of the default disk directory. `None` if the host
    /// has no such local pool.
    pub fn disk_capacity(&self, pool: Option<&Name>) -> Option<PoolCapacity> {
        self.status.inventory.as_ref().filter(|_| !self.shares_pool(pool))?.pool_capacity(pool)
    }

    /// The health of `pool` on this host, or `None` if the host does not have it.
    pub fn pool_health(&self, pool: &Name) -> Option<PoolHealth> {
        Some(self.status.pools.get(pool)?.health)
    }

    /// Whether this host can take VMs with disks in `pool`.
    pub fn can_use_pool(&self, pool: &Name) -> bool {
        self.status
            .pools
            .get(pool)
            .is_some_and(|it| it.is_selected && it.health == PoolHealth::Ready)
    }

    /// Whether `pool` is a shared pool of this host.
    pub fn shares_pool(&self, pool: Option<&Name>) -> bool {
        pool.and_then(|name| self.status.pools.get(name)).is_some_and(|it| it.is_shared)
    }

    pub(crate) fn pool_report(&self, pool: ObjectId) -> Option<&PoolReport> {
        self.status.inventory.as_ref()?.pool_reports.iter().find(|report| report.id == pool)
    }

    /// The detached volumes on this host's own storage.
    pub fn volumes(&self) -> impl Iterator<Item = &Volume> {
        let is_local = |pool: &Name| self.status.pools.get(pool).is_some_and(|it| !it.is_shared);
        let listed = self.status.inventory.iter().flat_map(|inventory| &inventory.volumes);
        listed.filter(move |volume| volume.pool.as_ref().is_none_or(is_local))
    }

    /// Finds a detached volume on this host.
    pub fn volume(&self, id: VolumeId) -> Option<&Volume> {
        self.volumes().find(|volume| volume.id == id)
    }

    /// Formats the host's detached volumes for a message, such as `2 volume(s): web-data, db-data`.
    /// Returns `None` if there are none.
    pub(crate) fn describe_volumes(&self) -> Option<String> {
        const NAMED_MAX: usize = 5;
        let volumes: Vec<&Volume> = self.volumes().collect();
        let named = volumes.iter().take(NAMED_MAX).map(|volume| volume.name.as_str());
        let more = (volumes.len() > NAMED_MAX).then_some("...");
        let names: Vec<&str> = named.chain(more).collect();
        (!names.is_empty()).then(|| format!("{} volume(s): {}", volumes.len(), names.join(", ")))
    }

    /// Returns the free space in storage pool `pool`, or in the default disk directory if `pool` is
    /// `None`. Returns zero if the host has no such pool.
    ///
    /// Free space is the capacity, minus the disk space in `used`, minus the sizes of detached
    /// volumes. If `spec` describes a VM that will attach some of those volumes, they are not
    /// subtracted. The caller already counts them in the space that the VM needs.
    pub fn free_disk(
        &self,
        pool: Option<&Name>,
        used: &ResourceUsage,
        spec: Option<&VmSpec>,
    ) -> ByteCount {
        let Some(capacity) = self.disk_capacity(pool) else { return ByteCount::ZERO };
        let volumes = self.status.inventory.iter().flat_map(|inventory| &inventory.volumes);
        let is_other = |volume: &&Volume| {
            let attaches = |spec: &VmSpec| spec.disks.iter().any(|it| it.volume == Some(volume.id));
            self.is_on(capacity.file_system, volume.pool.as_ref()) && !spec.is_some_and(attaches)
        };
        let volume_bytes: ByteCount = volumes.filter(is_other).map(|volume| volume.size).sum();
        capacity.disk.saturating_sub(self.disk_on(capacity.file_system, used) + volume_bytes)
    }

    /// Returns how much of the disk space in `usage` is on the file system with id `file_system`.
    /// File system 0 holds the default disk directory.
    pub(crate) fn disk_on(&self, file_system: u32, usage: &ResourceUsage) -> ByteCount {
        let shared = if file_system == 0 { usage.disk } else { ByteCount::ZERO };
        let pools = usage.pools.iter().filter(|(pool, _)| self.is_on(file_system, Some(pool)));
        shared + pools.map(|(_, disk)| *disk).sum()
    }

    fn is_on(&self, file_system: u32, pool: Option<&Name>) -> bool {
        self.disk_capacity(pool).is_some_and(|capacity| capacity.file_system == file_system)
    }

    /// Whether this host still has an old copy of `vm` from before a failover.
    pub fn has_leftover(&self, vm: VmId) -> bool {
        self.leftover(vm).is_some()
    }

    /// Whether `report` confirms that the agent has removed the old copy of a VM that failed over.
    pub(crate) fn confirms_leftover_removed(&self, report: &ObservedVm) -> bool {
        self.leftover(report.id)
            .is_some_and(|left| report.state == VmState::Absent && report.revision >= left.revision)
    }

    pub(crate) fn leftover(&self, vm: VmId) -> Option<&DesiredVm> {
        self.status.leftovers.iter().find(|left| left.id == vm)
    }
}

impl ResourceUsage {
    #[must_use]
    pub fn plus(&self, other: &Self) -> Self {
        let mut pools = self.pools.clone();
        for (pool, disk) in &other.pools {
            let sum = pools.entry(pool.clone()).or_default();
            *sum += *disk;
        }
        Self {
            vms: self.vms.saturating_add(other.vms),
            cpus: VcpuCount(self.cpus.0.saturating_add(other.cpus.0)),
            memory: self.memory + other.memory,
            devices: self.devices.saturating_add(other.devices),
            disk: self.disk + other.disk,
            pools,
            desired_set_bytes: self.desired_set_bytes + other.desired_set_bytes,
        }
    }

    #[must_use]
    pub fn minus(&self, other: &Self) -> Self {
        let mut pools = self.pools.clone();
        for (pool, disk) in &other.pools {
            if let Some(left) = pools.get_mut(pool) {
                *left = left.saturating_sub(*disk);
            }
        }
        pools.retain(|_, disk| *disk > ByteCount::ZERO);
        Self {
            vms: self.vms.saturating_sub(other.vms),
            cpus: VcpuCount(self.cpus.0.saturating_sub(other.cpus.0)),
            memory: self.memory.saturating_sub(other.memory),
            devices: self.devices.saturating_sub(other.devices),
            disk: self.disk.saturating_sub(other.disk),
            pools,
            desired_set_bytes: self.desired_set_bytes.saturating_sub(other.desired_set_bytes),
        }
    }
}
