//! Saves a guest at host shutdown, and decides whether it may continue afterwards.
//!
//! Saved memory fits only the disks as they were. Every request that could change them, such as a
//! restore, revert or failover, gives the VM a new revision. The memory is then discarded and the guest
//! boots, as after a power cut.

use std::io;

use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Generation, VmId};

use crate::hypervisor::{Hypervisor, HypervisorError, HypervisorResult};
use crate::storage::layout::VmFiles;

pub(super) fn save(
    vms: &VmFiles,
    hypervisor: &dyn Hypervisor,
    vm: VmId,
    revision: Generation,
) -> HypervisorResult<()> {
    // The record comes first, because libvirt would restore memory without one unchecked.
    vms.record_saved_revision(vm, Some(revision)).map_err(failed)?;
    hypervisor.save(vm)
}

/// Returns whether the next start continues a saved guest. Discards memory that is outdated.
pub(super) fn validate(
    vms: &VmFiles,
    hypervisor: &dyn Hypervisor,
    vm: &DesiredVm,
) -> HypervisorResult<bool> {
    match vms.saved_revision(vm.id).map_err(failed)? {
        None => Ok(false),
        // A host that is cut off learns of a failover only from the shared pool.
        Some(revision)
            if revision == vm.revision
                && !vms.is_taken_over(vm)?
                && hypervisor.is_saved(vm.id)? =>
        {
            Ok(true)
        }
        Some(_) => discard(vms, hypervisor, vm.id).map(|()| false),
    }
}

/// Handles the result of a start. Memory that QEMU cannot load must not keep the VM down.
/// Another failure, such as a missing bridge, would also prevent a boot, so the memory is kept.
pub(super) fn after_start(
    vms: &VmFiles,
    hypervisor: &dyn Hypervisor,
    vm: VmId,
    started: HypervisorResult<()>,
) -> HypervisorResult<()> {
    match (vms.saved_revision(vm).map_err(failed)?, started) {
        (Some(_), Ok(())) => {
            discard(vms, hypervisor, vm)?;
            // The guest is running already. This sets its clock, which stopped at the save.
            hypervisor.resume(vm)
        }
        (Some(_), Err(HypervisorError::Refused(cause))) if is_load_failure(&cause) => {
            discard(vms, hypervisor, vm)?;
            Err(HypervisorError::Busy(format!(
                "cannot continue the saved guest, so it will boot: {cause}"
            )))
        }
        (_, started) => started,
    }
}

/// Neither libvirt nor QEMU has an error code for this. QEMU loads saved memory as a migration.
fn is_load_failure(cause: &str) -> bool {
    ["migration", "loading state", "image magic", "save image", "CPU"]
        .iter()
        .any(|it| cause.contains(it))
}

fn discard(vms: &VmFiles, hypervisor: &dyn Hypervisor, vm: VmId) -> HypervisorResult<()> {
    if hypervisor.is_saved(vm)? {
        tracing::warn!(%vm, "discarding the guest's saved memory");
        hypervisor.discard_saved(vm)?;
    }
    vms.record_saved_revision(vm, None).map_err(failed)
}

fn failed(error: io::Error) -> HypervisorError {
    HypervisorError::Refused(format!("cannot access the record of the saved guest: {error}"))
}
