//! The disks of an import, which are staged like those of a restore until the cutover.

use std::cell::Cell;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::{fs, io};

use novacron_import::source::{
    CopyProgress, DiskCopy, Source, SourceError, SourceResult, TargetDisk,
};
use novacron_protocol::ByteCount;
use novacron_protocol::import::source::SourceVmDisk;

use super::context::{ImportContext, ImportInput, storage};
use crate::backend::PoolDisk;
use crate::disk::nbd::{NbdClient, QemuNbd, RANGE_BYTES_MAX};
use crate::files::{self, Fsync};
use crate::storage::layout::RestoredDisk;

/// The space that an import leaves in a pool. A full pool would stall other guests.
const RESERVE: ByteCount = ByteCount::mib(256);
const SPACE_CHECK_BYTES: u64 = 32 << 20;
const PROGRESS: &str = "progress.json";

/// The copy of one disk of the source.
pub(super) struct StagedDisk {
    source: SourceVmDisk,
    pub(super) place: RestoredDisk,
    /// Has the record of the progress, and downloads.
    dir: PathBuf,
    progress: CopyProgress,
    /// Whether the copy has started again, and no pass has ended since.
    pub(super) is_reset: bool,
}

impl StagedDisk {
    /// Finds the disks of an import in the source's order, and creates those that do not exist.
    pub(super) fn open_all(
        job: &ImportContext,
        input: &ImportInput,
        dir: &Path,
    ) -> SourceResult<Vec<Self>> {
        let mut places = job.copier.vms.restorable_disks(&input.vm).map_err(storage)?;
        let open = |source: &SourceVmDisk| {
            let at = places.iter().position(|place| place.name == source.name.as_str());
            let lacking = || SourceError::Refused(format!("the VM has no disk {}", source.name));
            let (place, dir) =
                (places.swap_remove(at.ok_or_else(lacking)?), dir.join(source.name.as_str()));
            let record = files::optional(fs::read(dir.join(PROGRESS)))?;
            let progress = record.and_then(|bytes| serde_json::from_slice(&bytes).ok());
            let is_resumable = progress.is_some() && place.staged().exists().map_err(storage)?;
            let mut disk = Self {
                source: source.clone(),
                place,
                dir,
                progress: progress.unwrap_or_default(),
                is_reset: false,
            };
            if is_resumable { Ok(disk) } else { disk.reset().map(|()| disk) }
        };
        input.import.disks.iter().map(open).collect()
    }

    pub(super) fn size(&self) -> ByteCount {
        self.source.size
    }

    /// Starts the copy again with an empty disk.
    pub(super) fn reset(&mut self) -> SourceResult {
        self.forget()?;
        let PoolDisk { backend, key, .. } = &self.place.staged();
        backend.remove(key).map_err(storage)?;
        let size = self.place.size.unwrap_or_default().max(self.source.size);
        backend.create(key, None, size).map_err(storage)?;
        files::make_dir(&self.dir)?;
        (self.progress, self.is_reset) = (CopyProgress::default(), true);
        Ok(self.remember()?)
    }

    /// Durably declares the disk's content unknown, so that the copy would start again.
    pub(super) fn forget(&self) -> io::Result<()> {
        files::remove_all(&self.dir)?;
        self.dir.parent().map_or(Ok(()), |parent| fs::File::open(parent)?.sync_all())
    }

    /// Undoes [`Self::forget`] for a disk that has not changed since.
    pub(super) fn remember(&self) -> io::Result<()> {
        files::make_dir(&self.dir)?;
        save(&self.dir, &self.progress)
    }

    /// Runs one pass. `share` is the part of the whole copy, from 0 to 1, that this disk stands for.
    pub(super) fn copy(
        &mut self,
        job: &ImportContext,
        (source, vm): (&dyn Source, &str),
        share: Range<f64>,
        is_final: bool,
    ) -> SourceResult {
        let staged = self.place.staged();
        let server = QemuNbd::sparse(&staged.location())?;
        let unchecked = Cell::new(SPACE_CHECK_BYTES);
        let target =
            Target { client: server.connect()?, job, staged, dir: &self.dir, share, unchecked };
        let (disk, progress, work_dir) = (&self.source, &mut self.progress, &*self.dir);
        let copied =
            source.copy(vm, &mut DiskCopy { disk, target: &target, progress, is_final, work_dir });
        // What has not been flushed is lost with the server.
        let committed = target.commit(&self.progress);
        drop((target, server));
        match copied {
            Err(SourceError::Outdated) => self.reset().and(copied),
            other => {
                committed.map_err(SourceError::from).and(other).map(|()| self.is_reset = false)
            }
        }
    }
}

fn save(dir: &Path, progress: &CopyProgress) -> io::Result<()> {
    files::replace(&dir.join(PROGRESS), &serde_json::to_vec(progress)?, Fsync::Yes)
}

struct Target<'a> {
    client: NbdClient,
    job: &'a ImportContext,
    staged: PoolDisk,
    dir: &'a Path,
    share: Range<f64>,
    /// The bytes written since the pool's free space was last checked.
    unchecked: Cell<u64>,
}

impl Target<'_> {
    fn check_space(&self, bytes: u64) -> io::Result<()> {
        let PoolDisk { backend, pool, .. } = &self.staged;
        // In the other pools, a disk has its space from the start.
        let is_thin = self.staged.location().any_file().is_some() || backend.as_thin().is_some();
        self.unchecked.update(|before| before + bytes);
        if !is_thin || self.unchecked.get() < SPACE_CHECK_BYTES {
            return Ok(());
        }
        self.unchecked.set(0);
        if backend.space().map_err(io::Error::other)?.free >= RESERVE {
            return Ok(());
        }
        let place =
            pool.as_ref().map_or("the host's storage".to_owned(), |it| format!("pool {it}"));
        Err(io::Error::new(io::ErrorKind::StorageFull, format!("{place} is full")))
    }
}

impl TargetDisk for Target<'_> {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.client.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.check_space(data.len() as u64)?;
        self.client.write_at(offset, data)
    }

    fn zero(&self, range: Range<u64>) -> io::Result<()> {
        let mut starts = range.clone().step_by(RANGE_BYTES_MAX as usize);
        starts.try_for_each(|at| self.client.zero(at..range.end.min(at + RANGE_BYTES_MAX)))
    }

    fn data_extents(&self, range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
        self.client.extents(range)
    }

    fn commit(&self, progress: &CopyProgress) -> io::Result<()> {
        self.client.flush()?;
        save(self.dir, progress)
    }

    fn check_work_space(&self) -> io::Result<()> {
        let space = rustix::fs::statvfs(self.dir)?;
        match space.f_bavail.saturating_mul(space.f_frsize) >= RESERVE.0 {
            true => Ok(()),
            false => Err(io::Error::new(io::ErrorKind::StorageFull, "the host's storage is full")),
        }
    }

    fn advance(&self, fraction: f64) -> bool {
        self.job.advance(self.share.start + fraction * (self.share.end - self.share.start));
        self.job.is_current()
    }
}
