//! `novacron vm exec` and `vm copy`: work inside a guest.

use std::fs::File;
use std::io::{self, IsTerminal, Read as _, Write};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use novacron_api::vm::VmView;
use novacron_atomic_file::{AtomicFile, Fsync};
use novacron_client::{ApiRequest, Client, JsonResponse, encode};
use novacron_protocol::limits::GUEST_CHUNK_BYTES_MAX;
use novacron_protocol::vm::guest_access::{GuestBytes, GuestCommand, GuestFileChunk, GuestProcess};
use novacron_protocol::{ByteCount, Millis};
use serde_json::json;

use crate::error::{CliError, CliResult};
use crate::interrupt::InterruptHint;
use crate::invocation::Invocation;
use crate::output::{self, OutputFormat};
use crate::{resolve, sanitize};

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);
const CHUNK_BYTES: u64 = GUEST_CHUNK_BYTES_MAX as u64;
/// Path separators of Unix and Windows guests.
const SEPARATORS: [char; 2] = ['/', '\\'];

#[derive(Debug, Args)]
pub(crate) struct ExecArgs {
    /// Name or ID of the VM
    vm: String,
    /// Pass standard input, up to 64 KiB, to the program
    #[arg(long)]
    stdin: bool,
    /// Stop waiting after this time; the program keeps running [default: no limit]
    #[arg(long, value_name = "DURATION")]
    within: Option<Millis>,
    /// Program and arguments, which no shell interprets
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct CopyArgs {
    /// Local file or VM:PATH
    source: String,
    /// Local path or VM:PATH; a directory in a VM must end with a slash
    destination: String,
}

pub(super) fn exec(invocation: &Invocation, args: &ExecArgs) -> CliResult {
    let client = invocation.client()?;
    let target = route(client, &args.vm, "exec")?;
    let mut stdin = GuestBytes::default();
    if args.stdin {
        // Read beyond the limit, so that the API rejects oversized input.
        let read = io::stdin().take(CHUNK_BYTES).read_to_end(&mut stdin.0);
        read.map_err(|error| CliError::new(format!("cannot read standard input: {error}")))?;
    }
    let (program, rest) = args.command.split_first().expect("clap requires a program");
    let command = GuestCommand { program: program.clone(), args: rest.to_vec(), stdin };
    let pid = client.post::<GuestProcess>(&target, &command)?.view.pid;
    let still_running = format!("process {pid} is still running in VM {}", args.vm);
    let _hint = InterruptHint::set(still_running.clone());
    let started = Instant::now();
    loop {
        thread::sleep((started.elapsed() / 4).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
        let process = client.get::<GuestProcess>(&format!("{target}?pid={pid}"))?;
        if let Some(code) = process.view.exit_code {
            print_process(invocation, &process)?;
            let status = u8::try_from(code).unwrap_or(u8::MAX);
            return if status == 0 { Ok(()) } else { Err(CliError::exit_with(status)) };
        }
        if args.within.is_some_and(|limit| started.elapsed() >= Duration::from(limit)) {
            return Err(CliError::new(format!("timed out: {still_running}")));
        }
    }
}

fn print_process(invocation: &Invocation, process: &JsonResponse<GuestProcess>) -> CliResult {
    if invocation.output.format != OutputFormat::Table {
        return invocation.output.print(&process.value, String::new());
    }
    invocation.output.bytes(&escaped_for(&io::stdout(), &process.view.stdout))?;
    io::stderr().write_all(&escaped_for(&io::stderr(), &process.view.stderr))?;
    if process.view.truncated {
        output::warn(["the output was truncated; redirect it to a file and use `vm copy`"]);
    }
    Ok(())
}

/// Escapes control characters if `stream` is a terminal, because the guest is untrusted.
fn escaped_for(stream: &impl IsTerminal, bytes: &GuestBytes) -> Vec<u8> {
    match stream.is_terminal() {
        true => sanitize::lines(&String::from_utf8_lossy(&bytes.0)).into_bytes(),
        false => bytes.0.clone(),
    }
}

pub(super) fn copy(invocation: &Invocation, args: &CopyArgs) -> CliResult {
    let client = invocation.client()?;
    let CopyArgs { source, destination } = args;
    let name = source.rsplit(SEPARATORS).next().unwrap_or_default();
    let bytes = match (in_guest(source), in_guest(destination)) {
        (None, Some((vm, path))) => {
            let path = format!("{path}{}", if path.ends_with(SEPARATORS) { name } else { "" });
            upload(client, &route(client, vm, "file")?, Path::new(source), &path)?
        }
        (Some((vm, path)), None) => {
            let mut local = PathBuf::from(destination);
            if local.is_dir() {
                local.push(name);
            }
            download(client, &route(client, vm, "file")?, path, &local)?
        }
        _ => {
            return Err(CliError::new("exactly one of the two paths must have the form VM:PATH")
                .hint("start a local path that contains a colon with `./`"));
        }
    };
    let text = format!("copied {} to {destination} ({})\n", ByteCount(bytes), invocation.took());
    invocation.output.print(&json!({ "bytes": bytes }), text)
}

/// Splits `VM:PATH`. Returns `None` for a local path.
fn in_guest(location: &str) -> Option<(&str, &str)> {
    location.split_once(':').filter(|(vm, _)| !vm.is_empty() && !vm.contains('/'))
}

fn route(client: &Client, vm: &str, action: &str) -> CliResult<String> {
    Ok(format!("/vms/{}/{action}", resolve::find::<VmView>(client, vm)?.view.meta.id))
}

/// Copies `local` to `path` in the guest and returns its size in bytes.
fn upload(client: &Client, target: &str, local: &Path, path: &str) -> CliResult<u64> {
    let unreadable = |error| CliError::unreadable(local, &error);
    let file = File::open(local).map_err(unreadable)?;
    let incomplete = format!("{path} in the guest may be incomplete");
    let _hint = InterruptHint::set(incomplete.clone());
    let mut offset = 0;
    loop {
        let mut data = GuestBytes::default();
        let len = (&file).take(CHUNK_BYTES).read_to_end(&mut data.0).map_err(unreadable)?;
        let chunk = GuestFileChunk { path: path.to_owned(), offset, data };
        let sent = client.execute(&ApiRequest::put_json(target, &chunk)).map_err(CliError::from);
        sent.map_err(|error| if offset == 0 { error } else { error.hint(&incomplete) })?;
        offset += len as u64;
        if len < GUEST_CHUNK_BYTES_MAX {
            return Ok(offset);
        }
    }
}

/// Atomically replaces `local` with `path` from the guest and returns its size in bytes.
fn download(client: &Client, target: &str, path: &str, local: &Path) -> CliResult<u64> {
    let unwritable =
        |error: io::Error| CliError::new(format!("cannot write {}: {error}", local.display()));
    // The final rename would replace a device node or symbolic link instead of writing to it.
    if local.symlink_metadata().is_ok_and(|found| !found.is_file()) {
        return Err(unwritable(io::Error::other("it is not a regular file")));
    }
    let (directory, destination) = (local.with_file_name("."), local.to_owned());
    let is_destination = move |name: &str| destination.file_name() == Some(name.as_ref());
    let cleanup = move || novacron_archive::remove_partial_files(&directory, &is_destination);
    let _hint = InterruptHint::with_cleanup("the copy was interrupted", Box::new(cleanup));
    let (pending, mut file) = AtomicFile::create(local).map_err(unwritable)?;
    let mut offset = 0;
    loop {
        let query = format!("{target}?path={}&offset={offset}", encode(path));
        let data = client.get::<GuestFileChunk>(&query)?.view.data.0;
        file.write_all(&data).map_err(unwritable)?;
        offset += data.len() as u64;
        if data.len() < GUEST_CHUNK_BYTES_MAX {
            return pending.commit(&file, Fsync::Yes).map(|()| offset).map_err(unwritable);
        }
    }
}
