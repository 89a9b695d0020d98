//! FAT12, FAT16 and FAT32.

use std::io;
use std::rc::Rc;

use fatfs::{DateTime, FileSystem, FsOptions};
use novacron_protocol::backup::files::FileKind;

use crate::node::{Children, ContentSink, Metadata, Node};
use crate::region::Region;

pub(super) fn open(region: Region) -> io::Result<Box<dyn Node>> {
    let fs = Rc::new(FileSystem::new(region, FsOptions::new())?);
    Ok(Box::new(FatNode { fs, path: String::new(), file_bytes: None, modified_s: None }))
}

struct FatNode {
    fs: Rc<FileSystem<Region>>,
    /// Empty for the root directory.
    path: String,
    /// `None` for a directory.
    file_bytes: Option<u64>,
    modified_s: Option<u64>,
}

impl Node for FatNode {
    fn metadata(&self) -> io::Result<Metadata> {
        let kind = if self.file_bytes.is_some() { FileKind::File } else { FileKind::Directory };
        let metadata = Metadata::new(kind, self.file_bytes.unwrap_or(0));
        Ok(Metadata { modified_s: self.modified_s, ..metadata })
    }

    fn children(&self) -> io::Result<Children> {
        let root = self.fs.root_dir();
        let directory = if self.path.is_empty() { root } else { root.open_dir(&self.path)? };
        let mut children = Children::new();
        for entry in directory.iter() {
            let entry = entry?;
            let node = Self {
                fs: Rc::clone(&self.fs),
                path: format!("{}/{}", self.path, entry.file_name()),
                file_bytes: entry.is_file().then(|| entry.len()),
                modified_s: unix_seconds(entry.modified()),
            };
            children.push((entry.file_name().into(), Box::new(node)));
        }
        Ok(children)
    }

    fn read(&self, sink: ContentSink<'_>) -> io::Result<()> {
        sink(&mut self.fs.root_dir().open_file(&self.path)?)
    }
}

/// FAT stores no time zone, so its times are taken as UTC.
fn unix_seconds(DateTime { date, time }: DateTime) -> Option<u64> {
    let [month, day, hour, minute, second] =
        [date.month, date.day, time.hour, time.min, time.sec].map(|field| field as i8);
    let civil = jiff::civil::DateTime::new(date.year as i16, month, day, hour, minute, second, 0);
    jiff::tz::Offset::UTC.to_timestamp(civil.ok()?).ok()?.as_second().try_into().ok()
}
