//! Disks that are no plain qcow2 files. Their storage backend provides snapshots and fencing.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use novacron_protocol::{ByteCount, ObjectId, VmId};

use super::StorageResult;
use super::link::DiskFormat;
use super::passphrase::PassphraseId;

/// A disk in a backend's own storage. It need not exist. `Display` gives its name for users.
///
/// The methods that return a result block, and fail as those of a
/// [backend](crate::backend::StorageBackend) do.
pub trait NativeDisk: fmt::Debug + fmt::Display + Send + Sync {
    /// The id of the storage pool, and the disk's name in it. A file or a local block device has a nil id and its path.
    fn identity(&self) -> (ObjectId, &str);

    /// Returns the format in which QEMU reads the disk. While a guest has a qcow2 disk open, only its
    /// QEMU changes the size and the snapshots.
    fn format(&self) -> DiskFormat {
        DiskFormat::Raw
    }

    /// Returns the file name with which QEMU's tools open the disk. It may block to make that name valid.
    fn qemu_name(&self) -> String;

    /// Describes the disk to libvirt.
    fn source(&self) -> NativeSource<'_>;

    /// Returns the value of the libvirt secret that a [`NetworkSource`] names.
    fn secret(&self) -> StorageResult<Vec<u8>> {
        Ok(Vec::new())
    }

    /// Returns the passphrase with which QEMU encrypts the disk, if it does.
    fn passphrase(&self) -> Option<PassphraseId> {
        None
    }

    /// Whether QEMU or the pool encrypts the disk.
    fn is_encrypted(&self) -> bool {
        self.passphrase().is_some()
    }

    /// Returns the virtual size.
    fn size(&self) -> StorageResult<ByteCount>;

    /// Grows the virtual size to at least `size`. A block device may be open.
    fn grow(&self, size: ByteCount) -> StorageResult<()>;

    /// Returns the names of the snapshots, which are none if the disk is missing.
    fn snapshots(&self) -> StorageResult<Vec<String>>;

    /// Waits until the pool is idle, and fails if it cannot take or revert a snapshot. It precedes
    /// steps for which the guest must stop.
    fn prepare_change(&self) -> StorageResult<()> {
        Ok(())
    }

    /// Sets aside the space for a snapshot that QEMU is about to take.
    fn reserve_snapshot(&self) -> StorageResult<()> {
        Ok(())
    }

    /// Adds space if the disk has used up its own. QEMU has reported that there is none left.
    fn make_room(&self) -> StorageResult<()> {
        Ok(())
    }

    /// Takes a snapshot. A raw block device may be open.
    fn add_snapshot(&self, name: &str) -> StorageResult<()>;

    /// Restores the content and size of a snapshot. No guest may have the disk open.
    fn revert(&self, name: &str) -> StorageResult<()>;

    /// Deletes a snapshot, also while a guest has a raw disk open. Idempotent.
    fn remove_snapshot(&self, name: &str) -> StorageResult<()>;

    /// Takes a step of fencing for `disks`, the names of all disks of `vm` in this disk's pool. Fails if
    /// a later `epoch` has claimed the VM. Idempotent. A disk that only one host sees needs none.
    fn fence(
        &self,
        _step: FenceStep,
        _vm: VmId,
        _epoch: u64,
        _disks: &[&str],
    ) -> StorageResult<()> {
        Ok(())
    }
}

/// How QEMU reaches a native disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NativeSource<'a> {
    /// An encrypted image in a shared directory.
    File(&'a Path),
    /// A block device of the host.
    Device(&'a Path),
    Network(NetworkSource),
}

/// The steps by which a host becomes the only writer of a VM's disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum FenceStep {
    /// Cuts off the writers of earlier epochs. It precedes opening the disks, which need not exist.
    Claim,
    /// The same while the guest that this host started at the epoch `from` is running, which it spares.
    Renew { from: u64 },
    /// Like `Claim`, for a guest that is about to boot. It also fails while another host has the disks open.
    Start,
    /// Takes the place of `Claim` on a migration's destination, which must not cut off the source. The
    /// epoch may have risen since that started the guest.
    Share,
    /// Records who has the disks open, so that the next host can cut them off. The guest may run only
    /// after this step.
    RecordWriters,
}

/// The content of a `source` element of type `network`; see libvirt's formatdomain(7).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkSource {
    pub protocol: String,
    pub name: String,
    /// Each is `HOST` or `HOST:PORT`, with an IPv6 address in brackets.
    pub hosts: Vec<String>,
    pub user: String,
    /// The usage type of the secret.
    pub secret_type: String,
    /// The id of the secret, which is that of the storage pool.
    pub secret: ObjectId,
}

/// Takes a step of fencing in each pool that has some of `disks`.
///
/// # Errors
/// If a later epoch has claimed the VM, or the storage fails.
pub fn fence<'a>(
    step: FenceStep,
    vm: VmId,
    epoch: u64,
    disks: impl IntoIterator<Item = &'a dyn NativeDisk>,
) -> StorageResult<()> {
    let mut pools = BTreeMap::new();
    for disk in disks {
        let (pool, name) = disk.identity();
        pools.entry(pool).or_insert((disk, Vec::new())).1.push(name);
    }
    pools.values().try_for_each(|(first, names)| first.fence(step, vm, epoch, names))
}

impl Ord for dyn NativeDisk {
    fn cmp(&self, other: &Self) -> Ordering {
        self.identity().cmp(&other.identity())
    }
}

impl PartialOrd for dyn NativeDisk {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for dyn NativeDisk {
    fn eq(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }
}

impl Eq for dyn NativeDisk {}
