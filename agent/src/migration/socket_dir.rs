//! The directory for the Unix sockets of one migration.
//!
//! libvirt passes the same socket paths to both hosts. QEMU runs as a separate user and must create
//! sockets, so the directory is world-writable; it is protected by a random name in a parent that
//! cannot be listed.

use crate::files::{DIR_MODE, share_socket_dir};
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use novacron_protocol::migration::MigrationSocket;
use tokio::net::UnixListener;

/// Directory with one subdirectory of Unix sockets per migration. Must be the same on every host.
const PARENT: &str = "/run/novacron/migrations";

/// A migration's socket directory, removed on drop.
#[derive(Debug)]
pub(super) struct SocketDir {
    dir: PathBuf,
}

impl SocketDir {
    pub(super) fn create(id: u128) -> io::Result<Self> {
        Self::create_in(Path::new(PARENT), id)
    }

    fn create_in(parent: &Path, id: u128) -> io::Result<Self> {
        fs::DirBuilder::new().recursive(true).mode(DIR_MODE).create(parent)?;
        let socket_dir = Self { dir: parent.join(format!("{id:032x}")) };
        fs::create_dir(&socket_dir.dir)?;
        share_socket_dir(&socket_dir.dir)?;
        Ok(socket_dir)
    }

    /// Removes the socket directories left by a previous agent process.
    pub(super) fn remove_all() {
        let _ = fs::remove_dir_all(PARENT);
    }

    /// Listens on `socket` for connections from this host's libvirtd or QEMU.
    pub(super) fn listen(&self, socket: MigrationSocket) -> io::Result<UnixListener> {
        let path = self.socket(socket);
        let listener = UnixListener::bind(&path)?;
        // The control socket can start the VM on the destination, so QEMU must not open it.
        let mode = if socket == MigrationSocket::Control { 0o600 } else { 0o666 };
        fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
        Ok(listener)
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn socket(&self, socket: MigrationSocket) -> PathBuf {
        self.dir.join(socket.as_str())
    }
}

impl Drop for SocketDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.dir);
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[tokio::test]
    async fn only_the_control_socket_is_closed_to_other_users() {
        let parent = tempfile::tempdir().unwrap();
        let dir = SocketDir::create_in(parent.path(), 1).unwrap();
        for socket in MigrationSocket::ALL {
            dir.listen(socket).unwrap();
            let mode = fs::metadata(dir.socket(socket)).unwrap().permissions().mode();
            assert_eq!(mode & 0o022 == 0, socket == MigrationSocket::Control, "{socket:?}");
        }
    }

    #[tokio::test]
    async fn root_without_capabilities_can_write_to_a_socket_of_qemu() {
        let parent = tempfile::tempdir().unwrap();
        let dir = SocketDir::create_in(parent.path(), 1).unwrap();
        let path = dir.socket(MigrationSocket::Disks);
        let _listener = UnixListener::bind(&path).unwrap();
        // An unprivileged process with umask 002 creates sockets with at most this mode.
        fs::set_permissions(&path, fs::Permissions::from_mode(0o775)).unwrap();
        std::os::unix::fs::chown(&path, Some(65534), Some(65534)).unwrap();
        let mut agent = Command::new("setpriv");
        agent.args(["--bounding-set=-all", "--inh-caps=-all", "test", "-w"]).arg(path);
        assert!(agent.status().unwrap().success());
    }
}
