//! Runs commands and accesses files in a guest through `qemu-ga`.
//!
//! libvirt has no API for these, so the commands of QEMU's `qga/qapi-schema.json` are passed
//! through. libvirt then marks the domain as tainted until it stops.

use std::thread;
use std::time::{Duration, Instant};

use novacron_protocol::limits::{GUEST_CHUNK_BYTES_MAX, GUEST_OUTPUT_BYTES_MAX};
use novacron_protocol::vm::guest_access::{
    GuestBytes, GuestCommand, GuestFileChunk, GuestProcess, GuestRequest, GuestResponse,
};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use virt::domain::Domain;

use super::guest_agent::is_agent_connected;
use super::{CallError, CallResult};

/// Timeout of one guest agent command, below the 10 s after which the member abandons its RPC.
const COMMAND_TIMEOUT_S: i32 = 8;
/// libvirt 9.0's error for a guest agent response of more than 4 MiB, which holds about 3 MB of
/// base64-encoded output.
const RESPONSE_TOO_LARGE: &str = "Unable to encode message payload";
/// Largest command that is sent, so that it fits the buffer of the socket to QEMU.
const COMMAND_BYTES_MAX: usize = 128 << 10;
/// The guest agent's reason for not running a command while a backup freezes the file systems.
const FROZEN: &str = "the agent is in frozen state";
const THAW_TIMEOUT: Duration = Duration::from_secs(2);
const THAW_POLL_INTERVAL: Duration = Duration::from_millis(50);
const CHMOD_TIMEOUT: Duration = Duration::from_secs(5);
const CHMOD_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) fn perform(domain: &Domain, request: GuestRequest) -> CallResult<GuestResponse> {
    if !is_agent_connected(domain) {
        let text = "no guest agent is running; install and start qemu-guest-agent in the guest";
        return Err(CallError::Refused(text.to_owned()));
    }
    let agent = GuestAgent(domain);
    Ok(match request {
        GuestRequest::Exec(command) => {
            let pid = agent.exec(&command)?;
            GuestResponse::Process(GuestProcess { pid, ..GuestProcess::default() })
        }
        GuestRequest::Poll { pid } => GuestResponse::Process(agent.poll(pid)?),
        GuestRequest::Read { path, offset } => {
            let data = agent.read(&path, offset)?;
            GuestResponse::Read(GuestFileChunk { path, offset, data })
        }
        GuestRequest::Write(chunk) => {
            agent.write(&chunk)?;
            GuestResponse::Written
        }
    })
}

struct GuestAgent<'a>(&'a Domain);

/// Result of `guest-exec-status`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct ExecStatus {
    exited: bool,
    exitcode: Option<i64>,
    signal: i64,
    out_data: GuestBytes,
    err_data: GuestBytes,
}

/// Result of `guest-file-read` and `guest-file-write`.
#[derive(Deserialize)]
struct FileTransfer {
    count: usize,
    #[serde(default, rename = "buf-b64")]
    data: GuestBytes,
}

impl GuestAgent<'_> {
    fn exec(&self, command: &GuestCommand) -> CallResult<u64> {
        #[derive(Deserialize)]
        struct Started {
            pid: u64,
        }
        let mut arguments =
            json!({ "path": command.program, "arg": command.args, "capture-output": true });
        if !command.stdin.0.is_empty() {
            arguments["input-data"] = json!(command.stdin);
        }
        self.execute("guest-exec", &arguments).map(|started: Started| started.pid)
    }

    fn poll(&self, pid: u64) -> CallResult<GuestProcess> {
        let status: ExecStatus = self.execute("guest-exec-status", &json!({ "pid": pid }))?;
        let code = status.exitcode.unwrap_or(status.signal.saturating_add(128));
        let (mut stdout, mut stderr) = (status.out_data, status.err_data);
        let truncated = stdout.0.len().max(stderr.0.len()) > GUEST_OUTPUT_BYTES_MAX;
        stdout.0.truncate(GUEST_OUTPUT_BYTES_MAX);
        stderr.0.truncate(GUEST_OUTPUT_BYTES_MAX);
        Ok(GuestProcess {
            pid,
            exit_code: status.exited.then_some(code),
            stdout,
            stderr,
            truncated,
        })
    }

    fn read(&self, path: &str, offset: u64) -> CallResult<GuestBytes> {
        self.with_file(path, "rb", offset, |handle| {
            let arguments = json!({ "handle": handle, "count": GUEST_CHUNK_BYTES_MAX });
            let mut read: FileTransfer = self.execute("guest-file-read", &arguments)?;
            read.data.0.truncate(GUEST_CHUNK_BYTES_MAX);
            Ok(read.data)
        })
    }

    fn write(&self, GuestFileChunk { path, offset, data }: &GuestFileChunk) -> CallResult<()> {
        let is_new = *offset == 0 && self.with_file(path, "rb", 0, |_| Ok(())).is_err();
        let needs_chmod = is_new && path.starts_with('/');
        if needs_chmod {
            // Fail before the world-writable file exists if the guest does not allow `guest-exec`.
            self.make_private(path)?;
        }
        self.with_file(path, if *offset == 0 { "wb" } else { "r+b" }, *offset, |handle| {
            if needs_chmod {
                self.make_private(path)?;
            }
            // Half of the limit leaves room for base64 and JSON.
            for part in data.0.chunks(COMMAND_BYTES_MAX / 2) {
                let arguments = json!({ "handle": handle, "buf-b64": GuestBytes(part.to_vec()) });
                let written: FileTransfer = self.execute("guest-file-write", &arguments)?;
                if written.count != part.len() {
                    return Err(CallError::Refused(format!("the guest wrote only part of {path}")));
                }
            }
            Ok(())
        })
    }

    /// Restricts a new file to its owner, because `qemu-ga` creates files with mode 0666. The exit
    /// status is ignored, because some file systems have no modes.
    fn make_private(&self, path: &str) -> CallResult<()> {
        let (program, args) = ("chmod".to_owned(), vec!["600".to_owned(), path.to_owned()]);
        let pid = self.exec(&GuestCommand { program, args, stdin: GuestBytes::default() })?;
        let started = Instant::now();
        while self.poll(pid)?.exit_code.is_none() {
            if started.elapsed() > CHMOD_TIMEOUT {
                return Err(CallError::Refused(format!("setting the mode of {path} timed out")));
            }
            thread::sleep(CHMOD_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Opens a file with an `fopen` mode, seeks to byte `offset`, runs `work` and closes the file.
    fn with_file<T>(
        &self,
        path: &str,
        mode: &str,
        offset: u64,
        work: impl FnOnce(i64) -> CallResult<T>,
    ) -> CallResult<T> {
        let handle: i64 =
            self.execute("guest-file-open", &json!({ "path": path, "mode": mode }))?;
        let seek = json!({ "handle": handle, "offset": offset, "whence": 0 });
        let sought =
            if offset == 0 { Ok(IgnoredAny) } else { self.execute("guest-file-seek", &seek) };
        let result = sought.and_then(|_| work(handle));
        // Closing flushes buffered data, so it can report a full disk.
        let closed = self.execute::<IgnoredAny>("guest-file-close", &json!({ "handle": handle }));
        result.and_then(|value| closed.map(|_| value))
    }

    fn execute<T: DeserializeOwned>(&self, command: &str, arguments: &Value) -> CallResult<T> {
        #[derive(Deserialize)]
        struct Success<T> {
            r#return: T,
        }
        let request = json!({ "execute": command, "arguments": arguments }).to_string();
        if request.len() > COMMAND_BYTES_MAX {
            let text = "the arguments and input are too large; copy the data to a file instead";
            return Err(CallError::Refused(text.to_owned()));
        }
        let deadline = Instant::now() + THAW_TIMEOUT;
        let response = loop {
            match self.0.qemu_agent_command(&request, COMMAND_TIMEOUT_S, 0) {
                Err(error) if error.message().contains(FROZEN) && Instant::now() < deadline => {
                    thread::sleep(THAW_POLL_INTERVAL);
                }
                other => break other,
            }
        };
        // Report every error as not retryable, because the command may have taken effect.
        let response = response.map_err(|error| {
            let reason = match error.message() {
                text if text.contains(RESPONSE_TOO_LARGE) => {
                    "the program has ended, but its output exceeds libvirt's limit of 3 MB; \
                     redirect the output to a file"
                }
                text => text,
            };
            CallError::Refused(reason.to_owned())
        })?;
        let invalid = |_| CallError::Refused(format!("invalid guest agent response to {command}"));
        serde_json::from_str(&response).map(|it: Success<T>| it.r#return).map_err(invalid)
    }
}
