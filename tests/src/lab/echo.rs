//! One TCP connection to a guest's echo server through the API, as a stand-in for someone at a console.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::Lab;

/// Sends each byte of its input to the port in its argument, and prints the echo. Gives up after a minute.
const CLIENT: &str = "
import os, socket, sys
guest = socket.create_connection(('127.0.0.1', int(sys.argv[1])), 60)
while byte := os.read(0, 1):
    guest.send(byte)
    os.write(1, guest.recv(1) or sys.exit(1))";

/// The open connection. It is never reopened.
#[derive(Debug)]
pub struct EchoSession {
    forwarder: Child,
    client: Child,
}

impl EchoSession {
    /// Connects to port 7 of `vm`.
    ///
    /// # Errors
    /// If `vm port-forward` or Python cannot be started.
    pub fn open(lab: &Lab, vm: &str) -> Result<Self> {
        let mut command = lab.cli().command(&["vm", "port-forward", vm, ":7"]);
        let (mut forwarder, mut line) = (command.stdout(Stdio::piped()).spawn()?, String::new());
        BufReader::new(forwarder.stdout.as_mut().context("no output")?).read_line(&mut line)?;
        let port = line.split([' ', ':']).nth(2).context("no port")?;
        let mut command = Command::new("ip");
        command.args(["netns", "exec", lab.network.net.name(), "python3", "-c", CLIENT, port]);
        Ok(Self {
            forwarder,
            client: command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?,
        })
    }

    /// Sends one byte, and returns the time until its echo.
    ///
    /// # Errors
    /// If the connection has ended.
    pub fn round_trip(&mut self) -> Result<Duration> {
        let sent = Instant::now();
        self.client.stdin.as_mut().context("no input")?.write_all(b".")?;
        let output = self.client.stdout.as_mut().context("no output")?;
        output.read_exact(&mut [0]).context("the connection to the guest has ended")?;
        Ok(sent.elapsed())
    }
}

impl Drop for EchoSession {
    fn drop(&mut self) {
        for child in [&mut self.client, &mut self.forwarder] {
            // It may have exited.
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}
