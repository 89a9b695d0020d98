//! Cache of memory and disk pages from VMs that migrated away. If a VM migrates back, only pages
//! missing from this cache are sent.
//!
//! During an outgoing migration, a [`CacheWriter`] passes each of QEMU's memory streams to a
//! background thread, which stores the pages. After the switchover, that thread appends the pages
//! of the VM's disks. It then appends the list of all page hashes, called the signature.
//!
//! When the VM migrates back, this host sends the signature to the other host. That host then sends
//! a short reference in place of each cached page.
//!
//! Each VM has one cache file, named after the VM. The file contains the pages, the signature, and
//! the pages' total size in bytes as a little-endian `u64`.
//!
//! Pages are looked up by hash and verified on use. A stale, partial or corrupt file therefore
//! costs bandwidth but cannot damage a guest. This makes it safe to skip data when the disk is too
//! slow, and to delete files when disk space runs low.

mod buffers;
mod disks;
pub(crate) mod extension;
mod large_file;
mod pages;

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use novacron_hde::delta::{
    BaseSignature, Chunking, DeltaBase, PAGE_BYTES, PageFinder, SignatureBuilder, StreamSegment,
};
use novacron_hde::limits::{SIGNATURE_BYTES_MAX, SIGNATURE_HASHES_MAX};
use novacron_protocol::{ByteCount, VmId};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use tokio::sync::watch;
use tokio::time::sleep;
use uuid::Uuid;

use crate::allocator::release_freed_memory;
use crate::disk::allocated_bytes;
use crate::encryption;
use crate::{blocking, files};
use buffers::BufferPool;
use disks::DiskPages;
use extension::CacheExtension;
use large_file::LargeFile;
use pages::PageFile;

/// This host's cache of memory and disk pages from VMs that migrated away.
#[derive(Debug, Clone)]
pub(crate) struct MigrationCache {
    dir: PathBuf,
    bytes_max: ByteCount,
    buffers: Arc<BufferPool>,
    /// VMs whose migration cache files are being written, listed once per writer.
    unfinished: watch::Sender<Vec<VmId>>,
}

/// Guard that marks a VM's migration cache file as being written.
#[derive(Debug)]
struct WriteGuard {
    all: watch::Sender<Vec<VmId>>,
    vm: VmId,
}

/// The cached pages of one VM. They stay readable through this handle even after eviction.
#[derive(Debug, Clone)]
pub(crate) struct CacheEntry {
    file: Arc<LargeFile>,
    /// Bytes of page data in `file`.
    len: u64,
    /// Pages cached while the VM migrates back to this host. They are stored separately, but their
    /// offsets continue from the end of the page data in `file`.
    extension: Arc<CacheExtension>,
}

/// A cache entry that is being recorded from an outgoing migration. Call [`Self::commit`] to keep
/// it. Otherwise the entry is discarded once all its handles, including each [`CacheWriter`], are
/// dropped.
#[derive(Debug, Clone)]
pub(crate) struct PendingEntry {
    batches_tx: SyncSender<StreamBatch>,
    streams: Arc<AtomicU32>,
    has_left: Arc<AtomicBool>,
    buffers: Arc<BufferPool>,
}

/// Records one memory stream of an outgoing migration in the migration cache.
#[derive(Debug)]
pub(crate) struct CacheWriter {
    batches_tx: SyncSender<StreamBatch>,
    /// Memory stream data that has not been passed to the cache's writer thread yet.
    batch: StreamBatch,
}

/// A contiguous part of QEMU's migration stream of guest memory. `position` is its byte offset in
/// the stream. Dropping the batch returns its buffers to the buffer pool.
#[derive(Debug)]
struct StreamBatch {
    stream: u32,
    position: u64,
    pieces: Vec<Bytes>,
    len: usize,
    buffers: Arc<BufferPool>,
}

/// File mode of cache entries, which contain guest memory.
const MODE: u32 = 0o600;
/// Bytes of migration data passed to the cache's writer thread at a time. Waking the thread for
/// every socket read would cost more than forwarding the data.
const BATCH_BYTES: usize = 1 << 20;
/// Maximum number of 1 MiB batches queued for the cache's writer thread, about half a second of
/// data on a fast link. Further data is not cached, so that the migration is not slowed.
const BATCHES_MAX: usize = 52;
/// Migration data waiting to be written to the cache may use up to `1 / BUFFER_DIVISOR` of the
/// host's RAM.
const BUFFER_DIVISOR: u64 = 64;
/// Delay between the end of a migration and writing its cache file, so that disk I/O does not
/// compete with the switchover.
const SWITCHOVER_DELAY: Duration = Duration::from_secs(1);
/// Maximum age of a migration cache entry; long enough for a VM to return after a day and night of
/// host maintenance.
const AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// The migration cache leaves `1 / FREE_DIVISOR` of its file system free, or [`FREE_MAX`] if that
/// is less.
const FREE_DIVISOR: u64 = 10;
/// Upper bound on the disk space that the migration cache must leave free. This margin is enough on
/// any file system, because even a fast disk cannot write this much between two free-space checks.
const FREE_MAX: ByteCount = ByteCount::gib(8);
/// Each time a cache file grows by this many bytes, the writer thread fsyncs it and checks free
/// space. The value is small to keep each fsync short. A long fsync could overflow the thread's
/// queue, or delay other fsyncs during a migration's downtime.
const GROWTH_BYTES: u64 = 16 << 20;
/// Maximum bytes of page data in one cache entry. An entry stores one hash per page, and can hold
/// at most [`SIGNATURE_HASHES_MAX`] hashes.
const PAGES_BYTES_MAX: u64 = (SIGNATURE_HASHES_MAX * PAGE_BYTES) as u64;
/// Interval for asking the control plane which VMs in the migration cache were deleted. It is long
/// because thousands of hosts may be asking after a maintenance window.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between checks of free disk space while a migration is being recorded in the cache.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const PART_BYTES: usize = 256 << 10;

impl MigrationCache {
    /// Opens the cache in `dir`, limited to `bytes_max`. A limit of 0 disables it.
    pub(crate) fn open(dir: PathBuf, bytes_max: ByteCount) -> Self {
        let migration_cache =
            Self { dir, bytes_max, buffers: Arc::default(), unfinished: watch::Sender::default() };
        // Remove temporary files left by a previous agent process.
        for (path, _) in migration_cache.entries().into_iter().filter(|(_, vm)| vm.is_none()) {
            let _ = files::remove(&path);
        }
        migration_cache
    }

    /// Starts recording the outgoing migration of `vm`, whose disk files are `disks`, in the cache.
    /// Returns `None` if the cache is disabled or unwritable.
    pub(crate) fn begin(&self, vm: VmId, disks: Vec<PathBuf>) -> Option<PendingEntry> {
        if self.bytes_max == ByteCount::ZERO {
            return None;
        }
        let (batches_tx, batches_rx) = sync_channel(BATCHES_MAX);
        let buffers = Arc::clone(&self.buffers);
        let pending =
            PendingEntry { batches_tx, streams: Arc::default(), has_left: Arc::default(), buffers };
        let has_left = Arc::clone(&pending.has_left);
        let spawned = EntryBuilder::create(self, vm).and_then(|writer| {
            let unfinished = WriteGuard::new(self, vm);
            let work = move || {
                writer.run(&disks, &batches_rx, &has_left);
                drop(unfinished);
            };
            thread::Builder::new().name("migration-cache".to_owned()).spawn(work)
        });
        spawned
            .inspect_err(|error| tracing::warn!(%vm, %error, "cannot write migration cache entry"))
            .ok()?;
        Some(pending)
    }

    /// Caches a partly received disk after an incoming migration aborts, so that a retry need not
    /// send the same data again.
    ///
    /// Only one disk is kept: the first in `disks` that is on the cache's file system. The file is
    /// moved into the cache and hashed in the background.
    pub(crate) fn salvage(&self, vm: VmId, disks: &[PathBuf]) {
        if disks.is_empty() || self.bytes_max == ByteCount::ZERO {
            return;
        }
        let temp_path = self.temp_path();
        let has_one = fs::create_dir_all(&self.dir).is_ok()
            && disks.iter().any(|disk| fs::rename(disk, &temp_path).is_ok());
        let (migration_cache, unfinished) = (self.clone(), WriteGuard::new(self, vm));
        let keep = move || {
            match migration_cache.adopt_file(vm, &temp_path) {
                Ok(bytes) => {
                    tracing::info!(%vm, bytes, "cached partially migrated disk for the next attempt");
                }
                Err(error) => tracing::warn!(%vm, %error, "cannot write migration cache entry"),
            }
            // Remove the temporary file, unless it was already renamed to the VM's cache file.
            let _ = files::remove(&temp_path);
            drop(unfinished);
        };
        if has_one {
            let thread = thread::Builder::new().name("migration-cache".to_owned());
            if let Err(error) = thread.spawn(keep) {
                tracing::warn!(%vm, %error, "cannot write migration cache entry");
            }
        }
    }

    /// Turns the partly received disk at `temp_path` into the migration cache entry of `vm`, unless
    /// the existing entry is at least as large.
    ///
    /// In both cases, returns the length of the file's data, capped at the size limit of an entry and
    /// rounded down to whole pages.
    fn adopt_file(&self, vm: VmId, temp_path: &Path) -> io::Result<u64> {
        fs::set_permissions(temp_path, fs::Permissions::from_mode(MODE))?;
        let len = end_of_data(&File::open(temp_path)?)?.min(self.pages_bytes_max());
        let len = len - len % PAGE_BYTES as u64;
        if !self.find(vm).is_ok_and(|cached| cached.len >= len) {
            self.publish(vm, temp_path, len)?;
            self.evict()?;
        }
        Ok(len)
    }

    /// Returns the maximum bytes of pages in one cache entry, leaving space for the pages' hashes.
    fn pages_bytes_max(&self) -> u64 {
        (self.bytes_max.0 - self.bytes_max.0 / 256).min(PAGES_BYTES_MAX)
    }

    /// Turns the temporary file at `path` into the migration cache file of `vm`. Truncates the file
    /// to `len` bytes and appends the hash of each page. Then fsyncs and renames the file.
    fn publish(&self, vm: VmId, path: &Path, len: u64) -> io::Result<()> {
        let file = File::options().read(true).write(true).open(path)?;
        file.set_len(len)?;
        let mut builder = SignatureBuilder::new(
            Chunking::Fixed(PAGE_BYTES as u32),
            Uuid::new_v4().as_u64_pair().0,
        );
        for offset in (0..len).step_by(PART_BYTES) {
            let mut part = vec![0; PART_BYTES.min((len - offset) as usize)];
            file.read_exact_at(&mut part, offset)?;
            builder.push(part.into());
        }
        let signature = builder.finish().encode();
        file.write_all_at(&signature, len)?;
        file.write_all_at(&len.to_le_bytes(), len + signature.len() as u64)?;
        file.sync_data()?;
        fs::rename(path, self.path(vm))
    }

    /// Waits until the memory and disk data of `vm` that this host caches to speed up a later
    /// migration has been written.
    pub(crate) async fn finished(&self, vm: VmId) {
        // The channel cannot close, because `self` holds a sender.
        let _ = self.unfinished.subscribe().wait_for(|all| !all.contains(&vm)).await;
    }

    /// Opens the pages of `vm` that this host cached during an earlier migration.
    pub(crate) fn find(&self, vm: VmId) -> io::Result<CacheEntry> {
        let file = File::open(self.path(vm))?;
        let (len, signature) = read_signature(&file)?;
        let hasher = BaseSignature::decode(&signature).map_err(io::Error::other)?.hasher();
        let extension = Arc::new(CacheExtension::new(self, vm, len, hasher));
        Ok(CacheEntry { file: Arc::new(file.into()), len, extension })
    }

    /// Removes the migration cache entry of `vm`, if any.
    pub(crate) fn remove(&self, vm: VmId) {
        if let Err(error) = files::remove(&self.path(vm)) {
            tracing::warn!(%vm, %error, "cannot remove migration cache entry");
        }
    }

    /// Removes all files of the migration cache, including temporary ones.
    pub(crate) fn clear(&self) {
        for (path, _) in self.entries() {
            if let Err(error) = files::remove(&path) {
                tracing::warn!(path = %path.display(), %error, "cannot remove migration cache entry");
            }
        }
    }

    /// Cleans up the migration cache periodically. Evicts old entries and those of deleted VMs,
    /// enforces the cache's size limit, and frees unused buffers.
    ///
    /// The callback `existing` takes VM ids and returns those that still exist in the cluster, or
    /// `None` if it cannot tell.
    pub(crate) async fn run_cleanup(&self, existing: impl AsyncFn(Vec<VmId>) -> Option<Vec<VmId>>) {
        loop {
            sleep(CLEANUP_INTERVAL).await;
            if self.buffers.release_idle() {
                release_freed_memory();
            }
            let mut gone: Vec<VmId> = self.entries().into_iter().filter_map(|(_, vm)| vm).collect();
            if gone.is_empty() {
                continue;
            }
            match existing(gone.clone()).await {
                Some(existing) => gone.retain(|vm| !existing.contains(vm)),
                None => gone.clear(),
            }
            let migration_cache = self.clone();
            // Deleting large files can block for a long time.
            let cleanup = blocking::run(move || {
                gone.into_iter().for_each(|vm| migration_cache.remove(vm));
                migration_cache.evict()
            });
            let _ = cleanup.await;
        }
    }

    /// Evicts the oldest entries to enforce the cache's size limit. Returns `false` if the cache is
    /// still too large, which can happen because temporary files are never evicted. Fails if free
    /// disk space remains low.
    fn evict(&self) -> io::Result<bool> {
        let mut cached = Vec::new();
        let mut bytes = 0;
        for (path, vm) in self.entries() {
            // Skip a file that was removed concurrently.
            let Ok(file) = fs::metadata(&path) else { continue };
            bytes += file.len();
            if vm.is_some() {
                cached.push((file.modified()?, path, file.len()));
            }
        }
        cached.sort();
        for (at, path, len) in cached {
            let is_old = at.elapsed().is_ok_and(|age| age > AGE_MAX);
            if !is_old && bytes <= self.bytes_max.0 && self.is_disk_free()? {
                break;
            }
            files::remove(&path)?;
            bytes -= len;
        }
        self.check_disk_free()?;
        Ok(bytes <= self.bytes_max.0)
    }

    fn check_disk_free(&self) -> io::Result<()> {
        match self.is_disk_free()? {
            true => Ok(()),
            false => Err(io::Error::new(ErrorKind::StorageFull, "disk space is low")),
        }
    }

    fn is_disk_free(&self) -> io::Result<bool> {
        let disk = rustix::fs::statvfs(&self.dir)?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        Ok(bytes(disk.f_bavail) >= FREE_MAX.0.min(bytes(disk.f_blocks) / FREE_DIVISOR))
    }

    fn path(&self, vm: VmId) -> PathBuf {
        self.dir.join(vm.to_string())
    }

    /// Returns a unique path for a temporary file.
    /// Returns a temporary path for pages of `vm`. If they must be encrypted, the file is created.
    fn create_temp(&self, vm: VmId) -> io::Result<PathBuf> {
        let path = self.temp_path();
        if encryption::applies_to(vm) {
            encryption::create_file(&path, Some(vm))?;
        }
        Ok(path)
    }

    fn temp_path(&self) -> PathBuf {
        self.dir.join(format!("draft-{}", Uuid::new_v4().simple()))
    }

    /// Lists all files in the cache with their VM, which is `None` for temporary files.
    fn entries(&self) -> Vec<(PathBuf, Option<VmId>)> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        entries
            .map(|it| (it.path(), it.file_name().to_str().and_then(|it| it.parse().ok())))
            .collect()
    }
}

impl WriteGuard {
    fn new(migration_cache: &MigrationCache, vm: VmId) -> Self {
        migration_cache.unfinished.send_modify(|all| all.push(vm));
        Self { all: migration_cache.unfinished.clone(), vm }
    }
}

impl Drop for WriteGuard {
    fn drop(&mut self) {
        self.all.send_modify(|all| {
            if let Some(at) = all.iter().position(|vm| *vm == self.vm) {
                all.swap_remove(at);
            }
        });
    }
}

/// Reads a cache file's trailer: the length of its page data in bytes, and the encoded page hashes.
fn read_signature(file: &File) -> io::Result<(u64, Vec<u8>)> {
    let truncated = || io::Error::new(ErrorKind::InvalidData, "the cache entry is truncated");
    let mut len = [0; 8];
    let end = file.metadata()?.len().checked_sub(len.len() as u64).ok_or_else(truncated)?;
    file.read_exact_at(&mut len, end)?;
    let len = u64::from_le_bytes(len);
    let signature_len = end.checked_sub(len).and_then(|len| usize::try_from(len).ok());
    let signature_len = signature_len.filter(|len| *len <= SIGNATURE_BYTES_MAX);
    let mut signature = vec![0; signature_len.ok_or_else(truncated)?];
    file.read_exact_at(&mut signature, len)?;
    Ok((len, signature))
}

impl CacheEntry {
    /// Reads this cache entry's signature, the encoded list of its page hashes.
    pub(crate) fn signature(&self) -> io::Result<Vec<u8>> {
        Ok(read_signature(&self.file)?.1)
    }

    /// Subscribes to the hashes of pages added to this cache entry during an incoming migration.
    /// Pages are added only while there is a subscriber.
    pub(crate) fn follow(&self) -> watch::Receiver<Vec<u64>> {
        self.extension.follow()
    }
}

impl DeltaBase for CacheEntry {
    fn len(&self) -> u64 {
        self.len + self.extension.len()
    }

    fn read_at(&self, offset: u64, content: &mut [u8]) -> io::Result<()> {
        let cached_len = self.len.saturating_sub(offset).min(content.len() as u64);
        let (cached, extended) = content.split_at_mut(cached_len as usize);
        self.file.read_exact_at(cached, offset)?;
        if !extended.is_empty() {
            self.extension.read_at(offset.saturating_sub(self.len), extended)?;
        }
        Ok(())
    }

    fn offer(&self, pages: &[u8]) {
        self.extension.add(pages);
    }
}

impl PendingEntry {
    /// Creates a writer that records one of the migration's memory streams in this cache entry.
    pub(crate) fn cache_writer(&self) -> CacheWriter {
        let stream = self.streams.fetch_add(1, Ordering::Relaxed);
        let batch = StreamBatch::new(stream, 0, Arc::clone(&self.buffers));
        CacheWriter { batches_tx: self.batches_tx.clone(), batch }
    }

    /// Marks the migration as completed, so that the recorded cache entry is kept.
    pub(crate) fn commit(&self) {
        self.has_left.store(true, Ordering::Release);
    }
}

impl CacheWriter {
    /// Queues `content`, the next bytes of QEMU's outgoing memory stream, for writing to the
    /// migration cache. Never blocks: if the disk cannot keep up, the bytes are left out of the
    /// cache.
    pub(crate) fn record(&mut self, content: &Bytes) {
        self.batch.pieces.push(content.clone());
        self.batch.len += content.len();
        if self.batch.len >= BATCH_BYTES {
            self.flush();
        }
    }

    /// Returns a pooled buffer for the next read from QEMU's migration socket.
    pub(crate) fn buffer(&self) -> BytesMut {
        self.batch.buffers.take()
    }

    fn flush(&mut self) {
        let StreamBatch { stream, position, len, ref buffers, .. } = self.batch;
        let next = StreamBatch::new(stream, position + len as u64, Arc::clone(buffers));
        let _ = self.batches_tx.try_send(std::mem::replace(&mut self.batch, next));
    }
}

impl Drop for CacheWriter {
    fn drop(&mut self) {
        self.flush();
    }
}

impl StreamBatch {
    fn new(stream: u32, position: u64, buffers: Arc<BufferPool>) -> Self {
        Self { stream, position, pieces: Vec::new(), len: 0, buffers }
    }
}

impl Drop for StreamBatch {
    fn drop(&mut self) {
        self.pieces.drain(..).for_each(|piece| self.buffers.give_back(piece));
    }
}

/// Writes the cache file that holds one migrating VM's pages. Runs on a background thread.
struct EntryBuilder {
    migration_cache: MigrationCache,
    vm: VmId,
    path: PathBuf,
    file: PageFile,
    /// Bytes of pages written so far.
    len: u64,
    /// Size in bytes to which the cache entry may grow before free disk space is checked again.
    len_max: u64,
    /// Maximum bytes of guest RAM to store in this cache entry. The remaining space is kept for the
    /// VM's disk data, which is more likely than RAM to be unchanged when the VM migrates back.
    memory_bytes_max: u64,
    /// Bytes of disk space to reserve each time the cache file needs to grow. Set to 0 once the
    /// cache is full.
    growth: u64,
    checked_at: Instant,
    streams: BTreeMap<u32, StreamCursor>,
}

/// State of the parser that extracts guest pages from one QEMU memory stream.
#[derive(Default)]
struct StreamCursor {
    finder: PageFinder,
    /// Byte offset in the memory stream at which the next data should start. A different offset
    /// means that data was dropped.
    position: u64,
}

/// Returns how many bytes of an outgoing migration the cache may buffer in RAM. The cache postpones
/// its disk writes until after the switchover where possible, because they would take CPU time from
/// the migration.
fn buffered_bytes_max() -> usize {
    usize::try_from(rustix::system::sysinfo().totalram / BUFFER_DIVISOR).unwrap_or(usize::MAX)
}

impl EntryBuilder {
    fn create(migration_cache: &MigrationCache, vm: VmId) -> io::Result<Self> {
        fs::create_dir_all(&migration_cache.dir)?;
        let path = migration_cache.create_temp(vm)?;
        let file = PageFile::create(&path, MODE)?;
        Ok(Self {
            migration_cache: migration_cache.clone(),
            vm,
            path,
            file,
            len: 0,
            len_max: 0,
            memory_bytes_max: migration_cache.pages_bytes_max(),
            growth: GROWTH_BYTES,
            checked_at: Instant::now(),
            streams: BTreeMap::new(),
        })
    }

    fn run(mut self, disks: &[PathBuf], batches_rx: &Receiver<StreamBatch>, has_left: &AtomicBool) {
        let vm = self.vm;
        let bytes_max = self.migration_cache.pages_bytes_max();
        let disks_bytes: u64 = disks.iter().map(|disk| allocated_bytes(disk)).sum();
        self.memory_bytes_max = bytes_max - disks_bytes.min(bytes_max / 2);
        let disks = DiskPages::open(disks, bytes_max);
        let written = self.write(batches_rx).and_then(|buffered| {
            if !has_left.load(Ordering::Acquire) {
                return Ok(());
            }
            thread::sleep(SWITCHOVER_DELAY);
            buffered.into_iter().try_for_each(|batch| self.take(&batch))?;
            self.take_disks(disks)?;
            if self.len > 0 { self.publish() } else { Ok(()) }
        });
        match written {
            Ok(()) => {
                tracing::debug!(%vm, pages_bytes = self.len, "finished writing migration cache entry");
            }
            Err(error) => tracing::warn!(%vm, %error, "cannot write migration cache entry"),
        }
        // Remove the temporary file, unless it was already renamed to the VM's cache file.
        let _ = files::remove(&self.path);
    }

    /// Buffers the outgoing migration's guest memory data from `batches_rx` until the migration
    /// ends. Whenever the buffer exceeds [`buffered_bytes_max`], moves the oldest data to the cache
    /// file. Returns the buffered data that is not written yet.
    fn write(&mut self, batches_rx: &Receiver<StreamBatch>) -> io::Result<VecDeque<StreamBatch>> {
        let buffered_max = buffered_bytes_max();
        let (mut buffered, mut buffered_bytes) = (VecDeque::new(), 0);
        loop {
            match batches_rx.recv_timeout(SPACE_CHECK_INTERVAL) {
                Ok(batch) => {
                    buffered_bytes += batch.len;
                    buffered.push_back(batch);
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Ok(buffered),
            }
            while buffered_bytes > buffered_max
                && let Some(batch) = buffered.pop_front()
            {
                buffered_bytes -= batch.len;
                self.take(&batch)?;
            }
            if self.checked_at.elapsed() >= SPACE_CHECK_INTERVAL {
                self.reserve_space()?;
            }
        }
    }

    fn take(&mut self, batch: &StreamBatch) -> io::Result<()> {
        // The stream parser may hold an incomplete guest page from the previous batch, so this
        // batch can need one page more disk space than its own length.
        let bytes = batch.len + PAGE_BYTES;
        if self.len + bytes as u64 > self.memory_bytes_max || !self.has_space(bytes)? {
            return Ok(());
        }
        let stream = self.streams.entry(batch.stream).or_default();
        if stream.position != batch.position {
            // Part of the memory stream was dropped, possibly including a page header, so reset the
            // stream parser.
            stream.finder = PageFinder::default();
        }
        stream.position = batch.position + batch.len as u64;
        let (file, len, mut written) = (&mut self.file, &mut self.len, Ok(()));
        for piece in &batch.pieces {
            stream.finder.push(piece, |part| {
                if let (StreamSegment::Page(page), Ok(())) = (part, &written) {
                    written = file.push(page);
                    *len += page.len() as u64;
                }
            });
        }
        written
    }

    fn take_disks(&mut self, mut disks: DiskPages) -> io::Result<()> {
        while let Some(pages) = disks.next_pages() {
            if !self.has_space(pages.len() * PAGE_BYTES)? {
                break;
            }
            for page in pages {
                self.file.push(page)?;
                self.len += page.len() as u64;
            }
        }
        Ok(())
    }

    /// Returns whether `bytes` more bytes fit in the cache entry, reserving more disk space if
    /// needed.
    fn has_space(&mut self, bytes: usize) -> io::Result<bool> {
        let len = self.len + bytes as u64;
        if len > self.len_max && self.growth > 0 {
            self.reserve_space()?;
        }
        Ok(len <= self.len_max)
    }

    /// Fsyncs the cache file and reserves disk space for up to [`GROWTH_BYTES`] of further pages.
    fn reserve_space(&mut self) -> io::Result<()> {
        self.checked_at = Instant::now();
        // Stop if the cache file was deleted, because further writes would use disk space that the
        // cache's size limit does not count.
        fs::metadata(&self.path)?;
        self.file.flush()?;
        let file = self.file.file();
        file.sync_data()?;
        // Grow the cache file before evicting other files, so that the size limit counts the data
        // still to be written. The extra 1/256 is for the page hashes.
        let reserve = |pages_len: u64| file.set_len(pages_len + pages_len / 256);
        reserve(self.len + self.growth)?;
        if !self.migration_cache.evict()? || self.len + self.growth > PAGES_BYTES_MAX {
            self.growth = 0;
            reserve(self.len)?;
        }
        self.len_max = self.len + self.growth;
        Ok(())
    }

    fn publish(&mut self) -> io::Result<()> {
        self.file.flush()?;
        self.migration_cache.publish(self.vm, &self.path, self.len)
    }
}

/// Returns the length of `file` without a hole at its end. A disk's file has its full length from the start.
fn end_of_data(file: &File) -> io::Result<u64> {
    let mut end = 0;
    loop {
        match seek(file, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => return Ok(end),
            start => end = seek(file, SeekFrom::Hole(start?))?,
        }
    }
}

#[cfg(test)]
mod tests;
