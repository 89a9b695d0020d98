//! ext2, ext3 and ext4. The library replays the journal in memory.

use std::error::Error;
use std::io;

use ext4plus::prelude::{Ext4, Ext4Read, FileType, PathBuf};
use novacron_protocol::backup::files::FileKind;

use crate::node::{Children, ContentSink, Metadata, Node, ReadWith, special_file, unreadable};
use crate::region::Region;

pub(super) fn open(region: Region) -> io::Result<Box<dyn Node>> {
    let fs = Ext4::load(Box::new(region)).map_err(unreadable)?;
    Ok(Box::new(ExtNode { fs, path: PathBuf::new("/") }))
}

struct ExtNode {
    fs: Ext4,
    path: PathBuf,
}

impl Node for ExtNode {
    fn metadata(&self) -> io::Result<Metadata> {
        let found = self.fs.symlink_metadata(&self.path).map_err(unreadable)?;
        let (kind, detail) = match found.file_type() {
            FileType::Directory => (FileKind::Directory, Vec::new()),
            FileType::Regular => (FileKind::File, Vec::new()),
            FileType::Symlink => {
                let target = self.fs.read_link(&self.path).map_err(unreadable)?;
                (FileKind::Symlink, target.as_ref().to_vec())
            }
            _ => return Err(special_file()),
        };
        Ok(Metadata {
            kind,
            size_bytes: found.len(),
            mode: found.mode().into(),
            uid: found.uid(),
            gid: found.gid(),
            modified_s: Some(found.mtime.as_secs()),
            detail,
        })
    }

    fn children(&self) -> io::Result<Children> {
        let mut children = Children::new();
        for entry in self.fs.read_dir(&self.path).map_err(unreadable)? {
            let entry = entry.map_err(unreadable)?;
            let node = Self { fs: self.fs.clone(), path: entry.path() };
            children.push((entry.file_name().as_ref().to_vec(), Box::new(node)));
        }
        Ok(children)
    }

    fn read(&self, sink: ContentSink<'_>) -> io::Result<()> {
        let mut file = self.fs.open(&self.path).map_err(unreadable)?;
        sink(&mut ReadWith(|buffer| file.read_bytes(buffer).map_err(unreadable)))
    }
}

impl Ext4Read for Region {
    fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Box<dyn Error + Send + Sync>> {
        Ok(self.fill(offset, buffer)?)
    }
}
