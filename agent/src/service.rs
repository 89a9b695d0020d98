//! The agent's side of the sockets of its privileged services.

use std::io::{self, BufRead as _, BufReader};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use serde::de::DeserializeOwned;

/// Reads a service's response, which is one line of JSON.
pub(crate) fn read_response<T: DeserializeOwned>(
    socket: &mut BufReader<UnixStream>,
    timeout: Duration,
) -> io::Result<T> {
    socket.get_ref().set_read_timeout(Some(timeout))?;
    let mut line = String::new();
    socket.read_line(&mut line).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => {
            io::Error::other(format!("no response within {} s", timeout.as_secs()))
        }
        _ => error,
    })?;
    Ok(serde_json::from_str(&line)?)
}
