//! Atomic file replacement: readers see the old content or the new, never a partial file.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use tempfile::TempPath;

/// Whether a write is fsynced, so that it survives a power loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fsync {
    Yes,
    No,
}

/// A temporary file that replaces its target on [`Self::commit`], and is deleted if dropped before.
///
/// The file is named `<target>.<random>.partial` and has mode 0600.
#[derive(Debug)]
pub struct AtomicFile {
    temp: TempPath,
    target: PathBuf,
}

impl AtomicFile {
    /// Creates a temporary file next to `target` and opens it for writing.
    ///
    /// # Errors
    /// If the directory of `target` is missing or not writable.
    pub fn create(target: &Path) -> io::Result<(Self, File)> {
        let mut prefix = target.file_name().unwrap_or_default().to_owned();
        prefix.push(".");
        let temp =
            tempfile::Builder::new().prefix(&prefix).suffix(".partial").tempfile_in(parent(target));
        let (file, temp) = temp?.into_parts();
        Ok((Self { temp, target: target.to_owned() }, file))
    }

    /// Renames the file to its target. `file` is the handle that [`Self::create`] returned.
    ///
    /// # Errors
    /// If an fsync or the rename fails.
    pub fn commit(self, file: &File, fsync: Fsync) -> io::Result<()> {
        // Fsync first, because the rename must not expose a partial file after a power loss.
        if fsync == Fsync::Yes {
            file.sync_all()?;
        }
        self.temp.persist(&self.target)?;
        if fsync == Fsync::Yes { sync_parent(&self.target) } else { Ok(()) }
    }
}

/// Atomically replaces `path` with a mode 0600 file that holds `content`.
///
/// # Errors
/// If the file cannot be written, fsynced or renamed.
pub fn replace(path: &Path, content: &[u8], fsync: Fsync) -> io::Result<()> {
    let (pending, mut file) = AtomicFile::create(path)?;
    file.write_all(content)?;
    pending.commit(&file, fsync)
}

/// Renames `from` to `to` and fsyncs the directory of `to`.
///
/// # Errors
/// If the rename or the fsync fails.
pub fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_parent(to)
}

/// Fsyncs the directory of `path`, which makes the file's creation, renaming or removal durable.
///
/// # Errors
/// If the directory cannot be opened or fsynced.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(parent(path))?.sync_all()
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn target_changes_only_on_commit_and_no_temporary_file_remains() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        fs::write(&path, "old").unwrap();
        let (abandoned, mut file) = AtomicFile::create(&path).unwrap();
        file.write_all(b"partial").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"old");

        replace(&path, b"new", Fsync::Yes).unwrap();
        drop(abandoned);
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
