//! Turns the hardware of a VM on a source into a spec without an image.

use novacron_protocol::ByteCount;
use novacron_protocol::import::source::{NoteKind, SourceVm, SourceVmDisk, SourceVmNic, name_like};
use novacron_protocol::vm::{DataDisk, DiskOptions, Nic, VmSpec};

use crate::appliance::{
    DescriptorError, ImportChoices, SourceDisk, SourceHardware, SpecImages, SpecProblem,
};

/// Returns a VM that has no hardware yet.
pub(super) fn blank(id: String, name: String, is_running: bool) -> SourceVm {
    let (disks, nics, notes) = Default::default();
    SourceVm { id, name, is_running, spec: None, disks, nics, notes }
}

/// Gives `vm` its `hardware`. `locate` returns the storage and the size of a disk.
pub(super) fn with_hardware(
    mut vm: SourceVm,
    hardware: Result<SourceHardware, DescriptorError>,
    locate: impl Fn(&SourceDisk) -> (String, ByteCount),
) -> SourceVm {
    let mut hardware = match hardware {
        Ok(hardware) => hardware,
        Err(error) => {
            vm.note(NoteKind::Blocked, format!("its configuration {error}"));
            return vm;
        }
    };
    hardware.check_disks();
    for disk in &mut hardware.disks {
        let (storage, size) = locate(disk);
        disk.size = size;
        let name = name_like(&disk.device).expect("a device has a bus and a number");
        vm.disks.push(SourceVmDisk { name, device: disk.device.clone(), size, storage });
    }
    let nics = hardware.nics.iter();
    vm.nics = Vec::from_iter(
        nics.map(|it| SourceVmNic { network: it.network.clone(), is_connected: it.connected }),
    );
    let networks = vm.nics.iter().map(|nic| (nic.network.clone(), Some(Nic::default()))).collect();
    let images = SpecImages { disks: None, cds: vec![None; hardware.cds.len()] };
    let mut blockers = Vec::new();
    let notes = match hardware.to_spec(&ImportChoices { networks, ..Default::default() }, &images) {
        Ok((spec, notes)) => {
            let spec = without_root(spec, &hardware, &vm.disks);
            blockers.extend(spec.errors());
            vm.spec = Some(spec.into());
            notes
        }
        Err(problem) => {
            if let SpecProblem::Unsupported(errors) = problem {
                blockers = errors;
            }
            hardware.notes.clone()
        }
    };
    notes.into_iter().for_each(|note| vm.note(note.kind, note.text));
    for error in blockers {
        vm.note(NoteKind::Blocked, format!("{} {}", error.field, error.message));
    }
    for disk in hardware.disks.iter().filter(|disk| disk.size == ByteCount::ZERO) {
        vm.note(NoteKind::Blocked, format!("the size of disk {} is unknown", disk.device));
    }
    for cd in hardware.cds.iter().flatten() {
        vm.note(NoteKind::Dropped, format!("the CD {cd}"));
    }
    vm
}

/// Makes the root disk the first data disk, from which a VM without an image boots.
fn without_root(mut spec: VmSpec, hardware: &SourceHardware, disks: &[SourceVmDisk]) -> VmSpec {
    let Some(boot) = disks.get(hardware.boot_disk) else { return spec };
    let DiskOptions { bus, cache, pool, limits, slot, pci_slot } = std::mem::take(&mut spec.root);
    let root = DataDisk::new(boot.name.clone(), boot.size.max(ByteCount::mib(1)));
    spec.disks.insert(0, DataDisk { bus, cache, pool, limits, slot, pci_slot, ..root });
    for (disk, index) in spec.disks.iter_mut().zip(hardware.image_order()) {
        disk.name = disks[index].name.clone();
    }
    spec
}
