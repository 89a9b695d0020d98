//! Runs one of Ceph's programs with a timeout, and explains its errors.

use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::os::unix::fs::FileExt as _;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, memfd_create};
use serde::de::DeserializeOwned;

use crate::disk::{StorageError, StorageResult};

/// Longer than the timeout of one request to Ceph, and shorter than that of a hypervisor call.
const TIMEOUT: Duration = Duration::from_secs(35);
/// Timeout of a command that visits every object of an image.
const LONG_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const POLL: Duration = Duration::from_millis(5);
/// Enough to list half a million images.
const OUTPUT_BYTES_MAX: u64 = 64 << 20;
const MESSAGE_BYTES_MAX: u64 = 4096;
const NO_RESPONSE: &str = "Ceph does not respond; check its monitors, OSDs and free space";
/// Parts of error messages, and their causes. `rados` exits with status 1 after any error.
const CAUSES: [(&str, &str); 7] = [
    ("Permission denied", "Ceph rejected the user or key"),
    ("Operation not permitted", "the Ceph user lacks a capability"),
    ("error opening pool", "the Ceph pool does not exist"),
    ("timed out", NO_RESPONSE),
    ("No space left", "the Ceph cluster is full"),
    ("quota exceeded", "the Ceph pool is full"),
    ("couldn't connect", "cannot connect to Ceph; check the monitors and the key"),
];

pub(super) struct CephCommand {
    command: Command,
    timeout: Duration,
}

impl CephCommand {
    pub(super) fn new(mut command: Command) -> Self {
        command.env("LC_ALL", "C").stdin(Stdio::null());
        if command.get_program() == "rados" {
            // Otherwise `rados` reports a wrong key and an unreachable monitor alike.
            command.arg("--no-mon-config");
        }
        Self { command, timeout: TIMEOUT }
    }

    /// Marks an `rbd` command whose duration depends on the size of its image.
    pub(super) fn long(mut self) -> Self {
        self.command.arg("--no-progress");
        Self { timeout: LONG_TIMEOUT, ..self }
    }

    pub(super) fn input(mut self, content: &[u8]) -> StorageResult<Self> {
        let file = memory_file().map_err(local)?;
        file.write_all_at(content, 0).map_err(local)?;
        self.command.stdin(file);
        Ok(self)
    }

    pub(super) fn run(self) -> StorageResult<()> {
        self.output().map(drop)
    }

    /// Returns the output, or `None` if the image, snapshot, object or key does not exist.
    pub(super) fn if_found(self) -> StorageResult<Option<String>> {
        optional(self.output())
    }

    pub(super) fn json<T: DeserializeOwned>(mut self) -> StorageResult<T> {
        self.command.args(["--format", "json"]);
        serde_json::from_str(&self.output()?)
            .map_err(|error| StorageError::Refused(format!("cannot parse Ceph's output: {error}")))
    }

    fn output(mut self) -> StorageResult<String> {
        self.execute().map_err(|error| {
            let program = self.command.get_program().to_string_lossy();
            StorageError::Unavailable(format!("cannot run `{program}` of ceph-common: {error}"))
        })?
    }

    fn execute(&mut self) -> io::Result<StorageResult<String>> {
        let (stdout, stderr) = (memory_file()?, memory_file()?);
        self.command.stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
        let (mut child, deadline) = (self.command.spawn()?, Instant::now() + self.timeout);
        while child.try_wait()?.is_none() {
            if Instant::now() > deadline {
                child.kill().and_then(|()| child.wait())?;
                return Ok(Err(StorageError::Unavailable(NO_RESPONSE.to_owned())));
            }
            thread::sleep(POLL);
        }
        let status = child.wait()?;
        if status.success() {
            return read(stdout, OUTPUT_BYTES_MAX).map(Ok);
        }
        // `rados` reports a missing key on stdout.
        let text = read(stderr, MESSAGE_BYTES_MAX)? + &read(stdout, MESSAGE_BYTES_MAX)?;
        let text = match text.trim() {
            "" => format!("a Ceph program ended with {status}"),
            text => text.replace('\n', " "),
        };
        Ok(Err(match CAUSES.iter().find(|(part, _)| text.contains(part)) {
            Some((_, cause)) => StorageError::Unavailable(format!("{cause}: {text}")),
            None => StorageError::Refused(text),
        }))
    }
}

/// Converts the error about something that is missing from a reachable pool to `None`.
pub(super) fn optional<T>(result: StorageResult<T>) -> StorageResult<Option<T>> {
    match result {
        Err(StorageError::Refused(text))
            if text.contains(": (2) No such file") || text.contains("No such key") =>
        {
            Ok(None)
        }
        other => other.map(Some),
    }
}

pub(super) fn local(error: io::Error) -> StorageError {
    StorageError::Unavailable(format!("cannot access the Ceph client's files: {error}"))
}

fn memory_file() -> io::Result<File> {
    Ok(memfd_create("ceph", MemfdFlags::CLOEXEC)?.into())
}

fn read(mut file: File, bytes_max: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.take(bytes_max).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
