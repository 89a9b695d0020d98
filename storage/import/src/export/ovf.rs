//! Writes an OVF 1 descriptor (DMTF DSP0243) with VMware's extensions.
//!
//! All values are numbers or validated names, so none needs escaping.

use std::collections::BTreeSet;

use novacron_protocol::vm::{Nic, NicModel, OsProfile, VmSpec};
use novacron_protocol::{ByteCount, Name, VmId};

const CIM: &str = "http://schemas.dmtf.org/wbem/wscim/1/cim-schema/2";
const VMDK: &str = "http://www.vmware.com/interfaces/specifications/vmdk.html#streamOptimized";

/// A VMDK file of the package.
pub(super) struct PackedDisk {
    pub(super) file: String,
    pub(super) size: ByteCount,
    /// Size of the disk as the guest sees it.
    pub(super) capacity: ByteCount,
}

pub(super) fn render(id: VmId, name: &Name, spec: &VmSpec, disks: &[PackedDisk]) -> String {
    let (mut files, mut disk_list, mut networks) = (String::new(), String::new(), String::new());
    for (at, PackedDisk { file, size: ByteCount(size), capacity: ByteCount(capacity) }) in
        disks.iter().enumerate()
    {
        files += &format!(
            r#"
    <File ovf:id="file{at}" ovf:href="{file}" ovf:size="{size}"/>"#
        );
        disk_list += &format!(
            r#"
    <Disk ovf:diskId="disk{at}" ovf:fileRef="file{at}" ovf:capacity="{capacity}" ovf:format="{VMDK}"/>"#
        );
    }
    for network in spec.networks.iter().map(network_name).collect::<BTreeSet<_>>() {
        networks += &format!("\n    <Network ovf:name=\"{network}\"/>");
    }
    // The numbers are values of `CIM_OperatingSystem.OSType`.
    let (os_id, os_type) = match spec.os {
        OsProfile::Linux => (101, "otherLinux64Guest"),
        OsProfile::Windows => (1, "windows9_64Guest"),
        OsProfile::Generic => (102, "otherGuest64"),
    };
    let firmware = if spec.platform().uefi { "efi" } else { "bios" };
    let secure_boot = spec.platform().secure_boot;
    let items = hardware(id, spec, disks.len()).0.concat();
    // Hardware version 14 (vSphere 6.7) is the first with a TPM.
    format!(
        r#"<?xml version="1.0" encoding="UTF-8"?>
<Envelope xmlns="http://schemas.dmtf.org/ovf/envelope/1" xmlns:ovf="http://schemas.dmtf.org/ovf/envelope/1"
    xmlns:rasd="{CIM}/CIM_ResourceAllocationSettingData"
    xmlns:vssd="{CIM}/CIM_VirtualSystemSettingData"
    xmlns:vmw="http://www.vmware.com/schema/ovf">
  <References>{files}
  </References>
  <DiskSection>
    <Info>Disks</Info>{disk_list}
  </DiskSection>
  <NetworkSection>
    <Info>Networks</Info>{networks}
  </NetworkSection>
  <VirtualSystem ovf:id="{name}">
    <Info>A VM exported from NovaCron</Info>
    <Name>{name}</Name>
    <OperatingSystemSection ovf:id="{os_id}" vmw:osType="{os_type}">
      <Info>Guest OS</Info>
    </OperatingSystemSection>
    <VirtualHardwareSection>
      <Info>Virtual hardware</Info>
      <System>
        <vssd:ElementName>Hardware version</vssd:ElementName>
        <vssd:InstanceID>0</vssd:InstanceID>
        <vssd:VirtualSystemIdentifier>{name}</vssd:VirtualSystemIdentifier>
        <vssd:VirtualSystemType>vmx-14</vssd:VirtualSystemType>
      </System>{items}
      <vmw:Config ovf:required="false" vmw:key="firmware" vmw:value="{firmware}"/>
      <vmw:Config ovf:required="false" vmw:key="bootOptions.efiSecureBootEnabled" vmw:value="{secure_boot}"/>
    </VirtualHardwareSection>
  </VirtualSystem>
</Envelope>
"#
    )
}

fn hardware(id: VmId, spec: &VmSpec, disks: usize) -> ItemList {
    let (mut items, platform) = (ItemList::default(), spec.platform());
    let cores = platform.topology.map_or(1, |it| it.cores.saturating_mul(it.threads));
    // The topology may include vCPUs that are not plugged in.
    let cores = if spec.cpus.0.is_multiple_of(cores) { cores } else { spec.cpus.0 };
    let cores = format!(r#"<vmw:CoresPerSocket ovf:required="false">{cores}</vmw:CoresPerSocket>"#);
    items.add(ResourceType::Processor, vec![rasd("VirtualQuantity", spec.cpus.0), cores]);
    let memory =
        vec![rasd("AllocationUnits", "byte * 2^20"), rasd("VirtualQuantity", spec.memory.0 >> 20)];
    items.add(ResourceType::Memory, memory);
    let ahci = vec![rasd("Address", 0), rasd("ResourceSubType", "vmware.sata.ahci")];
    let controller = items.add(ResourceType::StorageController, ahci);
    for at in 0..disks {
        let disk = rasd("HostResource", format!("ovf:/disk/disk{at}"));
        items.add(
            ResourceType::Disk,
            vec![disk, rasd("Parent", controller), rasd("AddressOnParent", at)],
        );
    }
    for (at, nic) in spec.networks.iter().enumerate() {
        let model = match nic.model.unwrap_or(platform.nic_model) {
            NicModel::E1000e => "E1000E",
            NicModel::Vmxnet3 => "VmxNet3",
            _ => "E1000",
        };
        let fields = vec![
            rasd("Address", nic.mac_address(id, at)),
            rasd("AutomaticAllocation", true),
            rasd("Connection", network_name(nic)),
            rasd("ResourceSubType", model),
        ];
        items.add(ResourceType::Ethernet, fields);
    }
    if platform.tpm {
        items.add(ResourceType::Other, vec![rasd("ResourceSubType", "vmware.vtpm")]);
    }
    items
}

/// Values of `ResourceType` in `CIM_ResourceAllocationSettingData`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ResourceType {
    Other = 1,
    Processor = 3,
    Memory = 4,
    Ethernet = 10,
    Disk = 17,
    StorageController = 20,
}

/// The XML of each `Item` element.
#[derive(Default)]
struct ItemList(Vec<String>);

impl ItemList {
    /// Appends a device and returns its instance id.
    fn add(&mut self, kind: ResourceType, mut fields: Vec<String>) -> usize {
        let id = self.0.len() + 1;
        let name = rasd("ElementName", format!("{kind:?} {id}"));
        fields.extend([name, rasd("InstanceID", id), rasd("ResourceType", kind as u8)]);
        // The schema requires alphabetical order, with extensions last.
        fields.sort();
        let optional = if kind == ResourceType::Other { r#" ovf:required="false""# } else { "" };
        let fields = fields.join("\n        ");
        self.0.push(format!("\n      <Item{optional}>\n        {fields}\n      </Item>"));
        id
    }
}

fn rasd(tag: &str, value: impl std::fmt::Display) -> String {
    format!("<rasd:{tag}>{value}</rasd:{tag}>")
}

fn network_name(nic: &Nic) -> String {
    let name = nic.bridge.as_ref().or(nic.libvirt_network.as_ref()).map(ToString::to_string);
    let name = name.or_else(|| nic.network.as_ref().map(ToString::to_string));
    let name = name.unwrap_or_else(|| "default".to_owned());
    match nic.vlan {
        Some(vlan) => format!("{name}.{vlan}"),
        None => name,
    }
}
