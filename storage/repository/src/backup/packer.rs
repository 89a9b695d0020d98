//! Deduplicates blobs from several threads and collects the new ones in packs.

use std::collections::HashMap;
use std::mem;

use parking_lot::{Mutex, MutexGuard};

use crate::error::Result;
use crate::format::codec::BlobEncoder;
use crate::format::key::{BlobId, random};
use crate::format::layout::MAX_BLOB_BYTES;
use crate::format::pack::{BlobLocation, BlobRef, MAX_PACK_BLOBS, PackId, PackTable, append_table};
use crate::progress::Progress;
use crate::repository::Repository;

/// Bounds the deduplication table, which then takes 17 MiB.
pub(super) const MAX_KNOWN_CHUNKS: usize = 200_000;

/// Fills one pack while it uploads another. After an error, the returned references are invalid.
pub(super) struct Packer<'a> {
    repository: &'a Repository,
    progress: &'a Progress,
    /// The id of the next pack, except for its random part.
    pub(super) next: PackId,
    known: Mutex<HashMap<BlobId, BlobLocation>>,
    open: Mutex<OpenPack>,
    upload: Mutex<PackUpload>,
}

#[derive(Default)]
struct OpenPack {
    id: PackId,
    table: PackTable,
    bytes: Vec<u8>,
}

#[derive(Default)]
struct PackUpload {
    bytes: Vec<u8>,
    stored_bytes: u64,
    failed: bool,
}

impl<'a> Packer<'a> {
    pub(super) fn new(repository: &'a Repository, next: PackId, progress: &'a Progress) -> Self {
        let (known, open, upload) = Default::default();
        Self { repository, progress, next, known, open, upload }
    }

    /// Empties the deduplication table if it lacks room for the chunks of another segment.
    pub(super) fn make_room(&mut self) {
        let needed = 4 * self.repository.layout.segment_chunks as usize;
        if self.known.get_mut().len() + needed > MAX_KNOWN_CHUNKS {
            self.known.get_mut().clear();
        }
    }

    /// Offers a stored chunk for deduplication.
    pub(super) fn remember(&self, chunk: &BlobRef) {
        let mut known = self.known.lock();
        if known.len() < MAX_KNOWN_CHUNKS {
            known.insert(chunk.id, chunk.location);
        }
    }

    /// Stores a chunk unless an equal one is known.
    pub(super) fn store_chunk(&self, encoder: &mut BlobEncoder, data: &[u8]) -> Result<BlobRef> {
        let id = self.repository.cipher.blob_id(data);
        let find = || self.known.lock().get(&id).map(|&location| BlobRef { id, location });
        if let Some(chunk) = find() {
            return Ok(chunk);
        }
        let sealed = encoder.seal(&self.repository.cipher, &id, data);
        let open = self.open.lock();
        // Another thread may have stored an equal chunk in the meantime.
        find().map_or_else(|| self.append(open, id, sealed), Ok)
    }

    /// Stores an index. It is never deduplicated, so that unrelated backups do not share it.
    pub(super) fn store_index(&self, data: &[u8]) -> Result<BlobRef> {
        let cipher = &self.repository.cipher;
        let id = cipher.blob_id(data);
        self.append(self.open.lock(), id, BlobEncoder::default().seal(cipher, &id, data))
    }

    /// Uploads the last pack, and returns the size of all uploaded packs in bytes.
    pub(super) fn finish(mut self) -> Result<u64> {
        if !self.open.get_mut().table.is_empty() {
            self.flush(self.open.lock())?;
        }
        Ok(self.upload.into_inner().stored_bytes)
    }

    fn append(
        &self,
        mut open: MutexGuard<'_, OpenPack>,
        id: BlobId,
        sealed: &[u8],
    ) -> Result<BlobRef> {
        let pack_bytes = self.repository.layout.pack_bytes as usize;
        if open.table.is_empty() {
            open.id = PackId { random: u64::from_le_bytes(random()), ..self.next };
            open.bytes.clear();
            open.bytes.reserve(pack_bytes + 2 * MAX_BLOB_BYTES);
        }
        let (offset, length) = (open.bytes.len() as u32, sealed.len() as u32);
        let blob = BlobRef { id, location: BlobLocation { pack: open.id, offset, length } };
        open.bytes.extend_from_slice(sealed);
        open.table.push((id, length));
        self.progress.add_packed(length.into());
        self.remember(&blob);
        if open.bytes.len() >= pack_bytes || open.table.len() == MAX_PACK_BLOBS {
            self.flush(open)?;
        }
        Ok(blob)
    }

    fn flush(&self, mut open: MutexGuard<'_, OpenPack>) -> Result<()> {
        // Waiting here with the open pack locked slows all threads down to the store's speed.
        let mut upload = self.upload.lock();
        let (id, table) = (open.id, mem::take(&mut open.table));
        mem::swap(&mut open.bytes, &mut upload.bytes);
        drop(open);
        if upload.failed {
            // Another thread is returning the error. A second timeout would only delay it.
            return Ok(());
        }
        self.progress.check()?;
        append_table(&self.repository.cipher, id, &table, &mut upload.bytes);
        self.repository
            .store
            .put(&id.key(), &upload.bytes)
            .inspect_err(|_| upload.failed = true)?;
        upload.stored_bytes += upload.bytes.len() as u64;
        self.progress.add_stored(upload.bytes.len() as u64);
        Ok(())
    }
}
