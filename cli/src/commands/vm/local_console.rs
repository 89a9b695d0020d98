//! `novacron --local vm console` and `vm vnc`: relay a guest's console over the agent's admin
//! socket.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;

use novacron_protocol::vm::ConsoleKind;
use novacron_protocol::wire::local::{LocalRequest, LocalResponse};

use super::console::{RawMode, TerminalInput, wait};
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output;

/// Attaches the terminal to a guest's serial console.
pub(super) fn serial(socket: &Path, vm: &str) -> CliResult {
    let guest = attach(socket, vm, ConsoleKind::Serial)?;
    output::note(&format!("connected to {vm}; press Enter for a prompt and Ctrl-] to disconnect"));
    let raw = RawMode::begin()?;
    let (stdin, mut stdout) = (io::stdin().lock(), io::stdout().lock());
    let ended = splice(TerminalInput(stdin), &mut stdout, guest);
    drop(raw);
    let _ = writeln!(stdout);
    ended
}

/// Serves a guest's VNC display on a loopback port, to one viewer at a time.
pub(super) fn vnc(invocation: &Invocation, socket: &Path, vm: &str, port: u16) -> CliResult {
    // Fail early if the VM has no display.
    drop(attach(socket, vm, ConsoleKind::Vnc)?);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .map_err(|error| CliError::new(format!("cannot listen on port {port}: {error}")))?;
    let port = listener.local_addr()?.port();
    invocation.output.text(&format!(
        "VNC display of {vm} is at 127.0.0.1:{port}; connect with `vncviewer 127.0.0.1::{port}`\n"
    ))?;
    for viewer in listener.incoming() {
        let viewer = viewer?;
        let guest = attach(socket, vm, ConsoleKind::Vnc);
        if let Err(failure) = guest.and_then(|guest| splice(&viewer, &mut &viewer, guest)) {
            output::note(&failure.to_string());
        }
    }
    Ok(())
}

/// Returns a connection that carries the console's bytes.
fn attach(socket: &Path, vm: &str, kind: ConsoleKind) -> CliResult<UnixStream> {
    let request = LocalRequest::Attach { vm: vm.to_owned(), kind };
    match handshake(socket, &request) {
        Ok((_, LocalResponse::Rejected(reason))) => Err(CliError::new(reason)),
        Ok((stream, _)) => Ok(stream),
        Err(error) => Err(CliError::new(format!(
            "cannot open a console through the agent at {}: {error}",
            socket.display()
        ))
        .hint("run the command as root on the host, and check that `systemctl status novacron-agent` says `running`, not `locked`")),
    }
}

fn handshake(socket: &Path, request: &LocalRequest) -> io::Result<(UnixStream, LocalResponse)> {
    let mut stream = UnixStream::connect(socket)?;
    let mut line = serde_json::to_vec(request)?;
    line.push(b'\n');
    stream.write_all(&line)?;
    // A buffered reader would take bytes of the console too.
    let (mut response, mut byte) = (Vec::new(), [0_u8]);
    while byte != *b"\n" {
        stream.read_exact(&mut byte)?;
        response.push(byte[0]);
    }
    Ok((stream, serde_json::from_slice(&response)?))
}

/// Relays bytes until either side closes. Fails if the guest's side did.
fn splice(mut input: impl Read + AsFd, out: &mut impl Write, mut guest: UnixStream) -> CliResult {
    let mut buffer = [0; 16 << 10];
    loop {
        let (has_input, has_output) = wait(&input, &guest)?;
        if has_input {
            let Ok(len @ 1..) = input.read(&mut buffer) else { return Ok(()) };
            guest.write_all(&buffer[..len])?;
        }
        if has_output {
            let Ok(len @ 1..) = guest.read(&mut buffer) else {
                return Err(CliError::new("the console was closed: the VM or the agent stopped"));
            };
            if out.write_all(&buffer[..len]).and_then(|()| out.flush()).is_err() {
                return Ok(());
            }
        }
    }
}
