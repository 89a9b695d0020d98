//! File helpers: permissions, idempotent removal and atomic replacement.

use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;
use std::{fs, io};

pub(crate) use novacron_atomic_file::{Fsync, replace};
use rustix::fs::XattrFlags;

use crate::encryption;

/// Directory mode that lets QEMU's user open known paths but not list them.
pub const DIR_MODE: u32 = 0o711;

/// The ACL `u::rw-,u:0:rw-,g::---,m::rw-,o::---` in Linux's xattr encoding (`posix_acl_xattr.h`):
/// version 2, then the tag, permissions and id of each entry.
const OWNER_AND_ROOT: [u8; 44] = [
    2, 0, 0, 0, 1, 0, 6, 0, 255, 255, 255, 255, 2, 0, 6, 0, 0, 0, 0, 0, 4, 0, 0, 0, 255, 255, 255,
    255, 16, 0, 6, 0, 255, 255, 255, 255, 32, 0, 0, 0, 255, 255, 255, 255,
];

/// The ACL `u::rwx,u:0:rwx,g::---,m::rwx,o::---` in Linux's xattr encoding (`posix_acl_xattr.h`).
/// As a default ACL, it lets the agent connect to QEMU's sockets without `CAP_DAC_OVERRIDE`. An
/// entry for others would not: `bind` applies the umask even under a default ACL, and libvirt
/// starts QEMU with umask 002.
const SOCKET_OWNER_AND_ROOT: [u8; 44] = [
    2, 0, 0, 0, 1, 0, 7, 0, 255, 255, 255, 255, 2, 0, 7, 0, 0, 0, 0, 0, 4, 0, 0, 0, 255, 255, 255,
    255, 16, 0, 7, 0, 255, 255, 255, 255, 32, 0, 0, 0, 255, 255, 255, 255,
];

/// Creates `dir` with [`DIR_MODE`] if it does not exist. It is encrypted if its name is the id of an encrypted VM.
///
/// # Errors
/// If the directory cannot be created or encrypted.
pub fn make_dir(dir: &Path) -> io::Result<()> {
    match dir.parent().filter(|_| !dir.is_dir()).zip(encryption::owner_of(dir)) {
        Some((parent, vm)) => {
            make_plain_dir(parent).and_then(|()| encryption::create_dir(dir, vm, DIR_MODE))
        }
        None => make_plain_dir(dir),
    }
}

/// Renames `from` to `to` and fsyncs the directory of `to`. The kernel moves only encrypted files into an
/// encrypted directory, so any other is converted first.
pub(crate) fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    match (novacron_atomic_file::rename_durably(from, to), to.parent()) {
        (Err(error), Some(dir))
            if error.kind() == io::ErrorKind::CrossesDevices && encryption::is_encrypted(dir) =>
        {
            encryption::convert_for(from, dir)?;
            restrict_files(from);
            novacron_atomic_file::rename_durably(from, to)
        }
        (result, _) => result,
    }
}

/// Applies [`restrict_access`] to the file `path`, or to the files in that directory.
pub(crate) fn restrict_files(path: &Path) {
    let entries = fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
    let files = entries.chain([path.to_owned()]).filter(|it| it.is_file() && !it.is_symlink());
    files.for_each(|file| restrict_access(&file));
}

/// Like [`make_dir`], but never encrypts.
pub(crate) fn make_plain_dir(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    fs::DirBuilder::new().recursive(true).mode(DIR_MODE).create(dir)?;
    fs::set_permissions(dir, fs::Permissions::from_mode(DIR_MODE))
}

/// Makes a guest's file accessible only to its owner and root.
///
/// Mode 0600 is not enough, because libvirt makes QEMU's user the owner. The agent may be running
/// as root without `CAP_DAC_OVERRIDE`, so it needs an ACL entry to keep its access.
pub fn restrict_access(path: &Path) {
    // On a file system without ACLs, the file keeps its original mode.
    let _ =
        rustix::fs::setxattr(path, "system.posix_acl_access", &OWNER_AND_ROOT, XattrFlags::empty());
}

/// Lets QEMU's user create sockets in `dir`. The directory becomes writable by everyone, so it must
/// have a random name in a parent that cannot be listed.
pub(crate) fn share_socket_dir(dir: &Path) -> io::Result<()> {
    fs::set_permissions(dir, fs::Permissions::from_mode(0o777))?;
    // Ignore missing ACL support, which is harmless if QEMU runs as root.
    let name = "system.posix_acl_default";
    let _ = rustix::fs::setxattr(dir, name, &SOCKET_OWNER_AND_ROOT, XattrFlags::empty());
    Ok(())
}

/// Removes a file if it exists.
///
/// # Errors
/// Any I/O error other than `NotFound`.
pub fn remove(path: &Path) -> io::Result<()> {
    optional(fs::remove_file(path)).map(drop)
}

/// Removes a directory tree if it exists.
///
/// # Errors
/// Any I/O error other than `NotFound`.
pub fn remove_all(dir: &Path) -> io::Result<()> {
    optional(fs::remove_dir_all(dir)).map(drop)
}

/// Converts a `NotFound` error to `None`.
pub(crate) fn optional<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
