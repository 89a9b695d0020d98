//! `novacron vm console` and `vm vnc`: relay a guest's serial console or VNC display over a
//! WebSocket.
//!
//! A single thread polls both ends and copies bytes between them.

use std::io::{self, ErrorKind, IsTerminal as _, Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::AsFd;
use std::{process, thread};

use novacron_api::vm::VmView;
use novacron_client::socket::{ConsoleSocket, SocketMessage};
use novacron_client::{ApiRequest, Client};
use novacron_protocol::ByteCount;
use novacron_protocol::limits::CONSOLE_TAIL_BYTES_MAX;
use novacron_protocol::wire::local::LocalRequest;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use signal_hook::consts::{SIGHUP, SIGTERM};
use signal_hook::iterator::Signals;

use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::{output, resolve, sanitize};

#[derive(Debug, clap::Args)]
pub(crate) struct ConsoleArgs {
    /// Name or ID of the VM
    vm: String,
    /// Print recent console output and exit (64KiB by default, at most 256KiB)
    #[arg(long, value_name = "BYTES", value_parser = tail, num_args = 0..=1,
          default_missing_value = "64KiB")]
    tail: Option<ByteCount>,
    /// Do not escape control characters in the output of --tail
    #[arg(long, requires = "tail")]
    raw: bool,
}

impl ConsoleArgs {
    /// Returns the VM if the user wants an interactive console instead of recent output.
    pub(super) fn interactive_vm(&self) -> Option<&str> {
        let is_terminal = io::stdin().is_terminal() && io::stdout().is_terminal();
        (self.tail.is_none() && is_terminal).then_some(self.vm.as_str())
    }

    /// Builds the `--local` request for recent console output.
    pub(super) fn local_request(&self) -> LocalRequest {
        let tail = self.tail.unwrap_or(TAIL_DEFAULT);
        let bytes_max = u32::try_from(tail.0).unwrap_or(u32::MAX);
        LocalRequest::Console { vm: self.vm.clone(), bytes_max }
    }
}

/// Number of bytes of recent console output to print when an interactive console is unavailable and
/// `--tail` is not given.
const TAIL_DEFAULT: ByteCount = ByteCount(64 << 10);
/// Ctrl-], which disconnects the console, as in telnet and virsh.
const ESCAPE_BYTE: u8 = 0x1d;

fn tail(text: &str) -> Result<ByteCount, String> {
    let bytes: ByteCount = text
        .parse()
        .map_err(|error: novacron_protocol::types::unit::SizeError| error.to_string())?;
    match usize::try_from(bytes.0) {
        Ok(1..=CONSOLE_TAIL_BYTES_MAX) => Ok(bytes),
        _ => Err(format!("must be between 1 B and {}", ByteCount(CONSOLE_TAIL_BYTES_MAX as u64))),
    }
}

/// Attaches the terminal to a guest's serial console, or prints its recent output.
pub(super) fn console(invocation: &Invocation, console: &ConsoleArgs) -> CliResult {
    let client = invocation.client()?;
    let vm = resolve::find::<VmView>(client, &console.vm)?.view;
    let is_terminal = io::stdin().is_terminal() && io::stdout().is_terminal();
    match console.tail {
        None if is_terminal => live(client, &vm),
        tail => print(invocation, &vm, tail.unwrap_or(TAIL_DEFAULT), console.raw),
    }
}

fn print(invocation: &Invocation, vm: &VmView, tail: ByteCount, raw: bool) -> CliResult {
    let target = format!("/vms/{}/console?tail_bytes={}", vm.meta.id, tail.0);
    let reply = invocation.client()?.execute(
        &ApiRequest::get(&target).accept("application/octet-stream, application/problem+json"),
    )?;
    if raw || !io::stdout().is_terminal() {
        return invocation.output.bytes(&reply.body);
    }
    invocation.output.text(&sanitize::lines(&String::from_utf8_lossy(&reply.body)))
}

fn live(client: &Client, vm: &VmView) -> CliResult {
    let mut socket = client.connect(&format!("/vms/{}/serial", vm.meta.id))?;
    output::note(&format!(
        "connected to {}; press Enter for a prompt and Ctrl-] to disconnect",
        vm.meta.name
    ));
    if let Some((width, height)) = terminal_size::terminal_size() {
        let (rows, columns) = (height.0, width.0);
        output::note(&format!(
            "to set the guest's terminal size, run `stty rows {rows} cols {columns}`"
        ));
    }
    let raw = RawMode::begin()?;
    let (stdin, mut stdout) = (io::stdin().lock(), io::stdout().lock());
    let ended = splice(TerminalInput(stdin), &mut stdout, &mut socket);
    drop(raw);
    let _ = writeln!(stdout);
    end(vm, ended?)
}

/// Serves a guest's VNC display on a loopback port, to one viewer at a time.
pub(super) fn vnc(invocation: &Invocation, vm: &str, port: u16) -> CliResult {
    let client = invocation.client()?;
    let vm = resolve::find::<VmView>(client, vm)?.view;
    let target = format!("/vms/{}/vnc", vm.meta.id);
    // Fail early if the VM has no display.
    drop(client.connect(&target)?);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .map_err(|error| CliError::new(format!("cannot listen on port {port}: {error}")))?;
    let port = listener.local_addr()?.port();
    invocation.output.text(&format!(
        "VNC display of {} is at 127.0.0.1:{port}; connect with `vncviewer 127.0.0.1::{port}`\n",
        vm.meta.name
    ))?;
    for viewer in listener.incoming() {
        let viewer = viewer?;
        let see = || {
            let ended = splice(viewer.try_clone()?, &mut &viewer, &mut client.connect(&target)?)?;
            end(&vm, ended)
        };
        if let Err(failure) = see() {
            output::note(&failure.to_string());
        }
    }
    Ok(())
}

/// Converts the end of a console session into the command's result. `reason` is `None` if the user
/// disconnected, which is a success. Otherwise the server closed the connection, and `reason` goes
/// into the error message.
fn end(vm: &VmView, reason: Option<String>) -> CliResult {
    let Some(reason) = reason else { return Ok(()) };
    let why = if reason.is_empty() { "closed by the member" } else { &reason };
    Err(CliError::new(format!("the console of {} was disconnected: {why}", vm.meta.name))
        .hint(format!("check the VM with `novacron vm show {}`", vm.meta.name)))
}

/// Relays bytes between the local terminal or VNC viewer and the WebSocket until either closes.
/// Returns the close reason if the server closed first.
pub(super) fn splice(
    mut local: impl Read + AsFd,
    output: &mut impl Write,
    socket: &mut ConsoleSocket,
) -> CliResult<Option<String>> {
    let mut typed = [0; 16 << 10];
    // Read the WebSocket once before calling `poll`. Console data that arrived with the handshake
    // may already be in a user-space buffer, where `poll` cannot see it.
    let (mut local_ready, mut remote_ready) = (false, true);
    loop {
        if local_ready {
            match local.read(&mut typed) {
                Ok(0) | Err(_) => return Ok(None),
                Ok(len) => socket.send(&typed[..len])?,
            }
        }
        while remote_ready && let Some(message) = socket.try_recv()? {
            match message {
                SocketMessage::Closed(reason) => return Ok(Some(reason)),
                SocketMessage::Bytes(bytes) => {
                    if output.write_all(&bytes).and_then(|()| output.flush()).is_err() {
                        return Ok(None);
                    }
                }
            }
        }
        (local_ready, remote_ready) = wait(&local, &*socket)?;
    }
}

/// Blocks until the local input or the console WebSocket is readable. Returns whether each is
/// readable, in that order.
pub(super) fn wait(local: &impl AsFd, remote: &impl AsFd) -> CliResult<(bool, bool)> {
    let mut fds = [PollFd::new(local, PollFlags::IN), PollFd::new(remote, PollFlags::IN)];
    match poll(&mut fds, None) {
        Ok(_) | Err(rustix::io::Errno::INTR) => {}
        Err(error) => return Err(CliError::new(format!("cannot wait for the console: {error}"))),
    }
    let [local, remote] = fds.map(|fd| !fd.revents().is_empty());
    Ok((local, remote))
}

/// Unbuffered stdin reader that ends the console session when the user types Ctrl-]
/// ([`ESCAPE_BYTE`]).
pub(super) struct TerminalInput<'a>(pub(super) io::StdinLock<'a>);

impl Read for TerminalInput<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // Bypass stdin's buffer, because `poll` cannot see buffered bytes.
        let len = loop {
            match rustix::io::read(self.0.as_fd(), &mut *buffer) {
                Err(rustix::io::Errno::INTR) => {}
                read => break read?,
            }
        };
        match buffer[..len].iter().position(|byte| *byte == ESCAPE_BYTE) {
            Some(_) => Err(ErrorKind::Interrupted.into()),
            None => Ok(len),
        }
    }
}

impl AsFd for TerminalInput<'_> {
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Keeps the terminal in raw mode until dropped.
pub(super) struct RawMode {
    before: Termios,
}

impl RawMode {
    pub(super) fn begin() -> CliResult<Self> {
        let refuse =
            |error| CliError::new(format!("cannot switch the terminal to raw mode: {error}"));
        let before = tcgetattr(io::stdin()).map_err(refuse)?;
        restore_on_signal(before.clone())?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Flush, &raw).map_err(refuse)?;
        Ok(Self { before })
    }
}

/// Restores the terminal mode on SIGHUP or SIGTERM.
fn restore_on_signal(before: Termios) -> io::Result<()> {
    let mut signals = Signals::new([SIGHUP, SIGTERM])?;
    thread::spawn(move || {
        if let Some(signal) = signals.forever().next() {
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, &before);
            process::exit(128 + signal);
        }
    });
    Ok(())
}

impl Drop for RawMode {
    fn drop(&mut self) {
        let _ = tcsetattr(io::stdin(), OptionalActions::Flush, &self.before);
    }
}
