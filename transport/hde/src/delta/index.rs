//! Finds content in the peer's base by the base's signature.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::cut::Cut;
use super::pages::PAGE_BYTES;
use super::signature::{PieceHasher, Signature};
use crate::limits::SUPPLEMENT_PAGES_MAX;

/// The pieces of a signature, by their hashes: 12 bytes of memory each.
#[derive(Debug)]
pub struct Index {
    signature: Signature,
    hasher: PieceHasher,
    /// Numbers of pieces, by hash.
    by_hash: Vec<u32>,
    gained: Mutex<Gained>,
}

/// Pages that follow what was signed.
#[derive(Debug, Default)]
struct Gained {
    count: usize,
    /// Where they lie in the base, by hash.
    offsets: HashMap<u64, u64>,
}

impl Index {
    /// Sorts the hashes, which takes a second for the most that a signature may have.
    pub fn new(signature: Signature) -> Self {
        let mut by_hash: Vec<u32> = (0..signature.hashes.len() as u32).collect();
        by_hash.sort_unstable_by_key(|at| signature.hashes[*at as usize]);
        Self { hasher: signature.hasher(), signature, by_hash, gained: Mutex::default() }
    }

    /// The base has grown by pages with these hashes, made by [`Signature::hasher`]. Those beyond the bound are left out, and
    /// all when the signature is that of nothing: it may stand for one that could not be read, of a base of any length.
    pub fn supplement(&self, hashes: impl IntoIterator<Item = u64>) {
        let mut gained = self.gained();
        for hash in hashes {
            if gained.count < SUPPLEMENT_PAGES_MAX && !self.signature.is_empty() {
                let offset = self.signature.base_len + (gained.count * PAGE_BYTES) as u64;
                gained.offsets.insert(hash, offset);
                gained.count += 1;
            }
        }
    }

    /// Where the base has `piece`: at `expected` if it is there.
    pub(super) fn find(&self, piece: &[u8], expected: u64) -> Option<u64> {
        let (hash, len) = (self.hasher.hash(piece), piece.len() as u64);
        self.find_signed(hash, len, expected).or_else(|| self.gained().offsets.get(&hash).copied())
    }

    fn gained(&self) -> MutexGuard<'_, Gained> {
        self.gained.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn find_signed(&self, hash: u64, len: u64, expected: u64) -> Option<u64> {
        if let Cut::Fixed(block) = self.signature.cut {
            let at = usize::try_from(expected / u64::from(block)).ok()?;
            if self.signature.hashes.get(at) == Some(&hash)
                && self.signature.piece(at) == (expected, len)
            {
                return Some(expected);
            }
        }
        let hash_of = |at: &u32| self.signature.hashes[*at as usize];
        let first = self.by_hash.partition_point(|at| hash_of(at) < hash);
        let at = *self.by_hash.get(first).filter(|at| hash_of(at) == hash)?;
        let (start, piece_len) = self.signature.piece(at as usize);
        (piece_len == len).then_some(start)
    }
}
