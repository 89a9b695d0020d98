//! Stores disks one segment at a time, so that only one segment's index is in memory.

use std::collections::BTreeSet;
use std::ops::Range;

use super::packer::{MAX_KNOWN_CHUNKS, Packer};
use super::reuse::ReusablePacks;
use crate::error::{RepositoryError, Result, if_intact};
use crate::format::codec::BlobEncoder;
use crate::format::encoding::encode;
use crate::format::manifest::{BACKUPS, DiskIndex, Manifest, SegmentIndex, SegmentRef};
use crate::format::pack::{PackId, read_table};
use crate::parallel;
use crate::progress::Progress;
use crate::repository::Repository;
use crate::source::DiskSource;

/// A disk's first backup searches this many of the latest backups for equal chunks.
const RECENT_BACKUPS: usize = 32;
/// Bounds the index downloads of that search.
const RECENT_SEGMENTS: usize = 128;

pub(super) struct DiskWriter<'a> {
    repository: &'a Repository,
    progress: &'a Progress,
    packer: Packer<'a>,
    reusable: ReusablePacks<'a>,
    pub(super) read_bytes: u64,
}

impl<'a> DiskWriter<'a> {
    pub(super) fn new(
        repository: &'a Repository,
        group: &str,
        parent: Option<&Manifest>,
        verify: bool,
        progress: &'a Progress,
    ) -> Result<Self> {
        let next = PackId {
            group: repository.cipher.name_hash(group),
            parent: repository.cipher.name_hash(parent.map_or("", |parent| &parent.id)) as u32,
            ..PackId::default()
        };
        let reusable = ReusablePacks::new(repository, next.group, parent, verify, progress)?;
        let packer = Packer::new(repository, next, progress);
        Ok(Self { repository, progress, packer, reusable, read_bytes: 0 })
    }

    /// Fills up to half of the deduplication table from the latest backups of distinct groups.
    pub(super) fn load_recent_backups(&mut self) -> Result<()> {
        let mut recent = BTreeSet::new();
        self.repository.visit_ids(BACKUPS, |id, modified_ms| {
            recent.insert((modified_ms, id.to_owned()));
            if recent.len() > RECENT_BACKUPS {
                recent.pop_first();
            }
        })?;
        let mut groups = BTreeSet::new();
        let (mut segments, mut chunks) = (0, 0);
        for (_, id) in recent.iter().rev() {
            let manifest = if_intact(self.repository.manifest(id))?;
            let Some(manifest) = manifest.filter(|it| groups.insert(it.group.clone())) else {
                continue;
            };
            let stored = manifest.disks.iter().flat_map(|disk| {
                let numbers = (0..disk.segments.len()).filter(|&it| disk.segments[it].is_some());
                numbers.map(move |number| (disk, number))
            });
            // VMs mostly share their operating system, which is at the start of the first disk.
            for (disk, number) in stored.take(RECENT_SEGMENTS / 4) {
                self.progress.check()?;
                chunks += self.load_segment(disk, number)?.iter().flatten().count();
                segments += 1;
                if segments == RECENT_SEGMENTS || chunks >= MAX_KNOWN_CHUNKS / 2 {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Stores each source, comparing it with the disk of the same name in `parents`.
    pub(super) fn write_all(
        &mut self,
        sources: &[(&str, &dyn DiskSource)],
        parents: &[DiskIndex],
    ) -> Result<Vec<DiskIndex>> {
        let parent = |name| DiskIndex::find(parents, name).ok();
        for &(name, source) in sources {
            self.count_data(source, parent(name))?;
        }
        sources.iter().map(|&(name, source)| self.write_disk(name, source, parent(name))).collect()
    }

    /// Makes all data durable, and returns the bytes that were added to the store.
    pub(super) fn finish(self) -> Result<u64> {
        self.packer.finish()
    }

    /// Tells the progress how much of `source` is changed or allocated. Its size would be a poor
    /// estimate, because most disks are nearly empty.
    fn count_data(&self, source: &dyn DiskSource, parent: Option<&DiskIndex>) -> Result<()> {
        let (layout, size_bytes) = (self.repository.layout, source.size());
        let incremental = parent.is_some_and(|parent| parent.size_bytes == size_bytes);
        for number in 0..layout.segment_count(size_bytes) {
            self.progress.check()?;
            let range = layout.segment(size_bytes, number);
            let changed = if incremental { source.changed(range.clone()) } else { Ok(None) };
            let extents = changed.transpose().unwrap_or_else(|| source.allocated(range.clone()));
            let chunks = layout.overlaps(&range, &extents.map_err(RepositoryError::from_source)?);
            let chunks = layout.chunks(range).zip(chunks).filter(|(_, has_data)| *has_data);
            self.progress.add_to_read(chunks.map(|(chunk, _)| chunk.end - chunk.start).sum());
        }
        Ok(())
    }

    fn write_disk(
        &mut self,
        name: &str,
        source: &dyn DiskSource,
        parent: Option<&DiskIndex>,
    ) -> Result<DiskIndex> {
        let layout = self.repository.layout;
        let size_bytes = source.size();
        let mut incremental = parent.is_some_and(|parent| parent.size_bytes == size_bytes);
        let mut segments = Vec::new();
        for number in 0..layout.segment_count(size_bytes) {
            self.progress.check()?;
            let range = layout.segment(size_bytes, number);
            let mut changed = None;
            if incremental {
                changed = source.changed(range.clone()).map_err(RepositoryError::from_source)?;
                incremental = changed.is_some();
            }
            let dirty = layout.overlaps(&range, &changed.unwrap_or_else(|| vec![range.clone()]));
            self.packer.make_room();
            self.load_earlier_attempts()?;
            segments.push(self.write_segment(source, parent, number, dirty)?);
            self.packer.next.segment += 1;
        }
        Ok(DiskIndex { name: name.to_owned(), size_bytes, incremental, segments })
    }

    /// Stores one segment. `dirty` says for each chunk whether it may differ from `parent`.
    fn write_segment(
        &mut self,
        source: &dyn DiskSource,
        parent: Option<&DiskIndex>,
        number: usize,
        mut dirty: Vec<bool>,
    ) -> Result<Option<SegmentRef>> {
        let range = self.repository.layout.segment(source.size(), number);
        let old_ref = parent.and_then(|parent| parent.segments.get(number)?.as_ref());
        let old_packs = old_ref.iter().flat_map(|old| &old.packs).map(|(pack, _)| *pack);
        let reusable = self.reusable.contains_all(old_packs)?;
        if reusable && !dirty.contains(&true) {
            self.progress.add_done(range.end - range.start);
            return Ok(old_ref.cloned());
        }
        let old = parent.map_or(Ok(Vec::new()), |parent| self.load_segment(parent, number))?;
        let mut chunks = vec![None; dirty.len()];
        for (position, dirty) in dirty.iter_mut().enumerate().filter(|(_, dirty)| !**dirty) {
            match old.get(position) {
                Some(&old) if self.reusable.contains_all(old.map(|it| it.location.pack))? => {
                    chunks[position] = old;
                }
                _ => *dirty = true,
            }
        }
        self.write_chunks(source, range, &dirty, &mut chunks)?;
        if chunks.iter().all(Option::is_none) {
            Ok(None)
        } else if reusable && chunks == old {
            Ok(old_ref.cloned())
        } else {
            Ok(Some(SegmentRef::new(self.packer.store_index(&encode(&chunks))?, &chunks)))
        }
    }

    /// Reads and stores the `dirty` chunks of the segment at `range`, and enters them in `chunks`.
    fn write_chunks(
        &mut self,
        source: &dyn DiskSource,
        range: Range<u64>,
        dirty: &[bool],
        chunks: &mut SegmentIndex,
    ) -> Result<()> {
        let layout = self.repository.layout;
        // Reading a few holes is cheaper than mapping the whole segment.
        let allocated = if dirty.iter().filter(|dirty| **dirty).count() > dirty.len() / 16 {
            source.allocated(range.clone()).map_err(RepositoryError::from_source)?
        } else {
            vec![range.clone()]
        };
        let allocated = layout.overlaps(&range, &allocated);
        let mut work = Vec::new();
        for (position, (range, chunk)) in layout.chunks(range).zip(chunks).enumerate() {
            let length = range.end - range.start;
            if dirty[position] && allocated[position] {
                self.read_bytes += length;
                work.push((range.start, length, chunk));
            } else {
                self.progress.add_done(length);
            }
        }
        parallel::for_each(work, |scratch: &mut (BlobEncoder, Vec<u8>), (offset, length, chunk)| {
            let (encoder, data) = scratch;
            self.progress.check()?;
            if data.len() as u64 != length {
                *data = vec![0; length as usize];
            }
            source.read_at(offset, data).map_err(RepositoryError::from_source)?;
            self.progress.add_read(length);
            if !is_zero(data) {
                *chunk = Some(self.packer.store_chunk(encoder, data)?);
            }
            self.progress.add_done(length);
            Ok(())
        })
    }

    /// Offers a stored segment's chunks for deduplication. A damaged index is returned empty.
    fn load_segment(&mut self, disk: &DiskIndex, number: usize) -> Result<SegmentIndex> {
        let chunks = if_intact(self.repository.read_segment(disk, number))?.unwrap_or_default();
        for chunk in chunks.iter().flatten() {
            if self.reusable.contains_all([chunk.location.pack])? {
                self.packer.remember(chunk);
            }
        }
        Ok(chunks)
    }

    fn load_earlier_attempts(&mut self) -> Result<()> {
        let packs = self.reusable.of_earlier_attempts(self.packer.next)?;
        parallel::for_each(packs, |(): &mut (), (pack, size)| {
            self.progress.check()?;
            let read = |offset, length| self.repository.read_range(&pack.key(), offset, length);
            let table = if_intact(read_table(&self.repository.cipher, pack, size, read))?;
            table.iter().flatten().for_each(|blob| self.packer.remember(blob));
            Ok(())
        })
    }
}

fn is_zero(data: &[u8]) -> bool {
    static ZEROS: [u8; 4_096] = [0; 4_096];
    data.chunks(ZEROS.len()).all(|block| block == &ZEROS[..block.len()])
}
