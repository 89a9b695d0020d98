//! A store in a local or mounted directory, with one file per object.
//!
//! Agents and members run as different users. If the root directory is closed to other users, it
//! alone controls access, and its folders are writable by everyone who can reach them.

use std::fs::{self, DirBuilder, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, UNIX_EPOCH};

use novacron_atomic_file::sync_parent;
use tempfile::NamedTempFile;

use super::{ObjectInfo, ObjectStore, StoreError, check_key, check_len};

/// Holds files until they are complete. No key can name it.
const PARTIAL_FOLDER: &str = ".partial";
/// Age at which a partial file counts as left by a killed process.
const PARTIAL_AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// An [`ObjectStore`] in a directory. Writes and deletions are fsynced.
#[derive(Debug)]
pub struct DirectoryStore {
    root: PathBuf,
    /// Device and inode of the root at its first use. They change when it is unmounted.
    identity: OnceLock<(u64, u64)>,
}

impl DirectoryStore {
    /// Uses an existing directory.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into(), identity: OnceLock::new() }
    }

    /// Creates the directory with mode 0700, unless it exists.
    ///
    /// # Errors
    /// If its parent is missing or not writable.
    pub fn create(root: impl Into<PathBuf>) -> Result<Self, StoreError> {
        let root = root.into();
        if !root.is_dir() {
            let created = DirBuilder::new().mode(0o700).create(&root);
            created.and_then(|()| sync_parent(&root)).map_err(|error| classify(&root, &error))?;
        }
        Ok(Self::new(root))
    }

    /// Checks that the root is still mounted, so that an outage is not mistaken for lost objects,
    /// and no object is written to the bare mount point.
    fn check_root(&self) -> Result<Metadata, StoreError> {
        let is_same = |it: &Metadata| {
            *self.identity.get_or_init(|| (it.dev(), it.ino())) == (it.dev(), it.ino())
        };
        match fs::metadata(&self.root) {
            Ok(root) if is_same(&root) => Ok(root),
            Err(error) if error.kind() != ErrorKind::NotFound => Err(classify(&self.root, &error)),
            _ => Err(StoreError::Unavailable(format!(
                "directory {} is missing or not mounted",
                self.root.display()
            ))),
        }
    }

    /// Runs `action` on the path of `key`. Returns `None` if the path does not exist.
    fn access<T>(
        &self,
        key: &str,
        action: impl FnOnce(&Path) -> io::Result<T>,
    ) -> Result<Option<T>, StoreError> {
        check_key(key)?;
        if self.identity.get().is_none() {
            self.check_root()?;
        }
        let path = self.root.join(key);
        action(&path).map(Some).or_else(|error| match error.kind() {
            ErrorKind::NotFound => self.check_root().map(|_| None),
            ErrorKind::UnexpectedEof => Err(StoreError::Truncated(key.to_owned())),
            _ => Err(classify(&path, &error)),
        })
    }

    fn write(&self, key: &str, bytes: &[u8], folder_mode: u32) -> io::Result<()> {
        let folders = key.match_indices('/').map(|(end, _)| &key[..end]);
        for folder in folders.chain([PARTIAL_FOLDER]).map(|folder| self.root.join(folder)) {
            match fs::create_dir(&folder) {
                Ok(()) => {
                    // Some file systems, such as SMB, have fixed modes.
                    let _ = fs::set_permissions(&folder, Permissions::from_mode(folder_mode));
                    sync_parent(&folder)?;
                }
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        }
        let partial = NamedTempFile::new_in(self.root.join(PARTIAL_FOLDER))?;
        let (mut file, path) = (partial.as_file(), self.root.join(key));
        let _ = file.set_permissions(Permissions::from_mode(0o644));
        file.write_all(bytes)?;
        file.sync_all()?;
        partial.persist(&path)?;
        sync_parent(&path)
    }

    fn remove_old_partial_files(&self) {
        let folder = self.root.join(PARTIAL_FOLDER);
        if folder.is_symlink() {
            return;
        }
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let modified = entry.metadata().and_then(|it| it.modified());
            if modified.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > PARTIAL_AGE_MAX)) {
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

impl ObjectStore for DirectoryStore {
    fn put(&self, key: &str, bytes: &[u8]) -> Result<(), StoreError> {
        check_key(key)?;
        let is_open_to_others = self.check_root()?.mode() & 0o001 != 0;
        let written = self.write(key, bytes, if is_open_to_others { 0o755 } else { 0o777 });
        written.map_err(|error| classify(&self.root.join(key), &error))
    }

    fn get(&self, key: &str) -> Result<Vec<u8>, StoreError> {
        check_len(key, self.size(key)?.unwrap_or(0))?;
        self.access(key, |path| fs::read(path))?.ok_or_else(|| StoreError::NotFound(key.to_owned()))
    }

    fn get_range(&self, key: &str, offset: u64, len: usize) -> Result<Vec<u8>, StoreError> {
        check_len(key, len as u64)?;
        let mut bytes = vec![0; len];
        let read = self.access(key, |path| File::open(path)?.read_exact_at(&mut bytes, offset))?;
        read.map(|()| bytes).ok_or_else(|| StoreError::NotFound(key.to_owned()))
    }

    fn size(&self, key: &str) -> Result<Option<u64>, StoreError> {
        // Opening the file makes an NFS client revalidate its cached attributes.
        self.access(key, |path| Ok(File::open(path)?.metadata()?.len()))
    }

    fn list(&self, folder: &str) -> Result<Vec<ObjectInfo>, StoreError> {
        self.remove_old_partial_files();
        let mut folders = vec![folder.trim_end_matches('/').to_owned()];
        let mut objects = Vec::new();
        while let Some(folder) = folders.pop() {
            for entry in self.access(&folder, |path| fs::read_dir(path))?.into_iter().flatten() {
                let entry = entry.map_err(|error| classify(&self.root, &error))?;
                let key = format!("{folder}/{}", entry.file_name().to_string_lossy());
                // File servers add entries of their own, such as `.nfs0001` and `@eaDir`.
                if check_key(&key).is_err() {
                    continue;
                }
                match self.access(&key, |_| entry.metadata())? {
                    Some(found) if found.is_dir() => folders.push(key),
                    Some(found) => {
                        let modified = found.modified().unwrap_or(UNIX_EPOCH);
                        let modified = modified.duration_since(UNIX_EPOCH).unwrap_or_default();
                        let modified_ms = modified.as_millis() as u64;
                        objects.push(ObjectInfo { key, size: found.len(), modified_ms });
                    }
                    None => {}
                }
            }
        }
        Ok(objects)
    }

    fn delete(&self, key: &str) -> Result<(), StoreError> {
        self.access(key, |path| fs::remove_file(path).and_then(|()| sync_parent(path))).map(drop)
    }
}

fn classify(path: &Path, error: &io::Error) -> StoreError {
    let detail = format!("{}: {error}", path.display());
    match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => StoreError::Full(detail),
        ErrorKind::PermissionDenied => StoreError::Denied(detail),
        ErrorKind::ReadOnlyFilesystem => {
            StoreError::Denied(format!("{detail}; add the directory to the unit's ReadWritePaths="))
        }
        ErrorKind::NotADirectory | ErrorKind::IsADirectory | ErrorKind::AlreadyExists => {
            StoreError::Other(detail)
        }
        _ => StoreError::Unavailable(detail),
    }
}
