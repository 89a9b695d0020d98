//! Storage pool directories and their mount state.
//!
//! A mount point looks empty while its file system is unmounted, so the agent could mistakenly
//! create blank VM disks there. To prevent this, the agent creates a `.novacron` marker in each
//! storage directory on first use. It also keeps a list of these directories. A listed directory
//! without its marker counts as unmounted.
//!
//! A network file system can also hang, blocking every thread that touches it. The marker is
//! therefore checked on a separate thread with a timeout, so a hang affects only the VMs in that
//! pool.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;
use std::{fs, io, iter, thread};

use novacron_protocol::Name;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::disk::{StorageError, StorageResult};
use crate::watched;
use crate::{blocking, files};

/// The directories that hold VM disks.
#[derive(Debug)]
pub struct StoragePools {
    /// Directory for disks that are in no pool.
    default_dir: PathBuf,
    pools: BTreeMap<Name, PathBuf>,
    list: PathBuf,
    marked: Mutex<BTreeSet<PathBuf>>,
    /// Paths on hung file systems: an access timed out and its thread is still blocked.
    hung: Arc<Mutex<BTreeSet<PathBuf>>>,
    /// Storage directories that were mounted at the last check.
    mounted: watch::Sender<Vec<PathBuf>>,
}

/// Result of checking a storage directory for the `.novacron` marker, which shows that its file
/// system is mounted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MountState {
    Marked,
    Unmarked,
    /// The file system does not respond.
    Hung,
}

/// Name of the file that lists the storage directories used so far, one per line.
const LIST: &str = "disk-dirs";
/// Name of the subdirectory whose presence shows that a storage directory is mounted.
const MARKER: &str = ".novacron";
/// Time allowed for a file system to respond. A busy file server can take seconds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks of which storage directories are mounted.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

impl StoragePools {
    /// Opens the storage pools, loading the list of previously used directories from `data_dir`.
    ///
    /// # Errors
    /// If the list exists but cannot be read.
    pub fn open(
        data_dir: &Path,
        default_dir: PathBuf,
        pools: BTreeMap<Name, PathBuf>,
    ) -> io::Result<Self> {
        let list = data_dir.join(LIST);
        let text = files::optional(fs::read_to_string(&list))?.unwrap_or_default();
        let marked = Mutex::new(text.lines().map(PathBuf::from).collect());
        let mounted = watch::Sender::default();
        let dirs = Self { default_dir, pools, list, marked, hung: Arc::default(), mounted };
        dirs.mounted.send_replace(dirs.mounted_dirs());
        Ok(dirs)
    }

    /// Returns the default storage directory. It holds all VM files except disks assigned to a
    /// storage pool.
    pub fn default_dir(&self) -> &Path {
        &self.default_dir
    }

    /// Returns all configured pools, mounted or not.
    pub fn pools(&self) -> impl Iterator<Item = (&Name, &Path)> {
        self.pools.iter().map(|(name, dir)| (name, dir.as_path()))
    }

    /// Returns the directory of `pool`, mounted or not, or [`Self::default_dir`] for `None`.
    ///
    /// # Errors
    /// If the pool is not configured.
    pub fn of(&self, pool: Option<&Name>) -> StorageResult<&Path> {
        let Some(name) = pool else { return Ok(&self.default_dir) };
        let missing = || StorageError::Refused(format!("this host has no pool {name}"));
        self.pools.get(name).map(PathBuf::as_path).ok_or_else(missing)
    }

    /// Returns the mounted storage directories with their pool names (`None` for the default one).
    pub fn mounted(&self) -> impl Iterator<Item = (Option<&Name>, &Path)> {
        let pools = self.pools().map(|(name, dir)| (Some(name), dir));
        iter::once((None, self.default_dir())).chain(pools).filter(|(_, dir)| self.is_mounted(dir))
    }

    /// Whether the storage directory `dir` is mounted, as shown by the `.novacron` marker in it. A
    /// directory that was never used has no marker yet and is assumed to be mounted.
    pub fn is_mounted(&self, dir: &Path) -> bool {
        match self.check_marker(dir) {
            MountState::Marked => true,
            MountState::Unmarked => !self.marked.lock().contains(dir),
            MountState::Hung => false,
        }
    }

    /// Returns the directory of `pool`, creating its `.novacron` mount marker on first use.
    ///
    /// # Errors
    /// If the pool is not configured, or its file system is unmounted, replaced or hung.
    pub fn require_mounted(&self, pool: Option<&Name>) -> StorageResult<&Path> {
        let dir = self.of(pool)?;
        let shown = dir.display();
        let mount_state = self.check_marker(dir);
        let mut marked = self.marked.lock();
        match (mount_state, marked.contains(dir)) {
            (MountState::Marked, true) => return Ok(dir),
            (MountState::Unmarked, true) => {
                let mark = dir.join(MARKER);
                let text = format!(
                    "cannot access the disks in {shown}: its file system is not mounted. Mount it. \
                     To use the directory as an empty pool instead, run: mkdir {}",
                    mark.display()
                );
                return Err(StorageError::Unavailable(text));
            }
            (MountState::Hung, _) => {
                let text = format!(
                    "cannot access the disks in {shown}: its file system does not respond. If \
                     it is permanently lost, run: umount --force --lazy {shown}"
                );
                return Err(StorageError::Unavailable(text));
            }
            (_, false) => {}
        }
        let noted = (|| {
            fs::create_dir_all(dir.join(MARKER))?;
            marked.insert(dir.to_owned());
            let lines = marked.iter().map(|dir| format!("{}\n", dir.display()));
            files::replace(&self.list, lines.collect::<String>().as_bytes(), files::Fsync::Yes)
        })();
        noted.map(|()| dir).map_err(|error| {
            marked.remove(dir);
            StorageError::Unavailable(format!("cannot use {shown}: {error}"))
        })
    }

    /// Subscribes to the list of mounted directories, which [`Self::monitor`] updates.
    pub fn watch(&self) -> watch::Receiver<Vec<PathBuf>> {
        self.mounted.subscribe()
    }

    /// Checks periodically which storage directories are mounted.
    pub async fn monitor(self: Arc<Self>) {
        loop {
            sleep(POLL_INTERVAL).await;
            let dirs = Arc::clone(&self);
            let now = blocking::run(move || dirs.mounted_dirs()).await;
            watched::publish(&self.mounted, now);
        }
    }

    fn mounted_dirs(&self) -> Vec<PathBuf> {
        self.mounted().map(|(_, dir)| dir.to_owned()).collect()
    }

    fn check_marker(&self, dir: &Path) -> MountState {
        let mount_state = |dir: &Path| match dir.join(MARKER).is_dir() {
            true => MountState::Marked,
            false => MountState::Unmarked,
        };
        if dir == self.default_dir {
            // Storage pools are checked on a separate thread with a timeout, in case their file
            // system hangs. Skip that cost for the default storage directory: if it hangs, the
            // agent cannot work anyway.
            return mount_state(dir);
        }
        let seen = self.probe(dir, mount_state);
        if seen.is_none() {
            self.mounted.send_if_modified(|mounted| {
                let before = mounted.len();
                mounted.retain(|it| it != dir);
                mounted.len() < before
            });
        }
        seen.unwrap_or(MountState::Hung)
    }

    /// Runs `check` on `path` with a timeout. Returns `None` if the file system hangs.
    pub fn probe<T: Send + 'static>(
        &self,
        path: &Path,
        check: impl FnOnce(&Path) -> T + Send + 'static,
    ) -> Option<T> {
        if self.hung.lock().contains(path) {
            return None;
        }
        let (response_tx, response_rx) = sync_channel(1);
        let (hung, probed_path) = (Arc::clone(&self.hung), path.to_owned());
        let work = move || {
            let _ = response_tx.send(check(&probed_path));
            if hung.lock().remove(&probed_path) {
                tracing::info!(path = %probed_path.display(), "file system responds again");
            }
        };
        if let Err(error) = thread::Builder::new().name("disk-dirs".to_owned()).spawn(work) {
            tracing::warn!(%error, "cannot start file system probe");
            return None;
        }
        response_rx.recv_timeout(PROBE_TIMEOUT).ok().or_else(|| {
            let mut hung = self.hung.lock();
            // The file system check timed out, but its thread may have finished since. Look for its
            // result once more while holding the lock. Only that thread removes the path from
            // `hung`, so a path inserted after it finished would stay there forever.
            response_rx.try_recv().ok().or_else(|| {
                if hung.insert(path.to_owned()) {
                    let path = path.display();
                    tracing::warn!(%path, "file system does not respond; VMs with disks on it are blocked");
                }
                None
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unmounted_directory_is_unusable_until_marked_again() {
        let dir = tempfile::tempdir().unwrap();
        let default_dir = dir.path().join("vms");
        fs::create_dir(&default_dir).unwrap();
        let open = || StoragePools::open(dir.path(), default_dir.clone(), BTreeMap::new()).unwrap();
        open().require_mounted(None).expect("a new directory is usable");
        open().require_mounted(None).expect("a marked directory is usable");
        fs::remove_dir_all(&default_dir).unwrap();
        fs::create_dir(&default_dir).unwrap();
        let dirs = open();
        let Err(StorageError::Unavailable(text)) = dirs.require_mounted(None) else {
            panic!("an unmounted directory was used")
        };
        assert!(text.ends_with(&format!("mkdir {}", default_dir.join(MARKER).display())), "{text}");
        assert_eq!(
            fs::read_dir(&default_dir).unwrap().count(),
            0,
            "the mount point must stay empty"
        );
        fs::create_dir(default_dir.join(MARKER)).unwrap();
        dirs.require_mounted(None).unwrap();
    }
}
