//! The admin socket: a root-only Unix socket for managing this host's VMs while the control plane
//! is unreachable.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use novacron_protocol::wire::local::{LocalRequest, LocalResponse};
use tokio::io::{
    AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, copy_bidirectional,
};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;

use super::local_client::LocalClient;
use crate::control::rpc::OpenConsole;
use crate::files;

/// File name of the admin socket in the agent's data directory.
pub const SOCKET: &str = "local.sock";
/// Maximum size of an admin socket request in bytes; a typical one has 100. A request above the
/// limit is truncated and fails to parse.
const REQUEST_BYTES_MAX: u64 = 4 << 10;
/// Time limit per request, so that an idle client cannot block later ones.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Names the author of a request in the audit log.
const ORIGIN: &str = "with --local";

/// Binds the admin socket in `data_dir`, replacing a stale one.
///
/// # Errors
/// If the socket cannot be bound or restricted to its owner.
pub fn listen(data_dir: &Path) -> io::Result<UnixListener> {
    let path = data_dir.join(SOCKET);
    files::remove(&path)?;
    let listener = UnixListener::bind(&path)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Serves admin requests one at a time, forever.
pub(super) async fn serve(listener: UnixListener, client: LocalClient) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // Accept fails when file descriptors run out, so back off and retry.
            tokio::time::sleep(REQUEST_TIMEOUT).await;
            continue;
        };
        if let Ok(Err(error)) = timeout(REQUEST_TIMEOUT, handle_connection(stream, &client)).await {
            tracing::debug!(%error, "admin socket request failed");
        }
    }
}

async fn handle_connection(stream: UnixStream, client: &LocalClient) -> io::Result<()> {
    let mut reader = BufReader::new(stream).take(REQUEST_BYTES_MAX);
    let mut line = String::new();
    reader.read_line(&mut line).await?;
    let mut console = None;
    let response = match serde_json::from_str::<LocalRequest>(&line) {
        Ok(LocalRequest::Attach { vm, kind }) => match client.attach(vm, kind, ORIGIN).await {
            Ok((vm, opened)) => {
                console = Some(opened);
                LocalResponse::Vms(vec![vm])
            }
            Err(reason) => LocalResponse::Rejected(reason),
        },
        Ok(request) => client.send(request, ORIGIN).await,
        Err(error) => LocalResponse::Rejected(format!("invalid request: {error}")),
    };
    let mut text = serde_json::to_vec(&response).map_err(io::Error::other)?;
    text.push(b'\n');
    let mut stream = reader.into_inner();
    stream.write_all(&text).await?;
    if let Some(OpenConsole { mut socket, permit, .. }) = console {
        tokio::spawn(async move {
            // An error means that the viewer or the guest has disconnected.
            let _ = copy_bidirectional(&mut stream, &mut socket).await;
            drop(permit);
        });
    }
    Ok(())
}
