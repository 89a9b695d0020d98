//! Snapshot actions. They keep a VM's UEFI variables and TPM state in step with its disks, because
//! libvirt 9.0 leaves both unchanged when it reverts to a snapshot without memory.

use std::io;

use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Generation, Name, VmId};

use super::drift_check::{self, LiveState};
use super::saved_guest;
use crate::hypervisor::{Hypervisor, HypervisorError, HypervisorResult};
use crate::storage::copy::DiskCopier;
use crate::storage::layout::VmFiles;

pub(super) fn take(
    DiskCopier { vms, images, .. }: &DiskCopier,
    hypervisor: &dyn Hypervisor,
    desired: &DesiredVm,
    name: &Name,
) -> HypervisorResult<()> {
    let vm = desired.id;
    vms.redefine_snapshots(vm, hypervisor)?;
    if hypervisor.snapshots()?.list(vm)?.iter().any(|snapshot| snapshot.name == name.as_str()) {
        return Err(HypervisorError::Refused(format!("snapshot {name} already exists")));
    }
    if hypervisor.needs_images() && hypervisor.live_definition(vm)?.is_none() {
        // libvirt snapshots the disks in the stored definition, which dates from the last start.
        vms.make_new_disks(desired)?;
        vms.check_no_disk_lost(desired)?;
        hypervisor.define(&vms.domain_spec(desired, images)?)?;
        drift_check::record(vms, hypervisor, vm, LiveState::Settled);
    } else if hypervisor.needs_images() {
        // A detached disk that the guest has not released would later take its part of the snapshot along.
        vms.release_detached(desired).map_err(|error| {
            HypervisorError::Refused(format!(
                "cannot take a snapshot while a disk is being detached: {error}"
            ))
        })?;
    }
    // Save the firmware state first, so that a crash cannot leave a snapshot without it.
    vms.save_snapshot_firmware(vm, name).map_err(failed("save", vms, vm))?;
    let taken = hypervisor.snapshots()?.take(vm, name);
    if matches!(taken, Err(HypervisorError::Refused(_))) {
        let _ = vms.remove_snapshot_firmware(vm, name);
    }
    taken
}

/// Reverts the VM, and returns the spec revision that it had when the snapshot was taken.
pub(super) fn revert(
    DiskCopier { vms, images, .. }: &DiskCopier,
    hypervisor: &dyn Hypervisor,
    desired: &DesiredVm,
    name: &Name,
) -> HypervisorResult<Generation> {
    let vm = desired.id;
    vms.redefine_snapshots(vm, hypervisor)?;
    saved_guest::validate(vms, hypervisor, desired)?;
    let spec = vms.domain_spec(desired, images)?;
    // Read the firmware state first, so that a corrupt copy leaves the VM unchanged.
    let firmware = vms.snapshot_firmware(vm, name).map_err(failed("read", vms, vm))?;
    let revision = hypervisor.snapshots()?.revert(&spec, name)?;
    // If the snapshot has memory, the guest is active and QEMU has restored the firmware state.
    if let Some(firmware) = firmware
        && hypervisor.live_definition(vm)?.is_none()
    {
        vms.set_firmware(vm, &firmware).map_err(failed("restore", vms, vm))?;
    }
    // A revert keeps the spec, so repeat later changes such as attached and grown disks. Those that
    // fail take effect at the next start, and the old revision shows that a restart is needed.
    if let Err(error) = hypervisor.adjust(&spec) {
        tracing::info!(%vm, %error, "cannot reapply spec changes after a revert");
    }
    Ok(revision)
}

pub(super) fn delete(
    vms: &VmFiles,
    hypervisor: &dyn Hypervisor,
    vm: VmId,
    name: &Name,
) -> HypervisorResult<()> {
    vms.redefine_snapshots(vm, hypervisor)?;
    hypervisor.snapshots()?.delete(vm, name)?;
    vms.remove_snapshot_firmware(vm, name).map_err(failed("delete", vms, vm))
}

fn failed(verb: &str, vms: &VmFiles, vm: VmId) -> impl Fn(io::Error) -> HypervisorError {
    move |error| {
        HypervisorError::Refused(format!(
            "cannot {verb} the snapshot's firmware state in {}: {error}",
            vms.of(vm).display()
        ))
    }
}
