//! A backup that is being written: it has its name only once it is whole.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// A file under another name, for its owner alone. Dropped before [`Self::keep`], it is removed.
#[derive(Debug)]
pub struct Draft {
    path: PathBuf,
    wanted: PathBuf,
}

impl Draft {
    /// Begins the file that is to be `wanted`.
    pub fn create(wanted: &Path) -> io::Result<(Self, File)> {
        let mut name = wanted.as_os_str().to_owned();
        name.push(".partial");
        let draft = Self { path: name.into(), wanted: wanted.to_owned() };
        match fs::remove_file(&draft.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&draft.path)?;
        Ok((draft, file))
    }

    /// Gives the file its name, for good. Whatever had that name before is replaced only now.
    pub fn keep(self, file: &File) -> io::Result<()> {
        file.sync_all()?;
        fs::rename(&self.path, &self.wanted)?;
        let parent = self.wanted.parent().filter(|dir| !dir.as_os_str().is_empty());
        File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // It is not there any more when it was kept.
        let _ = fs::remove_file(&self.path);
    }
}
