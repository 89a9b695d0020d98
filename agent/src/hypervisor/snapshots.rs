//! Snapshots of domains.

use novacron_protocol::vm::VmSnapshot;
use novacron_protocol::{Generation, Name, VmId};

use super::{DomainSpec, HypervisorResult};

/// An optional part of a [`Hypervisor`](super::Hypervisor), whose errors it shares.
pub trait SnapshotDriver {
    /// Records the revision of `spec` in a running domain's metadata, so that snapshots capture it.
    fn record_revision(&self, spec: &DomainSpec) -> HypervisorResult<()>;

    /// All snapshots of a domain, the oldest first.
    fn list(&self, vm: VmId) -> HypervisorResult<Vec<VmSnapshot>>;

    /// Takes a snapshot of a domain's disks, and of its memory if it is active and has no UEFI.
    fn take(&self, vm: VmId, name: &Name) -> HypervisorResult<()>;

    /// Reverts a domain's disks, memory and hardware to a snapshot, discarding the current state.
    /// Returns the revision of the VM's spec that the domain was using when the snapshot was taken.
    /// Refuses a snapshot that includes a disk that is no longer in the spec.
    fn revert(&self, spec: &DomainSpec, name: &Name) -> HypervisorResult<Generation>;

    /// Deletes a snapshot of a domain.
    fn delete(&self, vm: VmId, name: &Name) -> HypervisorResult<()>;
}
