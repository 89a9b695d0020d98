//! Storage pools.

use novacron_protocol::storage::pool::{PoolHealth, PoolSettings, PoolState};
use novacron_protocol::{ByteCount, HostRef, ObjectId};
use serde::{Deserialize, Serialize};

use crate::resource::ResourceMeta;

/// A storage pool, without its key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct StoragePoolView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: PoolSettings,
    pub state: PoolState,
    /// Whether the storage keeps a second host from writing to a disk.
    pub fences: bool,
    /// Space for disks. For a local directory, this is the sum over its hosts.
    pub capacity: ByteCount,
    /// Total virtual size of the pool's disks and volumes.
    pub allocated: ByteCount,
    /// Unused space in the storage of a shared pool.
    pub free: Option<ByteCount>,
    /// Number of VMs with a disk in the pool.
    pub vms: usize,
    /// Number of deleted VMs whose disks are yet to be removed.
    pub pending_removals: usize,
    /// The host that measures a shared pool and manages its volumes.
    pub manager: Option<HostRef>,
    /// Number of connected hosts that have the pool.
    pub hosts: usize,
    /// Number of those that can use it.
    pub hosts_ready: usize,
    /// Number of those that can also keep encrypted VMs in it.
    #[serde(default)]
    pub hosts_encrypting: usize,
    /// The first 100 connected hosts that cannot use the pool.
    pub problems: Vec<PoolProblem>,
}

/// Why one host cannot use a pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PoolProblem {
    pub host: HostRef,
    pub health: PoolHealth,
    pub message: String,
}
