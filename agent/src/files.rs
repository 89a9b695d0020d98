//! Atomic file replacement and idempotent removal.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use rustix::fs::XattrFlags;

/// Whether a write is fsynced so that it survives a power loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fsync {
    Yes,
    No,
}

/// The ACL `u::rw-,u:0:rw-,g::---,m::rw-,o::---` in Linux's xattr encoding (`posix_acl_xattr.h`):
/// version 2, then the tag, permissions and id of each entry.
const OWNER_AND_ROOT: [u8; 44] = [
    2, 0, 0, 0, 1, 0, 6, 0, 255, 255, 255, 255, 2, 0, 6, 0, 0, 0, 0, 0, 4, 0, 0, 0, 255, 255, 255,
    255, 16, 0, 6, 0, 255, 255, 255, 255, 32, 0, 0, 0, 255, 255, 255, 255,
];

/// Atomically replaces `path` with a mode 0600 file holding `content`.
///
/// # Errors
/// If writing, syncing or renaming fails.
pub fn replace(path: &Path, content: &[u8], sync: Fsync) -> io::Result<()> {
    let temp_path = path.with_extension("draft");
    let mut file =
        File::options().write(true).create(true).truncate(true).mode(0o600).open(&temp_path)?;
    file.write_all(content)?;
    if sync == Fsync::Yes {
        file.sync_all()?;
    }
    drop(file);
    publish(&temp_path, path, sync)
}

/// Renames a finished temporary file to `path`.
///
/// # Errors
/// If the rename or the directory fsync fails.
pub fn publish(temp_path: &Path, path: &Path, sync: Fsync) -> io::Result<()> {
    fs::rename(temp_path, path)?;
    match (sync, path.parent()) {
        (Fsync::Yes, Some(dir)) => File::open(dir)?.sync_all(),
        _ => Ok(()),
    }
}

/// Restricts a guest's file to its owner and root. This needs an ACL: libvirt chowns the file to
/// QEMU's user, and mode 0600 would lock out an agent that runs as root without capabilities.
pub fn restrict_access(path: &Path) {
    // On a file system without ACLs, the file keeps its original mode.
    let _ =
        rustix::fs::setxattr(path, "system.posix_acl_access", &OWNER_AND_ROOT, XattrFlags::empty());
}

/// Removes a file if it exists.
///
/// # Errors
/// Any I/O error other than `NotFound`.
pub fn remove(path: &Path) -> io::Result<()> {
    unless_missing(fs::remove_file(path))
}

/// Removes a directory tree if it exists.
///
/// # Errors
/// Any I/O error other than `NotFound`.
pub fn remove_all(dir: &Path) -> io::Result<()> {
    unless_missing(fs::remove_dir_all(dir))
}

fn unless_missing(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn other_users_cannot_read_agent_or_guest_files() {
        let dir = tempfile::tempdir().unwrap();
        let (ours, disk) = (dir.path().join("ours"), dir.path().join("disk"));
        let others = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o007;
        replace(&ours, b"secret", Fsync::No).unwrap();
        assert_eq!(others(&ours), 0);
        fs::write(&disk, b"as qemu-img makes it").unwrap();
        fs::set_permissions(&disk, fs::Permissions::from_mode(0o644)).unwrap();
        restrict_access(&disk);
        let mut list = [0; 64];
        match rustix::fs::getxattr(&disk, "system.posix_acl_access", &mut list) {
            Ok(len) => {
                assert_eq!(list[..len], OWNER_AND_ROOT);
                assert_eq!(others(&disk), 0);
            }
            Err(error) => eprintln!("this file system does not support ACLs: {error}"),
        }
    }
}
