//! What kind of file this is, from its first bytes, and whether a qcow2 disk can be an image.

use std::fs::File;
use std::io::{Read, Seek as _};
use std::os::unix::fs::FileExt as _;

use novacron_protocol::ByteCount;
use novacron_protocol::image::FileRole;
use novacron_qcow2::{self as qcow2, Unfit};

use super::{Part, Source, unreadable};
use crate::failure::Failure;

/// Enough for the longest of the beginnings that are known.
const HEAD_BYTES: usize = 32;

/// Formats that would be taken for a raw disk, and then not boot.
const FOREIGN: [(&[u8], &str, &str); 8] = [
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

/// The role of a file, and its virtual size where the header has one. Leaves the file at its
/// beginning.
pub(super) fn inspect(source: &Source, file: &mut File) -> Result<(FileRole, ByteCount), Failure> {
    match source.part {
        Part::Kernel => return Ok((FileRole::Kernel, ByteCount::ZERO)),
        Part::Initrd => return Ok((FileRole::Initrd, ByteCount::ZERO)),
        Part::Disk => {}
    }
    let path = source.path.display();
    let mut head = Vec::with_capacity(HEAD_BYTES);
    let mut read = || {
        file.take(HEAD_BYTES as u64).read_to_end(&mut head)?;
        file.rewind()
    };
    read().map_err(|error| unreadable(&source.path, &error))?;
    if let Some((_, what, hint)) = FOREIGN.iter().find(|(magic, ..)| head.starts_with(magic)) {
        return Err(Failure::new(format!("{path} is {what}, not a raw or qcow2 disk")).hint(*hint));
    }
    if !head.starts_with(qcow2::MAGIC) {
        return Ok((FileRole::RawDisk, ByteCount::ZERO));
    }
    let len = file.metadata().map_err(|error| unreadable(&source.path, &error))?.len();
    match qcow2::inspect(len, |at, buffer| file.read_exact_at(buffer, at)) {
        Ok(size) => Ok((FileRole::Qcow2Disk, size)),
        Err(qcow2::Error::Read(error)) => Err(unreadable(&source.path, &error)),
        Err(qcow2::Error::Unfit(why)) => Err(Failure::new(format!("{path} {why}")).hint(hint(why))),
    }
}

fn hint(unfit: Unfit) -> &'static str {
    match unfit {
        Unfit::Truncated { .. } => "download or copy it again, and compare its checksum",
        Unfit::ShortHeader | Unfit::Empty | Unfit::Damaged => "check it with `qemu-img check`",
        Unfit::NotQcow2
        | Unfit::Version
        | Unfit::BackingFile
        | Unfit::ExternalData
        | Unfit::Encrypted => CONVERT,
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

    fn inspected(head: &[u8]) -> Result<(FileRole, ByteCount), Failure> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("disk.img");
        fs::write(&path, head).unwrap();
        let mut file = File::open(&path).unwrap();
        let inspected = inspect(&Source { path, part: Part::Disk }, &mut file);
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
    fn a_disk_that_was_cut_off_is_refused_with_how_much_is_missing() {
        let mut head = header(3);
        head[39] = 1; // One L1 entry, at 1 MiB.
        head[45] = 0x10;
        let failure = inspected(&head).unwrap_err().to_string();
        assert!(failure.ends_with("truncated: at least 1023.9 KiB are missing behind its 104 B"));
    }

    #[test]
    fn disks_of_other_formats_are_not_taken_for_raw_ones() {
        for (magic, what, _) in FOREIGN {
            let failure = inspected(&[magic, &[0; 100]].concat()).unwrap_err();
            assert!(failure.to_string().contains(what), "{failure}");
        }
        assert_eq!(inspected(b"\xeb\x3c\x90"), Ok((FileRole::RawDisk, ByteCount::ZERO)));
    }
}
