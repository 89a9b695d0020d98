//! The parent's side: starts a worker, serves its disk reads and enforces time limits.

use std::io::{self, BufReader, ErrorKind, Read, Seek, SeekFrom, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use novacron_protocol::backup::files::{FILE_QUERY_TIMEOUT, FileQuery, FileReply};

use crate::message::{self, BLOCK_BYTES, FileError, WorkerMessage, WorkerTask};

/// Time that a worker may compute without sending a message.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// A part of the result of [`query`]: first the reply, then any content.
#[derive(Debug)]
pub enum FileOutput {
    Reply(FileReply),
    Content(Vec<u8>),
}

/// Answers `query`, whose path has the form `VOLUME/PATH`, from the raw disk `disk`.
///
/// `worker` is a program that calls [`run_worker`](crate::run_worker). `output` returns whether to
/// continue.
///
/// # Errors
/// Any [`FileError`]. Content that was passed to `output` before an error is incomplete.
pub fn query(
    worker: Command,
    disk: impl Read + Seek,
    query: FileQuery,
    output: impl FnMut(FileOutput) -> bool,
) -> Result<(), FileError> {
    let (mut child, socket) = spawn(worker).map_err(worker_error)?;
    let result = serve(&socket, disk, query, output);
    let _ = child.kill();
    let _ = child.wait();
    result
}

fn spawn(mut worker: Command) -> io::Result<(Child, UnixStream)> {
    let (ours, theirs) = UnixStream::pair()?;
    ours.set_read_timeout(Some(SILENCE_MAX))?;
    ours.set_write_timeout(Some(SILENCE_MAX))?;
    let theirs = OwnedFd::from(theirs);
    worker.env_clear().stdin(theirs.try_clone()?).stdout(theirs).stderr(Stdio::null());
    Ok((worker.spawn()?, ours))
}

fn serve(
    mut socket: &UnixStream,
    mut disk: impl Read + Seek,
    query: FileQuery,
    mut output: impl FnMut(FileOutput) -> bool,
) -> Result<(), FileError> {
    let disk_error = |error: io::Error| FileError::Disk(error.to_string());
    let disk_bytes = disk.seek(SeekFrom::End(0)).map_err(disk_error)?;
    message::send(socket, &WorkerTask { disk_bytes, query }).map_err(worker_error)?;
    let (mut messages, mut last_output) = (BufReader::new(socket), Instant::now());
    while last_output.elapsed() < FILE_QUERY_TIMEOUT {
        let part = match WorkerMessage::read(&mut messages).map_err(worker_error)? {
            WorkerMessage::ReadBlock { offset } => {
                let (mut block, offset) = (vec![0; BLOCK_BYTES], offset.min(disk_bytes));
                let len = (disk_bytes - offset).min(BLOCK_BYTES as u64) as usize;
                disk.seek(SeekFrom::Start(offset)).map_err(disk_error)?;
                disk.read_exact(&mut block[..len]).map_err(disk_error)?;
                socket.write_all(&block).map_err(worker_error)?;
                continue;
            }
            WorkerMessage::Reply(reply) => FileOutput::Reply(reply),
            WorkerMessage::Content(bytes) => FileOutput::Content(bytes),
            WorkerMessage::Finished(result) => return result,
        };
        if !output(part) {
            return Err(FileError::Abandoned);
        }
        last_output = Instant::now();
    }
    Err(worker_error(ErrorKind::TimedOut.into()))
}

fn worker_error(error: io::Error) -> FileError {
    FileError::Worker(match error.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => "it timed out".to_owned(),
        ErrorKind::UnexpectedEof | ErrorKind::BrokenPipe | ErrorKind::ConnectionReset => {
            "it crashed or ran out of memory; the file system may be damaged".to_owned()
        }
        _ => error.to_string(),
    })
}
