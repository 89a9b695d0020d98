//! Storage pools, and what each host can do with them.

use std::collections::BTreeMap;

use imbl::OrdMap;
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::limits::SITE_OBJECTS_MAX;
use novacron_protocol::storage::pool::{DiskRemoval, PoolSettings, PoolSpace};
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::version::Version;
use novacron_protocol::{ByteCount, HostId, Name, ObjectId, VmId};
use serde::{Deserialize, Serialize};

use crate::resources::vm::Vm;
use crate::store::{Object, Spec};

/// A named place for disks: a directory on each host, or storage that hosts share.
pub type StoragePool = Object<StoragePoolSpec>;

/// The settings and encrypted secrets of a pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoragePoolSpec {
    /// Its fields `key` and `passphrase` are always `None`.
    pub settings: PoolSettings,
    pub key: Option<Sealed>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passphrase: Option<Sealed>,
}

impl StoragePoolSpec {
    /// Returns the spec of a pool without secrets.
    pub const fn new(settings: PoolSettings) -> Self {
        Self { settings, key: None, passphrase: None }
    }
}

/// What the cluster knows about a pool. A local directory has only `vms` and `vm_bytes`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoragePoolStatus {
    /// The size of each VM's disks in the pool, wherever the VM is placed.
    pub vms: OrdMap<VmId, ByteCount>,
    /// The sum of `vms`.
    pub vm_bytes: ByteCount,
    /// Identifies the storage. Set once, from the first manager that can use it.
    pub token: Option<ObjectId>,
    /// Whether the storage stops a second writer. It is never cleared, because running VMs rely on
    /// it.
    pub fences: bool,
    /// The host that measures the pool and manages its volumes. It stays until another can take
    /// over.
    pub manager: Option<HostId>,
    /// Former managers that failed to initialise the pool.
    pub failed_managers: Vec<HostId>,
    pub space: Option<PoolSpace>,
    /// The volumes in the manager's latest list.
    pub listed: Vec<Volume>,
    /// Volumes that other hosts have made and that the manager has not listed yet.
    pub announced: Vec<(HostId, Volume)>,
    pub removals: OrdMap<VmId, PendingRemoval>,
}

/// The disks of a deleted VM that are still in a shared pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingRemoval {
    pub request: DiskRemoval,
    /// Size of the disks that become volumes. It counts towards the project's quota.
    pub kept: ByteCount,
}

impl Spec for StoragePoolSpec {
    type Id = ObjectId;
    type Status = StoragePoolStatus;
    type Key = ();
    const NOUN: &str = "pool";
    const LIMIT: usize = SITE_OBJECTS_MAX;
    const SINCE: Version = Version::FIRST;
}

impl StoragePool {
    pub fn is_shared(&self) -> bool {
        self.spec.settings.backend.is_shared()
    }

    /// The detached volumes of a shared pool.
    pub fn volumes(&self) -> impl Iterator<Item = &Volume> {
        self.status.listed.iter().chain(self.status.announced.iter().map(|(_, volume)| volume))
    }

    /// The total size of the disks that a shared pool accepts; `None` until it is measured.
    pub fn allocatable(&self) -> Option<ByteCount> {
        let percent = self.spec.settings.overcommit_percent.unwrap_or(100);
        Some(ByteCount(self.status.space?.capacity.0.saturating_mul(percent.into()) / 100))
    }

    /// Whether a shared pool has less free space than 1 % of its capacity, or 1 GiB if that is less.
    pub fn is_full(&self) -> bool {
        self.status.space.is_some_and(|PoolSpace { capacity, free }| {
            free < ByteCount(capacity.0 / 100).clamp(ByteCount::mib(1), ByteCount::gib(1))
        })
    }
}

impl Vm {
    /// The pool and size of each disk. `None` is the host's default location.
    pub fn disk_pools(&self) -> impl Iterator<Item = (Option<&Name>, ByteCount)> {
        let data = self.spec.disks.iter().map(|disk| (disk.pool.as_ref(), disk.size));
        let root = (self.spec.root.pool.as_ref(), self.root_disk());
        (root.1 > ByteCount::ZERO).then_some(root).into_iter().chain(data)
    }

    /// The pool and name of each disk. The root disk has no name.
    pub(crate) fn disk_places(&self) -> impl Iterator<Item = (Option<&Name>, Option<&Name>)> {
        let root =
            (self.root_disk() > ByteCount::ZERO).then_some((self.spec.root.pool.as_ref(), None));
        root.into_iter().chain(self.spec.disks.iter().map(|it| (it.pool.as_ref(), Some(&it.name))))
    }

    /// The space that the VM takes in each pool.
    pub(crate) fn pool_charges(&self) -> BTreeMap<Name, ByteCount> {
        self.disk_usage().pools
    }
}
