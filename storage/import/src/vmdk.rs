//! Parses VMDK descriptors (VMware, "Virtual Disk Format 5.0").

/// A data file of a VMDK disk.
#[derive(Debug)]
pub struct VmdkExtent<'a> {
    /// Path relative to the descriptor.
    pub file: &'a str,
    /// Minimum length of the file in bytes; 0 for a sparse extent.
    pub len_min: u64,
}

/// Why a descriptor is unusable. Callers prefix the message with the file's name.
#[derive(Debug, thiserror::Error)]
pub enum VmdkError {
    #[error("depends on a parent disk; merge its snapshots or export the VM first")]
    HasParent,
    #[error("has an unsupported extent: {0}")]
    Extent(String),
}

/// Returns the extents, whose lines have the form `ACCESS SECTORS TYPE "FILE" [OFFSET]`.
///
/// # Errors
/// If the disk has a parent, or an extent that QEMU cannot read.
pub fn extents(descriptor: &str) -> Result<Vec<VmdkExtent<'_>>, VmdkError> {
    let mut extents = Vec::new();
    for line in descriptor.lines().map(str::trim) {
        if line.starts_with("parentFileNameHint") {
            return Err(VmdkError::HasParent);
        }
        let unsupported = || VmdkError::Extent(line.to_owned());
        let mut parts = line.split('"');
        let words: Vec<&str> = parts.next().unwrap_or_default().split_whitespace().collect();
        let flat_sectors: u64 = match words[..] {
            ["RW", sectors, "FLAT" | "VMFS"] => sectors.parse().map_err(|_| unsupported())?,
            ["RW", _, "SPARSE"] => 0,
            // QEMU skips extents that it does not support, which would shift the data after them.
            ["RW" | "RDONLY" | "NOACCESS", ..] => return Err(unsupported()),
            _ => continue,
        };
        let file = parts.next().ok_or_else(unsupported)?;
        let offset = parts.next().and_then(|text| text.trim().parse().ok()).unwrap_or(0);
        let len_min = flat_sectors.saturating_add(offset).saturating_mul(512);
        extents.push(VmdkExtent { file, len_min });
    }
    Ok(extents)
}
