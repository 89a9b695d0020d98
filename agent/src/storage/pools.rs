//! The pools of this host. Every access to a pool begins with [`StoragePools::require`], which
//! checks that the pool leads to the expected storage.
//!
//! A network file system can hang, blocking every thread that touches it. A directory is therefore
//! checked on a separate thread with a timeout, so a hang affects only the VMs in that pool.

mod identity;
mod nfs;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;
use std::{io, iter, thread};

use identity::LocalDirs;
pub(crate) use identity::PoolFault;
use nfs::NfsMount;
use novacron_protocol::storage::drive::FormatDrives;
use novacron_protocol::storage::pool::{
    DesiredPool, DiskCache, LockSupport, PoolFeature, PoolHealth, PoolSpace,
};
use novacron_protocol::{Name, ObjectId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::backend::directory::DirectoryBackend;
use crate::backend::thin::SyncDisk;
use crate::backend::{self, PoolDisk, PoolKey, StorageBackend};
use crate::blocking;
use crate::disk::progress::RunningCopies;
use crate::disk::{StorageError, StorageResult};
use crate::encryption;

/// The storage that holds VM disks. The pool `None` is the host's default directory.
#[derive(Debug)]
pub struct StoragePools {
    default_dir: PathBuf,
    pools: Arc<Mutex<BTreeMap<Name, Arc<HostPool>>>>,
    local: Arc<LocalDirs>,
    /// Paths on hung file systems: an access timed out and its thread is still blocked.
    hung: Arc<Mutex<BTreeSet<PathBuf>>>,
    /// Local pools that were mounted at their last check.
    mounted: watch::Sender<BTreeSet<Option<Name>>>,
    pub(crate) copies: RunningCopies,
}

#[derive(Debug)]
struct HostPool {
    desired: DesiredPool,
    backend: StorageResult<Arc<dyn StorageBackend>>,
    mount: Option<Arc<NfsMount>>,
    /// Result of the latest check: the token of a shared pool, or the fault.
    checked: Arc<Mutex<Option<PoolCheck>>>,
}

type PoolCheck = Result<Option<ObjectId>, PoolFault>;

/// Time allowed for a file system to respond. A busy file server can take seconds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks of whether the default directory is mounted.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

impl HostPool {
    fn dir(&self) -> Option<&Path> {
        self.backend.as_ref().ok()?.dir()
    }

    fn verify(&self, local: &LocalDirs) -> PoolCheck {
        let backend = self.backend.clone()?;
        self.mount.iter().try_for_each(|it| it.ensure(self.desired.token.is_none()))?;
        match backend.dir() {
            Some(dir) if !backend.is_shared() => local
                .verify(dir, &*backend)
                .inspect(|()| _ = encryption::unlock(dir))
                .map(|()| None),
            None if !backend.is_shared() => local.activate(&self.desired, &*backend).map(|()| None),
            dir => {
                if dir.is_none() {
                    local.activate(&self.desired, &*backend)?;
                }
                let token = identity::verify_shared(&self.desired, &*backend)?;
                // Release 0.2.0 has not marked its storage.
                if !matches!(*self.checked.lock(), Some(Ok(_))) {
                    identity::mark_cluster(&self.desired, &*backend)?;
                }
                Ok(Some(token))
            }
        }
    }
}

impl StoragePools {
    /// Opens the default directory, loading the list of previously used directories from
    /// `data_dir`.
    ///
    /// # Errors
    /// If the list exists but cannot be read.
    pub fn open(data_dir: &Path, default_dir: PathBuf) -> io::Result<Self> {
        let (local, (pools, hung, mounted)) = (LocalDirs::open(data_dir)?, Default::default());
        let dirs = Self {
            default_dir,
            pools,
            local: Arc::new(local),
            hung,
            mounted,
            copies: RunningCopies::default(),
        };
        dirs.is_mounted(None);
        Ok(dirs)
    }

    /// Replaces the set of pools. Does not access their storage.
    pub fn configure(&self, desired: &[DesiredPool]) {
        let mut pools = self.pools.lock();
        let entry = |new: &DesiredPool| {
            let same = pools.get(&new.name).filter(|pool| {
                let old = &pool.desired;
                (old.id, &old.backend, &old.key, &old.passphrase)
                    == (new.id, &new.backend, &new.key, &new.passphrase)
            });
            let backend = same.and_then(|pool| pool.backend.clone().ok());
            let backend = backend.map_or_else(|| self.open_backend(new), Ok);
            let mount =
                same.filter(|pool| pool.desired.nfs == new.nfs).and_then(|it| it.mount.clone());
            let mount = mount.or_else(|| NfsMount::of(new));
            let same = same.filter(|pool| pool.desired.token == new.token);
            let checked = same.map(|pool| Arc::clone(&pool.checked)).unwrap_or_default();
            (new.name.clone(), Arc::new(HostPool { desired: new.clone(), backend, mount, checked }))
        };
        for old in pools.values().filter(|old| desired.iter().all(|new| new.id != old.desired.id)) {
            backend::forget(&old.desired);
            if let Some(mount) = &old.mount {
                let all = Arc::clone(&self.pools);
                mount.release(move |dir| all.lock().values().any(|it| it.dir() == Some(dir)));
            }
        }
        *pools = desired.iter().map(entry).collect();
        self.mounted.send_if_modified(|mounted| {
            let before = mounted.len();
            mounted.retain(|pool| pool.as_ref().is_none_or(|name| pools.contains_key(name)));
            mounted.len() < before
        });
    }

    fn open_backend(&self, pool: &DesiredPool) -> StorageResult<Arc<dyn StorageBackend>> {
        let dir = |path: &str| match self.local.resolve(path) {
            dir if dir.starts_with(&self.default_dir) => {
                Err(StorageError::Refused(format!("{path} is in this host's `vms_dir`")))
            }
            dir => Ok(dir),
        };
        backend::open(pool, dir)
    }

    fn get(&self, name: &Name) -> StorageResult<Arc<HostPool>> {
        let missing = || StorageError::Refused(format!("this host has no pool {name}"));
        self.pools.lock().get(name).cloned().ok_or_else(missing)
    }

    /// Returns the default storage directory. It holds all VM files except disks assigned to a
    /// storage pool.
    pub fn default_dir(&self) -> &Path {
        &self.default_dir
    }

    /// Returns the names of all pools, usable or not.
    pub fn names(&self) -> Vec<Name> {
        self.pools.lock().keys().cloned().collect()
    }

    /// Returns the pools that are directories, mounted or not.
    pub fn directories(&self) -> BTreeMap<Name, PathBuf> {
        let pools = self.pools.lock();
        pools.iter().filter_map(|(name, pool)| Some((name.clone(), pool.dir()?.into()))).collect()
    }

    /// Whether other hosts see the disks in `pool`. Does no I/O.
    pub fn is_shared(&self, pool: Option<&Name>) -> bool {
        pool.is_some_and(|name| self.get(name).is_ok_and(|it| it.desired.backend.is_shared()))
    }

    /// Whether `pool` is on a shared block device. Does no I/O.
    pub(crate) fn is_san(&self, pool: Option<&Name>) -> bool {
        pool.is_some_and(|name| self.get(name).is_ok_and(|it| it.desired.backend.is_san()))
    }

    /// Whether `pool` is a local directory, which encrypts single VMs, or is encrypted as a whole. Does no I/O.
    pub(crate) fn can_encrypt(&self, pool: &Name) -> bool {
        let can_encrypt = |it: Arc<HostPool>| {
            it.backend
                .as_ref()
                .is_ok_and(|it| it.is_encrypted() || (it.dir().is_some() && !it.is_shared()))
        };
        self.get(pool).map_or(true, can_encrypt)
    }

    /// Returns the pool for temporary files about a disk in `pool`: that pool, if it is a local directory.
    pub(crate) fn for_files<'a>(&self, pool: Option<&'a Name>) -> Option<&'a Name> {
        let has_none = |it: Arc<HostPool>| {
            it.desired.backend.is_shared() || it.desired.backend.path().is_none()
        };
        pool.filter(|name| !self.get(name).is_ok_and(has_none))
    }

    /// Returns the space of the usable local pools that are no directories. Does no I/O.
    pub(crate) fn device_pool_space(&self) -> Vec<(Name, PoolSpace)> {
        let usable = Vec::from_iter(self.mounted.borrow().iter().flatten().cloned());
        let space = |name: Name| {
            let pool = self
                .get(&name)
                .ok()
                .filter(|it| it.dir().is_none() && it.checked.lock().is_some())?;
            Some((name, pool.backend.as_ref().ok()?.space().ok()?))
        };
        usable.into_iter().filter_map(space).collect()
    }

    /// Whether `pool` is an LVM or ZFS pool. Does no I/O.
    pub(crate) fn is_thin(&self, pool: Option<&Name>) -> bool {
        let pool = pool.and_then(|name| self.get(name).ok());
        pool.is_some_and(|it| it.desired.backend.supports(PoolFeature::SyncReplicas))
    }

    /// Returns the storage of `pool`, whether or not it works. Does no I/O.
    pub(crate) fn unchecked(&self, pool: &Name) -> Option<Arc<dyn StorageBackend>> {
        self.get(pool).ok()?.backend.clone().ok()
    }

    /// Lists the disks of all LVM and ZFS pools whose folder `is_wanted`, each with its pool. Does no I/O.
    pub(crate) fn sync_disks(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<(Name, SyncDisk)> {
        let pools = self.pools.lock().clone();
        // The pool of another installation keeps its disks.
        let own = pools.iter().filter(|(_, it)| {
            it.checked.lock().as_ref().is_some_and(|it| {
                it.as_ref().map_or_else(|fault| fault.health != PoolHealth::Mismatched, |_| true)
            })
        });
        let thin = own.filter_map(|(name, it)| Some((name, it.backend.as_ref().ok()?.as_thin()?)));
        let all = thin
            .flat_map(|(name, it)| it.sync_disks().into_iter().map(|disk| (name.clone(), disk)));
        all.filter(|(_, disk)| is_wanted(&disk.key.folder)).collect()
    }

    /// Makes the storage of a pool from drives.
    pub(crate) fn format(&self, request: &FormatDrives) -> StorageResult<()> {
        let pool = self.get(&request.pool)?;
        if pool.desired.token.is_some() {
            return Err(StorageError::Refused(format!(
                "pool {} has its storage already",
                request.pool
            )));
        }
        let host = self.local.token().map_err(|it| StorageError::Refused(it.to_string()))?;
        pool.backend.clone()?.format(host, request)
    }

    /// Returns the cache mode that `pool` sets for its disks. Does no I/O.
    pub(crate) fn cache(&self, pool: Option<&Name>) -> DiskCache {
        pool.and_then(|name| self.get(name).ok()).map(|pool| pool.desired.cache).unwrap_or_default()
    }

    /// Whether this host is the manager of the shared `pool`.
    pub(crate) fn is_manager(&self, pool: Option<&Name>) -> bool {
        pool.is_some_and(|name| self.get(name).is_ok_and(|it| it.desired.is_manager))
    }

    /// Returns the mounted directories that only this host uses.
    pub fn mounted(&self) -> impl Iterator<Item = (Option<Name>, PathBuf)> {
        let pools = self.directories().into_iter().map(|(name, dir)| (Some(name), dir));
        let all = iter::once((None, self.default_dir.clone())).chain(pools);
        all.filter(|(pool, _)| !self.is_shared(pool.as_ref()) && self.is_mounted(pool.as_ref()))
    }

    /// Whether `pool` is usable.
    pub(crate) fn is_mounted(&self, pool: Option<&Name>) -> bool {
        if pool.is_some() {
            return self.require(pool).is_ok();
        }
        let is_mounted = self.local.is_mounted(&self.default_dir);
        encryption::unlock(&self.default_dir);
        self.set_mounted(None, is_mounted);
        is_mounted
    }

    /// Returns the storage of `pool`.
    ///
    /// # Errors
    /// If the pool is unknown, or its storage is unmounted, unreachable, replaced or hung.
    pub fn require(&self, pool: Option<&Name>) -> StorageResult<Arc<dyn StorageBackend>> {
        let Some(name) = pool else {
            // This needs no timeout: if the default directory hangs, the agent cannot work anyway.
            let marked = self.local.mark(&self.default_dir);
            marked.map_err(|fault| StorageError::Unavailable(fault.message))?;
            return Ok(Arc::new(DirectoryBackend::local(self.default_dir.clone())));
        };
        let pool = self.get(name)?;
        if pool.desired.backend.is_shared() && pool.desired.token.is_none() {
            return Err(StorageError::Unavailable(format!("pool {name} is not initialised yet")));
        }
        // Checking other backends takes a process, and unlike a mount they cannot be replaced unnoticed.
        let known = pool.checked.lock().clone().filter(|_| pool.dir().is_none());
        match known.unwrap_or_else(|| self.verify(&pool)) {
            Ok(_) => pool.backend.clone(),
            Err(fault) => Err(StorageError::Unavailable(format!("pool {name}: {}", fault.message))),
        }
    }

    /// Returns the directory of `pool`.
    ///
    /// # Errors
    /// As for [`Self::require`], and if the pool is not a directory.
    pub fn require_mounted(&self, pool: Option<&Name>) -> StorageResult<PathBuf> {
        let dir = self.require(pool)?.dir().map(Path::to_owned);
        dir.ok_or_else(|| StorageError::Refused("only a directory pool can hold files".to_owned()))
    }

    /// Returns the disk `key` in `pool`. Fails like [`Self::require`].
    pub(crate) fn disk(&self, pool: Option<&Name>, key: PoolKey) -> StorageResult<PoolDisk> {
        Ok(PoolDisk { name: None, pool: pool.cloned(), backend: self.require(pool)?, key })
    }

    /// Checks a pool, and returns its token and lock support. The manager initialises a new pool.
    pub(crate) fn check(&self, name: &Name) -> Result<(Option<ObjectId>, LockSupport), PoolFault> {
        let pool = self.get(name)?;
        let (token, backend) = (self.verify(&pool)?, pool.backend.clone()?);
        Ok((token, token.map(|_| backend.test_locks(pool.desired.is_manager)).unwrap_or_default()))
    }

    fn verify(&self, pool: &Arc<HostPool>) -> PoolCheck {
        let (probed, local) = (Arc::clone(pool), Arc::clone(&self.local));
        let checked = match pool.dir() {
            None => pool.verify(&local),
            Some(dir) => self.probe(dir, move |_| probed.verify(&local)).unwrap_or_else(|| {
                let shown = dir.display();
                Err(PoolFault::unavailable(format!(
                    "cannot access the disks in {shown}: its file system does not respond. If \
                     it is permanently lost, run: umount --force --lazy {shown}"
                )))
            }),
        };
        if !pool.desired.backend.is_shared() {
            self.set_mounted(Some(pool.desired.name.clone()), checked.is_ok());
        }
        pool.checked.lock().insert(checked).clone()
    }

    fn set_mounted(&self, pool: Option<Name>, is_mounted: bool) {
        self.mounted
            .send_if_modified(|all| if is_mounted { all.insert(pool) } else { all.remove(&pool) });
    }

    /// Subscribes to the set of local pools that are mounted.
    pub fn watch(&self) -> watch::Receiver<BTreeSet<Option<Name>>> {
        self.mounted.subscribe()
    }

    /// Checks periodically whether the default directory is mounted.
    pub async fn monitor(self: Arc<Self>) {
        loop {
            sleep(POLL_INTERVAL).await;
            let dirs = Arc::clone(&self);
            blocking::run(move || dirs.is_mounted(None)).await;
        }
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
    use std::fs;

    use novacron_protocol::ClusterId;
    use novacron_protocol::storage::pool::PoolHealth;

    use super::identity::MARKER;
    use novacron_protocol::storage::pool::PoolBackend;

    use super::*;

    #[test]
    fn unmounted_directory_is_unusable_until_marked_again() {
        let dir = tempfile::tempdir().unwrap();
        let default_dir = dir.path().join("vms");
        fs::create_dir(&default_dir).unwrap();
        let open = || StoragePools::open(dir.path(), default_dir.clone()).unwrap();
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

    /// Checks `pool` on the host whose data directory is `data_dir`.
    fn check(data_dir: &Path, pool: &DesiredPool) -> Result<Option<ObjectId>, PoolHealth> {
        fs::create_dir_all(data_dir).unwrap();
        let dirs = StoragePools::open(data_dir, data_dir.join("vms")).unwrap();
        dirs.configure(std::slice::from_ref(pool));
        let checked = dirs.check(&pool.name);
        assert!(checked.is_ok() || dirs.require(Some(&pool.name)).is_err());
        checked.map(|(token, _)| token).map_err(|fault| fault.health)
    }

    fn pool(backend: PoolBackend) -> DesiredPool {
        DesiredPool::new(ObjectId::from_uuid(uuid::Uuid::nil()), "a".parse().unwrap(), backend)
    }

    #[test]
    fn shared_directory_is_written_only_if_it_is_the_pools_storage() {
        let [host, mount] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (host, mount) = (host.path(), mount.path());
        let entries = || fs::read_dir(mount).unwrap().count();
        let other = pool(PoolBackend::SharedDirectory { path: mount.display().to_string() });
        let new = DesiredPool { is_manager: true, ..other.clone() };
        assert_eq!((check(host, &new), entries()), (Err(PoolHealth::Unavailable), 0));
        fs::create_dir(mount.join(MARKER)).unwrap();
        assert_eq!((check(host, &other), entries()), (Err(PoolHealth::Pending), 1));
        let known = DesiredPool { token: check(host, &new).unwrap(), ..new.clone() };
        assert_eq!([check(host, &new), check(host, &known)], [Ok(known.token); 2]);

        fs::remove_dir_all(mount.join("pool")).unwrap();
        assert_eq!((check(host, &known), entries()), (Err(PoolHealth::Unavailable), 1));
        check(host, &new).unwrap();
        assert_eq!(check(host, &known), Err(PoolHealth::Mismatched));
    }

    #[test]
    fn storage_of_another_cluster_is_used_only_if_that_is_named_and_then_left_by_it() {
        let [host, mount] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (host, mount) = (host.path(), mount.path());
        fs::create_dir(mount.join(MARKER)).unwrap();
        let [first, second, third] =
            [1, 2, 3].map(|it| Some(ClusterId::from_uuid(uuid::Uuid::from_u128(it))));
        let backend = PoolBackend::SharedDirectory { path: mount.display().to_string() };
        let new = |cluster, take_over_from| DesiredPool {
            is_manager: true,
            cluster,
            take_over_from,
            ..pool(backend.clone())
        };
        let known =
            DesiredPool { token: check(host, &new(None, None)).unwrap(), ..new(first, None) };
        assert_eq!([check(host, &known), check(host, &new(first, None))], [Ok(known.token); 2]);
        for named in [None, third] {
            assert_eq!(check(host, &new(second, named)), Err(PoolHealth::Unavailable));
        }
        assert_eq!(check(host, &known), Ok(known.token));
        let taken = check(host, &new(second, first)).unwrap();
        assert_eq!(check(host, &new(second, None)), Ok(taken));
        assert_eq!(check(host, &known), Err(PoolHealth::Mismatched));
    }

    #[test]
    fn local_directory_must_exist_and_belongs_to_one_host() {
        let dir = tempfile::tempdir().unwrap();
        let [first, second, path] = ["h1", "h2", "pool"].map(|name| dir.path().join(name));
        let local = pool(PoolBackend::LocalDirectory { path: path.display().to_string() });
        assert_eq!(check(&first, &local), Err(PoolHealth::Unavailable));
        fs::create_dir(path).unwrap();
        assert_eq!(check(&first, &local), Ok(None));
        assert_eq!(check(&second, &local), Err(PoolHealth::Mismatched));
        assert_eq!(check(&first, &local), Ok(None));
    }
}
