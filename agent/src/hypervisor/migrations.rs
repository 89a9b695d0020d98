//! The hypervisor operations needed for live migration.
//!
//! A guest always arrives paused, so the caller alone decides when, and on which host, it runs.

use std::num::NonZeroU8;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::Duration;

use bincode::{Decode, Encode};
use novacron_agent_core::migration::source::{MigrationMode, SourceStatus};
use novacron_protocol::migration::{MigrationProgress, MigrationSocket};
use novacron_protocol::vm::VmSnapshot;
use novacron_protocol::{Bitrate, ByteCount, VmId};

use super::{DomainDisk, HypervisorResult, NicLink};
use crate::disk::progress::CopyObserver;
use crate::disk::{DiskCopy, DiskLocation, StorageResult};

/// Longest time that a guest may stay paused while its disk mirrors start.
pub(crate) const MIRROR_START_TIMEOUT: Duration = Duration::from_secs(20);
pub(crate) const MIRROR_START_FAILED: &str = "timed out starting disk mirrors, and this QEMU version misses guest writes until they start; \
 stop the VM first, or use QEMU 10.0.9, 10.1.5, 10.2.2 or later";

/// Live migration operations of a hypervisor.
///
/// Every fallible method returns a [`HypervisorError`](super::HypervisorError), whose variant tells the caller whether to
/// retry.
pub trait MigrationDriver: Send + Sync {
    /// Migrates a guest and local disks, blocking until the end, and returns the downtime. A stopped
    /// VM is started paused for the transfer.
    ///
    /// On success the guest is off here and paused on the destination. After a failure, call
    /// [`Self::reclaim`] to learn its state.
    fn send(
        &self,
        vm: VmId,
        guest: MigrationMode,
        route: &MigrationRoute,
    ) -> HypervisorResult<Duration>;

    /// Returns which host has the migrating guest. This method detects a completed migration before
    /// [`Self::send`] returns, because `send` waits for the libvirt daemons to disconnect.
    fn guest_location(&self, vm: VmId) -> HypervisorResult<GuestLocation>;

    /// Returns a pidfd of the guest's QEMU process, which becomes readable when the process exits.
    fn process(&self, vm: VmId) -> HypervisorResult<OwnedFd>;

    /// Returns whether an incoming migration has fully transferred the guest to this host. The
    /// guest is then paused, and libvirt can no longer roll the migration back.
    fn has_arrived(&self, vm: VmId) -> HypervisorResult<bool>;

    /// Aborts the outgoing migration, so that [`Self::send`] fails. Has no effect after the
    /// switchover.
    fn abort(&self, vm: VmId) -> HypervisorResult<()>;

    /// Sets the maximum downtime of the migration.
    fn allow_downtime(&self, vm: VmId, downtime: Duration) -> HypervisorResult<()>;

    /// Pauses the guest if its QEMU version can miss disk writes while mirror jobs start. Returns
    /// whether it did.
    fn hold_for_mirrors(&self, vm: VmId) -> HypervisorResult<bool>;

    /// Resumes a guest paused by [`Self::hold_for_mirrors`] if the number of started mirror jobs
    /// has reached `mirrors`. Returns whether the guest was resumed. Must be called before the
    /// switchover.
    fn release_after_mirrors(&self, vm: VmId, mirrors: usize) -> HypervisorResult<bool>;

    /// Returns the total bytes that the guest has written to its disks on this host.
    fn written(&self, vm: VmId) -> HypervisorResult<ByteCount>;

    /// Makes each guest disk write wait until it reaches the destination. Not all QEMU versions
    /// support this.
    fn write_through(&self, vm: VmId) -> HypervisorResult<()>;

    /// Returns the progress of the outgoing migration, or `None` if there is none.
    fn progress(&self, vm: VmId) -> HypervisorResult<Option<MigrationProgress>>;

    /// Starts measuring the memory dirty rate of a running guest that is not yet migrating.
    fn measure_dirty_rate(&self, vm: VmId) -> HypervisorResult<()>;

    /// Returns the result of [`Self::measure_dirty_rate`], or `None` during the one-second
    /// measurement.
    fn dirty_rate(&self, vm: VmId) -> HypervisorResult<Option<Bitrate>>;

    /// Cleans up on the source host after a migration attempt. Aborts any leftover migration job,
    /// and resumes the guest if it has not moved.
    ///
    /// A cold migration starts a stopped VM in paused mode to transfer its disks. Such a VM is
    /// stopped again instead of resumed. A VM that a user paused stays paused.
    fn reclaim(&self, vm: VmId, guest: MigrationMode) -> HypervisorResult<SourceStatus>;

    /// Makes the disks of a guest that has migrated here usable while it is paused.
    fn activate_disks(&self, vm: VmId) -> HypervisorResult<()>;

    /// Mirrors a disk that the guest has open to the existing `copy.to`, and switches the guest to
    /// it. Calls `commit` before the guest can write to it.
    ///
    /// After a failure the guest may be paused, and [`Self::end_block_copies`] tells which of the
    /// two disks it has.
    fn move_disk(
        &self,
        vm: VmId,
        copy: &DiskCopy,
        observer: &dyn CopyObserver,
        commit: &dyn Fn() -> StorageResult<()>,
    ) -> HypervisorResult<()>;

    /// Aborts the guest's mirror jobs, and returns the disks that it then has open.
    fn end_block_copies(&self, vm: VmId) -> HypervisorResult<Vec<DiskLocation>>;

    /// Returns the metadata of the VM's snapshots, parents first.
    fn export_snapshots(&self, vm: VmId) -> HypervisorResult<Vec<SnapshotMetadata>>;

    /// Removes the metadata of the VM's snapshots, because libvirt refuses to migrate a domain that
    /// has any. The snapshots stay in the disks.
    fn undefine_snapshots(&self, vm: VmId) -> HypervisorResult<()>;

    /// Restores the result of [`Self::export_snapshots`]. Idempotent.
    fn redefine_snapshots(&self, vm: VmId, all: &[SnapshotMetadata]) -> HypervisorResult<()>;

    /// Resolves `link` to a bridge or libvirt network on this host, so that a guest migrating here
    /// can attach its NIC. Starts the libvirt network if needed.
    fn resolve_link(&self, link: &NicLink) -> HypervisorResult<NicLink>;

    /// Returns the socket on which this host's libvirt daemon accepts incoming migrations.
    fn control_socket(&self) -> PathBuf;
}

/// libvirt's record of a snapshot, which is stored apart from the disks.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct SnapshotMetadata {
    pub summary: VmSnapshot,
    /// The `domainsnapshot` document, which includes the domain's definition at the time.
    pub xml: String,
    /// Whether this snapshot will be the parent of the next one.
    pub is_current: bool,
}

/// Which host currently has a migrating guest, according to the source host's hypervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GuestLocation {
    Source,
    /// The guest is paused on the migration source while its last memory pages are sent.
    Switchover,
    /// The guest is off on the migration source, and fully transferred but paused on the
    /// destination.
    Destination,
}

/// Sockets and path mappings for an outgoing migration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MigrationRoute {
    /// Directory of the Unix sockets through which the agents tunnel the migration.
    /// [`MigrationSocket::as_str`] gives their file names. The directory has the same path on the
    /// source and the destination, because libvirt uses the same socket URI on both.
    pub dir: PathBuf,
    /// Each file of an adopted disk, with the link to it. The destination knows a disk by that name.
    pub links: Vec<(String, String)>,
    /// The disks in the VM's spec. The migration is rejected if the guest's live disks differ.
    pub disks: Vec<DomainDisk>,
    /// Number of parallel (multifd) connections for guest memory, or `None` to use only QEMU's main
    /// migration connection.
    pub multifd: Option<NonZeroU8>,
}

impl MigrationRoute {
    /// Returns the disks whose data the migration transfers.
    pub fn copied_disks(&self) -> impl Iterator<Item = &DomainDisk> {
        self.disks.iter().filter(|disk| disk.is_copied())
    }

    pub fn socket(&self, socket: MigrationSocket) -> PathBuf {
        self.dir.join(socket.as_str())
    }
}
