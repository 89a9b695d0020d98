//! Runs one of Ceph's programs with a timeout, and explains its errors.

use std::io;
use std::process::Command;
use std::time::Duration;

use serde::de::DeserializeOwned;

use crate::disk::{StorageError, StorageResult};

/// Longer than the timeout of one request to Ceph, and shorter than that of a hypervisor call.
const TIMEOUT: Duration = Duration::from_secs(35);
/// Timeout of a command that visits every object of an image.
const LONG_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

const MESSAGE_CHARS_MAX: usize = 4096;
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
    input: Vec<u8>,
    timeout: Duration,
}

impl CephCommand {
    pub(super) fn new(mut command: Command) -> Self {
        command.env("LC_ALL", "C");
        if command.get_program() == "rados" {
            // Otherwise `rados` reports a wrong key and an unreachable monitor alike.
            command.arg("--no-mon-config");
        }
        Self { command, input: Vec::new(), timeout: TIMEOUT }
    }

    /// Marks an `rbd` command whose duration depends on the size of its image.
    pub(super) fn long(mut self) -> Self {
        self.command.arg("--no-progress");
        Self { timeout: LONG_TIMEOUT, ..self }
    }

    pub(super) fn input(self, content: &[u8]) -> Self {
        Self { input: content.to_vec(), ..self }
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
        let output = novacron_process::run(&mut self.command, &self.input, self.timeout).map_err(
            |error| {
                StorageError::Unavailable(match error.kind() {
                    io::ErrorKind::TimedOut => NO_RESPONSE.to_owned(),
                    _ => format!("{error}; install ceph-common"),
                })
            },
        )?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        // `rados` reports a missing key on stdout.
        let text = match String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).trim() {
            "" => format!("a Ceph program ended with {}", output.status),
            text => text.replace('\n', " ").chars().take(MESSAGE_CHARS_MAX).collect(),
        };
        Err(match CAUSES.iter().find(|(part, _)| text.contains(part)) {
            Some((_, cause)) => StorageError::Unavailable(format!("{cause}: {text}")),
            None => StorageError::Refused(text),
        })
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
