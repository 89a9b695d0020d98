//! Writes a directory tree as a GNU tar archive.

use std::ffi::OsStr;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use novacron_protocol::backup::files::{FILE_PATH_BYTES_MAX, FileKind};
use tar::{Builder, EntryType, Header};

use crate::node::{Children, Metadata, Node, unreadable};

/// The file at the top of the archive that lists devices, pipes and sockets, if there are any.
const OMISSIONS_FILE: &str = "NOT-RESTORED.txt";

/// Archives `directory` under the name `name`.
pub(crate) fn write(directory: &Node<'_>, name: &str, output: impl Write) -> io::Result<()> {
    let mut archive = TreeArchive { builder: Builder::new(output), omissions: Vec::new() };
    archive.append(directory, Path::new(name))?;
    let TreeArchive { mut builder, omissions } = archive;
    if !omissions.is_empty() {
        let mut header = header(&Metadata::new(FileKind::File, omissions.len() as u64));
        builder.append_data(&mut header, OMISSIONS_FILE, &omissions[..])?;
    }
    builder.finish()
}

struct TreeArchive<W: Write> {
    builder: Builder<W>,
    /// Bounded by the worker's memory limit.
    omissions: Vec<u8>,
}

impl<W: Write> TreeArchive<W> {
    fn append(&mut self, node: &Node<'_>, path: &Path) -> io::Result<()> {
        let (metadata, children) = match inspect(node, path) {
            Ok(found) => found,
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                return writeln!(self.omissions, "{path:?}: {error}");
            }
            Err(error) => return Err(unreadable(format!("{}: {error}", path.display()))),
        };
        let mut header = header(&metadata);
        match metadata.kind {
            FileKind::File => {
                self.builder.append_data(&mut header, path, node.open(metadata.size_bytes)?)
            }
            // `append_link` would normalize a target that is short enough for the header.
            FileKind::Symlink if header.set_link_name_literal(&metadata.detail).is_err() => {
                self.builder.append_link(&mut header, path, OsStr::from_bytes(&metadata.detail))
            }
            _ => self.builder.append_data(&mut header, path, io::empty()),
        }
        .map_err(|error| unreadable(format!("{}: {error}", path.display())))?;
        let mut previous = Vec::new();
        for (name, child) in children {
            // Such names could make an extracting program write through a symbolic link.
            if name == previous || name.contains(&b'/') {
                return Err(unreadable(format!(
                    "{} has an invalid or repeated name",
                    path.display()
                )));
            }
            self.append(&child, &path.join(OsStr::from_bytes(&name)))?;
            previous = name;
        }
        Ok(())
    }
}

fn inspect<'a>(node: &Node<'a>, path: &Path) -> io::Result<(Metadata, Children<'a>)> {
    // This also ends a cycle of directories.
    if path.as_os_str().len() > FILE_PATH_BYTES_MAX {
        return Err(unreadable("the path is too long"));
    }
    let metadata = node.metadata()?;
    let children = if metadata.kind.has_children() { node.children()? } else { Vec::new() };
    Ok((metadata, children))
}

fn header(metadata: &Metadata) -> Header {
    let (entry_type, size_bytes) = match metadata.kind {
        FileKind::File => (EntryType::Regular, metadata.size_bytes),
        FileKind::Symlink => (EntryType::Symlink, 0),
        _ => (EntryType::Directory, 0),
    };
    let mut header = Header::new_gnu();
    header.set_entry_type(entry_type);
    header.set_size(size_bytes);
    header.set_mode(metadata.mode);
    header.set_uid(metadata.uid.into());
    header.set_gid(metadata.gid.into());
    header.set_mtime(metadata.modified_s.unwrap_or(0));
    header
}
