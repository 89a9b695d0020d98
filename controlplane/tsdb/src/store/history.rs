//! The rows of one source in one tier: block files `N.TIER`, a buffer, and the file `floor.TIER`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use novacron_atomic_file::Fsync;
use novacron_protocol::wire::telemetry::{
    BATCH_SAMPLES_MAX, Batch, Coverage, Layout, Metric, SampleError, SeriesKey, TimeSpan,
};
use novacron_protocol::{Timestamp, VmId};

use super::block::Block;
use super::buffer::RowBuffer;
use super::codec;
use super::error::{StoreError, ignore_missing};
use super::table::Table;

const BUFFER_ROWS_MAX: usize = 32;
const BUFFER_AGE_MS: u64 = 300_000;
/// Bounds the memory of a table: the rows plus the columns of all its chunks.
const TABLE_ENTRIES_MAX: usize = 8 << 20;

#[derive(Debug, Default)]
pub(super) struct History {
    /// Rows up to this time have expired, even if a block still contains them.
    pub(super) floor: Timestamp,
    pub(super) coverage: Coverage,
    /// Non-empty blocks in order of creation. They may interleave in time.
    pub(super) blocks: Vec<Block>,
    pub(super) buffer: RowBuffer,
    /// One metric per stored name, sorted, with the floor at which it can be forgotten.
    metrics: Vec<(Arc<Metric>, Timestamp)>,
    /// The VMs that have series, each with the floor at which it can be forgotten.
    vms: BTreeMap<VmId, Timestamp>,
    dir: PathBuf,
    extension: &'static str,
    next_number: u64,
    block_rows: usize,
}

impl History {
    pub(super) fn new(dir: &Path, extension: &'static str, block_rows: usize) -> Self {
        Self { dir: dir.to_owned(), extension, block_rows, ..Self::default() }
    }

    /// Indexes this tier's files among `paths`, and returns how many were damaged.
    pub(super) fn load(&mut self, paths: &[PathBuf]) -> u64 {
        let own =
            paths.iter().filter(|path| path.extension().is_some_and(|end| end == self.extension));
        let numbered: BTreeMap<u64, &PathBuf> = own
            .filter_map(|path| Some((path.file_stem()?.to_str()?.parse().ok()?, path)))
            .collect();
        let mut damaged = 0;
        for (number, path) in numbered {
            self.next_number = number.saturating_add(1);
            let Ok((block, layouts, intact)) = Block::load(path.clone()) else {
                // The file stays, because it may be intact and the only copy.
                damaged += 1;
                continue;
            };
            damaged += u64::from(!intact);
            for layout in layouts {
                self.index(&layout, block.last_at());
            }
            if block.bytes == 0 {
                let _ = fs::remove_file(path);
            } else {
                self.blocks.push(block);
            }
        }
        // Without a saved floor, old rows only expire a second time.
        let saved = fs::read(self.path("floor")).unwrap_or_default();
        self.floor = codec::decode(&saved).unwrap_or_default();
        self.rebuild_coverage();
        damaged
    }

    pub(super) fn bytes(&self) -> u64 {
        self.blocks.iter().map(|block| block.bytes).sum()
    }

    /// Returns a time above the floor before which there is no row, or `None` without rows.
    pub(super) fn first_at(&self) -> Option<Timestamp> {
        let times =
            self.blocks.iter().filter_map(Block::first_at).chain(self.buffer.times.iter().copied());
        Some(times.min()?.max(Timestamp(self.coverage.spans().first()?.after.0 + 1)))
    }

    pub(super) fn last_at(&self) -> Option<Timestamp> {
        self.coverage.spans().last().map(|span| span.through)
    }

    /// Returns the lowest floor at which a file would be deleted.
    pub(super) fn oldest_block_end(&self) -> Option<Timestamp> {
        self.blocks.iter().map(Block::last_at).min()
    }

    /// Returns one metric of each stored name.
    pub(super) fn metrics(&self) -> impl Iterator<Item = &Arc<Metric>> {
        self.metrics.iter().map(|(metric, _)| metric)
    }

    pub(super) fn has_vm(&self, vm: VmId) -> bool {
        self.vms.contains_key(&vm)
    }

    /// Adds the rows that are neither covered nor expired. On failure, some may have been added.
    pub(super) fn append(&mut self, batch: &Batch) -> Result<(), StoreError> {
        let (layout, width) = (batch.layout(), batch.layout().len());
        let missing = Coverage::from(self.unexpired(batch.span())).minus(&self.coverage);
        for hole in missing.spans() {
            let mut after = hole.after;
            for row in hole.positions(batch.times()) {
                let same =
                    Layout::ptr_eq(layout, &self.buffer.layout) || *layout == self.buffer.layout;
                let rows = self.buffer.times.len();
                if !same
                    || rows >= BUFFER_ROWS_MAX.min(self.block_rows)
                    || rows * width >= BATCH_SAMPLES_MAX
                {
                    self.write_buffer()?;
                }
                let span = TimeSpan { after, through: batch.times()[row] };
                self.buffer.layout = layout.clone();
                if self.buffer.times.is_empty() {
                    self.index(layout, span.through);
                }
                self.buffer.push(span, &batch.values()[row * width..][..width]);
                self.coverage.insert(span);
                after = span.through;
            }
        }
        Ok(())
    }

    /// Moves the buffered rows to the newest block. On failure they stay buffered.
    pub(super) fn write_buffer(&mut self) -> Result<(), StoreError> {
        let Some(last_at) = self.buffer.times.iter().copied().max() else { return Ok(()) };
        let (rows_max, series) = (self.block_rows, self.buffer.layout.len());
        if let Some(block) = self.blocks.last_mut().filter(|block| block.has_room(rows_max, series))
        {
            block.append(&self.buffer)?;
        } else {
            fs::create_dir_all(&self.dir)?;
            // Do not overwrite the blocks of a directory that could not be listed at startup.
            while self.path(&self.next_number.to_string()).metadata().is_ok_and(|it| it.len() > 0) {
                self.next_number += 1;
            }
            let mut block = Block::new(self.path(&self.next_number.to_string()));
            block.append(&self.buffer)?;
            self.blocks.push(block);
            self.next_number += 1;
        }
        let buffer = std::mem::take(&mut self.buffer);
        self.index(&buffer.layout, last_at);
        Ok(())
    }

    /// Makes all rows durable, and releases the memory that appending uses.
    pub(super) fn flush(&mut self) -> Result<(), StoreError> {
        self.write_buffer()?;
        for block in self.blocks.iter_mut().filter(|block| !block.sealed) {
            block.recent_layouts.clear();
            block.sync()?;
            novacron_atomic_file::sync_parent(&self.dir)?;
        }
        Ok(())
    }

    pub(super) fn compact(&mut self) -> Result<(), StoreError> {
        self.write_buffer()?;
        self.blocks.iter_mut().filter(|block| !block.sealed).try_for_each(Block::seal)
    }

    /// Writes an old buffer, and seals one block that is full or `seal_age_ms` old. Returns whether
    /// it sealed one. Ages count from arrival, so that back-filled rows also make large blocks.
    pub(super) fn maintain(
        &mut self,
        now: Timestamp,
        seal_age_ms: u64,
    ) -> Result<bool, StoreError> {
        let age_ms = |seen_at: &mut Option<Timestamp>| now.0.abs_diff(seen_at.get_or_insert(now).0);
        if !self.buffer.times.is_empty() && age_ms(&mut self.buffer.seen_at) >= BUFFER_AGE_MS {
            self.write_buffer()?;
        }
        let count = self.blocks.len();
        for (index, block) in self.blocks.iter_mut().enumerate().filter(|(_, block)| !block.sealed)
        {
            if index + 1 < count
                || !block.has_room(self.block_rows, 0)
                || age_ms(&mut block.seen_at) >= seal_age_ms
            {
                block.seal()?;
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Opens the rows in `span`, with only the series of `metric` if one is given.
    pub(super) fn table(&self, span: TimeSpan, metric: Option<&str>) -> Result<Table, StoreError> {
        let span = self.unexpired(span);
        let (mut chunks, mut entries) = (Vec::new(), 0);
        if metric.is_none_or(|name| self.find_metric(name).is_ok()) {
            for block in &self.blocks {
                for chunk in block.open(span, metric)? {
                    entries += chunk.times.len() + chunk.layout.len();
                    chunks.push(chunk);
                }
                if entries > TABLE_ENTRIES_MAX {
                    return Err(SampleError::TooLarge.into());
                }
            }
        }
        let wanted = |key: &SeriesKey| metric.is_none_or(|name| name == key.metric.name);
        if self.buffer.times.iter().any(|at| span.contains(*at))
            && self.buffer.layout.iter().any(wanted)
        {
            chunks.push(self.buffer.chunk(wanted));
        }
        Ok(Table::new(chunks, span))
    }

    /// Reads the oldest rows in `span`, as one batch per consecutive run in a block or the buffer.
    pub(super) fn read(
        &self,
        span: TimeSpan,
        mut samples_max: usize,
    ) -> Result<Vec<Batch>, StoreError> {
        let span = self.unexpired(span);
        let stored = self.blocks.iter().map(|block| (&block.coverage, Some(block)));
        let mut runs = Vec::new();
        for (coverage, block) in stored.chain([(&self.buffer.coverage, None)]) {
            let overlapping = coverage.spans().iter().filter(|run| run.overlaps(span));
            runs.extend(overlapping.map(|run| (run.intersection(span), block)));
        }
        runs.sort_by_key(|(run, _)| *run);

        let mut batches: Vec<Batch> = Vec::new();
        for (mut run, block) in runs {
            // Rows are stored twice if they were fetched again while their block was inaccessible.
            if let Some(previous) = batches.last() {
                run.after = run.after.max(previous.span().through);
            }
            while !run.is_empty() {
                let chunks = match block {
                    Some(block) => block.open(run, None)?,
                    None => vec![self.buffer.chunk(|_| true)],
                };
                let mut table = Table::new(chunks, run);
                let width = table.layout.len().max(1);
                let rows = samples_max.min(BATCH_SAMPLES_MAX) / width;
                if rows == 0 && !batches.is_empty() {
                    return Ok(batches);
                }
                table.truncate(rows.max(1));
                let Some(&last_at) = table.times.last() else { break };
                samples_max = samples_max.saturating_sub(table.times.len() * width);
                let values = table.rows()?;
                batches.push(Batch::new(table.layout, run.after, table.times, values)?);
                run.after = last_at;
            }
        }
        Ok(batches)
    }

    /// Raises the floor and returns the number of blocks deleted. Works on a full disk.
    pub(super) fn expire(&mut self, through: Timestamp) -> Result<u64, StoreError> {
        // The floor never passes the newest row, so that fresh rows are always accepted.
        let floor = self.floor.max(through.min(self.last_at().unwrap_or_default()));
        self.floor = floor;
        let buffered = self.buffer.layout.clone();
        self.index(&buffered, self.buffer.times.iter().copied().max().unwrap_or_default());
        self.metrics.retain(|(_, last_at)| *last_at > floor);
        self.vms.retain(|_, last_at| *last_at > floor);
        if self.buffer.times.iter().all(|at| *at <= floor) {
            self.buffer = RowBuffer::default();
        }
        let deleted = self.delete(|block| block.last_at() <= floor)?;
        let mut bytes = Vec::new();
        codec::encode(&floor, &mut bytes);
        let saved = fs::create_dir_all(&self.dir)
            .and_then(|()| novacron_atomic_file::replace(&self.path("floor"), &bytes, Fsync::No));
        match saved.map_err(StoreError::from) {
            Ok(()) | Err(StoreError::Full) => Ok(deleted),
            Err(error) => Err(error),
        }
    }

    /// Deletes the selected blocks and returns their number.
    pub(super) fn delete(&mut self, select: impl Fn(&Block) -> bool) -> Result<u64, StoreError> {
        let deleted: Vec<Block> = self.blocks.extract_if(.., |block| select(block)).collect();
        self.rebuild_coverage();
        for block in &deleted {
            ignore_missing(fs::remove_file(&block.path))?;
        }
        Ok(deleted.len() as u64)
    }

    fn rebuild_coverage(&mut self) {
        let mut all = self.buffer.coverage.clone();
        for block in &self.blocks {
            all.union(&block.coverage);
        }
        self.coverage = all.minus(&TimeSpan { after: Timestamp::ZERO, through: self.floor }.into());
    }

    fn index(&mut self, layout: &[SeriesKey], last_at: Timestamp) {
        for keys in layout.chunk_by(same_name) {
            match self.find_metric(&keys[0].metric.name) {
                Ok(index) => self.metrics[index].1 = self.metrics[index].1.max(last_at),
                Err(at) => self.metrics.insert(at, (keys[0].metric.clone().interned(), last_at)),
            }
        }
        for vm in layout.iter().filter_map(|key| key.vm) {
            let known = self.vms.entry(vm).or_default();
            *known = last_at.max(*known);
        }
    }

    fn find_metric(&self, name: &str) -> Result<usize, usize> {
        self.metrics.binary_search_by(|(metric, _)| metric.name.as_str().cmp(name))
    }

    fn unexpired(&self, span: TimeSpan) -> TimeSpan {
        TimeSpan { after: span.after.max(self.floor), ..span }
    }

    fn path(&self, stem: &str) -> PathBuf {
        self.dir.join(stem).with_extension(self.extension)
    }
}

fn same_name(a: &SeriesKey, b: &SeriesKey) -> bool {
    a.metric.name == b.metric.name
}
