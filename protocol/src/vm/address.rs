//! Assigns device addresses that stay the same when other devices are added or removed.
//!
//! Guests identify devices by MAC address, PCI address and drive number. These derive from the
//! `slot` and `pci_slot` that the stored spec records for each device, so they also survive
//! migration, failover and cloning.

use std::ops::RangeInclusive;

use super::device::{CdDrive, DiskBus, Nic};
use super::platform::{Chipset, ScsiController};
use super::spec::VmSpec;
use crate::limits::{DRIVE_SLOT_MAX, PCI_SLOT_MAX};
use crate::{ByteCount, SpecError};

/// libvirt rounds memory up to this unit.
const MEMORY_UNIT: ByteCount = ByteCount::mib(1);
/// Two IDE channels have two drives each.
const IDE_SLOT_MAX: u8 = 3;
/// A narrow SCSI bus has eight ids, and the controller takes the last.
const LSI_SLOT_MAX: u8 = 6;
const PCI: &str = "pci";

/// A field of the spec that holds one address of one device.
struct AddressField<'a> {
    path: String,
    /// Addresses must be unique within their namespace.
    namespace: &'static str,
    range: RangeInclusive<u8>,
    device: DeviceIndex,
    value: &'a mut Option<u8>,
}

/// Position of a device in a spec.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DeviceIndex {
    Nic(usize),
    Root,
    Disk(usize),
    Cd(usize),
}

impl VmSpec {
    /// Returns the spec as it is stored: sizes are rounded up to what QEMU accepts, and every
    /// device has its addresses. A device that `previous` also has keeps them. Idempotent.
    ///
    /// `has_root_disk` says whether the VM's image contains a disk.
    ///
    /// # Errors
    /// If an address is out of range or used twice, or a bus is full.
    pub fn normalized(
        &self,
        previous: Option<&Self>,
        has_root_disk: bool,
    ) -> Result<Self, SpecError> {
        self.normalized_around(None, previous, has_root_disk)
    }

    /// Like [`Self::normalized`], but assigns the `reserved` PCI position only if no other is free.
    ///
    /// # Errors
    /// As for [`Self::normalized`].
    pub fn normalized_around(
        &self,
        reserved: Option<u8>,
        previous: Option<&Self>,
        has_root_disk: bool,
    ) -> Result<Self, SpecError> {
        let mut spec = self.clone();
        spec.round_sizes();
        let pairs = previous.map(|previous| self.pair_devices(previous)).unwrap_or_default();
        let mut previous = previous.cloned();
        let old = previous.as_mut().map(|it| it.address_fields(has_root_disk)).unwrap_or_default();
        let mut fields = spec.address_fields(has_root_disk);
        inherit(&mut fields, &old, &pairs);
        allocate(&mut fields, &old, reserved)?;
        Ok(spec)
    }

    fn round_sizes(&mut self) {
        for size in
            self.memory_max.iter_mut().chain(&mut self.memory_hotplug_max).chain([&mut self.memory])
        {
            *size = size.round_up(MEMORY_UNIT);
        }
        for size in self.disks.iter_mut().map(|disk| &mut disk.size).chain(&mut self.disk) {
            *size = size.round_up(ByteCount::SECTOR);
        }
    }

    /// Finds the devices that both specs have. Returns their positions here and in `previous`.
    fn pair_devices(&self, previous: &Self) -> Vec<(DeviceIndex, DeviceIndex)> {
        let nic_rules: [fn(&Nic, &Nic) -> bool; 5] = [
            |new, old| new.slot.is_some() && new.slot == old.slot,
            |new, old| new.mac.is_some() && new.mac == old.mac,
            |new, old| *new == Nic { slot: None, pci_slot: None, ..old.clone() },
            |new, old| new.slot.is_none() && new.has_same_network(old),
            |new, _| new.slot.is_none(),
        ];
        let cd_rules: [fn(&CdDrive, &CdDrive) -> bool; 3] = [
            |new, old| new.slot.is_some() && new.slot == old.slot,
            |new, old| new.slot.is_none() && new.image.is_some() && new.image == old.image,
            |new, _| new.slot.is_none(),
        ];
        let mut pairs = vec![(DeviceIndex::Root, DeviceIndex::Root)];
        pairs.extend(pair(&self.networks, &previous.networks, &nic_rules, DeviceIndex::Nic));
        pairs.extend(pair(&self.cdroms, &previous.cdroms, &cd_rules, DeviceIndex::Cd));
        for (at, disk) in self.disks.iter().enumerate() {
            let old = previous.disks.iter().position(|old| old.name == disk.name);
            pairs.extend(old.map(|old| (DeviceIndex::Disk(at), DeviceIndex::Disk(old))));
        }
        pairs
    }

    /// Lists the addresses that the devices need, in allocation order. Clears the `pci_slot` of
    /// disks that are not PCI devices.
    fn address_fields<'a>(&'a mut self, has_root_disk: bool) -> Vec<AddressField<'a>> {
        let platform = self.platform();
        let cd_bus = Chipset::of(self.machine.as_ref()).emulated_bus();
        let slots = |bus: DiskBus| match (bus, platform.scsi_controller) {
            (DiskBus::Ide, _) => 0..=IDE_SLOT_MAX,
            (DiskBus::Scsi, ScsiController::Lsilogic | ScsiController::Lsisas1068) => {
                0..=LSI_SLOT_MAX
            }
            _ => 0..=DRIVE_SLOT_MAX,
        };
        let mut fields = Vec::new();
        let mut add = |device, namespace: &'static str, range, value: &'a mut Option<u8>| {
            let name = if namespace == PCI { "pci_slot" } else { "slot" };
            let path = match device {
                DeviceIndex::Nic(at) => format!("networks/{at}/{name}"),
                DeviceIndex::Root => format!("root/{name}"),
                DeviceIndex::Disk(at) => format!("disks/{at}/{name}"),
                DeviceIndex::Cd(at) => format!("cdroms/{at}/{name}"),
            };
            fields.push(AddressField { path, namespace, range, device, value });
        };
        for (at, nic) in self.networks.iter_mut().enumerate() {
            add(DeviceIndex::Nic(at), "nic", 0..=u8::MAX, &mut nic.slot);
            add(DeviceIndex::Nic(at), PCI, 1..=PCI_SLOT_MAX, &mut nic.pci_slot);
        }
        let root = (DeviceIndex::Root, self.root.bus, &mut self.root.slot, &mut self.root.pci_slot);
        let data = self.disks.iter_mut().enumerate();
        let data =
            data.map(|(at, it)| (DeviceIndex::Disk(at), it.bus, &mut it.slot, &mut it.pci_slot));
        for (device, bus, slot, pci_slot) in has_root_disk.then_some(root).into_iter().chain(data) {
            let bus = bus.unwrap_or(platform.disk_bus);
            add(device, bus.target_prefix(), slots(bus), slot);
            match bus {
                DiskBus::Virtio => add(device, PCI, 1..=PCI_SLOT_MAX, pci_slot),
                _ => *pci_slot = None,
            }
        }
        for (at, drive) in self.cdroms.iter_mut().enumerate() {
            add(DeviceIndex::Cd(at), cd_bus.target_prefix(), slots(cd_bus), &mut drive.slot);
        }
        fields
    }
}

/// Matches `new` devices one-to-one with `old` ones. Earlier `rules` take precedence.
fn pair<T>(
    new: &[T],
    old: &[T],
    rules: &[fn(&T, &T) -> bool],
    index: fn(usize) -> DeviceIndex,
) -> Vec<(DeviceIndex, DeviceIndex)> {
    let mut pairs: Vec<(usize, usize)> = Vec::new();
    for rule in rules {
        for (at, device) in new.iter().enumerate() {
            let is_unpaired = |was: usize| pairs.iter().all(|pair| pair.0 != at && pair.1 != was);
            let found = (0..old.len()).find(|was| is_unpaired(*was) && rule(device, &old[*was]));
            pairs.extend(found.map(|was| (at, was)));
        }
    }
    pairs.into_iter().map(|(at, was)| (index(at), index(was))).collect()
}

/// Fills unset `fields` with the addresses that their devices had in the `old` spec.
fn inherit(
    fields: &mut [AddressField<'_>],
    old: &[AddressField<'_>],
    pairs: &[(DeviceIndex, DeviceIndex)],
) {
    for field in fields {
        let Some(before) = old.iter().find(|it| {
            pairs.contains(&(field.device, it.device))
                && (it.namespace == PCI) == (field.namespace == PCI)
        }) else {
            continue;
        };
        if before.namespace == field.namespace {
            *field.value = field.value.or(*before.value);
        } else if *field.value == *before.value {
            // The drive moved to another bus, where its old slot may be taken.
            *field.value = None;
        }
    }
}

/// Validates the `fields` that are set, and gives the others a free address.
fn allocate(
    fields: &mut [AddressField<'_>],
    old: &[AddressField<'_>],
    reserved: Option<u8>,
) -> Result<(), SpecError> {
    let is_pci_disk =
        |it: &AddressField<'_>| it.namespace == PCI && !matches!(it.device, DeviceIndex::Nic(_));
    for at in 0..fields.len() {
        let field = &fields[at];
        let error = |message: String| SpecError { field: field.path.clone(), message };
        let is_in = |others: &[AddressField<'_>], value: u8| {
            others.iter().any(|it| it.namespace == field.namespace && *it.value == Some(value))
        };
        if let Some(value) = *field.value {
            if !field.range.contains(&value) {
                let (min, max) = (field.range.start(), field.range.end());
                return Err(error(format!("must be {min} to {max}, not {value}")));
            }
            if is_in(&fields[..at], value) {
                return Err(error(format!("{value} is used twice; omit it on the new device")));
            }
            continue;
        }
        // Linux names virtio disks in PCI order, so a new disk should follow the boot disk.
        let boot_disk = fields.iter().find(|it| is_pci_disk(it)).and_then(|it| *it.value);
        let after = boot_disk.filter(|_| is_pci_disk(field)).unwrap_or_default();
        // A running guest still holds the addresses of devices that this edit removes.
        let free = field.range.clone().filter(|value| !is_in(fields, *value));
        let reserved = reserved.filter(|_| field.namespace == PCI);
        let best =
            free.min_by_key(|value| (Some(*value) == reserved, *value < after, is_in(old, *value)));
        let best = best.ok_or_else(|| error("cannot be assigned: the bus is full".to_owned()))?;
        *fields[at].value = Some(best);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parse(mut fields: Value) -> VmSpec {
        fields["cpus"] = json!(1);
        fields["memory"] = json!("100MB");
        serde_json::from_value(fields).unwrap()
    }

    fn stored(fields: Value, previous: Option<&VmSpec>) -> VmSpec {
        let spec = parse(fields.clone()).normalized(previous, true).unwrap();
        assert_eq!(spec.normalized(None, true).as_ref(), Ok(&spec));
        assert_eq!(parse(fields).normalized(Some(&spec), true).as_ref(), Ok(&spec));
        spec
    }

    fn disk(name: &str) -> Value {
        json!({ "name": name, "size": "150MB" })
    }

    #[test]
    fn sizes_are_rounded_up() {
        let spec = stored(json!({ "disk": "150MB", "disks": [disk("a")] }), None);
        assert_eq!([spec.disk.unwrap(), spec.disks[0].size], [ByteCount(150_000_128); 2]);
        assert_eq!(spec.memory, ByteCount::mib(96));
    }

    #[test]
    fn devices_keep_their_addresses_when_earlier_ones_are_removed() {
        let (nic, cd) =
            (json!({ "bridge": "b" }), json!({ "image": crate::ImageId(crate::Digest::of(b"")) }));
        let both =
            json!({ "networks": [{}, nic], "disks": [disk("a"), disk("b")], "cdroms": [{}, cd] });
        let before = stored(both, None);
        let after = stored(
            json!({ "networks": [nic], "disks": [disk("b")], "cdroms": [cd] }),
            Some(&before),
        );
        assert_eq!(after.networks, before.networks[1..]);
        assert_eq!(after.disks, before.disks[1..]);
        assert_eq!(after.cdroms, before.cdroms[1..]);
        assert_eq!(after.root, before.root);

        let moved = json!({ "networks": [{ "bridge": "c" }], "disks": [disk("c"), disk("b")] });
        let moved = stored(moved, Some(&after));
        assert_eq!((moved.networks[0].slot, moved.networks[0].pci_slot), (Some(1), Some(2)));
        assert!(moved.disks[0].pci_slot > moved.root.pci_slot, "the root disk stays first");
    }

    #[test]
    fn disk_gets_a_free_slot_on_its_new_bus() {
        let before = stored(json!({ "cdroms": [{}] }), None);
        let mut edited = before.clone();
        edited.root.bus = Some(DiskBus::Sata);
        let after = edited.normalized(Some(&before), true).unwrap();
        assert_eq!((after.root.slot, after.root.pci_slot), (Some(1), None));
    }

    #[test]
    fn impossible_addresses_are_rejected() {
        for (fields, path) in [
            (json!({ "networks": [{ "slot": 1 }, { "slot": 1 }] }), "networks/1/slot"),
            (json!({ "root": { "pci_slot": 0 } }), "root/pci_slot"),
            (
                json!({ "os": "generic", "machine": "pc", "cdroms": [{}, {}, {}, {}] }),
                "cdroms/3/slot",
            ),
        ] {
            assert_eq!(parse(fields).normalized(None, true).unwrap_err().field, path);
        }
    }
}
