//! The desired state that the leader sends to a host, and the state that the host observes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::backup::catalog::DesiredBackup;
use crate::backup::repository::RepositoryAccess;
use crate::backup::restore::{DesiredRestore, ObservedRestore};
use crate::encoding::tagged::is_default;
use crate::federation::migration::DesiredMove;
use crate::federation::recovery::OwnershipClaim;
use crate::identity::pki::TrustBundle;
use crate::import::job::{DesiredImport, ObservedImport};
use crate::import::source::SourceAccess;
use crate::migration::{MigrationOutcome, MigrationRole};
use crate::network::interface::HostInterface;
use crate::network::security::DesiredFirewall;
use crate::network::{DesiredNetwork, NetworkPort};
use crate::schedule::DesiredSchedule;
use crate::scheduling::cloud::{CloudPolicy, DesiredCloud};
use crate::scheduling::dedicated::DedicatedAssignment;
use crate::storage::disk_move::{DiskMove, DiskMoveOutcome};
use crate::storage::encryption::DesiredEncryption;
use crate::storage::image::{ImageBoot, ImageFile};
use crate::storage::missing::DiskIds;
use crate::storage::pool::DesiredPool;
use crate::storage::replica::{DesiredReplica, ReplicatedDisks, ReplicationSide};
use crate::vm::rebuild::{DesiredRebuild, ImageDownload, RebuildPhase, RebuildProgress};
use crate::vm::{
    DiskOrigin, DiskRetention, GuestHealth, HaPolicy, HardwareVersion, Nic, OnDisconnect,
    OneShotAction, PlatformPin, StopMode, TargetState, VmSpec, VmState,
};
use crate::wire::site::{DesiredSite, FailoverPlan};
use crate::{ClusterId, Generation, HostId, Name, ObjectId, Timestamp, VmId};

/// The desired state of one VM, as sent by the leader to the VM's host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DesiredVm {
    pub id: VmId,
    pub name: Name,
    /// The VM's project; `None` for the default project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<Name>,
    /// Name of the libvirt domain, if it differs from `name`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain_name: Option<Name>,
    /// The [`DesiredSet::generation`] at which this VM's desired state last changed. The agent
    /// includes this number in its reports. The leader can thus tell whether a reported failure
    /// belongs to the latest request.
    pub revision: Generation,
    pub target: TargetState,
    pub stop_mode: StopMode,
    /// Total number of restarts requested for the VM. The agent restarts the VM when this number
    /// exceeds the number of restarts that it has handled.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restarts: u32,
    pub spec: VmSpec,
    /// Overrides the spec's `machine` and `cpu_model`. `None` if the host reports no platform.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pin: Option<PlatformPin>,
    /// The VM's NUMA nodes, CPUs and devices on this host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dedicated: Option<Box<DedicatedAssignment>>,
    /// Whether the VM has lost its reservation to a preemption. The control plane reads this back
    /// after it was restored from a backup.
    #[serde(default, skip_serializing_if = "is_default")]
    pub preempted: bool,
    /// The image that the VM boots from. `None` if the VM is an existing libvirt domain that
    /// NovaCron took over.
    pub boot: Option<ImageBoot>,
    /// The image for a rebuild, which the host downloads while the guest runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_image: Option<Box<ImageBoot>>,
    /// The order to rebuild the VM from `next_image`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebuild: Option<Box<DesiredRebuild>>,
    /// The images in the VM's CD drives.
    #[serde(default, skip_serializing_if = "is_default")]
    pub media: Vec<ImageBoot>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub migration_role: MigrationRole,
    /// Whether the migration's destination has the VM's synchronous replica, so that no disk is copied.
    #[serde(default, skip_serializing_if = "is_default")]
    pub migrates_to_replica: bool,
    /// The latest action, such as a reset or snapshot, that was requested for the VM. The agent
    /// runs it at most once.
    #[serde(default, skip_serializing_if = "is_default")]
    pub action: Option<OneShotAction>,
    /// Initial content of the VM's disks; ignored once they exist.
    #[serde(default, skip_serializing_if = "is_default")]
    pub origin: DiskOrigin,
    /// Whether a host has reported the VM with its disks. A missing disk is then lost, and must not
    /// be created again, even by an agent that has lost its own records.
    #[serde(default, skip_serializing_if = "is_default")]
    pub disks_created: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub disk_ids: DiskIds,
    /// The backup that the disks come from, if `origin` is [`DiskOrigin::Backup`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<Box<DesiredRestore>>,
    /// The VM that the disks come from, if `origin` is [`DiskOrigin::Import`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub import: Option<Box<DesiredImport>>,
    /// The disks to retain when the VM is removed from this host.
    #[serde(default, skip_serializing_if = "is_default")]
    pub retention: DiskRetention,
    /// The trash entry for a VM that a user has deleted. It gets what does not become a volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trash: Option<ObjectId>,
    /// Fencing token for shared disks. It grows when the VM is placed or fails over, but not when
    /// it migrates.
    #[serde(default, skip_serializing_if = "is_default")]
    pub epoch: u64,
    /// Number of reverts and in-place restores requested so far. With `epoch`, it determines the
    /// generation id, by which a guest learns that its disks went back in time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rollbacks: u32,
    /// The disk that is moving to another pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_move: Option<Box<DiskMove>>,
    /// The NICs that are on managed networks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<NetworkPort>,
    /// Set if the other host in `migration_role` belongs to another cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_move: Option<DesiredMove>,
    /// Set if a recovery plan has offered the VM to a peer. The agent only stores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<OwnershipClaim>,
    /// Set if the VM has a standby host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<Box<FailoverPlan>>,
}

impl DesiredVm {
    /// Returns the port of `nic`, if it is on a managed network.
    pub fn port(&self, nic: &Nic) -> Option<&NetworkPort> {
        self.ports.iter().find(|port| Some(port.slot) == nic.slot)
    }

    /// Returns the name of the VM's libvirt domain, which stays when the VM is renamed.
    pub fn domain_name(&self) -> &Name {
        self.domain_name.as_ref().unwrap_or(&self.name)
    }

    /// Returns the pinned hardware version, or the first one for a VM without a pin.
    pub fn hardware_version(&self) -> HardwareVersion {
        self.pin.as_ref().map(|pin| pin.hardware_version).unwrap_or_default()
    }

    /// Iterates over the images that the VM needs: its boot image and its CD images.
    pub fn images(&self) -> impl Iterator<Item = &ImageBoot> {
        self.boot.iter().chain(&self.media)
    }

    /// Like [`Self::images`], with those that a rebuild may need.
    pub fn wanted_images(&self) -> impl Iterator<Item = &ImageBoot> {
        let previous = self.rebuild.as_ref().map(|rebuild| &rebuild.previous);
        self.images().chain(self.next_image.as_deref()).chain(previous)
    }

    /// Whether a rebuild has been ordered, and this host has not ended it.
    pub fn is_rebuilding(&self) -> bool {
        self.rebuild.as_ref().is_some_and(|rebuild| !rebuild.phase.has_ended())
    }

    /// Gives the VM the image that it has in `phase` of its rebuild.
    pub fn enter_rebuild_phase(&mut self, phase: RebuildPhase) {
        let Some((rebuild, next)) = self.rebuild.as_mut().zip(self.next_image.as_deref()) else {
            return;
        };
        let boot = if phase.uses_next_image() { next } else { &rebuild.previous };
        (self.spec.image, self.boot) = (Some(boot.image), Some(boot.clone()));
        if phase.has_begun() {
            self.rollbacks = rebuild.rollbacks;
        }
        rebuild.phase = phase;
    }

    /// Describes the disks that the VM's replica must be a copy of.
    pub fn replicated_disks(&self) -> ReplicatedDisks {
        self.spec.replicated_disks(&self.disk_ids, self.rollbacks)
    }

    /// Returns the image file that backs the root disk, if the VM has a root disk.
    pub fn boot_disk(&self) -> Option<&ImageFile> {
        self.boot.as_ref()?.disk()
    }
}

/// The complete desired state of one host. The agent leaves unlisted VMs alone; deletion is
/// requested with [`TargetState::Absent`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DesiredSet {
    pub generation: Generation,
    /// Whether automatic failover is switched off, for example during network maintenance. VMs then
    /// keep running even if the host's lease expires.
    pub disarmed: bool,
    /// The host's VMs, sorted by id.
    pub vms: Vec<DesiredVm>,
    /// Disk replicas that this host sends or stores, sorted by VM id. The agent trashes stored
    /// replicas that are not listed here. It makes an exception for a VM that is failing over to
    /// this host, because that VM's disks are created from the replica.
    pub replicas: Vec<DesiredReplica>,
    /// The [`SitePeer::enrolment`](crate::wire::site::SitePeer::enrolment) of the hosts at the other
    /// end of a migration or replica, which may be in another site.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub enrolments: BTreeMap<HostId, Timestamp>,
    /// Backups that this host must make.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub backups: Vec<DesiredBackup>,
    /// The repositories that the host's backups, restores and schedules use.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub repositories: Vec<RepositoryAccess>,
    /// The sources from which VMs are being imported to this host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub import_sources: Vec<SourceAccess>,
    /// The schedules that select VMs on this host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub schedules: Vec<DesiredSchedule>,
    /// The managed networks of this host, sorted by id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<DesiredNetwork>,
    /// The host's bonds, VLANs and bridges. With `None`, it keeps those that it has, of which a
    /// restored control plane may not know.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interfaces: Option<Vec<HostInterface>>,
    /// The paths of the drives and serial ports that the host offers to guests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub offered_devices: Vec<String>,
    /// The security groups of this host's VMs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub firewall: DesiredFirewall,
    /// The storage pools of this host, sorted by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<DesiredPool>,
    /// The trash entries to purge; at most `TRASH_PURGES_MAX`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub purges: Vec<ObjectId>,
    /// The CAs of the other clusters with whose hosts this host exchanges a VM or a replica.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub foreign_clusters: BTreeMap<ClusterId, TrustBundle>,
    /// The revoked hosts, if this host uses a network that a restored control plane does not know.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub revoked_hosts: Vec<Name>,
    /// Set once an operator has given the host credentials for a cloud.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cloud: Option<Box<DesiredCloud>>,
    /// `None` on a cloud host, and in the default site until it has an HA VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<Box<DesiredSite>>,
    /// The VMs of other hosts that this host may take over, sorted by id. The networks, firewall,
    /// schedules and repositories of this set cover them too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub standby: Vec<DesiredVm>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Box<DesiredEncryption>>,
    /// Counts the changes that the agent has made to its copy of the set, to follow takeovers.
    #[serde(skip)]
    pub local_changes: u64,
}

/// The generation of a [`DesiredSet`] and its [`local_changes`](DesiredSet::local_changes).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct DesiredVersion(Generation, u64);

impl DesiredSet {
    /// The links of the drives that are offered to guests or assigned to one. A restored control plane may
    /// know only the latter.
    pub fn guest_drives(&self) -> BTreeSet<String> {
        let assigned = self.vms.iter().flat_map(|vm| &vm.dedicated);
        let assigned = assigned.flat_map(|it| it.host_devices.values()).filter_map(|it| it.drive());
        assigned.map(str::to_owned).chain(self.offered_devices.iter().cloned()).collect()
    }

    /// Returns a value that grows whenever an agent's copy of the set changes.
    pub fn version(&self) -> DesiredVersion {
        DesiredVersion(self.generation, self.local_changes)
    }

    /// Whether `vm` may keep running without a lease, because the pools of all its disks admit
    /// only one writer.
    pub fn is_fenced_by_storage(&self, vm: &DesiredVm) -> bool {
        let fences = |name: &Option<Name>| {
            self.pools.iter().any(|pool| pool.fences && Some(&pool.name) == name.as_ref())
        };
        let root = vm.boot_disk().map(|_| &vm.spec.root.pool);
        let mut pools = vm.spec.disks.iter().map(|disk| &disk.pool).chain(root).peekable();
        vm.spec.ha == HaPolicy::Restart
            && vm.spec.on_disconnect == OnDisconnect::Keep
            && pools.peek().is_some()
            && pools.all(fences)
    }
}

crate::impl_tagged!(DesiredVm, DesiredSet);

impl DesiredSet {
    /// Removes what an agent from before federation cannot decode. Such an agent then fails to
    /// connect to the other cluster, which aborts a migration.
    pub fn strip_federation(&mut self) {
        self.foreign_clusters.clear();
        self.cloud = None;
        for vm in &mut self.vms {
            (vm.cluster_move, vm.claim) = (None, None);
            vm.spec.placement.cloud = CloudPolicy::Never;
        }
        self.replicas.retain(|it| !matches!(it.side, ReplicationSide::PeerSender { .. }));
        for replica in &mut self.replicas {
            // The agent would delete a replica that is not listed.
            if matches!(replica.side, ReplicationSide::PeerReceiver { .. }) {
                replica.side = ReplicationSide::Receiver { from: None };
            }
        }
    }
}

/// An agent's report on one VM.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct ObservedVm {
    pub id: VmId,
    /// The [`DesiredVm::revision`] that the agent acted on.
    pub revision: Generation,
    pub state: VmState,
    /// Number of restart requests that the agent has handled for this VM. A restart also counts as
    /// handled if it was cancelled by a request to pause the VM.
    pub restarts: u32,
    /// Explains why the VM is `Failed` or still `Preparing`, or describes a change made to the VM
    /// outside NovaCron. May be empty. At most `TEXT_LEN_MAX` bytes.
    pub reason: String,
    /// Outcome of the migration in [`DesiredVm::migration_role`], once it is final.
    pub migration_outcome: Option<MigrationOutcome>,
    /// Sequence number of the last [`OneShotAction`], such as a reset or snapshot, that the agent
    /// finished for this VM.
    pub actions: u32,
    /// Error message of the last [`OneShotAction`], such as a reset or snapshot. Empty on success.
    /// At most `TEXT_LEN_MAX` bytes.
    pub action_failure: String,
    /// The [`DesiredVm::revision`] from which the libvirt domain was last defined. Spec changes in
    /// later revisions have not reached the guest.
    pub defined: Generation,
    /// Whether the VM has internal snapshots.
    pub has_snapshots: bool,
    /// Whether the agent forced the guest off in this `revision`, because a shutdown timed out.
    pub forced_off: bool,
    /// Last known IP addresses of a running or paused guest. At most `VM_ADDRESSES_MAX`.
    pub addresses: Vec<IpAddr>,
    /// Progress of [`DesiredVm::restore`].
    pub restore: Option<Box<ObservedRestore>>,
    /// Result of the current phase of [`DesiredVm::disk_move`], once it is final.
    pub disk_move: Option<Box<DiskMoveOutcome>>,
    /// The disks for whose lack the VM is `Failed`: `root`, and at most `DISKS_MAX` data disks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_disks: Vec<Name>,
    /// Number of snapshots. Release 0.2.0 reported only `has_snapshots`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub snapshots: u32,
    /// The health of a running guest that has a health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<GuestHealth>,
    /// The result of downloading [`DesiredVm::next_image`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_image: Option<Box<ImageDownload>>,
    /// Progress of [`DesiredVm::rebuild`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebuild: Option<Box<RebuildProgress>>,
    /// Progress of [`DesiredVm::import`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub import: Option<Box<ObservedImport>>,
}

impl ObservedVm {
    /// Explains [`Self::forced_off`] to users.
    pub const FORCED_OFF: &str = "the guest did not shut down in time and was forced off; \
        unsaved data may be lost (see `stop_timeout`)";
    /// The [`Self::reason`] while a request waits for the VM's standby host to hear of it.
    pub const AWAITS_STANDBY: &str = "the standby host does not answer and could still take the VM \
        over; reconnect it, or run `novacron host confirm-down` if it is off";

    /// Creates a VM status report with the given `state` and all other fields empty.
    pub fn new(id: VmId, revision: Generation, state: VmState) -> Self {
        Self {
            id,
            revision,
            state,
            restarts: 0,
            reason: String::new(),
            actions: 0,
            action_failure: String::new(),
            defined: revision,
            migration_outcome: None,
            has_snapshots: false,
            snapshots: 0,
            forced_off: false,
            addresses: Vec::new(),
            restore: None,
            disk_move: None,
            missing_disks: Vec::new(),
            health: None,
            next_image: None,
            rebuild: None,
            import: None,
        }
    }
}
