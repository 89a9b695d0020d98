//! Checks that a pool leads to the expected storage.
//!
//! A mount point looks empty while its file system is unmounted, so the agent could mistakenly
//! create blank disks there. Each pool therefore holds a random token. The control plane knows the
//! token of a shared pool, and a local pool has that of its host. A shared pool also names its cluster.
//!
//! A local directory also gets a `.novacron` marker on first use, and is added to a list in the
//! agent's data directory. A listed directory without its marker counts as unmounted.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use novacron_protocol::storage::pool::{DesiredPool, PoolHealth};
use novacron_protocol::{ClusterId, ObjectId};
use parking_lot::Mutex;
use rustix::fs::Access;
use rustix::io::Errno;
use uuid::Uuid;

use crate::backend::{PoolKey, PoolOwner, StorageBackend};
use crate::disk::StorageError;
use crate::files::{self, Fsync};

/// Name of the file that lists the local directories used so far, one per line.
const LIST: &str = "disk-dirs";
/// Name of the file with the token of this host's local pools.
const HOST_TOKEN: &str = "pool-token";
/// Name of the subdirectory whose presence shows that a directory is mounted.
pub(super) const MARKER: &str = ".novacron";
/// `f_type` of NFS, CephFS, GFS2, OCFS2 and FUSE, which GlusterFS uses; see statfs(2).
const SHARED_FILE_SYSTEMS: [rustix::fs::FsWord; 5] =
    [0x6969, 0x00c3_6400, 0x0116_1970, 0x7461_636f, 0x6573_5546];

/// Why this host cannot use a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PoolFault {
    pub(crate) health: PoolHealth,
    pub(crate) message: String,
}

impl PoolFault {
    pub(crate) fn unavailable(message: impl ToString) -> Self {
        Self { health: PoolHealth::Unavailable, message: message.to_string() }
    }
}

impl From<StorageError> for PoolFault {
    fn from(error: StorageError) -> Self {
        Self::unavailable(error)
    }
}

/// The local directories that this host has used.
#[derive(Debug)]
pub(super) struct LocalDirs {
    data_dir: PathBuf,
    marked: Mutex<BTreeSet<PathBuf>>,
}

impl LocalDirs {
    pub(super) fn open(data_dir: &Path) -> io::Result<Self> {
        let text = files::optional(fs::read_to_string(data_dir.join(LIST)))?.unwrap_or_default();
        let marked = Mutex::new(text.lines().map(PathBuf::from).collect());
        Ok(Self { data_dir: data_dir.to_owned(), marked })
    }

    /// Resolves the path of a pool, which may be relative to the data directory.
    pub(super) fn resolve(&self, path: &str) -> PathBuf {
        self.data_dir.join(path).components().collect()
    }

    /// Whether `dir` has its marker or was never used.
    pub(super) fn is_mounted(&self, dir: &Path) -> bool {
        let is_listed = self.marked.lock().contains(dir);
        !is_listed || dir.join(MARKER).is_dir()
    }

    /// Checks that `dir` is mounted, and marks it on first use.
    pub(super) fn mark(&self, dir: &Path) -> Result<(), PoolFault> {
        let shown = dir.display();
        if !self.is_mounted(dir) {
            return Err(PoolFault::unavailable(format!(
                "cannot access the disks in {shown}: its file system is not mounted. Mount it. \
                 To use the directory as an empty pool instead, run: mkdir {shown}/{MARKER}"
            )));
        }
        if self.marked.lock().contains(dir) {
            return Ok(());
        }
        if dir.starts_with(&self.data_dir) {
            files::make_dir(dir).map_err(unusable(dir))?;
        }
        require_writable(dir)?;
        fs::create_dir_all(dir.join(MARKER)).map_err(unusable(dir))?;
        let mut marked = self.marked.lock();
        let all = marked.iter().map(PathBuf::as_path).chain([dir]);
        let text: String = all.map(|dir| format!("{}\n", dir.display())).collect();
        let list = self.data_dir.join(LIST);
        files::replace(&list, text.as_bytes(), Fsync::Yes).map_err(unusable(&list))?;
        marked.insert(dir.to_owned());
        Ok(())
    }

    /// Checks that the local pool in `dir` is mounted and that no other host uses it. A migration
    /// between two such hosts would delete the VM's only disks.
    pub(super) fn verify(&self, dir: &Path, backend: &dyn StorageBackend) -> Result<(), PoolFault> {
        self.mark(dir)?;
        let own = self.token().map_err(unusable(&self.data_dir))?;
        if read_token(backend)?.map_or_else(|| write_token(backend, own), Ok)? == own {
            return Ok(());
        }
        let message = format!(
            "another host uses {}. Use it as a shared pool, or, if that host is gone, delete {}",
            dir.display(),
            backend.locate(&PoolKey::token())
        );
        Err(PoolFault { health: PoolHealth::Mismatched, message })
    }

    /// Like [`Self::verify`], for a pool that is no directory.
    pub(super) fn activate(
        &self,
        desired: &DesiredPool,
        backend: &dyn StorageBackend,
    ) -> Result<(), PoolFault> {
        let own = self.token().map_err(unusable(&self.data_dir))?;
        let PoolOwner::OtherHost { release } = backend.activate(own)? else { return Ok(()) };
        let message =
            format!("another host uses {}. If it is gone, run: {release}", desired.backend);
        Err(PoolFault { health: PoolHealth::Mismatched, message })
    }

    pub(super) fn token(&self) -> io::Result<ObjectId> {
        let (_creating, path) = (self.marked.lock(), self.data_dir.join(HOST_TOKEN));
        if !path.try_exists()? {
            files::replace(&path, Uuid::new_v4().to_string().as_bytes(), Fsync::Yes)?;
        }
        fs::read_to_string(path)?.parse().map_err(io::Error::other)
    }
}

/// Checks a shared pool and returns its token, which the manager of a new pool creates.
pub(super) fn verify_shared(
    desired: &DesiredPool,
    backend: &dyn StorageBackend,
) -> Result<ObjectId, PoolFault> {
    let place = &desired.backend;
    backend.dir().map_or(Ok(()), require_writable)?;
    match (desired.token, read_token(backend)?) {
        (Some(expected), Some(found)) if expected == found => Ok(found),
        (Some(_), Some(_)) => Err(PoolFault {
            health: PoolHealth::Mismatched,
            message: format!("{place} is different storage than on the pool's other hosts"),
        }),
        (Some(_), None) => {
            let cause = if backend.dir().is_some() { "is not mounted" } else { "was replaced" };
            Err(PoolFault::unavailable(format!("{place} {cause}: the pool's token is missing")))
        }
        (None, found) => {
            backend.dir().map_or(Ok(()), require_shared_file_system)?;
            if !desired.is_manager {
                let message = "the pool is not initialised yet".to_owned();
                return Err(PoolFault { health: PoolHealth::Pending, message });
            }
            match found {
                Some(found) => adopt_token(desired, backend, found),
                None => write_token(backend, ObjectId::from_uuid(Uuid::new_v4())),
            }
        }
    }
}

/// Records in a shared pool which cluster uses it, unless it has such a record.
pub(super) fn mark_cluster(
    desired: &DesiredPool,
    backend: &dyn StorageBackend,
) -> Result<(), PoolFault> {
    match desired.cluster {
        Some(own) if read_cluster(backend)?.is_none() => write_cluster(backend, own),
        _ => Ok(()),
    }
}

/// Returns the token for a new pool whose storage has the token `found`. Two clusters would each purge
/// the trash of the other, and give its volumes to their own VMs.
fn adopt_token(
    desired: &DesiredPool,
    backend: &dyn StorageBackend,
    found: ObjectId,
) -> Result<ObjectId, PoolFault> {
    let clusters = desired.cluster.zip(read_cluster(backend)?);
    let Some((own, other)) = clusters.filter(|(own, other)| own != other) else { return Ok(found) };
    if desired.take_over_from != Some(other) {
        return Err(PoolFault::unavailable(format!(
            "the storage belongs to another cluster; if that no longer uses it, confirm with \
             `novacron pool edit {} --take-over {other}`",
            desired.name
        )));
    }
    // With a new token, the other cluster's hosts stop using the pool.
    let token = write_token(backend, ObjectId::from_uuid(Uuid::new_v4()))?;
    write_cluster(backend, own).map(|()| token)
}

fn cluster_key() -> PoolKey {
    PoolKey::new("pool", "cluster")
}

fn read_cluster(backend: &dyn StorageBackend) -> Result<Option<ClusterId>, PoolFault> {
    let bytes = backend.read_record(&cluster_key())?;
    Ok(bytes.and_then(|it| String::from_utf8(it).ok()?.parse().ok()))
}

fn write_cluster(backend: &dyn StorageBackend, cluster: ClusterId) -> Result<(), PoolFault> {
    Ok(backend.write_record(&cluster_key(), Some(cluster.to_string().as_bytes()))?)
}

fn read_token(backend: &dyn StorageBackend) -> Result<Option<ObjectId>, PoolFault> {
    let bytes = backend.read_record(&PoolKey::token())?;
    // See findings/ganesha-read-plus.sh. Disks would read as zeros too.
    if bytes.as_ref().is_some_and(|bytes| !bytes.is_empty() && bytes.iter().all(|byte| *byte == 0))
    {
        return Err(PoolFault::unavailable(
            "the storage returns zeros instead of the pool's token; if it is NFS, mount it with vers=4.1",
        ));
    }
    let token = bytes.map(|bytes| String::from_utf8_lossy(&bytes).trim().parse()).transpose();
    token.map_err(|_| PoolFault::unavailable("the pool's token is corrupt"))
}

fn write_token(backend: &dyn StorageBackend, token: ObjectId) -> Result<ObjectId, PoolFault> {
    backend.write_record(&PoolKey::token(), Some(token.to_string().as_bytes()))?;
    Ok(token)
}

fn require_writable(dir: &Path) -> Result<(), PoolFault> {
    match rustix::fs::access(dir, Access::WRITE_OK) {
        Err(Errno::ROFS) => Err(PoolFault::unavailable(format!(
            "{} is read-only for the agent. Mount it read-write, outside system directories such as /usr, \
             /etc, /root and /run",
            dir.display()
        ))),
        result => result.map_err(|error| unusable(dir)(error.into())),
    }
}

fn require_shared_file_system(dir: &Path) -> Result<(), PoolFault> {
    let found = rustix::fs::statfs(dir).map_err(|error| unusable(dir)(error.into()))?;
    if SHARED_FILE_SYSTEMS.contains(&found.f_type) || dir.join(MARKER).is_dir() {
        return Ok(());
    }
    let shown = dir.display();
    Err(PoolFault::unavailable(format!(
        "{shown} is not mounted from NFS or a known cluster file system. Mount it, or, if it is \
         shared already, run: mkdir {shown}/{MARKER}"
    )))
}

fn unusable(path: &Path) -> impl Fn(io::Error) -> PoolFault {
    move |error| PoolFault::unavailable(format!("cannot use {}: {error}", path.display()))
}
