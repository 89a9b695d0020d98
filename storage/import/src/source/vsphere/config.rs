//! Reads a VM's `VirtualMachineConfigInfo`, by turning it into the settings of a VMX file.

use std::collections::BTreeMap;

use novacron_protocol::ByteCount;
use novacron_protocol::import::source::{NoteKind, SourceVm};

use super::client::Element;
use crate::appliance::vmx;
use crate::source::describe;

const DEVICES: &str = "config/hardware/device";
/// Each controller's type, with its bus and its model in a VMX file.
const CONTROLLERS: [(&str, &str, &str); 7] = [
    ("VirtualIDEController", "ide", ""),
    ("VirtualAHCIController", "sata", ""),
    ("VirtualNVMEController", "nvme", ""),
    ("ParaVirtualSCSIController", "scsi", "pvscsi"),
    ("VirtualLsiLogicSASController", "scsi", "lsisas1068"),
    ("VirtualLsiLogicController", "scsi", "lsilogic"),
    ("VirtualBusLogicController", "scsi", "buslogic"),
];
/// The devices that every VM has, and USB controllers.
const BUILT_IN: &str = "VirtualPCIController VirtualPS2Controller VirtualSIOController VirtualKeyboard \
    VirtualPointingDevice VirtualMachineVideoCard VirtualMachineVMCIDevice VirtualUSBController \
    VirtualUSBXHCIController";
/// The backings whose data is in files of a datastore.
const FILE_BACKINGS: [&str; 3] = [
    "VirtualDiskFlatVer2BackingInfo",
    "VirtualDiskSeSparseBackingInfo",
    "VirtualDiskSparseVer2BackingInfo",
];
/// The settings that are single properties.
const PROPERTIES: [(&str, &str); 9] = [
    ("guestos", "guestId"),
    ("numvcpus", "hardware/numCPU"),
    ("cpuid.corespersocket", "hardware/numCoresPerSocket"),
    ("memsize", "hardware/memoryMB"),
    ("firmware", "firmware"),
    ("uefi.secureboot.enabled", "bootOptions/efiSecureBootEnabled"),
    ("uuid.bios", "uuid"),
    ("vhv.enable", "nestedHVEnabled"),
    ("annotation", "annotation"),
];
/// Settings that the VM loses, unless they have their neutral value.
const UNSUPPORTED: [(&str, &str); 6] = [
    ("vcpu.hotadd", "cpuHotAddEnabled"),
    ("mem.hotadd", "memoryHotAddEnabled"),
    ("sched.cpu.min", "cpuAllocation/reservation"),
    ("sched.cpu.max", "cpuAllocation/limit"),
    ("sched.mem.min", "memoryAllocation/reservation"),
    ("sched.mem.max", "memoryAllocation/limit"),
];

/// Gives `vm` the hardware in the properties `config` and `snapshot` of `found`. `port_groups` has the
/// names of distributed port groups by their keys.
pub(super) fn describe(
    vm: SourceVm,
    found: &Element,
    power_state: &str,
    port_groups: &BTreeMap<String, String>,
) -> SourceVm {
    let mut notes = Vec::new();
    let hardware = vmx::from_settings(settings(found, port_groups, &mut notes));
    let mut vm = describe::with_hardware(vm, hardware, |disk| {
        let device = find_disk(found, &disk.device);
        let number =
            |path| device.and_then(|it| it.text(path).parse::<u64>().ok()).filter(|it| *it > 0);
        let size =
            number("capacityInBytes").or(number("capacityInKB").map(|it| it.saturating_mul(1024)));
        let file = disk.file.as_deref().unwrap_or_default().trim_start_matches('[');
        (file.split(']').next().unwrap_or_default().to_owned(), ByteCount(size.unwrap_or_default()))
    });
    let mut block = |applies: bool, text: &str| {
        notes.extend(applies.then(|| (NoteKind::Blocked, text.to_owned())));
    };
    let has_encrypted_disk = found.get("config/hardware/device/backing/keyId").is_some();
    block(has_encrypted_disk, "it has an encrypted disk; decrypt the VM first");
    block(power_state == "suspended", "it is suspended; resume it or power it off");
    let own = |name: &&str| name.starts_with("novacron-");
    for name in snapshots(found).iter().map(|it| it.text("name")).filter(|name| !own(name)) {
        notes.push((NoteKind::Dropped, format!("the snapshot {name}")));
    }
    if found.get("config/vAppConfig/property").is_some() {
        notes.push((NoteKind::Dropped, "the vApp properties".to_owned()));
    }
    notes.into_iter().for_each(|(kind, text)| vm.note(kind, text));
    vm
}

/// Lists the trees in the property `snapshot` of `found`, parents first.
pub(super) fn snapshots(found: &Element) -> Vec<&Element> {
    let (mut all, mut next) = (found.all("snapshot/rootSnapshotList"), 0);
    while let Some(tree) = all.get(next).copied() {
        all.extend(tree.all("childSnapshotList"));
        next += 1;
    }
    all
}

/// Lists the descriptor files of the disk `device`, from its base to the one that the guest writes to.
pub(super) fn disk_chain(found: &Element, device: &str) -> Option<Vec<String>> {
    let backings =
        std::iter::successors(find_disk(found, device)?.get("backing"), |it| it.get("parent"));
    let mut files = Vec::from_iter(backings.map(|backing| backing.text("fileName").to_owned()));
    files.reverse();
    Some(files).filter(|files| !files.is_empty())
}

fn find_disk<'a>(found: &'a Element, name: &str) -> Option<&'a Element> {
    let mut disks = found.all(DEVICES).into_iter().filter(|device| device.kind == "VirtualDisk");
    disks.find(|disk| drive_name(found, disk).is_some_and(|it| it == name))
}

/// Returns a name such as `scsi0`, and the model.
fn controller_name(device: &Element) -> Option<(String, &'static str)> {
    let (_, bus, model) = CONTROLLERS.iter().find(|it| it.0 == device.kind)?;
    Some((format!("{bus}{}", device.text("busNumber").parse::<u8>().ok()?), model))
}

/// Returns a name such as `scsi0:1`.
fn drive_name(found: &Element, drive: &Element) -> Option<String> {
    let mut devices = found.all(DEVICES).into_iter();
    let controller = devices.find(|it| it.text("key") == drive.text("controllerKey"))?;
    let unit: u8 = drive.text("unitNumber").parse().ok()?;
    Some(format!("{}:{unit}", controller_name(controller)?.0))
}

fn settings(
    found: &Element,
    port_groups: &BTreeMap<String, String>,
    notes: &mut Vec<(NoteKind, String)>,
) -> BTreeMap<String, String> {
    let text = |path: &str| found.text(&format!("config/{path}")).to_owned();
    let options = found.all("config/extraConfig").into_iter();
    let options =
        options.map(|it| (it.text("key").to_ascii_lowercase(), it.text("value").to_owned()));
    // The devices come from the list of devices alone.
    let mut vmx = BTreeMap::from_iter(options.filter(|(key, _)| !key.ends_with(".present")));
    vmx.extend(
        PROPERTIES.iter().chain(&UNSUPPORTED).map(|(key, path)| ((*key).to_owned(), text(path))),
    );
    vmx.insert("virtualhw.version".to_owned(), text("version").replace("vmx-", ""));
    read_boot_order(found, &mut vmx);
    let mut nics = 0;
    for device in found.all(DEVICES) {
        let mut add = |name: &str, fields: &[(&str, &str)]| {
            for (key, value) in fields.iter().chain(&[("present", "true")]) {
                vmx.insert(format!("{name}.{key}"), (*value).to_owned());
            }
        };
        let (label, file) = (device.text("deviceInfo/label"), device.text("backing/fileName"));
        let backing = device.get("backing").map_or("", |backing| &backing.kind);
        let connected = ("startconnected", device.text("connectable/startConnected"));
        match (device.kind.as_str(), controller_name(device), drive_name(found, device)) {
            (_, Some((name, model)), _) => {
                let sharing = device.text("sharedBus").replace("noSharing", "none");
                add(&name, &[("virtualdev", model), ("sharedbus", &sharing)]);
            }
            ("VirtualDisk", _, Some(name)) if FILE_BACKINGS.contains(&backing) => {
                let is_shared = device.text("backing/sharing") == "sharingMultiWriter";
                let sharing = ("sharing", if is_shared { "multi-writer" } else { "" });
                add(
                    &name,
                    &[("filename", file), ("mode", device.text("backing/diskMode")), sharing],
                );
                if device.text("backing/diskMode").starts_with("independent") {
                    let text =
                        format!("{label} has no snapshots, so it is copied while the guest is off");
                    notes.push((NoteKind::Changed, text));
                }
                if !device.text("backing/backingObjectId").is_empty() {
                    let text =
                        format!("{label} is on vSAN or a virtual volume; move it to VMFS or NFS");
                    notes.push((NoteKind::Blocked, text));
                }
            }
            ("VirtualDisk", ..) => {
                notes.push((NoteKind::Blocked, format!("{label} is not a file")));
            }
            // govmomi's simulator (0.24) gives a CD drive the address of a disk, which must not replace it.
            ("VirtualCdrom", _, Some(name)) if find_disk(found, &name).is_none() => {
                add(&name, &[("devicetype", "cdrom-image"), ("filename", file), connected]);
            }
            ("VirtualTPM", ..) => add("vtpm", &[]),
            (kind, ..) if device.get("macAddress").is_some() => {
                let key = device.text("backing/port/portgroupKey");
                let names = [
                    port_groups.get(key).map_or(key, |name| name),
                    device.text("backing/deviceName"),
                    device.text("backing/opaqueNetworkId"),
                ];
                let network =
                    ("networkname", names.into_iter().find(|it| !it.is_empty()).unwrap_or(""));
                let model = ("virtualdev", kind.trim_start_matches("Virtual"));
                let address = ("address", device.text("macAddress"));
                add(&format!("ethernet{nics}"), &[network, model, address, connected]);
                nics += 1;
            }
            (kind, ..) if BUILT_IN.split_whitespace().any(|it| it == kind) => {}
            _ => notes.push((NoteKind::Dropped, format!("the device {label}"))),
        }
    }
    vmx
}

fn read_boot_order(found: &Element, vmx: &mut BTreeMap<String, String>) {
    let (mut kinds, mut disks) = (Vec::new(), Vec::new());
    for entry in found.all("config/bootOptions/bootOrder") {
        let names = [("Disk", "hdd"), ("Cdrom", "cdrom"), ("Ethernet", "ethernet")];
        kinds.extend(names.iter().filter(|it| entry.kind.contains(it.0)).map(|it| it.1));
        let mut devices = found.all(DEVICES).into_iter();
        let device = devices.find(|device| device.text("key") == entry.text("deviceKey"));
        disks.extend(device.and_then(|device| drive_name(found, device)));
    }
    for (key, value) in [("bios.bootorder", kinds.join(",")), ("bios.hddorder", disks.join(","))] {
        if !value.is_empty() {
            vmx.insert(key.to_owned(), value);
        }
    }
}
