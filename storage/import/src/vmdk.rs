//! Parses VMDK descriptors (VMware, "Virtual Disk Format 5.0").

/// A data file of a VMDK disk.
#[derive(Debug)]
pub struct VmdkExtent<'a> {
    /// Path relative to the descriptor.
    pub file: &'a str,
    /// Minimum length of the file in bytes; 0 for a sparse extent.
    pub len_min: u64,
    /// Such as `VMFS` or `SESPARSE`.
    pub kind: &'a str,
    /// The bytes of the disk that the extent holds.
    pub size: u64,
}

/// Why a descriptor is unusable. Callers prefix the message with the file's name.
#[derive(Debug, thiserror::Error)]
pub enum VmdkError {
    #[error("is encrypted; decrypt the VM first")]
    Encrypted,
    #[error("has an unsupported extent: {0}")]
    Extent(String),
}

/// Returns the value of a line such as `CID=fffffffe` or `parentFileNameHint="a.vmdk"`.
pub fn setting<'a>(descriptor: &'a str, key: &str) -> Option<&'a str> {
    let mut pairs = descriptor.lines().filter_map(|line| line.split_once('='));
    Some(pairs.find(|pair| pair.0.trim() == key)?.1.trim().trim_matches('"'))
}

/// Returns the extents, whose lines have the form `ACCESS SECTORS TYPE "FILE" [OFFSET]`.
///
/// # Errors
/// If the disk is encrypted, or has an extent that QEMU cannot read.
pub fn extents(descriptor: &str) -> Result<Vec<VmdkExtent<'_>>, VmdkError> {
    if setting(descriptor, "encryption.keySafe").is_some() {
        return Err(VmdkError::Encrypted);
    }
    let mut extents = Vec::new();
    for line in descriptor.lines().map(str::trim) {
        let unsupported = || VmdkError::Extent(line.to_owned());
        let mut parts = line.split('"');
        let words: Vec<&str> = parts.next().unwrap_or_default().split_whitespace().collect();
        let (sectors, kind, is_flat) = match words[..] {
            ["RW", sectors, kind @ ("FLAT" | "VMFS")] => (sectors, kind, true),
            ["RW", sectors, kind @ ("SPARSE" | "VMFSSPARSE" | "SESPARSE")] => {
                (sectors, kind, false)
            }
            // QEMU skips extents that it does not support, which would shift the data after them.
            ["RW" | "RDONLY" | "NOACCESS", ..] => return Err(unsupported()),
            _ => continue,
        };
        let file = parts.next().ok_or_else(unsupported)?;
        let offset = parts.next().and_then(|text| text.trim().parse().ok()).unwrap_or(0);
        let sectors: u64 = sectors.parse().map_err(|_| unsupported())?;
        let len_min = if is_flat { sectors.saturating_add(offset).saturating_mul(512) } else { 0 };
        extents.push(VmdkExtent { file, len_min, kind, size: sectors.saturating_mul(512) });
    }
    Ok(extents)
}
