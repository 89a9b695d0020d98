//! Parses OVF 0.9 to 2 descriptors (DMTF DSP0243) with the extensions of VMware and VirtualBox.
//!
//! Namespaces are ignored, because they differ between versions and vendors.

use novacron_protocol::ByteCount;
use percent_encoding::percent_decode_str;
use roxmltree::{Document, Node};

use super::hardware::{
    DescriptorError, SourceDisk, SourceHardware, SourceNic, is_windows, parse_field, parse_mac,
};

type Element<'a> = Node<'a, 'a>;

// Values of `ResourceType` in `CIM_ResourceAllocationSettingData`.
const PROCESSOR: &str = "3";
const MEMORY: &str = "4";
const ETHERNET: &str = "10";
const DISK_DRIVE: &str = "17";
const LOGICAL_DISK: &str = "31";
/// IDE, SCSI, SATA, USB and graphics controllers, for which a VM gets its own equivalents.
const CONTROLLERS: [&str; 5] = ["5", "6", "20", "23", "24"];

/// Parses the text of an OVF descriptor.
///
/// # Errors
/// If it does not describe exactly one VM, or a size, address or disk reference is unusable.
pub fn parse(text: &str) -> Result<SourceHardware, DescriptorError> {
    let document = Document::parse(text)?;
    let root = document.root();
    let systems: Vec<_> = find(root, "VirtualSystem").collect();
    let [system] = systems[..] else { return Err(DescriptorError::VmCount(systems.len())) };
    let config =
        |key: &str| lookup(system, "Config", "key", key).and_then(|it| attribute(it, "value"));
    let value = |tag, name| find(system, tag).find_map(|it| attribute(it, name));
    let firmware = config("firmware").or_else(|| value("Firmware", "type")).unwrap_or_default();
    let os_type = value("OperatingSystemSection", "osType").or_else(|| text_of(system, "OSType"));
    let os_name = find(system, "OperatingSystemSection").find_map(|it| text_of(it, "Description"));
    let secure_boot =
        config("bootOptions.efiSecureBootEnabled").or_else(|| config("uefi.secureBoot.enabled"));
    let mut hardware = SourceHardware {
        cpus: 1,
        uefi: firmware.to_ascii_lowercase().starts_with("efi"),
        secure_boot: secure_boot == Some("true"),
        tpm: value("TrustedPlatformModule", "type").is_some_and(|kind| kind != "None"),
        windows: os_type.or(os_name).is_some_and(is_windows),
        ..SourceHardware::default()
    };
    // VirtualBox keeps MAC addresses in its own section.
    let adapters = find(system, "Adapter").filter(|it| attribute(*it, "enabled") == Some("true"));
    let mut macs = adapters.map(|adapter| attribute(adapter, "MACAddress"));
    let boot_disk = lookup(system, "BootOrderSection", "type", "disk")
        .and_then(|it| attribute(it, "instanceId"));
    for item in items(root, system) {
        let field = |name| text_of(item, name);
        let subtype = field("ResourceSubType").unwrap_or_default().to_ascii_lowercase();
        match field("ResourceType").unwrap_or_default() {
            // A further item for the same resource may set only a reservation or a limit.
            "" | PROCESSOR | MEMORY if field("VirtualQuantity").is_none() => {}
            PROCESSOR => {
                hardware.cpus = parse_field("CPU count", field("VirtualQuantity"))?;
                hardware.cores_per_socket = field("CoresPerSocket").and_then(|it| it.parse().ok());
            }
            MEMORY => {
                let unit = field("AllocationUnits").unwrap_or("MegaBytes");
                hardware.memory = size(field("VirtualQuantity"), unit).unwrap_or_default();
            }
            ETHERNET => hardware.nics.push(SourceNic {
                network: field("Connection").unwrap_or("unnamed").to_owned(),
                mac: parse_mac(field("Address").or(field("MACAddress")).or(macs.next().flatten()))?,
                model: subtype,
                connected: field("AutomaticAllocation") != Some("false"),
            }),
            DISK_DRIVE | LOGICAL_DISK
                if boot_disk.is_some() && field("InstanceID") == boot_disk =>
            {
                hardware.disks.insert(0, disk(root, item)?);
            }
            DISK_DRIVE | LOGICAL_DISK => hardware.disks.push(disk(root, item)?),
            _ if subtype == "vmware.vtpm" => hardware.tpm = true,
            kind if CONTROLLERS.contains(&kind) => {}
            kind => hardware
                .dropped
                .push(field("ElementName").or(field("Caption")).unwrap_or(kind).to_owned()),
        }
    }
    if find(system, "ProductSection").any(|section| find(section, "Property").next().is_some()) {
        hardware.dropped.push("OVF properties".to_owned());
    }
    if hardware.memory == ByteCount::ZERO {
        return Err(DescriptorError::Field("memory size"));
    }
    Ok(hardware)
}

/// Returns the devices of the default deployment option, without minimum and maximum markers.
fn items<'a>(root: Element<'a>, system: Element<'a>) -> impl Iterator<Item = Element<'a>> {
    let option = lookup(root, "Configuration", "default", "true")
        .or_else(|| find(root, "Configuration").next())
        .and_then(|option| attribute(option, "id"));
    let children = find(system, "VirtualHardwareSection").take(1).flat_map(|it| it.children());
    children.filter(move |item| {
        item.tag_name().name().ends_with("Item")
            && attribute(*item, "bound").is_none_or(|bound| bound == "normal")
            && attribute(*item, "configuration")
                .is_none_or(|ids| ids.split_whitespace().any(|id| Some(id) == option))
    })
}

fn disk<'a>(root: Element<'a>, item: Element<'a>) -> Result<SourceDisk, DescriptorError> {
    let dangling = || DescriptorError::Field("disk reference");
    // The resource is `ovf:/disk/ID` or `ovf:/file/ID`.
    let resource = text_of(item, "HostResource").and_then(|text| text.rsplit_once('/'));
    let Some((kind, mut id)) = resource else {
        // An item without a resource describes an empty disk by its size.
        let unit = text_of(item, "AllocationUnits").ok_or_else(dangling)?;
        let size = size(text_of(item, "VirtualQuantity"), unit).ok_or_else(dangling)?;
        return Ok(SourceDisk { file: None, size });
    };
    if kind.ends_with("disk") {
        let disk = lookup(root, "Disk", "diskId", id).ok_or_else(dangling)?;
        if attribute(disk, "parentRef").is_some_and(|parent| !parent.is_empty()) {
            return Err(DescriptorError::Unsupported("a disk with a parent"));
        }
        let Some(file) = attribute(disk, "fileRef").filter(|id| !id.is_empty()) else {
            let unit = attribute(disk, "capacityAllocationUnits").unwrap_or("byte");
            let size = size(attribute(disk, "capacity").and_then(|it| expand(root, it)), unit)
                .ok_or(DescriptorError::Field("disk capacity"))?;
            return Ok(SourceDisk { file: None, size });
        };
        id = file;
    }
    let file = lookup(root, "File", "id", id).ok_or_else(dangling)?;
    if attribute(file, "chunkSize").is_some() {
        return Err(DescriptorError::Unsupported("a file that is split into chunks"));
    }
    let name =
        percent_decode_str(attribute(file, "href").ok_or_else(dangling)?).decode_utf8_lossy();
    Ok(SourceDisk { file: Some(name.into_owned()), size: ByteCount::ZERO })
}

/// Replaces a reference such as `${size}` with the default value of that OVF property.
fn expand<'a>(root: Element<'a>, text: &'a str) -> Option<&'a str> {
    match text.strip_prefix("${").and_then(|rest| rest.strip_suffix('}')) {
        Some(key) => attribute(lookup(root, "Property", "key", key)?, "value"),
        None => Some(text),
    }
}

/// Converts a quantity in a unit such as `byte * 2^20` (DMTF DSP0004) or `MegaBytes`.
fn size(quantity: Option<&str>, unit: &str) -> Option<ByteCount> {
    let exponent = match unit.replace(' ', "").to_ascii_lowercase().as_str() {
        "byte" | "bytes" => 0,
        "kilobytes" | "kb" | "byte*1024" => 10,
        "megabytes" | "mb" | "byte*1024*1024" => 20,
        "gigabytes" | "gb" | "byte*1024*1024*1024" => 30,
        unit => unit.strip_prefix("byte*2^")?.parse().ok()?,
    };
    2_u64.checked_pow(exponent)?.checked_mul(quantity?.parse().ok()?).map(ByteCount)
}

fn find<'a>(parent: Element<'a>, tag: &'static str) -> impl Iterator<Item = Element<'a>> {
    parent.descendants().filter(move |node| kind_of(*node) == Some(tag))
}

/// Returns an element's name. OVF 0.9 and oVirt write `<Section xsi:type="ovf:NAME_Type">` instead.
fn kind_of(node: Element<'_>) -> Option<&str> {
    match node.tag_name().name() {
        "Section" | "Content" => attribute(node, "type")?.rsplit(':').next()?.strip_suffix("_Type"),
        name => Some(name),
    }
}

fn lookup<'a>(
    parent: Element<'a>,
    tag: &'static str,
    key: &str,
    value: &str,
) -> Option<Element<'a>> {
    find(parent, tag).find(|node| attribute(*node, key) == Some(value))
}

fn attribute<'a>(node: Element<'a>, name: &str) -> Option<&'a str> {
    Some(node.attributes().find(|attribute| attribute.name() == name)?.value())
}

fn text_of<'a>(parent: Element<'a>, tag: &'static str) -> Option<&'a str> {
    find(parent, tag).next()?.text().map(str::trim)
}
