//! Operations on the disks that a guest has open.

use std::collections::BTreeMap;
use std::path::Path;

use novacron_protocol::{ByteCount, VmId};

use super::{DomainSpec, HypervisorResult};
use crate::disk::DiskLocation;
use crate::disk::tracking::{BitmapEdit, DiskBitmaps, ExportPlan};

/// An optional part of a [`Hypervisor`](super::Hypervisor), whose errors it shares.
pub trait BlockDriver {
    /// Starts copying the backing file's data into an active domain's `disk`. The disk has no
    /// backing file once this block pull has succeeded.
    fn start_pull(&self, vm: VmId, disk: &Path) -> HypervisorResult<()>;

    /// Returns the guest address that the block pull of `disk` has reached, if one is running.
    fn pull_progress(&self, vm: VmId, disk: &Path) -> HypervisorResult<Option<ByteCount>>;

    /// Lets QEMU open the native disks among `disks`, and fences the hosts of earlier epochs.
    /// Refuses if a later epoch has claimed the VM. Idempotent, and part of defining a domain.
    fn claim_disks(&self, vm: VmId, epoch: u64, disks: &[DiskLocation]) -> HypervisorResult<()>;

    /// Like [`Self::claim_disks`] for an incoming migration. It fences no host.
    fn share_disks(&self, vm: VmId, epoch: u64, disks: &[DiskLocation]) -> HypervisorResult<()>;

    /// Records QEMU's connections to native disks, so that the VM's next host can fence them. Must
    /// succeed before the guest uses a newly opened disk. Part of starting a domain.
    fn record_writers(&self, vm: VmId) -> HypervisorResult<()>;

    /// Refuses if a disk of `spec` was replaced outside NovaCron, because its file is stale.
    fn check_disks(&self, spec: &DomainSpec) -> HypervisorResult<()>;

    /// Returns the dirty bitmaps of each disk that the guest has open. Busy while a job uses one.
    fn open_disks(&self, vm: VmId) -> HypervisorResult<BTreeMap<DiskLocation, DiskBitmaps>>;

    /// Removes and adds dirty bitmaps of a disk from [`Self::open_disks`].
    fn edit_bitmaps(&self, vm: VmId, disk: &DiskBitmaps, edit: &BitmapEdit)
    -> HypervisorResult<()>;

    /// Serves a guest's disks over NBD as they are now. Returns whether its file systems were
    /// frozen at that instant. [`Self::end_export`] must follow, also after a failure.
    fn begin_export(&self, vm: VmId, plan: &ExportPlan) -> HypervisorResult<bool>;

    /// Ends a guest's NBD exports, and thaws it if the file `freeze_marker` exists. Idempotent.
    fn end_export(&self, vm: VmId, freeze_marker: &Path) -> HypervisorResult<()>;

    /// Writes the cached data and metadata of an active domain's disks to their files.
    fn flush_disks(&self, vm: VmId) -> HypervisorResult<()>;
}
