//! Atomic creation of backup files.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// A temporary file with mode 0600, removed on drop unless [`Self::persist`] was called.
#[derive(Debug)]
pub struct PartialFile {
    path: PathBuf,
    target: PathBuf,
}

impl PartialFile {
    /// Creates `<target>.partial`, replacing any leftover file.
    ///
    /// # Errors
    /// If the file cannot be created.
    pub fn create(target: &Path) -> io::Result<(Self, File)> {
        let mut name = target.as_os_str().to_owned();
        name.push(".partial");
        let partial = Self { path: name.into(), target: target.to_owned() };
        match fs::remove_file(&partial.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let file =
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(&partial.path)?;
        Ok((partial, file))
    }

    /// Fsyncs the file and renames it over the target.
    ///
    /// # Errors
    /// If the fsync or rename fails.
    pub fn persist(self, file: &File) -> io::Result<()> {
        file.sync_all()?;
        fs::rename(&self.path, &self.target)?;
        let parent = self.target.parent().filter(|dir| !dir.as_os_str().is_empty());
        File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // After `persist` the temporary path no longer exists.
        let _ = fs::remove_file(&self.path);
    }
}
