//! Converts a domain of another libvirt host, whose disks are copied instead of adopted.

use std::path::Path;

use novacron_import::appliance::{EMPTY_UEFI_VARIABLES, NEW_TPM};
use novacron_import::source::LibvirtDomain;
use novacron_protocol::import::source::{NoteKind, SourceVm, SourceVmDisk, SourceVmNic};
use novacron_protocol::vm::{BiosUuid, Chipset, OsProfile, VmSpec};
use novacron_protocol::{ByteCount, LocalName};

use super::{ImportedDomain, read};
use crate::hypervisor::domain_xml::DomainType;

/// Gives `vm` the hardware of `domain`.
pub(crate) fn describe(mut vm: SourceVm, domain: &LibvirtDomain) -> SourceVm {
    let measure = |path: &Path, _| {
        let size = domain.sizes.get(&*path.to_string_lossy()).cloned();
        size.unwrap_or_else(|| Err("its size is unknown".to_owned())).map(ByteCount)
    };
    let is_emulated = domain.xml.starts_with("<domain type=\"qemu\"");
    let kind = if is_emulated { DomainType::Tcg } else { DomainType::Kvm };
    let ImportedDomain { mut spec, disks, blockers, dropped } =
        match read(&domain.xml, kind, &measure) {
            Ok(imported) => imported,
            Err(error) => {
                vm.note(NoteKind::Blocked, format!("its definition is invalid: {error}"));
                return vm;
            }
        };
    // Without blockers, the two lists correspond.
    for (found, data) in disks.into_iter().zip(&spec.disks).filter(|_| blockers.is_empty()) {
        let storage = domain.storages.get(&found.device).cloned().unwrap_or_default();
        let (name, size) = (data.name.clone(), data.size);
        vm.disks.push(SourceVmDisk { name, device: found.device, size, storage });
    }
    vm.disks.sort_by_key(|disk| (disk.device.len(), disk.device.clone()));
    for nic in &mut spec.networks {
        let name = nic.bridge.take().or(nic.libvirt_network.take());
        let name = name.as_ref().map_or("", LocalName::as_str);
        let network = nic.vlan.take().map_or(name.to_owned(), |vlan| format!("{name}.{vlan}"));
        vm.nics.push(SourceVmNic { network, is_connected: true });
    }
    spec.bios_uuid = vm.id.parse().ok().map(BiosUuid);
    let changes = detach_from_host(&mut spec, domain);
    vm.spec = Some(spec.into());
    changes.into_iter().for_each(|text| vm.note(NoteKind::Changed, text));
    dropped.into_iter().for_each(|text| vm.note(NoteKind::Dropped, text));
    blockers.into_iter().for_each(|text| vm.note(NoteKind::Blocked, text));
    vm
}

/// Replaces the settings that only the source's QEMU knows, and describes what changes for the guest.
fn detach_from_host(spec: &mut VmSpec, domain: &LibvirtDomain) -> Vec<String> {
    let platform = spec.platform();
    // The profile `linux` would attach a seed, for which cloud-init replaces the SSH host keys.
    spec.os = if domain.xml.contains("://microsoft.com/win") {
        OsProfile::Windows
    } else {
        OsProfile::Generic
    };
    (spec.secure_boot, spec.tpm) = (Some(platform.secure_boot), Some(platform.tpm));
    if !platform.uefi {
        spec.firmware = novacron_protocol::vm::Firmware::Bios;
    }
    let mut changes = Vec::new();
    let family = match Chipset::of(spec.machine.as_ref()) {
        Chipset::I440fx => "pc",
        Chipset::Q35 => "q35",
        Chipset::Virt => "virt",
    };
    if let Some(old) = std::mem::replace(&mut spec.machine, family.parse().ok()) {
        changes.push(format!("the machine {old} becomes the hosts' newest {family}"));
    }
    changes.extend(platform.uefi.then(|| EMPTY_UEFI_VARIABLES.to_owned()));
    changes.extend((platform.tpm && !domain.keeps_tpm).then(|| NEW_TPM.to_owned()));
    changes
}
