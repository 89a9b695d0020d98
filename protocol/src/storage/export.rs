//! VM exports: a zstd-compressed tar archive of self-contained qcow2 disks and boot files.

use std::time::Duration;

use bincode::{Decode, Encode};

use crate::Name;

/// Time that a host may take to copy a VM's disks before it starts to send them. It is enough to
/// copy 1 TiB twice at 100 MB/s.
pub const EXPORT_COPY_TIMEOUT: Duration = Duration::from_secs(7 * 3600);

/// A file in an export archive. It is displayed as its file name.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, derive_more::Display)]
pub enum ExportFile {
    #[display("root.qcow2")]
    RootDisk,
    #[display("data-{_0}.qcow2")]
    DataDisk(Name),
    #[display("kernel")]
    Kernel,
    #[display("initrd")]
    Initrd,
}

impl ExportFile {
    /// Parses a file name. Returns `None` if no export can contain such a file.
    pub fn parse(name: &str) -> Option<Self> {
        Some(match name {
            "root.qcow2" => Self::RootDisk,
            "kernel" => Self::Kernel,
            "initrd" => Self::Initrd,
            _ => Self::DataDisk(name.strip_prefix("data-")?.strip_suffix(".qcow2")?.parse().ok()?),
        })
    }

    pub const fn is_disk(&self) -> bool {
        matches!(self, Self::RootDisk | Self::DataDisk(_))
    }
}
