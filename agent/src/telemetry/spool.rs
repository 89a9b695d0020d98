//! The agent's on-disk buffer of recent samples, from which it back-fills the members.
//!
//! A row's record is a byte that is 1 if the row starts a segment, followed by the encoded row. It is
//! stored in chunks, whose sled keys are the row's time and the chunk's index. A segment's rows
//! share an encoder, so they are read and expire together.

use std::collections::VecDeque;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use novacron_hde::telemetry::{BatchEncoder, BatchError};
use novacron_protocol::Timestamp;
use novacron_protocol::wire::telemetry::{Batch, Coverage, TimeSpan};

const SEGMENT_ROWS: u64 = 360;
const SEGMENT_BYTES: u64 = 256 << 10;
/// A row that follows a longer pause starts a segment, so that the pause does not count as history.
const PAUSE_MAX_MS: u64 = 3_600_000;
/// Estimated size of a chunk's key and sled's headers.
const CHUNK_OVERHEAD_BYTES: usize = 32;
/// Keeps sled's leaves, of about 16 values, below a quarter of [`SLED_SEGMENT_BYTES`]. sled 0.34
/// writes larger ones to separate files and leaks some of those (`findings/sled-blob-leak.sh`).
const CHUNK_BYTES: usize = 512;
const SLED_CACHE_BYTES: u64 = 256 << 10;
const SLED_SEGMENT_BYTES: usize = 64 << 10;

#[derive(Debug, thiserror::Error)]
pub(super) enum SpoolError {
    #[error(transparent)]
    Store(#[from] sled::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Batch(#[from] BatchError),
    #[error("the spool contains an invalid record")]
    InvalidRecord,
}

/// How much the spool keeps.
#[derive(Debug, Clone, Copy)]
pub(super) struct SpoolLimits {
    /// Total duration of the segments. Unlike an age, it is not affected by a wrong clock.
    pub(super) history_ms: u64,
    /// Total size of the encoded rows.
    pub(super) bytes: u64,
}

/// Encoded rows by time. All methods block. After an error, drop the spool and open it again.
#[derive(Debug)]
pub(super) struct Spool {
    db: sled::Db,
    limits: SpoolLimits,
    /// Oldest first.
    segments: VecDeque<SpoolSegment>,
    /// The encoder of the newest segment, if that can be extended.
    encoder: Option<BatchEncoder>,
}

#[derive(Debug)]
struct SpoolSegment {
    /// From just before the first row through the last row.
    span: TimeSpan,
    rows: u64,
    bytes: u64,
}

impl SpoolError {
    fn is_corruption(&self) -> bool {
        match self {
            Self::Store(sled::Error::Io(error)) => {
                matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
            }
            Self::Store(_) | Self::InvalidRecord => true,
            Self::Io(_) | Self::Batch(_) => false,
        }
    }
}

impl Spool {
    /// Opens the spool in `dir`. Replaces a corrupt spool with an empty one.
    pub(super) fn open(dir: &Path, limits: SpoolLimits) -> Result<Self, SpoolError> {
        match Self::load(dir, limits) {
            Err(error) if error.is_corruption() => {
                tracing::warn!(%error, "the telemetry spool is corrupt; starting a new one");
                fs::remove_dir_all(dir)?;
                Self::load(dir, limits)
            }
            loaded => loaded,
        }
    }

    fn load(dir: &Path, limits: SpoolLimits) -> Result<Self, SpoolError> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let db = sled::Config::new()
            .path(dir)
            .cache_capacity(SLED_CACHE_BYTES)
            .segment_size(SLED_SEGMENT_BYTES)
            .mode(sled::Mode::LowSpace)
            .flush_every_ms(None)
            .open()?;
        let mut spool = Self { db, limits, segments: VecDeque::new(), encoder: None };
        spool.reindex()?;
        Ok(spool)
    }

    /// Returns the time of the newest row.
    pub(super) fn last_row(&self) -> Option<Timestamp> {
        self.segments.back().map(|segment| segment.span.through)
    }

    /// Returns the total size of the encoded rows.
    pub(super) fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Stores `batch` durably and expires the oldest segments. Rows that are not older than `batch`
    /// were stamped by a wrong clock; discards them and returns their number.
    pub(super) fn append(&mut self, batch: &Batch) -> Result<u64, SpoolError> {
        let span = batch.span();
        let mut discarded = 0;
        if let Some(through) = self.last_row().filter(|last| *last > span.after) {
            discarded = self.remove(TimeSpan { after: span.after, through })?;
            self.reindex()?;
        }
        let can_extend = self.segments.back().is_some_and(|last| {
            last.span.through == span.after
                && duration_ms(span) <= PAUSE_MAX_MS
                && last.rows < SEGMENT_ROWS
                && last.bytes < SEGMENT_BYTES.min(self.limits.bytes / 4)
        });
        let encoder = self.encoder.take().filter(|_| can_extend);
        let mut record = vec![u8::from(encoder.is_none())];
        let mut encoder = encoder.unwrap_or_default();
        record.extend(encoder.encode(batch)?);
        let mut chunks = sled::Batch::default();
        for (index, chunk) in (0_u32..).zip(record.chunks(CHUNK_BYTES)) {
            chunks.insert(chunk_key(span.through, index), chunk);
            self.index(span.through, index, chunk)?;
        }
        self.db.apply_batch(chunks)?;
        self.encoder = Some(encoder);
        self.expire()?;
        self.db.flush()?;
        Ok(discarded)
    }

    /// Returns the spans of the segments that `have` does not cover entirely, newest first.
    pub(super) fn missing_from(&self, have: &Coverage) -> Vec<TimeSpan> {
        let spans = self.segments.iter().rev().map(|segment| segment.span);
        spans.filter(|span| !Coverage::from(*span).minus(have).spans().is_empty()).collect()
    }

    /// Returns the encoded rows of the segment that starts where `span` does, unless it has expired.
    pub(super) fn read(&self, span: TimeSpan) -> Result<Vec<Vec<u8>>, SpoolError> {
        let Some(segment) = self.segments.iter().find(|it| it.span.after == span.after) else {
            return Ok(Vec::new());
        };
        let mut rows: Vec<Vec<u8>> = Vec::new();
        for entry in self.chunks(segment.span) {
            let (key, chunk) = entry?;
            match parse_key(&key)? {
                (_, 0) => rows.push(chunk[1..].to_vec()),
                _ => rows.last_mut().ok_or(SpoolError::InvalidRecord)?.extend_from_slice(&chunk),
            }
        }
        Ok(rows)
    }

    fn expire(&mut self) -> Result<(), SpoolError> {
        while self.segments.len() > 1 {
            let newer_ms: u64 = self.segments.iter().skip(1).map(|it| duration_ms(it.span)).sum();
            if newer_ms < self.limits.history_ms && self.bytes() <= self.limits.bytes {
                break;
            }
            self.remove(self.segments[0].span)?;
            self.segments.pop_front();
        }
        Ok(())
    }

    /// Removes the rows in `span` atomically and returns their number.
    fn remove(&self, span: TimeSpan) -> Result<u64, SpoolError> {
        let (mut removals, mut rows) = (sled::Batch::default(), 0);
        for key in self.chunks(span).keys() {
            let key = key?;
            rows += u64::from(parse_key(&key)?.1 == 0);
            removals.remove(key);
        }
        self.db.apply_batch(removals)?;
        Ok(rows)
    }

    fn chunks(&self, span: TimeSpan) -> sled::Iter {
        self.db.range(chunk_key(span.after, u32::MAX)..chunk_key(span.through, u32::MAX))
    }

    fn reindex(&mut self) -> Result<(), SpoolError> {
        self.segments.clear();
        self.encoder = None;
        for entry in self.db.iter() {
            let (key, chunk) = entry?;
            let (at, index) = parse_key(&key)?;
            self.index(at, index, &chunk)?;
        }
        Ok(())
    }

    fn index(&mut self, at: Timestamp, index: u32, chunk: &[u8]) -> Result<(), SpoolError> {
        if index == 0 && *chunk.first().ok_or(SpoolError::InvalidRecord)? == 1 {
            let span = TimeSpan { after: Timestamp(at.0.saturating_sub(1)), through: at };
            self.segments.push_back(SpoolSegment { span, rows: 0, bytes: 0 });
        }
        let segment = self.segments.back_mut().ok_or(SpoolError::InvalidRecord)?;
        segment.span.through = at;
        segment.rows += u64::from(index == 0);
        segment.bytes += (chunk.len() + CHUNK_OVERHEAD_BYTES) as u64;
        Ok(())
    }
}

fn chunk_key(at: Timestamp, index: u32) -> Vec<u8> {
    [&at.0.to_be_bytes()[..], &index.to_be_bytes()[..]].concat()
}

fn parse_key(key: &[u8]) -> Result<(Timestamp, u32), SpoolError> {
    let (at, index) = key.split_first_chunk::<8>().ok_or(SpoolError::InvalidRecord)?;
    let index = <[u8; 4]>::try_from(index).map_err(|_| SpoolError::InvalidRecord)?;
    Ok((Timestamp(u64::from_be_bytes(*at)), u32::from_be_bytes(index)))
}

fn duration_ms(span: TimeSpan) -> u64 {
    span.through.0.saturating_sub(span.after.0)
}

#[cfg(test)]
mod tests;
