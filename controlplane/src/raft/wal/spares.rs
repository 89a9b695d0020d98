//! Preallocated files (*spares*) for future WAL segments. Writing into allocated blocks changes no
//! file metadata, which keeps fsyncs fast.
//!
//! A background thread creates spares, recycles old segments and removes old snapshots. If no spare
//! is ready, the writer creates one itself.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;

use parking_lot::Mutex;

use super::record::LogPosition;
use super::sector::SECTOR_BYTES;
use super::snapshots::SnapshotFiles;
use super::writer::{FullSegment, segment_name};
use crate::raft::wal::disk::Disk;

const PREFIX: &str = "spare-";
/// Bytes per write when zero-filling a new segment file. Kept small, because a concurrent WAL write
/// may have to wait for one such write.
const CHUNK_BYTES: usize = 256 << 10;
/// Maximum number of obsolete WAL segment files kept for reuse. Under heavy writes, the WAL fills
/// about this many segments between two snapshots.
const SPARES_MAX: usize = 7;

/// The pool of preallocated segment files of one WAL.
#[derive(Debug)]
pub(super) struct SparePool {
    allocator: SpareAllocator,
    /// The background thread and its job queue, or `None` if jobs run on the calling thread. The
    /// queue needs no size limit, because each WAL segment adds only a few jobs.
    jobs: Option<(Sender<SpareJob>, JoinHandle<()>)>,
}

#[derive(Debug)]
enum SpareJob {
    Prepare,
    Retire(FullSegment),
    /// Removes the Raft snapshot files that are older than the given log position.
    RemoveSnapshots(LogPosition),
}

#[derive(Debug, Clone)]
struct SpareAllocator {
    disk: Arc<dyn Disk>,
    sectors: u32,
    ready: Arc<Mutex<ReadySpares>>,
}

#[derive(Debug, Default)]
struct ReadySpares {
    names: Vec<String>,
    /// Counter for unique file names.
    made: u64,
    /// Set when removing an obsolete WAL segment failed. Later segments must then be kept until
    /// restart, because recovery treats a gap in the segment numbers as corruption.
    is_stuck: bool,
}

impl SparePool {
    /// Creates a pool that preallocates and recycles segment files on a background thread. The
    /// thread exits when the pool is dropped.
    pub(super) fn in_background(disk: Arc<dyn Disk>, sectors: u32) -> Self {
        let allocator = SpareAllocator::new(disk, sectors);
        let (jobs, todo) = channel();
        let worker = allocator.clone();
        let started = std::thread::Builder::new().name("log-spares".to_owned()).spawn(move || {
            for job in todo {
                worker.work(job);
            }
        });
        // If the background thread cannot be started, `jobs` is `None` and each job runs on the
        // calling thread.
        Self { allocator, jobs: started.ok().map(|thread| (jobs, thread)) }
    }

    /// Creates a pool that preallocates and recycles segment files on the calling thread.
    pub(super) fn inline(disk: Arc<dyn Disk>, sectors: u32) -> Self {
        Self { allocator: SpareAllocator::new(disk, sectors), jobs: None }
    }

    /// Returns the name of a preallocated segment file, creating one if none is ready.
    pub(super) fn take(&self) -> io::Result<String> {
        let ready = self.allocator.ready.lock().names.pop();
        ready.map_or_else(|| self.allocator.make(), Ok)
    }

    /// Schedules the preallocation of a segment file, unless one is ready.
    pub(super) fn prepare(&self) {
        self.submit(SpareJob::Prepare);
    }

    /// Schedules an obsolete WAL segment's file for reuse or removal.
    pub(super) fn retire(&self, segment: FullSegment) {
        self.submit(SpareJob::Retire(segment));
    }

    /// Schedules the removal of snapshot files older than `position`. Freeing their disk blocks
    /// takes milliseconds, which should not delay WAL writes.
    pub(super) fn remove_snapshots_before(&self, position: LogPosition) {
        self.submit(SpareJob::RemoveSnapshots(position));
    }

    /// Removes the segment files that an earlier process preallocated, because they may be
    /// incomplete.
    pub(super) fn remove_leftovers(&self) {
        let names = self.allocator.disk.names().unwrap_or_default();
        for name in names.iter().filter(|name| name.starts_with(PREFIX)) {
            let _ = self.allocator.disk.remove(name);
        }
    }

    fn submit(&self, job: SpareJob) {
        match &self.jobs {
            Some((jobs, _)) => drop(jobs.send(job)),
            None => self.allocator.work(job),
        }
    }
}

impl Drop for SparePool {
    /// Waits for the background thread, which holds the directory lock until it exits.
    fn drop(&mut self) {
        if let Some((jobs, thread)) = self.jobs.take() {
            drop(jobs);
            let _ = thread.join();
        }
    }
}

impl SpareAllocator {
    fn new(disk: Arc<dyn Disk>, sectors: u32) -> Self {
        Self { disk, sectors, ready: Arc::default() }
    }

    /// Preallocates, recycles or removes files as `job` requests. Failures are only logged: if no
    /// preallocated file is ready, the WAL writer creates one itself and reports any error.
    fn work(&self, job: SpareJob) {
        let done = match job {
            SpareJob::Prepare if !self.ready.lock().names.is_empty() => Ok(()),
            SpareJob::Prepare => self.make().map(|name| self.offer(name)),
            SpareJob::Retire(_) if self.ready.lock().is_stuck => Ok(()),
            SpareJob::Retire(segment) => self.retire(segment).inspect_err(|_| {
                self.ready.lock().is_stuck = true;
            }),
            SpareJob::RemoveSnapshots(position) => {
                return SnapshotFiles::new(Arc::clone(&self.disk)).remove_older(position);
            }
        };
        if let Err(error) = done {
            tracing::warn!(%error, "cannot preallocate or recycle a WAL segment");
        }
    }

    fn make(&self) -> io::Result<String> {
        let name = self.fresh_name();
        let mut file = self.disk.create(&name)?;
        let len = self.sectors as usize * SECTOR_BYTES;
        let zeros = vec![0; CHUNK_BYTES.min(len)];
        for offset in (0..len).step_by(CHUNK_BYTES) {
            file.write_at(offset as u64, &zeros[..CHUNK_BYTES.min(len - offset)])?;
        }
        file.sync()?;
        Ok(name)
    }

    /// Deletes an obsolete WAL segment file, or renames it for reuse.
    ///
    /// The directory is fsynced after each segment. Otherwise a crash could keep an older segment
    /// but not a newer one, and recovery would treat that gap as corruption.
    fn retire(&self, segment: FullSegment) -> io::Result<()> {
        let name = segment_name(segment.sequence);
        if segment.sectors == self.sectors && self.ready.lock().names.len() < SPARES_MAX {
            let spare = self.fresh_name();
            self.disk.rename(&name, &spare)?;
            self.disk.sync_dir()?;
            self.offer(spare);
            return Ok(());
        }
        self.disk.remove(&name)?;
        self.disk.sync_dir()
    }

    fn offer(&self, name: String) {
        self.ready.lock().names.push(name);
    }

    fn fresh_name(&self) -> String {
        let mut ready = self.ready.lock();
        ready.made += 1;
        format!("{PREFIX}{}", ready.made)
    }
}
