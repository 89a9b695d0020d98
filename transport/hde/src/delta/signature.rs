//! The rsync-style signature that describes the data that the receiver already has.
//!
//! ```text
//! version:u8 kind:u8 chunk_bytes:u32 hash_key:u64 base_len:u64 count:u32 entry*  little-endian
//! kind 0, fixed-size chunks        entry: hash:u64
//! kind 1, content-defined chunks   entry: hash:u64 len:u32
//! ```

use bytes::{Buf, BufMut, Bytes};
use highway::{HighwayHash as _, HighwayHasher, Key};

use super::chunking::{Chunker, Chunking, EndOfInput};
use crate::limits::SIGNATURE_HASHES_MAX;

/// Chunk hashes of the data that a receiver already has, from which the sender determines the
/// chunks to omit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BaseSignature {
    pub(super) chunking: Chunking,
    key: u64,
    pub(super) base_len: u64,
    /// Hash of each chunk, in order.
    pub(super) hashes: Vec<u64>,
    /// Start offset of each chunk. Empty for fixed-size chunks.
    starts: Vec<u64>,
}

/// Error decoding a delta signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SignatureError {
    #[error("delta signature has {0} hashes, more than the limit of {SIGNATURE_HASHES_MAX}")]
    TooMany(usize),
    #[error("malformed delta signature: {0}")]
    Malformed(&'static str),
}

const VERSION: u8 = 2;
const HEADER_BYTES: usize = 1 + 1 + 4 + 8 + 8 + 4;

impl BaseSignature {
    /// Computes rsync-style block hashes of `base`, the data that the receiver already has. The
    /// hash `key` must be unpredictable so that an attacker cannot craft collisions.
    pub fn of(base: Bytes, chunking: Chunking, key: u64) -> Self {
        let mut builder = SignatureBuilder::new(chunking, key);
        builder.push(base);
        builder.finish()
    }

    /// Returns an empty list of chunk hashes, for a receiver without existing data. The sender then
    /// transmits all content.
    pub fn none() -> Self {
        Self::of(Bytes::new(), Chunking::disk(0), 0)
    }

    /// Returns the number of chunks.
    pub fn len(&self) -> usize {
        self.hashes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.hashes.is_empty()
    }

    pub fn encode(&self) -> Vec<u8> {
        let entry = if self.starts.is_empty() { 8 } else { 12 };
        let mut out = Vec::with_capacity(HEADER_BYTES + entry * self.hashes.len());
        out.put_u8(VERSION);
        out.put_u8(u8::from(matches!(self.chunking, Chunking::Content(_))));
        out.put_u32_le(self.chunking.chunk_bytes());
        out.put_u64_le(self.key);
        out.put_u64_le(self.base_len);
        out.put_u32_le(self.hashes.len() as u32);
        for (at, hash) in self.hashes.iter().enumerate() {
            out.put_u64_le(*hash);
            if matches!(self.chunking, Chunking::Content(_)) {
                out.put_u32_le(self.chunk(at).1 as u32);
            }
        }
        out
    }

    /// Decodes and validates a signature. An unknown version decodes as an empty signature, so
    /// hosts with different releases fall back to a full transfer.
    ///
    /// # Errors
    /// [`SignatureError`] if there are too many hashes or the lengths are inconsistent.
    pub fn decode(mut bytes: &[u8]) -> Result<Self, SignatureError> {
        if bytes.first().is_some_and(|version| *version != VERSION) {
            return Ok(Self::none());
        }
        if bytes.len() < HEADER_BYTES {
            return Err(SignatureError::Malformed("too short"));
        }
        bytes.advance(1);
        let kind = bytes.get_u8();
        let chunk_bytes = bytes.get_u32_le();
        let (chunking, entry_bytes) = match kind {
            0 => (Chunking::Fixed(chunk_bytes), 8),
            1 => (Chunking::Content(chunk_bytes), 12),
            _ => return Err(SignatureError::Malformed("unknown chunking method")),
        };
        if !chunking.is_valid() {
            return Err(SignatureError::Malformed("unsupported chunk size"));
        }
        let (key, base_len) = (bytes.get_u64_le(), bytes.get_u64_le());
        let count = bytes.get_u32_le() as usize;
        if count > SIGNATURE_HASHES_MAX {
            return Err(SignatureError::TooMany(count));
        }
        if bytes.len() != count * entry_bytes {
            return Err(SignatureError::Malformed("hash count does not match the length"));
        }
        let mut signature =
            Self { chunking, key, base_len, hashes: Vec::with_capacity(count), starts: Vec::new() };
        let mut end = 0_u64;
        for _ in 0..count {
            signature.hashes.push(bytes.get_u64_le());
            if kind == 1 {
                signature.starts.push(end);
                end += u64::from(bytes.get_u32_le());
            }
        }
        let fits = match chunking {
            Chunking::Fixed(len) => base_len.div_ceil(u64::from(len)) == count as u64,
            Chunking::Content(_) => end == base_len,
        };
        if fits {
            Ok(signature)
        } else {
            Err(SignatureError::Malformed("chunk sizes do not sum to the data size"))
        }
    }

    /// Returns the offset and length of chunk `at`.
    pub(super) fn chunk(&self, at: usize) -> (u64, u64) {
        match self.chunking {
            Chunking::Fixed(len) => {
                let start = at as u64 * u64::from(len);
                (start, u64::from(len).min(self.base_len - start))
            }
            Chunking::Content(_) => {
                let start = self.starts[at];
                let end = self.starts.get(at + 1).copied().unwrap_or(self.base_len);
                (start, end - start)
            }
        }
    }

    /// Returns a chunk hasher with this signature's key, for hashing further chunks the same way.
    pub fn hasher(&self) -> ChunkHasher {
        ChunkHasher::new(self.key)
    }
}

/// Computes the chunk hashes of a [`BaseSignature`] from data that arrives in parts.
#[derive(Debug)]
pub struct SignatureBuilder {
    chunker: Chunker,
    hasher: ChunkHasher,
    signature: BaseSignature,
}

impl SignatureBuilder {
    /// Creates a builder that hashes with `key`.
    ///
    /// # Panics
    /// If the chunk size is outside the supported range.
    pub fn new(chunking: Chunking, key: u64) -> Self {
        assert!(chunking.is_valid(), "unsupported chunk size of {} bytes", chunking.chunk_bytes());
        let signature =
            BaseSignature { chunking, key, base_len: 0, hashes: Vec::new(), starts: Vec::new() };
        Self { chunker: Chunker::new(chunking), hasher: ChunkHasher::new(key), signature }
    }

    /// Hashes the next part of the receiver's existing data. Chunks beyond [`SIGNATURE_HASHES_MAX`]
    /// are omitted and cannot be deduplicated.
    pub fn push(&mut self, part: Bytes) {
        self.chunker.push(part);
        self.drain(EndOfInput::No);
    }

    pub fn finish(mut self) -> BaseSignature {
        self.drain(EndOfInput::Yes);
        self.signature
    }

    fn drain(&mut self, finished: EndOfInput) {
        while let Some(chunk) = self.chunker.poll(finished) {
            if self.signature.hashes.len() == SIGNATURE_HASHES_MAX {
                continue;
            }
            self.signature.hashes.push(self.hasher.hash(&chunk));
            if matches!(self.signature.chunking, Chunking::Content(_)) {
                self.signature.starts.push(self.signature.base_len);
            }
            self.signature.base_len += chunk.len() as u64;
        }
    }
}

/// Keyed HighwayHash for chunks, over twice as fast as BLAKE3. Collisions cannot be crafted without
/// the key, and rebuilt content is verified separately.
#[derive(Debug, Clone)]
pub struct ChunkHasher {
    key: Key,
}

impl ChunkHasher {
    fn new(key: u64) -> Self {
        let bytes = blake3::derive_key("novacron hde 2 pieces of a base", &key.to_le_bytes());
        let (words, _) = bytes.as_chunks();
        Self { key: Key(std::array::from_fn(|at| u64::from_le_bytes(words[at]))) }
    }

    pub fn hash(&self, chunk: &[u8]) -> u64 {
        HighwayHasher::new(self.key).hash64(chunk)
    }
}
