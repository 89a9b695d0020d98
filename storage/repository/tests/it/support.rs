//! Small repositories, disks with change tracking, and a store that injects faults.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use std::{fmt, io};

use novacron_repository::store::{DirectoryStore, ObjectInfo, ObjectStore, StoreError};
use novacron_repository::{
    BackupRequest, DiskSource, Layout, Manifest, Progress, PruneReport, Repository,
    RepositoryError, RepositoryKey,
};
use parking_lot::Mutex;

pub(crate) const CHUNK: usize = 4_096;
/// A pack holds eight incompressible chunks.
const LAYOUT: Layout =
    Layout { chunk_bytes: CHUNK as u32, segment_chunks: 16, pack_bytes: 8 * CHUNK as u32 };

/// Creates an empty store.
pub(crate) type NewStore<'a> = &'a dyn Fn() -> Arc<dyn ObjectStore>;

/// Creates stores in a temporary directory, preferably in memory where fsync costs nothing.
pub(crate) fn directories() -> impl Fn() -> Arc<dyn ObjectStore> {
    let root = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    move || Arc::new(DirectoryStore::new(tempfile::tempdir_in(&root).unwrap().keep()))
}

/// Returns incompressible bytes that depend only on `seed`.
pub(crate) fn noise(seed: usize, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

#[derive(Clone)]
pub(crate) struct TestDisk {
    pub(crate) bytes: Vec<u8>,
    pub(crate) dirty: Option<Vec<Range<u64>>>,
}

impl TestDisk {
    pub(crate) fn new(seed: usize, chunks: usize) -> Self {
        Self { bytes: noise(seed, chunks * CHUNK), dirty: Some(Vec::new()) }
    }

    pub(crate) fn write(&mut self, offset: usize, data: &[u8]) {
        self.bytes[offset..][..data.len()].copy_from_slice(data);
        if let Some(dirty) = &mut self.dirty {
            dirty.push(offset as u64..(offset + data.len()) as u64);
        }
    }
}

impl DiskSource for TestDisk {
    fn size(&self) -> u64 {
        self.bytes.size()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.bytes.read_at(offset, buffer)
    }

    fn changed(&self, _: Range<u64>) -> io::Result<Option<Vec<Range<u64>>>> {
        Ok(self.dirty.clone())
    }
}

#[derive(Clone)]
pub(crate) struct Fixture {
    pub(crate) store: Arc<dyn ObjectStore>,
    pub(crate) key: RepositoryKey,
    pub(crate) repository: Repository,
}

impl Fixture {
    pub(crate) fn new(new_store: NewStore<'_>) -> Self {
        let (store, key) = (new_store(), RepositoryKey::generate());
        Self { repository: Repository::init_with(store.clone(), &key, LAYOUT).unwrap(), store, key }
    }

    /// Opens the repository again, calling `hook(step, "verb key")` before each later request.
    /// Steps count from 1.
    pub(crate) fn intercept(
        &self,
        hook: impl Fn(usize, &str) -> Result<(), StoreError> + Send + Sync + 'static,
    ) -> Self {
        let store = InterceptedStore { inner: self.store.clone(), steps: 0.into(), hook };
        Self { repository: Repository::open(Arc::new(store), &self.key).unwrap(), ..self.clone() }
    }

    /// Backs up one disk. An id such as `a12` gives the group `a` and the time 12.
    pub(crate) fn backup(
        &self,
        id: &str,
        parent: Option<&Manifest>,
        disk: &dyn DiskSource,
    ) -> Result<Manifest, RepositoryError> {
        let request = BackupRequest {
            id,
            group: &id[..1],
            created_ms: id[1..].parse().unwrap_or(0),
            parent,
            disks: &[("root", disk)],
            ..BackupRequest::default()
        };
        self.repository.backup(&request, &Progress::default())
    }

    pub(crate) fn restore(&self, id: &str) -> Result<Vec<u8>, RepositoryError> {
        let manifest = self.repository.manifest(id)?;
        let bytes = Mutex::new(vec![0; manifest.disks[0].size_bytes as usize]);
        let sink = |offset, data: &[u8]| {
            bytes.lock()[offset as usize..][..data.len()].copy_from_slice(data);
            Ok(())
        };
        self.repository.restore(&manifest, "root", &sink, &Progress::default())?;
        Ok(bytes.into_inner())
    }

    #[track_caller]
    pub(crate) fn assert_restores(&self, id: &str, disk: &TestDisk) {
        assert!(self.restore(id).unwrap() == disk.bytes, "backup {id} differs from its disk");
    }

    /// Prunes without a grace period, which is the worst case for a running backup.
    pub(crate) fn prune(&self) -> Result<PruneReport, RepositoryError> {
        self.repository.prune(0, Duration::ZERO, &Progress::default())
    }

    /// Lists a folder, largest object first.
    pub(crate) fn objects(&self, folder: &str) -> Vec<ObjectInfo> {
        let mut objects = self.store.list(folder).unwrap();
        objects.sort_by_key(|object| std::cmp::Reverse(object.size));
        objects
    }

    /// Flips a bit at `offset`, which counts from the end if it is negative.
    pub(crate) fn flip(&self, key: &str, offset: isize) {
        let mut bytes = self.store.get(key).unwrap();
        let offset = offset.rem_euclid(bytes.len() as isize) as usize;
        bytes[offset] ^= 1;
        self.store.put(key, &bytes).unwrap();
    }
}

struct InterceptedStore<H> {
    inner: Arc<dyn ObjectStore>,
    steps: AtomicUsize,
    hook: H,
}

impl<H: Fn(usize, &str) -> Result<(), StoreError>> InterceptedStore<H> {
    fn before(&self, verb: &str, key: &str) -> Result<&dyn ObjectStore, StoreError> {
        if let step @ 1.. = self.steps.fetch_add(1, Ordering::SeqCst) {
            (self.hook)(step, &format!("{verb} {key}"))?;
        }
        Ok(&*self.inner)
    }
}

impl<H> fmt::Debug for InterceptedStore<H> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(formatter)
    }
}

impl<H> ObjectStore for InterceptedStore<H>
where
    H: Fn(usize, &str) -> Result<(), StoreError> + Send + Sync,
{
    fn put(&self, key: &str, bytes: &[u8]) -> Result<(), StoreError> {
        self.before("put", key)?.put(key, bytes)
    }

    fn get(&self, key: &str) -> Result<Vec<u8>, StoreError> {
        self.before("get", key)?.get(key)
    }

    fn get_range(&self, key: &str, offset: u64, len: usize) -> Result<Vec<u8>, StoreError> {
        self.before("get", key)?.get_range(key, offset, len)
    }

    fn size(&self, key: &str) -> Result<Option<u64>, StoreError> {
        self.before("size", key)?.size(key)
    }

    fn list(&self, folder: &str) -> Result<Vec<ObjectInfo>, StoreError> {
        self.before("list", folder)?.list(folder)
    }

    fn delete(&self, key: &str) -> Result<(), StoreError> {
        self.before("delete", key)?.delete(key)
    }

    fn retain(&self, key: &str) -> Result<(), StoreError> {
        self.before("retain", key)?.retain(key)
    }
}
