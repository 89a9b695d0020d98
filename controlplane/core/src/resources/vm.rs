//! VMs: their spec, placement and last reported state.

pub mod action;
pub mod admission;
pub mod cluster_move;
pub mod disk_move;
pub mod migration;
pub mod preemption;
mod rebuild;
pub mod replica;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use novacron_protocol::backup::restore::{DesiredRestore, ObservedRestore, RestorePurpose};
use novacron_protocol::encoding::tagged;
use novacron_protocol::encoding::tagged::is_default;
use novacron_protocol::federation::recovery::OwnershipClaim;
use novacron_protocol::host::Connectivity;
use novacron_protocol::identity::project::unless_default;
use novacron_protocol::import::job::{DesiredImport, ObservedImport};
use novacron_protocol::limits::{DESIRED_VM_OVERHEAD_BYTES, VMS_MAX};
use novacron_protocol::migration::MigrationRole;
use novacron_protocol::network::NetworkPort;
use novacron_protocol::network::mac::MacAddress;
use novacron_protocol::scheduling::cloud::CloudPolicy;
use novacron_protocol::scheduling::dedicated::DedicatedAssignment;
use novacron_protocol::storage::image::ImageBoot;
use novacron_protocol::storage::missing::{DiskIds, TPM_STATE};
use novacron_protocol::version::Version;
use novacron_protocol::vm::rebuild::{DesiredRebuild, ImageDownload, RebuildProgress};
use novacron_protocol::vm::{
    DiskOrigin, DiskRetention, GuestHealth, LocalOverride, OneShotAction, OneShotKind, PlatformPin,
    StopMode, TargetState, VmSpec, VmState, VmStatus,
};
use novacron_protocol::wire::desired::{DesiredVm, ObservedVm};
use novacron_protocol::{
    ByteCount, Generation, HostId, Name, ObjectId, Timestamp, VcpuCount, VmId, VolumeId,
};
use serde::{Deserialize, Serialize};

use self::cluster_move::ClusterMove;
use self::disk_move::DiskMoveQueue;
use self::migration::Migration;
use self::preemption::Preemption;
use self::replica::ReplicaSet;
use crate::resources::ResourceId;
use crate::resources::host::{Host, ResourceUsage};
use crate::resources::scheduling::group::GroupMembership;
use crate::resources::site::{HeldAddress, NicAddress, Standby};
use crate::store::{Manifest, Object, Spec};

/// Encoded size of the name and list header of [`DesiredVm::ports`].
const PORTS_KEY_BYTES: usize = 8;
/// Upper bound on the encoded size of the fields of a rebuild, without their images.
const REBUILD_BYTES: usize = 160;

/// A virtual machine.
pub type Vm = Object<VmSpec>;

impl Spec for VmSpec {
    type Id = VmId;
    type Status = StoredVmStatus;
    type Key = VmKey;
    const NOUN: &str = "VM";
    const LIMIT: usize = VMS_MAX;
    const SINCE: Version = Version::FIRST;
    const IN_PROJECT: bool = true;

    fn version(&self) -> Version {
        match self.placement.cloud {
            CloudPolicy::Never
                if self.dedicated.host_devices.is_empty() && self.health.is_none() =>
            {
                Self::SINCE
            }
            _ => Version::FEDERATION,
        }
    }

    fn keys(vm: &Vm) -> Vec<VmKey> {
        let nics = vm.spec.networks.iter().enumerate();
        [
            VmKey::State(vm.indexed_state()),
            vm.sibling_key(),
            VmKey::Project(vm.meta.project.clone()),
        ]
        .into_iter()
        .chain(vm.hosts().map(VmKey::Host))
        .chain(vm.standby_host().map(VmKey::Standby))
        .chain(vm.spec.placement.symmetric_rules().filter_map(|rule| {
            Some(VmKey::selecting(&vm.meta.project, rule.selector.iter().next()?))
        }))
        .chain(vm.status.domain_name.clone().map(VmKey::DomainName))
        .chain(vm.status.group.as_ref().map(|membership| VmKey::Group(membership.group)))
        .chain(vm.status.host.is_none().then_some(VmKey::Unplaced))
        .chain(vm.spec.replicate.map(|_| VmKey::Replicated))
        .chain(vm.status.cluster_move.as_ref().map(|_| VmKey::ClusterMove))
        .chain(vm.status.claim.map(|claim| VmKey::Claim(claim.plan)))
        .chain(vm.spec.rpo.map(|_| VmKey::HasRpo))
        .chain(
            (vm.status.recovers_disks && !vm.missing_disks().is_empty())
                .then_some(VmKey::RecoversDisks),
        )
        .chain(
            (vm.spec.placement.preempt && vm.status.host.is_none())
                .then_some(VmKey::PendingPreemptor),
        )
        .chain(vm.spec.placement.preemptible.then(|| VmKey::Preemptible(vm.meta.project.clone())))
        .chain(vm.status.preemption.as_ref().map(|_| VmKey::Preempted))
        .chain(vm.status.restore.as_ref().map(|restore| VmKey::Restoring(restore.manifest)))
        .chain(vm.source().map(VmKey::CloneOf))
        .chain(vm.status.trash.or(vm.trash_source()).map(VmKey::Trash))
        .chain(vm.volumes().map(VmKey::Volume))
        .chain(vm.preemptor().map(VmKey::VictimOf))
        .chain(vm.status.replicas.iter().map(|replica| VmKey::ReplicaHost(replica.host)))
        .chain(vm.status.ports.iter().flat_map(|port| VmKey::of_port(vm, port)))
        .chain(vm.status.held_addresses.iter().flat_map(VmKey::of_held))
        .chain(nics.map(|(at, nic)| VmKey::MacAddress(nic.mac_address(vm.meta.id, at))))
        .collect()
    }
}

/// The secondary indexes of VMs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum VmKey {
    /// Indexes VMs by their last reported state; see [`Vm::indexed_state`].
    State(Option<VmState>),
    /// Indexes VMs by host. A migrating VM is listed under both its source and its destination.
    Host(HostId),
    /// Indexes VMs by the host that may take them over.
    Standby(HostId),
    Unplaced,
    Replicated,
    /// Indexes VMs that have a recovery point objective.
    HasRpo,
    ReplicaHost(HostId),
    /// Indexes unplaced VMs that may preempt others.
    PendingPreemptor,
    /// Indexes VMs that allow their preemption, by project.
    Preemptible(Name),
    Preempted,
    /// Indexes VMs that are being preempted, by the VM that waits for their resources.
    VictimOf(VmId),
    /// Indexes VMs by configured or generated MAC address. Not unique, because adopted libvirt
    /// domains may share an address.
    MacAddress(MacAddress),
    /// Indexes VMs by project and name without the trailing number, so that `web-12` and `web-13`
    /// are grouped under `web`.
    NameStem(Name, Arc<str>),
    Project(Name),
    /// Indexes VMs by project and the first label of each affinity and anti-affinity selector.
    Selecting(Box<str>),
    /// Indexes VMs by [`StoredVmStatus::domain_name`].
    DomainName(Name),
    /// Indexes VMs by their instance group.
    Group(ObjectId),
    /// Indexes VMs by the manifest of the backup from which they are being restored.
    Restoring(ObjectId),
    /// Indexes VMs by managed network.
    Network(ObjectId),
    /// Indexes VMs by managed network and assigned address.
    Address(ObjectId, IpAddr),
    /// Ranges of these keys list the hosts with VMs on a network.
    NetworkHost(ObjectId, HostId),
    /// Ranges of these keys list the networks of the VMs on a host.
    HostNetwork(HostId, ObjectId),
    /// Indexes VMs by the volumes that their specs claim.
    Volume(VolumeId),
    /// Indexes VMs that are migrating to or from another cluster.
    ClusterMove,
    /// Indexes VMs by the recovery plan in which they have an ownership claim.
    Claim(ObjectId),
    /// Indexes unfinished clones by their source.
    CloneOf(VmId),
    /// Indexes VMs that lack disks after their host was replaced.
    RecoversDisks,
    /// Indexes VMs by the trash entry that they are moving to, or being restored from.
    Trash(ObjectId),
    /// Indexes VMs by the standby hosts in [`StoredVmStatus::held_addresses`].
    HoldsAddressFor(HostId),
}

impl VmKey {
    fn of_held(held: &HeldAddress) -> [Self; 2] {
        let address = match held.address {
            NicAddress::Ip(network, address) => Self::Address(network, address),
            NicAddress::Mac(address) => Self::MacAddress(address),
        };
        [address, Self::HoldsAddressFor(held.standby)]
    }

    fn of_port(vm: &Vm, port: &NetworkPort) -> impl Iterator<Item = Self> {
        let id = port.network;
        (vm.serving_hosts())
            .flat_map(move |host| [Self::NetworkHost(id, host), Self::HostNetwork(host, id)])
            .chain(port.addresses.iter().map(move |address| Self::Address(id, *address)))
            .chain([Self::Network(id)])
    }

    pub(crate) fn selecting(project: &Name, (key, value): (&str, &str)) -> Self {
        Self::Selecting([key, value, project.as_str()].join(" ").into())
    }
}

/// Builds a VM's manifest, copying the labels from the spec into the resource metadata.
pub(crate) fn vm_manifest(id: VmId, project: Name, name: &Name, spec: &VmSpec) -> Manifest<VmSpec> {
    Manifest {
        project,
        labels: spec.labels.clone(),
        ..Manifest::new(id, name.clone(), spec.clone())
    }
}

/// The control plane's record of a VM: its placement, pending requests and latest report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoredVmStatus {
    /// Name of the libvirt domain. `None` in the default project if it equals the VM's name.
    pub domain_name: Option<Name>,
    /// The machine version and CPU with which the VM starts. Set at its first placement.
    pub pin: Option<PlatformPin>,
    /// The pin with which the guest was started, if `pin` has changed since. Valid only while the
    /// VM needs a restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub booted_pin: Option<Box<PlatformPin>>,
    /// Files and kernel command line of the VM's boot image. `None` if the VM was adopted from an
    /// existing libvirt domain.
    pub boot: Option<ImageBoot>,
    /// See [`DesiredVm::next_image`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_image: Option<Box<ImageBoot>>,
    /// The order to rebuild the VM from `next_image`, until its host reports the end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rebuild: Option<Box<DesiredRebuild>>,
    /// The images in the CD drives.
    pub media: Vec<ImageBoot>,
    /// Upper bound on the bytes that this VM adds to its host's desired-state message. Cached
    /// because computing it requires encoding the spec, and the scheduler needs it for every
    /// candidate host.
    pub entry_bytes: ByteCount,
    /// The power state that the agent must reach.
    pub target: TargetState,
    pub stop_mode: StopMode,
    /// Number of restarts requested for this VM so far.
    pub restarts: u32,
    /// Number of one-shot actions, such as resets and snapshots, requested for this VM so far.
    pub actions: u32,
    /// The VM's latest one-shot action, such as a reset or snapshot. Kept until another request
    /// supersedes it.
    pub action: Option<OneShotKind>,
    /// The assigned host, or `None` while the VM is unplaced.
    pub host: Option<HostId>,
    /// The hosts that the VM has most recently left, oldest first. They may still hold metrics of
    /// the VM that they have not sent.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub former_hosts: Vec<HostId>,
    /// Version of this VM's desired state. Each change to the VM increments its host's `generation`
    /// counter and copies the new value here.
    pub revision: Generation,
    /// The version of the host's desired state that tells the host to stop this VM when the host's
    /// HA lease expires. The VM may fail over automatically only after the host has acknowledged
    /// this version. Otherwise the VM could run on two hosts at once.
    pub lease_generation: Generation,
    /// The agent's latest report, if any.
    pub seen: Option<VmReport>,
    /// Version of the VM's desired state (`revision`) in which its virtual hardware last changed.
    pub hardware_revision: Generation,
    /// The `revision` whose hardware the guest had when it migrated to its current host.
    pub arrival_revision: Generation,
    /// The VM's previous memory size, which stays reserved on the host after a reduction until the
    /// guest releases the memory. Zero if no reduction is pending.
    pub held_memory: ByteCount,
    /// Whether the VM's UEFI variable store was created with Secure Boot keys. `None` until the VM
    /// has used UEFI.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub has_secure_boot_keys: Option<bool>,
    /// Number of migrations and disk moves started, including aborted ones.
    pub attempts: u32,
    /// When the latest migration started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub migrated_at: Option<Timestamp>,
    /// The migration in progress, until its cleanup ends.
    pub migration: Option<Migration>,
    /// The migration to or from another cluster. It excludes `migration`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_move: Option<Box<ClusterMove>>,
    /// Set while the peer of a recovery plan could take the VM over, or may have done so.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claim: Option<OwnershipClaim>,
    /// The disks that are moving to another pool.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_move: Option<Box<DiskMoveQueue>>,
    /// See [`DesiredVm::epoch`].
    pub epoch: u64,
    /// See [`DesiredVm::rollbacks`].
    #[serde(skip_serializing_if = "tagged::is_default")]
    pub rollbacks: u32,
    /// Where the host gets the data for creating the VM's disks: from an image, from another VM (a
    /// clone) or from a disk replica (a failover). Once the disks exist, this field returns to its
    /// default, `Image`.
    pub origin: DiskOrigin,
    /// See [`DesiredVm::disks_created`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub disks_created: bool,
    #[serde(default, skip_serializing_if = "tagged::is_default")]
    pub disk_ids: DiskIds,
    /// Whether the VM's host is being replaced, so that missing disks come from their newest copy
    /// without another request.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub recovers_disks: bool,
    /// The restore in progress. It is set exactly if `origin` is `Backup`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore: Option<Box<DesiredRestore>>,
    /// The import that brings the VM's disks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub import: Option<Box<DesiredImport>>,
    /// Whether deleting the VM keeps its disks; see [`DiskRetention::All`].
    pub keeps_disks: bool,
    /// See [`DesiredVm::trash`]. Set only while the VM is being deleted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trash: Option<ObjectId>,
    /// Whether this record was imported, after a restore of the control plane, from a host that was
    /// only removing its copy. The VM may be alive elsewhere, so its shared disks must stay.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_stale_copy: bool,
    /// Disks that were removed from the spec but that the host has not detached yet. Each is paired
    /// with the VM's `revision` at the removal.
    pub detached: Vec<(Name, Generation)>,
    /// Upper bound on the total size of the `detached` disks. Valid only while there are any.
    pub detached_size: ByteCount,
    /// The vCPU count before an edit lowered it, or zero. A running guest keeps these vCPUs until
    /// it restarts, so they count towards the quota.
    pub held_vcpus: u32,
    /// The networks and images that the VM had while it had snapshots. A guest needs them to resume
    /// from one. Only the host knows the snapshots, so these stay until the last is deleted.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub snapshot_needs: BTreeSet<ResourceId>,
    /// The most snapshots that the VM has had while a disk was on a SAN, which keeps their space.
    #[serde(default, skip_serializing_if = "tagged::is_default")]
    pub snapshots_reserved: u32,
    /// Replicas of the VM's disks on other hosts.
    pub replicas: ReplicaSet,
    /// The instance group that created the VM and may remove it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<Box<GroupMembership>>,
    /// The VM's dedicated resources by host. Only the entries of its current hosts are valid.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dedicated: Vec<(HostId, DedicatedAssignment)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preemption: Option<Box<Preemption>>,
    /// The NICs on managed networks, with their addresses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<NetworkPort>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub standby: Option<Box<Standby>>,
    /// The previous standby host, and the first generation of its desired state without the VM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub former_standby: Option<(HostId, Generation)>,
    /// See [`FailoverPlan::released_at`](novacron_protocol::wire::site::FailoverPlan::released_at).
    #[serde(default, skip_serializing_if = "tagged::is_default")]
    pub released_at: Timestamp,
    /// The former addresses that no other VM may get yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub held_addresses: Vec<HeldAddress>,
    /// The site of the host that an unplaced VM has lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub former_site: Option<Box<str>>,
}

impl StoredVmStatus {
    const FORMER_HOSTS_MAX: usize = 16;

    /// Returns whether the VM is on `host`, is migrating to it, has recently left it, or may have been
    /// taken over by it.
    pub fn has_been_on(&self, host: HostId) -> bool {
        self.host == Some(host)
            || self.migration.as_ref().is_some_and(|migration| migration.peer == host)
            || self.former_hosts.contains(&host)
            || self.standby.as_ref().is_some_and(|standby| standby.plan.partner == host)
    }

    /// Updates `disks_created` from the latest report. This changes the desired state, so it waits
    /// for an occasion on which the host gets a new generation anyway.
    pub(crate) fn record_created_disks(&mut self) {
        use VmState::{Paused, Running, Stopped, Stopping};
        // An agent defines a domain only after it has created the disks.
        self.disks_created |= self.seen.as_ref().is_some_and(|seen| {
            matches!(seen.state, Stopped | Running | Paused | Stopping)
                || seen.defined > Generation(0)
        });
    }

    /// Takes back the order to create missing disks again. On another machine, it would apply to
    /// disks that the user has not given up.
    pub(crate) fn withdraw_recreation(&mut self) {
        if self.origin == DiskOrigin::Recreated {
            self.origin = DiskOrigin::Image;
        }
    }

    pub(crate) fn add_former_host(&mut self, host: HostId) {
        self.former_hosts.retain(|former| *former != host);
        self.former_hosts.push(host);
        if self.former_hosts.len() > Self::FORMER_HOSTS_MAX {
            self.former_hosts.remove(0);
        }
    }
}

impl Default for StoredVmStatus {
    fn default() -> Self {
        Self {
            domain_name: None,
            pin: None,
            booted_pin: None,
            boot: None,
            next_image: None,
            rebuild: None,
            media: Vec::new(),
            entry_bytes: ByteCount::ZERO,
            target: TargetState::Stopped,
            stop_mode: StopMode::Graceful,
            restarts: 0,
            actions: 0,
            action: None,
            host: None,
            former_hosts: Vec::new(),
            revision: Generation(0),
            lease_generation: Generation(0),
            seen: None,
            hardware_revision: Generation(0),
            arrival_revision: Generation(0),
            held_memory: ByteCount::ZERO,
            has_secure_boot_keys: None,
            attempts: 0,
            migrated_at: None,
            migration: None,
            cluster_move: None,
            claim: None,
            disk_move: None,
            epoch: 0,
            rollbacks: 0,
            origin: DiskOrigin::Image,
            disks_created: false,
            disk_ids: DiskIds::default(),
            recovers_disks: false,
            restore: None,
            import: None,
            keeps_disks: false,
            trash: None,
            is_stale_copy: false,
            detached: Vec::new(),
            detached_size: ByteCount::ZERO,
            held_vcpus: 0,
            snapshot_needs: BTreeSet::new(),
            snapshots_reserved: 0,
            replicas: ReplicaSet::default(),
            group: None,
            dedicated: Vec::new(),
            preemption: None,
            ports: Vec::new(),
            standby: None,
            former_standby: None,
            released_at: Timestamp::ZERO,
            held_addresses: Vec::new(),
            former_site: None,
        }
    }
}

/// An agent's latest report on a VM, received at `at`. [`ObservedVm`] documents the other fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmReport {
    pub state: VmState,
    pub revision: Generation,
    pub restarts: u32,
    pub reason: String,
    pub at: Timestamp,
    pub actions: u32,
    pub action_failure: String,
    pub defined: Generation,
    pub has_snapshots: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub snapshots: u32,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<Box<ObservedRestore>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub import: Option<Box<ObservedImport>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_disks: Vec<Name>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<Box<GuestHealth>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_image: Option<Box<ImageDownload>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebuild: Option<Box<RebuildProgress>>,
}

impl VmReport {
    pub(crate) fn new(report: &ObservedVm, at: Timestamp) -> Self {
        let ObservedVm { state, revision, restarts, actions, defined, has_snapshots, .. } = *report;
        let (reason, action_failure) = (report.reason.clone(), report.action_failure.clone());
        Self {
            state,
            revision,
            restarts,
            reason,
            at,
            actions,
            action_failure,
            defined,
            has_snapshots,
            snapshots: report.snapshots,
            addresses: report.addresses.clone(),
            restore: report.restore.clone(),
            import: report.import.clone(),
            missing_disks: report.missing_disks.clone(),
            health: report.health.clone().map(Box::new),
            next_image: report.next_image.clone(),
            rebuild: report.rebuild.clone(),
        }
    }
}

/// The known state of a VM. A VM on an unreachable host is unknown, not stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ObservedState {
    /// The VM is unplaced, or its host has not reported it yet.
    Absent,
    Known {
        state: VmState,
        at: Timestamp,
        reason: String,
    },
    /// The VM's host has been unreachable since `since`. `last` is the VM's last reported state.
    Unknown {
        since: Timestamp,
        last: Option<VmState>,
    },
}

impl Vm {
    /// Derives the VM's state from its latest status report and the connectivity of its `host`.
    pub fn observed(&self, host: Option<&Host>) -> ObservedState {
        if let Some(host) = host.filter(|host| host.status.connectivity == Connectivity::Down) {
            let (state, reason) = (VmState::Stopped, format!("{host} is down"));
            return ObservedState::Known { state, at: host.status.connectivity_since, reason };
        }
        let disconnected = host.filter(|host| {
            host.status.connectivity == Connectivity::Disconnected
                || host.has_disowned(self.meta.id)
        });
        match (&self.status.seen, disconnected) {
            (seen, Some(host)) => ObservedState::Unknown {
                since: host.status.connectivity_since,
                last: seen.as_ref().map(|seen| seen.state),
            },
            (Some(seen), None) => {
                ObservedState::Known { state: seen.state, at: seen.at, reason: seen.reason.clone() }
            }
            (None, None) => ObservedState::Absent,
        }
    }

    /// The status shown to users. `Unknown` takes precedence over all others.
    pub fn display_status(&self, observed: &ObservedState) -> VmStatus {
        match (observed, self.status.target, self.status.host) {
            (ObservedState::Unknown { .. }, ..) => VmStatus::Unknown,
            (_, TargetState::Absent, _) => VmStatus::Deleting,
            (_, _, None) => VmStatus::Pending,
            (ObservedState::Absent, ..) => VmStatus::Placed,
            (ObservedState::Known { state, .. }, ..) => match state {
                VmState::Absent => VmStatus::Placed,
                VmState::Preparing => VmStatus::Preparing,
                VmState::Stopped => VmStatus::Stopped,
                VmState::Running => VmStatus::Running,
                VmState::Paused => VmStatus::Paused,
                VmState::Stopping => VmStatus::Stopping,
                VmState::Failed => VmStatus::Failed,
            },
        }
    }

    /// Whether to accept a start or stop that an operator requested directly on the VM's host
    /// (`--local`). Returns false if the control plane has changed or deleted the VM in the
    /// meantime.
    pub(crate) fn accepts_override(&self, request: &LocalOverride) -> bool {
        request.revision == self.status.revision && self.status.target != TargetState::Absent
    }

    /// Whether the VM has a restore that may be unable to fall back to earlier disks.
    pub(crate) fn depends_on_backup(&self) -> bool {
        self.status.restore.as_ref().is_some_and(|restore| match restore.purpose {
            RestorePurpose::InPlace | RestorePurpose::NewVm => restore.live,
            RestorePurpose::Recovery => true,
            RestorePurpose::BootTest(_) | RestorePurpose::MissingDisks => false,
        })
    }

    /// Whether the agent reported the VM as failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.status.seen.as_ref().is_some_and(|seen| seen.state == VmState::Failed)
    }

    /// The disks that the VM's host lacks, according to a report on the latest request.
    pub fn missing_disks(&self) -> &[Name] {
        let current = self.status.seen.as_ref().filter(|it| it.revision == self.status.revision);
        current.map_or(&[], |seen| &seen.missing_disks)
    }

    /// The health of the running guest, if it has a health check and its host has the latest spec.
    pub fn health(&self) -> Option<&GuestHealth> {
        self.status
            .seen
            .as_ref()
            .filter(|it| it.revision == self.status.revision)?
            .health
            .as_deref()
    }

    /// Whether the VM has no disks besides the missing ones.
    pub(crate) fn misses_all_disks(&self) -> bool {
        let has_root = self.status.boot.as_ref().and_then(ImageBoot::disk).is_some();
        self.missing_disks().iter().filter(|name| **name != *TPM_STATE).count()
            == self.spec.disks.len() + usize::from(has_root)
    }

    /// Whether the running guest's hardware differs from the spec.
    pub fn needs_restart(&self) -> bool {
        let is_up = |seen: &VmReport| matches!(seen.state, VmState::Running | VmState::Paused);
        self.status.seen.as_ref().is_some_and(is_up)
            && self.defined_revision() < self.status.hardware_revision
    }

    /// Returns the spec revision that the VM's libvirt domain uses. An agent reports 0 for a domain
    /// that migrated to its host and has not been redefined.
    pub(crate) fn defined_revision(&self) -> Generation {
        let reported = self.status.seen.as_ref().map(|seen| seen.defined);
        reported.filter(|it| *it != Generation(0)).unwrap_or(self.status.arrival_revision)
    }

    /// The machine version and CPU of the running guest, or of the next start if there is none.
    pub(crate) fn running_pin(&self) -> Option<&PlatformPin> {
        let booted = self.status.booted_pin.as_deref().filter(|_| self.needs_restart());
        booted.or(self.status.pin.as_ref())
    }

    /// Whether a reduction of the VM's memory size has taken effect. Returns true if the libvirt
    /// domain uses the new size, or if the VM is stopped and not about to start.
    pub(crate) fn has_released_memory(&self) -> bool {
        let Some(seen) = &self.status.seen else { return false };
        let is_off = matches!(seen.state, VmState::Stopped | VmState::Absent);
        // A VM that is reported as stopped may already be booting with its old, larger memory size.
        // Count the memory as released only if the VM will stay stopped.
        let stays_off = is_off
            && self.status.target != TargetState::Running
            && seen.revision >= self.status.hardware_revision;
        stays_off || self.defined_revision() >= self.status.hardware_revision
    }

    /// The hypervisor's reason why a change could not be applied live. Empty if unknown.
    pub fn restart_reason(&self) -> &str {
        let seen =
            self.status.seen.as_ref().filter(|_| self.is_updating_live() && self.needs_restart());
        seen.map_or("", |seen| &seen.action_failure)
    }

    /// Whether the latest action requested for the VM is a `LiveUpdate`, which applies a spec edit
    /// to the existing libvirt domain.
    pub(crate) fn is_updating_live(&self) -> bool {
        matches!(self.status.action, Some(OneShotKind::LiveUpdate { .. }))
    }

    /// Returns the power state under which the VM is indexed for filtered VM lists. This is
    /// normally the state that its host last reported. It is `Absent` while the VM is being
    /// deleted, and `None` until the host has created the VM.
    pub fn indexed_state(&self) -> Option<VmState> {
        match self.status.target {
            TargetState::Absent => Some(VmState::Absent),
            _ => self
                .status
                .seen
                .as_ref()
                .map(|seen| seen.state)
                .filter(|state| *state != VmState::Absent),
        }
    }

    /// If this VM is an unfinished clone, returns the VM from which its disks are being copied.
    pub fn source(&self) -> Option<VmId> {
        match self.status.origin {
            DiskOrigin::Vm(source) => Some(source),
            DiskOrigin::Image
            | DiskOrigin::Replica
            | DiskOrigin::Backup
            | DiskOrigin::Import
            | DiskOrigin::Recreated
            | DiskOrigin::Trash(..) => None,
        }
    }

    /// The trash entry from which the VM is getting its disks.
    pub(crate) fn trash_source(&self) -> Option<ObjectId> {
        if let DiskOrigin::Trash(entry, _) = self.status.origin { Some(entry) } else { None }
    }

    /// Returns the VM's assigned host and, during a migration, the other host involved.
    pub fn hosts(&self) -> impl Iterator<Item = HostId> + use<> {
        self.status
            .host
            .into_iter()
            .chain(self.status.migration.as_ref().map(|migration| migration.peer))
    }

    /// The host that may take the VM over without the control plane.
    pub fn standby_host(&self) -> Option<HostId> {
        Some(self.status.standby.as_ref()?.plan.partner)
    }

    /// The hosts that need the VM's networks and security groups.
    pub(crate) fn serving_hosts(&self) -> impl Iterator<Item = HostId> + use<> {
        self.hosts().chain(self.standby_host())
    }

    /// Returns the host resources reserved for the VM. Each disk reserves its full virtual size. If
    /// the VM's memory size was reduced, the old size stays reserved until the reduction takes
    /// effect. Pinned CPUs and hugepages are not counted, because they come from separate pools.
    pub fn usage(&self) -> ResourceUsage {
        let ((cpus, memory), dedicated) = (self.size(), &self.spec.dedicated);
        let released = self.is_released();
        ResourceUsage {
            vms: 1,
            cpus: if released || dedicated.cpus { VcpuCount(0) } else { cpus },
            memory: if released || dedicated.hugepages.is_some() {
                ByteCount::ZERO
            } else {
                memory
            },
            devices: if released { 0 } else { dedicated.device_count() },
            desired_set_bytes: self.status.entry_bytes,
            ..self.disk_usage()
        }
    }

    /// Returns the most vCPUs and memory that the guest can use, whether shared or dedicated.
    pub fn size(&self) -> (VcpuCount, ByteCount) {
        let cpus = self.spec.cpus.max(self.spec.cpus_max.unwrap_or_default());
        (cpus, self.spec.memory_limit().max(self.status.held_memory))
    }

    /// Whether the VM needs dedicated resources on its host.
    pub(crate) fn needs_assignment(&self) -> bool {
        !self.spec.dedicated.is_empty() && !self.is_released()
    }

    /// Returns the VM's dedicated resources on `host`, which must be its host or migration peer.
    pub fn assignment_on(&self, host: HostId) -> Option<&DedicatedAssignment> {
        self.status.dedicated.iter().find(|(its, _)| *its == host).map(|(_, assigned)| assigned)
    }

    /// Recomputes [`StoredVmStatus::entry_bytes`], the cached maximum size of the VM's encoded
    /// definition. Call this after changing the VM's spec or images.
    #[must_use]
    pub(crate) fn measured(mut self) -> Self {
        let images = self.status.boot.iter().chain(&self.status.media);
        // An order to rebuild repeats the VM's image, and the VM then boots from either one.
        let next = self.status.next_image.as_deref();
        let of_rebuild =
            next.into_iter().flat_map(|next| [next, next].into_iter().chain(&self.status.boot));
        let images: usize = images.chain(of_rebuild).map(ImageBoot::encoded_len_max).sum();
        let images = images + next.map_or(0, |_| REBUILD_BYTES);
        let assignment = self.spec.dedicated.assignment_len_max(self.spec.cpus);
        let bytes = DESIRED_VM_OVERHEAD_BYTES + self.spec.encoded_len_max() + images + assignment;
        let ports =
            self.status.ports.iter().map(|port| tagged::encoded_len(port) + PORTS_KEY_BYTES);
        self.status.entry_bytes = ByteCount((bytes + ports.sum::<usize>()) as u64);
        self
    }

    /// The disk space reserved for the VM.
    pub(crate) fn disk_usage(&self) -> ResourceUsage {
        let mut usage = ResourceUsage::default();
        let data = self.spec.disks.iter().map(|disk| (disk.pool.as_ref(), disk.size));
        let root = (self.spec.root.pool.as_ref(), self.root_disk());
        let all = data.chain([root]).chain(self.moving_disks());
        for (pool, size) in all.filter(|(_, size)| *size > ByteCount::ZERO) {
            let sum = match pool {
                Some(pool) => usage.pools.entry(pool.clone()).or_default(),
                None => &mut usage.disk,
            };
            *sum += size;
        }
        usage
    }

    /// Size of the disks that have left the spec but are not volumes yet.
    pub(crate) fn detaching_size(&self) -> ByteCount {
        if self.status.detached.is_empty() { ByteCount::ZERO } else { self.status.detached_size }
    }

    /// Size of the root disk. Zero for a VM that boots from a kernel alone.
    pub fn root_disk(&self) -> ByteCount {
        let image = self.status.boot.as_ref().and_then(ImageBoot::disk);
        let image = image.map(|disk| disk.virtual_size).unwrap_or_default();
        self.spec.disk.unwrap_or(image).max(image)
    }

    pub(crate) fn has_disks(&self) -> bool {
        // A VM without an image boots from its own disks.
        self.status.boot.as_ref().is_none_or(|boot| boot.disk().is_some())
            || !self.spec.disks.is_empty()
    }

    /// Returns the index key shared by VMs whose names differ only in a trailing number, such as
    /// `web-1` and `web-2`.
    pub(crate) fn sibling_key(&self) -> VmKey {
        let stem = self.meta.name.as_str().trim_end_matches(|c: char| c.is_ascii_digit());
        VmKey::NameStem(self.meta.project.clone(), stem.trim_end_matches('-').into())
    }

    /// Returns the ids of the volumes that the VM uses as data disks.
    pub fn volumes(&self) -> impl Iterator<Item = VolumeId> {
        self.spec.disks.iter().filter_map(|disk| disk.volume)
    }

    /// Builds the desired state of this VM that is sent to its host's agent, as if the VM were not
    /// migrating.
    pub(crate) fn desired(&self) -> DesiredVm {
        DesiredVm {
            id: self.meta.id,
            name: self.meta.name.clone(),
            project: unless_default(&self.meta.project),
            domain_name: self.status.domain_name.clone(),
            revision: self.status.revision,
            target: self.status.target,
            stop_mode: self.status.stop_mode,
            restarts: self.status.restarts,
            spec: self.spec.clone(),
            pin: self.status.pin.clone(),
            dedicated: self
                .status
                .host
                .and_then(|it| self.assignment_on(it))
                .cloned()
                .map(Box::new),
            preempted: self.is_released(),
            epoch: self.status.epoch,
            rollbacks: self.status.rollbacks,
            disk_move: self.status.disk_move.as_ref().map(|it| Box::new(it.current.clone())),
            boot: self.status.boot.clone(),
            next_image: self.status.next_image.clone(),
            rebuild: self.status.rebuild.clone(),
            media: self.status.media.clone(),
            migration_role: MigrationRole::Resident,
            action: self
                .status
                .action
                .clone()
                .map(|kind| OneShotAction { number: self.status.actions, kind }),
            origin: self.status.origin,
            disks_created: self.status.disks_created,
            disk_ids: self.status.disk_ids.clone(),
            restore: self.status.restore.clone(),
            import: self.status.import.clone(),
            ports: self.status.ports.clone(),
            migrates_to_replica: false,
            cluster_move: None,
            claim: self.status.claim,
            trash: self.status.trash,
            failover: None,
            retention: match self.status.target {
                // Users cannot delete a protected VM, but a failed clone is deleted automatically.
                TargetState::Absent if self.status.keeps_disks || self.spec.delete_protection => {
                    DiskRetention::All
                }
                TargetState::Absent => DiskRetention::Volumes,
                _ => DiskRetention::DetachedOnly,
            },
        }
    }
}
