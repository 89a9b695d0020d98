//! Parser for the qcow2 header.

use std::fs::File;
use std::io::{self, Read as _};
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use novacron_protocol::ByteCount;

use crate::{InvalidDisk, MAGIC};

/// Number of header bytes to parse: up to the end of the version 3 field `incompatible_features`. A
/// version 2 header has only 72 bytes.
pub(crate) const LEN: u64 = 80;
const CLUSTER_BITS: RangeInclusive<u64> = 9..=21;
/// Incompatible feature bit: the data is in an external file.
const EXTERNAL_DATA: u64 = 1 << 2;
/// Incompatible feature bit: L2 entries have a subcluster bitmap.
const EXTENDED_L2: u64 = 1 << 4;

/// Header of a self-contained, unencrypted qcow2 disk.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) virtual_size: u64,
    pub(crate) cluster_bits: u64,
    pub(crate) extended_l2: bool,
    pub(crate) l1: Extent,
    pub(crate) refcounts: Extent,
}

/// A byte range of the qcow2 file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Extent {
    pub(crate) at: u64,
    pub(crate) len: u64,
}

impl Header {
    pub(crate) fn parse(head: &[u8]) -> Result<Self, InvalidDisk> {
        let number = |at, len| number(head, at, len);
        let fail_if = |is_invalid: bool, error| if is_invalid { Err(error) } else { Ok(()) };
        let (features, DiskSummary { has_backing_file, .. }) =
            (features(head)?, DiskSummary::parse(head)?);
        fail_if(has_backing_file, InvalidDisk::BackingFile)?;
        fail_if(number(32, 4)? != 0, InvalidDisk::Encrypted)?;
        let (cluster_bits, virtual_size) = (number(20, 4)?, number(24, 8)?);
        fail_if(virtual_size == 0, InvalidDisk::Empty)?;
        fail_if(!CLUSTER_BITS.contains(&cluster_bits), InvalidDisk::Damaged)?;
        Ok(Self {
            virtual_size,
            cluster_bits,
            extended_l2: features & EXTENDED_L2 != 0,
            l1: Extent { at: number(40, 8)?, len: number(36, 4)? * 8 },
            refcounts: Extent { at: number(48, 8)?, len: number(56, 4)? << cluster_bits },
        })
    }
}

/// What the header says about a disk that may be an overlay, or in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSummary {
    pub virtual_size: ByteCount,
    pub has_backing_file: bool,
}

impl DiskSummary {
    /// Reads the header of the file at `path`.
    ///
    /// # Errors
    /// If the file is unreadable. An [`InvalidDisk`] of the kind [`io::ErrorKind::InvalidData`] if it is
    /// not qcow2 or has an external data file.
    pub fn read(path: &Path) -> io::Result<Self> {
        let mut head = Vec::new();
        File::open(path)?.take(LEN).read_to_end(&mut head)?;
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        Self::parse(&head).map_err(invalid)
    }

    /// Like [`Self::read`], for the first sector of a disk.
    ///
    /// # Errors
    /// If it is not qcow2 or has an external data file.
    pub fn parse(head: &[u8]) -> Result<Self, InvalidDisk> {
        if features(head)? & EXTERNAL_DATA != 0 {
            return Err(InvalidDisk::ExternalData);
        }
        let has_backing_file = number(head, 8, 8)? != 0 || number(head, 16, 4)? != 0;
        Ok(Self { virtual_size: ByteCount(number(head, 24, 8)?), has_backing_file })
    }
}

/// Reads the name of the backing file of the disk at `path`, if it has one.
///
/// # Errors
/// As [`DiskSummary::read`], or if the name lies outside the file.
pub fn backing_file_name(path: &Path) -> io::Result<Option<String>> {
    /// The limit of the qcow2 specification.
    const NAME_BYTES_MAX: u64 = 1023;
    if !DiskSummary::read(path)?.has_backing_file {
        return Ok(None);
    }
    let (file, mut head) = (File::open(path)?, [0; 20]);
    file.read_exact_at(&mut head, 0)?;
    let field = |at, len| number(&head, at, len).map_err(io::Error::other);
    let mut name = vec![0; field(16, 4)?.min(NAME_BYTES_MAX) as usize];
    file.read_exact_at(&mut name, field(8, 8)?)?;
    Ok(Some(String::from_utf8_lossy(&name).into_owned()))
}

/// Returns the incompatible feature bits.
fn features(head: &[u8]) -> Result<u64, InvalidDisk> {
    match head.starts_with(MAGIC).then(|| number(head, 4, 4)).ok_or(InvalidDisk::NotQcow2)?? {
        2 => Ok(0),
        3 => number(head, 72, 8),
        _ => Err(InvalidDisk::Version),
    }
}

fn number(head: &[u8], at: usize, len: usize) -> Result<u64, InvalidDisk> {
    let bytes = head.get(at..at + len).ok_or(InvalidDisk::ShortHeader)?;
    Ok(bytes.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(version: u8) -> Vec<u8> {
        let mut head = [MAGIC, &[0; 76]].concat();
        (head[7], head[23], head[28]) = (version, 16, 1);
        head
    }

    fn with(version: u8, at: usize, byte: u8) -> Vec<u8> {
        let mut head = header(version);
        head[at] = byte;
        head
    }

    #[test]
    fn virtual_size_is_read_from_both_versions() {
        for head in [&header(3), &header(2)[..72], &with(2, 79, 4)] {
            assert_eq!(Header::parse(head).map(|header| header.virtual_size), Ok(16 << 20));
        }
    }

    #[test]
    fn invalid_or_dependent_disks_are_rejected() {
        for (head, error) in [
            (with(3, 0, 0), InvalidDisk::NotQcow2),
            (with(3, 15, 1), InvalidDisk::BackingFile),
            (with(3, 19, 1), InvalidDisk::BackingFile),
            (with(2, 35, 1), InvalidDisk::Encrypted),
            (with(3, 79, 4), InvalidDisk::ExternalData),
            (with(3, 28, 0), InvalidDisk::Empty),
            (with(3, 23, 64), InvalidDisk::Damaged),
            (header(1), InvalidDisk::Version),
            (header(4), InvalidDisk::Version),
            (header(3)[..79].to_vec(), InvalidDisk::ShortHeader),
            (header(2)[..20].to_vec(), InvalidDisk::ShortHeader),
            (MAGIC.to_vec(), InvalidDisk::ShortHeader),
        ] {
            assert_eq!(Header::parse(&head), Err(error));
        }
    }
}
