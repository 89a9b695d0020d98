//! A read-only NBD server for one disk of a backup, on a Unix socket.

use std::io::{self, Read, Seek, SeekFrom, Write};
use std::net::Shutdown;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Instant;
use std::{fs, thread};

use novacron_repository::{DiskReader, DiskSource as _};
use parking_lot::Mutex;
use uuid::Uuid;

use crate::disk::{StorageError, StorageResult, qemu_img};
use crate::files;

const SOCKET_DIR: &str = "/run/novacron/restores";
/// The only export name that nbd 0.3 lists. QEMU refuses to use a name that is not listed.
const EXPORT: &str = "rustnbd";

/// Returns the socket path for a new export. QEMU runs as a separate user, so the socket is
/// protected only by its random name in a directory that cannot be listed.
pub(crate) fn new_socket() -> PathBuf {
    Path::new(SOCKET_DIR).join(Uuid::new_v4().to_string())
}

/// Returns the name of an export as a backing file.
pub(super) fn uri(socket: &Path) -> String {
    format!("nbd+unix:///{EXPORT}?socket={}", socket.display())
}

/// Returns the socket in the backing file name of `overlay`, or a new one if it has none.
pub(super) fn socket_of(overlay: &Path) -> StorageResult<PathBuf> {
    let info = qemu_img::query(&["info", "--force-share"], overlay)?;
    let Some(uri) = info["backing-filename"].as_str() else { return Ok(new_socket()) };
    // QEMU can rewrite the header, so only the socket's name is trusted.
    let id: Uuid = uri.rsplit('/').next().and_then(|name| name.parse().ok()).ok_or_else(|| {
        StorageError::Refused("a restored disk has an unknown backing file".to_owned())
    })?;
    Ok(Path::new(SOCKET_DIR).join(id.to_string()))
}

/// Serves a disk until it is dropped.
#[derive(Debug)]
pub(super) struct DiskServer {
    pub(super) socket: PathBuf,
    listener: UnixListener,
    pub(super) state: Arc<Mutex<ServerState>>,
}

/// The data that a [`DiskServer`] serves, and the outcome of recent reads.
#[derive(Debug)]
pub(super) struct ServerState {
    pub(super) reader: Arc<DiskReader>,
    pub(super) read_at: Instant,
    /// The latest read error, until it is reported.
    pub(super) error: Option<io::Error>,
}

impl DiskServer {
    pub(super) fn start(socket: PathBuf, reader: DiskReader) -> io::Result<Self> {
        socket.parent().map_or(Ok(()), files::make_dir)?;
        files::remove(&socket)?;
        let listener = UnixListener::bind(&socket)?;
        fs::set_permissions(&socket, fs::Permissions::from_mode(0o666))?;
        let state = ServerState { reader: Arc::new(reader), read_at: Instant::now(), error: None };
        let server = Self { socket, listener, state: Arc::new(Mutex::new(state)) };
        let (listener, state) = (server.listener.try_clone()?, Arc::clone(&server.state));
        thread::Builder::new().name("nbd".to_owned()).spawn(move || accept(&listener, &state))?;
        Ok(server)
    }
}

impl Drop for DiskServer {
    fn drop(&mut self) {
        let _ = rustix::net::shutdown(&self.listener, rustix::net::Shutdown::Both);
        let _ = fs::remove_file(&self.socket);
    }
}

/// Maximum number of connections: those of QEMU and of a few `qemu-img` commands.
const CLIENTS_MAX: usize = 8;

/// Serves clients until the listener is shut down.
fn accept(listener: &UnixListener, state: &Mutex<ServerState>) {
    thread::scope(|scope| {
        let mut clients: Vec<Weak<UnixStream>> = Vec::new();
        while let Ok((stream, _)) = listener.accept() {
            clients.retain(|client| client.strong_count() > 0);
            if clients.len() < CLIENTS_MAX {
                let stream = Arc::new(stream);
                clients.push(Arc::downgrade(&stream));
                // Any error closes the connection, and QEMU then reconnects.
                let _ = thread::Builder::new().spawn_scoped(scope, move || serve(&stream, state));
            }
        }
        for client in clients.iter().filter_map(Weak::upgrade) {
            let _ = client.shutdown(Shutdown::Both);
        }
    });
}

fn serve(stream: &UnixStream, state: &Mutex<ServerState>) -> io::Result<()> {
    let size = state.lock().reader.size();
    let export = nbd::Export::<()> { size, readonly: true, ..nbd::Export::default() };
    nbd::server::handshake(stream, |_| Ok(export))?;
    nbd::server::transmission(stream, ExportCursor { state, position: 0 })
}

/// The disk as the file-like object that the NBD library needs.
struct ExportCursor<'a> {
    state: &'a Mutex<ServerState>,
    position: u64,
}

impl Read for ExportCursor<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let reader = Arc::clone(&self.state.lock().reader);
        let result = reader.read_at(self.position, buffer);
        let mut state = self.state.lock();
        state.read_at = Instant::now();
        if let Err(error) = result {
            state.error = Some(error);
            return Err(io::ErrorKind::Other.into());
        }
        self.position += buffer.len() as u64;
        Ok(buffer.len())
    }
}

impl Seek for ExportCursor<'_> {
    fn seek(&mut self, target: SeekFrom) -> io::Result<u64> {
        let SeekFrom::Start(position) = target else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        self.position = position;
        Ok(position)
    }
}

impl Write for ExportCursor<'_> {
    fn write(&mut self, _: &[u8]) -> io::Result<usize> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
