//! The hardware of a VM on another hypervisor, independent of the descriptor format.

use std::str::FromStr;

use novacron_protocol::ByteCount;
use novacron_protocol::network::mac::MacAddress;

/// The hardware that an OVF or VMX file describes.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SourceHardware {
    pub cpus: u32,
    pub cores_per_socket: Option<u32>,
    pub memory: ByteCount,
    pub uefi: bool,
    pub secure_boot: bool,
    pub tpm: bool,
    pub windows: bool,
    /// The boot disk comes first.
    pub disks: Vec<SourceDisk>,
    pub nics: Vec<SourceNic>,
    /// Devices and settings that are not imported.
    pub dropped: Vec<String>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct SourceDisk {
    /// Path relative to the descriptor; `None` for a disk that starts empty.
    pub file: Option<String>,
    /// Size of an empty disk; 0 for a disk with a file.
    pub size: ByteCount,
}

#[derive(Debug, PartialEq, Eq)]
pub struct SourceNic {
    /// Name of the network or port group.
    pub network: String,
    pub mac: Option<MacAddress>,
    /// Adapter type in lower case, such as `vmxnet3`.
    pub model: String,
    /// Whether the link is up when the VM starts.
    pub connected: bool,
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

pub(super) fn parse_field<T: FromStr>(
    field: &'static str,
    text: Option<&str>,
) -> Result<T, DescriptorError> {
    text.and_then(|text| text.trim().parse().ok()).ok_or(DescriptorError::Field(field))
}

/// Parses a MAC address with colons, hyphens or no separators.
pub(super) fn parse_mac(text: Option<&str>) -> Result<Option<MacAddress>, DescriptorError> {
    let Some(text) = text.filter(|text| !text.is_empty()) else { return Ok(None) };
    let digits: Vec<char> = text.replace([':', '-'], "").chars().collect();
    let pairs: Vec<String> = digits.chunks(2).map(String::from_iter).collect();
    parse_field("MAC address", Some(&pairs.join(":"))).map(Some)
}

/// Whether a VMware or VirtualBox guest type, such as `windows11-64`, names Windows.
pub(super) fn is_windows(os_type: &str) -> bool {
    let os_type = os_type.to_ascii_lowercase();
    ["win", "longhorn", "microsoft windows"].iter().any(|name| os_type.starts_with(name))
}
