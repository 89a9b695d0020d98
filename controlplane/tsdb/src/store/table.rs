//! Reads chunks of rows as one table, a column at a time.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use novacron_protocol::Timestamp;
use novacron_protocol::wire::telemetry::{Layout, MISSING, SeriesKey, TimeSpan};

use super::codec;
use super::error::StoreError;

const READ_AHEAD_BYTES: u64 = 16 << 10;

/// Classifies a failed read. A file that is missing or too short is corrupt.
pub(super) fn read_error(path: &Path, error: io::Error) -> StoreError {
    match error.kind() {
        ErrorKind::NotFound | ErrorKind::UnexpectedEof => StoreError::Corrupt(path.to_owned()),
        _ => error.into(),
    }
}

/// Rows that share a layout. Their times may be in any order.
pub(super) struct Chunk {
    pub(super) layout: Layout,
    pub(super) times: Vec<Timestamp>,
    pub(super) values: ChunkValues,
}

pub(super) enum ChunkValues {
    /// Row-major values.
    Memory(Vec<i64>),
    File(ColumnReader),
}

impl Chunk {
    fn column(&mut self, index: usize) -> Result<Vec<i64>, StoreError> {
        match &mut self.values {
            ChunkValues::Memory(values) => {
                Ok(values.chunks(self.layout.len()).map(|row| row[index]).collect())
            }
            ChunkValues::File(reader) => reader.read(index, self.times.len()),
        }
    }
}

/// Reads adjacent columns of a file. It keeps no file open, since a table can span thousands.
pub(super) struct ColumnReader {
    path: PathBuf,
    /// The file offset of each column, followed by the end of the last.
    offsets: Vec<u64>,
    buffered: Range<u64>,
    buffer: Vec<u8>,
}

impl ColumnReader {
    pub(super) fn new(path: PathBuf, offsets: Vec<u64>) -> Self {
        Self { path, offsets, buffered: 0..0, buffer: Vec::new() }
    }

    fn read(&mut self, index: usize, rows: usize) -> Result<Vec<i64>, StoreError> {
        let (start, end) = (self.offsets[index], self.offsets[index + 1]);
        if start < self.buffered.start || end > self.buffered.end {
            let until = (start + READ_AHEAD_BYTES).clamp(end, self.offsets[self.offsets.len() - 1]);
            self.buffer.resize((until - start) as usize, 0);
            self.buffered = start..until;
            File::open(&self.path)
                .and_then(|file| file.read_exact_at(&mut self.buffer, start))
                .map_err(|error| read_error(&self.path, error))?;
        }
        let bytes =
            &self.buffer[(start - self.buffered.start) as usize..][..(end - start) as usize];
        codec::decode_column(bytes, rows).ok_or_else(|| StoreError::Corrupt(self.path.clone()))
    }
}

/// The rows of several chunks within a time span.
pub(super) struct Table {
    /// The series of all chunks.
    pub(super) layout: Layout,
    /// The ascending times of the rows.
    pub(super) times: Vec<Timestamp>,
    /// Each chunk, with the position in `times` of each of its rows.
    chunks: Vec<(Chunk, Vec<u32>)>,
}

impl Table {
    pub(super) fn new(chunks: Vec<Chunk>, span: TimeSpan) -> Self {
        let groups = chunks.chunk_by(|a, b| Layout::ptr_eq(&a.layout, &b.layout));
        let keys: BTreeSet<&SeriesKey> = groups.flat_map(|group| group[0].layout.iter()).collect();
        let layout = keys.into_iter().cloned().collect();

        let mut order: Vec<(Timestamp, u32, u32)> = Vec::new();
        for (index, chunk) in chunks.iter().enumerate() {
            let rows = chunk.times.iter().zip(0_u32..).filter(|(at, _)| span.contains(**at));
            order.extend(rows.map(|(at, row)| (*at, index as u32, row)));
        }
        order.sort_by_key(|entry| entry.0);
        order.dedup_by_key(|entry| entry.0);
        // Rows outside the span keep a position beyond the end of the table.
        let mut positions: Vec<_> =
            chunks.iter().map(|chunk| vec![u32::MAX; chunk.times.len()]).collect();
        for (position, &(_, chunk, row)) in order.iter().enumerate() {
            positions[chunk as usize][row as usize] = position as u32;
        }
        let times = order.iter().map(|entry| entry.0).collect();
        Self { layout, times, chunks: chunks.into_iter().zip(positions).collect() }
    }

    /// Keeps only the first `rows` rows.
    pub(super) fn truncate(&mut self, rows: usize) {
        self.times.truncate(rows);
        self.chunks.retain(|(_, positions)| positions.iter().any(|row| (*row as usize) < rows));
    }

    /// Returns the value of `key` in every row. Reading keys in ascending order is fastest.
    pub(super) fn column(&mut self, key: &SeriesKey) -> Result<Vec<i64>, StoreError> {
        let mut column = vec![MISSING; self.times.len()];
        for group in self.chunks.chunk_by_mut(|a, b| Layout::ptr_eq(&a.0.layout, &b.0.layout)) {
            let Ok(index) = group[0].0.layout.binary_search(key) else { continue };
            for (chunk, positions) in group {
                for (value, position) in chunk.column(index)?.into_iter().zip(positions.iter()) {
                    if let Some(cell) = column.get_mut(*position as usize) {
                        *cell = value;
                    }
                }
            }
        }
        Ok(column)
    }

    /// Returns the times and values of `key`, without its gaps.
    pub(super) fn samples(
        &mut self,
        key: &SeriesKey,
    ) -> Result<(Vec<Timestamp>, Vec<i64>), StoreError> {
        let values = self.column(key)?;
        if !values.contains(&MISSING) {
            return Ok((self.times.clone(), values));
        }
        Ok(self.times.iter().copied().zip(values).filter(|(_, value)| *value != MISSING).unzip())
    }

    /// Returns all values, row by row.
    pub(super) fn rows(&mut self) -> Result<Vec<i64>, StoreError> {
        let layout = self.layout.clone();
        let mut values = vec![MISSING; self.times.len() * layout.len()];
        for (index, key) in layout.iter().enumerate() {
            for (row, value) in values.chunks_mut(layout.len()).zip(self.column(key)?) {
                row[index] = value;
            }
        }
        Ok(values)
    }
}
