//! Finds the volumes of a disk and the file system on each.

mod ext;
mod fat;
mod lvm;
mod ntfs;
mod xfs;

use std::io;

use gpt::disk::LogicalBlockSize;
use novacron_protocol::backup::files::FileKind;

use crate::node::{Children, Metadata, Node, unreadable};
use crate::region::Region;

/// The logical sector size of every VM disk.
const SECTOR_BYTES: u32 = 512;
/// MBR partition type that announces a GPT (UEFI specification, section 5.2.3).
const PROTECTIVE_PARTITION: u8 = 0xee;

type OpenRoot = fn(Region) -> io::Result<Box<dyn Node>>;

/// Name, byte offset of the magic number, magic number, and reader. The shortest magic is last.
const FORMATS: [(&str, u64, &[u8], Option<OpenRoot>); 10] = [
    ("XFS", 0, b"XFSB", Some(xfs::open)),
    ("NTFS", 3, b"NTFS    ", Some(ntfs::open)),
    ("LUKS", 0, b"LUKS\xba\xbe", None),
    ("BitLocker", 3, b"-FVE-FS-", None),
    ("exFAT", 3, b"EXFAT   ", None),
    ("FAT", 54, b"FAT1", Some(fat::open)),
    ("FAT", 82, b"FAT32", Some(fat::open)),
    ("swap", 4086, b"SWAPSPACE2", None),
    ("Btrfs", 65_600, b"_BHRfS_M", None),
    ("ext2/3/4", 1080, b"\x53\xef", Some(ext::open)),
];

pub(crate) struct DiskNode(pub(crate) Region);

impl Node for DiskNode {
    fn metadata(&self) -> io::Result<Metadata> {
        Ok(Metadata::new(FileKind::Disk, self.0.size_bytes))
    }

    fn children(&self) -> io::Result<Children> {
        let mut regions = partitions(self.0.clone())?;
        if regions.is_empty() {
            regions.push(("whole".to_owned(), self.0.clone()));
        }
        let volumes = regions.into_iter().flat_map(|(name, region)| match lvm::volumes(&region) {
            Ok(Some(volumes)) => volumes,
            Ok(None) => vec![(name, Ok(region))],
            Err(error) => vec![(name, Err(error))],
        });
        // Each physical volume lists all logical volumes of its group. Keep the readable entry.
        let mut volumes: Vec<_> = volumes.collect();
        volumes.sort_by_key(|(name, region)| (name.clone(), region.is_err()));
        volumes.dedup_by(|a, b| a.0 == b.0);
        let volumes = volumes.into_iter();
        Ok(volumes.map(|(name, region)| (name.into(), Box::new(VolumeNode(region)) as _)).collect())
    }
}

/// Returns the partitions, numbered as in Linux.
fn partitions(mut disk: Region) -> io::Result<Vec<(String, Region)>> {
    let Ok(mbr) = mbrman::MBR::read_from(&mut disk, SECTOR_BYTES) else { return Ok(Vec::new()) };
    let ranges: Vec<(usize, u64, u64)> = if mbr.iter().any(|it| it.1.sys == PROTECTIVE_PARTITION) {
        let sector = LogicalBlockSize::Lb512;
        let header = gpt::header::read_header_from_arbitrary_device(&mut disk, sector)
            .map_err(|error| unreadable(format!("the GPT is damaged: {error}")))?;
        let table = gpt::partition::file_read_partitions(&mut disk, &header, sector)?;
        let used = table.into_iter().filter(|(_, it)| it.is_used());
        used.map(|(number, it)| Ok((number as usize, it.first_lba, it.sectors_len()?)))
            .collect::<io::Result<_>>()?
    } else {
        let used = mbr.iter().filter(|(_, it)| it.is_used() && !it.is_extended());
        // mtools writes a partition that starts at sector 0 into the boot sector of a FAT volume.
        let used = used.filter(|(_, it)| it.starting_lba > 0);
        used.map(|(number, it)| (number, it.starting_lba.into(), it.sectors.into())).collect()
    };
    let bytes = |sectors: u64| sectors.saturating_mul(SECTOR_BYTES.into());
    let region =
        |(number, start, len)| (format!("part{number}"), disk.slice(bytes(start), bytes(len)));
    Ok(ranges.into_iter().map(region).collect())
}

/// A volume, or the reason why it is unreadable.
struct VolumeNode(io::Result<Region>);

impl VolumeNode {
    fn detect(&self) -> io::Result<(&Region, &'static str, OpenRoot)> {
        let region = self.0.as_ref().map_err(unreadable)?;
        let found = FORMATS.into_iter().find(|(_, at, magic, _)| region.has_magic(*at, magic));
        let (name, .., open) = found.ok_or_else(|| unreadable("no known file system"))?;
        Ok((region, name, open.ok_or_else(|| unreadable(format!("{name} is not supported")))?))
    }
}

impl Node for VolumeNode {
    fn metadata(&self) -> io::Result<Metadata> {
        let (region, name, _) = self.detect()?;
        Ok(Metadata { detail: name.into(), ..Metadata::new(FileKind::Volume, region.size_bytes) })
    }

    fn children(&self) -> io::Result<Children> {
        let (region, name, open) = self.detect()?;
        let root = open(region.clone())
            .map_err(|error| unreadable(format!("cannot open the {name} file system: {error}")));
        root?.children()
    }
}
