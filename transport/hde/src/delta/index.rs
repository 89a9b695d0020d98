//! Index with which a delta sender finds, by hash, the chunks that the receiver already has.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::chunking::Chunking;
use super::pages::PAGE_BYTES;
use super::signature::{BaseSignature, ChunkHasher};
use crate::limits::EXTENSION_PAGES_MAX;

/// Hash index over a [`BaseSignature`]. Uses 12 bytes of memory per chunk.
#[derive(Debug)]
pub struct ChunkIndex {
    signature: BaseSignature,
    hasher: ChunkHasher,
    /// Indices into `signature.hashes`, sorted by hash value for binary search.
    by_hash: Vec<u32>,
    extension: Mutex<BaseExtension>,
}

/// Pages that the receiver appended to its cache after it sent the initial list of page hashes.
#[derive(Debug, Default)]
struct BaseExtension {
    count: usize,
    /// Byte offset of each appended page in the receiver's page cache, keyed by page hash.
    offsets: HashMap<u64, u64>,
}

impl ChunkIndex {
    /// Indexes the receiver's chunk hashes in `signature`. Takes about a second for the maximum
    /// number of hashes.
    pub fn new(signature: BaseSignature) -> Self {
        let mut by_hash: Vec<u32> = (0..signature.hashes.len() as u32).collect();
        by_hash.sort_unstable_by_key(|at| signature.hashes[*at as usize]);
        Self { hasher: signature.hasher(), signature, by_hash, extension: Mutex::default() }
    }

    /// Adds the hashes of pages that the receiver cached during this transfer, so that those pages
    /// are not sent again. The hashes must come from [`BaseSignature::hasher`]. At most
    /// `EXTENSION_PAGES_MAX` pages are added in total.
    ///
    /// Has no effect if the receiver's initial [`BaseSignature`] is empty. An empty signature may
    /// mean that the receiver uses an unknown format version. The size of its cache is then
    /// unknown, and so are the offsets of the new pages.
    pub fn extend(&self, hashes: impl IntoIterator<Item = u64>) {
        let mut extension = self.extension();
        for hash in hashes {
            if extension.count < EXTENSION_PAGES_MAX && !self.signature.is_empty() {
                let offset = self.signature.base_len + (extension.count * PAGE_BYTES) as u64;
                extension.offsets.insert(hash, offset);
                extension.count += 1;
            }
        }
    }

    /// Returns the offset of `chunk` in the receiver's existing data, or `None` if it is absent. Of
    /// several matches, the one at offset `expected` is preferred.
    pub(super) fn find(&self, chunk: &[u8], expected: u64) -> Option<u64> {
        let (hash, len) = (self.hasher.hash(chunk), chunk.len() as u64);
        self.find_in_signature(hash, len, expected)
            .or_else(|| self.extension().offsets.get(&hash).copied())
    }

    fn extension(&self) -> MutexGuard<'_, BaseExtension> {
        self.extension.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn find_in_signature(&self, hash: u64, len: u64, expected: u64) -> Option<u64> {
        if let Chunking::Fixed(block) = self.signature.chunking {
            let at = usize::try_from(expected / u64::from(block)).ok()?;
            if self.signature.hashes.get(at) == Some(&hash)
                && self.signature.chunk(at) == (expected, len)
            {
                return Some(expected);
            }
        }
        let hash_of = |at: &u32| self.signature.hashes[*at as usize];
        let first = self.by_hash.partition_point(|at| hash_of(at) < hash);
        let at = *self.by_hash.get(first).filter(|at| hash_of(at) == hash)?;
        let (start, chunk_len) = self.signature.chunk(at as usize);
        (chunk_len == len).then_some(start)
    }
}
