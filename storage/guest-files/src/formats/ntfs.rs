//! NTFS: the unnamed data stream of plain and sparse files. The log is not replayed.

use std::io::{self, Read as _};
use std::rc::Rc;

use novacron_protocol::backup::files::FileKind;
use ntfs::structured_values::{NtfsFileAttributeFlags, NtfsFileNamespace};
use ntfs::{KnownNtfsFileRecordNumber, Ntfs, NtfsAttribute, NtfsAttributeFlags};

use crate::node::{Children, ContentSink, Metadata, Node, unreadable};
use crate::region::Region;

/// Lower record numbers belong to the file system's own files, such as `$MFT`.
const FIRST_USER_RECORD: u64 = 16;
/// NTFS counts intervals of 100 ns since 1601.
const TICKS_PER_SECOND: u64 = 10_000_000;
const SECONDS_BEFORE_1970: u64 = 11_644_473_600;
/// Byte offset of `ValidDataLength` in Microsoft's `ATTRIBUTE_RECORD_HEADER`.
const VALID_LENGTH_OFFSET: u64 = 56;

pub(super) fn open(mut region: Region) -> io::Result<Box<dyn Node>> {
    let mut fs = Ntfs::new(&mut region)?;
    fs.read_upcase_table(&mut region)?;
    let record = KnownNtfsFileRecordNumber::RootDirectory as u64;
    Ok(Box::new(NtfsNode { fs: Rc::new(fs), region, record }))
}

#[derive(Clone)]
struct NtfsNode {
    fs: Rc<Ntfs>,
    region: Region,
    record: u64,
}

impl NtfsNode {
    fn with_data<T>(
        &self,
        read: impl FnOnce(&NtfsAttribute<'_, '_>) -> io::Result<T>,
    ) -> io::Result<T> {
        let region = &mut self.region.clone();
        let file = self.fs.file(region, self.record)?;
        let item = file.data(region, "").ok_or_else(|| unreadable("the file has no data"))??;
        let data = item.to_attribute()?;
        // The library would return the stored bytes instead of the content.
        if data.flags().intersects(NtfsAttributeFlags::COMPRESSED | NtfsAttributeFlags::ENCRYPTED) {
            return Err(unreadable("compressed and encrypted NTFS files are not supported"));
        }
        read(&data)
    }

    /// Returns the length after which a file reads as zeros, whatever its clusters hold. The
    /// library ignores this field.
    fn valid_bytes(&self, data: &NtfsAttribute<'_, '_>) -> io::Result<u64> {
        let Some(header) = data.position().value().filter(|_| !data.is_resident()) else {
            return Ok(data.value_length());
        };
        // On disk, the record's update sequence number may replace the two highest bytes.
        let mut length = [0; 8];
        self.region.fill(header.get() + VALID_LENGTH_OFFSET, &mut length[..6])?;
        Ok(u64::from_le_bytes(length).min(data.value_length()))
    }
}

impl Node for NtfsNode {
    fn metadata(&self) -> io::Result<Metadata> {
        let file = self.fs.file(&mut self.region.clone(), self.record)?;
        let info = file.info()?;
        if info.file_attributes().contains(NtfsFileAttributeFlags::REPARSE_POINT) {
            return Err(unreadable("NTFS reparse points are not supported"));
        }
        let metadata = match file.is_directory() {
            true => Metadata::new(FileKind::Directory, 0),
            false => Metadata::new(FileKind::File, self.with_data(|data| Ok(data.value_length()))?),
        };
        let seconds = info.modification_time().nt_timestamp() / TICKS_PER_SECOND;
        Ok(Metadata { modified_s: seconds.checked_sub(SECONDS_BEFORE_1970), ..metadata })
    }

    fn children(&self) -> io::Result<Children> {
        let region = &mut self.region.clone();
        let directory = self.fs.file(region, self.record)?;
        let index = directory.directory_index(region)?;
        let (mut entries, mut children) = (index.entries(), Children::new());
        while let Some(entry) = entries.next(region).transpose()? {
            let record = entry.file_reference().file_record_number();
            if let Some(name) = entry.key().transpose()?
                && name.namespace() != NtfsFileNamespace::Dos
                && record >= FIRST_USER_RECORD
            {
                let node = Self { record, ..self.clone() };
                children.push((name.name().to_string_lossy().into(), Box::new(node)));
            }
        }
        Ok(children)
    }

    fn read(&self, sink: ContentSink<'_>) -> io::Result<()> {
        self.with_data(|data| {
            let (region, valid_bytes) = (&mut self.region.clone(), self.valid_bytes(data)?);
            let zeros = io::repeat(0).take(data.value_length() - valid_bytes);
            sink(&mut data.value(region)?.attach(region).take(valid_bytes).chain(zeros))
        })
    }
}
