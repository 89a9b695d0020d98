//! Parses VMware's VMX files, which consist of `key = "value"` lines with case-insensitive keys.

use std::collections::BTreeMap;

use novacron_protocol::ByteCount;
use percent_encoding::percent_decode_str;

use super::hardware::{
    DescriptorError, SourceDisk, SourceHardware, SourceNic, is_windows, parse_field, parse_mac,
};

/// Disk controllers in the order in which they are searched for the boot disk.
const BUSES: [&str; 4] = ["ide", "scsi", "sata", "nvme"];
const DROPPED_DEVICES: [&str; 4] = ["floppy", "pcipassthru", "parallel", "sound"];

/// Parses the text of a VMX file.
///
/// # Errors
/// If the file is encrypted, or a size, address or disk file name is unusable.
pub fn parse(text: &str) -> Result<SourceHardware, DescriptorError> {
    let settings: BTreeMap<String, String> = text.lines().filter_map(parse_line).collect();
    let get = |key: &str| settings.get(key).map(String::as_str);
    let is = |key: &str, value: &str| get(key).is_some_and(|it| it.eq_ignore_ascii_case(value));
    if get("encryption.keysafe").is_some() && get("memsize").is_none() {
        return Err(DescriptorError::Unsupported("encryption"));
    }
    let mut hardware = SourceHardware {
        cpus: parse_field("numvcpus", get("numvcpus").or(Some("1")))?,
        cores_per_socket: get("cpuid.corespersocket").and_then(|text| text.parse().ok()),
        memory: ByteCount::mib(parse_field::<u32>("memsize", get("memsize"))?.into()),
        uefi: is("firmware", "efi"),
        secure_boot: is("uefi.secureboot.enabled", "true"),
        tpm: is("vtpm.present", "true"),
        windows: get("guestos").is_some_and(is_windows),
        ..SourceHardware::default()
    };
    let present = settings.keys().filter(|key| is(key, "true"));
    let mut devices: Vec<&str> = present.filter_map(|key| key.strip_suffix(".present")).collect();
    let bus = |device: &str| BUSES.iter().position(|bus| device.starts_with(bus));
    let boot_disk = get("bios.hddorder").and_then(|order| order.split(',').next());
    devices.sort_by_key(|device| (Some(*device) != boot_disk, bus(device), numbers_in(device)));
    for device in devices {
        let option = |key: &str| get(&format!("{device}.{key}")).filter(|it| !it.is_empty());
        if device.starts_with("ethernet") {
            let network =
                ["networkname", "dvs.portgroupid", "opaquenetwork.id", "vnet", "connectiontype"];
            let is_static = is(&format!("{device}.addresstype"), "static");
            let generated = option("generatedaddress").filter(|_| !is_static);
            hardware.nics.push(SourceNic {
                network: network.into_iter().find_map(option).unwrap_or("bridged").to_owned(),
                mac: parse_mac(generated.or_else(|| option("address")))?,
                model: option("virtualdev").unwrap_or_default().to_ascii_lowercase(),
                connected: !is(&format!("{device}.startconnected"), "false"),
            });
        } else if bus(device).is_some() && device.contains(':') {
            let kind = option("devicetype").unwrap_or_default().to_ascii_lowercase();
            if kind.contains("passthru") {
                hardware.dropped.push(format!("host device {device}"));
            } else if kind.contains("cdrom") {
                hardware.dropped.push(format!("CD drive {device}"));
            } else {
                let file = Some(parse_field("disk file name", option("filename"))?);
                hardware.disks.push(SourceDisk { file, size: ByteCount::ZERO });
            }
        } else if DROPPED_DEVICES.iter().any(|kind| device.starts_with(kind)) {
            hardware.dropped.push(device.to_owned());
        }
    }
    Ok(hardware)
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
