//! Virtual hardware of a VM: firmware, display, disks and NICs.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::limits::DISK_SERIAL_LEN_MAX;
use crate::network::mac::MacAddress;
use crate::storage::pool::DiskCache;
use crate::{ByteCount, ImageId, LocalName, Name, VmId, VolumeId};

/// Boot firmware of a VM.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Firmware {
    /// UEFI for Windows or with Secure Boot; otherwise BIOS.
    #[default]
    Default,
    Uefi,
    Bios,
}

/// Graphical display of a VM.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DisplayKind {
    /// No graphics; only the serial console.
    #[default]
    None,
    Vnc,
}

/// The bus through which a disk is attached.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum DiskBus {
    /// virtio-blk, the fastest bus. Needs a guest driver, which Linux includes.
    #[default]
    Virtio,
    Scsi,
    /// Emulated SATA, for guests without virtio drivers.
    Sata,
    /// Emulated IDE. Needs an i440FX machine type, such as `pc`.
    Ide,
}

impl DiskBus {
    /// Returns libvirt's target name for the drive in `slot`, such as `vdb` for slot 1. Slots end
    /// at the letter `z`.
    pub fn target(self, slot: u8) -> String {
        format!("{}{}", self.target_prefix(), ('a'..='z').nth(slot.into()).unwrap_or('z'))
    }

    pub(super) const fn target_prefix(self) -> &'static str {
        match self {
            Self::Virtio => "vd",
            Self::Scsi | Self::Sata => "sd",
            Self::Ide => "hd",
        }
    }
}

/// Limits on the sum of a disk's reads and writes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct IoLimits {
    /// Maximum I/O operations per second. Unlimited by default.
    pub iops: Option<u32>,
    /// Maximum throughput per second. Unlimited by default.
    pub bytes_per_second: Option<ByteCount>,
}

/// A CD drive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct CdDrive {
    /// The ISO image in the drive. Without one, the drive is empty.
    pub image: Option<ImageId>,
    /// Position on the bus: 0 is `sda` or `hda`. Assigned automatically and then kept.
    pub slot: Option<u8>,
}

/// Settings of a VM's root disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct DiskOptions {
    /// Bus through which the disk is attached. The default depends on `os`.
    pub bus: Option<DiskBus>,
    /// QEMU cache mode.
    pub cache: DiskCache,
    /// Name of a storage pool. Defaults to the VM's own directory.
    pub pool: Option<Name>,
    /// I/O limits of the disk.
    pub limits: IoLimits,
    /// Position on the bus: 0 is `vda`, `sda` or `hda`. Assigned automatically and then kept.
    pub slot: Option<u8>,
    /// PCI position of a virtio disk, 1 to 25. Assigned automatically and then kept.
    pub pci_slot: Option<u8>,
}

impl Default for DiskOptions {
    fn default() -> Self {
        let (cache, limits) = (default_disk_cache(), IoLimits::default());
        Self { bus: None, cache, pool: None, limits, slot: None, pci_slot: None }
    }
}

/// The mode of a disk whose spec omits it. Unlike a pool's default, this one is fixed by API v1.
const fn default_disk_cache() -> DiskCache {
    DiskCache::Writeback
}

/// An additional disk of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DataDisk {
    /// Name of the disk. The first 20 characters are its serial number and must be unique in the
    /// VM. Linux shows the disk as `/dev/disk/by-id/virtio-NAME`.
    pub name: Name,
    /// Virtual size of the disk.
    pub size: ByteCount,
    /// Bus through which the disk is attached. The default depends on `os`.
    #[serde(default)]
    pub bus: Option<DiskBus>,
    /// QEMU cache mode.
    #[serde(default = "default_disk_cache")]
    pub cache: DiskCache,
    /// Name of a storage pool. Defaults to the VM's own directory.
    #[serde(default)]
    pub pool: Option<Name>,
    /// An existing volume to attach. Without one, the disk starts empty.
    #[serde(default)]
    pub volume: Option<VolumeId>,
    /// Whether backups leave the disk out. A VM that is made from one gets an empty disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skip_backup: bool,
    /// I/O limits of the disk.
    #[serde(default)]
    pub limits: IoLimits,
    /// Position on the bus: 0 is `vda`, `sda` or `hda`. Assigned automatically and then kept.
    #[serde(default)]
    pub slot: Option<u8>,
    /// PCI position of a virtio disk, 1 to 25. Assigned automatically and then kept.
    #[serde(default)]
    pub pci_slot: Option<u8>,
}

impl DataDisk {
    /// Creates an empty disk with default settings.
    pub fn new(name: Name, size: ByteCount) -> Self {
        let DiskOptions { bus, cache, pool, limits, slot, pci_slot } = DiskOptions::default();
        Self {
            name,
            size,
            bus,
            cache,
            pool,
            volume: None,
            skip_backup: false,
            limits,
            slot,
            pci_slot,
        }
    }
}

/// The serial number of the data disk `name`, by which the guest finds it.
pub fn serial_of(name: &Name) -> &str {
    let text = name.as_str();
    &text[..text.len().min(DISK_SERIAL_LEN_MAX)]
}

/// Device model of a NIC.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum NicModel {
    #[default]
    Virtio,
    /// Emulated Intel e1000e NIC, for guests without virtio drivers.
    E1000e,
    E1000,
    /// VMware's paravirtual NIC.
    Vmxnet3,
    Rtl8139,
}

/// A NIC. Without `network`, `bridge` or `libvirt_network` it connects to the managed network
/// named `default` or, if there is none, to the host's default bridge.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Nic {
    /// Managed network to connect to.
    pub network: Option<Name>,
    /// Addresses to request from the managed network, at most one per family. Others are assigned
    /// automatically.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub addresses: Vec<IpAddr>,
    /// Lets the guest use any MAC and IP address on a managed network, as a router does.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_spoofing: bool,
    /// Host bridge to connect to.
    pub bridge: Option<LocalName>,
    /// libvirt network to connect to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub libvirt_network: Option<LocalName>,
    /// VLAN id, 1 to 4094.
    pub vlan: Option<u16>,
    /// MAC address. Defaults to a stable address derived from the VM id and `slot`.
    pub mac: Option<MacAddress>,
    /// Device model presented to the guest. The default depends on `os`.
    pub model: Option<NicModel>,
    /// Number that identifies the NIC within the VM. Assigned automatically and then kept.
    pub slot: Option<u8>,
    /// PCI position, 1 to 25. Assigned automatically and then kept.
    pub pci_slot: Option<u8>,
}

impl Nic {
    /// Whether the NIC names a bridge or a libvirt network of its host.
    pub fn is_unmanaged(&self) -> bool {
        self.bridge.is_some() || self.libvirt_network.is_some()
    }

    /// Whether both NICs name the same network or bridge, or both name none.
    pub fn has_same_network(&self, other: &Self) -> bool {
        (&self.network, &self.bridge, &self.libvirt_network)
            == (&other.network, &other.bridge, &other.libvirt_network)
    }

    /// Returns the MAC address of this NIC in `vm`. `index` is its position in `networks`, which
    /// matters only until it has a slot.
    pub fn mac_address(&self, vm: VmId, index: usize) -> MacAddress {
        self.mac.unwrap_or_else(|| MacAddress::for_nic(vm, self.slot.map_or(index, usize::from)))
    }

    /// Returns the name and error message of the first invalid field.
    pub(super) fn error(&self) -> Option<(&'static str, String)> {
        if (self.network.is_some() && self.is_unmanaged())
            || (self.bridge.is_some() && self.libvirt_network.is_some())
        {
            let message = "a NIC can have only one of network, bridge and libvirt_network";
            return Some(("network", message.to_owned()));
        }
        let ipv4 = self.addresses.iter().filter(|address| address.is_ipv4()).count();
        if ipv4 > 1 || self.addresses.len() - ipv4 > 1 {
            return Some(("addresses", "must have at most one address per family".to_owned()));
        }
        if !self.addresses.is_empty() && self.is_unmanaged() {
            return Some(("addresses", "needs a managed network".to_owned()));
        }
        let number = self.bridge.as_ref().and_then(|name| name.as_str().strip_prefix("ncb"));
        if number.is_some_and(|number| number.parse::<u32>().is_ok()) {
            return Some(("bridge", "belongs to a managed network; set `network`".to_owned()));
        }
        let is_misplaced = self.vlan.is_some() && !self.is_unmanaged();
        is_misplaced.then(|| ("vlan", "needs a bridge or a libvirt network".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use uuid::Uuid;

    #[test]
    fn local_names_reject_path_and_xml_characters() {
        for valid in ["br0", "Skylake-Server", "pc-q35-7.2", "486", &"x".repeat(63)] {
            assert!(valid.parse::<LocalName>().is_ok(), "{valid}");
        }
        for bad in ["", "-a", "..", "../x", "a/b", "a b", "a'/><x", "ä", &"x".repeat(64)] {
            assert!(bad.parse::<LocalName>().is_err(), "{bad}");
        }
    }

    #[test]
    fn mac_address_must_be_unicast_and_unreserved() {
        let text = "52:54:00:ab:cd:ef";
        assert_eq!(text.parse::<MacAddress>().unwrap().to_string(), text);
        let bad = ["", "52:54:00:ab:cd", "52:54:00:ab:cd:ef:00", "52:54:00:ab:cd:+f", "5254:00:ab"];
        let taken =
            ["ff:ff:ff:ff:ff:ff", "01:00:5e:00:00:01", "00:00:00:00:00:00", "fe:54:00:00:00:01"];
        for bad in bad.into_iter().chain(taken) {
            assert!(bad.parse::<MacAddress>().is_err(), "{bad}");
        }
    }

    #[test]
    fn default_mac_address_is_stable_and_valid() {
        let vm = |id| VmId::from_uuid(Uuid::from_u128(id));
        for id in 0..200 {
            let address = MacAddress::for_nic(vm(id), 0);
            assert_eq!(address, MacAddress::for_nic(vm(id), 0));
            assert_ne!(address, MacAddress::for_nic(vm(id), 1));
            assert_eq!(address.to_string().parse(), Ok(address));
        }
    }
}
