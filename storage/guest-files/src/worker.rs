//! The sandboxed process, which answers one query.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::{self, BufWriter, Read as _, Write};

use novacron_protocol::backup::files::{
    FILES_PER_PAGE_MAX, FileAction, FileEntry, FileKind, FileListing, FileReply,
};

use crate::formats::DiskNode;
use crate::message::{self, BLOCK_BYTES, FileError, WorkerMessage, WorkerTask};
use crate::node::{Metadata, Node, read_exactly, sorted_children};
use crate::region::Region;
use crate::{archive, sandbox};

/// 16 MiB. The parsers read the same metadata many times, in small pieces.
const CACHED_BLOCKS_MAX: usize = 256;
const DETAIL_BYTES_MAX: usize = 256;

/// Confines this process, which must have one thread, and answers the query of its parent.
///
/// # Errors
/// If the standard streams are not connected to a caller of [`query`](crate::query).
pub fn run_worker() -> io::Result<()> {
    let task = message::receive(&mut io::stdin())?;
    let confined = sandbox::confine()
        .map_err(|error| FileError::Worker(format!("cannot enter the sandbox: {error}")));
    send(&WorkerMessage::Finished(confined.and_then(|()| answer(task))))?;
    // Wait to be killed. The exit handlers of shared libraries would violate the seccomp filter.
    io::stdin().read(&mut [0]).map(drop)
}

fn answer(WorkerTask { disk_bytes, query }: WorkerTask) -> Result<(), FileError> {
    let mut node: Box<dyn Node> = Box::new(DiskNode(parent_disk(disk_bytes)));
    let mut name = "disk";
    for next in query.path.split('/').filter(|part| !part.is_empty()) {
        require_directory(name, &node.metadata()?)?;
        let mut children = sorted_children(&*node)?;
        children.retain(|(name, _)| String::from_utf8_lossy(name) == next);
        if children.len() > 1 {
            let reason = format!("several entries are shown as {next}; restore their directory");
            return Err(FileError::Unreadable(reason));
        }
        node = children.pop().ok_or_else(|| FileError::NotFound(next.to_owned()))?.1;
        name = next;
    }
    let metadata = node.metadata()?;
    let mut output = BufWriter::with_capacity(BLOCK_BYTES, ContentWriter);
    match query.action {
        FileAction::List { offset } => {
            require_directory(name, &metadata)?;
            send(&WorkerMessage::Reply(FileReply::Listing(list(&*node, offset as usize)?)))?;
        }
        FileAction::Read if metadata.kind == FileKind::File => {
            let size_bytes = metadata.size_bytes;
            send(&WorkerMessage::Reply(FileReply::File { size_bytes }))?;
            read_exactly(&*node, size_bytes, &mut |file| io::copy(file, &mut output).map(drop))?;
        }
        FileAction::Read => {
            require_directory(name, &metadata)?;
            // Report an unreadable directory as an error rather than as an omission.
            node.children()?;
            send(&WorkerMessage::Reply(FileReply::Archive))?;
            archive::write(&*node, name, &mut output)?;
        }
    }
    Ok(output.flush()?)
}

fn require_directory(name: &str, metadata: &Metadata) -> Result<(), FileError> {
    Err(FileError::Unreadable(match metadata.kind {
        kind if kind.has_children() => return Ok(()),
        FileKind::Symlink => format!("{name} is a symbolic link to {}", detail(metadata)),
        _ => format!("{name} is not a directory"),
    }))
}

fn list(directory: &dyn Node, offset: usize) -> io::Result<FileListing> {
    let children = sorted_children(directory)?;
    let items = children.iter().skip(offset).take(FILES_PER_PAGE_MAX).map(|(name, node)| {
        let metadata = node.metadata().unwrap_or_else(|error| Metadata {
            detail: error.to_string().into(),
            ..Metadata::new(FileKind::Unreadable, 0)
        });
        FileEntry {
            name: String::from_utf8_lossy(name).into_owned(),
            kind: metadata.kind,
            size_bytes: if metadata.kind == FileKind::Directory { 0 } else { metadata.size_bytes },
            modified_s: metadata.modified_s,
            detail: detail(&metadata),
        }
    });
    Ok(FileListing { items: items.collect(), total: children.len() })
}

fn detail(Metadata { detail, .. }: &Metadata) -> String {
    String::from_utf8_lossy(&detail[..detail.len().min(DETAIL_BYTES_MAX)]).into_owned()
}

/// Returns the disk that the parent serves.
fn parent_disk(size_bytes: u64) -> Region {
    let cache = RefCell::new(BTreeMap::new());
    Region::new(size_bytes, move |mut offset, mut buffer| {
        let mut cache = cache.borrow_mut();
        while !buffer.is_empty() {
            if cache.len() > CACHED_BLOCKS_MAX {
                cache.clear();
            }
            let within = offset % BLOCK_BYTES as u64;
            let block = match cache.entry(offset - within) {
                Entry::Occupied(cached) => cached.into_mut(),
                Entry::Vacant(missing) => {
                    send(&WorkerMessage::ReadBlock { offset: *missing.key() })?;
                    let mut block = vec![0; BLOCK_BYTES];
                    io::stdin().read_exact(&mut block)?;
                    missing.insert(block)
                }
            };
            offset += buffer.write(&block[within as usize..])? as u64;
        }
        Ok(())
    })
}

fn send(message: &WorkerMessage) -> io::Result<()> {
    message::send(io::stdout(), message)
}

struct ContentWriter;

impl Write for ContentWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = bytes.len().min(BLOCK_BYTES);
        send(&WorkerMessage::Content(bytes[..len].to_vec())).map(|()| len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
