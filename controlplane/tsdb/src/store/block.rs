//! Block files.
//!
//! A block is a sequence of chunks. Each is a 32-bit header length, a [`ChunkHeader`] and one column
//! per series; headers and columns have their own checksums. Chunks are appended without fsync.
//! *Sealing* atomically replaces the file with a single compressed chunk.

use std::collections::btree_map::{BTreeMap, Entry};
use std::fs::File;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::PathBuf;

use bincode::{Decode, Encode};
use novacron_atomic_file::Fsync;
use novacron_protocol::Timestamp;
use novacron_protocol::wire::telemetry::{Coverage, HOURLY_SERIES_MAX, Layout, TimeSpan};

use super::buffer::RowBuffer;
use super::codec;
use super::error::StoreError;
use super::table::{Chunk, ChunkValues, ColumnReader, Table, read_error};

/// Bounds the memory that sealing needs.
const UNSEALED_BYTES_MAX: u64 = 32 << 20;
/// Keeps a block's coverage exact: well below the size at which `Coverage` closes holes.
const SPANS_MAX: usize = 512;

#[derive(Encode, Decode)]
struct ChunkHeader {
    sealed: bool,
    coverage: Coverage,
    /// The shortest span that contains the times of all rows.
    extent: TimeSpan,
    rows: u32,
    samples: u64,
    /// The file offset of the chunk that holds this chunk's layout.
    layout_at: u64,
    /// The encoded layout, or nothing if an earlier chunk holds it.
    layout: Vec<u8>,
    times: Vec<u8>,
    column_bytes: Vec<u32>,
}

/// The in-memory index of a block file.
#[derive(Debug, Default)]
pub(super) struct Block {
    pub(super) path: PathBuf,
    pub(super) coverage: Coverage,
    pub(super) bytes: u64,
    pub(super) samples: u64,
    pub(super) sealed: bool,
    /// When maintenance first saw this block unsealed.
    pub(super) seen_at: Option<Timestamp>,
    /// The two layouts last written, with their offsets. Live and back-filled rows alternate.
    pub(super) recent_layouts: Vec<(Layout, u64)>,
    rows: usize,
    /// The total length of the layouts in the file.
    keys: usize,
    /// The offset and extent of each chunk.
    chunks: Vec<(u64, TimeSpan)>,
}

impl Block {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, ..Self::default() }
    }

    /// Indexes a file and truncates it at the first damaged or incomplete chunk. Returns the block,
    /// its layouts, and whether the file was intact.
    pub(super) fn load(path: PathBuf) -> Result<(Self, Vec<Layout>, bool), StoreError> {
        let file = File::options().read(true).write(true).open(&path)?;
        let size = file.metadata()?.len();
        let (mut block, mut layouts) = (Self::new(path), Vec::new());
        while block.bytes < size {
            let (header, offsets) = match block.header(&file, block.bytes, size) {
                Err(StoreError::Corrupt(_)) => break,
                result => result?,
            };
            if !header.layout.is_empty() {
                let Some((_, layout)) = codec::decode_layout(&header.layout, None) else { break };
                layouts.push(layout);
            }
            block.index(&header, offsets[offsets.len() - 1]);
        }
        let intact = block.bytes == size;
        if !intact {
            file.set_len(block.bytes)?;
        }
        Ok((block, layouts, intact))
    }

    pub(super) fn first_at(&self) -> Option<Timestamp> {
        self.chunks.iter().map(|(_, extent)| Timestamp(extent.after.0 + 1)).min()
    }

    pub(super) fn last_at(&self) -> Timestamp {
        self.coverage.spans().last().map_or(Timestamp::ZERO, |span| span.through)
    }

    /// Whether a chunk with `series` columns may be appended.
    pub(super) fn has_room(&self, rows_max: usize, series: usize) -> bool {
        !self.sealed
            && self.rows < rows_max
            && self.bytes < UNSEALED_BYTES_MAX
            && self.coverage.spans().len() < SPANS_MAX
            && self.keys + series <= HOURLY_SERIES_MAX
    }

    /// Appends a non-empty buffer. On failure the block is unchanged.
    pub(super) fn append(&mut self, buffer: &RowBuffer) -> Result<(), StoreError> {
        let known = self.recent_layouts.iter().find(|(layout, _)| *layout == buffer.layout);
        let layout_at = known.map_or(self.bytes, |(_, offset)| *offset);
        let table = Table::new(vec![buffer.chunk(|_| true)], TimeSpan::ALL);
        let (header, bytes) = self.encode_chunk(table, &buffer.coverage, layout_at, false)?;
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&self.path)?;
        if let Err(error) = file.write_all_at(&bytes, self.bytes) {
            file.set_len(self.bytes)?;
            return Err(error.into());
        }
        self.recent_layouts.retain(|(_, offset)| *offset != layout_at);
        self.recent_layouts.insert(0, (buffer.layout.clone(), layout_at));
        self.recent_layouts.truncate(2);
        self.index(&header, self.bytes + bytes.len() as u64);
        Ok(())
    }

    pub(super) fn seal(&mut self) -> Result<(), StoreError> {
        let table = Table::new(self.open(TimeSpan::ALL, None)?, TimeSpan::ALL);
        let mut sealed = Self::new(self.path.clone());
        let (header, bytes) = sealed.encode_chunk(table, &self.coverage, 0, true)?;
        novacron_atomic_file::replace(&self.path, &bytes, Fsync::Yes)?;
        sealed.index(&header, bytes.len() as u64);
        *self = sealed;
        Ok(())
    }

    pub(super) fn sync(&self) -> Result<(), StoreError> {
        self.file()?.sync_all()?;
        Ok(novacron_atomic_file::sync_parent(&self.path)?)
    }

    /// Opens the chunks that overlap `span`, with only the series of `metric` if one is given.
    pub(super) fn open(
        &self,
        span: TimeSpan,
        metric: Option<&str>,
    ) -> Result<Vec<Chunk>, StoreError> {
        let mut wanted = self.chunks.iter().filter(|(_, extent)| extent.overlaps(span)).peekable();
        if wanted.peek().is_none() {
            return Ok(Vec::new());
        }
        let file = self.file()?;
        let corrupt = || StoreError::Corrupt(self.path.clone());
        let mut layouts: BTreeMap<u64, (usize, Layout)> = BTreeMap::new();
        let mut chunks = Vec::new();
        for &(offset, _) in wanted {
            let (mut header, offsets) = self.header(&file, offset, self.bytes)?;
            if let Entry::Vacant(entry) = layouts.entry(header.layout_at) {
                if header.layout_at != offset {
                    header.layout = self.header(&file, header.layout_at, self.bytes)?.0.layout;
                }
                entry.insert(codec::decode_layout(&header.layout, metric).ok_or_else(corrupt)?);
            }
            let (first, layout) = layouts[&header.layout_at].clone();
            let offsets = offsets.get(first..=first + layout.len()).ok_or_else(corrupt)?.to_vec();
            let times =
                codec::decode_column(&header.times, header.rows as usize).ok_or_else(corrupt)?;
            chunks.push(Chunk {
                layout,
                times: times.into_iter().map(|at| Timestamp(at as u64)).collect(),
                values: ChunkValues::File(ColumnReader::new(self.path.clone(), offsets)),
            });
        }
        Ok(chunks)
    }

    fn file(&self) -> Result<File, StoreError> {
        File::open(&self.path).map_err(|error| read_error(&self.path, error))
    }

    /// Reads the header at `offset` of a file of `size` bytes. Also returns the offset of each
    /// column, followed by the end of the chunk.
    fn header(
        &self,
        file: &File,
        offset: u64,
        size: u64,
    ) -> Result<(ChunkHeader, Vec<u64>), StoreError> {
        let corrupt = || StoreError::Corrupt(self.path.clone());
        let failed = |error| read_error(&self.path, error);
        let mut length = [0; 4];
        file.read_exact_at(&mut length, offset).map_err(failed)?;
        let length = u32::from_le_bytes(length);
        let mut end = offset + 4 + u64::from(length);
        if end > size {
            return Err(corrupt());
        }
        let mut bytes = vec![0; length as usize];
        file.read_exact_at(&mut bytes, offset + 4).map_err(failed)?;
        let header: ChunkHeader = codec::decode(&bytes).ok_or_else(corrupt)?;
        let mut offsets = vec![end];
        offsets.extend(header.column_bytes.iter().map(|length| {
            end += u64::from(*length);
            end
        }));
        if end > size { Err(corrupt()) } else { Ok((header, offsets)) }
    }

    /// Encodes a non-empty table as the next chunk of this block.
    fn encode_chunk(
        &self,
        mut table: Table,
        coverage: &Coverage,
        layout_at: u64,
        sealed: bool,
    ) -> Result<(ChunkHeader, Vec<u8>), StoreError> {
        let (layout, rows) = (table.layout.clone(), table.times.len());
        let mut header = ChunkHeader {
            sealed,
            coverage: coverage.clone(),
            extent: TimeSpan {
                after: Timestamp(table.times[0].0 - 1),
                through: table.times[rows - 1],
            },
            rows: rows as u32,
            samples: 0,
            layout_at,
            layout: if layout_at == self.bytes {
                codec::encode_layout(&layout)?
            } else {
                Vec::new()
            },
            times: Vec::new(),
            column_bytes: Vec::with_capacity(layout.len()),
        };
        let times: Vec<i64> = table.times.iter().map(|at| at.0 as i64).collect();
        codec::encode_column(&times, sealed, &mut header.times);
        let mut columns = Vec::new();
        for key in layout.iter() {
            let start = columns.len();
            header.samples += codec::encode_column(&table.column(key)?, sealed, &mut columns);
            header.column_bytes.push((columns.len() - start) as u32);
        }
        let mut bytes = vec![0; 4];
        codec::encode(&header, &mut bytes);
        let length = (bytes.len() - 4) as u32;
        bytes[..4].copy_from_slice(&length.to_le_bytes());
        bytes.append(&mut columns);
        Ok((header, bytes))
    }

    /// Records the next chunk, which ends at file offset `end`.
    fn index(&mut self, header: &ChunkHeader, end: u64) {
        self.chunks.push((self.bytes, header.extent));
        self.coverage.union(&header.coverage);
        self.bytes = end;
        self.rows += header.rows as usize;
        self.samples += header.samples;
        self.sealed = header.sealed;
        if !header.layout.is_empty() {
            self.keys += header.column_bytes.len();
        }
    }
}
