//! Parses VMware's VMX files, which consist of `key = "value"` lines with case-insensitive keys.

use std::collections::BTreeMap;

use novacron_protocol::vm::{BootDevice, DiskBus};
use novacron_protocol::{ByteCount, VcpuCount};
use percent_encoding::percent_decode_str;

use super::hardware::{
    DescriptorError, SourceDisk, SourceHardware, SourceNic, is_windows, parse_field,
};
use super::vmware;

/// Disk controllers in the order in which they are searched for the boot disk.
const BUSES: [&str; 4] = ["ide", "scsi", "sata", "nvme"];
const DROPPED_DEVICES: [&str; 4] = ["floppy", "pcipassthru", "parallel", "serial"];

/// The settings that have not been read yet, by their keys in lower case.
struct VmxSettings(BTreeMap<String, String>);

/// Parses the text of a VMX file.
///
/// # Errors
/// If the file is encrypted, or a size, address or disk file name is unusable.
pub fn parse(text: &str) -> Result<SourceHardware, DescriptorError> {
    from_settings(text.lines().filter_map(parse_line).collect())
}

/// Like [`parse`], for settings whose keys are in lower case.
pub(crate) fn from_settings(
    settings: BTreeMap<String, String>,
) -> Result<SourceHardware, DescriptorError> {
    let mut vmx = VmxSettings(settings);
    if vmx.take("encryption.keysafe").is_some() && !vmx.0.contains_key("memsize") {
        return Err(DescriptorError::Unsupported("encryption"));
    }
    let mut vm = SourceHardware::new(vmx.take("guestos").is_some_and(|it| is_windows(&it)));
    read_machine(&mut vmx, &mut vm)?;
    let has_suffix = |key: &String| key.strip_suffix(".present").map(str::to_owned);
    let mut devices = Vec::from_iter(vmx.0.keys().filter_map(has_suffix));
    let bus = |device: &str| BUSES.iter().position(|bus| device.starts_with(bus));
    devices.sort_by_key(|device| (bus(device), numbers_in(device)));
    let mut controllers = BTreeMap::new();
    for device in devices {
        if !vmx.is(&format!("{device}.present"), "true") {
            vmx.forget(&device);
        } else if device.starts_with("ethernet") {
            read_nic(&mut vmx, &mut vm, &device)?;
        } else if bus(&device).is_some() && device.contains(':') {
            read_drive(&mut vmx, &mut vm, &device, &controllers)?;
        } else if bus(&device).is_some() {
            let model = vmx.take(&format!("{device}.virtualdev"));
            let sharing = vmx.take(&format!("{device}.sharedbus"));
            if sharing.is_some_and(|it| !it.eq_ignore_ascii_case("none")) {
                vm.block(format!("other VMs share the disks of controller {device}"));
            }
            controllers.extend(model.map(|model| (device, model)));
        } else if device == "sound" {
            vm.spec.sound = true;
            vmx.forget(&device);
        } else if device == "vtpm" {
            vm.add_tpm();
            vmx.forget(&device);
        } else if DROPPED_DEVICES.iter().any(|kind| device.starts_with(kind))
            || vmware::matters(&format!("{device}.present"), "true")
        {
            vm.drop(format!("the device {device}"));
            vmx.forget(&device);
        }
    }
    if let Some(order) = vmx.take("bios.hddorder") {
        let position = |name: &str| vm.disks.iter().position(|disk| disk.device == name.trim());
        vm.boot_disk = order.to_ascii_lowercase().split(',').find_map(position).unwrap_or(0);
    }
    vm.drop_settings(vmx.0.iter().filter(|it| vmware::matters(it.0, it.1)).map(|it| it.0));
    Ok(vm)
}

fn read_machine(vmx: &mut VmxSettings, vm: &mut SourceHardware) -> Result<(), DescriptorError> {
    let cpus = vmx.take("numvcpus");
    vm.spec.cpus = VcpuCount(parse_field("numvcpus", cpus.as_deref().or(Some("1")))?);
    vm.set_cores_per_socket(vmx.take("cpuid.corespersocket").as_deref());
    let memory_mib: u32 = parse_field("memsize", vmx.take("memsize").as_deref())?;
    vm.spec.memory = ByteCount::mib(memory_mib.into());
    let secure_boot = vmx.is("uefi.secureboot.enabled", "true");
    if vmx.is("firmware", "efi") {
        vm.use_uefi(secure_boot);
    }
    if let Some(uuid) = vmx.take("uuid.bios") {
        let version = vmx.take("virtualhw.version").and_then(|it| it.parse().ok());
        vm.set_vmware_uuid(&uuid, version.unwrap_or_default());
    }
    if vmx.is("vhv.enable", "true") {
        vm.allow_nested_guests();
    }
    if vmx.take("checkpoint.vmstate").is_some() {
        vm.drop("the memory of the suspended guest, which boots as after a power cut");
    }
    vm.describe(&vmx.take("annotation").unwrap_or_default());
    let order = vmx.take("bios.bootorder").unwrap_or_default().to_ascii_lowercase();
    let kinds = order.split(',').filter_map(|name| match name.trim() {
        "hdd" => Some(BootDevice::Disk),
        "cdrom" => Some(BootDevice::Cdrom),
        name => name.starts_with("ethernet").then_some(BootDevice::Network),
    });
    // The firmware goes on with the devices that the setting leaves out.
    vm.set_boot_order(kinds.chain(vm.spec.boot_order.clone()));
    Ok(())
}

fn read_nic(
    vmx: &mut VmxSettings,
    vm: &mut SourceHardware,
    device: &str,
) -> Result<(), DescriptorError> {
    let mut take = |key: &str| vmx.take(&format!("{device}.{key}"));
    let names = ["networkname", "dvs.portgroupid", "opaquenetwork.id", "vnet", "connectiontype"];
    let network = names.map(&mut take).into_iter().flatten().next();
    let is_static = take("addresstype").is_some_and(|it| it.eq_ignore_ascii_case("static"));
    let mac = take("generatedaddress").filter(|_| !is_static).or(take("address"));
    let mut nic = SourceNic::new(network.as_deref().unwrap_or("bridged"), mac.as_deref())?;
    nic.connected = !take("startconnected").is_some_and(|it| it.eq_ignore_ascii_case("false"));
    vm.add_nic(nic, &take("virtualdev").unwrap_or_default());
    Ok(())
}

/// `controllers` has the type of each controller that states one.
fn read_drive(
    vmx: &mut VmxSettings,
    vm: &mut SourceHardware,
    device: &str,
    controllers: &BTreeMap<String, String>,
) -> Result<(), DescriptorError> {
    let file = vmx.take(&format!("{device}.filename"));
    let mut take =
        |key: &str| vmx.take(&format!("{device}.{key}")).unwrap_or_default().to_ascii_lowercase();
    let [kind, mode, sharing, connected] =
        ["devicetype", "mode", "sharing", "startconnected"].map(&mut take);
    if kind.contains("passthru") {
        vm.drop(format!("the host device {device}"));
    } else if kind.contains("cdrom") {
        let is_inserted = kind == "cdrom-image" && connected != "false";
        vm.cds.push(file.filter(|name| is_inserted && name != "emptyBackingString"));
    } else {
        let controller = device.split(':').next().unwrap_or_default();
        let bus = match controller.trim_end_matches(|c: char| c.is_ascii_digit()) {
            "ide" => DiskBus::Ide,
            "sata" => DiskBus::Sata,
            "scsi" => vm.vmware_scsi_bus(controllers.get(controller).map_or("buslogic", |it| it)),
            other => vm.replace_controller(other),
        };
        if sharing == "multi-writer" {
            vm.block(format!("other VMs share the disk {device}"));
        }
        if mode.ends_with("nonpersistent") {
            vm.change(format!("the disk {device} keeps its changes when the VM stops"));
        }
        let mut disk =
            SourceDisk::new(device, Some(parse_field("disk file name", file.as_deref())?), bus);
        // Backups of VMware's VMs come from snapshots, which leave independent disks out.
        disk.skip_backup = mode.starts_with("independent");
        vm.disks.push(disk);
    }
    Ok(())
}

impl VmxSettings {
    /// Returns the value of `key`, unless it is empty.
    fn take(&mut self, key: &str) -> Option<String> {
        self.0.remove(key).filter(|value| !value.is_empty())
    }

    fn is(&mut self, key: &str, value: &str) -> bool {
        self.take(key).is_some_and(|found| found.eq_ignore_ascii_case(value))
    }

    fn forget(&mut self, device: &str) {
        let prefix = format!("{device}.");
        let keys = self.0.range(prefix.clone()..).map(|it| it.0);
        for key in Vec::from_iter(keys.take_while(|key| key.starts_with(&prefix)).cloned()) {
            self.0.remove(&key);
        }
    }
}

fn parse_line(line: &str) -> Option<(String, String)> {
    let (key, value) = line.split_once('=').filter(|_| !line.trim_start().starts_with('#'))?;
    let value = value.split('"').nth(1).unwrap_or(value.trim());
    // VMX escapes a byte as `|XX`.
    let escaped = value.replace('%', "%25").replace('|', "%");
    let value = percent_decode_str(&escaped).decode_utf8_lossy().into_owned();
    Some((key.trim().to_ascii_lowercase(), value))
}

/// Returns the controller and unit numbers of a device such as `scsi0:10`.
fn numbers_in(device: &str) -> Vec<u32> {
    device.split(|c: char| !c.is_ascii_digit()).filter_map(|part| part.parse().ok()).collect()
}
