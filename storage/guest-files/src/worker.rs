//! The process that runs the VM for one disk, and answers queries until its client leaves.

use std::ffi::CString;
use std::io::{self, BufWriter, Read as _, Write};
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use novacron_protocol::backup::files::{
    FILES_PER_PAGE_MAX, FileAction, FileEntry, FileKind, FileListing, FileQuery, FileReply,
};
use rustix::process::{Signal, getpid, kill_process};

use crate::guestfs::Appliance;
use crate::message::{self, BLOCK_BYTES, FileError, ReaderDisk, WorkerMessage, WorkerTask};
use crate::node::{Disk, Metadata, Node};
use crate::{archive, convert};

const DETAIL_BYTES_MAX: usize = 256;
/// Time for an orderly exit after the client has left. A damaged file system can hang the VM.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Answers the queries of the [`FileReader`](crate::FileReader) on the standard streams.
///
/// # Errors
/// If there is no such client, or no temporary directory.
pub fn run_worker() -> io::Result<()> {
    let task: WorkerTask = message::receive(&mut io::stdin())?;
    let (queries_tx, queries_rx) = mpsc::channel::<FileQuery>();
    thread::Builder::new().spawn(move || {
        while message::receive(&mut io::stdin()).is_ok_and(|query| queries_tx.send(query).is_ok()) {
        }
        drop(queries_tx);
        thread::sleep(EXIT_TIMEOUT);
        // The exit handler of libguestfs would wait for the VM. Its recovery process kills QEMU.
        kill_process(getpid(), Signal::KILL)
    })?;
    let source = match task {
        WorkerTask::Read(source) => source,
        // `/tmp` may be in memory, of which the worker has little.
        WorkerTask::Convert(it) => {
            return convert::serve(&it, tempfile::tempdir_in("/var/tmp")?.path());
        }
    };
    let scratch = tempfile::tempdir()?;
    let disk = open(source, scratch.path()).map_err(|error| FileError::Worker(error.to_string()));
    for query in queries_rx {
        let result = disk.as_ref().map_err(FileError::clone).and_then(|disk| {
            // A file that seems absent or unreadable may be a sign of damage.
            answer(disk, &query).or_else(|error| disk.check().and(Err(error)))
        });
        // A client that has left needs no result.
        let _ = send(&WorkerMessage::Finished(result));
    }
    Ok(())
}

fn open(source: ReaderDisk, scratch: &Path) -> io::Result<Disk> {
    let overlay = CString::new(scratch.join("overlay.qcow2").into_os_string().into_vec())?;
    Disk::scan(Appliance::launch(&CString::new(source.uri)?, &overlay, source.uses_kvm)?)
}

fn answer(disk: &Disk, query: &FileQuery) -> Result<(), FileError> {
    let reply = |reply| disk.check().and_then(|()| Ok(send(&WorkerMessage::Reply(reply))?));
    let mut node = disk.root();
    let mut name = "disk";
    for next in query.path.split('/').filter(|part| !part.is_empty()) {
        require_directory(name, &node.metadata()?)?;
        let mut children = node.children()?;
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
            return reply(FileReply::Listing(list(&node, offset as usize)?));
        }
        FileAction::Read if metadata.kind == FileKind::File => {
            let size_bytes = metadata.size_bytes;
            reply(FileReply::File { size_bytes })?;
            let (mut file, mut last) = (node.open(size_bytes)?, Vec::new());
            io::copy(&mut (&mut file).take(size_bytes.saturating_sub(1)), &mut output)?;
            // An HTTP client takes the last byte for success.
            file.read_to_end(&mut last)?;
            disk.check()?;
            output.write_all(&last)?;
        }
        FileAction::Read => {
            require_directory(name, &metadata)?;
            // A client learns the cause of an error only before the content begins.
            node.children()?;
            reply(FileReply::Archive)?;
            archive::write(&node, name, &mut output)?;
        }
    }
    output.flush()?;
    disk.check()
}

fn require_directory(name: &str, metadata: &Metadata) -> Result<(), FileError> {
    Err(FileError::Unreadable(match metadata.kind {
        kind if kind.has_children() => return Ok(()),
        FileKind::Symlink => format!("{name} is a symbolic link to {}", detail(metadata)),
        _ => format!("{name} is not a directory"),
    }))
}

fn list(directory: &Node<'_>, offset: usize) -> io::Result<FileListing> {
    let children = directory.children()?;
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
