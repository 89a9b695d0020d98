//! Symlinks to the files of adopted domains.
//!
//! A disk's format must not be probed, because a guest can write a qcow2 header to a raw disk. The
//! link to a raw disk therefore points to a second link, whose extension records the format. The
//! record survives when the first link is renamed to become a volume or another VM's disk.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use novacron_protocol::Digest;

use crate::files;

const RAW_EXTENSION: &str = "novacron-raw";

/// Image format of a writable disk. NovaCron itself creates only qcow2 disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskFormat {
    Qcow2,
    Raw,
}

impl DiskFormat {
    /// Returns the name that libvirt and QEMU use.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Qcow2 => "qcow2",
            Self::Raw => "raw",
        }
    }
}

/// Returns the file that QEMU opens for the disk at `path`, and its format.
pub fn resolve(path: &Path) -> (PathBuf, DiskFormat) {
    match fs::read_link(path) {
        Ok(marker) if marker.extension().is_some_and(|it| it == RAW_EXTENSION) => {
            (fs::read_link(&marker).unwrap_or(marker), DiskFormat::Raw)
        }
        Ok(file) => (file, DiskFormat::Qcow2),
        Err(_) => (path.to_owned(), DiskFormat::Qcow2),
    }
}

/// Creates the link in `dir` that marks `file` as raw, and returns its path. Idempotent.
pub(crate) fn mark_raw(dir: &Path, file: &str) -> io::Result<PathBuf> {
    let marker = dir.join(format!("{}.{RAW_EXTENSION}", Digest::of(file.as_bytes())));
    files::make_dir(dir)?;
    if !marker.is_symlink() {
        symlink(file, &marker)?;
    }
    fs::File::open(dir)?.sync_all()?;
    Ok(marker)
}

/// If `path` is a symlink, replaces it with a copy of its target. Removes a dangling link.
pub(crate) fn replace_with_copy(path: &Path) -> io::Result<()> {
    if !path.is_symlink() {
        return Ok(());
    }
    let Some(content) = files::optional(fs::read(path))? else { return files::remove(path) };
    files::replace(path, &content, files::Fsync::Yes)?;
    files::restrict_access(path);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_is_independent_of_the_linked_file() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("file"), dir.path().join("link"));
        symlink(&file, &link).unwrap();
        replace_with_copy(&link).unwrap();
        assert!(!link.is_symlink() && !link.exists());
        symlink(&file, &link).unwrap();
        for content in ["first", "later"] {
            fs::write(&file, content).unwrap();
            replace_with_copy(&link).unwrap();
            assert_eq!(fs::read(&link).unwrap(), b"first");
        }
    }
}
