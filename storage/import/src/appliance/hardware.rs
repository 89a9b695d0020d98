//! The hardware of a VM on another hypervisor, independent of the descriptor format.

use std::str::FromStr;

use novacron_protocol::import::source::{ImportNote, NoteKind};
use novacron_protocol::limits::{DISKS_MAX, TEXT_LEN_MAX};
use novacron_protocol::network::mac::MacAddress;
use novacron_protocol::storage::pool::DiskCache;
use novacron_protocol::vm::{
    BootDevice, CpuTopology, DiskBus, DiskOptions, Firmware, Nic, NicModel, OsProfile,
    ScsiController, VmSpec,
};
use novacron_protocol::{ByteCount, VcpuCount};

use super::OvfEnvironment;

/// The note for a VM that loses its UEFI variables.
pub const EMPTY_UEFI_VARIABLES: &str =
    "the UEFI variables start empty, without the guest's boot entries and keys";
/// The note for a VM that loses the state of its TPM.
pub const NEW_TPM: &str =
    "the TPM is a new TPM 2.0, so an encrypted guest asks for its recovery key";

/// The hardware that a descriptor describes.
#[derive(Debug, PartialEq, Eq)]
pub struct SourceHardware {
    /// The settings of the whole machine. Its disks, drives and NICs are in the other fields.
    pub spec: VmSpec,
    /// In the order in which the guest finds them.
    pub disks: Vec<SourceDisk>,
    /// Index into `disks`.
    pub boot_disk: usize,
    /// The file in each CD drive, relative to the descriptor.
    pub cds: Vec<Option<String>>,
    pub nics: Vec<SourceNic>,
    pub environment: Option<OvfEnvironment>,
    /// Every setting that the VM does not keep as it is.
    pub notes: Vec<ImportNote>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct SourceDisk {
    /// The source's name for the disk, such as `scsi0:1`.
    pub device: String,
    /// Path relative to the descriptor; `None` for a disk that starts empty.
    pub file: Option<String>,
    /// Whether the file has exactly the guest's bytes, so that its format must not be guessed.
    pub is_raw: bool,
    /// The size that the descriptor states, or 0.
    pub size: ByteCount,
    pub options: DiskOptions,
    pub skip_backup: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub struct SourceNic {
    /// Name of the network or port group.
    pub network: String,
    /// Whether the link is up when the VM starts.
    pub connected: bool,
    /// The device, without a network.
    pub device: Nic,
}

/// Why a descriptor is unusable. Callers prefix the message with the file's name.
#[derive(Debug, thiserror::Error)]
pub enum DescriptorError {
    #[error("is not valid XML: {0}")]
    Xml(#[from] roxmltree::Error),
    #[error("describes {0} VMs instead of one")]
    VmCount(usize),
    #[error("has a missing or invalid {0}")]
    Field(&'static str),
    #[error("uses {0}, which is not supported")]
    Unsupported(&'static str),
}

impl SourceHardware {
    /// A BIOS machine with one CPU and no devices.
    pub(super) fn new(is_windows: bool) -> Self {
        let spec = VmSpec {
            // The profile `linux` would attach a seed, for which cloud-init replaces the SSH host keys.
            os: if is_windows { OsProfile::Windows } else { OsProfile::Generic },
            firmware: Firmware::Bios,
            secure_boot: Some(false),
            tpm: Some(false),
            networks: Vec::new(),
            ..VmSpec::new(VcpuCount(1), ByteCount::ZERO, None)
        };
        let (disks, cds, nics, notes) = Default::default();
        Self { spec, disks, boot_disk: 0, cds, nics, environment: None, notes }
    }

    pub(super) fn block(&mut self, text: impl Into<String>) {
        self.note(NoteKind::Blocked, text.into());
    }

    pub(super) fn change(&mut self, text: impl Into<String>) {
        self.note(NoteKind::Changed, text.into());
    }

    pub(super) fn drop(&mut self, text: impl Into<String>) {
        self.note(NoteKind::Dropped, text.into());
    }

    /// Names the settings only, because their values may be secrets.
    pub(super) fn drop_settings(&mut self, keys: impl IntoIterator<Item: AsRef<str>>) {
        let mut keys = Vec::from_iter(keys.into_iter().map(|key| key.as_ref().to_owned()));
        keys.sort();
        keys.dedup();
        if !keys.is_empty() {
            self.drop(format!("the settings {}", keys.join(", ")));
        }
    }

    fn note(&mut self, kind: NoteKind, text: String) {
        let note = ImportNote { kind, text };
        if self.notes.last() != Some(&note) {
            self.notes.push(note);
        }
    }

    pub(super) fn use_uefi(&mut self, secure_boot: bool) {
        (self.spec.firmware, self.spec.secure_boot) = (Firmware::Uefi, Some(secure_boot));
        self.change(EMPTY_UEFI_VARIABLES);
    }

    pub(super) fn add_tpm(&mut self) {
        self.spec.tpm = Some(true);
        self.change(NEW_TPM);
    }

    /// VMware writes 0 for a topology that it chooses at power-on.
    pub(super) fn set_cores_per_socket(&mut self, text: Option<&str>) {
        let cores = text.and_then(|text| text.parse().ok()).filter(|cores| *cores > 0);
        self.spec.topology = cores.map(|cores| CpuTopology { cores, threads: 1 });
    }

    pub(super) fn describe(&mut self, text: &str) {
        let words = text.split(|c: char| c.is_control() || c == ' ').filter(|it| !it.is_empty());
        let mut line = Vec::from_iter(words).join(" ");
        if line.len() > TEXT_LEN_MAX {
            line.truncate(line.floor_char_boundary(TEXT_LEN_MAX));
            self.change("the description is shortened");
        }
        self.spec.description = line;
    }

    pub(super) fn set_boot_order(&mut self, kinds: impl IntoIterator<Item = BootDevice>) {
        let mut order = Vec::new();
        for kind in kinds {
            if !order.contains(&kind) {
                order.push(kind);
            }
        }
        if !order.is_empty() {
            self.spec.boot_order = order;
        }
    }

    /// Returns the bus for a disk on the source's `controller`, which is `model` if QEMU has it. A VM
    /// has one SCSI controller.
    pub(super) fn scsi_bus(&mut self, controller: &str, model: Option<ScsiController>) -> DiskBus {
        let is_first = self.disks.iter().all(|disk| disk.options.bus != Some(DiskBus::Scsi));
        match model.filter(|model| is_first || *model == self.spec.scsi_controller) {
            Some(model) => {
                self.spec.scsi_controller = model;
                DiskBus::Scsi
            }
            None => self.replace_controller(controller),
        }
    }

    /// Guests rarely have virtio drivers, but all recent ones have AHCI.
    pub(super) fn replace_controller(&mut self, controller: &str) -> DiskBus {
        self.change(format!("the disks on the {controller} controller move to SATA"));
        DiskBus::Sata
    }

    /// Adds a NIC with the model that is closest to `adapter`.
    pub(super) fn add_nic(&mut self, mut nic: SourceNic, adapter: &str) {
        let adapter = adapter.to_ascii_lowercase();
        nic.device.model = Some(match adapter.as_str() {
            "e1000e" => NicModel::E1000e,
            "vmxnet3" => NicModel::Vmxnet3,
            "rtl8139" => NicModel::Rtl8139,
            "e1000" | "e1000-82540em" => NicModel::E1000,
            _ if adapter.starts_with("virtio") => NicModel::Virtio,
            _ => {
                let name = if adapter.is_empty() { "default" } else { &adapter };
                self.change(format!("a NIC of the {name} model becomes an e1000"));
                NicModel::E1000
            }
        });
        self.nics.push(nic);
    }

    /// Blocks the import of a VM that has nothing to boot from, or too many disks.
    pub(crate) fn check_disks(&mut self) {
        if self.disks.get(self.boot_disk).is_none_or(|disk| disk.file.is_none()) {
            self.block("it has no boot disk");
        } else if self.disks.len() > DISKS_MAX + 1 {
            self.block(format!("it has more than {} disks", DISKS_MAX + 1));
        }
    }
}

impl SourceDisk {
    pub(super) fn new(device: &str, file: Option<String>, bus: DiskBus) -> Self {
        let options = DiskOptions { bus: Some(bus), cache: DiskCache::Auto, ..Default::default() };
        let (device, size) = (device.to_owned(), ByteCount::ZERO);
        Self { device, file, is_raw: false, size, options, skip_backup: false }
    }
}

impl SourceNic {
    /// `mac` may have colons, hyphens or no separators.
    pub(super) fn new(network: &str, mac: Option<&str>) -> Result<Self, DescriptorError> {
        let device = Nic { mac: parse_mac(mac)?, ..Nic::default() };
        Ok(Self { network: network.to_owned(), connected: true, device })
    }
}

pub(super) fn parse_field<T: FromStr>(
    field: &'static str,
    text: Option<&str>,
) -> Result<T, DescriptorError> {
    text.and_then(|text| text.trim().parse().ok()).ok_or(DescriptorError::Field(field))
}

fn parse_mac(text: Option<&str>) -> Result<Option<MacAddress>, DescriptorError> {
    let Some(text) = text.filter(|text| !text.is_empty()) else { return Ok(None) };
    let digits: Vec<char> = text.replace([':', '-'], "").chars().collect();
    let pairs: Vec<String> = digits.chunks(2).map(String::from_iter).collect();
    parse_field("MAC address", Some(&pairs.join(":"))).map(Some)
}

/// Whether a VMware, VirtualBox or oVirt guest type, such as `windows11-64`, names Windows.
pub(super) fn is_windows(os_type: &str) -> bool {
    let os_type = os_type.to_ascii_lowercase();
    ["win", "longhorn", "microsoft windows"].iter().any(|name| os_type.starts_with(name))
}
