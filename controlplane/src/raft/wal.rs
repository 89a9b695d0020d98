//! The Raft write-ahead log (WAL): append-only segment files of checksummed sectors.
//!
//! ```text
//! 0000000007.segment  | header | batch 1 | batch 2 | ... | blank |    one fsync per batch
//! 0000000008.segment  | header | batch 1 | ...
//! spare-1             preallocated or recycled file for the next segment
//! 0000...412-3.snapshot, mark
//! ```
//! Appended records are buffered and become durable with the next [`LogStore::sync`]: one write and
//! one `fdatasync` into preallocated space. Synced sectors are never modified, so
//! power loss can tear only the last, unacknowledged write. Truncation is itself a
//! record. Segments that a snapshot covers are removed, oldest first.
//!
//! A failed write or fsync is final, because a retried fsync can report success after data was
//! lost.

pub(crate) mod disk;
mod hard_state_backup;
mod record;
mod recovery;
mod sector;
mod snapshots;
mod spares;
#[cfg(test)]
mod tests;
mod writer;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use novacron_protocol::LogIndex;
use novacron_protocol::wire::raft::{RaftEntry, SnapshotMeta};

use self::disk::{Disk, LockedDirectory};
use self::hard_state_backup::{HardStateBackup, HardStateBackupError};
use self::record::{LogPosition, WalSummary};
pub use self::sector::SECTOR_BYTES;
use self::snapshots::{SnapshotFiles, position_of};
use self::spares::SparePool;
use self::writer::SegmentWriter;
use super::store::{HardState, LoadedLog, LogStore, SnapshotStore, StoreError, StoredSnapshot};
use novacron_protocol::encoding::record::{RecordError, is_pre_release};

/// Size limits for a WAL's segment files and for a single write.
#[derive(Debug, Clone, Copy)]
pub struct LogSizes {
    /// Number of sectors per segment.
    pub segment_sectors: u32,
    /// Maximum bytes of records in one WAL write; larger amounts are split into several writes.
    /// Must be much smaller than a segment.
    pub batch_bytes: usize,
}

/// Production WAL sizes. A 16 MiB segment holds about 50,000 small log entries. Two or three
/// segments are normally in use, eight during a write burst.
const SIZES: LogSizes = LogSizes { segment_sectors: 32_768, batch_bytes: 4 << 20 };

/// Disk access shared by all parts of the WAL.
#[derive(Debug)]
struct WalFiles {
    disk: Arc<dyn Disk>,
    sizes: LogSizes,
    spares: SparePool,
}

/// A [`LogStore`] backed by a directory of segment files.
#[derive(Debug)]
pub struct SegmentStore {
    path: PathBuf,
    files: WalFiles,
    snapshots: SnapshotFiles,
    backup: HardStateBackup,
    state: WalState,
}

#[derive(Debug)]
enum WalState {
    /// The WAL has not been loaded yet.
    Closed,
    Open(Box<SegmentWriter>),
    /// A write or a sync failed.
    Failed(String),
}

impl SegmentStore {
    /// Creates the WAL of a new member.
    ///
    /// [`Self::open`] never creates a missing WAL. An existing member with an empty WAL would
    /// forget its vote, and could vote twice in one term.
    ///
    /// # Errors
    /// [`StoreError`] if the directory cannot be locked or written.
    pub fn create(
        path: &Path,
        snapshot: &StoredSnapshot,
        hard_state: HardState,
    ) -> Result<Self, StoreError> {
        let disk = LockedDirectory::open(path).map_err(|error| unavailable(path, &error))?;
        let spares = SparePool::in_background;
        let mut store = Self::with_disk(Arc::new(disk), path, SIZES, spares);
        store.initialize(rand::random(), snapshot, hard_state)?;
        Ok(store)
    }

    /// Opens and locks the existing WAL in `path`.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] if it is missing, [`StoreError::PreRelease`] if its format is
    /// unsupported, [`StoreError::Unavailable`] if it cannot be
    /// locked.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        if !path.exists() {
            return Err(StoreError::Corrupt {
                path: path.to_owned(),
                detail: "the directory is missing".into(),
            });
        }
        // Check the WAL's format before taking the directory lock, so that no lock file is created
        // in an unsupported directory.
        let backup = std::fs::read(path.join(hard_state_backup::NAME));
        if backup.is_ok_and(|bytes| is_pre_release(&bytes)) {
            return Err(StoreError::PreRelease { path: path.to_owned() });
        }
        let disk = LockedDirectory::open(path).map_err(|error| unavailable(path, &error))?;
        Ok(Self::with_disk(Arc::new(disk), path, SIZES, SparePool::in_background))
    }

    /// Like [`Self::create`], on any [`Disk`]. `log` is a unique ID for this WAL.
    ///
    /// # Errors
    /// [`StoreError::Failed`] if a write fails.
    pub fn create_on(
        disk: Arc<dyn Disk>,
        sizes: LogSizes,
        log: u64,
        snapshot: &StoredSnapshot,
        hard_state: HardState,
    ) -> Result<Self, StoreError> {
        let mut store = Self::open_on(disk, sizes);
        store.initialize(log, snapshot, hard_state)?;
        Ok(store)
    }

    /// Like [`Self::open`], on any [`Disk`] and without background threads.
    pub fn open_on(disk: Arc<dyn Disk>, sizes: LogSizes) -> Self {
        Self::with_disk(disk, Path::new("log"), sizes, SparePool::inline)
    }

    fn with_disk(
        disk: Arc<dyn Disk>,
        path: &Path,
        sizes: LogSizes,
        spares: fn(Arc<dyn Disk>, u32) -> SparePool,
    ) -> Self {
        let spares = spares(Arc::clone(&disk), sizes.segment_sectors);
        Self {
            path: path.to_owned(),
            snapshots: SnapshotFiles::new(Arc::clone(&disk)),
            backup: HardStateBackup::new(Arc::clone(&disk)),
            files: WalFiles { disk, sizes, spares },
            state: WalState::Closed,
        }
    }

    /// Writes the files of a new WAL. The segment file is written last, because its presence shows
    /// that initialization finished.
    fn initialize(
        &mut self,
        log: u64,
        snapshot: &StoredSnapshot,
        hard_state: HardState,
    ) -> Result<(), StoreError> {
        let position = position_of(snapshot);
        let summary = WalSummary { last: position.index, hard_state, snapshot: position };
        let created = (|| {
            self.snapshots.write(snapshot)?;
            self.backup.save(hard_state)?;
            SegmentWriter::create(&self.files, log, summary)
        })();
        let writer = created.map_err(|error: io::Error| StoreError::Failed(error.to_string()))?;
        self.state = WalState::Open(Box::new(writer));
        Ok(())
    }

    fn read_hard_state_backup(&mut self) -> Result<(), StoreError> {
        self.backup.read().map_err(|error| match error {
            HardStateBackupError::Record(RecordError::Version { .. }) => {
                StoreError::TooNew { path: self.path.clone(), detail: error.to_string() }
            }
            HardStateBackupError::File(ref cause)
                if cause.kind() == io::ErrorKind::PermissionDenied =>
            {
                let detail = format!("{error}; change its owner to the user that runs the member");
                StoreError::Unavailable { path: self.path.clone(), detail }
            }
            other => StoreError::Corrupt { path: self.path.clone(), detail: other.to_string() },
        })
    }

    /// Runs `work` on the open WAL. A failure disables all further writes.
    fn write(
        &mut self,
        work: impl FnOnce(
            &mut SegmentWriter,
            &WalFiles,
            &SnapshotFiles,
            &mut HardStateBackup,
        ) -> io::Result<()>,
    ) -> Result<(), StoreError> {
        let why = match &mut self.state {
            WalState::Open(writer) => {
                match work(writer, &self.files, &self.snapshots, &mut self.backup) {
                    Ok(()) => return Ok(()),
                    Err(error) => error.to_string(),
                }
            }
            WalState::Failed(why) => why.clone(),
            WalState::Closed => unreachable!("the WAL is loaded before it is written"),
        };
        self.state = WalState::Failed(why.clone());
        Err(StoreError::Failed(why))
    }
}

impl LogStore for SegmentStore {
    fn load(&mut self) -> Result<LoadedLog, StoreError> {
        self.read_hard_state_backup()?;
        let recovered = recovery::recover(&self.files, &self.path)?;
        let corrupt = |detail| StoreError::Corrupt { path: self.path.clone(), detail };
        let position = recovered.summary.snapshot;
        let snapshot = self
            .snapshots
            .load(position)
            .map_err(|damage| corrupt(format!("{}: {damage}", snapshots::file_name(position))))?;
        let hard_state = recovered.summary.hard_state;
        let (writer, entries) =
            recovered.into_writer(&self.files).map_err(|error| unavailable(&self.path, &error))?;
        #[cfg(feature = "planted")]
        let entries = lose_last_write(hard_state, entries);
        let loaded = LoadedLog::assemble(hard_state, snapshot, entries).map_err(corrupt)?;
        if let Some(what) = self.backup.missing(&loaded) {
            return Err(corrupt(what));
        }
        self.snapshots.remove_others(position);
        self.state = WalState::Open(Box::new(writer));
        Ok(loaded)
    }

    fn append(&mut self, entries: &[RaftEntry], hard_state: Option<HardState>) {
        if let WalState::Open(writer) = &mut self.state {
            writer.stage(entries, hard_state);
        }
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        self.write(|writer, files, _, backup| {
            let cut = writer.sync(files)?;
            let summary = writer.summary();
            if backup.is_behind(summary.hard_state) {
                backup.save(summary.hard_state)?;
            }
            if let Some(cut) = cut {
                backup.save_commit(summary.snapshot.index)?;
                files.spares.remove_snapshots_before(summary.snapshot);
                writer.retire(files, cut);
            }
            Ok(())
        })
    }

    fn install_snapshot(
        &mut self,
        snapshot: &StoredSnapshot,
        hard_state: HardState,
    ) -> Result<(), StoreError> {
        self.write(|writer, _, snapshots, _| {
            snapshots.write(snapshot)?;
            writer.stage_installed(position_of(snapshot), hard_state);
            Ok(())
        })?;
        self.sync()
    }

    fn snapshots(&self) -> Arc<dyn SnapshotStore> {
        Arc::new(self.snapshots.clone())
    }

    fn compact(&mut self, snapshot: &SnapshotMeta, cut: LogIndex) {
        if let WalState::Open(writer) = &mut self.state {
            let position = LogPosition { index: snapshot.index, term: snapshot.term };
            writer.stage_snapshot(position, cut);
        }
    }
}

#[cfg(feature = "planted")]
fn lose_last_write(hard_state: HardState, mut entries: Vec<RaftEntry>) -> Vec<RaftEntry> {
    use novacron_protocol::planted::{self, InjectedBug};
    if planted::is_injected(InjectedBug::TruncateCommitted) {
        entries.pop_if(|last| last.index > hard_state.commit);
    }
    entries
}

fn unavailable(path: &Path, error: &io::Error) -> StoreError {
    StoreError::Unavailable { path: path.to_owned(), detail: error.to_string() }
}
