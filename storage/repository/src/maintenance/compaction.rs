//! Frees the unused blobs of packs that backups still refer to.
//!
//! A compacted pack answers to the offsets of the original. No manifest or index changes, so running
//! restores and Object Lock are not affected.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;

use crate::error::{RepositoryError, Result, if_intact};
use crate::format::codec::BlobDecoder;
use crate::format::pack::{GAP, PackId, append_table, stored_blobs};
use crate::progress::Progress;
use crate::repository::Repository;

/// The offset and length of each blob of a pack that a backup refers to.
pub(super) type UsedBlobs = BTreeMap<u32, u32>;

impl Repository {
    /// Finds the packs that pending and complete backups use not at all, or so little that compaction
    /// pays. `sizes` has the packs to examine, with their sizes in bytes.
    pub(super) fn sparse_packs(
        &self,
        sizes: &BTreeMap<PackId, u64>,
        progress: &Progress,
    ) -> Result<BTreeMap<PackId, UsedBlobs>> {
        if sizes.is_empty() {
            return Ok(BTreeMap::new());
        }
        let gain_min = u64::from(self.layout.pack_bytes / 16);
        let is_sparse = |pack: &PackId, used: u64| {
            used == 0 || sizes.get(pack).is_some_and(|&size| used + used.max(gain_min) <= size)
        };
        let packs =
            Mutex::new(BTreeMap::from_iter(sizes.keys().map(|pack| (*pack, UsedBlobs::new()))));
        // The manifests alone rule out most packs, which saves reading their indexes.
        self.visit_manifests(progress, |manifest| {
            for (pack, _) in
                manifest.packs().filter(|(pack, used)| !is_sparse(pack, u64::from(*used)))
            {
                packs.lock().remove(&pack);
            }
            Ok(())
        })?;
        if packs.lock().is_empty() {
            return Ok(BTreeMap::new());
        }
        let read = Mutex::new(BTreeSet::new());
        self.visit_manifests(progress, |manifest| {
            let segments = manifest
                .indexes()
                .flat_map(|disk| (0..disk.segments.len()).map(move |at| (disk, at)));
            for (disk, number) in segments {
                let Some(segment) = &disk.segments[number] else { continue };
                let matters = segment.packs.iter().any(|(pack, _)| packs.lock().contains_key(pack));
                if !matters || !read.lock().insert(segment.index.location) {
                    continue;
                }
                progress.check()?;
                let Some(chunks) = if_intact(self.read_segment(disk, number))? else {
                    // The index may yet be repaired from a copy of the repository.
                    packs.lock().retain(|pack, _| segment.packs.iter().all(|it| it.0 != *pack));
                    continue;
                };
                let mut packs = packs.lock();
                for at in chunks.iter().flatten().chain([&segment.index]).map(|blob| blob.location)
                {
                    packs.entry(at.pack).and_modify(|used| _ = used.insert(at.offset, at.length));
                }
            }
            Ok(())
        })?;
        let mut packs = packs.into_inner();
        packs.retain(|pack, used| is_sparse(pack, used.values().copied().map(u64::from).sum()));
        Ok(packs)
    }

    /// Replaces `pack` with its `used` blobs, and returns its size in bytes. No backup may be able to
    /// commit with the pack any more.
    pub(super) fn compact(&self, pack: PackId, used: &UsedBlobs) -> Result<u64> {
        let (old_key, old, mut table) = self.load_pack(pack)?;
        let Some(key) = pack.keys().skip_while(|key| *key != old_key).nth(1) else {
            return Ok(old.len() as u64);
        };
        let mut new = Vec::new();
        for (blob, gap_bytes) in
            stored_blobs(&table).filter(|it| used.contains_key(&it.0.location.offset))
        {
            let start = (blob.location.offset - gap_bytes) as usize;
            let sealed = old.get(start..start + blob.location.length as usize);
            new.extend_from_slice(sealed.ok_or_else(|| blob.damaged("is truncated"))?);
        }
        for blob in table.iter_mut().filter(|blob| !used.contains_key(&blob.location.offset)) {
            blob.id = GAP;
        }
        let entries = table.iter().map(|blob| (blob.id, blob.location.length)).collect();
        append_table(&self.cipher, pack, &entries, &mut new);
        // This becomes the only copy, so it is checked both before and after the write.
        self.verify_blobs(&mut BlobDecoder::default(), new.clone(), &table)?;
        self.store.put(&key, &new)?;
        if self.store.get(&key)? != new {
            return Err(RepositoryError::damaged(&key, "it differs from what was written"));
        }
        self.store.delete(&old_key)?;
        Ok(new.len() as u64)
    }
}
