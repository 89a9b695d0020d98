//! Detects a disk's format from its header and validates qcow2 files.

use std::fs::File;
use std::io::{Read, Seek as _};
use std::os::unix::fs::FileExt as _;

use novacron_protocol::ByteCount;
use novacron_protocol::storage::image::FileRole;
use novacron_qcow2::{self as qcow2, InvalidDisk};

use super::{SourceFile, SourceRole};
use crate::error::{CliError, CliResult};

/// Bytes read from the start of a disk file to detect its format; enough for all known magic
/// numbers.
const HEAD_BYTES: usize = 32;

/// File formats that cannot be imported, as (magic number, description, hint for the user). Without
/// this list, such files would be accepted as raw disks.
const UNSUPPORTED_FORMATS: [(&[u8], &str, &str); 8] = [
    (b"KDMV", "a VMDK disk", CONVERT),
    (b"# Disk DescriptorFile", "a VMDK descriptor", CONVERT),
    (b"vhdxfile", "a VHDX disk", CONVERT),
    (b"<<< ", "a VDI disk", CONVERT),
    (b"QED\0", "a QED disk", CONVERT),
    (b"\x1f\x8b\x08", "compressed with gzip", UNPACK),
    (b"\xfd7zXZ\0", "compressed with xz", UNPACK),
    (b"\x28\xb5\x2f\xfd", "compressed with zstd", UNPACK),
];
const CONVERT: &str = "convert it with `qemu-img convert -O qcow2 FROM TO`";
const UNPACK: &str = "unpack it first; the upload is compressed anyway";

/// Classifies the file as a kernel, initrd, raw disk or qcow2 disk, and returns a qcow2 disk's
/// virtual size. Rewinds the file.
pub(super) fn inspect(source: &SourceFile, file: &mut File) -> CliResult<(FileRole, ByteCount)> {
    match source.role {
        SourceRole::Kernel => return Ok((FileRole::Kernel, ByteCount::ZERO)),
        SourceRole::Initrd => return Ok((FileRole::Initrd, ByteCount::ZERO)),
        SourceRole::Disk => {}
    }
    let path = source.path.display();
    let mut head = Vec::with_capacity(HEAD_BYTES);
    let mut read = || {
        file.take(HEAD_BYTES as u64).read_to_end(&mut head)?;
        file.rewind()
    };
    read().map_err(|error| CliError::unreadable(&source.path, &error))?;
    if let Some((_, description, hint)) =
        UNSUPPORTED_FORMATS.iter().find(|(magic, ..)| head.starts_with(magic))
    {
        return Err(
            CliError::new(format!("{path} is {description}, not a raw or qcow2 disk")).hint(*hint)
        );
    }
    if !head.starts_with(qcow2::MAGIC) {
        return Ok((FileRole::RawDisk, ByteCount::ZERO));
    }
    let len = file.metadata().map_err(|error| CliError::unreadable(&source.path, &error))?.len();
    match qcow2::inspect(len, |at, buffer| file.read_exact_at(buffer, at)) {
        Ok(size) => Ok((FileRole::Qcow2Disk, size)),
        Err(qcow2::InspectError::Read(error)) => Err(CliError::unreadable(&source.path, &error)),
        Err(qcow2::InspectError::InvalidDisk(why)) => {
            Err(CliError::new(format!("{path} {why}")).hint(hint(why)))
        }
    }
}

fn hint(unfit: InvalidDisk) -> &'static str {
    match unfit {
        InvalidDisk::Truncated { .. } => "download or copy it again, and compare its checksum",
        InvalidDisk::ShortHeader | InvalidDisk::Empty | InvalidDisk::Damaged => {
            "check it with `qemu-img check`"
        }
        InvalidDisk::NotQcow2
        | InvalidDisk::Version
        | InvalidDisk::BackingFile
        | InvalidDisk::ExternalData
        | InvalidDisk::Encrypted => CONVERT,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn header(version: u32) -> Vec<u8> {
        let mut head = vec![0; 104];
        head[..4].copy_from_slice(qcow2::MAGIC);
        head[4..8].copy_from_slice(&version.to_be_bytes());
        head[20..24].copy_from_slice(&16_u32.to_be_bytes());
        head[24..32].copy_from_slice(&(10_u64 << 30).to_be_bytes());
        head
    }

    fn inspected(head: &[u8]) -> CliResult<(FileRole, ByteCount)> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk.img");
        fs::write(&path, head).unwrap();
        let mut file = File::open(&path).unwrap();
        let inspected = inspect(&SourceFile { path, role: SourceRole::Disk }, &mut file);
        assert!(inspected.is_err() || file.stream_position().unwrap() == 0, "not rewound");
        inspected
    }

    #[test]
    fn the_virtual_size_of_a_qcow2_disk_is_in_its_header() {
        for version in [2, 3] {
            let expected = (FileRole::Qcow2Disk, ByteCount::gib(10));
            assert_eq!(inspected(&header(version)), Ok(expected));
        }
        assert_eq!(inspected(&header(2)[..72]), Ok((FileRole::Qcow2Disk, ByteCount::gib(10))));
    }

    #[test]
    fn truncated_qcow2_is_rejected() {
        let mut head = header(3);
        head[39] = 1; // One L1 entry, at 1 MiB.
        head[45] = 0x10;
        let failure = inspected(&head).unwrap_err().to_string();
        assert!(failure.contains("truncated") && failure.contains("1023.9 KiB"), "{failure}");
    }

    #[test]
    fn disks_of_other_formats_are_not_taken_for_raw_ones() {
        for (magic, description, _) in UNSUPPORTED_FORMATS {
            let failure = inspected(&[magic, &[0; 100]].concat()).unwrap_err();
            assert!(failure.to_string().contains(description), "{failure}");
        }
        assert_eq!(inspected(b"\xeb\x3c\x90"), Ok((FileRole::RawDisk, ByteCount::ZERO)));
    }
}
