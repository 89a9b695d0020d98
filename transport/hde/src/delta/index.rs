//! Looks up chunks in the signature of the peer's base.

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
    /// Chunk numbers sorted by hash.
    by_hash: Vec<u32>,
    extension: Mutex<BaseExtension>,
}

/// Pages appended to the base after its signature was computed.
#[derive(Debug, Default)]
struct BaseExtension {
    count: usize,
    /// Base offset of each page, by hash.
    offsets: HashMap<u64, u64>,
}

impl ChunkIndex {
    /// Builds the index. Takes about a second for the largest allowed signature.
    pub fn new(signature: BaseSignature) -> Self {
        let mut by_hash: Vec<u32> = (0..signature.hashes.len() as u32).collect();
        by_hash.sort_unstable_by_key(|at| signature.hashes[*at as usize]);
        Self { hasher: signature.hasher(), signature, by_hash, extension: Mutex::default() }
    }

    /// Registers pages appended to the base, hashed with [`BaseSignature::hasher`].
    ///
    /// Pages beyond the limit are ignored. So are all pages if the signature is empty, because it
    /// may stand in for an unreadable one whose base length is unknown.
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

    /// Returns the offset of `chunk` in the base, preferring the offset `expected`.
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
