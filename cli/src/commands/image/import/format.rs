//! Tells raw disks from qcow2 disks, and validates the latter.

use std::fs::File;
use std::io::{Read, Seek as _};
use std::os::unix::fs::FileExt as _;

use novacron_protocol::ByteCount;
use novacron_protocol::storage::image::FileRole;
use novacron_qcow2::{self as qcow2, InvalidDisk};

use super::{SourceFile, SourceRole};
use crate::error::{CliError, CliResult};

const CONVERT: &str = "convert it with `qemu-img convert -O qcow2 FROM TO`";

/// Classifies the file as a kernel, initrd, raw disk or qcow2 disk, and returns a qcow2 disk's
/// virtual size. Rewinds the file.
pub(super) fn inspect(source: &SourceFile, file: &mut File) -> CliResult<(FileRole, ByteCount)> {
    let qcow2_role = match source.role {
        SourceRole::Kernel => return Ok((FileRole::Kernel, ByteCount::ZERO)),
        SourceRole::Initrd => return Ok((FileRole::Initrd, ByteCount::ZERO)),
        SourceRole::RawDisk => return Ok((FileRole::RawDisk, ByteCount::ZERO)),
        SourceRole::Disk => FileRole::Qcow2Disk,
        SourceRole::DataDisk => FileRole::DataDisk,
    };
    let path = source.path.display();
    let mut head = Vec::with_capacity(qcow2::MAGIC.len());
    let mut read = || {
        file.take(qcow2::MAGIC.len() as u64).read_to_end(&mut head)?;
        file.rewind()
    };
    read().map_err(|error| CliError::unreadable(&source.path, &error))?;
    if source.role == SourceRole::Disk && !head.starts_with(qcow2::MAGIC) {
        return Ok((FileRole::RawDisk, ByteCount::ZERO));
    }
    let len = file.metadata().map_err(|error| CliError::unreadable(&source.path, &error))?.len();
    match qcow2::inspect(len, |at, buffer| file.read_exact_at(buffer, at)) {
        Ok(size) => Ok((qcow2_role, size)),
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
}
