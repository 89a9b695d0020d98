//! The directory for the Unix sockets of one migration.
//!
//! libvirt passes the same socket paths to both hosts. QEMU runs as a separate user and must create
//! sockets, so the directory is world-writable; it is protected by a random name in a parent that
//! cannot be listed.

use crate::files::DIR_MODE;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use novacron_protocol::migration::MigrationSocket;
use rustix::fs::XattrFlags;

/// Directory with one subdirectory of Unix sockets per migration. Must be the same on every host.
const PARENT: &str = "/run/novacron/migrations";
const SOCKET_DIR_MODE: u32 = 0o777;
/// The ACL `u::rwx,g::rwx,o::rwx` in Linux's xattr encoding (`posix_acl_xattr.h`). As a default
/// ACL, it makes new sockets accessible regardless of their creator's umask.
const OPEN_TO_ALL: [u8; 28] = [
    2, 0, 0, 0, 1, 0, 7, 0, 255, 255, 255, 255, 4, 0, 7, 0, 255, 255, 255, 255, 32, 0, 7, 0, 255,
    255, 255, 255,
];

/// A migration's socket directory, removed on drop.
#[derive(Debug)]
pub(super) struct SocketDir {
    dir: PathBuf,
}

impl SocketDir {
    pub(super) fn create(id: u128) -> io::Result<Self> {
        let parent = Path::new(PARENT);
        fs::DirBuilder::new().recursive(true).mode(DIR_MODE).create(parent)?;
        let socket_dir = Self { dir: parent.join(format!("{id:032x}")) };
        fs::create_dir(&socket_dir.dir)?;
        // Set the mode explicitly to bypass the umask.
        fs::set_permissions(&socket_dir.dir, fs::Permissions::from_mode(SOCKET_DIR_MODE))?;
        // Ignore missing ACL support, which is harmless if QEMU runs as root.
        let _ = rustix::fs::setxattr(
            &socket_dir.dir,
            "system.posix_acl_default",
            &OPEN_TO_ALL,
            XattrFlags::empty(),
        );
        Ok(socket_dir)
    }

    /// Removes the socket directories left by a previous agent process.
    pub(super) fn remove_all() {
        let _ = fs::remove_dir_all(PARENT);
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
