//! WAL recovery at startup.
//!
//! The only tolerated damage is a torn final write in the last segment, which power loss can cause.
//! That write was never acknowledged, and is zeroed before writing resumes. Any other damage (a bad
//! checksum, a gap, a missing segment) is reported with its file and offset.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::Path;

use novacron_protocol::LogIndex;
use novacron_protocol::wire::raft::RaftEntry;

use super::WalFiles;
use super::record::{self, MalformedRecord, SegmentHeader, WalRecord, WalSummary};
use super::sector::{self, PAYLOAD_BYTES, SECTOR_BYTES, Sector};
use super::writer::{ActiveSegment, FullSegment, SegmentWriter, segment_name, segment_number};
use crate::raft::store::StoreError;

/// The contents of a recovered WAL and the position at which writing resumes.
#[derive(Debug)]
pub(super) struct RecoveredWal {
    pub(super) summary: WalSummary,
    pub(super) entries: Vec<RaftEntry>,
    log: u64,
    older: VecDeque<FullSegment>,
    end: WalTail,
}

/// The write position in the last segment.
#[derive(Debug)]
struct WalTail {
    segment: FullSegment,
    /// Sector at which the segment's last complete write starts, or 0 if there is none.
    last_batch: u32,
    next_sector: u32,
    next_batch: u32,
    /// The sectors left by the WAL's last write, if a crash interrupted that write. Empty
    /// otherwise.
    torn: Range<u32>,
}

/// Why a segment cannot be replayed.
#[derive(Debug)]
enum SegmentError {
    Damaged { sector: u32, why: String },
    TooNew(String),
}

/// Replays all segments in order.
pub(super) fn recover(files: &WalFiles, path: &Path) -> Result<RecoveredWal, StoreError> {
    let corrupt = |detail| StoreError::Corrupt { path: path.to_owned(), detail };
    let unreadable = |error: io::Error| StoreError::Unavailable {
        path: path.to_owned(),
        detail: error.to_string(),
    };
    let mut numbers: Vec<u32> =
        files.disk.names().map_err(unreadable)?.iter().filter_map(|n| segment_number(n)).collect();
    numbers.sort_unstable();
    for pair in numbers.windows(2) {
        if pair[1] != pair[0] + 1 {
            return Err(corrupt(format!("{} is missing", segment_name(pair[0] + 1))));
        }
    }
    let mut replay = None;
    for (number, is_last) in numbers.iter().rev().enumerate().rev().map(|(left, n)| (*n, left == 0))
    {
        let name = segment_name(number);
        let bytes = files.disk.read(&name).map_err(unreadable)?;
        let position = if is_last { SegmentPosition::Last } else { SegmentPosition::Inner };
        let read = RecoveredWal::read_segment(replay, number, &bytes, position);
        replay = Some(read.map_err(|rejection| match rejection {
            SegmentError::Damaged { sector, why } => {
                let offset = u64::from(sector) * SECTOR_BYTES as u64;
                corrupt(format!("{name} at byte {offset}: {why}"))
            }
            SegmentError::TooNew(why) => {
                StoreError::TooNew { path: path.to_owned(), detail: format!("{name} has {why}") }
            }
        })?);
    }
    replay.ok_or_else(|| corrupt("all segments are missing".to_owned()))
}

impl RecoveredWal {
    /// Zeroes any torn write at the end of the WAL. Returns a writer that appends after the last
    /// complete write, and the recovered log entries.
    pub(super) fn into_writer(
        self,
        files: &WalFiles,
    ) -> io::Result<(SegmentWriter, Vec<RaftEntry>)> {
        let WalTail { segment, last_batch, next_sector, next_batch, torn } = self.end;
        let name = segment_name(segment.sequence);
        let mut file = files.disk.open(&name)?;
        // Write the WAL's last complete batch again and fsync it. If the previous process died
        // before its fsync succeeded, that batch may exist only in the page cache.
        let bytes = files.disk.read(&name)?;
        let [from, to] = [last_batch, next_sector].map(|sector| sector as usize * SECTOR_BYTES);
        file.write_at(from as u64, &bytes[from..to])?;
        file.sync()?;
        files.disk.sync_dir()?;
        if !torn.is_empty() {
            tracing::info!(
                sectors = torn.len(),
                "discarded a torn WAL write left by a crash or power loss"
            );
            let zeros = vec![0; torn.len() * SECTOR_BYTES];
            file.write_at(u64::from(torn.start) * SECTOR_BYTES as u64, &zeros)?;
            file.sync()?;
        }
        files.spares.remove_leftovers();
        files.spares.prepare();
        let FullSegment { sequence, sectors, last } = segment;
        let segment = ActiveSegment { file, sequence, sectors, next_sector, next_batch, last };
        Ok((
            SegmentWriter::resume(files.sizes, self.log, segment, self.older, self.summary),
            self.entries,
        ))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SegmentPosition {
    Inner,
    Last,
}

impl RecoveredWal {
    fn read_segment(
        before: Option<Self>,
        number: u32,
        bytes: &[u8],
        position: SegmentPosition,
    ) -> Result<Self, SegmentError> {
        let header = read_header(number, bytes)?;
        let mut replay = match before {
            None => Self::begin(&header),
            Some(before) => before.follow(&header)?,
        };
        let mut reader = SegmentReader { bytes, epoch: number, at: 1, batch: 1 };
        while let Some(content) = reader.next_batch()? {
            let refuse = |malformed| SegmentError::from_malformed(reader.at, malformed);
            for record in record::parse(&content.records).map_err(refuse)? {
                let damaged = |why| SegmentError::Damaged { sector: reader.at, why };
                replay.apply(record).map_err(damaged)?;
            }
            replay.end.last_batch = reader.at;
            reader.at += content.sectors;
            reader.batch += 1;
        }
        let torn = reader.torn()?;
        if position == SegmentPosition::Inner && !torn.is_empty() {
            let why = "torn write in a segment that is not the last";
            return Err(SegmentError::Damaged { sector: torn.start, why: why.to_owned() });
        }
        replay.end.next_sector = reader.at;
        replay.end.next_batch = reader.batch;
        replay.end.torn = torn;
        Ok(replay)
    }

    fn begin(header: &SegmentHeader) -> Self {
        Self {
            log: header.log,
            summary: header.summary,
            entries: Vec::new(),
            older: VecDeque::new(),
            end: WalTail::of(header),
        }
    }

    /// Advances to the next segment, checking its header against the end of the previous one.
    fn follow(mut self, header: &SegmentHeader) -> Result<Self, SegmentError> {
        let why = if header.log != self.log {
            "segment belongs to another log"
        } else if header.batches_before != self.end.next_batch - 1 {
            "previous segment is truncated"
        } else if header.summary != self.summary {
            "WAL segment header does not match the previous segment"
        } else {
            self.older.push_back(self.end.segment);
            self.end = WalTail::of(header);
            return Ok(self);
        };
        Err(SegmentError::Damaged { sector: 0, why: why.to_owned() })
    }

    fn apply(&mut self, record: WalRecord) -> Result<(), String> {
        let summary = &mut self.summary;
        let hard_state = &mut summary.hard_state;
        match record {
            WalRecord::Entry(entry) => {
                if entry.index != summary.last.next() {
                    return Err(format!("entry {} comes after {}", entry.index, summary.last));
                }
                summary.last = entry.index;
                self.end.segment.last = self.end.segment.last.max(entry.index);
                self.entries.push(entry);
            }
            WalRecord::Vote(vote) => (hard_state.term, hard_state.vote) = (vote.term, vote.vote),
            WalRecord::Commit(index) => {
                if index > summary.last || index < hard_state.commit {
                    return Err(format!(
                        "invalid commit index {index}; the last entry is {}",
                        summary.last
                    ));
                }
                hard_state.commit = index;
            }
            WalRecord::Truncate(from) => {
                if from <= hard_state.commit || from > summary.last {
                    return Err(format!("invalid truncation at entry {from}"));
                }
                summary.last = LogIndex(from.0 - 1);
                while self.entries.pop_if(|entry| entry.index >= from).is_some() {}
            }
            WalRecord::SnapshotSaved(at) => summary.snapshot = at,
            WalRecord::SnapshotInstalled(at) => {
                summary.snapshot = at;
                summary.last = at.index;
                self.entries.clear();
                for older in &mut self.older {
                    older.last = LogIndex(0);
                }
            }
        }
        Ok(())
    }
}

impl WalTail {
    fn of(header: &SegmentHeader) -> Self {
        let SegmentHeader { sequence, sectors, .. } = *header;
        let segment = FullSegment { sequence, sectors, last: LogIndex(0) };
        Self { segment, last_batch: 0, next_sector: 1, next_batch: 1, torn: 0..0 }
    }
}

impl SegmentError {
    fn from_malformed(sector: u32, malformed: MalformedRecord) -> Self {
        match malformed {
            newer @ (MalformedRecord::UnknownKind(_) | MalformedRecord::Newer(_)) => {
                Self::TooNew(newer.to_string())
            }
            other => Self::Damaged { sector, why: other.to_string() },
        }
    }
}

fn read_header(number: u32, bytes: &[u8]) -> Result<SegmentHeader, SegmentError> {
    let damaged = |why: &str| SegmentError::Damaged { sector: 0, why: why.to_owned() };
    let first = bytes.get(..SECTOR_BYTES).ok_or_else(|| damaged("segment is truncated"))?;
    let payload = match sector::read(0, first) {
        Sector::Written { epoch, batch: 0, payload } if epoch == number => payload,
        Sector::Blank => return Err(damaged("segment header is missing")),
        _ => return Err(damaged("segment header is damaged")),
    };
    let header = SegmentHeader::decode(payload)
        .map_err(|malformed| SegmentError::from_malformed(0, malformed))?;
    if header.sequence != number {
        return Err(damaged("WAL segment header does not match the file name"));
    }
    if bytes.len() as u64 != u64::from(header.sectors) * SECTOR_BYTES as u64 {
        return Err(damaged("segment has the wrong length"));
    }
    Ok(header)
}

/// Iterates over the batches of one WAL segment. A batch is the group of records written with one
/// fsync.
struct SegmentReader<'a> {
    bytes: &'a [u8],
    epoch: u32,
    /// Sector at which the next batch of WAL records starts.
    at: u32,
    batch: u32,
}

/// A batch of WAL records whose sectors all reached the disk.
struct CompleteBatch {
    records: Vec<u8>,
    sectors: u32,
}

/// Result of reading one WAL sector during recovery.
enum BatchSector<'a> {
    /// The sector belongs to the expected batch of WAL records and has this payload.
    Part(&'a [u8]),
    /// The sector is blank or left over from a recycled segment.
    Unwritten,
}

impl<'a> SegmentReader<'a> {
    fn end(&self) -> u32 {
        u32::try_from(self.bytes.len() / SECTOR_BYTES).unwrap_or(u32::MAX)
    }

    fn read_sector(&self, at: u32) -> Result<BatchSector<'a>, SegmentError> {
        let damaged = |why: String| SegmentError::Damaged { sector: at, why };
        let start = at as usize * SECTOR_BYTES;
        match sector::read(at, &self.bytes[start..start + SECTOR_BYTES]) {
            Sector::Damaged => Err(damaged("a sector is damaged".to_owned())),
            Sector::Blank => Ok(BatchSector::Unwritten),
            Sector::Written { epoch, batch, payload } if epoch == self.epoch => {
                if batch == self.batch {
                    return Ok(BatchSector::Part(payload));
                }
                Err(damaged(format!("found batch {batch} after incomplete batch {}", self.batch)))
            }
            Sector::Written { epoch, .. } if epoch < self.epoch => Ok(BatchSector::Unwritten),
            Sector::Written { epoch, .. } => {
                Err(damaged(format!("sector belongs to segment {epoch}")))
            }
        }
    }

    /// Returns the next batch of WAL records, or `None` if it was never written or only partly
    /// written.
    fn next_batch(&self) -> Result<Option<CompleteBatch>, SegmentError> {
        if self.at >= self.end() {
            return Ok(None);
        }
        let BatchSector::Part(first) = self.read_sector(self.at)? else { return Ok(None) };
        let [l0, l1, l2, l3, ..] = *first else { unreachable!("a sector has more than 4 bytes") };
        let len = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
        let sectors = u32::try_from((len + 4).div_ceil(PAYLOAD_BYTES)).unwrap_or(u32::MAX);
        if sectors > self.end() - self.at {
            let why = "batch extends beyond the segment".to_owned();
            return Err(SegmentError::Damaged { sector: self.at, why });
        }
        let mut records = Vec::with_capacity(sectors as usize * PAYLOAD_BYTES);
        for at in self.at..self.at + sectors {
            match self.read_sector(at)? {
                BatchSector::Part(payload) => records.extend_from_slice(payload),
                BatchSector::Unwritten => return Ok(None),
            }
        }
        records.drain(..4);
        records.truncate(len);
        Ok(Some(CompleteBatch { records, sectors }))
    }

    /// Returns the sectors left by a write that a crash interrupted. They follow the WAL segment's
    /// last complete write.
    ///
    /// Fails if any remaining sector is damaged or belongs to a write other than the interrupted
    /// one, because a crash cannot cause that.
    fn torn(&self) -> Result<Range<u32>, SegmentError> {
        let mut end = self.at;
        for at in self.at..self.end() {
            if let BatchSector::Part(_) = self.read_sector(at)? {
                end = at + 1;
            }
        }
        Ok(self.at..end)
    }
}
