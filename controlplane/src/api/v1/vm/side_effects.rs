//! Warnings about valid spec edits that can harm a guest or weaken the protection of its data.
//!
//! A spec file replaces the whole spec, so omitting a field is enough to cause these changes.

use novacron_controlplane_core::resources::vm::Vm;
use novacron_protocol::storage::pool::DiskCache;
use novacron_protocol::vm::{Chipset, DataDisk, DiskBus, ScsiController, VmSpec};
use novacron_protocol::{ByteCount, Name};

/// Lists the side effects of an edit. Both VMs must have stored specs, with device addresses.
pub(super) fn of_edit(before: &Vm, after: &Vm) -> Vec<String> {
    let (old, new) = (&before.spec, &after.spec);
    let (was, is) = (old.platform(), new.platform());
    let chipset = |spec: &VmSpec| Chipset::of(spec.machine.as_ref());
    let changes_chipset = chipset(old) != chipset(new);
    let has_snapshots = before.status.seen.as_ref().is_some_and(|seen| seen.has_snapshots);
    let is_detached = |disk: &DataDisk| new.disks.iter().all(|it| it.name != disk.name);
    let effects = [
        (
            was.uefi != is.uefi,
            "an installed guest may not boot after a switch between BIOS and UEFI",
        ),
        (
            changes_chipset,
            "another chipset moves all PCI devices, so the guest may rename its NICs",
        ),
        (
            boot_disk(before) != boot_disk(after),
            "the boot disk or its controller changes; the guest may not boot or may lack the driver",
        ),
        (
            was.tpm && !is.tpm,
            "the guest loses its TPM, and the next migration discards the TPM's secrets; \
             save any disk recovery keys first",
        ),
        (
            was.tpm && is.tpm && (was.secure_boot != is.secure_boot || changes_chipset),
            "the TPM's boot measurements change, so an encrypted guest may ask for its recovery key",
        ),
        (
            changes_mac_address(before, new),
            "a NIC gets another MAC address, so DHCP reservations and guest settings may not match",
        ),
        (
            has_snapshots && old.disks.iter().any(is_detached),
            "the VM cannot revert to snapshots that include a detached disk",
        ),
        (
            unsafe_disks(new) > unsafe_disks(old),
            "with the cache mode `unsafe`, a host crash can corrupt the disk",
        ),
        (
            old.replicate.is_some() && new.replicate.is_none(),
            "replication stops, so the VM's data no longer survives the loss of its host",
        ),
        (old.delete_protection && !new.delete_protection, "delete protection is turned off"),
    ];
    effects.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.to_owned()).collect()
}

/// Returns the name, bus and SCSI controller of the disk that `vm` boots from. The root disk has no
/// name.
fn boot_disk(vm: &Vm) -> Option<(Option<&Name>, DiskBus, Option<ScsiController>)> {
    let spec = &vm.spec;
    let (name, bus) = match spec.image {
        Some(_) => (vm.root_disk() > ByteCount::ZERO).then_some((None, spec.root.bus))?,
        None => spec.disks.first().map(|disk| (Some(&disk.name), disk.bus))?,
    };
    let bus = bus.unwrap_or(spec.platform().disk_bus);
    Some((name, bus, (bus == DiskBus::Scsi).then_some(spec.scsi_controller)))
}

fn changes_mac_address(vm: &Vm, new: &VmSpec) -> bool {
    let id = vm.meta.id;
    vm.spec.networks.iter().enumerate().any(|(at, old)| {
        let kept = new.networks.iter().find(|nic| nic.slot == old.slot);
        kept.is_some_and(|nic| nic.mac_address(id, at) != old.mac_address(id, at))
    })
}

fn unsafe_disks(spec: &VmSpec) -> usize {
    let caches = spec.disks.iter().map(|disk| disk.cache).chain([spec.root.cache]);
    caches.filter(|cache| *cache == DiskCache::Unsafe).count()
}
