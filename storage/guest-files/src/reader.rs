//! The client of a worker.

use std::env;
use std::io::{self, BufRead as _, BufReader, ErrorKind};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use novacron_protocol::backup::files::{FileQuery, FileReply};

use crate::message::{
    self, Conversion, ConversionStage, FileError, ReaderDisk, WorkerMessage, WorkerTask,
};

/// Time that a worker may take for a message. The first waits for the VM, and for the replay of a
/// journal that may come over a slow link.
const SILENCE_MAX: Duration = Duration::from_secs(1_800);
/// Time that a conversion may take. SELinux guests have all their files relabelled.
const CONVERSION_TIME_MAX: Duration = Duration::from_secs(2 * 3_600);
const ABORT_POLL: Duration = Duration::from_secs(1);
/// The parts of an abandoned result that are skipped in order to keep the VM.
const SKIPPED_PARTS_MAX: usize = 256;

/// A part of the result of [`FileReader::query`]: first the reply, then any content.
#[derive(Debug)]
pub enum FileOutput {
    Reply(FileReply),
    Content(Vec<u8>),
}

/// A worker that has no task yet. Its VM ends when this is dropped, which may block for some seconds.
#[derive(Debug)]
pub struct WorkerConnection {
    socket: BufReader<UnixStream>,
    child: Option<Child>,
}

/// A worker with one disk.
#[derive(Debug)]
pub struct FileReader {
    worker: WorkerConnection,
    is_usable: bool,
}

impl WorkerConnection {
    /// Gets a worker from the service that listens on `socket`.
    ///
    /// # Errors
    /// [`FileError::Worker`] if the service does not accept the connection.
    pub fn connect(socket: &Path) -> Result<Self, FileError> {
        let failed =
            |error| FileError::Worker(format!("cannot connect to {}: {error}", socket.display()));
        Ok(Self {
            socket: BufReader::new(UnixStream::connect(socket).map_err(failed)?),
            child: None,
        })
    }

    /// Like [`Self::connect`], but starts `worker`, a program that calls [`run_worker`](crate::run_worker).
    ///
    /// # Errors
    /// [`FileError::Worker`] if the program does not start.
    pub fn spawn(mut worker: Command) -> Result<Self, FileError> {
        let is_needed =
            |key: &str| matches!(key, "PATH" | "TMPDIR") || key.starts_with("LIBGUESTFS_");
        for (key, _) in env::vars_os().filter(|(key, _)| !key.to_str().is_some_and(is_needed)) {
            worker.env_remove(key);
        }
        let mut start = || {
            let (ours, theirs) = UnixStream::pair()?;
            let theirs = OwnedFd::from(theirs);
            let child = worker.stdin(theirs.try_clone()?).stdout(theirs).spawn()?;
            Ok(Self { socket: BufReader::new(ours), child: Some(child) })
        };
        start().map_err(worker_error)
    }

    /// Has the worker open `disk`.
    ///
    /// # Errors
    /// [`FileError::Worker`] if the worker has gone.
    pub fn open(self, disk: ReaderDisk) -> Result<FileReader, FileError> {
        self.begin(&WorkerTask::Read(disk), SILENCE_MAX).map_err(worker_error)?;
        Ok(FileReader { worker: self, is_usable: true })
    }

    /// Has the worker convert a guest, unless `should_abort` returns true first. `on_write` is called when
    /// the worker has begun to change the disks.
    ///
    /// # Errors
    /// The message of `virt-v2v`, or the worker's failure.
    pub fn convert(
        mut self,
        request: Conversion,
        should_abort: &dyn Fn() -> bool,
        on_write: &mut dyn FnMut(),
    ) -> io::Result<()> {
        self.begin(&WorkerTask::Convert(request), ABORT_POLL)?;
        let started = Instant::now();
        while !should_abort() && started.elapsed() < CONVERSION_TIME_MAX {
            if self.socket.fill_buf().is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
                continue;
            }
            match message::receive(&mut self.socket)
                .map_err(|it| io::Error::other(worker_error(it)))?
            {
                ConversionStage::Writing => on_write(),
                ConversionStage::Finished(result) => return result.map_err(io::Error::other),
            }
        }
        Err(ErrorKind::TimedOut.into())
    }

    fn begin(&self, task: &WorkerTask, read_timeout: Duration) -> io::Result<()> {
        self.socket.get_ref().set_read_timeout(Some(read_timeout))?;
        message::send(self.socket.get_ref(), task)
    }
}

impl FileReader {
    /// Whether the worker can answer another query.
    pub fn is_usable(&self) -> bool {
        self.is_usable
    }

    /// Answers `query`, whose path has the form `VOLUME/PATH`. `output` returns whether to continue.
    ///
    /// # Errors
    /// Any [`FileError`]. Content that was passed to `output` before an error is incomplete.
    pub fn query(
        &mut self,
        query: &FileQuery,
        mut output: impl FnMut(FileOutput) -> bool,
    ) -> Result<(), FileError> {
        self.is_usable = false;
        message::send(self.worker.socket.get_ref(), query).map_err(worker_error)?;
        let mut skipped = 0;
        while skipped < SKIPPED_PARTS_MAX {
            let part = match WorkerMessage::read(&mut self.worker.socket).map_err(worker_error)? {
                WorkerMessage::Reply(reply) => FileOutput::Reply(reply),
                WorkerMessage::Content(bytes) => FileOutput::Content(bytes),
                WorkerMessage::Finished(result) => {
                    // The kernel limits repeated messages, so it might not report damage again.
                    self.is_usable =
                        !matches!(result, Err(FileError::Damaged(_) | FileError::Worker(_)));
                    return if skipped == 0 { result } else { Err(FileError::Abandoned) };
                }
            };
            skipped += usize::from(skipped > 0 || !output(part));
        }
        Err(FileError::Abandoned)
    }
}

impl Drop for WorkerConnection {
    fn drop(&mut self) {
        let _ = self.socket.get_ref().shutdown(Shutdown::Both);
        let _ = self.child.as_mut().map(Child::wait);
    }
}

fn worker_error(error: io::Error) -> FileError {
    FileError::Worker(match error.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => "it timed out".to_owned(),
        ErrorKind::UnexpectedEof | ErrorKind::BrokenPipe | ErrorKind::ConnectionReset => {
            "it crashed or ran out of memory".to_owned()
        }
        _ => error.to_string(),
    })
}
