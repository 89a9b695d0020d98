//! `novacron vm port-forward` and `vm ssh`: reach a guest's TCP ports through the API, also behind NAT.

use std::io::{self, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::num::NonZeroU16;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::thread;

use clap::Args;
use novacron_api::vm::VmView;
use novacron_client::socket::{ConsoleSocket, SocketMessage};
use novacron_protocol::vm::VmStatus;

use super::console::{splice, wait};
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::{output, resolve};

#[derive(Debug, Args)]
pub(crate) struct SshArgs {
    /// Name or ID of the VM, optionally with a login name
    #[arg(value_name = "[USER@]VM")]
    vm: String,
    /// Connect to this port of the guest
    #[arg(long, default_value = "22", conflicts_with = "direct")]
    port: NonZeroU16,
    /// Connect to the VM's IP address, which is also the fallback if its host cannot connect to it
    #[arg(long)]
    direct: bool,
    /// Options and command to pass to ssh
    #[arg(last = true)]
    args: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct PortForwardArgs {
    /// Name or ID of the VM
    vm: String,
    /// The guest's port, after the local port if that differs; an empty local port is any free one
    #[arg(value_name = "[LOCAL:]PORT", required = true, value_parser = parse_ports)]
    ports: Vec<(u16, NonZeroU16)>,
}

fn parse_ports(text: &str) -> Result<(u16, NonZeroU16), &'static str> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    let local = if local.is_empty() { Ok(0) } else { local.parse() };
    local
        .ok()
        .zip(remote.parse().ok())
        .ok_or("expected [LOCAL:]PORT, with ports from 1 to 65535 and no address")
}

pub(super) fn forward(invocation: &Invocation, args: &PortForwardArgs) -> CliResult {
    let client = invocation.client()?;
    let vm = resolve::find::<VmView>(client, &args.vm)?.view;
    let mut listeners = Vec::new();
    for &(local, remote) in &args.ports {
        let listener = listen(local)?;
        let line =
            format!("forwarding {} to port {remote} of {}\n", listener.local_addr()?, vm.meta.name);
        invocation.output.text(&line)?;
        listeners.push((listener, route(&vm, remote)));
    }
    thread::scope(|threads| {
        for (listener, route) in &listeners {
            threads.spawn(move || {
                for local in listener.incoming().flatten() {
                    threads.spawn(move || match client.connect(route) {
                        Ok(socket) => serve(&local, socket),
                        Err(error) => output::note(&CliError::from(error).to_string()),
                    });
                }
            });
        }
    });
    Ok(())
}

pub(super) fn ssh(invocation: &Invocation, args: &SshArgs) -> CliResult {
    let (user, vm) = args.vm.rsplit_once('@').unwrap_or(("", &args.vm));
    let client = invocation.client()?;
    let vm = resolve::find::<VmView>(client, vm)?.view;
    let failure =
        |why: &str| CliError::new(format!("cannot connect to VM {}: {why}", vm.meta.name));
    if !matches!(vm.state, VmStatus::Running | VmStatus::Unknown) {
        return Err(failure(&format!("it is {}", vm.state)));
    }
    let mut ssh = Command::new("ssh");
    // Tie the host key to the VM, because a guest can claim the address of another machine.
    ssh.arg(format!("-oHostKeyAlias=novacron-{}", vm.meta.id));
    if !user.is_empty() {
        ssh.args(["-l", user]);
    }
    let cannot_run = |error: io::Error| failure(&format!("cannot run ssh: {error}"));
    match (!args.direct).then(|| client.connect(&route(&vm, args.port))) {
        Some(Ok(socket)) => {
            let listener = listen(0)?;
            let port = listener.local_addr()?.port();
            thread::spawn(move || {
                listener.accept().map(|(local, _)| (drop(listener), serve(&local, socket)))
            });
            ssh.args(["-p", &port.to_string(), "127.0.0.1"]).args(&args.args);
            return match ssh.status().map_err(cannot_run)?.code().map(u8::try_from) {
                Some(Ok(0)) => Ok(()),
                code => Err(CliError::exit_with(code.and_then(Result::ok).unwrap_or(u8::MAX))),
            };
        }
        Some(Err(error)) if !vm.addresses.is_empty() => {
            output::note(&format!("{}; trying the VM's address", CliError::from(error)));
        }
        Some(Err(_)) | None => {}
    }
    let Some(address) = vm.addresses.first() else {
        return Err(failure("its IP address is unknown")
            .hint("wait until it has booted, or install qemu-guest-agent in it"));
    };
    if args.port.get() != 22 {
        ssh.arg(format!("-p{}", args.port));
    }
    Err(cannot_run(ssh.arg(address.to_string()).args(&args.args).exec()))
}

fn route(vm: &VmView, port: NonZeroU16) -> String {
    format!("/vms/{}/tcp?port={port}", vm.meta.id)
}

fn listen(port: u16) -> CliResult<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .map_err(|error| CliError::new(format!("cannot listen on port {port}: {error}")))
}

/// Copies bytes in both directions until the guest closes the connection, and reports any other end.
fn serve(mut local: &TcpStream, mut socket: ConsoleSocket) {
    let mut copy = || -> CliResult<String> {
        local.set_nodelay(true)?;
        if let Some(reason) = splice(local, &mut local, &mut socket)? {
            return Ok(reason);
        }
        // The client has stopped sending, but may still wait for a response.
        socket.send(&[])?;
        loop {
            match socket.try_recv()? {
                Some(SocketMessage::Closed(reason)) => return Ok(reason),
                Some(SocketMessage::Bytes(bytes)) if local.write_all(&bytes).is_err() => {
                    return Ok(String::new());
                }
                Some(SocketMessage::Bytes(_)) => {}
                None => drop(wait(&socket, &socket)?),
            }
        }
    };
    let reason = copy().unwrap_or_else(|error| error.to_string());
    if !reason.is_empty() {
        output::note(&format!("the connection was closed: {reason}"));
    }
    let _ = local.shutdown(Shutdown::Both);
}
