//! XFS. The library replays the log in memory, and does not report owners or times.

use std::cell::RefCell;
use std::io::{self, BufReader};
use std::rc::Rc;

use lamxfs::{BlockRead, Inode, Path, Xfs};
use novacron_protocol::backup::files::FileKind;

use crate::node::{Children, ContentSink, Metadata, Node, ReadWith, special_file, unreadable};
use crate::region::Region;

/// The library loads a file's extent list again for every read.
const READ_BYTES: usize = 256 << 10;

pub(super) fn open(region: Region) -> io::Result<Box<dyn Node>> {
    let mut fs = Xfs::open(region.clone(), region.size_bytes).map_err(unreadable)?;
    let inode = fs.resolve(Path::new(b"/")).map_err(unreadable)?;
    Ok(Box::new(XfsNode { fs: Rc::new(RefCell::new(fs)), inode, path: Vec::new() }))
}

struct XfsNode {
    fs: Rc<RefCell<Xfs<Region>>>,
    inode: Inode,
    /// Empty for the root directory.
    path: Vec<u8>,
}

impl Node for XfsNode {
    fn metadata(&self) -> io::Result<Metadata> {
        let mut fs = self.fs.borrow_mut();
        let found = fs.metadata(&self.inode).map_err(unreadable)?;
        let (kind, detail) = if found.is_dir() {
            (FileKind::Directory, Vec::new())
        } else if found.is_file() {
            (FileKind::File, Vec::new())
        } else if found.is_symlink() {
            (FileKind::Symlink, fs.read_link(Path::new(&self.path)).map_err(unreadable)?)
        } else {
            return Err(special_file());
        };
        // The file is archived as root's, so it must lose its set-user-ID and set-group-ID bits.
        Ok(Metadata { mode: found.mode() & 0o1777, detail, ..Metadata::new(kind, found.size()) })
    }

    fn children(&self) -> io::Result<Children> {
        let prefix = [&self.path[..], b"/"].concat();
        let entries = self.fs.borrow_mut().read_dir(Path::new(&prefix)).map_err(unreadable)?;
        let children = entries.into_iter().map(|entry| {
            let path = [&prefix[..], &entry.name].concat();
            let inode = Inode { ino: entry.inode_number };
            (entry.name, Box::new(Self { fs: Rc::clone(&self.fs), inode, path }) as _)
        });
        Ok(children.collect())
    }

    fn read(&self, sink: ContentSink<'_>) -> io::Result<()> {
        let (mut fs, mut offset) = (self.fs.borrow_mut(), 0);
        let file = ReadWith(|buffer| {
            let len = fs.read_file_at(&self.inode, offset, buffer).map_err(unreadable)?;
            offset += len as u64;
            Ok(len)
        });
        sink(&mut BufReader::with_capacity(READ_BYTES, file))
    }
}

impl BlockRead for Region {
    type Error = io::Error;

    fn read_at(&mut self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.fill(offset, buffer)
    }
}
