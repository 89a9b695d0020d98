//! Durable metric history, with one directory and one lock per source.
//!
//! Rows are buffered in memory, appended to a block file, and compressed when the block is full.
//! A crash can lose the newest rows. They are then absent from the [`Coverage`], so the caller can
//! fetch them again. The index is rebuilt from the block headers at startup.

mod admission;
mod block;
mod buffer;
mod codec;
mod error;
mod history;
mod rollup;
mod source;
mod table;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::{fs, mem};

use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{Batch, Coverage, Metric, SeriesKey, Tier, TimeSpan};
use novacron_protocol::{ByteCount, Millis, Timestamp, VmId};
use parking_lot::Mutex;

pub use self::error::StoreError;
use self::error::ignore_missing;
use self::rollup::DAY_MS;
pub use self::rollup::HourSummary;
use self::source::SourceStore;

/// Names the format's version, so that files of another version are never taken for corrupt ones.
const FORMAT_DIRECTORY: &str = "v1";
/// The space that a file system wastes per file: on average, half of a 4 KiB block.
const FILE_OVERHEAD_BYTES: u64 = 2_048;
const TIERS: [Tier; 2] = [Tier::Raw, Tier::Hourly];

/// Limits of a [`Store`]. Retention is rounded up to whole UTC days.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreOptions {
    /// The age at which samples are replaced by hourly summaries.
    pub raw_retention: Millis,
    /// The age at which hourly summaries are deleted.
    pub hourly_retention: Millis,
    /// The total size of blocks above which the oldest expire early.
    pub bytes_max: ByteCount,
    /// The number of rows at which a block is compressed.
    pub block_rows: usize,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            raw_retention: Millis(7 * DAY_MS),
            hourly_retention: Millis(396 * DAY_MS),
            bytes_max: ByteCount::gib(10),
            block_rows: 2_048,
        }
    }
}

/// The history of one series in ascending order. Missing values are left out.
#[derive(Debug, Clone, Copy)]
pub struct SeriesData<'a> {
    /// Summaries of expired samples. They all precede `times`.
    pub hours: &'a [HourSummary],
    pub times: &'a [Timestamp],
    pub values: &'a [i64],
}

/// The size of a store, and its losses since it was opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StoreStats {
    pub disk_bytes: u64,
    /// Series in the newest row of each source that has been active since the store was opened.
    pub series: u64,
    /// Raw samples in blocks and in memory.
    pub samples: u64,
    /// Samples that had already expired or exceeded a limit on series.
    pub rejected_samples: u64,
    pub corrupt_blocks: u64,
    /// Blocks deleted before the end of their retention for lack of space.
    pub evicted_blocks: u64,
}

/// The metric history on one member. Call [`Self::maintain`] every few seconds, and
/// [`Self::flush`] before dropping it. Only one store may use a directory at a time.
#[derive(Debug)]
pub struct Store {
    dir: PathBuf,
    options: StoreOptions,
    sources: Mutex<BTreeMap<Peer, Arc<Mutex<SourceStore>>>>,
    /// Maintenance continues after this source, so that a failing source starves no other.
    last_maintained: Mutex<Option<Peer>>,
    /// Whether a write has failed for lack of space since the last maintenance step.
    disk_full: AtomicBool,
    rejected_samples: AtomicU64,
    corrupt_blocks: AtomicU64,
    evicted_blocks: AtomicU64,
}

impl Store {
    /// Opens or creates a store. Blocks with damaged headers are truncated, and files that cannot
    /// be accessed are skipped. Both count as corrupt.
    ///
    /// # Errors
    /// If `dir` cannot be created or listed.
    pub fn open(dir: &Path, options: StoreOptions) -> Result<Self, StoreError> {
        let store = Self::empty(dir, options);
        fs::create_dir_all(&store.dir)?;
        for entry in fs::read_dir(&store.dir)? {
            if let Some(source) = source::parse_directory(&entry?.path()) {
                let mut data = store.empty_source(source);
                store.corrupt_blocks.fetch_add(data.load().unwrap_or(1), Relaxed);
                store.sources.lock().insert(source, Arc::new(Mutex::new(data)));
            }
        }
        Ok(store)
    }

    /// Returns a store without rows, and does not access `dir`.
    pub fn empty(dir: &Path, options: StoreOptions) -> Self {
        Self {
            dir: dir.join(FORMAT_DIRECTORY),
            options,
            sources: Mutex::default(),
            last_maintained: Mutex::new(None),
            disk_full: AtomicBool::new(false),
            rejected_samples: AtomicU64::new(0),
            corrupt_blocks: AtomicU64::new(0),
            evicted_blocks: AtomicU64::new(0),
        }
    }

    /// Stores the rows that are not yet covered. Batches may arrive in any order. Expired samples
    /// and series above the source's limits are dropped and counted.
    ///
    /// # Errors
    /// If a write fails. The coverage shows which rows were stored.
    pub fn append(&self, source: Peer, tier: Tier, batch: &Batch) -> Result<(), StoreError> {
        let create = || Arc::new(Mutex::new(self.empty_source(source)));
        self.sources.lock().entry(source).or_insert_with(create);
        self.access(source, |data| data.append(tier, batch))
    }

    /// Returns the sources that have rows, in ascending order.
    pub fn sources(&self) -> Vec<Peer> {
        self.sources_where(|data| !data.is_empty())
    }

    /// Returns the sources that have series of `vm`.
    pub fn sources_of(&self, vm: VmId) -> Vec<Peer> {
        self.sources_where(|data| data.raw.has_vm(vm) || data.hourly.has_vm(vm))
    }

    /// Returns one metric of each stored name, sorted by name.
    pub fn metrics(&self) -> Vec<Arc<Metric>> {
        let mut metrics = BTreeMap::new();
        self.for_each(|_, data| {
            for metric in data.raw.metrics().chain(data.hourly.metrics()) {
                if !metrics.contains_key(&metric.name) {
                    metrics.insert(metric.name.clone(), rollup::with_stat(metric, None));
                }
            }
        });
        metrics.into_values().collect()
    }

    /// Returns the times above the floor for which rows are stored.
    pub fn coverage(&self, source: Peer, tier: Tier) -> Coverage {
        self.access(source, |data| Ok(data.tier(tier).coverage.clone())).unwrap_or_default()
    }

    /// Returns the time up to which rows have expired and are refused.
    pub fn floor(&self, source: Peer, tier: Tier) -> Timestamp {
        self.access(source, |data| Ok(data.tier(tier).floor)).unwrap_or_default()
    }

    /// Reads the oldest rows in `span`: up to `samples_max` values, but at least one row if there is
    /// one. A row may have gaps for series that only its neighbours had.
    ///
    /// # Errors
    /// If a block is corrupt or cannot be read.
    pub fn read(
        &self,
        source: Peer,
        tier: Tier,
        span: TimeSpan,
        samples_max: usize,
    ) -> Result<Vec<Batch>, StoreError> {
        self.access(source, |data| data.tier(tier).read(span, samples_max))
    }

    /// Returns the newest raw row, or `None` if there is none or it cannot be read.
    pub fn latest(&self, source: Peer) -> Option<Batch> {
        self.access(source, SourceStore::latest).ok()?
    }

    /// Like [`Self::latest`], but ignores runs of rows that end after `limit`, which a wrong clock
    /// can leave behind.
    pub fn latest_until(&self, source: Peer, limit: Timestamp) -> Option<Batch> {
        self.latest(source).filter(|row| row.span().through <= limit).or_else(|| {
            let coverage = self.coverage(source, Tier::Raw);
            let through = coverage.spans().iter().rfind(|span| span.through <= limit)?.through;
            let span = TimeSpan { after: Timestamp(through.0 - 1), through };
            self.read(source, Tier::Raw, span, 1).ok()?.pop()
        })
    }

    /// Visits each selected series of `metric` that has data in `span`. An hour is included if its
    /// last sample is. The callbacks run under the source's lock and must not call the store.
    ///
    /// # Errors
    /// If a block is corrupt or cannot be read, or `span` has over 8 million rows and columns. Some
    /// series may have been visited by then.
    pub fn scan(
        &self,
        source: Peer,
        metric: &str,
        span: TimeSpan,
        select: &dyn Fn(&SeriesKey) -> bool,
        visit: &mut dyn FnMut(&SeriesKey, SeriesData<'_>) -> ControlFlow<()>,
    ) -> Result<(), StoreError> {
        self.access(source, |data| {
            // Summaries copied from another member can overlap raw rows, which take precedence.
            let before_raw = data.raw.first_at().map_or(span.through, |at| Timestamp(at.0 - 1));
            let summarized = TimeSpan { through: span.through.min(before_raw), ..span };
            let hour_ends = TimeSpan { through: rollup::hour_end(summarized.through), ..span };
            let mut hourly = data.hourly.table(hour_ends, Some(metric))?;
            let mut raw = data.raw.table(span, Some(metric))?;
            let keys: BTreeSet<_> =
                rollup::summarized_keys(&hourly).chain(raw.layout.iter().cloned()).collect();
            for key in keys.iter().filter(|key| select(key)) {
                let mut hours = rollup::summaries(&mut hourly, key)?;
                hours.retain(|hour| summarized.contains(hour.last_at));
                let (times, values) = raw.samples(key)?;
                if hours.is_empty() && times.is_empty() {
                    continue;
                }
                if visit(key, SeriesData { hours: &hours, times: &times, values: &values })
                    .is_break()
                {
                    break;
                }
            }
            Ok(())
        })
    }

    /// Does one step of compression or retention, and returns whether to call again at once.
    ///
    /// `must_free` is the disk space that is still lacking; measure it before each call. Unless it
    /// is zero, the step deletes an old block, which needs no free space.
    ///
    /// # Errors
    /// If the step fails. The next call continues with the next source.
    pub fn maintain(&self, now: Timestamp, must_free: ByteCount) -> Result<bool, StoreError> {
        let mut last = self.last_maintained.lock();
        let urgent = self.disk_full.swap(false, Relaxed) || must_free > ByteCount::ZERO;
        if urgent && self.evict(true)? {
            return Ok(true);
        }
        let cutoff =
            |retention: Millis| Timestamp(now.0.saturating_sub(retention.0) / DAY_MS * DAY_MS);
        let (raw, hourly) =
            (cutoff(self.options.raw_retention), cutoff(self.options.hourly_retention));
        let mut sources: Vec<Peer> = self.sources.lock().keys().copied().collect();
        let done = sources.partition_point(|source| Some(*source) <= *last);
        sources.rotate_left(done);
        for source in sources {
            *last = Some(source);
            match self.access(source, |data| data.maintain(now, raw, hourly)) {
                Ok(false) => {}
                Ok(true) => return Ok(true),
                // A source that keeps failing must not suspend the size limit.
                Err(error) => return self.limit_size().and(Err(error)),
            }
        }
        self.limit_size()
    }

    /// Makes all rows durable.
    ///
    /// # Errors
    /// If a write fails. The other sources are still flushed.
    pub fn flush(&self) -> Result<(), StoreError> {
        self.access_all(|data| data.raw.flush().and(data.hourly.flush()))
    }

    /// Compresses all rows, including those of blocks that are not full.
    ///
    /// # Errors
    /// If a block is corrupt or cannot be written. The other sources are still compacted.
    pub fn compact(&self) -> Result<(), StoreError> {
        self.access_all(|data| data.raw.compact().and(data.hourly.compact()))
    }

    /// Deletes all history of `source`.
    ///
    /// # Errors
    /// If a file cannot be deleted.
    pub fn remove(&self, source: Peer) -> Result<(), StoreError> {
        // The entry stays, so that a concurrent append uses the same lock for the directory.
        self.access(source, |data| {
            ignore_missing(fs::remove_dir_all(&data.dir))?;
            *data = self.empty_source(source);
            Ok(())
        })
    }

    pub fn stats(&self) -> StoreStats {
        let mut stats = StoreStats {
            rejected_samples: self.rejected_samples.load(Relaxed),
            corrupt_blocks: self.corrupt_blocks.load(Relaxed),
            evicted_blocks: self.evicted_blocks.load(Relaxed),
            ..StoreStats::default()
        };
        self.for_each(|_, data| {
            stats.disk_bytes += data.raw.bytes() + data.hourly.bytes();
            stats.series += data.active_series() as u64;
            stats.samples += data.raw.buffer.samples;
            stats.samples += data.raw.blocks.iter().map(|block| block.samples).sum::<u64>();
        });
        stats
    }

    /// Evicts one block if the store is too large.
    fn limit_size(&self) -> Result<bool, StoreError> {
        let mut bytes = 0_u64;
        self.for_each(|_, data| bytes += data.raw.bytes() + data.hourly.bytes());
        Ok(bytes > self.options.bytes_max.0 && self.evict(false)?)
    }

    /// Expires the oldest block of the largest sources, and returns whether there was one. Unless
    /// it is `urgent`, raw rows are summarized, and summaries may keep half of a source's space.
    fn evict(&self, urgent: bool) -> Result<bool, StoreError> {
        let mut oldest: Vec<(Timestamp, Peer, Tier, u64)> = Vec::new();
        self.for_each(|source, data| {
            let (raw, hourly) = (data.raw.bytes(), data.hourly.bytes());
            let files = (data.raw.blocks.len() + data.hourly.blocks.len()) as u64;
            let size = raw + hourly + files * FILE_OVERHEAD_BYTES;
            let larger = if hourly > raw { Tier::Hourly } else { Tier::Raw };
            for tier in TIERS.into_iter().filter(|tier| urgent || *tier == larger) {
                let end = data.tier(tier).oldest_block_end();
                oldest.extend(end.map(|end| (end, source, tier, size)));
            }
        });
        // A source that floods the store must lose its own history, not that of smaller sources.
        let largest = oldest.iter().map(|(.., size)| *size).max().unwrap_or(0);
        oldest.retain(|(.., size)| *size >= largest - largest / 4);
        let Some((end, source, tier, _)) = oldest.into_iter().min() else { return Ok(false) };
        let deleted = self.access(source, |data| match tier {
            Tier::Raw if !urgent => data.roll_up(end),
            _ => data.tier(tier).expire(end),
        })?;
        self.evicted_blocks.fetch_add(deleted, Relaxed);
        Ok(true)
    }

    /// Runs `action` under the source's lock, and handles the corruption or full disk that it
    /// reports. Returns the default value for an unknown source.
    fn access<T: Default>(
        &self,
        source: Peer,
        action: impl FnOnce(&mut SourceStore) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let Some(entry) = self.sources.lock().get(&source).cloned() else {
            return Ok(T::default());
        };
        let mut data = entry.lock();
        let result = action(&mut data);
        self.rejected_samples.fetch_add(mem::take(&mut data.rejected_samples), Relaxed);
        match &result {
            Err(StoreError::Corrupt(path)) => {
                self.corrupt_blocks.fetch_add(1, Relaxed);
                for tier in TIERS {
                    data.tier(tier).delete(|block| block.path == *path)?;
                }
            }
            Err(StoreError::Full) => self.disk_full.store(true, Relaxed),
            _ => {}
        }
        result
    }

    fn access_all(
        &self,
        action: fn(&mut SourceStore) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut result = Ok(());
        for source in self.sources() {
            result = result.and(self.access(source, action));
        }
        result
    }

    fn for_each(&self, mut visit: impl FnMut(Peer, &mut SourceStore)) {
        let sources = self.sources.lock().clone();
        for (source, data) in sources {
            visit(source, &mut data.lock());
        }
    }

    fn sources_where(&self, test: impl Fn(&SourceStore) -> bool) -> Vec<Peer> {
        let mut sources = Vec::new();
        self.for_each(|source, data| sources.extend(test(data).then_some(source)));
        sources
    }

    fn empty_source(&self, source: Peer) -> SourceStore {
        SourceStore::new(&self.dir, source, self.options.block_rows)
    }
}
