//! Decides whether a VM's disk may be created, and whether its disks must outlive its removal.

use novacron_protocol::migration::MigrationRole;
#[cfg(feature = "planted")]
use novacron_protocol::planted::{InjectedBug, is_injected};
use novacron_protocol::vm::{DiskOrigin, DiskRetention};
use novacron_protocol::wire::desired::DesiredVm;

/// The metadata that a host keeps beside the files of a VM.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Residence {
    /// Whether this host has owned the VM.
    pub was_resident: bool,
    /// Whether a migration has copied the files since the guest last ran here.
    pub has_departed: bool,
}

/// Whether `vm` is migrating to this host.
pub fn is_incoming(vm: &DesiredVm) -> bool {
    matches!(vm.migration_role, MigrationRole::Destination { .. })
}

/// Whether a disk that does not exist is lost, and so must not be created. `is_recorded` says that
/// this host has a record of the disk.
pub fn is_lost(vm: &DesiredVm, is_root: bool, is_recorded: bool) -> bool {
    #[cfg(feature = "planted")]
    if is_injected(InjectedBug::RecreateMissingDisk) {
        return false;
    }
    let existed =
        (is_root && (vm.disks_created || vm.origin == DiskOrigin::Replica)) || is_recorded;
    existed && !is_incoming(vm) && vm.origin != DiskOrigin::Recreated
}

/// Whether the data of `vm` leaves this host although no user has deleted it, and no migration has
/// copied it.
pub fn is_set_aside(vm: &DesiredVm, residence: Residence) -> bool {
    // An incoming migration clears the VM's directory when it starts and when it aborts. After a
    // control-plane restore, that directory may hold a forgotten copy with writes that exist
    // nowhere else.
    let is_aborted = vm.retention == DiskRetention::DetachedOnly && !residence.has_departed;
    (vm.retention == DiskRetention::All && vm.trash.is_none())
        || ((is_incoming(vm) || is_aborted) && residence.was_resident)
}
