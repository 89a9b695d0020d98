//! The WAL's write path: buffers records, appends batches, and rotates and retires segments.

use std::collections::VecDeque;
use std::io;

use novacron_protocol::LogIndex;
use novacron_protocol::wire::raft::RaftEntry;

use super::record::{self, LogPosition, SegmentHeader, Vote, WalRecord, WalSummary};
use super::sector::{self, PAYLOAD_BYTES, SECTOR_BYTES};
use super::{LogSizes, WalFiles};
use crate::raft::store::HardState;
use crate::raft::wal::disk::DiskFile;

/// Appends records to an open WAL.
#[derive(Debug)]
pub(super) struct SegmentWriter {
    sizes: LogSizes,
    log: u64,
    segment: ActiveSegment,
    /// The WAL segments that are no longer appended to, oldest first.
    older: VecDeque<FullSegment>,
    /// Last log index, hard state and snapshot position, including buffered records. `written`
    /// holds the same values for the records on disk.
    summary: WalSummary,
    written: WalSummary,
    staged: Vec<StagedBatch>,
    /// Log entries up to this index may be removed once the buffered WAL records are durable.
    cut: Option<LogIndex>,
    /// Buffer for encoded WAL records. `frames` holds the same data split into sectors. Both are
    /// reused between writes to avoid allocations.
    content: Vec<u8>,
    frames: Vec<u8>,
}

/// The segment currently being appended to.
#[derive(Debug)]
pub(super) struct ActiveSegment {
    pub(super) file: Box<dyn DiskFile>,
    pub(super) sequence: u32,
    pub(super) sectors: u32,
    /// Sector at which the next WAL write starts.
    pub(super) next_sector: u32,
    pub(super) next_batch: u32,
    /// Highest entry index ever written to this segment.
    pub(super) last: LogIndex,
}

/// A WAL segment that is no longer appended to.
#[derive(Debug, Clone, Copy)]
pub(super) struct FullSegment {
    pub(super) sequence: u32,
    pub(super) sectors: u32,
    pub(super) last: LogIndex,
}

/// WAL records that are written and fsynced together.
#[derive(Debug)]
struct StagedBatch {
    /// The encoded WAL records, preceded by their total length in four bytes.
    content: Vec<u8>,
    /// Last log index, hard state and snapshot position once this batch of records is written.
    summary: WalSummary,
    last: LogIndex,
}

impl SegmentWriter {
    /// Creates the first segment of a new WAL.
    pub(super) fn create(files: &WalFiles, log: u64, summary: WalSummary) -> io::Result<Self> {
        let segment = ActiveSegment::create(files, log, 1, 0, summary)?;
        Ok(Self::resume(files.sizes, log, segment, VecDeque::new(), summary))
    }

    /// Resumes writing to a recovered WAL.
    pub(super) fn resume(
        sizes: LogSizes,
        log: u64,
        segment: ActiveSegment,
        older: VecDeque<FullSegment>,
        summary: WalSummary,
    ) -> Self {
        let (staged, content, frames) = (Vec::new(), Vec::new(), Vec::new());
        Self {
            sizes,
            log,
            segment,
            older,
            summary,
            written: summary,
            staged,
            cut: None,
            content,
            frames,
        }
    }

    /// Returns the last log index, hard state and snapshot position, including records that are not
    /// synced yet.
    pub(super) fn summary(&self) -> WalSummary {
        self.summary
    }

    /// Buffers the vote, then the log entries, then the commit index for the next sync. This order
    /// keeps the WAL consistent if only the first records reach the disk before a crash.
    pub(super) fn stage(&mut self, entries: &[RaftEntry], hard_state: Option<HardState>) {
        if let Some(hard_state) = hard_state {
            self.stage_vote(hard_state);
        }
        if let Some(first) = entries.first().filter(|first| first.index <= self.summary.last) {
            self.summary.last = LogIndex(first.index.0.saturating_sub(1));
            self.push(&WalRecord::Truncate(first.index));
        }
        for entry in entries {
            self.summary.last = entry.index;
            let batch = self.batch();
            record::push_entry(entry, &mut batch.content);
            batch.last = batch.last.max(entry.index);
        }
        if let Some(hard_state) = hard_state {
            self.stage_commit(hard_state);
        }
    }

    /// Buffers a WAL record that marks the snapshot at `position` as current. The snapshot file
    /// must already be saved. Log entries up to `cut` may be removed after the next sync.
    pub(super) fn stage_snapshot(&mut self, position: LogPosition, cut: LogIndex) {
        self.summary.snapshot = position;
        self.push(&WalRecord::SnapshotSaved(position));
        self.cut = self.cut.max(Some(cut));
    }

    /// Buffers the WAL record for a Raft snapshot received from the leader. The record discards all
    /// existing log entries. The snapshot file must already be saved.
    pub(super) fn stage_installed(&mut self, position: LogPosition, hard_state: HardState) {
        self.stage_vote(hard_state);
        self.summary.last = position.index;
        self.summary.snapshot = position;
        self.push(&WalRecord::SnapshotInstalled(position));
        self.stage_commit(hard_state);
        self.cut = Some(position.index);
        for older in &mut self.older {
            older.last = LogIndex(0);
        }
    }

    fn stage_vote(&mut self, hard_state: HardState) {
        let HardState { term, vote, .. } = hard_state;
        let own = &mut self.summary.hard_state;
        if (own.term, own.vote) != (term, vote) {
            (own.term, own.vote) = (term, vote);
            self.push(&WalRecord::Vote(Vote { term, vote }));
        }
    }

    fn stage_commit(&mut self, hard_state: HardState) {
        if self.summary.hard_state.commit < hard_state.commit {
            self.summary.hard_state.commit = hard_state.commit;
            self.push(&WalRecord::Commit(hard_state.commit));
        }
    }

    fn push(&mut self, record: &WalRecord) {
        record::push(record, &mut self.batch().content);
    }

    /// Returns the write buffer for the next WAL record, starting a new buffer if the current one
    /// is full. The caller must update `self.summary` for the record first.
    fn batch(&mut self) -> &mut StagedBatch {
        if self.staged.last().is_none_or(|batch| batch.content.len() >= self.sizes.batch_bytes) {
            self.staged.push(StagedBatch::new(std::mem::take(&mut self.content)));
        }
        let batch = self.staged.last_mut().expect("a batch was just pushed");
        batch.summary = self.summary;
        batch
    }

    /// Writes and fsyncs the buffered WAL records. If they record a new snapshot, returns the index
    /// up to which log entries may now be removed.
    pub(super) fn sync(&mut self, files: &WalFiles) -> io::Result<Option<LogIndex>> {
        for batch in std::mem::take(&mut self.staged) {
            self.write(files, batch)?;
        }
        Ok(self.cut.take())
    }

    fn write(&mut self, files: &WalFiles, batch: StagedBatch) -> io::Result<()> {
        let batch = batch.finish();
        let sectors = batch.content.len().div_ceil(PAYLOAD_BYTES) as u64;
        if u64::from(self.segment.next_sector) + sectors > u64::from(self.segment.sectors) {
            self.rotate(files)?;
        }
        let segment = &mut self.segment;
        self.frames.clear();
        let (epoch, number, position) = (segment.sequence, segment.next_batch, segment.next_sector);
        let count = sector::frame(epoch, number, position, &batch.content, &mut self.frames);
        segment.file.write_at(u64::from(position) * SECTOR_BYTES as u64, &self.frames)?;
        segment.file.sync()?;
        segment.next_sector += count;
        segment.next_batch += 1;
        segment.last = segment.last.max(batch.last);
        self.written = batch.summary;
        self.content = batch.content;
        if self.frames.capacity() > REUSED_BUFFER_BYTES_MAX {
            (self.content, self.frames) = Default::default();
        }
        Ok(())
    }

    fn rotate(&mut self, files: &WalFiles) -> io::Result<()> {
        let full = &self.segment;
        let older = FullSegment { sequence: full.sequence, sectors: full.sectors, last: full.last };
        let (sequence, batches) = (full.sequence + 1, full.next_batch - 1);
        self.segment = ActiveSegment::create(files, self.log, sequence, batches, self.written)?;
        self.older.push_back(older);
        Ok(())
    }

    /// Recycles or removes the WAL segments whose entries are all at or below index `cut`. The
    /// oldest goes first, so that a crash leaves no gap between segments.
    pub(super) fn retire(&mut self, files: &WalFiles, cut: LogIndex) {
        while self.older.front().is_some_and(|oldest| oldest.last <= cut) {
            files.spares.retire(self.older.pop_front().expect("the queue is not empty"));
        }
    }
}

impl ActiveSegment {
    /// Turns a preallocated file into WAL segment number `sequence`: writes the header, then
    /// renames the file durably.
    fn create(
        files: &WalFiles,
        log: u64,
        sequence: u32,
        batches_before: u32,
        summary: WalSummary,
    ) -> io::Result<Self> {
        let sectors = files.sizes.segment_sectors;
        let format = record::FORMAT;
        let header = SegmentHeader { format, log, sequence, sectors, batches_before, summary };
        let spare = files.spares.take()?;
        let mut file = files.disk.open(&spare)?;
        let mut frames = Vec::new();
        sector::frame(sequence, 0, 0, &header.encode(), &mut frames);
        file.write_at(0, &frames)?;
        file.sync()?;
        files.disk.rename(&spare, &segment_name(sequence))?;
        files.disk.sync_dir()?;
        files.spares.prepare();
        Ok(Self { file, sequence, sectors, next_sector: 1, next_batch: 1, last: LogIndex(0) })
    }
}

impl StagedBatch {
    /// Creates an empty batch of WAL records that reuses the allocation of `content`.
    fn new(mut content: Vec<u8>) -> Self {
        content.clear();
        content.resize(4, 0);
        Self { content, summary: WalSummary::default(), last: LogIndex(0) }
    }

    /// Writes the total length of the WAL records into the buffer's four-byte prefix.
    fn finish(mut self) -> Self {
        let len = u32::try_from(self.content.len() - 4).expect("a batch is far below 4 GiB");
        self.content[..4].copy_from_slice(&len.to_le_bytes());
        self
    }
}

pub(super) fn segment_name(sequence: u32) -> String {
    format!("{sequence:010}{SEGMENT_SUFFIX}")
}

/// Parses the sequence number from a segment's file name.
pub(super) fn segment_number(name: &str) -> Option<u32> {
    let number = name.strip_suffix(SEGMENT_SUFFIX)?.parse().ok()?;
    (segment_name(number) == name).then_some(number)
}

const SEGMENT_SUFFIX: &str = ".segment";
/// Write buffers that grew beyond this size are freed instead of reused.
const REUSED_BUFFER_BYTES_MAX: usize = 1 << 20;
